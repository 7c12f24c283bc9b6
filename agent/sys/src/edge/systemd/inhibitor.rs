//! Finds programs that a reboot must not interrupt: package managers, and any program with a logind inhibitor
//! that blocks one.

use std::fs::File;
use std::path::Path;

use muster_core::types::{Unread, brief};
use nix::fcntl::{FcntlArg, fcntl};

use crate::edge::fs;

/// The files that dpkg, APT and RPM lock while they change packages. They are checked because an update may
/// request a reboot before it has finished.
const PACKAGE_LOCKS: [&str; 4] = [
    "var/lib/dpkg/lock-frontend",
    "var/lib/dpkg/lock",
    "var/lib/rpm/.rpm.lock",
    "usr/lib/sysimage/rpm/.rpm.lock",
];
/// logind keeps one file here for each inhibitor, until its program ends.
const INHIBITORS: &str = "run/systemd/inhibit";

/// The current obstacle to a reboot of the system below `root`, as a clause.
pub fn find_reboot_obstacle(root: &Path) -> Option<String> {
    if let Some(lock) = PACKAGE_LOCKS.iter().find(|lock| is_locked(&root.join(lock))) {
        return Some(format!("a package manager holds /{lock}"));
    }
    blocking_inhibitor(&root.join(INHIBITORS)).unwrap_or_else(|unread| Some(format!("Muster {unread}")))
}

fn blocking_inhibitor(directory: &Path) -> Result<Option<String>, Unread> {
    let names = fs::known_names(directory).into_result()?.unwrap_or_default();
    // An inhibitor's file is named by a number. The other entries are pipes, and opening a pipe would block.
    for name in names.iter().filter(|name| name.parse::<u64>().is_ok()) {
        let bytes = fs::known_bytes(&directory.join(name)).into_result()?.unwrap_or_default();
        if let Some(obstacle) = blocks_shutdown(&String::from_utf8_lossy(&bytes)) {
            return Ok(Some(obstacle));
        }
    }
    Ok(None)
}

/// Tests the lock without taking it, so that no package manager finds it busy.
fn is_locked(path: &Path) -> bool {
    let mut lock = whole_file();
    let was_queried =
        File::open(path).is_ok_and(|file| fcntl(&file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok());
    was_queried && i32::from(lock.l_type) != libc::F_UNLCK
}

fn whole_file() -> libc::flock {
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 }
}

/// Describes the inhibitor in this text if it blocks a shutdown. One that only delays it, as the kubelet's does,
/// is no obstacle.
fn blocks_shutdown(text: &str) -> Option<String> {
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    let blocks =
        value("MODE")?.starts_with("block") && value("WHAT")?.split(':').any(|what| what == "shutdown");
    let who = brief(value("WHO").unwrap_or("a program"));
    blocks.then(|| format!("{who} blocks a shutdown (see systemd-inhibit --list)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o644).unwrap();
    }

    #[test]
    fn a_package_managers_lock_counts_while_it_is_held() {
        let root = tempfile::tempdir().unwrap();
        put(root.path(), PACKAGE_LOCKS[0], "");
        assert_eq!(find_reboot_obstacle(root.path()), None);
        let file = File::options().write(true).open(root.path().join(PACKAGE_LOCKS[0])).unwrap();
        fcntl(&file, FcntlArg::F_OFD_SETLK(&whole_file())).unwrap();
        assert_eq!(
            find_reboot_obstacle(root.path()).unwrap(),
            "a package manager holds /var/lib/dpkg/lock-frontend"
        );
    }

    #[test]
    fn only_an_inhibitor_that_blocks_a_shutdown_counts() {
        let root = tempfile::tempdir().unwrap();
        put(root.path(), "run/systemd/inhibit/1", "WHAT=shutdown\nMODE=delay\nWHO=kubelet\n");
        put(root.path(), "run/systemd/inhibit/2", "WHAT=sleep:idle\nMODE=block\nWHO=player\n");
        assert_eq!(find_reboot_obstacle(root.path()), None);
        put(root.path(), "run/systemd/inhibit/3", "WHAT=shutdown:sleep\nMODE=block\nWHO=APT\n");
        assert!(find_reboot_obstacle(root.path()).unwrap().starts_with("APT blocks"));
        put(root.path(), "run/systemd/inhibit/0/file", "");
        assert!(find_reboot_obstacle(root.path()).unwrap().starts_with("Muster cannot read"));
    }
}
