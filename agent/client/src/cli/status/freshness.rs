//! Whether a status still describes the present.

use muster_core::status::Status;
use muster_sys::edge::clock;

/// A status older than this is reported as stale: the agent writes every few seconds.
pub const STALE_AFTER_SECS: i64 = 30;

pub fn age(status: &Status) -> i64 {
    clock::wall_seconds().saturating_sub(status.written_unix)
}

/// Whether Muster has ended or hung since it wrote this status.
pub fn is_status_stale(status: &Status) -> bool {
    age(status) > STALE_AFTER_SECS
}

/// The status, unless the service has stopped writing it.
pub fn current(status: &Status) -> Option<&Status> {
    (!is_status_stale(status)).then_some(status)
}
