//! Tells a bad backup or change from a machine that cannot test it.

use muster_k3s::etcd::bolt::BoltError;

use crate::pack::PackError;
use crate::snapshot::SnapshotError;

/// A drill has failed with this cause, and the machine's load may be the reason.
#[derive(Debug, thiserror::Error)]
#[error("this machine was too busy for the sandbox: {0}")]
pub struct MachineTooBusy(pub(super) String);

/// Why a run in the sandbox counted no objects.
pub(crate) enum SandboxFailure {
    /// This machine cannot test it now.
    CannotTest(anyhow::Error),
    /// The backup, or the change that is rehearsed, is at fault.
    Bad(String),
}

/// Any other error says nothing about the backup.
impl<E: Into<anyhow::Error>> From<E> for SandboxFailure {
    fn from(cause: E) -> Self {
        Self::CannotTest(cause.into())
    }
}

pub(crate) fn bad_backup(cause: impl std::fmt::Display) -> SandboxFailure {
    SandboxFailure::Bad(format!("{cause:#}"))
}

/// An I/O error, such as a full disk, is this machine's fault. Any other is the backup's.
pub(crate) fn blame_pack(error: PackError) -> SandboxFailure {
    match error {
        PackError::Io(_) => error.into(),
        _ => bad_backup(error),
    }
}

/// The same for the snapshot in a backup.
pub(super) fn blame_snapshot(error: SnapshotError) -> SandboxFailure {
    match error {
        SnapshotError::Io(_) | SnapshotError::Fs(_) | SnapshotError::Bolt(BoltError::Io(_)) => error.into(),
        _ => bad_backup(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn a_full_disk_does_not_make_a_backup_bad() {
        let full = || std::io::Error::from(ErrorKind::StorageFull);
        assert!(matches!(blame_pack(PackError::Io(full())), SandboxFailure::CannotTest(_)));
        assert!(matches!(blame_snapshot(BoltError::Io(full()).into()), SandboxFailure::CannotTest(_)));
        assert!(matches!(blame_snapshot(SnapshotError::Checksum), SandboxFailure::Bad(_)));
    }
}
