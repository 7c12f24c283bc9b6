//! Keeps two k3s binaries next to the installed one, `target`. The next release is "staged" there until this server's
//! planned restart, so that an earlier crash or reboot does not start it. The previous release allows a rollback.
//!
//! k3s unpacks itself at its first start, and points `data/current` and the network plugins at the unpacked
//! files. It does not repoint these links at later starts (`extract` in its `cmd/k3s/main.go`), so a rollback must
//! restore them with the binary. Unpacked files are never deleted, because pods may run from them.

use std::path::{Path, PathBuf};

use muster_sys::edge::fs::{self, FsError};

/// How the names of kept binaries begin. The `v` is the first letter of every release.
const KEPT_PREFIX: &str = ".muster-k3s-v";

pub fn path(target: &Path, release: &str) -> PathBuf {
    target.with_file_name(format!(".muster-k3s-{release}"))
}

pub fn is_kept_release(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(KEPT_PREFIX))
}

/// The link to the files that a kept binary has unpacked.
fn unpacked_link(kept: &Path) -> PathBuf {
    let name = kept.file_name().unwrap_or_default().to_string_lossy();
    kept.with_file_name(format!("{name}.data"))
}

/// Installs the release `next` and keeps the release `running`. Returns false if `next` is not staged.
///
/// # Errors
/// When a step fails. The call may be repeated.
pub fn swap_in_staged(
    target: &Path,
    data_dir: &Path,
    running: Option<&str>,
    next: &str,
) -> Result<bool, FsError> {
    let staged = path(target, next);
    let is_staged = fs::known_there(&staged).into_result()?.is_some();
    if is_staged && let Some(running) = running {
        keep_only(target, data_dir, running, Some(&staged))?;
    }
    install_kept(target, data_dir, next)
}

/// Keeps the installed binary under this release's name, and deletes other kept ones.
pub fn keep(target: &Path, data_dir: &Path, release: &str) -> Result<(), FsError> {
    keep_only(target, data_dir, release, /* staged: */ None)
}

/// Like [`keep`], but does not delete the `staged` binary.
fn keep_only(target: &Path, data_dir: &Path, release: &str, staged: Option<&Path>) -> Result<(), FsError> {
    let kept = path(target, release);
    let directory = fs::directory_of(target);
    let names = fs::known_names(directory).assume_absent("old binaries are then not deleted");
    for name in names.unwrap_or_default() {
        let other = directory.join(&name);
        let belongs_to = |binary: &Path| other.as_path() == binary || other == unpacked_link(binary);
        let stays = belongs_to(&kept) || staged.is_some_and(belongs_to);
        if name.starts_with(KEPT_PREFIX) && !stays {
            fs::remove(&other)?;
        }
    }

    let length = |path: &Path| fs::known_metadata(path).map(|file| file.len()).into_result();
    // A repeated call finds its copy. Copies are atomic and named after their release, so the length is proof enough.
    let is_copied = length(&kept)?.is_some() && length(&kept)? == length(target)?;
    if !is_copied {
        fs::copy_atomic(target, &kept, 0o755)?;
    }

    // Remember which unpacked files belong to the kept binary.
    match fs::known_link(&data_dir.join("data/current")).into_result()? {
        Some(current) => fs::link_atomic(&current, &unpacked_link(&kept)),
        // This k3s has never run here, or was unpacked elsewhere.
        None => Ok(()),
    }
}

/// Installs the kept binary of a release, and restores its links if it ran before. Returns false if it is not kept.
///
/// # Errors
/// When a step fails. The call may be repeated.
pub fn install_kept(target: &Path, data_dir: &Path, release: &str) -> Result<bool, FsError> {
    let kept = path(target, release);
    if fs::known_there(&kept).into_result()?.is_none() {
        return Ok(false);
    }
    if let Some(unpacked_dir) = fs::known_link(&unpacked_link(&kept)).into_result()? {
        repoint_links(&data_dir.join("data"), &unpacked_dir)?;
    }
    fs::rename(&kept, target)?;
    Ok(true)
}

/// Points `current` and k3s's network plugins at the files in `unpacked_dir`.
fn repoint_links(data: &Path, unpacked_dir: &Path) -> Result<(), FsError> {
    fs::link_atomic(unpacked_dir, &data.join("current"))?;

    let plugin = unpacked_dir.join("bin/cni");
    for name in fs::known_names(&data.join("cni")).into_result()?.unwrap_or_default() {
        let link = data.join("cni").join(name);
        // Repoint only the links to k3s's own `cni` binary. Other entries are the operator's plugins.
        let destination = fs::known_link(&link).into_result()?;
        let is_k3s_plugin = destination.is_some_and(|to| to.starts_with(data) && to.ends_with("bin/cni"));
        if is_k3s_plugin && fs::known_metadata(&plugin).into_result()?.is_some() {
            fs::link_atomic(&plugin, &link)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_is_not_kept_without_its_link_if_that_cannot_be_read() {
        let root = tempfile::tempdir().unwrap();
        let target = root.path().join("k3s");
        fs::write_atomic(&target, b"k3s", 0o755).unwrap();
        keep(&target, root.path(), "v1").unwrap();
        std::os::unix::fs::symlink("data", root.path().join("data")).unwrap();
        assert!(keep(&target, root.path(), "v1").is_err());
    }

    #[test]
    fn the_old_binary_comes_back_with_its_links_and_a_persons_plugin_stays() {
        let root = tempfile::tempdir().unwrap();
        let (target, data_dir) = (root.path().join("bin/k3s"), root.path().join("k3s"));
        let data = data_dir.join("data");
        let put = |path: &Path, text: &[u8]| {
            fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
            fs::write_atomic(path, text, 0o755).unwrap();
        };
        for hash in ["old", "new"] {
            put(&data.join(hash).join("bin/cni"), b"");
        }
        put(&data.join("cni/mine"), b"");
        let point = |hash: &str| {
            fs::link_atomic(&data.join(hash), &data.join("current")).unwrap();
            fs::link_atomic(&data.join(hash).join("bin/cni"), &data.join("cni/bridge")).unwrap();
        };
        let read = |path: &Path| fs::read_text(path).unwrap();
        put(&target, b"old");
        point("old");
        keep(&target, &data_dir, "v1.36.3+k3s1").unwrap();
        put(&target, b"new one");
        point("new");
        assert!(!install_kept(&target, &data_dir, "v1.35.1+k3s1").unwrap());
        assert!(install_kept(&target, &data_dir, "v1.36.3+k3s1").unwrap());
        assert_eq!(read(&target).as_deref(), Some("old"));
        assert_eq!(std::fs::read_link(data.join("current")).unwrap(), data.join("old"));
        assert_eq!(std::fs::read_link(data.join("cni/bridge")).unwrap(), data.join("old/bin/cni"));
        assert!(std::fs::read_link(data.join("cni/mine")).is_err());
        // The next release waits next to it until its turn.
        put(&path(&target, "v1.37.1+k3s1"), b"next one");
        assert!(swap_in_staged(&target, &data_dir, Some("v1.36.3+k3s1"), "v1.37.1+k3s1").unwrap());
        assert_eq!(read(&target).as_deref(), Some("next one"));
        assert!(install_kept(&target, &data_dir, "v1.36.3+k3s1").unwrap());
        assert_eq!(read(&target).as_deref(), Some("old"));
        // One is kept, not every one that ever ran.
        keep(&target, &data_dir, "v1.36.3+k3s1").unwrap();
        put(&target, b"next");
        keep(&target, &data_dir, "v1.37.1+k3s1").unwrap();
        assert!(!install_kept(&target, &data_dir, "v1.36.3+k3s1").unwrap());
    }

    #[test]
    fn a_release_that_was_taken_back_gets_its_links_again_at_the_next_try() {
        let root = tempfile::tempdir().unwrap();
        let (target, data) = (root.path().join("k3s"), root.path().join("data"));
        let (old, new) = ("v1.36.3+k3s1", "v1.37.1+k3s1");
        let go = |from, to| assert!(swap_in_staged(&target, root.path(), Some(from), to).unwrap());
        let unpack = |hash: &str| fs::link_atomic(&data.join(hash), &data.join("current")).unwrap();
        fs::create_directory(&data, 0o755).unwrap();
        fs::write_atomic(&target, b"old", 0o755).unwrap();
        fs::write_atomic(&path(&target, new), b"new one", 0o755).unwrap();
        unpack("old");
        go(old, new);
        unpack("new");
        go(new, old);
        go(old, new);
        assert_eq!(std::fs::read_link(data.join("current")).unwrap(), data.join("new"));
    }
}
