//! Reports the firewall of the host, or opens it if that is configured.

use std::collections::BTreeSet;

use ipnet::IpNet;
use muster_core::profile::Protocol;
use muster_core::types::Known;

use super::managed_file::managed_file;
use super::{HostAct, HostVerdict, HostWanted, RowResult, node_networks};
use crate::facts::SavedRules;
use crate::facts::iptables::ClosedChain;
use crate::ports::opens_node_port;
use crate::{FIREWALLD_FILES, HostFacts, OpenPorts, render};

/// There is no row if no firewall starts, unless the settings ask to open one.
pub(super) fn judge(facts: &HostFacts, wanted: &HostWanted) -> Option<RowResult> {
    let files = &facts.files;
    let enabled = try_fact!(files.enabled);
    let starts = |unit: &str| enabled.is_some_and(|enabled| enabled.contains(unit));
    let (firewalld, ufw) = (starts("firewalld.service"), try_fact!(files.ufw).is_some());
    let drops = try_fact!(files.nftables_drops).filter(|_| starts("nftables.service"));
    let nftables: Vec<&str> = drops.into_iter().flatten().map(String::as_str).collect();
    // An image has no addresses, so its machines open these ports when they boot.
    let live = facts.live.as_ref().filter(|_| wanted.opening.is_some());
    let nodes = match live.map(|live| node_networks::list(live, wanted)).transpose() {
        Ok(nodes) => nodes.unwrap_or_default(),
        Err(unread) => return Some(RowResult::unknown(&unread)),
    };
    let opening = wanted.opening.clone().map(|opening| OpenPorts { nodes, ..opening });
    let opening = opening.as_ref();
    let iptables: Vec<RowResult> = match &files.iptables {
        Known::Yes(saved) => saved.iter().filter_map(|rules| with_iptables(rules, opening, wanted)).collect(),
        Known::Absent => Vec::new(),
        Known::Unknown(unread) => vec![RowResult::unknown(unread)],
    };
    if !ufw && !firewalld && nftables.is_empty() && iptables.is_empty() {
        return wanted
            .open_firewall
            .then(|| RowResult::ok("nothing to open: neither ufw nor firewalld is on"));
    }
    let mut parts = Vec::new();
    if let Some(opening) = opening.filter(|_| wanted.open_firewall) {
        if firewalld {
            let policies = FIREWALLD_FILES.iter().zip(&files.firewalld_policies);
            for ((path, before), text) in policies.zip(render::firewalld_policies(opening)) {
                parts.push(managed_file(path, before, Some(text), facts.owner, None));
            }
        }
        parts.extend(ufw.then(|| with_ufw(facts, &opening.ufw_rules())));
    } else if ufw || firewalld {
        let names: Vec<&str> =
            ufw.then_some("ufw").into_iter().chain(firewalld.then_some("firewalld")).collect();
        let next = match opening {
            Some(opening) => format!("host.firewall = \"open\", or allow by hand: {}", opening.describe()),
            None => "allow the ports of docs/host.md and the networks of pods and services".to_owned(),
        };
        parts.push(RowResult::missing(format!("{} starts at boot", names.join(" and ")), next));
    }
    if !nftables.is_empty() {
        // An accept in a table of ours would not overrule a drop in another.
        let ports = opening.map_or_else(|| "the ports of docs/host.md".to_owned(), OpenPorts::describe);
        let detail = format!("{} has a chain that drops what it does not know", nftables.join(" and "));
        let next = format!("accept there, by hand: {ports}");
        parts.push(RowResult::missing(detail + cannot_open(wanted), next));
    }
    Some(merged(parts.into_iter().chain(iptables)))
}

/// The end of a finding about rules that Muster never changes, if the settings expect it to.
fn cannot_open(wanted: &HostWanted) -> &'static str {
    if wanted.open_firewall { " (host.firewall = \"open\" opens only ufw and firewalld)" } else { "" }
}

/// Names the chains that refuse traffic of the cluster, and the rules that would let it through.
fn with_iptables(rules: &SavedRules, opening: Option<&OpenPorts>, wanted: &HostWanted) -> Option<RowResult> {
    if rules.ipv6 && !wanted.ipv6 {
        return None;
    }
    let (mut ends, mut lines) = (Vec::new(), Vec::new());
    for chain in &rules.closed {
        let missing = match opening {
            Some(opening) => missing_rules(chain, opening, rules.ipv6),
            None => vec!["rules for the ports of docs/host.md".to_owned()],
        };
        if !missing.is_empty() {
            ends.push(format!("{} with {}", chain.name, chain.end));
            lines.extend(missing);
        }
    }
    lines.dedup();
    let (path, family) = (rules.path, if rules.ipv6 { "ip6tables" } else { "iptables" });
    // Loading the file flushes the rules of a running k3s, which writes them again when it starts.
    let load = if wanted.k3s_runs { "reboot".to_owned() } else { format!("run {family}-restore < {path}") };
    let exposed = opening.map(|opening| list_exposed(rules, opening)).unwrap_or_default();
    if ends.is_empty() && !exposed.is_empty() {
        return Some(RowResult::missing(
            format!("{path} accepts {} from every address", exposed.join(" and ")),
            format!(
                "give those ports a rule of their own in that file, with -s and the nodes' addresses, then {load}"
            ),
        ));
    }
    (!ends.is_empty()).then(|| {
        RowResult::missing(
            format!("{path} ends {}{}", ends.join(" and "), cannot_open(wanted)),
            format!("add these lines to that file, above its other rules, then {load}: {}", lines.join("; ")),
        )
    })
}

/// The ports that only nodes may reach, and that a rule opens to everybody.
fn list_exposed(rules: &SavedRules, opening: &OpenPorts) -> Vec<String> {
    let Some(input) = rules.closed.iter().find(|chain| chain.name == "INPUT") else { return Vec::new() };
    let exposed =
        opening.node_ports.iter().filter(|(protocol, first, _)| input.exposes_port(*protocol, *first));
    exposed.map(|(protocol, first, _)| format!("{} {first}", protocol.word().to_uppercase())).collect()
}

/// The lines that a chain lacks, in the syntax of its file.
fn missing_rules(chain: &ClosedChain, opening: &OpenPorts, ipv6: bool) -> Vec<String> {
    let networks = opening.networks.iter().filter_map(|network| network.parse::<IpNet>().ok());
    let networks: Vec<IpNet> = networks.filter(|network| network.addr().is_ipv6() == ipv6).collect();
    let mut lines = Vec::new();
    if chain.name == "INPUT" {
        lines.extend(
            list_closed(chain, &opening.ports, &networks).iter().map(|rule| format!("-A INPUT {rule}")),
        );
        let mut sources: Vec<&str> =
            opening.nodes.iter().map(String::as_str).filter(|nodes| nodes.contains(':') == ipv6).collect();
        if sources.is_empty() {
            sources.push("ADDRESS-OF-EACH-NODE");
        }
        for rule in list_closed(chain, &opening.node_ports, &networks) {
            lines.extend(sources.iter().map(|source| format!("-A INPUT -s {source} {rule}")));
        }
    }
    for network in networks.iter().filter(|network| !chain.accepts_network(network)) {
        lines.push(format!("-A {} -s {network} -j ACCEPT", chain.name));
        if chain.name == "FORWARD" {
            lines.push(format!("-A FORWARD -d {network} -j ACCEPT"));
        }
    }
    lines
}

/// The ends of the rules that would accept these ports, one for each protocol with a closed one.
fn list_closed(
    chain: &ClosedChain,
    ports: &BTreeSet<(Protocol, u16, u16)>,
    networks: &[IpNet],
) -> Vec<String> {
    let mut rules = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let ports =
            ports.iter().filter(|(of, ..)| *of == protocol).flat_map(|(_, first, last)| *first..=*last);
        let closed = ports.filter(|port| !chain.accepts_port(protocol, *port, networks));
        let closed: Vec<String> = closed.map(|port| port.to_string()).collect();
        if !closed.is_empty() {
            rules.push(format!(
                "-p {} -m multiport --dports {} -j ACCEPT",
                protocol.word(),
                closed.join(",")
            ));
        }
    }
    rules
}

/// Merges the results of all firewalls into that of the row. The worst verdict counts.
fn merged(parts: impl Iterator<Item = RowResult>) -> RowResult {
    let (mut judged, mut details) = (RowResult::ok(""), Vec::new());
    for part in parts {
        if part.verdict != HostVerdict::Ok {
            details.push(part.detail);
            if judged.verdict != HostVerdict::Unknown {
                judged.verdict = part.verdict;
            }
        }
        judged.steps.extend(part.steps);
        judged.findings.extend(part.findings);
    }
    judged.detail = if details.is_empty() { "open for k3s".to_owned() } else { details.join("; ") };
    judged
}

fn with_ufw(facts: &HostFacts, rules: &[String]) -> RowResult {
    let there = try_fact!(facts.files.ufw_rules);
    let lacking: Vec<&String> =
        rules.iter().filter(|rule| there.is_none_or(|all| !all.contains(*rule))).collect();
    if lacking.is_empty() {
        return without_surplus(facts, rules);
    }
    let words = lacking.iter().map(|rule| rule.as_str()).collect::<Vec<_>>().join(", ");
    if facts.live.is_none() {
        return RowResult::missing(
            format!("ufw lacks {words}"),
            "muster apply adds them on the running machine: ufw cannot be told about an image",
        );
    }
    let steps = lacking.into_iter().map(|rule| HostAct::UfwAllow { rule: rule.clone() }).collect();
    RowResult::with_steps(format!("ufw lacks {words}"), steps)
}

/// Deletes Muster's rules that open VXLAN or etcd to others than the nodes. This waits until the nodes' rules are there.
fn without_surplus(facts: &HostFacts, rules: &[String]) -> RowResult {
    let own = try_fact!(facts.files.ufw_own_rules).filter(|_| facts.live.is_some());
    let surplus = own.into_iter().flatten().filter(|rule| opens_node_port(rule) && !rules.contains(rule));
    let steps: Vec<HostAct> = surplus.map(|rule| HostAct::UfwDelete { rule: rule.clone() }).collect();
    if steps.is_empty() {
        return RowResult::ok("ufw has every rule");
    }
    RowResult::with_steps("ufw admits others than the nodes to VXLAN or etcd", steps)
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::WantedRole;
    use muster_sys::edge::fs;
    use muster_sys::edge::net::netif::Address;

    use super::*;
    use crate::testing::{PlayedMachine, copy_of, put};
    use crate::{FileState, Scope, Tree, plan, probe_as};

    fn wanted(open_firewall: bool) -> HostWanted {
        let opening = OpenPorts::new(WantedRole::Auto, "vxlan", 7846, &["10.42.0.0/16", "10.43.0.0/16"]);
        HostWanted {
            opening: Some(opening),
            open_firewall,
            peers: Known::Yes([[10, 0, 0, 2].into()].into()),
            ..HostWanted::default()
        }
    }

    fn row(root: &std::path::Path, wanted: &HostWanted) -> (Vec<String>, Vec<String>) {
        let judged = plan(&probe_as(&Tree::new(root), Scope::Live), wanted);
        let steps =
            judged.steps.iter().filter(|step| step.row == "firewall").map(|step| step.act.to_string());
        let findings = judged.findings.iter().filter(|finding| finding.row == "firewall");
        (steps.collect(), findings.map(|finding| finding.why.detail.to_string()).collect())
    }

    #[test]
    fn a_firewall_is_opened_only_when_asked_and_one_of_nftables_never() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        let root = tree.path();
        assert_eq!(row(root, &wanted(true)), (vec![], vec![]));
        put(root, "/etc/ufw/ufw.conf", "ENABLED=yes\n");
        put(root, "/etc/ufw/user.rules", "### tuple ### allow tcp 6443 0.0.0.0/0 any 0.0.0.0/0 in\n");
        put(root, "/etc/ufw/user6.rules", "");
        assert_eq!(row(root, &wanted(false)), (vec![], vec!["ufw starts at boot".to_owned()]));
        let (steps, findings) = row(root, &wanted(true));
        assert_eq!((steps.len(), findings), (7, vec![]));
        assert_eq!(steps[3], "ufw allow proto tcp from 10.0.0.0/24 to any port 2379:2380");
        assert!(!steps.contains(&"ufw allow 6443/tcp".to_owned()), "it was allowed already: {steps:?}");

        put(root, "/etc/nftables.conf", "chain i { type filter hook input priority 0; policy drop; }\n");
        put(root, "/etc/systemd/system/sysinit.target.wants/nftables.service", "");
        put(root, "/etc/systemd/system/multi-user.target.wants/firewalld.service", "");
        let (steps, findings) = row(root, &wanted(true));
        let drops = "/etc/nftables.conf has a chain that drops what it does not know";
        assert_eq!(findings, [format!("{drops} (host.firewall = \"open\" opens only ufw and firewalld)")]);
        assert_eq!(steps[0], "write /etc/firewalld/policies/muster-host.xml");
        assert_eq!(steps.len(), 9);
    }

    #[test]
    fn the_files_of_rhel_and_the_runlevels_of_openrc_are_read() {
        let drops = "table inet f {\n chain i {\n  type filter hook input priority 0; policy drop;\n }\n}\n";
        let rhel = copy_of("rocky-9.minimal.by-hand");
        put(rhel.path(), "/etc/sysconfig/nftables.conf", "include \"/etc/nftables/main.nft\"\n");
        put(rhel.path(), "/etc/nftables/main.nft", drops);
        let said = |root: &std::path::Path| row(root, &wanted(false)).1;
        let named = |file: &str| vec![format!("{file} has a chain that drops what it does not know")];
        assert!(!said(rhel.path()).concat().contains("nftables"), "it is not enabled");
        put(rhel.path(), "/etc/systemd/system/multi-user.target.wants/nftables.service", "");
        assert!(said(rhel.path()).contains(&named("/etc/nftables/main.nft")[0]), "{:?}", said(rhel.path()));

        let alpine = copy_of("alpine-3.20.by-hand");
        put(alpine.path(), "/etc/nftables.nft", drops);
        put(alpine.path(), "/etc/runlevels/boot/hostname", "");
        assert_eq!(said(alpine.path()), Vec::<String>::new());
        put(alpine.path(), "/etc/runlevels/default/nftables", "");
        assert_eq!(said(alpine.path()), named("/etc/nftables.nft"));
        put(alpine.path(), "/etc/runlevels/default/firewalld", "");
        assert_eq!(said(alpine.path())[0], "firewalld starts at boot");
        // Leftovers of another init system start nothing.
        fs::create_directory(&alpine.path().join("usr/lib/systemd/system"), 0o755).unwrap();
        assert_eq!(said(alpine.path()), Vec::<String>::new());
    }

    #[test]
    fn what_cannot_be_read_opens_nothing() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/etc/ufw/ufw.conf", "ENABLED=yes\n");
        let mut facts = probe_as(&Tree::new(tree.path()), Scope::Live);
        facts.files.ufw_rules = Known::unknown("/etc/ufw/user.rules", "blinded");
        let judged = judge(&facts, &wanted(true)).unwrap();
        assert_eq!((judged.steps.len(), judged.verdict), (0, super::super::HostVerdict::Unknown));
        let link: FileState = FileState::null_link();
        facts.files.ufw = Known::Absent;
        facts.files.enabled = Known::Yes(["firewalld.service".to_owned()].into());
        facts.files.firewalld_policies = [Known::Yes(link), Known::Absent];
        let judged = judge(&facts, &wanted(true)).unwrap();
        assert_eq!(judged.steps.len(), 1, "a link in the place of the file stays");
    }

    /// The rules of Oracle Cloud's Ubuntu image, with more rules at the top.
    fn reject_all_but_ssh(more: &str) -> String {
        format!(
            "*filter\n:INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n{more}\n-A INPUT -i lo -j ACCEPT\n\
             -A INPUT -p icmp -j ACCEPT\n-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT\n\
             -A INPUT -p tcp --dport 22 -j ACCEPT\n-A INPUT -j REJECT --reject-with icmp-host-prohibited\n\
             -A FORWARD -j REJECT --reject-with icmp-host-prohibited\nCOMMIT\n"
        )
    }

    #[test]
    fn saved_iptables_rules_are_named_and_the_advised_lines_end_the_finding() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/etc/iptables/rules.v4", &reject_all_but_ssh(""));
        let judged = judge(&probe_as(&Tree::new(tree.path()), Scope::Live), &wanted(false)).unwrap();
        let (_, detail, next) = &judged.findings[0];
        assert_eq!(detail, "/etc/iptables/rules.v4 ends INPUT with REJECT and FORWARD with REJECT");
        assert!(
            next.contains("-A INPUT -p tcp -m multiport --dports 6443,7846,10250 -j ACCEPT")
                && next.contains("-A INPUT -s 10.0.0.0/24 -p tcp -m multiport --dports 2379,2380 -j ACCEPT")
                && next.contains("-A INPUT -s 10.0.0.0/24 -p udp -m multiport --dports 8472 -j ACCEPT"),
            "{next}"
        );
        let lines = next.split_once(": ").unwrap().1.replace("; ", "\n");
        put(tree.path(), "/etc/iptables/rules.v4", &reject_all_but_ssh(&lines));
        assert_eq!(row(tree.path(), &wanted(false)), (vec![], vec![]));

        put(
            tree.path(),
            "/etc/iptables/rules.v4",
            &reject_all_but_ssh(&lines.replace("-s 10.0.0.0/24 ", "")),
        );
        let exposed = "/etc/iptables/rules.v4 accepts TCP 2379 and UDP 8472 from every address";
        assert_eq!(row(tree.path(), &wanted(false)).1, [exposed]);
    }

    #[test]
    fn private_nodes_are_admitted_by_their_subnet_and_public_ones_one_by_one() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        let mut live = probe_as(&Tree::new(tree.path()), Scope::Live).live.unwrap();
        let address =
            |ip: &str, prefix| Address { interface: "eth0".into(), ip: ip.parse().unwrap(), prefix };
        live.addresses =
            Known::Yes(vec![address("10.0.16.5", 20), address("203.0.113.5", 24), address("fe80::5", 64)]);
        live.vxlan_peers = Known::Yes(vec![[10, 0, 20, 9].into(), [203, 0, 113, 9].into()]);
        let wanted = HostWanted { interface: Some("eth0".into()), ..wanted(true) };

        let nodes = node_networks::list(&live, &wanted).unwrap();
        assert_eq!(Vec::from_iter(nodes), ["10.0.0.0/24", "10.0.16.0/20", "203.0.113.9"]);
    }

    #[tokio::test]
    async fn musters_rules_for_everybody_give_way_to_those_for_the_nodes() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/etc/ufw/ufw.conf", "ENABLED=yes\n");
        let rules = "### tuple ### allow udp 8472 0.0.0.0/0 any 0.0.0.0/0 in comment=6d7573746572\n\
                     ### tuple ### allow udp 8472 0.0.0.0/0 any 192.0.2.1 in\n";
        put(tree.path(), "/etc/ufw/user.rules", rules);

        let prepared = crate::prepare(&mut PlayedMachine::new(tree.path()), &wanted(true)).await.unwrap();
        let steps =
            prepared.reports.iter().map(|report| report.what.as_str()).filter(|what| what.contains("8472"));
        assert_eq!(
            Vec::from_iter(steps),
            ["ufw allow proto udp from 10.0.0.0/24 to any port 8472", "ufw delete allow 8472/udp"]
        );
    }

    #[test]
    fn the_rules_of_a_disabled_iptables_service_do_not_count() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/etc/sysconfig/iptables", &reject_all_but_ssh(""));
        put(tree.path(), "/usr/lib/systemd/system/iptables.service", "");
        put(tree.path(), "/etc/systemd/system/basic.target.wants/other.service", "");
        assert!(row(tree.path(), &wanted(true)).1.is_empty());
        put(tree.path(), "/etc/systemd/system/basic.target.wants/iptables.service", "");
        assert!(row(tree.path(), &wanted(true)).1[0].ends_with("opens only ufw and firewalld)"));
    }

    #[test]
    fn nftables_files_that_are_included_by_a_pattern_are_read() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/etc/systemd/system/sysinit.target.wants/nftables.service", "");
        put(tree.path(), "/etc/nftables.conf", "include \"/etc/nftables.d/*.nft\"\n");
        put(
            tree.path(),
            "/etc/nftables.d/own.nft",
            "chain i {\n type filter hook input priority 0;\n reject\n}\n",
        );
        assert!(row(tree.path(), &wanted(false)).1[0].starts_with("/etc/nftables.d/own.nft has a chain"));
    }
}
