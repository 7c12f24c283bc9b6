//! The cluster's own settings. All machines hold one [`Revisions`], and the copy with the highest [`Stamp`] wins.
//!
//! ```text
//! proposed --every live machine accepts it--> rolling --every live machine is well with it--> done
//!                                                 +--one machine is not, or a person says so--> undone
//! ```

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::types::CaHash;

/// How many changes the history keeps.
const MOST_CHANGES: usize = 100;

/// This list never grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    Proposed,
    Rolling,
    Done,
    Undone,
}

/// The order of the fields is the order of the copies: a change that has begun beats every rival proposal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    pub number: u64,
    pub stage: Stage,
    /// Counts the proposals for this number.
    pub attempt: u64,
    /// The server on which it was proposed.
    pub by: String,
}

impl Stamp {
    pub fn at(&self, stage: Stage) -> Self {
        Self { stage, ..self.clone() }
    }
}

/// One set of settings.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Revision {
    pub number: u64,
    /// By their full names, such as `servers` or `k3s.server-config.kubelet-arg`.
    pub values: BTreeMap<String, Value>,
    /// By names such as `manifests/app.yaml`.
    pub files: BTreeMap<String, String>,
}

/// Only the number, because the rest may hold secrets.
impl std::fmt::Debug for Revision {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "revision {}", self.number)
    }
}

impl Revision {
    /// The keys and files that are not the same in both.
    pub fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let keys = self.values.keys().chain(other.values.keys());
        let keys = keys.filter(|key| self.values.get(*key) != other.values.get(*key));
        let files = self.files.keys().chain(other.files.keys());
        let files = files.filter(|name| self.files.get(*name) != other.files.get(*name));
        keys.chain(files).map(String::as_str).collect()
    }
}

/// A line of the history, without secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub number: u64,
    pub by: String,
    pub at_unix: i64,
    pub lines: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undone: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub machine: String,
    pub cause: String,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Revisions {
    /// Names the cluster. Unlike the cluster's id, it survives a restore.
    pub ca: CaHash,
    pub stamp: Stamp,
    /// The stamp at which the settings in force last changed.
    pub since: Option<Stamp>,
    /// The settings before `before`.
    pub earlier: Option<Revision>,
    pub before: Revision,
    pub after: Revision,
    pub history: Vec<Change>,
    /// Whether it has only what a machine with a worker token gets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

impl Revisions {
    /// `None` while another change is rolling. A proposal that never began gives up its number. `highest` is the
    /// highest number that any machine has begun, which may be ahead of `known` after a restore.
    pub fn propose(
        known: Option<&Self>,
        ca: &CaHash,
        by: &str,
        after: Revision,
        highest: u64,
    ) -> Option<Self> {
        let (next, attempt) = match known.map(|known| &known.stamp) {
            Some(Stamp { stage: Stage::Rolling, .. }) => return None,
            Some(Stamp { stage: Stage::Proposed, number, attempt, .. }) => (*number, attempt + 1),
            other => (other.map_or(0, |stamp| stamp.number) + 1, 0),
        };
        let number = next.max(highest.saturating_add(1).min(next + MOST_CHANGES as u64));
        Some(Self {
            ca: ca.clone(),
            stamp: Stamp { number, stage: Stage::Proposed, attempt, by: by.to_owned() },
            since: known.and_then(|known| known.since.clone()),
            earlier: known.and_then(Self::previous).cloned(),
            before: known.map(Self::in_force).cloned().unwrap_or_default(),
            after: Revision { number, ..after },
            history: known.map(|known| known.history.clone()).unwrap_or_default(),
            is_partial: false,
        })
    }

    fn has_begun(&self) -> bool {
        matches!(self.stamp.stage, Stage::Rolling | Stage::Done)
    }

    pub fn in_force(&self) -> &Revision {
        if self.has_begun() { &self.after } else { &self.before }
    }

    /// The settings that were in force before the present ones.
    pub fn previous(&self) -> Option<&Revision> {
        if self.has_begun() { Some(&self.before) } else { self.earlier.as_ref() }
    }

    pub fn begin(mut self, lines: Vec<String>, at_unix: i64) -> Self {
        self.stamp.stage = Stage::Rolling;
        self.since = Some(self.stamp.clone());
        let (number, by) = (self.stamp.number, self.stamp.by.clone());
        self.history.push(Change { number, by, at_unix, lines, undone: None });
        self.history.drain(..self.history.len().saturating_sub(MOST_CHANGES));
        self
    }

    /// Ends a change that is rolling.
    pub fn end(mut self, result: Result<(), Failure>) -> Self {
        self.stamp.stage = if result.is_ok() { Stage::Done } else { Stage::Undone };
        if let Err(failure) = result {
            self.since = Some(self.stamp.clone());
            if let Some(change) = self.history.last_mut() {
                change.undone = Some(failure);
            }
        }
        self
    }

    /// Why the last change that began was taken back.
    pub fn failure(&self) -> Option<&Failure> {
        self.history.last()?.undone.as_ref()
    }
}

/// How far a machine has come with the settings in force.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Progress {
    /// Its files or its Muster do not have them yet.
    Receiving,
    /// Its k3s waits for its restart.
    Waiting,
    Trying,
    Failed,
    #[default]
    Applied,
    #[serde(other)]
    Unknown,
}

impl Progress {
    fn is_applied(&self) -> bool {
        *self == Self::Applied
    }
}

/// The part of a claim about revisions. An older Muster has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct RevisionClaim {
    /// The copy on its disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stamp: Option<Stamp>,
    #[serde(skip_serializing_if = "Progress::is_applied")]
    pub progress: Progress,
    /// The copy whose settings it cannot use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refuses: Option<Stamp>,
    /// The reason for its refusal or failure.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// The keys that a person has overridden there.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub overrides: String,
    /// Three hexadecimal digits for each part of its settings that `muster config diff` compares.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub digests: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::certificate;

    fn propose(known: Option<&Revisions>, by: &str, servers: u8) -> Option<Revisions> {
        let after =
            Revision { values: [("servers".to_owned(), servers.into())].into(), ..Revision::default() };
        Revisions::propose(known, &certificate(1).ca_hash, by, after, 0)
    }

    #[test]
    fn only_a_change_that_has_begun_is_in_force_and_it_beats_every_rival() {
        let first = propose(None, "a", 3).unwrap();
        assert!(first.in_force().values.is_empty());
        let rival = propose(Some(&first), "z", 5).unwrap();
        let rolling = first.clone().begin(vec![], 0);
        assert!(first.stamp < rival.stamp && rival.stamp < rolling.stamp);
        assert_eq!(rolling.in_force().values["servers"], 3);
        assert!(propose(Some(&rolling), "z", 5).is_none());
    }

    #[test]
    fn a_refused_or_failed_change_keeps_the_way_back() {
        let one = propose(None, "a", 3).unwrap().begin(vec![], 0).end(Ok(()));
        let two = propose(Some(&one), "a", 5).unwrap().begin(vec![], 0).end(Ok(()));
        let refused = propose(Some(&two), "a", 6).unwrap();
        let failure = Failure { machine: "b".into(), cause: "no DNS".into() };
        let rolling = propose(Some(&refused), "a", 7).unwrap().begin(vec![], 0);
        let failed = rolling.clone().end(Err(failure.clone()));
        assert!(rolling.end(Ok(())).stamp < failed.stamp);
        assert_eq!((failed.stamp.number, failed.failure()), (3, Some(&failure)));
        for revisions in [two, refused, failed] {
            assert_eq!((revisions.in_force().number, revisions.previous().unwrap().number), (2, 1));
        }
    }
}
