//! Respects manual action: k3s that was stopped by hand stays stopped, and every machine reports it.

use super::observed::Observed;
use super::plan::{WAITING_TICK, waits};
use super::rules::{Case, RuleResult};
use crate::gossip::Role;
use crate::types::{Phase, Rule, Why};

/// Plans no step while k3s is stopped by hand. The operator may be moving its files, so missing data is no fault.
pub(super) fn stays_stopped(case: &Case<'_>) -> Option<RuleResult> {
    if !case.seen.k3s.stopped_by_hand {
        return None;
    }
    let next = format!("it stays stopped until you start it, or reboot: {}", start_command(case.role));
    let phase = if case.seen.record.served { Phase::Degraded } else { Phase::Joining };
    let why = Why::new(Rule::K3sStopped, "k3s was stopped by hand on this machine", next);
    RuleResult::plan(waits(phase, why, WAITING_TICK))
}

/// The other machines on which k3s was stopped by hand.
pub(super) fn stopped_elsewhere(seen: &Observed) -> impl Iterator<Item = Why> {
    seen.live().filter(|claim| claim.why == Rule::K3sStopped).map(|claim| {
        let next = format!("when you are done, run there: {}", start_command(claim.role));
        Why::new(Rule::K3sStopped, format!("k3s was stopped by hand on {}", claim.name), next)
    })
}

/// Warns that the next start of k3s would lose what it has written since its files were replaced.
pub(super) fn data_replaced(seen: &Observed) -> Option<Why> {
    let detail =
        "k3s's data directory was replaced or deleted while k3s ran, and k3s writes to the old files";
    let next = "do not restart k3s and do not reboot: the newest data would be lost. Run muster backup now, then see \
                docs/maintenance.md#stop-k3s-for-maintenance";
    seen.k3s.data_replaced.then(|| Why::new(Rule::DataReplaced, detail, next))
}

pub(super) fn start_command(role: Role) -> &'static str {
    if role == Role::Server { "systemctl start k3s" } else { "systemctl start k3s-agent" }
}
