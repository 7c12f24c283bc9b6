//! Models the loss of servers in a cloud: the members change, any machines are terminated, and whole agents decide
//! whether to recover or restore, each with any view of the others.
//!
//! Time protects nothing here. The heartbeat always looks old, and no server shows that it votes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use ahash::{AHashMap, RandomState};
use muster_core::backup::{BackupInfo, DataVersion, Heartbeat, Roster, StoreContents};
use muster_core::config::{Settings, testing};
use muster_core::control_loop::{OwnFacts, build_claim};
use muster_core::decide::{Observed, decide};
use muster_core::founding::testing::certificate;
use muster_core::gossip::{Peer, Role};
use muster_core::ledger::{Data, Record, RecoveryStep, RememberedPeer};
use muster_core::types::{Instance, InstanceStatus, Known, LogEnd};
use stateright::{Model, Property};

use crate::models::{OVER, Result, is_over};
use crate::whole::{self, Machine, address, id};

/// Three servers, and a machine that may join them or restore the cluster.
const MACHINES: usize = 4;
const MAX_MEMBER_CHANGES: u8 = 4;

static SETTINGS: LazyLock<Settings> = LazyLock::new(|| {
    let mut settings = testing::settings(&[]);
    settings.backups.store = Some(testing::restoring_store());
    settings
});

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    StaleRoster,
    SilenceIsProof,
    SilenceEndsFence,
}

#[derive(Debug, Clone)]
pub struct Loss {
    pub name: &'static str,
    pub what: &'static str,
    pub expected: Result,
    pub until: Option<Instant>,
    defect: Option<Defect>,
}

const fn control(name: &'static str, what: &'static str, defect: Defect) -> Loss {
    Loss { name, what, expected: Result::Violated, until: None, defect: Some(defect) }
}

pub const LOSSES: &[Loss] = &[
    Loss {
        name: "loss-proven",
        what: "members change and are terminated; the others recover or restore on the cloud's proof",
        expected: Result::Holds,
        until: None,
        defect: None,
    },
    control("control-stale-roster", "the store never learns of a new server", Defect::StaleRoster),
    control("control-silence-is-proof", "a silent server counts as terminated", Defect::SilenceIsProof),
    control(
        "control-silence-ends-fence",
        "a survivor does not wait for a server that falls silent",
        Defect::SilenceEndsFence,
    ),
];

type Machines = BTreeSet<usize>;

/// A record that is hashed only once.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Ledger {
    digest: u64,
    /// The digest of the part that other machines see.
    published: u64,
    record: Arc<Record>,
}

impl Ledger {
    fn new(record: Record) -> Self {
        let published = digest((&record.data, &record.recovery, &record.annulment));
        Self { digest: digest(&record), published, record: Arc::new(record) }
    }
}

impl Hash for Ledger {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.digest.hash(hasher);
    }
}

impl Deref for Ledger {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}

fn digest(value: impl Hash) -> u64 {
    RandomState::with_seeds(1, 2, 3, 4).hash_one(value)
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// Each machine's ledger; none once it is terminated.
    ledgers: Vec<Option<Ledger>>,
    /// The true voters of the first cluster.
    voters: Machines,
    roster: Machines,
    member_changes: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Join(usize),
    /// The machine does not learn that it was removed.
    Remove(usize),
    SaveVoters(usize),
    WriteRoster,
    Terminate(usize),
    /// A tick of a machine that hears these others, one bit each.
    Turn(usize, u8),
}

fn name(n: usize) -> String {
    format!("node{}", n + 1)
}

fn instance(n: usize) -> Instance {
    Instance::new("cloud", &name(n))
}

fn newcomer() -> Record {
    Record { certificate: Some(certificate(9)), ..Record::new(&SETTINGS.cluster) }
}

fn server_among(voters: &Machines) -> Option<Ledger> {
    let remembered =
        |n: usize| RememberedPeer { name: name(n), address: (address(n), 7846).into(), voter: true };
    Some(Ledger::new(Record {
        data: Data::member(Role::Server, &certificate(9)),
        served: true,
        voters: voters.iter().map(|n| (name(*n), address(*n))).collect(),
        peers: voters.iter().map(|n| (id(*n), remembered(*n))).collect(),
        ..newcomer()
    }))
}

fn is_reset(record: &Record) -> bool {
    matches!(record.data, Data::Recovering { step: RecoveryStep::Resetting, .. })
}

impl State {
    fn is_server(&self, n: usize) -> bool {
        self.ledgers[n].as_ref().is_some_and(|record| record.is_member_server())
    }

    fn has_quorum(&self) -> bool {
        2 * self.voters.iter().filter(|n| self.is_server(**n)).count() > self.voters.len()
    }

    fn count_recovered(&self) -> usize {
        self.ledgers.iter().flatten().filter(|record| is_reset(record)).count()
    }

    /// The store lets only one of several machines restore.
    fn is_restored(&self) -> bool {
        self.ledgers.iter().flatten().any(|record| record.restores.is_some())
    }

    /// The observation of a machine that hears nobody.
    fn observe_alone(&self, n: usize) -> Option<Observed> {
        let group = whole::State {
            machines: vec![Machine::bare(0); MACHINES],
            clusters: Vec::new(),
            stored: Vec::new(),
            used: [false; 3],
            flaw: None,
        };
        let mut seen = group.seen(n, 0);
        seen.record = self.ledgers[n].clone()?.record;

        let heal = Arc::make_mut(&mut seen.heal);
        heal.instances.own = Some(instance(n));
        if seen.record.is_member() {
            seen.k3s.server_data = Known::Yes(());
            heal.own.log = Some(LogEnd { term: 1, index: 1 });
        }
        Some(seen)
    }

    fn as_peer(&self, n: usize) -> Option<Peer> {
        let seen = self.observe_alone(n)?;
        let claim =
            build_claim(&seen, &SETTINGS, &decide(&seen, &SETTINGS), &seen.record, OwnFacts::default());
        let gossip_address = (claim.address, 7846).into();
        Some(Peer { claim: claim.into(), parameters: None, live: true, gossip_address, is_polling: false })
    }
}

impl Loss {
    fn observe(&self, state: &State, n: usize, view: u8) -> Option<Observed> {
        let mut seen = state.observe_alone(n)?;
        for other in (0..MACHINES).filter(|other| *other != n) {
            if view & (1 << other) != 0 {
                Arc::make_mut(&mut seen.peers).peers.insert(id(other), state.as_peer(other)?);
            } else if state.ledgers[other].is_none() || self.defect == Some(Defect::SilenceIsProof) {
                Arc::make_mut(&mut seen.heal)
                    .instances
                    .statuses
                    .insert(instance(other), InstanceStatus::Terminated);
            }
        }

        let age = Duration::from_secs(3_600);
        let roster = Roster {
            servers: state.roster.iter().map(|n| (instance(*n), name(*n))).collect(),
            ..Roster::of(&certificate(9))
        };
        let backup = BackupInfo {
            id: "backup".into(),
            cluster: roster.cluster.clone(),
            ca: certificate(9).ca_hash.clone(),
            version: DataVersion { era: 1, ..DataVersion::default() },
            taken_unix: 0,
            sequence: 0,
        };
        let heartbeat = Heartbeat { age, written_unix: 0, roster: Some(roster) };
        seen.permission.store = Known::Yes(StoreContents::new(vec![backup], Some(heartbeat), None).into());
        Some(seen)
    }

    /// Many states look the same to one machine, so each turn is computed once.
    fn recall_turn(&self, state: &State, n: usize, view: u8) -> Option<Ledger> {
        thread_local! {
            static KNOWN: RefCell<AHashMap<u64, Option<Ledger>>> = RefCell::default();
        }

        let visible: [Option<u64>; MACHINES] = std::array::from_fn(|other| {
            let published = state.ledgers[other].as_ref()?.published;
            Some(if view & (1 << other) != 0 { published } else { 0 })
        });
        let key = digest((self.name, n, &state.ledgers[n], &state.roster, visible));
        KNOWN.with_borrow_mut(|known| {
            known.entry(key).or_insert_with(|| self.take_turn(state, n, view)).clone()
        })
    }

    /// The ledger after a tick. The model ends where a machine would join or vote.
    fn take_turn(&self, state: &State, n: usize, view: u8) -> Option<Ledger> {
        let seen = self.observe(state, n, view)?;
        let mut next = *decide(&seen, &SETTINGS).commit?;
        next.peers.clone_from(&seen.record.peers);
        if self.defect == Some(Defect::SilenceEndsFence) {
            next.given_up = None;
        }
        (!matches!(next.data, Data::Joining { .. })).then(|| Ledger::new(next))
    }
}

impl Model for Loss {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let voters: Machines = (0..3).collect();
        let mut ledgers = vec![server_among(&voters); voters.len()];
        ledgers.resize(MACHINES, Some(Ledger::new(newcomer())));
        vec![State { ledgers, roster: voters.clone(), voters, member_changes: 0 }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_change = state.has_quorum() && state.member_changes < MAX_MEMBER_CHANGES;
        if may_change && state.voters.len() > 1 {
            actions.extend(state.voters.iter().copied().map(Action::Remove));
        }
        if state.has_quorum() && self.defect != Some(Defect::StaleRoster) {
            actions.push(Action::WriteRoster);
        }

        for (n, ledger) in state.ledgers.iter().enumerate() {
            let Some(record) = ledger else { continue };
            actions.push(Action::Terminate(n));
            if may_change && record.data == Data::None && record.era == 1 && record.recovery.is_none() {
                actions.push(Action::Join(n));
            }
            if state.has_quorum() && state.voters.contains(&n) && state.is_server(n) {
                actions.push(Action::SaveVoters(n));
            }
            if record.era == 1 && !is_reset(record) {
                let unheard = (0..MACHINES).filter(|other| *other == n || state.ledgers[*other].is_none());
                let unheard: u8 = unheard.map(|other| 1_u8 << other).sum();
                let views = (0..1_u8 << MACHINES).filter(|view| view & unheard == 0);
                actions.extend(views.map(|view| Action::Turn(n, view)));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Join(n) => {
                if self.defect != Some(Defect::StaleRoster) {
                    state.roster.insert(n);
                }
                state.voters.insert(n);
                state.ledgers[n] = server_among(&state.voters);
                state.member_changes += 1;
            }
            Action::Remove(n) => {
                state.voters.remove(&n);
                state.member_changes += 1;
            }
            Action::SaveVoters(n) => state.ledgers[n] = server_among(&state.voters),
            Action::WriteRoster => state.roster.clone_from(&last.voters),
            Action::Terminate(n) => state.ledgers[n] = None,
            Action::Turn(n, view) => state.ledgers[n] = Some(self.recall_turn(last, n, view)?),
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("at most one cluster can serve", |_, state| {
                usize::from(state.has_quorum()) + state.count_recovered() + usize::from(state.is_restored())
                    <= 1
            }),
            Property::<Self>::always("no backup is restored while a voter has its data", |_, state| {
                !state.is_restored() || !state.voters.iter().any(|n| state.is_server(*n))
            }),
            Property::<Self>::sometimes("a survivor recovers", |_, state| state.count_recovered() == 1),
            Property::<Self>::sometimes("the backup is restored", |_, state| state.is_restored()),
            Property::<Self>::sometimes(OVER, |model, _| is_over(model.until)),
        ]
    }
}
