//! Finds the sysctls that leave IP forwarding off where k3s needs it.
//!
//! Forwarding has one switch for all interfaces, one for each, and a default for new ones. A packet is forwarded
//! if the switch of its incoming interface is on. Writing the switch for all also sets every other one, but only
//! when its own value changes.

use std::collections::BTreeMap;

use muster_core::profile::{FORWARDING, SYSCTL_FILE};

use super::{HostWanted, machine};
use crate::probe::is_bridge_of_pods;
use crate::{LiveFacts, SysctlFile};

/// The family of a key in the table: `ipv4` or `ipv6`.
fn family(key: &str) -> &'static str {
    if key == FORWARDING { "ipv4" } else { "ipv6" }
}

/// The interface of a key such as `net/ipv4/conf/eth0/forwarding`.
fn interface_of<'a>(path: &'a str, family: &str) -> Option<&'a str> {
    path.strip_prefix("net/")?.strip_prefix(family)?.strip_prefix("/conf/")?.strip_suffix("/forwarding")
}

/// The switches that are off on interfaces that receive k3s's packets, as sysctl keys.
pub(super) fn closed(key: &str, live: &LiveFacts, wanted: &HostWanted) -> Vec<String> {
    let node = machine::interface_name(live, wanted);
    live.forwarding.yes().map(|all| closed_among(key, all, node)).unwrap_or_default()
}

/// Like `closed`, for switches given by their paths.
pub(crate) fn closed_among(
    key: &str,
    switches: &BTreeMap<String, String>,
    node: Option<&str>,
) -> Vec<String> {
    let counts = |name: &str| name == "default" || Some(name) == node || is_bridge_of_pods(name);
    let off = |(path, value): &(&String, &String)| {
        *value == "0" && interface_of(path, family(key)).is_some_and(counts)
    };
    // Write the key with dots, unless the interface's name contains one, as in `eth0.100`.
    let dotted = |path: &String| if path.contains('.') { path.clone() } else { path.replace('/', ".") };
    switches.iter().filter(off).map(|(path, _)| dotted(path)).collect()
}

/// Replays the sysctl files in boot order, with Muster's own at its place. Returns the file, line and key that
/// leave forwarding off in the end, if any do.
pub(super) fn off_at_boot<'a>(
    key: &str,
    others: &'a [SysctlFile],
) -> Option<(&'a SysctlFile, usize, &'a str)> {
    let family = family(key);
    let our_name = SYSCTL_FILE.rsplit('/').next().unwrap_or_default();
    // A file with an empty name is read last.
    let later = |file: &SysctlFile| file.name.as_str() > our_name || file.name.is_empty();
    let ours = others.iter().position(later).unwrap_or(others.len());
    let mut all = None;
    let mut on = false;
    let mut single: BTreeMap<&str, Option<(&SysctlFile, usize, &str)>> = BTreeMap::new();
    for at in 0..=others.len() {
        if at == ours && !on {
            (on, all) = (true, None);
            single.clear();
        }
        let Some(file) = others.get(at) else { break };
        for (path, value, line) in &file.sets {
            let off = (value == "0").then_some((file, *line, path.as_str()));
            match interface_of(path, family) {
                Some("all") => {}
                Some(name) if !name.contains(['*', '?', '[']) => {
                    single.insert(name, off);
                    continue;
                }
                // A pattern applies to all interfaces, also to new ones.
                Some(name) => {
                    single.insert(name, off);
                }
                None if family == "ipv4" && path == "net/ipv4/ip_forward" => {}
                None => continue,
            }
            if on == off.is_some() {
                on = off.is_none();
                all = off;
                single.retain(|name, _| name.contains(['*', '?', '[']));
            }
        }
    }
    all.or_else(|| single.into_values().flatten().next())
}

#[cfg(test)]
mod tests {
    use muster_core::profile::IPV6_FORWARDING;

    use super::*;
    use crate::facts::sysctl::parse_file;

    fn file(name: &str, text: &str) -> SysctlFile {
        let name = name.to_owned();
        SysctlFile { path: format!("/etc/sysctl.d/{name}"), name, sets: parse_file(text) }
    }

    #[test]
    fn every_name_of_the_switch_is_seen_and_only_what_holds_in_the_end_counts() {
        for (what, key, files, found) in [
            ("nothing", FORWARDING, vec![], None),
            (
                "its other name, later",
                FORWARDING,
                vec![file("hardening.conf", "# x\nnet.ipv4.conf.all.forwarding = 0\n")],
                Some(2),
            ),
            (
                "its own name, later",
                FORWARDING,
                vec![file("99-cis.conf", "net.ipv4.ip_forward=0\n")],
                Some(1),
            ),
            (
                "earlier, and ours undoes it",
                FORWARDING,
                vec![file(
                    "10-a.conf",
                    "net.ipv4.conf.all.forwarding=0\nnet.ipv4.conf.default.forwarding=0\n",
                )],
                None,
            ),
            (
                "earlier, and ours changes nothing any more",
                FORWARDING,
                vec![file("10-a.conf", "net.ipv4.ip_forward=1\nnet.ipv4.conf.default.forwarding=0\n")],
                Some(2),
            ),
            (
                "interfaces that are made later",
                FORWARDING,
                vec![file("99-a.conf", "net/ipv4/conf/default/forwarding = 0\n")],
                Some(1),
            ),
            (
                "one interface",
                FORWARDING,
                vec![file("99-a.conf", "net.ipv4.conf.eth0.forwarding = 0\n")],
                Some(1),
            ),
            ("a pattern", FORWARDING, vec![file("99-a.conf", "net.ipv4.conf.*.forwarding = 0\n")], Some(1)),
            (
                "off and on again",
                FORWARDING,
                vec![
                    file("98-a.conf", "net.ipv4.conf.all.forwarding=0\n"),
                    file("99-b.conf", "net.ipv4.ip_forward=1\n"),
                ],
                None,
            ),
            (
                "the other family",
                FORWARDING,
                vec![file("99-a.conf", "net.ipv6.conf.all.forwarding=0\n")],
                None,
            ),
            (
                "IPv6",
                IPV6_FORWARDING,
                vec![file("99-a.conf", "net.ipv6.conf.default.forwarding=0\n")],
                Some(1),
            ),
        ] {
            assert_eq!(off_at_boot(key, &files).map(|(_, line, _)| line), found, "{what}");
        }
    }

    #[test]
    fn a_closed_switch_counts_where_pods_packets_come_in() {
        let switches: BTreeMap<String, String> = [
            ("net/ipv4/conf/default/forwarding", "0"),
            ("net/ipv4/conf/eth0.100/forwarding", "0"),
            ("net/ipv4/conf/eth1/forwarding", "0"),
            ("net/ipv4/conf/cni0/forwarding", "1"),
            ("net/ipv4/conf/flannel.1/forwarding", "0"),
            ("net/ipv6/conf/eth1/forwarding", "0"),
        ]
        .map(|(path, value)| (path.to_owned(), value.to_owned()))
        .into();
        assert_eq!(
            closed_among(FORWARDING, &switches, Some("eth0.100")),
            [
                "net.ipv4.conf.default.forwarding",
                "net/ipv4/conf/eth0.100/forwarding",
                "net/ipv4/conf/flannel.1/forwarding"
            ]
        );
        assert_eq!(closed_among(IPV6_FORWARDING, &switches, Some("eth1")), ["net.ipv6.conf.eth1.forwarding"]);
    }
}
