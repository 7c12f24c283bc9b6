//! A rehearsal tries a change of the settings or of k3s's release in a sandbox, on a restored copy of the cluster.

use anyhow::{Context, anyhow, bail};
use muster_backup::BackupDir;
use muster_backup::rehearsal::Rehearsal;
use muster_client::cli::context::Invocation;
use muster_client::cli::runtime;
use muster_core::config::{K3sSettings, Settings};
use muster_k3s::release::fetch::{self, RunBinary, WantedBinary};
use muster_k3s::release::{Arch, archive};
use muster_sys::edge::systemd;

use super::{make_finder, make_manual_backup, refusal_if_external};
use crate::upgrade::kubelets::KubeletArguments;
use muster_daemon::engine::k3s::fetch::stage_rehearsed;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The change follows, also if the rehearsal cannot run.
    BeforeChange,
    /// The rehearsal is the command's whole result.
    DryRun,
}

impl Purpose {
    fn report_obstacle(self, cause: &anyhow::Error) -> anyhow::Result<()> {
        match self {
            Self::BeforeChange => paragraph!("Continuing without a rehearsal: {cause:#}."),
            Self::DryRun => bail!("the release cannot be tested: {cause:#}"),
        }
        Ok(())
    }
}

/// Makes a backup, and tries a change on it in a sandbox. It fails if the change breaks k3s there.
pub(crate) fn rehearse(
    ctx: &Invocation,
    settings: &Settings,
    rehearsal: &Rehearsal,
    purpose: Purpose,
) -> anyhow::Result<()> {
    if !rehearsal.skipped.is_empty() {
        paragraph!(
            "The sandbox runs no kubelet, and has neither this machine's files nor its network, so it cannot try \
             these: {}. They are tested on the first server.",
            rehearsal.skipped.join(", ")
        );
    }
    if !rehearsal.can_work_in_sandbox() && !rehearsal.has_local_arguments() {
        println!("There is no rehearsal, because nothing changes that the sandbox can try.");
        return Ok(());
    }
    let try_rehearsal = || {
        if let Some(cause) = refusal_if_external(settings) {
            bail!(cause);
        }
        let init = systemd::detect().into_result()?.context("the sandbox needs systemd")?;
        let id = make_manual_backup(ctx, settings)?.id;
        let finder = make_finder(settings)?;
        println!("Muster rehearses it in a sandbox, on backup {id}.");
        // The present settings are the baseline: a failure that they share is not the fault of the change.
        let baseline = ctx.load().map(|loaded| Rehearsal::of(&loaded.settings, &loaded.revision))?;
        runtime()?.block_on(muster_backup::rehearse::on_backup(
            settings,
            &finder,
            &id,
            init.as_ref(),
            [rehearsal, &baseline],
        ))
    };
    // `Ok(Some)` holds a failure that the change has caused. `Err` means that the rehearsal could not run.
    match try_rehearsal() {
        Ok(None) if !rehearsal.can_work_in_sandbox() => {
            println!("k3s knows the names of the control plane's arguments.")
        }
        Ok(None) => println!("The rehearsal has passed."),
        Ok(Some(cause)) => {
            let way_out = match purpose {
                Purpose::BeforeChange => "add --no-rehearsal",
                Purpose::DryRun => "upgrade with --no-rehearsal instead of --dry-run",
            };
            bail!("the rehearsal has failed: {cause}. If only the sandbox is at fault, {way_out}")
        }
        Err(cause) => purpose.report_obstacle(&cause)?,
    }
    Ok(())
}

/// Downloads a k3s release into a scratch directory and rehearses it. After a pass, the binary is kept for the
/// upgrade that follows.
pub(crate) fn rehearse_release(
    ctx: &Invocation,
    settings: &Settings,
    k3s: &K3sSettings,
    purpose: Purpose,
) -> anyhow::Result<()> {
    let download = || {
        let scratch = BackupDir::new(&settings.state_dir).scratch_dir()?;
        let (target, lock) = (scratch.path().join("k3s"), scratch.path().join("lock"));
        let arch = Arch::here().context("k3s has no release for this machine's CPU architecture")?;
        let wanted = WantedBinary {
            settings: k3s,
            accepts_any_local_release: false,
            target: &target,
            lock: &lock,
            arch,
        };
        let progress = tokio::sync::watch::Sender::new(Default::default());
        println!("Muster downloads k3s {} for a rehearsal.", k3s.version);
        let verified = runtime()?.block_on(fetch::install(&wanted, &RunBinary, &progress))?;
        anyhow::Ok((scratch, verified))
    };
    let add_nothing_changed = |cause| anyhow!("{cause}. Nothing was changed");
    let (scratch, verified) = match download() {
        Ok(downloaded) => downloaded,
        Err(cause) => return purpose.report_obstacle(&cause).map_err(add_nothing_changed),
    };

    let binary = scratch.path().join("k3s");
    let kubelets = match KubeletArguments::read(ctx) {
        Ok(kubelets) => kubelets,
        Err(cause) => return purpose.report_obstacle(&cause).map_err(add_nothing_changed),
    };
    let rehearsal = Rehearsal::of_release(settings, &ctx.load()?.revision, binary.clone(), &kubelets.list());
    rehearse(ctx, settings, &rehearsal, purpose)
        .map_err(|cause| add_nothing_changed(kubelets.name_nodes_in(cause)))?;

    let paths = muster_k3s::Paths::of(settings);
    if purpose == Purpose::DryRun {
        // A real upgrade begins without the archive, and waits until a server has it.
        let binary_sum = verified.sha256().to_string();
        let checked = runtime()?.block_on(archive::check_available(k3s, &binary_sum, &paths.data_dir));
        return checked.map_err(add_nothing_changed);
    }
    if let Err(cause) = runtime()?.block_on(stage_rehearsed(k3s, &paths, &binary, &verified)) {
        paragraph!("The download was not kept, so a server repeats it: {cause:#}.");
    }
    Ok(())
}
