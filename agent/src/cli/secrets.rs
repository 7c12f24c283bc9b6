//! `muster secrets rotate`.

use std::time::Duration;

use anyhow::{Context, bail};

use super::rollout::ServingServer;
use super::{DONE, FAILED, WAITING, runtime};
use crate::config::Flags;
use crate::core::{KeyStep, Rule};
use crate::decide::heal::KeysRequest;
use crate::edge::fs;
use crate::edge::http::Http;
use crate::engine::requests;
use crate::gossip::Role;
use crate::k3s::encryption::{self, EncryptionApi};
use crate::k3s::spec::Passwords;
use crate::k3s::step::Release;
use crate::k3s::{Paths, loopback};

const PATIENCE: Duration = Duration::from_secs(1_800);

#[derive(Debug, Clone, Copy, clap::Subcommand)]
pub(super) enum SecretsCommand {
    /// Replace the key with which k3s encrypts Secrets. Run it on a server, as root.
    ///
    /// Each server restarts k3s three times, one server at a time. Secrets stay readable, and pods keep running. Ctrl-C does not stop it.
    #[command(after_help = "Example:\n  muster secrets rotate\n\n\
                            Exit codes: 0 every Secret has the new key, 1 it was refused, 3 it is not finished after 30 minutes.")]
    Rotate {
        /// With one or two servers: do it, although the API is down during each restart.
        #[arg(long)]
        yes: bool,
    },
}

pub(super) fn rotate(flags: &Flags, yes: bool) -> anyhow::Result<u8> {
    let server = ServingServer::here(flags, "muster secrets rotate")?;
    let (settings, state_dir) = (&server.settings, &server.settings.state_dir);
    let paths = Paths::new(&settings.k3s.data_dir, state_dir);
    let state = || encryption::state(&paths).yes().cloned();
    let from = match requests::read::<KeysRequest>(state_dir) {
        Ok(Some(begun)) => begun.from,
        _ => {
            check(&server, &paths)?;
            let from = state().context("k3s's state of encryption cannot be read. Nothing was changed")?;
            if !server.may_restart(yes, "muster secrets rotate") {
                return Ok(FAILED);
            }
            server.back_up()?;
            requests::leave(state_dir, &KeysRequest { from: from.clone() })?;
            from
        }
    };
    println!("The servers restart one at a time, in three rounds. Ctrl-C does not stop them.");
    let is_over = || fs::known_there(&requests::path::<KeysRequest>(state_dir)).is_absent();
    if !server.follow(Rule::SecretsKeyChanging, PATIENCE, is_over)? {
        println!("It is not finished, and continues by itself. To see what it waits for: muster why");
        return Ok(WAITING);
    }
    if !state().is_some_and(|now| now != from && now.next_step() == Some(KeyStep::Prepare)) {
        bail!("this machine stopped being a server. To continue, run the command on another one");
    }
    println!("Every Secret is encrypted with the new key. Older backups contain the key that they need.");
    Ok(DONE)
}

fn check(server: &ServingServer<'_>, paths: &Paths) -> anyhow::Result<()> {
    let ServingServer { settings, status, .. } = server;
    let (http, password) = (&Http::new(), &Passwords::of(settings).server);
    let api = EncryptionApi { http, paths, loopback: loopback(&settings.k3s.service_cidr), password };
    let encryption = runtime()?.block_on(api.status());
    let encryption = encryption.map_err(|cause| anyhow::anyhow!("{cause}. Nothing was changed"))?;
    if !encryption.enable {
        bail!(
            "k3s does not encrypt Secrets in this cluster, so there is no key to replace. Nothing was changed"
        );
    }
    if !encryption.active_key.starts_with("AES-CBC") {
        bail!(
            "k3s can replace only aescbc keys while Secrets stay readable. Nothing was changed. To do it by hand, run k3s secrets-encrypt \
             rotate-keys, then restart k3s on one server after another"
        );
    }
    let others = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
    let others = others.map(|peer| (&peer.name, peer.k3s_version.as_deref()));
    for (name, release) in others.chain([(&status.node.name, Some(&*status.k3s.version))]) {
        if !release.and_then(Release::parse).is_some_and(Release::survives_key_rotation) {
            bail!(
                "{name} runs k3s {}. Before v1.33.10, v1.34.6 and v1.35.3, an interrupted change of the key can ruin the cluster. Nothing \
                 was changed. Upgrade first: muster upgrade k3s RELEASE",
                release.unwrap_or("of an unknown release")
            );
        }
    }
    Ok(())
}
