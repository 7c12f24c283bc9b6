//! This node's identity: an Ed25519 key stored in the ledger. A wiped machine is a new node.
//!
//! The key is never derived from machine-id, MAC or instance id. But the ledger is bound to a fingerprint of the
//! machine, so that a cloned disk gets a new identity instead of voting a second time under the original's.

use ring::rand::SecureRandom;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::types::NodeId;

/// The key could not be generated or read. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct KeyError(&'static str);

/// The node's key pair and the identity derived from it.
pub struct NodeKey {
    pkcs8: Zeroizing<Vec<u8>>,
    id: NodeId,
}

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeKey({})", self.id.short())
    }
}

impl NodeKey {
    pub fn generate(random: &dyn SecureRandom) -> Result<Self, KeyError> {
        let document = Ed25519KeyPair::generate_pkcs8(random)
            .map_err(|_| KeyError("the kernel gave no random bytes for a node key"))?;
        Self::from_pkcs8(document.as_ref())
    }

    #[cfg(test)]
    #[expect(clippy::disallowed_types, reason = "tests need keys that differ")]
    pub(crate) fn for_tests() -> Self {
        Self::generate(&ring::rand::SystemRandom::new()).unwrap()
    }

    /// The identity kept in a ledger.
    pub fn from_pkcs8(bytes: &[u8]) -> Result<Self, KeyError> {
        let pair = Ed25519KeyPair::from_pkcs8(bytes).map_err(|_| KeyError("the node key is damaged"))?;
        let id = id_of(pair.public_key().as_ref());
        Ok(Self { pkcs8: Zeroizing::new(bytes.to_vec()), id })
    }

    pub fn id(&self) -> &NodeId {
        &self.id
    }

    /// The private key. Use it only for the ledger and for signing claims.
    pub fn pkcs8(&self) -> &[u8] {
        &self.pkcs8
    }
}

pub fn id_of(public_key: &[u8]) -> NodeId {
    NodeId::from_digest(ring::digest::digest(&ring::digest::SHA256, public_key).as_ref())
}

/// The values that distinguish two machines. A part that could not be read is `None`, and `None` never counts
/// as different.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// `/etc/machine-id`.
    pub machine_id: Option<String>,
    /// `/sys/class/dmi/id/product_uuid`, where there is one.
    pub product_uuid: Option<String>,
}

impl Fingerprint {
    /// Names the first part that is known on both sides and differs, which means that the disk was cloned or moved.
    pub fn find_difference(&self, here: &Fingerprint) -> Option<&'static str> {
        let is_different =
            |a: &Option<String>, b: &Option<String>| matches!((a, b), (Some(a), Some(b)) if a != b);
        if is_different(&self.machine_id, &here.machine_id) {
            return Some("machine-id");
        }
        is_different(&self.product_uuid, &here.product_uuid).then_some("product uuid")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_survives_its_ledger_and_two_are_never_equal() {
        let key = NodeKey::for_tests();
        let again = NodeKey::from_pkcs8(key.pkcs8()).unwrap();
        assert_eq!(key.id(), again.id());
        assert_ne!(key.id(), NodeKey::for_tests().id());
        assert!(NodeKey::from_pkcs8(b"junk").is_err());
    }

    #[test]
    fn an_unread_part_of_the_fingerprint_is_not_another_machine() {
        let print = |m: Option<&str>, p: Option<&str>| Fingerprint {
            machine_id: m.map(Into::into),
            product_uuid: p.map(Into::into),
        };
        assert_eq!(print(Some("a"), None).find_difference(&print(Some("a"), Some("u"))), None);
        assert_eq!(print(None, Some("u")).find_difference(&print(Some("b"), Some("u"))), None);
        assert_eq!(print(Some("a"), None).find_difference(&print(Some("b"), None)), Some("machine-id"));
        assert_eq!(
            print(Some("a"), Some("u")).find_difference(&print(Some("a"), Some("v"))),
            Some("product uuid")
        );
    }
}
