//! Chooses the network interface for pod traffic, and warns if flannel reports another one on the Node.
//!
//! By default k3s uses the interface of the default route, as clusters from Muster 0.1.0 do. New clusters use the
//! interface of the node's address. Machines of both kinds in one cluster would not reach each other's pods, so a
//! cluster that began the old way stays that way, its new machines included, until an operator changes them all.

use std::collections::BTreeMap;
use std::net::IpAddr;

use muster_core::config::K3sSettings;
use muster_core::gossip::{Claim, Role};
use muster_core::types::{Rule, Why};
use muster_kube::FLANNEL_ADDRESSES;

/// The interface to configure in k3s; `None` for that of the default route. `config_names_interface` says whether
/// k3s's configuration sets `flannel-iface`. While there is no configuration, this machine does as its peers do.
pub(crate) fn interface_for_k3s<'a>(
    node_interface: Option<String>,
    config_names_interface: Option<bool>,
    mut cluster: impl Iterator<Item = &'a Claim>,
) -> Option<String> {
    let in_cluster = |claim: &Claim| matches!(claim.role, Role::Server | Role::Agent);
    let uses_default_route = match config_names_interface {
        Some(names_interface) => !names_interface,
        None => cluster.any(|claim| in_cluster(claim) && claim.pods_by_route),
    };
    if uses_default_route { None } else { node_interface }
}

/// The warning for pod traffic that bypasses the interface of the node's address. `interface` finds the
/// interface of an address.
pub(crate) fn warn_of_other_interface(
    annotations: &BTreeMap<String, String>,
    address: IpAddr,
    settings: &K3sSettings,
    interface: impl Fn(IpAddr) -> Option<String>,
) -> Option<Why> {
    let override_keys = ["flannel-iface", "flannel-external-ip"];
    let tables = [&settings.server_config, &settings.agent_config];
    if tables.iter().any(|table| override_keys.iter().any(|key| table.contains_key(*key))) {
        return None;
    }
    let mut annotated =
        FLANNEL_ADDRESSES.iter().filter_map(|key| annotations.get(*key)?.parse::<IpAddr>().ok());
    let used = annotated.find(|used| used.is_ipv4() == address.is_ipv4() && *used != address)?;
    let (used_interface, node_interface) = (interface(used)?, interface(address)?);
    if used_interface == node_interface {
        return None;
    }
    let detail = format!(
        "pods' packets to other machines leave by {used_interface} ({used}), and this node's address is \
         on {node_interface} ({address}). The cluster was created that way by version 0.1.0 or \
         another installer, and its new machines do the same"
    );
    let next = "to change it, name the interface as flannel-iface in k3s.server-config and \
        k3s.agent-config on every machine and restart k3s on all: pods on changed and \
        unchanged machines do not reach each other";
    Some(Why::new(Rule::PodsByOtherInterface, detail, next))
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::testing::{claim, signer};
    use muster_k3s::testing::settings;

    use super::*;

    #[test]
    fn a_cluster_that_began_the_old_way_goes_on_so() {
        let eth1 = || Some("eth1".to_owned());
        let today = Claim {
            role: Role::Server,
            k3s_version: Some("v1.36.3+k3s1".into()),
            ..claim(signer(1).node_id(), 1, 1)
        };
        let upgraded = Claim { pods_by_route: true, ..today.clone() };
        let undecided = Claim { role: Role::Undecided, ..upgraded.clone() };
        let chosen = |is_configured, cluster: &[&Claim]| {
            interface_for_k3s(eth1(), is_configured, cluster.iter().copied())
        };
        assert_eq!(chosen(None, &[]), eth1(), "a founder");
        assert_eq!(chosen(None, &[&today, &undecided]), eth1(), "a newcomer to a cluster of today");
        assert_eq!(chosen(None, &[&today, &upgraded]), None, "a newcomer to an older cluster");
        assert_eq!(chosen(Some(true), &[&upgraded]), eth1(), "what stands in its own configuration stays");
        assert_eq!(chosen(Some(false), &[&today]), None, "a member from before the upgrade");
    }

    #[test]
    fn a_k3s_from_before_the_upgrade_is_named_where_a_machine_has_two_networks() {
        let address: IpAddr = [10, 77, 0, 1].into();
        let interface = |ip: IpAddr| match ip.to_string().as_str() {
            "10.77.0.1" | "10.77.0.9" => Some("eth1".to_owned()),
            "198.51.100.7" => Some("eth0".to_owned()),
            _ => None,
        };
        let warning_for = |used: Option<&str>, settings: &K3sSettings| {
            let annotations = used.map(|used| (FLANNEL_ADDRESSES[0].to_owned(), used.to_owned()));
            let annotations = annotations.into_iter().collect();
            warn_of_other_interface(&annotations, address, settings, interface)
                .map(|why| why.detail.into_owned())
        };
        let detail = warning_for(Some("198.51.100.7"), &settings()).expect("a reason");
        assert!(detail.contains("eth0 (198.51.100.7)") && detail.contains("eth1 (10.77.0.1)"), "{detail}");
        for fine in [None, Some("10.77.0.1"), Some("10.77.0.9"), Some("203.0.113.1"), Some("nonsense")] {
            assert_eq!(warning_for(fine, &settings()), None, "{fine:?}");
        }
        let mut wanted = settings();
        wanted.server_config.insert("flannel-iface".into(), "eth0".into());
        assert_eq!(warning_for(Some("198.51.100.7"), &wanted), None, "an operator's choice");
    }
}
