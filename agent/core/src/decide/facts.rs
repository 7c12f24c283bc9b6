//! The facts about this machine, its host, its k3s and its cloud, which are the input of Muster's decisions. A
//! group is a cloud's autoscaling group. A lifecycle hook makes AWS wait before it launches or terminates a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::gossip::Role;
use crate::k3s::K3sFault;
use crate::k3s::damage::DamageSeen;
use crate::k3s::facts::MissingMount;
use crate::types::{CaHash, Instant, Known, MemberSeen, NodeId, Pause, Unread, Why};

/// This machine's state in its cloud's group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupSeen {
    /// Whether a cloud is configured whose metadata service has not answered yet.
    pub awaits_metadata: bool,
    /// Whether the cloud reports a lifecycle state for this machine. Only AWS does.
    pub has_lifecycle: bool,
    /// The result of [`identify_group`](super::group::identify_group), once the cloud has named the group.
    pub id: Option<Box<str>>,
    pub in_warm_pool: bool,
    /// Whether Muster's launch hook keeps this machine out of service.
    pub is_held_by_launch_hook: bool,
    /// Whether Muster's termination hook keeps this machine running. The cloud's API has then confirmed the
    /// termination notice.
    pub is_held_by_termination_hook: bool,
    /// The time until the hook expires. Set only if its heartbeats fail, and it is about to expire.
    pub hook_expires_in: Option<Duration>,
    /// How long this machine runs on after a termination notice, if the cloud promises a period.
    pub notice_period: Option<Duration>,
    /// How long the cloud lets a shutdown take, if it has a fixed limit.
    pub shutdown_period: Option<Duration>,
    /// Set while the group waits for a consent that this machine can give.
    pub due_consent: Option<Consent>,
    pub failure: Option<GroupFailure>,
    /// Whether this machine has never been put in service.
    pub is_new: bool,
    pub settings_check: CheckResult,
    pub neighbours: Neighbours,
}

/// Whether a k3s server runs on the other machines that the cloud lists, and that do not answer in gossip.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Neighbours {
    /// There are none, or each has refused the connection.
    #[default]
    NoServer,
    /// They are being asked for the first time.
    Unknown,
    /// These have given no clear answer, so each may be a server of k3s.
    Silent(BTreeSet<IpAddr>),
    Server {
        address: IpAddr,
        ca: CaHash,
    },
}

impl Neighbours {
    /// The state after each neighbour was asked for its CA. A known server is kept while its answer is unclear.
    pub fn update(self, answers: Vec<(IpAddr, Known<CaHash>)>) -> Self {
        let mut silent = BTreeSet::new();
        for (address, answer) in answers {
            match answer {
                Known::Yes(ca) => return Self::Server { address, ca },
                Known::Unknown(_) => {
                    silent.insert(address);
                }
                Known::Absent => {}
            }
        }

        if matches!(&self, Self::Server { address, .. } if silent.contains(address)) {
            self
        } else if silent.is_empty() {
            Self::NoServer
        } else {
            Self::Silent(silent)
        }
    }
}

/// The answer that lets a group put this machine in service, or terminate it. It cannot be taken back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Consent {
    /// Completes lifecycle hooks on AWS. For a machine that enters a warm pool, AWS does not say which hook waits,
    /// so both are listed. `target` is the next lifecycle state, which tells two waits of the same hook apart.
    CompleteHooks { group: String, hooks: Vec<&'static str>, target: String },
    /// Approves a termination on Azure.
    ApproveEvent { id: String },
}

/// Why Muster cannot answer the cloud's group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupFailure {
    #[error("its role lacks the permission {permission}")]
    Denied { permission: String },
    #[error("{0}")]
    Request(String),
}

/// Discovery results other than addresses: facts from an authority (a cloud's API or metadata service), and
/// the state of every source. Nothing is concluded from a failed look-up: the field stays empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiscoverySeen {
    pub group: GroupSeen,
    pub zone: Option<String>,
    /// The most machines that this machine's group may have.
    pub group_max: Option<u32>,
    /// Addresses of machines that a cloud reports as terminated, with the source. Never the address of a
    /// running machine.
    pub terminated: BTreeMap<IpAddr, String>,
    /// The text of this machine's termination notice.
    pub termination_notice: Option<String>,
    /// Every configured source, in the order of the configuration.
    pub sources: Vec<SourceSeen>,
}

/// One source of peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SourceSeen {
    /// Its name in the configuration.
    pub source: String,
    /// The number of addresses in its last good answer. `None` if it has never answered, which differs from
    /// "no peers".
    pub found: Option<usize>,
    /// Age of that answer in milliseconds.
    pub age_ms: Option<u64>,
    /// Why the latest attempt failed, if it did.
    pub error: Option<String>,
}

impl SourceSeen {
    /// Its state in a few words, without its age: `sweep: 2 addresses`, `dns: unknown (...)`.
    pub fn state(&self) -> String {
        let found = match self.found {
            None => "unknown".to_owned(),
            Some(1) => "1 address".to_owned(),
            Some(count) => format!("{count} addresses"),
        };
        match &self.error {
            Some(error) => format!("{}: {found} ({error})", self.source),
            None => format!("{}: {found}", self.source),
        }
    }

    pub fn state_with_age(&self) -> String {
        match self.age_ms {
            Some(age) => format!("{}, {} s ago", self.state(), age / 1_000),
            None => self.state(),
        }
    }
}

/// The request to abandon a cluster that `muster founding annul` left for Muster's service.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AnnulRequest {
    /// The era to end. A request for another era is stale and ignored.
    pub era: u64,
    pub reason: String,
    /// Silent machines that the operator declared destroyed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub destroyed: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    pub id: NodeId,
    /// Its Kubernetes name.
    pub name: String,
    pub address: IpAddr,
    /// Its gossip generation, which counts the starts of Muster.
    pub generation: u64,
    /// The counter of its latest claim.
    pub counter: u64,
    pub fitness: u8,
}

/// The results of the host checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSeen {
    /// Whether preparation has completed since Muster started.
    pub prepared: bool,
    /// Whether the host must be checked again, after a fault or before another k3s release.
    pub is_check_due: bool,
    /// Reasons why nothing may run here.
    pub blocks_all: Vec<Why>,
    /// Reasons why no server may run here.
    pub blocks_server: Vec<Why>,
    /// The active firewall, if it is not known to let k3s through and no warning names it.
    pub firewall: Option<Why>,
    /// The other live machines that claim this machine's address.
    pub address_shared_with: Vec<String>,
    /// A public address next to the node's own. It is read only while the machine has no data.
    pub public_address: Option<IpAddr>,
    /// The servers' ports that this machine cannot reach, one for each port number.
    pub closed_ports: Vec<ClosedPort>,
}

/// A TCP port that has stayed unreachable on a server that answers in gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedPort {
    pub server: String,
    pub address: IpAddr,
    pub port: u16,
    pub error: String,
    /// All ports that a machine must open, for the advice.
    pub to_open: String,
}

/// Timers in Muster's memory. Safety never depends on them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Watch {
    /// When the set of live eligible peers last changed.
    pub peers_stable_since: Instant,
    /// When another live node's highest proposal to create the cluster was first seen.
    pub nominee_since: Instant,
    /// This node does not propose to create the cluster before this time.
    pub retry_at: Instant,
    /// When Muster started.
    pub muster_started_at: Instant,
    /// Since when k3s has continuously reported that its etcd member was removed.
    pub removal_reported_since: Option<Instant>,
    /// Since when the local server has run with an etcd log but without a known vote.
    pub voteless_since: Option<Instant>,
    /// Whether this machine's etcd voted when that was last known.
    pub was_etcd_voter: bool,
    /// How long this machine has tried to become a server of a serving cluster. Time spent waiting for others
    /// is not counted.
    pub trying_for: Duration,
    /// When this machine gave up becoming a server.
    pub gave_up_at: Option<Instant>,
    /// Since when this machine has made no progress towards Ready, although no known cause blocks it.
    pub stalled_since: Option<Instant>,
    /// Since when k3s has accepted connections without answering.
    pub hung_since: Option<Instant>,
    /// Since when this server's k3s has tried in vain to serve, while another server serves.
    pub not_serving_since: Option<Instant>,
    /// When a start of k3s last made progress with a large etcd.
    pub etcd_load_progressed_at: Option<Instant>,
    /// How often this machine has moved k3s's data aside since it was last Ready.
    pub failed_joins: u32,
    /// When it last moved its data aside.
    pub discarded_at: Instant,
    /// Since when Muster has read the backup bucket without a failure.
    pub store_read_since: Option<Instant>,
}

/// The download of the k3s binary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Binary {
    /// Missing, or not the wanted one. Fetching has not begun.
    #[default]
    Wanted,
    Fetching {
        progress: String,
    },
    /// In place.
    Ready,
    /// Every source failed, and no later attempt has received anything.
    Failed {
        /// Every source with its failure.
        cause: String,
        /// Whether the next attempt should begin.
        is_due: bool,
    },
}

/// The state of a systemd unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitSeen {
    /// Stopped, or never started, or its start condition refused.
    Inactive,
    /// Starting, or waiting for its automatic restart.
    Starting,
    /// It has reported to systemd that it is ready.
    Active,
    /// systemd has given up on it.
    Failed,
}

/// k3s on this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct K3sSeen {
    pub binary: Binary,
    /// `k3s.service`.
    pub server_unit: Known<UnitSeen>,
    /// `k3s-agent.service`.
    pub agent_unit: Known<UnitSeen>,
    /// Server data on disk (an etcd log, a sqlite database, or a server's TLS directory).
    pub server_data: Known<()>,
    pub agent_data: Known<()>,
    /// The hash of the CA on disk, for server data.
    pub disk_ca: Known<CaHash>,
    /// The hash of the CA that the local `/cacerts` serves.
    pub served_ca: Known<CaHash>,
    /// Whether the local etcd member votes and is healthy.
    pub voter: Known<bool>,
    /// Etcd members, as the local supervisor lists them.
    pub members: Known<Vec<MemberSeen>>,
    /// Whether the API answers `/readyz`.
    pub api: Known<bool>,
    pub ready: Known<bool>,
    /// Whether there is a configuration of k3s on disk.
    pub configuration: Known<()>,
    /// The server address in the configuration on disk.
    pub configured_server: Known<IpAddr>,
    /// The problems that block k3s, read from its log, its configuration directory and its ports.
    pub faults: Vec<K3sFault>,
    /// The kubelet's own reason, if it reports that the Node is not Ready.
    pub not_ready: Option<String>,
    /// A file system for k3s's data that is not mounted, while k3s does not run.
    pub missing_mount: Option<MissingMount>,
    /// Whether k3s ran in this boot and was stopped by something other than Muster.
    pub stopped_by_hand: bool,
    /// Whether the running etcd has a different log open than the one in the data directory.
    pub data_replaced: bool,
    pub damage: DamageSeen,
    /// The local etcd member, while it reports that it is a learner.
    pub learner: Option<Learner>,
}

/// A new server whose etcd member has no vote yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Learner {
    /// etcd's id of the member.
    pub member: u64,
    /// Whether its containerd accepts connections. k3s starts its other parts only after the vote.
    pub runtime_is_up: bool,
    /// Whether k3s has crashed since Muster started it.
    pub has_crashed: bool,
}

impl Learner {
    /// Whether the learner may be promoted before k3s's own timer does it. It must have started cleanly, because a
    /// voter that fails costs a small cluster its quorum.
    pub fn has_started_cleanly(self) -> bool {
        self.runtime_is_up && !self.has_crashed
    }
}

/// The result of the checks of a new machine's settings. A `String` is the cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum CheckResult {
    #[default]
    Pending,
    /// A check has no result, and is repeated.
    Unknown(String),
    /// The checks passed, or were waived for lack of a sandbox or after too many attempts without a result.
    Passed,
    FlagsFail(String),
    ReleaseMissing(String),
    PasswordRefused,
    DatabaseUnusable(String),
}

/// The request that `muster adopt` leaves for Muster's service, to adopt a k3s that another tool installed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdoptRequest {
    /// Become a member in k3s's present role, without changing k3s. Only the `first` machine writes the
    /// birth certificate.
    Watch {
        role: Role,
        ca: CaHash,
        first: bool,
        sqlite: bool,
    },
    TakeOver {
        order: u64,
    },
}

/// Whether k3s would run as before under Muster or, after the switch, does so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    Blocked(String),
    Unknown(Unread),
}

impl Default for Readiness {
    fn default() -> Self {
        Self::Unknown(Unread::new("this fact", "not looked at yet"))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdoptionSeen {
    pub request: Option<AdoptRequest>,
    pub readiness: Readiness,
    /// etcd's log.
    pub wal: Known<()>,
    /// sqlite's file. k3s renames it when etcd has every key.
    pub sqlite: Known<()>,
    /// The size of sqlite's file, while k3s migrates it to etcd.
    pub sqlite_mib: u64,
    /// The result of the last [`Act::Adopt`](super::Act::Adopt) in the adoption's current step.
    pub last_result: Option<Result<(), String>>,
    /// When Muster first saw that step.
    pub since: Instant,
}

/// The newest order to pause or resume the cluster's automation that this machine knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PauseSeen {
    pub order: Pause,
    /// The time that is left on this machine.
    pub left: Duration,
    /// The other live servers on which the pause has not expired.
    pub kept_by: Vec<String>,
}

/// The machines that block the annulment of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Objectors {
    /// This machine itself.
    pub own: bool,
    /// Names of live machines that hold data of the cluster.
    pub live: BTreeSet<String>,
    /// Names of silent machines that hold data, or might.
    pub silent: BTreeSet<String>,
    /// Names of live agents. Their pods may depend on a server that is not visible from here.
    pub agents: BTreeSet<String>,
}
