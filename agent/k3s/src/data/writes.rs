//! Tests whether a disk still takes writes. The mount's flags do not tell: after an error, ext4 since Linux 6.12 and
//! XFS refuse all writes while the mount stays `rw`.

use std::io::{self, Write};
use std::path::Path;

use muster_sys::edge::fs;
use nix::errno::Errno;

/// The error with which the file system refuses a write in this directory, or in the place where it would be made.
///
/// The test file has no name, so nothing is left behind. It is not synced, because a file system that has given up
/// on its disk refuses the write at once.
pub fn find_write_failure(directory: &Path) -> Option<io::Error> {
    let existing = directory.ancestors().find(|path| !fs::known_metadata(path).is_absent())?;
    let written = tempfile::tempfile_in(existing).and_then(|mut file| file.write_all(b"\n"));
    written.err().filter(is_fault_of_disk)
}

/// A full disk or a missing permission is not a failing disk. ext4 and XFS report corruption as `EUCLEAN` or `EBADMSG`.
fn is_fault_of_disk(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EROFS | Errno::EIO | Errno::EUCLEAN | Errno::EBADMSG))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_working_disk_passes_and_keeps_no_trace() {
        let directory = tempfile::tempdir().unwrap();
        assert!(find_write_failure(&directory.path().join("not/yet/there")).is_none());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_full_disk_is_not_a_failing_one() {
        let counts = |errno: Errno| is_fault_of_disk(&errno.into());
        assert!(counts(Errno::EROFS) && counts(Errno::EIO));
        assert!(!counts(Errno::ENOSPC) && !counts(Errno::EDQUOT) && !counts(Errno::EACCES));
    }
}
