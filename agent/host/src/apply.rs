//! Applies a plan of host changes (swap, modules, sysctls, files). Each change is checked again, recorded as an
//! intent in a write-ahead journal, made, and recorded as done, so the next run can continue after a crash. A
//! "row" is one requirement in Muster's table of what a host needs.

use std::time::Duration;

use muster_core::profile::{Level, ROWS, RowKind, row};
use muster_core::types::{Known, chain};
use muster_sys::edge::clock;
use serde::Serialize;

use crate::change_state::{ChangeState, change_state};
use crate::facts::kernel;
use crate::journal_file::JournalFile;
use crate::probe::{probe_again, probe_module_effect, probe_with, read_data_dir};
use crate::{
    Change, HostAct, HostError, HostPlan, HostRequirements, HostStep, JournalRecord, Machine, Reload, Tree,
    plan,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "outcome", content = "cause")]
pub enum StepOutcome {
    Done,
    AlreadySo,
    /// Somebody else changed it since the check, so it was not touched.
    ChangedByOthers(String),
    /// A revert has kept the change, because other software may need it.
    Kept(String),
    /// It failed, and the old state remains.
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StepReport {
    pub row: String,
    /// Whether the row is required or only recommended. A recommended step that fails blocks nothing.
    pub level: Level,
    pub what: String,
    #[serde(flatten)]
    pub outcome: StepOutcome,
}

impl StepReport {
    pub fn succeeded(&self) -> bool {
        matches!(self.outcome, StepOutcome::Done | StepOutcome::AlreadySo | StepOutcome::Kept(_))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PreparationResult {
    /// The plan after the last change. Its remaining steps are those that failed.
    pub plan: HostPlan,
    /// Every step of every round.
    pub reports: Vec<StepReport>,
}

/// The most rounds of checks and changes. One change can reveal more: a module adds sysctls, and a reload adds
/// generated units. If more rounds are needed, something else is reverting the changes.
const ROUND_LIMIT: usize = 4;

/// How long the list of listening ports is reused. Most rounds are quicker, but turning swap off may take minutes.
const LISTENERS_MAX_AGE: Duration = Duration::from_secs(1);

/// Checks, plans and applies until nothing is left to do, or nothing more succeeds.
pub async fn prepare<M: Machine>(
    machine: &mut M,
    wanted: &HostRequirements,
) -> Result<PreparationResult, HostError> {
    let mut reports = Vec::new();
    let data_dir = wanted.data_dir.as_deref();
    let mut fully_probed_at = clock::now();
    let mut facts = probe_with(machine.tree(), machine.scope(), data_dir);
    for _ in 0..ROUND_LIMIT {
        let round_plan = plan(&facts, wanted);
        let round = apply(machine, &round_plan).await?;
        let changed = round.iter().any(|report| report.outcome == StepOutcome::Done);
        reports.extend(round);
        if !changed {
            return Ok(PreparationResult { plan: round_plan, reports });
        }
        // `probe_again` reuses the list of listening ports, and `probe_with` reads everything.
        let now = clock::now();
        facts = if now - fully_probed_at < LISTENERS_MAX_AGE {
            probe_again(machine.tree(), machine.scope(), &facts)
        } else {
            fully_probed_at = now;
            probe_with(machine.tree(), machine.scope(), data_dir)
        };
        read_data_dir(machine.tree(), &mut facts, data_dir);
    }
    Ok(PreparationResult { plan: plan(&facts, wanted), reports })
}

/// Does the steps of a plan in order. First finishes the incomplete changes of an earlier run. Without steps
/// it reads the journal and writes nothing.
///
/// # Errors
/// When the journal cannot be read, trusted or written: then no further change is made. A failed step is no error.
pub async fn apply<M: Machine>(machine: &mut M, plan: &HostPlan) -> Result<Vec<StepReport>, HostError> {
    let journal = JournalFile::load(machine)?;
    if plan.steps.is_empty() && !journal.journal.has_unfinished_work() {
        return Ok(Vec::new());
    }
    machine.lock()?;
    let reports = apply_under_lock(machine, plan).await;
    machine.unlock();
    reports
}

async fn apply_under_lock<M: Machine>(
    machine: &mut M,
    plan: &HostPlan,
) -> Result<Vec<StepReport>, HostError> {
    // Read again, because another process may have changed it before this one had the lock.
    let mut journal = JournalFile::load(machine)?;
    journal.resolve_interrupted(machine)?;
    let mut reports = Vec::new();
    for steps in group_sysctls(&plan.steps) {
        let [step] = steps else {
            reports.extend(perform_group(machine, &mut journal, steps).await?);
            continue;
        };
        let outcome = match &step.act {
            HostAct::ReloadUnits => reload(machine, &mut journal, Reload::Units).await?,
            HostAct::BlockMetadata(is_on) => outcome_of(machine.block_metadata(*is_on)),
            HostAct::CloseMetadataToUsers => outcome_of(machine.close_metadata_to_users()),
            HostAct::OpenMetadataToUsers => outcome_of(machine.open_metadata_to_users()),
            HostAct::UfwDelete { rule } => {
                let allow = false;
                outcome_of(machine.ufw(allow, rule).await)
            }
            act => perform(machine, &mut journal, step.row, act).await?,
        };
        reports.push(report(step, outcome));
    }
    reports.extend(run_pending_reloads(machine, &mut journal).await?);
    Ok(reports)
}

/// Groups consecutive sysctls, so that they share one journal sync, which takes far longer than setting them. Every
/// other step is a group of its own.
fn group_sysctls(steps: &[HostStep]) -> Vec<&[HostStep]> {
    let is_sysctl = |step: &HostStep| matches!(step.act, HostAct::SetSysctl { .. });
    steps.chunk_by(|step, next| is_sysctl(step) && is_sysctl(next)).collect()
}

pub(super) fn outcome_of(result: Result<(), HostError>) -> StepOutcome {
    match result {
        Ok(()) => StepOutcome::Done,
        Err(error) => StepOutcome::Failed(chain(&error)),
    }
}

fn report(step: &HostStep, outcome: StepOutcome) -> StepReport {
    StepReport { row: step.row.into(), level: step.level, what: step.act.to_string(), outcome }
}

/// Makes each program whose files have changed reload them, and reports the outcomes.
pub(super) async fn run_pending_reloads<M: Machine>(
    machine: &mut M,
    journal: &mut JournalFile,
) -> Result<Vec<StepReport>, HostError> {
    let mut reports = Vec::new();
    for what in journal.journal.pending_reloads().clone() {
        let outcome = reload(machine, journal, what).await?;
        let row_name = match what {
            Reload::Units => "swap",
            Reload::NetworkManager => "network-manager",
            Reload::Firewalld => "firewall",
            Reload::Logind => "shutdown",
        };
        let level = row(row_name).map_or(Level::Recommended, |row| row.level);
        reports.push(StepReport {
            row: row_name.into(),
            level,
            what: format!("let {what} read its files again"),
            outcome,
        });
    }
    Ok(reports)
}

async fn reload<M: Machine>(
    machine: &mut M,
    journal: &mut JournalFile,
    what: Reload,
) -> Result<StepOutcome, HostError> {
    if !journal.journal.pending_reloads().contains(&what) {
        return Ok(StepOutcome::AlreadySo);
    }
    match machine.reload(what).await {
        Ok(()) => {
            journal.write(machine, JournalRecord::Reloaded { what })?;
            Ok(StepOutcome::Done)
        }
        Err(error) => Ok(StepOutcome::Failed(chain(&error))),
    }
}

/// Performs one act. For a file, it first creates the missing directories, each as a change of its own.
async fn perform<M: Machine>(
    machine: &mut M,
    journal: &mut JournalFile,
    row: &str,
    act: &HostAct,
) -> Result<StepOutcome, HostError> {
    let change = match try_without_new_entry(machine, journal, act).await {
        Attempt::NeedsEntry(change) => change,
        Attempt::Finished(outcome) => return Ok(outcome),
    };
    if let Change::File { path, after: Some(_), .. } = &change {
        for directory in missing_parents(machine.tree(), path) {
            let made = perform_one(machine, journal, row, Change::Directory { path: directory }).await?;
            if let StepOutcome::Failed(_) = made {
                return Ok(made);
            }
        }
    }
    perform_one(machine, journal, row, change).await
}

enum Attempt {
    Finished(StepOutcome),
    /// Nothing was done, because this change must be written to the journal first.
    NeedsEntry(Change),
}

/// Finishes an act if that needs no new journal entry: there is nothing to change, or the journal has the change.
/// `Before`, `After` and `Foreign` mean that the host has the old, the wanted or any other state.
async fn try_without_new_entry<M: Machine>(machine: &mut M, journal: &JournalFile, act: &HostAct) -> Attempt {
    let Some(change) = Change::of(act) else { return Attempt::Finished(StepOutcome::AlreadySo) };
    let outcome = match change_state(machine.tree(), &change) {
        ChangeState::Before if is_journaled(journal, &change) => redo(machine, &change).await,
        ChangeState::Before => return Attempt::NeedsEntry(change),
        ChangeState::After => StepOutcome::AlreadySo,
        ChangeState::Foreign => {
            StepOutcome::ChangedByOthers(format!("{change} changed since it was looked at"))
        }
        ChangeState::Unknown(cause) => StepOutcome::Failed(cause),
    };
    Attempt::Finished(outcome)
}

/// Whether the journal already has this change, which somebody else then undid. It gets no second entry, because
/// the first has the state from before Muster, and the journal must not grow with every repair.
fn is_journaled(journal: &JournalFile, change: &Change) -> bool {
    journal.journal.entries().filter(|entry| entry.done).any(|entry| match (&entry.change, change) {
        (Change::Sysctl { key, after, .. }, Change::Sysctl { key: new_key, after: wanted, .. }) => {
            key == new_key && after == wanted
        }
        (Change::Swap { path, .. }, Change::Swap { path: new_path, .. }) => path == new_path,
        (Change::Ufw { rule }, Change::Ufw { rule: new_rule }) => rule == new_rule,
        _ => false,
    })
}

async fn redo<M: Machine>(machine: &mut M, change: &Change) -> StepOutcome {
    let result = make_change(machine, change).await;
    match (change_state(machine.tree(), change), result) {
        (ChangeState::After, _) => StepOutcome::Done,
        (_, Err(error)) => StepOutcome::Failed(chain(&error)),
        (_, Ok(())) => StepOutcome::Failed(format!("{change}: the change was accepted and had no effect")),
    }
}

/// Makes several changes. All intents are written before the first change. After a crash, the next run checks
/// on the host which changes were made.
async fn perform_group<M: Machine>(
    machine: &mut M,
    journal: &mut JournalFile,
    steps: &[HostStep],
) -> Result<Vec<StepReport>, HostError> {
    let mut attempts = Vec::new();
    let mut intents = Vec::new();
    for step in steps {
        let n = journal.journal.next_number() + intents.len() as u64;
        let attempt = try_without_new_entry(machine, journal, &step.act).await;
        if let Attempt::NeedsEntry(change) = &attempt {
            intents.push(JournalRecord::Intent { n, row: step.row.to_owned(), change: change.clone() });
        }
        attempts.push((step, n, attempt));
    }
    if !intents.is_empty() {
        let synced = true;
        journal.write_all(machine, intents, synced)?;
    }
    let mut reports = Vec::new();
    for (step, n, attempt) in attempts {
        let outcome = match attempt {
            Attempt::NeedsEntry(change) => make_and_check(machine, journal, n, change).await?,
            Attempt::Finished(outcome) => outcome,
        };
        reports.push(report(step, outcome));
    }
    Ok(reports)
}

/// Makes one change between its two journal records.
async fn perform_one<M: Machine>(
    machine: &mut M,
    journal: &mut JournalFile,
    row: &str,
    change: Change,
) -> Result<StepOutcome, HostError> {
    let n = journal.journal.next_number();
    journal.write(machine, JournalRecord::Intent { n, row: row.to_owned(), change: change.clone() })?;
    make_and_check(machine, journal, n, change).await
}

/// Makes a change whose intent is already written as entry `n` of the journal.
async fn make_and_check<M: Machine>(
    machine: &mut M,
    journal: &mut JournalFile,
    n: u64,
    change: Change,
) -> Result<StepOutcome, HostError> {
    let result = make_change(machine, &change).await;
    // The effect counts, not the exit code: modprobe fails if a feature is built in, and a rename may have
    // worked although its directory could not be synced.
    match (change_state(machine.tree(), &change), result) {
        (ChangeState::After, _) => {
            journal.write(machine, JournalRecord::Done { n })?;
            Ok(StepOutcome::Done)
        }
        (ChangeState::Before, _) if has_module_feature(machine.tree(), &change) => {
            // The module is built in, so there is nothing to unload later.
            journal.write(machine, JournalRecord::Undone { n })?;
            Ok(StepOutcome::Done)
        }
        (ChangeState::Before, Err(error)) => {
            journal.write(machine, JournalRecord::Undone { n })?;
            let cause = chain(&error);
            Ok(StepOutcome::Failed(match (&change, kernel::explain_modprobe_error(&cause)) {
                (Change::Module { .. }, Some(meaning)) => format!("{cause}; {meaning}"),
                _ => cause,
            }))
        }
        (ChangeState::Before, Ok(())) => {
            journal.write(machine, JournalRecord::Undone { n })?;
            Ok(StepOutcome::Failed(format!("{change}: the change was accepted and had no effect")))
        }
        (ChangeState::Foreign, result) => {
            // The state is neither the old nor the wanted one. Keep the entry, because it has the old state.
            journal.write(machine, JournalRecord::Done { n })?;
            let cause =
                result.err().map_or_else(|| "it came out different".to_owned(), |error| chain(&error));
            Ok(StepOutcome::ChangedByOthers(format!("{change}: {cause}")))
        }
        (ChangeState::Unknown(cause), result) => {
            // The intent stays open, so that the next run checks the host again.
            Ok(StepOutcome::Failed(result.err().map_or(cause, |error| chain(&error))))
        }
    }
}

/// Whether the change loads a module whose feature the kernel already offers, such as a file system.
fn has_module_feature(tree: &Tree, change: &Change) -> bool {
    let Change::Module { name } = change else { return false };
    let effect = ROWS.iter().find_map(|row| match row.kind {
        RowKind::Module(module, effect) if module == name => Some(effect),
        _ => None,
    });
    let file_systems = tree.read_text("/proc/filesystems").map(|text| kernel::parse_filesystems(&text));
    effect.is_some_and(|effect| probe_module_effect(tree, effect, &file_systems) == Known::Yes(()))
}

async fn make_change<M: Machine>(machine: &mut M, change: &Change) -> Result<(), HostError> {
    match change {
        Change::File { path, after, .. } => machine.put(path, after.as_ref()),
        Change::Directory { path } => machine.make_directory(path),
        Change::Swap { path, .. } => machine.swap_off(path).await,
        Change::Module { name } => machine.load_module(name).await,
        Change::Package { package, manager } => machine.install(*manager, package.name(*manager)).await,
        Change::Ufw { rule } => {
            let allow = true;
            machine.ufw(allow, rule).await
        }
        Change::Sysctl { key, after, .. } => machine.set_sysctl(key, after),
    }
}

/// Directories on the way to a path that are not there, outermost first.
fn missing_parents(tree: &Tree, path: &str) -> Vec<String> {
    let mut missing: Vec<String> = std::path::Path::new(path)
        .ancestors()
        .skip(1)
        .map(|parent| parent.to_string_lossy().into_owned())
        .take_while(|parent| tree.exists(parent).is_absent())
        .collect();
    missing.reverse();
    missing
}
