//! Plans the kernel modules and sysctls that k3s needs, the files that restore them at boot, and a drop-in for
//! NetworkManager. Each is a "row" in `ROWS`, the table of host requirements. `module_features` says whether a
//! module's feature works, be it loaded or built in. `facts.live` is `None` for an OS image. `try_fact!` turns a
//! `Known` into an `Option`, or returns an unknown result at once.

use std::path::Path;

use muster_core::profile::{
    FORWARDING, IPV6_FORWARDING, MODULES_FILE, NETWORK_MANAGER_FILE, ROWS, RowKind, SYSCTL_FILE, SysctlValue,
};
use muster_core::types::{Known, Unread, try_known};
use muster_sys::edge::fs::mounts::Mount;

use super::forwarding::{find_disabling_line, is_read_after_musters, list_disabled_switches};
use super::managed_file::managed_file;
use super::modules::advise_extra_modules;
use super::{HostAct, HostRequirements, HostVerdict, RowResult, abbreviate_list};
use crate::facts::sysctl::{collapse_whitespace, key_path};
use crate::{FileFacts, FileState, HostFacts, LiveFacts, SysctlFile, render};

pub(super) fn judge_module(name: &'static str, files: &FileFacts, live: &LiveFacts) -> Option<RowResult> {
    if try_fact!(*live.module_features.get(name)?).is_some() {
        let is_loaded = live.loaded_modules.yes().is_some_and(|loaded| loaded.contains(name));
        return Some(RowResult::ok(if is_loaded { "loaded" } else { "built in" }));
    }
    let Some(manager) = try_fact!(live.container) else { return Some(plan_module_load(name, files)) };
    Some(RowResult::missing(
        format!("{name} is missing in the kernel of the machine outside this {manager} container"),
        format!("load it there: modprobe {name}"),
    ))
}

/// For a module whose feature is not available: plans to load it, unless the kernel has no such module.
fn plan_module_load(name: &'static str, files: &FileFacts) -> RowResult {
    // Without the kernel's list of loadable modules, only trying shows whether it has this one.
    if let Some(loadable) = try_fact!(files.loadable) {
        let is_built_in = try_fact!(files.builtin).is_some_and(|builtin| builtin.contains(name));
        if !loadable.contains(name) && !is_built_in {
            return RowResult::missing(
                format!("this kernel has no module {name}"),
                advise_extra_modules(files),
            );
        }
    }
    RowResult::with_steps(format!("{name} is not loaded"), vec![HostAct::LoadModule { name }])
}

/// Plans the file of modules to load at boot: the required ones that are not built in.
pub(super) fn plan_modules_file(facts: &HostFacts, wanted: &HostRequirements) -> RowResult {
    let before = try_fact!(facts.files.modules_file);
    let in_file = |name: &str| {
        before.and_then(FileState::text).is_some_and(|text| text.lines().any(|line| line.trim() == name))
    };
    let mut unread = None;
    let mut to_persist = Vec::new();
    for row in ROWS.iter().filter(|row| !wanted.skip.contains(row.name) && wanted.requires(row)) {
        let RowKind::Module(name, _) = row.kind else { continue };
        match built_in(name, facts) {
            Known::Yes(()) => {}
            Known::Absent => to_persist.push(name),
            Known::Unknown(what) => {
                unread = Some(what);
                // It is unknown whether the module is built in, so keep its line if the file has one.
                if in_file(name) {
                    to_persist.push(name);
                }
            }
        }
    }
    let text = (!to_persist.is_empty()).then(|| render::modules_file(to_persist.iter().copied()));
    managed_file(MODULES_FILE, &facts.files.modules_file, text, facts.owner, unread.as_ref())
}

/// Whether a module is built into the kernel. `Absent` means no.
fn built_in(name: &str, facts: &HostFacts) -> Known<()> {
    let builtin = facts.files.builtin.as_ref();
    let in_builtin_list =
        builtin.and_then(|list| if list.contains(name) { Known::Yes(()) } else { Known::Absent });
    if in_builtin_list.yes().is_some() {
        return in_builtin_list;
    }
    // An OS image has only the kernel's list. If that is incomplete, loading a built-in module at boot does no harm.
    let Some(live) = &facts.live else { return in_builtin_list };
    match (live.module_features.get(name), &live.loaded_modules) {
        (Some(Known::Yes(())), Known::Yes(loaded)) if loaded.contains(name) => Known::Absent,
        // The feature works although no such module is loaded, so it is built in.
        (Some(Known::Yes(())), Known::Yes(_) | Known::Absent) => Known::Yes(()),
        (Some(Known::Absent), _) => in_builtin_list,
        (Some(Known::Unknown(unread)), _) | (Some(Known::Yes(())), Known::Unknown(unread)) => {
            Known::Unknown(unread.clone())
        }
        (None, _) => Known::unknown(name.to_owned(), "it was not looked at"),
    }
}

/// Judges a sysctl of the running kernel. A key that appears only once a planned module is loaded is no fault.
pub(super) fn judge_sysctl(
    key: &'static str,
    wanted_value: SysctlValue,
    facts: &HostFacts,
    wanted: &HostRequirements,
) -> Option<RowResult> {
    let live = facts.live.as_ref()?;
    let value = match live.sysctls.get(key)? {
        Known::Yes(value) => collapse_whitespace(value),
        Known::Absent if find_module_to_load(key, live, wanted).is_some() => {
            return Some(RowResult::ok("comes with its module").only_warn());
        }
        Known::Absent => {
            return Some(RowResult::missing(
                format!("this kernel has no {key}"),
                "nothing to do if you do not use the feature; else install a kernel that has it",
            ));
        }
        Known::Unknown(unread) => return Some(RowResult::unknown(unread)),
    };
    let is_sufficient = match wanted_value {
        SysctlValue::Exactly(exact) => value == exact,
        SysctlValue::AtLeast(minimum) => {
            let Ok(number) = value.parse::<u64>() else {
                let unread = Unread { what: key.into(), cause: format!("{value:?} is not a number").into() };
                return Some(RowResult::unknown(&unread));
            };
            number >= minimum
        }
    };
    Some(if !is_sufficient {
        plan_sysctl_change(key, value, wanted_value, live)
    } else if matches!(key, FORWARDING | IPV6_FORWARDING) {
        judge_interfaces(key, &value, live, wanted)
    } else {
        RowResult::ok(value)
    })
}

/// Plans to correct a sysctl whose value is now `before`, unless that is impossible or harmful here.
fn plan_sysctl_change(
    key: &'static str,
    before: String,
    wanted_value: SysctlValue,
    live: &LiveFacts,
) -> RowResult {
    let after = match wanted_value {
        SysctlValue::Exactly(exact) => exact.to_owned(),
        SysctlValue::AtLeast(minimum) => minimum.to_string(),
    };
    let detail = format!("{key} is {before}, wanted {}", describe_wanted(wanted_value));
    if HOST_NAMESPACE_KEYS.contains(&key)
        && let Some(manager) = try_fact!(live.container)
    {
        return RowResult::missing(
            format!("{detail}, and only the machine outside this {manager} container can set it"),
            format!("set it there: sysctl {key}={after}"),
        );
    }
    if key == IPV6_FORWARDING
        && let Some(interface) = try_fact!(find_advertised_route(live))
    {
        return RowResult::missing(
            format!("{detail}, which would drop the default route that {interface} learns by advertisement"),
            format!("set net.ipv6.conf.{interface}.accept_ra = 2 first; Muster then sets this one"),
        );
    }
    let step = HostAct::SetSysctl { key: key.to_owned(), before, after };
    plan_if_writable(detail, vec![step], live)
}

/// Checks forwarding on each interface that receives k3s's packets. Called once the global switch is on.
fn judge_interfaces(
    key: &'static str,
    value: &str,
    live: &LiveFacts,
    wanted: &HostRequirements,
) -> RowResult {
    if let Known::Unknown(unread) = &live.forwarding {
        return RowResult::unknown(unread);
    }
    let off_keys = list_disabled_switches(key, live, wanted);
    if off_keys.is_empty() {
        return RowResult::ok(value);
    }
    let detail = format!("{} is 0, wanted 1", abbreviate_list(&off_keys));
    let turn_on = |key: String| HostAct::SetSysctl { key, before: "0".to_owned(), after: "1".to_owned() };
    plan_if_writable(detail, off_keys.into_iter().map(turn_on).collect(), live)
}

fn plan_if_writable(detail: String, steps: Vec<HostAct>, live: &LiveFacts) -> RowResult {
    let mounts = try_fact!(live.proc_mounts).map_or(&[][..], Vec::as_slice);
    for step in &steps {
        if let HostAct::SetSysctl { key, .. } = step
            && let Some(mount) = Mount::covering(mounts, &Path::new("/proc/sys").join(key_path(key)))
            && mount.has_option("ro")
        {
            return RowResult::missing(
                format!("{detail}, and {} is read-only here", mount.point.display()),
                "set it on the machine outside, or start the container with a writable /proc/sys",
            );
        }
    }
    RowResult::with_steps(detail, steps)
}

/// The interface that would lose its default route: with IPv6 forwarding on, the kernel ignores router
/// advertisements unless `accept_ra` is 2.
fn find_advertised_route(live: &LiveFacts) -> Known<String> {
    live.ra_interfaces.as_ref().and_then(|learned| {
        let first = learned.iter().find(|(_, accept)| accept.trim() != "2");
        first.map_or(Known::Absent, |(interface, _)| Known::Yes(interface.clone()))
    })
}

fn describe_wanted(wanted_value: SysctlValue) -> String {
    match wanted_value {
        SysctlValue::Exactly(value) => value.to_owned(),
        SysctlValue::AtLeast(minimum) => format!("{minimum} or more"),
    }
}

/// The module that provides this sysctl, if it is not loaded yet and Muster is responsible for loading it.
fn find_module_to_load(key: &str, live: &LiveFacts, wanted: &HostRequirements) -> Option<&'static str> {
    let module = if key.starts_with("net.bridge.") {
        "br_netfilter"
    } else if key.starts_with("net.netfilter.") {
        "nf_conntrack"
    } else {
        return None;
    };
    let is_missing = live.module_features.get(module).is_some_and(Known::is_absent);
    let may_load = live.container.is_absent() && !wanted.skip.contains(&format!("module.{module}"));
    (is_missing && may_load).then_some(module)
}

/// Keys that the kernel lets only the machine's own network namespace set.
const HOST_NAMESPACE_KEYS: [&str; 1] = ["net.netfilter.nf_conntrack_max"];

/// Plans Muster's sysctl file, and reports later files that override its values at boot.
pub(super) fn plan_sysctl_file(facts: &HostFacts, wanted: &HostRequirements) -> RowResult {
    let before = try_fact!(facts.files.sysctl_file);
    let others = try_fact!(facts.files.other_sysctl_files).map_or(&[][..], Vec::as_slice);
    let musters_lines =
        before.and_then(FileState::text).map(crate::facts::sysctl::parse_file).unwrap_or_default();
    let mut to_persist = Vec::new();
    let mut unread = None;
    let mut overridden = Vec::new();
    for row in ROWS.iter().filter(|row| !wanted.skip.contains(row.name) && wanted.requires(row)) {
        let RowKind::Sysctl(key, wanted_value) = row.kind else { continue };
        let musters_value =
            musters_lines.iter().find(|(path, ..)| *path == key_path(key)).map(|(_, value, _)| value.clone());
        let has_line = musters_value.is_some();
        let value = match value_to_persist(key, wanted_value, has_line, others, facts, wanted) {
            Ok(value) => value,
            Err(what) => {
                // It is unknown whether the line is needed, so keep it if the file has one.
                unread = Some(what);
                musters_value
            }
        };
        if let Some(value) = value {
            overridden.extend(later_override(key, wanted_value, others));
            to_persist.push((key, value));
        }
    }

    let text = (!to_persist.is_empty()).then(|| render::sysctl_file(to_persist));
    let mut result = managed_file(SYSCTL_FILE, &facts.files.sysctl_file, text, facts.owner, unread.as_ref());
    for (detail, next) in overridden {
        result = result.add_finding(HostVerdict::Missing, detail, next);
    }
    result
}

/// The value for a key in Muster's file, or `None` if the file should have no line for it. `has_line` says whether it
/// has one now.
fn value_to_persist(
    key: &'static str,
    wanted_value: SysctlValue,
    has_line: bool,
    others: &[SysctlFile],
    facts: &HostFacts,
    wanted: &HostRequirements,
) -> Result<Option<String>, Unread> {
    if can_persist(key, facts, wanted).into_result()?.is_none() {
        return Ok(None);
    }
    match wanted_value {
        SysctlValue::Exactly(exact) => Ok(Some(exact.to_owned())),
        SysctlValue::AtLeast(minimum) => {
            // An existing line stays, because it may be the reason why the minimum is met.
            let needs_line = has_line || !is_met_without_muster(key, minimum, facts, others)?;
            Ok(needs_line.then(|| largest_value(key, minimum, others).to_string()))
        }
    }
}

/// Whether a key may be written into Muster's file. procps fails on a missing key, so the key must exist now, or
/// come with a module that Muster will load.
fn can_persist(key: &'static str, facts: &HostFacts, wanted: &HostRequirements) -> Known<()> {
    let Some(live) = &facts.live else {
        // The kernel of an image is unknown.
        return Known::Yes(());
    };
    if key == IPV6_FORWARDING && try_known!(find_advertised_route(live)).is_some() {
        // Leave IPv6 forwarding out of the file, because it would drop the learned default route at boot.
        return Known::Absent;
    }
    match live.sysctls.get(key) {
        Some(Known::Yes(_)) => Known::Yes(()),
        Some(Known::Unknown(unread)) => Known::Unknown(unread.clone()),
        Some(Known::Absent) | None => {
            let Some(module) = find_module_to_load(key, live, wanted) else { return Known::Absent };
            let load = plan_module_load(module, &facts.files);
            if load.verdict == HostVerdict::Unknown {
                return Known::unknown(key, load.detail);
            }
            let will_be_loaded = !load.steps.is_empty();
            if will_be_loaded { Known::Yes(()) } else { Known::Absent }
        }
    }
}

/// Whether a minimum is met without Muster, so that its file needs no line for it.
fn is_met_without_muster(
    key: &str,
    minimum: u64,
    facts: &HostFacts,
    others: &[SysctlFile],
) -> Result<bool, Unread> {
    let Some(live) = &facts.live else {
        let Some((_, value, _)) = find_last_assignment(key, others) else { return Ok(false) };
        return Ok(value.parse().is_ok_and(|number: u64| number >= minimum));
    };
    match live.sysctls.get(key) {
        // A value exactly at the minimum does not count, because an interrupted run of Muster may have set it.
        Some(Known::Yes(value)) => Ok(value.trim().parse().is_ok_and(|number: u64| number > minimum)),
        // The key has no value until its module is loaded, so nothing is known to be too low yet.
        Some(Known::Absent) | None => Ok(true),
        Some(Known::Unknown(unread)) => Err(unread.clone()),
    }
}

/// The last file that sets a key: path, value, line.
fn find_last_assignment<'a>(key: &str, files: &'a [SysctlFile]) -> Option<(&'a str, &'a str, usize)> {
    let path = key_path(key);
    files.iter().rev().find_map(|file| {
        let (_, value, line) = file.assignments.iter().rev().find(|(assigned, ..)| *assigned == path)?;
        Some((file.path.as_str(), value.as_str(), *line))
    })
}

/// The larger of the wanted value and those in other files, because Muster must not lower it.
fn largest_value(key: &str, minimum: u64, others: &[SysctlFile]) -> u64 {
    let path = key_path(key);
    let assignments =
        others.iter().flat_map(|file| &file.assignments).filter(|(assigned, ..)| *assigned == path);
    assignments.filter_map(|(_, value, _)| value.parse::<u64>().ok()).fold(minimum, u64::max)
}

/// A message and advice, if a file that is read after Muster's sets the key to an insufficient value.
fn later_override(key: &str, wanted_value: SysctlValue, others: &[SysctlFile]) -> Option<(String, String)> {
    let next = format!("remove the line, or leave this row to others: host.skip = [\"sysctl.{key}\"]");
    if matches!(key, FORWARDING | IPV6_FORWARDING) {
        let (file, line, path) = find_disabling_line(key, others)?;
        // Write the key with dots, unless the interface's name contains one, as in `eth0.100`.
        let switch = if path.contains('.') { path.to_owned() } else { path.replace('/', ".") };
        let detail =
            format!("line {line} of {} sets {switch} to 0 at boot: forwarding is off then", file.path);
        return Some((detail, next));
    }
    let later: Vec<SysctlFile> = others.iter().filter(|file| is_read_after_musters(file)).cloned().collect();
    let (path, value, line) = find_last_assignment(key, &later)?;
    let is_sufficient = match wanted_value {
        SysctlValue::Exactly(exact) => value == exact,
        SysctlValue::AtLeast(minimum) => value.parse::<u64>().is_ok_and(|number| number >= minimum),
    };
    if is_sufficient {
        return None;
    }
    Some((format!("line {line} of {path} sets {key} to {value} at boot, after {SYSCTL_FILE}"), next))
}

/// Makes NetworkManager leave k3s's interfaces alone. No row if it is not installed.
pub(super) fn plan_network_manager(facts: &HostFacts) -> Option<RowResult> {
    try_fact!(facts.files.network_manager)?;
    let text = Some(render::network_manager_file());
    let unreadable_input = None;
    Some(managed_file(
        NETWORK_MANAGER_FILE,
        &facts.files.network_manager_file,
        text,
        facts.owner,
        unreadable_input,
    ))
}
