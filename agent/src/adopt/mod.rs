//! A k3s cluster that another tool has installed: what it consists of, what puts it at risk, and the files
//! with which Muster takes it over. The rules are in `decide/adoption.rs`.

pub mod flags;
pub mod look;
pub mod originals;
pub mod risks;
pub mod service;
pub mod settings;
pub mod sqlite;

use serde::Serialize;

use crate::host::CertificateSeen;
use crate::k3s::facts::ListedMember;
use crate::k3s::kube::snapshots::Snapshot;
use crate::k3s::{K3sRole, Paths};
use crate::types::Known;
use flags::K3sFlags;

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
    pub flags: Option<K3sFlags>,
}

/// Why Muster cannot take this cluster over, as far as the server `name` can see.
pub fn refusals(found: &Found, paths: &Paths, name: &str) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for one in &found.machines {
        let unlisted = || vec!["does not list its flags on its Node. Restart k3s there".to_owned()];
        let mut reasons = one.flags.as_ref().map_or_else(unlisted, K3sFlags::refusals);
        if one.name == name {
            reasons.extend(match service::foreign_unit(paths, K3sRole::Server).into_result()? {
                Some(_) => service::refusals(paths, K3sRole::Server)?,
                None => vec!["does not run k3s as /etc/systemd/system/k3s.service".to_owned()],
            });
            match &found.storage {
                Storage::Sqlite => reasons.extend(sqlite::refusals(paths, &one.k3s_version)?),
                Storage::External if reasons.is_empty() => reasons.push("has no etcd or sqlite".to_owned()),
                Storage::External | Storage::Etcd(_) => {}
            }
        }
        all.extend(reasons.iter().map(|reason| format!("{} {reason}", one.name)));
    }
    Ok(all)
}
