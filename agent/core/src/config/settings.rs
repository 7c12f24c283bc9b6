//! Muster's configuration after parsing and validation. A founding is the vote by which machines create a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::discovery::DiscoverySettings;
use super::k3s_flags::{FlagOwner, owner_of_flag};
use super::pools::Pools;
use super::wait_for::WaitSettings;
use crate::database::{DatabaseKind, DatabaseTrust, authority};
use crate::founding::{FoundingDays, Parameters};
use crate::gossip::WantedRole;
use crate::identity::{BackupKey, ClusterKeys, GroupToken, WorkerKeys};
use crate::types::{Secret, url_host};

/// The program that forwards connections on a dedicated balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Engine {
    #[default]
    Muster,
    /// HAProxy. Muster maintains its configuration file and manages the floating address.
    Haproxy,
    /// HAProxy, with Keepalived assigning the floating address to one of the balancers.
    HaproxyKeepalived,
}

/// Whether this node may take part in a founding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FoundingMode {
    /// As the protocol decides.
    #[default]
    Auto,
    /// Never. An autoscaling group should be switched to this after the first boot.
    Never,
}

/// Where to look for peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seed {
    Address(SocketAddr),
    /// A host name, which is resolved repeatedly, and a port.
    Name(String, u16),
}

/// Where the k3s binary may come from, tried in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BinarySource {
    /// A file (the binary), or a directory that holds `k3s` or `k3s-arm64` and `sha256sum-<arch>.txt`.
    Path(PathBuf),
    /// A base URL with release layout: `<base>/<version>/k3s`, `<base>/<version>/sha256sum-<arch>.txt`.
    Url(String),
}

/// An external database that stores the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatastoreSettings {
    pub kind: DatabaseKind,
    /// A name or an address.
    pub host: String,
    pub port: u16,
    pub database: String,
    pub user: String,
    /// File with the password, read whenever it is needed.
    pub password: PathBuf,
    /// How the server's certificate is checked.
    pub trust: DatabaseTrust,
    /// Certificate and key of this machine.
    pub client: Option<(PathBuf, PathBuf)>,
    /// Maximum age of the database's last backup; zero if its backups are not recorded.
    pub backup_within: Duration,
}

impl DatastoreSettings {
    /// Identifies the database, for comparison between machines and for display. Contains no secret.
    pub fn address(&self) -> String {
        let kind = if self.kind == DatabaseKind::Postgres { "postgres" } else { "mysql" };
        format!("{kind}://{}/{}", authority(&self.host, self.port), self.database)
    }
}

#[derive(Clone)]
pub struct K3sSettings {
    /// Pinned version, such as `v1.33.1+k3s1`.
    pub version: String,
    /// Whether the configuration names the version. Otherwise it is this program's default, which is meant
    /// for new clusters.
    pub is_version_explicit: bool,
    pub sources: Vec<BinarySource>,
    /// Checksum file to use instead of the one next to the artefact.
    pub checksums: Option<BinarySource>,
    /// SHA-256 of the binary, in hexadecimal; no checksum file is read then.
    pub sha256: Option<String>,
    pub data_dir: PathBuf,
    /// Pod CIDRs.
    pub cluster_cidr: String,
    pub service_cidr: String,
    /// Cluster DNS address, when not k3s's default.
    pub cluster_dns: Option<String>,
    pub cluster_domain: String,
    pub flannel_backend: String,
    pub is_flannel_backend_explicit: bool,
    /// Packaged components switched off.
    pub disable: Vec<String>,
    /// More names for the API certificate.
    pub tls_san: Vec<String>,
    /// An existing k3s server token (password part) to keep instead of the derived one.
    pub token: Option<Secret>,
    /// An existing k3s agent token (password part) to keep instead of the derived one.
    pub agent_token: Option<Secret>,
    /// The database that keeps the cluster instead of k3s's own etcd.
    pub datastore: Option<DatastoreSettings>,
    /// Extra flags for a server's k3s, including those from the operator's `config.yaml` and from this machine's pool.
    pub server_config: BTreeMap<String, serde_json::Value>,
    /// The same for an agent's k3s.
    pub agent_config: BTreeMap<String, serde_json::Value>,
    /// The keys of `server_config` that only this machine has. Machines do not compare them.
    pub local_flags: BTreeSet<String>,
    /// The names that the operator's `config.yaml` adds to `tls_san`. They may be those of another cluster.
    pub local_tls_san: Vec<String>,
    /// Flags whose change an operator allows, although it needs more than a restart.
    pub allow_change: Vec<String>,
}

impl K3sSettings {
    /// The flags of k3s that must be the same on all machines and in k3s's own files; empty where k3s's default
    /// applies. Each is the setting `k3s.<flag>`. Before adding one, read [`Settings::parameters`].
    pub fn shared_flags(&self) -> [(&'static str, &str); 5] {
        [
            ("cluster-cidr", &self.cluster_cidr),
            ("service-cidr", &self.service_cidr),
            ("cluster-dns", self.cluster_dns.as_deref().unwrap_or_default()),
            ("cluster-domain", &self.cluster_domain),
            ("flannel-backend", &self.flannel_backend),
        ]
    }
}

impl fmt::Debug for K3sSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Show only the names of the extra flags, because an operator may have put a secret into a value.
        f.debug_struct("K3sSettings")
            .field("version", &self.version)
            .field("sources", &self.sources)
            .field("checksums", &self.checksums)
            .field("data_dir", &self.data_dir)
            .field("shared_flags", &self.shared_flags())
            .field("disable", &self.disable)
            .field("tls_san", &self.tls_san)
            .field("token", &self.token)
            .field("agent_token", &self.agent_token)
            .field("datastore", &self.datastore)
            .field("server_config", &self.server_config.keys())
            .field("agent_config", &self.agent_config.keys())
            .finish()
    }
}

/// The pace of gossip and founding. Time only decides when to try; nothing here is needed for safety.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    pub gossip_interval_ms: u64,
    /// How long the set of eligible nodes must be stable before one of them attempts to create the cluster.
    pub settle_ms: u64,
    /// How long the chosen founder (the nominee) may take to start its cluster before the next one is tried.
    pub nominee_patience_ms: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self { gossip_interval_ms: 1_000, settle_ms: 1_000, nominee_patience_ms: 240_000 }
    }
}

/// The limits for a good server. Except for memory, a machine that misses one can still be a server, but
/// ranks below all that meet them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum 99th percentile of `fdatasync` latency, in milliseconds.
    pub max_fsync_ms: u64,
    /// Minimum memory in MiB. A machine with less cannot be a server.
    pub min_memory_mib: u64,
    /// Minimum free space for k3s's data directory, in MiB.
    pub min_disk_free_mib: u64,
    /// Maximum offset of the clock from its time source, in milliseconds.
    pub max_clock_offset_ms: u64,
}

impl Default for Limits {
    /// etcd recommends 10 ms for the disk, and its heartbeat is 100 ms. The memory is that of a 1 GiB machine
    /// as the kernel counts it. The disk holds k3s's images, a log and a snapshot. etcd warns of clocks that
    /// are a second apart.
    fn default() -> Self {
        Self { max_fsync_ms: 30, min_memory_mib: 900, min_disk_free_mib: 4_096, max_clock_offset_ms: 1_000 }
    }
}

/// Settings for the host checks, which are the rows of a table of requirements in `profile`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSettings {
    /// Rows switched off by name.
    pub skip: BTreeSet<String>,
    /// Modules of the table that are loaded only when asked for.
    pub modules: BTreeSet<String>,
    /// Packages of the table that are installed only when asked for.
    pub packages: BTreeSet<String>,
    /// Whether to open an active firewall for k3s. Otherwise it is only reported.
    pub open_firewall: bool,
    /// Whether the kubelet reserves memory. `None` leaves that as the cluster has it.
    pub reserves_memory: Option<bool>,
    pub limits: Limits,
}

/// Whether this node replaces dead servers while it is the healer (the server that holds the Lease for repairs).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HealingMode {
    #[default]
    Auto,
    /// Only report problems.
    Off,
}

/// Settings for healing the membership. They do not limit repairs that a machine makes only to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Healing {
    pub mode: HealingMode,
    /// How long a server must look dead to every source of evidence before it is replaced.
    pub grace: Duration,
    /// How long a promoted machine may take to become a server before another one is tried.
    pub promotion_timeout: Duration,
    /// How long the drain of a machine that changes its role may take.
    pub drain: Duration,
    /// After how much silence the Node of an agent without volumes is deleted.
    pub forget_agents_after: Option<Duration>,
    /// Whether this machine leaves the cluster when its cloud announces its termination.
    pub leaves_on_notice: bool,
    /// Whether a machine must show that it runs a pod.
    pub tests_pods: bool,
    pub spreading: Spreading,
    /// Whether fast failover is on. With `None`, it is on only in a cluster that was created with it.
    pub fast_failover: Option<bool>,
    pub reboots: Reboots,
}

/// Whether CoreDNS and Traefik get two pods each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Spreading {
    /// Only in a cluster that has had this feature since its creation.
    #[default]
    Auto,
    On,
    Off,
}

/// How this machine is rebooted when its system needs a reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reboots {
    ByHand,
    /// Muster reboots it, one machine at a time, once it is drained.
    InTurn,
    /// Muster reboots it, even if the drain cannot finish.
    Forced,
}

impl Default for Healing {
    /// Kubernetes moves pods away from a silent node after five minutes, so a reboot may take that long. A
    /// joining k3s needs one to two minutes on a slow disk. `promotion_timeout` must end before the five minutes
    /// after which etcd's leader removes a stuck learner. Otherwise that k3s adds its learner again at once, and blocks
    /// the next machine for five more minutes.
    fn default() -> Self {
        Self {
            mode: HealingMode::Auto,
            grace: Duration::from_secs(300),
            promotion_timeout: Duration::from_secs(240),
            drain: Duration::from_secs(60),
            forget_agents_after: None,
            leaves_on_notice: true,
            tests_pods: true,
            spreading: Spreading::Auto,
            fast_failover: None,
            reboots: Reboots::ByHand,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSettings {
    /// Whether this machine makes and keeps backups.
    pub on: bool,
    pub every: Duration,
    /// How many other machines keep the newest backup.
    pub copies: usize,
    pub store: Option<StoreSettings>,
}

impl BackupSettings {
    /// Whether `backup.restore` is `latest`.
    pub fn restores_automatically(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.restores_automatically)
    }
}

/// The protocol of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreService {
    /// Amazon S3, or any service with its protocol.
    S3,
    Google,
    Azure {
        account: String,
    },
}

/// A bucket for backups. On Azure, it is a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreSettings {
    pub service: StoreService,
    pub bucket: String,
    /// A folder in the bucket, without leading or trailing slashes; empty for none.
    pub folder: String,
    /// Base URL of the service; none for the cloud's usual one.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// File with the access key; none for the machine's identity.
    pub credentials: Option<PathBuf>,
    /// File with the operator's own certificate authority.
    pub ca_file: Option<PathBuf>,
    /// Whether new machines restore a lost cluster automatically.
    pub restores_automatically: bool,
}

impl StoreSettings {
    /// The value of `backup.bucket`, and the endpoint if there is one.
    pub fn describe(&self) -> String {
        let Self { bucket, folder, .. } = self;
        let place = match &self.service {
            StoreService::S3 => format!("{bucket}/{folder}"),
            StoreService::Google => format!("gs://{bucket}/{folder}"),
            StoreService::Azure { account } => format!("az://{account}/{bucket}/{folder}"),
        };

        let place = place.trim_end_matches('/');
        self.endpoint.as_ref().map_or_else(|| place.to_owned(), |endpoint| format!("{place} at {endpoint}"))
    }
}

impl Default for BackupSettings {
    /// A backup costs a second or two and a few megabytes.
    fn default() -> Self {
        Self { on: true, every: Duration::from_secs(3_600), copies: 2, store: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenName {
    pub name: String,
    /// Where it is set, such as a file and its line.
    pub origin: String,
}

/// The agent's complete, validated configuration.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Name of the cluster; part of every key derivation.
    pub cluster: String,
    /// Wanted servers: at least 1, and odd where k3s's etcd keeps the cluster.
    pub servers: usize,
    /// How many votes are needed to create the cluster.
    pub founders: usize,
    /// The addresses of the founders, if the configuration lists them. If it is empty, every machine votes.
    pub listed_founders: BTreeSet<IpAddr>,
    pub role: WantedRole,
    /// Whether this machine runs no k3s and forwards connections to the API servers. Its role is then that of
    /// an agent.
    pub is_balancer: bool,
    /// The program that forwards the connections on such a balancer.
    pub balancer_engine: Engine,
    /// The failure domain of this machine, if configured. Otherwise a cloud's metadata may provide it.
    pub zone: Option<String>,
    pub founding: FoundingMode,
    /// The days on which the token can create a cluster; `None` if it never expires.
    pub founding_days: Option<FoundingDays>,
    pub seeds: Vec<Seed>,
    /// Further sources of peers.
    pub discovery: DiscoverySettings,
    /// The cluster token, or the worker token on a worker-only machine.
    pub token: GroupToken,
    /// The cluster token that is being replaced. Its key still decrypts gossip, but no longer encrypts any.
    pub previous_token: Option<Secret>,
    /// Node name, when not the host name.
    pub node_name: Option<String>,
    /// The `node-name` in Muster's settings or else in k3s's `config.yaml`, for messages.
    pub given_name: Option<GivenName>,
    /// Node addresses, in the order of the pod networks' IP families; empty when they are chosen automatically.
    pub node_ips: Vec<IpAddr>,
    /// Interface to take the node address from.
    pub interface: Option<String>,
    pub gossip_port: u16,
    /// Address that serves the metrics over plain HTTP; `None` if they are off.
    pub metrics_listen: Option<SocketAddr>,
    /// File with the URL of the monitor, read for every report.
    pub monitor_url_file: Option<PathBuf>,
    /// Durable state: the ledger, the decision log and the host journal.
    pub state_dir: PathBuf,
    /// State of this boot: the status file.
    pub run_dir: PathBuf,
    pub k3s: K3sSettings,
    pub host: HostSettings,
    /// API addresses (VIP, DNS name, load balancer) that must not answer when a cluster is created.
    pub api_addresses: Vec<String>,
    /// The address that moves between servers. It is the first entry of `api_addresses`.
    pub floating_address: Option<IpAddr>,
    pub timing: Timing,
    pub healing: Healing,
    /// What must be true before the next planned step.
    pub wait_for: WaitSettings,
    pub backups: BackupSettings,
    /// The pool that this machine names. Its flags are part of `k3s`.
    pub pool: Option<String>,
    /// The pools that the cluster stores, even if this machine's files have others.
    pub pools: Pools,
}

impl Settings {
    /// A note for an operator who might expect the ingress at the floating address. Only ServiceLB puts it there,
    /// and a CNI plugin that replaces kube-proxy serves ServiceLB's ports only at a node's main address.
    pub fn explain_api_only_address(&self) -> Option<String> {
        let address = self.floating_address?;
        let lacks_kube_proxy =
            self.k3s.server_config.get("disable-kube-proxy").is_some_and(|value| *value == true);
        let (missing, other) = if self.k3s.disable.iter().any(|add_on| add_on == "servicelb") {
            ("ServiceLB", "the address that your load balancer gives the ingress")
        } else if lacks_kube_proxy {
            ("kube-proxy", "the addresses of the ingress")
        } else {
            return None;
        };
        Some(format!(
            "Without {missing}, the floating address {address} serves only the API. For your sites, use {other}: \
             EXTERNAL-IP in kubectl get services -A"
        ))
    }

    /// All keys of the cluster; none on a machine with a worker token.
    pub fn cluster_keys(&self) -> Option<ClusterKeys> {
        self.token.cluster_keys(&self.cluster)
    }

    /// Identifies this token. The ID is sent in clear on every datagram and reveals nothing about the token.
    pub fn token_id(&self) -> String {
        self.token.id(&self.cluster)
    }

    /// The workers' keys, which every machine has.
    pub fn worker_keys(&self) -> WorkerKeys {
        self.token.worker_keys(&self.cluster)
    }

    /// The key that seals and opens backups; `None` on a machine with a worker token.
    pub fn backup_key(&self) -> Option<BackupKey> {
        self.token.backup_key(&self.cluster)
    }

    /// Whether these settings name a host as part of this group: as a seed or founder, as this machine, or as
    /// an API address.
    pub fn lists_host(&self, host: &str) -> bool {
        let ip: Option<IpAddr> = host.parse().ok();
        let is_seed = |seed: &Seed| match seed {
            Seed::Address(address) => ip == Some(address.ip()),
            Seed::Name(name, _) => name == host,
        };
        self.seeds.iter().any(is_seed)
            || ip.is_some_and(|ip| self.node_ips.contains(&ip))
            || self.api_addresses.iter().any(|url| url_host(url) == host)
            || self.k3s.tls_san.iter().any(|name| name == host)
    }

    /// Whether this node is configured to look for peers, by seeds or in any other way.
    pub fn looks_for_peers(&self) -> bool {
        !self.seeds.is_empty() || self.discovery.has_any_source()
    }

    /// Whether the configuration lets a machine with this address vote and create the cluster. The address is
    /// the one that the machine advertises.
    pub fn may_found(&self, address: IpAddr) -> bool {
        self.role != WantedRole::Agent && self.founding != FoundingMode::Never && self.gives_vote(address)
    }

    /// Whether the parameters, which all machines share, give a machine with this address a vote in the
    /// founding.
    pub fn gives_vote(&self, address: IpAddr) -> bool {
        self.listed_founders.is_empty() || self.listed_founders.contains(&address.to_canonical())
    }

    /// The values that every node must share. They are compared before any vote, and their hash is in the
    /// cluster's birth certificate. Two versions of Muster can create a cluster together only if both hash the same
    /// values. So a new parameter is included only when it differs from its default, and these defaults never
    /// change.
    pub fn parameters(&self) -> Parameters {
        let mut map = BTreeMap::new();
        let mut put = |key: &str, value: String| {
            map.insert(key.to_owned(), value);
        };
        put("cluster", self.cluster.clone());
        put("servers", self.servers.to_string());
        // A list of founders replaces the number derived from it.
        let listed: Vec<String> = self.listed_founders.iter().map(IpAddr::to_string).collect();
        put("founders", if listed.is_empty() { self.founders.to_string() } else { listed.join(",") });
        for (flag, value) in self.k3s.shared_flags() {
            put(&format!("k3s.{flag}"), value.to_owned());
        }
        let disable: BTreeSet<&str> = self.k3s.disable.iter().map(String::as_str).collect();
        put("k3s.disable", disable.into_iter().collect::<Vec<_>>().join(","));
        if let Some(datastore) = &self.k3s.datastore {
            put("k3s.datastore", datastore.address());
        }
        for (key, value) in &self.k3s.server_config {
            let must_match_on_all_servers =
                owner_of_flag(key.trim_end_matches('+')) == Some(FlagOwner::AllServers);
            if must_match_on_all_servers && !self.k3s.local_flags.contains(key) {
                put(&format!("k3s.server-config.{key}"), value.to_string());
            }
        }
        Parameters(map)
    }
}
