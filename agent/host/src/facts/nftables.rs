//! Finds out which traffic an nftables.conf(5) blocks, by translating its rules into those of iptables. A rule
//! with an unknown condition is left out, so it counts as neither accepting nor blocking anything.

use std::collections::BTreeMap;

use super::iptables::{ClosedChain, closed_chain, parse_network};

/// The input and forward base chains that refuse whatever they have not accepted. An `inet` chain is listed twice, for
/// IPv4 and for IPv6.
pub fn closed_chains(text: &str) -> Vec<ClosedChain> {
    let statements = split_statements(text);
    // The table and the chain that are being read, with their full names, such as `inet filter input`.
    let mut table = "ip filter".to_owned();
    let mut chain = String::new();
    let mut variables = BTreeMap::new();
    let mut rules: Vec<String> = Vec::new();
    // Each base chain, after the name of the iptables chain that has the same hook.
    let mut base_chains = Vec::new();
    let mut with_drop_policy = Vec::new();
    for statement in &statements {
        let unexpanded = statement.split_whitespace();
        let words: Vec<&str> = unexpanded.map(|word| variables.get(word).copied().unwrap_or(word)).collect();
        match words[..] {
            ["define", name, "=", value] => {
                variables.insert(format!("${name}"), value);
            }
            ["table", name] => table = format!("ip {name}"),
            ["table", family, name] => table = format!("{family} {name}"),
            ["chain", name] => chain = format!("{table} {name}"),
            ["add", "chain", family, table, name] => chain = format!("{family} {table} {name}"),
            ["type", _, "hook", "input", ..] => base_chains.push(("INPUT", chain.clone())),
            ["type", _, "hook", "forward", ..] => base_chains.push(("FORWARD", chain.clone())),
            ["policy", "drop"] => with_drop_policy.push(chain.clone()),
            ["add", "rule", family, table, name, ref rule @ ..] => {
                rules.extend(translate(&format!("{family} {table} {name}"), rule));
            }
            // `insert` puts its rule before all others.
            ["insert", "rule", family, table, name, ref rule @ ..] => {
                rules.splice(0..0, translate(&format!("{family} {table} {name}"), rule));
            }
            _ => rules.extend(translate(&chain, &words)),
        }
    }

    let mut closed = Vec::new();
    for (name, chain) in base_chains {
        for (family, ipv6) in [("ip ", false), ("ip6 ", true)] {
            if chain.starts_with(family) || chain.starts_with("inet ") {
                closed.extend(closed_chain(&rules, name, &chain, ipv6, with_drop_policy.contains(&chain)));
            }
        }
    }
    closed
}

/// The statements, without comments. A set such as `{ 80, 443 }` and a quoted text become one word each.
fn split_statements(text: &str) -> Vec<String> {
    let (mut statements, mut statement) = (Vec::new(), String::new());
    let mut in_set = false;
    for line in text.replace("\\\n", " ").lines() {
        let mut is_quoted = false;
        for character in line.chars() {
            match character {
                '"' => is_quoted = !is_quoted,
                ' ' | '#' | ';' | '{' | '}' if is_quoted => statement.push('_'),
                '#' => break,
                '}' if in_set => in_set = false,
                ' ' | '\t' if in_set => {}
                '{' if !opens_block(&statement) => in_set = true,
                '{' | '}' | ';' => statements.push(std::mem::take(&mut statement)),
                _ => statement.push(character),
            }
        }
        if !in_set {
            statements.push(std::mem::take(&mut statement));
        }
    }
    statements
}

fn opens_block(statement: &str) -> bool {
    statement.split_whitespace().take(2).any(|word| matches!(word, "table" | "chain" | "set" | "map"))
}

/// Translates one rule into iptables rules, one for each source address. Empty if the rule is not understood.
fn translate(chain: &str, mut words: &[&str]) -> Vec<String> {
    // An iptables chain's name is one word, so it becomes `family/table/chain`.
    let chain = chain.replace(' ', "/");
    let mut rule = String::new();
    let mut sources = None;
    // Each pass turns the first few words into an iptables option, until the verdict or jump is reached.
    let target = loop {
        let (option, words_used) = match *words {
            [protocol @ ("tcp" | "udp"), "dport", ports, ..] => {
                (format!(" -p {protocol} --dports {}", ports.replace('-', ":")), 3)
            }
            ["ip" | "ip6", "saddr", list, ..] => {
                sources = Some(list);
                (String::new(), 3)
            }
            ["ip" | "ip6", "daddr", network, ..] => (format!(" -d {network}"), 3),
            ["iif" | "iifname", name, ..] => (format!(" -i {name}"), 2),
            // These do not limit which new connections the rule matches, so they need no option.
            ["counter", "packets", _, "bytes", _, ..] => (String::new(), 5),
            ["ct", "state", "new", ..] | ["log", "prefix", _, ..] => (String::new(), 3),
            ["counter" | "log", ..] => (String::new(), 1),
            [verdict @ ("accept" | "drop" | "reject" | "return"), ..] => break verdict.to_uppercase(),
            ["jump" | "goto", name, ..] => {
                let (table, _) = chain.rsplit_once('/').unwrap_or_default();
                break format!("{table}/{name}");
            }
            _ => return Vec::new(),
        };
        rule.push_str(&option);
        words = &words[words_used..];
    };

    let Some(sources) = sources else { return vec![format!("-A {chain}{rule} -j {target}")] };
    let sources = sources.split(',').filter_map(parse_network);
    sources.map(|source| format!("-A {chain} -s {source}{rule} -j {target}")).collect()
}

#[cfg(test)]
mod tests {
    use muster_core::profile::Protocol;

    use super::*;

    fn closes(text: &str) -> bool {
        !closed_chains(text).is_empty()
    }

    #[test]
    fn only_rules_that_are_understood_open_a_port() {
        let node = "10.0.0.2/32".parse().unwrap();
        for (rule, opens) in [
            ("tcp dport { 22, 6000-7000 } ct state new counter accept comment \"a; b\"", true),
            ("ip saddr { 192.168.0.0/16,\n 10.0.0.0/24 } accept", true),
            ("ip saddr $LAN accept", true),
            ("iifname \"eth0\" jump allowed", true),
            ("iifname \"wg0\" jump allowed", false),
            ("ip saddr 10.9.0.0/16 accept", false),
            ("ip saddr @admins accept", false),
            ("ip saddr != 10.0.0.0/24 accept", false),
            ("ip protocol icmp accept", false),
            ("ct state established,related accept; iif lo accept", false),
            ("udp dport 6443 accept", false),
        ] {
            let text = format!(
                "define LAN = 10.0.0.0/24\ntable ip f {{\n set admins {{ type ipv4_addr; elements = {{ 10.9.0.1 }} }}\n \
                 chain allowed {{ accept; }}\n chain i {{\n type filter hook input priority 0; policy drop;\n {rule}\n }}\n}}\n"
            );
            let chain = &closed_chains(&text)[0];
            assert_eq!(chain.accepts_port(Protocol::Tcp, 6443, &node, Some("eth0")), opens, "{rule}");
        }
    }

    #[test]
    fn a_chain_that_drops_is_told_from_one_that_accepts() {
        let debian =
            "table inet filter {\n\tchain input {\n\t\ttype filter hook input priority filter;\n\t}\n}\n";
        assert!(!closes(debian));
        assert!(closes(
            "table inet filter {\n chain input {\n  type filter hook input priority 0; policy drop;\n }\n}\n"
        ));
        assert!(!closes(
            "table inet f {\n chain o { type filter hook output priority 0; policy drop; }\n}\n"
        ));
        assert!(!closes("# type filter hook input priority 0; policy drop;\n"));
    }

    #[test]
    fn an_nftables_rule_without_conditions_closes_a_chain() {
        for (rule, is_closed) in [
            ("reject with icmpx type admin-prohibited", true),
            ("counter packets 3 bytes 180 log prefix \"in; {x} \" drop", true),
            ("ct state invalid drop", false),
            ("tcp dport { 23, 25 } drop", false),
            ("ct state vmap { established : accept, invalid : drop }", false),
        ] {
            let text = format!(
                "table inet f {{\n chain i {{\n  type filter hook input priority 0;\n  {rule}\n }}\n}}\n"
            );
            assert_eq!(closes(&text), is_closed, "{rule}");
        }
    }
}
