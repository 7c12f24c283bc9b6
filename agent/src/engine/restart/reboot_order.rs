//! `muster reboot` asks a machine for a reboot by an annotation on its Node. The annotation names the boot that
//! must end. So it counts once, also if it stays there or comes back with a backup.

use crate::edge::clock;
use crate::k3s::kube::NodeInfo;

pub(crate) const ANNOTATION: &str = "muster.internal/reboot";

/// Whether this machine's Node asks it to end the present boot. The Node's own boot id is out of date just
/// after a boot.
pub(super) fn is_given(node: &NodeInfo) -> bool {
    node.annotations.get(ANNOTATION).is_some_and(|boot| clock::boot_id().yes() == Some(boot))
}

/// Whether a machine has an order that it has not carried out yet.
pub(crate) fn is_open(node: &NodeInfo) -> bool {
    node.annotations.get(ANNOTATION) == Some(&node.boot_id)
}
