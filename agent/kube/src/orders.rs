//! The annotations on a Node with which `muster remove` and `muster reboot` give its machine an order.

use super::NodeInfo;

pub const LEAVE: &str = "muster.internal/leave";
/// Its value names the boot that must end. So it counts once, also if it stays there or comes back with a backup.
pub const REBOOT: &str = "muster.internal/reboot";
/// Older versions accept only three words, so this is a suffix of the last one.
pub const IGNORE_BUDGETS: &str = ",ignore-budgets";

/// The value of [`LEAVE`]. It names an identity, so that a later machine of the same name stays.
pub fn write_leave_order(identity: &str, by: &str, unix: i64, ignores_budgets: bool) -> String {
    format!("{identity} {by} {unix}{}", if ignores_budgets { IGNORE_BUDGETS } else { "" })
}

/// Whether a machine has an order to reboot that it has not carried out yet.
pub fn has_open_reboot(node: &NodeInfo) -> bool {
    node.boot_id.as_ref().is_some_and(|boot| node.annotations.get(REBOOT) == Some(boot))
}
