//! Records a cluster's permanent values, which later settings cannot change: its networks, domain and datastore,
//! and its rotated CAs. It also records the flags whose change needs a manual procedure, and not just a restart.
//!
//! The values have their own file, because older Muster versions refuse a ledger with an extra field. The
//! file describes one cluster, identified by its first CA. If the file is lost, the values are learned again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_config::{DATABASE_FLAG, PermanentFlags, items};
use muster_core::config::discovery::Cidr;
use muster_core::config::k3s_flags::is_immutable_flag;
use muster_core::k3s::K3sRole;
use muster_core::k3s::fault::StartHazard;
use muster_core::types::CaHash;
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::config_file::musters_keys;
use super::held::{self, FlagValues};
use super::own::drop_ins;
use super::started::Started;
use crate::{CaBundle, Paths};

pub const FILE: StateFile<Permanent> = StateFile::json("k3s-cluster.json", LEARNED_AGAIN);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permanent {
    /// The cluster's first CA, as its birth certificate names it.
    certificate: CaHash,
    /// k3s's permanent config keys, with their values when k3s was first healthy here. `None` before that.
    #[serde(default)]
    keys: Option<PermanentFlags>,
    /// The CAs from later rotations, each signed by the first CA or by another in this list. The newest is last.
    #[serde(default)]
    cas: Vec<CaHash>,
    /// The flags that need more than a restart, as k3s last served with them here.
    #[serde(default)]
    flags: FlagValues,
}

impl Permanent {
    /// Reads the values of the cluster with this CA from the state directory.
    pub fn read(state_dir: &Path, certificate: &CaHash) -> Self {
        let stored = FILE.read(state_dir).assume_absent("k3s keeps its settings while the file is damaged");
        stored.filter(|stored| stored.is_of(certificate)).unwrap_or_else(|| Self {
            certificate: certificate.clone(),
            keys: None,
            cas: Vec::new(),
            flags: FlagValues::new(),
        })
    }

    /// Writes the file. Returns false if the write failed and must be retried.
    pub fn save(&self, state_dir: &Path) -> bool {
        FILE.try_write(state_dir, self)
    }

    /// Whether these are the values of the cluster whose birth certificate names this CA.
    pub fn is_of(&self, certificate: &CaHash) -> bool {
        self.certificate == *certificate
    }

    /// Whether a CA is the cluster's: its first CA, or a rotated one.
    pub fn has_ca(&self, ca: &CaHash) -> bool {
        self.certificate == *ca || self.cas.contains(ca)
    }

    /// Maps a rotated CA to the cluster's first CA. A foreign CA is returned unchanged.
    pub fn to_first_ca(&self, ca: CaHash) -> CaHash {
        if self.has_ca(&ca) { self.certificate.clone() } else { ca }
    }

    /// The CA that k3s's tokens must name now.
    pub fn newest_ca(&self) -> &CaHash {
        self.cas.last().unwrap_or(&self.certificate)
    }

    /// Accepts a CA that a known one has signed, as `k3s certificate rotate-ca` requires. Returns whether it is new.
    pub fn learn_rotated_ca(&mut self, bundle: &CaBundle) -> bool {
        let is_new =
            !self.has_ca(bundle.hash()) && bundle.signer_hashes().iter().any(|signer| self.has_ca(signer));
        if is_new {
            self.cas.push(bundle.hash().clone());
        }
        is_new
    }

    /// Records the permanent keys from a working server's files, once, and returns whether it did. If one of its Node's
    /// `pod_cidrs` lies outside `cluster-cidr`, the files were edited under the running cluster and are ignored.
    pub fn record_keys(&mut self, paths: &Paths, pod_cidrs: &[String]) -> bool {
        if self.keys.is_some() {
            return false;
        }
        let Some(keys) = read_effective_keys(paths) else { return false };
        let networks = keys.get("cluster-cidr").into_iter().flat_map(|text| text.split(','));
        let networks: Vec<Cidr> = networks.filter_map(Cidr::containing).collect();
        let is_in_cluster_cidr = |cidr: &String| {
            let address = cidr.split('/').next().and_then(|text| text.parse().ok());
            address.is_some_and(|address| networks.iter().any(|network| network.contains(address)))
        };
        let matches_node = pod_cidrs.iter().all(is_in_cluster_cidr);
        if matches_node {
            self.keys = Some(keys);
        }
        matches_node
    }

    pub fn flags(&self) -> &FlagValues {
        &self.flags
    }

    /// Records the flags of a k3s that serves, unless its files have changed since it started. Returns
    /// whether anything is new.
    pub fn record_flags(&mut self, paths: &Paths, role: K3sRole) -> bool {
        let Some(flags_in_files) = held::read_written_flags(paths, role) else { return false };
        if flags_in_files == self.flags {
            return false;
        }
        // `Started` records the files with which k3s started. Without it, trust them only while no flags are known.
        let runs_with_these_files = Started::is_current(paths).unwrap_or(self.flags.is_empty());
        if runs_with_these_files {
            self.flags = flags_in_files;
        }
        runs_with_these_files
    }

    /// Takes the flags of the server that this one joins.
    pub fn adopt_flags_of_server(&mut self, flags: FlagValues) {
        self.flags.extend(flags);
    }

    /// The permanent keys, which the settings loader uses instead of the configured values.
    pub fn into_keys(self) -> Option<PermanentFlags> {
        self.keys
    }

    /// Reports a drop-in that contradicts the cluster. k3s would read it at its next start.
    pub fn find_contradiction(&self, paths: &Paths) -> Option<StartHazard> {
        let keys = self.keys.as_ref()?;
        read_drop_in_keys(paths).into_iter().find_map(|(path, in_file)| {
            let (key, _) = in_file.into_iter().find(|(key, value)| keys.get(key) != Some(value))?;
            Some(StartHazard::FileContradicts { path, key })
        })
    }
}

/// The permanent values in k3s's files; later files win. `None` if `config.yaml` is unreadable or not Muster's.
fn read_effective_keys(paths: &Paths) -> Option<BTreeMap<String, String>> {
    let all = musters_keys(paths)?;
    let has_external_database = all.contains_key(DATABASE_FLAG);
    let mut keys = permanent_keys(all);
    if has_external_database {
        // Record only that there is one, and not its address.
        keys.insert(DATABASE_FLAG.to_owned(), String::new());
    }
    for (_, in_file) in read_drop_in_keys(paths) {
        keys.extend(in_file);
    }
    Some(keys)
}

/// The permanent values in each of k3s's drop-ins.
fn read_drop_in_keys(paths: &Paths) -> Vec<(PathBuf, BTreeMap<String, String>)> {
    drop_ins(paths).into_iter().map(|file| (file.path, permanent_keys(file.keys))).collect()
}

fn permanent_keys(keys: BTreeMap<String, Value>) -> BTreeMap<String, String> {
    let text = |value: &Value| {
        let texts: Vec<String> = items(value)
            .map(|item| item.as_str().map_or_else(|| item.to_string(), |text| text.trim().to_owned()))
            .collect();
        texts.join(",")
    };
    keys.iter()
        .filter(|(key, _)| is_immutable_flag(key))
        .map(|(key, value)| (key.clone(), text(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use muster_core::k3s::gate::GateLedger;
    use muster_core::types::Known;
    use muster_sys::edge::fs;

    use super::*;
    use crate::ca::tests::rotated;
    use crate::probe::gate_facts;

    const FOUNDED: &str = "# Written by muster for k3s server; changes are overwritten.\ncluster-cidr: \"10.42.0.0/16\"\n\
        service-cidr: \"10.43.0.0/16\"\ncluster-domain: \"cluster.local\"\n";

    fn ca(byte: u8) -> CaHash {
        CaHash::from_digest(&[byte; 32])
    }

    fn host(config: &str) -> (tempfile::TempDir, Paths) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        for directory in [paths.config_dir().join("config.yaml.d"), paths.state_dir.clone()] {
            fs::create_directory(&directory, 0o755).unwrap();
        }
        fs::write_atomic(&paths.config(), config.as_bytes(), 0o600).unwrap();
        (root, paths)
    }

    #[test]
    fn the_networks_are_recorded_once_and_for_one_cluster() {
        let (_root, paths) = host(FOUNDED);
        let mut kept = Permanent::read(&paths.state_dir, &ca(1));
        assert_eq!(kept.clone().into_keys(), None, "nothing is known before the cluster serves");
        assert!(kept.record_keys(&paths, &["10.42.3.0/24".into()]));
        assert!(kept.save(&paths.state_dir));

        fs::write_atomic(&paths.config(), FOUNDED.replace("10.4", "10.5").as_bytes(), 0o600).unwrap();
        let mut again = Permanent::read(&paths.state_dir, &ca(1));
        assert!(!again.record_keys(&paths, &[]));
        assert_eq!(again.into_keys().unwrap()["cluster-cidr"], "10.42.0.0/16");
        assert_eq!(Permanent::read(&paths.state_dir, &ca(2)).into_keys(), None);
    }

    /// After `k3s certificate rotate-ca` every server has a new CA on its disk, and every worker must name it
    /// in its token.
    #[test]
    fn a_ca_that_the_old_one_has_signed_is_the_clusters() {
        let (_root, paths) = host(FOUNDED);
        let (old, new) = rotated();
        let tls = paths.data_dir.join("server/tls");
        fs::create_directory(&tls, 0o700).unwrap();
        fs::write_atomic(&tls.join("server-ca.crt"), new.pem(), 0o600).unwrap();
        let seen = |certificate: &CaHash| {
            let ledger = GateLedger { ca_hash: Some(certificate.clone()), ..GateLedger::default() };
            gate_facts(&paths, Known::Yes(ledger)).disk.ca
        };
        assert_eq!(seen(old.hash()), Known::Yes(old.hash().clone()), "the gate lets its server start");
        assert_eq!(seen(&ca(1)), Known::Yes(new.hash().clone()), "and no other cluster's");

        let mut kept = Permanent::read(&paths.state_dir, old.hash());
        assert!(kept.learn_rotated_ca(&new) && !kept.learn_rotated_ca(&new));
        assert_eq!(
            (kept.newest_ca(), kept.to_first_ca(new.hash().clone())),
            (new.hash(), old.hash().clone())
        );
        assert!(!Permanent::read(&paths.state_dir, &ca(1)).learn_rotated_ca(&new));
    }

    #[test]
    fn files_that_were_changed_under_a_running_cluster_prove_nothing() {
        let (_root, paths) = host(&FOUNDED.replace("10.42", "10.52"));
        let mut kept = Permanent::read(&paths.state_dir, &ca(1));
        assert!(!kept.record_keys(&paths, &["10.42.3.0/24".into()]));
        assert_eq!(kept.into_keys(), None, "who puts the networks back is not hindered");
    }

    #[test]
    fn flags_are_recorded_only_once_k3s_has_started_with_them() {
        let (_root, paths) = host(FOUNDED);
        super::super::own::tests::write(&paths, "usr/local/bin/k3s", "");
        let mut kept = Permanent::read(&paths.state_dir, &ca(1));
        Started::record_start(&paths);
        assert!(kept.record_flags(&paths, K3sRole::Server) && kept.flags()["docker"].is_empty());
        fs::write_atomic(&paths.config(), format!("{FOUNDED}docker: true\n").as_bytes(), 0o600).unwrap();
        assert!(!kept.record_flags(&paths, K3sRole::Server));
        Started::record_start(&paths);
        assert!(kept.record_flags(&paths, K3sRole::Server) && kept.flags()["docker"] == ["true"]);
    }

    #[test]
    fn a_file_beside_musters_counts_as_k3s_takes_it() {
        let (_root, paths) = host(FOUNDED);
        let other = paths.config_dir().join("config.yaml.d/10.yaml");
        fs::write_atomic(&other, b"cluster-cidr: 10.52.0.0/16\n", 0o644).unwrap();
        let mut kept = Permanent::read(&paths.state_dir, &ca(1));
        assert!(kept.record_keys(&paths, &["10.52.0.0/24".into()]));
        assert_eq!(kept.find_contradiction(&paths), None);
        fs::write_atomic(&other, b"cluster-cidr: 10.62.0.0/16\n", 0o644).unwrap();
        assert_eq!(kept.find_contradiction(&paths).unwrap().why().rule, "k3s-file-contradicts");
    }
}
