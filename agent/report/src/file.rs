//! The status file: Muster's state, for people and programs on this machine.

use std::path::{Path, PathBuf};

use muster_core::status::Status;
use muster_core::types::chain;
use muster_sys::edge::fs;

pub fn status_path(run_dir: &Path) -> PathBuf {
    run_dir.join("status.json")
}

/// Writes the status file. It has no secrets, and every user may read it.
///
/// On a full disk no new file can be created, so a short status overwrites the old file in place. Otherwise the
/// status would grow old, and Muster would look dead.
pub fn write_status(path: &Path, status: &Status) {
    // Reserves the expected length: with thousands of machines, a growing buffer would take twice the memory.
    let mut text = Vec::with_capacity(8_192 + 320 * status.peers.len());
    if let Err(error) = serde_json::to_writer(&mut text, status) {
        return tracing::warn!(%error, "the status cannot be written as JSON");
    }
    text.push(b'\n');
    let directory = path.parent().unwrap_or(Path::new("/"));
    let created = fs::create_directory(directory, 0o755);
    let Err(error) = created.and_then(|()| fs::write_volatile(path, &text, 0o644)) else { return };
    let overwritten = fs::overwrite_volatile(path, status.short().to_string().as_bytes());
    let wrote_short_status = matches!(overwritten, Ok(true));
    tracing::warn!(error = %chain(&error), short = wrote_short_status, "the status file was not written whole");
}

#[cfg(test)]
mod tests {
    use muster_core::status::{StatusSummary, parked_status};
    use muster_core::types::{Rule, Why};

    use super::*;

    #[test]
    fn a_status_without_room_is_written_over_the_old_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("status.json");
        let mut status =
            parked_status("lab", "node1", vec![Why::new(Rule::Serving, "server of cluster lab", "")], 17);
        write_status(&path, &status);
        status.written_unix = 27;
        let short = status.short().to_string();
        assert!(fs::overwrite_volatile(&path, short.as_bytes()).unwrap(), "it is shorter than any whole one");
        let summary = StatusSummary::read(&fs::read_text(&path).unwrap().unwrap()).unwrap();
        assert_eq!((summary.written_unix, summary.short), (Some(27), true));
        assert!(!fs::overwrite_volatile(&path, &[b'x'; 100_000]).unwrap());
        assert!(!fs::overwrite_volatile(&dir.path().join("none"), b"{}").unwrap());
        assert_eq!(StatusSummary::read(&fs::read_text(&path).unwrap().unwrap()), Some(summary));
    }
}
