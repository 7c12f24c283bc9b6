//! `muster token rotate` and `muster token show`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};

use super::config::print_token;
use super::rollout::{ServingServer, refuse_old_machines};
use super::{DONE, backup, output, settings};
use crate::config::{Flags, NextToken, Stage, next_token_file};
use crate::core::{Rule, Secret};
use crate::edge::clock;
use crate::gossip::Role;
use crate::identity::successor;
use crate::report::StatusPeer;

/// How long the command waits for all machines.
const PATIENCE: Duration = Duration::from_secs(120);
const STILL_OPEN: &str = "
The old token still opens:
  k3s itself, as a server or an agent. Let only your machines reach TCP port 6443 of the servers.
  Every backup from before now. Change the credentials of your store.
  The worker token, which stays the same.
If somebody has used it, they may have k3s's CA keys and every Secret. Only a new cluster with a new
token locks them out. Also change the passwords that your Secrets contain.";
const WORKS_ONLY: &str =
    "this machine has a worker token, and no cluster token. Run this on a server. Nothing was changed";

/// Prints the cluster token.
pub(super) fn show(flags: &Flags, json: bool) -> anyhow::Result<u8> {
    let settings = settings(flags)?.settings;
    let token = settings.token.cluster().context(WORKS_ONLY)?;
    if unfinished(&settings.state_dir, token).is_some_and(|next| next.stage == Stage::Known) {
        eprintln!(
            "A change of the token has begun, and this is the old one. For the new one: muster token rotate"
        );
    }
    print_token(token.expose(), json)
}

fn unfinished(state_dir: &Path, token: &Secret) -> Option<NextToken> {
    next_token_file::read(state_dir).filter(|next| next.stage != Stage::Done && next.follows(token))
}

/// Begins the change, or finds the one that has begun. Returns the new token.
fn begin(server: &ServingServer<'_>, token: &Secret, leaked: bool) -> anyhow::Result<Secret> {
    let (settings, state_dir) = (&server.settings, &server.settings.state_dir);
    if let Some(next) = unfinished(state_dir, token) {
        if leaked && !next.leaked {
            next_token_file::save(state_dir, &NextToken { leaked, ..next.clone() })?;
        }
        eprintln!("A change of the token has begun already. It continues.");
        return Ok(next.token);
    }
    if settings.previous_token.is_some() {
        bail!(
            "previous-token-file is set here, so somebody changes the token by hand. Finish that first, and remove the key. Nothing was changed"
        );
    }
    // After a leak the change waits only for the real servers, and a thief's machine must not be able to prevent it.
    let voters = &server.status.k3s.voters;
    let is_voter =
        |one: &StatusPeer| one.role == Role::Server && (voters.is_empty() || voters.contains_key(&one.name));
    refuse_old_machines(&server.status, "take a new token", |one| !leaked || is_voter(one))?;
    let random = clock::random().context("cannot generate a token")?;
    let token = successor::next(token, random)
        .context("the first token of this cluster is too long to be followed by another one")?;
    let (members, made_unix) = (Default::default(), clock::wall_seconds());
    next_token_file::save(
        state_dir,
        &NextToken { token: token.clone(), stage: Stage::Known, members, made_unix, leaked },
    )?;
    eprintln!("Every machine gets the new token. k3s keeps running.");
    Ok(token)
}

/// Gives the cluster another token, and waits until every machine that runs uses it.
pub(super) fn rotate(flags: &Flags, leaked: bool, json: bool) -> anyhow::Result<u8> {
    let server = ServingServer::here(flags, "muster token rotate")?;
    let state_dir = &server.settings.state_dir;
    let old = server.settings.token.cluster().context(WORKS_ONLY)?;
    let new = begin(&server, old, leaked)?;
    // The change continues without this command, so the token is printed before anything can interrupt it.
    print_token(new.expose(), json)?;
    if let Some(cause) = output::lost() {
        eprintln!("The new token could not be printed: {cause}. When the change is over: muster token show");
    }
    if !server.follow(Rule::TokenChanging, PATIENCE, || unfinished(state_dir, old).is_none())? {
        bail!(
            "the token is not changed everywhere yet. This continues by itself, so keep the new token that was printed. To see what it \
             waits for: muster why"
        );
    }
    let settings = super::settings(flags)?.settings;
    if settings.token.cluster() != Some(&new) {
        bail!(
            "another server changed the token at the same time, and its token won. Discard the one that was printed, and run: muster token show"
        );
    }
    if backup::outside(&settings).is_none() {
        match backup::taken(flags, &settings) {
            Ok(about) => eprintln!("Backup {} was made. It opens with the new token alone.", about.id),
            Err(error) => eprintln!("No backup was made: {error:#}. Run: muster backup now"),
        }
    }
    eprintln!("The token is changed. Your token files still have the old one.");
    eprintln!("Keep the new token outside the cluster, too. It also opens the older backups.");
    if leaked {
        let given = next_token_file::read(state_dir).map(|next| next.members).unwrap_or_default();
        let others =
            server.status.peers.iter().filter(|peer| peer.id.parse().is_ok_and(|id| given.contains(&id)));
        eprintln!("\nThese other machines get it. If one is not yours, switch it off and run this again:");
        others.for_each(|peer| eprintln!("  {}  {}", peer.name, peer.address));
        eprintln!("{STILL_OPEN}");
    }
    Ok(DONE)
}
