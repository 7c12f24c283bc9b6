//! The evidence on a server, and the verdict that follows from it.

use std::net::IpAddr;

use serde::Serialize;

use crate::types::{Known, NodeReady};

/// The result of probing a server's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reach {
    /// Its supervisor, or its etcd, answers.
    Answers,
    /// The machine refuses the connection.
    Refuses,
    /// No answer at all.
    Silent,
}

/// The conclusion about a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// It serves.
    Healthy,
    /// The witnesses disagree.
    Suspect,
    /// Gossip, the probe and Kubernetes agree: it does not serve.
    Dead,
    /// Its machine is permanently gone: terminated, or another machine has taken its place.
    Gone,
    /// A live server that is not, or no longer, a member.
    Returned,
    /// A live machine of this cluster that claims to vote but is not in this node's member list. Either one
    /// list is old, or there are two clusters.
    Stranger,
    /// The server is live, and another live machine has its name.
    Impostor,
    /// Too little is known.
    Unknown,
}

/// A server with its verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged {
    pub name: String,
    /// Its address, as far as known.
    pub address: Option<IpAddr>,
    pub verdict: Verdict,
    pub evidence: Evidence,
}

/// The witnesses' evidence on one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evidence {
    /// Whether its machine is live in gossip; `None` if it was never seen.
    pub gossip: Option<bool>,
    /// The probe's result, if it was probed.
    pub reach: Option<Reach>,
    /// Its Node's Ready condition; absent when there is no such Node.
    pub node: Known<NodeReady>,
    /// Its place in etcd; none where an external database keeps the cluster.
    pub etcd: Option<Seat>,
    /// The source that reported its machine as terminated.
    pub terminated: Option<String>,
    /// The live machine that replaced it, or its own claim that it is no longer a server.
    pub replaced: Option<String>,
}

/// The place of a server in its cluster's etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seat {
    /// Its member votes.
    Voter,
    /// Its member does not vote yet.
    Learner,
    /// It has no member.
    None,
}
