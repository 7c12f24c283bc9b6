//! The cluster-wide settings, in numbered versions called revisions. Every machine holds a copy of [`Revisions`],
//! and the copy with the highest [`Stamp`] wins.
//!
//! ```text
//! proposed --every live machine accepts it--> rolling --each is healthy with it--> done
//!                                                 +--one is not, or an operator undoes it--> undone
//! ```
//!
//! The undo of a change that is done is a new revision with the earlier settings. It begins without a proposal.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::k3s_flags::plain_key;
use crate::types::{CaHash, FormatVersion};

/// How many changes the history keeps.
const MAX_HISTORY: usize = 100;
/// The limits for `Revisions::older`. Every version of Muster fetches a copy of at most 16 MiB, of which the three
/// newest revisions may take 12.
const MAX_OLDER: usize = 9;
const MAX_OLDER_BYTES: usize = 3 << 20;

/// The key in `Revision::values` that marks a revision as complete: it replaces each machine's cluster-wide settings,
/// instead of overriding some. The value lists the pruned files. Only Muster 0.8.0 made a revision complete.
pub const PRUNE: &str = "prune";
/// Lists the keys that machines ignore in their own files.
const PRUNED_KEYS: &str = "pruned-keys";
/// Lists the files that machines remove from their disks.
const PRUNED_FILES: &str = "pruned-files";
/// The keys in `Revision::values` that are not settings. They are not fields, because an older Muster would silently
/// drop an unknown field, whereas it refuses an unknown key.
pub const MARKERS: [&str; 3] = [PRUNE, PRUNED_KEYS, PRUNED_FILES];

/// The keys and files that each description has, by the name of its TOML file. Pruning removes nothing else.
pub type Described = BTreeMap<String, BTreeSet<String>>;

/// The stage of a change. No variant may be added, because older versions could not parse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    Proposed,
    Rolling,
    Done,
    Undone,
}

/// The version of a copy. Stamps compare field by field, so a change that has begun beats every rival proposal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    pub number: u64,
    pub stage: Stage,
    /// Grows with each new proposal for this number, and with each import of the servers' files ([`Imported`]).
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
    /// Empty until a description is applied. It changes no setting, so `differences` leaves it out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub described: Described,
}

/// Only the number, because the rest may hold secrets.
impl std::fmt::Debug for Revision {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "revision {}", self.number)
    }
}

impl Revision {
    /// See [`PRUNE`].
    pub fn is_complete(&self) -> bool {
        self.values.contains_key(PRUNE)
    }

    pub fn make_complete(&mut self, pruned: BTreeSet<String>) {
        self.values.insert(PRUNE.to_owned(), Vec::from_iter(pruned).into());
    }

    pub fn pruned_files(&self) -> BTreeSet<String> {
        let names = self.list_names(PRUNE).chain(self.list_names(PRUNED_FILES));
        names.filter(|name| !self.files.contains_key(*name)).map(str::to_owned).collect()
    }

    pub fn set_pruned_files(&mut self, names: BTreeSet<String>) {
        if self.is_complete() { self.make_complete(names) } else { self.set_names(PRUNED_FILES, names) }
    }

    pub fn pruned_keys(&self) -> BTreeSet<String> {
        self.list_names(PRUNED_KEYS).map(str::to_owned).collect()
    }

    pub fn is_key_pruned(&self, name: &str) -> bool {
        self.list_names(PRUNED_KEYS).any(|pruned| pruned == plain_key(name))
    }

    /// Makes the machines ignore this key in their own files, as a complete revision does for all keys.
    pub fn prune_key(&mut self, name: &str) {
        if !self.is_complete() {
            let mut names = self.pruned_keys();
            names.insert(plain_key(name).to_owned());
            self.set_names(PRUNED_KEYS, names);
        }
    }

    /// Makes this part of the revision `whole` prune the same keys and files.
    pub fn copy_pruning(&mut self, whole: &Self) {
        if whole.is_complete() {
            self.make_complete(BTreeSet::new());
        }
        self.set_pruned_files(whole.pruned_files());
        self.set_names(PRUNED_KEYS, whole.pruned_keys());
    }

    fn list_names(&self, marker: &str) -> impl Iterator<Item = &str> {
        self.values.get(marker).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
    }

    fn set_names(&mut self, marker: &str, names: BTreeSet<String>) {
        if names.is_empty() {
            self.values.remove(marker);
        } else {
            self.values.insert(marker.to_owned(), Vec::from_iter(names).into());
        }
    }

    /// The keys and files that are not the same in both.
    pub fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let keys = self.values.keys().chain(other.values.keys());
        let keys = keys.filter(|key| self.values.get(*key) != other.values.get(*key));
        let files = self.files.keys().chain(other.files.keys());
        let files = files.filter(|name| self.files.get(*name) != other.files.get(*name));
        keys.chain(files).map(String::as_str).collect()
    }
}

/// The cluster-wide values from the servers' own files. A revision overrides them, and a complete one hides them.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Imported {
    pub values: BTreeMap<String, Value>,
    /// Zero for those with which the cluster was created.
    pub at_unix: i64,
}

/// A line of the history, without secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub number: u64,
    pub by: String,
    pub at_unix: i64,
    pub lines: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undone: Option<Failure>,
    /// The keys and files that it changes. Old entries list none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// For an undo, the revision whose settings it brings back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub machine: String,
    pub cause: String,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Revisions {
    /// Version 2 added `imported`, and the value [`PRUNE`].
    #[serde(default)]
    pub version: FormatVersion<2>,
    /// Names the cluster. Unlike the cluster's id, it survives a restore.
    pub ca: CaHash,
    pub stamp: Stamp,
    /// The stamp at which the settings in force last changed.
    pub since: Option<Stamp>,
    /// The settings before `before`. From old to new, the order is `older`, `earlier`, `before`, `after`.
    pub earlier: Option<Revision>,
    /// The settings before and after the change that `stamp` describes.
    pub before: Revision,
    pub after: Revision,
    pub history: Vec<Change>,
    /// Whether it has only what a machine with a worker token gets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// The settings before `earlier`, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older: Vec<Revision>,
    /// Set if this change is an undo: `after` has the settings of `earlier`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_undo: bool,
    /// The machines that accepted the last change that began. Kept here because a restarted server forgets its
    /// peers.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub checked_by: BTreeSet<String>,
    /// Set in a command's request if the operator has confirmed the change although `muster pause` is in force.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overrides_pause: bool,
    /// `None` in a cluster that was adopted, or created before Muster 0.8.0. There each machine has its own values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imported: Option<Imported>,
}

impl Revisions {
    /// Revision 0, which sets nothing on top of the founder's files.
    pub fn of_new_cluster(ca: &CaHash, founder: &str, imported: Imported) -> Self {
        Self {
            version: FormatVersion,
            ca: ca.clone(),
            stamp: Stamp { number: 0, stage: Stage::Done, attempt: 0, by: founder.to_owned() },
            since: None,
            earlier: None,
            before: Revision::default(),
            after: Revision::default(),
            history: Vec::new(),
            is_partial: false,
            older: Vec::new(),
            is_undo: false,
            checked_by: BTreeSet::new(),
            overrides_pause: false,
            imported: Some(imported),
        }
    }

    /// A newer copy with these imported values. No undo reverts an import, because the servers' files would stay.
    pub fn import(mut self, imported: Imported) -> Self {
        self.stamp.attempt += 1;
        self.imported = Some(imported);
        self
    }

    /// The copy that proposes the settings `after`; `None` while a change is rolling out. `known` is this machine's
    /// copy. `highest_begun` is the highest number whose rollout any machine has begun.
    pub fn propose(
        known: Option<&Self>,
        ca: &CaHash,
        by: &str,
        after: Revision,
        highest_begun: u64,
    ) -> Option<Self> {
        if known.is_some_and(Self::is_trying_new_settings) {
            return None;
        }

        let (next, attempt) = match known.map(|known| &known.stamp) {
            // A proposal that never began leaves its number to the next one.
            Some(stamp) if stamp.stage == Stage::Proposed => (stamp.number, stamp.attempt + 1),
            Some(stamp) => (stamp.number + 1, 0),
            None => (1, 0),
        };
        // After a restore, `known` may be behind the other machines. Skip the numbers that they have used, but by a
        // bounded distance, because `highest_begun` comes from peers.
        let number = highest_begun.saturating_add(1).min(next + MAX_HISTORY as u64).max(next);

        let mut undo_targets = known.map(Self::list_undo_targets).unwrap_or_default();
        let earlier = undo_targets.pop().cloned();

        Some(Self {
            version: FormatVersion,
            ca: ca.clone(),
            stamp: Stamp { number, stage: Stage::Proposed, attempt, by: by.to_owned() },
            since: known.and_then(|known| known.since.clone()),
            earlier,
            before: known.map(Self::in_force).cloned().unwrap_or_default(),
            after: Revision { number, ..after },
            history: known.map(|known| known.history.clone()).unwrap_or_default(),
            is_partial: false,
            older: keep_newest(&undo_targets),
            is_undo: false,
            overrides_pause: false,
            checked_by: known.map(|known| known.checked_by.clone()).unwrap_or_default(),
            imported: known.and_then(|known| known.imported.clone()),
        })
    }

    /// The copy that takes the last change back. `None` if no earlier settings are kept.
    pub fn undo(&self, by: &str, highest_begun: u64, lines: Vec<String>, at_unix: i64) -> Option<Self> {
        if self.is_trying_new_settings() {
            let failure = Failure { machine: by.to_owned(), cause: "muster config undo".to_owned() };
            return Some(self.clone().end(Err(failure)));
        }

        let target = self.next_undo_target()?.clone();
        let proposal = Self::propose(Some(self), &self.ca, by, target, highest_begun)?;
        Some(Self { is_undo: true, ..proposal }.begin(lines, at_unix))
    }

    /// Whether new settings are being rolled out. An undo has no new ones, so another change may overtake it.
    pub fn is_trying_new_settings(&self) -> bool {
        self.stamp.stage == Stage::Rolling && !self.is_undo
    }

    /// The settings that undos would bring back, those of the next undo last.
    fn list_undo_targets(&self) -> Vec<&Revision> {
        let mut all: Vec<&Revision> = self.older.iter().chain(&self.earlier).collect();
        if self.has_begun() && self.is_undo {
            // This undo has used up `earlier`, and no undo returns to the settings that it took back.
            all.pop();
        } else if self.has_begun() && self.stamp.number > 0 {
            all.push(&self.before);
        }
        all
    }

    fn has_begun(&self) -> bool {
        matches!(self.stamp.stage, Stage::Rolling | Stage::Done)
    }

    pub fn in_force(&self) -> &Revision {
        if self.has_begun() { &self.after } else { &self.before }
    }

    /// The number of the settings in force, without a change that is still on trial.
    pub fn settled_number(&self) -> u64 {
        if self.stamp.stage == Stage::Done { self.after.number } else { self.before.number }
    }

    /// The settings that an undo brings back.
    pub fn next_undo_target(&self) -> Option<&Revision> {
        self.list_undo_targets().pop()
    }

    pub fn begin(mut self, lines: Vec<String>, at_unix: i64) -> Self {
        self.stamp.stage = Stage::Rolling;
        self.since = Some(self.stamp.clone());

        self.history.push(Change {
            number: self.stamp.number,
            by: self.stamp.by.clone(),
            at_unix,
            lines,
            undone: None,
            names: self.before.differences(&self.after).into_iter().map(str::to_owned).collect(),
            restores: if self.is_undo { self.earlier.as_ref().map(|earlier| earlier.number) } else { None },
        });
        self.history.drain(..self.history.len().saturating_sub(MAX_HISTORY));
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

fn keep_newest(all: &[&Revision]) -> Vec<Revision> {
    let mut kept = Vec::new();
    let mut bytes = 0;

    for revision in all.iter().rev().take(MAX_OLDER) {
        bytes += serde_json::to_vec(revision).map_or(0, |json| json.len());
        if bytes > MAX_OLDER_BYTES {
            break;
        }
        kept.insert(0, Revision::clone(revision));
    }
    kept
}

/// How far a machine has come with the settings in force.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Progress {
    /// The settings have not reached its files or its running Muster yet.
    Receiving,
    /// Its k3s waits for its restart.
    Waiting,
    /// Its k3s is on trial with the settings.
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

/// What a machine gossips about its revision.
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
    /// The keys that an operator has overridden on that machine.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub overrides: String,
    /// Three hexadecimal digits for each part of its settings that `muster config diff` compares.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub digests: String,
    /// Four hexadecimal digits for the name of each file that k3s reads there, and that no revision has placed.
    /// `None` until it has looked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<String>,
    /// The keys whose value in a server's files is newer than the revision that overrides it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignored_keys: Vec<String>,
    /// A short digest of a server's files, if they hold a change that the cluster has not imported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_files: Option<String>,
    /// The release of k3s in a server's image, if its settings name none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_release: Option<String>,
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
    fn a_copy_without_a_version_is_read_and_a_newer_one_is_refused() {
        let copy = propose(None, "a", 3).unwrap();
        let mut json = serde_json::to_value(&copy).unwrap();
        assert_eq!(json.as_object_mut().unwrap().remove("version"), Some(2.into()));
        assert!(serde_json::from_value::<Revisions>(json.clone()).unwrap() == copy);

        json["version"] = 3.into();
        let refusal = serde_json::from_value::<Revisions>(json).err().unwrap();
        assert_eq!(refusal.to_string(), "version 3 of this format needs a newer Muster");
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
            assert_eq!((revisions.in_force().number, revisions.next_undo_target().unwrap().number), (2, 1));
        }
    }

    fn set_servers(known: Option<&Revisions>, servers: u8) -> Revisions {
        propose(known, "a", servers).unwrap().begin(vec![], 0).end(Ok(()))
    }

    /// The value after each undo, until none is possible.
    fn undo_all(known: &Revisions) -> Vec<Option<u64>> {
        let copies = std::iter::successors(Some(known.clone()), |last| {
            last.undo("a", 0, vec![], 0).inspect(|next| assert!(next.stamp > last.stamp))
        });
        copies.skip(1).take(99).map(|copy| copy.in_force().values.get("servers")?.as_u64()).collect()
    }

    #[test]
    fn each_undo_goes_further_back_and_none_returns_to_a_mistake() {
        let five = set_servers(Some(&set_servers(None, 3)), 5);
        let mistake = set_servers(Some(&five), 1);
        assert_eq!(undo_all(&mistake), [Some(5), Some(3), None]);

        let undone = mistake.undo("a", 0, vec![], 0).unwrap();
        assert_eq!(undone.history.last().unwrap().restores, Some(2));

        let rolling = propose(Some(&undone), "a", 7).unwrap().begin(vec![], 0);
        assert_eq!(undo_all(&rolling), [Some(5), Some(3), None]);
    }

    #[test]
    fn an_import_wins_over_the_copy_before_it_and_is_no_step_of_an_undo() {
        let files =
            |servers: u8| Imported { values: [("servers".to_owned(), servers.into())].into(), at_unix: 0 };
        let created = Revisions::of_new_cluster(&certificate(1).ca_hash, "a", files(3));
        assert!(created.next_undo_target().is_none());

        let changed = set_servers(Some(&created), 7);
        let refreshed = changed.clone().import(files(5));
        assert!(changed.stamp.number == 1 && refreshed.stamp > changed.stamp);
        assert_eq!(undo_all(&refreshed), [None]);
        assert!(refreshed.undo("a", 0, vec![], 0).unwrap().imported == Some(files(5)));
    }

    #[test]
    fn the_ways_back_are_limited_in_number_and_size() {
        let many = (2..40).fold(set_servers(None, 1), |last, servers| set_servers(Some(&last), servers));
        assert_eq!(undo_all(&many), Vec::from_iter((29..39).rev().map(Some)));

        let large = Revision { files: [("a".into(), "x".repeat(2 << 20))].into(), ..Revision::default() };
        assert_eq!(keep_newest(&[&large, &large]).len(), 1);
    }
}
