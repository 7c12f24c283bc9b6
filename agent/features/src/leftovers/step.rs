//! The removal of one leftover.

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::footprint::Field::Annotation;
use muster_core::footprint::Verb::Delete;
use muster_core::footprint::{Purpose, Write, patch, whole};
use muster_core::types::Rule;
use muster_core::types::labels::POD_TEST;

pub(super) const WRITES: &[Write] = &[Write {
    requests: &[
        whole(&[Delete], "pods", "kube-system/muster-test-*"),
        whole(&[Delete], "secrets", "kube-system/muster-repair-*"),
        patch("nodes/status", "*", &[Annotation(POD_TEST), Annotation("muster.internal/reboot")]),
    ],
    purpose: Purpose {
        why: "Every five minutes, one server removes those that nothing needs any more",
        stopped_by: "`muster pause`",
        undone: "",
    },
}];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftover {
    pub kind: LeftoverKind,
    /// The machine that it was made for.
    pub node: String,
    /// The `resourceVersion` of its object. An object that has changed since stays until the next reading.
    pub version: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeftoverKind {
    TestPod,
    TestAnswer,
    /// An order for a boot that has ended.
    RebootOrder,
    RepairSecret,
}

impl Step for Leftover {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: Some(Operation::Heal),
            guard: Guard::Healer,
            log: None,
            failure: Rule::RemedyFailed,
            retry: Retry::BackOff,
            writes: WRITES,
        }
    }

    /// One at a time, because a round of reboots leaves an order on every Node.
    fn is_same_work(&self, other: &Self) -> bool {
        self.kind == other.kind
    }
}
