//! Limits on work that makes no progress, whatever the cause. Nothing repeats endlessly, and no wait that
//! should end "by itself" lasts forever.

use std::collections::BTreeMap;
use std::time::Duration;

use super::observed::Observed;
use super::plan::{Plan, STEADY_TICK, waits};
use crate::config::Settings;
use crate::types::{Instant, Limit, Phase, Rule, Why};

const FAILURES_BEFORE_BACKOFF: u32 = 3;
/// The first backoff. It doubles with each further failure.
const FIRST_BACKOFF: Duration = Duration::from_secs(15);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// The slowest automatic remedy is the removal of a stuck etcd learner. This is twice as long as that takes.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Backs off before the next attempt to join, after several failed. Each failure moves k3s's data aside (discards it).
pub(super) fn plan_join_backoff(seen: &Observed) -> Option<Plan> {
    let failed = seen.watch.failed_joins;
    if failed < FAILURES_BEFORE_BACKOFF {
        return None;
    }
    let doublings = failed - FAILURES_BEFORE_BACKOFF;
    let backoff = FIRST_BACKOFF.saturating_mul(2_u32.saturating_pow(doublings)).min(MAX_BACKOFF);
    if seen.age(seen.watch.discarded_at) >= backoff {
        return None;
    }
    let detail = format!("this machine has moved its data aside {failed} times without becoming Ready");
    let next = format!(
        "it pauses for {} s before the next attempt. For the cause: muster log -v",
        backoff.as_secs()
    );
    Some(waits(Phase::Joining, Why::new(Rule::NoProgress, detail, next), STEADY_TICK))
}

/// Escalates to the operator when a machine does not become Ready, however often its reason for waiting changes.
pub(super) fn report_stall(seen: &Observed, plan: &Plan) -> Option<Why> {
    let waited = seen.age(seen.watch.stalled_since);
    if waited < STALL_TIMEOUT || matches!(plan.phase, Phase::Serving | Phase::Parked) {
        return None;
    }
    // Only a reason that should pass by itself has a limit.
    let main_reason = plan.why.first().filter(|why| find_limit(why).is_some())?;
    Some(escalate_to_operator(main_reason, waited))
}

/// When each wait with a time limit began, by the rule of its reason and the machine that the reason is about.
#[derive(Debug, Default)]
pub struct Waits(BTreeMap<(Rule, Option<Box<str>>), Instant>);

impl Waits {
    /// Records the reasons of a tick. An operator's pause of the cluster holds up work, so it resets every timer.
    pub fn record<'a>(&mut self, seen: &Observed, reasons: impl IntoIterator<Item = &'a Why>) {
        let earlier = std::mem::take(&mut self.0);
        if seen.is_paused() {
            return;
        }

        for why in reasons {
            if let Some((rule, _)) = find_limit(why) {
                let key = (rule, why.machine.clone());
                let since = earlier.get(&key).copied().unwrap_or(seen.now);
                self.0.insert(key, since);
            }
        }
    }

    /// The escalation to the operator, if one of these reasons has outlasted the time limit of its rule.
    pub fn find_overdue<'a>(
        &self,
        seen: &Observed,
        settings: &Settings,
        reasons: impl IntoIterator<Item = &'a Why>,
    ) -> Option<Why> {
        reasons.into_iter().find_map(|why| {
            let (rule, limit) = find_limit(why)?;
            let since = self.0.get(&(rule, why.machine.clone()))?;
            let waited = seen.age(*since);
            (waited >= duration_of(limit, settings)).then(|| escalate_to_operator(why, waited))
        })
    }

    /// Adds the escalation of an overdue reason to the plan, unless the machine is parked or has escalated
    /// already.
    pub fn enforce_limits(&self, seen: &Observed, settings: &Settings, plan: &mut Plan) {
        if plan.phase == Phase::Parked || plan.why.iter().any(|why| why.rule == Rule::NoProgress) {
            return;
        }
        let Some(escalation) = self.find_overdue(seen, settings, &plan.why) else { return };

        // On a machine that serves, the first reason must remain the one that says so.
        let place = if plan.phase == Phase::Serving { plan.why.len() } else { 0 };
        plan.why.insert(place, escalation);
    }
}

fn find_limit(why: &Why) -> Option<(Rule, Limit)> {
    // A shortcut: the most common reason has no limit, and `Rule::named` searches all rules.
    if why.rule == Rule::Serving {
        return None;
    }
    let rule = Rule::named(&why.rule)?;
    Some((rule, rule.limit()?))
}

fn duration_of(limit: Limit, settings: &Settings) -> Duration {
    let healing = &settings.healing;
    match limit {
        Limit::Step => STALL_TIMEOUT,
        Limit::Healing => STALL_TIMEOUT + healing.grace + healing.drain + healing.promotion_timeout,
        Limit::Rollout => ROLLOUT_TIMEOUT,
        Limit::Unlimited => Duration::MAX,
    }
}

fn escalate_to_operator(why: &Why, waited: Duration) -> Why {
    let detail = format!("nothing has changed for {} min: {}", waited.as_secs() / 60, why.detail);
    let next = "Muster keeps trying, but this is unlikely to pass by itself. For the cause: muster log -v, and \
                journalctl -u k3s -u k3s-agent";
    Why::new(Rule::NoProgress, detail, next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{pause, settings};
    use crate::status::findings::find_operator_task;
    use crate::status::{Status, note_overdue_warnings, testing};
    use crate::types::{ResolvedBy, SECTIONS};

    const DAY: u64 = 86_400;

    /// Whether a serving machine calls for a person when it has given this reason for so long.
    fn calls_after(rule: Rule, seconds: u64, is_paused: bool) -> bool {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        seen.pause = pause().filter(|_| is_paused);
        let mut plan = waits(Phase::Serving, Why::new(rule, "", ""), STEADY_TICK);

        let mut waits = Waits::default();
        waits.record(&seen, &plan.why);
        seen.now += Duration::from_secs(seconds);
        waits.record(&seen, &plan.why);

        waits.enforce_limits(&seen, &ours, &mut plan);
        plan.why.iter().any(|why| why.rule == Rule::NoProgress)
    }

    #[test]
    fn every_rule_that_passes_by_itself_ends_in_a_call_for_a_person_unless_it_is_a_state() {
        let rules = SECTIONS.iter().flat_map(|section| section.rules);
        let by_itself = rules.filter(|rule| rule.resolved_by() == ResolvedBy::Muster);

        let mut endless: Vec<&str> =
            by_itself.filter(|rule| !calls_after(**rule, DAY, false)).map(|rule| rule.name()).collect();
        endless.sort_unstable();

        let states = "final-backup-stored ingress-unchecked k3s-version-overruled left-cluster machine-removed \
                      paused pods-by-other-interface servers-full serving warm-pool";
        assert_eq!(endless.join(" "), states);
    }

    #[test]
    fn a_limit_follows_the_rule_and_the_settings_and_rests_in_a_pause() {
        assert!(!calls_after(Rule::MembersDiffer, 599, false));
        assert!(calls_after(Rule::MembersDiffer, 600, false));

        assert!(!calls_after(Rule::ServerSilent, 1_199, false));
        assert!(calls_after(Rule::ServerSilent, 1_200, false));
        assert!(!calls_after(Rule::ServerSilent, DAY, true));
    }

    #[test]
    fn a_warning_that_should_pass_by_itself_needs_a_person_after_its_limit() {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        let mut waits = Waits::default();
        let mut find_call_after = |hours: u64| {
            seen.now += Duration::from_secs(hours * 3_600);
            let host = vec![
                Why::new(Rule::TokenChanging, "node4 lacks it", ""),
                Why::with_rule_name("host.fsync", "", ""),
            ];
            let mut status = Status { host, ..testing::cluster() };
            note_overdue_warnings(&mut status, &mut waits, &seen, &ours);
            find_operator_task(&status)
        };

        assert_eq!(find_call_after(0), None);
        assert_eq!(find_call_after(5), None);
        assert!(find_call_after(1).unwrap().detail.ends_with("node4 lacks it"));
    }
}
