//! `muster reboot` asks a machine for a reboot by an annotation on its Node.

use crate::edge::clock;
use crate::k3s::kube::NodeInfo;
use crate::k3s::kube::orders::REBOOT;

/// Whether this machine's Node asks it to end the present boot. The Node's own boot id is out of date just
/// after a boot.
pub(super) fn is_given(node: &NodeInfo) -> bool {
    node.annotations.get(REBOOT).is_some_and(|boot| clock::boot_id().yes() == Some(boot))
}
