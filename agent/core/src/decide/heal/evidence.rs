//! The evidence on whether a server works, and the verdict that follows from it. The witnesses are gossip, a
//! direct probe, the server's Node, and the server's own claim.

use std::net::IpAddr;

use serde::Serialize;

use crate::gossip::Claim;
use crate::types::{Known, NodeReady};

/// The result of probing a server's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reach {
    /// Its API is ready, which needs a read through its etcd's quorum.
    Serves,
    /// Its supervisor or its etcd answers, and its API is not ready.
    Answers,
    /// The machine refuses the connection.
    Refuses,
    /// No answer at all.
    Silent,
}

impl Reach {
    pub fn answers(self) -> bool {
        matches!(self, Reach::Serves | Reach::Answers)
    }

    /// Whether a step may count on this server's etcd vote. That needs a ready API, because an etcd in a crash
    /// loop answers, too. If the prober's own API is down, any answer is enough, because the cause may be one that
    /// all servers share, and the prober's restart may be the fix.
    pub fn proves_vote(self, is_own_api_ready: bool) -> bool {
        if is_own_api_ready { self == Reach::Serves } else { self.answers() }
    }
}

/// The conclusion about a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// It serves.
    Healthy,
    /// The witnesses disagree.
    Suspect,
    /// Its machine runs, and two witnesses agree that it does not serve.
    Failing,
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
pub struct JudgedServer {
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
    pub is_live_in_gossip: Option<bool>,
    /// The report of its own Muster, if that is live.
    pub report: Option<OwnReport>,
    /// The probe's result, if it was probed.
    pub reach: Option<Reach>,
    /// Its Node's Ready condition; absent when there is no such Node.
    pub node: Known<NodeReady>,
    /// Its place in etcd; none where an external database keeps the cluster.
    pub etcd: Option<Membership>,
    /// The source that reported its machine as terminated.
    pub terminated: Option<String>,
    /// A description of the live machine that replaced it, or of its own claim that it is no longer a server.
    pub replaced: Option<String>,
}

/// The state of a server's k3s, as its own Muster reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnReport {
    Serves,
    Fails,
    /// k3s is down for a reason that a replacement must not cut short, such as a manual stop or a trial of a
    /// release.
    Excused,
}

impl OwnReport {
    pub fn of(claim: &Claim) -> Self {
        if claim.serves() {
            return Self::Serves;
        }
        // A server that has not reported either way is left alone.
        if claim.is_excused == Some(false) { Self::Fails } else { Self::Excused }
    }
}

/// The place of a server in its cluster's etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    Voter,
    Learner,
    /// It has no member.
    None,
}
