//! Restores a lost cluster on this machine alone, from the file of a backup. The machine may have nothing but the
//! binary, the file and the token. If it belongs to another cluster, that cluster's data is moved aside.
//!
//! ```text
//! open and check the file --> look for the cluster's servers --> show the plan
//!     --> move another cluster aside --> install the settings, start Muster --> look again --> order the restore
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use muster_backup::pack::SNAPSHOT;
use muster_backup::verify::verify_database;
use muster_backup::{BackupDir, BackupHeader, snapshot};
use muster_client::cli::context::{Invocation, exit_unconfirmed, require_root};
use muster_client::cli::runtime;
use muster_client::cli::status::is_status_stale;
use muster_config::Flags;
use muster_core::backup::HEARTBEAT_SILENCE;
use muster_core::config::Settings;
use muster_core::decide::is_server;
use muster_core::gossip::Role;
use muster_core::identity::BackupKey;
use muster_core::ledger::{Data, Record};
use muster_core::order::OrderKind;
use muster_core::status::Status;
use muster_core::types::{CaHash, Phase, Rule, Why, url_host};
use muster_k3s::supervisor::SupervisorApi;
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif;
use muster_sys::edge::{clock, fs};
use muster_sys::ledger;

use super::copy::is_copy;
use super::setup::{Setup, Unpacked, read_token};
use super::{RecoverArgs, other_cluster};
use crate::backup::local::{open_file, read_backup_header};
use crate::backup::{open_store, print_summary, read_contents, volumes};
use crate::local_k3s::LocalK3s;
use crate::remove::reset::give_up_cluster;
use crate::up::arrival::follow_founding;
use muster_daemon::engine::permission::{LONE_REQUEST_LIFETIME, OrderedRestore, request_founding};

const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a Muster that has just started is given to learn of a running cluster through gossip.
const LISTEN_PERIOD: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn add_nothing_changed(cause: anyhow::Error) -> anyhow::Error {
    anyhow!("{cause:#}. Nothing was changed")
}

/// Whether the ledger refers to the cluster that made the backup, judged by the CA.
fn knows_cluster_of(record: &Record, header: &BackupHeader) -> bool {
    record.certificate.as_ref().is_some_and(|known| known.ca_hash == header.ca)
}

/// Whether this machine is a server of the backup's cluster, in which case the restore is only a rollback.
pub(super) fn is_server_of(ctx: &Invocation, header: &BackupHeader) -> anyhow::Result<bool> {
    let record = ledger::peek(&ctx.state_dir())?;
    Ok(record
        .is_some_and(|record| knows_cluster_of(&record, header) && record.is_member() && is_server(&record)))
}

struct Preparation {
    header: BackupHeader,
    /// Whether the machine has another cluster, which is moved aside.
    replaces_cluster: bool,
    /// The settings and files to install. `None` on an agent of the backup's cluster, because it has them already.
    setup: Option<Setup>,
}

pub(super) fn restore(ctx: &Invocation, args: &RecoverArgs, file: &Path) -> anyhow::Result<u8> {
    require_root("a restore changes this machine")?;
    // `--token-file` is the backup's token, so `machine_ctx` omits it to load the machine's present configuration.
    let machine_ctx = &ctx.local(Flags { token_file: None, ..ctx.flags.clone() }, ctx.json);
    let preparation = check(ctx, machine_ctx, args, file).map_err(add_nothing_changed)?;
    show(&preparation);
    if !args.yes {
        return Ok(exit_unconfirmed());
    }

    if preparation.replaces_cluster {
        let runtime = runtime()?;
        let (paths, _address) = machine_ctx.local_k3s();
        runtime.block_on(give_up_cluster(machine_ctx, &paths))?;
    }
    if let Some(setup) = &preparation.setup {
        setup.install(machine_ctx)?;
        println!("Muster runs, and looks for machines of the cluster.");
        let has_started = wait_until(START_TIMEOUT, || {
            read_current_status(machine_ctx).is_ok() && machine_ctx.read_ledger().is_ok()
        })?;
        ensure!(has_started, "Muster has not started, so nothing was restored. See: muster why");
        wait_until(LISTEN_PERIOD, || {
            machine_ctx.read_ledger().is_ok_and(|record| record.certificate.is_some())
        })?;
    }
    let status = read_current_status(machine_ctx)
        .context("nothing was restored, because a server may still answer")?;
    refuse_live_server(&status)?;
    let era = order_restore(machine_ctx, &preparation.header, file, &status)?;
    println!("This machine restores the cluster. To follow it: muster why");
    let code = follow_founding(machine_ctx, OrderKind::Recover, era, args.wait)?;
    if let Some(why) = find_retired_token(&status) {
        println!();
        paragraph!(
            "The token was rotated after this backup. Machines that have the new token do not follow this server \
             until it has that token, too. Next: {}",
            why.next
        );
    }
    Ok(code)
}

fn find_retired_token(status: &Status) -> Option<&Why> {
    status.why.iter().find(|why| why.rule == Rule::TokenRetired)
}

/// Decrypts and verifies the backup, makes sure that no server of its cluster still runs, and plans the changes.
fn check(
    ctx: &Invocation,
    machine_ctx: &Invocation,
    args: &RecoverArgs,
    file: &Path,
) -> anyhow::Result<Preparation> {
    let cluster = read_backup_header(file)?.cluster;
    let token = read_token(ctx)?;
    let scratch = make_scratch_dir(&machine_ctx.state_dir())?;
    let opened = open_file(file, &BackupKey::derive(&cluster, &token), Some(scratch.path()));
    let (header, manifest) = opened.context("the backup cannot be used")?;
    ensure!(
        manifest.has_snapshot(),
        "this backup has only settings, because its cluster is in an external database"
    );
    verify_database(scratch.path(), &header, &manifest)?;
    print_summary(&header, &manifest);

    let mut machines = snapshot::list_node_addresses(&scratch.path().join(SNAPSHOT))?;
    // Keep only the addresses that are not this machine's own.
    machines.retain(|address| netif::lacks_address(*address));
    let backup =
        Unpacked { header: &header, manifest: &manifest, root: &scratch.path().join("files"), machines };
    refuse_answering_k3s(&backup)?;

    let record = ledger::peek(&machine_ctx.state_dir())?;
    // Without a birth certificate, only the cluster's name can show that the ledger is another cluster's.
    let other_record = record.as_ref().filter(|record| match &record.certificate {
        Some(certificate) => certificate.ca_hash != header.ca,
        None => record.cluster != cluster,
    });
    check_present_cluster(machine_ctx, other_record, args)?;

    let setup = Setup::plan(machine_ctx, &backup, token)?;
    let is_member_already =
        record.as_ref().is_some_and(|own| knows_cluster_of(own, &header) && own.is_member());
    let setup = if is_member_already { None } else { Some(setup) };
    Ok(Preparation { replaces_cluster: other_record.is_some(), setup, header })
}

/// Fails if k3s still answers with the backup's CA at one of the addresses in the backup.
fn refuse_answering_k3s(backup: &Unpacked<'_>) -> anyhow::Result<()> {
    if let Some(url) = runtime()?.block_on(find_server(backup.list_api_urls()?, &backup.header.ca)) {
        bail!(
            "a server of this cluster still runs at {}. To go back to the backup, run this command on that server",
            url_host(&url)
        );
    }
    Ok(())
}

/// Fails if this machine has data of another cluster that it may not give up, or else if it sees a live server.
/// `other_record` is this machine's ledger, if that belongs to another cluster than the backup.
fn check_present_cluster(
    machine_ctx: &Invocation,
    other_record: Option<&Record>,
    args: &RecoverArgs,
) -> anyhow::Result<()> {
    match other_record {
        Some(record) if record.data != Data::None => {
            let status = read_current_status(machine_ctx)
                .context("this machine has another cluster, whose other servers are unknown")?;
            other_cluster::check(machine_ctx, record, &status, args.give_up_cluster)?;
        }
        // Muster may not have started here yet, so a missing status is accepted. `restore` checks again later.
        _ => {
            if let Ok(status) = read_current_status(machine_ctx) {
                refuse_live_server(&status)?;
            }
        }
    }
    Ok(())
}

/// Makes a private temporary directory on the state directory's disk. It uses the nearest existing ancestor,
/// because a preview must not create the state directory.
fn make_scratch_dir(state_dir: &Path) -> anyhow::Result<tempfile::TempDir> {
    let parent = state_dir.ancestors().find(|parent| !fs::known_directory(parent).is_absent());
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let scratch = tempfile::Builder::new()
        .prefix("muster-restore-")
        .permissions(private)
        .tempdir_in(parent.unwrap_or(state_dir));
    scratch.context("cannot make a directory to unpack the backup")
}

/// Returns a URL at which k3s answers with this CA. Asking k3s finds a server even if Muster is down there.
async fn find_server(urls: BTreeSet<String>, ca: &CaHash) -> Option<String> {
    let http = Arc::new(Http::new());
    let mut probes = tokio::task::JoinSet::new();
    for url in urls {
        let http = Arc::clone(&http);
        let ca = ca.clone();
        probes.spawn(async move {
            let shown = SupervisorApi::new(&http).cacerts(&url).await;
            shown.yes().is_some_and(|bundle| *bundle.hash() == ca).then_some(url)
        });
    }
    probes.join_all().await.into_iter().flatten().min()
}

/// Reads the status, and rejects a stale one: the file stays when Muster stops, and may then omit a live server.
fn read_current_status(ctx: &Invocation) -> anyhow::Result<Status> {
    let status = ctx.status()?;
    ensure!(!is_status_stale(&status), "Muster has stopped here, or hangs: restart its service");
    Ok(status)
}

fn refuse_live_server(status: &Status) -> anyhow::Result<()> {
    let mut live_servers = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
    match live_servers.find(|server| server.phase != Phase::Joining) {
        Some(server) => bail!(
            "the server {} still answers, so nothing is restored here. Run this command there",
            server.name
        ),
        None => Ok(()),
    }
}

fn show(preparation: &Preparation) {
    volumes::print_loss_with_machines();
    if preparation.replaces_cluster {
        println!("This machine has another cluster. Its data is moved aside, not deleted.");
    }
    match &preparation.setup {
        Some(setup) => setup.show(),
        None => println!("The pods on this machine restart."),
    }
    println!("This machine becomes the first server. Agents that have survived continue with their pods.");
    paragraph!(
        "Continue only if all old servers are destroyed, and only on one machine. If the old servers return, there \
         are two clusters.\n"
    );
}

/// Hands the backup to Muster's service, and waits until the restore begins. Returns the restored cluster's era,
/// which is higher than every known one, so that old servers see that they were replaced.
fn order_restore(
    ctx: &Invocation,
    header: &BackupHeader,
    file: &Path,
    status: &Status,
) -> anyhow::Result<u64> {
    let settings = ctx.settings()?;
    let (restore, next_era) = consult_store(&settings, header)?;
    let last_heard_era = status.node.last_heard_era.unwrap_or_default();
    let highest_known_era = ctx.read_ledger()?.era.max(header.era).max(last_heard_era);
    let era = highest_known_era.saturating_add(1).max(next_era);

    let backup_dir = BackupDir::new(&settings.state_dir);
    let scratch = backup_dir.scratch_dir()?;
    let copy = scratch.path().join("backup");
    fs::copy_atomic(file, &copy, 0o600)?;
    backup_dir.put(&header.id, &copy)?;

    request_founding(&settings.run_dir, era, &format!("back to backup {}", header.id), Some(restore))?;
    let has_begun =
        wait_until(LONE_REQUEST_LIFETIME, || ctx.read_ledger().is_ok_and(|record| record.era >= era))?;
    if has_begun {
        return Ok(era);
    }
    if find_retired_token(&ctx.status()?).is_some() {
        bail!(
            "the token was rotated after this backup, and a server with the new token still runs, so nothing was \
             restored. To go back to the backup, run this command on that server. If it was destroyed just now, run \
             systemctl restart muster here, and then this command again"
        );
    }
    bail!("Muster has not begun the restore. See muster why, then run this command again")
}

/// Returns the restore order, and the first era that the store knows to be unused (0 without a store).
///
/// The restored cluster is a "copy", which never writes to the store, unless the store is this cluster's and no
/// longer in use. A machine that restores leaves a marker there, so that no second one restores at the same time.
/// `replaces` names the machine whose earlier marker may be overridden.
fn consult_store(settings: &Settings, header: &BackupHeader) -> anyhow::Result<(OrderedRestore, u64)> {
    let mut restore =
        OrderedRestore { backup: header.id.clone(), replaces: None, is_copy: true, is_alone: true };
    let Some(store) = open_store(settings)? else { return Ok((restore, 0)) };
    let contents = match read_contents(&store, Some(&header.id)) {
        Ok(contents) => contents,
        Err(cause) => {
            paragraph!("The restore continues without the bucket, which cannot be read: {cause:#}.");
            return Ok((restore, 0));
        }
    };

    if contents.ca() == Some(&header.ca) {
        let recent_heartbeat = contents.heartbeat.as_ref().filter(|last| last.age < HEARTBEAT_SILENCE);
        restore.is_copy = is_copy(&store, recent_heartbeat)?;
        restore.replaces = contents.restorer.as_ref().map(|restorer| restorer.node.clone());
    }
    Ok((restore, contents.next_era()))
}

/// Polls until `condition` holds or `limit` has passed, and returns whether it holds.
fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> anyhow::Result<bool> {
    let deadline = clock::now() + limit;
    runtime()?.block_on(async {
        while !condition() && clock::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    Ok(condition())
}
