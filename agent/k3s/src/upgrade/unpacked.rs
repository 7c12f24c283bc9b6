//! k3s unpacks each release into `data/HASH`, links it as `data/current`, and never deletes it. This file unpacks the
//! first release early, and deletes unused ones. A running pod still needs the directory that it was started from.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use muster_core::types::{Known, chain};
use muster_sys::edge::exec;
use muster_sys::edge::fs::{self, FsError};

use crate::Paths;
use crate::data::data_mounts;

/// A directory is renamed with this prefix before deletion, because k3s cannot start from a half-deleted one.
const DELETING_PREFIX: &str = "muster-removed-";
const UNPACK_TIMEOUT: Duration = Duration::from_secs(120);
/// After this time, or after a reboot, an upgrade counts as settled, so no rollback needs an older directory.
pub const SETTLE_TIME: Duration = Duration::from_secs(86_400);

/// Unpacks a machine's first k3s while the machine waits to join, to speed up its start. Any k3s command unpacks
/// under a lock, so if this fails, k3s's start does it.
pub async fn unpack_first(paths: Paths) {
    let is_first = fs::known_there(&paths.data_dir.join("data")).is_absent();
    // Skip it under SELinux, which labels files by the program that creates them.
    let has_selinux = !fs::known_there(&paths.root.join("sys/fs/selinux/enforce")).is_absent();
    if !is_first || has_selinux || data_mounts::find_missing_mount(&paths).is_some() {
        return;
    }
    // Use the umask of k3s's unit, because Muster's is stricter. k3s unpacks into `--data-dir` and then runs `ctr`,
    // which rejects that flag, so the exit code is ignored.
    let script = r#"umask 022; exec "$0" ctr --data-dir "$1" --version"#;
    let (binary, data_dir) = (paths.binary.to_string_lossy(), paths.data_dir.to_string_lossy());
    if let Err(error) = exec::output("sh", &["-c", script, &binary, &data_dir], UNPACK_TIMEOUT).await {
        tracing::debug!(error = %chain(&error), "k3s was not unpacked ahead of its start");
    }
}

/// The names of the unused directories: all but the current one, the previous one, and those that a process runs
/// from. If `current` has changed since `settled_unix`, all releases stay, because a rollback may need them.
pub fn list_unused(data_dir: &Path, proc_dir: &Path, settled_unix: i64) -> Vec<String> {
    let data = data_dir.join("data");
    let mut names = match fs::known_names(&data) {
        Known::Yes(names) => names,
        Known::Absent => return Vec::new(),
        Known::Unknown(cause) => {
            tracing::warn!(%cause, "old programs of k3s cannot be listed, and stay");
            return Vec::new();
        }
    };
    let needed = find_needed(&data, proc_dir, settled_unix);

    names.retain(|name| {
        let is_release = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_needed = needed.as_ref().is_none_or(|needed| needed.contains(&OsString::from(name)));
        name.starts_with(DELETING_PREFIX) || (is_release && !is_needed)
    });
    names
}

/// Deletes the unused directories, and returns their names.
pub fn remove_unused(data_dir: &Path, proc_dir: &Path, settled_unix: i64) -> Result<Vec<String>, FsError> {
    let data = data_dir.join("data");
    let mut unused = list_unused(data_dir, proc_dir, settled_unix);
    // Finish interrupted deletions first, because such a directory may have the name that another is about to get.
    unused.sort_by_key(|name| !name.starts_with(DELETING_PREFIX));

    for name in &unused {
        let hash = name.trim_start_matches(DELETING_PREFIX);
        let doomed = data.join(format!("{DELETING_PREFIX}{hash}"));
        if !name.starts_with(DELETING_PREFIX) {
            fs::rename(&data.join(name), &doomed)?;
        }
        fs::remove_tree(&doomed)?;
    }
    Ok(unused)
}

/// The names of the needed directories. `None` if that is unknown, or if k3s has changed too recently.
#[expect(clippy::disallowed_methods, reason = "every failed read makes the answer unknown")]
fn find_needed(data: &Path, proc_dir: &Path, settled_unix: i64) -> Option<BTreeSet<OsString>> {
    let current = data.join("current");
    if std::fs::symlink_metadata(&current).ok()?.mtime() >= settled_unix {
        return None;
    }
    let mut needed = BTreeSet::from([std::fs::read_link(&current).ok()?.file_name()?.to_owned()]);
    match std::fs::read_link(data.join("previous")) {
        Ok(previous) => {
            needed.insert(previous.file_name()?.to_owned());
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(_) => return None,
    }
    let real_data = std::fs::canonicalize(data).ok()?;
    let mut in_use = BTreeSet::new();
    for process in std::fs::read_dir(proc_dir).ok()? {
        let process = process.ok()?;
        if process.file_name().to_string_lossy().parse::<u32>().is_err() {
            continue;
        }
        match std::fs::read_link(process.path().join("exe")) {
            Ok(program) => in_use.extend(release_directory_of(&program, &real_data)),
            // A thread of the kernel, or a process that has ended.
            Err(error)
                if error.kind() == ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH) => {}
            Err(_) => return None,
        }
    }
    // After a rollback, `current` may not point at the directory that k3s uses. So while no process of k3s runs, that
    // directory is unknown.
    if in_use.is_empty() {
        return None;
    }
    Some(needed.into_iter().chain(in_use).collect())
}

/// The directory of a release from which a program was started.
fn release_directory_of(program: &Path, data: &Path) -> Option<OsString> {
    Some(program.strip_prefix(data).ok()?.components().next()?.as_os_str().to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn only_what_nothing_needs_goes_and_only_once_k3s_has_settled() {
        let root = tempfile::tempdir().unwrap();
        let (data, proc_dir) = (root.path().join("k3s/data"), root.path().join("proc"));
        let name = |n: u8| format!("{n}").repeat(64);
        for n in 1..=5 {
            fs::create_directory(&data.join(name(n)).join("bin"), 0o755).unwrap();
        }
        fs::create_directory(&data.join("cni"), 0o755).unwrap();
        fs::create_directory(&data.join("muster-removed-x"), 0o755).unwrap();
        symlink(data.join(name(5)), data.join("current")).unwrap();
        symlink(data.join(name(4)), data.join("previous")).unwrap();
        let later = std::fs::symlink_metadata(data.join("current")).unwrap().mtime() + 1;
        let remove = |settled| remove_unused(&root.path().join("k3s"), &proc_dir, settled).unwrap();
        let runs = |pid: u32, program: PathBuf| {
            fs::create_directory(&proc_dir.join(pid.to_string()), 0o755).unwrap();
            symlink(program, proc_dir.join(pid.to_string()).join("exe")).unwrap();
        };
        fs::create_directory(&proc_dir.join("7"), 0o755).unwrap();
        assert_eq!(remove(later), ["muster-removed-x"], "k3s does not run, and may start from any");
        runs(8, data.join(name(5)).join("bin/k3s"));
        runs(9, data.join(name(2)).join("bin/containerd-shim-runc-v2"));
        assert_eq!(remove(later - 1), Vec::<String>::new(), "k3s has changed too recently");
        assert_eq!(remove(later), [name(1), name(3)]);
        let mut left = fs::known_names(&data).yes().unwrap().clone();
        left.sort();
        assert_eq!(left, [name(2), name(4), name(5), "cni".into(), "current".into(), "previous".into()]);
    }
}
