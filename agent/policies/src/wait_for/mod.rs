//! Holds planned steps back until `healing.wait-for` is met, so that storage and databases have their replicas again
//! before the next machine goes down. Each server checks the objects, and agents follow the servers' claims.

use std::time::Duration;

use muster_core::feature::{Feature, NoStep, View, Work};
use muster_core::gossip::{Claim, Role, WaitForClaim};
use muster_core::types::{Hazard, Instant, Known, Rule, Why, brief, format_duration};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WaitFor {
    /// `healing.wait-limit-s`, if this machine has the setting `healing.wait-for`.
    limit: Option<Duration>,
    verdict: Verdict,
    unmet_since: Option<Instant>,
}

/// The result of a server's latest check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Verdict {
    /// There is no recent one.
    #[default]
    Unchecked,
    Met,
    /// With the first entry that fails or cannot be checked, and the cause.
    Unmet(String),
}

impl WaitFor {
    /// The facts of a machine that has the setting.
    pub fn new(verdict: Verdict, limit: Duration) -> Self {
        Self { limit: Some(limit), verdict, unmet_since: None }
    }

    fn explain_own_verdict(&self) -> Option<String> {
        match &self.verdict {
            Verdict::Unchecked => self.limit.map(|_| "it has not been checked yet".to_owned()),
            Verdict::Met => None,
            Verdict::Unmet(cause) => Some(brief(cause)),
        }
    }
}

impl Feature for WaitFor {
    const NAME: &str = "wait_for";
    type Step = NoStep;
    type Claim = WaitForClaim;

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        if seen.core.serves() && self.explain_own_verdict().is_some() {
            self.unmet_since = earlier.unmet_since.or(Some(seen.now));
        }
    }

    /// The alarm comes even if nothing waits yet, so that a wrong entry is found before an urgent change needs it.
    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<NoStep> {
        let limit = seen.own.limit.filter(|limit| seen.age(seen.own.unmet_since) >= *limit);
        let alarm = limit.zip(seen.own.explain_own_verdict()).map(|(limit, cause)| {
            let detail = format!("healing.wait-for has been unmet for over {}: {cause}", format_duration(limit.as_secs()));
            let next = "planned restarts, reboots and removals wait. Repair that object. If the entry is wrong, or you \
                        accept the risk, change the setting: docs/maintenance.md#wait-for-storage";
            Why::new(Rule::WaitForOverdue, detail, next)
        });
        Work::default().with_reasons(alarm)
    }

    fn claim(seen: View<'_, Self>, role: Role) -> Option<WaitForClaim> {
        let is_checking = role == Role::Server && seen.own.limit.is_some();
        is_checking.then(|| WaitForClaim { unmet: seen.own.explain_own_verdict() })
    }

    fn find_hazard(seen: View<'_, Self>, hazard: Hazard) -> Known<Why> {
        if hazard != Hazard::Unmet {
            return Known::Absent;
        }
        find_cause(seen).map_or(Known::Absent, |cause| {
            let next = format!("waits for healing.wait-for: {cause}");
            Known::Yes(Why::new(Rule::MachineUnwell, "healing.wait-for is not met", next))
        })
    }
}

/// Why this machine waits. A server whose API is down has nothing to say, and must not stop the others for ever.
fn find_cause(seen: View<'_, WaitFor>) -> Option<String> {
    let serving = || seen.other_servers().filter(|claim| claim.serves());
    let reported = serving().find_map(|claim| claim.restart.wait_for.as_ref()?.unmet.as_deref()).map(brief);

    // A machine that is being removed gets no new settings, so it would not learn that an entry was corrected.
    let own_stamp = seen.condition.revision.claim.as_ref().and_then(|revision| revision.stamp.as_ref());
    let is_ahead = |claim: &Claim| {
        claim.restart.revision.as_ref().and_then(|revision| revision.stamp.as_ref()) > own_stamp
    };
    if seen.requests.leave.is_some() && serving().any(is_ahead) {
        return reported;
    }

    if seen.record.is_member_server() {
        return seen.own.explain_own_verdict();
    }
    let is_unchecked = seen.own.limit.is_some() && serving().all(|claim| claim.restart.wait_for.is_none());
    if is_unchecked { Some("no server checks it".to_owned()) } else { reported }
}

#[cfg(test)]
mod tests;
