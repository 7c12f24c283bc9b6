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
/// The wait after a restart that did not bring the Node back, and the time that a first start may take.
const LONG_RESTART_DELAY: Duration = Duration::from_secs(600);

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
    let can_restart_safely = role == Role::Agent || seen.others_keep_quorum(certificate, seen.own_members());
    let is_first_start = !seen.record.served;
    let delay = if is_first_start {
        LONG_RESTART_DELAY
    } else if can_restart_safely {
        RESTART_DELAY
    } else {
        NODELESS_OUTAGE_DELAY
    };
    let missing_for = seen.age(since);
    // A k3s that is still starting has no Node either, and a first start may take minutes.
    let report_after = if is_first_start { delay } else { Duration::from_secs(15) };
    if missing_for < report_after {
        return;
    }
    let may_retry = seen.heal.restart.restarted_at.is_none_or(|at| seen.age(at) >= LONG_RESTART_DELAY);
    let detail = format!(
        "this machine has had no Node for {} s, and k3s registers one only at its start",
        missing_for.as_secs()
    );
    if missing_for < delay || !may_retry {
        let next = if may_retry {
            "k3s is restarted when this lasts"
        } else {
            "k3s was restarted for it; tried again after ten minutes"
        };
        plan.why.insert(0, Why::new(Rule::NodeDeleted, detail, next));
        return;
    }
    plan.why.insert(0, Why::new(Rule::NodeDeleted, detail, "k3s is restarted; pods keep running"));
    let switches_release = false;
    plan.acts.push(Act::Restart { role, next: switches_release });
}
