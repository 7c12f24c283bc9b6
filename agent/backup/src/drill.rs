//! Starts k3s in a sandbox, for two kinds of test. A "drill" restores a backup there, and counts its objects
//! through a real API server. A "rehearsal" tries new flags or a new k3s release before the cluster gets them.
//!
//! The sandbox is a systemd service with its own network, mounts and limits. It cannot reach the cluster, because the
//! restored copy would take over load balancers and volumes. Its data has every secret, so it is deleted at the end.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use muster_core::config::Settings;
use muster_core::k3s::K3sRole;
use muster_core::types::{Known, Rule, SUPERVISOR_PORT, Secret};
use muster_kube::KubeReader;
use muster_sys::edge::fs::state::StateFile;
use muster_sys::edge::http::Http;
use muster_sys::edge::systemd::{Init, InitKind};
use muster_sys::edge::{clock, fs};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::pack::{self, PackError, SNAPSHOT};
use super::rehearsal::{Rehearsal, SENTINEL_ARGUMENT};
use super::sandbox_flags::SandboxFlags;
use super::sandbox_limits::{self, is_left_out};
use super::sandbox_load::Load;
use super::sandbox_lock::lock_sandbox;
use super::snapshot::SnapshotError;
use super::verify::verify_database;
use super::{Finder, snapshot};
use muster_k3s::config::place;
use muster_k3s::config::render::{UNSET_VARIABLES, WantedFile, unit_path, unit_setting_path};
use muster_k3s::etcd::bolt::BoltError;
use muster_k3s::etcd::bootstrap;
use muster_k3s::passwords::PasswordHistory;
use muster_k3s::service::logtext;
use muster_k3s::{Paths, loopback};

/// The drill's service. Its name must not begin with `k3s`, or k3s's own scripts would treat it as theirs.
pub const SERVICE: &str = "muster-drill";
/// A rehearsal has a sandbox of its own, because the agent may test a backup at the same time.
const REHEARSAL_SERVICE: &str = "muster-rehearsal";
/// The timeout of a drill, to which a large backup adds the time for copying it.
const DRILL_TIMEOUT: Duration = Duration::from_secs(300);
/// The least time that a rehearsal gets.
const REHEARSAL_TIMEOUT: Duration = Duration::from_secs(90);
/// The memory for a rehearsal without a backup, which may still start the controllers or the kubelet.
const EMPTY_SANDBOX_MIB: u64 = 700;
/// Room for the programs that a release unpacks, which are about 250 MB.
const PROGRAMS_BYTES: u64 = 400 << 20;
/// The kinds of object that are counted: the name in etcd's keys, and the API path.
const COUNTED_KINDS: [(&str, &str); 6] = [
    ("namespaces", "/api/v1/namespaces"),
    ("configmaps", "/api/v1/configmaps"),
    ("secrets", "/api/v1/secrets"),
    ("serviceaccounts", "/api/v1/serviceaccounts"),
    ("deployments", "/apis/apps/v1/deployments"),
    ("clusterroles", "/apis/rbac.authorization.k8s.io/v1/clusterroles"),
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillResult {
    /// The name of the backup.
    pub id: String,
    /// When it was tried, seconds since 1970.
    pub at_unix: i64,
    /// Objects that the API counted.
    pub objects: u64,
    pub seconds: u64,
    /// Why it failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

/// A drill has failed with this cause, and the machine's load may be the reason.
#[derive(Debug, thiserror::Error)]
#[error("this machine was too busy for the sandbox: {0}")]
pub struct MachineTooBusy(String);

pub const LAST_DRILL: StateFile<DrillResult> =
    StateFile::json("drill.json", "the next test of a backup writes it again");

/// When this machine last verified a backup because it could not run a drill, in seconds since 1970.
pub const LAST_VERIFIED_AT: StateFile<i64> =
    StateFile::json("backup-verified.json", "the next test of a backup writes it again");

const NO_BACKUP: Option<Backup<'static>> = None;

/// The backup on which a sandbox starts.
#[derive(Clone, Copy)]
struct Backup<'a> {
    finder: &'a Finder,
    id: &'a str,
    peers: &'a [SocketAddr],
}

/// Tests a backup, and saves the result.
///
/// # Errors
/// Why it could not be tested here. A bad backup is a result, not an error.
pub async fn run(
    settings: &Settings,
    finder: &Finder,
    id: &str,
    peers: &[SocketAddr],
    init: &dyn Init,
) -> anyhow::Result<DrillResult> {
    let _lock = lock_sandbox(&settings.state_dir, SERVICE).await?;

    let began = clock::now();
    let at_unix = clock::wall_seconds();
    let outcome =
        run_in_sandbox(settings, Some(Backup { finder, id, peers }), init, /* rehearsal: */ None).await;
    let seconds = (clock::now() - began).as_secs();
    let (objects, failed) = match outcome {
        Ok(objects) => (objects, None),
        Err(SandboxFailure::Bad(cause)) => (0, Some(cause)),
        Err(SandboxFailure::CannotTest(cause)) if cause.is::<MachineTooBusy>() => return Err(cause),
        // This machine cannot run a drill, so verify the backup without k3s. That can prove damage, but it does not
        // count as a drill that has passed.
        Err(SandboxFailure::CannotTest(cause)) => match verify_copy(finder, id, peers).await {
            Ok(objects) => {
                LAST_VERIFIED_AT.replace(&settings.state_dir, &at_unix)?;
                bail!(
                    "{cause:#}. Muster has verified it without k3s instead: its checksums are right, and its database has all {objects} objects"
                );
            }
            Err(SandboxFailure::CannotTest(_)) => return Err(cause),
            Err(SandboxFailure::Bad(damage)) => (0, Some(damage)),
        },
    };
    let drill_result = DrillResult { id: id.to_owned(), at_unix, objects, seconds, failed };
    LAST_DRILL.replace(&settings.state_dir, &drill_result)?;
    Ok(drill_result)
}

/// Checks a backup's checksums and database without starting k3s. Returns the number of its objects.
async fn verify_copy(finder: &Finder, id: &str, peers: &[SocketAddr]) -> Result<u64, SandboxFailure> {
    let scratch = finder.backup_dir.scratch_dir()?;
    let file = finder.find_preferring_remote(id, peers, scratch.path()).await?;
    let key = finder.key.clone();

    let verify = move || {
        let (about, manifest) = pack::open(&file, &key, Some(scratch.path())).map_err(blame_pack)?;
        verify_database(scratch.path(), &about, &manifest).map_err(bad_backup)?;
        Ok(manifest.objects.values().sum())
    };
    spawn_blocking(verify).await?
}

/// Rehearses a change on a backup. `rehearsals` holds the changed k3s and the current one. Returns the cause if
/// the changed k3s fails in the sandbox while the current one works there.
///
/// # Errors
/// Why the rehearsal has no result.
pub async fn rehearse(
    settings: &Settings,
    finder: &Finder,
    id: &str,
    init: &dyn Init,
    rehearsals: [&Rehearsal; 2],
) -> anyhow::Result<Option<String>> {
    let _lock = lock_sandbox(&settings.state_dir, REHEARSAL_SERVICE).await?;

    // "Local" arguments need the machine's files or addresses, and cannot work in the sandbox. So first check, without
    // data, that k3s at least knows their names.
    let [changed, _] = rehearsals;
    if changed.has_local_arguments()
        && let Some(cause) = try_rehearsal(settings, NO_BACKUP, init, &changed.with_local_arguments()).await?
        && is_refused_argument(&cause)
    {
        return Ok(Some(cause));
    }
    if !changed.can_work_in_sandbox() {
        return Ok(None);
    }
    let failure =
        compare_rehearsals(settings, Some(Backup { finder, id, peers: &[] }), init, rehearsals).await?;

    // A new release may have removed a flag of the kubelet.
    match changed.kubelet_rehearsal() {
        Some(kubelet) if failure.is_none() && changed.binary.is_some() => {
            rehearse_kubelet(settings, init, &kubelet).await
        }
        _ => Ok(failure),
    }
}

/// Starts a k3s with a machine's flags for servers and without data, so that it needs no backup. Returns the cause
/// if the flags make it fail.
///
/// # Errors
/// Why the rehearsal has no result.
pub async fn rehearse_flags(
    settings: &Settings,
    init: &dyn Init,
    flags: &Rehearsal,
) -> anyhow::Result<Option<String>> {
    let _lock = lock_sandbox(&settings.state_dir, REHEARSAL_SERVICE).await?;

    if let Some(cause) = rehearse_control_plane(settings, init, flags).await? {
        return Ok(Some(cause));
    }
    let Some(kubelet) = flags.kubelet_rehearsal() else { return Ok(None) };
    rehearse_kubelet(settings, init, &kubelet).await
}

/// Returns the cause if the kubelet or kube-proxy refuses one of the operator's arguments. The run always fails,
/// because the last argument is the invalid `SENTINEL_ARGUMENT`. If that one is refused, all others were accepted.
async fn rehearse_kubelet(
    settings: &Settings,
    init: &dyn Init,
    rehearsal: &Rehearsal,
) -> anyhow::Result<Option<String>> {
    let cause = try_rehearsal(settings, NO_BACKUP, init, rehearsal).await?.unwrap_or_default();
    ensure!(is_refused_argument(&cause), "the kubelet has not read its arguments: {cause}");

    Ok(if cause.contains(SENTINEL_ARGUMENT) { None } else { Some(cause) })
}

fn is_refused_argument(cause: &str) -> bool {
    logtext::classify(cause).is_some_and(|found| found.rule == Rule::K3sComponentArgument)
}

/// Returns the cause if the flags make the control plane fail. The first run has all arguments. If it fails without
/// refusing one, a local argument may be the reason, so the test is repeated without those.
async fn rehearse_control_plane(
    settings: &Settings,
    init: &dyn Init,
    flags: &Rehearsal,
) -> anyhow::Result<Option<String>> {
    let with_local = flags.with_local_arguments();
    if !with_local.can_work_in_sandbox() {
        return Ok(None);
    }

    let Some(cause) = try_rehearsal(settings, NO_BACKUP, init, &with_local).await? else { return Ok(None) };
    if is_refused_argument(&cause) {
        return Ok(Some(cause));
    }
    if !flags.can_work_in_sandbox() {
        // All flags are local, so the failure is expected, and no flag is left for a second run.
        tracing::info!("k3s refuses none of this machine's flags, and the sandbox cannot try them: {cause}");
        return Ok(None);
    }
    compare_rehearsals(settings, NO_BACKUP, init, [flags, &Rehearsal::default()]).await
}

/// Runs one rehearsal. Returns the cause if k3s failed.
async fn try_rehearsal(
    settings: &Settings,
    backup: Option<Backup<'_>>,
    init: &dyn Init,
    rehearsal: &Rehearsal,
) -> anyhow::Result<Option<String>> {
    match run_in_sandbox(settings, backup, init, Some(rehearsal)).await {
        Ok(_) => Ok(None),
        Err(SandboxFailure::Bad(cause)) => Ok(Some(cause)),
        Err(SandboxFailure::CannotTest(cause)) => Err(cause),
    }
}

/// Runs the changed k3s. If it fails, runs the current one as a control, to rule out the sandbox and a slow machine.
async fn compare_rehearsals(
    settings: &Settings,
    backup: Option<Backup<'_>>,
    init: &dyn Init,
    [changed, current]: [&Rehearsal; 2],
) -> anyhow::Result<Option<String>> {
    let began = clock::now();
    let Some(cause) = try_rehearsal(settings, backup, init, changed).await? else { return Ok(None) };
    let control_began = clock::now();
    let change_took = control_began - began;
    if let Some(cause) = try_rehearsal(settings, backup, init, current).await? {
        bail!("the sandbox fails without the change, too: {cause}");
    }
    let control_took = clock::now() - control_began;
    let timeout = find_rehearsal_timeout(settings);
    // A timeout counts against the change only if the control needed less than half of the time.
    ensure!(change_took < timeout || control_took * 2 < timeout, "this machine is too slow for it: {cause}");
    Ok(Some(cause))
}

/// Three times as long as the last drill took, within limits, because an operator waits for a rehearsal.
fn find_rehearsal_timeout(settings: &Settings) -> Duration {
    let last = LAST_DRILL.read(&settings.state_dir).assume_absent("the shortest time applies");
    let usual = Duration::from_secs(last.map_or(0, |last| last.seconds));
    usual.saturating_mul(3).clamp(REHEARSAL_TIMEOUT, DRILL_TIMEOUT)
}

/// The timeout grows with the snapshot, because k3s copies and defragments it at a low priority before it serves.
fn find_drill_timeout(sandbox: &Path) -> Duration {
    let snapshot = fs::known_metadata(&sandbox.join("snapshot")).assume_absent("the shortest time applies");
    DRILL_TIMEOUT + snapshot::estimate_copy_time(snapshot.map_or(0, |file| file.len()))
}

fn service(rehearsal: Option<&Rehearsal>) -> &'static str {
    if rehearsal.is_some() { REHEARSAL_SERVICE } else { SERVICE }
}

/// Runs a drill, or the `rehearsal` if there is one, and cleans up. Returns the number of objects counted.
async fn run_in_sandbox(
    settings: &Settings,
    backup: Option<Backup<'_>>,
    init: &dyn Init,
    rehearsal: Option<&Rehearsal>,
) -> Result<u64, SandboxFailure> {
    if init.kind() != InitKind::Systemd {
        return Err(anyhow!("the sandbox needs systemd").into());
    }
    let sandbox = settings.state_dir.join(if rehearsal.is_some() { "rehearsal" } else { "drill" });
    // An interrupted command leaves its sandbox running. There may be no such unit.
    let _ = init.stop(service(rehearsal), Duration::from_secs(30)).await;
    let outcome = prepare_and_run(settings, backup, init, &sandbox, rehearsal).await;
    let stopped = init.stop(service(rehearsal), Duration::from_secs(30)).await;
    // Stopping the unit while it still counts objects fails it, and systemd would then call the machine degraded.
    init.forget_failure(service(rehearsal)).await;
    fs::remove_tree(&sandbox)?;
    let objects = outcome?;
    stopped?;
    Ok(objects)
}

/// The first fatal line that k3s has logged after `start_line`, the line with which this run began.
fn find_fatal_line(log: &str, start_line: &str) -> Option<String> {
    let is_fatal = |line: &&str| {
        logtext::classify(line).is_some_and(|found| {
            matches!(found.rule, Rule::K3sComponentArgument | Rule::K3sFilesNewer | Rule::K3sFatal)
        })
    };
    if !log.contains(start_line) {
        return None;
    }
    let newest_first = log.lines().rev().take_while(|line| !line.contains(start_line));
    newest_first.filter(is_fatal).last().map(logtext::clean)
}

/// The address of the sandbox's API, and the number of objects of each kind that it must have.
#[derive(Serialize, Deserialize)]
struct Expected {
    api: SocketAddr,
    objects: BTreeMap<String, u64>,
}

/// The result that the sandbox leaves in a file.
#[derive(Serialize, Deserialize)]
enum Counted {
    Ok(u64),
    Err(String),
}

/// Why a run in the sandbox counted no objects.
enum SandboxFailure {
    /// This machine cannot test it now.
    CannotTest(anyhow::Error),
    /// The backup, or the change that is rehearsed, is at fault.
    Bad(String),
}

/// Any other error says nothing about the backup.
impl<E: Into<anyhow::Error>> From<E> for SandboxFailure {
    fn from(cause: E) -> Self {
        Self::CannotTest(cause.into())
    }
}

fn bad_backup(cause: impl std::fmt::Display) -> SandboxFailure {
    SandboxFailure::Bad(format!("{cause:#}"))
}

/// An I/O error, such as a full disk, is this machine's fault. Any other is the backup's.
fn blame_pack(error: PackError) -> SandboxFailure {
    match error {
        PackError::Io(_) => error.into(),
        _ => bad_backup(error),
    }
}

/// The same for the snapshot in a backup.
fn blame_snapshot(error: SnapshotError) -> SandboxFailure {
    match error {
        SnapshotError::Io(_) | SnapshotError::Fs(_) | SnapshotError::Bolt(BoltError::Io(_)) => error.into(),
        _ => bad_backup(error),
    }
}

async fn prepare_and_run(
    settings: &Settings,
    backup: Option<Backup<'_>>,
    init: &dyn Init,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
) -> Result<u64, SandboxFailure> {
    let rehearsal_timeout = rehearsal.map(|_| find_rehearsal_timeout(settings));
    let id = backup.map_or("none", |backup| backup.id);
    let start_line =
        format!("k3s starts on backup {id}, {} ms after the boot", clock::since_boot().as_millis());
    fs::remove_tree(sandbox)?;
    fs::create_directory(sandbox, 0o700)?;
    let found = match backup {
        Some(backup) => Some((backup.finder.clone(), find_file(backup, sandbox, rehearsal).await?)),
        None => None,
    };
    let write_files = {
        let (settings, sandbox) = (settings.clone(), sandbox.to_owned());
        let (rehearsal, start_line) = (rehearsal.cloned(), start_line.clone());
        move || {
            let data = match found {
                Some((finder, file)) => unpack(&settings, &finder, &file, &sandbox, rehearsal.as_ref())?,
                None => SandboxData::empty()?,
            };
            write_sandbox_files(&settings, data, &sandbox, rehearsal.as_ref(), &start_line)
        }
    };
    let free_mib = spawn_blocking(write_files).await??;
    // A drill's timeout depends on the snapshot, which has only now been written.
    let timeout = rehearsal_timeout.unwrap_or_else(|| find_drill_timeout(sandbox));
    init.reload().await?;
    tracing::info!(id, free_mib, "a backup is tried in a sandbox");

    let load = Load::read();
    match start_and_count(init, sandbox, rehearsal, &start_line, timeout, free_mib).await {
        // Only a drill checks the load, because a rehearsal's control run already reveals a slow machine.
        Err(SandboxFailure::Bad(cause)) if rehearsal.is_none() && Load::read().was_starved_since(&load) => {
            Err(MachineTooBusy(cause).into())
        }
        result => result,
    }
}

/// The path of the backup's file, which is fetched into `sandbox` if necessary.
async fn find_file(
    Backup { finder, id, peers }: Backup<'_>,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
) -> Result<PathBuf, SandboxFailure> {
    if rehearsal.is_some() {
        return Ok(finder.find(id, peers, sandbox).await?);
    }
    // A drill prefers a remote copy, because a restore after a disaster depends on those. It fails if it finds no copy.
    finder.find_preferring_remote(id, peers, sandbox).await.map_err(bad_backup)
}

/// Starts the sandbox, and waits until `count`, which the unit runs next to k3s, has written its result.
async fn start_and_count(
    init: &dyn Init,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
    start_line: &str,
    timeout: Duration,
    free_mib: u64,
) -> Result<u64, SandboxFailure> {
    let service = service(rehearsal);
    let is_rehearsal = rehearsal.is_some();
    let poll_interval = Duration::from_millis(if is_rehearsal { 1_000 } else { 250 });
    // A rehearsal of the kubelet ignores the count, because the API may serve before the kubelet reads its arguments.
    let ends_with_count = !rehearsal.is_some_and(Rehearsal::is_kubelet_rehearsal);

    // Note when the unit last failed, so that an old failure does not count for this run.
    let old_failure_at = match init.state(service).await {
        Known::Yes(state) if state.active == "failed" => Some(state.since_monotonic_us),
        _ => None,
    };
    init.start(service).await?;

    let deadline = clock::now() + timeout;
    let counted = sandbox.join("counted.json");
    while clock::now() < deadline {
        let state = init.state(service).await;
        let has_failed = state.yes().is_some_and(|state| {
            state.active == "failed" && Some(state.since_monotonic_us) != old_failure_at
        });
        // "activating" is a state of this run too: if k3s has ended, systemd sets the unit's `result`, but leaves it
        // "activating" while `count` waits for k3s.
        let this_run = state.yes().filter(|state| has_failed || state.active == "activating");
        if sandbox_limits::ran_out_of_memory(Path::new("/"), service, this_run) {
            return Err(anyhow!("the sandbox ran out of memory, of which {free_mib} MiB were free").into());
        }
        if ends_with_count && let Known::Yes(text) = fs::known_text(&counted) {
            return parse_count(&text);
        }

        // Check the log too, because systemd may still wait for the count although k3s has exited. A rehearsal
        // always does so, and a drill only once systemd has seen an exit code.
        let has_exited = this_run.is_some_and(|state| state.result == "exit-code");
        let should_check_log = is_rehearsal || has_exited;
        if should_check_log && let Some(fatal_line) = read_fatal_line(init, service, start_line).await {
            return Err(SandboxFailure::Bad(format!("k3s has exited: {fatal_line}")));
        }
        if has_failed {
            let log = read_end_of_log(init, service).await;
            return Err(SandboxFailure::Bad(format!("k3s did not start with it: {log}")));
        }
        tokio::time::sleep(poll_interval).await;
    }
    Err(SandboxFailure::Bad(format!("its API did not answer within {} s", timeout.as_secs())))
}

/// The number of objects, or the failure, that `count` has written.
fn parse_count(text: &str) -> Result<u64, SandboxFailure> {
    match serde_json::from_str(text)? {
        Counted::Ok(objects) => Ok(objects),
        Counted::Err(cause) => Err(SandboxFailure::Bad(cause)),
    }
}

/// The fatal line in the service's log. `None` also if the log cannot be read.
async fn read_fatal_line(init: &dyn Init, service: &str, start_line: &str) -> Option<String> {
    let Known::Yes(log) = init.tail(service, /* lines: */ 1_000).await else { return None };
    find_fatal_line(&log, start_line)
}

/// The last lines of the service's log, joined into one.
async fn read_end_of_log(init: &dyn Init, service: &str) -> String {
    let log = init.tail(service, /* lines: */ 3).await.yes().cloned().unwrap_or_default();
    Vec::from_iter(log.lines().map(logtext::clean)).join("; ")
}

/// The data on which k3s starts in a sandbox.
#[derive(Default)]
struct SandboxData {
    /// The length of the snapshot, if there is one.
    snapshot_bytes: Option<u64>,
    objects: BTreeMap<String, u64>,
    flags: SandboxFlags,
    needed_mib: u64,
    free_mib: u64,
}

impl SandboxData {
    fn empty() -> anyhow::Result<Self> {
        let free_mib = require_memory(EMPTY_SANDBOX_MIB)?;
        Ok(Self { needed_mib: EMPTY_SANDBOX_MIB, free_mib, ..Self::default() })
    }
}

/// Returns how many MiB are free.
fn require_memory(needed: u64) -> anyhow::Result<u64> {
    let free = read_free_mib().context("Muster cannot tell how much memory is free")?;
    ensure!(free >= needed, "{free} MiB of memory are free, and {needed} are needed");
    Ok(free)
}

/// Decrypts a backup into the sandbox, checks that the machine has room for it, and prepares its snapshot for k3s.
fn unpack(
    settings: &Settings,
    finder: &Finder,
    file: &Path,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
) -> Result<SandboxData, SandboxFailure> {
    let unpacked = sandbox.join("open");
    fs::create_directory(&unpacked, 0o700)?;
    let (_, manifest) = pack::open(file, &finder.key, Some(&unpacked)).map_err(blame_pack)?;
    let original = unpacked.join(SNAPSHOT);
    let original_bytes = snapshot::verify_checksum(&original).map_err(bad_backup)?;

    let needed_mib = sandbox_limits::estimate_memory_mib(original_bytes);
    // A quarter of the free memory stays with the machine's own work.
    let free_mib = require_memory(needed_mib * 4 / 3)?;
    let unpacks_programs = rehearsal.is_some_and(|rehearsal| rehearsal.binary.is_some());
    finder.backup_dir.ensure_room(original_bytes * 3 + if unpacks_programs { PROGRAMS_BYTES } else { 0 })?;

    let prepared = sandbox.join("snapshot");
    let to = fs::create_new(&prepared)?;
    let history = PasswordHistory::of(settings);
    let passwords = history.newest();
    let rekey = |entries| bootstrap::for_restore(entries, &[passwords], &history);
    let (increment, replacements) = (snapshot::REVISION_INCREMENT, snapshot::Objects::new());
    snapshot::write_with_raised_revision(
        &original,
        original_bytes,
        increment,
        &is_left_out,
        &replacements,
        &rekey,
        to,
    )
    .map_err(blame_snapshot)?;

    let prepared_bytes = snapshot::verify_checksum(&prepared).map_err(bad_backup)?;
    let snapshot::Summary { objects, encryption, .. } =
        snapshot::summary(&prepared, prepared_bytes).map_err(bad_backup)?;
    let flags = SandboxFlags::read(&unpacked, &manifest, encryption)?;
    Ok(SandboxData { snapshot_bytes: Some(prepared_bytes), objects, flags, needed_mib, free_mib })
}

/// Writes the files of the sandbox. Returns how many MiB of memory are free.
fn write_sandbox_files(
    settings: &Settings,
    data: SandboxData,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
    start_line: &str,
) -> Result<u64, SandboxFailure> {
    let SandboxData { snapshot_bytes, objects, flags, needed_mib, free_mib } = data;
    let mut paths = Paths::of(settings);
    if let Some(binary) = rehearsal.and_then(|rehearsal| rehearsal.binary.clone()) {
        // The unit mounts the programs that k3s has unpacked in `data_dir`. Name a directory that does not exist, so
        // that the other release unpacks its own into the sandbox.
        paths.data_dir = sandbox.join("none");
        paths.binary = binary;
    }
    let history = PasswordHistory::of(settings);
    let passwords = history.newest();
    let api = SocketAddr::new(loopback(&settings.k3s.service_cidr), SUPERVISOR_PORT);
    fs::write_json(&sandbox.join("expected.json"), &Expected { api, objects })?;
    let file = |path, text, mode| WantedFile { path, content: Secret::new(text), mode };
    let secret = |name: &str, text: &Secret| file(sandbox.join(name), format!("{}\n", text.expose()), 0o600);
    let program = std::env::current_exe()?;
    let memory_mib = sandbox_limits::choose_memory_mib(needed_mib, free_mib);
    let unit = unit(&paths, sandbox, &program, settings, memory_mib, start_line, snapshot_bytes.is_some());
    let length = snapshot_bytes.unwrap_or_default();
    let files = [
        secret("token", &passwords.server),
        secret("k3s/server/token", &passwords.server),
        secret("agent-token", &passwords.agent),
        file(sandbox.join("config.yaml"), config(settings, sandbox, &flags, rehearsal, length), 0o600),
        file(paths.root.join(format!("run/systemd/system/{}.service", service(rehearsal))), unit, 0o644),
    ];
    place::put(&files)?;
    place::put(flags.provider.as_slice())?;
    Ok(free_mib)
}

fn read_free_mib() -> Option<u64> {
    let text = fs::known_text(Path::new("/proc/meminfo"));
    let line = text.yes()?.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok().map(|kib| kib >> 10)
}

/// The sandbox's address in one IP family, from the ranges that are reserved for documentation.
struct Address {
    ip: &'static str,
    prefix_bits: u8,
    gateway: &'static str,
    /// The option of the program `ip` that selects the family.
    family: &'static str,
    /// Further arguments of `ip address add`.
    options: &'static str,
}

const IPV4: Address =
    Address { ip: "192.0.2.1", prefix_bits: 30, gateway: "192.0.2.2", family: "-4", options: "" };
const IPV6: Address =
    Address { ip: "2001:db8::1", prefix_bits: 126, gateway: "2001:db8::2", family: "-6", options: " nodad" };

/// One address for each pod CIDR.
fn addresses(cluster_cidr: &str) -> impl Iterator<Item = Address> {
    cluster_cidr.split(',').map(|network| if network.contains(':') { IPV6 } else { IPV4 })
}

/// The configuration file of the k3s in the sandbox.
fn config(
    settings: &Settings,
    sandbox: &Path,
    flags: &SandboxFlags,
    rehearsal: Option<&Rehearsal>,
    snapshot_bytes: u64,
) -> String {
    let mut keys = api_server_keys(settings, sandbox);
    if let Some(rehearsal) = rehearsal {
        apply_rehearsal(&mut keys, rehearsal);
    }
    flags.add_to(&mut keys);
    let etcd_arguments = rehearsal.and_then(|rehearsal| rehearsal.arguments.get("etcd-arg")).cloned();
    keys["etcd-arg"] = json!(sandbox_limits::add_quota(etcd_arguments.unwrap_or_default(), snapshot_bytes));
    // JSON is valid YAML.
    format!("{keys}\n")
}

/// The keys for an API server over etcd, without any component that acts on the objects.
fn api_server_keys(settings: &Settings, sandbox: &Path) -> Value {
    let at = |name: &str| sandbox.join(name).display().to_string();
    let ips: Vec<&str> = addresses(&settings.k3s.cluster_cidr).map(|address| address.ip).collect();
    let mut keys = json!({
        "data-dir": at("k3s"),
        "token-file": at("token"),
        "agent-token-file": at("agent-token"),
        "write-kubeconfig": at("kubeconfig"),
        "node-name": "drill",
        "node-ip": ips.join(","),
        "cluster-cidr": settings.k3s.cluster_cidr,
        "service-cidr": settings.k3s.service_cidr,
        "flannel-backend": "none",
        "disable": ["coredns", "servicelb", "traefik", "local-storage", "metrics-server"],
    });
    for switch in [
        "cluster-init",
        "disable-agent",
        "disable-controller-manager",
        "disable-scheduler",
        "disable-cloud-controller",
        "disable-kube-proxy",
        "disable-network-policy",
        "disable-helm-controller",
        "etcd-disable-snapshots",
    ] {
        keys[switch] = Value::Bool(true);
    }
    keys
}

/// Adds the arguments that the rehearsal tries, and enables the components that read them.
fn apply_rehearsal(keys: &mut Value, rehearsal: &Rehearsal) {
    for (flag, values) in &rehearsal.arguments {
        let takes_list = flag.ends_with("-arg");
        keys[flag] = if takes_list { json!(values) } else { json!(values.last()) };
        // A component runs only if it has arguments to try.
        match flag.as_str() {
            "kube-controller-manager-arg" => keys["disable-controller-manager"] = Value::Bool(false),
            "kube-scheduler-arg" => keys["disable-scheduler"] = Value::Bool(false),
            _ => {}
        }
    }
    if rehearsal.is_kubelet_rehearsal() {
        keys["disable-agent"] = Value::Bool(false);
        // The native snapshotter works on every file system, and no container runs here.
        keys["snapshotter"] = json!("native");
        // With the backend "none", containerd would write to the read-only /etc/cni. Flannel itself never starts,
        // because it waits for a Node.
        keys["flannel-backend"] = json!("host-gw");
    }
}

/// The sandbox's systemd unit. It gives k3s a network that leads nowhere, restores the snapshot, and starts k3s.
fn unit(
    paths: &Paths,
    sandbox: &Path,
    program: &Path,
    settings: &Settings,
    memory_mib: u64,
    start_line: &str,
    has_snapshot: bool,
) -> String {
    let (k3s, muster, at) = (unit_path(&paths.binary), unit_path(program), unit_path(sandbox));
    // k3s chooses where to unpack its programs before it reads the file of `--config`.
    let files = format!("--data-dir {at}/k3s --config {at}/config.yaml");
    let network = address_commands(&settings.k3s.cluster_cidr);
    let restore = if has_snapshot { restore_commands(&k3s, &at, &files) } else { String::new() };
    format!(
        "# Written by muster, which starts it to try a backup. Nothing in it reaches the cluster.
[Unit]
Description=Muster tries a backup in a closed sandbox

[Service]
Type=exec
UnsetEnvironment={UNSET_VARIABLES}
UMask=0077
PrivateNetwork=yes
PrivateTmp=yes
ProtectSystem=strict
ProtectControlGroups=yes
ProtectKernelTunables=yes
ReadWritePaths={writable}
TemporaryFileSystem=/etc/rancher /run:mode=0755
BindReadOnlyPaths=-{data}:{writable}/k3s/data
NoNewPrivileges=yes
Nice=19
OOMScoreAdjust=1000
MemoryMax={memory_mib}M
CPUWeight=10
IOWeight=10
TimeoutStartSec={timeout}
RuntimeMaxSec={timeout}
TimeoutStopSec=20
ExecStartPre=/usr/bin/env ip link add drill0 type veth peer name drill1
ExecStartPre=/usr/bin/env ip link set drill0 up
ExecStartPre=/usr/bin/env ip link set drill1 up
{network}{restore}ExecStartPre=/usr/bin/env echo {start_line}
ExecStart={k3s} server {files}
ExecStartPost={muster} backup count {at}
ExecStopPost=-/usr/bin/env rm -rf {at}/open {at}/snapshot {at}/k3s/server
Restart=no
",
        writable = unit_setting_path(sandbox),
        data = unit_setting_path(&paths.data_dir.join("data")),
        timeout = find_drill_timeout(sandbox).as_secs(),
    )
}

/// The unit's lines that give the sandbox's interface an address and a default route in each address family.
fn address_commands(cluster_cidr: &str) -> String {
    addresses(cluster_cidr)
        .map(|Address { ip, prefix_bits, gateway, family, options }| {
            format!(
                "ExecStartPre=/usr/bin/env ip {family} address add {ip}/{prefix_bits} dev drill0{options}\n\
                 ExecStartPre=/usr/bin/env ip {family} route add default via {gateway} dev drill0\n"
            )
        })
        .collect()
}

/// The unit's lines that restore the snapshot in the sandbox `at`. `files` has k3s's flags for its data and config.
fn restore_commands(k3s: &str, at: &str, files: &str) -> String {
    format!(
        "ExecStartPre=-{k3s} server --cluster-reset --cluster-reset-restore-path {at}/snapshot {files}
# As in a restore: if the reset has not replaced these files, k3s does so at its start.
ExecStartPre=-/usr/bin/env find {at}/k3s/server/tls {at}/k3s/server/cred -type f -exec touch -d @0 {{}} +
"
    )
}

/// Runs inside the sandbox, as `muster backup count`: counts the API's objects, and writes `counted.json`.
pub async fn count(sandbox: &Path) -> anyhow::Result<()> {
    let result =
        count_objects(sandbox).await.map_or_else(|cause| Counted::Err(format!("{cause:#}")), Counted::Ok);
    Ok(fs::write_json(&sandbox.join("counted.json"), &result)?)
}

async fn count_objects(sandbox: &Path) -> anyhow::Result<u64> {
    let text = fs::known_text(&sandbox.join("expected.json"));
    let text = text.yes().context("nobody said what is to be counted")?;
    let wanted: Expected = serde_json::from_str(text)?;
    let paths = Paths::new(&sandbox.join("k3s"), sandbox);
    let http = Http::new();
    let deadline = clock::now() + find_drill_timeout(sandbox);
    let api = loop {
        let api = KubeReader::local(&http, K3sRole::Server, &paths, wanted.api);
        if let Known::Yes(api) = api
            && api.ready().await == Known::Yes(true)
        {
            break api;
        }
        ensure!(clock::now() < deadline, "its API is not ready");
        tokio::time::sleep(Duration::from_millis(250)).await;
    };
    let mut total = 0;
    for (kind, path) in COUNTED_KINDS {
        let expected = wanted.objects.get(kind).copied().unwrap_or_default();
        if expected == 0 {
            continue;
        }
        let found = api.count(&format!("{path}?limit=1")).await.into_result()?.unwrap_or(0) as u64;
        ensure!(found >= expected, "its API has {found} {kind}, and the backup {expected}");
        total += found;
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn a_full_disk_does_not_make_a_backup_bad() {
        let full = || std::io::Error::from(ErrorKind::StorageFull);
        assert!(matches!(blame_pack(PackError::Io(full())), SandboxFailure::CannotTest(_)));
        assert!(matches!(blame_snapshot(BoltError::Io(full()).into()), SandboxFailure::CannotTest(_)));
        assert!(matches!(blame_snapshot(SnapshotError::Checksum), SandboxFailure::Bad(_)));
    }
}
