//! Undoes Muster's changes to the host. Each change is recorded in a journal file, which is read backwards here.
//! Anything that somebody else has changed since is reported and left alone. A `row` is the host requirement for
//! which a change was made.

use muster_core::profile::{Level, METADATA_ROW, row};
use muster_core::types::chain;
use muster_sys::edge::net::metadata_block::MetadataBlock;

use crate::apply::{outcome_of, run_pending_reloads};
use crate::change_state::{ChangeState, change_state};
use crate::journal_file::JournalFile;
use crate::probe::read_metadata_block;
use crate::{Change, HostAct, HostError, JournalEntry, JournalRecord, Machine, StepOutcome, StepReport};

/// Undoes every change in the journal, the latest first; the journal is removed once it is empty.
///
/// # Errors
/// When the journal cannot be read, trusted or written. A change that cannot be undone is no error: it stays
/// in the journal and is reported.
pub async fn revert<M: Machine>(machine: &mut M) -> Result<Vec<StepReport>, HostError> {
    let mut reports = Vec::new();
    if !machine.journal().is_absent() {
        machine.lock()?;
        let undone = undo_journal(machine).await;
        machine.unlock();
        reports = undone?;
    }
    // The routing rules that keep pods from the cloud's metadata service are not in the journal, because the gate
    // adds them too. So remove them if they are there.
    if read_metadata_block(machine.tree()).yes().is_some_and(|block| *block != MetadataBlock::Missing) {
        reports.push(StepReport {
            row: METADATA_ROW.into(),
            level: Level::Needed,
            what: HostAct::BlockMetadata(false).to_string(),
            outcome: outcome_of(machine.block_metadata(false)),
        });
    }
    Ok(reports)
}

async fn undo_journal<M: Machine>(machine: &mut M) -> Result<Vec<StepReport>, HostError> {
    let mut journal = JournalFile::load(machine)?;
    let entries: Vec<JournalEntry> = journal.journal.entries().rev().cloned().collect();
    let mut reports = Vec::new();
    for entry in entries {
        let outcome = undo_if_untouched(machine, &entry.change).await;
        if matches!(outcome, StepOutcome::Done | StepOutcome::AlreadySo) {
            journal.write(machine, JournalRecord::Undone { n: entry.n })?;
        }
        reports.push(StepReport {
            level: row(&entry.row).map_or(Level::Recommended, |row| row.level),
            what: format!("restore {}", entry.change),
            row: entry.row,
            outcome,
        });
    }
    reports.extend(run_pending_reloads(machine, &mut journal).await?);
    let has_records_of_newer_muster = journal.journal.newer() > 0;
    if has_records_of_newer_muster {
        let cause = "a newer version of muster made changes that this one does not know: run that version's muster revert";
        reports.push(StepReport {
            row: "journal".into(),
            level: Level::Recommended,
            what: "undo everything".into(),
            outcome: StepOutcome::Failed(cause.into()),
        });
    }
    if journal.journal.is_empty() {
        machine.journal_replace(None)?;
    }
    Ok(reports)
}

async fn undo_if_untouched<M: Machine>(machine: &mut M, change: &Change) -> StepOutcome {
    // First remove temporary files that an interrupted apply or revert left next to the file.
    if let Change::File { path, .. } = change
        && let Err(error) = machine.remove_temporary_file(path)
    {
        return StepOutcome::Failed(chain(&error));
    }
    match change_state(machine.tree(), change) {
        ChangeState::Before => StepOutcome::AlreadySo,
        ChangeState::Foreign => StepOutcome::ChangedByOthers(format!(
            "{change} changed since muster changed it; it was not touched, and its old state stays in the journal"
        )),
        ChangeState::Unknown(cause) => StepOutcome::Failed(cause),
        ChangeState::After => match undo(machine, change).await {
            Ok(()) => StepOutcome::Done,
            Err(error) => StepOutcome::Failed(chain(&error)),
        },
    }
}

async fn undo<M: Machine>(machine: &mut M, change: &Change) -> Result<(), HostError> {
    match change {
        Change::File { path, before, .. } => machine.put(path, before.as_ref()),
        Change::Directory { path } => machine.remove_directory(path),
        Change::Swap { path, priority } => machine.swap_on(path, *priority).await,
        Change::Module { name } => machine.unload_module(name).await,
        Change::Package { package, manager } => machine.uninstall(*manager, package.name(*manager)).await,
        Change::Ufw { rule } => machine.ufw(/* allow: */ false, rule).await,
        Change::Sysctl { key, before, .. } => machine.set_sysctl(key, before),
    }
}
