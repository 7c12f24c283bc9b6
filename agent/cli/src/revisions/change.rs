//! Makes one change to the cluster's settings: shows a preview, lets the machines check the change, takes a backup
//! and rolls the change out as a new revision.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, ensure};
use muster_backup::rehearsal::Rehearsal;
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::{Answer, reserve_stdout};
use muster_client::cli::status::current;
use muster_client::cli::terminal::screen;
use muster_client::cli::{DONE, FAILED, print_json};
use muster_config::compare::describe_differences;
use muster_config::description::MAX_BYTES;
use muster_config::{Env, Loaded};
use muster_core::config::Settings;
use muster_core::config::revisions::Revisions;
use muster_core::decide::admission::Operation;
use muster_core::order::{OrderId, OrderKind, Receipt, State};
use muster_core::status::Status;
use muster_core::types::CaHash;
use muster_drivers::occupant::check_address_is_free;
use muster_k3s::Paths;
use muster_policies::revisions::receipt::Overview;
use muster_sys::edge::clock;

use super::edit::Draft;
use super::manifests::await_manifests;
use super::preview::{is_healthy, list_machines_to_align, print_effects, print_file_notes, print_overrides};
use super::progress::{collect_votes, resume_rollout, roll_out};
use super::state::{find_highest_number, read_overview, read_stored};
use super::store_check::warn_of_unusable_store;
use crate::backup;
use crate::backup::rehearsal::{Purpose, rehearse};
use crate::rollout::require_admission;
use muster_daemon::revisions::check::Checker;
use muster_daemon::revisions::preview::Effects;

const NO_CHANGE: &str = "The cluster has these settings already.";

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ChangeArgs {
    /// Do not ask for confirmation.
    #[arg(long)]
    pub(super) yes: bool,
    /// Return once the change has passed its checks. The rollout continues in the background.
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Do not test the change in a sandbox first.
    #[arg(long)]
    pub(super) no_rehearsal: bool,
    /// Only show what would change, restart or be deleted.
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// A function that applies the operator's change to the draft of the next revision.
type Edit<'a> = &'a dyn Fn(&mut Draft<'_>) -> anyhow::Result<()>;

/// A change that has passed this server's checks, with the settings before and after it.
struct Proposal {
    ca: CaHash,
    before: Loaded,
    after: Loaded,
    effects: Effects,
}

impl Proposal {
    /// The lines that describe the change in the preview and the history.
    fn list_lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.effects.changes.iter().map(ToString::to_string).collect();
        if !self.effects.aligned.is_empty() {
            let machines = self.effects.aligned.join(", ");
            lines.push(format!(
                "these machines differ from this server, so k3s may restart there: {machines}"
            ));
        }
        if lines.is_empty() {
            // No effective value changes. A value only moves between a machine's files and the revision.
            lines = describe_differences(&self.before.revision, &self.after.revision);
            if self.before.revision.described != self.after.revision.described {
                lines.push(
                    "no setting changes. Muster records what the description has, for --prune".to_owned(),
                );
            }
        }
        lines
    }

    fn print(&self, status: &Status, overview: &Overview) {
        for line in self.list_lines() {
            println!("  {line}");
        }
        print_effects(&self.effects, status);
        print_file_notes(&self.before.revision, &self.after);
        if let Some(note) = self.after.settings.explain_api_only_address()
            && self.before.settings.explain_api_only_address().as_ref() != Some(&note)
        {
            paragraph!("{note}");
        }
        print_overrides(&self.effects, overview);
    }
}

pub(super) fn add_nothing_changed(cause: anyhow::Error) -> anyhow::Error {
    anyhow!("{cause:#}. Nothing was changed")
}

/// Fails unless this runs as root on a server. The server need not be healthy, because the change may be the fix.
pub(super) fn require_server(ctx: &Invocation) -> anyhow::Result<()> {
    require_root("muster config changes the cluster")?;
    ensure!(
        ctx.read_ledger()?.is_member_server(),
        "this machine is not a server. Nothing was changed. To find one: muster status"
    );
    Ok(())
}

/// Reads the status and the overview of the machines. Fails unless this is a server on which Muster runs.
fn read_state(ctx: &Invocation) -> anyhow::Result<(Status, Overview)> {
    require_server(ctx)?;
    let status = ctx.status()?;
    ensure!(
        current(&status).is_some_and(|status| status.certificate.is_some()),
        "Muster does not run here, or cannot start. Nothing was changed. If the last change is the cause: muster config undo"
    );
    Ok((status, read_overview(ctx)?))
}

/// Shows a change without making it. Returns whether there is one.
pub(super) fn preview(ctx: &Invocation, edit: Edit<'_>) -> anyhow::Result<bool> {
    reserve_stdout(ctx);
    let (status, overview) = read_state(ctx)?;
    let (proposal, _) = make_proposal(ctx, &status, &overview, edit)?;

    match &proposal {
        Some(proposal) if ctx.json => print_json(&proposal.effects)?,
        None if ctx.json => print_json(&Effects::default())?,
        Some(proposal) => {
            println!("This would change:");
            proposal.print(&status, &overview);
        }
        None => println!("{NO_CHANGE}"),
    }
    Ok(proposal.is_some())
}

pub(super) fn change(ctx: &Invocation, args: ChangeArgs, edit: Edit<'_>) -> anyhow::Result<u8> {
    if args.dry_run {
        return preview(ctx, edit).map(|_| DONE);
    }

    reserve_stdout(ctx);
    let (status, overview) = read_state(ctx)?;
    let stored = read_stored(ctx)?;
    let (proposal, given_files) =
        make_proposal(ctx, &status, &overview, edit).map_err(add_nothing_changed)?;
    // An edit may change nothing only because a running rollout has the same values. That rollout may still be
    // rolled back, so such an edit must pass admission, too.
    if proposal.is_some() || stored.as_ref().is_some_and(Revisions::is_trying_new_settings) {
        require_admission(&status, Operation::ChangeSettings)?;
    }
    let Some(proposal) = proposal else {
        let awaited = if args.no_wait { BTreeSet::new() } else { given_files };
        return report_no_change(ctx, stored.as_ref(), &awaited);
    };

    let highest_number = find_highest_number(stored.as_ref(), &overview).map_err(add_nothing_changed)?;
    let next = proposal.after.revision.clone();
    let proposed = Revisions::propose(stored.as_ref(), &proposal.ca, &status.node.name, next, highest_number)
        .context("another change is being rolled out. See muster config diff, or stop it: muster config undo")
        .map_err(add_nothing_changed)?;

    println!("Revision {}:", proposed.stamp.number);
    proposal.print(&status, &overview);
    // Every live machine checks the proposal, and must vote for it.
    if !screen::is_confirmed(args.yes) || !collect_votes(ctx, &proposed)? {
        return Ok(FAILED);
    }
    back_up_and_rehearse(ctx, args, &status, &proposal).map_err(add_nothing_changed)?;
    warn_of_unusable_store(&proposal.before, &proposal.after);

    let begun = proposed.begin(proposal.list_lines(), clock::wall_seconds());
    let begun = Revisions { overrides_pause: status.paused().is_some(), ..begun };
    let code = roll_out(ctx, &begun, &given_files, args.no_wait)?;

    if code == DONE && !args.no_wait {
        back_up_result(ctx, &proposal.after.settings);
    }
    Ok(code)
}

/// Finishes a change or an undo that was submitted before the connection was lost.
pub(crate) fn resume(
    ctx: &Invocation,
    change: &Revisions,
    files: &BTreeSet<String>,
    no_wait: bool,
) -> anyhow::Result<u8> {
    let code = resume_rollout(ctx, change, files, no_wait)?;
    if code == DONE && !no_wait {
        back_up_result(ctx, &ctx.settings()?);
    }
    Ok(code)
}

/// Takes a backup after a change, because scripts expect the latest backup to include their change.
pub(super) fn back_up_result(ctx: &Invocation, settings: &Settings) {
    match backup::make_manual_backup(ctx, settings) {
        Ok(backup_header) => println!("Backup {} has the change.", backup_header.id),
        Err(cause) => paragraph!("The change is complete, although {cause:#}."),
    }
}

/// It still awaits the manifests among `files`, or a command that has failed would pass when it is repeated.
fn report_no_change(
    ctx: &Invocation,
    stored: Option<&Revisions>,
    files: &BTreeSet<String>,
) -> anyhow::Result<u8> {
    println!("{NO_CHANGE}");
    let id = OrderId::new(OrderKind::Revision, stored.map_or(0, |stored| stored.in_force().number));
    let is_running = stored.is_some_and(Revisions::is_trying_new_settings);
    let receipt = Receipt::new(id, if is_running { State::Running } else { State::Done });

    let answer = await_manifests(ctx, files, Answer { code: DONE, receipt })?;
    if ctx.json {
        print_json(&answer.receipt)?;
    }
    Ok(answer.code)
}

/// Applies the edit to a copy of the current revision, and checks the result. `None` if the edit changes nothing.
/// It also returns the names of the files that the operator has given.
fn make_proposal(
    ctx: &Invocation,
    status: &Status,
    overview: &Overview,
    edit: Edit<'_>,
) -> anyhow::Result<(Option<Proposal>, BTreeSet<String>)> {
    let record = ctx.read_ledger()?;
    let ca = record.certificate.as_ref().context("this machine knows no cluster")?.ca_hash.clone();
    let before = ctx.load()?;
    let paths = Paths::of(&before.settings);
    let checker =
        Checker { paths: &paths, env: Env::of_command(), flags: &ctx.flags, address: status.node.address };

    let mut draft = Draft {
        checker: &checker,
        before: &before,
        revision: before.revision.clone(),
        given_files: BTreeSet::new(),
    };
    edit(&mut draft)?;
    let given_files = std::mem::take(&mut draft.given_files);
    let has_same_record = before.revision.described == draft.revision.described;
    if has_same_record && before.revision.differences(&draft.revision).is_empty() {
        return Ok((None, given_files));
    }

    draft.revision.number += 1;
    draft.attach_named_files()?;
    let size = serde_json::to_vec(&draft.revision)?.len();
    ensure!(size <= MAX_BYTES, "the cluster's files may have 4 MiB in all");

    let after = checker.check_proposal(&draft.revision, &record)?;
    check_address_is_free(&checker, &after.settings, &record, status.peers.iter().map(|peer| peer.address))?;
    let mut effects = Effects::of(&paths, &ca, &before, &after)?;
    effects.aligned = list_machines_to_align(&paths, &before.revision, &after.revision, overview);
    Ok((Some(Proposal { ca, before, after, effects }), given_files))
}

fn back_up_and_rehearse(
    ctx: &Invocation,
    args: ChangeArgs,
    status: &Status,
    proposal: &Proposal,
) -> anyhow::Result<()> {
    let Proposal { before, after, effects, .. } = proposal;
    if !is_healthy(status) {
        println!("This server is not healthy, so Muster makes no backup and no rehearsal.");
        return Ok(());
    }

    match backup::make_manual_backup(ctx, &before.settings) {
        Ok(backup_header) => println!("Backup {} is from before the change.", backup_header.id),
        Err(cause) => paragraph!("The change continues, although {cause:#}."),
    }

    if effects.restarts_servers && !args.no_rehearsal {
        let rehearsal =
            Rehearsal::of_change(&before.settings, &before.revision, &after.settings, &after.revision);
        rehearse(ctx, &after.settings, &rehearsal, Purpose::BeforeChange)?;
    }
    Ok(())
}
