//! A feature's step, and what the runner (the part of the control loop that executes steps) must know about it.

use std::any::Any;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::decide::admission::Operation;
use crate::footprint::Write;
use crate::gossip::Role;
use crate::ledger::Branch;
use crate::types::Rule;

/// A change that a feature makes. It may be repeated without harm, and holds no secret.
pub trait Step: Debug + Clone + PartialEq + Send + Sync + 'static {
    /// Says how this step is admitted, guarded, logged and retried.
    fn declare(&self) -> Declaration;

    /// Whether two steps count as one job: they never run at the same time, and share their backoff.
    fn is_same_work(&self, other: &Self) -> bool {
        self == other
    }
}

/// How the runner treats a step. It has no default, so a step does not compile until every field is decided.
#[derive(Debug, Clone)]
pub struct Declaration {
    /// The operation as which it must be admitted. `None` if it interrupts nothing, or continues a change that is
    /// already recorded on disk.
    pub admission: Option<Operation>,
    pub guard: Guard,
    /// Its line in the decision log. `None` if the step is routine, and can be undone.
    pub log: Option<LogEntry>,
    /// The rule under which its failure is reported.
    pub failure: Rule,
    pub retry: Retry,
    /// Its writes to the Kubernetes API. Without any, its driver gets no client that can write.
    pub writes: &'static [Write],
}

/// The precondition that is checked again just before a step. All except `None` also require `Managed`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Guard {
    /// It runs even if the ledger cannot be written, or k3s belongs to another tool.
    None,
    /// Muster runs this machine's k3s.
    Managed,
    Member,
    /// This machine is still a member of this branch: the same cluster, with no recovery since.
    MemberOf(Branch),
    Server,
    ServerWithQuorum,
    OnlyVoter,
    /// This server holds the Lease that lets it repair the cluster.
    Healer,
    ServerDown,
    /// k3s would start again, and the cluster can do without this machine meanwhile.
    MayGoDown(Role),
}

/// When a step is tried again after a failure, if it is still planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// On the next tick. A background job backs off instead: its end causes a tick, so it would retry without a pause.
    NextTick,
    /// After a pause that doubles with each failure, up to a minute.
    BackOff,
    After(Duration),
    /// Like `After`, but a success has the pause, too, because its effect takes time to show.
    AtMostEvery(Duration),
}

/// A line in the decision log. It is written before the step, and again with the outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub subject: String,
    pub name: &'static str,
    pub detail: String,
    pub event: Option<Event>,
}

/// A Kubernetes Event for a finished step: on the subject's Node if that is a machine, or else on this machine's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub reason: &'static str,
    pub message: String,
}

impl LogEntry {
    pub fn new(subject: impl Into<String>, name: &'static str, detail: impl Into<String>) -> Self {
        Self { subject: subject.into(), name, detail: detail.into(), event: None }
    }

    pub fn with_event(self, reason: &'static str, message: impl Into<String>) -> Self {
        Self { event: Some(Event { reason, message: message.into() }), ..self }
    }
}

/// The dyn-compatible form of [`Step`].
trait AnyStep: Any + Debug + Send + Sync {
    fn declare(&self) -> Declaration;
    fn equals(&self, other: &dyn Any) -> bool;
    fn is_same_work(&self, other: &dyn Any) -> bool;
}

impl<S: Step> AnyStep for S {
    fn declare(&self) -> Declaration {
        Step::declare(self)
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }

    fn is_same_work(&self, other: &dyn Any) -> bool {
        other.downcast_ref().is_some_and(|other| Step::is_same_work(self, other))
    }
}

/// A step of any feature, in a plan.
#[derive(Clone)]
pub struct FeatureStep {
    pub feature: &'static str,
    /// Whether it runs only if the core's earlier acts in the plan have succeeded, as in a rolling restart, a join or
    /// a leave. For example, a machine must not reboot if k3s's configuration could not be written.
    pub needs_core: bool,
    step: Arc<dyn AnyStep>,
}

impl FeatureStep {
    pub fn new(feature: &'static str, step: impl Step) -> Self {
        Self { feature, needs_core: false, step: Arc::new(step) }
    }

    pub(super) fn after_core(self) -> Self {
        Self { needs_core: true, ..self }
    }

    pub fn declare(&self) -> Declaration {
        self.step.declare()
    }

    pub fn is_same_work(&self, other: &Self) -> bool {
        self.step.is_same_work(&*other.step)
    }

    /// `None` if it belongs to another feature.
    pub fn get<S: Step>(&self) -> Option<&S> {
        (&*self.step as &dyn Any).downcast_ref()
    }
}

impl PartialEq for FeatureStep {
    fn eq(&self, other: &Self) -> bool {
        self.step.equals(&*other.step)
    }
}

impl Eq for FeatureStep {}

impl Debug for FeatureStep {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {:?}", self.feature, self.step)
    }
}

impl Serialize for FeatureStep {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(self.feature, format!("{:?}", self.step))])
    }
}

/// The step of a feature that has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoStep {}

impl Step for NoStep {
    fn declare(&self) -> Declaration {
        match *self {}
    }
}
