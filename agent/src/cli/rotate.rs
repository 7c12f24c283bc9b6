//! `muster token rotate` and `muster token show`.

use std::time::Duration;

use anyhow::{Context, bail};

use super::config::print_token;
use super::{DONE, backup, record, runtime, settings, status};
use crate::config::{Flags, NextToken, Stage};
use crate::core::{Phase, Rule};
use crate::edge::clock;
use crate::gossip::Role;
use crate::identity::successor;
use crate::ledger::Data;

/// How long the command waits for all machines.
const PATIENCE: Duration = Duration::from_secs(120);
/// How often it looks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const WORKS_ONLY: &str =
    "this machine has a worker token, and no cluster token. Run this on a server. Nothing was changed";

/// Prints the cluster token.
pub(super) fn show(flags: &Flags, json: bool) -> anyhow::Result<u8> {
    let settings = settings(flags)?.settings;
    print_token(settings.token.cluster().context(WORKS_ONLY)?.expose(), json)
}

/// Gives the cluster another token, and waits until every machine that runs uses it.
pub(super) fn rotate(flags: &Flags, json: bool) -> anyhow::Result<u8> {
    if !nix::unistd::geteuid().is_root() {
        bail!("muster token rotate changes the cluster. Run it as root");
    }
    let settings = settings(flags)?.settings;
    let state_dir = &settings.state_dir;
    let token = settings.token.cluster().context(WORKS_ONLY)?;
    let record = record(state_dir)?;
    if !matches!(record.data, Data::Member { role: Role::Server, .. })
        || status::read(flags)?.phase != Phase::Serving
    {
        bail!(
            "this machine is no server that serves. Run this on one that does: muster status. Nothing was changed"
        );
    }
    let begun = || NextToken::read(state_dir).filter(|next| next.stage != Stage::Done && next.follows(token));
    if begun().is_some() {
        eprintln!("A change of the token has begun already. It continues.");
    } else if settings.previous_token.is_some() {
        bail!(
            "previous-token-file is set here, so somebody changes the token by hand. Finish that first, and remove the key. Nothing was changed"
        );
    } else {
        let random = clock::random().context("no token can be drawn")?;
        let token = successor::next(token, random)
            .context("the first token of this cluster is too long to be followed by another one")?;
        let (members, made_unix) = (Default::default(), clock::wall_seconds());
        NextToken { token, stage: Stage::Known, members, made_unix }.keep(state_dir)?;
        eprintln!("Every machine gets the new token. k3s keeps running.");
    }
    let (until, mut said, runtime) = (clock::since_boot() + PATIENCE, String::new(), runtime()?);
    while begun().is_some() {
        runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
        let all = status::read(flags).map(|status| [status.why, status.host].concat()).unwrap_or_default();
        let waits = all.iter().find(|why| why.rule == Rule::TokenChanging);
        if let Some(why) = waits.filter(|why| *why.detail != said) {
            said = why.detail.to_string();
            eprintln!("{said}");
        }
        if clock::since_boot() >= until {
            bail!(
                "the token is not changed everywhere yet. This continues by itself. To see how far it is, and to get the token, run the \
                 command again"
            );
        }
    }
    let settings = super::settings(flags)?.settings;
    if backup::outside(&settings).is_none() {
        match backup::taken(flags, &settings) {
            Ok(about) => eprintln!("Backup {} was made. It opens with the new token alone.", about.id),
            Err(error) => eprintln!("No backup was made: {error:#}. Run: muster backup now"),
        }
    }
    eprintln!("Keep the new token outside the cluster, too. It also opens the older backups.");
    print_token(settings.token.cluster().context(WORKS_ONLY)?.expose(), json)?;
    Ok(DONE)
}
