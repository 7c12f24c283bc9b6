//! The table of what k3s and Muster require of a host. Each row is one check or setting, such as a kernel module,
//! a sysctl or a free port. Its `RequiredBy` says who asks for it, and its `Blocks` what must wait while it is unmet.

use super::{
    Applies, Blocks, Check, FORWARDING, IPV6_FORWARDING, Level, METADATA_ROW, METADATA_USERS_ROW,
    ModuleEvidence, Package, Protocol, RequiredBy, Row, RowKind, SysctlValue,
};

use Blocks::{Everything, Nothing, Server};
use Check::*;
use Protocol::{Tcp, Udp};
use RequiredBy::{Advice, K3s, K3sDoesIt, Kubelet, Muster};
use RowKind::{Module, Sysctl};
use SysctlValue::{AtLeast, Exactly};

const fn recommended(name: &'static str, kind: RowKind, need: RequiredBy, reason: &'static str) -> Row {
    Row { name, kind, level: Level::Recommended, need, applies: Applies::Every, blocks: Nothing, reason }
}

const fn needed(
    name: &'static str,
    kind: RowKind,
    need: RequiredBy,
    blocks: Blocks,
    reason: &'static str,
) -> Row {
    Row { name, kind, level: Level::Needed, need, applies: Applies::Every, blocks, reason }
}

const fn check(check: Check) -> RowKind {
    RowKind::Check(check)
}

impl Row {
    const fn servers_only(mut self) -> Self {
        self.applies = Applies::Server;
        self
    }
}

/// All rows, in the order in which they are checked and applied.
pub const ROWS: &[Row] = &[
    needed(
        "other-k3s",
        check(OtherK3s),
        Muster,
        Everything,
        "a cluster may depend on a k3s that Muster did not install: nothing is changed on its machine",
    ),
    needed(
        METADATA_ROW,
        RowKind::Metadata,
        Muster,
        Everything,
        "a pod that reaches a cloud's metadata service can get the cluster token from the user-data or with the machine's role",
    ),
    needed(
        METADATA_USERS_ROW,
        RowKind::MetadataUsers,
        Muster,
        Nothing,
        "a local user who reaches a cloud's metadata service can get the cluster token from the user-data or with the machine's role",
    ),
    recommended(
        "swap",
        RowKind::Swap,
        Advice,
        "pages of etcd and the kubelet in swap cost latency; k3s starts with swap on (it sets failSwapOn=false)",
    ),
    needed(
        "module.overlay",
        Module("overlay", ModuleEvidence::FileSystem("overlay")),
        K3sDoesIt,
        Nothing,
        "containerd's default snapshotter",
    ),
    needed(
        "module.br_netfilter",
        Module("br_netfilter", ModuleEvidence::Path("/proc/sys/net/bridge/bridge-nf-call-iptables")),
        K3sDoesIt,
        Nothing,
        "service addresses between pods on one node pass through iptables; k3s only warns when it cannot load it",
    ),
    needed(
        "module.nf_conntrack",
        Module("nf_conntrack", ModuleEvidence::Path("/proc/sys/net/netfilter/nf_conntrack_max")),
        K3sDoesIt,
        Nothing,
        "kube-proxy's address translation and its conntrack limits",
    ),
    needed(
        "module.wireguard",
        Module("wireguard", ModuleEvidence::Path("/sys/module/wireguard")),
        K3s,
        Nothing,
        "flannel's wireguard-native backend; on request: that backend, or `host.modules`",
    ),
    needed(
        "module.ip_vs",
        Module("ip_vs", ModuleEvidence::Path("/proc/net/ip_vs")),
        K3s,
        Nothing,
        "kube-proxy's mode ipvs; on request: that mode in `kube-proxy-arg`, or `host.modules`",
    ),
    needed(
        "module.vxlan",
        check(Vxlan),
        K3s,
        Everything,
        "k3s exits if flannel's default backend cannot load it; some distributions ship it in an extra package",
    ),
    needed(
        "module.iptables",
        check(Iptables),
        K3s,
        Everything,
        "k3s starts without the modules for the rules of kube-proxy and flannel, but pods then reach no service",
    ),
    recommended(
        "persist.modules",
        RowKind::PersistModules,
        Advice,
        "modules are there at boot, before k3s asks for them",
    ),
    needed(
        "sysctl.net.ipv4.ip_forward",
        Sysctl(FORWARDING, Exactly("1")),
        K3sDoesIt,
        Nothing,
        "pods' packets are routed by the node",
    ),
    needed(
        "sysctl.net.bridge.bridge-nf-call-iptables",
        Sysctl("net.bridge.bridge-nf-call-iptables", Exactly("1")),
        K3sDoesIt,
        Nothing,
        "bridged IPv4 packets of pods pass through kube-proxy's rules",
    ),
    recommended(
        "sysctl.net.bridge.bridge-nf-call-ip6tables",
        Sysctl("net.bridge.bridge-nf-call-ip6tables", Exactly("1")),
        K3sDoesIt,
        "the same for IPv6",
    ),
    needed(
        "sysctl.net.ipv6.conf.all.forwarding",
        Sysctl(IPV6_FORWARDING, Exactly("1")),
        K3sDoesIt,
        Nothing,
        "pods' IPv6 packets are routed by the node; on request: an IPv6 `cluster-cidr` or `node-ip`. It waits for ipv6.accept-ra: \
         switched on before, it drops a default route learned from advertisements",
    ),
    recommended(
        "sysctl.fs.inotify.max_user_instances",
        Sysctl("fs.inotify.max_user_instances", AtLeast(1024)),
        Advice,
        "the default of 128 is used up by a few dozen pods: `too many open files`; k3s does not set it",
    ),
    recommended(
        "sysctl.fs.inotify.max_user_watches",
        Sysctl("fs.inotify.max_user_watches", AtLeast(524_288)),
        Advice,
        "log and file watchers of pods share it; k3s does not set it",
    ),
    recommended(
        "sysctl.fs.file-max",
        Sysctl("fs.file-max", AtLeast(1_048_576)),
        Advice,
        "open files of the whole machine; the kernel's default follows its memory and is small on small machines",
    ),
    recommended(
        "sysctl.fs.nr_open",
        Sysctl("fs.nr_open", AtLeast(1_048_576)),
        Advice,
        "the upper limit for what k3s's unit asks for (LimitNOFILE=1048576)",
    ),
    recommended(
        "sysctl.net.netfilter.nf_conntrack_max",
        Sysctl("net.netfilter.nf_conntrack_max", AtLeast(131_072)),
        K3sDoesIt,
        "connections that can be tracked; kube-proxy raises it to 32,768 for each processor and no less than this",
    ),
    recommended(
        "sysctl.net.netfilter.nf_conntrack_tcp_timeout_established",
        Sysctl("net.netfilter.nf_conntrack_tcp_timeout_established", Exactly("86400")),
        K3sDoesIt,
        "the kernel's five days keep dead connections in the table; kube-proxy sets one day",
    ),
    recommended(
        "sysctl.vm.overcommit_memory",
        Sysctl("vm.overcommit_memory", Exactly("1")),
        Kubelet,
        "refused by the kubelet under protect-kernel-defaults when it differs",
    ),
    recommended(
        "sysctl.vm.panic_on_oom",
        Sysctl("vm.panic_on_oom", Exactly("0")),
        Kubelet,
        "one pod out of memory must not stop the node",
    ),
    recommended(
        "sysctl.kernel.panic",
        Sysctl("kernel.panic", Exactly("10")),
        Kubelet,
        "a panicked node comes back by itself after ten seconds",
    ),
    recommended(
        "sysctl.kernel.panic_on_oops",
        Sysctl("kernel.panic_on_oops", Exactly("1")),
        Kubelet,
        "a node reboots after a kernel oops, instead of running unreliably",
    ),
    recommended(
        "sysctl.kernel.keys.root_maxkeys",
        Sysctl("kernel.keys.root_maxkeys", AtLeast(1_000_000)),
        Kubelet,
        "each container takes a session key of root",
    ),
    recommended(
        "sysctl.kernel.keys.root_maxbytes",
        Sysctl("kernel.keys.root_maxbytes", AtLeast(25_000_000)),
        Kubelet,
        "room for those keys",
    ),
    recommended(
        "persist.sysctls",
        RowKind::PersistSysctls,
        Advice,
        "sysctls hold at boot, before k3s and the kubelet set theirs",
    ),
    recommended(
        "package.iscsi",
        RowKind::Package(Package::Iscsi),
        Advice,
        "iSCSI volumes, such as Longhorn's; on request: `host.packages`",
    ),
    recommended(
        "multipath",
        check(Multipath),
        Advice,
        "multipathd without a blacklist claims iSCSI volumes, which then cannot be mounted",
    ),
    recommended(
        "package.nfs",
        RowKind::Package(Package::Nfs),
        Advice,
        "volumes by NFS; on request: `host.packages`",
    ),
    recommended(
        "package.haproxy",
        RowKind::Package(Package::Haproxy),
        Advice,
        "carries connections on a balancer with `balancer.engine = \"haproxy\"`",
    ),
    recommended(
        "package.keepalived",
        RowKind::Package(Package::Keepalived),
        Advice,
        "gives the floating address to a balancer with `balancer.engine = \"haproxy-keepalived\"`",
    ),
    recommended(
        "network-manager",
        RowKind::NetworkManager,
        Advice,
        "NetworkManager must leave the interfaces of flannel and CNI alone",
    ),
    recommended(
        "shutdown",
        RowKind::Logind,
        Advice,
        "pods shut down gracefully before the machine powers off: the kubelet can delay a shutdown only for as long as logind allows, by default 5 s",
    ),
    needed(
        "default-route",
        check(DefaultRoute),
        K3s,
        Everything,
        "without one a machine reaches no service address; k3s and Muster choose the node's address by it, too",
    ),
    needed(
        "network.overlap",
        check(NetworkOverlap),
        K3s,
        Everything,
        "k3s routes the pod and service networks to itself, and they cannot be changed in an existing cluster",
    ),
    recommended(
        "network.routes",
        check(NetworkRoutes),
        Advice,
        "a Docker bridge or a VPN inside the pod or service network competes with the cluster's routes",
    ),
    needed(
        "network.pods",
        check(PodNetwork),
        K3s,
        Everything,
        "pods lose their network if a network manager takes their interfaces, or a VPN's routing rule their packets",
    ),
    needed(
        "flannel-iface",
        check(FlannelInterface),
        K3s,
        Everything,
        "k3s does not start if the interface is missing; names differ between machines",
    ),
    needed("node-address", check(NodeAddress), Muster, Everything, "the other nodes reach this one by it"),
    recommended(
        "floating-address",
        check(FloatingAddress),
        Muster,
        "no server takes `api.floating-address` while another machine has it",
    ),
    needed(
        "host-name",
        check(HostName),
        K3s,
        Everything,
        "it becomes the node name: Kubernetes takes a-z, 0-9, hyphens and dots, at most 63 characters; two nodes of one name replace each \
         other",
    ),
    needed("clock", check(Clock), K3s, Everything, "k3s exits when the year is before 1980"),
    needed(
        "cgroup.controllers",
        check(CgroupControllers),
        K3s,
        Everything,
        "k3s exits without the memory, cpu, cpuset and pids controllers",
    ),
    needed(
        "cgroup.version",
        check(CgroupVersion),
        K3s,
        Everything,
        "the kubelet of Kubernetes 1.35 and later refuses version 1",
    ),
    needed(
        "memory.server",
        check(ServerMemory),
        K3s,
        Server,
        "a server with etcd thrashes with less memory; the documented minimum is 2 GiB",
    )
    .servers_only(),
    needed("server-files", check(ServerFiles), K3s, Server, "the API does not start without them")
        .servers_only(),
    recommended("memory", check(Memory(450)), K3s, "documented minimum of an agent: 512 MiB"),
    recommended(
        "memory.reserve",
        check(MemoryReserve),
        Muster,
        "without it, one pod that leaks memory can stop k3s",
    ),
    recommended(
        "automatic-reboot",
        check(AutomaticReboot),
        Muster,
        "unattended-upgrades may reboot several servers at once, and drains none",
    ),
    recommended(
        "sudo-path",
        check(SudoPath),
        Advice,
        "on RHEL and its rebuilds, sudo does not search /usr/local/bin",
    ),
    recommended("cpu.server", check(Processors(2)), K3s, "documented minimum of a server").servers_only(),
    recommended(
        "fast-failover",
        check(FastFailover),
        Muster,
        "without it, requests go to a dead machine for about a minute",
    ),
    recommended(
        "workers.rights",
        check(WorkerRights),
        Muster,
        "a worker has the rights of every pod that can run on it",
    ),
    needed("port.6443", check(Port(Tcp, 6443)), K3s, Server, "supervisor and API server").servers_only(),
    needed(
        "port.6444",
        check(Port(Tcp, 6444)),
        K3s,
        Everything,
        "API server behind the supervisor; on agents the client load balancer",
    ),
    needed("port.2379", check(Port(Tcp, 2379)), K3s, Server, "etcd clients").servers_only(),
    needed("port.2380", check(Port(Tcp, 2380)), K3s, Server, "etcd peers").servers_only(),
    needed("port.10250", check(Port(Tcp, 10250)), K3s, Everything, "kubelet"),
    recommended("port.8472", check(Port(Udp, 8472)), K3s, "flannel's VXLAN"),
    needed(
        "port.shadowed",
        check(ShadowedPorts),
        K3s,
        Everything,
        "ServiceLB and other host ports redirect connections with iptables rules, so a process that listens there loses its clients without an error",
    ),
    needed("port.gossip", check(GossipPort), Muster, Everything, "Muster's own gossip"),
    recommended(
        "limit.open-files",
        check(OpenFiles),
        Advice,
        "k3s's unit asks for 1,048,576 open files; an init system without the right to raise limits gives less, silently",
    ),
    recommended(
        "mtu",
        check(Mtu),
        Advice,
        "flannel takes 50 bytes of each packet; under 1280 IPv6 cannot be carried and small packets cost throughput",
    ),
    recommended(
        "machine-id",
        check(MachineId),
        Muster,
        "Muster recognises a copied disk by it; an image that contains one gives it to every machine made from it",
    ),
    recommended(
        "product-uuid",
        check(ProductUuid),
        Muster,
        "with the machine-id it reveals a copied disk; some makers give every board the same one",
    ),
    recommended(
        "mac",
        check(HardwareAddress),
        Advice,
        "two machines with the same hardware address in one network lose packets",
    ),
    needed(
        "ipv6.accept-ra",
        check(RouterAdvertisements),
        K3s,
        Everything,
        "in a cluster with IPv6, k3s switches IPv6 forwarding on, and a forwarding host drops a default route learned from advertisements unless accept_ra is 2",
    ),
    recommended(
        "ipv4.rp-filter",
        check(ReversePath),
        Advice,
        "strict reverse path filtering drops replies of pods on hosts with several interfaces; never changed: it protects against \
         forged addresses, and the host's other networks may need it",
    ),
    recommended(
        "resolv-conf",
        check(NameServers),
        Advice,
        "with only loopback name servers k3s gives pods 8.8.8.8, which fails behind an air gap: set resolv-conf",
    ),
    recommended(
        "firewall",
        RowKind::Firewall,
        Advice,
        "ufw, firewalld, nftables and iptables can stop k3s's traffic until its ports and networks are allowed",
    ),
    recommended(
        "nm-cloud-setup",
        check(NmCloudSetup),
        Advice,
        "it rewrites routing rules under flannel; disable it and reboot",
    ),
    needed(
        "selinux",
        check(Selinux),
        K3s,
        Nothing,
        "under enforcing SELinux containers need the k3s-selinux policy package",
    ),
    recommended(
        "apparmor",
        check(AppArmor),
        K3s,
        "where the kernel has AppArmor on and its parser is missing, containers run without their profile or do not start",
    ),
    needed(
        "configuration",
        check(Configuration),
        Muster,
        Everything,
        "Muster does nothing while the configuration has an error",
    ),
    recommended(
        "servers.odd",
        check(OddServers),
        K3s,
        "an even number of etcd members survives no more failures than one member fewer",
    ),
    needed(
        "disk.writable",
        check(DiskWritable),
        K3s,
        Server,
        "after an error, a file system may refuse all writes although it is still mounted `rw`",
    ),
    recommended(
        "disk.latency",
        check(DiskLatency),
        K3s,
        "etcd syncs its log before it answers: a slow disk delays every write and causes elections",
    )
    .servers_only(),
    needed(
        "disk.exec",
        check(Executable),
        K3s,
        Everything,
        "k3s unpacks its binaries into its data directory and runs them there",
    ),
    needed(
        "disk.snapshotter",
        check(Snapshotter),
        K3s,
        Everything,
        "k3s does not start its container runtime where it cannot mount an overlay",
    ),
    needed(
        "containerd.template",
        check(ContainerdTemplate),
        K3s,
        Everything,
        "k3s exits if a template uses a field that its release does not have",
    ),
    needed(
        "programs",
        check(Programs),
        K3s,
        Everything,
        "k3s's binary needs a writable directory; k3s's own installer uses the same two",
    ),
    needed(
        "kmsg",
        check(KernelMessages),
        K3s,
        Everything,
        "the kubelet exits if it cannot read the kernel's log, which containers often lack",
    ),
    recommended(
        "disk.free",
        check(DiskFree),
        Advice,
        "images, logs and etcd's snapshots; a full disk stops etcd and makes the kubelet evict pods",
    ),
    recommended(
        "disk.discarded",
        check(Discarded),
        Muster,
        "data that Muster moved aside waits for an operator if it may be the only copy; reported if it is more than 1 GiB, and more than the database in use",
    ),
    recommended(
        "time.sync",
        check(TimeSync),
        K3s,
        "certificates of a node whose clock is an hour off are refused",
    ),
    recommended(
        "time.offset",
        check(TimeOffset),
        K3s,
        "etcd warns of members whose clocks are a second apart",
    ),
    needed(
        "certificates",
        check(Certificates),
        K3s,
        Nothing,
        "k3s renews its certificates only when it starts; they expire if it runs for a year",
    ),
    needed(
        "peer.6443",
        check(Peers(Some(6443))),
        K3s,
        Everything,
        "a node joins by the supervisor of a server",
    ),
    needed("peer.2379", check(Peers(Some(2379))), K3s, Server, "etcd's clients on other servers")
        .servers_only(),
    needed("peer.2380", check(Peers(Some(2380))), K3s, Server, "etcd's members talk to each other")
        .servers_only(),
    recommended(
        "peer.10250",
        check(Peers(Some(10250))),
        K3s,
        "logs, exec and metrics of pods on other nodes",
    ),
    recommended(
        "peer.mtu",
        check(PathMtu),
        K3s,
        "flannel chooses its packet size by the interface alone: packets that are too large for the path are lost",
    ),
    recommended("peer.port", check(Peers(None)), Advice, "a port that was given by its number"),
];
