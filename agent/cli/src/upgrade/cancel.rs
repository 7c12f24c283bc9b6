//! `muster upgrade --cancel`. All machines obey the newest upgrade request, so a request is withdrawn by
//! submitting a newer one that asks for no change. Older releases of Muster understand that, too.

use anyhow::bail;
use muster_client::cli::DONE;
use muster_client::cli::context::Invocation;
use muster_core::order::check::machines::{plan_k3s_cancellation, plan_muster_cancellation};
use muster_core::order::rollout::awaited_machines;

use super::read_k3s_request;
use crate::rollout::ServingServer;
use muster_daemon::engine::requests;
use muster_drivers::muster_upgrade::read_progress;

pub(super) fn cancel(ctx: &Invocation) -> anyhow::Result<u8> {
    let ServingServer { settings, record, status, .. } =
        &ServingServer::here(ctx, "muster upgrade --cancel")?;
    let configured_version = settings.k3s.is_version_explicit.then_some(&*settings.k3s.version);
    let k3s_request = read_k3s_request(ctx, status);
    let muster_progress = read_progress(&settings.state_dir, record);

    // A plan is the request that cancels the upgrade, `None` if no upgrade is under way, or a refusal.
    let machines = awaited_machines(status);
    let k3s_plan = plan_k3s_cancellation(&machines, k3s_request.as_ref(), configured_version);
    let muster_plan = plan_muster_cancellation(&machines, muster_progress.as_ref());

    if let (Ok(Some(cancellation)), Some(k3s_request)) = (&k3s_plan, &k3s_request) {
        requests::submit(&settings.state_dir, cancellation)?;
        paragraph!(
            "The upgrade to k3s {} is cancelled. The cluster stays on {}.",
            k3s_request.release,
            cancellation.release
        );
    }
    if let (Ok(Some(cancellation)), Some(muster_progress)) = (&muster_plan, &muster_progress) {
        requests::submit(&settings.state_dir, cancellation)?;
        paragraph!(
            "The upgrade to Muster {} is cancelled. Machines that have the new binary, or are trying it, keep it.",
            muster_progress.release.version
        );
    }

    // Refusals are reported last, so that each upgrade is cancelled even if the other cannot be.
    match (k3s_plan, muster_plan) {
        (Err(cause), _) | (_, Err(cause)) => bail!("{cause}. That upgrade was not cancelled"),
        (Ok(None), Ok(None)) => println!("No upgrade is under way."),
        _ => {}
    }
    Ok(DONE)
}

#[cfg(test)]
mod tests {
    use muster_core::status::Status;
    use muster_core::status::testing::{K3S, cluster};
    use muster_core::types::{ClusterId, MusterRelease, MusterStage, Upgrade};
    use muster_policies::muster_upgrade::{Installed, progress_after_fetch};

    use super::*;

    const NEW: &str = "v1.37.9+k3s1";

    fn wanted(release: &str) -> Upgrade {
        Upgrade::new(4, release, ClusterId::from_digest(&[1; 32]))
    }

    fn k3s_cancellation(
        status: &Status,
        wanted: Option<&Upgrade>,
        configured: Option<&str>,
    ) -> Result<Option<Upgrade>, String> {
        plan_k3s_cancellation(&awaited_machines(status), wanted, configured)
    }

    #[test]
    fn a_release_is_withdrawn_by_a_newer_request_for_the_running_one() {
        let instead = k3s_cancellation(&cluster(), Some(&wanted(NEW)), None).unwrap().unwrap();
        assert!(instead > wanted(NEW) && instead.release == K3S);
        assert_eq!(k3s_cancellation(&cluster(), Some(&instead), None).unwrap(), None);
        assert_eq!(k3s_cancellation(&cluster(), None, Some(K3S)).unwrap(), None);
    }

    #[test]
    fn a_release_that_a_server_runs_or_the_settings_name_is_not_withdrawn() {
        let mut status = cluster();
        assert!(k3s_cancellation(&status, None, Some(NEW)).unwrap_err().contains("k3s.version"));
        status.peers[1].k3s_version = Some(NEW.to_owned());
        assert!(
            k3s_cancellation(&status, Some(&wanted(NEW)), None).unwrap_err().starts_with("node3 already")
        );
    }

    #[test]
    fn a_withdrawn_muster_is_replaced_by_a_release_that_nobody_installs() {
        let (cluster_id, sums) = (ClusterId::from_digest(&[1; 32]), Default::default());
        let release = MusterRelease { number: 4, version: "9.0.0".to_owned(), cluster: cluster_id, sums };
        let of = |status: &Status, stage| {
            plan_muster_cancellation(
                &awaited_machines(status),
                Some(&release.clone().into_progress(stage, "")),
            )
        };
        let mut status = cluster();
        let instead = of(&status, MusterStage::Done).unwrap().unwrap();
        assert!(instead.release > release && of(&status, MusterStage::Trial).is_err());
        assert_eq!(
            progress_after_fetch(instead.release.clone(), Installed::OtherArchitecture, None),
            instead
        );
        assert_eq!(plan_muster_cancellation(&awaited_machines(&status), Some(&instead)).unwrap(), None);
        let done = release.clone().into_progress(MusterStage::Done, "");
        status.peers.iter_mut().for_each(|peer| peer.muster = Some(Box::new(done.clone())));
        status.wanted.muster = Some(done);
        assert_eq!(of(&status, MusterStage::Done).unwrap(), None);
    }
}
