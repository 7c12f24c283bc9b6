//! How the cluster token gets a kubeconfig through port 6443 alone.
//!
//! k3s serves the directory `server/static` to anyone. Each server links two sealed (encrypted) files into it,
//! whose names and keys are derived from the token:
//!
//! ```text
//! workstation                                        server
//!   | GET /static/muster/NAME1, unverified        -->  |
//!   | <--  the servers' CA, sealed                     |
//!   | GET /static/muster/NAME2, verified by it    -->  |
//!   | <--  the clients' CA and its key, sealed         |
//! ```
//!
//! k3s's own `server-bootstrap` endpoint is not used. It is off with an external database. It also needs the server
//! password, which a node could steal by posing as a server, because the servers' CA signs each kubelet's certificate.

pub mod fetch;
pub mod issued;
#[cfg(unix)]
pub mod offer;
pub mod status;
#[cfg(test)]
mod tests;

use std::path::Path;

use anyhow::Context;
use muster_core::identity::GroupToken;
use muster_core::identity::access::admin_group;
use muster_core::types::Secret;
use muster_sys::edge::fs;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

/// The directory in `server/static`.
const DIRECTORY: &str = "muster";
/// The content of the directory's index page once both files are there. The 1 is the version of the format.
const COMPLETE: &[u8] = b"muster access 1\n";

/// What a kubeconfig is made from. Certificates and key are PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    pub cluster: String,
    pub server_ca: String,
    pub client_ca: String,
    pub client_ca_key: String,
    /// Why backups do not reach the bucket. `muster kubeconfig` prints it, as users may run no other command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_failure: Option<String>,
    /// `None` if no server maintains the admins' role binding, because Muster only watches k3s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admins: Option<Admins>,
}

/// The Kubernetes group that gives administrators their rights until the token is rotated.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admins {
    pub group: String,
    /// Whether the cluster's role binding already refers to the group.
    pub is_bound: bool,
}

/// The administrators' group, whose name is derived from the cluster token.
pub fn find_admin_group(cluster: &str, token: &Secret) -> String {
    admin_group(&GroupToken::Cluster(token.clone()).id(cluster))
}

impl Authority {
    /// Reads the CAs from a server's k3s data directory.
    pub fn read(cluster: &str, k3s_data_dir: &Path) -> anyhow::Result<Self> {
        let read = |name: &str| {
            let path = k3s_data_dir.join("server/tls").join(name);
            fs::read_text(&path)?.with_context(|| format!("{} is not there", path.display()))
        };

        Ok(Self {
            cluster: cluster.to_owned(),
            client_ca: read("client-ca.crt")?,
            client_ca_key: read("client-ca.key")?,
            server_ca: read("server-ca.crt")?,
            store_failure: None,
            admins: None,
        })
    }
}

impl Drop for Authority {
    fn drop(&mut self) {
        self.client_ca_key.zeroize();
    }
}
