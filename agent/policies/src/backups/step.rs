//! The actions that Muster can take on backups, and the guard that each must pass.

use std::net::IpAddr;

use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupStep {
    Routine(RoutineStep),
    /// A step of the final backup, which the last server makes when it is being terminated.
    Final(FinalStep),
}

/// One piece of routine work. It runs in the background, and its failure stops no other step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoutineStep {
    /// Delete the expired backups on this disk, except `keep`, which is the last tested backup.
    Prune {
        keep: Option<String>,
    },
    Make,
    /// Copy a backup from one of these machines.
    Copy {
        id: String,
        from: Vec<IpAddr>,
    },
    /// Restore a backup in a sandbox, preferably a copy from one of these machines.
    Test {
        id: String,
        from: Vec<IpAddr>,
    },
    /// Put a backup into the store, and delete the expired ones there, except `keep`.
    Upload {
        id: String,
        keep: Option<String>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FinalStep {
    /// Upload a snapshot while k3s serves, because the machine may be terminated at any moment. This also shows
    /// that the store works.
    StoreSnapshot,
    StopK3s,
    /// Store the database that k3s has left on the disk.
    StoreDatabase,
}

impl Step for BackupStep {
    fn declare(&self) -> Declaration {
        let guard = match self {
            // Even pruning needs no guard, because it deletes only expired backups, and never the newest.
            Self::Routine(_) => Guard::None,
            Self::Final(FinalStep::StoreSnapshot) => Guard::Server,
            Self::Final(FinalStep::StopK3s) => Guard::OnlyVoter,
            Self::Final(FinalStep::StoreDatabase) => Guard::ServerDown,
        };
        let log = (*self == Self::Final(FinalStep::StopK3s)).then(|| {
            LogEntry::new(
                "k3s server",
                "stop-last-server",
                "stop k3s, so that the final backup has every write",
            )
        });
        Declaration {
            admission: None,
            guard,
            log,
            failure: Rule::BackupFailed,
            retry: Retry::NextTick,
            writes: &[],
        }
    }

    /// All routine steps count as one job, so that only one of them runs at a time.
    fn is_same_work(&self, other: &Self) -> bool {
        self == other || matches!((self, other), (Self::Routine(_), Self::Routine(_)))
    }
}
