//! Upgrades k3s one machine at a time. This file decides which release is wanted, and when a machine may restart
//! with it. A release is "staged" once it is downloaded, and not yet running.
//!
//! No progress is stored. Each machine's claim names its running and its staged release, from which every server
//! derives whether it may restart. `muster_core` does the restart, the trial, and the rollback.

mod step;

use std::borrow::Cow;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::UPGRADE_FAILURES;
use muster_core::decide::admission::Operation;
use muster_core::decide::change::turn_waits::{wait_after_restart, wait_for_agent_slot, wait_for_operator};
use muster_core::decide::heal::quorum::{restart_stops_api, voters};
use muster_core::feature::{
    CATCH_UP_TIMEOUT, Checkpoint, Due, Feature, Hold, K3sUpgradePart, RequiredServers, Saved, Situation,
    View, WAITING_TICK, Work,
};
use muster_core::founding::Certificate;
use muster_core::gossip::{Claim, Role};
use muster_core::k3s::step::Release;
use muster_core::status::Status;
use muster_core::types::receipt::{Blocker, Cause, OrderId, OrderKind, Receipt, State};
use muster_core::types::{Known, Phase, PlannedOperation, QueueEntry, QueueState, Rule, Upgrade, Why};

pub use step::FetchImages;

/// How long agents wait for the canary, the first agent to try a release. That agent may never be able to.
const CANARY_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct K3sUpgrade {
    /// The minor number of etcd's cluster version, which rises when every member has run a newer etcd.
    pub etcd_minor_version: Option<u32>,
    /// Why this host must not start the staged release.
    pub unfit_reason: Option<String>,
    /// Whether this host has cgroup version 1, and no setting that lets a newer kubelet start here.
    pub has_old_cgroups: bool,
    /// The newest release whose container images are here. `None` on a machine that pulls its images instead of
    /// using an archive.
    pub images_release: Option<String>,
    /// Whether the first attempt to fetch a missing image archive has not ended yet.
    pub is_fetching_images: bool,
    /// The step for a missing archive, once an attempt to fetch it may begin.
    pub due_image_fetch: Option<FetchImages>,
    /// After a restore: the release that the backup needed, if this machine's image had another one.
    pub restored_release: Option<String>,
    /// The request of `muster upgrade k3s` on this machine.
    pub request: Option<Upgrade>,
}

impl Feature for K3sUpgrade {
    const NAME: &str = "k3s_upgrade";
    type Step = FetchImages;
    type Claim = K3sUpgradePart;

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<FetchImages> {
        Work::of(seen.own.due_image_fetch.clone())
    }

    /// A server saves the newest upgrade request in its ledger.
    fn plan_while_serving(seen: View<'_, Self>, role: Role) -> Work<FetchImages> {
        let mut work = Work::default();
        if role == Role::Server
            && let Some(certificate) = &seen.record.certificate
        {
            work.ledger_change = find_newer_request(seen, certificate).map(Saved::Upgrade);
        }
        work
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<K3sUpgradePart> {
        Some(K3sUpgradePart {
            images: seen.own.images_release.clone(),
            etcd: etcd_claim(seen),
            old_cgroups: seen.own.has_old_cgroups,
        })
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        status.k3s.old_cgroups = seen.own.has_old_cgroups;
    }

    /// Reports a failed upgrade to the command. The receipt's key is the machine's name, because agents follow the
    /// servers' release and do not know the request's number.
    fn issue_receipts(seen: View<'_, Self>, reasons: &[&Why]) -> Vec<Receipt> {
        let Some(why) = reasons.iter().find(|why| why.has_any_rule(&UPGRADE_FAILURES)) else {
            return Vec::new();
        };
        let blocker = Blocker::from_reason(Cause::Failed, why).needing_person();
        vec![Receipt::new(OrderId::new(OrderKind::UpgradeK3s, &seen.node.name), State::Waiting(blocker))]
    }

    fn find_due(seen: View<'_, Self>, role: Role) -> Option<Due<FetchImages>> {
        find_due_restart(seen, role)
    }

    /// The upgrade is in the queue of planned operations while any machine has a release staged. A release that has
    /// failed or was withdrawn is no longer staged.
    fn find_planned(seen: View<'_, Self>) -> Known<QueueEntry> {
        let own_release = &seen.restart.release;
        let mut staged = Vec::from_iter(own_release.staged.as_ref());
        staged.extend(seen.trusted_members().filter_map(|claim| claim.restart.next.as_ref()));
        if staged.is_empty() {
            return Known::Absent;
        }

        let mut running =
            seen.other_servers().filter_map(|claim| claim.k3s_version.as_ref()).chain(&own_release.running);
        let has_begun = running.any(|release| staged.contains(&release));
        let state = if has_begun { QueueState::Running } else { QueueState::Waiting };
        Known::Yes(QueueEntry { state, operation: PlannedOperation::UpgradeK3s, machines_left: staged.len() })
    }

    /// Delays the start of k3s, for a limited time, until the image archive is here.
    fn hold(seen: View<'_, Self>, checkpoint: Checkpoint) -> Option<Hold<FetchImages>> {
        let start_lacks_images = checkpoint == Checkpoint::StartK3s && seen.own.is_fetching_images;
        if !start_lacks_images || seen.core.running_for() >= CATCH_UP_TIMEOUT {
            return None;
        }

        let detail = "this machine fetches the archive with the images of the cluster's k3s";
        let why = Why::new(Rule::FetchingK3s, detail, "continues by itself");
        Some(Hold::new(Phase::Preparing, why, None, WAITING_TICK))
    }
}

/// An upgrade request that is newer than the saved one, made here or on another server. Anyone with the token can
/// claim to be a server, so only etcd voters are believed.
fn find_newer_request(seen: View<'_, K3sUpgrade>, certificate: &Certificate) -> Option<Upgrade> {
    let voting_servers = seen.other_servers().filter(|claim| seen.core.is_voter(&claim.owner) == Some(true));
    let of_other_servers = voting_servers.filter_map(|claim| claim.restart.wanted.as_ref());
    let recreated = recreate_lost_request(seen, certificate);
    let requests = of_other_servers.chain(&seen.own.request).chain(&recreated);

    let newest = requests.filter(|request| request.cluster == certificate.cluster_id).max()?;
    let is_newer = seen.record.wanted_upgrade().is_none_or(|saved| newest > saved);
    is_newer.then(|| newest.clone())
}

/// After a restore, recreates the upgrade request that was lost with the servers. It tells machines from the old
/// image that their `k3s.version` and image archive are out of date. Its number is 0, so any real request wins.
fn recreate_lost_request(seen: View<'_, K3sUpgrade>, certificate: &Certificate) -> Option<Upgrade> {
    let release = seen.own.restored_release.as_ref()?;
    let is_running = seen.restart.release.running.as_ref() == Some(release);
    is_running.then(|| Upgrade::new(0, release, certificate.cluster_id.clone()))
}

/// etcd's cluster version. It is gossiped only while another server is not Ready, which may need it for a rollback.
pub fn etcd_claim(seen: View<'_, K3sUpgrade>) -> Option<u32> {
    let is_not_ready = |claim: &Claim| claim.ready != Some(true);
    if seen.other_servers().any(is_not_ready) { seen.own.etcd_minor_version } else { None }
}

/// Asks for a restart if a release is staged. `hold` says why the restart must still wait.
fn find_due_restart(seen: View<'_, K3sUpgrade>, role: Role) -> Option<Due<FetchImages>> {
    let release = &seen.restart.release;
    let running = release.running.as_ref()?;
    let next = release.staged.as_ref()?;

    let hold = predict_failure(seen, role, next).or_else(|| match role {
        Role::Server => find_server_wait(seen, next),
        _ => find_agent_wait(seen),
    });
    Some(Due {
        operation: Operation::UpgradeK3s,
        rule: Rule::K3sUpgrade,
        detail: format!("k3s {next} is downloaded, and {running} is still running"),
        fix: "k3s is restarted with it; pods keep running",
        hold,
        required_servers: RequiredServers::All,
        act: None,
    })
}

/// Why this server must wait.
fn find_server_wait(seen: View<'_, K3sUpgrade>, next: &str) -> Option<Cow<'static, str>> {
    if let Some(wait) = find_missing_agreement(seen, next) {
        return Some(wait);
    }
    // Without a request, an operator may be upgrading by hand, and restart a server at the same time as Muster.
    let is_requested = seen.record.wanted_upgrade().is_some_and(|wanted| wanted.release == next);
    if !is_requested && let Some(wait) = wait_for_operator(seen.shared()) {
        return Some(wait);
    }
    wait_after_restart(seen.shared())
}

/// Why this agent must wait. One agent, the canary, tries a release alone, so that a failure reaches the others
/// before they restart. The servers name the canary in their claims. The others then follow in their time slots.
fn find_agent_wait(seen: View<'_, K3sUpgrade>) -> Option<Cow<'static, str>> {
    if let Some(wait) = wait_after_restart(seen.shared()) {
        return Some(wait);
    }

    let named_by_servers = seen.other_servers().filter_map(|claim| claim.restart.agents_wait.as_ref());
    let canary = named_by_servers.filter(|agent| agent.first).map(|agent| &agent.name).min();
    // The wait began when the release was staged here, which changed k3s's files.
    let has_timed_out = seen.restart.files_changed_at.is_none_or(|since| seen.age(since) >= CANARY_TIMEOUT);
    match canary {
        Some(canary) if *canary == seen.node.name => None,
        Some(canary) if !has_timed_out => Some(format!("waits until {canary} has tried it").into()),
        _ => wait_for_agent_slot(seen.shared(), Role::Agent),
    }
}

/// A reason, known beforehand, why the trial of a release would fail.
fn predict_failure(seen: View<'_, K3sUpgrade>, role: Role, next: &str) -> Option<Cow<'static, str>> {
    if let Some(unfit) = &seen.own.unfit_reason {
        return Some(unfit.clone().into());
    }
    if let Some(name) = find_machine_with_old_images(seen, role, next) {
        return Some(format!("waits until {name} has the images of {next}: see muster why there").into());
    }
    let stopped_workload = seen.restart.health.stopped_workload.as_ref()?;
    Some(format!("waits for {stopped_workload}, which has stopped running, for 10 minutes at most").into())
}

/// The name of a machine whose image archive is older than `next`. An agent needs the images only here. A server
/// needs them on every machine, because it applies the release's manifests, whose pods may run anywhere.
fn find_machine_with_old_images<'a>(seen: View<'a, K3sUpgrade>, role: Role, next: &str) -> Option<&'a str> {
    let is_too_old = |release: &str| Release::parse(release) < Release::parse(next);
    if seen.own.images_release.as_deref().is_some_and(is_too_old) {
        return Some(&seen.node.name);
    }
    if role != Role::Server {
        return None;
    }
    let peer = seen.live_members().find(|claim| claim.restart.images.as_deref().is_some_and(is_too_old))?;
    Some(&peer.name)
}

/// Why the servers may not begin yet: the API would go down without the operator's consent, or a server has not
/// staged this release. So one machine with a different configuration or default cannot start an upgrade.
fn find_missing_agreement(seen: View<'_, K3sUpgrade>, next: &str) -> Option<Cow<'static, str>> {
    let is_outage_accepted =
        seen.record.wanted_upgrade().is_some_and(|wanted| wanted.outage && wanted.release == next);
    if restart_stops_api(voters(seen.core.members()).count()) && !is_outage_accepted {
        let text = format!(
            "waits for a third server, since the API is down for a few seconds otherwise. To begin anyway: muster upgrade k3s {next} \
             --yes"
        );
        return Some(text.into());
    }
    let other = seen.other_servers().find(|claim| claim.next_release() != Some(next))?;
    let text = match other.next_release() {
        Some(release) => format!("waits until every server has it: {} has {release}", other.name),
        None => format!(
            "waits until every server has it: {} does not report its release; upgrade Muster there",
            other.name
        ),
    };
    Some(text.into())
}

#[cfg(test)]
pub(crate) mod tests;
