//! Seals (encrypts) the gossip keys of the cluster's earlier tokens, which members pass on in their claims. The
//! sealing key comes from the current token, so that a thief of an old token learns nothing.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::NONCE_LEN;
use ring::hmac;

use super::GossipKeys;
use super::note::KeyPurpose;

const PAST: KeyPurpose = KeyPurpose { salt: b"muster past v1", label: b"key" };

pub type KeyBytes = [u8; 32];

/// Seals an old key with the current sealing key. The same input gives the same text, so that a claim does
/// not change on every tick.
pub fn seal(keys: &GossipKeys, cluster: &str, old: &KeyBytes) -> Option<String> {
    // Derive the nonce from the old key, so that it is stable, and two old keys never share a nonce.
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &keys.seal), &[PAST.salt, old].concat());
    let nonce: [u8; NONCE_LEN] = tag.as_ref().get(..NONCE_LEN)?.try_into().ok()?;
    Some(URL_SAFE_NO_PAD.encode(PAST.seal(keys, cluster, nonce, old)?))
}

/// Decrypts a sealed old key with any of the gossip keys.
pub fn open(keys: &GossipKeys, cluster: &str, text: &str) -> Option<KeyBytes> {
    PAST.open(keys, cluster, &URL_SAFE_NO_PAD.decode(text).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_present_token_opens_the_keys_of_the_past() {
        let (present, other) = (GossipKeys::single([2; 32]), GossipKeys::single([1; 32]));
        let sealed = seal(&present, "lab", &[1; 32]).unwrap();
        assert_eq!(seal(&present, "lab", &[1; 32]).as_ref(), Some(&sealed), "a claim stays as it is");
        assert_ne!(seal(&present, "lab", &[3; 32]).unwrap()[..16], sealed[..16], "no nonce is used twice");
        assert_eq!(open(&present, "lab", &sealed), Some([1; 32]));
        assert_eq!(open(&other, "lab", &sealed), None, "not even the old token itself");
        assert_eq!(open(&present, "prod", &sealed), None);
        for text in ["", "AAAA", &sealed[1..], &sealed.replace(&sealed[20..24], "AAAA")] {
            assert_eq!(open(&present, "lab", text), None, "{text}");
        }
    }
}
