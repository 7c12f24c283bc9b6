//! The cluster's settings on this machine: their state files, the check of a revision, and its way to other
//! machines. `engine/k3s/revisions.rs` keeps them up to date.

pub(crate) mod check;
pub(crate) mod exchange;
pub(crate) mod import;
pub(crate) mod local_files;
pub(crate) mod named_files;
pub(crate) mod preview;
pub(crate) mod rescue;
pub(crate) mod restored;
#[cfg(test)]
pub(crate) mod testing;

use muster_core::config::revisions::Revisions;
use muster_policies::revisions::receipt::Overview;
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};

/// The next copy, from a command or a restored backup.
pub(crate) const REQUEST: StateFile<Revisions> =
    StateFile::json("revision-request.json", "run the command again");
/// In the run directory of a server.
pub(crate) const OVERVIEW: StateFile<Overview> = StateFile::json("revisions.json", LEARNED_AGAIN);
