//! Reads the services that start at boot, by systemd or OpenRC, and the files that firewalls and multipathd
//! load.

use std::collections::BTreeSet;

use muster_core::types::{Known, try_known, try_yes};

use crate::facts::firewall::{self, Firewall, SavedRules};
use crate::facts::{iptables, multipath, nftables};
use crate::{FileFacts, Tree};

/// The rule files of nftables on Debian and SUSE, on RHEL, and on Alpine.
const NFTABLES: [&str; 3] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf", "/etc/nftables.nft"];

/// Where Debian, RHEL, Arch and Alpine save iptables rules: the file, whether it is for IPv6, and its service.
const IPTABLES_FILES: [(&str, bool, &str); 8] = [
    ("/etc/iptables/rules.v4", false, "netfilter-persistent"),
    ("/etc/iptables/rules.v6", true, "netfilter-persistent"),
    ("/etc/sysconfig/iptables", false, "iptables"),
    ("/etc/sysconfig/ip6tables", true, "ip6tables"),
    ("/etc/iptables/iptables.rules", false, "iptables"),
    ("/etc/iptables/ip6tables.rules", true, "ip6tables"),
    ("/etc/iptables/rules-save", false, "iptables"),
    ("/etc/iptables/rules6-save", true, "ip6tables"),
];

/// The rules of every firewall that starts at boot. Only "closed" chains are kept: those that end by dropping or
/// rejecting packets. `enabled` holds the units that start at boot, and `ufw` is `Yes` if ufw is enabled.
pub(super) fn read_firewalls(
    tree: &Tree,
    enabled: &Known<BTreeSet<String>>,
    ufw: &Known<()>,
) -> Known<Vec<SavedRules>> {
    let mut saved_rules = try_known!(saved_iptables(tree, enabled)).unwrap_or_default();
    let starts_at_boot = |unit: &str| enabled.yes().is_some_and(|enabled| enabled.contains(unit));
    if ufw.yes().is_some() {
        saved_rules.extend(try_known!(saved_ufw(tree)));
    }
    if starts_at_boot("firewalld.service") {
        saved_rules.extend(try_known!(saved_firewalld(tree)));
    }
    if starts_at_boot("nftables.service") {
        saved_rules.extend(try_known!(saved_nftables(tree)).unwrap_or_default());
    }
    Known::Yes(saved_rules)
}

fn saved_ufw(tree: &Tree) -> Known<SavedRules> {
    let defaults = try_known!(tree.read_text("/etc/default/ufw")).unwrap_or_default();
    let mut closed_chains = Vec::new();
    for (path, ipv6) in [("/etc/ufw/user.rules", false), ("/etc/ufw/user6.rules", true)] {
        let rules = try_known!(tree.read_text(path)).unwrap_or_default();
        closed_chains.extend(firewall::ufw_chains(&rules, &defaults, ipv6));
    }
    Known::Yes(SavedRules { firewall: Firewall::Ufw, place: "ufw".to_owned(), closed_chains })
}

fn saved_firewalld(tree: &Tree) -> Known<SavedRules> {
    let read_zone = |zone: &str| {
        let in_etc = tree.read_text(&format!("/etc/firewalld/zones/{zone}.xml"));
        in_etc.or_else(|| tree.read_text(&format!("/usr/lib/firewalld/zones/{zone}.xml")))
    };
    let settings = try_known!(tree.read_text("/etc/firewalld/firewalld.conf")).unwrap_or_default();
    let default_zone = firewall::setting(&settings, "DefaultZone").unwrap_or("public");
    let zone = try_known!(read_zone(default_zone)).unwrap_or_default();
    let trusted = try_known!(read_zone("trusted")).unwrap_or_default();
    let closed_chains = [false, true]
        .into_iter()
        .filter_map(|ipv6| firewall::firewalld_chain(&zone, &trusted, ipv6))
        .collect();
    Known::Yes(SavedRules { firewall: Firewall::Firewalld, place: "firewalld".to_owned(), closed_chains })
}

/// The saved iptables rules that are loaded at boot. A file is left out only if its service is installed and
/// disabled. Where the service is not installed, a script of the operator usually loads the file.
fn saved_iptables(tree: &Tree, enabled: &Known<BTreeSet<String>>) -> Known<Vec<SavedRules>> {
    let mut files = Vec::new();
    for (path, ipv6, service) in IPTABLES_FILES {
        let unit = format!("{service}.service");
        let service_files = [
            format!("/usr/lib/systemd/system/{unit}"),
            format!("/lib/systemd/system/{unit}"),
            format!("/etc/init.d/{service}"),
        ];
        let is_disabled = enabled.yes().is_some_and(|enabled| !enabled.contains(&unit));
        if is_disabled && service_files.iter().any(|file| tree.exists(file).yes().is_some()) {
            continue;
        }
        if let Some(text) = try_known!(tree.read_text(path)) {
            let closed_chains = iptables::closed_chains(&text, ipv6);
            files.push(SavedRules { firewall: Firewall::Iptables, place: path.to_owned(), closed_chains });
        }
    }
    Known::Yes(files)
}

/// Whether any configuration file of multipathd excludes some disks from it. `Absent` without any configuration file.
pub(super) fn multipath_excludes_disks(tree: &Tree) -> Known<bool> {
    let mut paths = matching_files(tree, "/etc/multipath/conf.d/*.conf");
    paths.push("/etc/multipath.conf".to_owned());
    let mut has_configuration = false;
    for path in &paths {
        let Some(text) = try_known!(tree.read_text(path)) else { continue };
        if multipath::spares_disks(&text) {
            return Known::Yes(true);
        }
        has_configuration = true;
    }
    if has_configuration { Known::Yes(false) } else { Known::Absent }
}

/// The files that match a path with one `*` in its file name. A path without one is returned as it is.
fn matching_files(tree: &Tree, pattern: &str) -> Vec<String> {
    let (directory, file_name) = pattern.rsplit_once('/').unwrap_or_default();
    let Some((start, end)) = file_name.split_once('*') else { return vec![pattern.to_owned()] };
    let names = tree.list_names(directory);
    let names =
        names.yes().into_iter().flatten().filter(|name| name.starts_with(start) && name.ends_with(end));
    names.map(|name| format!("{directory}/{name}")).collect()
}

/// The rule files of nftables, and the files that they include.
fn saved_nftables(tree: &Tree) -> Known<Vec<SavedRules>> {
    let mut files = Vec::new();
    for main in NFTABLES {
        let Some(text) = try_known!(tree.read_text(main)) else { continue };
        let included = firewall::nftables_includes(&text);
        for place in included.iter().flat_map(|path| matching_files(tree, path)).chain([main.to_owned()]) {
            let rules = try_known!(tree.read_text(&place)).unwrap_or_default();
            let closed_chains = nftables::closed_chains(&rules);
            files.push(SavedRules { firewall: Firewall::Nftables, place, closed_chains });
        }
    }
    Known::Yes(files)
}

/// Services of OpenRC's runlevels, by the names that their units have under systemd. On a systemd host,
/// runlevels start nothing.
fn read_openrc_services(tree: &Tree) -> Known<BTreeSet<String>> {
    const RUNLEVELS: &str = "/etc/runlevels";
    let levels = try_yes!(tree.list_names(RUNLEVELS));
    let mut enabled = BTreeSet::new();
    for level in levels {
        // An entry that is not a directory is skipped.
        if let Some(names) = try_known!(tree.list_names(&format!("{RUNLEVELS}/{level}"))) {
            enabled.extend(names.into_iter().map(|name| format!("{name}.service")));
        }
    }
    Known::Yes(enabled)
}

pub(super) fn is_openrc(tree: &Tree) -> bool {
    ["/usr/lib/systemd/system", "/lib/systemd/system"].into_iter().all(|path| tree.exists(path).is_absent())
}

pub(super) fn read_enabled_units(tree: &Tree) -> Known<BTreeSet<String>> {
    if is_openrc(tree) && !tree.exists("/etc/runlevels").is_absent() {
        return read_openrc_services(tree);
    }
    let directories = try_yes!(tree.list_names(FileFacts::UNITS));
    let mut enabled = BTreeSet::new();
    for directory in directories.iter().filter(|name| name.ends_with(".wants") || name.ends_with(".requires"))
    {
        if let Some(names) = try_known!(tree.list_names(&format!("{}/{directory}", FileFacts::UNITS))) {
            enabled.extend(names);
        }
    }
    Known::Yes(enabled)
}
