//! Finds the software that may depend on one of Muster's changes to the host.
//!
//! Software that was installed after Muster has found the setting in place, and has changed nothing itself. So an
//! unchanged value does not prove that only k3s needs it.

use muster_core::profile::{FORWARDING, IPV6_FORWARDING, Package, RowKind, SysctlValue, row};
use muster_core::types::{Known, Unread};
use muster_k3s::service::other_kubernetes::{self, OtherKubernetes};
use muster_sys::edge::fs::mounts::Mount;
use muster_sys::edge::net::link::{LinkKind, kind_of};
use muster_sys::edge::net::netif::routes::RouteTable;

use crate::probe::{default_route_interface, routes};
use crate::{Change, FSTAB, JournalEntry, Tree};

/// How the names of Kubernetes's devices begin. They outlast a k3s that was only stopped. Another engine's `veth` is
/// covered by its bridge.
const KUBERNETES_DEVICES: &str = "cni0 veth flannel kube- cali cilium vxlan.calico vxlan-v6.calico wireguard.cali wg-v6.cali tunl0 nodelocaldns";
/// `ARPHRD_NONE`, the type of WireGuard and TUN devices.
const TUNNEL_TYPE: &str = "65534";
const KEPT_FILE_HEADER: &str =
    "# Left by muster, because other software may need forwarding. If none does, delete this file.\n";

pub(super) struct OtherSoftware {
    kubernetes: Option<OtherKubernetes>,
    /// The network of another container engine, a hypervisor or a VPN.
    network: Option<String>,
    nfs: Option<String>,
    iscsi: Option<String>,
}

impl OtherSoftware {
    /// What cannot be read may hide such software, so it counts as found.
    pub(super) fn find(tree: &Tree) -> Self {
        let or_unknown = |found: Result<Option<String>, Unread>| {
            found.unwrap_or_else(|unread| Some(format!("other software ({unread})")))
        };
        Self {
            kubernetes: other_kubernetes::find(tree.root()),
            network: or_unknown(find_network(tree)),
            nfs: or_unknown(find_nfs_mount(tree)),
            iscsi: or_unknown(find_iscsi_session(tree)),
        }
    }

    /// Who may need this change, in words.
    pub(super) fn find_user(&self, entry: &JournalEntry) -> Option<String> {
        let kubernetes = self.kubernetes.as_ref().map(ToString::to_string);
        let network = self.network.clone();
        match row(&entry.row)?.kind {
            RowKind::Package(Package::Nfs) => self.nfs.clone(),
            RowKind::Package(Package::Iscsi) => self.iscsi.clone(),
            RowKind::Sysctl(key, SysctlValue::Exactly(_)) if !key.starts_with("net.") => kubernetes,
            // The kernel unloads `br_netfilter` and `wireguard` even while bridges and tunnels use them.
            RowKind::Sysctl(..) | RowKind::Module(..) => kubernetes.or(network),
            RowKind::PersistSysctls => kubernetes.or(find_forwarding_lines(&entry.change).and(network)),
            // Unlike k3s's, most kubelets refuse to start with swap.
            RowKind::Swap | RowKind::PersistModules | RowKind::NetworkManager | RowKind::Firewall => {
                kubernetes
            }
            _ => None,
        }
    }

    /// What Muster's file of sysctls shrinks to, if only forwarding is still needed after a reboot. Docker and libvirt
    /// switch it on when they start, but a VPN does not.
    pub(super) fn shrink_sysctl_file(&self, entry: &JournalEntry) -> Option<String> {
        if row(&entry.row)?.kind != RowKind::PersistSysctls || self.kubernetes.is_some() {
            return None;
        }
        find_forwarding_lines(&entry.change).map(|lines| format!("{KEPT_FILE_HEADER}{lines}"))
    }
}

fn find_forwarding_lines(change: &Change) -> Option<String> {
    let Change::File { after: Some(file), .. } = change else { return None };
    let is_forwarding = |line: &&str| matches!(line.split('=').next(), Some(FORWARDING | IPV6_FORWARDING));
    let lines: String = file.text()?.lines().filter(is_forwarding).flat_map(|line| [line, "\n"]).collect();
    (!lines.is_empty()).then_some(lines)
}

fn find_network(tree: &Tree) -> Result<Option<String>, Unread> {
    let uplink = default_route_interface(&routes(tree, RouteTable::V4));
    let is_bridge_or_tunnel = |name: &str| {
        let link_type = tree.read_text(&format!("/sys/class/net/{name}/type"));
        !tree.exists(&format!("/sys/class/net/{name}/bridge")).is_absent()
            || matches!(link_type, Known::Yes(text) if text.trim() == TUNNEL_TYPE)
    };
    let is_of_others = |name: &&String| match kind_of(name) {
        _ if is_of_kubernetes(name) => false,
        LinkKind::Container | LinkKind::Vpn => true,
        LinkKind::Machine => uplink.yes() != Some(*name) && is_bridge_or_tunnel(name),
        LinkKind::Loopback => false,
    };
    let names = tree.list_names("/proc/sys/net/ipv4/conf").into_result()?.unwrap_or_default();
    Ok(names.iter().find(is_of_others).map(|name| format!("the network on {name}")))
}

fn is_of_kubernetes(device: &str) -> bool {
    // Cilium names a pod's device `lxc` and an ID. LXC's bridge is `lxcbr0`.
    let is_of_cilium = device.starts_with("lxc") && !device.starts_with("lxcbr");
    is_of_cilium || KUBERNETES_DEVICES.split_whitespace().any(|start| device.starts_with(start))
}

fn find_nfs_mount(tree: &Tree) -> Result<Option<String>, Unread> {
    let is_nfs = |kind: &str| matches!(kind, "nfs" | "nfs4");
    let mounts = tree.read_text("/proc/self/mountinfo").into_result()?.unwrap_or_default();
    if let Some(mount) = Mount::parse_all(mounts.as_bytes()).iter().find(|mount| is_nfs(&mount.kind)) {
        return Ok(Some(format!("the NFS mount at {}", mount.point.display())));
    }
    let fstab = tree.read_text(FSTAB).into_result()?.unwrap_or_default();
    let mut entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let has_nfs = entries.any(|line| line.split_whitespace().nth(2).is_some_and(is_nfs));
    Ok(has_nfs.then(|| format!("an NFS mount in {FSTAB}")))
}

fn find_iscsi_session(tree: &Tree) -> Result<Option<String>, Unread> {
    let sessions = tree.list_names("/sys/class/iscsi_session").into_result()?.unwrap_or_default();
    Ok(sessions.first().map(|session| format!("iSCSI {session}")))
}
