//! Reads the facts of a running machine, mostly from `/proc` and `/sys`. Facts that need a system call are absent
//! unless the tree's root is `/`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use muster_core::profile::{ModuleEvidence, Protocol, ROWS, RowKind};
use muster_core::types::{Known, try_known, try_yes};
use muster_k3s::Paths;
use muster_k3s::config::config_file::musters_keys;
use muster_k3s::service::host_ports::list_host_ports;
use muster_k3s::service::pod_network::is_pod_interface_taken;
use muster_sys::edge::clock;
use muster_sys::edge::fs::mounts::Mount;
use muster_sys::edge::net::link::{LinkKind, kind_of};
use muster_sys::edge::net::metadata_block::{self, MetadataBlock};
use muster_sys::edge::net::netif::routes::{Route, RouteTable, default_interface};
use muster_sys::edge::net::netif::{self, Address};
use muster_sys::edge::net::sockets::{self, ListeningSocket};
use muster_sys::edge::net::vxlan;

use super::parsed;
use crate::facts::links::{InitLimits, Link, parse_init_limits};
use crate::facts::template::ContainerdTemplate;
use crate::facts::{kernel, network, swap, sysctl};
use crate::{Cgroups, FileState, Listener, LiveFacts, Tree};

/// `known_listeners` are the listening sockets of an earlier reading, if they may be reused.
pub(super) fn live(tree: &Tree, known_listeners: Option<Known<Vec<Listener>>>) -> LiveFacts {
    if let Some(listeners) = known_listeners {
        return LiveFacts { listeners, ..all_but_listeners(tree) };
    }
    // List the sockets on another thread, because that is slow on a kernel without `sock_diag`.
    std::thread::scope(|scope| {
        let listing = scope.spawn(|| listeners(tree));
        let mut facts = all_but_listeners(tree);
        facts.listeners =
            listing.join().unwrap_or_else(|_| Known::unknown("/proc/net/tcp", "the look at it broke off"));
        facts
    })
}

fn all_but_listeners(tree: &Tree) -> LiveFacts {
    let ProfileFacts { module_features, sysctls } = probe_profile_rows(tree);
    let routes4 = routes(tree, RouteTable::V4);
    let routes6 = routes(tree, RouteTable::V6);
    let uplink = default_route_interface(&routes4);
    let k3s_config = musters_keys(&Paths::under(tree.root())).unwrap_or_default();
    LiveFacts {
        container: container(tree),
        swaps: parsed(tree, "/proc/swaps", swap::parse_swaps),
        loaded_modules: tree.read_text("/proc/modules").map(|text| kernel::parse_modules(&text)),
        module_features,
        sysctls,
        proc_mounts: proc_mounts(tree),
        ra_interfaces: list_ra_interfaces(tree, &routes6),
        uplink_accept_ra: uplink
            .as_ref()
            .and_then(|name| tree.read_text(&format!("/proc/sys/net/ipv6/conf/{name}/accept_ra"))),
        k3s: k3s_process(tree),
        forwarding: forwarding(tree),
        noexec: find_noexec_mount(tree, Path::new(DEFAULT_DATA_DIR)),
        images_mount: images_mount(tree, Path::new(DEFAULT_DATA_DIR)),
        containerd_template: containerd_template(tree, Path::new(DEFAULT_DATA_DIR)),
        fallback_bin_dir: fallback_bin_dir(tree),
        kmsg: tree.exists("/dev/kmsg"),
        host_name: tree.read_text("/proc/sys/kernel/hostname").map(|name| name.trim().to_owned()),
        memory_kib: parsed(tree, "/proc/meminfo", |text| {
            kernel::parse_memory_kib(text).ok_or("it has no MemTotal")
        }),
        cpus: parsed(tree, "/sys/devices/system/cpu/online", |text| {
            kernel::parse_cpu_list(text).ok_or_else(|| format!("not a list of processors: {text:?}"))
        }),
        clock: Known::Yes(clock::wall_seconds()),
        cgroups: cgroups(tree),
        command_line_file: command_line_file(tree),
        is_pod_interface_taken: is_pod_interface_taken(tree.root(), uplink.yes().map(String::as_str)),
        sources_toward_pods: sources_toward_pods(tree, &routes4),
        route4: uplink,
        route6: default_route_interface(&routes6),
        routes: join_routes(routes4, routes6),
        addresses: addresses(tree),
        metadata_block: read_metadata_block(tree),
        metadata_users_block: super::metadata_users::read_block(tree),
        cni_plugin: super::cni::read_main_plugin(tree),
        vxlan_peers: vxlan_peers(tree),
        // `live` fills this in.
        listeners: Known::Absent,
        host_ports: list_host_ports(tree.root()),
        disabled_add_ons: k3s_config.get("disable").map(ToString::to_string).unwrap_or_default(),
        name_servers: name_servers(tree),
        selinux: tree.read_text("/sys/fs/selinux/enforce").map(|text| text.trim() == "1"),
        apparmor: tree.read_text("/sys/module/apparmor/parameters/enabled").map(|text| text.trim() == "Y"),
        init_limits: init_limits(tree),
        links: links(tree),
        product_uuid: tree.read_text("/sys/class/dmi/id/product_uuid").map(|uuid| uuid.trim().to_owned()),
    }
}

/// The state of the kernel modules and sysctls that the host profile names.
struct ProfileFacts {
    module_features: BTreeMap<&'static str, Known<()>>,
    sysctls: BTreeMap<&'static str, Known<String>>,
}

fn probe_profile_rows(tree: &Tree) -> ProfileFacts {
    let file_systems = tree.read_text("/proc/filesystems").map(|text| kernel::parse_filesystems(&text));
    let mut module_features = BTreeMap::new();
    let mut sysctls = BTreeMap::new();
    for row in ROWS {
        match row.kind {
            RowKind::Module(name, evidence) => {
                module_features.insert(name, probe_module_effect(tree, evidence, &file_systems));
            }
            RowKind::Sysctl(key, _) => {
                sysctls.insert(key, sysctl_value(tree, key));
            }
            _ => {}
        }
    }
    sysctls.insert(LiveFacts::RP_FILTER, sysctl_value(tree, LiveFacts::RP_FILTER));
    ProfileFacts { module_features, sysctls }
}

/// The routes of both address families. An absent table counts as empty, and an unreadable one makes all unknown.
fn join_routes(v4: Known<Vec<Route>>, v6: Known<Vec<Route>>) -> Known<Vec<Route>> {
    match (v4, v6) {
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Known::Unknown(unread),
        (v4, v6) => Known::Yes(v4.yes().into_iter().chain(v6.yes()).flatten().cloned().collect()),
    }
}

pub(crate) fn cgroups(tree: &Tree) -> Known<Cgroups> {
    if tree.list_names("/sys/fs/cgroup").yes().is_some_and(Vec::is_empty) {
        return Known::Yes(Cgroups::Unmounted);
    }
    tree.read_text("/sys/fs/cgroup/cgroup.controllers")
        .map(|text| Cgroups::V2(kernel::parse_controllers(&text)))
        .or_else(|| {
            tree.read_text("/proc/cgroups").map(|text| Cgroups::V1(kernel::parse_proc_cgroups(&text)))
        })
}

/// The Raspberry Pi's file with the kernel command line. Newer locations come first, because Raspberry Pi OS 12
/// leaves a mere note in the oldest one.
fn command_line_file(tree: &Tree) -> Option<&'static str> {
    ["/boot/firmware/current/cmdline.txt", "/boot/firmware/cmdline.txt", "/boot/cmdline.txt"]
        .into_iter()
        .find(|path| tree.exists(path).yes().is_some())
}

pub(crate) fn routes(tree: &Tree, table: RouteTable) -> Known<Vec<Route>> {
    parsed(tree, table.path(), |text| table.parse(text))
}

/// The name of the default route's interface.
pub(crate) fn default_route_interface(routes: &Known<Vec<Route>>) -> Known<String> {
    flatten(routes.as_ref().map(|routes| default_interface(routes).map(ToOwned::to_owned)))
}

fn addresses(tree: &Tree) -> Known<Vec<Address>> {
    if tree.root() != Path::new("/") {
        return Known::Absent;
    }
    netif::addresses().map_or_else(|error| Known::unknown("the interfaces", error.to_string()), Known::Yes)
}

pub(crate) fn read_metadata_block(tree: &Tree) -> Known<MetadataBlock> {
    if tree.root() != Path::new("/") {
        return Known::Absent;
    }
    Known::of_result("the routing rules", metadata_block::read())
}

fn vxlan_peers(tree: &Tree) -> Known<Vec<IpAddr>> {
    if tree.root() != Path::new("/") {
        return Known::Absent;
    }
    Known::of_result("flannel's peers", vxlan::list_peers())
}

/// The source addresses that the kernel picks for packets to local pods. It is asked directly, because `routes`
/// has only the main table, and routing rules may override that.
fn sources_toward_pods(tree: &Tree, routes: &Known<Vec<Route>>) -> Vec<IpAddr> {
    if tree.root() != Path::new("/") {
        return Vec::new();
    }
    // Ask for the last address of each pod subnet. The port is arbitrary.
    let to_pods = routes.yes().into_iter().flatten().filter(|route| is_bridge_of_pods(&route.interface));
    let pods = to_pods.filter_map(|route| route.destination.hosts().next_back());
    pods.filter_map(|pod| netif::source_toward((pod, 9).into())).collect()
}

fn flatten<T>(known: Known<Option<T>>) -> Known<T> {
    known.and_then(|value| value.map_or(Known::Absent, Known::Yes))
}

/// Whether a module's feature works. The evidence is a path or file system type that exists once the module is loaded
/// or built in.
pub(crate) fn probe_module_effect(
    tree: &Tree,
    evidence: ModuleEvidence,
    file_systems: &Known<BTreeSet<String>>,
) -> Known<()> {
    match (evidence, file_systems) {
        (ModuleEvidence::Path(path), _) => tree.exists(path),
        (ModuleEvidence::FileSystem(name), Known::Yes(names)) if names.contains(name) => Known::Yes(()),
        (ModuleEvidence::FileSystem(_), Known::Yes(_) | Known::Absent) => Known::Absent,
        (ModuleEvidence::FileSystem(_), Known::Unknown(unread)) => Known::Unknown(unread.clone()),
    }
}

pub(crate) fn sysctl_value(tree: &Tree, key: &str) -> Known<String> {
    tree.read_text(&format!("/proc/sys/{}", sysctl::key_path(key))).map(|value| value.trim().to_owned())
}

/// The PID namespace of the machine itself; the kernel gives it this number at boot.
const FIRST_PID_NAMESPACE: &str = "pid:[4026531836]";

/// Names the container manager if this is a container, by the marker files of systemd, Docker and podman. Docker's
/// and podman's markers are ignored in the initial PID namespace, because they stay behind when an image becomes a
/// virtual machine.
pub fn container(tree: &Tree) -> Known<String> {
    for path in ["/run/systemd/container", "/run/host/container-manager"] {
        match tree.read_text(path) {
            Known::Absent => {}
            known => return known.map(|name| name.trim().to_owned()),
        }
    }
    if let Ok(Some(FileState::Link { target })) = tree.read("/proc/self/ns/pid")
        && target == FIRST_PID_NAMESPACE
    {
        return Known::Absent;
    }
    for (path, name) in [("/.dockerenv", "docker"), ("/run/.containerenv", "podman")] {
        match tree.exists(path) {
            Known::Absent => {}
            known => return known.map(|()| name.to_owned()),
        }
    }
    Known::Absent
}

const DEFAULT_DATA_DIR: &str = "/var/lib/rancher/k3s";

/// If the usual directory for binaries is read-only: the directory that replaces it, and whether that is writable.
fn fallback_bin_dir(tree: &Tree) -> Known<(String, bool)> {
    // This process's mounts do not apply to another tree.
    if tree.root() != Path::new("/") {
        return Known::Absent;
    }
    let Some(directory) = muster_k3s::fallback_bin_dir() else { return Known::Absent };
    Known::Yes((directory.to_owned(), !muster_k3s::is_mounted_read_only(Path::new(directory))))
}

/// The mounts below `/proc`, both of process 1 and of this process. Process 1's are included because systemd gives
/// a sandboxed unit its own `/proc`, which is writable even in a container whose `/proc` is not. Writing there
/// would change the host's settings.
fn proc_mounts(tree: &Tree) -> Known<Vec<Mount>> {
    let read = |path| tree.read_text(path).map(|text| Mount::parse_all(text.as_bytes()));
    read("/proc/self/mountinfo").map(|process_mounts| {
        let mut mounts = read("/proc/1/mountinfo").yes().cloned().unwrap_or_default();
        mounts.extend(process_mounts);
        mounts.retain(|mount| mount.point.starts_with("/proc"));
        mounts
    })
}

/// The mount that forbids k3s to run its programs from its data directory.
pub(super) fn find_noexec_mount(tree: &Tree, data_dir: &Path) -> Known<String> {
    // The programs are in `data`, which may be a file system of its own.
    let mount = mount_of(tree, &data_dir.join("data"));
    flatten(mount.map(|mount| mount.has_option("noexec").then(|| mount.point.display().to_string())))
}

pub(super) fn images_mount(tree: &Tree, data_dir: &Path) -> Known<Mount> {
    mount_of(tree, &data_dir.join("agent/containerd"))
}

/// The operator's template for containerd's configuration. k3s uses the first of two files that exists.
pub(super) fn containerd_template(tree: &Tree, data_dir: &Path) -> Known<ContainerdTemplate> {
    for name in ["config-v3.toml.tmpl", "config.toml.tmpl"] {
        let path = data_dir.join("agent/etc/containerd").join(name).display().to_string();
        match tree.read_text(&path) {
            Known::Absent => {}
            text => return text.map(|text| ContainerdTemplate::parse(path, &text)),
        }
    }
    Known::Absent
}

/// The mount that holds a path, or will hold it once it exists.
fn mount_of(tree: &Tree, path: &Path) -> Known<Mount> {
    tree.real_path(path).and_then(|real| {
        let mounts = tree.read_text("/proc/self/mountinfo").map(|text| Mount::parse_all(text.as_bytes()));
        flatten(mounts.map(|mounts| Mount::covering(&mounts, Path::new(&real)).cloned()))
    })
}

/// Whether a k3s process is a server or an agent, rather than a short command such as `k3s kubectl`.
fn is_daemon(tree: &Tree, pid: &str, name: &str) -> bool {
    match tree.read_text(&format!("/proc/{pid}/cmdline")) {
        // k3s rewrites its command line as one title, so split at spaces too.
        Known::Yes(line) if name == "k3s" => {
            line.split(['\0', ' ']).any(|word| matches!(word, "server" | "agent"))
        }
        // The other names are a daemon's, unless it has just ended: its command line is then empty, and later gone.
        Known::Yes(line) => !line.is_empty(),
        Known::Absent => false,
        // The read also fails if the process has just ended, so check whether it still exists.
        Known::Unknown(_) => !tree.read_text(&format!("/proc/{pid}/comm")).is_absent(),
    }
}

/// A process of k3s on this machine. A process in a container has a second PID there, and does not count.
pub fn k3s_process(tree: &Tree) -> Known<String> {
    let processes = try_yes!(tree.list_names("/proc"));
    for pid in processes.iter().filter(|name| name.bytes().all(|byte| byte.is_ascii_digit())) {
        let name = tree.read_text(&format!("/proc/{pid}/comm"));
        // The names that k3s gives itself; its scripts and its short-lived commands have others.
        let Some(name @ ("k3s" | "k3s-server" | "k3s-agent")) = name.yes().map(|name| name.trim()) else {
            continue;
        };
        if !is_daemon(tree, pid, name) {
            continue;
        }
        let status = tree.read_text(&format!("/proc/{pid}/status"));
        let pids = status.yes().and_then(|text| text.lines().find_map(|line| line.strip_prefix("NSpid:")));
        let is_in_container = pids.is_some_and(|pids| pids.split_whitespace().count() != 1);
        if !is_in_container {
            return Known::Yes(format!("{name}, process {pid}"));
        }
    }
    Known::Absent
}

/// The forwarding switch of each interface. Those of single pods are left out, because their bridge decides.
pub(crate) fn forwarding(tree: &Tree) -> Known<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for family in ["ipv4", "ipv6"] {
        let directory = format!("/proc/sys/net/{family}/conf");
        let Some(names) = try_known!(tree.list_names(&directory)) else { continue };
        let is_of_single_pod = |name: &str| kind_of(name) == LinkKind::Container && !is_bridge_of_pods(name);
        for name in
            names.iter().filter(|name| !matches!(name.as_str(), "all" | "lo") && !is_of_single_pod(name))
        {
            // The file is absent if the interface has just disappeared.
            if let Some(value) = try_known!(tree.read_text(&format!("{directory}/{name}/forwarding"))) {
                all.insert(format!("net/{family}/conf/{name}/forwarding"), value.trim().to_owned());
            }
        }
    }
    Known::Yes(all)
}

/// The interfaces through which the packets of all pods of a machine go.
pub(crate) fn is_bridge_of_pods(name: &str) -> bool {
    name.starts_with("cni") || name.starts_with("flannel")
}

fn init_limits(tree: &Tree) -> Known<InitLimits> {
    let limits = try_known!(tree.read_text("/proc/1/limits"));
    let status = try_yes!(tree.read_text("/proc/1/status"));
    let Some(limits) = limits else { return Known::Absent };
    Known::of_result("/proc/1/limits", parse_init_limits(&limits, &status))
}

fn links(tree: &Tree) -> Known<BTreeMap<String, Link>> {
    const CLASS: &str = "/sys/class/net";
    let names = try_yes!(tree.list_names(CLASS));
    let mut links = BTreeMap::new();
    for name in names.into_iter().filter(|name| kind_of(name) != LinkKind::Container) {
        // `bonding_masters` is a file among the directories, and a link may disappear between two reads.
        let (Known::Yes(mtu), Known::Yes(mac)) = (
            tree.read_text(&format!("{CLASS}/{name}/mtu")),
            tree.read_text(&format!("{CLASS}/{name}/address")),
        ) else {
            continue;
        };
        let Ok(mtu) = mtu.trim().parse() else { continue };
        let rp_filter = tree.read_text(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
        let rp_filter = rp_filter.map(|value| value.trim().to_owned());
        links.insert(name, Link { mtu, mac: mac.trim().to_owned(), rp_filter });
    }
    Known::Yes(links)
}

/// The interfaces that have learned a default route by router advertisement, each with its `accept_ra`.
fn list_ra_interfaces(tree: &Tree, routes: &Known<Vec<Route>>) -> Known<Vec<(String, String)>> {
    let routes = try_yes!(routes.as_ref());
    let mut learned = Vec::new();
    for route in routes.iter().filter(|route| route.is_default() && route.advertised) {
        // The file is absent if the interface has just disappeared.
        if let Some(value) =
            try_known!(tree.read_text(&format!("/proc/sys/net/ipv6/conf/{}/accept_ra", route.interface)))
        {
            learned.push((route.interface.clone(), value.trim().to_owned()));
        }
    }
    Known::Yes(learned)
}

/// The listening sockets, from `sock_diag`. Falls back to the tables in `/proc/net` if that is unavailable.
fn listeners(tree: &Tree) -> Known<Vec<Listener>> {
    if tree.root() == Path::new("/")
        && let Ok(listening) = sockets::listening()
    {
        let listener = |socket: ListeningSocket| Listener {
            protocol: if socket.tcp { Protocol::Tcp } else { Protocol::Udp },
            address: socket.address,
            port: socket.port,
            inode: socket.inode,
            owner: None,
        };
        return Known::Yes(listening.into_iter().map(listener).collect());
    }
    let files = [
        ("/proc/net/tcp", Protocol::Tcp),
        ("/proc/net/tcp6", Protocol::Tcp),
        ("/proc/net/udp", Protocol::Udp),
        ("/proc/net/udp6", Protocol::Udp),
    ];
    let mut all = Vec::new();
    for (path, protocol) in files {
        // Absent: a kernel without IPv6.
        if let Some(listeners) = try_known!(parsed(tree, path, |text| network::parse_sockets(text, protocol)))
        {
            all.extend(listeners);
        }
    }
    Known::Yes(all)
}

fn name_servers(tree: &Tree) -> Known<Vec<(String, Vec<String>)>> {
    let mut files = Vec::new();
    for path in ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"] {
        if let Some(text) = try_known!(tree.read_text(path)) {
            files.push((path.to_owned(), network::parse_name_servers(&text)));
        }
    }
    Known::Yes(files)
}

/// The name servers that the machine itself uses, with those behind systemd-resolved.
pub fn upstream_name_servers(tree: &Tree) -> Vec<std::net::IpAddr> {
    let files =
        name_servers(tree).assume_absent("external DNS names are then not tested").unwrap_or_default();
    files.iter().flat_map(|(_, servers)| servers).filter_map(|server| server.parse().ok()).collect()
}
