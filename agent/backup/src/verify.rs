//! The strongest check of a backup that needs no k3s, and little memory.

use std::path::Path;

use anyhow::ensure;

use super::pack::{BackupHeader, Manifest, SNAPSHOT};
use super::snapshot;

/// Reads every entry of the database that was unpacked into `room`, and compares it with the backup's own lists.
pub fn verify_database(room: &Path, about: &BackupHeader, manifest: &Manifest) -> anyhow::Result<()> {
    if !manifest.has_snapshot() {
        return Ok(());
    }
    let file = room.join(SNAPSHOT);
    let seen = snapshot::summary(&file, snapshot::verify_checksum(&file)?)?;
    ensure!(
        seen.revision == about.revision && seen.objects == manifest.objects,
        "the snapshot does not hold what the backup says"
    );
    Ok(())
}
