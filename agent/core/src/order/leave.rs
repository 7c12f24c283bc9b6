//! Builds the receipts of `muster leave` and `muster remove` from a machine's status. A `Blocker` says why an order
//! makes no progress.

use super::blockers::{NO_NOTE, attribute_to_machine, describe_silence, find_parked_blocker};
use super::{Blocker, Cause, OrderId, OrderKind, Receipt, State, Step};
use crate::decide::heal::LeaveRequest;
use crate::status::{Status, StatusPeer};
use crate::types::Hazard;

/// Follows one order to leave.
#[derive(Debug)]
pub struct LeaveOrder {
    id: OrderId,
    /// Whether any status so far has shown that the machine has the order.
    was_received: bool,
}

impl LeaveOrder {
    pub fn new(request: &LeaveRequest) -> Self {
        Self { id: request.id(), was_received: false }
    }

    /// The receipt on the machine that leaves. Remembers whether the order has arrived.
    pub fn read_here(&mut self, status: &Status) -> Receipt {
        let this_machine = status.own_as_peer();
        self.note_delivery(&this_machine);
        let state = match (self.find_state(&this_machine), find_parked_blocker(status)) {
            (Some(state), _) if state.is_final() => state,
            (_, Some(parked)) => State::Waiting(parked),
            (Some(state), None) => state,
            (None, None) => State::Waiting(self.describe_missing_answer(&this_machine.name)),
        };
        let note = match status.why.first() {
            Some(why) if state == State::Running => &*why.next,
            _ => NO_NOTE,
        };

        let steps = vec![Step::new(state == State::Done, "Leave the cluster", note)];
        Receipt { id: self.id.clone(), state, steps }
    }

    /// The receipt in any server's status. `target` is the machine as it was when the order was given. Remembers
    /// whether the order has arrived.
    pub fn read_remotely(&mut self, status: &Status, target: &StatusPeer) -> Receipt {
        let this_machine = status.own_as_peer();
        let name = &target.name;
        let machine = status.peers.iter().chain([&this_machine]).find(|machine| machine.id == target.id);
        if let Some(machine) = machine.filter(|machine| !machine.has_left()) {
            self.note_delivery(machine);
        }
        let state = match machine {
            Some(machine) if machine.has_left() => State::Done,
            Some(machine) if machine.live => self.read_live_machine(machine),
            Some(machine) if self.find_state(machine) == Some(State::Done) => State::Done,
            _ => {
                let next = "it leaves when it is back. To finish, run this command again";
                State::Waiting(describe_silence(name).with_advice(next).needing_person())
            }
        };

        let first_step = format!("Tell {name} to leave");
        let names = [first_step.as_str(), "Move its pods away and stop k3s"];
        let current_step = match state {
            State::Done => names.len(),
            State::Waiting(_) | State::Refused(_) if !self.was_received => 0,
            _ => 1,
        };
        let steps = Step::sequence(&names, current_step, NO_NOTE);
        Receipt { id: self.id.clone(), state, steps }
    }

    fn read_live_machine(&self, machine: &StatusPeer) -> State {
        match self.find_state(machine) {
            Some(State::Waiting(blocker)) => State::Waiting(advise_remotely(blocker, &machine.name)),
            Some(State::Refused(blocker)) => State::Refused(blocker.on_machine(&machine.name)),
            Some(state) => state,
            None => State::Waiting(self.describe_missing_answer(&machine.name)),
        }
    }

    /// Remembers that the machine has this order. Leaving for a shutdown counts too, because it leaves either way.
    fn note_delivery(&mut self, machine: &StatusPeer) {
        if let Some(receipt) = find_leave_receipt(machine)
            && (receipt.id == self.id || receipt.id.key == LeaveRequest::UNATTENDED_KEY)
        {
            self.was_received = true;
        }
    }

    /// The state of the machine's receipt for leaving. Until this order has arrived, that receipt is an earlier
    /// order's, and counts only if it is `Done`. Afterwards it always counts, even if it is a later order's.
    fn find_state(&self, machine: &StatusPeer) -> Option<State> {
        let state = &find_leave_receipt(machine)?.state;
        (self.was_received || *state == State::Done).then(|| state.clone())
    }

    /// The blocker for a machine with no receipt. It is never final, because a restart briefly hides receipts.
    fn describe_missing_answer(&self, name: &str) -> Blocker {
        if self.was_received {
            let detail = format!("the request to leave was taken back on {name}");
            return Blocker::new(Cause::Cancelled, detail).on_machine(name).needing_person();
        }
        Blocker::new(Cause::Undelivered, format!("{name} has not received the request yet")).on_machine(name)
    }
}

/// Why a machine cannot leave without an operator's help.
pub fn find_lasting_blocker(machine: &StatusPeer) -> Option<Blocker> {
    find_leave_receipt(machine)?.state.blocker().filter(|blocker| blocker.needs_person).cloned()
}

/// A machine has only one receipt for leaving, however many orders it was given.
fn find_leave_receipt(machine: &StatusPeer) -> Option<&Receipt> {
    machine.receipts.iter().find(|receipt| receipt.id.kind == OrderKind::Leave)
}

fn advise_remotely(blocker: Blocker, name: &str) -> Blocker {
    let mut blocker = attribute_to_machine(blocker, name);
    if blocker.needs_person && blocker.hazard == Some(Hazard::Budget) {
        blocker.next += &format!(
            ", so give the pod a ready replica on another machine. \
             Only if the pod and its data may be lost: muster remove {name} --ignore-budgets"
        );
    }
    blocker
}
