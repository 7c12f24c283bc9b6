//! Undoes Muster's changes to the host. Each change is recorded in a journal file, which is read backwards here.
//! Anything that somebody else has changed since is reported and left alone, and so is what other software may
//! need. A `row` is the host requirement for which a change was made.

mod shared;

use std::path::Path;

use muster_core::profile::{Level, METADATA_ROW, METADATA_USERS_ROW, row};
use muster_core::types::chain;
use muster_sys::edge::net::metadata_block::MetadataBlock;

use self::shared::OtherSoftware;
use crate::apply::{outcome_of, run_pending_reloads};
use crate::change_state::{ChangeState, change_state};
use crate::journal_file::JournalFile;
use crate::probe::{metadata_users, read_metadata_block};
use crate::{
    Change, Content, FileState, HostAct, HostError, JournalEntry, JournalRecord, Machine, StepOutcome,
    StepReport,
};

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
    if metadata_users::read_block(machine.tree()).yes().is_some_and(|block| *block != MetadataBlock::Missing)
    {
        reports.push(StepReport {
            row: METADATA_USERS_ROW.into(),
            level: Level::Needed,
            what: HostAct::OpenMetadataToUsers.to_string(),
            outcome: outcome_of(machine.open_metadata_to_users()),
        });
    }
    Ok(reports)
}

async fn undo_journal<M: Machine>(machine: &mut M) -> Result<Vec<StepReport>, HostError> {
    let mut journal = JournalFile::load(machine)?;
    let entries: Vec<JournalEntry> = journal.journal.entries().rev().cloned().collect();
    let others = OtherSoftware::find(machine.tree());
    let mut kept: Vec<Change> = Vec::new();
    let mut reports = Vec::new();
    for entry in entries {
        if kept.iter().any(|later| is_built_on(later, &entry.change)) {
            continue;
        }
        if let Some(user) = others.find_user(&entry)
            && change_state(machine.tree(), &entry.change) == ChangeState::After
        {
            if let Some(text) = others.shrink_sysctl_file(&entry) {
                rewrite(machine, &mut journal, &entry, &text)?;
            }
            let outcome = StepOutcome::Kept(format!("{user} may need it"));
            reports.push(report(&entry, describe_kept(&entry.change), outcome));
            kept.push(entry.change);
            continue;
        }
        let outcome = undo_if_untouched(machine, &entry.change).await;
        if matches!(outcome, StepOutcome::Done | StepOutcome::AlreadySo) {
            journal.write(machine, JournalRecord::Undone { n: entry.n })?;
        }
        reports.push(report(&entry, format!("restore {}", entry.change), outcome));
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

fn report(entry: &JournalEntry, what: String, outcome: StepOutcome) -> StepReport {
    let level = row(&entry.row).map_or(Level::Recommended, |row| row.level);
    StepReport { row: entry.row.clone(), level, what, outcome }
}

fn describe_kept(change: &Change) -> String {
    match change {
        Change::Sysctl { key, after, .. } => format!("{key} = {after}"),
        Change::Swap { path, .. } => format!("no swap on {path}"),
        other => other.to_string(),
    }
}

/// Whether the earlier change must stay with the later one: it wrote the same file, or made its directory.
fn is_built_on(later: &Change, earlier: &Change) -> bool {
    match (later, earlier) {
        (Change::File { path, .. }, Change::File { path: base, .. } | Change::Directory { path: base }) => {
            Path::new(path).starts_with(base)
        }
        _ => false,
    }
}

/// Gives the file of this entry another text. That is a change of its own, which a later revert undoes first.
fn rewrite<M: Machine>(
    machine: &mut M,
    journal: &mut JournalFile,
    entry: &JournalEntry,
    text: &str,
) -> Result<(), HostError> {
    let Change::File { path, after: Some(current @ FileState::File { mode, uid, gid, .. }), .. } =
        &entry.change
    else {
        return Ok(());
    };
    let wanted = FileState::File { content: Content::new(text), mode: *mode, uid: *uid, gid: *gid };
    if wanted == *current {
        return Ok(());
    }
    let n = journal.journal.next_number();
    let change =
        Change::File { path: path.clone(), before: Some(current.clone()), after: Some(wanted.clone()) };
    journal.write(machine, JournalRecord::Intent { n, row: entry.row.clone(), change })?;
    machine.put(path, Some(&wanted))?;
    journal.write(machine, JournalRecord::Done { n })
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
