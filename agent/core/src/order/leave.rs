//! Builds the receipts of `muster leave` and `muster remove` from a machine's status. A `Blocker` says why an order
//! makes no progress.

use super::blockers::{attribute_to_machine, describe_silence, find_parked_blocker};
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

    /// The receipt on the machine that leaves.
    pub fn read_here(&mut self, status: &Status) -> Receipt {
        let this_machine = status.own_as_peer();
        let state = match (self.observe_state(&this_machine), find_parked_blocker(status)) {
            (Some(state), _) if state.is_final() => state,
            (_, Some(parked)) => State::Waiting(parked),
            (Some(state), None) => state,
            (None, None) => State::Waiting(self.describe_missing_answer(&this_machine.name)),
        };
        let note = match status.why.first() {
            Some(why) if state == State::Running => &*why.next,
            _ => "",
        };

        let steps = vec![Step::new(state == State::Done, "Leave the cluster", note)];
        Receipt { id: self.id.clone(), state, steps }
    }

    /// The receipt in any server's status. `target` is the machine as it was when the order was given.
    pub fn read_remotely(&mut self, status: &Status, target: &StatusPeer) -> Receipt {
        let this_machine = status.own_as_peer();
        let name = &target.name;
        let state = match status.peers.iter().chain([&this_machine]).find(|machine| machine.id == target.id) {
            Some(machine) if machine.has_left() || self.observe_state(machine) == Some(State::Done) => {
                State::Done
            }
            Some(machine) if machine.live => self.read_live_machine(machine),
            _ => {
                let next = "it leaves when it is back. To finish, run this command again";
                State::Waiting(describe_silence(name).with_advice(next).needing_person())
            }
        };

        // An index into the two steps below; 2 means that both are done.
        let current_step = match state {
            State::Done => 2,
            State::Running => 1,
            State::Waiting(_) | State::Refused(_) => usize::from(self.was_received),
        };
        let first_step = format!("Tell {name} to leave");
        let steps = Step::sequence(&[&first_step, "Move its pods away and stop k3s"], current_step, "");
        Receipt { id: self.id.clone(), state, steps }
    }

    fn read_live_machine(&mut self, machine: &StatusPeer) -> State {
        match self.observe_state(machine) {
            Some(State::Waiting(blocker)) => State::Waiting(advise_remotely(blocker, &machine.name)),
            Some(State::Refused(blocker)) => State::Refused(blocker.on_machine(&machine.name)),
            Some(state) => state,
            None => State::Waiting(self.describe_missing_answer(&machine.name)),
        }
    }

    /// Updates `was_received`, and returns the state of the machine's receipt for leaving. A machine has only one such
    /// receipt, which may belong to another order. An earlier order's receipt counts only if it is `Done`. A later
    /// order's counts, and so does the one for a shutdown, because the machine leaves either way.
    fn observe_state(&mut self, machine: &StatusPeer) -> Option<State> {
        let receipt = machine.receipts.iter().find(|receipt| receipt.id.kind == OrderKind::Leave)?;
        let leaves_for_shutdown = receipt.id.key == LeaveRequest::UNATTENDED_KEY;
        self.was_received |= receipt.id == self.id || leaves_for_shutdown;
        (self.was_received || receipt.state == State::Done).then(|| receipt.state.clone())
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
    let leave = machine.receipts.iter().find(|receipt| receipt.id.kind == OrderKind::Leave)?;
    leave.state.blocker().filter(|blocker| blocker.needs_person).cloned()
}

fn advise_remotely(blocker: Blocker, name: &str) -> Blocker {
    let mut blocker = attribute_to_machine(blocker, name);
    if blocker.needs_person && blocker.hazard == Some(Hazard::Budget) {
        blocker.next += &format!(". To end protected pods anyway: muster remove {name} --ignore-budgets");
    }
    blocker
}
