//! Checks merged values into [`Settings`]. Every refusal names the key, the value, its origin and the allowed
//! values.

pub(super) mod k3s_keys;
pub(super) mod names;
pub(super) mod networks;
pub(super) mod node_labels;
pub(super) mod words;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use super::keys::{Key, Value, ValueKind};
use super::merge::Merged;
use super::problem::{ConfigError, MOST_PROBLEMS, shortened};
use super::settings::{
    BackupSettings, Engine, FoundingMode, Healing, HealingMode, HostSettings, K3sSettings, Limits, Reboots,
    Seed, Settings, StoreSettings, Timing,
};
use super::show::{key_of, masked_text};
use crate::founding::FoundingDays;
use crate::gossip::WantedRole;
use crate::identity::birth::parse_day;
use crate::identity::successor::follows;
use crate::identity::{Birth, GroupToken};
use crate::profile::{ROWS, nearest_row, row};
use crate::types::Secret;
use crate::types::labels::{self, WantedLabels};

/// The secrets that were read along with the values.
#[derive(Debug, Clone)]
pub(super) struct Secrets {
    pub(super) token: GroupToken,
    pub(super) previous: Option<Secret>,
    pub(super) k3s: Option<Secret>,
    pub(super) k3s_agent: Option<Secret>,
}

/// The message for a template variable that was not replaced.
const NOT_REPLACED: &str =
    "this is a variable that was not replaced: cloud-init and Muster replace none. Write its value there";

/// UDP ports that k3s's own network takes: VXLAN, and WireGuard for both families.
const TAKEN_PORTS: [u64; 3] = [8472, 51820, 51821];

/// Checks every value. Returns the errors in the order of the keys, and the accepted values that are probably
/// mistakes.
pub(super) fn settings(
    merged: &Merged,
    secrets: Option<Secrets>,
) -> (Result<Settings, Vec<ConfigError>>, Vec<ConfigError>) {
    let mut check = Checker { merged, problems: Vec::new(), doubts: Vec::new() };
    let settings = match check.all(secrets) {
        Some(settings) if check.problems.is_empty() => Ok(settings),
        _ => Err(check.problems),
    };
    check.doubts.extend(unreplaced(merged).filter(|_| settings.is_ok()));
    (settings, check.doubts)
}

/// Valid values that still contain a template variable. A program's arguments may have their own variables.
fn unreplaced(merged: &Merged) -> impl Iterator<Item = ConfigError> {
    let find = |key: Key| {
        let found = |text: &str| words::is_unreplaced(text).then(|| text.to_owned());
        let within = |value: &Value| match value {
            Value::Text(text) => found(text),
            Value::List(items) => items.iter().find_map(|text| found(text)),
            Value::Table(table) => {
                let texts = |value: &serde_json::Value| match value {
                    serde_json::Value::Array(items) => {
                        items.iter().filter_map(|item| item.as_str()).find_map(found)
                    }
                    value => value.as_str().and_then(found),
                };
                table.values().find_map(texts)
            }
            _ => None,
        };
        let set = &merged.get(key)?.value;
        let text = within(set)?;
        // The text around the variable may be a secret.
        let plain = !matches!(set, Value::Table(_)) && masked_text(key, &text) == text;
        let value = if plain { format!("\"{text}\"") } else { "***".to_owned() };
        Some(ConfigError::Unfit {
            key: key.name().into(),
            value,
            place: merged.origin(key),
            reason: NOT_REPLACED.into(),
        })
    };
    Key::ALL.iter().copied().filter(|key| *key != Key::DiscoveryExecCommand).filter_map(find)
}

/// Whether this is a standalone machine: one server, one vote, nobody to look for, and not asked to be an
/// agent.
pub(super) fn is_lone(merged: &Merged) -> bool {
    merged.whole(Key::Servers) == Some(1)
        && merged.whole(Key::Founders).is_none_or(|founders| founders == 1)
        && merged.whole(Key::Machines).is_none_or(|machines| machines == 1)
        && !names_peers(merged)
        && !discovery::is_told(merged)
        && !merged.never_serves()
}

/// Whether addresses of other machines are given: as seeds or as founders.
fn names_peers(merged: &Merged) -> bool {
    !merged.list(Key::Seeds).is_empty() || !merged.list(Key::Founders).is_empty()
}

pub(super) struct Checker<'a> {
    pub(super) merged: &'a Merged,
    problems: Vec<ConfigError>,
    doubts: Vec<ConfigError>,
}

impl Checker<'_> {
    fn all(&mut self, secrets: Option<Secrets>) -> Option<Settings> {
        let cluster = self.text(Key::Cluster, names::cluster);
        let servers = self.servers();
        let founders = self.founders(servers);
        // Like an agent, a balancer never creates a cluster, votes or becomes a server.
        let role = self.choice(Key::Role, |word| match word {
            "auto" => (WantedRole::Auto, false),
            "server" => (WantedRole::Server, false),
            _ => (WantedRole::Agent, word == "balancer"),
        });
        let engine = self.choice(Key::BalancerEngine, |word| match word {
            "haproxy" => Engine::Haproxy,
            "haproxy-keepalived" => Engine::HaproxyKeepalived,
            _ => Engine::Muster,
        });
        let zone = self.text(Key::Zone, labels::zone);
        let founding = self.choice(Key::Founding, |word| match word {
            "auto" => FoundingMode::Auto,
            _ => FoundingMode::Never,
        });
        let founding_until = self.text(Key::FoundingUntil, |text| {
            parse_day(text).ok_or_else(|| "use a day, such as \"2026-12-31\"".into())
        });
        let gossip_port = self.gossip_port();
        let mut seeds = self.list(Key::Seeds, |text| names::peer(text, gossip_port.unwrap_or(1)));
        let listed = founders.iter().flat_map(|founders| &founders.listed);
        seeds
            .extend(listed.map(|address| Seed::Address(SocketAddr::new(*address, gossip_port.unwrap_or(1)))));
        dedup(&mut seeds);
        self.doubts(Key::Seeds, names::range);
        for key in [Key::TokenFile, Key::PreviousTokenFile, Key::K3sTokenFile, Key::K3sAgentTokenFile] {
            self.text(key, names::absolute);
        }
        let node_name = self.text(Key::NodeName, names::node_name);
        let node_ips = self.node_ips();
        if let Some(founders) = &founders {
            self.founders_fit(&founders.listed);
        }
        let interface = self.text(Key::Interface, names::interface);
        let metrics_listen = self.metrics_listen();
        let state_dir = self.text(Key::StateDir, names::absolute);
        let run_dir = self.text(Key::RunDir, names::absolute);
        let k3s = self.k3s(secrets.as_ref());
        if let (Some(state), Some(k3s)) = (&state_dir, &k3s)
            && state.starts_with(&k3s.data_dir)
        {
            let reason = "the ledger must outlive k3s's data: it cannot lie inside k3s.data-dir";
            self.refuse(Key::StateDir, &state.display().to_string(), reason.into());
        }
        let host = self.host();
        let (api_addresses, floating_address) = self.api(&node_ips);
        let discovery = self.discovery(is_lone(self.merged));
        let timing = self.timing();
        let labels = WantedLabels {
            server: self.list(Key::LabelsServer, labels::parse).into_iter().collect(),
            agent: self.list(Key::LabelsAgent, labels::parse).into_iter().collect(),
        };
        let healing = self.healing();
        let mut backups = self.backups();
        let secrets = secrets?;
        if let (Some(backups), GroupToken::Worker(_)) = (&mut backups, &secrets.token) {
            // Backups are encrypted with a key that such a machine does not have.
            (backups.on, backups.store) = (false, None);
        }
        let founders = founders?;
        Some(Settings {
            cluster: cluster?,
            servers: servers?,
            founders: founders.votes,
            listed_founders: founders.listed,
            role: role?.0,
            balances: role?.1,
            engine: engine?,
            zone,
            founding: founding?,
            founds: match secrets.token.cluster() {
                // The token's cluster already exists.
                Some(token) if follows(token) => Some(FoundingDays::NEVER),
                token => FoundingDays::of(token.and_then(Birth::of), founding_until),
            },
            seeds,
            discovery: discovery?,
            token: secrets.token,
            previous_token: secrets.previous,
            node_name,
            node_ips,
            interface,
            gossip_port: gossip_port?,
            metrics_listen: metrics_listen?,
            state_dir: state_dir?,
            run_dir: run_dir?,
            k3s: k3s?,
            host: host?,
            api_addresses,
            floating_address,
            timing: timing?,
            healing: healing?,
            backups: backups?,
            labels,
        })
    }

    fn api(&mut self, node_ips: &[IpAddr]) -> (Vec<String>, Option<IpAddr>) {
        let mut api_addresses = self.list(Key::ApiAddresses, |text| names::url(text, &["https"]));
        let floating_address = self.text(Key::ApiFloatingAddress, names::floating_address);
        if let Some(address) = floating_address {
            api_addresses.insert(0, crate::types::server_url(address));
            if node_ips.contains(&address) {
                let reason = "this is the node's own address (node-ip). A floating address must be free";
                self.refuse(Key::ApiFloatingAddress, &address.to_string(), reason.into());
            }
        }
        (api_addresses, floating_address)
    }

    fn servers(&mut self) -> Option<usize> {
        let votes = self.merged.get(Key::DatastoreKind).is_none();
        self.whole(Key::Servers, |servers| match servers {
            0 => Err("at least 1 server is needed; valid values are odd numbers".into()),
            n if n % 2 == 0 && votes => Err(format!(
                "valid values are odd numbers: {n} voters survive no more failures than {}, and need one more vote for every write",
                n - 1
            )),
            n => usize::try_from(n).map_err(|_| "too large".into()),
        })
    }

    /// The metrics have no authentication, so any address but loopback needs explicit consent.
    fn metrics_listen(&mut self) -> Option<Option<SocketAddr>> {
        let network = self.choice(Key::MetricsAccess, |word| word == "network");
        self.text(Key::MetricsListen, |text| {
            if text == "off" {
                return Ok(None);
            }
            let listen: SocketAddr = text
                .parse()
                .map_err(|_| "valid values are off and an address with its port, such as 127.0.0.1:7847".to_owned())?;
            if listen.port() == 0 {
                return Err("valid values are ports 1 to 65535".into());
            }
            if !listen.ip().is_loopback() && network == Some(false) {
                return Err(
                    "not a loopback address, and everybody who reaches it could read the metrics: set metrics-access = \
                     \"network\" if that is meant"
                        .into(),
                );
            }
            Ok(Some(listen))
        })
    }

    fn gossip_port(&mut self) -> Option<u16> {
        self.whole(Key::GossipPort, |port| match u16::try_from(port) {
            Ok(0) | Err(_) => Err("valid values are ports from 1 to 65535".into()),
            Ok(_) if TAKEN_PORTS.contains(&port) => Err("this UDP port is taken by k3s's own network".into()),
            Ok(port) => Ok(port),
        })
    }

    fn host(&mut self) -> Option<HostSettings> {
        let skip = self.list(Key::HostSkip, names::host_row).into_iter().collect();
        self.doubts(Key::HostSkip, misspelt_row);
        let modules = self.list(Key::HostModules, |text| {
            let module = words::keyword(Key::HostModules, text);
            module.map_err(|valid| format!("{valid}; modules that k3s always needs are loaded anyway"))
        });
        let packages = self.list(Key::HostPackages, |text| words::keyword(Key::HostPackages, text));
        let open_firewall = self.choice(Key::HostFirewall, |word| word == "open");

        let max_fsync_ms = self.within(Key::HostMaxFsyncMs, 1..=10_000, "milliseconds");
        let min_memory_mib = self.within(Key::HostMinMemoryMib, 256..=1 << 24, "MiB");
        let min_disk_free_mib = self.within(Key::HostMinDiskFreeMib, 0..=1 << 30, "MiB");
        let max_clock_offset_ms = self.within(Key::HostMaxClockOffsetMs, 1..=60_000, "milliseconds");
        let limits = Limits {
            max_fsync_ms: max_fsync_ms?,
            min_memory_mib: min_memory_mib?,
            min_disk_free_mib: min_disk_free_mib?,
            max_clock_offset_ms: max_clock_offset_ms?,
        };
        Some(HostSettings {
            skip,
            modules: modules.into_iter().collect(),
            packages: packages.into_iter().collect(),
            open_firewall: open_firewall?,
            limits,
        })
    }

    fn timing(&mut self) -> Option<Timing> {
        let gossip_interval_ms = self.within(Key::GossipIntervalMs, 10..=60_000, "milliseconds");
        let settle_ms = self.within(Key::SettleMs, 0..=600_000, "milliseconds");
        let nominee_patience_ms = self.within(Key::NomineePatienceMs, 1_000..=3_600_000, "milliseconds");
        Some(Timing {
            gossip_interval_ms: gossip_interval_ms?,
            settle_ms: settle_ms?,
            nominee_patience_ms: nominee_patience_ms?,
        })
    }

    fn healing(&mut self) -> Option<Healing> {
        let mode = self.choice(Key::HealingMode, |word| match word {
            "auto" => HealingMode::Auto,
            _ => HealingMode::Off,
        });

        let grace = self.within(Key::HealingGraceS, 5..=86_400, "seconds").map(Duration::from_secs);
        let patience = self.within(Key::HealingPatienceS, 30..=3_600, "seconds").map(Duration::from_secs);
        let drain = self.within(Key::HealingDrainS, 0..=3_600, "seconds").map(Duration::from_secs);
        let notices = self.choice(Key::HealingNotices, |word| word == "leave");
        let reboots = self.text(Key::HostReboots, |text| match text {
            "by-hand" => Ok(Reboots::ByHand),
            "in-turn" | "forced" if mode == Some(HealingMode::Off) => {
                Err(format!("{text} needs healing.mode = \"auto\""))
            }
            "in-turn" => Ok(Reboots::InTurn),
            "forced" => Ok(Reboots::Forced),
            _ => Err("valid values are by-hand, in-turn and forced".into()),
        });
        let (notices, reboots) = (notices?, reboots?);
        Some(Healing { mode: mode?, grace: grace?, patience: patience?, drain: drain?, notices, reboots })
    }

    fn backups(&mut self) -> Option<BackupSettings> {
        let on = self.choice(Key::BackupMode, |word| word == "auto");

        let minutes = self.within(Key::BackupEveryMin, 5..=10_080, "minutes");
        let copies = self.within(Key::BackupCopies, 0..=16, "machines");
        Some(BackupSettings {
            on: on?,
            every: Duration::from_secs(60 * minutes?),
            copies: usize::try_from(copies?).ok()?,
            store: self.store(),
        })
    }

    fn store(&mut self) -> Option<StoreSettings> {
        let place = self.text(Key::BackupBucket, |text| {
            let (bucket, folder) =
                text.trim_matches('/').split_once('/').unwrap_or((text.trim_matches('/'), ""));
            let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-._".contains(c);
            if !(3..=63).contains(&bucket.len()) || !bucket.chars().all(plain) {
                let allowed = "use the name of a bucket, such as \"my-backups\", or \"my-backups/folder\"";
                return Err(allowed.into());
            }
            let word = |c: char| c.is_ascii_alphanumeric() || "-._/".contains(c);
            if folder.len() > 200 || !folder.chars().all(word) || folder.split('/').any(|part| part == "..") {
                return Err("a folder is named with letters, digits and - . _ /".into());
            }
            Ok((bucket.to_owned(), folder.to_owned()))
        });
        let endpoint = self.text(Key::BackupEndpoint, |text| names::url(text, &["https", "http"]));
        let region = self.text(Key::BackupRegion, discovery::plain_word);
        let credentials = self.text(Key::BackupCredentialsFile, names::absolute);
        let authority = self.text(Key::BackupCaFile, names::absolute);
        let restores = self.choice(Key::BackupRestore, |word| word == "latest");
        let Some((bucket, folder)) = place else {
            if self.merged.text(Key::BackupBucket).is_none()
                && let Some(url) = endpoint
            {
                self.refuse(Key::BackupEndpoint, &url, "backup.bucket is missing".into());
            }
            return None;
        };
        let restores = restores.unwrap_or_default();
        Some(StoreSettings { bucket, folder, endpoint, region, credentials, authority, restores })
    }

    fn k3s(&mut self, secrets: Option<&Secrets>) -> Option<K3sSettings> {
        let version = self.text(Key::K3sVersion, names::k3s_version);
        let version_named = self.merged.origin(Key::K3sVersion) != super::merge::SetBy::Default;
        let sources = self.list(Key::K3sSources, names::source);
        if self.merged.list(Key::K3sSources).is_empty() {
            self.refuse(Key::K3sSources, "[]", "at least one path or URL is needed to get k3s from".into());
        }
        let checksums = self.text(Key::K3sChecksums, names::source);
        let sha256 = self.text(Key::K3sSha256, |text| match crate::types::Sha256::parse(text.trim()) {
            Some(sum) => Ok(sum.to_string()),
            None => Err("it must be the 64 hexadecimal characters that sha256sum prints".into()),
        });
        let data_dir = self.text(Key::K3sDataDir, names::absolute);
        let (cluster_cidr, service_cidr, cluster_dns) = self.networks();
        self.room();
        let cluster_domain =
            self.text(Key::K3sClusterDomain, |text| names::dns_name(text).map(|()| text.to_owned()));
        let flannel_backend = self.choice(Key::K3sFlannelBackend, str::to_owned);
        let disable = self.list(Key::K3sDisable, names::component);
        let tls_san = self.list(Key::K3sTlsSan, names::san);
        let datastore = self.datastore();
        let server_config = self.raw(Key::K3sServerConfig);
        let agent_config = self.raw(Key::K3sAgentConfig);
        let allow_change = self.list(Key::K3sAllowChange, |text| {
            let names: Vec<&str> = super::procedures().map(|one| one.name()).collect();
            let valid = || format!("valid values are {}", names.join(", "));
            names.contains(&text).then(|| text.to_owned()).ok_or_else(valid)
        });
        Some(K3sSettings {
            allow_change,
            version: version?,
            version_named,
            sources,
            checksums,
            sha256,
            data_dir: data_dir?,
            cluster_cidr: cluster_cidr?,
            service_cidr: service_cidr?,
            cluster_dns,
            cluster_domain: cluster_domain?,
            flannel_backend: flannel_backend?,
            disable,
            tls_san,
            token: secrets.and_then(|secrets| secrets.k3s.clone()),
            agent_token: secrets.and_then(|secrets| secrets.k3s_agent.clone()),
            datastore: datastore?,
            server_config,
            agent_config,
        })
    }

    /// Raw keys for k3s. None may be one that Muster manages.
    fn raw(&mut self, key: Key) -> BTreeMap<String, serde_json::Value> {
        let table = self.merged.table(key);
        for (name, reason) in k3s_keys::refused(&table).into_iter().take(MOST_PROBLEMS) {
            self.problems.push(ConfigError::Refused {
                key: format!("{}.{}", key.name(), key_of(name)),
                value: "***".into(),
                place: self.merged.origin(key),
                reason,
            });
        }
        for (name, meant) in k3s_keys::misspelt(&table) {
            let (key, place) = (format!("{}.{}", key.name(), key_of(&name)), self.merged.origin(key));
            let reason = format!("k3s has no such flag. Did you mean {meant}?");
            self.doubts.push(ConfigError::Refused { key, value: "***".into(), place, reason });
        }
        for (name, value, reason) in node_labels::refused(&table) {
            let (key, place) = (format!("{}.{name}", key.name()), self.merged.origin(key));
            self.doubts.push(ConfigError::Unfit { key, value: format!("\"{value}\""), place, reason });
        }
        table
    }

    /// Warns of list items that are probably mistakes.
    fn doubts(&mut self, key: Key, meant: impl Fn(&str) -> Option<String>) {
        for (text, reason) in self.merged.list(key).iter().filter_map(|text| Some((text, meant(text)?))) {
            self.doubts.push(self.refusal(key, text, reason));
        }
    }

    /// Reports a value with which k3s does not start on a new machine.
    pub(super) fn unfit(&mut self, key: Key, reason: String) {
        let value = format!("\"{}\"", self.merged.text(key).unwrap_or_default());
        self.doubts.push(ConfigError::Unfit {
            key: key.name().into(),
            value,
            place: self.merged.origin(key),
            reason,
        });
    }

    /// Reports a valid pod network that is too small for the wanted servers.
    pub(super) fn no_room(&mut self, fact: String, larger: &'static str) {
        let value = self.merged.text(Key::K3sClusterCidr).unwrap_or_default().to_owned();
        let place = self.merged.origin(Key::K3sClusterCidr);
        self.doubts.push(ConfigError::NoRoom { value, place, fact, larger });
    }

    fn refuse(&mut self, key: Key, value: &str, reason: String) {
        self.problems.push(self.refusal(key, value, reason));
    }

    /// Quotes the value, so that spaces are visible.
    fn refusal(&self, key: Key, value: &str, mut reason: String) -> ConfigError {
        if words::is_unreplaced(value) {
            reason = NOT_REPLACED.into();
        }
        let number = key.kind() == ValueKind::WholeOrList && value.parse::<u64>().is_ok();
        let plain = key.kind() == ValueKind::Whole || number || ["***", "[]"].contains(&value);
        let value = match masked_text(key, value) {
            value if plain || value == "***" => value,
            value => format!("\"{}\"", shortened(&value)),
        };
        ConfigError::Refused { key: key.name().into(), value, place: self.merged.origin(key), reason }
    }

    pub(super) fn text<T>(&mut self, key: Key, read: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        let text = self.merged.text(key)?;
        read(text).map_err(|reason| self.refuse(key, text, reason)).ok()
    }

    /// The meaning of a value that must be one of the key's keywords.
    fn choice<T>(&mut self, key: Key, meaning: impl FnOnce(&str) -> T) -> Option<T> {
        self.text(key, |text| words::keyword(key, text).map(|word| meaning(&word)))
    }

    fn within(&mut self, key: Key, range: RangeInclusive<u64>, unit: &str) -> Option<u64> {
        self.whole(key, |number| match range.contains(&number) {
            true => Ok(number),
            false => Err(format!("valid values are {} to {} {unit}", range.start(), range.end())),
        })
    }

    fn whole<T>(&mut self, key: Key, read: impl FnOnce(u64) -> Result<T, String>) -> Option<T> {
        let number = self.merged.whole(key)?;
        read(number).map_err(|reason| self.refuse(key, &number.to_string(), reason)).ok()
    }

    /// Returns the valid items, and reports each invalid one.
    fn list<T>(&mut self, key: Key, read: impl Fn(&str) -> Result<T, String>) -> Vec<T> {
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

/// Suggests the row for a misspelt name. A name that resembles none may belong to another version.
fn misspelt_row(name: &str) -> Option<String> {
    let near = nearest_row(name);
    let close = strsim::damerau_levenshtein(name, near) <= (name.len() / 4).max(1);
    (near != name && row(name).is_none() && close)
        .then(|| format!("there is no such row. Did you mean \"{near}\"?"))
}

/// Remarks on names in `host.skip` that resemble no row.
pub(super) fn unknown_rows(merged: &Merged) -> impl Iterator<Item = String> {
    let names =
        merged.list(Key::HostSkip).iter().take(MOST_PROBLEMS).filter(|name| names::host_row(name).is_ok());
    names.filter(|name| row(name).is_none() && misspelt_row(name).is_none()).map(|name| {
        let (name, place) = (shortened(name), merged.origin(Key::HostSkip));
        let rows: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
        format!(
            "host.skip has \"{name}\" ({place}), and there is no such row. The rows are {}",
            rows.join(", ")
        )
    })
}

fn dedup<T: PartialEq>(items: &mut Vec<T>) {
    let mut at = 0;
    while at < items.len() {
        if items[..at].contains(&items[at]) {
            items.remove(at);
        } else {
            at += 1;
        }
    }
}

mod datastore;

pub(super) mod discovery;

pub(super) mod founders;

#[cfg(test)]
mod tests;
