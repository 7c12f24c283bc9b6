//! The write-ahead journal of Muster's changes to the host, from which `muster revert` undoes them. Each line is a
//! JSON record: an intent with the old and new value, the result of an intent, or a reload of a program's files.
//!
//! An intent is written and synced before its change is made, so after a crash the journal has every change
//! that may have happened. Only the host shows which of them really did.
//!
//! A record of an unknown kind comes from a newer version of Muster. It is kept and skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use muster_core::profile::{LOGIND_FILE, Manager, NETWORK_MANAGER_FILE, Package};
use serde::{Deserialize, Serialize};

use crate::{FIREWALLD_FILES, FSTAB, FileFacts, FileState, HostAct};

/// Programs that must reload their files after a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reload {
    /// systemd and its generators.
    Units,
    NetworkManager,
    Firewalld,
    Logind,
}

impl fmt::Display for Reload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reload::Units => "systemd",
            Reload::NetworkManager => "NetworkManager",
            Reload::Firewalld => "firewalld",
            Reload::Logind => "logind",
        })
    }
}

/// One change of the host, with everything needed to undo it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    /// A file or link.
    File {
        /// Absolute path on the host.
        path: String,
        before: Option<FileState>,
        after: Option<FileState>,
    },
    Directory {
        /// Absolute path on the host.
        path: String,
    },
    /// Swap that was turned off.
    Swap {
        path: String,
        /// The priority it had; negative means that the kernel chose it.
        priority: i32,
    },
    Module {
        name: String,
    },
    Package {
        package: Package,
        manager: Manager,
    },
    Ufw {
        /// As `ufw allow` takes it.
        rule: String,
    },
    Sysctl {
        key: String,
        before: String,
        after: String,
    },
}

impl Change {
    /// The change that an act makes; none for acts that can be undone without a record.
    pub fn of(act: &HostAct) -> Option<Self> {
        Some(match act {
            HostAct::SwapOff { path, priority } => Change::Swap { path: path.clone(), priority: *priority },
            HostAct::PutFile { path, before, after, .. } => {
                Change::File { path: path.clone(), before: before.clone(), after: after.clone() }
            }
            HostAct::LoadModule { name } => Change::Module { name: (*name).to_owned() },
            HostAct::SetSysctl { key, before, after } => {
                Change::Sysctl { key: (*key).to_owned(), before: before.clone(), after: after.clone() }
            }
            HostAct::Install { package, manager } => Change::Package { package: *package, manager: *manager },
            HostAct::UfwAllow { rule } => Change::Ufw { rule: rule.clone() },
            HostAct::ReloadUnits
            | HostAct::UfwDelete { .. }
            | HostAct::BlockMetadata(_)
            | HostAct::CloseMetadataToUsers
            | HostAct::OpenMetadataToUsers => return None,
        })
    }

    /// The program that must reload its files after this change.
    pub fn reload(&self) -> Option<Reload> {
        let Change::File { path, .. } = self else { return None };
        let affects_units =
            path == FSTAB || path.starts_with(FileFacts::UNITS) || path.starts_with("/etc/systemd/zram");
        match path.as_str() {
            _ if affects_units => Some(Reload::Units),
            NETWORK_MANAGER_FILE => Some(Reload::NetworkManager),
            LOGIND_FILE => Some(Reload::Logind),
            path if FIREWALLD_FILES.contains(&path) => Some(Reload::Firewalld),
            _ => None,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::File { path, .. } | Change::Directory { path } => f.write_str(path),
            Change::Swap { path, .. } => write!(f, "swap on {path}"),
            Change::Module { name } => write!(f, "module {name}"),
            Change::Package { package, manager } => write!(f, "package {}", package.name(*manager)),
            Change::Ufw { rule } => write!(f, "ufw rule {rule}"),
            Change::Sysctl { key, .. } => write!(f, "sysctl {key}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "lowercase")]
pub enum JournalRecord {
    /// A change is about to be made.
    Intent {
        /// Number of the change, counted up within the journal.
        n: u64,
        /// The name of the host requirement that the change fulfils.
        row: String,
        change: Change,
    },
    /// The change was made.
    Done { n: u64 },
    /// The change was undone, or was never made.
    Undone { n: u64 },
    /// A program has reloaded its files, with all changes so far.
    Reloaded { what: Reload },
    /// A program must still reload its files because of a change that was undone.
    Owed { what: Reload },
}

/// The fields that are read from a newer version's record. A line without `record` is damaged.
#[derive(Deserialize)]
struct NewerRecord {
    #[serde(rename = "record")]
    _record: String,
    n: Option<u64>,
}

/// The limit for the numbers of changes. Muster never reaches it, so a journal that does is damaged.
const ENTRY_NUMBER_LIMIT: u64 = 1 << 53;

/// A damaged journal, with which Muster refuses to change the host.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// A line in the middle is not a record. A torn *last* line is ordinary (a crash while writing it) and is
    /// no error.
    #[error(
        "line {line} of the host journal is damaged. If you move the journal away, muster revert can undo \
         nothing"
    )]
    Damaged {
        line: usize,
        #[source]
        source: serde_json::Error,
    },
    /// A result for a change that has no intent.
    #[error("line {line} of the host journal speaks of change {n}, which is not in it")]
    Stray { line: usize, n: u64 },
    #[error(
        "line {line} of the host journal numbers a change {n}, which Muster never counts to; move the journal away to give up undoing what is in it"
    )]
    Number { line: usize, n: u64 },
}

/// A change that is in force, as far as the journal knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalEntry {
    pub n: u64,
    pub row: String,
    pub change: Change,
    /// Whether the `Done` record was written. If not, a crash may have interrupted the change.
    pub done: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Journal {
    entries: BTreeMap<u64, JournalEntry>,
    /// The original text of the intents that this version only partly knows, so that compacting loses no field.
    original_lines: BTreeMap<u64, String>,
    /// Lines of a newer version, in order.
    newer: Vec<String>,
    /// The numbers of the changes that the lines in `newer` refer to.
    newer_numbers: BTreeSet<u64>,
    pending_reloads: BTreeSet<Reload>,
    highest_number: u64,
    record_count: usize,
    /// Whether the last line is incomplete, because a crash interrupted its write.
    torn: bool,
}

impl Journal {
    pub fn parse(text: &str) -> Result<Self, JournalError> {
        let mut journal = Self::default();
        for (index, line) in text.split_inclusive('\n').enumerate() {
            match line.strip_suffix('\n') {
                Some(whole_line) => journal.add_line(index + 1, whole_line)?,
                // The last line was never completely synced, so its change was never made.
                None => journal.torn = true,
            }
        }
        Ok(journal)
    }

    /// Parses one line and adds its record. `line` is its number, for error messages.
    fn add_line(&mut self, line: usize, text: &str) -> Result<(), JournalError> {
        let record = match serde_json::from_str::<JournalRecord>(text) {
            Ok(record) => record,
            Err(source) => {
                let Ok(newer) = serde_json::from_str::<NewerRecord>(text) else {
                    return Err(JournalError::Damaged { line, source });
                };
                return self.add_newer_line(line, text, newer.n);
            }
        };
        match record {
            // This is the result of a change that a newer version began.
            JournalRecord::Done { n } | JournalRecord::Undone { n }
                if self.newer_numbers.contains(&n) && !self.entries.contains_key(&n) =>
            {
                self.add_newer_line(line, text, Some(n))
            }
            JournalRecord::Intent { n, .. } if n >= ENTRY_NUMBER_LIMIT => {
                Err(JournalError::Number { line, n })
            }
            JournalRecord::Intent { n, .. } => {
                let is_fully_known = serde_json::to_string(&record).is_ok_and(|known| known == text);
                self.add(record).map_err(|n| JournalError::Stray { line, n })?;
                if !is_fully_known {
                    self.original_lines.insert(n, text.to_owned());
                }
                Ok(())
            }
            _ => self.add(record).map_err(|n| JournalError::Stray { line, n }),
        }
    }

    /// Keeps a newer version's line, and reserves the number of its change, if it has one.
    fn add_newer_line(&mut self, line: usize, text: &str, number: Option<u64>) -> Result<(), JournalError> {
        if let Some(n) = number {
            if n >= ENTRY_NUMBER_LIMIT {
                return Err(JournalError::Number { line, n });
            }
            self.newer_numbers.insert(n);
            self.highest_number = self.highest_number.max(n);
        }
        self.newer.push(text.to_owned());
        Ok(())
    }

    /// Adds a record. Fails with the number of a change that the journal does not have.
    pub fn add(&mut self, record: JournalRecord) -> Result<(), u64> {
        self.record_count += 1;
        match record {
            JournalRecord::Intent { n, row, change } => {
                self.highest_number = self.highest_number.max(n);
                self.original_lines.remove(&n);
                self.entries.insert(n, JournalEntry { n, row, change, done: false });
            }
            JournalRecord::Done { n } => {
                let entry = self.entries.get_mut(&n).ok_or(n)?;
                entry.done = true;
                self.pending_reloads.extend(entry.change.reload());
            }
            JournalRecord::Undone { n } => {
                let entry = self.entries.remove(&n).ok_or(n)?;
                self.pending_reloads.extend(entry.change.reload());
            }
            JournalRecord::Reloaded { what } => {
                self.pending_reloads.remove(&what);
            }
            JournalRecord::Owed { what } => {
                self.pending_reloads.insert(what);
            }
        }
        Ok(())
    }

    /// Changes that are or may be in force, oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &JournalEntry> {
        self.entries.values()
    }

    /// Whether the journal has no change and no pending reload, so that the file may be removed. Changes of a
    /// newer version count, though only that version can undo them.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.pending_reloads.is_empty() && self.newer.is_empty()
    }

    /// How many lines a newer version wrote that this one does not know.
    pub fn newer(&self) -> usize {
        self.newer.len()
    }

    pub fn pending_reloads(&self) -> &BTreeSet<Reload> {
        &self.pending_reloads
    }

    pub fn next_number(&self) -> u64 {
        self.highest_number + 1
    }

    /// Whether a crash left something to check: a change without its end, a pending reload, or a torn line.
    pub fn has_unfinished_work(&self) -> bool {
        self.torn || !self.pending_reloads.is_empty() || self.entries.values().any(|entry| !entry.done)
    }

    /// Whether the text must be rewritten before anything is added: its last line is torn, or it has grown
    /// far beyond its content because a change fails repeatedly.
    pub fn needs_compacting(&self) -> bool {
        self.torn || self.record_count > 64 + 4 * self.entries.len()
    }

    /// Compacts the journal: returns the shortest text with the same meaning.
    pub fn compact(&mut self) -> Result<String, serde_json::Error> {
        let mut text: String = self.newer.iter().map(|line| format!("{line}\n")).collect();
        for entry in self.entries.values() {
            let JournalEntry { n, row, change, done } = entry.clone();
            text += &match self.original_lines.get(&n) {
                Some(written) => format!("{written}\n"),
                None => to_json_line(&JournalRecord::Intent { n, row, change })?,
            };
            if done {
                text += &to_json_line(&JournalRecord::Done { n })?;
            }
        }
        // When the new text is parsed, each `Done` makes its reload pending. Add records that restore the real set.
        let implied_reloads: BTreeSet<Reload> = self
            .entries
            .values()
            .filter(|entry| entry.done)
            .filter_map(|entry| entry.change.reload())
            .collect();
        for what in implied_reloads.difference(&self.pending_reloads) {
            text += &to_json_line(&JournalRecord::Reloaded { what: *what })?;
        }
        for what in self.pending_reloads.difference(&implied_reloads) {
            text += &to_json_line(&JournalRecord::Owed { what: *what })?;
        }
        self.torn = false;
        self.record_count = text.matches('\n').count() - self.newer.len();
        Ok(text)
    }
}

pub fn to_json_line(record: &JournalRecord) -> Result<String, serde_json::Error> {
    serde_json::to_string(record).map(|text| text + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intent(n: u64) -> JournalRecord {
        let change = Change::Sysctl { key: "a.b".into(), before: "0".into(), after: "1".into() };
        JournalRecord::Intent { n, row: "sysctl.a.b".into(), change }
    }

    fn text(records: &[JournalRecord]) -> String {
        records.iter().map(|record| to_json_line(record).unwrap()).collect()
    }

    #[test]
    fn what_stands_is_what_was_intended_and_not_undone() {
        let journal = Journal::parse(&text(&[
            intent(1),
            JournalRecord::Done { n: 1 },
            intent(2),
            intent(3),
            JournalRecord::Undone { n: 3 },
        ]))
        .unwrap();
        let seen: Vec<_> = journal.entries().map(|entry| (entry.n, entry.done)).collect();
        assert_eq!(seen, [(1, true), (2, false)]);
        assert_eq!(journal.next_number(), 4);
        assert!(journal.has_unfinished_work());
    }

    #[test]
    fn a_torn_last_line_was_never_done_and_a_torn_middle_line_is_refused() {
        let whole = text(&[intent(1), JournalRecord::Done { n: 1 }]);
        let mut journal = Journal::parse(&(whole.clone() + "{\"record\":\"int")).unwrap();
        assert!(journal.needs_compacting());
        assert_eq!(journal.compact().unwrap(), whole);
        assert!(!journal.needs_compacting());
        let error = Journal::parse("{\"rec\n{\"record\":\"done\",\"n\":1}\n").unwrap_err();
        assert!(error.to_string().starts_with("line 1 of the host journal is damaged"), "{error}");
        assert!(matches!(
            Journal::parse("{\"record\":\"done\",\"n\":7}\n"),
            Err(JournalError::Stray { n: 7, .. })
        ));
    }

    #[test]
    fn a_reload_is_owed_from_the_change_until_it_was_done() {
        let change = Change::File { path: FSTAB.into(), before: None, after: Some(FileState::null_link()) };
        let mut records =
            vec![JournalRecord::Intent { n: 1, row: "swap".into(), change }, JournalRecord::Done { n: 1 }];
        let mut journal = Journal::parse(&text(&records)).unwrap();
        assert!(journal.pending_reloads().contains(&Reload::Units));
        assert_eq!(
            Journal::parse(&journal.compact().unwrap()).unwrap().pending_reloads(),
            journal.pending_reloads()
        );
        records.push(JournalRecord::Reloaded { what: Reload::Units });
        let mut journal = Journal::parse(&text(&records)).unwrap();
        assert!(journal.pending_reloads().is_empty() && !journal.has_unfinished_work());
        assert!(Journal::parse(&journal.compact().unwrap()).unwrap().pending_reloads().is_empty());
    }

    #[test]
    fn a_reload_that_an_undone_change_owes_outlives_a_torn_line() {
        let change = Change::File { path: FSTAB.into(), before: None, after: Some(FileState::null_link()) };
        let undone = text(&[
            JournalRecord::Intent { n: 1, row: "swap".into(), change },
            JournalRecord::Done { n: 1 },
            JournalRecord::Reloaded { what: Reload::Units },
            JournalRecord::Undone { n: 1 },
        ]);
        let mut journal = Journal::parse(&(undone + "{\"record\":")).unwrap();
        assert!(journal.pending_reloads().contains(&Reload::Units));
        let rewritten = journal.compact().unwrap();
        let again = Journal::parse(&rewritten).unwrap();
        assert_eq!(again.pending_reloads(), journal.pending_reloads(), "{rewritten}");
        assert_eq!(again.entries().count(), 0);
        let done = rewritten + &to_json_line(&JournalRecord::Reloaded { what: Reload::Units }).unwrap();
        assert!(Journal::parse(&done).unwrap().pending_reloads().is_empty());
    }

    #[test]
    fn lines_of_a_newer_version_are_passed_over_and_kept() {
        let newer = concat!(
            r#"{"record":"intent","n":2,"row":"clock","change":{"clock":{"before":"ntp","after":"chrony"}}}"#,
            "\n",
            r#"{"record":"done","n":2}"#,
            "\n",
            r#"{"record":"checked","by":"drill"}"#,
            "\n",
        );
        let known = text(&[intent(1), JournalRecord::Done { n: 1 }]);
        let more = text(&[intent(3)]).replace("\"n\":3", "\"n\":3,\"cause\":\"x\"");
        let mut journal = Journal::parse(&format!("{known}{newer}{more}")).unwrap();
        assert_eq!(journal.entries().map(|entry| entry.n).collect::<Vec<_>>(), [1, 3]);
        assert_eq!((journal.next_number(), journal.newer()), (4, 3));
        assert_eq!(journal.compact().unwrap(), format!("{newer}{known}{more}"));
        let again = Journal::parse(&format!("{newer}{known}{more}")).unwrap();
        assert_eq!((again.next_number(), again.newer(), again.entries().count()), (4, 3, 2));
        for n in [1, 3] {
            journal.add(JournalRecord::Undone { n }).unwrap();
        }
        assert!(!journal.is_empty(), "a newer version's change still stands");
        let numbered = newer.replace("\"n\":2", &format!("\"n\":{ENTRY_NUMBER_LIMIT}"));
        assert!(matches!(Journal::parse(&numbered), Err(JournalError::Number { line: 1, .. })));
    }

    #[test]
    fn a_journal_is_shortened_also_while_a_reload_is_owed() {
        let change = Change::File { path: FSTAB.into(), before: None, after: Some(FileState::null_link()) };
        let mut journal = Journal::default();
        let mut longest = 0;
        for n in 1..2_000 {
            if journal.needs_compacting() {
                longest = longest.max(journal.record_count);
                let again = Journal::parse(&journal.compact().unwrap()).unwrap();
                assert_eq!((again.pending_reloads(), again.next_number()), (journal.pending_reloads(), 1));
            }
            journal.add(JournalRecord::Intent { n, row: "swap".into(), change: change.clone() }).unwrap();
            journal.add(JournalRecord::Undone { n }).unwrap();
        }
        assert!(longest > 0 && longest < 70 && journal.record_count < 70, "{longest}");
        assert!(journal.pending_reloads().contains(&Reload::Units));
    }

    #[test]
    fn a_number_that_nobody_counts_to_is_refused_and_every_other_has_a_next() {
        for n in [u64::MAX, ENTRY_NUMBER_LIMIT] {
            let error = Journal::parse(&text(&[intent(1), intent(n)])).unwrap_err();
            assert!(matches!(error, JournalError::Number { line: 2, .. }), "{error}");
        }
        assert_eq!(
            Journal::parse(&text(&[intent(ENTRY_NUMBER_LIMIT - 1)])).unwrap().next_number(),
            ENTRY_NUMBER_LIMIT
        );
    }
}
