//! `muster run`, the service: sets up the engine's access to the system (`RealWorld`), and runs the control loop
//! until it is stopped. While the setup fails, the service is "parked": it reports the cause and retries.

use std::path::Path;
use std::time::Duration;

use muster_client::cli::DONE;
use muster_config::{ConfigWatcher, Env, Flags, Loaded};
use muster_core::config::Settings;
use muster_core::types::Rule;
use muster_k3s::settings::{K3sOnDisk, load_making_token};
use muster_sys::edge::clock;
use tokio::signal::unix::{SignalKind, signal};

use super::parked::{ParkedReporter, notify_ready_and_alive};
use super::restart;
use muster_daemon::engine;
use muster_daemon::engine::report::metrics::Metrics;
use muster_daemon::engine::report::status_endpoint::serve_while_parked;
use muster_daemon::migration::{self, Migrated};
use muster_daemon::revisions::rescue::Rescue;
use muster_drivers::address::{fallback, leftover};

/// How soon a failed start is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the exit waits for blocking file work. A copy of gigabytes would outlast systemd's stop timeout.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(PartialEq, Eq)]
enum Ending {
    /// The process exits. Unless stopped, the service manager restarts it with fresh credentials and mounts.
    Exit,
    /// The process replaces itself with `exec`.
    RestartInPlace,
}

pub(crate) fn run(flags: &Flags) -> anyhow::Result<u8> {
    muster_report::log::begin();
    engine::record_panics();
    restart::reap_children();

    let runtime = muster_client::cli::runtime()?;
    let ending = runtime.block_on(serve_until_stopped(flags));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);

    if ending? == Ending::RestartInPlace {
        let error = restart::replace_program();
        tracing::warn!("Muster cannot restart in place, so it exits: {error}");
    }
    Ok(DONE)
}

async fn serve_until_stopped(flags: &Flags) -> anyhow::Result<Ending> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Counts from the start, so that restarts in place cannot become a tight loop.
    let earliest_restart = tokio::time::sleep(restart::MIN_INTERVAL);
    let mut world = None;
    let mut ending = Ending::Exit;
    tokio::select! {
        served = serve(flags, &mut world) => ending = served?,
        _ = terminate.recv() => tracing::info!("told to stop; k3s keeps running"),
        _ = interrupt.recv() => tracing::info!("interrupted; k3s keeps running"),
    }

    if ending == Ending::Exit {
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    }
    if let Some(world) = world {
        world.shut_down().await;
    }
    // A SIGTERM that has arrived in the meantime cancels the restart.
    if ending == Ending::Exit || restart::stop_catching(terminate).await? {
        return Ok(Ending::Exit);
    }

    tokio::select! {
        biased;
        _ = interrupt.recv() => Ok(Ending::Exit),
        () = earliest_restart => Ok(Ending::RestartInPlace),
    }
}

/// Runs the control loop. The world is stored in `world_slot`, so that the caller can shut it down after a signal.
async fn serve(flags: &Flags, world_slot: &mut Option<engine::RealWorld>) -> anyhow::Result<Ending> {
    super::boot::fetch_missing_files(flags).await;
    let loaded = await_valid_settings(flags).await;
    let watch = ConfigWatcher::of(&K3sOnDisk, Path::new("/"), Env::of_process(), flags, &loaded);
    log_remarks(&loaded);
    let settings = loaded.settings.clone();
    if let Some(ending) = upgrade_and_migrate(&settings).await {
        return Ok(ending);
    }

    tracing::info!(cluster = %settings.cluster, servers = settings.servers, token = %loaded.token_source, kind = settings.token.kind(), "configuration read");
    let metrics = Metrics::start(settings.metrics_listen);
    let mut parking =
        ParkedReporter::new(&settings.run_dir, &settings.cluster, settings.node_name.as_deref());
    let mut rescue = Rescue::default();
    // A stand-in answers health checks while Muster is down. Stop it, because it holds the gossip port.
    fallback::stop_checks().await;
    let Some(world) = retry_until_begun(&loaded, flags, &metrics, &mut parking, &mut rescue).await? else {
        return Ok(Ending::Exit);
    };

    let world = world_slot.insert(world);
    world.attach_metrics(metrics);
    world.watch_config(watch);
    tracing::info!(address = %world.gossip_address(), "gossip listens");
    muster_core::control_loop::run(world, &settings).await;
    tracing::info!(
        "the service restarts to take up a new token, a new Muster, or other settings or addresses"
    );

    // A candidate always exits, because the installed binary restarts it.
    let restarts_in_place = world.restarts_in_place() && !crate::upgrade::trial::is_candidate();
    Ok(if restarts_in_place { Ending::RestartInPlace } else { Ending::Exit })
}

fn log_remarks(loaded: &Loaded) {
    for why in loaded.list_warnings() {
        tracing::warn!(rule = %why.rule, next = %why.next, "{}", why.detail);
    }
    for line in &loaded.overridden {
        tracing::info!("{}", line.text);
    }
}

/// Carries out a due upgrade of Muster, or a migration of its service. Returns how to end if either needs a restart.
async fn upgrade_and_migrate(settings: &Settings) -> Option<Ending> {
    // If an upgrade of Muster is due, first run the new binary on trial, as the "candidate".
    let is_new_binary_installed = crate::upgrade::trial::run(settings, notify_ready_and_alive).await;
    if is_new_binary_installed {
        return Some(Ending::RestartInPlace);
    }
    if !crate::upgrade::trial::is_candidate() && migration::run().await == Migrated::NeedsRestart {
        tracing::info!("the service restarts under its new systemd unit");
        // Otherwise systemd would count the exit as a failed start.
        notify_ready_and_alive();
        return Some(Ending::Exit);
    }
    None
}

/// Tries to start the engine until it succeeds, and reports each obstacle meanwhile. `None` means that the settings
/// have changed, so the process must exit to load them.
async fn retry_until_begun(
    loaded: &Loaded,
    flags: &Flags,
    metrics: &Metrics,
    parking: &mut ParkedReporter<'_>,
    rescue: &mut Rescue,
) -> anyhow::Result<Option<engine::RealWorld>> {
    let settings = &loaded.settings;
    loop {
        // Remove a former floating address first, because it could be mistaken for the node's own address.
        if let Err(error) = leftover::remove_unwanted(&settings.run_dir, settings.floating_address) {
            tracing::warn!("the former floating address stays until a reboot: {error:#}");
        }
        let mut why = match engine::begin(loaded, flags, &muster_drivers::list()).await {
            Ok(world) => return Ok(Some(world)),
            Err(why) => why,
        };

        if why.rule == Rule::NoNodeAddress {
            // The operator is advised to change a setting, so exit and reload once the files have changed.
            if !loaded.fingerprint.is_unchanged() {
                return Ok(None);
            }
            why.detail = engine::start::append_setting_origins(&why.detail, &loaded.shown).into();
        }
        // The cluster's settings may be the cause. If `rescue` obtains newer ones, exit to load them. It must not write
        // to a state directory that belongs to another Muster.
        let is_foreign_state = why.has_any_rule(&[Rule::AlreadyRunning, Rule::LedgerNewer]);
        if !is_foreign_state && rescue.update_settings(&Env::of_process(), flags) {
            return Ok(None);
        }

        let is_ledger_unwritable = why.rule == Rule::LedgerUnwritable;
        let is_port_free = why.rule != Rule::AlreadyRunning;
        parking.report(why, metrics);
        // Serve the status only during this delay, because the next attempt needs the port.
        let _listener = if is_port_free { serve_while_parked(settings) } else { None };
        tokio::time::sleep(RETRY_DELAY).await;
        if is_ledger_unwritable {
            // A service manager's sandbox may show a disk as read-only after it was fixed. Only a restart clears that.
            anyhow::bail!("the ledger cannot be written; the next start checks again");
        }
    }
}

/// Reads the configuration until it is valid. A half-written file causes one clear message and a retry, never
/// an exit.
async fn await_valid_settings(flags: &Flags) -> Loaded {
    let env = Env::of_process();
    let mut parking = ParkedReporter::of_flags(flags);
    let mut rescue = Rescue::default();
    loop {
        let errors = match load_making_token(Path::new("/"), &env, flags, clock::random) {
            Ok(loaded) => return loaded,
            Err(errors) => errors,
        };
        loop {
            // Report on every round, because a stale status would look like a hung service.
            parking.report(errors.why(), &Metrics::start(None));
            tokio::time::sleep(RETRY_DELAY).await;
            // Load again once the cluster's settings or the local files have changed.
            if rescue.update_settings(&env, flags) || !errors.fingerprint.is_unchanged() {
                break;
            }
        }
    }
}
