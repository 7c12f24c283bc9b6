//! Muster's drop-in for containerd's configuration.
//!
//! The drop-in makes containerd sync each layer that it unpacks. Otherwise a power cut leaves the layer's files
//! empty while its database lists the layer as complete, and no pod with that image starts again.

use std::path::PathBuf;

use muster_sys::edge::fs::{self, FsError};

use crate::Paths;

const TEXT: &str = "# Muster writes this file before k3s starts. A file with a later name overrides it.
version = 3

[plugins.'io.containerd.service.v1.diff-service']
sync_fs = true
";

/// A k3s from before March 2026 does not read this directory.
pub fn drop_in(paths: &Paths) -> PathBuf {
    paths.data_dir.join("agent/etc/containerd/config-v3.toml.d/00-muster.toml")
}

pub fn write_drop_in(paths: &Paths) -> Result<(), FsError> {
    let path = drop_in(paths);
    if fs::read(&path)?.as_deref() == Some(TEXT.as_bytes()) {
        return Ok(());
    }
    // k3s gives its directories the same modes.
    fs::create_directory(&paths.data_dir, 0o755)?;
    fs::create_directory(fs::directory_of(&path), 0o700)?;
    fs::write_atomic(&path, TEXT.as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_damaged_drop_in_is_written() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        for state in ["missing", "damaged"] {
            write_drop_in(&paths).unwrap();
            let read: toml::Table = fs::read_text(&drop_in(&paths)).unwrap().unwrap().parse().unwrap();
            let service = &read["plugins"]["io.containerd.service.v1.diff-service"];
            assert_eq!(service["sync_fs"].as_bool(), Some(true), "{state}");
            fs::write_atomic(&drop_in(&paths), &[0xff; 8], 0o600).unwrap();
        }
    }
}
