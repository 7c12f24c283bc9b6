//! The steps that free space in etcd. None of them changes the current value of a key.

use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::types::Rule;

/// One step runs at a time, as a background job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceStep {
    Compact,
    /// Compact, then defragment the local member.
    Defragment,
    /// Clear this member's `NOSPACE` alarm.
    Disarm {
        member: u64,
    },
    /// Find the largest kinds of object.
    Measure,
}

impl Step for SpaceStep {
    fn declare(&self) -> Declaration {
        let entry = |name, detail: &str| Some(LogEntry::new("etcd", name, detail));
        let log = match self {
            Self::Compact => entry("compact", "compact etcd"),
            Self::Defragment => entry("defragment", "compact etcd, and shrink its file"),
            Self::Disarm { member } => {
                entry("clear-alarm", &format!("clear the alarm NOSPACE of member {member:x}"))
            }
            Self::Measure => None,
        };
        Declaration {
            admission: Some(Operation::Repair),
            guard: Guard::Server,
            log,
            failure: Rule::EtcdDefragmentation,
            retry: Retry::After(Duration::from_secs(10)),
            writes: &[],
        }
    }

    fn is_same_work(&self, _: &Self) -> bool {
        true
    }
}
