//! Removes the mounts of pods that have ended.

use std::path::{Path, PathBuf};

use anyhow::bail;
use muster_core::types::Known;
use muster_sys::edge::fs;
use muster_sys::edge::fs::mounts::Mounts;
use nix::mount::{MntFlags, umount2};

/// The mounts of pods, the innermost first.
fn list_mounts(mounts: Known<Mounts>, is_of_pod: &impl Fn(&Path) -> bool) -> anyhow::Result<Vec<PathBuf>> {
    let Known::Yes(mounts) = mounts else { bail!("the table of mounts cannot be read") };
    Ok(mounts.points().rev().filter(|point| is_of_pod(point)).map(Path::to_owned).collect())
}

/// Returns a message for each mount that remains.
pub(super) fn unmount(is_of_pod: impl Fn(&Path) -> bool) -> anyhow::Result<Vec<String>> {
    // One path may have several mounts on top of each other, and each pass removes one.
    for _ in 0..4 {
        for point in list_mounts(Mounts::now(), &is_of_pod)? {
            let is_unmounted = umount2(&point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok();
            // A network namespace is mounted on an empty file, which would stay behind.
            if is_unmounted && point.starts_with("/run/netns") {
                let _ = fs::remove(&point);
            }
        }
    }
    let left = list_mounts(Mounts::now(), &is_of_pod)?;
    Ok(left.iter().map(|point| format!("{} is still mounted", point.display())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_read_does_not_count_as_ended() {
        assert!(list_mounts(Known::unknown("mountinfo", "denied"), &|_: &Path| true).is_err());
    }
}
