//! Importing: workers need some of the values in the servers' configuration files. The cluster stores (imports) those
//! values, and workers use them instead of their own. A machine that may become a server keeps using its own files,
//! because a server's flags need files and credentials that no import carries.
//!
//! ```text
//! creation   the founder's files become the cluster's settings
//! change     a server or spare whose files differ runs with its files, so that they are checked and tried first;
//!            once all servers have the same files, the cluster imports them
//! ```

use std::collections::BTreeMap;

use muster_core::config::revisions::{Imported, Revision};
use muster_core::k3s::facts::digest_of;
use serde_json::{Value as Json, json};

use super::{Sources, flatten, is_decided_by_cluster};
use crate::SetBy;
use crate::keys::{Audience, Key, Scope};
use crate::sources::revision::{is_for_workers, masked};

/// The keys that are never imported. They depend on a machine's hardware, addresses or job, so groups may differ.
const LOCAL_KEY_PREFIXES: [&str; 6] =
    ["k3s.agent-config", "k3s.tls-san", "host.", "balancer.", "metrics-", "healing.notices"];
const DIGEST_LENGTH: usize = 8;

pub(super) fn is_imported(key: Key) -> bool {
    let is_local = LOCAL_KEY_PREFIXES.iter().any(|start| key.name().starts_with(start));
    is_decided_by_cluster(key) && key.audience() == Audience::Workers && !is_local
}

impl Sources {
    /// The values that the cluster would get if it imported this machine's files, flags and environment.
    pub fn list_importable(&self) -> BTreeMap<String, Json> {
        let mut local = self.local.clone();
        self.inherited.apply(&mut local);

        let mut values = BTreeMap::new();
        for key in Key::ALL.iter().filter(|key| is_imported(**key)) {
            let Some(explicit) = local.get(*key).filter(|set| set.origin != SetBy::Default) else { continue };
            for (name, setting) in flatten(*key, explicit) {
                let no_other_settings = std::iter::empty();
                if setting.scope == Scope::Cluster && is_for_workers(&name, no_other_settings) {
                    values.insert(name, setting.value);
                }
            }
        }
        values
    }

    /// A key whose value on this machine differs from the value that the cluster has imported. A key that
    /// `revision` or `override.toml` sets does not count, because neither of the two values is in force then.
    pub fn find_differing_key(&self, revision: &Revision) -> Option<String> {
        self.list_keys_to_import(revision).into_iter().find(|name| !self.overrides.contains_key(name))
    }

    /// A short digest of this machine's files, if they hold a change that the cluster has not imported. The values
    /// are masked first, so it reveals no secret.
    pub fn find_change_to_import(&self, revision: &Revision) -> Option<String> {
        if self.list_keys_to_import(revision).is_empty() {
            return None;
        }
        let local = self.list_importable();
        let pairs: Vec<Json> = local.iter().map(|(name, value)| json!([name, masked(name, value)])).collect();
        Some(digest_of(&json!(pairs).to_string())[..DIGEST_LENGTH].to_owned())
    }

    /// The keys in which this machine's files differ from the last import. A key that `revision` sets or has
    /// pruned is left out. The list is empty under a complete revision, which hides all these values.
    fn list_keys_to_import(&self, revision: &Revision) -> Vec<String> {
        let Some(Imported { values: imported, .. }) = &self.imported else { return Vec::new() };
        if revision.is_complete() || self.follows_import() {
            return Vec::new();
        }

        let local = self.list_importable();
        let is_revised = |name: &str| revision.values.contains_key(name) || revision.is_key_pruned(name);
        let names = local.keys().chain(imported.keys()).filter(|name| !is_revised(name));
        names.filter(|name| local.get(*name) != imported.get(*name)).cloned().collect()
    }

    /// Whether this machine uses the imported values instead of its own.
    pub(super) fn follows_import(&self) -> bool {
        self.imported.is_some() && self.local.text(Key::Role) == Some("agent")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use muster_core::config::revisions::Imported;

    use super::super::tests::read_sources;
    use super::*;

    const FOUNDER: &str = "servers = 5\nbackup.bucket = 'b'\nseeds = ['10.0.0.1']\nhost.skip = ['swap']\npools.gpu.kubelet-arg = ['v=2']\n\
                           k3s.agent-config.debug = true\n\
                           k3s.server-config = { embedded-registry = true, flannel-iface = 'eth1', kube-apiserver-arg = 'v=1' }";

    /// A machine with this file, in the cluster that the founder has created.
    fn join(text: &str) -> Sources {
        let read = |text| read_sources(&[("/etc/muster/muster.toml", text)]);
        let imported = Imported { values: read(FOUNDER).list_importable(), at_unix: 0 };
        Sources { imported: Some(imported), ..read(text) }
    }

    fn value(sources: &Sources, revision: &Revision, name: &str) -> Option<Json> {
        Some(sources.resolve(revision).values.remove(name)?.value)
    }

    #[test]
    fn only_what_workers_share_with_the_servers_is_imported() {
        assert_eq!(
            json!(join(FOUNDER).list_importable()),
            json!({ "servers": 5, "pools.gpu.kubelet-arg": ["v=2"], "k3s.server-config.embedded-registry": true })
        );
    }

    #[test]
    fn a_worker_follows_the_cluster_and_keeps_what_is_local() {
        let worker = join(
            "role = 'agent'\npool = 'gpu'\nservers = 3\nhealing.drain-s = 9\nhost.packages = ['nfs']\n\
             k3s.agent-config.kubelet-arg = ['max-pods=9']",
        );
        let none = Revision::default();
        for (name, expected) in [
            ("servers", json!(5)),
            ("healing.drain-s", value(&Sources::default(), &none, "healing.drain-s").unwrap()),
            ("host.packages", json!(["nfs"])),
            ("k3s.agent-config.kubelet-arg", json!(["max-pods=9", "v=2"])),
        ] {
            assert_eq!(value(&worker, &none, name), Some(expected), "{name}");
        }

        let lines = worker.resolve(&none).overridden;
        assert_eq!(Vec::from_iter(lines.iter().map(|line| &*line.key)), ["servers", "healing.drain-s"]);
        assert!(lines.iter().all(|line| line.winner == SetBy::Imported));
        assert_eq!(worker.find_change_to_import(&none), None);
    }

    #[test]
    fn a_pruned_key_is_neither_taken_from_the_import_nor_a_change_to_it() {
        let mut revision = Revision::default();
        revision.prune_key("servers");

        let worker = join("role = 'agent'");
        assert_eq!(value(&worker, &revision, "servers"), Some(json!(3)));
        assert_eq!(value(&worker, &revision, "pools.gpu.kubelet-arg"), Some(json!(["v=2"])));
        assert_eq!(join(&FOUNDER.replace("servers = 5", "")).find_differing_key(&revision), None);
    }

    #[test]
    fn a_server_gets_nothing_from_an_import_and_empty_files_are_a_change() {
        let (emptied, none) = (join("seeds = ['10.0.0.2']"), Revision::default());

        assert_eq!(value(&emptied, &none, "servers"), Some(json!(3)));
        assert!(emptied.find_change_to_import(&none).is_some());
    }

    #[test]
    fn servers_that_differ_only_in_their_own_flags_agree() {
        let changed = FOUNDER.replace("v=2", "v=3");
        let digest = |text: &str| join(text).find_change_to_import(&Revision::default());

        assert!(digest(&changed).is_some());
        assert_eq!(digest(&changed), digest(&changed.replace("eth1", "ens4")));
    }

    #[test]
    fn a_server_tries_its_new_files_until_they_are_imported_unless_a_command_has_decided() {
        let none = Revision::default();
        assert_eq!(join(FOUNDER).find_change_to_import(&none), None);

        let refreshed = join(&FOUNDER.replace("servers = 5", "servers = 7"));
        assert_eq!(value(&refreshed, &none, "servers"), Some(json!(7)));
        assert!(refreshed.find_change_to_import(&none).is_some());

        let mut revision = Revision { values: [("servers".into(), json!(9))].into(), ..none };
        assert_eq!(refreshed.find_change_to_import(&revision), None);
        revision.values.clear();
        revision.make_complete(BTreeSet::new());
        assert_eq!(refreshed.find_change_to_import(&revision), None);
        assert_eq!(value(&join("role = 'agent'"), &revision, "servers"), Some(json!(3)), "it is pruned");
    }
}
