//! For a firewall that Muster does not open itself: finds the rules that the cluster needs and the firewall lacks,
//! and writes them in the firewall's syntax for the operator to add. A "closed" chain ends by dropping or rejecting
//! whatever its rules have not accepted.

use std::collections::BTreeSet;

use ipnet::IpNet;
use muster_core::profile::Protocol;

use crate::facts::firewall::{Firewall, SavedRules};
use crate::facts::iptables::{ClosedChain, parse_network};
use crate::plan::machine::interface_name;
use crate::plan::{HostRequirements, RowResult};
use crate::{LiveFacts, OpenPorts};

/// Traffic that a chain must accept.
enum Allow {
    /// Traffic to these ports. Without a `source`, it may come from everybody.
    Ports {
        protocol: Protocol,
        ports: Vec<u16>,
        source: Option<IpNet>,
    },
    From(IpNet),
    To(IpNet),
}

/// Other machines that must be able to reach a port.
struct Sender<'a> {
    network: IpNet,
    /// The interface at which their packets arrive, if it is known.
    interface: Option<&'a str>,
}

/// Reports the missing rules, or else the node-only ports that are open to everybody. `None` if there are neither.
/// `rules.place` names the file that holds the rules, or else the firewall.
pub(super) fn judge(
    rules: &SavedRules,
    needed: Option<&OpenPorts>,
    live: Option<&LiveFacts>,
    wanted: &HostRequirements,
) -> Option<RowResult> {
    let closed: Vec<&ClosedChain> =
        rules.closed_chains.iter().filter(|chain| wanted.ipv6 || !chain.ipv6).collect();
    if closed.is_empty() {
        return None;
    }
    // While the needed ports are unknown, any closed chain may block the cluster.
    let Some(needed) = needed else {
        let remedy = "allow the ports of docs/host.md and the networks of pods and services";
        return Some(RowResult::missing(describe_problem(rules, &closed, wanted), remedy));
    };

    let mut blocking = Vec::new();
    let mut rule_lines = Vec::new();
    for &chain in &closed {
        let missing = list_missing(chain, needed, live, wanted);
        if !missing.is_empty() {
            blocking.push(chain);
        }
        for line in missing.iter().flat_map(|allow| render_rule(rules.firewall, chain, allow)) {
            if !rule_lines.contains(&line) {
                rule_lines.push(line);
            }
        }
    }
    if blocking.is_empty() {
        return report_exposed(&rules.place, &closed, needed);
    }
    let problem = describe_problem(rules, &blocking, wanted);
    Some(RowResult::missing(problem, describe_remedy(rules, &rule_lines, wanted)))
}

fn describe_problem(rules: &SavedRules, blocking: &[&ClosedChain], wanted: &HostRequirements) -> String {
    let place = &rules.place;
    if matches!(rules.firewall, Firewall::Ufw | Firewall::Firewalld) {
        return format!("{place} starts at boot");
    }
    let mut endings: Vec<String> =
        blocking.iter().map(|chain| format!("{} with {}", chain.name, chain.final_verdict)).collect();
    // An `inet` chain of nftables is listed twice, for IPv4 and for IPv6.
    endings.dedup();
    let problem = format!("{place} ends {}", endings.join(" and "));
    if wanted.open_firewall {
        return format!("{problem} (host.firewall = \"open\" opens only ufw and firewalld)");
    }
    problem
}

fn describe_remedy(rules: &SavedRules, rule_lines: &[String], wanted: &HostRequirements) -> String {
    let lines = rule_lines.join("; ");
    match rules.firewall {
        Firewall::Ufw => format!("set host.firewall = \"open\", or run these commands: {lines}"),
        Firewall::Firewalld => {
            format!("set host.firewall = \"open\", or run these commands: {lines}; firewall-cmd --reload")
        }
        Firewall::Nftables => format!("append these lines to that file, and run each as nft 'LINE': {lines}"),
        // Do not advise reloading the whole file while k3s runs: that flushes k3s's rules until its next start.
        Firewall::Iptables if wanted.k3s_runs => {
            format!("add these lines to that file, above its other rules, then reboot: {lines}")
        }
        Firewall::Iptables => {
            // iptables saves each address family in a file of its own, so all chains here are of the same family.
            let is_ipv6_file = rules.closed_chains.iter().any(|chain| chain.ipv6);
            let program = if is_ipv6_file { "ip6tables-restore" } else { "iptables-restore" };
            let file = &rules.place;
            format!(
                "add these lines to that file, above its other rules, then run {program} < {file}: {lines}"
            )
        }
    }
}

/// Reports the ports that only nodes may reach, and that a rule opens to everybody.
fn report_exposed(place: &str, closed: &[&ClosedChain], needed: &OpenPorts) -> Option<RowResult> {
    let mut exposed = Vec::new();
    for &(protocol, first, last) in &needed.node_only_ports {
        let is_exposed = |port: &u16| {
            closed.iter().any(|chain| chain.name == "INPUT" && chain.exposes_port(protocol, *port))
        };
        if let Some(port) = (first..=last).find(is_exposed) {
            exposed.push(format!("{} {port}", protocol.word().to_uppercase()));
        }
    }
    if exposed.is_empty() {
        return None;
    }
    Some(RowResult::missing(
        format!("{place} accepts {} from every address", exposed.join(" and ")),
        "give those ports a rule of their own, with the nodes' addresses as its source",
    ))
}

/// The cluster's traffic that this chain does not accept.
fn list_missing(
    chain: &ClosedChain,
    needed: &OpenPorts,
    live: Option<&LiveFacts>,
    wanted: &HostRequirements,
) -> Vec<Allow> {
    let mut missing = Vec::new();
    if chain.name == "INPUT" {
        missing.extend(list_missing_ports(chain, needed, live, wanted));
    }
    for network in networks_of_same_family(chain, &needed.cluster_networks) {
        if !chain.accepts_network(&network) {
            missing.push(Allow::From(network));
        }
        // Traffic from outside to a Service is already addressed to a pod when it reaches this chain.
        if chain.name == "FORWARD" && !chain.accepts_destination(&network) {
            missing.push(Allow::To(network));
        }
    }
    missing
}

fn networks_of_same_family(chain: &ClosedChain, texts: &BTreeSet<String>) -> Vec<IpNet> {
    let networks = texts.iter().filter_map(|text| parse_network(text));
    networks.filter(|network| network.addr().is_ipv6() == chain.ipv6).collect()
}

/// The rules for the ports that some node cannot reach. Those for the node-only ports admit only the nodes.
fn list_missing_ports(
    chain: &ClosedChain,
    needed: &OpenPorts,
    live: Option<&LiveFacts>,
    wanted: &HostRequirements,
) -> Vec<Allow> {
    let node_networks = networks_of_same_family(chain, &needed.nodes);
    let mut all_senders: Vec<Sender<'_>> =
        node_networks.iter().flat_map(|network| list_senders(*network, live, wanted)).collect();
    // If no node is known, test whether the ports are open to everybody.
    if all_senders.is_empty() {
        let everybody = parse_network(if chain.ipv6 { "::/0" } else { "0.0.0.0/0" });
        all_senders.extend(everybody.map(|network| Sender { network, interface: None }));
    }

    let mut missing = allow_blocked_ports(chain, &needed.ports, &all_senders, /* source: */ None);
    for network in node_networks {
        let senders = list_senders(network, live, wanted);
        missing.extend(allow_blocked_ports(chain, &needed.node_only_ports, &senders, Some(network)));
    }
    missing
}

/// The senders to test for one network of nodes: each known machine in it, because rules may name single machines,
/// or the whole network if none is known.
fn list_senders<'a>(
    nodes: IpNet,
    live: Option<&'a LiveFacts>,
    wanted: &'a HostRequirements,
) -> Vec<Sender<'a>> {
    let interface = live.and_then(|live| find_incoming_interface(nodes, live, wanted));
    let peers = wanted.peers.yes().into_iter().flatten().filter(|peer| nodes.contains(*peer));
    let senders: Vec<Sender<'a>> =
        peers.map(|peer| Sender { network: IpNet::from(*peer), interface }).collect();
    if senders.is_empty() { vec![Sender { network: nodes, interface }] } else { senders }
}

/// The interface that has an address in this network, or else the interface of the node's address.
fn find_incoming_interface<'a>(
    network: IpNet,
    live: &'a LiveFacts,
    wanted: &'a HostRequirements,
) -> Option<&'a str> {
    let mut addresses = live.addresses.yes().into_iter().flatten();
    match addresses.find(|local| network.contains(&local.ip)) {
        Some(local) => Some(local.interface.as_str()),
        None => interface_name(live, wanted),
    }
}

/// One rule for each protocol with a port that some sender cannot reach. The rule admits `source`, or everybody.
fn allow_blocked_ports(
    chain: &ClosedChain,
    ranges: &BTreeSet<(Protocol, u16, u16)>,
    senders: &[Sender<'_>],
    source: Option<IpNet>,
) -> Vec<Allow> {
    let mut missing = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let ports =
            ranges.iter().filter(|(kind, ..)| *kind == protocol).flat_map(|(_, first, last)| *first..=*last);
        let is_blocked = |port: &u16| {
            senders
                .iter()
                .any(|sender| !chain.accepts_port(protocol, *port, &sender.network, sender.interface))
        };
        let blocked: Vec<u16> = ports.filter(is_blocked).collect();
        if !blocked.is_empty() {
            missing.push(Allow::Ports { protocol, ports: blocked, source });
        }
    }
    missing
}

/// The lines or commands that add this rule, in the firewall's own syntax.
fn render_rule(firewall: Firewall, chain: &ClosedChain, allow: &Allow) -> Vec<String> {
    match firewall {
        Firewall::Iptables => vec![render_for_iptables(chain, allow)],
        Firewall::Nftables => vec![render_for_nftables(chain, allow)],
        Firewall::Ufw => vec![render_for_ufw(chain, allow)],
        Firewall::Firewalld => render_for_firewalld(allow),
    }
}

fn render_for_iptables(chain: &ClosedChain, allow: &Allow) -> String {
    let conditions = match allow {
        Allow::Ports { protocol, ports, source } => {
            let from = source.map(|source| format!("-s {source} ")).unwrap_or_default();
            format!("{from}-p {} -m multiport --dports {}", protocol.word(), join_ports(ports))
        }
        Allow::From(source) => format!("-s {source}"),
        Allow::To(destination) => format!("-d {destination}"),
    };
    format!("-A {} {conditions} -j ACCEPT", chain.name)
}

fn render_for_nftables(chain: &ClosedChain, allow: &Allow) -> String {
    let family = if chain.ipv6 { "ip6" } else { "ip" };
    let conditions = match allow {
        Allow::Ports { protocol, ports, source } => {
            let from = source.map(|source| format!("{family} saddr {source} ")).unwrap_or_default();
            format!("{from}{} dport {{ {} }}", protocol.word(), join_ports(ports))
        }
        Allow::From(source) => format!("{family} saddr {source}"),
        Allow::To(destination) => format!("{family} daddr {destination}"),
    };
    format!("insert rule {} {conditions} accept", chain.native_name)
}

fn render_for_ufw(chain: &ClosedChain, allow: &Allow) -> String {
    let command = if chain.name == "INPUT" { "ufw allow" } else { "ufw route allow" };
    match allow {
        Allow::Ports { protocol, ports, source } => {
            let from = source.map_or("any".to_owned(), |source| source.to_string());
            format!("{command} from {from} to any port {} proto {}", join_ports(ports), protocol.word())
        }
        Allow::From(source) => format!("{command} from {source} to any"),
        Allow::To(destination) => format!("{command} from any to {destination}"),
    }
}

fn join_ports(ports: &[u16]) -> String {
    ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",")
}

fn render_for_firewalld(allow: &Allow) -> Vec<String> {
    let mut options = Vec::new();
    match allow {
        Allow::Ports { protocol, ports, source: None } => {
            options.extend(ports.iter().map(|port| format!("--add-port={port}/{}", protocol.word())));
        }
        Allow::Ports { protocol, ports, source: Some(source) } => {
            let family = if source.addr().is_ipv6() { "ipv6" } else { "ipv4" };
            let rule = format!("rule family={family} source address={source}");
            for port in ports {
                options.push(format!(
                    "--add-rich-rule='{rule} port port={port} protocol={} accept'",
                    protocol.word()
                ));
            }
        }
        Allow::From(source) => options.push(format!("--zone=trusted --add-source={source}")),
        // Only a FORWARD chain needs such a rule, and none is read for firewalld.
        Allow::To(_) => {}
    }
    options.iter().map(|option| format!("firewall-cmd --permanent {option}")).collect()
}
