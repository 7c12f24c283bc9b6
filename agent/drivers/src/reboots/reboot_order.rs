//! `muster reboot` asks a machine for a reboot by an annotation on its Node.

use muster_kube::NodeInfo;
use muster_kube::orders::REBOOT;
use muster_sys::edge::clock;

/// Whether this machine's Node asks it to end the present boot. The Node's own boot id is out of date just
/// after a boot.
pub(super) fn is_given(node: &NodeInfo) -> bool {
    node.annotations.get(REBOOT).is_some_and(|boot| clock::boot_id().yes() == Some(boot))
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_daemon::engine::testing::{put_file, with_engine};

    #[test]
    fn an_order_counts_only_for_the_boot_that_it_names() {
        let order = |boot: &str| NodeInfo {
            annotations: [(REBOOT.into(), boot.into())].into(),
            ..NodeInfo::default()
        };
        with_engine(async |real, _| {
            let root = real.context().k3s().paths.root.clone();
            put_file(root.join("proc/1/root/proc/sys/kernel/random/boot_id"), "this boot\n");
            assert!(is_given(&order("this boot")));
            assert!(!is_given(&order("an earlier boot")));
        });
    }
}
