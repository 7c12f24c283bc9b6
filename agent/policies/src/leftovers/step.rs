//! The step that removes a leftover: a short-lived API object or annotation that Muster no longer needs. `WRITES`
//! lists the API requests that the step may make.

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
        how_to_undo: "",
    },
}];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftover {
    pub kind: LeftoverKind,
    /// The machine that it was made for.
    pub node: String,
    /// The object's `resourceVersion`. An object that has changed since is not removed until it is read again.
    pub version: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeftoverKind {
    TestPod,
    /// The annotation on a Node with the result of its test pod.
    TestAnswer,
    /// The annotation that ordered a reboot which has since happened.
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

    /// Leftovers of one kind count as one job, so that they are removed one at a time. There can be many, because a
    /// rolling reboot leaves an order on every Node.
    fn is_same_work(&self, other: &Self) -> bool {
        self.kind == other.kind
    }
}
