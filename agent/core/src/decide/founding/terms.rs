//! The input and the output of the election that decides which machine creates the cluster (see `rule.rs`). As in
//! Paxos, a ballot is a numbered attempt, and a register holds a node's promise and vote. A nominee is a proposer,
//! and proposes the birth certificate of its provisional cluster.
//!
//! The election has a voter limit: with twice as many voters as a certificate needs votes, two separate groups
//! could each create a cluster. So each node counts the voters that it has seen, and stops above the limit.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::founding::{Accepted, Ballot, Certificate, Permission, Proposal, Register};
use crate::types::{CaHash, ClusterId, Known, NodeId, ParametersHash, Phase, Rule, Why};

/// This node's state on disk. Never taken from gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNode {
    pub id: NodeId,
    pub name: String,
    pub address: IpAddr,
    pub era: u64,
    pub register: Register,
    pub proposal: Option<Proposal>,
    /// Highest ballot counter it ever used.
    pub ballot_counter: u64,
    /// All server-eligible identities seen in this era, including its own, as stored on disk.
    pub seen_voters: BTreeSet<NodeId>,
    /// The CA of the provisional cluster that runs here, once its etcd is healthy: the proof that it works.
    pub provisional_ca: Known<CaHash>,
}

/// Another server-eligible node, as described by its signed claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerNode {
    pub id: NodeId,
    pub name: String,
    /// Whether the failure detector considers it live.
    pub live: bool,
    /// Whether it claims that it may vote and create the cluster.
    pub eligible: bool,
    /// Whether it has no vote, because the setting `founders` lists only other machines. It does not count towards
    /// the voter limit, even if it made a promise before that list was set.
    pub is_not_in_founders: bool,
    /// Whether it is live, and has stopped voting because it saw the voter limit exceeded. It still counts as a voter.
    pub is_over_voter_limit: bool,
    pub era: u64,
    pub parameters: ParametersHash,
    /// Its register, if it published one.
    pub register: Option<Register>,
    pub proposal: Option<Proposal>,
    /// How well its hardware suits a server; more is better.
    pub fitness: u8,
    /// Its failure domain; empty if unknown.
    pub zone: String,
}

/// The agreed parameters, and this node's current situation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectionInputs {
    pub votes_needed: usize,
    /// The most machines that the certificate may name as the cluster's first servers.
    pub servers: usize,
    pub parameters: ParametersHash,
    pub fitness: u8,
    /// This node's failure domain; empty if unknown.
    pub zone: String,
    /// How long the set of live eligible nodes has been unchanged.
    pub settled_for: Duration,
    /// How long that set must be unchanged.
    pub settle_period: Duration,
    /// How long the highest proposal of another live node has been watched without an outcome.
    pub nominee_watched_for: Duration,
    /// How long a nominee may take.
    pub nominee_timeout: Duration,
    /// Whether this node's backoff is over, after a higher ballot has displaced its own.
    pub may_retry: bool,
    /// Whether a machine that has made no promise yet may enter the election.
    pub permission: Permission,
    /// True in a restore where the nominee must first create a marker object in the store. That conditional write
    /// succeeds for only one machine, so it prevents a second cluster without the voter limit.
    pub is_voter_limit_lifted: bool,
    /// The machine that has restored the backup and made its marker final. No other one can create the cluster.
    pub restorer: Option<NodeId>,
    /// Random bits for the id of a cluster that this node may propose.
    pub fresh_cluster_id: ClusterId,
}

/// Recent results of fetching `/cacerts` from founders.
pub trait LiveCheck {
    /// The hash of the CA served at an address. Absent if nothing answers; unknown without a result so far.
    fn served_ca(&self, address: IpAddr) -> Known<CaHash>;
}

/// One action of this node in the election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Move {
    /// Record the identities seen, before making any promise.
    RecordVoters(BTreeSet<NodeId>),
    /// Store the certificate that was chosen.
    Store(Arc<Certificate>),
    Promise(Ballot),
    /// Vote for a proposed certificate.
    Accept(Accepted),
    /// Nominate this node: take this ballot counter, promise it here, and publish the proposal.
    Nominate(Ballot),
    /// Propose this certificate under the ballot that was promised.
    Propose(Arc<Certificate>),
    /// Give up this node's ballot: a higher one was promised elsewhere.
    Withdraw,
    /// Fetch the CA served at a founder's address.
    FetchCa(IpAddr),
    StartProvisional,
}

impl Move {
    /// Whether the move changes the ledger, and so must be synced before it is published.
    pub fn is_durable(&self) -> bool {
        !matches!(self, Move::FetchCa(_) | Move::StartProvisional)
    }
}

/// The election's output: this node's next moves, their phase, and the reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judgement {
    /// At most one durable move, and checks.
    pub moves: Vec<Move>,
    /// Seeking, electing or founding.
    pub phase: Phase,
    pub why: Vec<Why>,
}

impl Judgement {
    pub fn is_durable(&self) -> bool {
        self.moves.iter().any(Move::is_durable)
    }

    pub(super) fn wait(phase: Phase, rule: Rule, detail: String, next: &'static str) -> Self {
        Self { moves: Vec::new(), phase, why: vec![Why::new(rule, detail, next)] }
    }

    pub(super) fn with_move(
        phase: Phase,
        step: Move,
        rule: Rule,
        detail: String,
        next: &'static str,
    ) -> Self {
        Self { moves: vec![step], ..Self::wait(phase, rule, detail, next) }
    }
}
