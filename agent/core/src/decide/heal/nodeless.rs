//! Handles a machine whose Node was deleted while its kubelet runs.

use std::time::Duration;

use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan};
use crate::founding::Certificate;
use crate::gossip::Role;
use crate::types::{Rule, Why};

/// Replaces `RESTART_DELAY` on a server whose restart would interrupt the quorum. After this long, a few seconds of
/// outage are a lesser harm than the missing Node.
pub(in crate::decide) const NODELESS_OUTAGE_DELAY: Duration = Duration::from_secs(300);
/// How long a machine's own Node must be gone before its k3s is restarted: longer than a start takes.
const RESTART_DELAY: Duration = Duration::from_secs(60);
/// Replaces `RESTART_DELAY` on a machine that has never served, because a first start may take minutes.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(600);
/// The wait after a restart that did not bring the Node back.
const RETRY_DELAY: Duration = Duration::from_secs(600);
/// A missing Node is not reported for this long, because a k3s that is still starting has no Node either.
const REPORT_DELAY: Duration = Duration::from_secs(15);

/// Restarts k3s after its Node was deleted, because a kubelet registers only at its start.
pub(in crate::decide) fn restart_if_node_deleted(
    seen: &Observed,
    role: Role,
    certificate: &Certificate,
    plan: &mut Plan,
) {
    let Some(since) = seen.heal.since.nodeless else { return };
    if role == Role::Server && !seen.k3s.serves() {
        return;
    }

    let is_first_start = !seen.record.served;
    let missing_for = seen.age(since);
    let report_delay = if is_first_start { FIRST_START_TIMEOUT } else { REPORT_DELAY };
    if missing_for < report_delay {
        return;
    }

    let restart_delay = if is_first_start {
        FIRST_START_TIMEOUT
    } else if role == Role::Agent || seen.others_keep_quorum(certificate, seen.own_members()) {
        RESTART_DELAY
    } else {
        NODELESS_OUTAGE_DELAY
    };
    let has_restarted_recently = seen.restart.restarted_at.is_some_and(|at| seen.age(at) < RETRY_DELAY);
    let next = if has_restarted_recently {
        "k3s was restarted for it; tried again after ten minutes"
    } else if missing_for < restart_delay {
        "k3s is restarted when this lasts"
    } else {
        let switches_release = false;
        plan.acts.push(Act::Restart { role, next: switches_release });
        "k3s is restarted; pods keep running"
    };
    let detail = format!(
        "this machine has had no Node for {} s, and k3s registers one only at its start",
        missing_for.as_secs()
    );
    plan.why.insert(0, Why::new(Rule::NodeDeleted, detail, next));
}
