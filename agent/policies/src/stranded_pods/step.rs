//! The restart of stranded pods.

use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartPods;

impl Step for RestartPods {
    fn declare(&self) -> Declaration {
        let detail = "restart the pods whose address is from an earlier range of this Node";
        Declaration {
            admission: Some(Operation::Repair),
            guard: Guard::Member,
            log: Some(LogEntry::new("pods", "restart-pods", detail)),
            failure: Rule::RemedyFailed,
            retry: Retry::AtMostEvery(Duration::from_secs(120)),
            writes: &[],
        }
    }
}
