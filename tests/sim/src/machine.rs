//! One machine of the simulated group: its disk, its agent's memory, its k3s.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::{K3sWanted, Memory};
use muster_core::ledger::Record;
use muster_core::types::{CaHash, Instant, Known, MemberSeen, NodeId, Phase, Why};

use crate::advice::Words;
use crate::gossip::Ears;
use crate::survey::Healer;

/// k3s's data on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    Empty,
    /// A server's data: a member of this etcd cluster.
    Server {
        /// Index of the etcd cluster.
        cluster: usize,
        /// Which member it is.
        member: u64,
    },
    /// An agent's data, of this etcd cluster.
    Agent {
        /// Index of the etcd cluster.
        cluster: usize,
    },
}

/// The result of writes to the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    Succeed,
    /// The disk is full: replacing a file fails and k3s's datastore stops, but files can still be moved and
    /// removed.
    Full,
    /// Nothing can be changed.
    ReadOnly,
    /// Every other write fails with nothing changed.
    Fail,
    /// Writes fail after the rename: the new content may be what a restart finds.
    FailLate,
}

/// The token file that k3s is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Token {
    /// A password alone.
    Password,
    /// Pins this CA, for a server or an agent.
    Pinned(CaHash, &'static str),
}

/// A false state that k3s's unit reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lie {
    /// Ready from the start, whether k3s works or not.
    Ready,
    /// Failed, while it runs.
    Failed,
}

/// k3s as a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Running {
    /// When its datastore can vote.
    pub ready: Instant,
    /// Never comes up.
    pub hangs: bool,
    /// The false state that its unit reports, if any.
    pub lies: Option<Lie>,
    /// Its kubelet has registered its Node.
    pub registered: bool,
}

/// The state that survives a power cut.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The ledger's owner: an index into [`crate::world::World::identities`].
    pub identity: u8,
    pub record: Arc<Record>,
    /// The ledger's checksum does not match.
    pub damaged: bool,
    /// k3s's data.
    pub data: Data,
    /// The member of etcd whose data is damaged.
    pub damaged_member: Option<u64>,
    /// k3s's configuration.
    pub config: Option<K3sWanted>,
    /// k3s's token file.
    pub token: Option<Token>,
    /// Its etcd has detected its removal from the cluster.
    pub tombstone: bool,
    /// The member of etcd whose log has its own removal.
    pub removed_member: Option<u64>,
    /// k3s starts at boot.
    pub enabled: bool,
    /// The password with which its Node was registered; `None` before registration.
    pub password: Option<u64>,
}

/// One machine.
#[derive(Debug)]
pub struct Machine {
    pub number: u8,
    /// The last part of its address: its number, unless it was given another one.
    pub at: u8,
    /// Permanently destroyed.
    pub gone: bool,
    /// Has power.
    pub up: bool,
    /// Its agent runs.
    pub agent: bool,
    /// Suspended, like a paused guest.
    pub paused: Option<Instant>,
    pub disk: Disk,
    /// The progress of its restore from a backup.
    pub restoring: crate::store::Restoring,
    pub writes: Writes,
    /// Whether the last write of the ledger failed.
    pub in_doubt: bool,
    /// The offset by which its clock since boot is ahead.
    pub leap: Duration,
    /// Its wall clock is off by years, so it rejects certificates.
    pub wrong_date: bool,
    /// Identifies this copy of the ledger: two machines with copies of one ledger are two voters.
    pub voter: usize,
    /// Copied from another machine, including the identity.
    pub copy: bool,
    /// When it is powered on again in the fault-free period.
    pub back: Instant,
    /// Under [`crate::control::Control::PublishedFirst`]: the record that a power cut before this time leaves
    /// on the disk.
    pub unsynced: Option<(Instant, Arc<Record>)>,
    pub name: String,
    /// k3s, while it runs.
    pub k3s: Option<Running>,
    /// When systemd starts k3s again after its death.
    pub k3s_again: Option<Instant>,
    /// When k3s dies by itself.
    pub k3s_dies: Option<Instant>,
    pub routine: crate::routine::Routine,
    /// Set if another tool has installed its k3s.
    pub installed: Option<crate::adoption::Installed>,

    /// The agent's memory: the ledger as it wrote it.
    pub record: Arc<Record>,
    /// Its gossip state.
    pub ears: Ears,
    /// Counter of its latest claim.
    pub counter: u64,
    /// Answers to `/cacerts`, with their moments.
    pub checks: Vec<(IpAddr, Instant, Known<CaHash>)>,
    /// The last member list that was fetched.
    pub members: Option<(Instant, Vec<MemberSeen>)>,
    /// Whether the members were listed since the last observation.
    pub members_are_fresh: bool,
    pub memory: Memory,
    /// When it looks again.
    pub next: Instant,
    /// When its plan last had another phase, other rules or a commit.
    pub plan_changed: Instant,
    /// When it starts again after it died.
    pub agent_again: Option<Instant>,
    /// The phase of its last plan.
    pub phase: Option<Phase>,
    /// The reasons of its last plan.
    pub why: Vec<Why>,
    /// The operator's requests on this machine.
    pub words: Words,
    /// The agent's healing state.
    pub healer: Healer,
    pub maintenance: crate::maintenance::Maintenance,
    /// Crash at the n-th effect from now on.
    pub crash_in: Option<(u32, Crash)>,
}

/// The scope of a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// The whole machine.
    Power,
    /// The agent alone; k3s keeps running.
    Agent,
}

impl Machine {
    /// The first rule of its last plan.
    pub fn rule(&self) -> &str {
        self.why.first().map_or("", |why| &*why.rule)
    }

    /// Whether `other` is a server of a different cluster. After a recovery there may be two, each with its
    /// own Leases.
    pub fn is_apart(&self, other: &Machine) -> bool {
        match (self.disk.data, other.disk.data) {
            (Data::Server { cluster: own, .. }, Data::Server { cluster: other, .. }) => own != other,
            _ => false,
        }
    }

    pub fn address(&self) -> IpAddr {
        address(self.at)
    }
}

pub fn name(number: u8) -> String {
    format!("node{number}")
}

pub fn address(number: u8) -> IpAddr {
    [10, 0, 0, number].into()
}

/// The identity that an index and a history stand for.
pub fn identity(bytes: &[u8; 32]) -> NodeId {
    NodeId::from_digest(bytes)
}
