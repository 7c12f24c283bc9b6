//! The journal with its file. It is written before the host is changed. After a crash, the state of the host
//! completes it.

use muster_core::types::{Known, chain};

use crate::change_state::{ChangeState, change_state};
use crate::journal::line;
use crate::{Change, HostError, Journal, JournalRecord, Machine, Scope};

pub(super) struct JournalFile {
    pub(super) journal: Journal,
}

impl JournalFile {
    pub(super) fn load<M: Machine>(machine: &M) -> Result<Self, HostError> {
        let journal = match machine.journal() {
            Known::Yes(text) => Journal::parse(&text)?,
            Known::Absent => Journal::default(),
            Known::Unknown(unread) => return Err(HostError::JournalRead(unread)),
        };
        Ok(Self { journal })
    }

    /// Writes to the file first, then updates the memory.
    ///
    /// An intent is synced, because its change must never exist without it. So is an undone change: otherwise
    /// Muster could later take an equal value set by somebody else for its own. The end of a change is not
    /// synced. If a power cut removes it, Muster checks the host again.
    pub(super) fn write<M: Machine>(
        &mut self,
        machine: &mut M,
        record: JournalRecord,
    ) -> Result<(), HostError> {
        let synced = matches!(record, JournalRecord::Intent { .. } | JournalRecord::Undone { .. });
        self.write_all(machine, vec![record], synced)
    }

    /// Writes several records at once.
    pub(super) fn write_all<M: Machine>(
        &mut self,
        machine: &mut M,
        records: Vec<JournalRecord>,
        synced: bool,
    ) -> Result<(), HostError> {
        if self.journal.wants_rewriting() {
            let text = self.journal.rewritten().map_err(unwritable)?;
            machine.journal_replace(Some(&text))?;
        }
        let lines: Result<String, _> = records.iter().map(line).collect();
        machine.journal_append(&lines.map_err(unwritable)?, synced)?;
        for record in records {
            // The numbers are from this journal, so the records fit it.
            let _ = self.journal.add(record);
        }
        Ok(())
    }

    /// Checks on the host the result of every change without an end.
    pub(super) fn finish_open<M: Machine>(&mut self, machine: &mut M) -> Result<(), HostError> {
        let open: Vec<_> = self.journal.entries().filter(|entry| !entry.done).cloned().collect();
        for entry in open {
            if let Change::File { path, .. } = &entry.change
                && let Err(error) = machine.sweep(path)
            {
                // Its entry stays open, so that the next run tries again.
                tracing::warn!("what an interrupted change left beside {path} stays: {}", chain(&error));
                continue;
            }
            match change_state(machine.tree(), &entry.change) {
                // A foreign state keeps its entry: revert will report it and leave it alone.
                ChangeState::After | ChangeState::Foreign => {
                    self.write(machine, JournalRecord::Done { n: entry.n })?
                }
                ChangeState::Before => self.write(machine, JournalRecord::Undone { n: entry.n })?,
                ChangeState::Unknown(_) => {}
            }
        }
        // In an image no program has the files in memory.
        if machine.scope() == Scope::Image {
            for what in self.journal.pending_reloads().clone() {
                self.write(machine, JournalRecord::Reloaded { what })?;
            }
        }
        Ok(())
    }
}

fn unwritable(error: serde_json::Error) -> HostError {
    HostError::JournalWrite { path: crate::JOURNAL_NAME.into(), source: std::io::Error::other(error) }
}
