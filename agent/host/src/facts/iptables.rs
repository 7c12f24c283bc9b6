//! Finds out which traffic saved iptables rules accept, from the filter table as `iptables-save` writes it. The
//! rules of other firewalls are translated into that form.

use std::ops::RangeInclusive;

use ipnet::IpNet;
use muster_core::profile::Protocol;

/// The most rules that are read for one chain, so that a cycle of jumps cannot hang the check.
const RULE_LIMIT: usize = 10_000;
/// The deepest nesting of chains that is followed.
const JUMP_LIMIT: usize = 8;

/// A built-in chain that refuses whatever it has not accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedChain {
    /// `INPUT` or `FORWARD`.
    pub name: &'static str,
    /// Its name in the firewall's own syntax, such as `inet filter input`.
    pub native_name: String,
    pub ipv6: bool,
    /// The chain's final verdict: `REJECT`, `DROP` or `policy DROP`.
    pub final_verdict: String,
    /// The rules that accept new connections before that verdict.
    accepts: Vec<Match>,
}

impl ClosedChain {
    /// Whether a rule accepts this port from all of a network, whose packets arrive at this interface. If the
    /// interface is unknown, every rule counts except those for the interfaces of pods.
    pub fn accepts_port(&self, protocol: Protocol, port: u16, from: &IpNet, interface: Option<&str>) -> bool {
        self.accepts.iter().any(|rule| {
            let matches_interface = match interface {
                Some(name) => rule.matches_interface(name),
                None => !rule.is_for_pods(),
            };
            matches_interface
                && rule.protocol.as_deref().is_none_or(|name| name == protocol.word())
                && (rule.ports.is_empty() || rule.ports.iter().any(|range| range.contains(&port)))
                && rule.source.is_none_or(|source| source.contains(from))
        })
    }

    /// Whether a rule names this port, and accepts it from every address.
    pub fn exposes_port(&self, protocol: Protocol, port: u16) -> bool {
        self.accepts.iter().any(|rule| {
            rule.protocol.as_deref() == Some(protocol.word())
                && rule.ports.iter().any(|range| range.contains(&port))
                && rule.source.is_none_or(|source| source.prefix_len() == 0)
                && rule.interface.is_none()
                && !rule.has_unparsed_condition
        })
    }

    /// Whether a rule accepts everything from a network.
    pub fn accepts_network(&self, network: &IpNet) -> bool {
        let covers = |rule: &Match| match rule.source {
            Some(source) => source.contains(network),
            None => rule.interface.is_none() || rule.is_for_pods(),
        };
        self.accepts.iter().any(|rule| rule.takes_all_ports() && rule.destination.is_none() && covers(rule))
    }

    /// Whether a rule accepts everything that anybody sends to a network.
    pub fn accepts_destination(&self, network: &IpNet) -> bool {
        self.accepts.iter().any(|rule| {
            rule.takes_all_ports()
                && rule.source.is_none()
                && rule.interface.is_none()
                && rule.destination.is_some_and(|destination| destination.contains(network))
        })
    }
}

/// The conditions of one rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Match {
    protocol: Option<String>,
    ports: Vec<RangeInclusive<u16>>,
    source: Option<IpNet>,
    destination: Option<IpNet>,
    interface: Option<String>,
    /// Whether it matches only loopback traffic, or only packets of connections that already exist.
    ignores_new_traffic: bool,
    has_unparsed_condition: bool,
}

impl Match {
    fn takes_all_ports(&self) -> bool {
        self.protocol.is_none() && !self.has_unparsed_condition
    }

    fn matches_interface(&self, name: &str) -> bool {
        let Some(patterns) = &self.interface else { return true };
        patterns.split(',').any(|pattern| match pattern.strip_suffix(['+', '*']) {
            Some(start) => name.starts_with(start),
            None => name == pattern,
        })
    }

    fn is_for_pods(&self) -> bool {
        self.interface.as_ref().is_some_and(|name| name.starts_with("cni") || name.starts_with("flannel"))
    }
}

/// The chains among `INPUT` and `FORWARD` that end in a refusal.
pub fn closed_chains(text: &str, ipv6: bool) -> Vec<ClosedChain> {
    let table = text.lines().map(str::trim).skip_while(|line| *line != "*filter");
    let rules: Vec<&str> = table.take_while(|line| *line != "COMMIT").collect();
    // Ignore the policy of FORWARD, because flannel appends ACCEPT rules, which apply before the policy. A final REJECT
    // or DROP rule still counts, because it comes before flannel's rules.
    let forward_drops = false;
    let input_drops = rules.iter().any(|line| words(line).starts_with(&[":INPUT", "DROP"]));
    let input = closed_chain(&rules, "INPUT", "INPUT", ipv6, input_drops);
    let forward = closed_chain(&rules, "FORWARD", "FORWARD", ipv6, forward_drops);
    input.into_iter().chain(forward).collect()
}

/// Evaluates the chain `native_name`, which acts as the built-in chain `name`. `None` unless it refuses the packets
/// that no rule accepts.
pub(super) fn closed_chain(
    rules: &[impl AsRef<str>],
    name: &'static str,
    native_name: &str,
    ipv6: bool,
    has_drop_policy: bool,
) -> Option<ClosedChain> {
    let lines: Vec<Vec<&str>> = rules.iter().map(|line| words(line.as_ref())).collect();
    let mut walker = ChainWalker { lines: &lines, accepts: Vec::new(), rules_left: RULE_LIMIT };
    // In rules translated from nftables, the spaces in a chain's name are slashes.
    let chain = native_name.replace(' ', "/");
    let final_verdict = match walker.follow(&chain, &Match::default(), /* depth: */ 0) {
        Some("ACCEPT") => return None,
        Some(verdict) => verdict,
        None if has_drop_policy => "policy DROP",
        None => return None,
    };
    Some(ClosedChain {
        name,
        native_name: native_name.to_owned(),
        ipv6,
        final_verdict: final_verdict.to_owned(),
        accepts: walker.accepts,
    })
}

/// A network, or an address as a network of its own.
pub fn parse_network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<std::net::IpAddr>().ok().map(IpNet::from))
}

/// The words of a line, without quoted text and the counters of `iptables-save -c`.
fn words(line: &str) -> Vec<&str> {
    let unquoted = line.split('"').step_by(2).flat_map(str::split_whitespace);
    unquoted.skip_while(|word| word.starts_with('[')).collect()
}

struct ChainWalker<'a> {
    lines: &'a [Vec<&'a str>],
    accepts: Vec<Match>,
    rules_left: usize,
}

impl<'a> ChainWalker<'a> {
    /// Collects the accepting rules of a chain. Returns the verdict for all remaining packets, if a rule
    /// gives one. `outer` has the conditions of the jumps that lead to this chain.
    fn follow(&mut self, chain: &str, outer: &Match, depth: usize) -> Option<&'a str> {
        let lines = self.lines;
        for line in lines {
            let ["-A" | "-I", name, rule @ ..] = line.as_slice() else { continue };
            if *name != chain {
                continue;
            }
            if self.rules_left == 0 {
                return None;
            }
            self.rules_left -= 1;

            let Some(jump) = rule.iter().position(|word| matches!(*word, "-j" | "-g")) else { continue };
            let target = *rule.get(jump + 1)?;
            let conditions = parse_match(&rule[..jump], outer);
            let is_unconditional = conditions == Match::default();
            let takes_rest_of_chain = conditions == *outer;
            match target {
                "ACCEPT" | "REJECT" | "DROP" if is_unconditional => return Some(target),
                "RETURN" if takes_rest_of_chain => return None,
                "ACCEPT" if !conditions.ignores_new_traffic => self.accepts.push(conditions),
                // Any other target is followed as a chain. One that is no chain, such as LOG, has no rules to find.
                _ if depth < JUMP_LIMIT => {
                    if let Some(verdict) = self.follow(target, &conditions, depth + 1) {
                        return Some(verdict);
                    }
                }
                _ => {}
            }
        }
        None
    }
}

/// The conditions of a rule, added to those of the jump that leads to its chain.
fn parse_match(words: &[&str], outer: &Match) -> Match {
    let is_value = |word: &&str| !word.starts_with('-') && *word != "!";
    let mut conditions = outer.clone();
    let mut words = words.iter().copied().peekable();
    while let Some(option) = words.next() {
        let value = words.next_if(is_value).unwrap_or_default();
        match option {
            "-m" | "--comment" => {}
            "-p" => conditions.protocol = Some(value.to_lowercase()).filter(|name| name != "all"),
            "--dport" | "--dports" => conditions.ports = value.split(',').map(port_range).collect(),
            "-s" => {
                conditions.source = parse_network(value);
                conditions.has_unparsed_condition |= conditions.source.is_none();
            }
            "-d" => {
                conditions.destination = parse_network(value);
                conditions.has_unparsed_condition |= conditions.destination.is_none();
                conditions.ignores_new_traffic |=
                    conditions.destination.is_some_and(|to| to.addr().is_loopback());
            }
            // A new connection comes from a random port, so such a rule is meant for replies.
            "--sport" | "--sports" => conditions.ignores_new_traffic = true,
            "-i" if value == "lo" => conditions.ignores_new_traffic = true,
            "-i" => conditions.interface = Some(value.to_owned()),
            "--state" | "--ctstate" => conditions.ignores_new_traffic |= !value.contains("NEW"),
            // A negated condition matches nearly everything, so ignore its option and value, and count it as unparsed.
            "!" => {
                let _negated_option = words.next();
                let _negated_value = words.next_if(is_value);
                conditions.has_unparsed_condition = true;
            }
            _ => conditions.has_unparsed_condition = true,
        }
    }
    conditions
}

/// `6443` or `2379:2380`. A service name such as `ssh` becomes port 0, which nothing asks for.
fn port_range(text: &str) -> RangeInclusive<u16> {
    let (first, last) = text.split_once(':').unwrap_or((text, text));
    first.parse().unwrap_or(0)..=last.parse().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chains(rules: &str) -> Vec<ClosedChain> {
        closed_chains(&format!("*nat\n-A INPUT -j DROP\nCOMMIT\n*filter\n{rules}\nCOMMIT\n"), false)
    }

    fn ends(rules: &str) -> Vec<String> {
        chains(rules).iter().map(|chain| format!("{} {}", chain.name, chain.final_verdict)).collect()
    }

    #[test]
    fn a_rule_without_conditions_closes_a_chain() {
        let rules = "[3:180] -A INPUT -m comment --comment \"all -p else\" -j REJECT --reject-with tcp-reset\n\
                     -A FORWARD -j DROP";
        assert_eq!(ends(rules), ["INPUT REJECT", "FORWARD DROP"]);
    }

    #[test]
    fn a_conditional_or_commented_refusal_closes_nothing() {
        let rules = "-A INPUT -s 192.0.2.7/32 -j DROP\n-A INPUT -m state --state INVALID -j DROP\n\
                     -A INPUT ! -i lo -d 127.0.0.0/8 -j REJECT\n# -A INPUT -j REJECT";
        assert!(ends(rules).is_empty());
    }

    #[test]
    fn a_policy_closes_input_but_not_forward() {
        assert_eq!(ends(":INPUT DROP [0:0]\n:FORWARD DROP [0:0]"), ["INPUT policy DROP"]);
    }

    #[test]
    fn a_chain_that_accepts_everything_first_is_open() {
        assert!(ends(":INPUT DROP [0:0]\n-A INPUT -j ACCEPT\n-A INPUT -j REJECT").is_empty());
    }

    #[test]
    fn jumps_are_followed_and_a_circle_ends() {
        assert_eq!(ends("-A INPUT -j OWN\n-A OWN -j REJECT"), ["INPUT REJECT"]);
        assert!(ends("-A INPUT -p tcp -j OWN\n-A OWN -j REJECT").is_empty());
        assert!(ends("-A INPUT -j OWN\n-A OWN -j OWN\n-A OWN -j OWN").is_empty());
    }

    #[test]
    fn only_rules_for_new_connections_before_the_end_open_a_port() {
        let node = "10.0.0.2/32".parse().unwrap();
        for (rule, opens) in [
            ("-p tcp -m state --state NEW -m tcp --dport 6443", true),
            ("-p tcp -m multiport --dports 22,6000:7000", true),
            ("-s 10.0.0.0/24", true),
            ("-i eth1", true),
            ("-p udp --dport 6443", false),
            ("-p tcp --dport ssh", false),
            ("-i eth+", true),
            ("-i docker0", false),
            ("-s 10.0.0.9", false),
            ("-i lo", false),
            ("-d 127.0.0.0/8", false),
            ("-p tcp --sport 53", false),
            ("-p tcp ! --syn --dport 22", false),
            ("-m conntrack --ctstate ESTABLISHED,RELATED", false),
            ("-s 10.42.0.0/16", false),
        ] {
            let rules = format!("-A INPUT {rule} -j ACCEPT\n-A INPUT -j DROP\n-A INPUT -p tcp -j ACCEPT");
            assert_eq!(
                chains(&rules)[0].accepts_port(Protocol::Tcp, 6443, &node, Some("eth1")),
                opens,
                "{rule}"
            );
        }
    }
}
