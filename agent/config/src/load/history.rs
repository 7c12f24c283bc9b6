//! How strictly a machine judges its configuration.

use muster_sys::edge::fs;

use crate::keys::Key;
use crate::merge::Merged;
use crate::problem::ConfigError;
use crate::sources::Places;

/// A machine's history, which decides whether a doubtful value is an error or only a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachineHistory {
    /// Muster has run here: its ledger exists. A new version's stricter checks only warn.
    HasRun,
    /// It is new and may only join. Its cluster may already use the doubtful values.
    NewJoiner,
    /// It is new and could create a cluster.
    NewFounder,
}

impl MachineHistory {
    pub(super) fn of(places: &Places, merged: &Merged) -> Self {
        let ledger = places.under_root(&merged.state_dir().join("ledger.json"));
        // Another user's file could name any state directory, so a ledger with insecure permissions does not count.
        let metadata =
            fs::known_metadata(&ledger).assume_absent("unknown permissions are not held against the ledger");
        let is_insecure = metadata.is_some_and(|metadata| places.trusted().check_secret(&metadata).is_some());
        let may_exist = !fs::known_there(&ledger).is_absent();
        if may_exist && !is_insecure {
            Self::HasRun
        } else if merged.text(Key::Founding) == Some("never") || merged.is_never_server() {
            Self::NewJoiner
        } else {
            Self::NewFounder
        }
    }

    /// Whether such a machine accepts the doubtful value, with a warning.
    pub(super) fn tolerates(self, doubt: &ConfigError) -> bool {
        match self {
            Self::HasRun => true,
            Self::NewJoiner => !doubt.is_tolerated_only_after_first_run(),
            Self::NewFounder => false,
        }
    }
}
