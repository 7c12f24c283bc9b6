//! A note is a node's address, sealed (encrypted) so that the node may publish it where anyone can read it. Its
//! key is derived from the gossip keys with a salt of its own, so a note cannot be confused with a datagram.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

use crate::GossipKeys;

/// The salt and the label from which the key for one purpose is derived.
pub(crate) struct KeyPurpose {
    pub(crate) salt: &'static [u8],
    pub(crate) label: &'static [u8],
}

impl KeyPurpose {
    fn key(&self, gossip_key: &[u8; 32], cluster: &str) -> Option<LessSafeKey> {
        let prk = Salt::new(HKDF_SHA256, self.salt).extract(gossip_key);
        let info = [self.label, cluster.as_bytes()];
        let okm = prk.expand(&info, &AES_256_GCM).ok()?;
        Some(LessSafeKey::new(UnboundKey::from(okm)))
    }

    /// Encrypts with the current gossip key (`keys.seal`). Returns the nonce, followed by the ciphertext.
    pub(crate) fn seal(
        &self,
        keys: &GossipKeys,
        cluster: &str,
        nonce: [u8; NONCE_LEN],
        plain: &[u8],
    ) -> Option<Vec<u8>> {
        let key = self.key(&keys.seal, cluster)?;
        let mut sealed = plain.to_vec();
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed).ok()?;
        Some([nonce.as_slice(), &sealed].concat())
    }

    /// Decrypts a plaintext of exactly `N` bytes, with the current key or the others of a rotation (`keys.open`).
    pub(crate) fn open<const N: usize>(
        &self,
        keys: &GossipKeys,
        cluster: &str,
        bytes: &[u8],
    ) -> Option<[u8; N]> {
        let (nonce, sealed) = bytes.split_first_chunk::<NONCE_LEN>()?;
        if sealed.len() != N + AES_256_GCM.tag_len() {
            return None;
        }
        std::iter::once(&keys.seal).chain(&keys.open).find_map(|gossip_key| {
            let (nonce, mut sealed) = (Nonce::assume_unique_for_key(*nonce), sealed.to_vec());
            let plain =
                self.key(gossip_key, cluster)?.open_in_place(nonce, Aad::empty(), &mut sealed).ok()?;
            plain.try_into().ok()
        })
    }
}

const NOTE: KeyPurpose = KeyPurpose { salt: b"muster note v1", label: b"address" };

/// Seals an address. The nonce must be fresh random bytes.
pub fn seal_note(
    keys: &GossipKeys,
    cluster: &str,
    nonce: [u8; NONCE_LEN],
    address: SocketAddr,
) -> Option<Vec<u8>> {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    NOTE.seal(keys, cluster, nonce, &[ip.octets().as_slice(), &address.port().to_be_bytes()].concat())
}

/// Decrypts a note with any of the gossip keys.
pub fn open_note(keys: &GossipKeys, cluster: &str, note: &[u8]) -> Option<SocketAddr> {
    // 16 bytes of IPv6 address (IPv4 is mapped), and 2 bytes of port.
    let [ip @ .., high, low] = NOTE.open::<18>(keys, cluster, note)?;
    Some(SocketAddr::new(Ipv6Addr::from(ip).to_canonical(), u16::from_be_bytes([high, low])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_opens_under_its_key_and_cluster_alone() {
        let (one, two) = (GossipKeys::single([1; 32]), GossipKeys::single([2; 32]));
        let address: SocketAddr = "10.0.0.1:7846".parse().unwrap();
        let note = seal_note(&one, "lab", [7; 12], address).unwrap();
        assert_eq!(open_note(&one, "lab", &note), Some(address));
        assert_eq!(open_note(&two, "lab", &note), None);
        assert_eq!(open_note(&one, "other", &note), None);
        let rotated = GossipKeys { seal: [2; 32], open: vec![[1; 32]], retired: Vec::new() };
        assert_eq!(open_note(&rotated, "lab", &note), Some(address));
        for at in 0..note.len() {
            let mut changed = note.clone();
            changed[at] ^= 1;
            assert_eq!(open_note(&one, "lab", &changed), None, "byte {at}");
        }
        assert_eq!(open_note(&one, "lab", &note[..20]), None);
        let six: SocketAddr = "[fd00::1]:5".parse().unwrap();
        assert_eq!(open_note(&one, "lab", &seal_note(&one, "lab", [8; 12], six).unwrap()), Some(six));
    }
}
