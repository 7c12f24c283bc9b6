//! The files of Muster and of its k3s on a machine, and their deletion.

use std::path::{Path, PathBuf};

use anyhow::bail;
use muster_core::types::Unread;
use muster_k3s::Paths;
use muster_k3s::config::render::is_musters_service;
use muster_report::discarded;
use muster_sys::edge::fs;
use muster_sys::edge::fs::mounts::Mounts;

/// Where k3s keeps local volumes, within its data directory.
pub(crate) const VOLUMES: &str = "storage";
/// The entries that k3s creates in its data directory. Anything else there does not belong to k3s.
const IN_DATA_DIR: [&str; 3] = ["server", "agent", "data"];
/// This list and the next two are relative to the root directory.
const K3S_PATHS: [&str; 2] = ["etc/rancher/k3s", "etc/logrotate.d/k3s"];
const K3S_UNITS: [&str; 4] = [
    "etc/systemd/system/k3s.service",
    "etc/systemd/system/k3s-agent.service",
    "etc/init.d/k3s",
    "etc/init.d/k3s-agent",
];
const MUSTER_PATHS: [&str; 8] = [
    "etc/systemd/system/muster.service",
    "etc/systemd/system/muster.service.d",
    "etc/systemd/system/muster-leave.service",
    "etc/systemd/system/muster-metadata.service",
    "etc/init.d/muster",
    "usr/local/share/doc/muster",
    "run/muster",
    "etc/muster",
];

/// Whether k3s's unit was written by Muster. `None` if it has no unit.
pub(crate) fn has_musters_unit(root: &Path) -> Result<Option<bool>, Unread> {
    let mut units: Vec<String> = Vec::new();
    for path in K3S_UNITS {
        units.extend(fs::known_text(&root.join(path)).into_result()?);
    }
    if units.is_empty() {
        return Ok(None);
    }
    Ok(Some(units.iter().all(|text| is_musters_service(text))))
}

/// The data that was moved aside, and the local volumes if they are wanted. Both may be from an earlier installation.
pub(super) fn list_data_paths(paths: &Paths, with_volumes: bool) -> anyhow::Result<Vec<PathBuf>> {
    let data_moved_aside = discarded::list(&paths.data_dir)?;
    let mut files: Vec<PathBuf> = data_moved_aside.into_iter().map(|directory| directory.path).collect();
    if with_volumes {
        files.push(paths.data_dir.join(VOLUMES));
    }
    Ok(drop_missing(files))
}

/// The files that only k3s uses. Its units come last, because a second attempt needs them to recognise Muster's k3s.
pub(crate) fn list_k3s_paths(paths: &Paths, with_volumes: bool) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = list_data_paths(paths, with_volumes)?;
    files.extend(IN_DATA_DIR.map(|name| paths.data_dir.join(name)));
    files.extend(K3S_PATHS.map(|path| paths.root.join(path)));
    let links = ["kubectl", "crictl", "ctr"].map(|name| paths.binary.with_file_name(name));
    for link in links {
        if fs::known_link(&link).into_result()?.is_some_and(|target| target.ends_with("k3s")) {
            files.push(link);
        }
    }
    files.push(paths.binary.clone());
    for unit in K3S_UNITS.map(|unit| paths.root.join(unit)) {
        files.extend([unit.with_extension("service.d"), unit.with_extension("service.env"), unit]);
    }
    Ok(drop_missing(files))
}

/// The files of Muster. The program comes last, so that the command can be run again.
pub(crate) fn list_muster_paths(paths: &Paths) -> Vec<PathBuf> {
    let mut files = if may_share_state_dir(paths) { Vec::new() } else { vec![paths.state_dir.clone()] };
    files.extend(MUSTER_PATHS.map(|path| paths.root.join(path)));
    let binary_dir = paths.muster.parent().unwrap_or(&paths.root);
    let names =
        fs::known_names(binary_dir).assume_absent("if they cannot be listed, only temporary files stay");
    let upgrade_leftovers = names.into_iter().flatten().filter(|name| name.starts_with(".muster-"));
    files.extend(upgrade_leftovers.map(|name| binary_dir.join(name)));
    files.push(paths.muster.clone());
    drop_missing(files)
}

/// Whether the state directory stays. Unless it is named after Muster, it may hold other programs' files.
pub(super) fn may_share_state_dir(paths: &Paths) -> bool {
    !paths.state_dir.file_name().is_some_and(|name| name.to_string_lossy().contains("muster"))
}

/// Drops the paths that do not exist. An unreadable path stays listed, so that its deletion reports the error.
fn drop_missing(files: Vec<PathBuf>) -> Vec<PathBuf> {
    files.into_iter().filter(|path| !fs::known_there(path).is_absent()).collect()
}

/// Like [`delete`], but the paths in `kept` stay, with the directories that lead to them.
pub(super) fn delete_except(path: &Path, kept: &[PathBuf], mounts: &Mounts) -> anyhow::Result<()> {
    if kept.iter().any(|kept| kept == path) {
        return Ok(());
    }
    if !kept.iter().any(|kept| kept.starts_with(path)) {
        return delete(path, mounts);
    }
    let names = fs::known_names(path).into_result()?.unwrap_or_default();
    names.iter().try_for_each(|name| delete_except(&path.join(name), kept, mounts))
}

/// Deletes a file or a directory. A directory that is a mount point is emptied.
///
/// # Errors
/// If something is mounted inside the directory, which may be a volume with data. Nothing is deleted then.
fn delete(path: &Path, mounts: &Mounts) -> anyhow::Result<()> {
    if !fs::known_entry(path).into_result()?.is_some_and(|metadata| metadata.is_dir()) {
        return Ok(fs::remove(path)?);
    }
    let path = &std::fs::canonicalize(path)?;
    if let Some(point) = mounts.points().find(|point| point != path && point.starts_with(path)) {
        let point = point.display();
        bail!("{point} is a mounted file system, so {} was not deleted. Unmount it", path.display());
    }
    if !mounts.is_file_system_root(path) {
        return Ok(fs::remove_tree(path)?);
    }
    let names = fs::known_names(path).into_result()?.unwrap_or_default();
    names.iter().try_for_each(|name| delete(&path.join(name), mounts))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(files: &[&str]) -> (tempfile::TempDir, Paths) {
        let root = tempfile::tempdir().unwrap();
        for file in files.iter().map(|file| root.path().join(file)) {
            fs::create_directory(file.parent().unwrap(), 0o755).unwrap();
            fs::write_atomic(&file, b"ExecStart=/usr/local/bin/k3s server", 0o600).unwrap();
        }
        let paths = Paths::under(root.path());
        (root, paths)
    }

    #[test]
    fn a_state_directory_that_is_not_named_after_muster_stays() {
        let (root, mut paths) = host(&["srv/muster/state/token"]);
        paths.state_dir = root.path().join("srv/muster/state");

        assert!(may_share_state_dir(&paths));
        assert!(!list_muster_paths(&paths).contains(&paths.state_dir));
    }

    #[test]
    fn volumes_and_the_files_of_others_stay() {
        let goes = [
            "var/lib/rancher/k3s/server/token",
            "var/lib/rancher/k3s-discarded-1/db",
            "etc/muster/token",
            "var/lib/muster/ledger.json",
            "usr/local/bin/k3s",
        ];
        let stays = [
            "var/lib/rancher/k3s/storage/pvc-1/data",
            "var/lib/rancher/k3s/notes",
            "usr/local/bin/kubectl",
            "etc/rancher/rke2/config.yaml",
        ];
        let (root, paths) = host(&[&goes[..], &stays[..]].concat());
        for file in [list_k3s_paths(&paths, false).unwrap(), list_muster_paths(&paths)].concat() {
            delete(&file, &Mounts::default()).unwrap();
        }
        assert!(goes.iter().all(|file| !root.path().join(file).exists()));
        assert!(stays.iter().all(|file| root.path().join(file).exists()));
        assert_eq!(list_k3s_paths(&paths, true).unwrap(), [paths.data_dir.join(VOLUMES)]);
    }

    #[test]
    fn data_that_was_moved_aside_stays_even_inside_the_data_directory() {
        let stays = ["var/lib/rancher/k3s-discarded-1/db", "var/lib/rancher/k3s/server/db/etcd-old-7/db"];
        let goes = ["var/lib/rancher/k3s/server/db/etcd/db", "var/lib/rancher/k3s/server/token"];
        let (root, paths) = host(&[stays, goes].concat());

        let kept =
            Vec::from_iter(discarded::find(&paths.data_dir).unwrap().into_iter().map(|aside| aside.path));
        for file in list_k3s_paths(&paths, false).unwrap() {
            delete_except(&file, &kept, &Mounts::default()).unwrap();
        }
        assert!(stays.iter().all(|file| root.path().join(file).exists()));
        assert!(goes.iter().all(|file| !root.path().join(file).exists()));
    }

    #[test]
    fn nothing_is_deleted_through_a_mount() {
        let (root, _) = host(&["kubelet/pods/one/volume/data"]);
        let kubelet = std::fs::canonicalize(root.path().join("kubelet")).unwrap();
        let mounts = Mounts::parse(format!("1 0 0:1 / {}/pods/one/volume rw", kubelet.display()).as_bytes());
        assert!(delete(&kubelet, &mounts).is_err() && kubelet.join("pods/one/volume/data").exists());
    }

    #[test]
    fn the_unit_of_another_installer_is_recognised() {
        assert_eq!(has_musters_unit(host(&[]).0.path()), Ok(None));
        assert_eq!(has_musters_unit(host(&["etc/systemd/system/k3s.service"]).0.path()), Ok(Some(false)));
        assert!(has_musters_unit(host(&["etc/systemd/system/k3s.service/unreadable"]).0.path()).is_err());
    }
}
