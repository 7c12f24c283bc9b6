//! The steps of fast failover, which takes traffic away from a dead machine sooner than Kubernetes would. Each
//! `Write` lists the API requests that a step may make, and explains them for the documentation.

use std::net::IpAddr;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::footprint::Field::{Annotation, Condition, Endpoints};
use muster_core::footprint::{Purpose, Write, patch};
use muster_core::types::Rule;
use muster_core::types::labels::FAST_FAILOVER;

use super::backends::Marks;

pub(super) const WRITES: &[Write] = &[NEW_CLUSTER, NOT_READY];

const NEW_CLUSTER: Write = Write {
    requests: &[patch("namespaces", "kube-system", &[Annotation(FAST_FAILOVER)])],
    purpose: Purpose {
        why: "It marks a cluster that has fast failover by default",
        stopped_by: "",
        how_to_undo: "Remove the annotation",
    },
};

const NOT_READY: Write = Write {
    requests: &[patch("pods/status", "*", &[Condition("Ready")]), patch("endpointslices", "*", &[Endpoints])],
    purpose: Purpose {
        why: "A dead machine's pods and its API leave their Services",
        stopped_by: "`healing.fast-failover = \"off\"`",
        how_to_undo: "By Kubernetes, as soon as the machine is back",
    },
};

/// The most pods to name in an Event, because its message is cut after 400 characters.
const MAX_NAMED_PODS: usize = 6;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailoverStep {
    /// Notes on this disk that the cluster is new, so that `MarkAsNew` can follow once the API is up.
    NoteCreation,
    /// Annotates `kube-system`, so that the cluster has fast failover by default.
    MarkAsNew,
    /// Sets pods and endpoints to not ready.
    Mark { machine: String, cause: String, marks: Marks },
    /// Closes this agent's connections to a server's API. k3s then chooses another server.
    Disconnect { server: IpAddr },
}

impl Step for FailoverStep {
    /// Compares only the kind of step, because the remaining marks change while a background job sets them.
    fn is_same_work(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }

    fn declare(&self) -> Declaration {
        let failure = Rule::FailoverFailed;
        match self {
            Self::NoteCreation => Declaration {
                admission: None,
                guard: Guard::Managed,
                log: None,
                failure,
                retry: Retry::NextTick,
                writes: &[],
            },
            Self::MarkAsNew => Declaration {
                admission: None,
                guard: Guard::Server,
                log: None,
                failure,
                retry: Retry::BackOff,
                writes: &[NEW_CLUSTER],
            },
            Self::Mark { machine, cause, marks } => Declaration {
                admission: Some(Operation::Repair),
                guard: Guard::Server,
                log: Some(describe(machine, cause, marks)),
                failure,
                retry: Retry::BackOff,
                writes: &[NOT_READY],
            },
            Self::Disconnect { .. } => Declaration {
                admission: Some(Operation::Repair),
                guard: Guard::Member,
                log: None,
                failure,
                retry: Retry::BackOff,
                writes: &[],
            },
        }
    }
}

fn describe(machine: &str, cause: &str, marks: &Marks) -> LogEntry {
    if marks.pods.is_empty() {
        return LogEntry::new(
            machine,
            "mark-endpoints",
            format!("{cause}: its endpoints are set to not ready"),
        );
    }
    let named: Vec<&str> = marks.pods.iter().take(MAX_NAMED_PODS).map(String::as_str).collect();
    let mut detail = format!("{cause}, so these pods leave their Services: {}", named.join(", "));
    if marks.pods.len() > named.len() {
        detail += &format!(", and {} more", marks.pods.len() - named.len());
    }
    LogEntry::new(machine, "mark-pods", detail.clone()).with_event("MachineUnreachable", detail)
}
