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

    /// Whether this machine may count on the probed server's etcd vote, as before its own restart. That needs a ready
    /// API, because an etcd in a crash loop answers, too. But if this machine's API is down as well, any answer is
    /// enough: all servers may share the fault, and waiting for a ready API could block the restart that fixes it.
    pub fn proves_vote(self, is_own_api_ready: bool) -> bool {
        if is_own_api_ready { self == Reach::Serves } else { self.answers() }
    }
}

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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JudgedServer {
    pub name: String,
    /// Its address, as far as known.
    pub address: Option<IpAddr>,
    pub verdict: Verdict,
    pub evidence: Evidence,
}

impl JudgedServer {
    /// Whether the probe and the Node show it as failing, while its own Muster reports that it serves.
    pub fn disputes_failure(&self) -> bool {
        self.verdict == Verdict::Failing && self.evidence.report == Some(OwnReport::Serves)
    }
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
    /// Its membership in etcd. `None` if the cluster uses an external database.
    pub etcd: Option<Membership>,
    /// The source that reported its machine as terminated.
    pub termination_source: Option<String>,
    /// Set if a live machine has replaced it, or if it claims to be no longer a server. The text says which.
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
        // A claim that does not say whether the outage is excused counts as excused, so the server is not replaced.
        if claim.is_excused == Some(false) { Self::Fails } else { Self::Excused }
    }
}

/// A server's membership in etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    Voter,
    Learner,
    /// It has no member.
    None,
}
