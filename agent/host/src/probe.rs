//! Reads the facts about a host that `plan` compares with k3s's requirements. It changes nothing and starts no
//! process. On a running machine it takes a few milliseconds.

mod cni;
pub(crate) mod live;
pub(crate) mod metadata_users;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::Path;

use muster_core::profile::{LOGIND_FILE, MODULES_FILE, Manager, NETWORK_MANAGER_FILE, Package, SYSCTL_FILE};
use muster_core::types::{Known, try_known};

pub use self::live::upstream_name_servers;
pub use self::live::{container, k3s_process};
pub(super) use self::live::{
    default_route_interface, forwarding as switches, is_bridge_of_pods, probe_module_effect,
    read_metadata_block, routes, sysctl_value,
};
use self::services::{is_openrc, multipath_excludes_disks, read_enabled_units, read_firewalls};
use crate::facts::{firewall, kernel, swap, sysctl};
use crate::{
    FIREWALLD_FILES, FSTAB, FileFacts, FileState, HostFacts, HostUnit, Listener, LiveFacts, Scope,
    SysctlFile, Tree, ZramConfig,
};

/// `tree` is the host's root file system, and `scope` says whether that is a running machine or an OS image.
pub fn probe_as(tree: &Tree, scope: Scope) -> HostFacts {
    collect(tree, scope, /* known_listeners: */ None)
}

/// Like [`probe_as`], with a custom data directory for k3s.
pub fn probe_with(tree: &Tree, scope: Scope, data_dir: Option<&Path>) -> HostFacts {
    let mut facts = probe_as(tree, scope);
    read_data_dir(tree, &mut facts, data_dir);
    facts
}

pub(super) fn read_data_dir(tree: &Tree, facts: &mut HostFacts, data_dir: Option<&Path>) {
    if let (Some(live), Some(data_dir)) = (&mut facts.live, data_dir) {
        live.noexec = live::find_noexec_mount(tree, data_dir);
        live.images_mount = live::images_mount(tree, data_dir);
        live.containerd_template = live::containerd_template(tree, data_dir);
    }
}

/// Reads the facts again a moment later. The list of listening sockets is reused, because it takes longer
/// than all the rest.
pub(super) fn probe_again(tree: &Tree, scope: Scope, before: &HostFacts) -> HostFacts {
    collect(tree, scope, before.live.as_ref().map(|live| live.listeners.clone()))
}

fn collect(tree: &Tree, scope: Scope, known_listeners: Option<Known<Vec<Listener>>>) -> HostFacts {
    let owner = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let live = (scope == Scope::Live).then(|| live::live(tree, known_listeners));
    HostFacts { owner, files: read_file_facts(tree, scope), live, examined: None }
}

/// Directories of units, where a name in an earlier one hides it in a later one.
const UNIT_DIRECTORIES: [&str; 8] = [
    FileFacts::UNITS,
    "/run/systemd/system",
    "/run/systemd/generator.early",
    "/run/systemd/generator",
    "/run/systemd/generator.late",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Services of distributions that make swap without a swap unit: Raspberry Pi OS, Debian's and Ubuntu's zram
/// packages, and the daemon that makes swap files on demand.
const SWAP_SERVICES: [&str; 4] =
    ["dphys-swapfile.service", "swapspace.service", "zram-config.service", "zramswap.service"];

/// The name of the program that `iptables` links to, for the first `iptables` on the path of k3s's service.
fn iptables_program(tree: &Tree) -> Known<String> {
    let places = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin"];
    let found =
        places.iter().map(|place| format!("{place}/iptables")).find(|path| !tree.exists(path).is_absent());
    let real = found.map_or(Known::Absent, |path| tree.real_path(std::path::Path::new(&path)));
    real.map(|path| path.rsplit('/').next().unwrap_or_default().to_owned())
}

fn read_file_facts(tree: &Tree, scope: Scope) -> FileFacts {
    let os = tree.read_text("/etc/os-release").or_else(|| tree.read_text("/usr/lib/os-release"));
    let enabled = read_enabled_units(tree);
    let kernels = list_kernels(tree, scope);
    let builtin = kernels.as_ref().and_then(|kernels| list_common_modules(tree, kernels, "modules.builtin"));
    let loadable = kernels.and_then(|kernels| match scope {
        Scope::Live => list_common_modules(tree, &kernels, "modules.dep"),
        // This list is long, and is needed only for a running kernel.
        Scope::Image => Known::Absent,
    });
    let ufw = probe_ufw_enabled(tree);
    FileFacts {
        os: os.map(|text| kernel::parse_os_release(&text)),
        fstab: tree.file_state(FSTAB),
        systemd: any_there(tree, &["/usr/lib/systemd/system", "/lib/systemd/system"]),
        units: read_swap_units(tree, scope, &enabled),
        firewalls: read_firewalls(tree, &enabled, &ufw),
        iptables_program: iptables_program(tree),
        enabled_units: enabled,
        zram: zram(tree, scope),
        builtin,
        loadable,
        modules_file: tree.file_state(MODULES_FILE),
        sysctl_file: tree.file_state(SYSCTL_FILE),
        other_sysctl_files: read_other_sysctl_files(tree, scope),
        network_manager: any_there(
            tree,
            &["/usr/lib/NetworkManager", "/usr/sbin/NetworkManager", "/usr/bin/NetworkManager"],
        ),
        network_manager_file: tree.file_state(NETWORK_MANAGER_FILE),
        logind: any_there(tree, &["/usr/lib/systemd/systemd-logind", "/lib/systemd/systemd-logind"]),
        logind_file: tree.file_state(LOGIND_FILE),
        operators_logind_file: find_operators_logind_file(tree),
        automatic_reboot: automatic_reboot(tree),
        ufw,
        ufw_rules: ufw_rules(tree, firewall::parse_ufw),
        ufw_muster_rules: ufw_rules(tree, firewall::parse_own_ufw),
        firewalld_policies: FIREWALLD_FILES.map(|path| tree.file_state(path)),
        sudo_path_file: sudo_path_file(tree),
        multipath_excludes_disks: multipath_excludes_disks(tree),
        package_manager: find_package_manager(tree),
        packages: Package::ALL.map(|package| (package, probe_package(tree, package))).into(),
        selinux_policy: any_there(
            tree,
            &[
                "/usr/share/selinux/packages/k3s.pp",
                "/var/lib/selinux/targeted/active/modules/100/k3s",
                "/var/lib/selinux/targeted/active/modules/200/k3s",
                "/var/lib/selinux/targeted/active/modules/400/k3s",
            ],
        ),
        apparmor_parser: any_there(tree, &["/usr/sbin/apparmor_parser", "/sbin/apparmor_parser"]),
        machine_id: tree.read_text("/etc/machine-id").map(|id| id.trim().to_owned()),
    }
}

/// `Absent` if ufw is not installed, or is disabled.
fn probe_ufw_enabled(tree: &Tree) -> Known<()> {
    tree.read_text("/etc/ufw/ufw.conf").and_then(|text| {
        let is_enabled = text.lines().any(|line| line.trim().eq_ignore_ascii_case("enabled=yes"));
        if is_enabled { Known::Yes(()) } else { Known::Absent }
    })
}

fn ufw_rules(tree: &Tree, parse: fn(&str) -> BTreeSet<String>) -> Known<BTreeSet<String>> {
    match (tree.read_text("/etc/ufw/user.rules"), tree.read_text("/etc/ufw/user6.rules")) {
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Known::Unknown(unread),
        (Known::Absent, Known::Absent) => Known::Absent,
        (v4, v6) => Known::Yes(v4.yes().into_iter().chain(v6.yes()).flat_map(|text| parse(text)).collect()),
    }
}

pub(super) fn probe_package(tree: &Tree, package: Package) -> Known<()> {
    any_there(tree, package.programs())
}

fn find_package_manager(tree: &Tree) -> Known<Manager> {
    for (manager, programs) in Manager::ALL {
        for program in programs {
            if try_known!(tree.exists(program)).is_some() {
                return Known::Yes(manager);
            }
        }
    }
    Known::Absent
}

fn any_there(tree: &Tree, paths: &[&str]) -> Known<()> {
    muster_sys::edge::fs::any_there(paths.iter().map(|path| tree.exists(path)))
}

/// Reads and parses a file. An error of the parser makes the fact unknown.
fn parsed<T, E: Display>(
    tree: &Tree,
    path: &'static str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Known<T> {
    tree.read_text(path).and_then(|text| Known::of_result(path, parse(&text)))
}

/// Whether a directory must be searched. An image's `/run` is unused, and if `/lib` is a link to `/usr/lib`,
/// its names were seen already.
fn is_searched(tree: &Tree, scope: Scope, path: &str) -> bool {
    let is_run_of_image = scope != Scope::Live && path.starts_with("/run/");
    let is_linked_lib =
        path.starts_with("/lib/") && matches!(tree.read("/lib"), Ok(Some(FileState::Link { .. })));
    !is_run_of_image && !is_linked_lib
}

/// The units that can turn swap on.
fn read_swap_units(
    tree: &Tree,
    scope: Scope,
    enabled: &Known<BTreeSet<String>>,
) -> Known<BTreeMap<String, HostUnit>> {
    let mut found = BTreeSet::new();
    for directory in UNIT_DIRECTORIES.iter().filter(|path| is_searched(tree, scope, path)) {
        let names = try_known!(tree.list_names(directory)).into_iter().flatten();
        found.extend(names.filter(|name| name.ends_with(".swap") || SWAP_SERVICES.contains(&name.as_str())));
    }
    let mut units = BTreeMap::new();
    for name in found {
        let is_enabled = try_known!(enabled.as_ref()).is_some_and(|enabled| enabled.contains(&name));
        // Generators and devices pull a swap unit in, even if it is not enabled.
        let wanted = name.ends_with(".swap") || is_enabled;
        let in_etc = tree.file_state(&format!("{}/{name}", FileFacts::UNITS));
        units.insert(name, HostUnit { in_etc, wanted });
    }
    Known::Yes(units)
}

/// The zram generator's configuration files that take effect: of each name, the one in the first directory.
fn zram(tree: &Tree, scope: Scope) -> Known<Vec<ZramConfig>> {
    const BASE: &str = "zram-generator.conf";
    let bases = ["/etc/systemd", "/run/systemd", "/usr/local/lib/systemd", "/usr/lib/systemd"];
    let mut effective: BTreeMap<String, String> = BTreeMap::new();
    for base in bases.into_iter().filter(|base| scope == Scope::Live || !base.starts_with("/run")) {
        if tree.file_state(&format!("{base}/{BASE}")).yes().is_some() {
            effective.entry(BASE.into()).or_insert(format!("{base}/{BASE}"));
        }
        let names = try_known!(tree.list_names(&format!("{base}/{BASE}.d"))).unwrap_or_default();
        for name in names.into_iter().filter(|name| name.ends_with(".conf")) {
            let relative = format!("{BASE}.d/{name}");
            effective.entry(relative.clone()).or_insert(format!("{base}/{relative}"));
        }
    }
    let mut configs = Vec::new();
    for (relative, path) in effective {
        let Some(text) = try_known!(tree.read_text(&path)) else { continue };
        let override_path = format!("/etc/systemd/{relative}");
        let in_etc = tree.file_state(&override_path);
        configs.push(ZramConfig { devices: swap::parse_zram(&text), path, override_path, in_etc });
    }
    Known::Yes(configs)
}

/// The release of the running kernel, or of every kernel in an image.
fn list_kernels(tree: &Tree, scope: Scope) -> Known<Vec<String>> {
    match scope {
        Scope::Live => {
            tree.read_text("/proc/sys/kernel/osrelease").map(|release| vec![release.trim().to_owned()])
        }
        Scope::Image => tree.list_names("/usr/lib/modules").or_else(|| tree.list_names("/lib/modules")),
    }
}

/// The modules that all these kernels list in `file`. A kernel without that file is left out.
fn list_common_modules(tree: &Tree, kernels: &[String], file: &str) -> Known<BTreeSet<String>> {
    let mut common: Option<BTreeSet<String>> = None;
    for release in kernels {
        let text = tree
            .read_text(&format!("/lib/modules/{release}/{file}"))
            .or_else(|| tree.read_text(&format!("/usr/lib/modules/{release}/{file}")));
        let Some(text) = try_known!(text) else { continue };
        let mut modules = kernel::parse_module_paths(&text);
        if let Some(earlier) = &common {
            modules.retain(|module| earlier.contains(module));
        }
        common = Some(modules);
    }
    common.map_or(Known::Absent, Known::Yes)
}

/// The operator's own file that sets logind's `InhibitDelayMaxSec`, if any. Muster's drop-in and the kubelet's do
/// not count.
fn find_operators_logind_file(tree: &Tree) -> Known<String> {
    const DIRECTORY: &str = "/etc/systemd/logind.conf.d";
    let names = try_known!(tree.list_names(DIRECTORY)).unwrap_or_default();
    let others = names.iter().filter(|name| name.ends_with(".conf") && *name != "99-kubelet.conf");
    let paths = others.map(|name| format!("{DIRECTORY}/{name}")).filter(|path| path != LOGIND_FILE);
    for path in paths.chain(["/etc/systemd/logind.conf".to_owned()]) {
        let text = try_known!(tree.read_text(&path)).unwrap_or_default();
        if text.lines().any(|line| line.trim().starts_with("InhibitDelayMaxSec")) {
            return Known::Yes(path);
        }
    }
    Known::Absent
}

/// The apt file that makes unattended-upgrades reboot by itself, if any. The last line with that setting wins.
fn automatic_reboot(tree: &Tree) -> Known<String> {
    const DIRECTORY: &str = "/etc/apt/apt.conf.d";
    let names = try_known!(tree.list_names(DIRECTORY)).unwrap_or_default();
    let is_read_by_apt = |name: &&String| name.ends_with(".conf") || !name.contains(['.', '~']);

    let mut found = Known::Absent;
    for path in names.iter().filter(is_read_by_apt).map(|name| format!("{DIRECTORY}/{name}")) {
        let text = try_known!(tree.read_text(&path)).unwrap_or_default().to_ascii_lowercase();
        for line in text.lines() {
            let mut words = line.split([' ', '\t', '"', ';']).filter(|word| !word.is_empty());
            if words.next() == Some("unattended-upgrade::automatic-reboot") {
                let is_on = matches!(words.next(), Some("true" | "yes" | "on" | "1"));
                found = if is_on { Known::Yes(path.clone()) } else { Known::Absent };
            }
        }
    }
    found
}

/// The sudoers file whose `secure_path` lacks `/usr/local/bin`, if any. The last line with that setting wins, and
/// `/etc/sudoers.d` is read after `/etc/sudoers`.
fn sudo_path_file(tree: &Tree) -> Known<String> {
    let names = try_known!(tree.list_names("/etc/sudoers.d")).unwrap_or_default();
    let included =
        names.iter().filter(|name| !name.contains(['.', '~'])).map(|name| format!("/etc/sudoers.d/{name}"));

    let mut found = Known::Absent;
    for path in ["/etc/sudoers".to_owned()].into_iter().chain(included) {
        for line in try_known!(tree.read_text(&path)).unwrap_or_default().lines() {
            if line.split_whitespace().next() == Some("Defaults") && line.contains("secure_path") {
                let finds_muster = line.contains("/usr/local/bin") || line.contains("!secure_path");
                found = if finds_muster { Known::Absent } else { Known::Yes(path.clone()) };
            }
        }
    }
    found
}

fn read_other_sysctl_files(tree: &Tree, scope: Scope) -> Known<Vec<SysctlFile>> {
    let mut files = Vec::new();
    for directory in sysctl::DIRECTORIES.iter().filter(|path| is_searched(tree, scope, path)) {
        let Some(names) = try_known!(tree.list_names(directory)) else { continue };
        for name in names.into_iter().filter(|name| name.ends_with(".conf")) {
            let path = format!("{directory}/{name}");
            if path == SYSCTL_FILE {
                continue;
            }
            if let Some(text) = try_known!(tree.read_text(&path)) {
                files.push(SysctlFile { assignments: sysctl::parse_file(&text), path, name });
            }
        }
    }
    let mut files = sysctl::sort_in_boot_order(files);
    // Only OpenRC reads this file itself. systemd does not, though Debian links to it from sysctl.d.
    if is_openrc(tree)
        && let Known::Yes(text) = tree.read_text("/etc/sysctl.conf")
    {
        let assignments = sysctl::parse_file(&text);
        let path = "/etc/sysctl.conf".to_owned();
        // The plan tells by a file's `name` whether it is read after Muster's, so this file gets a made-up one. "0"
        // sorts before Muster's, and the plan takes an empty name to mean "last".
        if reads_sysctl_conf_first(tree) {
            files.insert(0, SysctlFile { path, name: "0".to_owned(), assignments });
        } else {
            files.push(SysctlFile { path, name: String::new(), assignments });
        }
    }
    Known::Yes(files)
}

/// Whether OpenRC reads `/etc/sysctl.conf` before the files of sysctl.d. OpenRC's original script does so if sysctl
/// is busybox's. procps reads the file last, and so does the script with which Alpine replaced the original.
fn reads_sysctl_conf_first(tree: &Tree) -> bool {
    let has_original_script =
        tree.read_text("/etc/init.d/sysctl").yes().is_some_and(|text| text.contains("BSD_sysctl"));
    let is_busybox = |path: &str| match tree.read(path) {
        Ok(Some(FileState::Link { target })) => target.ends_with("/busybox"),
        _ => false,
    };
    has_original_script && ["/sbin/sysctl", "/usr/sbin/sysctl", "/bin/sysctl"].into_iter().any(is_busybox)
}

/// Finds the names of the processes that hold the listening sockets on these ports. It walks `/proc/*/fd`, so
/// call it only when a port is in use, not on every pass. A name that cannot be found stays unknown.
pub fn find_socket_owners(tree: &Tree, facts: &mut HostFacts, ports: &[u16]) {
    let Some(LiveFacts { listeners: Known::Yes(listeners), .. }) = &mut facts.live else { return };
    let mut unnamed_listeners: Vec<&mut Listener> = listeners
        .iter_mut()
        .filter(|listener| ports.contains(&listener.port) && listener.inode != 0)
        .collect();
    let Known::Yes(processes) = tree.list_names("/proc") else { return };
    for pid in processes.iter().filter(|name| name.bytes().all(|byte| byte.is_ascii_digit())) {
        if unnamed_listeners.iter().all(|listener| listener.owner.is_some()) {
            return;
        }
        let Known::Yes(descriptors) = tree.list_names(&format!("/proc/{pid}/fd")) else { continue };
        for descriptor in descriptors {
            let Ok(Some(FileState::Link { target })) = tree.read(&format!("/proc/{pid}/fd/{descriptor}"))
            else {
                continue;
            };
            for listener in &mut unnamed_listeners {
                if target == format!("socket:[{}]", listener.inode) {
                    let name = tree.read_text(&format!("/proc/{pid}/comm"));
                    listener.owner = name.yes().map(|name| format!("{} (pid {pid})", name.trim()));
                }
            }
        }
    }
}
