//! A receipt says whether an order is waiting, running, done or refused. It is derived on every tick, never stored.

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Hazard, Why, brief, or_default};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OrderKind {
    Join,
    Leave,
    Reboot,
    /// A remedy for one machine, as after `muster recover --destroyed`.
    Heal,
    UpgradeK3s,
    UpgradeMuster,
    Revision,
    Pause,
    RotateKey,
    RotateToken,
    RotatePasswords,
    TakeOver,
    Recover,
    /// `muster fold`, which merges a split cluster into the part that stays.
    Fold,
    /// Abandons the cluster, so that the machines start over.
    Annul,
    /// `muster founding open`.
    Open,
    /// A simulated failure, such as that of `muster drill server`.
    Drill,
    Retry,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

/// Identifies an order by a key that is derived from its content. The files and annotations that hold orders have no
/// field for an ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OrderId {
    pub kind: OrderKind,
    pub key: String,
}

impl OrderId {
    pub fn new(kind: OrderKind, key: impl fmt::Display) -> Self {
        Self { kind, key: key.to_string() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Receipt {
    pub id: OrderId,
    #[serde(flatten)]
    pub state: State,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "state", content = "blocker")]
pub enum State {
    /// The request stays in force, and continues when the blocker is gone.
    Waiting(Blocker),
    Running,
    Done,
    /// The request will not be carried out.
    Refused(Blocker),
}

impl State {
    pub fn blocker(&self) -> Option<&Blocker> {
        match self {
            Self::Waiting(blocker) | Self::Refused(blocker) => Some(blocker),
            Self::Running | Self::Done => None,
        }
    }

    pub fn is_final(&self) -> bool {
        matches!(self, Self::Done | Self::Refused(_))
    }
}

impl Receipt {
    pub fn new(id: OrderId, state: State) -> Self {
        Self { id, state, steps: Vec::new() }
    }

    /// The receipt of an order that is done when all of its steps are.
    pub fn from_steps(id: OrderId, steps: Vec<Step>, blocker: Option<Blocker>) -> Self {
        let is_done = steps.iter().all(|step| step.stage == Stage::Done);
        let state = if is_done { State::Done } else { blocker.map_or(State::Running, State::Waiting) };
        Self { id, state, steps }
    }

    /// The receipt for this machine's claim, without steps and advice. A detail that may contain a running count of
    /// seconds is left out too, because every change of a claim is sent to all machines.
    pub fn for_claim(&self) -> Self {
        let mut state = self.state.clone();
        if let State::Waiting(blocker) | State::Refused(blocker) = &mut state {
            let has_stable_detail = blocker.needs_person || blocker.cause == Cause::Turn;
            blocker.detail = if has_stable_detail { brief(&blocker.detail) } else { String::new() };
            blocker.next.clear();
        }
        Self::new(self.id.clone(), state)
    }
}

/// The kind of obstacle that an operation has met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// The change is not safe now. `hazard` names the state that forbids it, such as `paused` or `budget`.
    Hazard,
    /// A machine has not received the request.
    Undelivered,
    /// A machine is unreachable.
    Silent,
    /// A machine waits for its turn, or cannot ask for it yet.
    Turn,
    /// A machine must do something else first. `rule` says what.
    Machine,
    /// A machine waits for an operator. `rule` says why.
    Parked,
    /// The request was withdrawn or replaced, or has expired.
    Cancelled,
    Failed,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

/// Why an operation waits or was refused. The wording of `detail` and `next` may change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Blocker {
    pub cause: Cause,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub hazard: Option<Hazard>,
    /// The machine on which to look for the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Whether the obstacle is unlikely to go away without an operator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_person: bool,
    /// The rule under which `muster why` reports it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rule: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// Advice on what to do next.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub next: String,
}

impl Blocker {
    pub fn new(cause: Cause, detail: impl Into<String>) -> Self {
        Self {
            cause,
            hazard: None,
            machine: None,
            needs_person: false,
            rule: String::new(),
            detail: detail.into(),
            next: String::new(),
        }
    }

    pub fn from_reason(cause: Cause, why: &Why) -> Self {
        Self { rule: why.rule.to_string(), next: why.next.to_string(), ..Self::new(cause, &*why.detail) }
    }

    pub fn from_hazard(hazard: Hazard, why: &Why) -> Self {
        Self { hazard: Some(hazard), ..Self::from_reason(Cause::Hazard, why) }
    }

    pub fn on_machine(self, machine: &str) -> Self {
        Self { machine: Some(machine.to_owned()), ..self }
    }

    pub fn needing_person(self) -> Self {
        Self { needs_person: true, ..self }
    }

    pub fn with_advice(self, next: impl Into<String>) -> Self {
        Self { next: next.into(), ..self }
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detail = match self.hazard {
            Some(hazard) if self.detail.is_empty() => hazard.describe(),
            _ => &self.detail,
        };

        if !self.rule.is_empty() {
            if let Some(machine) = &self.machine {
                write!(out, "{machine} reports ")?;
            }
            write!(out, "{}{}", self.rule, if detail.is_empty() { "" } else { ": " })?;
        }
        out.write_str(detail)?;
        if !self.next.is_empty() {
            write!(out, ". Next: {}", self.next)?;
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    Pending,
    Running,
    Done,
}

/// A part of the work, or one machine's share of it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Step {
    pub stage: Stage,
    pub name: String,
    pub note: String,
}

impl Step {
    pub fn new(done: bool, name: &str, note: impl Into<String>) -> Self {
        let stage = if done { Stage::Done } else { Stage::Running };
        Self { stage, name: name.to_owned(), note: note.into() }
    }

    /// Builds consecutive steps. The one at `current` is running, and has the note.
    pub fn sequence(names: &[&str], current: usize, note: &str) -> Vec<Self> {
        let mut steps = Vec::new();
        for (index, &name) in names.iter().enumerate() {
            let (stage, note) = match index.cmp(&current) {
                Ordering::Less => (Stage::Done, String::new()),
                Ordering::Equal => (Stage::Running, note.to_owned()),
                Ordering::Greater => (Stage::Pending, String::new()),
            };
            steps.push(Self { stage, name: name.to_owned(), note });
        }
        steps
    }
}
