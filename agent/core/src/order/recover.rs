//! The receipts of `muster recover`, `muster fold` (move to the other side of a split cluster) and
//! `muster founding annul`. A blocker says why an order makes no progress.

use super::blockers::{NO_NOTE, describe_idle_machine, find_own_blocker, find_reported_blocker};
use super::{Blocker, Cause, OrderId, OrderKind, Receipt, State, Step};
use super::{find_cluster_blocker, find_parked_blocker};
use crate::gossip::Role;
use crate::ledger::{Data, Record, RecoveryStep};
use crate::status::{Status, StatusPeer};
use crate::types::recovery::recovery_number;
use crate::types::{Phase, Rule, listed};

/// This machine's refusal under one of these rules, or the reason why it is parked.
fn find_refusal(status: &Status, rules: &[Rule]) -> Option<Blocker> {
    let refusal = find_own_blocker(status, Cause::Failed, rules).map(Blocker::needing_person);
    refusal.or_else(|| find_parked_blocker(status))
}

fn describe_undelivered() -> Blocker {
    Blocker::new(Cause::Undelivered, "Muster has not taken the request yet")
}

fn describe_work(status: &Status) -> &str {
    match status.why.first() {
        Some(why) if status.phase != Phase::Serving => &why.detail,
        _ => NO_NOTE,
    }
}

/// Why this machine does not serve yet.
fn explain_not_serving(status: &Status) -> Blocker {
    let blocker = match status.why.iter().find(|why| why.rule != Rule::Recovering) {
        Some(why) => Blocker::from_reason(Cause::Machine, why),
        None => Blocker::new(Cause::Machine, "k3s is not ready yet")
            .with_advice("if this lasts, see journalctl -u k3s"),
    };
    blocker.on_machine(&status.node.name)
}

/// The steps of a recovery, and their indexes.
const STEPS: [&str; 3] =
    ["Inform the other machines", "Start the cluster on this server", "Let the others join"];
const INFORM: usize = 0;
const START: usize = 1;
const JOIN: usize = 2;

/// The receipt of `muster recover`. Recoveries are numbered, and `after` is the last number before this order.
/// `record` is the surviving server's ledger, if it can be read.
/// `is_requested` says whether the request still exists; it expires after some minutes.
pub fn read_recovery(status: &Status, record: Option<&Record>, after: u64, is_requested: bool) -> Receipt {
    let id = OrderId::new(OrderKind::Recover, after.saturating_add(1));
    let refusal = find_refusal(status, &[Rule::RecoveryRefused, Rule::RecoveryResetFailed]);

    let record = match record {
        Some(record) if recovery_number(record.recovery.as_ref()) > after => record,
        Some(_) if !is_requested => {
            let blocker =
                Blocker::new(Cause::Cancelled, "the request has expired, and no recovery has begun");
            return Receipt::new(id, State::Refused(blocker.with_advice("see muster why")));
        }
        // The recovery has not begun yet, or the ledger is unreadable.
        _ => {
            // A machine reads no request while it moves its data aside, which can take long.
            let is_discarding = record.is_some_and(|record| matches!(record.data, Data::Discarding { .. }));
            let wait = if is_discarding { explain_not_serving(status) } else { describe_undelivered() };
            let blocker = refusal.unwrap_or(wait);
            return Receipt::from_steps(id, Step::sequence(&STEPS, INFORM, NO_NOTE), Some(blocker));
        }
    };

    if matches!(record.data, Data::Member { role: Role::Agent, .. }) {
        let blocker = Blocker::new(Cause::Cancelled, "this machine has become an agent");
        return Receipt::new(id, State::Refused(blocker.with_advice("see muster status")));
    }
    if !record.is_member_server() || status.phase != Phase::Serving {
        return read_survivor_start(id, status, record, refusal);
    }
    read_rejoining(id, status, refusal)
}

/// The receipt of a recovery that has begun, while the surviving server does not serve yet.
fn read_survivor_start(id: OrderId, status: &Status, record: &Record, refusal: Option<Blocker>) -> Receipt {
    // The first step lasts until the other servers have stopped k3s (are "fenced").
    let fence_wait = find_own_blocker(status, Cause::Machine, &[Rule::RecoveryWaitsForFence]);
    let current_step = if fence_wait.is_some() { INFORM } else { START };
    let steps = Step::sequence(&STEPS, current_step, describe_work(status));
    // Until the step `Starting`, k3s is not meant to be ready, so that is no blocker.
    let is_resetting =
        matches!(record.data, Data::Recovering { ref step, .. } if *step != RecoveryStep::Starting);
    let start_wait = if is_resetting { None } else { Some(explain_not_serving(status)) };
    Receipt::from_steps(id, steps, refusal.or(fence_wait).or(start_wait))
}

/// The receipt once the surviving server serves. The recovery is done when no machine is still rejoining.
fn read_rejoining(id: OrderId, status: &Status, refusal: Option<Blocker>) -> Receipt {
    let is_rejoining =
        |machine: &StatusPeer| machine.live && !machine.serves() && machine.phase != Phase::Parked;
    let rejoining = Vec::from_iter(status.machines().into_iter().filter(is_rejoining));
    let note =
        format!("waiting for {}", listed(&Vec::from_iter(rejoining.iter().map(|machine| &*machine.name))));
    let current_step = if rejoining.is_empty() { STEPS.len() } else { JOIN };
    let steps = Step::sequence(&STEPS, current_step, &note);
    Receipt::from_steps(id, steps, refusal.or(rejoining.first().map(describe_idle_machine)))
}

/// The receipt of `muster recover --destroyed` in a cluster that still has a quorum, and so only needs to free the
/// pods and volumes of the destroyed machines. `is_free` tells whether that is done for a Node.
pub fn read_destroyed(status: &Status, names: &[String], is_free: impl Fn(&str) -> bool) -> Receipt {
    let step =
        |name: &String| Step::new(is_free(name), &format!("Free the pods and volumes of {name}"), NO_NOTE);
    let refusal = find_reported_blocker(status, |id| id.kind == OrderKind::Heal && names.contains(&id.key));
    // In a paused cluster, the cluster's blocker is the pause.
    let pause = if status.paused().is_some() { find_cluster_blocker(status) } else { None };
    let id = OrderId::new(OrderKind::Heal, names.join(","));
    let receipt = Receipt::from_steps(id, names.iter().map(step).collect(), refusal.or(pause));

    match status.peers.iter().find(|peer| peer.live && names.contains(&peer.name)) {
        Some(returned) if receipt.state != State::Done => {
            let detail = format!("{} answers again, so nothing is taken from it", returned.name);
            let blocker = Blocker::new(Cause::Cancelled, detail).on_machine(&returned.name);
            Receipt { state: State::Refused(blocker), ..receipt }
        }
        _ => receipt,
    }
}

/// The receipt of `muster fold`. `has_moved` is whether this machine has given up its side since the order.
pub fn read_fold(status: &Status, into: &str, has_moved: bool) -> Receipt {
    let join = format!("Join through {into}");
    let names = ["Move this machine's data aside", join.as_str()];
    let current_step = match status.phase {
        _ if !has_moved => 0,
        Phase::Serving => names.len(),
        _ => 1,
    };
    let steps = Step::sequence(&names, current_step, describe_work(status));
    let wait = if has_moved {
        explain_not_serving(status)
    } else {
        find_own_blocker(status, Cause::Machine, &[Rule::FoldAsks]).unwrap_or_else(describe_undelivered)
    };
    let blocker = find_refusal(status, &[Rule::FoldRefused]).or(Some(wait));
    Receipt::from_steps(OrderId::new(OrderKind::Fold, into), steps, blocker)
}

pub fn read_annulment(status: &Status, era: u64) -> Receipt {
    let step = Step::new(status.node.era > era, &format!("End era {era}"), NO_NOTE);
    let blocker = find_refusal(status, &[Rule::AnnulmentRefused]).unwrap_or_else(describe_undelivered);
    Receipt::from_steps(OrderId::new(OrderKind::Annul, era), vec![step], Some(blocker))
}
