//! Validates the merged values from all sources (files, environment, flags), and builds [`Settings`] from them.
//! Every error names the key, the value, where it was set, and the allowed values.

mod bucket;
mod datastore;
mod discovery;
mod founders;
pub(super) mod k3s_keys;
pub(super) mod names;
mod networks;
pub(super) mod node_labels;
pub(super) mod pools;
pub(super) mod remarks;
pub(super) mod words;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use muster_core::config::k3s_flags::{owner_of_flag, plain_key, procedures};
use muster_core::config::wait_for::{Requirement, WaitSettings};
use muster_core::config::{
    BackupSettings, Engine, FoundingMode, Healing, HealingMode, HostSettings, K3sSettings, Limits, Reboots,
    Seed, Settings, Spreading, StoreService, StoreSettings, Timing,
};
use muster_core::founding::FoundingDays;
use muster_core::gossip::WantedRole;
use muster_core::identity::birth::parse_day;
use muster_core::identity::successor::has_predecessor;
use muster_core::identity::{GroupToken, TokenDate};
use muster_core::profile::row;
use muster_core::types::Secret;
use muster_core::types::labels;

use super::keys::{Key, Value, ValueKind};
use super::merge::Merged;
use super::problem::{ConfigError, MAX_PROBLEMS, shortened};
use super::show::{displayable_key, masked_text};

/// TCP ports on which k3s and its parts listen, loopback included. A program that holds one keeps k3s from
/// starting.
pub const K3S_TCP_PORTS: [u16; 15] =
    [2379, 2380, 2381, 2382, 5001, 6443, 6444, 10010, 10248, 10249, 10250, 10256, 10257, 10258, 10259];

#[derive(Debug, Clone)]
pub(super) struct Secrets {
    pub(super) token: GroupToken,
    pub(super) previous: Option<Secret>,
    pub(super) k3s: Option<Secret>,
    pub(super) k3s_agent: Option<Secret>,
}

const NOT_REPLACED: &str =
    "this is a variable that was not replaced: cloud-init and Muster replace none. Write its value there";

/// UDP ports that k3s's own network takes: VXLAN, and WireGuard for both families.
const K3S_UDP_PORTS: [u64; 3] = [8472, 51820, 51821];
const EMBEDDED_REGISTRY_PORT: u16 = 5001;

/// Checks every value. Returns the errors in the order of the keys, and the accepted values that are probably
/// mistakes.
pub(super) fn settings(
    merged: &Merged,
    secrets: Option<Secrets>,
) -> (Result<Settings, Vec<ConfigError>>, Vec<ConfigError>) {
    let mut check = Checker { merged, problems: Vec::new(), warnings: Vec::new() };
    let settings = match check.all(secrets) {
        Some(settings) if check.problems.is_empty() => Ok(settings),
        _ => Err(check.problems),
    };
    if settings.is_ok() {
        check.warnings.extend(find_unreplaced_variables(merged));
    }
    (settings, check.warnings)
}

/// Warns of values that still contain a template variable. `discovery.exec.command` is exempt, because a command may
/// have variables of its own.
fn find_unreplaced_variables(merged: &Merged) -> impl Iterator<Item = ConfigError> {
    let find = |key: Key| {
        let setting = &merged.get(key)?.value;
        let texts: Vec<&str> = match setting {
            Value::Text(text) => vec![text],
            Value::Whole(_) => Vec::new(),
            Value::List(items) => items.iter().map(String::as_str).collect(),
            Value::Table(table) => table.values().flat_map(k3s_keys::strings).collect(),
        };
        let text = texts.into_iter().find(|text| muster_sys::template::is_unreplaced(text))?;
        // The text around the variable may be a secret.
        let is_safe_to_show = !matches!(setting, Value::Table(_)) && masked_text(key, text) == text;
        let value = if is_safe_to_show { format!("\"{text}\"") } else { "***".to_owned() };
        Some(ConfigError::unfit(merged, key, value, NOT_REPLACED))
    };
    Key::ALL.iter().copied().filter(|key| *key != Key::DiscoveryExecCommand).filter_map(find)
}

/// Whether this is a standalone machine: one server, one vote, nobody to look for, and not asked to be an
/// agent.
pub(super) fn is_standalone_machine(merged: &Merged) -> bool {
    merged.whole_number(Key::Servers) == Some(1)
        && merged.whole_number(Key::Founders).is_none_or(|founders| founders == 1)
        && merged.whole_number(Key::Machines).is_none_or(|machines| machines == 1)
        && !has_peer_addresses(merged)
        && !discovery::has_discovery_source(merged)
        && !merged.is_never_server()
}

fn has_peer_addresses(merged: &Merged) -> bool {
    !merged.list(Key::Seeds).is_empty() || !merged.list(Key::Founders).is_empty()
}

/// Collects all errors (`problems`) and all probable mistakes (`warnings`) in one pass. If there is an error, the
/// settings are discarded, so a method may return a refused value.
struct Checker<'a> {
    merged: &'a Merged,
    problems: Vec<ConfigError>,
    warnings: Vec<ConfigError>,
}

impl<'a> Checker<'a> {
    fn all(&mut self, secrets: Option<Secrets>) -> Option<Settings> {
        let cluster = self.text(Key::Cluster, names::cluster);
        let servers = self.servers();
        let founders = self.founders(servers);
        let (role, is_balancer) = self.role();
        let balancer_engine = self.balancer_engine();
        let zone = self.text(Key::Zone, |text| labels::zone(text).map_err(anyhow::Error::msg));
        let founding =
            if self.keyword(Key::Founding) == "auto" { FoundingMode::Auto } else { FoundingMode::Never };
        let day = |text: &str| parse_day(text).context("use a day, such as \"2026-12-31\"");
        let founding_until = self.text(Key::FoundingUntil, day);

        let gossip_port = self.gossip_port();
        // If the port was refused, any port will do to check the seeds.
        let seeds = self.seeds(founders.as_ref(), gossip_port.unwrap_or(1));
        self.warn_of_items(Key::Seeds, names::warn_of_address_range);

        self.check_token_paths();
        let node_name = self.text(Key::NodeName, names::node_name);
        let node_ips = self.node_ips();
        if let Some(founders) = &founders {
            self.check_founders_family(&founders.listed);
        }
        let interface = self.text(Key::Interface, names::interface);
        let metrics_listen = self.metrics_listen();
        let monitor_url_file = self.text(Key::MonitorUrlFile, names::absolute_path);
        let state_dir = self.text(Key::StateDir, names::absolute_path);
        let run_dir = self.text(Key::RunDir, names::absolute_path);
        let k3s = self.k3s(secrets.as_ref());
        if let (Some(state_dir), Some(k3s)) = (&state_dir, &k3s) {
            self.refuse_state_inside_k3s_data(state_dir, k3s);
        }

        let host = self.host();
        let (api_addresses, floating_address) = self.api(&node_ips);
        let discovery = self.discovery(is_standalone_machine(self.merged));
        let timing = self.timing();
        let pool = self.own_pool();
        let pools = self.pools();
        let healing = self.healing();
        let wait_for = self.wait_for();
        let mut backups = self.backups();

        // Return early only from here on, so that every key above has reported its errors.
        let secrets = secrets?;
        if let GroupToken::Worker(_) = secrets.token {
            // Backups are encrypted with a key that a machine with only a worker token does not have.
            backups.on = false;
            backups.store = None;
        }
        let founding_days = match secrets.token.cluster() {
            // A token that replaced another one belongs to an existing cluster, so it must never create one.
            Some(token) if has_predecessor(token) => Some(FoundingDays::NEVER),
            token => FoundingDays::of(token.and_then(TokenDate::of), founding_until),
        };
        let founders = founders?;
        Some(Settings {
            cluster: cluster?,
            servers: servers?,
            founders: founders.votes_needed,
            listed_founders: founders.listed,
            role,
            is_balancer,
            balancer_engine,
            zone,
            founding,
            founding_days,
            seeds,
            discovery: discovery?,
            token: secrets.token,
            previous_token: secrets.previous,
            node_name,
            // The loader sets it, because it may come from k3s's file.
            given_name: None,
            node_ips,
            interface,
            gossip_port: gossip_port?,
            metrics_listen,
            monitor_url_file,
            state_dir: state_dir?,
            run_dir: run_dir?,
            k3s: k3s?,
            host,
            api_addresses,
            floating_address,
            timing,
            healing,
            wait_for,
            backups,
            pool,
            pools,
        })
    }

    /// The wanted role, and whether the machine is a load balancer. Like an agent, a balancer never creates a cluster,
    /// votes or becomes a server.
    fn role(&mut self) -> (WantedRole, bool) {
        match self.keyword(Key::Role) {
            "auto" => (WantedRole::Auto, false),
            "server" => (WantedRole::Server, false),
            word => (WantedRole::Agent, word == "balancer"),
        }
    }

    fn balancer_engine(&mut self) -> Engine {
        match self.keyword(Key::BalancerEngine) {
            "haproxy" => Engine::Haproxy,
            "haproxy-keepalived" => Engine::HaproxyKeepalived,
            _ => Engine::Muster,
        }
    }

    fn gossip_port(&mut self) -> Option<u16> {
        self.integer(Key::GossipPort, |port| {
            ensure!(!K3S_UDP_PORTS.contains(&port), "this UDP port is taken by k3s's own network");
            names::port(port)
        })
    }

    /// Only validates the paths. The tokens themselves are read by the loader, and come in [`Secrets`].
    fn check_token_paths(&mut self) {
        for key in [Key::TokenFile, Key::PreviousTokenFile, Key::K3sTokenFile, Key::K3sAgentTokenFile] {
            self.text(key, names::absolute_path);
        }
    }

    fn refuse_state_inside_k3s_data(&mut self, state_dir: &Path, k3s: &K3sSettings) {
        if state_dir.starts_with(&k3s.data_dir) {
            let reason = "the ledger must outlive k3s's data: it cannot lie inside k3s.data-dir";
            self.refuse(Key::StateDir, &state_dir.display().to_string(), reason);
        }
    }

    /// The seeds and the listed founders, each once.
    fn seeds(&mut self, founders: Option<&founders::Founders>, port: u16) -> Vec<Seed> {
        let listed = founders.into_iter().flat_map(|founders| &founders.listed);
        let listed = listed.map(|address| Seed::Address(SocketAddr::new(*address, port)));
        let mut seeds = Vec::new();
        for seed in self.list(Key::Seeds, |text| names::peer(text, port)).into_iter().chain(listed) {
            if !seeds.contains(&seed) {
                seeds.push(seed);
            }
        }
        seeds
    }

    fn api(&mut self, node_ips: &[IpAddr]) -> (Vec<String>, Option<IpAddr>) {
        let mut api_addresses = self.list(Key::ApiAddresses, |text| names::url(text, &["https"]));
        let floating_address = self.text(Key::ApiFloatingAddress, names::floating_address);
        if let Some(address) = floating_address {
            api_addresses.insert(0, muster_core::types::server_url(address));
            if node_ips.contains(&address) {
                let reason = "this is the node's own address (node-ip). A floating address must be free";
                self.refuse(Key::ApiFloatingAddress, &address.to_string(), reason);
            }
        }
        (api_addresses, floating_address)
    }

    fn servers(&mut self) -> Option<usize> {
        // Only etcd needs an odd number. A worker accepts any, because it is not told of an external database.
        let needs_odd_number =
            self.merged.get(Key::DatastoreKind).is_none() && !self.merged.is_never_server();
        self.integer(Key::Servers, |servers| match servers {
            0 => bail!("at least 1 server is needed; valid values are odd numbers"),
            n if n % 2 == 0 && needs_odd_number => bail!(
                "valid values are odd numbers: {n} voters survive no more failures than {}, and need one more vote for every write",
                n - 1
            ),
            n => usize::try_from(n).ok().context("too large"),
        })
    }

    /// The metrics have no authentication, so any address but loopback needs explicit consent.
    fn metrics_listen(&mut self) -> Option<SocketAddr> {
        let access = self.keyword(Key::MetricsAccess);
        if self.merged.text(Key::MetricsListen) == Some("off") {
            return None;
        }
        let listen = self.text(Key::MetricsListen, |text| {
            let allowed = "valid values are off and an address with its port, such as 127.0.0.1:7847";
            let listen: SocketAddr = text.parse().ok().context(allowed)?;
            ensure!(listen.port() != 0, "valid values are ports 1 to 65535");
            ensure!(
                listen.ip().is_loopback() || access != "loopback",
                "not a loopback address, and everybody who reaches it could read the metrics: set metrics-access = \
                 \"network\" if that is meant"
            );
            Ok(listen)
        })?;

        // Muster starts before k3s at boot, so by taking one of its ports it would keep k3s from starting.
        if self.is_port_needed(listen.port()) {
            let reason = "k3s or Muster's gossip needs this port, so the metrics cannot have it. Use another, such as 7847";
            self.warnings.push(self.refusal(Key::MetricsListen, &listen.to_string(), reason));
            return None;
        }
        Some(listen)
    }

    fn is_port_needed(&self, port: u16) -> bool {
        if port == EMBEDDED_REGISTRY_PORT {
            return self.merged.table(Key::K3sServerConfig).contains_key("embedded-registry");
        }
        K3S_TCP_PORTS.contains(&port) || self.merged.whole_number(Key::GossipPort) == Some(port.into())
    }

    fn host(&mut self) -> HostSettings {
        let skip = self.list(Key::HostSkip, names::host_row).into_iter().collect();
        self.warn_of_items(Key::HostSkip, suggest_host_check);
        let modules = self.list(Key::HostModules, |text| {
            let module = words::keyword(Key::HostModules, text);
            module.map_err(|valid| anyhow!("{valid}; modules that k3s always needs are loaded anyway"))
        });
        let packages = self.list(Key::HostPackages, |text| words::keyword(Key::HostPackages, text));
        HostSettings {
            skip,
            modules: modules.into_iter().collect(),
            packages: packages.into_iter().collect(),
            open_firewall: self.keyword(Key::HostFirewall) == "open",
            reserves_memory: match self.keyword(Key::HostMemoryReserve) {
                "on" => Some(true),
                "off" => Some(false),
                _ => None,
            },
            limits: Limits {
                max_fsync_ms: self.within(Key::HostMaxFsyncMs, 1..=10_000, "milliseconds"),
                min_memory_mib: self.within(Key::HostMinMemoryMib, 256..=1 << 24, "MiB"),
                min_disk_free_mib: self.within(Key::HostMinDiskFreeMib, 0..=1 << 30, "MiB"),
                max_clock_offset_ms: self.within(Key::HostMaxClockOffsetMs, 1..=60_000, "milliseconds"),
            },
        }
    }

    fn timing(&mut self) -> Timing {
        Timing {
            gossip_interval_ms: self.within(Key::GossipIntervalMs, 10..=60_000, "milliseconds"),
            settle_ms: self.within(Key::SettleMs, 0..=600_000, "milliseconds"),
            nominee_patience_ms: self.within(Key::NomineePatienceMs, 1_000..=3_600_000, "milliseconds"),
        }
    }

    fn wait_for(&mut self) -> WaitSettings {
        WaitSettings {
            requirements: self.list(Key::HealingWaitFor, |text| Ok(text.parse::<Requirement>()?)),
            limit: Duration::from_secs(self.within(Key::HealingWaitLimitS, 5..=604_800, "seconds")),
        }
    }

    fn healing(&mut self) -> Healing {
        let is_off = self.keyword(Key::HealingMode) == "off";
        Healing {
            mode: if is_off { HealingMode::Off } else { HealingMode::Auto },
            grace: Duration::from_secs(self.within(Key::HealingGraceS, 5..=86_400, "seconds")),
            promotion_timeout: Duration::from_secs(self.within(Key::HealingPatienceS, 30..=3_600, "seconds")),
            drain: Duration::from_secs(self.within(Key::HealingDrainS, 0..=3_600, "seconds")),
            forget_agents_after: self
                .integer(Key::HealingForgetAgentsS, |seconds| {
                    ensure!(
                        seconds == 0 || seconds >= 60,
                        "give at least 60 seconds, or 0 to keep the Nodes"
                    );
                    Ok(Duration::from_secs(seconds))
                })
                .filter(|limit| !limit.is_zero()),
            tests_pods: self.keyword(Key::HealingPodTest) == "auto",
            spreading: match self.keyword(Key::HealingSpreadAddOns) {
                "on" => Spreading::On,
                "off" => Spreading::Off,
                _ => Spreading::Auto,
            },
            fast_failover: match self.keyword(Key::HealingFastFailover) {
                "on" => Some(true),
                "auto" if !is_off => None,
                _ => Some(false),
            },
            leaves_on_notice: self.keyword(Key::HealingNotices) == "leave",
            reboots: match self.keyword(Key::HostReboots) {
                word @ ("in-turn" | "forced") if is_off => {
                    self.refuse(Key::HostReboots, word, format!("{word} needs healing.mode = \"auto\""));
                    Reboots::ByHand
                }
                "in-turn" => Reboots::InTurn,
                "forced" => Reboots::Forced,
                _ => Reboots::ByHand,
            },
        }
    }

    fn backups(&mut self) -> BackupSettings {
        BackupSettings {
            on: self.keyword(Key::BackupMode) == "auto",
            every: Duration::from_secs(60 * self.within(Key::BackupEveryMin, 5..=10_080, "minutes")),
            copies: self.within(Key::BackupCopies, 0..=16, "machines") as usize,
            store: self.store(),
        }
    }

    fn store(&mut self) -> Option<StoreSettings> {
        let place = self.text(Key::BackupBucket, bucket::parse);
        let endpoint = self.text(Key::BackupEndpoint, names::web_url);
        let region = self.text(Key::BackupRegion, discovery::plain_word);
        let credentials = self.text(Key::BackupCredentialsFile, names::absolute_path);
        let ca_file = self.text(Key::BackupCaFile, names::absolute_path);
        let restores_automatically = self.keyword(Key::BackupRestore) == "latest";
        if self.merged.text(Key::BackupBucket).is_none()
            && let Some(url) = &endpoint
        {
            self.refuse(Key::BackupEndpoint, url, "backup.bucket is missing");
        }
        let (service, bucket, folder) = place?;
        if service != StoreService::S3
            && let Some(file) = &credentials
        {
            let advice = "gs:// and az:// use the machine's identity. Remove this setting";
            self.refuse(Key::BackupCredentialsFile, &file.display().to_string(), advice);
        }
        Some(StoreSettings {
            service,
            bucket,
            folder,
            endpoint,
            region,
            credentials,
            ca_file,
            restores_automatically,
        })
    }

    fn k3s(&mut self, secrets: Option<&Secrets>) -> Option<K3sSettings> {
        let version = self.text(Key::K3sVersion, names::k3s_version);
        let is_version_explicit = self.is_explicit(Key::K3sVersion);
        let sources = self.list(Key::K3sSources, names::source);
        if self.merged.list(Key::K3sSources).is_empty() {
            self.refuse(Key::K3sSources, "[]", "at least one path or URL is needed to get k3s from");
        }
        let checksums = self.text(Key::K3sChecksums, names::source);
        let sha256 = self.text(Key::K3sSha256, |text| match muster_core::types::Sha256::parse(text.trim()) {
            Some(sum) => Ok(sum.to_string()),
            None => bail!("it must be the 64 hexadecimal characters that sha256sum prints"),
        });
        let data_dir = self.text(Key::K3sDataDir, names::absolute_path);
        let (cluster_cidr, service_cidr, cluster_dns) = self.networks();
        self.check_pod_network_size();
        let cluster_domain = self.text(Key::K3sClusterDomain, names::dns_name);
        let flannel_backend = self.keyword(Key::K3sFlannelBackend).to_owned();
        let disable = self.list(Key::K3sDisable, names::component);
        let tls_san = self.list(Key::K3sTlsSan, names::san);
        let datastore = self.datastore();
        let server_config = self.check_k3s_flags(Key::K3sServerConfig);
        let agent_config = self.check_k3s_flags(Key::K3sAgentConfig);
        let allow_change = self.allow_change(&server_config, &agent_config);
        Some(K3sSettings {
            allow_change,
            version: version?,
            is_version_explicit,
            sources,
            checksums,
            sha256,
            data_dir: data_dir?,
            cluster_cidr: cluster_cidr?,
            service_cidr: service_cidr?,
            cluster_dns,
            cluster_domain: cluster_domain?,
            flannel_backend,
            is_flannel_backend_explicit: self.is_explicit(Key::K3sFlannelBackend),
            disable,
            tls_san,
            token: secrets.and_then(|secrets| secrets.k3s.clone()),
            agent_token: secrets.and_then(|secrets| secrets.k3s_agent.clone()),
            datastore,
            server_config,
            agent_config,
            local_flags: Default::default(),
            local_tls_san: Vec::new(),
        })
    }

    /// `k3s.allow-change` may list the flags that take a manual procedure to change, and configured flags that
    /// this Muster does not know, because they are newer.
    fn allow_change(
        &mut self,
        server_config: &BTreeMap<String, serde_json::Value>,
        agent_config: &BTreeMap<String, serde_json::Value>,
    ) -> Vec<String> {
        let is_worker = self.merged.is_never_server();
        self.list(Key::K3sAllowChange, |text| {
            let names: Vec<&str> = procedures().map(|procedure| procedure.name()).collect();
            let mut flags = server_config.keys().chain(agent_config.keys());
            // A worker does not get the servers' flags, so it assumes that they use this one.
            let is_used = is_worker || flags.any(|flag| plain_key(flag) == text);
            let is_newer = owner_of_flag(text).is_none() && is_used;
            ensure!(is_newer || names.contains(&text), "valid values are {}", names.join(", "));
            Ok(text.to_owned())
        })
    }

    fn is_explicit(&self, key: Key) -> bool {
        self.merged.origin(key) != super::merge::SetBy::Default
    }

    /// Checks a table of flags that are passed on to k3s. Flags that Muster manages are refused.
    fn check_k3s_flags(&mut self, key: Key) -> BTreeMap<String, serde_json::Value> {
        let table = self.merged.table(key);
        let place = self.merged.origin(key);
        let refused = |name: &str, reason| {
            let key = format!("{}.{}", key.name(), displayable_key(name));
            ConfigError::Refused { key, value: "***".into(), place: place.clone(), reason }
        };
        for (name, reason) in k3s_keys::list_refused_keys(&table).into_iter().take(MAX_PROBLEMS) {
            self.problems.push(refused(name, reason));
        }
        for (name, meant) in k3s_keys::find_misspelt_flags(&table) {
            self.warnings.push(refused(&name, format!("k3s has no such flag. Did you mean {meant}?")));
        }
        for (name, value, reason) in node_labels::refused(&table) {
            let (key, place) = (format!("{}.{name}", key.name()), place.clone());
            self.warnings.push(ConfigError::Unfit { key, value: format!("\"{value}\""), place, reason });
        }
        table
    }

    fn warn_of_items(&mut self, key: Key, find_warning: impl Fn(&str) -> Option<String>) {
        for text in self.merged.list(key) {
            if let Some(reason) = find_warning(text) {
                self.warnings.push(self.refusal(key, text, reason));
            }
        }
    }

    fn refuse(&mut self, key: Key, value: &str, reason: impl Display) {
        self.problems.push(self.refusal(key, value, reason));
    }

    /// Builds the error for a value. Text is quoted, so that spaces are visible.
    fn refusal(&self, key: Key, value: &str, reason: impl Display) -> ConfigError {
        let reason = if muster_sys::template::is_unreplaced(value) {
            NOT_REPLACED.into()
        } else {
            format!("{reason:#}")
        };
        let is_number = key.kind() == ValueKind::WholeOrList && value.parse::<u64>().is_ok();
        let is_unquoted = key.kind() == ValueKind::Whole || is_number || ["***", "[]"].contains(&value);
        let value = match masked_text(key, value) {
            value if is_unquoted || value == "***" => value,
            value => format!("\"{}\"", shortened(&value)),
        };
        ConfigError::refused(self.merged, key, value, reason)
    }

    /// Parses a key's text with `read`, and records a failure as a problem. `None` if the key is unset or refused.
    fn text<T>(&mut self, key: Key, read: impl FnOnce(&str) -> anyhow::Result<T>) -> Option<T> {
        let text = self.merged.text(key)?;
        read(text).map_err(|reason| self.refuse(key, text, reason)).ok()
    }

    /// The value of a key that takes only its keywords. Any other word is recorded as a problem, but still returned.
    fn keyword(&mut self, key: Key) -> &'a str {
        self.text(key, |text| words::keyword(key, text));
        self.merged.text(key).unwrap_or_default()
    }

    /// The value of a key that takes a range of numbers; zero if it is refused.
    fn within(&mut self, key: Key, range: RangeInclusive<u64>, unit: &str) -> u64 {
        let read = |number: u64| {
            ensure!(range.contains(&number), "valid values are {} to {} {unit}", range.start(), range.end());
            Ok(number)
        };
        self.integer(key, read).unwrap_or_default()
    }

    fn integer<T>(&mut self, key: Key, read: impl FnOnce(u64) -> anyhow::Result<T>) -> Option<T> {
        let number = self.merged.whole_number(key)?;
        read(number).map_err(|reason| self.refuse(key, &number.to_string(), reason)).ok()
    }

    /// Returns the valid items, and reports each invalid one.
    fn list<T>(&mut self, key: Key, read: impl Fn(&str) -> anyhow::Result<T>) -> Vec<T> {
        let mut items = Vec::new();
        for text in self.merged.list(key) {
            match read(text) {
                Ok(item) => items.push(item),
                Err(reason) => self.refuse(key, text, reason),
            }
        }
        items
    }
}

/// Suggests the host check that a misspelt name in `host.skip` probably means. A name that resembles none may
/// belong to another version of Muster.
fn suggest_host_check(name: &str) -> Option<String> {
    let nearest = words::nearest_row(name);
    let is_close = strsim::damerau_levenshtein(name, nearest) <= (name.len() / 4).max(1);
    (nearest != name && row(name).is_none() && is_close)
        .then(|| format!("there is no such row. Did you mean \"{nearest}\"?"))
}

#[cfg(test)]
mod tests;
