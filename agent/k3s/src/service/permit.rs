//! The permit for k3s to start on an external database. k3s would create a new cluster in an empty database, so the
//! gate refuses a start without the permit. The Muster daemon grants it once it has seen this cluster in the
//! database. It is valid until the next boot, or until the daemon finds other content there.

use std::path::PathBuf;

use muster_sys::edge::fs::{self, FsError};

use crate::Paths;

/// Files here are gone after a boot. The kernel's boot id would also work, but a container may show the daemon
/// and the gate two different ones.
const DIRECTORY: &str = "run/muster";

fn path(paths: &Paths) -> PathBuf {
    paths.root.join(DIRECTORY).join("database-is-right")
}

/// Whether the permit was given in this boot and not taken back.
pub fn is_granted(paths: &Paths) -> bool {
    fs::known_there(&path(paths)).assume_absent("the gate then refuses").is_some()
}

/// Gives the permit, or takes it back. The file is written only when that changes.
pub fn set_granted(paths: &Paths, should_grant: bool) -> Result<(), FsError> {
    if should_grant == is_granted(paths) {
        return Ok(());
    }
    if !should_grant {
        return fs::remove(&path(paths));
    }
    fs::create_directory(&paths.root.join(DIRECTORY), 0o755)?;
    fs::write_volatile(&path(paths), b"", 0o600)
}
