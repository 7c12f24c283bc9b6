//! What Muster wants of the host, as one table with a row for each requirement, such as a sysctl or a free port.
//! The probes, the changes and the documentation all follow from it.
//!
//! Sources: k3s's own behaviour (it loads modules, sets forwarding and tolerates swap by itself), the
//! kubelet's `protect-kernel-defaults` list, k3s's documented requirements, and operators' advice. Each row's
//! `RequiredBy` names its source.

mod packages;
mod rows;

use crate::gossip::WantedRole;

pub use packages::{Manager, Package};
pub use rows::ROWS;

/// Where the modules to load at boot are kept.
pub const MODULES_FILE: &str = "/etc/modules-load.d/muster.conf";
/// Where the sysctls to set at boot are kept.
pub const SYSCTL_FILE: &str = "/etc/sysctl.d/90-muster.conf";
/// The file that makes NetworkManager leave k3s's interfaces alone.
pub const NETWORK_MANAGER_FILE: &str = "/etc/NetworkManager/conf.d/90-muster.conf";
/// The file that makes logind wait for pods before a shutdown. It begins with `zz` because the last file in
/// alphabetical order wins, and Ubuntu's own file begins with a `u`.
pub const LOGIND_FILE: &str = "/etc/systemd/logind.conf.d/zz-muster.conf";

/// The row that keeps pods away from a cloud's metadata service.
pub const METADATA_ROW: &str = "metadata";
/// The row that keeps the machine's own users away from it. Skipping [`METADATA_ROW`] skips this one, too.
pub const METADATA_USERS_ROW: &str = "metadata.users";

/// The sysctl for IPv4 forwarding on all interfaces. `net.ipv4.conf.all.forwarding` is an alias.
pub const FORWARDING: &str = "net.ipv4.ip_forward";
/// Needed if there are IPv6 networks or addresses.
pub const IPV6_FORWARDING: &str = "net.ipv6.conf.all.forwarding";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    /// The protocol's name in firewall rules.
    pub fn word(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

/// How much depends on a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Something works badly or not as advised without it.
    #[serde(rename = "wished")]
    Recommended,
    /// Pods, services or k3s itself break without it.
    Needed,
}

/// The source of a row's requirement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequiredBy {
    /// k3s needs it and does not do it.
    K3s,
    /// k3s does it when it starts. Muster does it, too, so that it also holds while k3s is not running.
    K3sDoesIt,
    /// The kubelet sets this value itself. With `protect-kernel-defaults`, it refuses to start on another value.
    Kubelet,
    Muster,
    /// Advice of operators and documentation; k3s runs without it.
    Advice,
}

/// The roles a row is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Applies {
    Every,
    /// Nodes that may become servers.
    Server,
}

impl Applies {
    /// Whether a row applies to a node with this configured role.
    pub fn to(self, role: WantedRole) -> bool {
        self == Applies::Every || role != WantedRole::Agent
    }
}

/// The roles that an unmet row rules out. An unknown result counts as unmet, so no cluster is created on a guess.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Blocks {
    Nothing,
    /// The node may not be a server.
    Server,
    /// The node may not run k3s.
    Everything,
}

/// How the effect of a module is seen, whether it was loaded or is built in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModuleEvidence {
    /// This path exists.
    Path(&'static str),
    /// `/proc/filesystems` names it.
    FileSystem(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SysctlValue {
    Exactly(&'static str),
    /// This number or more: a larger one, wherever it comes from, is left alone.
    AtLeast(u64),
}

/// Conditions that are checked and never changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// No k3s that Muster did not install.
    OtherK3s,
    /// The node's address can be determined.
    NodeAddress,
    /// Whether the kubelet reserves memory.
    MemoryReserve,
    /// Whether another program reboots the machine outside Muster's rolling reboots.
    AutomaticReboot,
    /// Whether sudo finds the binaries.
    SudoPath,
    /// Whether another machine has the floating address.
    FloatingAddress,
    /// Programs may run from k3s's data directory.
    Executable,
    /// A file system on which containerd's default snapshotter works.
    Snapshotter,
    /// No template for containerd that k3s cannot use.
    ContainerdTemplate,
    /// No multipathd that claims iSCSI volumes.
    Multipath,
    /// A directory for k3s's program that can be written to.
    Programs,
    /// The kernel's messages, which the kubelet reads.
    KernelMessages,
    /// A default route, or a configured node address.
    DefaultRoute,
    /// Pod and service networks that hold no address that the machine needs.
    NetworkOverlap,
    /// No other route into the pod and service networks.
    NetworkRoutes,
    /// No network manager or VPN has taken over the interfaces or routes of pods.
    PodNetwork,
    /// A host name that can be a node name, or a configured node name.
    HostName,
    /// At least this much memory, in MiB.
    Memory(u64),
    /// At least as much memory as the configuration requires of a server.
    ServerMemory,
    /// At least this many processors.
    Processors(u32),
    /// A clock that is not before 1980.
    Clock,
    /// The control group controllers that the kubelet requires.
    CgroupControllers,
    /// Control groups of a version that the kubelet of this k3s accepts.
    CgroupVersion,
    /// The module `vxlan`: loaded, built in, or loadable on demand.
    Vxlan,
    /// The interface that `flannel-iface` names.
    FlannelInterface,
    /// The files that the control plane's arguments name.
    ServerFiles,
    /// The modules that the iptables rules of kube-proxy and flannel need.
    Iptables,
    /// A port that nobody else has.
    Port(Protocol, u16),
    /// No listener on a port that packet rules give to a pod.
    ShadowedPorts,
    /// The configured gossip port.
    GossipPort,
    /// `accept_ra = 2` where the default route comes from router advertisements.
    RouterAdvertisements,
    /// No strict reverse path filter.
    ReversePath,
    /// A resolver file that a pod can use.
    NameServers,
    /// No nm-cloud-setup.
    NmCloudSetup,
    /// k3s's SELinux policy where SELinux enforces.
    Selinux,
    /// AppArmor's parser where AppArmor is on.
    AppArmor,
    /// As many open files as k3s's unit requires.
    OpenFiles,
    /// Packets of the size that an overlay network needs.
    Mtu,
    /// A machine-id of its own; none in an image.
    MachineId,
    /// A product uuid that distinguishes this machine from others of its make.
    ProductUuid,
    /// A hardware address on the node's interface.
    HardwareAddress,
    Configuration,
    OddServers,
    /// `healing.fast-failover` is in effect.
    FastFailover,
    /// No pod that can run on a worker has an administrator's rights.
    WorkerRights,
    /// A disk that takes writes.
    DiskWritable,
    /// Disk latency within its limit.
    DiskLatency,
    /// Not much data that was moved aside.
    Discarded,
    /// Free space within its limit.
    DiskFree,
    /// A source of time synchronisation.
    TimeSync,
    /// Clock offset within its limit.
    TimeOffset,
    /// k3s's certificates do not expire soon.
    Certificates,
    /// Packets of the local interface's size get to the peers.
    PathMtu,
    /// The given peers answer on this TCP port. `None` means the ports that have no row of their own.
    Peers(Option<u16>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowKind {
    Swap,
    /// A module that is loaded now.
    Module(&'static str, ModuleEvidence),
    PersistModules,
    /// A sysctl that is set now.
    Sysctl(&'static str, SysctlValue),
    PersistSysctls,
    NetworkManager,
    Logind,
    /// A package, detected by its files.
    Package(Package),
    Firewall,
    /// The routing rules that keep pods away from a cloud's metadata service.
    Metadata,
    /// The routing rules that keep the machine's own users away from it.
    MetadataUsers,
    Check(Check),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// Its name, by which `host.skip` switches it off.
    pub name: &'static str,
    /// The subject, which decides how the row is probed, changed and reverted.
    pub kind: RowKind,
    pub level: Level,
    pub need: RequiredBy,
    pub applies: Applies,
    /// The roles that are ruled out while the row is unmet.
    pub blocks: Blocks,
    /// Why the row matters.
    pub reason: &'static str,
}

pub fn row(name: &str) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.name == name)
}

impl Row {
    /// For the documentation: how the row is probed.
    pub fn describe_probe(&self) -> String {
        match self.kind {
            RowKind::Swap => "`/proc/swaps`, `/etc/fstab`, swap units, zram generator files".into(),
            RowKind::Module(_, ModuleEvidence::Path(path)) => format!("by effect: `{path}`"),
            RowKind::Module(_, ModuleEvidence::FileSystem(name)) => {
                format!("by effect: `{name}` in `/proc/filesystems`")
            }
            RowKind::PersistModules => format!("`{}`", MODULES_FILE),
            RowKind::Sysctl(key @ (FORWARDING | IPV6_FORWARDING), _) => format!(
                "`{key}` is 1, and so is the switch of the node's interface, of the pods' bridge and of `default`"
            ),
            RowKind::Sysctl(key, SysctlValue::Exactly(value)) => format!("`{key}` is {value}"),
            RowKind::Sysctl(key, SysctlValue::AtLeast(value)) => format!("`{key}` is {value} or more"),
            RowKind::PersistSysctls => format!("`{}` and every file read after it", SYSCTL_FILE),
            RowKind::NetworkManager => format!("`{}`", NETWORK_MANAGER_FILE),
            RowKind::Logind => format!("`{LOGIND_FILE}`, and `InhibitDelayMaxSec` in files of yours"),
            RowKind::Package(package) => format!("by effect: `{}`", package.programs()[0]),
            RowKind::Firewall => {
                "ufw switched on, firewalld enabled, saved nftables or iptables rules that end in a refusal"
                    .into()
            }
            RowKind::Metadata => "the routing rules 80 to 85 in `ip rule`".into(),
            RowKind::MetadataUsers => {
                "the routing rules 76 to 79 in `ip rule`, and the routing table 7846".into()
            }
            RowKind::Check(check) => check.describe_probe(),
        }
    }

    /// For the documentation: how the row is changed. Empty if it is only checked.
    pub fn describe_change(&self) -> &'static str {
        match self.kind {
            RowKind::Swap => "swapoff; fstab lines of type swap commented out; units and zram files masked",
            RowKind::Module(..) => "modprobe",
            RowKind::Package(_) => "with `host.packages`: apt-get, dnf, zypper or apk",
            RowKind::Firewall => {
                "with `host.firewall = \"open\"`: `ufw allow`; firewalld policies of our own"
            }
            RowKind::Metadata => "the rules are added, also before each start of k3s",
            RowKind::MetadataUsers => "the rules and routes are added",
            RowKind::Sysctl(..) => "written below `/proc/sys`",
            RowKind::PersistModules | RowKind::PersistSysctls | RowKind::NetworkManager | RowKind::Logind => {
                "the file is written"
            }
            RowKind::Check(_) => "",
        }
    }

    /// For the documentation: how `muster revert` undoes the row. Empty if it is only checked.
    pub fn describe_undo(&self) -> &'static str {
        match self.kind {
            RowKind::Swap => "files and links as they were; swapon with the old priority",
            RowKind::Module(..) => "modprobe -r, if Muster loaded it and nothing uses it",
            RowKind::Package(_) => "the package removed, if Muster installed it; what came with it stays",
            RowKind::Firewall => "`ufw delete allow`; the files from before, or none",
            RowKind::Metadata | RowKind::MetadataUsers => "the rules are deleted, also if the row is skipped",
            RowKind::Sysctl(..) => "the value from before",
            RowKind::PersistModules | RowKind::PersistSysctls | RowKind::NetworkManager | RowKind::Logind => {
                "the file from before, or none"
            }
            RowKind::Check(_) => "",
        }
    }
}

impl Check {
    fn describe_probe(self) -> String {
        match self {
            Check::OtherK3s => "`/proc/*/comm`, while the ledger knows of no data of k3s".into(),
            Check::NodeAddress => "doctor: [how it is chosen](host.md#the-nodes-address)".into(),
            Check::MemoryReserve => "doctor: the kubelet's flags and files".into(),
            Check::AutomaticReboot => "with `host.reboots`: `Automatic-Reboot` in `/etc/apt/apt.conf.d`".into(),
            Check::SudoPath => "`secure_path` in `/etc/sudoers` and `/etc/sudoers.d`".into(),
            Check::FloatingAddress => "doctor: the network is asked who has it; a k3s may".into(),
            Check::Executable => "`/proc/self/mountinfo`: no `noexec` over `k3s.data-dir`".into(),
            Check::Snapshotter => "`k3s.data-dir` is not on NFS or an overlay, or another snapshotter or runtime is set".into(),
            Check::ContainerdTemplate => "`agent/etc/containerd/*.toml.tmpl` below `k3s.data-dir`".into(),
            Check::Multipath => "with `iscsi`: multipathd enabled, `/etc/multipath.conf` and its `conf.d`".into(),
            Check::Programs => "`/usr/local/bin` is not read-only; else `/opt/bin` is taken".into(),
            Check::KernelMessages => "in a container: `/dev/kmsg`".into(),
            Check::DefaultRoute => {
                "`/proc/net/route`, `/proc/net/ipv6_route`; blocks only without `node-ip` and `interface`".into()
            }
            Check::NetworkOverlap => "own addresses and networks, gateway, name servers, and addresses in the settings".into(),
            Check::PodNetwork => "with flannel: the ports of `cni0`, and the route that the kernel chooses to pods".into(),
            Check::NetworkRoutes => "routes that flannel did not create".into(),
            Check::HostName => {
                "not `localhost`, and a name that Kubernetes takes; met by a configured `node-name`".into()
            }
            Check::Memory(mib) => format!("`MemTotal` is {mib} MiB or more"),
            Check::ServerMemory => "`MemTotal` is `host.min-memory-mib` or more".into(),
            Check::Processors(count) => format!("{count} processors online"),
            Check::Clock => "the wall clock".into(),
            Check::CgroupControllers => "`cgroup.controllers`, or `/proc/cgroups` for version 1".into(),
            Check::CgroupVersion => "version 2, or k3s older than 1.35".into(),
            Check::Vxlan => "`vxlan` loaded, built in, or in `modules.dep`".into(),
            Check::ServerFiles => "the files that the control plane's arguments name are there".into(),
            Check::FlannelInterface => "the interface that `flannel-iface` names has an address".into(),
            Check::Iptables => "`nft_compat` or `ip_tables`, whichever the host's iptables uses, `xt_comment`, `xt_conntrack` and `br_netfilter` loaded, built in, or in \
                `modules.dep`; blocks only with flannel, outside a container, and where the kernel lists its modules"
                .into(),
            Check::Port(Protocol::Tcp, port) => format!("TCP {port} free while k3s does not run"),
            Check::Port(Protocol::Udp, port) => format!("UDP {port} free while k3s does not run"),
            Check::ShadowedPorts => {
                "no listener on a host port of a running pod, nor on TCP 80 or 443 before Traefik and ServiceLB start".into()
            }
            Check::GossipPort => "the configured UDP port free while Muster does not hold it".into(),
            Check::RouterAdvertisements => {
                "`accept_ra` of the interface of an advertised default route".into()
            }
            Check::ReversePath => {
                "the larger of `net.ipv4.conf.all.rp_filter` and the node's interface's own is not 1".into()
            }
            Check::NameServers => "`/etc/resolv.conf`, `/run/systemd/resolve/resolv.conf`".into(),
            Check::NmCloudSetup => "nm-cloud-setup enabled".into(),
            Check::Selinux => "`/sys/fs/selinux/enforce`, the policy's files".into(),
            Check::AppArmor => "`/sys/module/apparmor/parameters/enabled`, `apparmor_parser`".into(),
            Check::OpenFiles => "`/proc/1/limits`, the capabilities in `/proc/1/status`".into(),
            Check::Mtu => "`/sys/class/net/*/mtu` of the node's interface is 1280 or more".into(),
            Check::MachineId => "`/etc/machine-id`".into(),
            Check::ProductUuid => "`/sys/class/dmi/id/product_uuid`".into(),
            Check::HardwareAddress => "`/sys/class/net/*/address` of the node's interface".into(),
            Check::Configuration => "doctor: every source of the configuration".into(),
            Check::FastFailover => "doctor: the status of the running Muster".into(),
            Check::WorkerRights => "doctor, on a server: the cluster's pods, roles and bindings".into(),
            Check::OddServers => {
                "doctor: the voters that a running Muster knows; else `servers`, `founders`".into()
            }
            Check::DiskWritable => "doctor: a test write below `k3s.data-dir`".into(),
            Check::DiskLatency => "doctor, service: see below; `host.max-fsync-ms`".into(),
            Check::Discarded => "doctor: `k3s-discarded-*` beside `k3s.data-dir`, and the like in it".into(),
            Check::DiskFree => {
                "doctor, service: free MiB below `k3s.data-dir`; `host.min-disk-free-mib`".into()
            }
            Check::TimeSync => "doctor: adjtimex says that the clock is synchronised".into(),
            Check::TimeOffset => "doctor, service: adjtimex; `host.max-clock-offset-ms`".into(),
            Check::Certificates => "doctor: `*.crt` below `k3s.data-dir`, against the wall clock".into(),
            Check::PathMtu => {
                "service, with live peers; doctor, with `--peer` or peers remembered: datagrams to UDP 33434 that are not cut in pieces"
                    .into()
            }
            Check::Peers(Some(port)) => format!("doctor `--peer`: TCP {port} answers or refuses within 2 s"),
            Check::Peers(None) => "doctor `--peer`: another TCP port that was given".into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_a_blocking_row_is_needed() {
        let names: BTreeSet<_> = ROWS.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), ROWS.len());
        for row in ROWS {
            assert!(row.blocks == Blocks::Nothing || row.level == Level::Needed, "{}", row.name);
            assert_eq!(row.describe_change().is_empty(), row.describe_undo().is_empty(), "{}", row.name);
        }
    }
}
