//! The remedies: the changes that the healer (the server with the healing Lease) can make to a cluster, and those
//! by which a machine leaves. An order is a label on a Node that tells its machine what to do. A "member" is etcd's.

use std::net::IpAddr;

use serde::Serialize;

use crate::types::{Instance, NodeId, Why};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "remedy")]
pub enum Remedy {
    /// Delete the Node of a lost server, where removing only its member is not enough. k3s then removes its member
    /// and its password.
    Remove {
        name: String,
        /// Here and below: the Node's UID at the decision, so that a later Node of the same name is not affected.
        uid: String,
        address: Option<IpAddr>,
        evidence: Vec<String>,
    },
    /// Remove the member of a lost server. Its Node stays.
    RemoveMember {
        name: String,
        /// The address of its peer URL.
        address: IpAddr,
        uid: Option<String>,
        loss: Loss,
        evidence: Vec<String>,
    },
    /// Remove the member of a surplus server. Its pods keep running, and the machine joins again as an agent.
    Demote {
        name: String,
        /// Empty if the server has no Node.
        uid: String,
    },
    /// Drain this server and delete its Node. If it has no Node, remove its member.
    Leave {
        name: String,
        /// Its Node is stuck in deletion, so the member is removed directly in etcd.
        stuck: bool,
    },
    /// Order an agent to become a server. Its pods keep running.
    Promote { name: String, machine: NodeId },
    /// Remove this server's own member from etcd, and keep its Node.
    Resign { name: String },
    /// Drain a machine and order it to reboot.
    Reboot {
        name: String,
        /// Whether it reboots even if pods cannot move.
        forced: bool,
    },
    /// Move this machine's own pods away before it leaves. An agent uses its kubelet's certificate.
    DrainSelf { name: String },
    /// Withdraw an order that was not carried out in time.
    Withdraw { name: String },
    /// Uncordon a machine that has carried out its order.
    Settle { name: String },
    /// Tell Kubernetes that the kubelet of a terminated agent is unreachable, so that its pods move sooner.
    MarkSilent { name: String, uid: String, instance: Instance },
    /// Have Kubernetes free the pods and volumes of a machine that is permanently gone.
    Free {
        name: String,
        uid: String,
        /// The address at which the machine would answer if it were up.
        address: Option<IpAddr>,
        by: super::GoneProof,
    },
    /// Delete the Node of a machine that is gone and has no member.
    Forget { name: String, uid: String },
    /// Undo `Free`, because the machine is back.
    Readmit { name: String },
}

/// How a member was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Loss {
    /// Nothing answers there, and its Node is not Ready.
    Silent,
    /// The machine itself has given up the member. Its Node may still be Ready.
    GivenUp,
    /// It has not served for the grace period. It may still answer, and its Node may be Ready.
    Failing,
}

impl Remedy {
    /// The affected machine, and the remedy's name in the decision log.
    pub fn subject(&self) -> (&str, &'static str) {
        match self {
            Remedy::Remove { name, .. } => (name, "remove-server"),
            Remedy::RemoveMember { name, .. } => (name, "remove-member"),
            Remedy::Demote { name, .. } | Remedy::Leave { name, .. } | Remedy::Resign { name } => {
                (name, "demote-server")
            }
            Remedy::Promote { name, .. } => (name, "promote-agent"),
            Remedy::Reboot { name, .. } => (name, "order-reboot"),
            Remedy::DrainSelf { name } => (name, "drain-agent"),
            Remedy::Withdraw { name } => (name, "withdraw-order"),
            Remedy::Settle { name } => (name, "settle-order"),
            Remedy::MarkSilent { name, .. } => (name, "mark-silent"),
            Remedy::Free { name, .. } => (name, "free-volumes"),
            Remedy::Forget { name, .. } => (name, "delete-node"),
            Remedy::Readmit { name } => (name, "readmit"),
        }
    }
}

/// The chosen remedy, or why there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Advice {
    /// The problems and why they are not acted on, most important first.
    pub why: Vec<Why>,
    pub remedy: Option<(Why, Remedy)>,
}

impl Advice {
    pub fn wait(why: Why) -> Self {
        Self { why: vec![why], remedy: None }
    }

    pub fn act(why: Why, remedy: Remedy) -> Self {
        Self { why: Vec::new(), remedy: Some((why, remedy)) }
    }
}
