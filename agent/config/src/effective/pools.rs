//! The pools that the cluster stores. Any server may be the one that labels and taints all Nodes, so the result
//! must not depend on that server's own files.

use std::collections::BTreeMap;

use muster_core::config::pools::is_applied_through_api;
use muster_core::config::revisions::Revision;

use super::{Overridden, Sources};
use crate::keys::{Key, Value};
use crate::merge::{Merged, SetBy};

impl Sources {
    /// The imported values with the revision on top, as a worker without settings of its own would have them.
    /// `None` if the cluster stores no pools, because it has neither imported nor pruned its machines' files.
    pub(crate) fn resolve_stored_pools(&self, revision: &Revision) -> Option<Merged> {
        let no_overrides = BTreeMap::new();
        if revision.is_complete() {
            return Some(self.resolve_keys(revision, &no_overrides).merged);
        }

        let mut worker = Self { imported: Some(self.imported.clone()?), ..Self::default() };
        worker.local.set(Key::Role, Value::Text("agent".to_owned()), SetBy::Default);
        Some(worker.resolve_keys(revision, &no_overrides).merged)
    }

    /// The labels and taints in `override.toml`, which have no effect next to stored pools.
    pub(crate) fn list_pool_overrides(&self) -> Vec<Overridden> {
        let is_label_or_taint = |name: &&String| match Key::split_table_entry(name) {
            Some((Key::Pools, entry)) => {
                entry.split_once('.').is_some_and(|(_, key)| is_applied_through_api(key))
            }
            _ => matches!(Key::named(name), Some(Key::LabelsServer | Key::LabelsAgent)),
        };
        let describe = |name: &String| Overridden {
            key: name.clone(),
            text: format!(
                "{name} in {} has no effect, because a pool has the same labels and taints on all Nodes. Change \
                 it with muster config set, or give this machine a pool of its own",
                SetBy::Override
            ),
            path: SetBy::Override.to_string().into(),
            winner: SetBy::Cluster,
        };
        self.overrides.keys().filter(is_label_or_taint).map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use muster_core::config::pools::{Pool, PoolSource};
    use muster_core::config::revisions::Imported;
    use muster_sys::edge::fs;
    use serde_json::json;

    use super::*;
    use crate::{Env, Flags, Loaded, load};

    const REFRESHED: &str = "pools.web.taints = ['new:NoSchedule']\nlabels.on-agents = ['new=1']\n";

    fn load_server(file: &str, text: &str, env: Env) -> Loaded {
        let root = tempfile::tempdir().unwrap();
        let settings = "token-file = '/etc/muster/token'\nseeds = ['10.0.0.1']\n";
        for (path, text) in [
            ("etc/muster/token", "correct-horse-battery-staple"),
            ("etc/muster/muster.toml", settings),
            (file, text),
        ] {
            let path = root.path().join(path);
            fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
            fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
        }
        load(root.path(), &env, &Flags::default()).unwrap()
    }

    fn with_import() -> Env {
        let values = [("pools.web.labels".to_owned(), json!(["tier=web"]))].into();
        Env::default().with_import(Imported { values, at_unix: 0 })
    }

    fn find_worker(loaded: &Loaded) -> Pool {
        loaded.settings.pools.for_node(false, Some("web"))
    }

    #[test]
    fn no_file_of_one_server_changes_the_stored_pools() {
        let imported = Pool { labels: [("tier".to_owned(), "web".to_owned())].into(), taints: Vec::new() };
        for (file, ignored_lines) in [
            ("etc/muster/conf.d/a.toml", 0),
            ("usr/lib/muster/conf.d/a.toml", 0),
            ("etc/muster/override.toml", 2),
        ] {
            let loaded = load_server(file, REFRESHED, with_import());
            assert_eq!(find_worker(&loaded), imported, "{file}");
            assert_eq!(loaded.settings.pools.source, PoolSource::Cluster);
            assert_eq!(loaded.overridden.len(), ignored_lines, "{file}");
        }
    }

    #[test]
    fn a_revision_changes_the_stored_pools() {
        let values = [("pools.web.taints".to_owned(), json!(["set:NoSchedule"]))].into();
        let mut revision = Revision { number: 1, values, ..Revision::default() };
        let under = |revision: &Revision| {
            let env = with_import().with_revision(revision.clone());
            let pool = find_worker(&load_server("etc/muster/conf.d/a.toml", REFRESHED, env));
            (pool.labels.len(), pool.taints.concat())
        };
        assert_eq!(under(&revision), (1, "set:NoSchedule".to_owned()));

        revision.make_complete(BTreeSet::new());
        assert_eq!(under(&revision), (0, "set:NoSchedule".to_owned()));
    }

    #[test]
    fn a_cluster_that_stores_no_pools_has_those_of_the_files() {
        let loaded = load_server("etc/muster/conf.d/a.toml", REFRESHED, Env::default());
        assert_eq!(find_worker(&loaded).taints, ["new:NoSchedule"]);
        assert_eq!(loaded.settings.pools.source, PoolSource::OwnFiles);
    }
}
