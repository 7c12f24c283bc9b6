//! The key with which a holder of the token asks a machine for its status, and with which the answer is encrypted.
//!
//! A question is `NONCE:PROOF`. An answer decrypts only with its question, so an old answer cannot be replayed.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

use super::keys::{NO_CONTEXT, ProofKey, derive};
use super::{WorkerKeys, successor};
use crate::types::Secret;

pub struct StatusKey(Zeroizing<[u8; 32]>);

impl StatusKey {
    /// The key of machines with the cluster token. It changes with every rotation, and needs no cluster name.
    pub fn of_members(cluster_token: &Secret) -> Self {
        let source = successor::key_source(cluster_token);
        Self(derive(source.expose().as_bytes(), "status key", NO_CONTEXT))
    }

    /// The key of machines with a worker token.
    pub fn of_workers(keys: &WorkerKeys) -> Self {
        Self(derive(keys.gossip.expose(), "worker status key", NO_CONTEXT))
    }

    pub fn make_question(&self, random: [u8; 16]) -> String {
        let nonce = hex::encode(random);
        format!("{nonce}:{}", self.proof_key().proof(&nonce))
    }

    pub fn verifies(&self, question: &str) -> bool {
        question.split_once(':').is_some_and(|(nonce, proof)| self.proof_key().verifies(nonce, proof))
    }

    /// Returns the nonce, followed by the encrypted content and its tag.
    pub fn seal(&self, question: &str, mut content: Vec<u8>, random_nonce: [u8; NONCE_LEN]) -> Vec<u8> {
        let nonce = Nonce::assume_unique_for_key(random_nonce);
        self.cipher()
            .seal_in_place_append_tag(nonce, Aad::from(question), &mut content)
            .expect("AES-GCM seals up to 64 GiB");

        [&random_nonce[..], &content].concat()
    }

    /// `None` if the answer was changed, or belongs to another key or question.
    pub fn open(&self, question: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, encrypted) = sealed.split_first_chunk()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);

        let mut content = encrypted.to_vec();
        let length = self.cipher().open_in_place(nonce, Aad::from(question), &mut content).ok()?.len();
        content.truncate(length);
        Some(content)
    }

    fn proof_key(&self) -> ProofKey {
        ProofKey::new(&derive::<32>(&self.0[..], "status question", NO_CONTEXT)[..])
    }

    fn cipher(&self) -> LessSafeKey {
        let key = derive::<32>(&self.0[..], "status answer", NO_CONTEXT);
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key[..]).expect("the key has 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::GroupToken;

    fn token() -> Secret {
        Secret::new("correct-horse-battery-staple".to_owned())
    }

    #[test]
    fn only_the_same_key_verifies_a_question_and_opens_its_answer() {
        let key = StatusKey::of_members(&token());
        let question = key.make_question([1; 16]);
        let sealed = key.seal(&question, b"content".to_vec(), [7; NONCE_LEN]);

        assert!(key.verifies(&question));
        assert_eq!(key.open(&question, &sealed).unwrap(), b"content");
        assert_eq!(key.open(&key.make_question([2; 16]), &sealed), None);
        assert!((0..sealed.len()).all(|length| key.open(&question, &sealed[..length]).is_none()));
        assert!((0..question.len()).all(|length| !key.verifies(&question[..length])));

        let rotated = StatusKey::of_members(&successor::next(&token(), [3; 32]).unwrap());
        let of_workers = StatusKey::of_workers(&GroupToken::Cluster(token()).worker_keys("muster"));
        for other in [rotated, of_workers] {
            assert!(!other.verifies(&question) && other.open(&question, &sealed).is_none());
        }
    }

    /// Workstations and machines of different versions must agree on it.
    #[test]
    fn the_proof_never_changes() {
        let question = StatusKey::of_members(&token()).make_question([0; 16]);
        assert_eq!(
            question.split_once(':').unwrap().1,
            "b4ab484816a6dd6a610bad10c7d6c68e5e30d422ac9d0f919b860f1ad8dd71be"
        );
    }
}
