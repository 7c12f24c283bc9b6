//! Begins an adoption: sets Muster up next to another tool's k3s. All checks come before the first change.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use muster_client::cli::context::{Invocation, required};
use muster_client::cli::terminal::screen::Detail;
use muster_client::cli::{DONE, runtime};
use muster_config::{Env, Flags, TokenSource};
use muster_core::decide::adoption::AdoptRequest;
use muster_core::gossip::Role;
use muster_core::identity::token;
use muster_core::k3s::K3sRole;
use muster_core::types::{CaHash, Secret};
use muster_k3s::settings::{load, load_without_token};
use muster_k3s::{CaBundle, Paths};
use muster_kube::KubeApi;
use muster_sys::edge::http::Http;
use muster_sys::edge::systemd::{self, InitKind};
use muster_sys::edge::{clock, fs};
use serde_json::Value;

use super::{FIRST_SERVER_LEASE, undo};
use crate::local_k3s::LocalK3s;
use crate::up;
use muster_daemon::adopt::flags::K3sFlags;
use muster_daemon::adopt::look::{explain_silent_api, local_api, look, with_foreign_data_dir};
use muster_daemon::adopt::{FoundCluster, Storage, refusals, running, service, settings, sqlite};
use muster_daemon::engine::requests;

/// The file for Muster's own cluster token. k3s's server and agent tokens are separate, and are called passwords here.
const TOKEN_FILE: &str = "/etc/muster/token";

/// What an adoption writes below `/etc/muster`.
#[derive(Clone)]
struct SettingsFiles {
    /// The content of [`settings::DROP_IN`].
    document: Value,
    /// The path and content of each file that has a secret.
    secrets: Vec<(&'static str, Secret)>,
}

/// A k3s that another tool runs on this machine.
struct ForeignK3s {
    role: K3sRole,
    paths: Paths,
    name: String,
    ca: CaHash,
    flags: K3sFlags,
    /// Whether the operator has set the node's address, instead of letting k3s choose it.
    pins_address: bool,
}

async fn find_foreign_k3s(ctx: &Invocation, http: &Http) -> anyhow::Result<Option<ForeignK3s>> {
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    let default_paths = ctx.local_k3s().0;
    if let Some(reason) =
        running::find(&default_paths).and_then(|found| found.explain_unusable_unit(&default_paths))
    {
        bail!("Muster cannot adopt this k3s yet. Nothing was changed. This machine {reason}. Then try again");
    }
    for role in [K3sRole::Server, K3sRole::Agent] {
        let unit = service::foreign_unit(&default_paths, role).into_result()?;
        let state = init.state(role.service()).await.into_result()?;
        let has_systemd_unit = unit.is_some() && init.kind() == InitKind::Systemd;
        let is_in_use = state.is_some_and(|state| state.is_up() || state.enabled);
        if !has_systemd_unit || !is_in_use {
            continue;
        }
        let paths = with_foreign_data_dir(default_paths, role);
        let name = service::node_name(&paths.data_dir)?;
        let node =
            local_api(http, &paths, role)?.node(&name).await.required(&format!("there is no Node {name}"));
        let node = node.with_context(|| explain_silent_api(&paths, role))?;
        let flags =
            K3sFlags::of(&node).with_context(|| format!("the Node {name} does not list k3s's flags"))?;
        let pem =
            fs::known_bytes(&paths.data_dir.join("agent/server-ca.crt")).required("k3s has no CA here")?;
        let ca = CaBundle::from_pem(pem)?.hash().clone();
        let pins_address = K3sFlags::pins_address(&node);
        return Ok(Some(ForeignK3s { role, paths, name, ca, flags, pins_address }));
    }
    Ok(None)
}

fn refuse_if_any(reasons: &[String]) -> anyhow::Result<()> {
    let list: String = reasons.iter().map(|reason| format!("\n- {reason}.")).collect();
    ensure!(
        reasons.is_empty(),
        "Muster cannot adopt this k3s. Nothing was changed. Flags are in k3s's unit or below /etc/rancher/k3s. \
         After a change, run systemctl daemon-reload, and restart k3s.{list}"
    );
    Ok(())
}

/// `muster adopt --yes`: begins the adoption on the first server, and starts Muster.
pub(super) fn begin_on_first_server(ctx: &Invocation, accepts_outage: bool) -> anyhow::Result<u8> {
    if let Some(record) = muster_sys::ledger::peek(&ctx.state_dir())?.filter(|record| !record.is_new()) {
        ensure!(
            record.pending_adoption_step().is_some(),
            "this machine is in a cluster of Muster already. See: muster status"
        );
        return up::up(ctx, Detail::BRIEF);
    }
    let (http, runtime) = (Http::new(), runtime()?);
    let k3s =
        runtime.block_on(find_foreign_k3s(ctx, &http))?.filter(|k3s| k3s.role == K3sRole::Server).context(
            "no k3s server runs here under systemd. Nothing was changed. Run this command on a server",
        )?;
    let cluster = runtime.block_on(look(&http, &k3s.paths))?;
    refuse_if_any(&refusals(&cluster, &k3s.paths, &k3s.name)?)?;
    let is_sqlite = matches!(cluster.storage, Storage::Sqlite);
    ensure!(
        !is_sqlite || accepts_outage,
        "this cluster is in sqlite, and Muster needs etcd. {}. Nothing was changed. To begin: muster adopt --yes \
         --accept-outage",
        sqlite::describe_downtime(&k3s.paths)?
    );
    let files = build_first_server_settings(ctx, &cluster, &k3s)?;

    runtime.block_on(take_adoption_lease(&local_api(&http, &k3s.paths, k3s.role)?, &k3s.name))?;
    let request =
        AdoptRequest::Watch { role: Role::Server, ca: k3s.ca.clone(), first: true, sqlite: is_sqlite };
    prepare(&k3s, files, &request)?;
    up::up(ctx, Detail::BRIEF)
}

/// Translates k3s's flags and passwords into Muster's settings, and validates them. They include Muster's token,
/// unless this machine already gets one from another source.
fn build_first_server_settings(
    ctx: &Invocation,
    cluster: &FoundCluster,
    k3s: &ForeignK3s,
) -> anyhow::Result<SettingsFiles> {
    let without_token = SettingsFiles {
        document: settings::build_cluster_settings(cluster, &k3s.flags),
        secrets: read_k3s_passwords(&k3s.paths)?,
    };
    let mut with_token = without_token.clone();
    with_token.document["token-file"] = TOKEN_FILE.into();
    with_token.secrets.push((TOKEN_FILE, read_or_generate_token()?));

    // The validation sees only these files, and settings do not load without a token.
    validate_settings(&with_token)?;
    if has_token_from_another_source(ctx)? { Ok(without_token) } else { Ok(with_token) }
}

/// k3s's passwords for servers and for agents, each with the path at which Muster will keep it.
fn read_k3s_passwords(paths: &Paths) -> anyhow::Result<Vec<(&'static str, Secret)>> {
    let read = |file_name: &str| {
        let path = paths.data_dir.join("server").join(file_name);
        fs::known_text(&path).required(&format!("{} is missing", path.display())).map(Secret::new)
    };
    let server_password = read("token")?;
    let agent_password = read("agent-token")?;
    Ok(vec![(settings::SERVER_TOKEN, server_password), (settings::AGENT_TOKEN, agent_password)])
}

/// The token in [`TOKEN_FILE`], or a new one if there is no such file.
fn read_or_generate_token() -> anyhow::Result<Secret> {
    let stored = fs::read_text(Path::new(TOKEN_FILE))?;
    let generated = token::generate(clock::random()?);
    Ok(stored.map_or(generated, Secret::new))
}

/// Whether this machine's present settings supply Muster's token from somewhere other than [`TOKEN_FILE`].
fn has_token_from_another_source(ctx: &Invocation) -> anyhow::Result<bool> {
    // Report any error that is not about the token. If `ctx.load` then fails, the machine has no token yet.
    load_without_token(Path::new("/"), &Env::of_command(), &ctx.flags)?;
    let Ok(loaded) = ctx.load() else { return Ok(false) };
    Ok(loaded.token_source != TokenSource::File(TOKEN_FILE.into()))
}

/// `muster adopt --invited`: prepares a further machine of the cluster. Does nothing if it has no k3s.
pub(super) fn prepare_invited(ctx: &Invocation, ca: &CaHash, is_worker: bool) -> anyhow::Result<u8> {
    let Some(k3s) = runtime()?.block_on(find_foreign_k3s(ctx, &Http::new()))? else { return Ok(DONE) };
    let mut reasons = [service::refusals(&k3s.paths, k3s.role)?, k3s.flags.refusals()].concat();
    if k3s.ca != *ca {
        reasons = vec!["belongs to another cluster than this invitation".to_owned()];
    } else if is_worker && k3s.role == K3sRole::Server {
        reasons.push("is a server. Invite it without --worker".to_owned());
    }
    refuse_if_any(&reasons.iter().map(|reason| format!("{} {reason}", k3s.name)).collect::<Vec<_>>())?;
    let role = if k3s.role == K3sRole::Server { Role::Server } else { Role::Agent };
    let request = AdoptRequest::Watch { role, ca: k3s.ca.clone(), first: false, sqlite: false };
    let document = settings::of_machine(&k3s.flags, &k3s.paths.data_dir);
    prepare(&k3s, SettingsFiles { document, secrets: Vec::new() }, &request)?;
    Ok(DONE)
}

/// Loads the settings from a temporary root, so that a value that Muster refuses changes nothing.
fn validate_settings(files: &SettingsFiles) -> anyhow::Result<()> {
    let root = tempfile::tempdir_in("/run").context("cannot make a directory in /run")?;
    write_settings(root.path(), files)?;
    let loaded = load(root.path(), &Env::default(), &Flags::default());
    loaded
        .map(drop)
        .map_err(|errors| anyhow!("k3s's flags do not fit Muster's settings. Nothing was changed. {errors}"))
}

fn write_settings(root: &Path, files: &SettingsFiles) -> anyhow::Result<()> {
    let SettingsFiles { document, secrets } = files;
    let beneath = |path: &str| -> PathBuf { root.join(path.trim_start_matches('/')) };
    // The error is dropped, because it could quote a secret.
    let text = toml::to_string(document).map_err(|_| anyhow!("the settings cannot be written as TOML"))?;
    fs::create_directory(fs::directory_of(&beneath(settings::DROP_IN)), 0o755)?;
    for (path, secret) in secrets {
        fs::write_atomic(&beneath(path), secret.expose().as_bytes(), 0o600)?;
    }
    let text = format!("# Written by muster adopt, from the flags of k3s.\n{text}");
    Ok(fs::write_atomic(&beneath(settings::DROP_IN), text.as_bytes(), 0o600)?)
}

/// Writes Muster's settings and secrets, and leaves the request that Muster watch this k3s.
fn prepare(k3s: &ForeignK3s, mut files: SettingsFiles, request: &AdoptRequest) -> anyhow::Result<()> {
    undo::note_existing(&k3s.paths)?;
    let addresses = k3s.flags.values("node-ip");
    if k3s.pins_address {
        files.document["node-ip"] = addresses.join(",").into();
    } else {
        let addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        settings::ADDRESSES.write(&k3s.paths.state_dir, &addresses)?;
    }
    write_settings(Path::new("/"), &files)?;
    requests::submit(&k3s.paths.state_dir, request)
}

/// Takes the adoption Lease for this server. Only one server can, so two operators cannot begin two adoptions.
async fn take_adoption_lease(api: &KubeApi<'_>, name: &str) -> anyhow::Result<()> {
    let lease = api.lease(FIRST_SERVER_LEASE).await.into_result()?;
    let mut holder = lease.as_ref().and_then(|lease| lease.holder.clone());
    if holder.is_none() {
        let now = clock::wall_text();
        let written =
            api.write_lease(FIRST_SERVER_LEASE, lease.as_ref(), name, &now, Duration::from_secs(1)).await;
        // Another server may have been faster, so read the Lease again. If no holder shows, the write's result counts.
        holder = api.lease(FIRST_SERVER_LEASE).await.yes().and_then(|lease| lease.holder.clone());
        if holder.is_none() {
            return Ok(written?);
        }
    }
    match holder.as_deref().map(muster_core::types::brief) {
        Some(other) if other != name => bail!(
            "the adoption of this cluster has begun on {other}. Nothing was changed. To follow, run there: muster invite | \
             ssh root@{name} sh. Only if Muster runs on no machine of this cluster: kubectl -n kube-system delete lease \
             {FIRST_SERVER_LEASE}"
        ),
        _ => Ok(()),
    }
}
