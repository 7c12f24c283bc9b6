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
    /// To these ports, from a network or, with `None`, from everybody.
    Ports(Protocol, Vec<u16>, Option<IpNet>),
    From(IpNet),
    To(IpNet),
}

/// A network of other machines, and the interface at which its packets arrive.
type Sender<'a> = (IpNet, Option<&'a str>);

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
    let first_chain = closed.first()?;
    let place = &rules.place;
    let (mut blocking_chains, mut rule_lines) = (Vec::new(), Vec::new());
    for chain in &closed {
        let missing = needed.map(|needed| list_missing(chain, needed, live, wanted));
        // While the needed ports are unknown, every closed chain is reported.
        let admits_cluster = missing.as_ref().is_some_and(Vec::is_empty);
        if !admits_cluster {
            blocking_chains.push(format!("{} with {}", chain.name, chain.final_verdict));
        }
        for line in missing.iter().flatten().flat_map(|allow| render_rule(rules.firewall, chain, allow)) {
            if !rule_lines.contains(&line) {
                rule_lines.push(line);
            }
        }
    }
    if blocking_chains.is_empty() {
        return report_exposed(place, &closed, needed?);
    }
    blocking_chains.dedup();

    let detail = match rules.firewall {
        Firewall::Ufw | Firewall::Firewalld => format!("{place} starts at boot"),
        _ if wanted.open_firewall => {
            format!(
                "{place} ends {} (host.firewall = \"open\" opens only ufw and firewalld)",
                blocking_chains.join(" and ")
            )
        }
        _ => format!("{place} ends {}", blocking_chains.join(" and ")),
    };
    if rule_lines.is_empty() {
        return Some(RowResult::missing(
            detail,
            "allow the ports of docs/host.md and the networks of pods and services",
        ));
    }
    rule_lines.extend((rules.firewall == Firewall::Firewalld).then(|| "firewall-cmd --reload".to_owned()));
    // Do not advise reloading the whole file while k3s runs: that flushes k3s's rules until its next start.
    let how = match rules.firewall {
        Firewall::Ufw | Firewall::Firewalld => {
            "set host.firewall = \"open\", or run these commands".to_owned()
        }
        Firewall::Nftables => "append these lines to that file, and run each as nft 'LINE'".to_owned(),
        Firewall::Iptables if wanted.k3s_runs => {
            "add these lines to that file, above its other rules, then reboot".to_owned()
        }
        Firewall::Iptables => {
            let program = if first_chain.ipv6 { "ip6tables" } else { "iptables" };
            format!(
                "add these lines to that file, above its other rules, then run {program}-restore < {place}"
            )
        }
    };
    Some(RowResult::missing(detail, format!("{how}: {}", rule_lines.join("; "))))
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
    let detail = format!("{place} accepts {} from every address", exposed.join(" and "));
    let next = "give those ports a rule of their own, with the nodes' addresses as its source";
    (!exposed.is_empty()).then(|| RowResult::missing(detail, next))
}

fn list_missing(
    chain: &ClosedChain,
    needed: &OpenPorts,
    live: Option<&LiveFacts>,
    wanted: &HostRequirements,
) -> Vec<Allow> {
    let parse_for_chain_family = |texts: &BTreeSet<String>| -> Vec<IpNet> {
        let networks = texts.iter().filter_map(|text| parse_network(text));
        networks.filter(|network| network.addr().is_ipv6() == chain.ipv6).collect()
    };
    let mut missing = Vec::new();
    if chain.name == "INPUT" {
        let nodes = parse_for_chain_family(&needed.nodes);
        let mut senders: Vec<Sender<'_>> =
            nodes.iter().flat_map(|network| list_senders(*network, live, wanted)).collect();
        // If no node is known, test whether the ports are open to everybody.
        if senders.is_empty() {
            senders
                .extend(parse_network(if chain.ipv6 { "::/0" } else { "0.0.0.0/0" }).map(|any| (any, None)));
        }
        missing.extend(list_missing_port_rules(chain, &needed.ports, &senders, None));
        for network in nodes {
            missing.extend(list_missing_port_rules(
                chain,
                &needed.node_only_ports,
                &list_senders(network, live, wanted),
                Some(network),
            ));
        }
    }
    for network in parse_for_chain_family(&needed.cluster_networks) {
        missing.extend((!chain.accepts_network(&network)).then_some(Allow::From(network)));
        // Traffic from outside to a Service is already addressed to a pod when it reaches this chain.
        if chain.name == "FORWARD" && !chain.accepts_destination(&network) {
            missing.push(Allow::To(network));
        }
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
    let address = live.and_then(|live| live.addresses.yes()?.iter().find(|local| nodes.contains(&local.ip)));
    let interface = address.map(|local| local.interface.as_str()).or_else(|| interface_name(live?, wanted));
    let peers = wanted.peers.yes().into_iter().flatten().filter(|peer| nodes.contains(*peer));
    let peers: Vec<Sender<'a>> = peers.map(|peer| (IpNet::from(*peer), interface)).collect();
    if peers.is_empty() { vec![(nodes, interface)] } else { peers }
}

/// One rule for each protocol with a port that some sender cannot reach. The rule admits `source`, or everybody.
fn list_missing_port_rules(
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
            senders.iter().any(|(from, interface)| !chain.accepts_port(protocol, *port, from, *interface))
        };
        let blocked: Vec<u16> = ports.filter(is_blocked).collect();
        missing.extend((!blocked.is_empty()).then_some(Allow::Ports(protocol, blocked, source)));
    }
    missing
}

fn render_rule(firewall: Firewall, chain: &ClosedChain, allow: &Allow) -> Vec<String> {
    let (source, destination, ports) = match allow {
        Allow::Ports(protocol, ports, source) => (*source, None, Some((protocol.word(), ports))),
        Allow::From(source) => (Some(*source), None, None),
        Allow::To(destination) => (None, Some(*destination), None),
    };
    let list =
        ports.map(|(protocol, ports)| (protocol, Vec::from_iter(ports.iter().map(u16::to_string)).join(",")));
    let mut words = Vec::new();
    match firewall {
        Firewall::Iptables => {
            words.push(format!("-A {}", chain.name));
            words.extend(source.map(|source| format!("-s {source}")));
            words.extend(destination.map(|destination| format!("-d {destination}")));
            words.extend(list.map(|(protocol, list)| format!("-p {protocol} -m multiport --dports {list}")));
            words.push("-j ACCEPT".to_owned());
        }
        Firewall::Nftables => {
            let family = if chain.ipv6 { "ip6" } else { "ip" };
            words.push(format!("insert rule {}", chain.native_name));
            words.extend(source.map(|source| format!("{family} saddr {source}")));
            words.extend(destination.map(|destination| format!("{family} daddr {destination}")));
            words.extend(list.map(|(protocol, list)| format!("{protocol} dport {{ {list} }}")));
            words.push("accept".to_owned());
        }
        Firewall::Ufw => {
            let [from, to] =
                [source, destination].map(|side| side.map_or("any".to_owned(), |side| side.to_string()));
            words.push(format!(
                "ufw {} from {from} to {to}",
                if chain.name == "INPUT" { "allow" } else { "route allow" }
            ));
            words.extend(list.map(|(protocol, list)| format!("port {list} proto {protocol}")));
        }
        Firewall::Firewalld => return render_for_firewalld(allow),
    }
    vec![words.join(" ")]
}

fn render_for_firewalld(allow: &Allow) -> Vec<String> {
    let mut options = Vec::new();
    match allow {
        Allow::Ports(protocol, ports, None) => {
            options.extend(ports.iter().map(|port| format!("--add-port={port}/{}", protocol.word())));
        }
        Allow::Ports(protocol, ports, Some(source)) => {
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
        Allow::To(_) => {}
    }
    options.iter().map(|option| format!("firewall-cmd --permanent {option}")).collect()
}
