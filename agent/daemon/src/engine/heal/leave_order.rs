//! `muster remove` on another machine orders this one to leave, through an annotation on its Node. This file turns
//! that order into the same request that `muster leave` makes, so the same rules and safety checks apply.

use std::path::Path;

use muster_core::decide::heal::LeaveRequest;
use muster_core::types::NodeId;
use muster_kube::NodeInfo;
use muster_kube::orders::{IGNORE_BUDGETS, LEAVE};
use muster_sys::edge::fs::state::StateFile;

use crate::engine::requests;

/// The file with the last accepted order. It keeps an order from being obeyed twice, because the annotation may
/// outlast `muster leave --cancel`, or come back with a backup.
pub(crate) const LAST_ORDER: StateFile<String> = StateFile {
    name: "leave-order",
    advice: "this machine then obeys its last request to leave again, if its Node still has it",
    parse: |bytes| {
        Some(std::str::from_utf8(bytes).ok().filter(|order| order.split(' ').count() == 3)?.to_owned())
    },
    encode: |order| Some(order.clone().into_bytes().into()),
};

/// Turns a new order on this machine's Node into a request to leave.
pub(crate) fn accept(node: &NodeInfo, own_id: &NodeId, state_dir: &Path) -> anyhow::Result<()> {
    node.annotations.get(LEAVE).map_or(Ok(()), |order| accept_order(order, own_id.as_str(), state_dir))
}

/// Makes a removed machine leave although it has received no order, for example because it was off.
pub(crate) fn obey_removal(state_dir: &Path) -> anyhow::Result<()> {
    if !requests::read::<LeaveRequest>(state_dir).is_absent() {
        return Ok(());
    }
    requests::submit(state_dir, &LeaveRequest::new("muster remove"))
}

/// An order reads "NODE-ID SENDER UNIX-TIME". The time may have the suffix `IGNORE_BUDGETS`.
fn accept_order(order: &str, own_id: &str, state_dir: &Path) -> anyhow::Result<()> {
    let [identity, by, time] = order.split(' ').collect::<Vec<_>>()[..] else { return Ok(()) };
    if identity != own_id || LAST_ORDER.read(state_dir).into_result()?.as_deref() == Some(order) {
        return Ok(());
    }
    let reason = format!("muster remove on {}", muster_core::types::brief(by));
    // The request's ID comes from the order's timestamp, so that `muster remove` can follow its progress.
    let unix = time.trim_end_matches(IGNORE_BUDGETS).parse().unwrap_or_default();
    let request = LeaveRequest::by_person(reason, time.ends_with(IGNORE_BUDGETS), unix);
    requests::submit(state_dir, &request)?;
    Ok(LAST_ORDER.write(state_dir, &order.to_owned())?)
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::id;
    use muster_kube::orders::write_leave_order as order;

    use super::*;

    /// Whether the order leads to a request, which is then taken back.
    fn is_obeyed(order: &str, state_dir: &Path) -> bool {
        accept_order(order, "a1", state_dir).unwrap();
        requests::withdraw::<LeaveRequest>(state_dir).unwrap()
    }

    #[test]
    fn an_order_is_obeyed_once() {
        let state = tempfile::tempdir().unwrap();
        assert!(is_obeyed(&order("a1", "node1", 10, false), state.path()));
        assert!(!is_obeyed(&order("a1", "node1", 10, false), state.path()));
        assert!(is_obeyed(&order("a1", "node1", 11, false), state.path()));
    }

    #[test]
    fn a_damaged_record_does_not_repeat_a_withdrawn_order() {
        let state = tempfile::tempdir().unwrap();
        muster_sys::edge::fs::write_atomic(&LAST_ORDER.path(state.path()), b"", 0o600).unwrap();
        assert!(accept_order(&order("a1", "node1", 10, false), "a1", state.path()).is_err());
        assert!(requests::read::<LeaveRequest>(state.path()).is_absent());
    }

    #[test]
    fn only_an_order_with_the_flag_ignores_budgets() {
        let state = tempfile::tempdir().unwrap();
        for ignores in [false, true] {
            accept_order(&order("a1", "node1", 10, ignores), "a1", state.path()).unwrap();
            let request: LeaveRequest = requests::read(state.path()).required("no request").unwrap();
            assert_eq!(request.stops_at_budgets(), !ignores);
            assert_eq!(request.id(), LeaveRequest::by_person("", ignores, 10).id());
        }
    }

    #[test]
    fn an_order_for_another_identity_is_ignored() {
        let state = tempfile::tempdir().unwrap();
        assert!(
            !is_obeyed(&order("b2", "node1", 10, false), state.path()) && !is_obeyed("true", state.path())
        );
    }

    #[test]
    fn a_removed_machine_leaves_and_keeps_a_request_that_it_has_already() {
        let state = tempfile::tempdir().unwrap();
        let read_reason =
            || requests::read::<LeaveRequest>(state.path()).required("no request").unwrap().reason;
        obey_removal(state.path()).unwrap();
        assert_eq!(read_reason(), "muster remove");

        let annotations = [(LEAVE.to_owned(), order(id(1).as_str(), "node2", 10, false))].into();
        accept(&NodeInfo { annotations, ..NodeInfo::default() }, &id(1), state.path()).unwrap();
        obey_removal(state.path()).unwrap();
        assert_eq!(read_reason(), "muster remove on node2");
    }
}
