//! Limits on work that makes no progress, whatever the cause. Nothing repeats endlessly, and no wait that
//! should end "by itself" lasts forever.

use std::time::Duration;

use super::observed::Observed;
use super::plan::{Plan, STEADY_TICK, waits};
use crate::types::{Phase, ResolvedBy, Rule, Why};

/// The number of failed join attempts that may follow each other without a pause.
const FREE_ATTEMPTS: u32 = 3;
/// The pause after those attempts. It doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_secs(15);
const LONGEST_PAUSE: Duration = Duration::from_secs(600);
/// Twice the time after which etcd removes a learner that is stuck, which is the slowest remedy.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Pauses before the next attempt to join, if the last ones all ended with the data moved aside.
pub(super) fn backs_off(seen: &Observed) -> Option<Plan> {
    let failed = seen.watch.failed_joins;
    let doublings = failed.checked_sub(FREE_ATTEMPTS)?;
    let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(doublings)).min(LONGEST_PAUSE);
    if seen.age(seen.watch.discarded_at) >= pause {
        return None;
    }
    let detail = format!("this machine has moved its data aside {failed} times without becoming Ready");
    let next =
        format!("it pauses for {} s before the next attempt. For the cause: muster log -v", pause.as_secs());
    Some(waits(Phase::Joining, Why::new(Rule::NoProgress, detail, next), STEADY_TICK))
}

/// Calls for an operator when a wait that should end by itself has not. The plan's steps are unchanged.
pub(super) fn stalled(seen: &Observed, plan: &Plan) -> Option<Why> {
    let waited = seen.age(seen.watch.stalled_since);
    if waited < STALL_TIMEOUT || matches!(plan.phase, Phase::Serving | Phase::Parked) {
        return None;
    }
    let first = plan.why.first().filter(|why| ResolvedBy::of(&why.rule) == ResolvedBy::Muster)?;
    let detail = format!("nothing has changed for {} min: {}", waited.as_secs() / 60, first.detail);
    let next = "Muster keeps trying, but this is unlikely to pass by itself. For the cause: muster log -v, and \
                journalctl -u k3s -u k3s-agent";
    Some(Why::new(Rule::NoProgress, detail, next))
}
