//! One change of the cluster's settings: the preview, the machines' checks, the backup, and the rollout.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, ensure};
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::reserve_stdout;
use muster_client::cli::status::current;
use muster_client::cli::terminal::screen;
use muster_client::cli::{DONE, FAILED, print_json};
use muster_config::compare::describe_differences;
use muster_config::files::file_kinds::{FileKind, path_of};
use muster_config::{Env, Loaded};
use muster_core::config::Settings;
use muster_core::config::revisions::Revisions;
use muster_core::decide::admission::Operation;
use muster_core::decide::heal::quorum::restart_stops_api;
use muster_core::gossip::Role;
use muster_core::order::check::admit_by_status;
use muster_core::order::{OrderId, OrderKind, Receipt, State};
use muster_core::status::Status;
use muster_core::types::{Phase, Rule, Why, counted, listed};
use muster_features::revisions::receipt::{Machine, Overview};
use muster_k3s::Paths;
use muster_k3s::backup::rehearsal::Rehearsal;
use muster_sys::edge::clock;

use super::edit::Draft;
use super::progress::{collect_votes, roll_out};
use super::state::{find_highest_number, read_overview, read_stored};
use super::store_check::warn_of_unusable_store;
use crate::cli::backup;
use crate::revisions::check::Checker;
use crate::revisions::exchange::MAX_BYTES;
use crate::revisions::named_files::list_named;
use crate::revisions::preview::Effects;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(in crate::cli) struct ChangeArgs {
    /// Do it without asking.
    #[arg(long)]
    pub(super) yes: bool,
    /// Return when the change has passed its checks and begins. It continues without this command.
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Do not try the change in a sandbox first.
    #[arg(long)]
    pub(super) no_rehearsal: bool,
}

type Edit<'a> = &'a dyn Fn(&mut Draft<'_>) -> anyhow::Result<()>;

/// A change that this server accepts.
struct Proposal {
    copy: Revisions,
    before: Loaded,
    after: Loaded,
    effects: Effects,
}

pub(super) fn add_unchanged(cause: anyhow::Error) -> anyhow::Error {
    anyhow!("{cause:#}. Nothing was changed")
}

/// The server need not be healthy, because the change may be the cure.
pub(super) fn require_server(ctx: &Invocation) -> anyhow::Result<()> {
    require_root("muster config changes the cluster")?;
    ensure!(
        ctx.record()?.is_member_server(),
        "this machine is not a server. Nothing was changed. To find one: muster status"
    );
    Ok(())
}

pub(super) fn change(ctx: &Invocation, args: ChangeArgs, edit: Edit<'_>) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    require_server(ctx)?;
    let status = ctx.status()?;
    ensure!(
        current(&status).is_some_and(|status| status.certificate.is_some()),
        "Muster does not run here, or cannot start. Nothing was changed. If the last change is the cause: muster config undo"
    );
    admit_by_status(Operation::ChangeSettings, &status).map_err(|why| describe_refusal(&why))?;

    let overview = read_overview(ctx)?;
    let Some(proposal) = make_proposal(ctx, &status, &overview, edit).map_err(add_unchanged)? else {
        return report_no_change(ctx);
    };
    let Proposal { copy, before, effects, .. } = &proposal;
    let lines = describe_differences(&copy.before, &copy.after, Some(before));

    println!("Revision {}:", copy.stamp.number);
    lines.iter().for_each(|line| println!("  {line}"));
    print_effects(effects, &status);
    print_file_notes(&proposal);
    print_exceptions(&proposal, &overview);
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    if !collect_votes(ctx, copy)? {
        return Ok(FAILED);
    }
    back_up_and_rehearse(ctx, args, &status, &proposal).map_err(add_unchanged)?;
    warn_of_unusable_store(before, &proposal.after);

    let begun = proposal.copy.begin(lines, clock::wall_seconds());
    let code =
        roll_out(ctx, &Revisions { overrides_pause: status.paused().is_some(), ..begun }, args.no_wait)?;

    if code == DONE && !args.no_wait {
        back_up_result(ctx, &proposal.after.settings);
    }
    Ok(code)
}

/// Scripts expect the latest backup to have their change.
pub(super) fn back_up_result(ctx: &Invocation, settings: &Settings) {
    match backup::taken(ctx, settings) {
        Ok(about) => println!("Backup {} has the change.", about.id),
        Err(cause) => paragraph!("The change is complete, although {cause:#}."),
    }
}

/// The advice of some hazards is for requests that wait.
fn describe_refusal(why: &Why) -> anyhow::Error {
    let next = if why.is_any(&[Rule::MusterUpgrade, Rule::SecretsKeyChanging]) {
        "run this command again when that is over"
    } else {
        &why.next
    };
    anyhow!("{}. Nothing was changed. Next: {next}", why.detail)
}

fn report_no_change(ctx: &Invocation) -> anyhow::Result<u8> {
    println!("The cluster has these settings already.");
    if ctx.json {
        let known = read_stored(ctx)?;
        let id = OrderId::new(OrderKind::Revision, known.as_ref().map_or(0, |known| known.in_force().number));
        let is_running = known.is_some_and(|known| known.is_on_trial());
        print_json(&Receipt::new(id, if is_running { State::Running } else { State::Done }))?;
    }
    Ok(DONE)
}

/// `None` if the edit changes nothing.
fn make_proposal(
    ctx: &Invocation,
    status: &Status,
    overview: &Overview,
    edit: Edit<'_>,
) -> anyhow::Result<Option<Proposal>> {
    let record = ctx.record()?;
    let ca = &record.certificate.as_ref().context("this machine knows no cluster")?.ca_hash;
    let known = read_stored(ctx)?;
    let before = ctx.load()?;
    let paths = Paths::of(&before.settings);
    let checker =
        Checker { paths: &paths, env: Env::of_command(), flags: &ctx.flags, address: status.node.address };

    let mut draft = Draft { checker: &checker, before: &before, revision: before.revision.clone() };
    edit(&mut draft)?;
    if before.revision.differences(&draft.revision).is_empty() {
        return Ok(None);
    }

    draft.attach_named_files()?;
    ensure!(
        serde_json::to_vec(&draft.revision)?.len() <= MAX_BYTES,
        "the cluster's files may have 4 MiB in all"
    );

    let highest = find_highest_number(known.as_ref(), overview)?;
    let copy = Revisions::propose(known.as_ref(), ca, &status.node.name, draft.revision, highest).context(
        "another change is being rolled out. See muster config diff, or stop it: muster config undo",
    )?;

    let after = checker.check_proposal(&copy.after, &record)?;
    checker.check_address_is_free(&after.settings, &record, status.peers.iter().map(|peer| peer.address))?;
    let effects = Effects::of(&paths, ca, &before, &after)?;
    Ok(Some(Proposal { copy, before, after, effects }))
}

pub(super) fn is_healthy(status: &Status) -> bool {
    status.phase == Phase::Serving && status.vitals.etcd.as_ref().is_none_or(|etcd| etcd.alarms.is_empty())
}

/// By the status of one of them.
pub(super) fn count_live_servers(status: &Status) -> usize {
    1 + status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server).count()
}

pub(super) fn print_effects(effects: &Effects, status: &Status) {
    let servers = count_live_servers(status);

    match (effects.restarts_servers, effects.restarts_agents) {
        (true, true) => println!("k3s restarts on the servers, one at a time, then on the agents."),
        (true, false) => println!("k3s restarts on the servers, one at a time."),
        (false, true) => println!("k3s restarts on the agents."),
        (false, false) if effects.servers.is_some() => {}
        (false, false) => println!("k3s does not restart."),
    }
    if effects.restarts_servers && !is_healthy(status) {
        println!("Servers that are not healthy do not wait for their turn.");
    } else if effects.restarts_servers && restart_stops_api(servers) {
        println!("With fewer than three running servers, the API is down for some seconds.");
    }
    if effects.closes_api_connections {
        println!("Muster restarts, which closes connections to the API at the floating address.");
    }

    match effects.servers {
        Some(wanted) if wanted < servers => paragraph!(
            "Muster demotes {}.{}",
            counted(servers - wanted, "server"),
            if wanted == 1 { " The cluster then stops when its only server fails." } else { "" }
        ),
        Some(wanted) if wanted > servers => {
            paragraph!("Muster promotes up to {}. k3s restarts there.", counted(wanted - servers, "agent"));
        }
        _ => {}
    }

    if let Some(pause) = status.paused() {
        paragraph!(
            "The cluster was paused on {}. This change is an exception: settings and files change now. \
             Planned restarts, promotions and demotions wait for: muster resume",
            pause.by
        );
    }

    print_list("k3s deletes:", &effects.deleted);
    print_list("These objects stay until you delete them with kubectl:", &effects.orphaned);
}

fn print_list(title: &str, items: &BTreeSet<String>) {
    if !items.is_empty() {
        println!("{title}");
        items.iter().for_each(|item| println!("  {item}"));
    }
}

fn print_file_notes(proposal: &Proposal) {
    let Revisions { before, after, .. } = &proposal.copy;
    let paths = Paths::of(&proposal.after.settings);
    let named = list_named(&paths, &proposal.after);

    for name in before.differences(after).into_iter().filter(|name| after.files.contains_key(*name)) {
        let Ok(path) = path_of(&paths, name) else { continue };
        let is_named = named.iter().any(|file| file.path == path);
        let path = path.display();

        match FileKind::of(name) {
            Some(FileKind::AuditPolicy) if !is_named => {
                paragraph!("k3s uses the policy only with this kube-apiserver-arg: audit-policy-file={path}");
            }
            Some(FileKind::ServerPod) => {
                paragraph!("Every server runs this pod. For agents, too: --as static-pod")
            }
            Some(FileKind::ServerFile) => {
                paragraph!("It replaces {path} on all servers and spares.")
            }
            Some(FileKind::File) => paragraph!("It replaces {path} on every machine, workers included."),
            _ => {}
        }
    }
}

/// The machines on which the change has other effects than here.
fn print_exceptions(proposal: &Proposal, overview: &Overview) {
    let changed = proposal.copy.before.differences(&proposal.copy.after);
    let print_for = |text: &str, applies: &dyn Fn(&Machine) -> bool| {
        let names: Vec<&str> =
            overview.machines.iter().filter(|one| applies(one)).map(|one| &*one.name).collect();
        if !names.is_empty() {
            paragraph!("{text}: {}.", listed(&names));
        }
    };

    print_for("These keep the value in their /etc/muster/override.toml", &|one| {
        one.revision
            .as_ref()
            .is_some_and(|claim| claim.overrides.split(", ").any(|key| changed.contains(key)))
    });
    print_for("These have other values than this server now, so k3s may restart there", &|one| {
        let is_changed = |part: &String| changed.iter().any(|name| name.starts_with(&**part));
        one.differs
            .iter()
            .any(|part| (part.starts_with("k3s.") || part.starts_with("api")) && is_changed(part))
    });
}

fn back_up_and_rehearse(
    ctx: &Invocation,
    args: ChangeArgs,
    status: &Status,
    proposal: &Proposal,
) -> anyhow::Result<()> {
    let Proposal { copy, before, after, effects } = proposal;
    if !is_healthy(status) {
        println!("This server is not healthy, so Muster makes no backup and no rehearsal.");
        return Ok(());
    }

    match backup::taken(ctx, &before.settings) {
        Ok(about) => println!("Backup {} is from before the change.", about.id),
        Err(cause) => paragraph!("The change continues, although {cause:#}."),
    }

    if effects.restarts_servers && !args.no_rehearsal {
        let rehearsal = Rehearsal::of_change(&before.settings, &copy.before, &after.settings, &copy.after);
        backup::rehearse(ctx, &after.settings, &rehearsal)?;
    }
    Ok(())
}
