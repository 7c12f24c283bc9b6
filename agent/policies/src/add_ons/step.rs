//! The steps that give k3s's add-ons CoreDNS and Traefik a second pod, a disruption budget and quicker pings to
//! the API server, or undo that. Each `Write` lists the API requests that a step may make, for `docs/footprint.md`.

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::footprint::Field::{Annotation, Spec};
use muster_core::footprint::Verb::{Create, Delete};
use muster_core::footprint::{Purpose, Write, patch, whole};
use muster_core::types::Rule;
use muster_core::types::labels::FAST_FAILOVER;

/// An annotation on `kube-system` in a new cluster, and on CoreDNS's Deployment once Muster has scaled it.
pub const MARK: &str = "muster.internal/spread-add-ons";

pub(super) const WRITES: &[Write] = &[NEW_CLUSTER, SECOND_POD, OLD_VALUES, SHORT_PINGS];

const NEW_CLUSTER: Write = Write {
    requests: &[patch("namespaces", "kube-system", &[Annotation(MARK)])],
    purpose: Purpose {
        why: "It marks a cluster whose add-ons get two pods by default",
        stopped_by: "",
        how_to_undo: "Remove the annotation",
    },
};

const SECOND_POD: Write = Write {
    requests: &[
        patch("deployments", "kube-system/coredns", &[Annotation(MARK), Spec("replicas"), Spec("template")]),
        whole(&[Create, Delete], "secrets", "kube-system/muster-traefik-values"),
        patch("helmcharts", "kube-system/traefik", &[Spec("valuesSecrets")]),
        whole(&[Create, Delete], "poddisruptionbudgets", "kube-system/muster-*"),
        whole(&[Create], "pods/eviction", "kube-system/*"),
    ],
    purpose: Purpose {
        why: "CoreDNS and Traefik get two pods on different machines, and a pause before they stop",
        stopped_by: "`healing.spread-add-ons = \"off\"`",
        how_to_undo: "By that setting, or by values of your own for Traefik",
    },
};

const OLD_VALUES: Write = Write {
    requests: &[whole(&[Delete], "helmchartconfigs", "kube-system/traefik")],
    purpose: Purpose {
        why: "Removes Muster's own values for Traefik, if an upgraded cluster still has them there",
        stopped_by: "Any change that you have made to it",
        how_to_undo: "The values move to the Secret above",
    },
};

const SHORT_PINGS: Write = Write {
    requests: &[
        patch("deployments", "kube-system/coredns", &[Annotation(FAST_FAILOVER), Spec("template")]),
        patch("deployments", "kube-system/traefik", &[Annotation(FAST_FAILOVER), Spec("template")]),
    ],
    purpose: Purpose {
        why: "Two variables make CoreDNS and Traefik leave a dead API server within seconds",
        stopped_by: "`healing.fast-failover = \"off\"`",
        how_to_undo: "By that setting. A Deployment that you take over stays as it is",
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddOn {
    CoreDns,
    Traefik,
}

impl AddOn {
    /// The name of its manifest in k3s, and of its Deployment.
    pub fn name(self) -> &'static str {
        match self {
            Self::CoreDns => "coredns",
            Self::Traefik => "traefik",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddOnStep {
    /// Annotates `kube-system`, so that the cluster gets two pods by default.
    MarkAsNew,
    /// Gives the add-on a second pod, and a delay before a pod stops.
    AddSecondPod(AddOn),
    /// Moves an older Muster's Helm values for Traefik from the user's HelmChartConfig to a Secret. No pod restarts.
    MoveValues,
    /// Removes CoreDNS's delay before a stop. That replaces its pods, so it is done while there are still two.
    RemoveStopDelay,
    /// Removes Muster's configuration. `scales_down` is false if a user has chosen the number of replicas since.
    RemoveConfiguration {
        add_on: AddOn,
        scales_down: bool,
    },
    /// Shortens or restores the interval at which the add-on checks its connection to the API server.
    SetPings {
        add_on: AddOn,
        are_short: bool,
    },
    AddBudget(AddOn),
    RemoveBudget(AddOn),
    /// Evicts one of two pods on the same machine. The scheduler puts its successor on another one.
    Move {
        add_on: AddOn,
        pod: String,
    },
}

impl AddOnStep {
    fn describe(&self) -> Option<LogEntry> {
        let (add_on, detail) = match self {
            Self::MarkAsNew => return None,
            Self::AddSecondPod(add_on) => (*add_on, "give it a second pod"),
            Self::MoveValues => (AddOn::Traefik, "move Muster's values out of the place for yours"),
            Self::RemoveStopDelay => (AddOn::CoreDns, "remove the pause before its pods stop"),
            Self::RemoveConfiguration { add_on, .. } => (*add_on, "remove Muster's configuration"),
            Self::SetPings { add_on, are_short: true } => {
                (*add_on, "make it notice a dead API server sooner")
            }
            Self::SetPings { add_on, are_short: false } => (*add_on, "remove Muster's shorter pings"),
            Self::AddBudget(add_on) => (*add_on, "add Muster's disruption budget"),
            Self::RemoveBudget(add_on) => (*add_on, "remove Muster's disruption budget"),
            Self::Move { add_on, .. } => (*add_on, "evict one of its two pods on the same machine"),
        };
        Some(LogEntry::new(add_on.name(), "change-add-on", detail))
    }
}

impl Step for AddOnStep {
    fn declare(&self) -> Declaration {
        // Only the steps that may start or stop pods need admission.
        let admission = match self {
            Self::AddSecondPod(_)
            | Self::MoveValues
            | Self::RemoveStopDelay
            | Self::SetPings { .. }
            | Self::Move { .. }
            | Self::RemoveConfiguration { scales_down: true, .. } => Some(Operation::Heal),
            Self::MarkAsNew
            | Self::AddBudget(_)
            | Self::RemoveBudget(_)
            | Self::RemoveConfiguration { .. } => None,
        };
        let writes: &[Write] = match self {
            Self::MarkAsNew => &[NEW_CLUSTER],
            Self::SetPings { .. } => &[SHORT_PINGS],
            _ => &[SECOND_POD, OLD_VALUES],
        };
        Declaration {
            admission,
            guard: Guard::Healer,
            log: self.describe(),
            failure: Rule::AddOnUnchanged,
            retry: Retry::BackOff,
            writes,
        }
    }
}
