//! Plans the kernel modules and sysctls that k3s needs, and the files that restore them at boot. A module's
//! "effect" is a sign that its feature is available, whether it is loaded or built in.

use std::path::Path;

use muster_core::profile::{
    FORWARDING, IPV6_FORWARDING, MODULES_FILE, NETWORK_MANAGER_FILE, ROWS, RowKind, SYSCTL_FILE, SysctlValue,
};
use muster_core::types::{Known, Unread, try_known};
use muster_sys::edge::fs::mounts::Mount;

use super::forwarding::{closed, off_at_boot};
use super::managed_file::managed_file;
use super::modules::advise_extra_modules;
use super::{HostAct, HostVerdict, HostWanted, RowResult, few};
use crate::facts::sysctl::{key_path, plain};
use crate::{FileFacts, FileState, HostFacts, LiveFacts, SysctlFile, render};

pub(super) fn module(name: &'static str, files: &FileFacts, live: &LiveFacts) -> Option<RowResult> {
    if try_fact!(*live.effects.get(name)?).is_some() {
        let is_loaded = live.loaded.yes().is_some_and(|loaded| loaded.contains(name));
        return Some(RowResult::ok(if is_loaded { "loaded" } else { "built in" }));
    }
    let Some(manager) = try_fact!(live.container) else { return Some(to_load(name, files)) };
    Some(RowResult::missing(
        format!("{name} is missing in the kernel of the machine outside this {manager} container"),
        format!("load it there: modprobe {name}"),
    ))
}

/// For a module whose feature is not available: plans to load it, unless the kernel has no such module.
fn to_load(name: &'static str, files: &FileFacts) -> RowResult {
    match (&files.loadable, &files.builtin) {
        (Known::Unknown(unread), _) | (Known::Yes(_), Known::Unknown(unread)) => RowResult::unknown(unread),
        (Known::Yes(loadable), builtin)
            if !loadable.contains(name) && !builtin.yes().is_some_and(|builtin| builtin.contains(name)) =>
        {
            RowResult::missing(format!("this kernel has no module {name}"), advise_extra_modules(files))
        }
        _ => RowResult::with_steps(format!("{name} is not loaded"), vec![HostAct::LoadModule { name }]),
    }
}

/// Plans the file of modules to load at boot: the required ones that are not built in.
pub(super) fn keep_modules(facts: &HostFacts, wanted: &HostWanted) -> RowResult {
    let before = try_fact!(facts.files.modules_file);
    let in_file = |name: &str| {
        before.and_then(FileState::text).is_some_and(|text| text.lines().any(|line| line.trim() == name))
    };
    let mut unread = None;
    let mut keep = Vec::new();
    let asked = |row: &&muster_core::profile::Row| !wanted.skip.contains(row.name) && wanted.asks(row);
    for row in ROWS.iter().filter(asked) {
        let RowKind::Module(name, _) = row.kind else { continue };
        match built_in(name, facts) {
            Known::Yes(()) => {}
            Known::Absent => keep.push(name),
            Known::Unknown(what) => {
                unread = Some(what);
                // It is unknown whether the module is built in, so keep its line if the file has one.
                if in_file(name) {
                    keep.push(name);
                }
            }
        }
    }
    let text = (!keep.is_empty()).then(|| render::modules_file(keep.iter().copied()));
    managed_file(MODULES_FILE, &facts.files.modules_file, text, facts.owner, unread.as_ref())
}

/// Whether a module is part of the kernel.
fn built_in(name: &str, facts: &HostFacts) -> Known<()> {
    let listed = facts.files.builtin.as_ref().and_then(|builtin| match builtin.contains(name) {
        true => Known::Yes(()),
        false => Known::Absent,
    });
    // The kernel's list settles it if it names the module. An OS image has nothing else to go by, and loading a
    // built-in module at boot does no harm.
    let Some(live) = facts.live.as_ref().filter(|_| listed.yes().is_none()) else { return listed };
    match (live.effects.get(name), &live.loaded) {
        (Some(Known::Yes(())), Known::Yes(loaded)) if loaded.contains(name) => Known::Absent,
        // The feature works although no such module is loaded, so it is built in.
        (Some(Known::Yes(())), Known::Yes(_) | Known::Absent) => Known::Yes(()),
        (Some(Known::Absent), _) => listed,
        (Some(Known::Unknown(unread)), _) | (Some(Known::Yes(())), Known::Unknown(unread)) => {
            Known::Unknown(unread.clone())
        }
        (None, _) => Known::unknown(name.to_owned(), "it was not looked at"),
    }
}

/// A sysctl of the running kernel. Keys of a module that is about to be loaded are set after it.
pub(super) fn sysctl(
    key: &'static str,
    wanted_value: SysctlValue,
    facts: &HostFacts,
    wanted: &HostWanted,
) -> Option<RowResult> {
    let live = facts.live.as_ref()?;
    let value = match live.sysctls.get(key)? {
        Known::Yes(value) => plain(value),
        Known::Absent if brought_by_module(key, live, wanted) => {
            return Some(RowResult::ok("comes with its module").harmless());
        }
        Known::Absent => {
            return Some(RowResult::missing(
                format!("this kernel has no {key}"),
                "nothing to do if you do not use the feature; else install a kernel that has it",
            ));
        }
        Known::Unknown(unread) => return Some(RowResult::unknown(unread)),
    };
    let after = match wanted_value {
        SysctlValue::Exactly(wanted_value) if value == wanted_value => {
            return Some(match key {
                FORWARDING | IPV6_FORWARDING => interfaces(key, &value, live, wanted),
                _ => RowResult::ok(value),
            });
        }
        SysctlValue::Exactly(wanted) => wanted.to_owned(),
        SysctlValue::AtLeast(least) => match value.parse::<u64>() {
            Ok(number) if number >= least => return Some(RowResult::ok(value)),
            Ok(_) => least.to_string(),
            Err(_) => {
                let unread = Unread { what: key.into(), cause: format!("{value:?} is not a number").into() };
                return Some(RowResult::unknown(&unread));
            }
        },
    };
    let detail = format!("{key} is {value}, wanted {}", describe_wanted(wanted_value));
    if OUTSIDE_ONLY.contains(&key)
        && let Some(manager) = try_fact!(live.container)
    {
        return Some(RowResult::missing(
            format!("{detail}, and only the machine outside this {manager} container can set it"),
            format!("set it there: sysctl {key}={after}"),
        ));
    }
    if key == IPV6_FORWARDING
        && let Some(interface) = try_fact!(learned_route(live))
    {
        return Some(RowResult::missing(
            format!("{detail}, which would drop the default route that {interface} learns by advertisement"),
            format!("set net.ipv6.conf.{interface}.accept_ra = 2 first; Muster then sets this one"),
        ));
    }
    Some(set(detail, vec![HostAct::SetSysctl { key: key.to_owned(), before: value, after }], live))
}

/// Checks forwarding on each interface that receives k3s's packets. Called once the global switch is on.
fn interfaces(key: &'static str, value: &str, live: &LiveFacts, wanted: &HostWanted) -> RowResult {
    if let Known::Unknown(unread) = &live.forwarding {
        return RowResult::unknown(unread);
    }
    let closed = closed(key, live, wanted);
    if closed.is_empty() {
        return RowResult::ok(value);
    }
    let detail = format!("{} is 0, wanted 1", few(&closed));
    let on = |key: String| HostAct::SetSysctl { key, before: "0".to_owned(), after: "1".to_owned() };
    set(detail, closed.into_iter().map(on).collect(), live)
}

/// Plans to set these sysctls, if that is possible.
fn set(detail: String, steps: Vec<HostAct>, live: &LiveFacts) -> RowResult {
    let mounts = try_fact!(live.proc_mounts).map_or(&[][..], Vec::as_slice);
    let read_only = steps.iter().find_map(|step| match step {
        HostAct::SetSysctl { key, .. } => {
            let mount = Mount::covering(mounts, &Path::new("/proc/sys").join(key_path(key)))?;
            mount.has_option("ro").then(|| mount.point.display().to_string())
        }
        _ => None,
    });
    match read_only {
        Some(mount) => RowResult::missing(
            format!("{detail}, and {mount} is read-only here"),
            "set it on the machine outside, or start the container with a writable /proc/sys",
        ),
        None => RowResult::with_steps(detail, steps),
    }
}

/// The interface that would lose its default route through IPv6 forwarding.
fn learned_route(live: &LiveFacts) -> Known<String> {
    live.advertised.as_ref().and_then(|learned| {
        let first = learned.iter().find(|(_, accept)| accept.trim() != "2");
        first.map_or(Known::Absent, |(interface, _)| Known::Yes(interface.clone()))
    })
}

fn describe_wanted(wanted_value: SysctlValue) -> String {
    match wanted_value {
        SysctlValue::Exactly(value) => value.to_owned(),
        SysctlValue::AtLeast(least) => format!("{least} or more"),
    }
}

/// The row and the name of the module that provides this sysctl.
fn module_of(key: &str) -> Option<(&'static str, &'static str)> {
    match key {
        _ if key.starts_with("net.bridge.") => Some(("module.br_netfilter", "br_netfilter")),
        _ if key.starts_with("net.netfilter.") => Some(("module.nf_conntrack", "nf_conntrack")),
        _ => None,
    }
}

/// Whether a step of this plan loads the module that makes the key.
fn brought_by_module(key: &str, live: &LiveFacts, wanted: &HostWanted) -> bool {
    let Some((row, module)) = module_of(key) else { return false };
    !wanted.skip.contains(row)
        && live.container.is_absent()
        && live.effects.get(module).is_some_and(Known::is_absent)
}

/// Keys that the kernel lets only the machine's own network namespace set.
const OUTSIDE_ONLY: [&str; 1] = ["net.netfilter.nf_conntrack_max"];

/// Plans Muster's sysctl file, and reports later files that override its values at boot.
pub(super) fn keep_sysctls(facts: &HostFacts, wanted: &HostWanted) -> RowResult {
    let before = try_fact!(facts.files.sysctl_file);
    let others = try_fact!(facts.files.sysctl_others).map_or(&[][..], Vec::as_slice);
    let ours = before.and_then(FileState::text).map(crate::facts::sysctl::parse_file).unwrap_or_default();
    let mut keep = Vec::new();
    let mut unread = None;
    let mut overridden = Vec::new();
    for row in ROWS.iter().filter(|row| !wanted.skip.contains(row.name) && wanted.asks(row)) {
        let RowKind::Sysctl(key, wanted_value) = row.kind else { continue };
        let mine = ours.iter().find(|(path, ..)| *path == key_path(key)).map(|(_, value, _)| value.clone());
        let value = match (kept_key(key, facts, wanted), wanted_value) {
            (Known::Absent, _) => None,
            (Known::Unknown(what), _) => {
                unread = Some(what);
                mine
            }
            (Known::Yes(()), SysctlValue::Exactly(value)) => Some(value.to_owned()),
            (Known::Yes(()), SysctlValue::AtLeast(least)) => {
                match enough_already(key, least, facts, others, mine.is_some()) {
                    Ok(true) => None,
                    Ok(false) => Some(largest(key, least, others).to_string()),
                    Err(what) => {
                        unread = Some(what);
                        mine
                    }
                }
            }
        };
        if let Some(value) = value {
            overridden.extend(later_override(key, wanted_value, others));
            keep.push((key, value));
        }
    }
    let text = (!keep.is_empty()).then(|| render::sysctl_file(keep));
    let judged = managed_file(SYSCTL_FILE, &facts.files.sysctl_file, text, facts.owner, unread.as_ref());
    overridden
        .into_iter()
        .fold(judged, |judged, (detail, next)| judged.also(HostVerdict::Missing, detail, next))
}

/// Whether a key exists when the file is read at boot: now, or once the module of the table that creates it
/// is loaded. procps fails on a missing key.
fn kept_key(key: &'static str, facts: &HostFacts, wanted: &HostWanted) -> Known<()> {
    let Some(live) = &facts.live else {
        // The kernel of an image is unknown.
        return Known::Yes(());
    };
    if key == IPV6_FORWARDING && try_known!(learned_route(live)).is_some() {
        // Leave IPv6 forwarding out of the file, because it would drop the learned default route at boot.
        return Known::Absent;
    }
    match live.sysctls.get(key) {
        Some(Known::Yes(_)) => Known::Yes(()),
        Some(Known::Unknown(unread)) => Known::Unknown(unread.clone()),
        Some(Known::Absent) | None => match module_of(key) {
            Some((_, module)) if brought_by_module(key, live, wanted) => {
                let judged = to_load(module, &facts.files);
                match (judged.verdict, judged.steps.is_empty()) {
                    (HostVerdict::Unknown, _) => Known::unknown(key, judged.detail),
                    (_, false) => Known::Yes(()),
                    (_, true) => Known::Absent,
                }
            }
            _ => Known::Absent,
        },
    }
}

/// Whether a minimum is met without Muster, so that its file needs no line for it. A line that is already there
/// stays. A live value exactly at the minimum does not count, because an interrupted run of Muster may have set
/// it.
fn enough_already(
    key: &str,
    least: u64,
    facts: &HostFacts,
    others: &[SysctlFile],
    in_ours: bool,
) -> Result<bool, Unread> {
    if in_ours {
        return Ok(false);
    }
    let Some(live) = &facts.live else {
        return Ok(
            last_set(key, others).is_some_and(|(_, value, _)| value.parse().is_ok_and(|n: u64| n >= least))
        );
    };
    match live.sysctls.get(key) {
        Some(Known::Yes(value)) => Ok(value.trim().parse().is_ok_and(|number: u64| number > least)),
        Some(Known::Absent) | None => Ok(true),
        Some(Known::Unknown(unread)) => Err(unread.clone()),
    }
}

/// The last file that sets a key: path, value, line.
fn last_set<'a>(key: &str, files: &'a [SysctlFile]) -> Option<(&'a str, &'a str, usize)> {
    let path = key_path(key);
    files.iter().rev().find_map(|file| {
        let (_, value, line) = file.sets.iter().rev().find(|(set, ..)| *set == path)?;
        Some((file.path.as_str(), value.as_str(), *line))
    })
}

/// The larger of the wanted value and those in other files, because Muster must not lower it.
fn largest(key: &str, least: u64, others: &[SysctlFile]) -> u64 {
    let path = key_path(key);
    let set = others.iter().flat_map(|file| &file.sets).filter(|(set, ..)| *set == path);
    set.filter_map(|(_, value, _)| value.parse().ok()).max().unwrap_or(0).max(least)
}

/// A file that is read after ours and sets the key to an insufficient value.
fn later_override(key: &str, wanted_value: SysctlValue, others: &[SysctlFile]) -> Option<(String, String)> {
    let next = || format!("remove the line, or leave this row to others: host.skip = [\"sysctl.{key}\"]");
    if matches!(key, FORWARDING | IPV6_FORWARDING) {
        let (file, line, path) = off_at_boot(key, others)?;
        let set = if path.contains('.') { path.to_owned() } else { path.replace('/', ".") };
        let detail = format!("line {line} of {} sets {set} to 0 at boot: forwarding is off then", file.path);
        return Some((detail, next()));
    }
    let our_name = SYSCTL_FILE.rsplit('/').next().unwrap_or_default();
    let later: Vec<SysctlFile> =
        others.iter().filter(|file| file.name.as_str() > our_name || file.name.is_empty()).cloned().collect();
    let (path, value, line) = last_set(key, &later)?;
    let met = match wanted_value {
        SysctlValue::Exactly(wanted) => value == wanted,
        SysctlValue::AtLeast(least) => value.parse::<u64>().is_ok_and(|number| number >= least),
    };
    (!met).then(|| {
        (format!("line {line} of {path} sets {key} to {value} at boot, after {SYSCTL_FILE}"), next())
    })
}

/// Makes NetworkManager leave k3s's interfaces alone. No row if it is not installed.
pub(super) fn network_manager(facts: &HostFacts) -> Option<RowResult> {
    try_fact!(facts.files.network_manager)?;
    let text = Some(render::network_manager_file());
    Some(managed_file(NETWORK_MANAGER_FILE, &facts.files.network_manager_file, text, facts.owner, None))
}
