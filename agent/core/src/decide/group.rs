//! The two answers that a machine gives its autoscaling group: whether it has arrived (is ready to be put in
//! service), and whether it may go (be terminated). A notice is the cloud's announcement of a termination. This file
//! also keeps a machine out of the cluster while it is in the group's warm pool of prepared, stopped machines.

use std::time::Duration;

use super::join::give_up;
use super::new_settings::{self, Verdict};
use super::observed::Observed;
use super::plan::{Plan, STEADY_TICK, WAITING_TICK, waits};
use super::ready::{explain_missing_binary, explain_unprepared_host};
use super::rules::RuleResult;
use super::{count_wanted_servers, features};
use crate::config::{HealingMode, Settings};
use crate::feature::Objection;
use crate::gossip::{Claim, Role, WantedRole};
use crate::k3s::facts::digest_of;
use crate::ledger::Data;
use crate::types::{Phase, Rule, Why};

pub use super::facts::{Consent, GroupFailure, GroupSeen, Neighbours};

/// How long a new machine waits for its metadata service before it continues without it.
const METADATA_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a machine that has not arrived asks its group for more time.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// What a machine lacks before it has arrived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArrivalBlocker {
    #[error("it is not ready yet")]
    Membership,
    #[error("it has not run a pod yet")]
    Pods,
    #[error("the cluster needs another server, and this machine is not a voting etcd member yet")]
    Vote,
    #[error("it could not replace a server: {0}")]
    Fitness(String),
    #[error("it checks the settings that the servers do not have, and rehearses new flags in a sandbox")]
    SettingsCheck,
    #[error("it asks its cloud whether this group runs servers")]
    GroupName,
    #[error("it could not replace a server with its settings")]
    UsableSettings,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Answers {
    pub has_arrived: bool,
    /// Whether the group should keep waiting for its arrival.
    pub needs_time: bool,
    /// Whether it has a termination notice, and its configuration does not ignore notices.
    pub is_ending: bool,
    pub may_go: bool,
}

/// A short ID for the group with this name, which may be a long path.
pub fn identify_group(name: &str) -> Box<str> {
    digest_of(name)[..8].into()
}

pub fn answer(seen: &Observed, settings: &Settings, plan: &Plan) -> Answers {
    let blocker = find_arrival_blocker(seen, settings, plan);
    let is_hopeless = plan.phase == Phase::Parked
        || matches!(blocker, Some(ArrivalBlocker::Fitness(_) | ArrivalBlocker::UsableSettings));
    let is_early = seen.age(seen.watch.muster_started_at) < ARRIVAL_TIMEOUT;

    Answers {
        has_arrived: blocker.is_none(),
        needs_time: is_server_in_outage(seen) || (is_early && !is_hopeless),
        is_ending: seen.heal.requests.notice.is_some(),
        may_go: may_go(seen),
    }
}

/// Whether this machine can be terminated without the cluster losing anything.
pub fn may_go(seen: &Observed) -> bool {
    let has_left = seen.heal.requests.leave.is_some() && seen.record.data == Data::None;
    let is_dispensable =
        has_left || features::is_cluster_stored_elsewhere(seen) || is_removed_with_no_server_left(seen);

    // Only the existence of an objection matters here, so the text of its consequence is never shown.
    let consequence = "it stays";
    is_dispensable && features::object_to_termination(seen, consequence).is_none()
}

/// Why this machine will not agree to its termination. Its group may then keep it, even after the lifecycle hook
/// (the group's wait for an answer) expires.
pub(super) fn find_objection(seen: &Observed) -> Option<Why> {
    let group = &seen.discovery.group;
    // A group can keep a machine only if it has lifecycle states (AWS), and the notice sets no fixed deadline.
    let may_be_kept =
        seen.heal.requests.notice.is_some() && group.has_lifecycle && group.notice_period.is_none();
    if !may_be_kept || seen.heal.since.departure.is_powering_off {
        return None;
    }

    let consequence = "it keeps the cluster running until it shuts down";
    features::object_to_termination(seen, consequence).map(Objection::into_why)
}

/// Whether no server serves, so that the cluster may need this server's disk to come back.
pub fn is_server_in_outage(seen: &Observed) -> bool {
    seen.has_server_data_to_lose() && !seen.k3s.serves() && !seen.other_servers().any(Claim::serves)
}

fn find_arrival_blocker(seen: &Observed, settings: &Settings, plan: &Plan) -> Option<ArrivalBlocker> {
    // In the warm pool, the group stops a machine as soon as it has arrived. So it arrives only once the host is
    // prepared and k3s is downloaded, which is the slow part of joining.
    if waits_in_warm_pool(seen) {
        let is_prepared = explain_unprepared_host(seen).is_none() && explain_missing_binary(seen).is_none();
        return if is_prepared { None } else { Some(ArrivalBlocker::Membership) };
    }
    if plan.phase != Phase::Serving {
        return Some(ArrivalBlocker::Membership);
    }

    // A dedicated load balancer runs no k3s and has no role, so it has arrived by now.
    let role = seen.record.role()?;
    if !seen.restart.health.runs_pods() {
        return Some(ArrivalBlocker::Pods);
    }
    if role == Role::Server {
        return None;
    }

    // An agent must show that it could be a server. Otherwise the group's instance refresh could replace every
    // server by a machine that cannot be one.
    match new_settings::judge(seen, settings) {
        Verdict::Usable if settings.role == WantedRole::Agent => return None,
        Verdict::Usable => {}
        // A worker's verdict waits for its group's name, which shows whether the group also runs servers.
        Verdict::Pending if settings.role == WantedRole::Agent => return Some(ArrivalBlocker::GroupName),
        Verdict::Pending => return Some(ArrivalBlocker::SettingsCheck),
        Verdict::Unusable(_) => return Some(ArrivalBlocker::UsableSettings),
    }
    if let Some(why) = give_up::find_server_obstacle(seen) {
        return Some(ArrivalBlocker::Fitness(why.detail.into_owned()));
    }
    let is_staying_voter = |claim: &&Claim| claim.votes() && !claim.is_departing();
    let lacks_server =
        seen.other_servers().filter(is_staying_voter).count() < count_wanted_servers(seen, settings);
    (lacks_server && settings.healing.mode != HealingMode::Off).then_some(ArrivalBlocker::Vote)
}

pub(super) fn waits_in_warm_pool(seen: &Observed) -> bool {
    seen.discovery.group.in_warm_pool && seen.record.data == Data::None
}

/// Keeps a new machine out of the cluster while it is in a warm pool, or may be.
pub(super) fn hold_newcomer(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let requests = &seen.heal.requests;
    // A machine that is asked to leave is not held here. But the cloud reports the warm pool as a notice, too, and a
    // notice becomes a request to leave, so that request does not count.
    let has_other_request =
        requests.leave.as_ref().is_some_and(|leave| Some(&leave.reason) != requests.notice.as_ref());
    if seen.record.data != Data::None || has_other_request {
        return None;
    }

    if waits_in_warm_pool(seen) {
        let detail = "this machine is in its group's warm pool";
        let why = Why::new(Rule::WarmPool, detail, "it joins when the group puts it in service");
        return RuleResult::plan(waits(Phase::Preparing, why, STEADY_TICK));
    }

    if seen.discovery.group.awaits_metadata && seen.age(seen.watch.muster_started_at) < METADATA_TIMEOUT {
        let detail = "asking the cloud's metadata service about this machine";
        let why = Why::new(Rule::PreparingHost, detail, "continues by itself");
        return RuleResult::plan(waits(Phase::Preparing, why, WAITING_TICK));
    }
    None
}

/// Explains why the group still waits for a machine that serves. In other phases, the plan explains it.
pub(super) fn explain_wait(seen: &Observed, settings: &Settings, plan: &Plan) -> Option<Why> {
    if !seen.discovery.group.is_held_by_launch_hook || plan.phase != Phase::Serving {
        return None;
    }

    let blocker = find_arrival_blocker(seen, settings, plan)?;
    let next = match blocker {
        ArrivalBlocker::Fitness(_) => {
            "fix the group's image or machine type. For workers, set role = \"agent\""
        }
        ArrivalBlocker::Membership
        | ArrivalBlocker::Pods
        | ArrivalBlocker::Vote
        | ArrivalBlocker::SettingsCheck
        | ArrivalBlocker::GroupName => "continues by itself",
        // `new_settings::report` explains this case, with or without a hook.
        ArrivalBlocker::UsableSettings => return None,
    };
    Some(Why::new(Rule::GroupWaits, format!("the group waits for this machine, because {blocker}"), next))
}

pub const HOOK_PERMISSIONS: &str = "add the permissions for hooks: docs/discovery.md#least-privilege";

pub(super) fn warn_of_failure(seen: &Observed) -> Option<Why> {
    let failure = seen.discovery.group.failure.as_ref()?;
    let next = match failure {
        GroupFailure::Denied { .. } => HOOK_PERMISSIONS,
        GroupFailure::Request(_) => "Muster retries",
    };
    Some(Why::new(Rule::GroupUnanswered, format!("this machine cannot answer its group: {failure}"), next))
}

/// Whether etcd has removed this terminating server, and no server is left to confirm that. The machine may go,
/// and keeps its data.
pub(super) fn is_removed_with_no_server_left(seen: &Observed) -> bool {
    let goes_down_anyway = seen.heal.requests.leave.as_ref().is_some_and(|leave| leave.unattended);
    goes_down_anyway && seen.is_removed() && !seen.other_servers().any(|claim| claim.serves())
}

#[cfg(test)]
mod tests;
