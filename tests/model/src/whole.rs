//! A small model of whole agents: the shipped decision code, with ledgers, k3s and its gate. It covers
//! annulment, a founder that goes away and returns, and lost data. [`crate::explore`] explores the votes
//! themselves in more depth.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use muster_core::config::{Settings, testing};
use muster_core::control_loop::build_claim;
use muster_core::decide::gate::may_start;
use muster_core::decide::{
    AnnulRequest, Binary, DiscoverySeen, HostSeen, K3sSeen, K3sWanted, NodeFacts, Observed, Plan, UnitSeen,
    Watch, decide,
};
use muster_core::founding::{Annulment, HashedParameters, Register};
use muster_core::gossip::{Claim, Peer, PeerView, Role};
use muster_core::k3s::facts::DiskFacts;
use muster_core::k3s::gate::{GateFacts, GateLedger};
use muster_core::k3s::{ConfigFile, K3sRole, TokenFile, TokenForm};
use muster_core::ledger::Record;
use muster_core::types::{CaHash, ClusterId, Datastore, Instant, Known, MemberSeen, NodeId, Phase};

use crate::models::Result;

/// A model of whole agents.
#[derive(Debug, Clone)]
pub struct Whole {
    pub name: &'static str,
    /// Its purpose, in one line.
    pub what: &'static str,
    /// The number of machines. Two votes are needed.
    pub machines: usize,
    /// How many of them nominate themselves.
    pub candidates: usize,
    /// The machines on which an operator may annul the first era. This happens at most once, at any moment.
    pub annul: &'static [usize],
    /// The machines that may lose power. One of them does, once, and may or may not come back.
    pub away: &'static [usize],
    /// Whether all machines serve from the start. Another model covers how they got there.
    pub formed: bool,
    /// Whether k3s's data on one machine is lost once.
    pub lose: bool,
    /// Whether a token holder lies to the participants of the founding, claiming that any proposed cluster
    /// was chosen or that the era is over. Each machine may get a different lie on every turn.
    pub liar: bool,
    /// Whether one machine's report of a certificate is enough, as in version 0.1.0.
    pub credulous: bool,
    /// Whether a founder stays configured to create a cluster, and the gate is not checked.
    pub armed: bool,
    /// Whether a new founding after an annulment keeps the old data.
    pub keeps: bool,
    /// The expected result. `Unfinished` marks a model that has never been seen to finish: it runs only when
    /// named, for as long as `--limit` allows.
    pub expected: Result,
    /// Whether it is in the quick set.
    pub quick: bool,
    /// The deadline of the search.
    pub until: Option<std::time::Instant>,
}

/// The defaults for the other models.
pub const WHOLE_BASE: Whole = Whole {
    name: "",
    what: "",
    machines: 3,
    candidates: 1,
    annul: &[],
    away: &[],
    formed: false,
    lose: false,
    liar: false,
    credulous: false,
    armed: false,
    keeps: false,
    expected: Result::Holds,
    quick: true,
    until: None,
};

/// Every model of whole agents.
pub const WHOLE: &[Whole] = &[
    Whole {
        name: "whole-lost-data",
        what: "whole agents: three machines, one of them loses k3s's data at any point and joins again",
        lose: true,
        quick: false,
        ..WHOLE_BASE
    },
    Whole {
        name: "whole-annulled",
        what: "whole agents: two machines, the first era is annulled at any point, on either",
        machines: 2,
        candidates: 2,
        annul: &[0, 1],
        ..WHOLE_BASE
    },
    Whole {
        name: "whole-away-two",
        what: "whole agents: two machines, one loses power at any point, the era is annulled on either, it returns",
        machines: 2,
        candidates: 2,
        annul: &[0, 1],
        away: &[0, 1],
        ..WHOLE_BASE
    },
    Whole {
        name: "whole-away-founder",
        what: "whole agents: three machines, the founder loses power at any point, another annuls, it returns",
        annul: &[1],
        away: &[0],
        quick: false,
        expected: Result::Unfinished,
        ..WHOLE_BASE
    },
    Whole {
        name: "whole-away-other",
        what: "whole agents: three machines, another than the founder loses power at any point, the founder annuls, it returns",
        annul: &[0],
        away: &[1],
        quick: false,
        expected: Result::Unfinished,
        ..WHOLE_BASE
    },
    Whole {
        name: "whole-formed",
        what: "whole agents: three that serve, one loses power at any point, an operator annuls on any, it returns",
        annul: &[0, 1, 2],
        away: &[0, 1, 2],
        formed: true,
        ..WHOLE_BASE
    },
    Whole {
        name: "whole-lied-to",
        what: "whole agents: two machines found, and a third tells each of them at any moment what was chosen, or that it is over",
        machines: 2,
        candidates: 2,
        liar: true,
        ..WHOLE_BASE
    },
    Whole {
        name: "control-credulous",
        what: "the same, and whoever takes part in the founding believes any one machine",
        machines: 2,
        candidates: 2,
        liar: true,
        credulous: true,
        expected: Result::Violated,
        ..WHOLE_BASE
    },
    Whole {
        name: "control-no-disarm",
        what: "a founder stays configured to found, the gate is not asked, and its data are lost",
        machines: 2,
        lose: true,
        armed: true,
        expected: Result::Violated,
        ..WHOLE_BASE
    },
    Whole {
        name: "control-no-discard",
        what: "after an annulment what the first era left is not discarded",
        machines: 2,
        annul: &[0, 1],
        keeps: true,
        expected: Result::Violated,
        ..WHOLE_BASE
    },
];

/// One machine.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Machine {
    /// Its ledger on disk.
    pub record: Record,
    /// Its last claim.
    pub said: Option<Arc<Claim>>,
    /// The cluster to which k3s's data belongs.
    pub data: Option<u8>,
    /// k3s's configuration.
    pub config: Option<K3sWanted>,
    /// k3s runs.
    pub running: bool,
    /// It has power.
    pub up: bool,
    /// An operator asked for an annulment here.
    pub annul: bool,
}

impl Machine {
    /// A new machine in a group of this size.
    pub fn bare(machines: usize) -> Self {
        Self {
            record: bare(machines),
            said: None,
            data: None,
            config: None,
            running: false,
            up: true,
            annul: false,
        }
    }
}

/// A k3s cluster: its founder, and its members with one bit each.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cluster {
    /// Voters.
    pub members: u8,
}

/// The complete state of the model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    pub machines: Vec<Machine>,
    /// All clusters that ever existed.
    pub clusters: Vec<Cluster>,
    /// Every certificate that was stored anywhere, by era.
    pub stored: Vec<(u64, ClusterId)>,
    /// Whether the operator has annulled, the power was cut, and the data was lost.
    pub used: [bool; 3],
    /// The violation that happened, if any.
    pub flaw: Option<&'static str>,
}

/// A transition of the model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A tick of an agent that sees these machines, one bit each.
    Turn(usize, u8),
    /// Like `Turn`, with a crash right after the write.
    Cut(usize, u8),
    /// The operator annuls the first era here.
    Annul(usize),
    /// Power is lost.
    Off(usize),
    /// Power is back.
    On(usize),
    /// k3s's data is lost.
    Lose(usize),
}

/// The votes that a certificate needs.
pub const FOUNDERS: usize = 2;
/// Maximum number of clusters and ballots explored.
pub const MOST_CLUSTERS: usize = 3;
const MOST_BALLOTS: u64 = 2;
/// The index of the liar.
const LIAR: usize = 8;
/// The first bit of the lie in a view.
pub const LIES: u32 = 4;

/// The identity of a machine.
pub fn id(n: usize) -> NodeId {
    NodeId::from_digest(&[n as u8 + 1; 32])
}

pub fn address(n: usize) -> IpAddr {
    [10, 0, 0, n as u8 + 1].into()
}

/// The CA of a cluster.
pub fn ca(cluster: u8) -> CaHash {
    CaHash::from_digest(&[0x40 + cluster; 32])
}

fn settings() -> &'static (Settings, Arc<HashedParameters>) {
    static MADE: OnceLock<(Settings, Arc<HashedParameters>)> = OnceLock::new();
    MADE.get_or_init(|| {
        let settings = testing::settings(&[("MUSTER_FOUNDERS", &FOUNDERS.to_string())]);
        let shared = Arc::new(settings.parameters().into());
        (settings, shared)
    })
}

/// The record of a new machine. It has already seen all others, because another model explores that.
pub fn bare(machines: usize) -> Record {
    let mut record = Record::new(&settings().0.cluster);
    record.heard = (0..machines).map(id).collect();
    record
}

impl State {
    /// Whether a machine's k3s is a member that has a majority.
    pub fn votes(&self, n: usize) -> bool {
        let machine = &self.machines[n];
        let Some(cluster) = machine.data.filter(|_| machine.running && machine.up) else { return false };
        let members = self.clusters[usize::from(cluster)].members;
        let runs = |m: &Machine| m.up && m.running && m.data == Some(cluster);
        let seen = (0..self.machines.len()).filter(|m| members & (1 << m) != 0 && runs(&self.machines[*m]));
        members & (1 << n) != 0 && 2 * seen.count() > members.count_ones() as usize
    }

    /// The observation of an agent that sees these machines, one bit each.
    pub fn seen(&self, n: usize, view: u8) -> Observed {
        let machine = &self.machines[n];
        let (_, shared) = settings();
        let mut peers = PeerView::default();
        let mut checks = BTreeMap::new();
        for (other, peer) in self.machines.iter().enumerate().filter(|(other, _)| *other != n) {
            let answers = peer.up && peer.running && view & (1 << other) != 0;
            let served = peer.data.filter(|_| answers).map_or(Known::Absent, |c| Known::Yes(ca(c)));
            checks.insert(address(other), served);
            if let Some(claim) = peer.said.clone().filter(|_| view & (1 << other) != 0) {
                let gossip_address = std::net::SocketAddr::new(claim.address, 7846);
                let live = peer.up;
                let owner = claim.owner.clone();
                peers
                    .peers
                    .insert(owner, Peer { claim, parameters: None, live, gossip_address, is_polling: false });
            }
        }
        if let Some(claim) = self.lie(n, usize::from(view >> LIES)) {
            let gossip_address = std::net::SocketAddr::new(claim.address, 7846);
            let peer =
                Peer { claim: claim.into(), parameters: None, live: true, gossip_address, is_polling: false };
            peers.peers.insert(id(LIAR), peer);
        }
        if let Some(cluster) = machine.data.filter(|_| machine.running) {
            checks.insert(address(n), Known::Yes(ca(cluster)));
        }
        let asked = (0..self.machines.len())
            .filter(|other| view & (1 << other) != 0 && self.votes(*other))
            .find_map(|other| self.machines[other].data);
        let long_ago = Instant::ZERO;
        let fresh = [n as u8, machine.record.era as u8, machine.record.ballot_counter as u8];
        let mut digest = [0; 32];
        digest[..3].copy_from_slice(&fresh);
        Observed {
            database: Known::Absent,
            now: Instant::from_secs(1_000_000),
            fresh_cluster_id: ClusterId::from_digest(&digest),
            node: NodeFacts {
                id: id(n),
                name: format!("node{}", n + 1),
                address: address(n),
                generation: 1,
                counter: 1,
                fitness: 2,
            },
            record: Arc::new(machine.record.clone()),
            annul_request: machine.annul.then(|| AnnulRequest {
                era: 1,
                reason: "asked".to_owned(),
                ..AnnulRequest::default()
            }),
            permission: muster_core::founding::PermissionSeen::default(),
            host: HostSeen { prepared: true, ..HostSeen::default() },
            peers: Arc::new(peers),
            shared_parameters: Arc::clone(shared),
            watch: Watch {
                hung_since: None,
                not_serving_since: None,
                etcd_load_progressed_at: None,
                stalled_since: None,
                failed_joins: 0,
                discarded_at: Instant::ZERO,
                peers_stable_since: long_ago,
                nominee_since: long_ago,
                retry_at: long_ago,
                muster_started_at: long_ago,
                // k3s logs nothing here. A member whose etcd ran and that has no vote counts as voteless for
                // a long time.
                removal_reported_since: None,
                voteless_since: (machine.running && machine.data.is_some() && !self.votes(n))
                    .then_some(long_ago),
                was_etcd_voter: machine.running && self.votes(n),
                // Start timeouts are not modelled.
                trying_for: Duration::ZERO,
                gave_up_at: None,
                store_read_since: None,
            },
            ca_checks: checks,
            members: asked
                .map_or_else(|| Known::unknown("members", "no answer"), |c| Known::Yes(self.list(c))),
            members_are_fresh: true,
            api: BTreeMap::new(),
            k3s: self.k3s_seen(n),
            heal: Arc::new(muster_core::decide::heal::HealSeen {
                nodes: Known::Yes(Vec::new()),
                ..muster_core::decide::heal::HealSeen::default()
            }),
            restart: Default::default(),
            restore: Default::default(),
            adoption: Default::default(),
            pause: None,
            now_unix: 0,
            discovery: DiscoverySeen::default(),
            features: Default::default(),
            condition: Default::default(),
        }
    }

    /// The liar's claim for a machine. A machine that has met no peer accepts the first claim that it sees,
    /// so it gets no lie.
    fn lie(&self, n: usize, which: usize) -> Option<Claim> {
        let told = &self.machines[n];
        let certificate = match which.checked_sub(1)? {
            of if of < self.machines.len() => self.machines[of].record.proposal.as_ref()?.certificate.clone(),
            _ => None,
        };
        let over = (which > self.machines.len()).then(|| Annulment {
            era: 1,
            cluster_id: None,
            by: id(LIAR),
            reason: "a lie".to_owned(),
            restore: None,
        });
        if told.record.register == Register::default() || (certificate.is_none() && over.is_none()) {
            return None;
        }
        Some(Claim {
            owner: id(LIAR),
            name: "liar".to_owned(),
            address: address(LIAR),
            era: if over.is_some() { 2 } else { 1 },
            register: None,
            proposal: None,
            annulment: over,
            role: if certificate.is_some() { Role::Server } else { Role::Undecided },
            certificate,
            ..Claim::clone(told.said.as_ref()?)
        })
    }

    fn list(&self, cluster: u8) -> Vec<MemberSeen> {
        let members = self.clusters[usize::from(cluster)].members;
        let of = |n: usize| MemberSeen {
            node: format!("node{}", n + 1),
            learner: false,
            address: Some(address(n)),
            datastore: Datastore::Etcd,
        };
        (0..self.machines.len()).filter(|n| members & (1 << n) != 0).map(of).collect()
    }

    fn k3s_seen(&self, n: usize) -> K3sSeen {
        let machine = &self.machines[n];
        let there = |yes: bool| if yes { Known::Yes(()) } else { Known::Absent };
        let votes = self.votes(n);
        let fact = || if machine.running { Known::Yes(votes) } else { Known::Absent };
        let unit = match (machine.running, votes) {
            (true, true) => UnitSeen::Active,
            (true, false) => UnitSeen::Starting,
            (false, _) => UnitSeen::Inactive,
        };
        K3sSeen {
            binary: Binary::Ready,
            not_ready: None,
            missing_mount: None,
            stopped_by_hand: false,
            data_replaced: false,
            damage: Default::default(),
            learner: None,
            server_unit: Known::Yes(unit),
            agent_unit: Known::Yes(UnitSeen::Inactive),
            server_data: there(machine.data.is_some()),
            agent_data: Known::Absent,
            disk_ca: machine.data.map_or(Known::Absent, |c| Known::Yes(ca(c))),
            served_ca: machine.data.filter(|_| machine.running).map_or(Known::Absent, |c| Known::Yes(ca(c))),
            voter: fact(),
            members: match machine.data {
                Some(cluster) if votes => Known::Yes(self.list(cluster)),
                _ => Known::Absent,
            },
            api: fact(),
            ready: fact(),
            configuration: there(machine.config.is_some()),
            configured_server: match &machine.config {
                Some(K3sWanted::InCluster { server: Some(server), .. }) => Known::Yes(*server),
                _ => Known::Absent,
            },
            faults: Vec::new(),
        }
    }

    /// A machine's decision and the resulting claim; `None` if it exceeds the model's limits.
    pub fn decided(&self, model: &Whole, n: usize, view: u8) -> Option<(Plan, Record, Claim)> {
        self.decided_on(model, n, view, &self.seen(n, view))
    }

    /// Like `decided`, for a given observation.
    pub fn decided_on(
        &self,
        model: &Whole,
        n: usize,
        view: u8,
        seen: &Observed,
    ) -> Option<(Plan, Record, Claim)> {
        let plan = decide(seen, &settings().0);
        let mut record = plan.commit.as_deref().cloned().unwrap_or_else(|| self.machines[n].record.clone());
        record.peers.clear();
        // Only the liar can be a new identity, and it matters whether the ledger lists it.
        if !model.liar {
            record.heard.clone_from(&bare(self.machines.len()).heard);
        }
        if model.keeps && record.era > self.machines[n].record.era {
            record.data = muster_core::ledger::Data::None;
        }
        if model.credulous && record.certificate.is_none() {
            record.certificate = self.lie(n, usize::from(view >> LIES)).and_then(|claim| claim.certificate);
        }
        let nominates = record.ballot_counter > self.machines[n].record.ballot_counter;
        if record.ballot_counter > MOST_BALLOTS || (nominates && n >= model.candidates) {
            return None;
        }
        let mut claim = build_claim(seen, &settings().0, &plan, &record, Default::default());
        claim.phase = Phase::Seeking;
        if claim.why != "name-held" {
            claim.why = "".into();
        }
        Some((plan, record, claim))
    }

    /// The gate's verdict, by the shipped rule.
    pub fn may_start(&self, model: &Whole, n: usize) -> bool {
        let machine = &self.machines[n];
        let there = |yes: bool| if yes { Known::Yes(()) } else { Known::Absent };
        let Some(config) = &machine.config else { return false };
        let data_dir = std::path::Path::new("/nowhere");
        let form = match config {
            K3sWanted::Provisional => TokenForm::Short,
            K3sWanted::InCluster { role, ca, .. } => {
                let user = if *role == Role::Agent { "node" } else { "server" };
                TokenForm::Full { ca: ca.clone(), user: user.to_owned() }
            }
        };
        let facts = GateFacts {
            missing_mount: None,
            database_is_right: false,
            ledger: Known::Yes(GateLedger::of(&machine.record)),
            config: Known::Yes(ConfigFile {
                cluster_init: *config == K3sWanted::Provisional,
                server: match config {
                    K3sWanted::InCluster { server: Some(server), .. } => Some(server.to_string()),
                    _ => None,
                },
                data_dir: Some(data_dir.to_owned()),
                ..ConfigFile::default()
            }),
            token: Known::Yes(TokenFile { form, password_hash12: String::new() }),
            disk: DiskFacts {
                wal: there(machine.data.is_some()),
                sqlite: Known::Absent,
                tombstone: Known::Absent,
                ca: machine.data.map_or(Known::Absent, |c| Known::Yes(ca(c))),
                etcd_name: Known::Absent,
                kubelet_certificate: Known::Absent,
            },
            foreign: Known::Yes(Vec::new()),
        };
        model.armed || may_start(K3sRole::Server, &facts, data_dir).is_ok()
    }

    /// Starts k3s with the data on disk, if the gate allows it.
    pub fn start(&mut self, model: &Whole, n: usize) {
        if !self.may_start(model, n) {
            return;
        }
        let machine = &self.machines[n];
        let joined = match (machine.data, &machine.config) {
            (Some(_), _) => machine.data,
            (None, Some(K3sWanted::Provisional)) if self.clusters.len() < MOST_CLUSTERS => {
                if machine.record.certificate.is_some() {
                    self.flaw = Some("founds with a certificate in its ledger");
                }
                self.clusters.push(Cluster { members: 0 });
                Some(self.clusters.len() as u8 - 1)
            }
            (None, Some(K3sWanted::InCluster { server: None, role: Role::Server, .. })) => {
                self.flaw = Some("starts a lone cluster");
                None
            }
            (None, Some(K3sWanted::InCluster { server: Some(server), ca: pinned, .. })) => {
                let through = (0..self.machines.len()).find(|m| address(*m) == *server && self.votes(*m));
                let cluster = through.and_then(|m| self.machines[m].data).filter(|c| ca(*c) == *pinned);
                let free = |c: &u8| self.clusters[usize::from(*c)].members & (1 << n) == 0;
                cluster.filter(free)
            }
            (None, _) => None,
        };
        if let Some(cluster) = joined {
            if machine_is_new(&self.machines[n]) {
                self.clusters[usize::from(cluster)].members |= 1 << n;
            }
            self.machines[n].data = Some(cluster);
            self.machines[n].running = true;
        }
    }

    /// Deletes a member's Node, because its machine has an empty disk and asks for its name.
    pub fn remove(&mut self, by: usize, name: &str) {
        let Some(cluster) = self.machines[by].data.filter(|_| self.votes(by)) else { return };
        for n in 0..self.machines.len() {
            if format!("node{}", n + 1) == name && self.machines[n].data != Some(cluster) {
                self.clusters[usize::from(cluster)].members &= !(1 << n);
            }
        }
    }
}

fn machine_is_new(machine: &Machine) -> bool {
    machine.data.is_none()
}
