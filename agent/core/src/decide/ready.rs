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
                "if muster upgrade asked for the wrong release: muster upgrade --cancel. Otherwise correct \
                 k3s.version or k3s.sources"
            } else {
                "set k3s.version in muster.toml to the release that is there, or that the servers run; or \
                 correct k3s.sources"
            };
            let next_step = format!("{advice}. Every source is tried again by itself");
            Why::new(Rule::K3sUnavailable, cause.clone(), next_step)
        }
    })
}

/// The plan that waits until the host is prepared and the k3s binary is installed. `None` once both are.
pub(super) fn plan_wait_for_prerequisites(seen: &Observed) -> Option<Plan> {
    if let Some(why) = explain_unprepared_host(seen) {
        return Some(waits(Phase::Preparing, why, FAST_TICK));
    }
    explain_missing_binary(seen).map(|why| waits(Phase::Preparing, why, WAITING_TICK))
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

    let missing = describe_missing_sign(seen, role);
    let detail = match k3s.not_ready.as_deref().filter(|reason| !reason.is_empty()) {
        Some(reason) => Cow::Owned(format!("{missing} (the kubelet reports: {reason})")),
        None => Cow::Borrowed(missing),
    };

    // This server has served before, but has not voted for longer than a start takes. If no other does, quorum is lost.
    let has_stopped_voting = seen.record.served && seen.is_voteless();
    if has_stopped_voting && !seen.other_servers().any(Claim::votes) {
        let advice = "no server is known to be a healthy etcd member. If it lasts: docs/recovery.md#enough-servers-and-no-quorum";
        return Why::new(Rule::K3sStarting, detail, advice);
    }
    Why::new(Rule::K3sStarting, detail, next_step)
}

fn describe_missing_sign(seen: &Observed, role: Role) -> &'static str {
    let k3s = &seen.k3s;
    let has_etcd = role == Role::Server && seen.datastore() == Datastore::Etcd;
    if has_etcd && k3s.voter.is_unknown() {
        "its etcd does not answer yet"
    } else if has_etcd && !k3s.votes() && seen.record.served {
        "its etcd member is not healthy at the moment"
    } else if has_etcd && !k3s.votes() {
        "it is not a voting etcd member yet"
    } else if role == Role::Server && k3s.api != Known::Yes(true) {
        "its API is not ready yet"
    } else {
        "its Kubernetes node is not Ready yet"
    }
}
