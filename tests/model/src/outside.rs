//! Models founding on an external database: whole agents run the shipped decision code, and k3s takes the
//! database's lock. There is one database, and a cluster in it cannot be moved aside. A k3s may pause between
//! any two of its steps, and resume unexpectedly.

use std::sync::Arc;
use std::time::Instant;

use muster_core::database::{DatabaseSeen, Founder, Keys};
use muster_core::decide::{Act, Observed, UnitSeen, complete_by_database};
use muster_core::ledger::Data;
use muster_core::types::Known;
use stateright::{Model, Property};

use crate::models::{OVER, Result, is_over};
use crate::whole::{self, Cluster, Machine, WHOLE_BASE, ca, id};

/// A model of founding in a database.
#[derive(Debug, Clone)]
pub struct Outside {
    pub name: &'static str,
    /// Its purpose, in one line.
    pub what: &'static str,
    /// Whether any one machine loses power once, at any moment. It may or may not come back.
    pub away: bool,
    /// Whether a machine starts k3s without checking the database for the founder.
    pub unasked: bool,
    pub expected: Result,
    /// The deadline of the search.
    pub until: Option<Instant>,
}

/// Every model of founding in a database.
pub const OUTSIDE: &[Outside] = &[
    Outside {
        name: "database-founded",
        what: "a database outside: two machines found in it, any k3s stands still at any moment",
        away: false,
        unasked: false,
        expected: Result::Holds,
        until: None,
    },
    Outside {
        name: "database-power-cut",
        what: "the same, and one machine loses power at any moment",
        away: true,
        unasked: false,
        expected: Result::Holds,
        until: None,
    },
    Outside {
        name: "control-database-unasked",
        what: "nobody asks the database who founds in it, as k3s's own lock were enough",
        away: false,
        unasked: true,
        expected: Result::Violated,
        until: None,
    },
];

const MACHINES: usize = 2;

/// The progress of a k3s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stage {
    /// It does not run.
    Down,
    /// It has started, and looks for the cluster's keys.
    Looks,
    /// Another k3s has the lock. After a while this one takes it.
    Waits,
    /// It has the lock, and creates its own keys.
    Locked,
    /// It serves.
    Serves,
}

/// The content of the database row in which k3s keeps the cluster's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Row {
    None,
    /// The lock, empty.
    Lock,
    /// The keys that this machine made.
    Saved(u8),
}

/// The complete state of the model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// The machines; a cluster's number is that of the machine that made its keys.
    pub group: whole::State,
    /// The stage of k3s on each machine.
    pub k3s: [Stage; MACHINES],
    /// k3s's row.
    pub row: Row,
    /// Muster's row.
    pub founder: Option<usize>,
}

/// A transition of the model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A tick of an agent that does or does not see the other one.
    Turn(usize, bool),
    /// Like `Turn`, with a crash after the write.
    Cut(usize, bool),
    /// k3s advances by one step.
    Step(usize),
    /// Power is lost.
    Off(usize),
    /// Power is back.
    On(usize),
}

impl State {
    fn database(&self, model: &Outside, n: usize) -> DatabaseSeen {
        let (keys, cluster) = match self.row {
            Row::None => (Keys::None, None),
            Row::Lock => (Keys::Begun, None),
            Row::Saved(by) => (Keys::Saved, Some(format!("uid-{by}"))),
        };
        let nominated = self.group.machines[n].record.proposal.is_some();
        let founder = if model.unasked { nominated.then_some(n) } else { self.founder };
        let founder =
            founder.map(|n| Founder { node: id(n).as_str().to_owned(), name: format!("node{}", n + 1) });
        DatabaseSeen {
            keys,
            cluster,
            founder,
            backed_up_unix: None,
            faults: Vec::new(),
            release: String::new(),
            revision: 0,
            raised_revision: 0,
            encrypts_secrets: None,
            was_restored: false,
        }
    }

    /// Updates the machines' state from k3s's stages.
    fn reflect(&mut self) {
        for (number, cluster) in self.group.clusters.iter_mut().enumerate() {
            let serves = |n: &usize| {
                self.k3s[*n] == Stage::Serves && self.group.machines[*n].data == Some(number as u8)
            };
            cluster.members = (0..MACHINES).filter(serves).map(|n| 1 << n).sum();
        }
        for (machine, stage) in self.group.machines.iter_mut().zip(self.k3s) {
            machine.running = stage != Stage::Down;
        }
    }

    fn seen(&self, model: &Outside, n: usize, hears: bool) -> Observed {
        let view = if hears { 1 << (1 - n) } else { 0 };
        let mut seen = self.group.seen(n, view);
        let database = self.database(model, n);
        seen.database = Known::Yes(database);
        complete_by_database(&mut seen);
        if matches!(self.k3s[n], Stage::Looks | Stage::Waits | Stage::Locked) {
            seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
            seen.k3s.served_ca = Known::Absent;
        }
        seen
    }

    /// Advances k3s by one step towards the cluster's keys.
    fn step(&mut self, n: usize) {
        self.k3s[n] = match (self.k3s[n], self.row) {
            (Stage::Looks, Row::None) => {
                self.row = Row::Lock;
                Stage::Locked
            }
            (Stage::Looks, Row::Lock) => Stage::Waits,
            // It has waited for a long time, so it deletes the lock and takes it.
            (Stage::Waits, Row::Lock | Row::None) => {
                self.row = Row::Lock;
                Stage::Locked
            }
            (Stage::Looks | Stage::Waits, Row::Saved(by)) => {
                self.group.machines[n].data = Some(by);
                Stage::Serves
            }
            (Stage::Locked, Row::Lock | Row::None) => {
                self.row = Row::Saved(n as u8);
                self.group.machines[n].data = Some(n as u8);
                Stage::Serves
            }
            // Another k3s has saved other keys. This one warns, and continues with its own.
            (Stage::Locked, Row::Saved(_)) => {
                self.group.machines[n].data = Some(n as u8);
                Stage::Serves
            }
            (stage @ (Stage::Down | Stage::Serves), _) => stage,
        };
        self.reflect();
    }
}

impl Outside {
    fn turn(&self, last: &State, n: usize, hears: bool, cut: bool) -> Option<State> {
        let seen = last.seen(self, n, hears);
        let group = whole::Whole { machines: MACHINES, candidates: MACHINES, ..WHOLE_BASE };
        let (plan, record, claim) = last.group.decided_on(&group, n, 0, &seen)?;
        let mut state = last.clone();
        state.group.machines[n].record = record;
        if cut {
            return (plan.commit.is_some() && state != *last).then_some(state);
        }
        state.group.machines[n].said = Some(Arc::new(claim));
        for act in plan.acts {
            match act {
                Act::Configure { wanted } => state.group.machines[n].config = Some(wanted),
                Act::Start { .. } if state.k3s[n] == Stage::Down => state.k3s[n] = Stage::Looks,
                Act::Stop { .. } | Act::Retire { .. } | Act::Halt => state.k3s[n] = Stage::Down,
                Act::Discard { .. } => {
                    state.k3s[n] = Stage::Down;
                    state.group.machines[n].config = None;
                    state.group.machines[n].data = None;
                }
                Act::HoldDatabase { instead: None } => state.founder = state.founder.or(Some(n)),
                Act::FreeDatabase if state.founder == Some(n) => state.founder = None,
                _ => {}
            }
        }
        state.reflect();
        (state != *last).then_some(state)
    }
}

/// The keys of every k3s that serves.
fn serving(s: &State) -> impl Iterator<Item = Option<u8>> {
    (0..MACHINES).filter(|n| s.k3s[*n] == Stage::Serves).map(|n| s.group.machines[n].data)
}

impl Model for Outside {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let group = whole::State {
            machines: vec![Machine::bare(MACHINES); MACHINES],
            clusters: vec![Cluster { members: 0 }; MACHINES],
            stored: Vec::new(),
            used: [false; 3],
            flaw: None,
        };
        vec![State { group, k3s: [Stage::Down; MACHINES], row: Row::None, founder: None }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (n, machine) in state.group.machines.iter().enumerate() {
            if !machine.up {
                actions.push(Action::On(n));
                continue;
            }
            for hears in [false, true] {
                actions.extend([Action::Turn(n, hears), Action::Cut(n, hears)]);
            }
            actions.push(Action::Step(n));
            if self.away && !state.group.used[1] {
                actions.push(Action::Off(n));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Turn(n, hears) => return self.turn(last, n, hears, false),
            Action::Cut(n, hears) => return self.turn(last, n, hears, true),
            Action::Step(n) => state.step(n),
            Action::Off(n) => {
                state.group.used[1] = true;
                state.group.machines[n].up = false;
                state.k3s[n] = Stage::Down;
                state.reflect();
            }
            Action::On(n) => state.group.machines[n].up = true,
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("whoever serves has the keys that the database has", |_, s: &State| {
                let saved = match s.row {
                    Row::Saved(by) => Some(by),
                    Row::None | Row::Lock => None,
                };
                serving(s).all(|keys| keys == saved)
            }),
            Property::always("the certificate is of the cluster in the database", |_, s: &State| {
                let certificates = s.group.machines.iter().filter_map(|m| m.record.certificate.as_ref());
                let saved =
                    |of: &muster_core::types::CaHash| matches!(s.row, Row::Saved(by) if ca(by) == *of);
                certificates.into_iter().all(|certificate| saved(&certificate.ca_hash))
            }),
            Property::sometimes(OVER, |m: &Outside, _| is_over(m.until)),
            Property::sometimes("both serve", |_, s: &State| {
                let member = |m: &Machine| matches!(m.record.data, Data::Member { .. });
                s.k3s == [Stage::Serves; MACHINES] && s.group.machines.iter().all(member)
            }),
        ]
    }
}
