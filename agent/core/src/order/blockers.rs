//! Finds blockers that several commands share. A blocker says why an operator's order makes no progress.

use super::{Blocker, Cause, OrderId};
use crate::gossip::Role;
use crate::status::{Status, StatusPeer};
use crate::types::{Hazard, Phase, Rule};

pub(super) const NO_NOTE: &str = "";

pub fn find_parked_blocker(status: &Status) -> Option<Blocker> {
    if status.phase != Phase::Parked {
        return None;
    }
    Some(Blocker::from_reason(Cause::Parked, status.why.first()?).needing_person())
}

/// A paused cluster or an unreachable server. Both stop every rolling change.
pub fn find_cluster_blocker(status: &Status) -> Option<Blocker> {
    if let Some(why) = status.paused().and_then(|pause| pause.reasons().next()) {
        return Some(Blocker::from_hazard(Hazard::Paused, &why));
    }
    let silent = status.machines().into_iter().find(|peer| peer.role == Role::Server && !peer.live)?;
    Some(describe_silence(&silent.name))
}

pub(super) fn describe_silence(name: &str) -> Blocker {
    Blocker::new(Cause::Silent, format!("{name} does not answer")).on_machine(name)
}

/// Why a machine that still has work to do does not begin it.
pub(super) fn describe_idle_machine(machine: &StatusPeer) -> Blocker {
    let name = &machine.name;
    if !machine.live {
        return describe_silence(name);
    }

    let blocker = if machine.why.is_empty() {
        Blocker::new(Cause::Turn, format!("{name} waits for its turn"))
    } else {
        // A peer gossips only the name of the rule that blocks it, so there is no detail.
        Blocker { rule: machine.why.clone(), ..Blocker::new(Cause::Machine, "") }
    };
    blocker
        .on_machine(name)
        .with_advice(format!("if this lasts, run muster why on {name} and on the servers"))
}

/// The blocker for the first `Why` of the reporting machine that has one of `rules`.
pub(super) fn find_own_blocker(status: &Status, cause: Cause, rules: &[Rule]) -> Option<Blocker> {
    let why = status.why.iter().chain(&status.host).find(|why| why.has_any_rule(rules))?;
    Some(Blocker::from_reason(cause, why).on_machine(&status.node.name))
}

/// The blocker that a live machine reports for an order that `is_wanted` selects. Prefers one that needs an operator.
pub(super) fn find_reported_blocker(
    status: &Status,
    is_wanted: impl Fn(&OrderId) -> bool,
) -> Option<Blocker> {
    let own = status.own_as_peer();
    let machines = [&own].into_iter().chain(status.peers.iter().filter(|peer| peer.live));

    let mut blockers = Vec::new();
    for machine in machines {
        for receipt in machine.receipts.iter().filter(|receipt| is_wanted(&receipt.id)) {
            if let Some(blocker) = receipt.state.blocker() {
                blockers.push(attribute_to_machine(blocker.clone(), &machine.name));
            }
        }
    }
    blockers.iter().find(|blocker| blocker.needs_person).or(blockers.first()).cloned()
}

/// Adds the name of the machine that reports a blocker, and advice, because gossip does not carry the advice.
pub(super) fn attribute_to_machine(blocker: Blocker, name: &str) -> Blocker {
    let next = if blocker.needs_person {
        format!("run muster why on {name}. The request stays in force")
    } else {
        format!("if this lasts, run muster why on {name}")
    };
    blocker.on_machine(name).with_advice(next)
}
