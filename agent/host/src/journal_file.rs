//! Loads and appends to the write-ahead journal of host changes. An intent is written before each change, and its
//! result afterwards. If a crash loses the result, it is recovered from the state of the host.

use muster_core::types::{Known, chain};

use crate::change_state::{ChangeState, change_state};
use crate::journal::to_json_line;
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
    /// `Intent` is synced, because a change must never exist without its record. `Undone` is synced, or Muster
    /// could later mistake an equal value set by somebody else for its own. `Done` is not synced, because Muster
    /// checks the host again if a power cut loses it.
    pub(super) fn write<M: Machine>(
        &mut self,
        machine: &mut M,
        record: JournalRecord,
    ) -> Result<(), HostError> {
        let synced = matches!(record, JournalRecord::Intent { .. } | JournalRecord::Undone { .. });
        self.write_all(machine, vec![record], synced)
    }

    pub(super) fn write_all<M: Machine>(
        &mut self,
        machine: &mut M,
        records: Vec<JournalRecord>,
        synced: bool,
    ) -> Result<(), HostError> {
        if self.journal.needs_compacting() {
            let text = self.journal.compact().map_err(unwritable)?;
            machine.journal_replace(Some(&text))?;
        }
        let lines: Result<String, _> = records.iter().map(to_json_line).collect();
        machine.journal_append(&lines.map_err(unwritable)?, synced)?;
        for record in records {
            // This cannot fail, because the records' numbers come from this journal.
            let _ = self.journal.add(record);
        }
        Ok(())
    }

    /// Writes the missing result of each interrupted change, by checking on the host whether it took effect.
    pub(super) fn resolve_interrupted<M: Machine>(&mut self, machine: &mut M) -> Result<(), HostError> {
        let interrupted: Vec<_> = self.journal.entries().filter(|entry| !entry.done).cloned().collect();
        for entry in interrupted {
            if let Change::File { path, .. } = &entry.change
                && let Err(error) = machine.remove_temporary_file(path)
            {
                // Its entry stays open, so that the next run tries again.
                tracing::warn!("what an interrupted change left beside {path} stays: {}", chain(&error));
                continue;
            }
            match change_state(machine.tree(), &entry.change) {
                // `Foreign` is neither the old nor the new value, so somebody else has changed it since. Record that
                // as done, too, so that `muster revert` reports it and leaves it alone.
                ChangeState::After | ChangeState::Foreign => {
                    self.write(machine, JournalRecord::Done { n: entry.n })?
                }
                ChangeState::Before => self.write(machine, JournalRecord::Undone { n: entry.n })?,
                ChangeState::Unknown(_) => {}
            }
        }
        // No program runs in an OS image, so record the pending reloads (of systemd, for example) as done.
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
