//! Judges the host requirements (rows of the table) that Muster only checks and never fixes itself. A function
//! returns `None` if its row does not apply to this machine. `try_fact!` turns a `Known` into an `Option`, or returns
//! an unknown result at once.

use std::path::Path;

use muster_core::decide::standstill::{ADD_A_ROUTE, NAME_THE_NODE, unfit_name};
use muster_core::profile::{Check, Protocol};
use muster_core::types::{Known, Rule};

use super::{
    AS_ROOT, HostRequirements, HostVerdict, RowResult, machine, measured, minor, minor_and_patch, modules,
    networks, pod_network, runtime, shadowed_ports,
};
use crate::facts::network::all_usable_by_pods;
use crate::{Cgroups, FileFacts, HostFacts, Listener, LiveFacts};

/// 1980-01-01T00:00:00Z: k3s exits when its clock is before it.
const EARLIEST_CLOCK: i64 = 315_532_800;

const USUAL_DATA_DIR: &str = "/var/lib/rancher/k3s";

/// The controllers without which k3s or the kubelet exits.
const CONTROLLERS: [&str; 4] = ["cpu", "cpuset", "memory", "pids"];

pub(super) fn judge(check: Check, facts: &HostFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let files = &facts.files;
    // `live` is `None` when an OS image is prepared, so each `live?` leaves out a row that needs a running machine.
    let live = facts.live.as_ref();
    let to_finding = |(detail, next): &(String, &str)| RowResult::missing(detail, *next);
    match check {
        Check::NmCloudSetup => nm_cloud_setup(files),
        Check::Multipath => runtime::multipath(files, wanted),
        Check::MachineId => unless_duplicate(machine::judge_machine_id(facts), Rule::MachineIdShared, wanted),
        Check::Configuration => measured::judge_configuration(wanted),
        Check::FastFailover => fast_failover(wanted),
        Check::WorkerRights => wanted.worker_exposure.as_ref().map(to_finding),
        Check::OddServers => measured::judge_server_count(wanted),
        Check::AutomaticReboot => machine::judge_automatic_reboot(facts, wanted),
        Check::SudoPath => machine::judge_sudo_path(facts),

        // These report what the caller has found out about a running machine, so they do not apply to an image.
        Check::NodeAddress
        | Check::FloatingAddress
        | Check::MemoryReserve
        | Check::Discarded
        | Check::ServerFiles
            if live.is_none() =>
        {
            None
        }
        Check::NodeAddress => wanted.no_address.as_ref().map(to_finding),
        Check::FloatingAddress => wanted.floating_address_conflict.as_ref().map(to_finding),
        Check::MemoryReserve => wanted.missing_reserve.map(machine::report_missing_reserve),
        Check::Discarded => discarded_data(wanted),
        Check::ServerFiles => server_files(wanted),

        Check::OtherK3s => other_k3s(live?, wanted),
        Check::Executable => Some(executable(live?, wanted)),
        Check::Snapshotter => runtime::snapshotter(live?, wanted),
        Check::ContainerdTemplate => runtime::containerd_template(live?, wanted),
        Check::Programs => binary_directory(live?, wanted),
        Check::KernelMessages => kernel_messages(live?, wanted),
        Check::DefaultRoute => Some(default_route(live?, wanted)),
        Check::NetworkOverlap => networks::judge_overlap(live?, wanted),
        Check::NetworkRoutes => networks::judge_routes(live?, wanted),
        Check::PodNetwork => pod_network::judge(live?, wanted),
        Check::HostName => Some(host_name(live?, wanted)),
        Check::Memory(least) => Some(memory(live?, least)),
        Check::ServerMemory => Some(memory(live?, wanted.limits.min_memory_mib)),
        Check::Processors(least) => {
            let processors = live?.cpus.clone().map(u64::from);
            Some(require_at_least(&processors, u64::from(least), "processors online"))
        }
        Check::Clock => Some(clock(live?)),
        Check::CgroupControllers => Some(controllers(live?)),
        Check::CgroupVersion => Some(cgroup_version(live?, wanted)),
        Check::Vxlan => modules::vxlan(files, live?, wanted),
        Check::FlannelInterface => networks::judge_flannel_interface(live?, wanted),
        Check::Iptables => Some(modules::iptables(files, live?, wanted)),
        Check::Port(protocol, port) => k3s_port(protocol, port, live?, wanted),
        Check::ShadowedPorts => shadowed_ports::judge(live?, wanted),
        Check::GossipPort => {
            let port = wanted.gossip_port?;
            Some(require_free_port(Protocol::Udp, port, live?, wanted))
        }
        Check::RouterAdvertisements => router_advertisements(live?, wanted),
        Check::ReversePath => reverse_path(live?, wanted),
        Check::NameServers => name_servers(live?, wanted),
        Check::Selinux => selinux(files, live?, wanted),
        Check::AppArmor => apparmor(files, live?),
        Check::OpenFiles => machine::judge_open_files(live?),
        Check::Mtu => machine::judge_mtu(live?, wanted),
        Check::ProductUuid => {
            unless_duplicate(machine::judge_product_uuid(live?), Rule::ProductUuidShared, wanted)
        }
        Check::HardwareAddress => {
            let judged = machine::judge_hardware_address(live?, wanted);
            unless_duplicate(judged, Rule::HardwareAddressShared, wanted)
        }
        Check::DiskWritable
        | Check::DiskLatency
        | Check::DiskFree
        | Check::TimeSync
        | Check::TimeOffset
        | Check::Certificates
        | Check::PathMtu
        | Check::Peers(_) => {
            // These rows are left out unless the slow checks were made.
            let slow_results = facts.examined.as_ref()?;
            measured::judge(check, slow_results, live?, wanted)
        }
    }
}

/// For an identifier that must be unique: a duplicate that the running Muster has seen on a peer overrides the
/// local result.
fn unless_duplicate(judged: Option<RowResult>, rule: Rule, wanted: &HostRequirements) -> Option<RowResult> {
    match wanted.duplicate_identifiers.iter().find(|why| why.rule == rule) {
        Some(why) => Some(RowResult::missing(why.detail.clone(), why.next.clone())),
        None => judged,
    }
}

fn fast_failover(wanted: &HostRequirements) -> Option<RowResult> {
    if !wanted.lacks_fast_failover {
        return None;
    }
    Some(RowResult::missing(
        "fast failover is off, so requests go to a dead machine for about a minute",
        "this replaces the pods of Traefik and CoreDNS once: muster config set healing.fast-failover on",
    ))
}

fn discarded_data(wanted: &HostRequirements) -> Option<RowResult> {
    let size = wanted.discarded_data_size.as_ref()?;
    Some(RowResult::missing(
        format!("data that was moved aside takes {size}"),
        "muster discarded lists it; muster discarded --remove --yes removes all but the newest",
    ))
}

fn server_files(wanted: &HostRequirements) -> Option<RowResult> {
    if wanted.missing_server_files.is_empty() {
        return None;
    }
    Some(RowResult::missing(
        format!("this machine cannot be a server without {}", wanted.missing_server_files.join(", ")),
        "copy that from a server, or set role = \"agent\"",
    ))
}

/// Reports a k3s that runs here while the ledger records no k3s data.
fn other_k3s(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if wanted.k3s_runs {
        return None;
    }
    let process = try_fact!(live.k3s)?;
    Some(RowResult::missing(
        format!(
            "k3s already runs here ({process}), and Muster has no record of it. Do not stop it: a cluster may depend on it. Muster \
                 changes nothing on this machine"
        ),
        "leave this machine to its cluster, and switch Muster off here: systemctl disable --now muster. To adopt that cluster: \
         muster adopt. If Muster installed this k3s and lost its state directory, put that back as it was last: k3s's unit asks \
             Muster before each start",
    ))
}

fn executable(live: &LiveFacts, wanted: &HostRequirements) -> RowResult {
    let place = wanted.data_dir.as_deref().unwrap_or(Path::new(USUAL_DATA_DIR)).display();
    let Some(mount) = try_fact!(live.noexec) else { return RowResult::ok("k3s can run its binaries") };
    let remount = format!("mount {mount} without noexec (/etc/fstab)");
    // Do not suggest another data directory once k3s runs, because its data cannot move.
    let next = if wanted.k3s_runs {
        remount
    } else {
        format!("{remount}, give {place} a file system of its own, or set k3s.data-dir to another place")
    };
    RowResult::missing(
        format!("{mount} is mounted with noexec, and k3s runs its binaries from {place}"),
        next,
    )
}

/// Checks that there is a writable place for the k3s binary, if `/usr/local/bin` is read-only and k3s does not run
/// yet.
fn binary_directory(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if wanted.k3s_runs {
        return None;
    }
    let (directory, writable) = live.fallback_bin_dir.yes()?;
    Some(if *writable {
        RowResult::ok(format!("/usr/local/bin is read-only: k3s is put into {directory}"))
    } else {
        let detail = format!("k3s's binary has no place: /usr/local/bin and {directory} are read-only");
        RowResult::missing(detail, format!("mount a writable directory at {directory}"))
    })
}

/// Checks that a container has `/dev/kmsg`, which the kubelet needs. A real machine always has it.
fn kernel_messages(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if live.container.is_absent() || wanted.k3s_runs {
        return None;
    }
    Some(match &live.kmsg {
        Known::Yes(()) => RowResult::ok("/dev/kmsg is there"),
        Known::Absent => RowResult::missing(
            "this container has no /dev/kmsg, and the kubelet exits without it",
            "give it to the container, and start the container again. For LXC, as in Proxmox, in the \
             container's configuration on its host: lxc.mount.entry: /dev/kmsg dev/kmsg none \
             bind,create=file",
        ),
        Known::Unknown(unread) => RowResult::unknown(unread),
    })
}

fn default_route(live: &LiveFacts, wanted: &HostRequirements) -> RowResult {
    let judged = match (&live.route4, &live.route6) {
        (Known::Yes(interface), _) | (_, Known::Yes(interface)) => {
            return RowResult::ok(format!("by {interface}"));
        }
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => RowResult::unknown(unread),
        (Known::Absent, Known::Absent) => RowResult::missing(
            "this machine has no default route: without one it reaches no service address, such as 10.43.0.1",
            ADD_A_ROUTE,
        ),
    };
    // k3s runs without a default route if its address is configured.
    if wanted.node_address_given { judged.only_warn() } else { judged }
}

fn host_name(live: &LiveFacts, wanted: &HostRequirements) -> RowResult {
    if wanted.node_name_given {
        return RowResult::ok("the node name is configured");
    }
    match &live.host_name {
        Known::Yes(name) if !matches!(name.as_str(), "" | "(none)") => {
            match muster_config::node_name_of_host(name) {
                Ok(_) => RowResult::ok(name.clone()),
                Err(reason) => RowResult::missing(unfit_name(name, &reason.to_string()), NAME_THE_NODE),
            }
        }
        Known::Yes(_) | Known::Absent => RowResult::missing("the host has no name", NAME_THE_NODE),
        Known::Unknown(unread) => RowResult::unknown(unread),
    }
}

fn memory(live: &LiveFacts, least_mib: u64) -> RowResult {
    let memory_mib = live.memory_kib.as_ref().map(|kib| kib / 1024);
    require_at_least(&memory_mib, least_mib, "MiB of memory")
}

fn require_at_least(amount: &Known<u64>, least: u64, unit: &str) -> RowResult {
    match amount {
        Known::Yes(amount) if *amount >= least => RowResult::ok(format!("{amount} {unit}")),
        Known::Yes(amount) => RowResult::missing(
            format!("{amount} {unit}, wanted {least}"),
            "use a larger machine, or set role = \"agent\"",
        ),
        Known::Absent => {
            RowResult::missing(format!("no {unit} are told by this kernel"), "use a larger machine")
        }
        Known::Unknown(unread) => RowResult::unknown(unread),
    }
}

fn clock(live: &LiveFacts) -> RowResult {
    match &live.clock {
        Known::Yes(now) if *now >= EARLIEST_CLOCK => RowResult::ok("after 1980"),
        Known::Yes(now) => RowResult::missing(
            format!("the clock says {now} s after 1970, before 1980"),
            "set the clock, or wait for time synchronisation; Muster looks again by itself",
        ),
        Known::Absent => RowResult::missing("there is no wall clock", "set the clock"),
        Known::Unknown(unread) => RowResult::unknown(unread),
    }
}

fn controllers(live: &LiveFacts) -> RowResult {
    let (version, available) = match try_fact!(live.cgroups) {
        Some(Cgroups::V2(available)) => (2, available),
        Some(Cgroups::V1(available)) => (1, available),
        Some(Cgroups::Unmounted) => {
            return RowResult::missing(
                "no control groups are mounted at /sys/fs/cgroup",
                "with OpenRC, run: rc-update add cgroups && rc-service cgroups start. Otherwise: mount -t cgroup2 none /sys/fs/cgroup",
            );
        }
        None => {
            return RowResult::missing(
                "this kernel has no control groups",
                "boot a kernel with control groups",
            );
        }
    };
    let lacking: Vec<&str> = CONTROLLERS.into_iter().filter(|name| !available.contains(*name)).collect();
    if lacking.is_empty() {
        return RowResult::ok(format!("version {version}"));
    }
    let next = if lacking.contains(&"memory") {
        let place = match live.command_line_file {
            Some(file) => format!("the end of the one line in {file},"),
            None => "the kernel command line".to_owned(),
        };
        format!("add cgroup_memory=1 cgroup_enable=memory to {place} and reboot")
    } else {
        "switch them on in the kernel, or delegate them to this container".to_owned()
    };
    RowResult::missing(format!("version {version} without {}", lacking.join(", ")), next)
}

fn cgroup_version(live: &LiveFacts, wanted: &HostRequirements) -> RowResult {
    match (&live.cgroups, minor(&wanted.k3s_version)) {
        (Known::Yes(Cgroups::V2(_)), _) => RowResult::ok("version 2"),
        (Known::Yes(Cgroups::V1(_)), Some(_)) if !super::refuses_cgroup_v1(&wanted.k3s_version) => {
            RowResult::ok("version 1, which this k3s still takes")
        }
        (Known::Yes(Cgroups::V1(_)), Some(minor)) => RowResult::missing(
            format!("version 1, which the kubelet of 1.{minor} refuses"),
            "boot with version 2, or write kubelet-arg = [\"fail-cgroupv1=false\"] under [k3s.server-config] and [k3s.agent-config] in muster.toml. Or \
             set k3s.version to a release before v1.35, if the cluster is new or its servers run that release",
        ),
        (Known::Yes(Cgroups::V1(_)), None) => RowResult::ok("version 1; the version of k3s is not known"),
        (Known::Absent | Known::Yes(Cgroups::Unmounted), _) => {
            RowResult::ok("no control groups: see cgroup.controllers")
        }
        (Known::Unknown(unread), _) => RowResult::unknown(unread),
    }
}

fn k3s_port(protocol: Protocol, port: u16, live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    // A running k3s holds its ports. Either it is Muster's own, or the row `other-k3s` reports it.
    if wanted.k3s_runs || live.k3s.yes().is_some() {
        return None;
    }
    Some(require_free_port(protocol, port, live, wanted))
}

fn require_free_port(
    protocol: Protocol,
    port: u16,
    live: &LiveFacts,
    wanted: &HostRequirements,
) -> RowResult {
    let mut listeners = try_fact!(live.listeners).into_iter().flatten();
    let holds = |listener: &&Listener| listener.protocol == protocol && listener.port == port;
    let Some(listener) = listeners.find(holds) else { return RowResult::ok("free") };
    let taken = format!("{} port {port} is in use on {}", protocol.word().to_uppercase(), listener.address);
    match &listener.owner {
        Some(owner) => RowResult::missing(
            format!("{taken} by `{owner}`"),
            "move that process to another port, or stop it if nothing depends on it; Muster looks again by itself",
        ),
        // An ordinary user cannot see which process it is. It may be k3s itself.
        None if wanted.unprivileged => {
            let detail = format!("{taken}, and an unprivileged user cannot see by which process");
            RowResult::with_finding(HostVerdict::Unknown, detail, AS_ROOT)
        }
        None => RowResult::missing(
            format!("{taken} by another process"),
            "muster doctor shows the process. Move it to another port, or stop it if nothing depends on it; Muster looks again by itself",
        ),
    }
}

/// Checks interfaces that learn their IPv6 default route from router advertisements. They lose it when forwarding
/// is switched on, unless `accept_ra` is 2.
fn router_advertisements(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if !wanted.ipv6 {
        return None;
    }
    // The route may be lost already, but the network may also have no IPv6 router, so this is only a warning.
    if live.route6.is_absent() && live.uplink_accept_ra.yes().is_some_and(|accept| accept.trim() == "1") {
        let uplink = live.route4.yes()?;
        let detail = format!(
            "there is no IPv6 default route, and {uplink} ignores router advertisements while k3s runs"
        );
        let next = format!("if your router advertises one, set net.ipv6.conf.{uplink}.accept_ra = 2");
        return Some(RowResult::with_finding(HostVerdict::Unknown, detail, next).only_warn());
    }
    let learned = try_fact!(live.ra_interfaces).filter(|learned| !learned.is_empty())?;
    Some(match learned.iter().find(|(_, accept)| accept.trim() != "2") {
        None => RowResult::ok("accept_ra is 2"),
        Some((interface, accept)) => RowResult::missing(
            format!(
                "{interface} learns its default route by advertisement and has accept_ra {}, so k3s would remove it",
                accept.trim()
            ),
            format!(
                "set net.ipv6.conf.{interface}.accept_ra = 2 now and in the network's configuration, or use a static route"
            ),
        ),
    })
}

/// Checks that reverse-path filtering is not strict. The kernel uses the larger of the `all` value and the
/// interface's own; 1 is strict, and 2 is loose.
fn reverse_path(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let global_value = live.sysctls.get(LiveFacts::RP_FILTER)?;
    let interface_value = machine::node_interface(live, wanted).and_then(|(_, link)| link.rp_filter.clone());
    let is_loose = |value: &Known<String>| value.yes().is_some_and(|value| value == "2");
    let is_strict = |value: &Known<String>| value.yes().is_some_and(|value| value == "1");
    let advice = "set it to 2 (loose) where the host has several interfaces";

    if is_loose(global_value) || is_loose(&interface_value) {
        return Some(RowResult::ok("loose"));
    }
    if is_strict(global_value) {
        return Some(RowResult::missing(format!("{} is 1 (strict)", LiveFacts::RP_FILTER), advice));
    }
    if is_strict(&interface_value)
        && let Some(name) = machine::interface_name(live, wanted)
    {
        return Some(RowResult::missing(format!("net.ipv4.conf.{name}.rp_filter is 1 (strict)"), advice));
    }
    Some(match (global_value, &interface_value) {
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => RowResult::unknown(unread),
        _ => RowResult::ok("not strict"),
    })
}

fn name_servers(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    // From v1.33.4 on, k3s accepts the name server that several clouds have at 169.254.169.254.
    let accepts_cloud_resolvers =
        minor_and_patch(&wanted.k3s_version).is_some_and(|version| version >= (33, 4));
    let Some(files) = try_fact!(live.name_servers).filter(|files| !files.is_empty()) else {
        let next = "add /etc/resolv.conf, or set resolv-conf for k3s";
        return Some(RowResult::missing("there is no resolver file", next));
    };
    Some(match files.iter().find(|(_, servers)| all_usable_by_pods(servers, accepts_cloud_resolvers)) {
        Some((path, _)) => RowResult::ok(path.clone()),
        None => {
            let servers: Vec<&str> =
                files.iter().flat_map(|(_, servers)| servers).map(String::as_str).collect();
            RowResult::missing(
                format!(
                    "no resolver file has only servers that pods can reach (seen: {})",
                    servers.join(", ")
                ),
                "set resolv-conf for k3s to a file with servers of the network",
            )
        }
    })
}

fn nm_cloud_setup(files: &FileFacts) -> Option<RowResult> {
    let enabled = files.enabled_units.yes()?;
    let unit = ["nm-cloud-setup.service", "nm-cloud-setup.timer"]
        .into_iter()
        .find(|unit| enabled.contains(*unit))?;
    Some(RowResult::missing(
        format!("{unit} is enabled"),
        "systemctl disable nm-cloud-setup.service nm-cloud-setup.timer, then reboot",
    ))
}

fn selinux(files: &FileFacts, live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let is_enforcing = *try_fact!(live.selinux)?;
    if !is_enforcing {
        return Some(RowResult::ok("permissive"));
    }
    if try_fact!(files.selinux_policy).is_some() {
        return Some(selinux_data_dir(wanted));
    }
    let next = format!(
        "run: {}. Then write selinux = true under [k3s.server-config] and [k3s.agent-config] in muster.toml",
        install_policy(files)
    );
    Some(RowResult::missing("SELinux enforces and the k3s-selinux policy is not installed", next))
}

/// k3s's policy labels only the usual directory, and k3s supports no other under SELinux.
fn selinux_data_dir(wanted: &HostRequirements) -> RowResult {
    match &wanted.data_dir {
        Some(other) if other != Path::new(USUAL_DATA_DIR) => RowResult::missing(
            format!("k3s's SELinux policy does not cover {}, so pods may fail", other.display()),
            format!(
                "on new machines, leave out k3s.data-dir and mount the disk at {USUAL_DATA_DIR}. If your own policy \
                 covers the directory, add \"selinux\" to host.skip"
            ),
        ),
        _ => RowResult::ok("enforcing, with the policy"),
    }
}

/// The command that installs k3s's policy on this system. On an image-based system it takes effect at the
/// next boot.
fn install_policy(files: &FileFacts) -> String {
    let os = files.os.yes();
    let id = os.map_or("", |os| os.id.as_str());
    let version = os.map_or("", |os| os.version.as_str());
    let pretty = os.map_or("", |os| os.pretty.as_str());
    if id.contains("micro") {
        return "transactional-update pkg install k3s-selinux && reboot".to_owned();
    }
    if id.contains("suse") || id.starts_with("sle") {
        return "zypper install k3s-selinux".to_owned();
    }
    let is_image_based = ["CoreOS", "IoT", "Atomic", "Silverblue"].iter().any(|word| pretty.contains(word));
    let (repository, install) = if is_image_based {
        ("coreos", "rpm-ostree install k3s-selinux && reboot")
    } else if id == "fedora" || version.starts_with('8') {
        ("centos/8", "dnf install k3s-selinux")
    } else {
        ("centos/9", "dnf install k3s-selinux")
    };
    format!(
        "printf '[k3s]\\nname=k3s\\nbaseurl=https://rpm.rancher.io/k3s/stable/common/{repository}/noarch\\ngpgcheck=1\\n\
         gpgkey=https://rpm.rancher.io/public.key\\n' > /etc/yum.repos.d/k3s.repo && {install}"
    )
}

fn apparmor(files: &FileFacts, live: &LiveFacts) -> Option<RowResult> {
    match (&live.apparmor, &files.apparmor_parser) {
        (Known::Absent, _) => None,
        (Known::Yes(false), _) => Some(RowResult::ok("off")),
        (Known::Yes(true), Known::Yes(())) => Some(RowResult::ok("on, with its parser")),
        (Known::Yes(true), Known::Absent) => Some(RowResult::missing(
            "AppArmor is on and there is no apparmor_parser",
            "install the package apparmor (Debian, Ubuntu, Alpine) or apparmor-parser (SUSE)",
        )),
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Some(RowResult::unknown(unread)),
    }
}

#[cfg(test)]
mod tests {
    use muster_core::profile::Blocks;

    use super::*;
    use crate::testing::{copy_of, put};
    use crate::{Scope, Tree, plan, probe_as};

    #[test]
    fn a_container_without_the_kernels_messages_cannot_run_the_kubelet() {
        let tree = copy_of("debian-12.nspawn.by-hand");
        let judged = |k3s_runs| {
            let wanted = HostRequirements { k3s_runs, ..HostRequirements::default() };
            let judged = plan(&probe_as(&Tree::new(tree.path()), Scope::Live), &wanted);
            judged.findings.into_iter().find(|finding| finding.row == "kmsg").map(|finding| finding.blocks)
        };
        assert_eq!(judged(false), None);
        muster_sys::edge::fs::remove(&tree.path().join("dev/kmsg")).unwrap();
        assert_eq!(judged(false), Some(Blocks::Everything));
        assert_eq!(judged(true), None, "a member's k3s says itself how it is");
    }

    /// The rows about cgroups that keep k3s 1.36 from running, each with its observation and its advice.
    fn list_blockers(root: &Path) -> Vec<String> {
        let wanted = HostRequirements { k3s_version: "v1.36.3+k3s1".into(), ..HostRequirements::default() };
        let findings = plan(&probe_as(&Tree::new(root), Scope::Live), &wanted).findings;
        let blocking =
            findings.iter().filter(|one| one.row.starts_with("cgroup.") && one.blocks == Blocks::Everything);
        blocking.map(|one| format!("{}: {}; {}", one.row, one.why.detail, one.why.next)).collect()
    }

    #[test]
    fn unmounted_cgroups_are_not_taken_for_version_1() {
        let tree = copy_of("alpine-3.20.by-hand");
        put(tree.path(), "/proc/cgroups", include_str!("../../../testdata/host/proc-cgroups.debian-12.txt"));
        assert_eq!(list_blockers(tree.path()), Vec::<String>::new());

        muster_sys::edge::fs::remove(&tree.path().join("sys/fs/cgroup/cgroup.controllers")).unwrap();
        let blockers = list_blockers(tree.path());
        assert_eq!(blockers.len(), 1, "{blockers:?}");
        assert!(blockers[0].starts_with("cgroup.controllers: no control groups are mounted"), "{blockers:?}");
    }

    #[test]
    fn a_raspberry_pi_is_told_which_file_its_firmware_reads() {
        let tree = copy_of("raspbian-12.dphys.by-hand");

        for file in ["/boot/cmdline.txt", "/boot/firmware/cmdline.txt"] {
            put(tree.path(), file, "console=tty1 rootwait\n");
            let blockers = list_blockers(tree.path()).concat();
            assert!(blockers.contains(&format!("the one line in {file}, and reboot")), "{blockers}");
        }
    }

    #[test]
    fn the_minor_number_of_a_version_is_found() {
        assert_eq!(minor("v1.33.1+k3s1"), Some(33));
        assert_eq!(minor("1.35.0+k3s1"), Some(35));
        assert_eq!(minor("latest"), None);
    }
}
