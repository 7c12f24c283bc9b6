//! Renames the directory that a volume has left behind on this machine when `muster rebind` moved it to another.
//!
//! Only etcd knows of the move, so a backup from before it pins the volume to this machine again. Without the
//! directory, the pod then waits, and the servers report it. With the directory, it would start on old data.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use muster_core::feature::{Declaration, Feature, Guard, LogEntry, Retry, Step, View, Work};
use muster_core::gossip::Role;
use muster_core::types::{Rule, brief};
use serde::{Deserialize, Serialize};

/// The Node annotation with its [`Moves`].
pub const MOVED_VOLUMES: &str = "muster.internal/moved-volumes";

/// The directories whose volumes have left a machine, each with the time of the move in seconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves(pub BTreeMap<String, i64>);

impl Moves {
    /// An annotation that cannot be parsed counts as none, and the next move replaces it.
    pub fn of(annotations: &BTreeMap<String, String>) -> Self {
        annotations.get(MOVED_VOLUMES).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub fn has(&self, copy: &StaleCopy) -> bool {
        self.0.get(&copy.directory) == Some(&copy.moved_unix)
    }
}

/// Whether a provisioner has made this directory for one volume. Any other may have further uses, and is the user's.
pub fn is_provisioned(directory: &str) -> bool {
    let path = Path::new(directory);
    let is_named_after_volume =
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("pvc-"));
    path.is_absolute() && is_named_after_volume && path.components().all(|part| part != Component::ParentDir)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleCopy {
    pub directory: String,
    pub moved_unix: i64,
}

impl StaleCopy {
    pub fn new_path(&self) -> String {
        format!("{}.moved-{}", self.directory.trim_end_matches('/'), self.moved_unix)
    }
}

impl Step for StaleCopy {
    fn declare(&self) -> Declaration {
        let detail =
            format!("rename {}, because its volume has moved to another node", brief(&self.directory));
        Declaration {
            admission: None,
            guard: Guard::Member,
            log: Some(LogEntry::new("volume", "rename-stale-copy", detail)),
            failure: Rule::RemedyFailed,
            retry: Retry::BackOff,
            writes: &[],
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StaleCopies {
    /// The moves on this machine's Node.
    pub ordered: Moves,
    /// Each move is handled once, because an operator may copy the data back to the same path. `None` if unknown.
    pub handled: Option<Moves>,
}

impl StaleCopies {
    fn list_due(&self) -> Vec<StaleCopy> {
        let Some(handled) = &self.handled else { return Vec::new() };
        let copies = self
            .ordered
            .0
            .iter()
            .map(|(directory, &moved_unix)| StaleCopy { directory: directory.clone(), moved_unix });
        copies.filter(|copy| is_provisioned(&copy.directory) && !handled.has(copy)).collect()
    }
}

impl Feature for StaleCopies {
    const NAME: &str = "stale_copies";
    type Step = StaleCopy;
    type Claim = ();

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<StaleCopy> {
        Work::of(seen.own.list_due())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moves(directory: &str, moved_unix: i64) -> Moves {
        Moves([(directory.to_owned(), moved_unix)].into())
    }

    #[test]
    fn only_a_provisioners_directory_is_renamed() {
        for (directory, is_due) in [
            ("/var/lib/rancher/k3s/storage/pvc-1_shop_db", true),
            ("/srv/orders", false),
            ("/storage/pvc-1/../../etc/pvc-2", false),
            ("pvc-1", false),
            ("/", false),
        ] {
            let seen = StaleCopies { ordered: moves(directory, 7), handled: Some(Moves::default()) };
            assert_eq!(seen.list_due().len(), usize::from(is_due), "{directory}");
        }
    }

    #[test]
    fn data_that_was_copied_back_stays_until_the_volume_moves_again() {
        let count_due =
            |handled| StaleCopies { ordered: moves("/storage/pvc-1", 7), handled }.list_due().len();
        assert_eq!(count_due(Some(moves("/storage/pvc-1", 7))), 0);
        assert_eq!(count_due(None), 0);
        assert_eq!(count_due(Some(moves("/storage/pvc-1", 3))), 1);
    }
}
