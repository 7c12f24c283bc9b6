//! The values by which a feature influences the core. The healer is the one server that repairs the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::revisions::RevisionClaim;
use crate::gossip::{BackupClaim, Unhealthy};
use crate::types::{Instance, Phase, Why};

/// How long after Muster's start a feature may keep a new machine from joining. It then catches up as a member.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(900);

/// This machine's condition, as far as only features know it. The default is that of a machine without features.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Condition {
    pub pods: PodResult,
    pub is_etcd_full: bool,
    /// Whether the machine must stay drained, so that no pods return to it.
    pub needs_drain: bool,
    /// Whether machines would ignore an order written on their Node, so that no agent can be promoted to server.
    pub are_orders_ignored: bool,
    pub revision: RevisionSeen,
    /// The ID of k3s's newest server password, if there is more than one.
    pub newest_password: Option<String>,
    /// Whether the newest token replaces one that has leaked.
    pub has_token_leaked: bool,
    /// The backups on its disk. `None` if it keeps none.
    pub backups: Option<BackupClaim>,
    /// The MAC address of another machine that holds the floating address.
    pub address_holder: Option<[u8; 6]>,
    /// The instances whose state must be looked up in the cloud.
    pub instances_to_look_up: Vec<Instance>,
    /// The PVCs whose only copy is on a node's own disk, by that node. `None` unless this server has listed them.
    pub local_pvcs: Option<BTreeMap<String, Vec<String>>>,
    pub outside_restarts: OutsideRestarts,
}

/// The machines that other tools, such as kured, are restarting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutsideRestarts {
    /// Nothing has needed the answer so far.
    Unwatched,
    /// With the cause.
    Unread(String),
    Listed(Vec<OutsideRestart>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutsideRestart {
    pub tool: &'static str,
    pub node: String,
    /// The command with which an operator ends it, or finds out why it hangs.
    pub remedy: String,
}

impl Default for OutsideRestarts {
    fn default() -> Self {
        Self::Listed(Vec::new())
    }
}

impl OutsideRestarts {
    /// Why no server may restart, and no machine reboot.
    pub fn explain_wait(&self) -> Option<String> {
        const UNKNOWN: &str = "waits until Muster knows that no other tool restarts a machine";
        match self {
            Self::Unwatched => Some(UNKNOWN.to_owned()),
            Self::Unread(cause) => Some(format!("{UNKNOWN}: {cause}")),
            Self::Listed(restarts) => restarts
                .first()
                .map(|first| format!("waits until {} has finished with {}", first.tool, first.node)),
        }
    }

    /// Why this machine may be down on purpose.
    pub fn find_excuse(&self, node: &str) -> Option<String> {
        match self {
            Self::Unwatched => None,
            Self::Unread(_) => Some("another tool may be restarting it".to_owned()),
            Self::Listed(restarts) => {
                let restart = restarts.iter().find(|restart| restart.node == node)?;
                Some(format!("{} is restarting it", restart.tool))
            }
        }
    }
}

/// Whether a pod has run here since k3s started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodResult {
    /// The test is off, or does not apply.
    #[default]
    Skipped,
    Pending,
    Passed,
    /// With the error message from Kubernetes.
    Failed(String),
}

/// The revision of the cluster's settings that this machine has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevisionSeen {
    pub claim: Option<RevisionClaim>,
    /// Whether the cluster's current revision has yet to be applied here. By publishing that revision, an operator has
    /// agreed to the restart of k3s.
    pub is_restart_ordered: bool,
    /// Whether k3s is unhealthy, and restarts at once, outside the rolling restart, for settings that may cure it.
    pub must_restart_now: bool,
}

/// A point on the way into the cluster, or out of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checkpoint {
    /// A new machine is about to take its role.
    TakeRole,
    /// A new machine has its k3s, and is about to start it.
    StartK3s,
    /// A leaving agent is drained, and about to stop k3s.
    StopAgent,
    /// A leaving server serves, and is about to give up its vote.
    GiveUpVote,
    /// A leaving server would start its k3s if that is down, because it needs the API to leave.
    StartToLeave,
}

/// A feature's demand to wait at a [`Checkpoint`]. `step` works towards ending the wait, `note` is a further reason
/// to report, and `wake` is the time until the next tick.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hold<S> {
    pub phase: Phase,
    pub why: Why,
    pub note: Option<Why>,
    pub step: Option<S>,
    pub wake: Duration,
}

impl<S> Hold<S> {
    pub fn new(phase: Phase, why: Why, step: Option<S>, wake: Duration) -> Self {
        Self { phase, why, note: None, step, wake }
    }
}

/// Why a machine does not agree to be terminated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Objection {
    HasData(Why),
    MayHaveData(Why),
}

impl Objection {
    pub fn into_why(self) -> Why {
        let (Self::HasData(why) | Self::MayHaveData(why)) = self;
        why
    }
}

/// The point in the healer's tick at which it asks the features whether they have work for it.
#[derive(Debug, Clone, Copy)]
pub enum HealerPhase<'a> {
    /// Features may only finish work that they have begun.
    Finish,
    /// The cluster has all its servers, so something new may begin.
    Begin(HealerSeen<'a>),
}

/// Facts about the other machines that only the healer has.
#[derive(Debug, Clone, Copy)]
pub struct HealerSeen<'a> {
    pub unhealthy_server: Option<&'a str>,
    /// The unhealthy machines by name, with this machine first.
    pub unhealthy: &'a [(&'a str, &'a Unhealthy)],
    /// The last machine that the healer has drained.
    pub drained: Option<&'a str>,
}
