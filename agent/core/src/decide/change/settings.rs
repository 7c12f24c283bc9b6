//! Puts changed settings of k3s on trial: the machine must become healthy with them in time. If it does not, it
//! rolls back to the last settings that worked, and the other machines postpone their restarts.

use std::time::Duration;

use super::facts::RestartSeen;
use super::trial_limits::{READY_WITHIN, has_enough_servers_for_trial, limit_and_cause};
use super::turn_waits::{RESTART_TIMEOUT, find_restart_blocker, restarted_within};
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::decide::release::find_own_halted_upgrade;
use crate::decide::rules::{Case, RuleResult};
use crate::feature::View;
use crate::gossip::{Role, Unhealthy};
use crate::ledger::Data;
use crate::types::{Instant, Rule, Why, brief};

pub use crate::decide::change::facts::SettingsSeen;

/// How long the machine must stay healthy to pass. A Node stays Ready for up to 50 s while k3s is in a crash loop.
pub const PROVEN_AFTER: Duration = Duration::from_secs(60);

/// The kind of settings that k3s runs with, while they are not known to work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UntestedSettings {
    /// There are no earlier settings to roll back to. So these never fail, and pass at the first healthy moment.
    Irreversible,
    /// If these fail, the machine rolls back to the last settings that worked.
    Reversible,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingsVerdict {
    Good,
    /// With the cause.
    Failed(String),
    /// The settings deserve a new trial, because they failed under a faulty release of k3s that is now gone.
    Retry,
}

#[derive(Debug, Default)]
pub struct SettingsTrial {
    began: Option<Instant>,
    healthy_since: Option<Instant>,
    /// Whether k3s has run a faulty release since the settings failed.
    ran_faulty_release: bool,
}

impl SettingsTrial {
    pub fn began(&self) -> Option<Instant> {
        self.began
    }

    /// Advances the trial, and returns the verdict once there is one. A healthy moment does not reset the
    /// deadline, which counts from `began`, because a k3s in a crash loop has such moments.
    pub fn observe(
        &mut self,
        seen: &Observed,
        restart: &RestartSeen,
        untested: Option<UntestedSettings>,
    ) -> Option<SettingsVerdict> {
        let unhealthy = restart.health.unhealthy.as_ref();
        let runs_faulty_release = is_running_release_faulty(seen, restart);
        if restart.settings.failure_cause.is_none() {
            self.ran_faulty_release = false;
        } else if runs_faulty_release {
            self.ran_faulty_release = true;
        }
        if self.ran_faulty_release && !runs_faulty_release && unhealthy.is_none() {
            return Some(SettingsVerdict::Retry);
        }

        if untested.is_none() || !can_run_trial(seen) {
            self.began = None;
            self.healthy_since = None;
            return None;
        }
        if untested == Some(UntestedSettings::Irreversible) {
            return unhealthy.is_none().then_some(SettingsVerdict::Good);
        }

        let began = *self.began.get_or_insert(seen.now);
        let Some(unhealthy) = unhealthy else {
            let healthy_since = *self.healthy_since.get_or_insert(seen.now);
            return (seen.age(healthy_since) >= PROVEN_AFTER).then_some(SettingsVerdict::Good);
        };
        self.healthy_since = None;
        let (limit, cause) = limit_and_cause(seen.view(), &unhealthy.cause);
        (seen.age(began) >= limit).then_some(SettingsVerdict::Failed(cause))
    }
}

/// Whether the running release of k3s has failed its own trial here, which has halted the upgrade to it.
fn is_running_release_faulty(seen: &Observed, restart: &RestartSeen) -> bool {
    let halted = find_own_halted_upgrade(&seen.record, &seen.peers);
    halted.is_some_and(|upgrade| Some(&upgrade.release) == restart.release.running.as_ref())
}

/// Whether a failure could be blamed on the settings: k3s has worked here before, and nothing else keeps it down.
fn can_run_trial(seen: &Observed) -> bool {
    let Data::Member { role, .. } = seen.record.data else { return false };
    let is_kept_down = seen.k3s.stopped_by_hand || seen.k3s.missing_mount.is_some();
    seen.record.served && !is_kept_down && has_enough_servers_for_trial(seen.view(), role)
}

/// Reports a trial that has not gone well so far, or that has failed.
pub(in crate::decide) fn report_settings_trial(case: &Case<'_>) -> Option<RuleResult> {
    let RestartSeen { settings, health, .. } = &case.seen.restart;
    if let Some(cause) = &settings.failure_cause {
        let detail =
            format!("k3s did not work with its changed settings, and has the earlier ones again: {cause}");
        let next = "correct or undo the change. After an edit of a file, restart Muster. Planned restarts of other \
                    machines wait until then. See docs/maintenance.md#after-a-restart";
        return RuleResult::note(Why::new(Rule::K3sSettingsFailed, detail, next));
    }
    let is_healthy = health.unhealthy.is_none();
    if is_healthy {
        return None;
    }
    let started_at = settings.trial_started_at?;
    let elapsed = case.seen.age(started_at).as_secs();
    let limit = READY_WITHIN.as_secs();
    let detail = format!(
        "k3s has at most {limit} s to work with its changed settings, of which {elapsed} have passed"
    );
    RuleResult::note(Why::new(
        Rule::K3sSettingsChanged,
        detail,
        "only if it does not work by then, this machine goes back to the earlier ones",
    ))
}

/// Whether k3s runs with settings that failed, the earlier ones are in its files again, and it may be restarted.
pub(in crate::decide) fn is_settings_rollback_staged(seen: &Observed) -> bool {
    let restart = &seen.restart;
    restart.settings.runs_failed_settings
        && !restart.changed_settings.is_empty()
        && find_restart_blocker(seen).is_none()
}

/// The restart that applies the earlier settings. It needs no turn, because the others wait for this machine.
/// `next: false` keeps the running release of k3s, even if an upgrade is staged.
pub(in crate::decide) fn plan_settings_rollback(seen: &Observed, role: Role) -> Option<Act> {
    (is_settings_rollback_staged(seen) && !restarted_within(seen.view(), RESTART_TIMEOUT))
        .then_some(Act::Restart { role, next: false })
}

/// Muster finds changed settings by comparing them with a record of those that k3s was started with. If that record
/// is lost while an upgrade or a revision is waiting, it assumes a change. That causes a restart, so k3s must be
/// Ready, and the restart must not also switch to a replaced binary.
pub fn must_assume_settings_changed(seen: View<'_>) -> bool {
    let RestartSeen { settings, release, .. } = seen.restart;
    let is_change_waiting = seen.condition.revision.is_restart_ordered || release.staged.is_some();
    let can_restart = !release.is_binary_replaced && seen.k3s.ready.yes() == Some(&true);
    settings.is_start_record_lost && is_change_waiting && can_restart
}

/// Gossips this server as unhealthy during the trial, so that the next server waits before it gets the same settings.
pub(super) fn trial_claim(seen: &Observed) -> Option<Unhealthy> {
    let started_at = seen.restart.settings.trial_started_at?;
    // The claim ends by itself, so that a verdict that cannot be saved does not block the other servers forever.
    if seen.age(started_at) >= READY_WITHIN + PROVEN_AFTER {
        return None;
    }
    let cause = "k3s must work for a minute with its changed settings".to_owned();
    Some(Unhealthy { cause, is_persistent: false })
}

/// Gossips this machine as unhealthy after a rollback, because the next machine would fail in the same way.
pub(super) fn failure_claim(seen: &Observed) -> Option<Unhealthy> {
    let cause = seen.restart.settings.failure_cause.as_ref()?;
    Some(Unhealthy {
        cause: brief(&format!("it went back to its earlier settings of k3s: {cause}")),
        is_persistent: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::change::unhealthy_claim;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{decide, heal_of, hears, server, settings, view};
    use crate::k3s::K3sFault;
    use crate::types::Known;

    /// One of three servers, none of which has the turn.
    fn member() -> Observed {
        let ours = settings(&[]);
        let (mut seen, born) = healer(&ours);
        for number in [2, 3] {
            hears(&mut seen, server(number, &born, &ours), &ours);
        }
        heal_of(&mut seen).turn = Known::Absent;
        seen
    }

    /// The verdict after these observations: the seconds since the first one, and whether the machine is well.
    fn verdict(
        mut seen: Observed,
        untested: UntestedSettings,
        steps: &[(u64, bool)],
    ) -> Option<SettingsVerdict> {
        let (mut trial, began, mut last) = (SettingsTrial::default(), seen.now, None);
        for (seconds, is_healthy) in steps {
            assert_eq!(last, None, "a verdict before {seconds} s");
            seen.now = began + Duration::from_secs(*seconds);
            let mut restart = RestartSeen::default();
            restart.health.unhealthy =
                (!is_healthy).then(|| Unhealthy { cause: "no DNS".into(), is_persistent: false });
            last = trial.observe(&seen, &restart, Some(untested));
        }
        last
    }

    #[test]
    fn settings_are_good_after_a_minute_without_a_fault() {
        let steps = [(0, true), (40, false), (50, true), (109, true), (110, true)];
        assert_eq!(verdict(member(), UntestedSettings::Reversible, &steps), Some(SettingsVerdict::Good));
    }

    #[test]
    fn settings_fail_after_five_minutes_in_spite_of_good_moments() {
        let steps = [(0, false), (200, true), (210, false), (299, false), (300, false)];
        assert_eq!(
            verdict(member(), UntestedSettings::Reversible, &steps),
            Some(SettingsVerdict::Failed("no DNS".into()))
        );
    }

    #[test]
    fn an_argument_that_k3s_refuses_fails_sooner() {
        let mut seen = member();
        seen.k3s.faults.push(K3sFault::Logged(Rule::K3sComponentArgument, "unknown flag".into()));
        let failed = verdict(seen, UntestedSettings::Reversible, &[(0, false), (29, false), (30, false)]);
        assert!(matches!(failed, Some(SettingsVerdict::Failed(cause)) if cause.contains("unknown flag")));
    }

    #[test]
    fn settings_are_not_blamed_for_a_stop_by_hand_or_for_missing_servers() {
        let (mut stopped, mut alone) = (member(), member());
        stopped.k3s.stopped_by_hand = true;
        view(&mut alone).peers.clear();
        for seen in [stopped, alone] {
            assert_eq!(verdict(seen, UntestedSettings::Reversible, &[(0, false), (900, false)]), None);
        }
    }

    #[test]
    fn settings_that_failed_with_a_bad_release_are_tried_again_without_it() {
        let (old, bad) = ("v1.36.3+k3s1", "v1.37.1+k3s1");
        let mut seen = member();
        let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
        crate::decide::tests::record(&mut seen).halted = Some(crate::types::Upgrade::new(1, bad, cluster));
        let mut trial = SettingsTrial::default();
        let mut observe = |runs: &str, has_failed: bool, is_healthy: bool| {
            let mut restart = RestartSeen::default();
            restart.release.running = Some(runs.to_owned());
            restart.settings.failure_cause = has_failed.then(|| "no DNS".to_owned());
            restart.health.unhealthy =
                (!is_healthy).then(|| Unhealthy { cause: "no DNS".into(), is_persistent: false });
            trial.observe(&seen, &restart, None)
        };
        assert_eq!(observe(bad, true, false), None);
        assert_eq!(observe(old, true, false), None, "the old release has not proved itself yet");
        assert_eq!(observe(old, true, true), Some(SettingsVerdict::Retry));
        assert_eq!(observe(old, false, true), None);
        assert_eq!(observe(old, true, true), None, "a failure with the old release counts");
    }

    #[test]
    fn the_other_servers_wait_for_the_whole_trial() {
        let mut seen = member();
        assert_eq!(unhealthy_claim(&seen, Role::Server), None);
        seen.restart.settings.trial_started_at = Some(seen.now);
        assert!(unhealthy_claim(&seen, Role::Server).is_some_and(|unhealthy| !unhealthy.is_persistent));
        seen.now += READY_WITHIN + PROVEN_AFTER;
        assert_eq!(unhealthy_claim(&seen, Role::Server), None, "a verdict that cannot be saved holds nobody");
    }

    #[test]
    fn the_first_settings_never_fail() {
        let steps = [(0, false), (900, false), (901, true)];
        assert_eq!(verdict(member(), UntestedSettings::Irreversible, &steps), Some(SettingsVerdict::Good));
    }

    #[test]
    fn a_machine_goes_back_without_a_turn_and_the_others_keep_waiting() {
        let restarts = |seen: &Observed| {
            decide(seen, &settings(&[])).acts.contains(&Act::Restart { role: Role::Server, next: false })
        };
        let mut seen = member();
        seen.restart.settings = SettingsSeen {
            failure_cause: Some("no DNS".into()),
            runs_failed_settings: true,
            ..SettingsSeen::default()
        };
        assert!(!restarts(&seen), "the earlier settings are not written yet");
        seen.restart.changed_settings = vec!["kubelet-arg".into()];
        assert!(restarts(&seen));
        let mut down = seen.clone();
        (down.k3s.api, down.k3s.ready) = (Known::Yes(false), Known::Yes(false));
        assert!(restarts(&down));

        seen.restart.settings.runs_failed_settings = false;
        assert!(!restarts(&seen), "a later change waits for its turn");
        assert!(decide(&seen, &settings(&[])).why.iter().any(|why| why.rule == Rule::K3sSettingsFailed));
        for role in [Role::Server, Role::Agent] {
            assert!(unhealthy_claim(&seen, role).is_some_and(|unhealthy| unhealthy.cause.contains("no DNS")));
        }
    }
}
