//! The status that Muster's service writes to its status file, and `muster status` prints. It has no secrets. A
//! "live" peer is one that gossip reaches, and a "silent" one is unreachable.
//!
//! During an upgrade, the command and the service may have different versions. So new fields have a default, and
//! an invalid value in a display-only field falls back to the default instead of failing the whole status.

mod checks;
pub mod console;
pub mod findings;
pub mod headline;
pub mod health;
mod lasting;
mod machines;
pub mod monitor;
pub mod pause;
#[doc(hidden)]
pub mod testing;
mod tick;
mod timeline;
mod vitals;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use lasting::Lasting;
pub use tick::{note_overdue_warnings, parked_status, status};
pub use timeline::{PhaseTime, Timeline};
pub use vitals::{
    Discarded, KindSize, StatusDatastore, StatusEtcd, StatusLacking, StatusOutOfMemory, StatusOverduePod,
    StatusVitals, UpgradePlans,
};

use self::checks::Checks;
use self::pause::StatusPause;
use crate::config::revisions::Change;
use crate::decide::SourceSeen;
use crate::decide::founding::annul::Objectors;
use crate::decide::recover::RecoveryPreview;
use crate::founding::Certificate;
use crate::gossip::{GossipCounters, Role, SharedFinding, role_or_unknown};
use crate::types::receipt::Receipt;
use crate::types::{
    AdoptionClaim, LogEnd, MusterProgress, Phase, QueueEntry, Recovery, Upgrade, Why, brief, or_default,
};

/// For how many seconds an event is shown.
const EVENT_SECONDS: i64 = 7 * 86_400;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
    /// The commit that the service was built from, where that is known.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    pub cluster: String,
    /// When the status was written, by the wall clock, in seconds since 1970.
    pub written_unix: i64,
    /// The machine that reports.
    pub node: StatusNode,
    pub phase: Phase,
    /// How long the node had been in its phase when the file was written, in seconds.
    pub since_seconds: f64,
    /// Why the machine is in this phase. The reason that blocks it comes first.
    pub why: Vec<Why>,
    /// Problems of this machine that block nothing, such as a missed limit, or an address that another
    /// machine has, too.
    #[serde(default, deserialize_with = "or_default")]
    pub host: Vec<Why>,
    /// Failures that stop nothing, such as a decision log that cannot be written.
    #[serde(default, deserialize_with = "or_default")]
    pub notes: Vec<Why>,
    #[serde(default, deserialize_with = "or_default")]
    pub decisions: StatusDecisions,
    /// The cluster's birth certificate: the record that names its founder and CA. Not a TLS certificate.
    pub certificate: Option<Arc<Certificate>>,
    /// Every other known machine, including those that have left.
    pub peers: Vec<StatusPeer>,
    /// The wanted size of the cluster, and the number of spares.
    #[serde(default, deserialize_with = "or_default")]
    pub wanted: StatusWanted,
    pub k3s: StatusK3s,
    /// Whether fast failover is on; none while that is unknown.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub fast_failover: Option<bool>,
    /// The floating address, as a server sees it.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<StatusFloating>,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "StatusVitals::is_empty")]
    pub vitals: StatusVitals,
    /// The newest backup of the cluster; none while there is none, or backups are off.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub backup: Option<StatusBackup>,
    /// Objections to the commands that give up a cluster or a part of its data. `None` if Muster could not
    /// start.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub against: Option<StatusObjections>,
    /// The last events of the cluster, the newest last.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<StatusEvent>,
    /// The last change of the cluster's settings.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub revision: Option<StatusRevision>,
    /// The last `muster recover` that this machine has accepted.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Box<Recovery>>,
    /// Identities that this server and all other live ones refuse, after `muster remove`.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<crate::types::NodeId>,
    /// The newest `muster pause` or `muster resume`.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub pause: Option<StatusPause>,
    /// The operations that run one at a time, such as upgrades, as a server sees them. The running one is first.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub queue: Vec<QueueEntry>,
    /// This machine's progress on the orders that operators have given.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub receipts: Vec<Receipt>,
    /// Data that was moved aside and is still on this machine.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Discarded::is_empty")]
    pub discarded: Discarded,
    /// The sources that peers are discovered from, with their last answers.
    #[serde(default, deserialize_with = "or_default")]
    pub discovery: Vec<SourceSeen>,
    /// The phases passed since Muster started.
    #[serde(default, deserialize_with = "or_default")]
    pub timeline: Vec<PhaseTime>,
    #[serde(default, deserialize_with = "or_default")]
    pub gossip: GossipCounters,
    /// The input of [`Lasting`], which reports a check that keeps failing.
    #[serde(skip)]
    pub checks: Checks,
}

impl Status {
    /// The few fields that every version reads. They are written instead if the disk has no room for the rest.
    pub fn short(&self) -> Value {
        json!({
            "version": self.version,
            "cluster": self.cluster,
            "written_unix": self.written_unix,
            "node": { "name": self.node.name },
            "phase": self.phase,
            "why": self.why.first(),
            "short": true,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusBackup {
    pub id: String,
    /// When it was made, seconds since 1970.
    pub taken_unix: i64,
    /// The machines that have a copy.
    #[serde(default)]
    pub on: Vec<String>,
    /// Whether it is in the bucket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stored: bool,
    /// When a machine last restored a backup in its sandbox, seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drilled_unix: Option<i64>,
    /// When a machine that cannot run the sandbox last verified a backup instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_unix: Option<i64>,
    /// Its place in the order of the cluster's backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusEvent {
    pub unix: i64,
    pub text: String,
}

impl Status {
    /// The events of the last days, the newest last.
    pub fn last_events(&self) -> Vec<&StatusEvent> {
        self.history
            .iter()
            .filter(|event| self.written_unix.saturating_sub(event.unix) < EVENT_SECONDS)
            .collect()
    }
}

/// A revision: one version of the cluster's settings and files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusRevision {
    pub number: u64,
    /// The server on which the command ran.
    pub by: String,
    /// The keys and files that it changes, without their values.
    pub changes: Vec<String>,
    pub undone: bool,
    /// For an undo, the revision whose settings it brings back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
}

impl StatusRevision {
    pub fn of(change: &Change) -> Self {
        let changes = change.names.iter().map(|name| brief(name)).collect();
        Self {
            number: change.number,
            by: brief(&change.by),
            changes,
            undone: change.undone.is_some(),
            restores: change.restores,
        }
    }
}

/// How Muster would answer a command that changes the cluster, if it were given now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusObjections {
    /// The machines that object to an annulment (abandoning the cluster to start over).
    pub annulment: Objectors,
    /// The effect of a recovery by this machine. `None` if it is not a server of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryPreview>,
    /// The requests that this server refuses now, by operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusals: Option<BTreeMap<String, Why>>,
}

/// The holder of the floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusFloating {
    pub address: IpAddr,
    /// The server that has it, if that is known.
    pub holder: Option<String>,
    /// How long the server has held it, as seen from this machine.
    pub since_seconds: Option<u64>,
}

/// The fields that are read from a status of any version, for commands that must not fail because of other
/// fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusSummary {
    pub version: String,
    /// Wall clock when it was written, seconds since 1970.
    pub written_unix: Option<i64>,
    pub name: String,
    pub phase: Phase,
    /// The phase as the service wrote it, which this version may not know.
    pub phase_name: String,
    /// The first reason: its rule and its text.
    pub why: Option<(String, String)>,
    /// Whether this is the short form, which is written when the disk is full.
    pub short: bool,
}

impl StatusSummary {
    /// Parses a status. `None` if the text is not a status of any version.
    pub fn read(json: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(json).ok()?;
        if !value.is_object() {
            return None;
        }

        let text = |value: &Value| value.as_str().map(str::to_owned);
        // The short form has one reason instead of a list.
        let why = if value["why"].is_array() { &value["why"][0] } else { &value["why"] };
        let phase = serde_json::from_value(value["phase"].clone()).unwrap_or(Phase::Unknown);
        Some(Self {
            version: text(&value["version"]).unwrap_or_else(|| "unknown".to_owned()),
            written_unix: value["written_unix"].as_i64(),
            name: text(&value["node"]["name"]).unwrap_or_else(|| "this node".to_owned()),
            phase,
            phase_name: text(&value["phase"]).unwrap_or_else(|| Phase::Unknown.word().to_owned()),
            why: text(&why["rule"]).map(|rule| (rule, text(&why["detail"]).unwrap_or_default())),
            short: value["short"] == Value::Bool(true),
        })
    }
}

/// Whether an agent can replace a server: a spare can, and a worker never does. An agent that is meant to be a
/// spare, but is unfit or not Ready at the moment, has no kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AgentKind {
    Spare,
    Worker,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StatusNode {
    /// Its identity; empty while the ledger cannot be read.
    pub id: String,
    pub name: String,
    pub address: Option<IpAddr>,
    #[serde(deserialize_with = "role_or_unknown")]
    pub role: Role,
    /// Whether it is a balancer, which runs no k3s and forwards connections to the API servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub balances: bool,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentKind>,
    /// A number that increases whenever the machines start over with a new cluster.
    pub era: u64,
    /// The latest era in which a peer knows of a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_heard_era: Option<u64>,
    pub generation: u64,
    /// Set if another tool installed its k3s.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Box<AdoptionClaim>>,
    /// Its zone; empty where none is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The node pool that it belongs to; empty if none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pool: String,
}

impl Status {
    /// After this time Muster has received gossip from every live machine.
    const ALL_HEARD: Duration = Duration::from_secs(30);
    /// After this time Muster has usually received gossip from the servers.
    const SERVERS_HEARD: Duration = Duration::from_secs(10);

    /// Whether Muster only watches a k3s that another tool installed, and has not taken it over yet. Other nodes may
    /// then lack Muster.
    pub fn only_watches(&self) -> bool {
        self.node.adoption.as_ref().is_some_and(|adoption| adoption.watched)
    }

    /// Whether Muster has just started. Machines may then seem to be missing because their gossip has not
    /// arrived yet.
    pub fn has_just_started(&self) -> bool {
        self.has_run_less_than(Self::ALL_HEARD)
    }

    /// Whether this server has just started, and would count too few servers.
    pub fn awaits_servers(&self) -> bool {
        let others = self.peers.iter().filter(|peer| peer.live && peer.role == Role::Server).count();
        self.has_run_less_than(Self::SERVERS_HEARD) && others + 1 < self.wanted.servers
    }

    fn has_run_less_than(&self, age: Duration) -> bool {
        let Some(current_phase) = self.timeline.last() else { return false };
        let uptime_seconds = current_phase.at_seconds + current_phase.seconds;
        uptime_seconds < age.as_secs_f64()
    }
}

/// A machine, as it reports itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StatusPeer {
    pub id: String,
    pub name: String,
    pub address: IpAddr,
    #[serde(deserialize_with = "role_or_unknown")]
    pub role: Role,
    /// Whether it is a balancer, which runs no k3s and forwards connections to the API servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub balances: bool,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentKind>,
    pub phase: Phase,
    /// Whether it is a voting etcd member; null when unknown.
    pub voter: Option<bool>,
    /// Whether its Node is Ready; null when unknown.
    pub ready: Option<bool>,
    /// How far etcd's log on its disk reaches, where it is a server that does not vote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogEnd>,
    /// Whether it runs in a second cluster that a restore or a recovery has left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_other_cluster: bool,
    /// Whether it is reachable, according to the failure detector.
    pub live: bool,
    /// Whether it polls members from time to time instead of gossiping.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quiet: bool,
    /// For how many seconds it has been silent; none when it is live, or was never live since this agent
    /// started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_seconds: Option<u64>,
    /// The rule that blocks it; empty when none does.
    pub why: String,
    /// Its most serious finding that has lasted a minute.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub finding: Option<SharedFinding>,
    /// Its zone; empty where none is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The node pool that it belongs to; empty if none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pool: String,
    /// Its release of k3s; none when unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k3s_version: Option<String>,
    /// Another release that is staged there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k3s_next: Option<String>,
    /// Whether its host has cgroup version 1, on which k3s would not start from v1.35 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub old_cgroups: bool,
    /// Whether the checks after a start of k3s have not passed yet, or fail.
    #[serde(rename = "unwell", default, skip_serializing_if = "std::ops::Not::not")]
    pub unhealthy: bool,
    /// Whether it has asked for its turn to reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboots: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muster: Option<Box<MusterProgress>>,
    /// Its version of Muster, if it reports one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Set if another tool installed its k3s.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Box<AdoptionClaim>>,
    /// Its progress on the orders that operators have given.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub receipts: Vec<Receipt>,
}

/// The wanted size of the cluster by the settings of this machine, and the number of spares.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusWanted {
    /// How many servers the cluster should have.
    pub servers: usize,
    /// Whether dead servers are replaced.
    pub heals: bool,
    /// After how many seconds of silence a server is replaced.
    pub grace_seconds: u64,
    /// Live agents that could become servers.
    pub spares: usize,
    /// How often a backup is made, in seconds; 0 where this machine makes none.
    #[serde(default)]
    pub backup_seconds: u64,
    /// The release of k3s that an operator wants for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k3s: Option<Upgrade>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muster: Option<MusterProgress>,
    /// The URLs of the API that the settings name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api: Vec<String>,
    /// The machines that are listed to create the cluster; empty on a machine that only joins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub founders: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusK3s {
    /// State of its unit: inactive, starting, active, failed, unknown.
    pub unit: String,
    pub version: String,
    /// Another release that is staged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Whether its host has cgroup version 1, on which k3s would not start from v1.35 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub old_cgroups: bool,
    /// Whether the checks after a start of k3s have not passed yet, or fail.
    #[serde(rename = "unwell", default, skip_serializing_if = "std::ops::Not::not")]
    pub unhealthy: bool,
    /// Whether the local etcd member votes; none when unknown or not a server.
    pub voter: Option<bool>,
    /// Whether the local node is Ready; none when unknown.
    pub ready: Option<bool>,
    /// Whether the API is ready; none when unknown or not a server.
    pub api: Option<bool>,
    /// The addresses of the voting etcd members, by name. Empty on an agent.
    pub voters: BTreeMap<String, IpAddr>,
    /// The servers whose Muster is unreachable, and whose k3s answers this machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_muster: Vec<String>,
    /// Former servers whose Nodes keep volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hold_volumes: Vec<String>,
    /// The PersistentVolumeClaims whose only copy is on a node's disk, by node. None until a server lists them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_claims: Option<BTreeMap<String, Vec<String>>>,
}

/// The state of the decision log, in which Muster records what it decides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusDecisions {
    /// Number of its last line.
    pub last: u64,
    /// Hash of its last line; empty while the log cannot be opened.
    pub head: String,
    /// Decisions since Muster started, by kind.
    pub by_kind: BTreeMap<String, u64>,
    /// Decisions since Muster started that could not be written.
    pub lost: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_json() -> Value {
        let mut status =
            parked_status("lab", "node1", vec![Why::with_rule_name("a-rule", "a detail", "do this")], 17);
        status.phase = Phase::Serving;
        serde_json::to_value(&status).unwrap()
    }

    #[test]
    fn a_summary_is_read_whatever_else_another_version_writes() {
        let mut value = sample_json();
        let expected = StatusSummary {
            version: env!("CARGO_PKG_VERSION").into(),
            written_unix: Some(17),
            name: "node1".into(),
            phase: Phase::Serving,
            phase_name: "serving".into(),
            why: Some(("a-rule".into(), "a detail".into())),
            short: false,
        };
        assert_eq!(StatusSummary::read(&value.to_string()), Some(expected.clone()));
        for field in ["gossip", "k3s", "peers", "timeline", "decisions", "certificate"] {
            value[field] = "another form".into();
        }
        assert_eq!(StatusSummary::read(&value.to_string()), Some(expected.clone()));
        value["phase"] = "upgrading".into();
        let summary = StatusSummary::read(&value.to_string()).unwrap();
        assert_eq!((summary.phase, &*summary.phase_name), (Phase::Unknown, "upgrading"));
        assert!(StatusSummary::read("{\"version\"").is_none() && StatusSummary::read("[]").is_none());

        let status: Status = serde_json::from_value(sample_json()).unwrap();
        let short = StatusSummary::read(&status.short().to_string()).unwrap();
        assert_eq!(short, StatusSummary { short: true, ..expected });
    }

    #[test]
    fn what_is_only_for_people_hides_nothing_when_another_version_wrote_it() {
        for field in ["host", "notes", "decisions", "discovery", "timeline", "gossip", "discarded"] {
            let mut value = sample_json();
            value[field] = "another form".into();
            let status: Status = serde_json::from_value(value.clone()).unwrap();
            assert_eq!(status.phase, Phase::Serving, "{field}");
            value.as_object_mut().unwrap().remove(field);
            assert!(serde_json::from_value::<Status>(value).is_ok(), "{field}");
        }
        // A list of peers that cannot be read must not count as empty.
        let mut value = sample_json();
        value["peers"] = "another form".into();
        assert!(serde_json::from_value::<Status>(value).is_err());
    }
}
