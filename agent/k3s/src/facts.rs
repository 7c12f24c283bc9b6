//! The facts about k3s on this node, and the parsers of its output.
//!
//! This module reads no files and sends no requests, because `probe` supplies the texts.

use muster_core::config::k3s_flags::decides_cluster;
use muster_core::decide::Learner;
use muster_core::k3s::K3sRole;
use muster_core::k3s::facts::{ConfigFile, DiskFacts, ForeignConfigFile, UNREADABLE};
use muster_core::k3s::token::TokenFile;
use muster_core::types::{CaHash, Datastore, Known, NodeReady, brief};
use muster_kube::NodeInfo;
use muster_sys::edge::clock;
use muster_sys::edge::fs::any_there;
use muster_sys::edge::systemd::UnitState;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::config::config_file::{find_deciding_argument, read_mapping};
use super::config::render::UNSET_VARIABLES;
use super::service::logtext::JournalFinding;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstalledBinary {
    /// Version, such as `v1.33.1+k3s1`.
    pub version: Known<String>,
    pub sha256: Known<String>,
}

/// The version in the output of `k3s --version`, whose first line is `k3s version v1.33.1+k3s1 (<commit>)`. The
/// first word is ignored, because it is the file's name, which differs for a download.
pub fn parse_version(text: &str) -> Option<&str> {
    let version = text.lines().next()?.split_once(" version ")?.1.split_whitespace().next()?;
    version.starts_with('v').then_some(version)
}

/// The keys of a k3s drop-in that decide which cluster k3s joins, by themselves or through an argument that they
/// pass to etcd or the API server. A file that cannot be parsed yields the key [`UNREADABLE`].
pub fn list_cluster_deciding_keys(text: &str) -> Vec<String> {
    match read_mapping(text) {
        Ok(map) => map.iter().filter_map(|(key, value)| describe_if_deciding(key, value)).collect(),
        Err(_) => vec![UNREADABLE.to_owned()],
    }
}

fn describe_if_deciding(key: &str, value: &Value) -> Option<String> {
    if decides_cluster(key) { Some(brief(key)) } else { find_deciding_argument(key, value) }
}

/// Lists the settings in an environment file or unit drop-in that conflict with Muster's: certain `K3S_` variables, and
/// `ExecStart` or `ExecCondition`. The variables have no effect, because Muster's units unset them.
pub fn find_conflicting_unit_settings(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        for command in ["ExecStart", "ExecCondition"] {
            if line.starts_with(command) && line[command.len()..].trim_start().starts_with('=') {
                found.push(command.to_owned());
            }
        }
        found.extend(find_conflicting_variables(line));
    }
    found.sort();
    found.dedup();
    found
}

/// The `K3S_` variables that `line` assigns, and that Muster's units unset.
fn find_conflicting_variables(line: &str) -> Vec<String> {
    let is_name_character = |c: &char| c.is_ascii_uppercase() || c.is_ascii_digit() || *c == '_';
    let mut found = Vec::new();
    let mut rest = line;
    while let Some(start) = rest.find("K3S_") {
        let name: String = rest[start..].chars().take_while(is_name_character).collect();
        rest = &rest[start + name.len()..];
        if rest.starts_with('=') && UNSET_VARIABLES.split(' ').any(|unset| unset == name) {
            found.push(name);
        }
    }
    found
}

/// One etcd member, as `/db/info` lists it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ListedMember {
    #[serde(rename = "ID", default, deserialize_with = "number_or_text")]
    pub id: u64,
    /// `<node name>-<8 hex>`; empty for a member that was added and has not started.
    #[serde(default)]
    pub name: String,
    #[serde(rename = "peerURLs", default)]
    pub peer_urls: Vec<String>,
    /// Not a voter yet.
    #[serde(rename = "isLearner", default)]
    pub is_learner: bool,
    /// The cluster's datastore. A server on an external database is not a member of an etcd.
    #[serde(skip)]
    pub datastore: Datastore,
}

impl ListedMember {
    /// The node name in the member's name, without k3s's random suffix.
    pub fn node_name(&self) -> &str {
        let is_random = |suffix: &str| suffix.len() == 8 && suffix.bytes().all(|b| b.is_ascii_hexdigit());
        match self.name.rsplit_once('-') {
            Some((node, suffix)) if is_random(suffix) => node,
            _ => &self.name,
        }
    }
}

fn number_or_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Number(number) => number.as_u64().ok_or_else(|| serde::de::Error::custom("not a member id")),
        Value::String(text) => text.parse().map_err(serde::de::Error::custom),
        _ => Err(serde::de::Error::custom("not a member id")),
    }
}

/// Parses the response of `/db/info`.
pub fn parse_members(body: &[u8]) -> Result<Vec<ListedMember>, serde_json::Error> {
    #[derive(Deserialize)]
    struct List {
        members: Vec<ListedMember>,
    }
    serde_json::from_slice::<List>(body).map(|list| list.members)
}

/// This node's etcd member: found by the member name on its disk or, without one, by its node name.
pub fn own_member<'a>(
    members: &'a [ListedMember],
    etcd_name: Option<&str>,
    node_name: &str,
) -> Option<&'a ListedMember> {
    match etcd_name {
        Some(name) => members.iter().find(|member| member.name == name),
        None => members.iter().find(|member| member.node_name() == node_name),
    }
}

/// Parses the response of etcd's `/health`: `{"health":"true"}`.
pub fn parse_health(body: &[u8]) -> Option<bool> {
    let value: Value = serde_json::from_slice(body).ok()?;
    match value.get("health")? {
        Value::String(text) => text.parse().ok(),
        Value::Bool(healthy) => Some(*healthy),
        _ => None,
    }
}

/// The responses of this node's running k3s on loopback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointFacts {
    /// `/ping`: the listener exists. No proof of membership.
    pub ping: Known<()>,
    /// Hash of the bundle that `/cacerts` serves.
    pub ca: Known<CaHash>,
    /// `/db/info`; servers only.
    pub members: Known<Vec<ListedMember>>,
    /// Whether etcd reports that it has a leader and serves; servers only.
    pub etcd_healthy: Known<bool>,
    /// `/readyz` of the API, with this node's certificate.
    pub api_ready: Known<bool>,
    /// This node's object.
    pub node: Known<NodeInfo>,
    /// The local etcd member, while it is a learner.
    pub learner: Option<Learner>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct K3sFacts {
    /// This node's name, as used in requests to the API.
    pub node_name: String,
    pub binary: Known<InstalledBinary>,
    /// The server's unit; absent when it is not installed.
    pub server_unit: Known<UnitState>,
    /// The agent's unit; absent when it is not installed.
    pub agent_unit: Known<UnitState>,
    /// The roles whose service file was not written by Muster.
    pub foreign_services: Vec<K3sRole>,
    /// Set if Muster's service has one role, and a foreign service of the other role is in use, too. This is the
    /// foreign service's role. Its unit counts as absent in `server_unit` or `agent_unit`.
    pub competing_service: Option<K3sRole>,
    /// Whether k3s has issued a certificate with its CA. If not, a CA on disk was placed there by an operator
    /// before the first start.
    pub has_issued_certificate: Known<()>,
    pub config: Known<ConfigFile>,
    /// The token file that config.yaml names.
    pub token: Known<TokenFile>,
    /// Drop-ins and environment files that affect which cluster k3s is in; absent when there are none.
    pub foreign: Known<Vec<ForeignConfigFile>>,
    pub disk: DiskFacts,
    /// The endpoints; absent when no unit runs.
    pub endpoints: Known<EndpointFacts>,
    /// The findings from the journal, newest last. Absent when the unit is healthy or logs nothing that is
    /// recognised.
    pub findings: Known<Vec<JournalFinding>>,
}

impl K3sFacts {
    /// The role whose unit is up. If both are up, neither counts.
    pub fn running_role(&self) -> Known<K3sRole> {
        let up = |unit: &Known<UnitState>| unit.as_ref().map(UnitState::is_up);
        match (up(&self.server_unit), up(&self.agent_unit)) {
            (Known::Yes(true), Known::Yes(true)) => {
                Known::unknown("the role of k3s", "the server's and the agent's unit are both up")
            }
            (Known::Yes(true), _) => Known::Yes(K3sRole::Server),
            (_, Known::Yes(true)) => Known::Yes(K3sRole::Agent),
            (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Known::Unknown(unread),
            _ => Known::Absent,
        }
    }

    pub fn unit(&self, role: K3sRole) -> &Known<UnitState> {
        match role {
            K3sRole::Server => &self.server_unit,
            K3sRole::Agent => &self.agent_unit,
        }
    }

    pub fn datastore(&self) -> Datastore {
        self.config.yes().map_or(Datastore::Etcd, |config| config.datastore)
    }

    /// Whether this machine has a server's data: etcd's log or, with an external database, the CA on its disk.
    pub fn server_data(&self) -> Known<()> {
        let wal = &self.disk.wal;
        let ca = self.disk.ca.as_ref().map(|_| ());
        match self.config.yes().map(|config| config.datastore) {
            Some(Datastore::Etcd) => wal.clone(),
            Some(Datastore::Database) => ca,
            // Without the configuration it is unknown which of the two counts.
            None if wal.is_absent() && !ca.is_absent() => {
                Known::unknown("what k3s keeps here", "its configuration is not there or cannot be read")
            }
            None => wal.clone(),
        }
    }

    /// Whether a server has run here. A CA of the operator's own, put there before the first start, is not
    /// cluster data.
    pub fn has_run_server(&self) -> Known<()> {
        any_there([&self.disk.wal, &self.disk.sqlite, &self.has_issued_certificate].map(Known::clone))
    }

    /// Describes a k3s in use that Muster did not install: it has data, and its service runs or is enabled.
    /// Leftovers do not count.
    pub fn describe_foreign_k3s(&self) -> Option<String> {
        let is_in_use =
            |role: &&K3sRole| self.unit(**role).yes().is_some_and(|unit| unit.is_up() || unit.enabled);
        let role = self.foreign_services.iter().find(is_in_use)?;
        let exists = |fact: &Known<()>| fact.yes().is_some();
        let data = match role {
            K3sRole::Server if exists(&self.disk.wal) => "data of an etcd member",
            K3sRole::Server if exists(&self.disk.sqlite) => "a single-server database",
            K3sRole::Agent if exists(&self.disk.kubelet_certificate) => "a node's certificates",
            _ => return None,
        };
        let runs =
            if self.unit(*role).yes().is_some_and(UnitState::is_up) { "runs" } else { "starts at boot" };
        Some(format!("{}.service, which Muster did not install, {runs} here and has {data}", role.service()))
    }

    /// Whether this node's etcd member votes; absent when nothing runs or the node is not in the list.
    pub fn voter(&self) -> Known<bool> {
        let etcd_name = self.disk.etcd_name.yes().map(String::as_str);
        self.endpoints.as_ref().and_then(|live| live.members.as_ref()).and_then(|members| {
            let member = own_member(members, etcd_name, &self.node_name);
            member.map_or(Known::Absent, |member| Known::Yes(!member.is_learner))
        })
    }

    /// Whether the API is ready, as this node sees it.
    pub fn api_ready(&self) -> Known<bool> {
        self.endpoints.as_ref().and_then(|live| live.api_ready.clone())
    }

    /// Whether this node's object is Ready; absent when there is none.
    pub fn node_ready(&self) -> Known<bool> {
        let node = self.endpoints.as_ref().and_then(|live| live.node.as_ref());
        if clock::since_boot() < STALE_READY_PERIOD {
            node.and_then(|node| ready_in(node, clock::boot_id().yes()))
        } else {
            node.and_then(|node| ready_in(node, /* boot_id: */ None))
        }
    }
}

/// How long after a boot a Node may still show its Ready condition from before the boot.
const STALE_READY_PERIOD: std::time::Duration = std::time::Duration::from_secs(300);

/// Whether a Node is Ready. A condition from another boot than the given one does not count.
fn ready_in(node: &NodeInfo, boot_id: Option<&String>) -> Known<bool> {
    if let (Some(required), Some(reported)) = (boot_id, &node.boot_id)
        && required != reported
    {
        return Known::unknown("the Ready condition", "it is from before this boot");
    }
    node.ready.clone().and_then(NodeReady::known)
}

/// Marks a Ready condition as unknown if it predates the start of k3s, `k3s_age_secs` seconds ago. Some kubelets do not
/// update an unchanged condition, so it counts again once Kubernetes would have noticed a dead kubelet.
pub fn discount_stale_ready(mut node: NodeInfo, k3s_age_secs: Option<i64>, now_unix: i64) -> NodeInfo {
    const KUBELET_TIMEOUT_SECS: i64 = 60;
    let Some(age) = k3s_age_secs.filter(|age| *age < KUBELET_TIMEOUT_SECS) else { return node };
    let started_at = clock::utc(now_unix - age);
    let predates_start = node.reported_at.as_ref().is_some_and(|reported_at| *reported_at < started_at);
    if predates_start && node.ready == Known::Yes(NodeReady::Ready) {
        node.ready = Known::unknown("the Ready condition", "it is from before this start of k3s");
    }
    node
}

#[cfg(test)]
mod tests;
