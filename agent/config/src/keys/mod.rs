//! The table of all keys, with the name, scope, audience, kind of value and default of each.
//!
//! Files, environment, `muster config show` and the suggestions for a misspelt key all use this one table.

pub(super) mod describe;
pub(super) mod group_keys;

use std::collections::BTreeMap;

use muster_core::config::wait_for::WaitSettings;
use muster_core::config::{BackupSettings, Healing, Limits, Timing};

/// Where a key can be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Only on the machine that it describes.
    Machine,
    /// On one machine, or on all of them through a revision.
    Cluster,
    /// Only before the cluster exists.
    ForLife,
    /// For all machines, by `muster upgrade k3s`.
    Upgrade,
}

/// Which machines receive a key's value from the cluster, in its settings or in the invitation to join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// Only machines with the cluster token.
    Servers,
    /// Also machines with a worker token.
    Workers,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueKind {
    Text,
    Whole,
    List,
    /// A number, or addresses.
    WholeOrList,
    Table,
}

impl ValueKind {
    /// The kind's name in error messages.
    pub(super) fn describe(self) -> &'static str {
        match self {
            ValueKind::Text => "text in quotes",
            ValueKind::Whole => "a whole number",
            ValueKind::List => "a list of texts",
            ValueKind::WholeOrList => "a whole number or a list of addresses",
            ValueKind::Table => "a section",
        }
    }
}

/// A value as it was given, checked only for its kind. Never log it with `Debug`: `show` masks it first.
#[derive(Clone, PartialEq)]
pub enum Value {
    Text(String),
    Whole(u64),
    List(Vec<String>),
    Table(BTreeMap<String, serde_json::Value>),
}

impl Value {
    /// The value as JSON, unmasked.
    pub(super) fn json(&self) -> serde_json::Value {
        match self {
            Value::Text(text) => text.as_str().into(),
            Value::Whole(number) => (*number).into(),
            Value::List(items) => items.as_slice().into(),
            Value::Table(table) => table.clone().into_iter().collect(),
        }
    }

    /// Parses a comma-separated list.
    pub(super) fn parse_list(text: &str) -> Self {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        Value::List(items.map(str::to_owned).collect())
    }

    /// Parses a number if the text is one, and otherwise a list.
    pub(super) fn parse_number_or_list(text: &str) -> Self {
        text.trim().parse().map_or_else(|_| Value::parse_list(text), Value::Whole)
    }
}

/// Generates `Key` and its accessors. A row is: variant, name, optional [keywords], `Scope`, `Audience`, `ValueKind`,
/// default, description, and optionally the documented behaviour while the key is unset.
macro_rules! keys {
    ($($key:ident $name:literal $([$($keyword:literal),+])? $scope:ident $audience:ident $kind:ident $default:expr, $text:literal $(, $unset:literal)?;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Key {
            $($key,)*
        }

        impl Key {
            /// Every key, in the order in which `muster config show` prints them.
            pub(super) const ALL: &'static [Key] = &[$(Key::$key,)*];

            /// The name, with its section in front: `k3s.version`.
            pub(super) fn name(self) -> &'static str {
                match self { $(Key::$key => $name,)* }
            }

            pub(super) fn scope(self) -> Scope {
                match self { $(Key::$key => Scope::$scope,)* }
            }

            pub(super) fn audience(self) -> Audience {
                match self { $(Key::$key => Audience::$audience,)* }
            }

            pub(super) fn kind(self) -> ValueKind {
                match self { $(Key::$key => ValueKind::$kind,)* }
            }

            /// Its keywords in canonical spelling; one that ends in a colon is a prefix. Other values may be
            /// case-sensitive and stay unchanged.
            pub(super) fn keywords(self) -> &'static [&'static str] {
                match self { $(Key::$key => &[$($($keyword),+)?],)* }
            }

            /// What it is for, and how to choose it: Markdown with links as from a page in docs.
            pub(super) fn text(self) -> &'static str {
                match self { $(Key::$key => $text,)* }
            }

            /// The behaviour when the key is unset and has no default value.
            pub(super) fn unset(self) -> &'static str {
                match self { $(Key::$key => concat!($($unset)?),)* }
            }

            pub(super) fn default(self) -> Option<Value> {
                match self { $(Key::$key => $default,)* }
            }
        }
    };
}

keys! {
    Cluster "cluster" ForLife Workers Text text("muster"),
        "Name of the cluster: a-z, 0-9 and hyphen, up to 63 characters. It cannot be changed later. Same on all machines.";
    Servers "servers" Cluster Workers Whole whole(3),
        "How many servers the cluster should have: an odd number. Same on all machines.";
    Founders "founders" ForLife Workers WholeOrList None,
        "The addresses of the machines that bootstrap the cluster, such as `[\"10.0.0.11\", \"10.0.0.12\", \"10.0.0.13\"]`. All others join it. They are also `seeds`. Or a number: [how many machines](create.md#which-machines-create-the-cluster) must agree. Same on all machines.",
        "as `servers`; more with `machines`";
    Machines "machines" ForLife Workers Whole None,
        "The maximum number of machines that may boot before the cluster exists, if their addresses are not known in advance. `founders` is derived from it. Same on all machines.";
    Role "role" ["auto", "server", "agent", "balancer"] Machine Workers Text text("auto"),
        "What this machine may become: `auto`, `server` (preferred), `agent` or `worker` (never a server) or `balancer`, which only [forwards connections to the API](api-address.md#machines-that-only-balance).";
    Zone "zone" Machine Workers Text None,
        "The failure domain of this machine: 1 to 63 letters, digits, `-`, `_` and `.`. Servers are spread over zones, and the Node gets the label `topology.kubernetes.io/zone`.",
        "what the cloud's metadata says";
    Pool "pool" Machine Workers Text None,
        "The [node pool](node-pools.md) of this machine, such as `gpu`.";
    Founding "founding" ["auto", "never"] Machine Workers Text text("auto"),
        "Whether this machine may help to create a cluster: `auto` or `never`. Use `never` for machines that you add to a cluster.";
    FoundingUntil "founding-until" Cluster Workers Text None,
        "Last day, in UTC, on which this token can [create a cluster](create.md#how-long-a-token-creates-clusters), such as `2026-12-31`.",
        "the token's own last day";
    Seeds "seeds" Cluster Workers List list(&[]),
        "Where to look for other machines: addresses or names, with or without `:port`. Muster remembers the peers that it has found.";
    TokenFile "token-file" Machine Servers Text None,
        "File with the cluster token, or with the [worker token](create.md#workers-without-the-cluster-token) of a machine with `role = \"agent\"`. It contains only the token, on one line.";
    PreviousTokenFile "previous-token-file" Machine Servers Text None,
        "File with the other token while you [change the token](secrets.md#change-the-token).";
    NodeName "node-name" Machine Workers Text None,
        "Kubernetes name of this node: a-z, 0-9, `-` and `.`, up to 63 characters.",
        "the host name";
    NodeIp "node-ip" Machine Workers Text None,
        "IP address at which other nodes reach this one. For dual-stack, give one of each family, separated by a comma, in the order of the pod CIDRs.",
        "[chosen](host.md#the-nodes-address)";
    Interface "interface" Machine Workers Text None,
        "Network interface that provides the node's address, such as `eth1`.";
    GossipPort "gossip-port" ForLife Workers Whole whole(7846),
        "Port for gossip between the machines (UDP), and for copying backups and settings (TCP). The same on every machine, unless `seeds` names ports.";
    MetricsListen "metrics-listen" ["off"] Cluster Workers Text text("127.0.0.1:7847"),
        "Address and port of the [metrics](monitoring.md#metrics) over plain HTTP, or `off`.";
    MetricsAccess "metrics-access" ["loopback", "network"] Cluster Workers Text text("loopback"),
        "Who may read the metrics: `loopback`, or `network` when `metrics-listen` is an address that other machines reach.";
    MonitorUrlFile "monitor-url-file" Cluster Servers Text None,
        "File with the URL of a [monitor](monitoring.md#alerts-without-prometheus), such as Healthchecks or Uptime Kuma. One server reports to it every minute.";
    StateDir "state-dir" Machine Workers Text text("/var/lib/muster"),
        "Directory of the ledger, the decision log and the host journal. It must not be inside `k3s.data-dir`.";
    RunDir "run-dir" Machine Workers Text text("/run/muster"),
        "Directory of the status file.";
    K3sVersion "k3s.version" Upgrade Workers Text text("v1.36.6+k3s1"),
        "Version of k3s, such as `v1.36.3` or `v1.36.3+k3s1`; channels are not supported. Without this key a cluster keeps its k3s until you [upgrade it](upgrades.md#upgrade-k3s), and a new cluster takes the release in `k3s.sources`, else the default.";
    K3sSources "k3s.sources" Cluster Workers List list(&["/opt/muster/k3s", "https://github.com/k3s-io/k3s/releases/download"]),
        "Where k3s comes from, tried in order. Each is a directory with `k3s` (`k3s-arm64`, `k3s-armhf`) and its checksum file, the binary itself, or a URL to which `/<version>/k3s` is added.";
    K3sChecksums "k3s.checksums" Cluster Workers Text None,
        "Path or https URL of a checksum file (`<64 hex>  <name>`). The sums of the default version are built in. For another version, set this or `k3s.sha256`, unless you [trust the mirror](security.md#a-mirror).",
        "next to the binary";
    K3sSha256 "k3s.sha256" Cluster Workers Text None,
        "SHA-256 of the k3s binary, for clusters of one architecture. No checksum file is read then.";
    K3sDataDir "k3s.data-dir" ForLife Workers Text text("/var/lib/rancher/k3s"),
        "Directory of k3s's data.";
    K3sClusterCidr "k3s.cluster-cidr" ForLife Workers Text text("10.42.0.0/16"),
        "The pod CIDR. For dual-stack, give two, separated by a comma. Each node gets a /24 of it (IPv6: a /64). Same on all machines.";
    K3sServiceCidr "k3s.service-cidr" ForLife Workers Text text("10.43.0.0/16"),
        "The service CIDR, with the same families in the same order as the pod CIDR. Same on all machines.";
    K3sClusterDns "k3s.cluster-dns" ForLife Workers Text None,
        "IP address of the cluster's DNS Service, inside the service CIDR. Same on all machines.",
        "k3s's own";
    K3sClusterDomain "k3s.cluster-domain" ForLife Workers Text text("cluster.local"),
        "DNS domain of the cluster. Same on all machines.";
    K3sFlannelBackend "k3s.flannel-backend" ["vxlan", "host-gw", "wireguard-native", "tailscale", "none"] Cluster Workers Text text("vxlan"),
        "The flannel backend for traffic between pods: `vxlan`, `host-gw`, `wireguard-native`, `tailscale` or `none`. Same on all machines.";
    K3sDisable "k3s.disable" ["coredns", "servicelb", "traefik", "local-storage", "metrics-server", "runtimes"] Cluster Workers List list(&[]),
        "Packaged components of k3s to disable, such as `traefik`. Same on all machines.";
    K3sTlsSan "k3s.tls-san" Cluster Workers List list(&[]),
        "Additional names and addresses (SANs) for the API's certificate.";
    K3sTokenFile "k3s.token-file" ForLife Servers Text None,
        "File with the server token of an existing k3s cluster, which is then used instead of a derived one.";
    K3sAgentTokenFile "k3s.agent-token-file" ForLife Workers Text None,
        "File with the agent token of an existing k3s cluster.";
    DatastoreKind "k3s.datastore.kind" ["postgres", "postgresql", "mysql", "mariadb", "etcd"] ForLife Servers Text None,
        "The kind of [external database](databases.md) to use as the datastore instead of embedded etcd: `postgres`, or `mysql` (MariaDB, too). The keys of this section are the same on all machines.",
        "k3s's etcd";
    DatastoreHost "k3s.datastore.host" ForLife Servers Text None,
        "Name or address of the database server.";
    DatastorePort "k3s.datastore.port" ForLife Servers Whole None,
        "Port of the database server.",
        "5432, MySQL 3306";
    DatastoreDatabase "k3s.datastore.database" ForLife Servers Text text("k3s"),
        "Name of the database. It must be empty when the cluster is created. Nothing else can use it.";
    DatastoreUser "k3s.datastore.user" Cluster Servers Text text("k3s"),
        "Name of the database user.";
    DatastorePasswordFile "k3s.datastore.password-file" Cluster Servers Text None,
        "File with that user's password, on one line.";
    DatastoreTls "k3s.datastore.tls" ["on", "off"] Cluster Servers Text text("on"),
        "Whether the connection is encrypted and the server's certificate checked: `on` or `off`.";
    DatastoreCaFile "k3s.datastore.ca-file" Cluster Servers Text None,
        "File with the CA that signed the database's certificate.",
        "the system's CAs";
    DatastoreCertFile "k3s.datastore.cert-file" Cluster Servers Text None,
        "File with a client certificate, if the database requires one.";
    DatastoreKeyFile "k3s.datastore.key-file" Cluster Servers Text None,
        "File with the key of that certificate.";
    DatastoreBackupWithinH "k3s.datastore.backup-within-h" Cluster Servers Whole whole(48),
        "How old the last [backup of the database](databases.md#backups) may be, in hours, before `muster health --all` reports it. Use 0 if its provider makes the backups.";
    K3sServerConfig "k3s.server-config" Cluster Workers Table table(),
        "Additional k3s flags for servers, as in its own `config.yaml`. Flags that Muster sets are refused, with the key to use instead.";
    K3sAgentConfig "k3s.agent-config" Cluster Workers Table table(),
        "Additional k3s flags for agents.";
    K3sAllowChange "k3s.allow-change" Cluster Workers List list(&[]),
        "The k3s flags that you allow Muster to change, even though the change [needs more than a restart](configuration.md#changing-a-flag-of-k3s), such as `flannel-backend`. Also list flags of a newer k3s here if Muster does not know them.";
    HostSkip "host.skip" Cluster Workers List list(&[]),
        "Names of the [host checks](host-rows.md) to skip.";
    HostModules "host.modules" ["wireguard", "ip_vs"] Cluster Workers List list(&[]),
        "Kernel modules to load in addition to those that k3s always needs: `wireguard`, `ip_vs`.";
    HostPackages "host.packages" ["iscsi", "nfs"] Cluster Workers List list(&[]),
        "Packages to install with the distribution's package manager: `iscsi`, `nfs`.";
    HostReboots "host.reboots" ["by-hand", "in-turn", "forced"] Cluster Workers Text text("by-hand"),
        "Who [reboots](maintenance.md#reboots) a machine whose system asks for it: you (`by-hand`), or Muster, one machine at a time (`in-turn`). `forced` is like `in-turn`, but reboots even if a pod blocks the drain.";
    HostFirewall "host.firewall" ["report", "open"] Cluster Workers Text text("report"),
        "What to do about ufw or firewalld: `report`, or `open` the [ports](host.md#the-firewall) that k3s needs.";
    HostMemoryReserve "host.memory-reserve" ["auto", "on", "off"] Cluster Workers Text text("auto"),
        "Whether the kubelet [reserves memory](host.md#memory) for k3s and the system. With `auto`, a new cluster does, and an existing one stays as it is.";
    HostMaxFsyncMs "host.max-fsync-ms" Cluster Workers Whole whole(Limits::default().max_fsync_ms),
        "Maximum disk latency of a preferred server: the 99th percentile of one `fdatasync`, 1 to 10,000 ms. Slower machines become servers only if no better one is available.";
    HostMinMemoryMib "host.min-memory-mib" Cluster Workers Whole whole(Limits::default().min_memory_mib),
        "Minimum memory of a server, 256 MiB or more. A machine with less becomes an agent.";
    HostMinDiskFreeMib "host.min-disk-free-mib" Cluster Workers Whole whole(Limits::default().min_disk_free_mib),
        "Minimum free space of a preferred server in k3s's data directory, in MiB.";
    HostMaxClockOffsetMs "host.max-clock-offset-ms" Cluster Workers Whole whole(Limits::default().max_clock_offset_ms),
        "Maximum clock offset of a preferred server, 1 to 60,000 ms.";
    ApiAddresses "api.addresses" Cluster Workers List list(&[]),
        "URLs at which clients reach the API: a DNS name or a load balancer. Muster creates no cluster while one of them answers, or while it [cannot tell](api-address.md#a-load-balancer). Their hosts are added to the API's certificate.";
    ApiFloatingAddress "api.floating-address" Cluster Workers Text None,
        "A free IP address in the nodes' subnet, to use as the API's [floating address](api-address.md#a-floating-address) (virtual IP). One server at a time holds it. Same on all machines.";
    BalancerEngine "balancer.engine" ["muster", "haproxy", "haproxy-keepalived"] Cluster Workers Text text("muster"),
        "What forwards connections on a machine with `role = \"balancer\"`: `muster`, [`haproxy`, or `haproxy-keepalived`](api-address.md#machines-that-only-balance).";
    DiscoveryDnsNames "discovery.dns.names" Cluster Workers List list(&[]),
        "DNS names whose A and AAAA records are other machines. A name that begins with `_` is looked up as SRV. Use fully qualified names, because no search domain is added.";
    DiscoveryDnsServers "discovery.dns.servers" Cluster Workers List list(&[]),
        "Name servers to ask: `address` or `address:port`.",
        "the machine's";
    DiscoverySweepNetworks "discovery.sweep.networks" ["local"] Cluster Workers List None,
        "Networks to scan for peers: `local` for this machine's subnet, or IPv4 networks up to a /16.",
        "`[\"local\"]` if no other discovery is configured and the node has no public IPv4 address, else `[]`";
    DiscoverySweepRate "discovery.sweep.rate" Cluster Workers Whole whole(450),
        "How many addresses are scanned per second, 16 to 10,000.";
    DiscoveryMdns "discovery.mdns" ["on", "off"] Cluster Workers Text text("off"),
        "Whether this machine uses mDNS to announce itself and discover peers on its LAN: `on` or `off`.";
    DiscoveryExecCommand "discovery.exec.command" Cluster Workers List list(&[]),
        "A command that prints the addresses of peers: the program's full path, followed by its arguments. Put no secrets there: `ps` and `muster config show` show them.";
    DiscoveryExecTimeoutMs "discovery.exec.timeout-ms" Cluster Workers Whole whole(5_000),
        "How long the discovery command may run, 100 to 60,000 ms.";
    DiscoveryFile "discovery.file" Cluster Workers Text None,
        "File with the addresses of peers, one per line.";
    DiscoveryAwsFind "discovery.aws.find" ["group", "none", "tag:"] Cluster Workers Text None,
        "Which AWS instances are peers: `group` (its own autoscaling group), `tag:NAME=VALUE`, or `none`.";
    DiscoveryAwsRegion "discovery.aws.region" Cluster Workers Text None,
        "Region whose API Muster calls.",
        "the machine's";
    DiscoveryAwsEndpoint "discovery.aws.endpoint" Cluster Workers Text None,
        "Base URL of the API of EC2 and autoscaling.",
        "`https://<service>.<region>.amazonaws.com`";
    DiscoveryAwsMetadata "discovery.aws.metadata" Cluster Workers Text None,
        "Base URL of the metadata service.",
        "`http://169.254.169.254`";
    DiscoveryGcpFind "discovery.gcp.find" ["group", "none", "label:"] Cluster Workers Text None,
        "Which Google Cloud instances are peers: `group` (its own instance group), `label:NAME=VALUE`, or `none`.";
    DiscoveryGcpEndpoint "discovery.gcp.endpoint" Cluster Workers Text None,
        "Base URL of the API.",
        "`https://compute.googleapis.com`";
    DiscoveryGcpMetadata "discovery.gcp.metadata" Cluster Workers Text None,
        "Base URL of the metadata service.",
        "`http://169.254.169.254`";
    DiscoveryAzureFind "discovery.azure.find" ["group", "none", "tag:"] Cluster Workers Text None,
        "Which Azure machines are peers: `group` (its own scale set), `tag:NAME=VALUE`, or `none`.";
    DiscoveryAzureEndpoint "discovery.azure.endpoint" Cluster Workers Text None,
        "Base URL of the API.",
        "`https://management.azure.com`";
    DiscoveryAzureMetadata "discovery.azure.metadata" Cluster Workers Text None,
        "Base URL of the metadata service.",
        "`http://169.254.169.254`";
    DiscoveryHetznerFind "discovery.hetzner.find" ["none", "label:"] Cluster Workers Text None,
        "Which Hetzner Cloud servers are peers: `label:NAME=VALUE`, or `none`.";
    DiscoveryHetznerTokenFile "discovery.hetzner.token-file" Cluster Servers Text None,
        "File with the API token.";
    DiscoveryHetznerEndpoint "discovery.hetzner.endpoint" Cluster Workers Text None,
        "Base URL of the API.",
        "`https://api.hetzner.cloud`";
    DiscoveryHetznerMetadata "discovery.hetzner.metadata" Cluster Workers Text None,
        "Base URL of the metadata service.",
        "`http://169.254.169.254`";
    DiscoveryOpenstackFind "discovery.openstack.find" ["none", "metadata:"] Cluster Workers Text None,
        "Which OpenStack instances are peers: `metadata:NAME=VALUE`, or `none`.";
    DiscoveryOpenstackAuthUrl "discovery.openstack.auth-url" Cluster Workers Text None,
        "URL of Keystone with its version, such as `https://keystone.example.org/v3`.";
    DiscoveryOpenstackCredentialId "discovery.openstack.credential-id" Cluster Workers Text None,
        "Id of an application credential.";
    DiscoveryOpenstackSecretFile "discovery.openstack.secret-file" Cluster Servers Text None,
        "File with the secret of that credential.";
    DiscoveryOpenstackRegion "discovery.openstack.region" Cluster Workers Text None,
        "Region in Keystone's service catalogue.",
        "the first";
    DiscoveryOpenstackMetadata "discovery.openstack.metadata" Cluster Workers Text None,
        "Base URL of the metadata service.",
        "`http://169.254.169.254`";
    DiscoveryDigitaloceanFind "discovery.digitalocean.find" ["none", "tag:"] Cluster Workers Text None,
        "Which DigitalOcean droplets are peers: `tag:NAME`, or `none`.";
    DiscoveryDigitaloceanTokenFile "discovery.digitalocean.token-file" Cluster Servers Text None,
        "File with the API token.";
    DiscoveryDigitaloceanEndpoint "discovery.digitalocean.endpoint" Cluster Workers Text None,
        "Base URL of the API.",
        "`https://api.digitalocean.com`";
    DiscoveryDigitaloceanMetadata "discovery.digitalocean.metadata" Cluster Workers Text None,
        "Base URL of the metadata service.",
        "`http://169.254.169.254`";
    GossipIntervalMs "timing.gossip-interval-ms" Cluster Workers Whole whole(Timing::default().gossip_interval_ms),
        "Time between two rounds of gossip while the cluster is idle, 10 to 60,000 ms.";
    SettleMs "timing.settle-ms" Cluster Workers Whole whole(Timing::default().settle_ms),
        "How long the list of machines must be stable before one machine starts to create the cluster, up to 600,000 ms.";
    NomineePatienceMs "timing.nominee-patience-ms" Cluster Workers Whole whole(Timing::default().nominee_patience_ms),
        "How long a machine may take to create the cluster before the next one tries, 1,000 to 3,600,000 ms.";
    Pools "pools" Cluster Workers Table table(),
        "The [node pools](node-pools.md). Each is a section `[pools.NAME]` with `labels`, `taints` and flags of k3s's agent. `[pools.servers]` and `[pools.agents]` apply to every machine of that role.";
    LabelsServer "labels.on-servers" Cluster Workers List list(&[]),
        "More labels for `pools.servers`, as `key=value`.";
    LabelsAgent "labels.on-agents" Cluster Workers List list(&[]),
        "More labels for `pools.agents`, as `key=value`.";
    HealingMode "healing.mode" ["auto", "off"] Cluster Workers Text text("auto"),
        "Whether dead servers are [replaced](recovery.md): `auto`, or `off` to only report them.";
    HealingGraceS "healing.grace-s" Cluster Workers Whole whole(Healing::default().grace.as_secs()),
        "How long a server must be unreachable and not Ready before it is replaced, 5 to 86,400 s. A machine that is known to be gone is replaced at once.";
    HealingPatienceS "healing.patience-s" Cluster Workers Whole whole(Healing::default().promotion_timeout.as_secs()),
        "How long a promoted machine may take to become a server before another one is tried, 30 to 3,600 s. Keep it below 270: otherwise a machine whose k3s cannot start blocks the next one for five more minutes.";
    HealingDrainS "healing.drain-s" Cluster Workers Whole whole(Healing::default().drain.as_secs()),
        "How long a [drain](maintenance.md#drains) waits for pods that do not move, up to 3,600 s.";
    HealingForgetAgentsS "healing.forget-agents-s" Cluster Workers Whole whole(0),
        "How long an agent without volumes must be unreachable before it counts as [gone](recovery.md#machines-that-are-gone), and its Node is deleted: at least 60 s, or 0 for never.";
    HealingNotices "healing.notices" ["leave", "ignore"] Cluster Workers Text text("leave"),
        "What to do when the cloud says that it will terminate this machine: `leave` drains it and removes it from the cluster, `ignore` does nothing.";
    HealingPodTest "healing.pod-test" ["auto", "off"] Cluster Workers Text text("auto"),
        "Whether Muster [tests that a pod can run](maintenance.md#the-pod-test) on a machine after each start of k3s: `auto` or `off`.";
    HealingSpreadAddOns "healing.spread-add-ons" ["auto", "on", "off"] Cluster Workers Text text("auto"),
        "Whether CoreDNS and Traefik get [two pods each](maintenance.md#dns-and-the-ingress): `on`, `off`, or `auto` for clusters that were created with this feature.";
    HealingFastFailover "healing.fast-failover" ["auto", "on", "off"] Cluster Workers Text text("auto"),
        "Whether a dead machine's pods are [removed from their Services within seconds](healing.md#fast-failover): `on`, `off` or `auto`. With `auto`, this is on in clusters that were created with this feature, unless healing is off.";
    HealingWaitFor "healing.wait-for" Cluster Workers List list(&[]),
        "What must be true of Kubernetes objects [before the next machine restarts, reboots or leaves](maintenance.md#wait-for-storage), such as `volumes.longhorn.io .status.robustness!=degraded`.";
    HealingWaitLimitS "healing.wait-limit-s" Cluster Workers Whole whole(WaitSettings::default().limit.as_secs()),
        "How long `healing.wait-for` may be unmet before Muster raises an alarm, 5 to 604,800 s. Planned steps keep waiting.";
    BackupMode "backup.mode" ["auto", "off"] Cluster Servers Text text("auto"),
        "Whether this machine makes and keeps [backups](backups.md): `auto` or `off`.";
    BackupEveryMin "backup.every-min" Cluster Servers Whole whole(BackupSettings::default().every.as_secs() / 60),
        "How often a backup is made, 5 to 10,080 minutes.";
    BackupCopies "backup.copies" Cluster Servers Whole whole(BackupSettings::default().copies as u64),
        "How many other machines keep a copy of the newest backup, up to 16.";
    BackupBucket "backup.bucket" Cluster Servers Text None,
        "A [bucket](backups.md#a-store) for copies of the backups, optionally with a folder: `bucket/folder` in S3, `gs://bucket/folder` at Google, `az://account/container/folder` at Azure.";
    BackupEndpoint "backup.endpoint" Cluster Servers Text None,
        "URL of the object storage service. The default is that of AWS, Google Cloud or Azure.";
    BackupRegion "backup.region" Cluster Servers Text None,
        "Region of a bucket in S3.";
    BackupCredentialsFile "backup.credentials-file" Cluster Servers Text None,
        "File with the access key of a bucket in S3. Without it, Muster uses the machine's cloud identity, such as its IAM role.";
    BackupCaFile "backup.ca-file" Cluster Servers Text None,
        "File with the CA that signed the service's certificate, if that is a private CA.";
    BackupRestore "backup.restore" ["ask", "latest"] Cluster Servers Text text("ask"),
        "What happens after the loss of the servers: `ask` waits for `muster recover`, `latest` [restores the newest backup, or recovers a lost quorum](backups.md#without-a-person).";
}

impl Key {
    pub(super) fn named(name: &str) -> Option<Key> {
        Key::ALL.iter().copied().find(|key| key.name() == name)
    }

    /// Splits a full name into a table and its entry: `k3s.agent-config` and `v`, or `pools` and `gpu.labels`.
    pub(super) fn split_table_entry(name: &str) -> Option<(Key, &str)> {
        let mut tables = Key::ALL.iter().filter(|key| key.kind() == ValueKind::Table);
        tables.find_map(|key| Some((*key, name.strip_prefix(key.name())?.strip_prefix('.')?)))
    }

    /// The environment variable that sets the key: `MUSTER_K3S_VERSION`.
    pub(super) fn variable(self) -> String {
        format!("MUSTER_{}", self.name().replace(['.', '-'], "_").to_ascii_uppercase())
    }

    /// The command-line flag for the key: `--k3s-version`.
    pub(super) fn flag(self) -> String {
        format!("--{}", self.name().replace('.', "-"))
    }

    /// Whether the key names a file that holds a secret. People may enter the secret itself, so a value that
    /// is not a path is never shown.
    pub(super) fn names_secret_file(self) -> bool {
        matches!(
            self,
            Key::TokenFile
                | Key::PreviousTokenFile
                | Key::K3sTokenFile
                | Key::K3sAgentTokenFile
                | Key::MonitorUrlFile
                | Key::DatastorePasswordFile
                | Key::DatastoreKeyFile
                | Key::BackupCredentialsFile
                | Key::DiscoveryHetznerTokenFile
                | Key::DiscoveryOpenstackSecretFile
                | Key::DiscoveryDigitaloceanTokenFile
        )
    }

    pub(super) fn is_section(name: &str) -> bool {
        Key::ALL.iter().any(|key| key.name().strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
    }

    /// Suggests a key for an unknown one: the same key in another section, or the nearest name.
    pub(super) fn nearest(unknown: &str) -> Option<&'static str> {
        let last_part = |name: &'static str| name.rsplit('.').next().unwrap_or(name);
        let normalise = |name: &str| name.to_ascii_lowercase().replace(['.', '_'], "-");
        let names = || Key::ALL.iter().map(|key| key.name()).chain(SECTIONS);
        let asked = normalise(unknown);
        let asked_last = normalise(unknown.rsplit('.').next().unwrap_or(unknown));
        if let Some(name) = names().find(|name| normalise(name) == asked) {
            return Some(name);
        }
        if let Some(name) = names().find(|name| normalise(last_part(name)) == asked_last) {
            return Some(name);
        }
        let distance = |name: &str| strsim::damerau_levenshtein(&asked, &normalise(name));
        let (edits, name) = names().map(|name| (distance(name), name)).min_by_key(|(edits, _)| *edits)?;
        let max_edits = (asked.chars().count() / 3).max(1);
        (edits <= max_edits).then_some(name)
    }
}

const SECTIONS: [&str; 9] =
    ["k3s", "host", "api", "balancer", "discovery", "timing", "labels", "healing", "backup"];

fn text(value: &str) -> Option<Value> {
    Some(Value::Text(value.to_owned()))
}

fn whole(value: u64) -> Option<Value> {
    Some(Value::Whole(value))
}

fn list(values: &[&str]) -> Option<Value> {
    Some(Value::List(values.iter().map(|&value| value.to_owned()).collect()))
}

fn table() -> Option<Value> {
    Some(Value::Table(BTreeMap::new()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_variables_and_flags_are_unique_and_defaults_have_their_kind() {
        let count = Key::ALL.len();
        assert_eq!(Key::ALL.iter().map(|key| key.variable()).collect::<BTreeSet<_>>().len(), count);
        assert_eq!(Key::ALL.iter().map(|key| key.flag()).collect::<BTreeSet<_>>().len(), count);
        for &key in Key::ALL {
            assert_eq!(Key::named(key.name()), Some(key));
            match key.default() {
                None => {}
                Some(Value::Text(_)) => assert_eq!(key.kind(), ValueKind::Text),
                Some(Value::Whole(_)) => assert_eq!(key.kind(), ValueKind::Whole),
                Some(Value::List(_)) => assert_eq!(key.kind(), ValueKind::List),
                Some(Value::Table(_)) => assert_eq!(key.kind(), ValueKind::Table),
            }
            if let Some((section, _)) = key.name().split_once('.') {
                assert!(SECTIONS.contains(&section), "{section}");
            }
        }
        assert!(SECTIONS.iter().all(|section| Key::is_section(section)));
        assert_eq!(Key::K3sVersion.variable(), "MUSTER_K3S_VERSION");
        assert_eq!(Key::K3sVersion.flag(), "--k3s-version");
    }

    /// Removing or renaming a key would park every upgraded machine, so old names must still be read.
    #[test]
    fn every_released_key_is_still_read() {
        let released = include_str!("../../../testdata/released/cc5b38d/keys.txt");
        for line in released.lines() {
            let (name, kind) = line.split_once(' ').unwrap();
            let key = Key::named(name).unwrap_or_else(|| panic!("{name} was a key of cc5b38d"));
            // A key may accept more kinds than before.
            let kinds =
                if key.kind() == ValueKind::WholeOrList { "Whole" } else { &format!("{:?}", key.kind()) };
            assert_eq!(kinds, kind, "{name}");
        }
        assert_eq!(released.lines().count(), 82);
    }

    #[test]
    fn the_lab_changes_every_key_and_every_compared_flag_by_a_refresh() {
        use muster_core::config::k3s_flags::{FLAGS, FlagOwner};

        let played = include_str!("../../../testdata/refreshed-values.txt");
        let compared = FLAGS.iter().filter(|(_, whose, _)| *whose == FlagOwner::AllServers);
        let flags = compared.map(|(flag, ..)| format!("k3s.server-config.{flag}"));

        let is_set = |name: &str| [" =", "."].iter().any(|end| played.contains(&format!("\n{name}{end}")));
        let names = Key::ALL.iter().map(|key| key.name().to_owned()).chain(flags);
        let missing: Vec<String> = names.filter(|name| !is_set(name)).collect();
        assert!(missing.is_empty(), "add these to testdata/refreshed-values.txt: {missing:?}");
    }

    #[test]
    fn a_misspelt_key_finds_its_neighbour() {
        for (unknown, wanted) in [
            ("sevrers", Some("servers")),
            ("server", Some("servers")),
            ("Servers", Some("servers")),
            ("token_file", Some("token-file")),
            ("version", Some("k3s.version")),
            ("k3s-version", Some("k3s.version")),
            ("k3s.versoin", Some("k3s.version")),
            ("k3s.servers", Some("servers")),
            ("hosts", Some("host")),
            ("host.skp", Some("host.skip")),
            ("api.adresses", Some("api.addresses")),
            ("timing.setle-ms", Some("timing.settle-ms")),
            ("favourite-colour", None),
            ("x", None),
        ] {
            assert_eq!(Key::nearest(unknown), wanted, "{unknown}");
        }
    }
}
