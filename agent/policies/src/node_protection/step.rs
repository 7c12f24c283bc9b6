//! The step that installs the admission policy which lets only administrators give Muster orders through a Node's
//! labels and annotations. `WRITES` lists the API requests that the step may make, with texts for docs/footprint.md.

use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::footprint::Field::{Annotation, Label};
use muster_core::footprint::Verb::{Create, Patch, Update};
use muster_core::footprint::{Purpose, Write, patch, whole};
use muster_core::types::Rule;
use muster_core::types::labels::{CLUSTER_TOKEN, DESTROYED, ORDER};

pub(super) const WRITES: &[Write] = &[
    Write {
        requests: &[
            whole(&[Create, Update], "validatingadmissionpolicies", "muster-node-protection"),
            whole(&[Create, Update], "validatingadmissionpolicybindings", "muster-node-protection"),
            patch("nodes", "*", &[Annotation("muster.internal/probe")]),
        ],
        purpose: Purpose {
            why: "[No agent may give orders](security.md#orders-on-nodes). The patch is a dry run that tests the policy",
            stopped_by: "",
            how_to_undo: "Delete them after Muster has gone",
        },
    },
    Write {
        requests: &[
            patch(
                "nodes",
                "*",
                &[
                    Label(ORDER),
                    Label(DESTROYED),
                    Label(CLUSTER_TOKEN),
                    Annotation("muster.internal/leave"),
                    Annotation("muster.internal/reboot"),
                    Annotation("etcd.k3s.cattle.io/remove"),
                    Annotation("etcd.k3s.cattle.io/node-name"),
                ],
            ),
            whole(&[Patch], "configmaps", "kube-system/muster-removed"),
        ],
        purpose: Purpose {
            why: "Orders from a time without that policy are removed, and so is the name of another Node's etcd member",
            stopped_by: "",
            how_to_undo: "Give the order again",
        },
    },
];

/// Installs the policy. The step reads the policy again first, and changes nothing if it is in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protect;

impl Step for Protect {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: None,
            guard: Guard::Server,
            log: None,
            failure: Rule::OrdersUnprotected,
            retry: Retry::BackOff,
            writes: WRITES,
        }
    }
}
