//! This machine's part in a change of the cluster's settings: where it fetches a newer copy of them, when its Muster
//! restarts, whether it passes its trial, and what its status says.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::config::revisions::{Progress, RevisionClaim, Stage, Stamp};
use muster_core::decide::change::settings::{PROVEN_AFTER, must_assume_settings_changed};
use muster_core::decide::change::trial_limits::{has_enough_servers_for_trial, limit_and_cause};
use muster_core::decide::shared_settings::{
    explain_missing_settings, members, own_revision, revision_of, stamp,
};
use muster_core::feature::View;
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Data;
use muster_core::types::{Instant, Rule, Why, brief};

use super::ignored;

/// The shortest trial if k3s cannot crash late. Muster takes some seconds to notice that changed files need a restart.
const SHORTEST_TRIAL: Duration = Duration::from_secs(12);
/// The time between the restarts of Muster on two servers, so that one of them keeps the floating address.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The settings in which old and new machines may differ while an autoscaling group replaces its machines.
const CHANGED_BY_REFRESH: [&str; 4] = [
    "servers",
    "k3s.disable",
    "k3s.server-config.secrets-encryption",
    "k3s.server-config.service-node-port-range",
];

/// The machines that have a newer copy than `own_stamp`, each with its stamp.
pub fn list_sources(seen: View<'_>, own_stamp: Option<&Stamp>) -> Vec<(IpAddr, Stamp)> {
    let newer = members(seen).filter(|claim| !claim.token.worker && stamp(claim) > own_stamp);
    newer.filter_map(|claim| Some((claim.address, stamp(claim)?.clone()))).collect()
}

/// The longest that this machine waits before Muster restarts for new settings. Servers go in order of name.
pub fn reload_delay(seen: View<'_>) -> Duration {
    if !seen.record.is_member_server() {
        return Duration::ZERO;
    }
    seen.other_servers().filter(|claim| claim.name < seen.node.name).map(|_| RELOAD_INTERVAL).sum()
}

/// Whether the servers that restart Muster before this one run with `new_stamp`, and can hold the floating address.
pub fn have_earlier_servers_reloaded(seen: View<'_>, new_stamp: Option<&Stamp>) -> bool {
    // Unreachable servers count too, because a server is unreachable for a moment while its Muster restarts.
    let servers = Vec::from_iter(seen.heard().filter(|claim| claim.role == Role::Server));
    // A machine gossips its MAC address while it takes part in the election for the floating address.
    let has_election = servers.iter().any(|claim| claim.traffic.mac.is_some());

    servers.iter().filter(|claim| claim.name < seen.node.name).all(|claim| {
        let has_reloaded = revision_of(claim).is_some_and(|revision| {
            revision.stamp.as_ref() == new_stamp && revision.progress != Progress::Receiving
        });
        let is_back_in_election = claim.traffic.mac.is_some() || !has_election;
        has_reloaded && claim.takes_requests() && is_back_in_election
    })
}

/// Whether this machine is ready, and k3s has not rejected its settings. A later fault may then be due to a change.
pub fn is_working(seen: View<'_>) -> bool {
    matches!(seen.record.data, Data::Member { role, .. } if seen.core.is_ready(role))
        && seen.restart.settings.failure_cause.is_none()
}

/// Watches this machine's health once its files and its Muster have the new settings.
#[derive(Debug, Default)]
pub struct RevisionTrial {
    began_at: Option<Instant>,
    healthy_since: Option<Instant>,
    /// Whether k3s restarts for the change with settings that could make it crash after a healthy start.
    pub(super) may_crash_late: bool,
    is_needless: bool,
}

impl RevisionTrial {
    /// The trial of a change that has touched neither a file nor a process here. A healthy machine passes at once.
    pub fn needless() -> Self {
        Self { is_needless: true, ..Self::default() }
    }

    /// Advances the trial. Returns the progress, and the cause if that is `Failed`. The trial can fail only with
    /// `may_blame_change`, which says that this machine did not have the fault before the change.
    pub fn observe(&mut self, seen: View<'_>, may_blame_change: bool) -> (Progress, String) {
        let restart = seen.restart;
        let Data::Member { role, .. } = seen.record.data else { return (Progress::Applied, String::new()) };
        if may_blame_change && let Some(cause) = &restart.settings.failure_cause {
            return (Progress::Failed, cause.clone());
        }

        let cannot_be_judged = seen.k3s.stopped_by_hand || !has_enough_servers_for_trial(seen, role);
        let must_restart = !restart.changed_settings.is_empty() || must_assume_settings_changed(seen);
        // Reset the trial: it begins only once k3s has restarted, and enough servers are up for k3s to be healthy.
        if must_restart || cannot_be_judged {
            // k3s uses the names of its certificate only as it starts, so its usual health checks cover them.
            let only_names_change = restart.changed_settings == ["tls-san"];
            let may_crash_late = self.may_crash_late || (must_restart && !only_names_change);
            *self = Self { may_crash_late, ..Self::default() };
            let waits = must_restart || seen.k3s.stopped_by_hand;
            return (if waits { Progress::Waiting } else { self.unfinished(seen, role) }, String::new());
        }

        let trial_age = seen.age(*self.began_at.get_or_insert(seen.now));
        if may_blame_change && let Some(unhealthy) = &restart.health.unhealthy {
            self.healthy_since = None;
            let (limit, cause) = limit_and_cause(seen, &unhealthy.cause);
            return if trial_age >= limit {
                (Progress::Failed, cause)
            } else {
                (self.unfinished(seen, role), String::new())
            };
        }

        let healthy_for = seen.age(*self.healthy_since.get_or_insert(seen.now));
        let is_proven = if self.may_crash_late {
            healthy_for >= PROVEN_AFTER
        } else {
            self.is_needless || trial_age >= SHORTEST_TRIAL
        };
        // A restart of k3s with new settings has a trial of its own, which must have ended, too.
        let is_over = is_proven && restart.settings.trial_started_at.is_none();
        (if is_over { Progress::Applied } else { self.unfinished(seen, role) }, String::new())
    }

    /// The progress of a trial without a verdict. The servers blame the change if an agent falls silent while it is
    /// `Trying`, so an agent claims that only once it knows that its k3s does not still wait for a restart.
    fn unfinished(&self, seen: View<'_>, role: Role) -> Progress {
        let is_early = self.began_at.is_none_or(|at| seen.age(at) < SHORTEST_TRIAL);
        let may_still_restart = is_early && !self.may_crash_late;
        if role == Role::Agent && may_still_restart { Progress::Receiving } else { Progress::Trying }
    }
}

/// The settings that must be the same on all servers, and that a peer has with another value.
pub fn list_differing_parameters(seen: View<'_>, claim: &Claim) -> Vec<String> {
    let theirs = seen.peers.peers.get(&claim.owner).and_then(|peer| peer.parameters.as_ref());
    let Some(theirs) = theirs else { return Vec::new() };
    if !claim.eligible || claim.parameters == seen.core.parameters().hash {
        return Vec::new();
    }
    let (ours, theirs) = (&seen.core.parameters().values.0, &theirs.0);
    let keys = ours.keys().chain(theirs.keys().filter(|key| !ours.contains_key(*key)));
    // `founders` is ignored, because it matters only until the cluster exists.
    keys.filter(|key| *key != "founders" && ours.get(*key) != theirs.get(*key)).cloned().collect()
}

/// Whether this machine waits for a newer copy, or for the end of a change that is not paused.
pub fn is_change_pending(seen: View<'_>) -> bool {
    let Some(own) = own_revision(seen) else { return false };
    let has_refused_newer_copy = own.refuses > own.stamp;
    if has_refused_newer_copy {
        return false;
    }

    let is_rolling = own.stamp.as_ref().is_some_and(|stamp| stamp.stage == Stage::Rolling);
    (is_rolling && !seen.core.is_paused()) || explain_missing_settings(seen).is_some()
}

pub fn describe_stall(warning: &Why) -> Why {
    let next = "on a server, muster config diff names the machines that are behind. Run muster why there";
    Why::new(Rule::SettingsStalled, format!("{}, and that has taken over 30 minutes", warning.detail), next)
}

pub fn warning(seen: View<'_>) -> Option<Why> {
    let stamp = own_revision(seen)?.stamp.as_ref();
    if let Some(why) = explain_missing_settings(seen) {
        // A new machine needs no warning, because it already reports this as the reason why it does not join.
        return if seen.record.data == Data::None { None } else { Some(why) };
    }
    if let Some(stamp) = stamp.filter(|stamp| stamp.stage == Stage::Rolling) {
        let detail = format!("revision {} of the cluster's settings is being rolled out", stamp.number);
        let next = "continues by itself. To see how far: muster config diff. To stop it: muster config undo";
        return Some(Why::new(Rule::SettingsChanging, detail, next));
    }
    ignored::report(seen).or_else(|| report_difference(seen, stamp))
}

/// Reports a peer that has applied the same revision as this server, and still differs in a shared setting.
fn report_difference(seen: View<'_>, stamp: Option<&Stamp>) -> Option<Why> {
    let is_settled = |revision: &RevisionClaim| {
        revision.overrides.is_empty()
            && revision.stamp.as_ref() == stamp
            && revision.progress == Progress::Applied
    };
    if !seen.record.is_member_server() || !own_revision(seen).is_some_and(is_settled) {
        return None;
    }

    // Peers with unusable settings are skipped, because a new machine reports that itself.
    let others =
        members(seen).filter(|claim| revision_of(claim).is_some_and(is_settled) && claim.unusable.is_none());
    let (other, keys) = others
        .map(|claim| (claim, list_differing_parameters(seen, claim)))
        .find(|(_, keys)| !keys.is_empty())?;
    let detail = format!("{} and this server differ in {}", other.name, brief(&keys.join(", ")));

    let is_in_cloud = seen.instances.own.is_some();
    if is_in_cloud && keys.iter().all(|key| CHANGED_BY_REFRESH.contains(&key.as_str())) {
        let next = "this ends when the group has replaced its machines. Or choose one value: muster config set KEY VALUE";
        return Some(Why::new(Rule::SettingsMixed, detail, next));
    }
    Some(Why::new(Rule::SettingsDiffer, detail, "choose one value for all: muster config set KEY VALUE"))
}

#[cfg(test)]
mod tests;
