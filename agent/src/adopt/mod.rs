//! A k3s cluster that another tool has installed: what it consists of, and what puts it at risk.

pub mod flags;
pub mod look;
pub mod risks;

use serde::Serialize;

use crate::host::CertificateSeen;
use crate::k3s::facts::ListedMember;
use crate::k3s::kube::snapshots::Snapshot;
use crate::types::Known;
use flags::NodeFlags;

/// What one server of the cluster can see.
#[derive(Debug, Clone)]
pub struct Found {
    pub data_dir: std::path::PathBuf,
    pub storage: Storage,
    pub machines: Vec<Machine>,
    /// Those of this machine.
    pub certificates: Known<Vec<CertificateSeen>>,
}

/// Where the cluster keeps its objects.
#[derive(Debug, Clone)]
pub enum Storage {
    Sqlite,
    /// PostgreSQL, MySQL, or an etcd that k3s does not run.
    External,
    Etcd(Etcd),
}

impl Storage {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Sqlite => "sqlite",
            Self::External => "external",
            Self::Etcd(_) => "etcd",
        }
    }
}

#[derive(Debug, Clone)]
pub struct Etcd {
    pub members: Known<Vec<ListedMember>>,
    pub alarms: Known<Vec<String>>,
    /// The usable snapshots of all servers.
    pub snapshots: Known<Vec<Snapshot>>,
    /// Whether sqlite's file lies next to etcd's log on this server.
    pub beside_sqlite: bool,
}

/// A Node.
#[derive(Debug, Clone, Serialize)]
pub struct Machine {
    pub name: String,
    pub address: Option<std::net::IpAddr>,
    pub server: bool,
    pub ready: bool,
    pub k3s_version: String,
    /// The name of its etcd member.
    #[serde(skip)]
    pub member: Option<String>,
    /// `None` if its Node does not have them.
    #[serde(skip)]
    pub flags: Option<NodeFlags>,
}
