//! Finds the programs of the host that have taken over the interfaces or the routes of pods.

use super::networks::{has_flannel, is_cluster_interface};
use super::{HostRequirements, RowResult};
use crate::LiveFacts;

pub(super) fn judge(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if !has_flannel(wanted) {
        return None;
    }
    if live.is_pod_interface_taken {
        return Some(RowResult::missing(
            "a network manager has taken over the interfaces of pods (veth*)",
            "exclude veth*, cni* and flannel* from it, then reboot. ConnMan: add veth,cni,flannel to \
             NetworkInterfaceBlacklist in /etc/connman/main.conf. systemd-networkd: add Name=!veth* cni* flannel* to \
             [Match] in the file that networkctl status cni0 shows",
        ));
    }

    // The source address that the kernel picks for packets to local pods shows by which interface they leave. The
    // interface of the default route is no fault, because the kernel may prefer it while the pods' bridge is empty.
    let diverted = live.addresses.yes()?.iter().find(|address| {
        let is_expected =
            is_cluster_interface(&address.interface) || live.route4.yes() == Some(&address.interface);
        live.sources_toward_pods.contains(&address.ip) && !is_expected
    })?;
    let pods = wanted.networks.pods.iter().find(|network| network.addr().is_ipv4())?;
    Some(RowResult::missing(
        format!("a routing rule sends the packets for pods to {}, as a VPN's does", diverted.interface),
        format!(
            "exclude the pod network from the VPN, or run this at every boot: ip rule add to {pods} lookup main priority 100"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;
    use muster_core::types::Known;
    use muster_sys::edge::net::netif::Address;

    use super::*;
    use crate::testing::{copy_of, put};
    use crate::{HostFacts, Scope, Tree, plan, probe_as};

    const VM: &str = "debian-12.cloud-vm.by-hand";

    fn find_advice(facts: &HostFacts, backend: &str) -> Option<String> {
        let wanted = HostRequirements {
            flannel_backend: backend.into(),
            ..HostRequirements::of(&settings(&[]), true, true)
        };
        let finding = plan(facts, &wanted).findings.into_iter().find(|finding| finding.row == "network.pods");
        finding.map(|finding| finding.why.next.to_string())
    }

    #[test]
    fn only_the_interface_of_a_running_pod_counts_as_taken() {
        const ATTACHMENT: &str = r#"{ "cniArgs": [["K8S_POD_NAME", "web"]],
            "result": { "interfaces": [{ "name": "cni0" }, { "name": "veth12ab34cd" }, { "name": "eth0" }] } }"#;
        for (files, uplink, is_reported) in [
            (&["veth12ab34cd/mtu", "veth56ef78ab/master"][..], "eth0", true),
            (&["veth12ab34cd/master"], "veth12ab34cd", true),
            (&["veth12ab34cd/master", "veth56ef78ab/mtu"], "veth56ef78ab", false),
            (&["cni0/mtu"], "eth0", false),
        ] {
            let tree = copy_of(VM);
            let routes = format!("Iface\n{uplink} 00000000 00000000 0001 0 0 0 00000000 0 0 0\n");
            put(tree.path(), "/proc/net/route", &routes);
            put(tree.path(), "/var/lib/cni/results/cbr0-1-eth0", ATTACHMENT);
            for file in files {
                put(tree.path(), &format!("/sys/class/net/{file}"), "1450\n");
            }
            let facts = probe_as(&Tree::new(tree.path()), Scope::Live);

            assert_eq!(find_advice(&facts, "vxlan").is_some(), is_reported, "{files:?}");
            assert_eq!(find_advice(&facts, "none"), None);
        }
    }

    #[test]
    fn only_a_way_through_a_foreign_interface_is_diverted() {
        for (interface, is_reported) in [("tailscale0", true), ("flannel.1", false), ("eth0", false)] {
            let mut facts = probe_as(&Tree::new(copy_of(VM).path()), Scope::Live);
            let live = facts.live.as_mut().unwrap();
            let ip = [100, 64, 0, 5].into();
            live.route4 = Known::Yes("eth0".into());
            live.addresses = Known::Yes(vec![Address { interface: interface.into(), ip, prefix: 32 }]);
            live.sources_toward_pods = vec![ip];

            let advice = find_advice(&facts, "vxlan").unwrap_or_default();
            assert_eq!(advice.contains("ip rule add to 10.42.0.0/16"), is_reported, "{interface}");
        }
    }
}
