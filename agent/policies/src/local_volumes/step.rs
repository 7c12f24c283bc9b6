//! The steps that a server takes on local volumes and their PersistentVolumeClaims ("claims"). An "expendable"
//! claim is one whose data may be lost. Each `Write` lists the API requests that a step may make, with the
//! texts of its row in `docs/footprint.md`.

use muster_core::decide::admission::Operation;
use muster_core::decide::heal::GoneProof;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::footprint::Field::{Annotation, Label, Spec};
use muster_core::footprint::Verb::{Create, Delete};
use muster_core::footprint::{Purpose, Write, patch, whole};
use muster_core::types::labels::{INSTANCE, LOCAL_CLAIMS, REPLACEMENT};
use muster_core::types::{Instance, Rule};

pub(super) const WRITES: &[Write] = &[VOLUME_MARKS, CLAIM_REPLACEMENT];

const VOLUME_MARKS: Write = Write {
    requests: &[
        patch("nodes", "*", &[Label(LOCAL_CLAIMS), Annotation(LOCAL_CLAIMS)]),
        patch("persistentvolumes", "*", &[Annotation(INSTANCE)]),
    ],
    purpose: Purpose {
        why: "They say which volumes would be lost with a machine",
        stopped_by: "",
        how_to_undo: "They go with the volumes",
    },
};

const CLAIM_REPLACEMENT: Write = Write {
    requests: &[
        patch("persistentvolumes", "*", &[Annotation(REPLACEMENT), Spec("persistentVolumeReclaimPolicy")]),
        whole(&[Delete], "persistentvolumes", "*"),
        whole(&[Create, Delete], "persistentvolumeclaims", "*/*"),
        whole(&[Delete], "pods", "*/*"),
    ],
    purpose: Purpose {
        why: "An expendable claim whose machine is gone is replaced by an empty one, and its pod starts again",
        stopped_by: "No annotation `muster.internal/expendable`, or `healing.mode = \"off\"`",
        how_to_undo: "It cannot be: the data went with the machine",
    },
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeStep {
    /// Write on a Node which claims would be lost with its machine. `None` removes the list.
    RecordClaims { node: String, claims: Option<Vec<String>> },
    /// Replace an expendable claim by an empty one, so that its pod starts on another machine. `by` proves that the
    /// volume's machine is gone.
    ReplaceClaim { claim: String, volume: String, by: GoneProof },
    /// Write on a volume which cloud instance holds it.
    RecordVolumeInstance { volume: String, instance: Instance },
}

impl Step for VolumeStep {
    fn declare(&self) -> Declaration {
        match self {
            Self::RecordClaims { .. } | Self::RecordVolumeInstance { .. } => Declaration {
                admission: None,
                guard: Guard::Server,
                log: None,
                failure: Rule::RemedyFailed,
                retry: Retry::NextTick,
                writes: &[VOLUME_MARKS],
            },
            // The code that performs this step reads the claim and the Nodes again first.
            Self::ReplaceClaim { claim, volume, by } => {
                let detail = format!("replace this expendable claim: the machine of {volume} is gone ({by})");
                Declaration {
                    admission: Some(Operation::Heal),
                    guard: Guard::Healer,
                    log: Some(LogEntry::new(claim, "free-claim", detail)),
                    failure: Rule::RemedyFailed,
                    retry: Retry::NextTick,
                    writes: &[CLAIM_REPLACEMENT],
                }
            }
        }
    }
}
