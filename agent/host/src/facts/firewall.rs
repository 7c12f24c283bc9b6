//! Parses the configuration of ufw and firewalld, to find out whether they block the cluster's traffic, and finds
//! the includes of nftables files. A "closed" chain rejects or drops whatever its rules do not accept.

use std::collections::BTreeSet;

use super::iptables::{ClosedChain, closed_chain, parse_network};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
    Iptables,
    Nftables,
    Ufw,
    Firewalld,
}

/// The rules that a firewall loads at boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedRules {
    pub firewall: Firewall,
    /// The file with the rules, or the firewall's name if it is configured through commands.
    pub place: String,
    pub closed_chains: Vec<ClosedChain>,
}

/// The plain rules of ufw's `user.rules`, as `ufw allow` takes them: `6443/tcp`, `2379:2380/tcp`,
/// `from 10.42.0.0/16`, `proto udp from 10.0.0.0/24 to any port 8472`. Rules with more conditions (an interface, a
/// direction, a refusal) are left out, because they open less than Muster's.
pub fn parse_ufw(text: &str) -> BTreeSet<String> {
    let tuples = text.lines().filter_map(|line| line.strip_prefix("### tuple ### "));
    tuples.filter_map(parse_ufw_tuple).collect()
}

fn parse_ufw_tuple(tuple: &str) -> Option<String> {
    let fields: Vec<&str> = tuple.split_whitespace().filter(|field| !field.starts_with("comment=")).collect();
    // action, protocol, port, to, source port, from, direction
    let ["allow", protocol, port, to, "any", from, "in"] = fields[..] else { return None };
    let is_anywhere = |address: &str| matches!(address, "0.0.0.0/0" | "::/0");
    if !is_anywhere(to) {
        return None;
    }

    match (protocol, port) {
        ("any", "any") if !is_anywhere(from) => Some(format!("from {from}")),
        (_, "any") => None,
        ("tcp" | "udp", _) if is_anywhere(from) => Some(format!("{port}/{protocol}")),
        ("tcp" | "udp", _) => Some(format!("proto {protocol} from {from} to any port {port}")),
        _ => None,
    }
}

/// The rules with the comment `muster`, which ufw stores in hexadecimal.
pub fn parse_own_ufw(text: &str) -> BTreeSet<String> {
    text.lines().filter(|line| line.ends_with(" comment=6d7573746572")).flat_map(parse_ufw).collect()
}

/// The closed chains of ufw, from its `user.rules` or `user6.rules`, and `/etc/default/ufw`.
pub fn ufw_chains(rules: &str, defaults: &str, ipv6: bool) -> Vec<ClosedChain> {
    let rules: Vec<&str> = rules.lines().collect();
    let prefix = if ipv6 { "ufw6-user" } else { "ufw-user" };
    let drops_input = setting(defaults, "DEFAULT_INPUT_POLICY") != Some("ACCEPT");
    // For FORWARD only REJECT matters: ufw makes it a rule that precedes flannel's rules. DROP is only the chain's
    // policy, which applies after flannel has accepted its packets.
    let rejects_forward = setting(defaults, "DEFAULT_FORWARD_POLICY") == Some("REJECT");
    let input = closed_chain(&rules, "INPUT", &format!("{prefix}-input"), ipv6, drops_input);
    let forward = closed_chain(&rules, "FORWARD", &format!("{prefix}-forward"), ipv6, rejects_forward);
    [input, forward].into_iter().flatten().collect()
}

/// The value in a line such as `KEY="value"`.
pub fn setting<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let value = text.lines().rev().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='))?;
    Some(value.trim_matches('"'))
}

/// Translates firewalld's default zone and its zone `trusted` into an INPUT chain. There is no FORWARD chain,
/// because firewalld forwards the packets of trusted sources, and those that k3s has redirected to a pod.
/// `zone` and `trusted` are the zones' XML files.
pub fn firewalld_chain(zone: &str, trusted: &str, ipv6: bool) -> Option<ClosedChain> {
    let mut rules = Vec::new();
    for element in trusted.split('<').filter(|element| element.starts_with("source ")) {
        if let Some(source) = attribute(element, "address").and_then(parse_network) {
            rules.push(format!("-A zone -s {source} -j ACCEPT"));
        }
    }

    // The conditions of the rich rule that is being read. `None` outside one.
    let mut rich_rule: Option<String> = None;
    for element in zone.split('<') {
        let tag = element.split([' ', '>']).next().unwrap_or_default();
        match (tag, &mut rich_rule) {
            // A zone that accepts everything is not closed.
            ("zone", _) if attribute(element, "target") == Some("ACCEPT") => return None,
            ("rule", _) => rich_rule = Some(String::new()),
            ("/rule", _) => rich_rule = None,
            ("accept" | "accept/", Some(conditions)) => rules.push(format!("-A zone{conditions} -j ACCEPT")),
            (_, Some(conditions)) => conditions.push_str(&translate_condition(tag, element)),
            ("port", None) => {
                let Some(port) = translate_port(element) else { continue };
                rules.push(format!("-A zone{port} -j ACCEPT"));
            }
            (_, None) => {}
        }
    }
    let drops_by_default = true;
    closed_chain(&rules, "INPUT", "zone", ipv6, drops_by_default)
}

/// Translates an element of a rich rule into iptables options, with a leading space.
fn translate_condition(tag: &str, element: &str) -> String {
    match (tag, attribute(element, "address")) {
        ("port", _) => translate_port(element).unwrap_or_default(),
        ("source", Some(address)) if !element.contains("invert=") => format!(" -s {address}"),
        // Limit a rule with an unknown condition to loopback, so that it counts as opening no port.
        _ => " -i lo".to_owned(),
    }
}

fn translate_port(element: &str) -> Option<String> {
    let protocol = attribute(element, "protocol")?;
    let ports = attribute(element, "port")?.replace('-', ":");
    Some(format!(" -p {protocol} --dport {ports}"))
}

fn attribute<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    element.split_once(&format!(" {name}=\""))?.1.split('"').next()
}

/// The absolute paths in the `include` lines of an nftables file. A path may have a `*` in its file name.
pub fn nftables_includes(text: &str) -> Vec<String> {
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    lines
        .filter_map(|line| {
            let name = line.strip_prefix("include")?.trim().trim_end_matches(';').trim();
            let name = name.strip_prefix('"')?.strip_suffix('"')?;
            (name.starts_with('/') && !name.contains(['?', '['])).then(|| name.to_owned())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_rules_of_ufw_are_read_and_narrower_ones_do_not_count() {
        let text = "*filter\n### RULES ###\n\n\
            ### tuple ### allow tcp 22 0.0.0.0/0 any 0.0.0.0/0 in\n-A ufw-user-input -p tcp --dport 22 -j ACCEPT\n\n\
            ### tuple ### allow tcp 2379:2380 0.0.0.0/0 any 0.0.0.0/0 in comment=6d7573746572\n\
            ### tuple ### allow any any 0.0.0.0/0 any 10.42.0.0/16 in\n\
            ### tuple ### deny tcp 6443 0.0.0.0/0 any 0.0.0.0/0 in\n\
            ### tuple ### allow tcp 10250 0.0.0.0/0 any 10.0.0.0/24 in\n\
            ### tuple ### allow tcp 9000 0.0.0.0/0 any 0.0.0.0/0 in_eth0\n### END RULES ###\n";
        assert_eq!(
            parse_ufw(text).into_iter().collect::<Vec<_>>(),
            ["22/tcp", "2379:2380/tcp", "from 10.42.0.0/16", "proto tcp from 10.0.0.0/24 to any port 10250"]
        );
        assert_eq!(Vec::from_iter(parse_own_ufw(text)), ["2379:2380/tcp"]);
        assert!(parse_ufw("").is_empty());
    }

    #[test]
    fn included_files_are_listed() {
        let rhel = "# include \"/etc/nftables/router.nft\"\ninclude \"/etc/nftables/main.nft\"\ninclude \"/etc/nft/*.nft\";\n";
        assert_eq!(nftables_includes(rhel), ["/etc/nftables/main.nft", "/etc/nft/*.nft"]);
    }
}
