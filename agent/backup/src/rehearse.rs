//! Tries new flags or a new k3s release in the sandbox, before the cluster gets them.

use anyhow::{bail, ensure};
use muster_core::config::Settings;
use muster_core::types::Rule;
use muster_k3s::service::logtext;
use muster_sys::edge::clock;
use muster_sys::edge::systemd::Init;

use crate::Finder;
use crate::rehearsal::{Rehearsal, SENTINEL_ARGUMENT};
use crate::sandbox::failure::SandboxFailure;
use crate::sandbox::lock::lock_sandbox;
use crate::sandbox::timeouts::find_rehearsal_timeout;
use crate::sandbox::unit::REHEARSAL_SERVICE;
use crate::sandbox::{Backup, run_in_sandbox};

const NO_BACKUP: Option<Backup<'static>> = None;

/// Rehearses a change on a backup. `rehearsals` holds the changed k3s and the current one. Returns the cause if
/// the changed k3s fails in the sandbox while the current one works there.
///
/// # Errors
/// Why the rehearsal has no result.
pub async fn on_backup(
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
pub async fn without_data(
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
