//! Compares the cluster's network settings with the machine's interfaces, addresses and routes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use muster_core::config::{Seed, Settings};
use muster_core::types::Known;
use muster_sys::edge::net::link::{LinkKind, kind_of};

use super::machine::interface_name;
use super::{HostRequirements, RowResult, abbreviate_list};
use crate::LiveFacts;

/// Name prefixes of the bridges that other container engines and hypervisors create.
const FOREIGN_BRIDGES: [&str; 7] = ["docker", "br-", "podman", "nerdctl", "virbr", "lxdbr", "lxcbr"];
/// Name prefixes of interfaces that network plugins create, but that [`kind_of`] does not recognise as such.
const PLUGIN_INTERFACES: [&str; 4] = ["tunl", "vxlan.calico", "wireguard.cali", "weave"];
/// Networks to suggest instead of one that is in use.
const SUGGESTED_POD_NETWORKS: [&str; 3] = ["10.52.0.0/16", "172.28.0.0/16", "fd52::/56"];
const SUGGESTED_SERVICE_NETWORKS: [&str; 3] = ["10.53.0.0/16", "172.29.0.0/16", "fd53::/112"];

/// The cluster's networks, and the addresses in the settings that must lie outside them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterNetworks {
    pub(super) pods: Vec<IpNet>,
    services: Vec<IpNet>,
    /// The cluster's DNS service. A host may use it as a name server on purpose.
    dns: Vec<IpAddr>,
    /// Each address with a description, such as "the seed".
    configured: Vec<(&'static str, IpAddr)>,
}

impl ClusterNetworks {
    pub(super) fn of(settings: &Settings) -> Self {
        let pods = parse_list(&settings.k3s.cluster_cidr);
        let services: Vec<IpNet> = parse_list(&settings.k3s.service_cidr);
        // k3s's default is the network's address plus ten.
        let default_dns = |network: &IpNet| network.hosts().filter(|ip| *ip != network.network()).nth(9);
        let dns: Vec<IpAddr> = match settings.k3s.cluster_dns.as_deref() {
            Some(text) => parse_list(text),
            None => services.iter().filter_map(default_dns).collect(),
        };

        let mut configured: Vec<(&'static str, IpAddr)> = Vec::new();
        configured.extend(settings.node_ips.iter().map(|ip| ("this machine's address", *ip)));
        for seed in &settings.seeds {
            if let Seed::Address(address) = seed {
                configured.push(("the seed", address.ip()));
            }
        }
        configured.extend(settings.listed_founders.iter().map(|ip| ("the founder", *ip)));
        configured.extend(settings.floating_address.map(|ip| ("the floating address", ip)));
        let database = settings.k3s.datastore.as_ref().and_then(|store| store.host.parse::<IpAddr>().ok());
        configured.extend(database.map(|ip| ("the database", ip)));
        Self { pods, services, dns, configured }
    }
}

fn parse_list<T: std::str::FromStr>(text: &str) -> Vec<T> {
    text.split(',').filter_map(|item| item.trim().parse().ok()).collect()
}

/// An address or network that the machine uses.
struct UsedNetwork {
    label: String,
    network: IpNet,
}

/// Checks that the pod and service networks contain no address that this machine needs, because k3s would make it
/// unreachable. For an existing cluster this is only a warning.
pub(super) fn judge_overlap(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if wanted.networks.services.is_empty() {
        return None;
    }
    let used = list_essential_addresses(live, wanted);
    let conflicts = find_conflicts(&used, live, wanted);
    if !conflicts.is_empty() {
        let result = report(&conflicts, wanted, "network.overlap");
        return Some(if wanted.knows_cluster { result.only_warn() } else { result });
    }
    Some(match (&live.addresses, &live.routes) {
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => RowResult::unknown(unread),
        _ => RowResult::ok("the pod and service networks are not in use here"),
    })
}

/// Reports other routes into the pod and service networks. They may be deliberate, so they block nothing.
pub(super) fn judge_routes(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    // Other network plugins create interfaces and routes of any name.
    if !has_flannel(wanted) {
        return None;
    }
    let mut used = Vec::new();
    for route in live.routes.yes()? {
        let is_flannel_route = route.gateway.is_some() && wanted.flannel_backend == "host-gw";
        let is_clusters_own = is_flannel_route || is_cluster_interface(&route.interface);
        // A route for the whole service network is the usual substitute for a default route.
        let is_for_services = wanted.networks.services.contains(&route.destination);
        let is_checked_as_overlap =
            route.gateway.is_none() && is_machine_interface(&route.interface, live, wanted);
        if is_clusters_own || is_for_services || is_checked_as_overlap {
            continue;
        }
        let label = format!("the route to {} on {}", route.destination, route.interface);
        used.push(UsedNetwork { label, network: route.destination });
    }
    let conflicts = find_conflicts(&used, live, wanted);
    if conflicts.is_empty() {
        return None;
    }
    Some(report(&conflicts, wanted, "network.routes"))
}

/// Checks that the interface named in k3s's `flannel-iface` flag has an address.
pub(super) fn judge_flannel_interface(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    // With `vpn-auth`, k3s creates the interface itself.
    if !has_flannel(wanted) || wanted.options.is_set("vpn-auth") || wanted.options.is_set("vpn-auth-file") {
        return None;
    }
    // The label of an additional address, such as `eth0:1`, begins with its interface.
    let present: BTreeSet<&str> =
        live.addresses.yes()?.iter().filter_map(|address| address.interface.split(':').next()).collect();
    // The flag has one value for each role that this machine may take.
    let flag_by_role: Vec<Option<&str>> = wanted.options.values("flannel-iface").collect();
    let missing: Vec<&str> =
        flag_by_role.iter().flatten().copied().filter(|name| !present.contains(name)).collect();
    let name = missing.first()?;
    let others: Vec<&str> = present.iter().copied().filter(|name| !is_cluster_interface(name)).collect();
    let result = RowResult::missing(
        format!(
            "flannel-iface is {name:?}, and no interface of that name has an address here (found: {})",
            abbreviate_list(&others)
        ),
        "bring that interface up, or correct flannel-iface in muster.toml or /etc/rancher/k3s/config.yaml and run \
         muster up. Without flannel-iface, flannel uses the interface of the node's address",
    );
    let is_missing_for_every_role = missing.len() == flag_by_role.len();
    Some(if is_missing_for_every_role { result } else { result.only_warn() })
}

pub(super) fn has_flannel(wanted: &HostRequirements) -> bool {
    wanted.flannel_backend != "none"
}

/// Whether an interface belongs to a cluster's own networking, perhaps that of an earlier k3s.
pub(super) fn is_cluster_interface(interface: &str) -> bool {
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| interface.starts_with(prefix));
    let is_internal = matches!(kind_of(interface), LinkKind::Container | LinkKind::Loopback);
    has_prefix(&PLUGIN_INTERFACES) || (is_internal && !has_prefix(&FOREIGN_BRIDGES))
}

/// Whether an interface certainly belongs to the machine, and not to a cluster. Other plugins than flannel create
/// interfaces of any name, so with them only the node's interface is certain.
fn is_machine_interface(interface: &str, live: &LiveFacts, wanted: &HostRequirements) -> bool {
    let has_machine_name = kind_of(interface) == LinkKind::Machine && !is_cluster_interface(interface);
    interface_name(live, wanted) == Some(interface) || (has_flannel(wanted) && has_machine_name)
}

/// The addresses and networks that the machine cannot do without.
fn list_essential_addresses(live: &LiveFacts, wanted: &HostRequirements) -> Vec<UsedNetwork> {
    let address =
        |label: &str, ip: IpAddr| UsedNetwork { label: format!("{label} {ip}"), network: ip.into() };
    let mut used = Vec::new();
    let addresses = live.addresses.yes().into_iter().flatten();
    for local in addresses.filter(|local| is_machine_interface(&local.interface, live, wanted)) {
        used.push(address("this machine's address", local.ip));
    }
    let routes = live.routes.yes().into_iter().flatten();
    for route in routes.filter(|route| is_machine_interface(&route.interface, live, wanted)) {
        match route.gateway {
            Some(gateway) if route.is_default() => used.push(address("the gateway", gateway)),
            // A route for the whole service network is no conflict: it substitutes for a default route.
            None if !wanted.networks.services.contains(&route.destination) => used.push(UsedNetwork {
                label: format!("the network {} on {}", route.destination, route.interface),
                network: route.destination,
            }),
            _ => {}
        }
    }
    let servers = live.name_servers.yes().into_iter().flatten().flat_map(|(_, servers)| servers);
    let servers =
        servers.filter_map(|server| server.parse().ok()).filter(|ip| !wanted.networks.dns.contains(ip));
    used.extend(servers.map(|ip| address("the name server", ip)));
    used.extend(wanted.networks.configured.iter().map(|(label, ip)| address(label, *ip)));
    used
}

/// A pod or service network that contains an address or route of this machine.
struct Conflict {
    detail: String,
    /// The assignment that moves the network, such as `cluster-cidr = "10.52.0.0/16"`.
    remedy: String,
}

/// Finds the pod and service networks that contain something in `used`. A wider route, such as 10.0.0.0/8 over a
/// VPN, is no conflict, because the cluster's routes are more specific.
fn find_conflicts(used: &[UsedNetwork], live: &LiveFacts, wanted: &HostRequirements) -> Vec<Conflict> {
    // Without flannel, pods may take their addresses from the machines' network by design.
    let pods = if has_flannel(wanted) { wanted.networks.pods.as_slice() } else { &[] };
    let mut conflicts = Vec::new();
    for (name, key, networks, choices) in [
        ("pod", "cluster-cidr", pods, SUGGESTED_POD_NETWORKS),
        ("service", "service-cidr", wanted.networks.services.as_slice(), SUGGESTED_SERVICE_NETWORKS),
    ] {
        let has_conflict = |network: &IpNet| used.iter().any(|item| network.contains(&item.network));
        let Some(network) = networks.iter().find(|network| has_conflict(network)) else { continue };
        let inside = list_labels_inside(network, used);
        let suggest = |old: &IpNet| {
            if !has_conflict(old) {
                return old.to_string();
            }
            find_free(*old, &choices, live, wanted).unwrap_or("A FREE NETWORK").to_owned()
        };
        let suggested: Vec<String> = networks.iter().map(suggest).collect();
        conflicts.push(Conflict {
            detail: format!("the {name} network {network} (k3s.{key}) contains {}", abbreviate_list(&inside)),
            remedy: format!("{key} = \"{}\"", suggested.join(",")),
        });
    }
    conflicts
}

/// The labels of everything in `used` that lies inside `network`. An address that is used twice is named once.
fn list_labels_inside<'a>(network: &IpNet, used: &'a [UsedNetwork]) -> Vec<&'a str> {
    let mut listed = BTreeSet::new();
    let mut labels = Vec::new();
    for item in used {
        if network.contains(&item.network) && listed.insert(item.network) {
            labels.push(item.label.as_str());
        }
    }
    labels
}

/// A network of the same family as `old` that overlaps nothing known on this machine.
fn find_free(
    old: IpNet,
    choices: &[&'static str],
    live: &LiveFacts,
    wanted: &HostRequirements,
) -> Option<&'static str> {
    let routes = live.routes.yes().into_iter().flatten().map(|route| route.destination);
    let taken: Vec<IpNet> =
        routes.chain(list_essential_addresses(live, wanted).iter().map(|item| item.network)).collect();
    let cluster = || wanted.networks.pods.iter().chain(&wanted.networks.services);
    let is_free = |candidate: IpNet| {
        candidate.addr().is_ipv4() == old.addr().is_ipv4()
            && !taken.iter().any(|taken| candidate.contains(taken))
            && !cluster().any(|other| candidate.contains(other) || other.contains(&candidate))
    };
    choices.iter().copied().find(|candidate| candidate.parse().is_ok_and(is_free))
}

fn report(conflicts: &[Conflict], wanted: &HostRequirements, row: &str) -> RowResult {
    let details: Vec<&str> = conflicts.iter().map(|item| item.detail.as_str()).collect();
    let remedies: Vec<&str> = conflicts.iter().map(|item| item.remedy.as_str()).collect();
    let move_or_accept = format!(
        "do not change them: move these addresses, or accept the overlap with host.skip = [\"{row}\"]"
    );
    let next = if wanted.knows_cluster || wanted.k3s_runs {
        format!("the cluster keeps its networks for life, so {move_or_accept}")
    } else {
        format!(
            "for a new cluster, write {} under [k3s] in /etc/muster/muster.toml on every machine, then run \
             muster up. An existing cluster keeps its networks for life, so {move_or_accept}",
            remedies.join(" and ")
        )
    };
    RowResult::missing(format!("{}: k3s can make these unreachable", details.join("; ")), next)
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;
    use muster_core::profile::Blocks;
    use muster_sys::edge::net::netif::Address;
    use muster_sys::edge::net::netif::routes::Route;

    use super::*;
    use crate::testing::copy_of;
    use crate::{HostFacts, HostFinding, K3sOptions, Scope, Tree, plan, probe_as};

    fn wanted(env: &[(&str, &str)]) -> HostRequirements {
        HostRequirements { networks: ClusterNetworks::of(&settings(env)), ..HostRequirements::default() }
    }

    /// A machine with its default route on eth0, and these addresses with their connected routes.
    fn machine(addresses: &[(&str, &str)]) -> HostFacts {
        let mut facts = probe_as(&Tree::new(copy_of("debian-12.cloud-vm.by-hand").path()), Scope::Live);
        let mut all = Vec::new();
        for (interface, network) in addresses {
            let network: IpNet = network.parse().unwrap();
            all.push(Address {
                interface: (*interface).into(),
                ip: network.addr(),
                prefix: network.prefix_len(),
            });
            facts = with_route(facts, interface, &network.trunc().to_string(), None);
        }
        facts.live.as_mut().unwrap().addresses = Known::Yes(all);
        facts
    }

    fn with_route(mut facts: HostFacts, interface: &str, to: &str, gateway: Option<&str>) -> HostFacts {
        let Known::Yes(routes) = &mut facts.live.as_mut().unwrap().routes else { panic!("no routes") };
        let (destination, gateway) = (to.parse().unwrap(), gateway.map(|ip| ip.parse().unwrap()));
        routes.push(Route {
            interface: interface.into(),
            destination,
            gateway,
            metric: 0,
            advertised: false,
        });
        facts
    }

    fn finding(facts: &HostFacts, wanted: &HostRequirements) -> Option<HostFinding> {
        plan(facts, wanted).findings.into_iter().find(|finding| finding.row.starts_with("network."))
    }

    #[test]
    fn a_machine_inside_the_pod_network_starts_no_k3s() {
        let found = finding(&machine(&[("eth0", "10.42.0.5/24")]), &wanted(&[])).unwrap();
        assert_eq!(found.blocks, Blocks::Everything);
        assert!(found.why.detail.contains("(k3s.cluster-cidr) contains this machine's address 10.42.0.5"));
        assert!(found.why.next.contains("cluster-cidr = \"10.52.0.0/16\""), "{found:?}");
    }

    #[test]
    fn the_suggested_network_is_free_and_ends_the_finding() {
        let facts = machine(&[("eth0", "10.43.7.5/8"), ("eth1", "10.53.0.5/24")]);
        assert!(finding(&facts, &wanted(&[])).unwrap().why.next.contains("service-cidr = \"172.29.0.0/16\""));
        let mut moved = settings(&[]);
        moved.k3s.service_cidr = "172.29.0.0/16".into();
        assert_eq!(
            finding(&facts, &HostRequirements { networks: ClusterNetworks::of(&moved), ..wanted(&[]) }),
            None
        );
    }

    #[test]
    fn a_machine_of_an_existing_cluster_is_only_warned() {
        for (k3s_runs, knows_cluster) in [(true, true), (false, true)] {
            let wanted = HostRequirements { k3s_runs, knows_cluster, ..wanted(&[]) };
            let found = finding(&machine(&[("eth0", "10.42.0.5/24")]), &wanted).unwrap();
            assert_eq!(found.blocks, Blocks::Nothing);
            assert!(!found.why.next.contains("cluster-cidr ="), "{found:?}");
        }
    }

    #[test]
    fn a_seed_inside_the_pod_network_blocks() {
        let wanted = wanted(&[("MUSTER_FOUNDERS", "10.42.3.1,10.0.0.2,10.0.0.3")]);
        let found = finding(&machine(&[]), &wanted).unwrap();
        assert!(found.blocks == Blocks::Everything && found.why.detail.contains("10.42.3.1"), "{found:?}");
    }

    #[test]
    fn a_name_server_blocks_unless_it_is_the_clusters_own() {
        for (server, blocks) in [("10.43.0.2", true), ("10.42.0.10", true), ("10.43.0.10", false)] {
            let mut facts = machine(&[]);
            let files = vec![("/etc/resolv.conf".to_owned(), vec![server.to_owned()])];
            facts.live.as_mut().unwrap().name_servers = Known::Yes(files);
            assert_eq!(finding(&facts, &wanted(&[])).is_some(), blocks, "{server}");
        }
    }

    #[test]
    fn the_interfaces_of_an_earlier_k3s_are_no_conflict() {
        let own = [("cni0", "10.42.0.1/24"), ("flannel.1", "10.42.0.0/32"), ("kube-ipvs0", "10.43.0.1/32")];
        let facts = with_route(machine(&own), "flannel.1", "10.42.1.0/24", Some("10.42.1.0"));
        assert_eq!(finding(&facts, &wanted(&[])), None);
    }

    #[test]
    fn a_wider_route_and_one_for_the_whole_service_network_are_no_conflict() {
        let facts = with_route(machine(&[("eth1", "10.0.0.5/8")]), "eth0", "10.43.0.0/16", None);
        assert_eq!(finding(&facts, &wanted(&[])), None);
    }

    #[test]
    fn a_docker_bridge_or_a_vpn_route_is_a_warning() {
        for facts in
            [machine(&[("docker0", "10.42.0.1/16")]), with_route(machine(&[]), "wg0", "10.42.8.0/24", None)]
        {
            let found = finding(&facts, &wanted(&[])).unwrap();
            assert_eq!((&*found.row, found.blocks), ("network.routes", Blocks::Nothing));
        }
    }

    #[test]
    fn the_routes_of_host_gw_and_of_other_plugins_are_no_conflict() {
        let facts = with_route(machine(&[]), "eth0", "10.42.1.0/24", Some("192.168.1.12"));
        for backend in ["host-gw", "none"] {
            assert_eq!(
                finding(&facts, &HostRequirements { flannel_backend: backend.into(), ..wanted(&[]) }),
                None
            );
        }
    }

    #[test]
    fn a_missing_flannel_interface_blocks_if_every_role_names_it() {
        let facts = machine(&[("ens18", "192.168.1.5/24")]);
        let blocks = |roles: &[&str]| {
            let wanted =
                HostRequirements { options: K3sOptions::of_roles(roles), ..HostRequirements::default() };
            let mut findings = plan(&facts, &wanted).findings.into_iter();
            findings.find(|finding| finding.row == "flannel-iface").map(|finding| finding.blocks)
        };
        assert_eq!(blocks(&["flannel-iface: eth1", "flannel-iface: eth1"]), Some(Blocks::Everything));
        assert_eq!(blocks(&["flannel-iface: eth1", ""]), Some(Blocks::Nothing));
        assert_eq!(blocks(&["flannel-iface: ens18"]), None);
    }
}
