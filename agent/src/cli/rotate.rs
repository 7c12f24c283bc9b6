//! `muster token rotate` and `muster token show`.

use std::time::Duration;

use anyhow::{Context, bail};

use super::config::print_token;
use super::rollout::ServingServer;
use super::{DONE, backup, settings};
use crate::config::{Flags, NextToken, Stage, next_token_file};
use crate::core::Rule;
use crate::edge::clock;
use crate::identity::successor;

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
    print_token(settings.token.cluster().context(WORKS_ONLY)?.expose(), json)
}

/// Gives the cluster another token, and waits until every machine that runs uses it.
pub(super) fn rotate(flags: &Flags, leaked: bool, json: bool) -> anyhow::Result<u8> {
    let server = ServingServer::here(flags, "muster token rotate")?;
    let (settings, state_dir) = (&server.settings, &server.settings.state_dir);
    let token = settings.token.cluster().context(WORKS_ONLY)?;
    let begun =
        || next_token_file::read(state_dir).filter(|next| next.stage != Stage::Done && next.follows(token));
    if let Some(next) = begun() {
        if leaked && !next.leaked {
            next_token_file::save(state_dir, &NextToken { leaked, ..next })?;
        }
        eprintln!("A change of the token has begun already. It continues.");
    } else if settings.previous_token.is_some() {
        bail!(
            "previous-token-file is set here, so somebody changes the token by hand. Finish that first, and remove the key. Nothing was changed"
        );
    } else {
        let random = clock::random().context("cannot generate a token")?;
        let token = successor::next(token, random)
            .context("the first token of this cluster is too long to be followed by another one")?;
        let (members, made_unix) = (Default::default(), clock::wall_seconds());
        next_token_file::save(
            state_dir,
            &NextToken { token, stage: Stage::Known, members, made_unix, leaked },
        )?;
        eprintln!("Every machine gets the new token. k3s keeps running.");
    }
    if !server.follow(Rule::TokenChanging, PATIENCE, || begun().is_none())? {
        bail!(
            "the token is not changed everywhere yet. This continues by itself. When it is over: muster token show"
        );
    }
    let settings = super::settings(flags)?.settings;
    if backup::outside(&settings).is_none() {
        match backup::taken(flags, &settings) {
            Ok(about) => eprintln!("Backup {} was made. It opens with the new token alone.", about.id),
            Err(error) => eprintln!("No backup was made: {error:#}. Run: muster backup now"),
        }
    }
    eprintln!(
        "The token is changed. Your token files still have the old one: muster token show prints the new one."
    );
    eprintln!("Keep the new token outside the cluster, too. It also opens the older backups.");
    if leaked {
        let given = next_token_file::read(state_dir).map(|next| next.members).unwrap_or_default();
        let others =
            server.status.peers.iter().filter(|peer| peer.id.parse().is_ok_and(|id| given.contains(&id)));
        eprintln!("\nThese other machines get it. If one is not yours, switch it off and run this again:");
        others.for_each(|peer| eprintln!("  {}  {}", peer.name, peer.address));
        eprintln!("{STILL_OPEN}");
    }
    print_token(settings.token.cluster().context(WORKS_ONLY)?.expose(), json)?;
    Ok(DONE)
}
