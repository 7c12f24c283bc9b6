//! Identity hashes: short keyed hashes, published in gossip, of the values that no two machines may share.
//! Two live nodes with an equal hash have a copied disk or are copies of one virtual machine. Without the
//! cluster token, a hash reveals nothing about its input.

use std::collections::BTreeMap;

use ring::hmac;
use serde::{Deserialize, Serialize};

use super::{Fingerprint, successor};
use crate::types::Secret;

/// The key is derived from the cluster token, so that a machine has different hashes in another cluster.
#[derive(Clone)]
pub struct IdentityHashKey(hmac::Key);

impl std::fmt::Debug for IdentityHashKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("IdentityHashKey(***)")
    }
}

impl IdentityHashKey {
    pub fn derive(cluster: &str, token: &Secret) -> Self {
        let source = successor::first_token(token);
        let bytes = super::keys::derive::<32>(source.expose().as_bytes(), "marks of machines", cluster);
        Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes[..]))
    }

    /// The first 64 bits of HMAC-SHA256 over the kind and the value.
    fn hash(&self, kind: &str, value: &str) -> u64 {
        let tag = hmac::sign(&self.0, format!("{kind}\0{value}").as_bytes());
        tag.as_ref().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
    }
}

/// The identity hashes of one machine. A value that is missing or unreadable has no hash.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdentityHashes {
    /// Hash of `/etc/machine-id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    /// Hash of the product UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<u64>,
    /// Hash of the hardware address of the node's interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<u64>,
}

/// A value that two machines must not share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UniqueFact {
    MachineId,
    /// The product UUID set by the vendor.
    ProductUuid,
    HardwareAddress,
}

impl IdentityHashes {
    /// Hashes a machine's ids and the hardware address of its node's interface. A known placeholder gets no hash.
    pub fn of(key: &IdentityHashKey, fingerprint: &Fingerprint, mac: Option<&str>) -> Self {
        let hash = |kind: &str, value: Option<&str>| {
            let value = value?.trim().to_ascii_lowercase();
            if is_placeholder_id(&value) { None } else { Some(key.hash(kind, &value)) }
        };
        Self {
            id: hash("machine-id", fingerprint.machine_id.as_deref()),
            uuid: hash("product-uuid", fingerprint.product_uuid.as_deref()),
            mac: hash("mac", mac),
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// For each kind of value, the names of the other machines that have the same one. Unknown values never match.
    pub fn find_shared<'a>(
        &self,
        others: impl IntoIterator<Item = (&'a str, &'a IdentityHashes)>,
    ) -> BTreeMap<UniqueFact, Vec<&'a str>> {
        let mut shared: BTreeMap<UniqueFact, Vec<&str>> = BTreeMap::new();
        for (name, other) in others {
            for (kind, mine, theirs) in [
                (UniqueFact::MachineId, self.id, other.id),
                (UniqueFact::ProductUuid, self.uuid, other.uuid),
                (UniqueFact::HardwareAddress, self.mac, other.mac),
            ] {
                if mine.is_some() && mine == theirs {
                    shared.entry(kind).or_default().push(name);
                }
            }
        }
        shared
    }
}

/// Placeholder UUIDs that vendors use instead of a real one.
const COMMON_UUIDS: [&str; 3] = [
    "03000200-0400-0500-0006-000700080009",
    "12345678-1234-5678-90ab-cddeefaabbcc",
    "fefefefe-fefe-fefe-fefe-fefefefefefe",
];

/// Whether a lower-case id is a placeholder that many machines have: empty, all `0` or `f`, or a vendor's sample.
pub fn is_placeholder_id(id: &str) -> bool {
    let only = |digit: u8| id.bytes().all(|byte| byte == digit || matches!(byte, b'-' | b':'));
    only(b'0') || only(b'f') || id == "uninitialized" || COMMON_UUIDS.contains(&id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(cluster: &str, token: &str) -> IdentityHashKey {
        IdentityHashKey::derive(cluster, &Secret::new(token.into()))
    }

    fn print(id: &str, uuid: &str) -> Fingerprint {
        Fingerprint { machine_id: Some(id.into()), product_uuid: Some(uuid.into()) }
    }

    #[test]
    fn equal_machines_have_equal_hashes_under_one_token_only() {
        let lab = key("lab", "a-token-of-some-length");
        let hashes = IdentityHashes::of(&lab, &print("abc", "u-1"), Some("52:54:00:12:34:56"));
        assert_eq!(hashes, IdentityHashes::of(&lab, &print("ABC", "U-1\n"), Some("52:54:00:12:34:56")));
        for other in [key("lab", "another-token-of-a-length"), key("prod", "a-token-of-some-length")] {
            let theirs = IdentityHashes::of(&other, &print("abc", "u-1"), Some("52:54:00:12:34:56"));
            assert!(hashes.find_shared([("b", &theirs)]).is_empty());
        }
        // The same value in two fields is no match, because each hash includes its kind.
        let same = IdentityHashes::of(&lab, &print("x", "x"), Some("x"));
        assert!(same.id != same.uuid && same.uuid != same.mac);
        assert_eq!(format!("{lab:?}"), "IdentityHashKey(***)");
    }

    #[test]
    fn what_is_shared_is_named_and_what_is_unknown_is_not() {
        let lab = key("lab", "a-token-of-some-length");
        let of = |id: &str, uuid: &str, mac: Option<&str>| IdentityHashes::of(&lab, &print(id, uuid), mac);
        let mine = of("abc", "u-1", Some("52:54:00:12:34:56"));
        let copy = of("abc", "u-2", Some("52:54:00:12:34:56"));
        let filler = of("", "03000200-0400-0500-0006-000700080009", Some("00:00:00:00:00:00"));
        assert!(filler.is_empty());
        let seen = mine.find_shared([("b", &copy), ("c", &filler), ("d", &copy)]);
        assert_eq!(
            seen,
            [(UniqueFact::MachineId, vec!["b", "d"]), (UniqueFact::HardwareAddress, vec!["b", "d"])].into()
        );
        assert!(filler.find_shared([("e", &filler)]).is_empty());
    }

    #[test]
    fn hashes_add_less_than_a_hundred_bytes_to_a_claim_and_none_when_there_are_none() {
        let lab = key("lab", "a-token-of-some-length");
        let hashes = IdentityHashes::of(&lab, &print("abc", "u-1"), Some("52:54:00:12:34:56"));
        let text = serde_json::to_string(&hashes).unwrap();
        assert!(text.len() < 100 && !text.contains("abc") && !text.contains("52:54"), "{text}");
        assert_eq!(serde_json::to_string(&IdentityHashes::default()).unwrap(), "{}");
        assert_eq!(serde_json::from_str::<IdentityHashes>("{\"id\":7,\"later\":1}").unwrap().id, Some(7));
    }
}
