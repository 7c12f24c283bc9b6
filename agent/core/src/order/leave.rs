//! Builds the receipts (progress reports) of `muster leave` and `muster remove` from a machine's status.

use super::blockers::{attribute, describe_silence, find_parked_blocker};
use super::{Blocker, Cause, OrderId, OrderKind, Receipt, State, Step};
use crate::decide::heal::LeaveRequest;
use crate::status::{Status, StatusPeer};
use crate::types::Hazard;

/// Follows one order to leave.
#[derive(Debug)]
pub struct LeaveOrder {
    id: OrderId,
    was_received: bool,
}

impl LeaveOrder {
    pub fn new(request: &LeaveRequest) -> Self {
        Self { id: request.id(), was_received: false }
    }

    /// The receipt on the machine that leaves.
    pub fn read_here(&mut self, status: &Status) -> Receipt {
        let own = status.own();
        let state = match (self.find_state(&own), find_parked_blocker(status)) {
            (Some(state), _) if state.is_final() => state,
            (_, Some(parked)) => State::Waiting(parked),
            (Some(state), None) => state,
            (None, None) => State::Waiting(self.describe_missing_answer(&own.name)),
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
        let own = status.own();
        let name = &target.name;
        let state = match status.peers.iter().chain([&own]).find(|one| one.id == target.id) {
            Some(machine) if machine.has_left() || self.find_state(machine) == Some(State::Done) => {
                State::Done
            }
            Some(machine) if machine.live => self.read_live_machine(machine),
            _ => {
                let next = "it leaves when it is back. To finish, run this command again";
                State::Waiting(describe_silence(name).with_advice(next).needing_person())
            }
        };

        // The index of the current step below; 2 means that both are done.
        let current = match state {
            State::Done => 2,
            State::Running => 1,
            State::Waiting(_) | State::Refused(_) => usize::from(self.was_received),
        };
        let steps = Step::sequence(
            &[&format!("Tell {name} to leave"), "Move its pods away and stop k3s"],
            current,
            "",
        );
        Receipt { id: self.id.clone(), state, steps }
    }

    fn read_live_machine(&mut self, machine: &StatusPeer) -> State {
        match self.find_state(machine) {
            Some(State::Waiting(blocker)) => State::Waiting(advise_remotely(blocker, &machine.name)),
            Some(State::Refused(blocker)) => State::Refused(blocker.on(&machine.name)),
            Some(state) => state,
            None => State::Waiting(self.describe_missing_answer(&machine.name)),
        }
    }

    /// A machine follows one order to leave at a time. The answer to an earlier order does not count. The answer to
    /// an order that has replaced this one does, because both lead to the same end.
    fn find_state(&mut self, machine: &StatusPeer) -> Option<State> {
        let receipt = machine.receipts.iter().find(|receipt| receipt.id.kind == OrderKind::Leave)?;
        self.was_received |= receipt.id == self.id || is_unattended(&receipt.id);
        (self.was_received || receipt.state == State::Done).then(|| receipt.state.clone())
    }

    /// The blocker for a machine with no receipt. It is never final, because a restarted Muster has none for a
    /// moment.
    fn describe_missing_answer(&self, name: &str) -> Blocker {
        if self.was_received {
            let detail = format!("the request to leave was taken back on {name}");
            return Blocker::new(Cause::Cancelled, detail).on(name).needing_person();
        }
        Blocker::new(Cause::Undelivered, format!("{name} has not received the request yet")).on(name)
    }
}

/// Why a machine cannot leave without a person.
pub fn find_lasting_blocker(machine: &StatusPeer) -> Option<Blocker> {
    let leave = machine.receipts.iter().find(|receipt| receipt.id.kind == OrderKind::Leave)?;
    leave.state.blocker().filter(|blocker| blocker.needs_person).cloned()
}

fn is_unattended(id: &OrderId) -> bool {
    id.key == LeaveRequest::UNATTENDED_KEY
}

fn advise_remotely(blocker: Blocker, name: &str) -> Blocker {
    let mut blocker = attribute(blocker, name);
    if blocker.needs_person && blocker.hazard == Some(Hazard::Budget) {
        blocker.next += &format!(". To end protected pods anyway: muster remove {name} --ignore-budgets");
    }
    blocker
}
