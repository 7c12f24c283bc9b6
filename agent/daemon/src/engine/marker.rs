//! Muster moves old k3s data aside instead of deleting it. This file marks such a directory as redundant if the
//! cluster also holds the data. Only marked directories are ever pruned.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context;
use muster_core::decide::{Act, redundant};
use muster_core::ledger::{Branch, Record};
use muster_k3s::data::discard::resolved;
use muster_report::discarded;
use muster_sys::edge::{clock, fs};
use serde::{Deserialize, Serialize};

pub const MARK: &str = "muster-redundant.json";

#[derive(Serialize, Deserialize)]
pub struct Mark {
    /// The part of the cluster's history, between two recoveries, that also holds the data.
    #[serde(rename = "lineage")]
    pub branch: Branch,
    pub moved_unix: i64,
}

pub fn list_discarded(data_dir: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let data = resolved(data_dir)?.context("k3s has no data directory")?;
    let mut found = BTreeSet::new();
    for aside in discarded::find(&data)? {
        // Skip symbolic links, because only an operator makes them.
        if fs::known_link(&aside.path).is_absent() {
            found.extend(resolved(&aside.path)?);
        }
    }
    Ok(found)
}

/// Marks the directories that one step moves aside, by comparing the lists before and after the step. If Muster
/// crashes during the step, they stay unmarked.
pub struct Marker {
    data_dir: PathBuf,
    before: BTreeSet<PathBuf>,
    mark: Mark,
}

impl Marker {
    pub(super) fn before_act(act: &Act, record: &Record, data_dir: &Path) -> Option<Self> {
        let branch_with_same_data = redundant::find_holder(act, record)?;
        Self::before_step(data_dir, branch_with_same_data, clock::wall_seconds())
    }

    pub fn before_step(data_dir: &Path, branch: Branch, now_unix: i64) -> Option<Self> {
        let before = list_discarded(data_dir).ok()?;
        Some(Self { data_dir: data_dir.to_owned(), before, mark: Mark { branch, moved_unix: now_unix } })
    }

    pub fn mark_new_directories(self) -> anyhow::Result<()> {
        for directory in list_discarded(&self.data_dir)?.difference(&self.before) {
            fs::write_json(&directory.join(MARK), &self.mark)?;
        }
        Ok(())
    }
}
