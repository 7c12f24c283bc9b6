//! The state of `muster drill` until k3s is stopped. The command measures the rest itself.

use super::blockers::find_own_blocker;
use super::{Blocker, Cause, State};
use crate::status::Status;
use crate::types::Rule;

/// The agent deletes the request when the drill's time is over.
pub fn read_stop(status: &Status, is_stopped: bool, is_requested: bool) -> State {
    let blocker = find_own_blocker(status, Cause::Failed, &[Rule::DrillRefused])
        .unwrap_or_else(|| Blocker::new(Cause::Undelivered, "Muster has not stopped k3s"));

    match (is_stopped, is_requested) {
        (true, _) => State::Done,
        (false, true) => State::Waiting(blocker),
        (false, false) => State::Refused(blocker),
    }
}
