//! The cluster's settings on this machine: their state files, the check of a revision, and its way to other
//! machines. The driver `revisions` keeps them up to date.

pub mod check;
pub mod exchange;
pub mod local_files;
pub mod named_files;
pub mod preview;
pub mod rescue;
pub(crate) mod restored;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "only tests use it")]
pub mod testing;

use muster_core::config::revisions::Revisions;
use muster_sys::edge::fs::state::StateFile;

/// The next copy, from a command or a restored backup.
pub const REQUEST: StateFile<Revisions> = StateFile::json("revision-request.json", "run the command again");
