//! The steps that keep k3s's privileged add-ons off workers. Each `Write` lists the API requests that a step may
//! make, for `docs/footprint.md`.

use std::mem::discriminant;
use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::footprint::Field::{Label, Spec};
use muster_core::footprint::Verb::{Create, Delete, Update};
use muster_core::footprint::{Purpose, Write, patch, whole};
use muster_core::types::Rule;
use muster_core::types::labels::CLUSTER_TOKEN;

use super::{PodVersion, Rollout};

/// An annotation on a Deployment's pod template, with the ReplicaSet that had a pod on a worker. Setting it starts a
/// rollout, as `kubectl rollout restart` does.
pub const MOVED_FROM: &str = "muster.internal/moved-from";

pub(super) const WRITES: &[Write] = &[POLICY, LABELS, PODS];

const POLICY: Write = Write {
    requests: &[
        whole(&[Create, Update], "mutatingadmissionpolicies", "muster-add-on-placement"),
        whole(&[Create, Update], "mutatingadmissionpolicybindings", "muster-add-on-placement"),
    ],
    purpose: Purpose {
        why: "[k3s's add-ons stay off workers](security.md#k3ss-add-ons). The policy adds a node affinity and tolerations to their pods, and gives local-path's helper pods the service account `default`. Its annotation `muster.internal/enforced-from` says which pods are older",
        stopped_by: "A node selector or node affinity of your own",
        how_to_undo: "Delete them after Muster has gone",
    },
};

const LABELS: Write = Write {
    requests: &[patch("nodes", "*", &[Label(CLUSTER_TOKEN)])],
    purpose: Purpose {
        why: "It marks an agent that has the cluster token, and so may run those add-ons",
        stopped_by: "",
        how_to_undo: "It goes with its Node, or when the machine becomes a worker",
    },
};

const PODS: Write = Write {
    requests: &[
        patch("deployments", "kube-system/traefik", &[Spec("template")]),
        patch("deployments", "kube-system/local-path-provisioner", &[Spec("template")]),
        patch("pods", "*/*", &[Spec("tolerations")]),
        whole(&[Delete], "pods", "*/*"),
    ],
    purpose: Purpose {
        why: "Earlier pods of those add-ons leave the workers, and get tolerations for new taints of the servers. The annotation `muster.internal/moved-from` on a pod template starts the rolling restart",
        stopped_by: "A node selector or node affinity of your own",
        how_to_undo: "",
    },
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlacementStep {
    WritePolicy,
    /// Each Node is a name and a uid.
    LabelNodes {
        add: Vec<(String, String)>,
        remove: Vec<(String, String)>,
    },
    /// Deletes pods that have ended, or are not scheduled yet.
    DeleteIdlePods(Vec<PodVersion>),
    AddTolerations(Vec<PodVersion>),
    /// Replaces a Deployment's pods by its own strategy. Traefik's starts a new pod before it stops an old one.
    RestartDeployment(Rollout),
    /// Deletes the running pod of a job, which Kubernetes then starts again.
    StopJob(PodVersion),
}

impl Step for PlacementStep {
    fn declare(&self) -> Declaration {
        let moved = match self {
            Self::RestartDeployment(rollout) => Some(rollout.deployment),
            Self::StopJob(pod) => Some(pod.name.as_str()),
            _ => None,
        };
        let writes: &[Write] = match self {
            Self::WritePolicy => &[POLICY],
            Self::LabelNodes { .. } => &[LABELS],
            _ => &[PODS],
        };
        Declaration {
            admission: moved.map(|_| Operation::Heal),
            guard: Guard::Healer,
            log: moved.map(|name| LogEntry::new(name, "change-add-on", "move it off a worker")),
            failure: Rule::AddOnMisplaced,
            // The others are rate-limited, because a webhook could undo each write.
            retry: if moved.is_some() { Retry::BackOff } else { Retry::AtMostEvery(Duration::from_secs(3)) },
            writes,
        }
    }

    fn is_same_work(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other)
    }
}
