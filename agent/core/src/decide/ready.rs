//! The prerequisites that k3s still lacks on this machine, and the signs of readiness that it has not shown
//! yet.

use std::borrow::Cow;

use super::facts::Binary;
use super::observed::Observed;
use super::plan::{FAST_TICK, Plan, WAITING_TICK, waits};
use crate::gossip::{Claim, Role};
use crate::types::{Datastore, Known, Phase, ResolvedBy, Rule, Why};

pub(super) fn explain_unprepared_host(seen: &Observed) -> Option<Why> {
    let detail = "setting up swap, kernel modules and sysctls";
    (!seen.host.prepared).then(|| Why::new(Rule::PreparingHost, detail, "continues by itself"))
}

pub(super) fn explain_missing_binary(seen: &Observed) -> Option<Why> {
    Some(match &seen.k3s.binary {
        Binary::Ready => return None,
        Binary::Wanted => Why::new(Rule::K3sWanted, "k3s is not installed yet", "it is being downloaded"),
        Binary::Fetching { progress } => Why::new(Rule::FetchingK3s, progress.clone(), "continues by itself"),
        Binary::Failed { cause, .. } => {
            let advice = if seen.record.role().is_some() {
                "if muster upgrade asked for the wrong release: muster upgrade --cancel. Otherwise correct k3s.version or"
            } else {
                "set k3s.version in muster.toml to the release that is there, or that the servers run; or correct"
            };
            let next_step = format!("{advice} k3s.sources. Every source is tried again by itself");
            Why::new(Rule::K3sUnavailable, cause.clone(), next_step)
        }
    })
}

/// The plan that waits until the host is prepared and the k3s binary is installed. `None` once both are.
pub(super) fn plan_wait_for_prerequisites(seen: &Observed) -> Option<Plan> {
    match explain_unprepared_host(seen) {
        Some(why) => Some(waits(Phase::Preparing, why, FAST_TICK)),
        None => Some(waits(Phase::Preparing, explain_missing_binary(seen)?, WAITING_TICK)),
    }
}

/// The status of a starting k3s, with the first sign of readiness that is still missing.
pub(super) fn explain_k3s_start(seen: &Observed, role: Role) -> Why {
    let k3s = &seen.k3s;
    let needs_operator = k3s.faults.iter().any(|fault| fault.rule().resolved_by() == ResolvedBy::Person);
    let next_step = if needs_operator {
        "k3s tries again every few seconds"
    } else {
        "continues by itself; k3s tries again every few seconds"
    };
    if !seen.runs(role) {
        return Why::new(Rule::K3sStarting, "k3s is not running yet", next_step);
    }
    let missing = match (role, seen.datastore()) {
        (Role::Server, Datastore::Etcd) if k3s.voter.is_unknown() => "its etcd does not answer yet",
        (Role::Server, Datastore::Etcd) if !k3s.votes() => {
            if seen.record.served {
                "its etcd member does not vote at the moment"
            } else {
                "its etcd member does not vote yet"
            }
        }
        (Role::Server, _) if k3s.api != Known::Yes(true) => "its API is not ready yet",
        _ => "its Kubernetes node is not Ready yet",
    };
    // This server has served before, but has not voted for longer than a start takes. If no other does, quorum is lost.
    let has_stopped_voting = seen.record.served && seen.is_voteless();
    let nobody_votes = has_stopped_voting && !seen.other_servers().any(Claim::votes);
    let quorum_advice =
        "no server is known to vote. If it lasts: docs/recovery.md#enough-servers-and-no-quorum";
    let detail = match k3s.not_ready.as_deref().filter(|reason| !reason.is_empty()) {
        Some(reason) => Cow::Owned(format!("{missing} (the kubelet reports: {reason})")),
        None => Cow::Borrowed(missing),
    };
    Why::new(Rule::K3sStarting, detail, if nobody_votes { quorum_advice } else { next_step })
}
