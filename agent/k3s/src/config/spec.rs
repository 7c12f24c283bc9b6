//! The whole wanted configuration of k3s on a node as one value.
//!
//! Muster's settings and the cluster's CA go in, a [`K3sSpec`] comes out, and `render` turns that into files.
//! Every key that must be equal on all servers comes from the cluster-wide settings. An operator's own keys may
//! add to those keys, but never replace one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use muster_config::{displayable_key, node_name, refused_k3s_keys};
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use muster_core::k3s::K3sRole;
use muster_core::k3s::token::{PasswordError, check_password, full_agent_token, full_server_token};
use muster_core::types::{CaHash, Secret, server_url};
use muster_database::DatabaseAddress;
use serde_json::{Value, json};

use super::config_file::is_false;
use crate::Paths;
use crate::secrets::key_file;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeNames {
    pub name: String,
    /// The node's IP address, which is pinned as `node-ip`.
    pub address: IpAddr,
    /// The node's address of the other IP family, in a dual-stack cluster.
    pub second_address: Option<IpAddr>,
    /// The interface that has the address. Pods' traffic between nodes goes through it. By default k3s's
    /// flannel uses the interface of the default route, whatever the node's address is.
    pub interface: Option<String>,
    /// More names and addresses for the API's certificate: VIP, DNS name, load balancer.
    pub api_names: Vec<String>,
}

/// k3s's two passwords, without a token's `K10...` prefix, as derived from the token or kept from an older cluster.
#[derive(Debug, Clone)]
pub struct Passwords {
    /// The password of user `server`. A machine with a worker token has an empty one, so it cannot build a
    /// server's configuration.
    pub server: Secret,
    /// The password of user `node`.
    pub agent: Secret,
}

/// Why no configuration can be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// An operator's key that Muster does not allow. The settings loader normally rejects it earlier.
    #[error("{table} cannot have {key:?}: {reason}")]
    Key {
        /// `k3s.server-config` or `k3s.agent-config`.
        table: &'static str,
        /// The key as written, or only its beginning if it is not the name of a flag.
        key: String,
        /// The reason, and where to set it instead.
        reason: String,
    },
    #[error("the {whose} password cannot be used")]
    Password { whose: &'static str, source: PasswordError },
    /// A node name that k3s or Kubernetes would refuse or mistake.
    #[error("{name:?} cannot be a node name: {reason}")]
    NodeName { name: String, reason: String },
}

/// The whole configuration of k3s on a node. `Debug` omits the values, because an operator's may be secret.
#[derive(Clone, PartialEq, Eq)]
pub struct K3sSpec {
    pub role: K3sRole,
    /// The keys of config.yaml, with their values.
    pub keys: BTreeMap<String, Value>,
    /// Secret files: name within the configuration directory, content.
    pub secrets: Vec<(String, Secret)>,
}

impl std::fmt::Debug for K3sSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let keys: Vec<&String> = self.keys.keys().collect();
        f.debug_struct("K3sSpec").field("role", &self.role).field("keys", &keys).finish_non_exhaustive()
    }
}

impl K3sSpec {
    /// The server that creates the cluster. Its token is the bare password, because the CA does not exist yet.
    pub fn founder(
        node: &NodeNames,
        settings: &K3sSettings,
        paths: &Paths,
        passwords: &Passwords,
    ) -> Result<Self, SpecError> {
        let mut spec = build_server_spec(node, settings, paths, passwords, /* ca: */ None)?;
        spec.keys.insert("cluster-init".into(), json!(true));
        Ok(spec)
    }

    /// A server that cannot create a cluster: it has no `cluster-init`, and it has `peer` as its `server`, so that
    /// it can only join after its disk is wiped. Without a peer it starts from the data on disk. If that is
    /// missing too, the gate refuses the start.
    pub fn joining_server(
        node: &NodeNames,
        settings: &K3sSettings,
        paths: &Paths,
        passwords: &Passwords,
        ca: &CaHash,
        peer: Option<IpAddr>,
    ) -> Result<Self, SpecError> {
        let mut spec = build_server_spec(node, settings, paths, passwords, Some(ca))?;
        if let Some(peer) = peer {
            spec.keys.insert("server".into(), json!(server_url(peer)));
        }
        Ok(spec)
    }

    /// An agent that joins through the server at `server_address`. It gets no server keys, because `k3s agent` exits on
    /// those.
    pub fn agent(
        node: &NodeNames,
        settings: &K3sSettings,
        paths: &Paths,
        password: &Secret,
        ca: &CaHash,
        server_address: IpAddr,
    ) -> Result<Self, SpecError> {
        check_node_name(&node.name)?;
        check_password(password).map_err(|source| SpecError::Password { whose: "agent", source })?;
        let mut keys = common_keys(node, settings, paths);
        keys.insert("server".into(), json!(server_url(server_address)));
        let file = paths.token_file(K3sRole::Agent);
        keys.insert("token-file".into(), json!(file.display().to_string()));
        add_operator_keys(&mut keys, "k3s.agent-config", &settings.agent_config)?;
        let secrets = vec![(file_name(&file), full_agent_token(ca, password))];
        Ok(Self { role: K3sRole::Agent, keys, secrets })
    }

    /// Whether k3s runs with `secrets-encryption`.
    pub fn encrypts(&self) -> bool {
        self.keys.get(key_file::FLAG).is_some_and(|value| !is_false(value))
    }

    /// The same server with or without `secrets-encryption`, regardless of the settings.
    pub fn with_encryption(mut self, encrypts: bool) -> Self {
        match (self.encrypts(), encrypts) {
            (false, true) => self.keys.insert(key_file::FLAG.to_owned(), json!(true)),
            (true, false) => self.keys.remove(key_file::FLAG),
            _ => None,
        };
        self
    }

    /// The same server with an external database. Its configuration neither creates nor joins a cluster: the
    /// database's content decides.
    pub fn with_database(mut self, database: &DatabaseAddress) -> Self {
        for key in ["cluster-init", "server"] {
            self.keys.remove(key);
        }
        self.keys.insert("datastore-endpoint".into(), json!(database.endpoint().expose()));
        let (certificate, key) = database.client_certificate.clone().unzip();
        for (name, path) in [("cafile", database.ca_file()), ("certfile", certificate), ("keyfile", key)] {
            let Some(path) = path else { continue };
            self.keys.insert(format!("datastore-{name}"), json!(path.display().to_string()));
        }
        self
    }
}

impl NodeNames {
    /// Its addresses, in the order in which k3s takes them.
    fn addresses(&self) -> Vec<String> {
        std::iter::once(self.address).chain(self.second_address).map(|address| address.to_string()).collect()
    }
}

fn common_keys(node: &NodeNames, settings: &K3sSettings, paths: &Paths) -> BTreeMap<String, Value> {
    let mut keys = BTreeMap::from([
        ("data-dir".to_owned(), json!(paths.data_dir.display().to_string())),
        ("node-ip".to_owned(), json!(node.addresses().join(","))),
        ("node-name".to_owned(), json!(node.name)),
    ]);
    if settings.flannel_backend != "none"
        && let Some(interface) = &node.interface
    {
        // An operator's own value replaces this one.
        keys.insert("flannel-iface".to_owned(), json!(interface));
    }
    keys
}

fn build_server_spec(
    node: &NodeNames,
    settings: &K3sSettings,
    paths: &Paths,
    passwords: &Passwords,
    ca: Option<&CaHash>,
) -> Result<K3sSpec, SpecError> {
    check_node_name(&node.name)?;
    for (whose, password) in [("server", &passwords.server), ("agent", &passwords.agent)] {
        check_password(password).map_err(|source| SpecError::Password { whose, source })?;
    }
    let mut keys = common_keys(node, settings, paths);
    let mut put = |key: &str, value: Value| keys.insert(key.to_owned(), value);
    put("advertise-address", json!(node.address.to_string()));
    put("tls-san", json!(tls_names(node, settings)));
    // `write-kubeconfig-group` is pointless unless the group may read the file.
    let has_group = settings.server_config.keys().any(|key| plain_key(key) == "write-kubeconfig-group");
    put("write-kubeconfig-mode", json!(if has_group { "0640" } else { "0600" }));
    for (flag, value) in settings.shared_flags().into_iter().filter(|(_, value)| !value.is_empty()) {
        put(flag, json!(value));
    }
    if !settings.disable.is_empty() {
        // Sorted, because the order has no meaning and must not make two servers' files differ.
        let mut disable = settings.disable.clone();
        disable.sort();
        disable.dedup();
        put("disable", json!(disable));
    }
    let token_file = paths.token_file(K3sRole::Server);
    let agent_file = paths.agent_password_file();
    put("token-file", json!(token_file.display().to_string()));
    put("agent-token-file", json!(agent_file.display().to_string()));
    add_operator_keys(&mut keys, "k3s.server-config", &settings.server_config)?;
    let token = ca.map_or_else(|| passwords.server.clone(), |ca| full_server_token(ca, &passwords.server));
    // k3s uses `agent-token` literally and does not parse the full form there.
    let secrets = vec![(file_name(&token_file), token), (file_name(&agent_file), passwords.agent.clone())];
    Ok(K3sSpec { role: K3sRole::Server, keys, secrets })
}

fn file_name(path: &std::path::Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn tls_names(node: &NodeNames, settings: &K3sSettings) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    let configured = settings.tls_san.iter().chain(&settings.local_tls_san);
    for name in node.addresses().iter().chain([&node.name]).chain(&node.api_names).chain(configured) {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// Rejects an invalid node name. k3s silently lower-cases names, and Muster would then look for the wrong Node.
fn check_node_name(name: &str) -> Result<(), SpecError> {
    let refused =
        |reason: anyhow::Error| SpecError::NodeName { name: name.to_owned(), reason: reason.to_string() };
    node_name(name).map(drop).map_err(refused)
}

/// Adds the operator's own keys from the settings table `table`. Fails on a key that Muster refuses.
fn add_operator_keys(
    keys: &mut BTreeMap<String, Value>,
    table: &'static str,
    extras: &BTreeMap<String, Value>,
) -> Result<(), SpecError> {
    if let Some((key, reason)) = refused_k3s_keys(extras).into_iter().next() {
        return Err(SpecError::Key { table, key: displayable_key(key), reason });
    }
    keys.extend(extras.iter().map(|(key, value)| (plain_key(key).to_owned(), value.clone())));
    Ok(())
}
