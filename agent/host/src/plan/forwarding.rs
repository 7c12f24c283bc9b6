//! Finds the sysctls that leave IP forwarding off where k3s needs it.
//!
//! Forwarding has a global switch, one for each interface, and a default for new interfaces. A packet is forwarded
//! if the switch of its incoming interface is on. Writing the global switch also sets every other one, but only
//! when its own value changes.

use std::collections::BTreeMap;

use muster_core::profile::{FORWARDING, SYSCTL_FILE};

use super::{HostRequirements, machine};
use crate::probe::is_bridge_of_pods;
use crate::{LiveFacts, SysctlFile};

/// `key` is the global switch, here and below: `FORWARDING`, or its IPv6 counterpart.
fn family(key: &str) -> &'static str {
    if key == FORWARDING { "ipv4" } else { "ipv6" }
}

/// The interface of a key such as `net/ipv4/conf/eth0/forwarding`.
fn interface_of<'a>(path: &'a str, family: &str) -> Option<&'a str> {
    path.strip_prefix("net/")?.strip_prefix(family)?.strip_prefix("/conf/")?.strip_suffix("/forwarding")
}

/// The switches that are off on interfaces that receive k3s's packets, as sysctl keys.
pub(super) fn list_disabled_switches(key: &str, live: &LiveFacts, wanted: &HostRequirements) -> Vec<String> {
    let node_interface = machine::interface_name(live, wanted);
    live.forwarding.yes().map(|all| list_disabled_among(key, all, node_interface)).unwrap_or_default()
}

/// `switches` has the value of each switch by its path under `/proc/sys`.
pub(crate) fn list_disabled_among(
    key: &str,
    switches: &BTreeMap<String, String>,
    node_interface: Option<&str>,
) -> Vec<String> {
    let carries_k3s =
        |name: &str| name == "default" || Some(name) == node_interface || is_bridge_of_pods(name);
    let is_off = |(path, value): &(&String, &String)| {
        *value == "0" && interface_of(path, family(key)).is_some_and(carries_k3s)
    };
    // Write the key with dots, unless the interface's name contains one, as in `eth0.100`.
    let dotted = |path: &String| if path.contains('.') { path.clone() } else { path.replace('/', ".") };
    switches.iter().filter(is_off).map(|(path, _)| dotted(path)).collect()
}

/// A line of a sysctl file: the file, the line's number, and the key that it sets.
type Line<'a> = (&'a SysctlFile, usize, &'a str);

/// Replays the `others` (all sysctl files but Muster's) in boot order, with Muster's file inserted. Returns the line
/// that leaves forwarding off in the end, if there is one.
pub(super) fn find_disabling_line<'a>(key: &str, others: &'a [SysctlFile]) -> Option<Line<'a>> {
    let musters_position = others.iter().position(is_read_after_musters).unwrap_or(others.len());
    let (earlier_files, later_files) = others.split_at(musters_position);

    let mut switches = Switches::default();
    for file in earlier_files {
        switches.apply(file, family(key));
    }
    // Muster's file turns the global switch on. If that is a change, it turns all the others on, too.
    if !switches.is_global_on {
        switches = Switches { is_global_on: true, ..Switches::default() };
    }
    for file in later_files {
        switches.apply(file, family(key));
    }

    let first_interface_off_by = switches.interface_off_by.values().next().copied();
    switches.global_off_by.or(first_interface_off_by)
}

/// The forwarding switches of one address family, while the sysctl files are replayed.
#[derive(Default)]
struct Switches<'a> {
    is_global_on: bool,
    /// The line that has turned the global switch from on to off.
    global_off_by: Option<Line<'a>>,
    /// The line that has turned an interface's switch off, by the interface's name or a pattern of names.
    interface_off_by: BTreeMap<&'a str, Line<'a>>,
}

impl<'a> Switches<'a> {
    fn apply(&mut self, file: &'a SysctlFile, family: &str) {
        for (path, value, number) in &file.assignments {
            let line = (file, *number, path.as_str());
            let turns_on = value != "0";
            match interface_of(path, family) {
                Some("all") => self.set_global(turns_on, line),
                Some(name) => {
                    if turns_on {
                        self.interface_off_by.remove(name);
                    } else {
                        self.interface_off_by.insert(name, line);
                    }
                    // A pattern is taken to match `all`, too.
                    if is_pattern(name) {
                        self.set_global(turns_on, line);
                    }
                }
                None if family == "ipv4" && path == "net/ipv4/ip_forward" => self.set_global(turns_on, line),
                None => {}
            }
        }
    }

    fn set_global(&mut self, turns_on: bool, line: Line<'a>) {
        if self.is_global_on == turns_on {
            return;
        }
        self.is_global_on = turns_on;
        self.global_off_by = if turns_on { None } else { Some(line) };
        // This overwrites each interface's switch, but a pattern still applies to interfaces that appear later.
        self.interface_off_by.retain(|name, _| is_pattern(name));
    }
}

fn is_pattern(name: &str) -> bool {
    name.contains(['*', '?', '['])
}

/// Sysctl files are read in the order of their names, and a file with an empty name is read last.
pub(super) fn is_read_after_musters(file: &SysctlFile) -> bool {
    let musters_name = SYSCTL_FILE.rsplit('/').next().unwrap_or_default();
    file.name.as_str() > musters_name || file.name.is_empty()
}

#[cfg(test)]
mod tests {
    use muster_core::profile::IPV6_FORWARDING;

    use super::*;
    use crate::facts::sysctl::parse_file;

    fn file(name: &str, text: &str) -> SysctlFile {
        let name = name.to_owned();
        SysctlFile { path: format!("/etc/sysctl.d/{name}"), name, assignments: parse_file(text) }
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
            assert_eq!(find_disabling_line(key, &files).map(|(_, line, _)| line), found, "{what}");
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
            list_disabled_among(FORWARDING, &switches, Some("eth0.100")),
            [
                "net.ipv4.conf.default.forwarding",
                "net/ipv4/conf/eth0.100/forwarding",
                "net/ipv4/conf/flannel.1/forwarding"
            ]
        );
        assert_eq!(
            list_disabled_among(IPV6_FORWARDING, &switches, Some("eth1")),
            ["net.ipv6.conf.eth1.forwarding"]
        );
    }
}
