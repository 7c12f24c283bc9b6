//! The step with which a server begins a pod test: it runs a pod on a machine, to show that pods start there.

use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::footprint::Field::Annotation;
use muster_core::footprint::Verb::{Create, Delete};
use muster_core::footprint::{Purpose, Write, patch, whole};
use muster_core::types::Rule;
use muster_core::types::labels::POD_TEST;

pub(super) const WRITES: &[Write] = &[TEST_POD];

const TEST_POD: Write = Write {
    requests: &[
        whole(&[Create, Delete], "pods", "kube-system/muster-test-*"),
        patch("nodes/status", "*", &[Annotation(POD_TEST)]),
    ],
    purpose: Purpose {
        why: "A machine shows that it can run a pod",
        stopped_by: "`healing.pod-test = \"off\"`",
        how_to_undo: "Muster removes both after the test",
    },
};

/// A test that this server runs, until the machine withdraws its request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Assignment {
    pub node: String,
    /// When the machine opened its request, in seconds since 1970. It identifies the request.
    pub since: i64,
    pub image: String,
}

impl Step for Assignment {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: None,
            guard: Guard::Server,
            log: None,
            failure: Rule::PodTest,
            retry: Retry::BackOff,
            writes: WRITES,
        }
    }
}
