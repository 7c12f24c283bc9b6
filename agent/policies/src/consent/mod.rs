//! Completes the lifecycle hook of an autoscaling group. That "consent" tells the group that this machine has
//! joined, or may be terminated. `muster_core` decides when a consent is due, and this feature only sends it.

use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::group::Consent;
use muster_core::feature::{Declaration, Feature, Guard, Retry, Situation, Step, View, Work};
use muster_core::types::Rule;

/// Short enough for several attempts before AWS's shortest hook times out, after 30 seconds.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Consents {
    /// The consent that was already sent. It is remembered because the group keeps waiting afterwards while
    /// another tool's hook is open.
    pub given: Option<Consent>,
}

impl Feature for Consents {
    const NAME: &str = "consent";
    type Step = GiveConsent;
    type Claim = ();

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<GiveConsent> {
        let due = &seen.discovery.group.due_consent;
        if *due == seen.own.given {
            return Work::default();
        }
        Work::of(due.clone().map(GiveConsent))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GiveConsent(pub Consent);

impl Step for GiveConsent {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: None,
            // No precondition, because a load balancer runs no k3s, and a machine with a failed disk must be able
            // to go.
            guard: Guard::None,
            log: None,
            failure: Rule::GroupUnanswered,
            retry: Retry::After(RETRY_DELAY),
            writes: &[],
        }
    }
}
