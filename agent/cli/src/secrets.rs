//! `muster secrets rotate` and `muster secrets repair`: manage the key with which k3s encrypts Secrets at rest.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, follow_with_ticket, reserve_stdout};
use muster_client::cli::{DONE, FAILED, WAITING, read_ledger_in, runtime};
use muster_core::decide::admission::Operation;
use muster_core::decide::admission::requirements::KeyRotation;
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::order::check::own;
use muster_core::order::rollout::read_key_rotation;
use muster_core::types::{KeyState, Known};
use muster_k3s::config::spec::Passwords;
use muster_k3s::etcd::EtcdReader;
use muster_k3s::secrets::encryption::{self, EncryptionApi};
use muster_k3s::secrets::key_file;
use muster_k3s::secrets::key_repair::{API_SERVER_PORT, KeyRepair, Repaired};
use muster_k3s::{Paths, loopback};
use muster_kube::KubeApi;
use muster_policies::secrets_key::KeysRequest;
use muster_sys::edge::fs;
use muster_sys::edge::http::Http;

use super::rollout::{ServingServer, require_admission};
use muster_daemon::engine::requests;

const ROTATION_TIMEOUT: Duration = Duration::from_secs(1_800);

#[derive(Debug, Clone, Copy, clap::Subcommand)]
pub(super) enum SecretsCommand {
    /// Rotate the key with which k3s encrypts Secrets. Run it on a server, as root.
    ///
    /// Each server restarts k3s three times, one server at a time. Secrets stay readable, and pods keep running. Ctrl-C does not stop it.
    #[command(after_help = "Example:\n  muster secrets rotate\n\n\
                            Exit codes: 0 every Secret has the new key, 1 it was refused, 3 it is not finished after 30 minutes.")]
    Rotate {
        /// With one or two servers: accept that the API is down during each restart.
        #[arg(long)]
        yes: bool,
        /// Stop the rotation that was started on this server. Secrets stay readable, and a later rotation continues from there.
        #[arg(long, conflicts_with = "yes")]
        cancel: bool,
    },
    /// Make all Secrets readable again when servers have different keys (secrets-keys-differ). Run it on each server, as root.
    ///
    /// It rewrites the Secrets that this server can read, unencrypted. When no encrypted Secret is left, the server gives up its key.
    /// Muster then encrypts all Secrets with one new key. No Secret is lost, and you can run it again at any time.
    #[command(after_help = "Example:\n  muster secrets repair\n\n\
                            Exit codes: 0 this server is done, 1 it failed or was refused, 3 run it on the other servers, then here again.")]
    Repair,
}

pub(super) fn secrets(ctx: &Invocation, command: SecretsCommand) -> anyhow::Result<u8> {
    match command {
        SecretsCommand::Rotate { cancel: true, .. } => cancel(ctx),
        SecretsCommand::Rotate { yes, .. } => rotate(ctx, yes),
        SecretsCommand::Repair => repair(ctx),
    }
}

fn repair(ctx: &Invocation) -> anyhow::Result<u8> {
    require_root("muster secrets repair changes the cluster")?;
    let settings = ctx.settings_here()?;
    own::check_key_repair(&read_ledger_in(&settings.state_dir)?, &settings).map_err(anyhow::Error::msg)?;
    let paths = &Paths::of(&settings);
    let node = &ctx.status()?.node.name;
    let http = &Http::new();
    let password = &Passwords::of(&settings).server;
    let loopback = loopback(&settings.k3s.service_cidr);
    let api = KubeApi::local(http, K3sRole::Server, paths, SocketAddr::new(loopback, API_SERVER_PORT));
    let (Known::Yes(api), Known::Yes(etcd)) = (api, EtcdReader::local(http, paths)) else {
        bail!("k3s's certificates cannot be read. Nothing was changed");
    };
    let repair =
        KeyRepair { paths, node, supervisor: EncryptionApi { http, paths, loopback, password }, api, etcd };
    match runtime()?.block_on(repair.run(|step| eprintln!("{step}")))? {
        Repaired::Partly(remaining) => {
            let examples = remaining[..remaining.len().min(5)].join(", ");
            println!("Secrets that another server must rewrite: {}, such as {examples}", remaining.len());
            println!("Run muster secrets repair on the other servers, then here again.");
            Ok(WAITING)
        }
        Repaired::Fully(copy) => {
            let copy = copy.display();
            println!("No Secret needs this server's key any more. A copy of it, for older backups: {copy}");
            println!(
                "When every server is done, Muster encrypts all Secrets with one key. To follow it: muster why"
            );
            Ok(DONE)
        }
    }
}

fn rotate(ctx: &Invocation, yes: bool) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    require_admission(&ctx.status()?, Operation::RotateKey)?;
    let server = ServingServer::here(ctx, "muster secrets rotate")?;
    let (settings, state_dir) = (&server.settings, &server.settings.state_dir);
    let paths = Paths::of(settings);
    // If a request is pending already, only follow that rotation.
    let state_before = match requests::read::<KeysRequest>(state_dir) {
        Known::Yes(pending) => pending.from,
        Known::Absent | Known::Unknown(_) => {
            require_rotatable(&server, &paths)?;
            let from = read_key_state(&paths)
                .context("k3s's state of encryption cannot be read. Nothing was changed")?;
            if !server.may_restart(yes, "muster secrets rotate") {
                return Ok(FAILED);
            }
            server.back_up()?;
            requests::submit(state_dir, &KeysRequest { from: from.clone() })?;
            from
        }
    };
    println!("The servers restart one at a time, in three rounds. Ctrl-C does not stop them.");
    follow_rotation(ctx, &state_before)
}

fn read_key_state(paths: &Paths) -> Option<KeyState> {
    key_file::state(paths).assume_absent("with an unreadable key state, no rotation starts or counts as done")
}

pub(super) fn follow_rotation(ctx: &Invocation, from: &KeyState) -> anyhow::Result<u8> {
    let settings = ctx.settings()?;
    let state_dir = &settings.state_dir;
    let paths = Paths::of(&settings);
    let ticket = Ticket::RotateKey { from: from.clone() };
    let is_request_gone = || fs::known_there(&requests::path::<KeysRequest>(state_dir)).is_absent();
    let follow = Follow { timeout: Some(ROTATION_TIMEOUT), ..Follow::default() };
    let answer = follow_with_ticket(ctx, follow, &ticket, &mut |status| {
        read_key_rotation(status, is_request_gone(), from, read_key_state(&paths).as_ref())
    })?;

    match answer.code {
        DONE => println!(
            "Every Secret is encrypted with the new key. Older backups contain the key that they need."
        ),
        WAITING => {
            println!("It is not finished, and continues by itself. To see what it waits for: muster why")
        }
        _ => {}
    }
    Ok(answer.code)
}

fn cancel(ctx: &Invocation) -> anyhow::Result<u8> {
    require_root("muster secrets rotate changes the cluster")?;
    let settings = ctx.settings_here()?;
    // While k3s rewrites the Secrets, the pending request is all that keeps other operations from disturbing it.
    if key_file::state(&Paths::of(&settings)).yes().is_some_and(KeyState::is_rewriting) {
        bail!("k3s is rewriting the Secrets, which is the last step. Nothing was changed");
    }

    if requests::withdraw::<KeysRequest>(&settings.state_dir)? {
        println!("The rotation is cancelled. Secrets stay readable. To finish it: muster secrets rotate");
    } else {
        println!("No rotation was started on this server.");
    }
    Ok(DONE)
}

/// Fails if the key cannot be rotated now, given k3s's state of encryption and the servers' versions.
fn require_rotatable(server: &ServingServer<'_>, paths: &Paths) -> anyhow::Result<()> {
    let ServingServer { settings, status, .. } = server;
    let (http, password) = (&Http::new(), &Passwords::of(settings).server);
    let api = EncryptionApi { http, paths, loopback: loopback(&settings.k3s.service_cidr), password };
    let needs_first_key =
        key_file::count_keys(paths) == Known::Yes(0) && encryption::is_wanted(&settings.k3s, paths);
    if needs_first_key && key_file::state(paths).is_absent() {
        bail!(
            "k3s was started without secrets-encryption. Nothing was changed. First, on each server: systemctl restart k3s"
        );
    }
    let encryption = runtime()?.block_on(api.status());
    let encryption = encryption.map_err(|cause| anyhow::anyhow!("{cause}. Nothing was changed"))?;
    // A single key in k3s's stage "prepare" means that an earlier run began to add the cluster's first key.
    let is_adding_first_key = key_file::count_keys(paths) == Known::Yes(1) && encryption.stage == "prepare";
    let others = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
    let others = others.map(|peer| (&*peer.name, peer.k3s_version.as_deref()));
    let rotation = KeyRotation {
        active_key: encryption.enable.then_some(&*encryption.active_key),
        is_first_key: needs_first_key || is_adding_first_key,
        servers: others.chain([(&*status.node.name, Some(&*status.k3s.version))]).collect(),
    };
    rotation.check().map_err(anyhow::Error::msg)?;
    match encryption::find_rotation_obstacle(&settings.k3s, paths, &status.k3s.version) {
        Some(obstacle) => bail!("{obstacle}. Nothing was changed"),
        None => Ok(()),
    }
}
