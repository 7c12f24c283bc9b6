//! `muster upgrade --cancel`. The newest request counts everywhere, so a request is withdrawn by a newer one
//! that asks for no change. Older programs understand that, too.

use anyhow::{anyhow, bail, ensure};

use super::{awaited_machines, request};
use crate::cli::rollout::ServingServer;
use crate::cli::{DONE, Invocation};
use crate::engine::requests;
use crate::engine::upgrade::self_upgrade::progress;
use crate::gossip::Role;
use crate::k3s::step::Release;
use crate::report::{Status, StatusPeer};
use crate::types::{MusterProgress, MusterStage, Upgrade};

pub(super) fn cancel(ctx: &Invocation) -> anyhow::Result<u8> {
    let ServingServer { settings, record, status, .. } =
        &ServingServer::here(ctx, "muster upgrade --cancel")?;
    let named = settings.k3s.version_named.then_some(&*settings.k3s.version);
    let (wanted, own) = (request(ctx, status), progress(&settings.state_dir, record));
    let (k3s, muster) = (of_k3s(status, wanted.as_ref(), named), of_muster(status, own.as_ref()));
    if let (Ok(Some(instead)), Some(wanted)) = (&k3s, &wanted) {
        requests::submit(&settings.state_dir, instead)?;
        paragraph!(
            "The upgrade to k3s {} is cancelled. The cluster stays on {}.",
            wanted.release,
            instead.release
        );
    }
    if let (Ok(Some(instead)), Some(own)) = (&muster, &own) {
        requests::submit(&settings.state_dir, instead)?;
        paragraph!(
            "The upgrade to Muster {} is cancelled. Machines that have the new program, or are trying it, keep it.",
            own.release.version
        );
    }
    let not_cancelled = |cause| anyhow!("{cause}. That upgrade was not cancelled");
    if k3s.map_err(not_cancelled)?.is_none() & muster.map_err(not_cancelled)?.is_none() {
        println!("No upgrade is under way.");
    }
    Ok(DONE)
}

/// The request for the release that the servers run. `named` is `k3s.version`.
fn of_k3s(status: &Status, wanted: Option<&Upgrade>, named: Option<&str>) -> anyhow::Result<Option<Upgrade>> {
    let machines = awaited_machines(status);
    let servers = machines.iter().filter(|one| one.role == Role::Server);
    let runs = servers.filter_map(|one| Some((one.k3s_version.as_deref()?, &one.name)));
    let Some((newest, server)) = runs.max_by_key(|(release, _)| Release::parse(release)) else {
        return Ok(None);
    };
    if let Some(named) = named.filter(|named| Release::parse(named) > Release::parse(newest)) {
        bail!("k3s.version asks for {named}. Set it to {newest} on all servers, and restart Muster there");
    }
    let Some(wanted) = wanted else { return Ok(None) };
    let has_it = |one: &StatusPeer| one.k3s_version.as_deref() == Some(&*wanted.release);
    // A request for an older release goes back by a patch, unless the settings have overtaken it.
    let is_overtaken = named.is_some_and(|named| Release::parse(named) > Release::parse(&wanted.release));
    if is_overtaken || machines.iter().all(has_it) {
        return Ok(None);
    }
    ensure!(
        newest != wanted.release,
        "{server} already runs k3s {newest}, and the other machines must follow. To hold them for some time: muster pause"
    );
    let instead = Upgrade::new(wanted.number.saturating_add(1), newest, wanted.cluster.clone());
    Ok(Some(Upgrade { outage: wanted.outage, ..instead }))
}

fn of_muster(status: &Status, own: Option<&MusterProgress>) -> anyhow::Result<Option<MusterProgress>> {
    let Some(own) = own.filter(|own| !own.release.is_cancellation()) else { return Ok(None) };
    ensure!(
        own.stage != MusterStage::Trial,
        "this server is trying a new Muster. Run the command on another server"
    );
    let is_over = |progress: &MusterProgress| {
        progress.release.number >= own.release.number
            && matches!(progress.stage, MusterStage::Done | MusterStage::Skipped)
    };
    let all_over =
        is_over(own) && awaited_machines(status).iter().all(|one| one.muster.as_deref().is_some_and(is_over));
    Ok((!all_over).then(|| own.release.cancellation().at(MusterStage::Done, "")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::{Installed, after_fetching};
    use crate::report::testing::{K3S, cluster};
    use crate::types::{ClusterId, MusterRelease};

    const NEW: &str = "v1.37.9+k3s1";

    fn wanted(release: &str) -> Upgrade {
        Upgrade::new(4, release, ClusterId::from_digest(&[1; 32]))
    }

    #[test]
    fn a_release_is_withdrawn_by_a_newer_request_for_the_running_one() {
        let instead = of_k3s(&cluster(), Some(&wanted(NEW)), None).unwrap().unwrap();
        assert!(instead > wanted(NEW) && instead.release == K3S);
        assert_eq!(of_k3s(&cluster(), Some(&instead), None).unwrap(), None);
        assert_eq!(of_k3s(&cluster(), None, Some(K3S)).unwrap(), None);
    }

    #[test]
    fn a_release_that_a_server_runs_or_the_settings_name_is_not_withdrawn() {
        let mut status = cluster();
        assert!(of_k3s(&status, None, Some(NEW)).unwrap_err().to_string().contains("k3s.version"));
        status.peers[1].k3s_version = Some(NEW.to_owned());
        assert!(
            of_k3s(&status, Some(&wanted(NEW)), None).unwrap_err().to_string().starts_with("node3 already")
        );
    }

    #[test]
    fn a_withdrawn_muster_is_replaced_by_a_release_that_nobody_installs() {
        let (cluster_id, sums) = (ClusterId::from_digest(&[1; 32]), Default::default());
        let release = MusterRelease { number: 4, version: "9.0.0".to_owned(), cluster: cluster_id, sums };
        let of = |status: &Status, stage| of_muster(status, Some(&release.clone().at(stage, "")));
        let mut status = cluster();
        let instead = of(&status, MusterStage::Done).unwrap().unwrap();
        assert!(instead.release > release && of(&status, MusterStage::Trial).is_err());
        assert_eq!(after_fetching(instead.release.clone(), Installed::OtherProcessor, None), instead);
        assert_eq!(of_muster(&status, Some(&instead)).unwrap(), None);
        let done = release.clone().at(MusterStage::Done, "");
        status.peers.iter_mut().for_each(|peer| peer.muster = Some(Box::new(done.clone())));
        status.wanted.muster = Some(done);
        assert_eq!(of(&status, MusterStage::Done).unwrap(), None);
    }
}
