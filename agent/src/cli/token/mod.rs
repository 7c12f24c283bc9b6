//! `muster token rotate` and `muster token show`.

pub(super) mod passwords;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use muster_client::cli::context::Invocation;
use muster_client::cli::terminal::Terminal;
use muster_client::cli::workstation::print_token;
use muster_client::cli::{DONE, FAILED, output};
use muster_config::token::next_token_file;
use muster_core::config::next_token::{NextToken, Stage};
use muster_core::decide::admission::Operation;
use muster_core::decide::admission::requirements::token_rotation;
use muster_core::gossip::Role;
use muster_core::identity::successor;
use muster_core::order::rollout::Rotation;
use muster_core::status::StatusPeer;
use muster_core::types::Secret;
use muster_sys::edge::clock;

use super::backup;
use super::rollout::{ServingServer, ask_agent, refuse_old_machines};

/// How long the command waits for all machines.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(120);
const WORKS_ONLY: &str =
    "this machine has a worker token, and no cluster token. Run this on a server. Nothing was changed";

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct RotateArgs {
    /// Somebody else has the token: change k3s's passwords too, give the new token to no machine that is off, and list what else to do.
    #[arg(long)]
    leaked: bool,
    /// Also change k3s's passwords and the worker token. The servers restart k3s one at a time.
    #[arg(long)]
    passwords: bool,
    /// Stay until k3s's passwords are changed. This is the default on a terminal.
    #[arg(long)]
    wait: bool,
}

/// Prints the cluster token.
pub(super) fn show(ctx: &Invocation) -> anyhow::Result<u8> {
    let settings = ctx.settings()?;
    let token = settings.token.cluster().context(WORKS_ONLY)?;
    if unfinished(&settings.state_dir, token).is_some_and(|next| next.stage == Stage::Known) {
        eprintln!(
            "A change of the token has begun, and this is the old one. For the new one: muster token rotate"
        );
    }
    print_token(ctx, token.expose())
}

fn unfinished(state_dir: &Path, token: &Secret) -> Option<NextToken> {
    let next = next_token_file::FILE.read(state_dir).assume_absent("the settings do not load then");
    next.filter(|next| next.stage != Stage::Done && next.follows(token))
}

/// Begins the change, or finds the one in progress. Returns the new token.
fn begin(server: &ServingServer<'_>, token: &Secret, args: RotateArgs) -> anyhow::Result<Secret> {
    let leaked = args.leaked;
    let (settings, state_dir) = (&server.settings, &server.settings.state_dir);
    if let Some(next) = unfinished(state_dir, token) {
        if leaked && !next.leaked {
            next_token_file::FILE.write(state_dir, &NextToken { leaked, ..next.clone() })?;
        }
        eprintln!("A change of the token has begun already. It continues.");
        return Ok(next.token);
    }
    token_rotation(settings.previous_token.is_some())
        .map_err(|cause| anyhow!("{cause}. Nothing was changed"))?;
    // After a leak the change waits only for the real servers, and a thief's machine must not be able to
    // prevent it.
    let voters = &server.status.k3s.voters;
    let is_voter =
        |one: &StatusPeer| one.role == Role::Server && (voters.is_empty() || voters.contains_key(&one.name));
    ask_agent(&server.status, if leaked { Operation::Repair } else { Operation::RotateToken })?;
    refuse_old_machines(&server.status, "take a new token", |one| !leaked || is_voter(one))?;
    let random = clock::random().context("cannot generate a token")?;
    let next = match passwords::obstacle(server, is_voter) {
        Some(obstacle) if args.passwords => {
            bail!("k3s's passwords cannot be changed: {obstacle}. Nothing was changed")
        }
        // After a leak, half a change is better than none.
        Some(obstacle) if leaked => {
            eprintln!("k3s's passwords cannot be changed: {obstacle}.");
            successor::next
        }
        None if leaked || args.passwords => successor::next_with_passwords,
        _ => successor::next,
    };
    let token = next(token, random)
        .context("the first token of this cluster is too long to be followed by another one")?;
    let (members, made_unix) = (Default::default(), clock::wall_seconds());
    next_token_file::FILE.write(
        state_dir,
        &NextToken { token: token.clone(), stage: Stage::Known, members, made_unix, leaked },
    )?;
    eprintln!("Every machine gets the new token. k3s keeps running meanwhile.");
    Ok(token)
}

/// Gives the cluster another token, and waits until every machine that runs uses it.
pub(super) fn rotate(ctx: &Invocation, args: RotateArgs) -> anyhow::Result<u8> {
    let server = ServingServer::here(ctx, "muster token rotate")?;
    let state_dir = &server.settings.state_dir;
    let old = server.settings.token.cluster().context(WORKS_ONLY)?;
    let new = begin(&server, old, args)?;
    // The change continues without this command, so the token is printed before anything can interrupt it.
    print_token(ctx, new.expose())?;
    if let Some(cause) = output::lost() {
        eprintln!("The new token could not be printed: {cause}. When the change is over: muster token show");
    }
    if !server.follow(Rotation::Token, ROTATION_TIMEOUT, || unfinished(state_dir, old).is_none())? {
        bail!(
            "the token is not changed everywhere yet. This continues by itself, so keep the new token that was printed. To see what it \
             waits for: muster why"
        );
    }
    let settings = ctx.settings()?;
    if settings.token.cluster() != Some(&new) {
        bail!(
            "another server changed the token at the same time, and its token won. Discard the one that was printed, and run: muster token show"
        );
    }
    if backup::outside(&settings).is_none() {
        match backup::taken(ctx, &settings) {
            Ok(about) => eprintln!("Backup {} was made. It opens with the new token alone.", about.id),
            Err(error) => eprintln!("No backup was made: {error:#}. Run: muster backup now"),
        }
    }
    eprintln!("The token is changed. Your token files still have the old one.");
    eprintln!("Keep the new token outside the cluster, too. It also opens the older backups.");
    if successor::is_full(&new) {
        eprintln!(
            "A token opens only backups from the last {} changes. If you archive backups for longer, archive this token with them.",
            successor::ages(&new).len().saturating_sub(3)
        );
    }
    let has_passwords = successor::password_sources(&new).first() == Some(&successor::own(&new));
    let changed =
        has_passwords && passwords::follow(&server, &settings, args.wait || Terminal::current().stderr)?;
    if args.passwords && !has_passwords {
        bail!("the change that had begun keeps k3s's passwords. To change them, run this command again");
    }
    if args.leaked {
        let given =
            next_token_file::FILE.read(state_dir).into_result()?.map(|next| next.members).unwrap_or_default();
        let others =
            server.status.peers.iter().filter(|peer| peer.id.parse().is_ok_and(|id| given.contains(&id)));
        eprintln!("\nThese other machines get it. If one is not yours, switch it off and run this again:");
        others.for_each(|peer| eprintln!("  {}  {}", peer.name, peer.address));
        eprintln!("{}", passwords::after_a_leak(has_passwords, changed));
    }
    Ok(if args.wait && has_passwords && !changed { FAILED } else { DONE })
}
