//! Parses `mountinfo`, and finds where file systems begin for this process.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use muster_core::types::Known;

use crate::edge::fs;

/// One line of `mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The major and minor number, such as `254:0`.
    pub device: String,
    pub point: PathBuf,
    /// The type of the file system, such as `ext4`.
    pub kind: String,
    options: String,
}

impl Mount {
    /// Every mount in the text of `mountinfo`, in order. Malformed lines are skipped.
    pub fn parse_all(mountinfo: &[u8]) -> Vec<Self> {
        mountinfo.split(|byte| *byte == b'\n').filter_map(Self::parse).collect()
    }

    /// `36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 - ext3 /dev/root rw`: see proc_pid_mountinfo(5).
    fn parse(line: &[u8]) -> Option<Self> {
        let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
        let mut fields = line.split(|byte| *byte == b' ');
        let leading: Vec<&[u8]> = fields.by_ref().take(5).collect();
        let [_id, _parent_id, device, _root, point] = leading[..] else { return None };
        let point = PathBuf::from(OsString::from_vec(unescaped(point)));
        let options = fields.next().map(text).unwrap_or_default();
        let kind = fields.skip_while(|field| *field != b"-").nth(1).map(text).unwrap_or_default();
        Some(Self { device: text(device), point, kind, options })
    }

    /// The mount that holds `path`, which must have no symbolic links: the deepest mount, and among equals the last.
    pub fn covering<'a>(mounts: &'a [Self], path: &Path) -> Option<&'a Self> {
        let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.as_os_str().len())
    }

    /// Whether the file system is mounted with an option, such as `ro` or `noexec`.
    pub fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|set_option| set_option == option)
    }
}

/// The mount points of this process. A file cannot be renamed from one mount to another, even where both show
/// the same disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mounts(BTreeSet<PathBuf>);

impl Mounts {
    /// Reads the current mounts.
    pub fn now() -> Known<Self> {
        // Read the thread's mounts, because a test may have its own.
        let path = Path::new("/proc/thread-self/mountinfo");
        let text =
            fs::known_bytes(path).or_else(|| Known::unknown(path.display().to_string(), "it is not there"));
        text.map(|text| Self::parse(&text))
    }

    /// The mount points in the text of `mountinfo`.
    pub fn parse(mountinfo: &[u8]) -> Self {
        Self(Mount::parse_all(mountinfo).into_iter().map(|mount| mount.point).collect())
    }

    /// Whether a file system begins at this directory, which must be a path without links: a mount point, or
    /// a subvolume of btrfs. Its content cannot be renamed to a place outside it.
    pub fn is_file_system_root(&self, directory: &Path) -> bool {
        let device = |path: &Path| std::fs::symlink_metadata(path).map(|metadata| metadata.dev()).ok();
        let is_on_other_device = match (device(directory), directory.parent().and_then(device)) {
            (Some(own), Some(parent)) => own != parent,
            _ => false,
        };
        is_on_other_device || self.0.contains(directory)
    }

    /// All mount points, parents before their children.
    pub fn points(&self) -> impl DoubleEndedIterator<Item = &Path> {
        self.0.iter().map(PathBuf::as_path)
    }

    /// Whether something is mounted beneath a directory.
    pub fn has_mount_beneath(&self, directory: &Path) -> bool {
        self.0.iter().any(|point| point != directory && point.starts_with(directory))
    }
}

/// Decodes a path from `mountinfo`, where the kernel writes spaces, tabs, line ends and backslashes as a backslash
/// and three octal digits.
pub fn unescaped(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, after)) = rest.split_first() {
        let digits = if byte == b'\\' { after.get(..3) } else { None };
        match digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok()) {
            Some(number) => {
                out.push(number);
                rest = &after[3..];
            }
            None => {
                out.push(byte);
                rest = after;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_read_with_their_blanks() {
        let mounts = Mounts::parse(
            b"22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
              60 22 254:0 /data/k3s /mnt/my\\040disk rw - ext4 /dev/vda rw\n\
              61 60 7:2 / /mnt/my\\040disk/server/db rw - ext4 /dev/vdb rw\njunk\n",
        );
        assert!(mounts.is_file_system_root(Path::new("/mnt/my disk")));
        assert!(mounts.has_mount_beneath(Path::new("/mnt/my disk/server")));
        assert!(!mounts.has_mount_beneath(Path::new("/mnt/my disk/server/db")));
        assert!(
            !mounts.has_mount_beneath(Path::new("/mnt/my")),
            "a name that begins alike is another directory"
        );
    }

    #[test]
    fn this_machine_has_mounts() {
        let Known::Yes(mounts) = Mounts::now() else { panic!("no mounts") };
        assert!(mounts.is_file_system_root(Path::new("/proc")));
    }

    #[test]
    fn the_deepest_mount_covers_a_path() {
        let mounts = Mount::parse_all(
            b"22 1 8:1 / / rw - ext4 /dev/vda1 rw\n\
              30 22 8:2 / /var rw,nosuid,noexec shared:2 - ext4 /dev/vda2 rw\n\
              31 30 8:3 / /var/lib/rancher rw - xfs /dev/vda3 rw\n\
              32 22 0:30 / /srv/my\\040disk rw,noexec - tmpfs none rw\n",
        );
        for (path, point, kind, noexec) in [
            ("/var/lib/rancher/k3s", "/var/lib/rancher", "xfs", false),
            ("/var/lib/rancher-data", "/var", "ext4", true),
            ("/variable", "/", "ext4", false),
            ("/srv/my disk/k3s", "/srv/my disk", "tmpfs", true),
        ] {
            let mount = Mount::covering(&mounts, Path::new(path)).unwrap();
            assert_eq!((&*mount.point, &*mount.kind), (Path::new(point), kind), "{path}");
            assert_eq!(mount.has_option("noexec"), noexec, "{path}");
        }
    }

    #[test]
    fn a_writable_mount_inside_a_read_only_one_is_writable() {
        let text = include_bytes!("../../../../testdata/host/proc-mountinfo.debian-12.nspawn.by-hand.txt");
        let mounts = Mount::parse_all(text);
        let read_only = |path| Mount::covering(&mounts, Path::new(path)).unwrap().has_option("ro");
        assert!(read_only("/proc/sys/vm/overcommit_memory"));
        assert!(!read_only("/proc/sys/net/ipv4/ip_forward"));
    }

    #[test]
    fn every_line_of_a_captured_machine_is_a_mount() {
        let text = include_str!("../../../../testdata/host/proc-mountinfo.debian-12.txt");
        let mounts = Mount::parse_all(text.as_bytes());
        assert_eq!(mounts.len(), text.lines().count());
        assert_eq!(Mount::covering(&mounts, Path::new("/proc/sys")).unwrap().kind, "proc");
    }
}
