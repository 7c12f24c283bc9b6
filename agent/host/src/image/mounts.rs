//! Classifies the mounts within a machine image's directory tree, from the text of `/proc/self/mountinfo`.
//!
//! Sealing (cleaning the image before it is copied) removes files by path. So it must know about bind mounts, or
//! it would also empty directories of the build machine.

use std::path::{Path, PathBuf};

use muster_sys::edge::fs::mounts::Mount;

/// File systems that are not part of an image: every boot creates them.
const VOLATILE: [&str; 13] = [
    "proc",
    "sysfs",
    "devtmpfs",
    "devpts",
    "tmpfs",
    "ramfs",
    "cgroup",
    "cgroup2",
    "mqueue",
    "securityfs",
    "debugfs",
    "tracefs",
    "efivarfs",
];

/// The mounts in the tree that sealing must not touch, by their paths within the tree.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageMounts {
    /// Mounts that are not part of the image, and are neither scanned nor touched.
    pub volatile: Vec<PathBuf>,
    /// Mounts whose device is also mounted outside the tree, so they belong to the build machine.
    pub shared: Vec<PathBuf>,
}

impl ImageMounts {
    /// The mounts strictly beneath a root.
    pub fn beneath(mountinfo: &[u8], root: &Path) -> Self {
        let all = Mount::parse_all(mountinfo);
        let is_outside = |mount: &Mount| !mount.point.starts_with(root) || mount.point == root;
        let mut found = Self::default();
        for mount in all.iter().filter(|mount| !is_outside(mount)) {
            let Ok(path_in_image) = mount.point.strip_prefix(root) else { continue };
            let path_in_image = Path::new("/").join(path_in_image);
            let is_also_mounted_outside =
                all.iter().any(|other| is_outside(other) && other.device == mount.device);
            // If the image is the running machine, there is no separate build machine to protect.
            let has_build_machine = root != Path::new("/");
            if VOLATILE.contains(&mount.kind.as_str()) {
                found.volatile.push(path_in_image);
            } else if has_build_machine && is_also_mounted_outside {
                found.shared.push(path_in_image);
            }
        }
        found.volatile.sort();
        found.shared.sort();
        found
    }

    /// Whether a path of the tree lies on a file system that is not part of the image.
    pub fn is_on_volatile_mount(&self, path: &Path) -> bool {
        self.volatile.iter().any(|mount| path.starts_with(mount))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &[u8] = b"22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
        23 22 0:21 / /proc rw - proc proc rw\n\
        24 22 0:5 / /dev rw shared:2 - devtmpfs udev rw\n\
        60 22 7:1 / /mnt/my\\040image rw - ext4 /dev/loop1 rw\n\
        61 60 7:2 / /mnt/my\\040image/boot/efi rw - vfat /dev/loop2 rw\n\
        62 60 0:21 / /mnt/my\\040image/proc rw - proc proc rw\n\
        63 60 254:0 /var/log /mnt/my\\040image/var/log rw - ext4 /dev/vda rw\n\
        junk\n";

    #[test]
    fn what_every_boot_makes_is_left_out_and_a_part_of_this_machine_is_named() {
        let found = ImageMounts::beneath(TEXT, Path::new("/mnt/my image"));
        assert_eq!(found.volatile, [PathBuf::from("/proc")]);
        assert_eq!(found.shared, [PathBuf::from("/var/log")]);
        assert!(
            found.is_on_volatile_mount(Path::new("/proc/1"))
                && !found.is_on_volatile_mount(Path::new("/process"))
        );
    }

    #[test]
    fn of_this_machine_itself_nothing_is_foreign() {
        let found = ImageMounts::beneath(TEXT, Path::new("/"));
        assert!(found.shared.is_empty());
        assert!(
            found.is_on_volatile_mount(Path::new("/dev/shm"))
                && !found.is_on_volatile_mount(Path::new("/etc"))
        );
        assert_eq!(
            ImageMounts::beneath(TEXT, Path::new("/mnt")).shared,
            [PathBuf::from("/my image/var/log")]
        );
    }
}
