//! The reboot of this machine.

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::gossip::Role;
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reboot {
    pub role: Role,
}

impl Step for Reboot {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: Some(Operation::Reboot),
            guard: Guard::MayGoDown(self.role),
            log: Some(LogEntry::new("machine", "reboot", "reboot this machine in its turn")),
            failure: Rule::RebootDue,
            retry: Retry::NextTick,
            writes: &[],
        }
    }
}
