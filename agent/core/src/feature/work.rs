//! What a feature adds to the plan of a tick: steps, reasons for the status, and changes to the ledger.

use crate::gossip::Role;
use crate::ledger::Record;
use crate::types::{Phase, Rule, Upgrade, Why};

/// What the core has decided in this tick, before the features add their work.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    pub phase: Phase,
    pub role: Role,
    /// Whether this machine is a server of the cluster once the ledger is written.
    pub remains_server: bool,
    /// Whether this server looks after other machines now. A server that is shutting down still does.
    pub manages_cluster: bool,
    /// If this tick discards this machine's k3s data, the rule that decided so.
    pub discarded_by: Option<Rule>,
    pub reasons: &'a [Why],
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Work<S> {
    pub steps: Vec<S>,
    pub why: Vec<Why>,
    pub ledger_change: Option<Saved>,
    /// Whether the next tick must come within a second.
    pub is_urgent: bool,
}

impl<S> Default for Work<S> {
    fn default() -> Self {
        Self::of([])
    }
}

impl<S> Work<S> {
    pub fn of(steps: impl IntoIterator<Item = S>) -> Self {
        Self { steps: steps.into_iter().collect(), why: Vec::new(), ledger_change: None, is_urgent: false }
    }

    pub fn with_reasons(mut self, why: impl IntoIterator<Item = Why>) -> Self {
        self.why.extend(why);
        self
    }
}

/// The parts of the ledger that a feature may write. None of them is about membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Saved {
    Upgrade(Upgrade),
    /// The PVCs whose volumes are on this machine's disk.
    LocalClaims {
        claims: Vec<String>,
        are_unknown: bool,
    },
}

impl Saved {
    pub(crate) fn write_to(self, record: &mut Record) {
        match self {
            Self::Upgrade(upgrade) => record.upgrade = Some(upgrade),
            Self::LocalClaims { claims, are_unknown } => {
                record.local_claims = claims;
                record.are_claims_unknown = are_unknown;
            }
        }
    }
}
