//! Where file systems begin, as this process sees them.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::core::Known;
use crate::edge::fs;

/// The mount points of this process. A file cannot be renamed from one mount to another, even where both show the same disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mounts(BTreeSet<PathBuf>);

impl Mounts {
    /// The mounts of this moment.
    #[must_use]
    pub fn now() -> Known<Self> {
        // Of the thread: a test may have mounts of its own.
        let path = Path::new("/proc/thread-self/mountinfo");
        match fs::read(path) {
            Ok(Some(text)) => Known::Yes(Self::parse(&text)),
            Ok(None) => Known::unknown(path.display().to_string(), "it is not there"),
            Err(error) => Known::unknown(path.display().to_string(), error.io().to_string()),
        }
    }

    /// Reads the text of `mountinfo`: the fifth field is the mount point (proc_pid_mountinfo(5)).
    #[must_use]
    pub fn parse(mountinfo: &[u8]) -> Self {
        let point = |line: &[u8]| {
            let field = line.split(|byte| *byte == b' ').nth(4)?;
            Some(PathBuf::from(OsString::from_vec(unescaped(field))))
        };
        Self(mountinfo.split(|byte| *byte == b'\n').filter_map(point).collect())
    }

    /// Whether a file system begins at this directory, which must be a path without links: a mount point, or
    /// a subvolume of btrfs. Its content cannot be renamed to a place outside it.
    #[must_use]
    pub fn begins(&self, directory: &Path) -> bool {
        let device = |path: &Path| std::fs::symlink_metadata(path).map(|metadata| metadata.dev()).ok();
        let other = match (device(directory), directory.parent().and_then(device)) {
            (Some(own), Some(parent)) => own != parent,
            _ => false,
        };
        other || self.0.contains(directory)
    }

    pub fn into_points(self) -> BTreeSet<PathBuf> {
        self.0
    }

    /// All mount points, each after those that it lies in.
    pub fn points(&self) -> impl DoubleEndedIterator<Item = &Path> {
        self.0.iter().map(PathBuf::as_path)
    }

    /// Whether something is mounted beneath a directory.
    #[must_use]
    pub fn beneath(&self, directory: &Path) -> bool {
        self.0.iter().any(|point| point != directory && point.starts_with(directory))
    }
}

/// A path as `mountinfo` writes it: the kernel writes blanks, tabs, line ends and backslashes as three octal digits.
pub(crate) fn unescaped(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, after)) = rest.split_first() {
        let digits =
            after.get(..3).filter(|_| byte == b'\\').and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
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
        assert!(mounts.begins(Path::new("/mnt/my disk")));
        assert!(mounts.beneath(Path::new("/mnt/my disk/server")));
        assert!(!mounts.beneath(Path::new("/mnt/my disk/server/db")));
        assert!(!mounts.beneath(Path::new("/mnt/my")), "a name that begins alike is another directory");
    }

    #[test]
    fn this_machine_has_mounts() {
        let Known::Yes(mounts) = Mounts::now() else { panic!("no mounts") };
        assert!(mounts.begins(Path::new("/proc")));
    }
}
