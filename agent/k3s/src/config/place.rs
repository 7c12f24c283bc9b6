//! Writes rendered files to disk, each atomically, and skips those that are already up to date.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use muster_core::types::{Known, Secret};
use muster_sys::edge::fs::{self, FsError};

use super::own;
use super::render::WantedFile;

/// Whether a file is known to have the wanted content and mode.
fn is_in_place(file: &WantedFile) -> bool {
    let content = fs::known_text(&file.path).map(Secret::new);
    let mode = fs::known_entry(&file.path).map(|metadata| metadata.mode() & 0o7777);
    content == Known::Yes(file.content.clone()) && mode == Known::Yes(file.mode)
}

/// Writes the files that differ, in order, and returns their paths. An operator's `config.yaml` is kept under
/// another name.
///
/// # Errors
/// At the first file that cannot be written. Earlier files are in place; that file and later ones are unchanged.
pub fn put(files: &[WantedFile]) -> Result<Vec<PathBuf>, FsError> {
    let mut written = Vec::new();
    for file in files {
        let directory = fs::directory_of(&file.path);
        let mut changed = !is_in_place(file);
        if changed {
            // k3s's configuration shares its directory with the kubeconfig, which a group may read.
            let is_world_readable = file.mode & 0o004 != 0;
            let is_shared = is_world_readable || directory.ends_with("etc/rancher/k3s");
            fs::create_directory(directory, if is_shared { 0o755 } else { 0o700 })?;
            if file.path.ends_with("k3s/config.yaml") {
                own::preserve_operators_config(&file.path)?;
            }
            fs::write_atomic(&file.path, file.content.expose().as_bytes(), file.mode)?;
        }
        changed |= remove_gate_bypass(&file.path)?;
        if changed {
            written.push(file.path.clone());
        }
    }
    Ok(written)
}

/// Uninstalling Muster's package leaves a drop-in that lets k3s start without the gate. Deletes that drop-in now
/// that Muster is back, and returns whether the unit had it.
fn remove_gate_bypass(unit: &Path) -> Result<bool, FsError> {
    if unit.extension().is_none_or(|end| end != "service") {
        return Ok(false);
    }
    let drop_ins = PathBuf::from(format!("{}.d", unit.display()));
    let bypass = drop_ins.join("90-without-muster.conf");
    if fs::known_there(&bypass).is_absent() {
        return Ok(false);
    }
    fs::remove_synced(&bypass)?;
    // The directory stays if it has other drop-ins.
    let _ = fs::remove_directory(&drop_ins);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs::{read_text, write_atomic};

    use super::*;

    #[test]
    fn only_what_differs_is_written_and_the_second_time_nothing() {
        let root = tempfile::tempdir().unwrap();
        let names = ["same", "mode", "text", "new/gone"];
        let file = |name: &&str| WantedFile {
            path: root.path().join(name),
            content: Secret::new("content\n".into()),
            mode: 0o600,
        };
        let wanted: Vec<WantedFile> = names.iter().map(file).collect();
        write_atomic(&wanted[0].path, b"content\n", 0o600).unwrap();
        write_atomic(&wanted[1].path, b"content\n", 0o644).unwrap();
        write_atomic(&wanted[2].path, b"other\n", 0o600).unwrap();
        let written = put(&wanted).unwrap();
        assert_eq!(written, wanted[1..].iter().map(|file| file.path.clone()).collect::<Vec<_>>());
        assert_eq!(put(&wanted).unwrap(), Vec::<PathBuf>::new());
        for file in &wanted {
            assert_eq!(read_text(&file.path).unwrap().as_deref(), Some("content\n"));
            assert_eq!(std::fs::metadata(&file.path).unwrap().mode() & 0o7777, 0o600);
        }
    }

    #[test]
    fn whoever_sets_k3s_up_is_asked_again_before_its_starts() {
        let root = tempfile::tempdir().unwrap();
        let unit = WantedFile {
            path: root.path().join("k3s.service"),
            content: Secret::new("[Service]\n".into()),
            mode: 0o644,
        };
        put(std::slice::from_ref(&unit)).unwrap();
        let drop_ins = root.path().join("k3s.service.d");
        fs::create_directory(&drop_ins, 0o755).unwrap();
        write_atomic(&drop_ins.join("90-without-muster.conf"), b"[Service]\nExecCondition=\n", 0o644)
            .unwrap();
        assert_eq!(put(std::slice::from_ref(&unit)).unwrap().len(), 1, "units are read again");
        assert!(fs::known_there(&drop_ins).is_absent());
        assert_eq!(put(&[unit]).unwrap(), Vec::<PathBuf>::new());
    }

    #[test]
    fn a_failure_leaves_what_comes_after_it_as_it_was() {
        let root = tempfile::tempdir().unwrap();
        write_atomic(&root.path().join("file"), b"", 0o600).unwrap();
        let file = |name: &str| WantedFile {
            path: root.path().join(name),
            content: Secret::new(String::new()),
            mode: 0o600,
        };
        let wanted = [file("token"), file("file/below"), file("config.yaml")];
        assert!(put(&wanted).is_err());
        assert!(fs::known_there(&wanted[0].path).yes().is_some());
        assert!(fs::known_there(&wanted[2].path).is_absent());
    }
}
