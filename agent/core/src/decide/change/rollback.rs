//! Rolls back a new release of k3s that fails its trial, however the release was installed.
//! In the ledger, `ran` is the last release that passed, `halted` is the release that failed, and `served` says
//! whether k3s has ever been ready here.

use super::trial_limits::{has_enough_servers_for_trial, limit_and_cause};
use super::turn_waits::{RESTART_TIMEOUT, restarted_within};
use crate::config::revisions::Progress;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, commits};
use crate::decide::release::{find_own_halted_upgrade, find_upgrade_request};
use crate::decide::rules::{Case, RuleResult};
use crate::gossip::Role;
use crate::ledger::{Data, Record};
use crate::types::{Phase, Rule, Upgrade, Why};

/// Whether k3s runs a new release here, and is not yet ready and healthy with it. The release is not blamed while
/// most servers are off, because no release could pass then, nor while changed settings are the likelier cause.
pub(in crate::decide) fn has_unproven_release(seen: &Observed) -> bool {
    let Observed { record, restart, .. } = seen;
    let Data::Member { role, .. } = record.data else { return false };
    let running = &restart.release.running;
    let is_new_release = running.is_some() && record.ran.is_some() && *running != record.ran;
    let has_new_settings =
        restart.settings.trial_started_at.is_some() || restart.settings.runs_failed_settings;
    let is_failing = !seen.is_ready(role) || restart.health.unhealthy.is_some();
    let is_release_suspect = is_new_release && is_failing && !has_new_settings;
    record.served && is_release_suspect && has_enough_servers_for_trial(seen.view(), role)
}

/// Whether the running release has failed its trial here.
pub(in crate::decide) fn runs_failed_release(seen: &Observed) -> bool {
    let running = seen.restart.release.running.as_ref();
    find_own_halted_upgrade(&seen.record, &seen.peers).is_some_and(|halted| Some(&halted.release) == running)
}

/// Whether a release or changed settings are on trial here. If the server then fails to serve, it is rolled back
/// and keeps its data. Replacing it would only make the next server try the same change.
pub(in crate::decide) fn is_on_trial(seen: &Observed) -> bool {
    let restart = &seen.restart;
    let revision_progress = seen.condition.revision.claim.as_ref().map(|claim| claim.progress);
    let is_release_on_trial = seen.heal.since.release_on_trial.is_some() && !runs_failed_release(seen);
    is_release_on_trial
        || restart.settings.trial_started_at.is_some()
        || revision_progress == Some(Progress::Trying)
}

/// Waits for the trial's time limit, and then records the release as failed in the ledger, which starts the rollback.
pub(in crate::decide) fn judge_release_trial(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    let release = seen.restart.release.running.as_ref()?;
    let last_good = seen.record.ran.as_ref()?;
    let trial_started_at = seen.heal.since.release_on_trial?;
    if runs_failed_release(seen) {
        return None;
    }

    let unhealthy = seen.restart.health.unhealthy.as_ref();
    let symptom = unhealthy.map_or("k3s is not ready", |unhealthy| &unhealthy.cause);
    let (limit, cause) = limit_and_cause(seen.view(), symptom);
    let limit_secs = limit.as_secs();
    let elapsed = seen.age(trial_started_at);
    if elapsed < limit {
        let elapsed_secs = elapsed.as_secs();
        let detail =
            format!("k3s has {limit_secs} s to work with {release}, of which {elapsed_secs} have passed");
        let next = format!("only if it does not work by then, this machine goes back to {last_good}");
        return RuleResult::note(Why::new(Rule::K3sUpgrade, detail, next));
    }

    let request_number = find_upgrade_request(&seen.record, &seen.peers).map_or(0, |wanted| wanted.number);
    let cluster = certificate.cluster_id.clone();
    let halted = Some(Upgrade { cause: cause.clone(), ..Upgrade::new(request_number, release, cluster) });
    let record = Record { halted, ..Record::clone(&seen.record) };
    let detail = format!("{release} did not work within {limit_secs} s: {cause}");
    let why =
        Why::new(Rule::K3sUpgradeHalted, detail, format!("{last_good} is put back where etcd allows it"));
    RuleResult::plan(commits(Phase::Degraded, why, record))
}

/// Restarts a k3s that has failed its trial, once another binary is in place.
pub(in crate::decide) fn plan_release_rollback(seen: &Observed, role: Role, plan: &mut Plan) {
    if is_release_rollback_staged(seen) && !restarted_within(seen.view(), RESTART_TIMEOUT) {
        // `next` switches to the staged release before the restart.
        plan.acts.push(Act::Restart { role, next: true });
    }
}

/// Whether k3s does not work with its release, and another release is installed or staged (downloaded, but not active).
pub(in crate::decide) fn is_release_rollback_staged(seen: &Observed) -> bool {
    let release = &seen.restart.release;
    seen.heal.since.release_on_trial.is_some() && (release.is_binary_replaced || release.staged.is_some())
}

#[cfg(test)]
mod tests;
