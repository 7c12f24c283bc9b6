//! Checks that the host's firewalls admit the cluster's traffic. With `host.firewall = "open"`, it plans the rules
//! for ufw and firewalld. In all other cases it only advises the operator.

mod advice;

use muster_core::types::{Known, Unread};

use super::managed_file::managed_file;
use super::{HostAct, HostRequirements, HostVerdict, RowResult, node_networks};
use crate::facts::firewall::Firewall;
use crate::ports::opens_node_only_port;
use crate::{FIREWALLD_FILES, HostFacts, OpenPorts, render};

/// The firewall's row in the host checks. `None` if no firewall is enabled, unless the settings ask to open one.
pub(super) fn judge(facts: &HostFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let files = &facts.files;
    let has_firewalld =
        try_fact!(files.enabled_units).is_some_and(|enabled| enabled.contains("firewalld.service"));
    let has_ufw = try_fact!(files.ufw).is_some();
    let needed = match find_needed_ports(facts, wanted) {
        Ok(needed) => needed,
        Err(unread) => return Some(RowResult::unknown(&unread)),
    };

    let mut results = Vec::new();
    if wanted.open_firewall
        && let Some(needed) = &needed
    {
        if has_firewalld {
            results.extend(plan_firewalld_policies(facts, needed));
        }
        if has_ufw {
            results.push(plan_ufw_rules(facts, &needed.ufw_rules()));
        }
    }
    results.extend(advise_on_unopened_firewalls(facts, needed.as_ref(), wanted));

    let has_firewall = has_ufw || has_firewalld || !results.is_empty();
    if has_firewall {
        Some(merge_results(results))
    } else if wanted.open_firewall {
        Some(RowResult::ok("nothing to open: neither ufw nor firewalld is on"))
    } else {
        None
    }
}

/// The ports to open, with the nodes to which some of them are limited. `None` while the configuration is unknown.
fn find_needed_ports(facts: &HostFacts, wanted: &HostRequirements) -> Result<Option<OpenPorts>, Unread> {
    let Some(ports) = wanted.ports_to_open.clone() else { return Ok(None) };
    let nodes = match &facts.live {
        Some(live) => node_networks::list(live, wanted)?,
        // An OS image knows no nodes, so the ports that only nodes may reach are opened at boot.
        None => Default::default(),
    };
    Ok(Some(OpenPorts { nodes, ..ports }))
}

/// Tells the operator what is missing in each firewall that Muster does not open itself.
fn advise_on_unopened_firewalls(
    facts: &HostFacts,
    needed: Option<&OpenPorts>,
    wanted: &HostRequirements,
) -> Vec<RowResult> {
    let firewalls = match &facts.files.firewalls {
        Known::Yes(firewalls) => firewalls,
        Known::Absent => return Vec::new(),
        Known::Unknown(unread) => return vec![RowResult::unknown(unread)],
    };
    let mut results = Vec::new();
    for rules in firewalls {
        let can_open = matches!(rules.firewall, Firewall::Ufw | Firewall::Firewalld);
        let is_opened_by_muster = can_open && wanted.open_firewall && needed.is_some();
        if !is_opened_by_muster {
            results.extend(advice::judge(rules, needed, facts.live.as_ref(), wanted));
        }
    }
    results
}

/// Merges the results of all firewalls into one. `Unknown` wins over `Missing`, and `Missing` over `Ok`.
fn merge_results(results: Vec<RowResult>) -> RowResult {
    let mut merged = RowResult::ok("open for k3s");
    let mut problems = Vec::new();
    for result in results {
        if result.verdict != HostVerdict::Ok {
            problems.push(result.detail);
            if merged.verdict != HostVerdict::Unknown {
                merged.verdict = result.verdict;
            }
        }
        merged.steps.extend(result.steps);
        merged.findings.extend(result.findings);
    }
    if !problems.is_empty() {
        merged.detail = problems.join("; ");
    }
    merged
}

fn plan_firewalld_policies(facts: &HostFacts, needed: &OpenPorts) -> Vec<RowResult> {
    let current_files = FIREWALLD_FILES.iter().zip(&facts.files.firewalld_policies);
    let mut results = Vec::new();
    for ((path, before), text) in current_files.zip(render::firewalld_policies(needed)) {
        let unreadable_input = None;
        results.push(managed_file(path, before, Some(text), facts.owner, unreadable_input));
    }
    results
}

/// Plans the ufw rules that are missing. Only when all are there does it plan to delete outdated rules.
fn plan_ufw_rules(facts: &HostFacts, rules: &[String]) -> RowResult {
    let existing_rules = try_fact!(facts.files.ufw_rules);
    let lacking: Vec<&String> =
        rules.iter().filter(|rule| existing_rules.is_none_or(|all| !all.contains(*rule))).collect();
    if lacking.is_empty() {
        return plan_ufw_deletions(facts, rules);
    }
    let lacking_list = lacking.iter().map(|rule| rule.as_str()).collect::<Vec<_>>().join(", ");
    if facts.live.is_none() {
        return RowResult::missing(
            format!("ufw lacks {lacking_list}"),
            "muster apply adds them on the running machine: ufw cannot be told about an image",
        );
    }
    let steps = lacking.into_iter().map(|rule| HostAct::UfwAllow { rule: rule.clone() }).collect();
    RowResult::with_steps(format!("ufw lacks {lacking_list}"), steps)
}

/// Plans to delete Muster's own ufw rules that open VXLAN or etcd to others than the current nodes.
fn plan_ufw_deletions(facts: &HostFacts, rules: &[String]) -> RowResult {
    let musters_rules = try_fact!(facts.files.ufw_muster_rules).into_iter().flatten();
    let surplus = musters_rules.filter(|rule| opens_node_only_port(rule) && !rules.contains(rule));
    let steps: Vec<HostAct> = surplus.map(|rule| HostAct::UfwDelete { rule: rule.clone() }).collect();
    // ufw cannot change the rules of an OS image.
    let is_image = facts.live.is_none();
    if steps.is_empty() || is_image {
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

    fn wanted(open_firewall: bool) -> HostRequirements {
        let ports = OpenPorts::new(WantedRole::Auto, "vxlan", 7846, &["10.42.0.0/16", "10.43.0.0/16"]);
        HostRequirements {
            ports_to_open: Some(ports),
            open_firewall,
            peers: Known::Yes([[10, 0, 0, 2].into()].into()),
            ..HostRequirements::default()
        }
    }

    fn row(root: &std::path::Path, wanted: &HostRequirements) -> (Vec<String>, Vec<String>) {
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
        let drops = "/etc/nftables.conf ends INPUT with policy DROP";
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
        let named = |file: &str| vec![format!("{file} ends INPUT with policy DROP")];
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
        facts.files.enabled_units = Known::Yes(["firewalld.service".to_owned()].into());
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

        let only_peer_port = format!("{lines}\n-A INPUT -p tcp --dport 2380 -j ACCEPT");
        put(tree.path(), "/etc/iptables/rules.v4", &reject_all_but_ssh(&only_peer_port));
        let exposed = "/etc/iptables/rules.v4 accepts TCP 2380 from every address";
        assert_eq!(row(tree.path(), &wanted(false)).1, [exposed]);
    }

    fn advice(root: &std::path::Path) -> Vec<String> {
        let judged = judge(&probe_as(&Tree::new(root), Scope::Live), &wanted(false));
        let Some((_, _, next)) = judged.iter().flat_map(|judged| &judged.findings).next() else {
            return Vec::new();
        };
        next.split_once(": ").unwrap().1.split("; ").map(str::to_owned).collect()
    }

    #[test]
    fn the_lines_for_nftables_admit_visitors_and_end_the_finding() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/etc/systemd/system/sysinit.target.wants/nftables.service", "");
        let rules = "table inet wall {\n chain in { type filter hook input priority 0; tcp dport 6443 accept; reject; }\n \
                     chain through { type filter hook forward priority 0; policy drop; }\n}\n";
        put(tree.path(), "/etc/nftables.conf", rules);
        let lines = advice(tree.path());
        for line in [
            "insert rule inet wall in tcp dport { 7846,10250 } accept",
            "insert rule inet wall in ip saddr 10.0.0.0/24 udp dport { 8472 } accept",
            "insert rule inet wall through ip daddr 10.42.0.0/16 accept",
        ] {
            assert!(lines.iter().any(|one| one == line), "{line}: {lines:?}");
        }
        put(tree.path(), "/etc/nftables.conf", &format!("{rules}{}\n", lines.join("\n")));
        assert_eq!(advice(tree.path()), [""; 0]);
    }

    #[test]
    fn a_firewall_that_admits_the_whole_network_lacks_only_the_pods() {
        let ufw = copy_of("ubuntu-22.04.server.by-hand");
        put(ufw.path(), "/etc/ufw/user.rules", "-A ufw-user-input -s 10.0.0.0/8 -j ACCEPT\n");
        assert_eq!(advice(ufw.path()), [""; 0]);
        put(ufw.path(), "/etc/ufw/user.rules", "-A ufw-user-input -s 10.0.0.0/24 -j ACCEPT\n");
        let pods = ["ufw allow from 10.42.0.0/16 to any", "ufw allow from 10.43.0.0/16 to any"];
        assert_eq!(advice(ufw.path()), pods);

        let firewalld = copy_of("rocky-9.minimal.by-hand");
        let zone =
            "<zone>\n<rule family=\"ipv4\">\n<source address=\"10.0.0.0/24\"/>\n<accept/>\n</rule>\n</zone>";
        put(firewalld.path(), "/etc/firewalld/zones/public.xml", zone);
        put(
            firewalld.path(),
            "/etc/firewalld/zones/trusted.xml",
            "<zone><source address=\"10.43.0.0/16\"/></zone>",
        );
        let pods =
            ["firewall-cmd --permanent --zone=trusted --add-source=10.42.0.0/16", "firewall-cmd --reload"];
        assert_eq!(advice(firewalld.path()), pods);
        let only_ssh = zone.replace("<accept/>", "<service name=\"ssh\"/><accept/>");
        put(firewalld.path(), "/etc/firewalld/zones/public.xml", &only_ssh);
        assert_eq!(advice(firewalld.path())[0], "firewall-cmd --permanent --add-port=6443/tcp");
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
        let wanted = HostRequirements { interface: Some("eth0".into()), ..wanted(true) };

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
        assert!(
            row(tree.path(), &wanted(false)).1[0]
                .starts_with("/etc/nftables.d/own.nft ends INPUT with REJECT")
        );
    }
}
