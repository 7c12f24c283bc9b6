//! Orders in a group with versions before 0.4.0. Those give no receipts. They publish one refusal, which does
//! not say which order it answers.

mod claims;

use std::time::Duration;

use super::{Blocker, Cause, OrderId, OrderKind, Receipt, State};
use crate::decide::UPGRADE_FAILURES;
use crate::decide::admission::{Moment, Operation, admit, found, watched_elsewhere};
use crate::gossip::Role;
use crate::status::{Status, StatusPeer};
use crate::types::version::gives_receipts;
use crate::types::{Hazard, Known, Phase, Rule, Why, brief};

/// How long a machine may take to find an order on its Node. Until then its refusal may be of an earlier order.
const ORDER_DELAY: Duration = Duration::from_secs(15);

/// How long a service that reports no objections in advance may take to refuse a request.
pub const REFUSAL_DELAY: Duration = Duration::from_secs(10);

/// The answer of such a service to `muster recover` or `muster founding annul`.
pub fn infer_refusal(status: &Status, rule: Rule) -> State {
    let why = status.why.iter().find(|why| why.rule == rule);
    why.map_or(State::Running, |why| State::Refused(Blocker::from_reason(Cause::Unknown, why)))
}

/// An older server also drops the receipts of its peers.
pub(super) fn lacks_receipts(status: &Status, machine: &StatusPeer) -> bool {
    let is_newer = gives_receipts(Some(&status.version)) && gives_receipts(machine.version.as_deref());
    machine.receipts.is_empty() && !is_newer
}

pub(super) fn read_refusal(machine: &StatusPeer) -> Option<Receipt> {
    let refusal = machine.refusal.as_ref()?;
    let kind = match Rule::named(&refusal.rule)? {
        Rule::LeaveRefused => OrderKind::Leave,
        Rule::RebootHeld => OrderKind::Reboot,
        Rule::RemedyFailed => OrderKind::Heal,
        rule if UPGRADE_FAILURES.contains(&rule) => OrderKind::UpgradeK3s,
        _ => return None,
    };

    let blocker =
        Blocker { rule: refusal.rule.clone(), ..Blocker::new(Cause::Unknown, brief(&refusal.detail)) };
    Some(Receipt::new(OrderId::new(kind, &refusal.about), State::Waiting(blocker.needing_person())))
}

/// The state of `muster leave` under an older service. `None` until it reacts.
pub(super) fn infer_own_leave(status: &Status, is_unattended: bool) -> Option<State> {
    status.why.iter().find_map(|why| match Rule::named(&why.rule)? {
        Rule::LeftCluster => Some(State::Done),
        Rule::Leaving if is_unattended && status.phase == Phase::Joining => Some(State::Done),
        Rule::Leaving | Rule::Discarding | Rule::ProvisionalDiscarded => Some(State::Running),
        Rule::LeavingWaits => Some(State::Waiting(Blocker::from_reason(Cause::Unknown, why))),
        Rule::LeaveRefused => {
            Some(State::Waiting(Blocker::from_reason(Cause::Unknown, why).needing_person()))
        }
        _ => None,
    })
}

/// The state of `muster remove` for an older machine. `None` until it reacts.
pub(super) fn infer_removal(machine: &StatusPeer, waited: Duration) -> Option<State> {
    if machine.why == Rule::Leaving || machine.role == Role::Undecided {
        return Some(State::Running);
    }
    if waited < ORDER_DELAY {
        return None;
    }

    let refusal = read_refusal(machine).filter(|receipt| receipt.id.kind == OrderKind::Leave);
    let unexplained =
        || State::Waiting(Blocker::new(Cause::Unknown, format!("{} has not begun", machine.name)));
    Some(refusal.map_or_else(unexplained, |receipt| receipt.state))
}

/// An older service lists no refusals, but its status has the other machines that are watched.
pub(super) fn admit_request(operation: Operation, status: &Status) -> Result<(), Why> {
    // It guards a drill when it stops k3s.
    if operation == Operation::Drill {
        return Ok(());
    }

    let find_watched = |role| {
        let is_watched = |one: &&StatusPeer| {
            one.live && one.role == role && one.adoption.as_ref().is_some_and(|its| its.watched)
        };
        found(status.peers.iter().find(is_watched).map(|one| watched_elsewhere(&one.name)))
    };

    admit(operation, Moment::Request, |hazard| match hazard {
        // Every changing command has checked it.
        Hazard::Watched => Known::Absent,
        Hazard::ServerWatched => find_watched(Role::Server),
        Hazard::AgentWatched => find_watched(Role::Agent),
        _ => Known::Yes(Why::new(
            Rule::RemedyFailed,
            format!("the running Muster does not report whether {}", hazard.describe()),
            "if it is older than this program: muster up. Otherwise see muster why",
        )),
    })
    .map_err(|refusal| refusal.why)
}
