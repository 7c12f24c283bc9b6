//! Remembers the gossip keys of the cluster's former tokens. A machine that still has such a token is told that it
//! is retired, so it creates no second cluster. Servers pass retired keys on in their claims.
//!
//! A key is retired once a majority of the servers sends with another key. In `GossipKeys`, `seal` encrypts
//! outgoing gossip, and `open` has the other keys that are accepted.

use std::collections::BTreeSet;
use std::path::PathBuf;

use muster_core::config::Settings;
use muster_core::gossip::{PeerView, Role};
use muster_core::identity::keys::KeyRing;
use muster_core::identity::{GroupToken, successor};
use muster_core::ledger::Record;
use muster_core::types::{ClusterId, Secret, chain};
use muster_gossip::GossipKeys;
use muster_gossip::past::{self, KeyBytes};
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};
use serde::{Deserialize, Serialize};

pub const FILE: StateFile<StoredKeys> = StateFile::json("retired-tokens.json", LEARNED_AGAIN);
/// The most keys to remember. The limit is needed because anyone with the current token can announce any number.
const MAX_KEYS: usize = 64;

/// The file's content: gossip keys in hexadecimal. No token can be computed from them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredKeys {
    cluster: ClusterId,
    /// Keys with which this machine has received gossip, until they are retired.
    #[serde(default)]
    used: BTreeSet<String>,
    #[serde(default)]
    retired: BTreeSet<String>,
}

impl StoredKeys {
    /// Marks the keys that this machine accepts as used, and as not retired. If `may_retire`, it retires the others.
    fn record_accepted(&mut self, keys: &GossipKeys, may_retire: bool) {
        let accepted: BTreeSet<String> =
            std::iter::once(&keys.seal).chain(&keys.open).map(hex::encode).collect();
        if may_retire {
            self.retired.append(&mut self.used);
        }
        self.retired.retain(|key| !accepted.contains(key));
        self.used.extend(accepted);
    }
}

/// This machine's gossip keys. A worker token gives the workers' keys.
pub fn gossip_keys(settings: &Settings) -> GossipKeys {
    let ring = KeyRing::gossip(&settings.cluster, &settings.token, settings.previous_token.as_ref());
    GossipKeys {
        seal: *ring.sealing().expose(),
        open: ring.iter().skip(1).map(|key| *key.expose()).collect(),
        retired: Vec::new(),
    }
}

/// The current and the retired gossip keys of a machine that has the cluster token.
#[derive(Default)]
pub(crate) struct OldTokens {
    state_dir: PathBuf,
    cluster_name: String,
    /// None with a worker token.
    keys: Option<GossipKeys>,
    /// The keys of the earlier tokens inside the current one. `MAX_KEYS` never drops them. The first token's key
    /// matters most, because only that token could create a cluster.
    inherited_keys: BTreeSet<String>,
    stored: Option<StoredKeys>,
    is_saved: bool,
    /// Whether the keys have changed since `update` last returned them to gossip.
    has_new_keys: bool,
}

impl OldTokens {
    pub(crate) fn new(settings: &Settings) -> Self {
        let token = settings.token.cluster();
        let inherited_keys = token.map(|token| derive_inherited_keys(&settings.cluster, token));
        Self {
            state_dir: settings.state_dir.clone(),
            cluster_name: settings.cluster.clone(),
            keys: token.map(|_| gossip_keys(settings)),
            inherited_keys: inherited_keys.unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Sends with this token from now on, and accepts the other one, too.
    pub(crate) fn switch_to(&mut self, token: Secret, other: Option<&Secret>) {
        let Some(keys) = &mut self.keys else { return };
        let ring = KeyRing::gossip(&self.cluster_name, &GroupToken::Cluster(token.clone()), other);
        let open: Vec<KeyBytes> = ring.iter().skip(1).map(|key| *key.expose()).collect();
        let seal = *ring.sealing().expose();
        if keys.seal != seal || keys.open != open {
            keys.seal = seal;
            keys.open = open;
            self.has_new_keys = true;
            self.inherited_keys = derive_inherited_keys(&self.cluster_name, &token);
        }
    }

    /// Adds the retired keys that peers announce, saves the file, and returns gossip's keys if they changed. If
    /// `may_retire` (most servers send with the new key), it also retires the keys that this machine no longer accepts.
    pub(crate) fn update(
        &mut self,
        record: &Record,
        peers: &PeerView,
        may_retire: bool,
    ) -> Option<GossipKeys> {
        let keys = self.keys.clone()?;
        let cluster = &record.certificate.as_ref()?.cluster_id;
        let cached = self.stored.take().filter(|stored| stored.cluster == *cluster);
        let before = cached.unwrap_or_else(|| self.read(cluster));

        let mut stored = before.clone();
        let members =
            peers.peers.values().map(|peer| &peer.claim).filter(|claim| claim.is_in_cluster(cluster));
        for sealed in members.flat_map(|claim| &claim.token.past) {
            stored.retired.extend(past::open(&keys, &self.cluster_name, sealed).map(hex::encode));
        }
        stored.record_accepted(&keys, may_retire);
        while stored.retired.len() > MAX_KEYS
            && let Some(key) = stored.retired.difference(&self.inherited_keys).last().cloned()
        {
            stored.retired.remove(&key);
        }
        if stored != before || !self.is_saved {
            self.save(&stored);
        }

        let retired: Vec<KeyBytes> = stored.retired.iter().filter_map(|key| decode_key(key)).collect();
        let has_retired_changed = stored.retired.len() != keys.retired.len() || retired != keys.retired;
        self.stored = Some(stored);
        let has_new_keys = std::mem::take(&mut self.has_new_keys);
        if !has_new_keys && !has_retired_changed {
            return None;
        }
        let next = GossipKeys { seal: keys.seal, open: keys.open.clone(), retired };
        self.keys = Some(next.clone());
        Some(next)
    }

    fn save(&mut self, stored: &StoredKeys) {
        let written = FILE.write(&self.state_dir, stored);
        // Each tick retries a failed write, so warn only when the previous write had succeeded.
        if self.is_saved
            && let Err(error) = &written
        {
            tracing::warn!(error = %chain(error), "the retired tokens could not be written");
        }
        self.is_saved = written.is_ok();
    }

    /// Reads this cluster's keys. Unreadable ones are learned again from the other members.
    fn read(&self, cluster: &ClusterId) -> StoredKeys {
        let stored = FILE.read(&self.state_dir).assume_absent("the status reports a damaged file");
        let none =
            || StoredKeys { cluster: cluster.clone(), used: BTreeSet::new(), retired: BTreeSet::new() };
        stored.filter(|stored| stored.cluster == *cluster).unwrap_or_else(none)
    }

    /// The retired keys, encrypted with the current one, for a server to gossip.
    pub(crate) fn sealed_keys(&self, role: Role) -> Vec<String> {
        match &self.keys {
            Some(keys) if role == Role::Server => {
                keys.retired.iter().filter_map(|old| past::seal(keys, &self.cluster_name, old)).collect()
            }
            _ => Vec::new(),
        }
    }
}

fn derive_inherited_keys(cluster: &str, token: &Secret) -> BTreeSet<String> {
    let key_of = |earlier_token| {
        hex::encode(KeyRing::gossip(cluster, &GroupToken::Cluster(earlier_token), None).sealing().expose())
    };
    successor::token_history(token).into_iter().map(key_of).collect()
}

fn decode_key(digits: &str) -> Option<KeyBytes> {
    hex::decode(digits).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;

    use muster_core::founding::testing::{certificate, id};
    use muster_core::gossip::Claim;
    use muster_core::gossip::testing::{claim, peer};

    use super::*;

    const OLD: KeyBytes = [1; 32];
    const NEW: KeyBytes = [2; 32];

    fn server(name: &str, seed: u8) -> Claim {
        let certificate = Some(certificate(1));
        let name = name.to_owned();
        Claim {
            name,
            role: Role::Server,
            voter: Some(true),
            api: Some(true),
            certificate,
            ..claim(&id(seed), 1, 1)
        }
    }

    fn record(voters: u8) -> Record {
        let voter = |n: u8| (format!("node{n}"), IpAddr::from([10, 0, 0, n]));
        let voters = (1..=voters).map(voter).collect();
        Record { certificate: Some(certificate(1)), voters, ..Record::new("lab") }
    }

    /// Others that send with this machine's token.
    fn view(claims: &[Claim]) -> PeerView {
        let mut view = PeerView::default();
        for (n, claim) in (2_u8..).zip(claims) {
            let one = peer(n, [10, 0, 0, n].into(), true);
            view.peers.insert(id(n), muster_core::gossip::Peer { claim: Arc::new(claim.clone()), ..one });
        }
        view
    }

    fn begin(state: &std::path::Path, seal: KeyBytes, open: &[KeyBytes]) -> OldTokens {
        OldTokens {
            state_dir: state.to_owned(),
            cluster_name: "lab".to_owned(),
            keys: Some(GossipKeys { seal, open: open.to_vec(), retired: Vec::new() }),
            ..OldTokens::default()
        }
    }

    fn retired(keys: Option<GossipKeys>) -> Option<Vec<KeyBytes>> {
        keys.map(|keys| keys.retired.clone())
    }

    #[test]
    fn a_token_that_was_changed_on_most_servers_is_retired_for_ever() {
        let state = tempfile::tempdir().unwrap();
        let two = view(&[server("node2", 2)]);
        // The three steps by hand: both understood, exchanged, the old one gone.
        for (seal, open) in [(OLD, vec![]), (OLD, vec![NEW]), (NEW, vec![OLD])] {
            let mut tokens = begin(state.path(), seal, &open);
            assert_eq!(retired(tokens.update(&record(3), &two, true)), None);
        }
        let mut last = begin(state.path(), NEW, &[]);
        assert_eq!(retired(last.update(&record(3), &PeerView::default(), false)), None, "it is alone");
        assert_eq!(retired(last.update(&record(3), &two, true)), Some(vec![OLD]));
        assert_eq!(retired(last.update(&record(3), &two, true)), None, "nothing new");
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(FILE.path(&last.state_dir)).unwrap().permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
        // After a restart the keys come from the disk.
        let mut again = begin(state.path(), NEW, &[]);
        assert_eq!(retired(again.update(&record(3), &PeerView::default(), false)), Some(vec![OLD]));

        // A new member learns the key from a server, and passes it on when that server is gone.
        let new_disk = tempfile::tempdir().unwrap();
        let mut peer_claim = server("node2", 2);
        peer_claim.token.past = last.sealed_keys(Role::Server);
        assert_eq!((peer_claim.token.past.len(), last.sealed_keys(Role::Agent).len()), (1, 0));
        let mut newcomer = begin(new_disk.path(), NEW, &[]);
        assert_eq!(retired(newcomer.update(&record(3), &view(&[peer_claim]), false)), Some(vec![OLD]));
        assert_eq!(newcomer.sealed_keys(Role::Server), last.sealed_keys(Role::Server));
    }

    #[test]
    fn the_first_token_stays_retired_through_ten_years_of_monthly_changes() {
        let key_of = |token: &Secret| {
            *KeyRing::gossip("lab", &GroupToken::Cluster(token.clone()), None).sealing().expose()
        };
        // Of too many keys, the highest is forgotten first.
        let candidates = (0..50).map(|n| Secret::new(format!("correct-horse-battery-staple-{n}")));
        let first = candidates.max_by_key(key_of).unwrap();
        let state = tempfile::tempdir().unwrap();
        let mut tokens = begin(state.path(), key_of(&first), &[]);
        tokens.update(&record(1), &PeerView::default(), true);

        let mut token = first.clone();
        for month in 1..=120 {
            let last = key_of(&token);
            token = successor::next(&token, [month; 32]).unwrap();
            tokens.switch_to(token.clone(), None);

            let retired = retired(tokens.update(&record(1), &PeerView::default(), true)).unwrap();
            assert!(retired.contains(&key_of(&first)) && retired.contains(&last), "month {month}");
        }
        let stored = tokens.stored.unwrap();
        assert_eq!((stored.used.len(), stored.retired.len()), (1, MAX_KEYS));
    }

    #[test]
    fn one_machine_with_another_token_retires_nothing() {
        let state = tempfile::tempdir().unwrap();

        begin(state.path(), OLD, &[]).update(&record(3), &view(&[server("node2", 2)]), true);
        let mut slip = begin(state.path(), [3; 32], &[]);
        assert_eq!(retired(slip.update(&record(3), &PeerView::default(), false)), None);
        // The current key is never retired.
        let mut right = begin(state.path(), OLD, &[]);
        let keys = right.update(&record(3), &view(&[server("node2", 2)]), true);
        assert_eq!(retired(keys), Some(vec![[3; 32]]));
        // A machine that went to another cluster begins again there.
        let other = Record { certificate: Some(certificate(2)), ..record(1) };
        let mut moved = begin(state.path(), NEW, &[]);
        assert_eq!(retired(moved.update(&other, &PeerView::default(), true)), None);
    }

    #[test]
    fn gossip_gets_new_keys_only_if_the_token_or_the_accepted_one_changes() {
        let state = tempfile::tempdir().unwrap();
        let mut tokens = begin(state.path(), OLD, &[]);
        let [first, second] =
            ["first", "second"].map(|word| Secret::new(format!("{word}-horse-battery-staple")));
        for (token, other, is_new) in
            [(&first, None, true), (&first, None, false), (&first, Some(&second), true)]
        {
            tokens.switch_to(token.clone(), other);
            assert_eq!(tokens.update(&record(1), &PeerView::default(), false).is_some(), is_new);
        }
    }
}
