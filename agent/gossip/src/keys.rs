//! The key ring of gossip. One key seals (encrypts) and several open (decrypt), so that the token can be rotated
//! without splitting the group.

use std::fmt;

use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::window::SessionId;

/// Raw gossip keys, derived from the cluster token by the caller.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct GossipKeys {
    /// The key that seals outgoing datagrams. It also opens.
    pub seal: [u8; 32],
    /// Further keys that open datagrams during a rotation.
    pub open: Vec<[u8; 32]>,
    /// Keys of retired tokens. A sender that uses one gets only a refusal.
    pub retired: Vec<[u8; 32]>,
}

impl GossipKeys {
    pub fn single(key: [u8; 32]) -> Self {
        Self { seal: key, open: Vec::new(), retired: Vec::new() }
    }
}

impl fmt::Debug for GossipKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GossipKeys(***, {} more, {} retired)", self.open.len(), self.retired.len())
    }
}

/// The public ID of a key, sent in clear in every header. It only avoids trying all the keys.
pub(super) type RingKeyId = [u8; 4];

/// One key of the ring, ready to derive session keys.
pub(super) struct RingKey {
    pub(super) id: RingKeyId,
    prk: Prk,
}

impl RingKey {
    fn new(raw: &[u8; 32], cluster: &str) -> Self {
        let prk = Salt::new(HKDF_SHA256, b"muster gossip ring v1").extract(raw);
        let mut id = [0_u8; 4];
        // Expanding 4 bytes cannot fail: the bound is 255 times the digest's length.
        if let Ok(okm) = prk.expand(&[b"key id", cluster.as_bytes()], IdLength) {
            let _ = okm.fill(&mut id);
        }
        Self { id, prk }
    }

    /// Derives the key of a session (one run of a sender). Each has its own key, so a counter is a safe nonce.
    pub(super) fn session(&self, cluster: &str, session: &SessionId) -> Option<LessSafeKey> {
        let info = [b"session".as_slice(), session.as_slice(), cluster.as_bytes()];
        let okm = self.prk.expand(&info, &AES_256_GCM).ok()?;
        Some(LessSafeKey::new(UnboundKey::from(okm)))
    }
}

struct IdLength;

impl KeyType for IdLength {
    fn len(&self) -> usize {
        4
    }
}

/// The active keys, of which the first seals and all open, and the retired ones.
pub(super) struct Ring {
    active: Vec<RingKey>,
    retired: Vec<RingKey>,
}

impl Ring {
    pub(super) fn new(keys: &GossipKeys, cluster: &str) -> Self {
        let mut ring = vec![RingKey::new(&keys.seal, cluster)];
        for raw in &keys.open {
            let key = RingKey::new(raw, cluster);
            if ring.iter().all(|known| known.id != key.id) {
                ring.push(key);
            }
        }
        // A key that is in use never counts as retired, even if it is listed.
        let retired = keys.retired.iter().map(|raw| RingKey::new(raw, cluster));
        let retired = retired.filter(|key| ring.iter().all(|known| known.id != key.id)).collect();
        Self { active: ring, retired }
    }

    pub(super) fn sealing(&self) -> &RingKey {
        &self.active[0]
    }

    pub(super) fn by_id(&self, id: &RingKeyId) -> Option<&RingKey> {
        self.active.iter().find(|key| key.id == *id)
    }

    pub(super) fn retired(&self, id: &RingKeyId) -> Option<&RingKey> {
        self.retired.iter().find(|key| key.id == *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_shows_no_key() {
        let keys = GossipKeys { seal: [0xab; 32], open: vec![[0xcd; 32]], retired: vec![[0xef; 32]] };
        assert_eq!(format!("{keys:?}"), "GossipKeys(***, 1 more, 1 retired)");
    }

    #[test]
    fn the_cluster_name_is_part_of_every_key() {
        let keys = GossipKeys::single([7; 32]);
        assert_ne!(Ring::new(&keys, "one").sealing().id, Ring::new(&keys, "two").sealing().id);
    }
}
