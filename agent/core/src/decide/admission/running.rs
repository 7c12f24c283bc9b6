//! Admits or refuses operations in the running service, by finding the hazards (conditions that block an operation) in
//! its observations. A machine is "watched" if Muster has not taken over its k3s from another tool yet.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{
    AdmissionPoint, Admitted, Hazard, Operation, Refusal, admit, admit_change, find_recovery_hazard,
    find_watched_hazard, known_hazard, queue, to,
};
use crate::decide::change::rollback::runs_failed_release;
use crate::decide::change::settings::must_assume_settings_changed;
use crate::decide::change::turn_waits::{find_restart_blocker, wait_after_restart};
use crate::decide::hand_over::pods;
use crate::decide::heal::quorum::{self, MemberChange};
use crate::decide::heal::{Order, split};
use crate::decide::observed::Observed;
use crate::decide::{features, pause};
use crate::feature::PodResult;
use crate::gossip::{Ask, Claim, Role};
use crate::ledger::Data;
use crate::types::{Known, Rule, Why, brief};

/// Whether a hazard is present, and if so, why an operation must wait.
pub fn hazard(seen: &Observed, hazard: Hazard) -> Known<Why> {
    use Hazard::*;
    let is_server = seen.record.is_member_server();
    // The hazard is present if there is advice on what to wait for.
    let present_if = |rule, advice: Option<Cow<'static, str>>| {
        known_hazard(advice.map(|advice| Why::new(rule, hazard.describe(), advice)))
    };
    match hazard {
        Watched => {
            find_watched_hazard(seen.record.pending_adoption_step().map_or(Known::Absent, |_| Known::Yes(())))
        }
        Recovery => find_recovery_hazard(&seen.record.data),
        Split if is_server => {
            known_hazard(seen.record.certificate.as_ref().and_then(|certificate| split(seen, certificate)))
        }
        KeysDiffer if is_server => features::find_hazard(seen, hazard),
        ServerWatched => known_hazard(first_watched(seen.other_servers())),
        // A machine with a worker token takes no part in a change of the token.
        AgentWatched => known_hazard(first_watched(
            seen.live_members().filter(|claim| claim.role == Role::Agent && !claim.token.worker),
        )),
        Paused => present_if(Rule::Paused, pause::advise_if_paused(seen)),
        WouldNotStart => present_if(Rule::K3sSettingsChanged, find_restart_blocker(seen)),
        ServerLeaving if is_server => known_hazard(server_leaves(seen)),
        Needed if is_server => check_quorum_without_us(seen),
        SettingsUntried => present_if(Rule::K3sSettingsChanged, settings_are_untried(seen)),
        K3sOnTrial => present_if(Rule::K3sUpgrade, k3s_is_on_trial(seen)),
        Busy => queue::find_holder(seen, None),
        Unhealthy => match features::find_hazard(seen, hazard) {
            Known::Absent if is_server => known_hazard(find_unhealthy_server(seen)),
            Known::Absent => present_if(Rule::MachineUnwell, find_unhealthy_agent(seen)),
            from_feature => from_feature,
        },
        Budget => known_hazard(find_budget_block(seen).or_else(|| pods::find_reason_to_wait(seen))),
        Unmet if is_exempt_from_wait_for(seen) => Known::Absent,
        Unmet => features::find_hazard(seen, hazard),
        // These concern only servers.
        Split | KeysDiffer | ServerLeaving | Needed => Known::Absent,
        // `muster adopt --take-over` checks for servers without Muster before it gives its order.
        Unmanaged => Known::Absent,
        // Only commands check these, so they are unknown here, which is the default of `Known`.
        WouldFound | MayRun | NotServing => Known::default(),
    }
}

/// Like `hazard`, but the lock that `operation` itself holds does not count.
fn hazard_for(seen: &Observed, operation: Operation, kind: Hazard) -> Known<Why> {
    if kind == Hazard::Busy { queue::find_holder(seen, operation.queued_as()) } else { hazard(seen, kind) }
}

pub fn admit_now(seen: &Observed, operation: Operation) -> Result<(), Refusal> {
    admit(operation, AdmissionPoint::Act, |kind| hazard_for(seen, operation, kind))
}

/// Admits a new revision of the settings. While this server is not ready, unknown hazards are ignored: some can be
/// read only through the API, and the revision may be what brings the API back. `overrides_pause` is whether the
/// operator has ordered the revision in spite of the pause.
pub fn admit_revision(
    seen: &Observed,
    overrides_pause: bool,
) -> Result<Admitted<to::ChangeSettings>, Refusal> {
    let operation = Operation::ChangeSettings;
    admit_change(to::ChangeSettings, operation, |kind| match hazard_for(seen, operation, kind) {
        _ if kind == Hazard::Paused && overrides_pause => Known::Absent,
        Known::Unknown(_) if !seen.is_ready(Role::Server) => Known::Absent,
        found => found,
    })
}

/// What an operation waits for.
pub(in crate::decide) fn find_admission_hold(
    seen: &Observed,
    operation: Operation,
) -> Option<Cow<'static, str>> {
    admit_now(seen, operation).err().map(|refusal| refusal.why.next)
}

/// What an operation waits for before it requests the turn. `Unhealthy` is ignored, so that
/// the request stands while another machine restarts, and the order of the turns is kept.
pub(in crate::decide) fn find_wait_before_turn_request(
    seen: &Observed,
    operation: Operation,
) -> Option<Cow<'static, str>> {
    let find = |kind| {
        // The drain for a reboot may itself break `healing.wait-for`, so the healer checks that before the drain.
        let is_up_to_healer = kind == Hazard::Unmet && operation == Operation::Reboot;
        if kind == Hazard::Unhealthy || is_up_to_healer {
            Known::Absent
        } else {
            hazard_for(seen, operation, kind)
        }
    };
    admit(operation, AdmissionPoint::Act, find).err().map(|refusal| refusal.why.next)
}

/// The requests that commands must not make on this server now, by the name of their operation. An unknown hazard
/// does not refuse a request, because it will still block the act.
pub fn refused_requests(seen: &Observed) -> BTreeMap<String, Why> {
    use Operation::{ChangeSettings, Drill, Recover, RotateKey, RotateToken, UpgradeK3s, UpgradeMuster};
    if !seen.record.is_member_server() && !matches!(seen.record.data, Data::Recovering { .. }) {
        return BTreeMap::new();
    }

    let find_known = |kind| known_hazard(hazard(seen, kind).yes().cloned());
    let mut refused = BTreeMap::new();
    for operation in [UpgradeK3s, UpgradeMuster, ChangeSettings, RotateKey, RotateToken, Recover, Drill] {
        if let Err(refusal) = admit(operation, AdmissionPoint::Request, find_known) {
            refused.insert(operation.name().to_owned(), refusal.why);
        }
    }
    refused
}

fn first_watched<'a>(mut machines: impl Iterator<Item = &'a Claim>) -> Option<Why> {
    let is_watched = |claim: &&Claim| claim.adoption.as_ref().is_some_and(|adoption| adoption.watched);
    machines.find(is_watched).map(|claim| explain_watched_machine(&claim.name))
}

pub(crate) fn explain_watched_machine(name: &str) -> Why {
    let next = format!("let Muster take it over: muster adopt --take-over. Or switch {name} off");
    Why::new(Rule::AdoptionWatching, format!("Muster only watches k3s on {name}"), next)
}

/// Reports another server that leaves before this one. Servers whose Nodes are being deleted go first.
fn server_leaves(seen: &Observed) -> Option<Why> {
    let name = find_server_deleted_first(seen).or_else(|| find_server_asking_first(seen))?;
    let next = format!("waits for {name}, which leaves the cluster");
    Some(Why::new(Rule::Removing, format!("{name} leaves"), next))
}

/// Another server whose Node is being deleted. If this server's Node is too, the lower name goes first.
fn find_server_deleted_first(seen: &Observed) -> Option<&str> {
    let is_own_node_being_deleted = seen.heal.requests.leave.is_some()
        && seen.heal.node(&seen.node.name).is_some_and(|node| node.deleting);
    seen.heal
        .listed_nodes()
        .filter(|node| node.server && node.deleting && is_other_member(seen, &node.name))
        .find(|node| !is_own_node_being_deleted || node.name < seen.node.name)
        .map(|node| node.name.as_str())
}

/// Another server that asks to leave. If this server does too, the lower ID goes first.
fn find_server_asking_first(seen: &Observed) -> Option<&str> {
    let wants_to_leave = seen.heal.requests.leave.is_some();
    seen.other_servers()
        .filter(|claim| claim.asks() == Some(Ask::Leaving) && is_other_member(seen, &claim.name))
        .find(|claim| !wants_to_leave || claim.owner < seen.node.id)
        .map(|claim| claim.name.as_str())
}

fn is_other_member(seen: &Observed, name: &str) -> bool {
    name != seen.node.name && quorum::has_member(seen.own_members(), name)
}

fn check_quorum_without_us(seen: &Observed) -> Known<Why> {
    let (Some(members), Some(certificate)) = (seen.k3s.members.yes(), &seen.record.certificate) else {
        return Known::unknown("the members of etcd", "no answer");
    };
    let change = MemberChange::RemoveLiving(&seen.node.name);
    let cause = match quorum::allows(members, &seen.live_voter_names(certificate), &change) {
        Err(refusal) => refusal.to_string(),
        Ok(()) if seen.find_join_server(certificate).is_none() => {
            "no other running server answers".to_owned()
        }
        Ok(()) => return Known::Absent,
    };
    let detail = format!("that would break the quorum: {cause}");
    Known::Yes(Why::new(Rule::LeaveRefused, detail, "start another server first"))
}

/// Holds an upgrade back until changed settings have been tried. Otherwise one restart would apply both, and a bad
/// flag would be blamed on a good release. Once the binary is replaced, waiting no longer separates the two.
fn settings_are_untried(seen: &Observed) -> Option<Cow<'static, str>> {
    let restart = &seen.restart;
    let is_untried = !restart.changed_settings.is_empty()
        || restart.settings.trial_started_at.is_some()
        || must_assume_settings_changed(seen.view());
    if !is_untried || restart.release.is_binary_replaced {
        return None;
    }
    Some("waits until k3s has worked with its changed settings".into())
}

/// Holds an operation back while k3s is on trial. Otherwise a new Muster, for example, would be blamed if k3s fails.
fn k3s_is_on_trial(seen: &Observed) -> Option<Cow<'static, str>> {
    let is_release_on_trial = seen.heal.since.release_on_trial.is_some() && !runs_failed_release(seen);
    let are_settings_on_trial = seen.restart.settings.trial_started_at.is_some();
    if is_release_on_trial || are_settings_on_trial {
        return Some("waits until k3s has passed its trial here".into());
    }
    wait_after_restart(seen.view())
}

/// A live server that is down for its restart, or has not passed the checks after it.
fn find_unhealthy_server(seen: &Observed) -> Option<Why> {
    seen.other_servers().find_map(|claim| {
        let name = &claim.name;
        let next = if !claim.is_ready() && quorum::has_member(seen.own_members(), name) {
            format!("waits until {name} is a voting etcd member and is ready")
        } else {
            let failed_check = claim.restart.unhealthy.as_ref()?;
            format!("waits until {name} is healthy: {}", brief(&failed_check.cause))
        };
        Some(Why::new(Rule::MachineUnwell, format!("{name} is unhealthy"), next))
    })
}

/// Another agent that the servers wait for after its restart. An agent does not count if the new k3s release has
/// failed on it (`halted`), or if it will try that release first and has not begun (`first`).
fn find_unhealthy_agent(seen: &Observed) -> Option<Cow<'static, str>> {
    let mut agents = seen.other_servers().filter_map(|claim| claim.restart.agents_wait.as_ref());
    let agent = agents.find(|agent| !agent.halted && !agent.first && agent.name != seen.node.name)?;
    Some(format!("waits until {} is healthy after its restart", agent.name).into())
}

/// Whether this machine would wait for `healing.wait-for` in vain: it cannot stay, or its own fault or its own drain
/// may be why the storage is unhealthy.
fn is_exempt_from_wait_for(seen: &Observed) -> bool {
    let Data::Member { role, .. } = seen.record.data else { return true };
    let is_broken = !seen.is_ready(role)
        || seen.restart.health.unhealthy.as_ref().is_some_and(|unhealthy| unhealthy.is_persistent)
        || matches!(seen.condition.pods, PodResult::Failed(_))
        || !seen.k3s.damage.files.is_empty()
        || seen.condition.is_etcd_full;
    if is_broken || seen.heal.own.order == Some(Order::Reboot) {
        return true;
    }

    let Some(leave) = &seen.heal.requests.leave else { return false };
    let name = &seen.node.name;
    let has_drain_begun =
        seen.heal.draining.as_ref() == Some(name) || seen.heal.drained.as_ref() == Some(name);
    let is_node_being_deleted = seen.heal.node(name).is_some_and(|node| node.deleting);
    let can_wait = leave.stops_at_budgets() || pods::can_wait(seen);
    has_drain_begun || is_node_being_deleted || !can_wait
}

/// Delays this machine's leave after a disruption budget has blocked its drain. Every attempt evicts the other
/// pods, so the drain is retried only after a backoff, and only while Kubernetes answers.
fn find_budget_block(seen: &Observed) -> Option<Why> {
    let leave = seen.heal.requests.leave.as_ref()?;
    if !leave.stops_at_budgets() {
        return None;
    }
    let blocked_drain = seen.heal.held_drains.get(&seen.node.name)?;
    let is_backing_off = blocked_drain.time_until_retry(seen.now).is_some();
    let kubernetes_answers = !seen.k3s.ready.is_unknown();
    if !is_backing_off && kubernetes_answers {
        return None;
    }
    let next = "give the pod a ready replica on another machine, and run the command again. Muster also retries within \
                an hour. Only if the pod and its data may be lost: add --ignore-budgets";
    Some(Why::new(Rule::LeaveRefused, blocked_drain.cause.clone(), next))
}
