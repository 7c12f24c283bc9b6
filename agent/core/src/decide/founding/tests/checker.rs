//! Invariants checked after every event, against the complete history instead of one node's view.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use crate::founding::testing::id;
use crate::founding::{Accepted, Ballot, Certificate};

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Violation {
    /// Two different certificates each have `founders` votes under one ballot.
    TwoChosen,
    /// Two nodes hold different certificates.
    TwoStored,
    /// A node stored a certificate that is not chosen.
    StoredUnchosen,
    /// A node promised or accepted a ballot below an earlier promise.
    BelowPromise,
    /// One ballot carried two certificates.
    BallotTwice,
    /// No cluster was created although faults stopped and nothing blocks it.
    Stalled(String),
}

impl Violation {
    /// Whether this is an actual split brain, not just a mistake that may lead to one.
    pub(super) fn is_split(&self) -> bool {
        matches!(self, Violation::TwoChosen | Violation::TwoStored)
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Stalled(rules) => write!(f, "stalled: {rules}"),
            other => write!(f, "{other:?}"),
        }
    }
}

/// Records every promise and acceptance ever made, including those that were later lost from disk.
pub(super) struct Checker {
    founders: usize,
    votes: BTreeMap<Accepted, BTreeSet<usize>>,
    promises: BTreeMap<usize, Ballot>,
    proposals: BTreeMap<Ballot, Certificate>,
    chosen: BTreeSet<Arc<Certificate>>,
    held: BTreeSet<Certificate>,
    pub(super) violations: Vec<Violation>,
}

impl Checker {
    pub(super) fn new(founders: usize) -> Self {
        Self {
            founders,
            votes: BTreeMap::new(),
            promises: BTreeMap::new(),
            proposals: BTreeMap::new(),
            chosen: BTreeSet::new(),
            held: BTreeSet::new(),
            violations: Vec::new(),
        }
    }

    pub(super) fn chosen(&self) -> Option<&Certificate> {
        self.chosen.first().map(AsRef::as_ref)
    }

    /// Whether any machine other than the founder ever voted for this certificate.
    pub(super) fn others_voted(&self, certificate: &Certificate) -> bool {
        self.votes.iter().any(|(vote, voters)| {
            *vote.certificate == *certificate
                && voters.iter().any(|n| u8::try_from(*n).is_ok_and(|n| id(n) != certificate.founder))
        })
    }

    fn broken(&mut self, violation: Violation) {
        if !self.violations.contains(&violation) {
            self.violations.push(violation);
        }
    }

    pub(super) fn promised(&mut self, identity: usize, ballot: &Ballot) {
        match self.promises.get(&identity) {
            Some(higher) if higher >= ballot => self.broken(Violation::BelowPromise),
            _ => {
                self.promises.insert(identity, ballot.clone());
            }
        }
    }

    pub(super) fn proposed(&mut self, ballot: &Ballot, certificate: &Certificate) {
        if self.proposals.insert(ballot.clone(), certificate.clone()).is_some_and(|old| old != *certificate) {
            self.broken(Violation::BallotTwice);
        }
    }

    pub(super) fn accepted(&mut self, identity: usize, accepted: &Accepted) {
        if self.promises.get(&identity).is_none_or(|promised| *promised > accepted.ballot) {
            self.broken(Violation::BelowPromise);
        }
        let voters = self.votes.entry(accepted.clone()).or_default();
        voters.insert(identity);
        if voters.len() >= self.founders {
            self.chosen.insert(accepted.certificate.clone());
        }
        if self.chosen.len() > 1 {
            self.broken(Violation::TwoChosen);
        }
    }

    pub(super) fn stored(&mut self, certificate: &Certificate) {
        if !self.chosen.contains(certificate) {
            self.broken(Violation::StoredUnchosen);
        }
        self.held.insert(certificate.clone());
        if self.held.len() > 1 {
            self.broken(Violation::TwoStored);
        }
    }
}
