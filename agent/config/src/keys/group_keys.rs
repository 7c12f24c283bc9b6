//! Compares the cluster-wide keys in k3s's own files, such as `cluster-cidr`, with Muster's settings. Where they
//! differ, it gives the TOML line that would make the settings match.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use muster_core::config::discovery::Cidr;
use muster_core::config::k3s_flags::{cluster_wide_setting, plain_key};
use muster_core::config::{DatastoreSettings, K3sSettings};
use muster_core::database::DatabaseKind;
use muster_core::types::url_host;
use serde_json::Value;

use crate::check::names;
use crate::items;

/// A k3s key that Muster's settings lack, or have with another value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictingKey {
    /// The key, as k3s calls it.
    pub key: String,
    /// The TOML line for the `k3s` section, or the reason why Muster has no equivalent.
    pub line: Result<String, &'static str>,
}

/// Whether a normalised k3s key corresponds to a cluster-wide setting of Muster.
pub fn is_cluster_wide_flag(key: &str) -> bool {
    cluster_wide_setting(key).is_some()
}

/// Whether the key is permanent. The packaged components and flannel's backend can be changed later.
pub fn is_permanent(key: &str) -> bool {
    cluster_wide_setting(key)
        .is_some_and(|setting| !["k3s.disable", "k3s.flannel-backend"].contains(&setting))
}

/// The keys of a k3s file that the settings do not match.
pub fn list_conflicting_keys(keys: &BTreeMap<String, Value>, settings: &K3sSettings) -> Vec<ConflictingKey> {
    let mut found = Vec::new();
    for (key, value) in keys {
        let flag = plain_key(key);
        let Some(setting) = cluster_wide_setting(flag) else { continue };
        let given = texts(value);
        // k3s has dropped the flag `no-deploy`, and ignores it.
        if given.is_empty() || flag == "no-deploy" {
            continue;
        }

        let correction = match setting {
            "k3s.datastore" if flag == "datastore-endpoint" => correct_datastore(&given, keys, settings),
            // The other `datastore-*` keys are not compared. They become part of the endpoint's line.
            "k3s.datastore" => continue,
            _ => Ok(correct_setting(setting.trim_start_matches("k3s."), &given, keys, settings)),
        };
        if let Some(line) = correction.transpose() {
            found.push(ConflictingKey { key: key.clone(), line });
        }
    }
    found
}

/// The TOML line that gives the setting `k3s.<name>` the value from k3s's file. `None` if it has that value already.
fn correct_setting(
    name: &str,
    given: &[String],
    keys: &BTreeMap<String, Value>,
    settings: &K3sSettings,
) -> Option<String> {
    match name {
        "cluster-cidr" => assign_if_different(name, &networks(given), &settings.cluster_cidr),
        "service-cidr" => assign_if_different(name, &networks(given), &settings.service_cidr),
        "cluster-dns" => {
            let services = keys.get("service-cidr").map(|value| networks(&texts(value)));
            let default_address = || default_dns(services.as_ref().unwrap_or(&settings.service_cidr));
            let configured = settings.cluster_dns.clone().unwrap_or_else(default_address);
            assign_if_different(name, &given.join(","), &configured)
        }
        "data-dir" => {
            let directory = given.last()?;
            (Path::new(directory) != settings.data_dir).then(|| assign(name, directory))
        }
        "disable" => extend_disabled(given, &settings.disable),
        _ => {
            let (_, configured) = settings.shared_flags().into_iter().find(|(flag, _)| *flag == name)?;
            assign_if_different(name, &given.join(","), configured)
        }
    }
}

/// The same for `datastore-endpoint`. The error says that Muster does not support such a datastore.
fn correct_datastore(
    given: &[String],
    keys: &BTreeMap<String, Value>,
    settings: &K3sSettings,
) -> Result<Option<String>, &'static str> {
    let url = given.join(",");
    // `etcd` is k3s's name for its embedded datastore, so it matches settings without a database.
    if url == "etcd" && settings.datastore.is_none() {
        return Ok(None);
    }
    let endpoint = EndpointParts::of(&url, keys)?;
    match &settings.datastore {
        Some(configured) if endpoint.is_same_database(configured) => Ok(None),
        _ => Ok(Some(endpoint.toml_line())),
    }
}

/// The texts in a value: k3s takes a list, or one text with commas.
pub fn texts(value: &Value) -> Vec<String> {
    let to_text = |item: &Value| match item {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let all: Vec<String> = items(value).map(to_text).collect();
    let parts = all.iter().flat_map(|text| text.split(',')).map(str::trim);
    parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

/// The networks in Muster's spelling. k3s accepts any address inside a network as that network.
pub fn networks(given: &[String]) -> String {
    let plain =
        |text: &String| Cidr::containing(text).map_or_else(|| text.clone(), |network| network.to_string());
    given.iter().map(plain).collect::<Vec<_>>().join(",")
}

/// k3s's default: the tenth address of each service network.
fn default_dns(services: &str) -> String {
    let tenth = |network: Cidr| match network.first() {
        IpAddr::V4(first) => IpAddr::from(Ipv4Addr::from(u32::from(first).saturating_add(10))),
        IpAddr::V6(first) => IpAddr::from(Ipv6Addr::from(u128::from(first).saturating_add(10))),
    };
    let all = services.split(',').filter_map(Cidr::containing).map(tenth);
    all.map(|address| address.to_string()).collect::<Vec<_>>().join(",")
}

fn assign_if_different(key: &str, given: &str, configured: &str) -> Option<String> {
    (given != configured).then(|| assign(key, given))
}

/// The combined list of disabled components, if k3s's file disables more than the settings.
fn extend_disabled(given: &[String], configured: &[String]) -> Option<String> {
    let also_disabled =
        given.iter().filter(|name| names::component(name).is_ok() && !configured.contains(name));
    let all: Vec<String> = configured.iter().chain(also_disabled).map(|name| quoted(name)).collect();
    (all.len() > configured.len()).then(|| format!("disable = [{}]", all.join(", ")))
}

fn assign(key: &str, text: &str) -> String {
    format!("{key} = {}", quoted(text))
}

/// Quotes a TOML string, which has the same escapes as JSON.
fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// The files for a database's TLS: each as its setting in `k3s.datastore`, and as k3s's flag.
const TLS_FILES: [(&str, &str); 3] =
    [("ca-file", "datastore-cafile"), ("cert-file", "datastore-certfile"), ("key-file", "datastore-keyfile")];

/// The parts of a k3s `datastore-endpoint` URL, without its password.
struct EndpointParts {
    kind: DatabaseKind,
    host: String,
    port: Option<u16>,
    database: String,
    user: String,
    encrypted: bool,
    /// The files that accompany the endpoint, by the names of their settings.
    files: Vec<(&'static str, String)>,
}

impl EndpointParts {
    fn of(endpoint: &str, keys: &BTreeMap<String, Value>) -> Result<Self, &'static str> {
        const UNSUPPORTED: &str = "Muster keeps a cluster in k3s's own etcd, in PostgreSQL or in MySQL";
        let (scheme, rest) = endpoint.split_once("://").ok_or(UNSUPPORTED)?;
        let kind = match scheme {
            "postgres" | "postgresql" => DatabaseKind::Postgres,
            "mysql" => DatabaseKind::Mysql,
            _ => return Err(UNSUPPORTED),
        };
        // A password may have any character: the last @ ends it.
        let (credentials, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (location, query) = location.split_once('?').unwrap_or((location, ""));
        let (authority, database) = location.split_once('/').unwrap_or((location, ""));
        // MySQL's form is `tcp(host:port)`.
        let authority = authority.trim_start_matches("tcp(").trim_end_matches(')');
        // The last colon of a bare IPv6 address does not begin a port.
        let port = authority.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));

        let mut files = Vec::new();
        for (setting, flag) in TLS_FILES {
            if let Some(path) = keys.get(flag).and_then(|value| texts(value).pop()) {
                files.push((setting, path));
            }
        }
        let or_default_name = |text: &str| if text.is_empty() { "k3s".to_owned() } else { text.to_owned() };
        let encrypted = match kind {
            DatabaseKind::Postgres => !query.split('&').any(|part| part == "sslmode=disable"),
            // k3s encrypts its connections to MySQL only with one of these files.
            DatabaseKind::Mysql => !files.is_empty(),
        };
        Ok(Self {
            kind,
            host: url_host(authority).to_owned(),
            port: port.and_then(|(_, port)| port.parse().ok()),
            database: or_default_name(database),
            user: or_default_name(credentials.split(':').next().unwrap_or_default()),
            encrypted,
            files,
        })
    }

    fn is_same_database(&self, settings: &DatastoreSettings) -> bool {
        let port = self.port.unwrap_or(self.kind.port());
        (self.kind, &self.host, port, &self.database)
            == (settings.kind, &settings.host, settings.port, &settings.database)
    }

    fn toml_line(&self) -> String {
        let kind = if self.kind == DatabaseKind::Postgres { "postgres" } else { "mysql" };
        let mut parts = vec![assign("kind", kind), assign("host", &self.host)];
        parts.extend(self.port.map(|port| format!("port = {port}")));
        parts.push(assign("database", &self.database));
        parts.push(assign("user", &self.user));
        parts.push(assign("password-file", "/etc/muster/datastore-password"));
        if !self.encrypted {
            parts.push(assign("tls", "off"));
        }
        parts.extend(self.files.iter().map(|(name, path)| assign(name, path)));
        format!("datastore = {{ {} }}", parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;
    use serde_json::json;

    use super::*;

    fn lines(keys: Value) -> Vec<String> {
        let keys = keys.as_object().unwrap().clone().into_iter().collect();
        let line = |one: ConflictingKey| one.line.unwrap_or_else(|reason| format!("{}: {reason}", one.key));
        list_conflicting_keys(&keys, &settings(&[]).k3s).into_iter().map(line).collect()
    }

    #[test]
    fn a_key_that_says_what_the_settings_say_is_settled_in_every_spelling() {
        for same in [
            json!({ "cluster-cidr": "10.42.0.0/16", "service-cidr": ["10.43.0.0/16"] }),
            json!({ "cluster-cidr": "10.42.3.4/16", "cluster-domain": "cluster.local", "flannel-backend": "vxlan" }),
            json!({ "cluster-dns": "10.43.0.10" }),
            json!({ "data-dir": "/var/lib/rancher/k3s/", "cluster-dns": "", "disable": [], "cluster-init": true }),
        ] {
            assert_eq!(lines(same.clone()), [""; 0], "{same}");
        }
    }

    #[test]
    fn every_other_value_is_a_line_for_the_settings() {
        let theirs = json!({
            "cluster-cidr": "10.52.0.0/16,fd00:52::/56",
            "service-cidr": ["10.53.0.0/16", "fd00:53::/112"],
            "flannel-backend": "none",
            "disable": "traefik,servicelb",
            "d": "/data/\"k3s\"",
        });
        assert_eq!(
            lines(theirs),
            [
                "cluster-cidr = \"10.52.0.0/16,fd00:52::/56\"",
                "data-dir = \"/data/\\\"k3s\\\"\"",
                "disable = [\"traefik\", \"servicelb\"]",
                "flannel-backend = \"none\"",
                "service-cidr = \"10.53.0.0/16,fd00:53::/112\"",
            ]
        );
    }

    #[test]
    fn a_database_is_named_without_its_password() {
        for (endpoint, line) in [
            (
                "postgres://k3s:se@cret@192.0.2.156:5432/kine?sslmode=disable",
                "datastore = { kind = \"postgres\", host = \"192.0.2.156\", port = 5432, database = \"kine\", user = \"k3s\", \
                 password-file = \"/etc/muster/datastore-password\", tls = \"off\" }",
            ),
            (
                "mysql://root:secret@tcp(db.example.org:3306)/",
                "datastore = { kind = \"mysql\", host = \"db.example.org\", port = 3306, database = \"k3s\", user = \"root\", \
                 password-file = \"/etc/muster/datastore-password\", tls = \"off\" }",
            ),
            (
                "https://etcd1:2379",
                "datastore-endpoint: Muster keeps a cluster in k3s's own etcd, in PostgreSQL or in MySQL",
            ),
        ] {
            assert_eq!(lines(json!({ "datastore-endpoint": endpoint })), [line]);
        }
    }
}
