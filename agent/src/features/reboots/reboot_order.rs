//! `muster reboot` asks a machine for a reboot by an annotation on its Node.

use muster_kube::NodeInfo;
use muster_kube::orders::REBOOT;
use muster_sys::edge::clock;

/// Whether this machine's Node asks it to end the present boot. The Node's own boot id is out of date just
/// after a boot.
pub(super) fn is_given(node: &NodeInfo) -> bool {
    node.annotations.get(REBOOT).is_some_and(|boot| clock::boot_id().yes() == Some(boot))
}
