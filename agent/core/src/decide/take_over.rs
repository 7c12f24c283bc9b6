//! Decides when Muster takes over a k3s that another tool installed. Muster first only watches it. On an
//! operator's order, the machines then switch to Muster's service one at a time, servers first.

use std::borrow::Cow;

use crate::decide::admission::{self, Operation};
use crate::decide::facts::Readiness;
use crate::decide::observed::Observed;
use crate::gossip::Role;
use crate::types::AdoptionStep::{Switching, Watching};
use crate::types::{Rule, Switch, Why};

/// Whether this machine asks for its turn to restart k3s under Muster, or is using that turn.
pub(in crate::decide) fn is_due(seen: &Observed) -> bool {
    let Some((adoption, role)) = seen.record.adoption.as_ref().zip(seen.record.role()) else { return false };
    let is_ordered = adoption.step == Watching && adoption.order > 0 && adoption.failed.is_none();
    let is_unblocked = || seen.adoption.readiness == Readiness::Ready && explain_wait(seen, role).is_none();
    adoption.step == Switching(Switch::Service) || (is_ordered && is_unblocked())
}

/// Why a machine that has the order does not ask for its turn yet. A failure on one server stops all machines.
pub(in crate::decide) fn explain_wait(seen: &Observed, role: Role) -> Option<Cow<'static, str>> {
    if let Some(next) = admission::find_wait_before_turn_request(seen, Operation::TakeOver) {
        return Some(next);
    }
    if let Readiness::Unknown(unread) = &seen.adoption.readiness {
        return Some(format!("waits, because it {unread}").into());
    }
    if role == Role::Agent && seen.other_servers().next().is_none() {
        return Some("waits until a server answers".into());
    }
    seen.other_servers().find_map(|claim| {
        let (name, their_adoption) = (&claim.name, claim.adoption.as_ref()?);
        if their_adoption.obstacle.is_some() {
            return Some(format!("waits, because {name} cannot be taken over: run muster why there").into());
        }
        // Every machine waits for a server that is switching. An agent also waits for a server that has not begun.
        let is_ahead = their_adoption.switching || (role == Role::Agent && their_adoption.watched);
        is_ahead.then(|| format!("waits until {name} is taken over").into())
    })
}

/// Why no member is added or removed: a live server is not taken over yet.
pub(in crate::decide) fn explain_membership_freeze(seen: &Observed) -> Option<Why> {
    let detail = admission::hazard(seen, admission::Hazard::ServerWatched).yes()?.detail.clone();
    let next = "run muster why on that server";
    Some(Why::new(Rule::AdoptionWatching, format!("{detail}, so no machine is added or replaced"), next))
}
