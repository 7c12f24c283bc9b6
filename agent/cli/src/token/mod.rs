//! `muster token rotate` and `muster token show`. A new cluster token passes through three stages on each machine:
//! `Known` (received, not used yet), `Used` and `Done`. The command only saves the token, and Muster's service
//! distributes it. A new token contains its predecessors, so that it also decrypts older backups.

pub(super) mod passwords;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use muster_client::access::find_admin_group;
use muster_client::cli::context::Invocation;
use muster_client::cli::kubeconfig::admins::wait_for_binding;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::terminal::Terminal;
use muster_client::cli::workstation::print_token;
use muster_client::cli::{DONE, FAILED, output, runtime};
use muster_config::token::next_token_file;
use muster_core::config::Settings;
use muster_core::config::next_token::{NextToken, Stage};
use muster_core::decide::admission::Operation;
use muster_core::decide::admission::requirements::check_token_rotation;
use muster_core::gossip::Role;
use muster_core::identity::{GroupToken, successor};
use muster_core::order::rollout::Rotation;
use muster_core::types::Secret;
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;

use self::passwords::PasswordOutcome;
use super::backup;
use super::recover::destroyed::ready_api;
use super::rollout::{ServingServer, require_admission};

const ROTATION_TIMEOUT: Duration = Duration::from_secs(120);
const NO_CLUSTER_TOKEN: &str =
    "this machine has a worker token, and no cluster token. Run this on a server. Nothing was changed";
const WORKER_ADVICE: &str =
    "Workers fetch the new worker token by themselves. For new workers: muster token worker";
const WORKER_ADVICE_AFTER_LEAK: &str =
    "Write the output of muster token worker into each worker's token file, and restart Muster there.";

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct RotateArgs {
    /// The token has leaked: withhold the new one from workers and from machines that are off, and list the
    /// machines that get it.
    #[arg(long)]
    leaked: bool,
    /// Keep k3s's passwords and the worker token, so that k3s is not restarted. The old token then still
    /// gives access to k3s.
    #[arg(long, conflicts_with_all = ["leaked", "passwords"])]
    keep_passwords: bool,
    /// With --leaked, fail if k3s's passwords cannot be changed.
    #[arg(long)]
    passwords: bool,
    /// Wait until k3s's passwords are changed. This is the default on a terminal.
    #[arg(long)]
    wait: bool,
}

pub(super) fn show(ctx: &Invocation) -> anyhow::Result<u8> {
    let settings = ctx.settings()?;
    let token = settings.token.cluster().context(NO_CLUSTER_TOKEN)?;
    if find_unfinished_rotation(&settings.state_dir, token).is_some_and(|next| next.stage == Stage::Known) {
        eprintln!(
            "A change of the token has begun, and this is the old one. For the new one: muster token rotate"
        );
    }
    print_token(ctx, token.expose())
}

fn find_unfinished_rotation(state_dir: &Path, token: &Secret) -> Option<NextToken> {
    let next = next_token_file::FILE
        .read(state_dir)
        .assume_absent("if this file is unreadable, loading the settings fails first");
    next.filter(|next| next.stage != Stage::Done && next.supersedes(token))
}

/// Begins the change, or finds the one in progress. Returns the new token.
fn begin(server: &ServingServer<'_>, token: &Secret, args: RotateArgs) -> anyhow::Result<Secret> {
    let leaked = args.leaked;
    let state_dir = &server.settings.state_dir;
    if let Some(next) = find_unfinished_rotation(state_dir, token) {
        if leaked && !next.leaked {
            next_token_file::FILE.write(state_dir, &NextToken { leaked, ..next.clone() })?;
        }
        eprintln!("A change of the token has begun already. It continues.");
        return Ok(next.token);
    }
    let has_previous_token = server.settings.previous_token.is_some();
    check_token_rotation(has_previous_token).map_err(|cause| anyhow!("{cause}. Nothing was changed"))?;
    // After a leak the rotation is admitted as a repair, so that an attacker's machine cannot block it.
    require_admission(&server.status, if leaked { Operation::Repair } else { Operation::RotateToken })?;
    if !leaked {
        refuse_unfinished_removal(server)?;
    }

    let random = clock::random().context("cannot generate a token")?;
    let token = match changes_passwords(server, args)? {
        true => successor::next_with_passwords(token, random),
        false => successor::next(token, random),
    };
    let token = token.context("the first token of this cluster is too long to be followed by another one")?;

    let mut next = NextToken::new(token, clock::wall_seconds(), leaked);
    // Carry over which machines an earlier rotation left out after a leak.
    if let Some(earlier) = next_token_file::FILE.read(state_dir).into_result()? {
        let gossiped_ids = server.status.peers.iter().filter_map(|peer| peer.id.parse().ok());
        let known: BTreeSet<_> = server.record.peers.keys().cloned().chain(gossiped_ids).collect();
        next.inherit(&earlier, &known, |token| {
            GroupToken::Cluster(token.clone()).id(&server.settings.cluster)
        });
    }
    next_token_file::FILE.write(state_dir, &next)?;
    eprintln!("Every machine gets the new token. k3s keeps running meanwhile.");
    Ok(next.token)
}

/// Whether this rotation also changes k3s's passwords. Fails if it should, but cannot.
fn changes_passwords(server: &ServingServer<'_>, args: RotateArgs) -> anyhow::Result<bool> {
    if args.keep_passwords {
        return Ok(false);
    }
    if let Some(obstacle) = passwords::find_obstacle(&server.settings) {
        // After a leak, rotating only the token is better than nothing, unless `--passwords` insists.
        let accepts_token_only = args.leaked && !args.passwords;
        if !accepts_token_only {
            bail!(
                "k3s's passwords cannot be changed: {obstacle}. Nothing was changed. To rotate only the token, so that \
                 the old one still gives access to k3s: muster token rotate --keep-passwords"
            );
        }
        eprintln!("k3s's passwords cannot be changed: {obstacle}.");
        return Ok(false);
    }
    Ok(true)
}

/// Fails while a removed machine is still leaving, because it gets no new token and could then not finish.
fn refuse_unfinished_removal(server: &ServingServer<'_>) -> anyhow::Result<()> {
    for machine in server.status.machines() {
        let is_removed = server.status.removed.iter().any(|id| id.as_str() == machine.id);
        let is_member =
            machine.live && matches!(machine.role, Role::Server | Role::Agent) && !machine.has_left();
        if is_removed && is_member {
            let name = machine.name;
            bail!(
                "{name} was removed, and has not left yet. Nothing was changed. To finish that: muster remove {name}. \
                 If it does not leave, power it off, or add --leaked"
            );
        }
    }
    Ok(())
}

/// Waits until the administrators' role binding refers to `group`, which revokes kubeconfigs from the old token.
fn await_new_binding(ctx: &Invocation, group: &str) -> anyhow::Result<bool> {
    let http = Http::new();
    Ok(runtime()?.block_on(async {
        let Some(api) = ready_api(ctx, &http).await else { return false };
        matches!(wait_for_binding(&api, group).await, Ok(true))
    }))
}

/// Gives the cluster another token, and waits until every machine that runs uses it.
pub(super) fn rotate(ctx: &Invocation, args: RotateArgs) -> anyhow::Result<u8> {
    let server = ServingServer::here(ctx, "muster token rotate")?;
    let old = server.settings.token.cluster().context(NO_CLUSTER_TOKEN)?;
    let new = begin(&server, old, args)?;
    // The change continues without this command, so the token is printed before anything can interrupt it.
    print_token(ctx, new.expose())?;
    if let Some(cause) = output::flush_and_find_error() {
        eprintln!("The new token could not be printed: {cause}. When the change is over: muster token show");
    }

    let RotateArgs { passwords, wait, .. } = args;
    Ticket::RotateToken { old: old.expose().to_owned(), new: new.expose().to_owned(), passwords, wait }
        .hand_out(ctx);
    finish(ctx, &server, old, &new, passwords, wait)
}

/// Follows a rotation that has begun. `needs_passwords` and `wait` are the flags `--passwords` and `--wait`.
pub(super) fn finish(
    ctx: &Invocation,
    server: &ServingServer<'_>,
    old: &Secret,
    new: &Secret,
    needs_passwords: bool,
    wait: bool,
) -> anyhow::Result<u8> {
    let settings = await_new_token(ctx, server, old, new)?;
    // Wait for the new role binding before the backup, so that a restore does not bring the old one back.
    let are_kubeconfigs_revoked = await_new_binding(ctx, &find_admin_group(&settings.cluster, new))?;
    back_up_with_new_token(ctx, &settings);
    print_token_advice(new, are_kubeconfigs_revoked);

    // Each rotation adds a part to the token. The passwords are new if they are derived from that newest part.
    let has_new_passwords = successor::password_sources(new).first() == Some(&successor::key_source(new));
    // `begin` may have continued an earlier rotation that keeps the passwords.
    if needs_passwords && !has_new_passwords {
        bail!("the change that had begun keeps k3s's passwords. To change them, run this command again");
    }
    let outcome = if !has_new_passwords {
        PasswordOutcome::Kept
    } else if passwords::follow(server, &settings, wait || Terminal::current().stderr)? {
        PasswordOutcome::Changed
    } else {
        PasswordOutcome::Changing
    };

    let state_dir = &server.settings.state_dir;
    let rotation = next_token_file::FILE.read(state_dir).required("the new token is not saved")?;
    if rotation.leaked {
        print_recipients(server, &rotation);
    }
    if has_new_passwords {
        eprintln!("\n{}", if rotation.leaked { WORKER_ADVICE_AFTER_LEAK } else { WORKER_ADVICE });
    }
    eprintln!("{}", passwords::describe_old_token(outcome));
    Ok(if wait && outcome == PasswordOutcome::Changing { FAILED } else { DONE })
}

/// Waits until the rotation is over, and returns the settings from then. Fails unless they have the token `new`.
fn await_new_token(
    ctx: &Invocation,
    server: &ServingServer<'_>,
    old: &Secret,
    new: &Secret,
) -> anyhow::Result<Settings> {
    let is_finished = || find_unfinished_rotation(&server.settings.state_dir, old).is_none();
    if !server.follow_rotation(Rotation::Token, ROTATION_TIMEOUT, is_finished)? {
        bail!(
            "the token is not changed everywhere yet. This continues by itself, so keep the new token that was printed. To see what it \
             waits for: muster why"
        );
    }
    let settings = ctx.settings()?;
    if settings.token.cluster() != Some(new) {
        bail!(
            "another server changed the token at the same time, and its token won. Discard the one that was printed, and run: muster token show"
        );
    }
    Ok(settings)
}

/// Makes a backup, unless the cluster is in an external database. A failure is only reported.
fn back_up_with_new_token(ctx: &Invocation, settings: &Settings) {
    if backup::refusal_if_external(settings).is_none() {
        match backup::make_manual_backup(ctx, settings) {
            Ok(backup) => eprintln!("Backup {} was made. Only the new token decrypts it.", backup.id),
            Err(error) => eprintln!("No backup was made: {error:#}. Run: muster backup now"),
        }
    }
}

fn print_token_advice(new: &Secret, are_kubeconfigs_revoked: bool) {
    eprintln!("The token is changed. Your token files still have the old one.");
    eprintln!("Keep the new token outside the cluster, too. It also decrypts the older backups.");
    if are_kubeconfigs_revoked {
        eprintln!("Administrators' kubeconfigs have lost their rights. For a new one: muster kubeconfig");
        eprintln!("Those from before Muster 0.8.0, and those with --user, work until they expire.");
    } else {
        eprintln!(
            "Administrators' kubeconfigs may still have their rights. Muster keeps trying; see: muster why"
        );
    }
    // A token at its length limit drops its oldest predecessors. Three entries of its history do not count as recent
    // changes: the token itself, the cluster's first token, and the one that is kept for k3s's passwords.
    if successor::is_at_length_limit(new) {
        let changes = successor::token_history(new).len().saturating_sub(3);
        eprintln!(
            "A token can decrypt only backups from the last {changes} rotations. If you archive backups for longer, archive this token with them."
        );
    }
}

/// Lists the other machines that get the new token, so that the operator can spot an intruder's.
fn print_recipients(server: &ServingServer<'_>, rotation: &NextToken) {
    let gets_token = |id: &str| id.parse().is_ok_and(|id| rotation.members.contains(&id));
    eprintln!("\nThese other machines get it. If one is not yours, power it off, and run this again:");
    for peer in server.status.peers.iter().filter(|peer| gets_token(&peer.id)) {
        eprintln!("  {}  {}", peer.name, peer.address);
    }
}
