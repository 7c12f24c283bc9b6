//! How long a run in the sandbox may take.

use std::path::Path;
use std::time::Duration;

use muster_core::config::Settings;
use muster_sys::edge::fs;

use crate::drill::result::LAST_DRILL;
use crate::snapshot;

/// The timeout of a drill, to which a large backup adds the time for copying it.
const DRILL_TIMEOUT: Duration = Duration::from_secs(300);
/// The least time that a rehearsal gets.
const REHEARSAL_TIMEOUT: Duration = Duration::from_secs(90);

/// Three times as long as the last drill took, within limits, because an operator waits for a rehearsal.
pub(crate) fn find_rehearsal_timeout(settings: &Settings) -> Duration {
    let last = LAST_DRILL.read(&settings.state_dir).assume_absent("the shortest time applies");
    let usual = Duration::from_secs(last.map_or(0, |last| last.seconds));
    usual.saturating_mul(3).clamp(REHEARSAL_TIMEOUT, DRILL_TIMEOUT)
}

/// The timeout grows with the snapshot, because k3s copies and defragments it at a low priority before it serves.
pub(super) fn find_drill_timeout(sandbox: &Path) -> Duration {
    let snapshot = fs::known_metadata(&sandbox.join("snapshot")).assume_absent("the shortest time applies");
    DRILL_TIMEOUT + snapshot::estimate_copy_time(snapshot.map_or(0, |file| file.len()))
}
