//! `muster remove` on another machine asks this one to leave by an annotation on its Node. Here that order
//! becomes the same request as that of `muster leave`, so the same rules and guards apply.

use std::path::Path;

use crate::decide::heal::LeaveRequest;
use crate::edge::fs;
use crate::engine::requests;
use crate::k3s::kube::NodeInfo;
use crate::types::NodeId;

/// The Node annotation with the order.
pub(crate) const ANNOTATION: &str = "muster.internal/leave";
/// The file with the last accepted order. The annotation may outlast `muster leave --cancel`, or come back
/// with a backup.
const LAST_ORDER_FILE: &str = "leave-order";

/// The annotation's value. It names an identity, so that a later machine of the same name stays.
pub(crate) fn order(identity: &str, by: &str, unix: i64) -> String {
    format!("{identity} {by} {unix}")
}

/// Turns a new order on this machine's Node into a request to leave.
pub(crate) fn accept(node: &NodeInfo, own: &NodeId, state_dir: &Path) -> anyhow::Result<()> {
    node.annotations.get(ANNOTATION).map_or(Ok(()), |order| accept_order(order, own.as_str(), state_dir))
}

fn accept_order(order: &str, own: &str, state_dir: &Path) -> anyhow::Result<()> {
    let [identity, by, _] = order.split(' ').collect::<Vec<_>>()[..] else { return Ok(()) };
    let taken = state_dir.join(LAST_ORDER_FILE);
    if identity != own || fs::read_text(&taken)?.as_deref() == Some(order) {
        return Ok(());
    }
    requests::leave(
        state_dir,
        &LeaveRequest { reason: format!("muster remove on {}", crate::types::brief(by)) },
    )?;
    Ok(fs::write_atomic(&taken, order.as_bytes(), 0o600)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the order leads to a request, which is then taken back.
    fn is_obeyed(order: &str, state_dir: &Path) -> bool {
        accept_order(order, "a1", state_dir).unwrap();
        requests::withdraw::<LeaveRequest>(state_dir).unwrap()
    }

    #[test]
    fn an_order_is_obeyed_once() {
        let state = tempfile::tempdir().unwrap();
        assert!(is_obeyed(&order("a1", "node1", 10), state.path()));
        assert!(!is_obeyed(&order("a1", "node1", 10), state.path()));
        assert!(is_obeyed(&order("a1", "node1", 11), state.path()));
    }

    #[test]
    fn an_order_for_another_identity_is_ignored() {
        let state = tempfile::tempdir().unwrap();
        assert!(!is_obeyed(&order("b2", "node1", 10), state.path()) && !is_obeyed("true", state.path()));
    }
}
