//! The result of a decision, as plain values that can be printed and compared, and the functions that build plans.
//!
//! A nominee is the founder whose attempt to create the cluster is under way.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::heal::Remedy;
use super::observed::Observed;
use crate::feature::FeatureStep;
use crate::founding::Certificate;
use crate::gossip::{Ask, Claim, Role};
use crate::ledger::{Data, Record};
use crate::types::{CaHash, Datastore, NodeId, Phase, Rule, Why};

/// How k3s should be configured.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "kebab-case", tag = "mode")]
pub enum K3sWanted {
    /// With `cluster-init`: the provisional cluster of a nominee.
    Provisional,
    /// In the cluster of this CA. Without the address of another server, the data on disk decides, and the gate
    /// refuses an empty data directory.
    InCluster {
        role: Role,
        /// The server to join through.
        server: Option<IpAddr>,
        /// The CA to pin.
        ca: CaHash,
    },
}

impl K3sWanted {
    pub fn role(&self) -> Role {
        match self {
            K3sWanted::Provisional => Role::Server,
            K3sWanted::InCluster { role, .. } => *role,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairCause {
    DamagedFiles,
    DamagedEtcd,
    /// k3s hangs or does not serve, and no damage was found.
    NotWorking,
}

/// One step. All steps are idempotent. Irreversible ones have a guard that is checked just before they run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "do")]
pub enum Act {
    /// A step of a feature, which has its own declaration.
    Feature(FeatureStep),
    /// Prepare the host: swap, modules, sysctls.
    PrepareHost,
    /// Put the pinned k3s binary in place.
    FetchK3s,
    /// Fetch `/cacerts` from an address.
    Check { address: IpAddr },
    /// Ask a server for its etcd members.
    AskMembers {
        address: IpAddr,
        /// The CA to pin.
        ca: CaHash,
    },
    /// Write k3s's token files, configuration and unit, where they differ.
    Configure { wanted: K3sWanted },
    /// Start k3s, without waiting for it.
    Start { role: Role },
    /// Stop a k3s that serves nobody yet, such as a joining one whose configuration was just written.
    Stop { role: Role },
    /// Stop k3s in a role that this machine gives up, and keep it from starting at boot.
    Retire { role: Role },
    /// Restart k3s: with new certificates, other settings, or another release.
    Restart {
        role: Role,
        /// Whether to switch to the staged release first.
        next: bool,
    },
    /// Stop a k3s that does not work, and record the repair. Damaged files that can be made again are moved
    /// aside.
    Repair {
        role: Role,
        #[serde(skip)]
        cause: RepairCause,
        why: Why,
    },
    /// Write k3s's files for the current step of an adoption (the takeover of another installer's k3s).
    Adopt { wanted: K3sWanted },
    /// Stop a k3s that serves, during this machine's turn, once its clients have moved away.
    StopInTurn { role: Role },
    /// Stop k3s on this server for a drill (a failure test); it starts again when the drill is over.
    StopForDrill {
        /// Whether the drill may break the quorum.
        costs_quorum: bool,
    },
    /// Ask etcd to give this server's member its vote. k3s does that only every 15 seconds.
    PromoteLearner { member: u64 },
    /// Write this machine's identity on its Node.
    Mark,
    /// Write this machine's instance ID on its Node.
    RecordInstance { instance: crate::types::Instance },
    /// Repair the membership as the holder of the healing Lease, or take this machine out of the cluster.
    Heal {
        remedy: Remedy,
        /// The reason, for the log.
        why: Why,
    },
    /// Let k3s start at boot. Its gate still checks the ledger.
    Enable { role: Role },
    /// Copy the snapshots aside and let k3s reset etcd's membership to this member alone.
    ResetEtcd {
        /// The recovery decision that requires the reset.
        number: u64,
        /// The attempt number within that decision.
        attempt: u32,
    },
    /// Fetch a backup and let k3s create a provisional cluster from it.
    Restore {
        backup: String,
        /// The number of the attempt to create the cluster.
        ballot: u64,
        terms: Box<crate::backup::RestoreTerms>,
    },
    /// Make this machine's lock in the store final before the vote, so that no other machine restores the cluster.
    Seal { backup: String, folder: Option<String> },
    /// Stop k3s and move its data aside.
    Discard {
        /// Number of the target directory.
        number: u64,
    },
    /// Request the right to create the cluster in the external database.
    HoldDatabase {
        /// The identity of a silent founder whose place an operator allows this machine to take.
        instead: Option<String>,
    },
    /// Release that right, so that another machine can create the cluster.
    FreeDatabase,
    /// Stop k3s on this server, because the external database lacks its cluster or holds an earlier state.
    Halt,
    /// Raise the revision of a restored database above every revision that clients have seen.
    RaiseDatabase,
    /// Delete the Node of a machine that was reimaged under the same name and address, so that it can join
    /// again.
    RemoveNode {
        name: String,
        /// The address that both the old and the new machine have.
        address: IpAddr,
        /// The new identity that asks for the name.
        by: NodeId,
        /// Whether the old identity was seen dead in gossip. If it is not known, Kubernetes must show that
        /// the Node is not Ready and has the newcomer's address.
        seen_dead: bool,
        /// Whether the machine joins as an agent, and has no etcd member. If it had this Node as a server, the Node
        /// is not deleted, and only loses its node password and what marks it as a server.
        is_agent: bool,
    },
}

impl Act {
    /// Whether it is a step of the core, or a feature's step that depends on the core's earlier steps.
    pub(crate) fn is_on_critical_path(&self) -> bool {
        match self {
            Self::Feature(step) => step.needs_core,
            _ => true,
        }
    }
}

/// The decision of one tick.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Plan {
    pub phase: Phase,
    /// The reasons, the blocking one first.
    pub why: Vec<Why>,
    /// The ledger's next content. It is written and synced before anything else happens, and then the world
    /// is observed again.
    pub commit: Option<Box<Record>>,
    pub acts: Vec<Act>,
    /// This machine's request to the others.
    pub asks: Option<Ask>,
    /// Whether this machine is joining and k3s reports no real fault. The next server may then start to join, too.
    pub is_join_healthy: bool,
    /// Whether this server looks after other machines in this plan.
    pub manages_cluster: bool,
    /// The rule that gives up this machine's data in this plan.
    pub discarded_by: Option<Rule>,
    /// Whether this node may vote and create the cluster, as it tells its peers in gossip.
    pub eligible: bool,
    /// The role it has, or is taking.
    pub role: Role,
    /// The latest time for the next tick. Changes wake the agent earlier.
    pub wake: Duration,
}

/// The tick interval during local work that does not wake the agent when it ends.
pub const FAST_TICK: Duration = Duration::from_millis(250);
/// The tick interval while waiting for peers, whose claims also wake the agent.
pub const WAITING_TICK: Duration = Duration::from_secs(1);
/// The tick interval of a node that serves.
pub(super) const STEADY_TICK: Duration = Duration::from_secs(5);

pub(super) fn waits(phase: Phase, why: Why, wake: Duration) -> Plan {
    Plan {
        phase,
        why: vec![why],
        commit: None,
        acts: Vec::new(),
        asks: None,
        is_join_healthy: false,
        manages_cluster: false,
        discarded_by: None,
        eligible: false,
        role: Role::Undecided,
        wake,
    }
}

/// A plan that writes the ledger and then observes again.
pub(super) fn commits(phase: Phase, why: Why, record: Record) -> Plan {
    Plan { commit: Some(Box::new(record)), ..waits(phase, why, Duration::ZERO) }
}

pub(super) fn acts(phase: Phase, why: Why, acts: impl IntoIterator<Item = Act>, wake: Duration) -> Plan {
    Plan { acts: acts.into_iter().collect(), ..waits(phase, why, wake) }
}

/// The advice that is shown with a plan to discard data.
pub(super) const MOVED_ASIDE: &str = "k3s is stopped and its data moved aside, not deleted";

/// A plan that discards this machine's cluster data, under the given rule.
pub(super) fn plan_discard_data(record: &Record, rule: Rule, reason: String, then: &'static str) -> Plan {
    let next = record.with_data(Data::Discarding { reason: reason.clone() });
    Plan { discarded_by: Some(rule), ..commits(Phase::Joining, Why::new(rule, reason, then), next) }
}

/// Configures k3s for the certificate's cluster.
pub(super) fn configure(certificate: &Certificate, role: Role, server: Option<IpAddr>) -> Act {
    Act::Configure { wanted: K3sWanted::InCluster { role, server, ca: certificate.ca_hash.clone() } }
}

pub(super) fn ask_members(server: &Claim, certificate: &Certificate) -> Act {
    Act::AskMembers { address: server.address, ca: certificate.ca_hash.clone() }
}

/// Why a nominee discards its provisional cluster.
pub(super) fn explain_not_chosen(certificate: &Certificate) -> String {
    format!("{} created the cluster; this machine's provisional one was not chosen", certificate.founder_name)
}

/// Stores a certificate, which ends the founding for this node.
pub(super) fn store_certificate(seen: &Observed, certificate: Arc<Certificate>) -> Plan {
    let mut next = Record::clone(&seen.record);
    let detail =
        format!("cluster {}, created by {}", certificate.cluster_id.short(), certificate.founder_name);
    if matches!(next.data, Data::Provisional { .. }) && certificate.founder != seen.node.id {
        next.data = match seen.datastore() {
            // In the same write, so that the gate refuses the provisional cluster from this moment on.
            Datastore::Etcd => Data::Discarding { reason: explain_not_chosen(&certificate) },
            // A database holds only one cluster, so this machine is its server no matter which machine
            // created it.
            Datastore::Database => Data::joining(Role::Server, &certificate),
        };
    }
    next.certificate = Some(certificate);
    next.ever_certified = true;
    next.proposal = None;
    next.restores = None;
    next.deliberate_restore = None;
    next.restored = None;
    let why = Why::new(Rule::CertificateStored, detail, "this machine will never create another one");
    commits(Phase::Joining, why, next)
}
