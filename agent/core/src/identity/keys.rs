//! Derives every key from the cluster token, with HKDF-SHA256 (RFC 5869) and one label for each use.
//!
//! - To *seal* is to encrypt and authenticate, and to *open* is the reverse.
//! - A *member* is a machine with the cluster token, which may therefore become a server.
//! - Workers do not gossip. They poll members, which sign their replies with the *directory* key.
//! - Each rotation of the token begins a new *age*. A backup names the age whose key sealed it.
//!
//! | input | label | output |
//! |---|---|---|
//! | cluster token | `gossip sealing key` | 32 bytes that seal datagrams of server-eligible nodes |
//! | cluster token | `k3s server password` | 64 hexadecimal characters |
//! | cluster token | `worker token` | the worker secret: 64 hexadecimal characters after `muster-worker.` |
//! | cluster token | `directory signing key` | seed of the Ed25519 key that signs members' replies to polls |
//! | cluster token | `marks of machines` | key of the hashes that detect copied machines |
//! | worker secret | `k3s agent password` | 64 hexadecimal characters |
//! | worker secret | `worker gossip sealing key` | 32 bytes that seal datagrams between workers and servers |
//! | worker secret | `address exchange` | key that authenticates balancers' requests for the API's address |
//! | a sealing key | `public key id` | 4 bytes that are in clear on every datagram |
//! | cluster token | `access key` | the input of the names and keys in [`super::access`] |
//! | cluster token | `status key` | the input of the keys in [`super::StatusKey`] |
//! | worker gossip sealing key | `worker status key` | the same, on machines with a worker token |
//! | cluster token | `backup key` | 32 bytes, the input of the following rows |
//! | backup key | `backup file` | 32 bytes that seal one backup |
//! | backup key | `backup store` | 4 bytes in the name of this cluster's folder in a store |
//! | backup key | `backup age` | 4 bytes by which a backup names the token that opens it |
//! | backup key | `backup exchange` | key of the proofs by which machines give each other backups |
//!
//! A token that [followed another one](super::successor) gives new keys for gossip, backups and access, and may
//! give a new server password and worker token. Everything else is derived from the cluster's first token, and
//! never changes.
//!
//! The salt is `muster/v1`; the info is the label, a zero byte and a context. The context is usually the cluster's
//! name, so that one token used for two clusters gives two sets of keys. For `backup file`, it is the SHA-256 of the
//! backup's first two lines. Every label is part of the format: changing one locks every node out of its own cluster.
//!
//! A worker token consists of the worker secret and the ID of the directory signing key's public half. So a worker
//! can verify a member's reply, but cannot forge one. HKDF is one-way, so a leaked sealing key reveals no password,
//! and a worker token reveals neither the cluster token nor the servers' password. The keys returned here are wiped,
//! but `ring` does not wipe its intermediate key.

use std::fmt;

use ring::hkdf::{HKDF_SHA256, KeyType, Salt};
use ring::signature::{Ed25519KeyPair, KeyPair};
use zeroize::{Zeroize, Zeroizing};

use super::token::{WORKER_PREFIX, WorkerToken};
use super::{id_of, successor};
use crate::types::{NodeId, Secret};

const SALT: &[u8] = b"muster/v1";
pub(super) const NO_CONTEXT: &str = "";
const NO_PREFIX: &str = "";

struct OutputLength(usize);

impl KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

pub(super) fn derive<const N: usize>(input: &[u8], label: &str, context: &str) -> Zeroizing<[u8; N]> {
    let mut out = Zeroizing::new([0_u8; N]);
    let info = [label.as_bytes(), b"\0", context.as_bytes()];
    let key = Salt::new(HKDF_SHA256, SALT).extract(input);
    // `expand` fails only beyond 255 blocks, but N is 32 or 4. `fill` fails only if `out` is not N bytes long.
    key.expand(&info, OutputLength(N))
        .and_then(|okm| okm.fill(&mut out[..]))
        .expect("HKDF gives up to 8,160 bytes");
    out
}

fn derive_hex(input: &[u8], label: &str, cluster: &str, prefix: &str) -> Secret {
    let bytes = derive::<32>(input, label, cluster);
    let mut text = String::with_capacity(prefix.len() + 64);
    text.push_str(prefix);
    let mut digits = hex::encode(&bytes[..]);
    text.push_str(&digits);
    digits.zeroize();
    Secret::new(text)
}

/// Identifies a sealing key in clear on a datagram, so that the receiver tries the right key first. Reveals
/// nothing about the key.
pub type KeyId = [u8; 4];

/// A key that seals and opens datagrams. It is wiped when dropped, and displayed only by its public ID.
#[derive(Clone, PartialEq, Eq)]
pub struct SealingKey {
    id: KeyId,
    bytes: Zeroizing<[u8; 32]>,
}

impl SealingKey {
    pub(super) fn for_gossip(cluster: &str, token: &Secret) -> Self {
        let source = successor::key_source(token);
        Self::new(derive(source.expose().as_bytes(), "gossip sealing key", cluster), cluster)
    }

    fn new(bytes: Zeroizing<[u8; 32]>, cluster: &str) -> Self {
        let id = *derive::<4>(&bytes[..], "public key id", cluster);
        Self { id, bytes }
    }

    /// Its public ID. Two keys may share an ID, so it only picks the key to try first; opening decides.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// The raw key. Pass it only to the cipher.
    pub fn expose(&self) -> &[u8; 32] {
        &self.bytes
    }
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealingKey({}, ***)", hex::encode(self.id))
    }
}

/// The keys that a server-eligible node derives from the cluster token.
#[derive(Debug, Clone)]
pub struct ClusterKeys {
    /// Seals gossip between server-eligible nodes.
    pub gossip: SealingKey,
    pub server_password: Secret,
    pub agent_password: Secret,
    /// The weaker token for worker-only machines.
    pub worker_token: WorkerToken,
    /// Seals messages between workers and servers.
    pub worker_gossip: SealingKey,
    pub directory: DirectorySeed,
}

impl ClusterKeys {
    pub fn derive(cluster: &str, token: &Secret) -> Self {
        let first = successor::first_token(token);
        let directory = DirectorySeed(derive(first.expose().as_bytes(), "directory signing key", cluster));
        // The passwords come from the latest token whose rotation changed them, or else from the first token.
        let sources = successor::password_sources(token);
        let password_source = sources.first().unwrap_or(&first).expose().as_bytes();
        let worker_secret = derive_hex(password_source, "worker token", cluster, WORKER_PREFIX);
        let worker_token = WorkerToken::new(&worker_secret, directory.id());
        let worker_keys = WorkerKeys::derive(cluster, &worker_token);
        Self {
            gossip: SealingKey::for_gossip(cluster, token),
            server_password: derive_hex(password_source, "k3s server password", cluster, NO_PREFIX),
            agent_password: worker_keys.agent_password,
            worker_token,
            worker_gossip: worker_keys.gossip,
            directory,
        }
    }
}

/// The seed of the directory signing key.
#[derive(Clone)]
pub struct DirectorySeed(Zeroizing<[u8; 32]>);

impl DirectorySeed {
    /// The raw seed. Pass it only to the signer.
    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }

    /// The id of the public key, by which a worker recognises it.
    fn id(&self) -> NodeId {
        let pair = Ed25519KeyPair::from_seed_unchecked(&self.0[..]).expect("every 32 bytes are a seed");
        id_of(pair.public_key().as_ref())
    }
}

impl fmt::Debug for DirectorySeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DirectorySeed(***)")
    }
}

/// The keys that a worker derives from its token.
#[derive(Debug, Clone)]
pub struct WorkerKeys {
    /// Seals messages between workers and servers.
    pub gossip: SealingKey,
    pub agent_password: Secret,
    /// The ID of the key that signs members' replies to workers. Workers accept no other.
    pub directory: NodeId,
    /// Authenticates balancers that ask servers for the floating address.
    pub address: ProofKey,
}

impl WorkerKeys {
    pub fn derive(cluster: &str, worker_token: &WorkerToken) -> Self {
        let input = worker_token.secret().as_bytes();
        Self {
            gossip: SealingKey::new(derive(input, "worker gossip sealing key", cluster), cluster),
            agent_password: derive_hex(input, "k3s agent password", cluster, NO_PREFIX),
            directory: worker_token.directory().clone(),
            address: ProofKey::new(&derive::<32>(input, "address exchange", cluster)[..]),
        }
    }
}

/// Proves possession of a token to another machine without revealing it.
#[derive(Clone)]
pub struct ProofKey(ring::hmac::Key);

impl ProofKey {
    pub(super) fn new(key: &[u8]) -> Self {
        Self(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key))
    }

    /// Computes the proof, an HMAC. `message` must never repeat, or the proof could be replayed.
    pub fn proof(&self, message: &str) -> String {
        hex::encode(ring::hmac::sign(&self.0, message.as_bytes()))
    }

    pub fn verifies(&self, message: &str, proof: &str) -> bool {
        hex::decode(proof).is_ok_and(|proof| ring::hmac::verify(&self.0, message.as_bytes(), &proof).is_ok())
    }
}

impl fmt::Debug for ProofKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProofKey(***)")
    }
}

/// The key that seals backups. Every machine with the cluster token has it.
#[derive(Clone)]
pub struct BackupKey {
    /// One key for this token and one for each predecessor, newest first, so that this token opens all backups.
    ages: Vec<Zeroizing<[u8; 32]>>,
}

impl BackupKey {
    pub fn derive(cluster: &str, token: &Secret) -> Self {
        let key = |token| derive(successor::key_source(&token).expose().as_bytes(), "backup key", cluster);
        Self { ages: successor::token_history(token).into_iter().map(key).collect() }
    }

    /// Identifies the token that opens newly sealed backups; `None` for a cluster's first token.
    pub fn age(&self) -> Option<String> {
        (self.ages.len() > 1).then(|| age_of(&self.ages[0]))
    }

    /// The key of one backup, bound to its `header`; `None` if this token does not know the backup's `age`. A
    /// backup without an age was sealed with the cluster's first token.
    pub fn derive_file_key(&self, age: Option<&str>, header: &str) -> Option<Zeroizing<[u8; 32]>> {
        let key = match age {
            None => self.ages.last()?,
            Some(age) => self.ages.iter().find(|key| age_of(key) == age)?,
        };
        let header_hash = ring::digest::digest(&ring::digest::SHA256, header.as_bytes());
        Some(derive(&key[..], "backup file", &hex::encode(header_hash)))
    }

    /// The key of the first token, which survives token changes.
    fn first(&self) -> &[u8] {
        self.ages.last().map_or(&[], |key| &key[..])
    }

    /// Distinguishes clusters of the same name in a store. Reveals nothing about the key.
    pub fn folder_id(&self) -> String {
        hex::encode(&derive::<4>(self.first(), "backup store", NO_CONTEXT)[..])
    }

    fn proof_key(&self) -> ProofKey {
        ProofKey::new(&derive::<32>(&self.ages[0][..], "backup exchange", NO_CONTEXT)[..])
    }

    /// Proves possession of the token to another machine without revealing it. `message` must never repeat.
    pub fn proof(&self, message: &str) -> String {
        self.proof_key().proof(message)
    }

    pub fn verifies(&self, message: &str, proof: &str) -> bool {
        self.proof_key().verifies(message, proof)
    }
}

fn age_of(key: &[u8; 32]) -> String {
    hex::encode(&derive::<4>(key, "backup age", NO_CONTEXT)[..])
}

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupKey(***)")
    }
}

/// A node's sealing keys. One seals and all of them open, so that a token can be changed one machine at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRing {
    /// The first one seals.
    keys: Vec<SealingKey>,
}

impl KeyRing {
    pub(super) fn new(sealing: SealingKey, previous: Option<SealingKey>) -> Self {
        let previous = previous.filter(|previous| *previous != sealing);
        Self { keys: [sealing].into_iter().chain(previous).collect() }
    }

    pub fn sealing(&self) -> &SealingKey {
        &self.keys[0]
    }

    /// All keys, the sealing one first.
    pub fn iter(&self) -> impl Iterator<Item = &SealingKey> {
        self.keys.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::identity::GroupToken;

    fn secret(text: &str) -> Secret {
        Secret::new(text.to_owned())
    }

    fn shown(keys: &ClusterKeys) -> [String; 7] {
        [
            hex::encode(keys.gossip.expose()),
            hex::encode(keys.gossip.id()),
            keys.server_password.expose().to_owned(),
            keys.agent_password.expose().to_owned(),
            keys.worker_token.expose().to_owned(),
            hex::encode(keys.worker_gossip.expose()),
            hex::encode(keys.worker_gossip.id()),
        ]
    }

    /// The vectors were computed independently, by implementing RFC 5869 over another library's HMAC.
    #[test]
    fn the_vectors_hold() {
        let token = secret("correct-horse-battery-staple");
        assert_eq!(
            shown(&ClusterKeys::derive("lab", &token)),
            [
                "e7bd05a92182ad6c32ba901d8a97ee5e6d48b71e4c734755684009af74bde11e",
                "25bd93a9",
                "9127ca3c874570e0509e2b96d6bd816d8e6cca9705a79e2b60fd3d442f94ac7e",
                "0bcbf61044bb4ebbd8e112e6c810fce3551fe991eaf38d754d6eaa83ac2ca2ea",
                "muster-worker.2602601f0404a780acc63b7c2a8a87fbf6f0f925737f316b47b642d6f11c56b3.948a318442949ddec2cca661836d67a0",
                "fc20fbe022e8383026f6d8dd6d9f6ce839d8455a9ee0356f9dfea15f012a5b63",
                "d3257112",
            ]
        );
        assert_eq!(
            shown(&ClusterKeys::derive("muster", &token)),
            [
                "2cc86355a5bf515f4c8f23c93d7a185096ebc05d9903454ec7408e95c0f933a1",
                "074ea8c0",
                "a61fcdf4f8c8eb62418fc9ffae65ca96a541d5d628e06c4f121dd0310f860923",
                "87eae9b9229dd516ef34f284b20964c4476ddc5bef6c5e65b19e065f259e48d5",
                "muster-worker.40e966e928412bbda1c9a026cebb12010e9b2ee53ac7ab1dcacb277700a960f7.9d4dd75c06ccf4a4b4b97df5721fa42c",
                "fbe74a472bb668f3d8dd33980479ed25c1bd4b6c47ec0f9d1415ff2caab80942",
                "36da2cd1",
            ]
        );
    }

    #[test]
    fn a_worker_makes_of_its_token_what_the_servers_expect() {
        let all = ClusterKeys::derive("lab", &secret("correct-horse-battery-staple"));
        let worker = WorkerKeys::derive("lab", &all.worker_token);
        assert_eq!(worker.agent_password, all.agent_password);
        assert_eq!(worker.gossip, all.worker_gossip);
        // The key that the token names is the one that members sign with.
        let pair = Ed25519KeyPair::from_seed_unchecked(all.directory.expose()).unwrap();
        assert_eq!(worker.directory, *crate::gossip::signed::Signer::new(pair).node_id());
    }

    #[test]
    fn only_a_token_with_new_passwords_changes_them_and_the_worker_token() {
        let first = secret("correct-horse-battery-staple");
        let of = |token: &Secret| {
            let keys = ClusterKeys::derive("lab", token);
            [keys.server_password, keys.agent_password, secret(keys.worker_token.expose())]
        };
        assert_eq!(of(&successor::next(&first, [7; 32]).unwrap()), of(&first));
        let renewed = of(&successor::next_with_passwords(&first, [7; 32]).unwrap());
        assert!(renewed.iter().zip(of(&first)).all(|(new, old)| *new != old));
    }

    #[test]
    fn the_worker_token_is_one_and_no_cluster_token() {
        use crate::identity::token;
        let all = ClusterKeys::derive("lab", &secret("correct-horse-battery-staple"));
        assert!(token::parse_worker(all.worker_token.expose()).is_ok());
        assert_eq!(token::parse(all.worker_token.expose()), Err(token::TokenError::Worker));
    }

    #[test]
    fn a_ring_seals_with_the_current_key_and_opens_with_both() {
        let (old, new) = (secret("the-token-of-last-year"), secret("the-token-of-this-year"));
        let given = |token: &Secret| GroupToken::Cluster(token.clone());
        let before = KeyRing::gossip("lab", &given(&old), None);
        let during = KeyRing::gossip("lab", &given(&new), Some(&old));
        let after = KeyRing::gossip("lab", &given(&new), None);
        assert_eq!(during.sealing(), after.sealing());
        assert_eq!(Vec::from_iter(during.iter()), [after.sealing(), before.sealing()]);
        assert_ne!(before.sealing().id(), after.sealing().id());
        assert_eq!((before.iter().count(), after.iter().count()), (1, 1));
        assert_eq!(KeyRing::gossip("lab", &given(&new), Some(&new)).iter().count(), 1);
    }

    #[test]
    fn a_worker_speaks_under_the_workers_key_alone() {
        let all = ClusterKeys::derive("lab", &secret("correct-horse-battery-staple"));
        let worker = GroupToken::Worker(all.worker_token);
        let ring = KeyRing::gossip("lab", &worker, None);
        assert_eq!(ring.iter().collect::<Vec<_>>(), [&all.worker_gossip]);
    }

    proptest! {
        #[test]
        fn no_two_outputs_are_alike_and_none_is_shown(token in "[!-~]{16,60}", cluster in "[a-z0-9-]{1,63}") {
            let token = secret(&token);
            let keys = ClusterKeys::derive(&cluster, &token);
            let other = ClusterKeys::derive(&format!("{cluster}x"), &token);
            let all: Vec<String> = shown(&keys).into_iter().chain(shown(&other)).collect();
            prop_assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
            let given = GroupToken::Cluster(token.clone());
            let ring = KeyRing::gossip(&cluster, &given, Some(&keys.server_password));
            let printed = format!("{given:?} {keys:?} {ring:?} {:?}", WorkerKeys::derive(&cluster, &keys.worker_token));
            prop_assert!(!printed.contains(token.expose()));
            for secret in all.iter().filter(|text| text.len() >= 64) {
                prop_assert!(!printed.contains(secret.as_str()));
            }
        }
    }
}
