//! Adoption of a k3s cluster that another tool has installed: what the cluster consists of, what puts it at risk,
//! and the files with which Muster takes it over. The decisions are in `muster_core`'s `decide/adoption.rs`.

mod command_line;
pub mod flags;
pub mod look;
pub mod originals;
pub mod risks;
pub mod running;
pub mod service;
pub mod settings;
pub mod sqlite;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use muster_core::k3s::K3sRole;
use muster_core::k3s::step::{Release, upgrade_path};
use muster_core::types::{Known, url_host};
use muster_host::CertificateValidity;
use muster_k3s::Paths;
use muster_k3s::facts::ListedMember;
use muster_kube::snapshots::Snapshot;
use muster_sys::edge::fs;
use serde::Serialize;

use self::flags::K3sFlags;
use crate::revisions::local_files::list_implicit_files;

/// The oldest release of k3s with which an adoption may begin.
const OLDEST_K3S: &str = "v1.29.0+k3s1";

/// What one server of the cluster can see.
#[derive(Debug, Clone)]
pub struct FoundCluster {
    pub data_dir: PathBuf,
    pub storage: Storage,
    pub machines: Vec<Machine>,
    /// This machine's certificates.
    pub certificates: Known<Vec<CertificateValidity>>,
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
    /// Whether this server also has a sqlite database, next to etcd's write-ahead log.
    pub has_sqlite_file: bool,
}

/// A Node.
#[derive(Debug, Clone, Serialize)]
pub struct Machine {
    pub name: String,
    pub address: Option<IpAddr>,
    pub server: bool,
    pub ready: bool,
    pub k3s_version: String,
    /// The name of its etcd member.
    #[serde(skip)]
    pub member: Option<String>,
    /// k3s's flags. `None` if the Node's annotations do not list them.
    #[serde(skip)]
    pub flags: Option<K3sFlags>,
}

/// Why Muster cannot take this cluster over. The service and the datastore can be checked only on this server.
pub fn refusals(found: &FoundCluster, paths: &Paths, own_name: &str) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for peer in &found.machines {
        let lists_no_flags = || vec!["does not list its flags on its Node. Restart k3s there".to_owned()];
        let mut reasons = peer.flags.as_ref().map_or_else(lists_no_flags, K3sFlags::refusals);
        reasons.extend(refuse_old_release(&peer.k3s_version));
        reasons.extend(refuse_differing_addresses(found, peer));
        if peer.name == own_name {
            let unusable_unit = running::find(paths).and_then(|k3s| k3s.explain_unusable_unit(paths));
            let has_foreign_unit = service::foreign_unit(paths, K3sRole::Server).into_result()?.is_some();
            if let Some(reason) = unusable_unit {
                reasons.push(reason);
            } else if has_foreign_unit {
                reasons.extend(service::refusals(paths, K3sRole::Server)?);
            } else {
                reasons.push("does not run k3s as /etc/systemd/system/k3s.service".to_owned());
            }
            match &found.storage {
                Storage::Sqlite => reasons.extend(sqlite::refusals(paths, &peer.k3s_version)?),
                // An external datastore is always refused, so give a reason if there is none yet.
                Storage::External if reasons.is_empty() => reasons.push("has no etcd or sqlite".to_owned()),
                Storage::External | Storage::Etcd(_) => {}
            }
        }
        all.extend(reasons.iter().map(|reason| format!("{} {reason}", peer.name)));
    }
    Ok(all)
}

fn refuse_old_release(release: &str) -> Option<String> {
    if Release::parse(release)? >= Release::parse(OLDEST_K3S)? {
        return None;
    }
    let releases = upgrade_path(release, OLDEST_K3S).join(", ");
    Some(format!(
        "runs k3s {release}, which is too old for Muster. Upgrade it with the tool that installed it, servers first, \
         to the last release of each: {releases}"
    ))
}

/// Refuses a machine whose Node address differs from its etcd address, as a VPN or cloud controller may cause
/// without `node-ip`. Muster would move etcd to the Node's address, and k3s would not find its own member.
fn refuse_differing_addresses(found: &FoundCluster, peer: &Machine) -> Option<String> {
    let Storage::Etcd(etcd) = &found.storage else { return None };
    let member = etcd.members.yes()?.iter().find(|member| Some(&member.name) == peer.member.as_ref())?;
    let etcd: IpAddr = url_host(member.peer_urls.first()?).parse().ok()?;
    let node: IpAddr = peer.flags.as_ref()?.values("node-ip").first()?.parse().ok()?;
    (etcd != node).then(|| {
        format!("has the address {node} as a Node, and {etcd} in etcd. Muster needs one for both. Set node-ip to {etcd}")
    })
}

/// The files that the servers rely on, and that a machine promoted to server later would lack.
pub fn only_on_servers(found: &FoundCluster, paths: &Paths) -> Vec<String> {
    let flags = found.machines.iter().filter(|peer| peer.server).filter_map(|peer| peer.flags.as_ref());
    let mut files: BTreeSet<PathBuf> = flags.flat_map(K3sFlags::named_paths).map(PathBuf::from).collect();
    // Skip logs and k3s's own data, except files directly in `server`, where guides tell operators to put policies.
    let is_policy = |path: &PathBuf| path.parent() == Some(&found.data_dir.join("server"));
    files.retain(|path| {
        let is_data_or_log = path.starts_with(&found.data_dir) || path.starts_with("/var/log");
        is_policy(path) || !is_data_or_log
    });
    files.retain(|path| {
        fs::known_metadata(path)
            .assume_absent("an unreadable file is only left out of a warning")
            .is_some_and(|metadata| metadata.is_file())
    });
    // Add the operator's files that k3s reads without a flag.
    files.extend(list_implicit_files(paths).into_iter().map(|file| file.path));
    files.iter().map(|path| path.display().to_string()).collect()
}

#[cfg(test)]
mod tests {
    use flags::tests::plain;
    use muster_k3s::facts::parse_members;

    use super::*;

    fn found(words: &str, peer: &str, data_dir: PathBuf) -> FoundCluster {
        let list = serde_json::json!({ "members": [{ "ID": 1, "name": "n1-0123abcd", "peerURLs": [peer] }] });
        let members = Known::Yes(parse_members(list.to_string().as_bytes()).unwrap());
        let etcd = Etcd { members, alarms: Known::Absent, snapshots: Known::Absent, has_sqlite_file: false };
        let machine = Machine {
            name: "n1".into(),
            address: None,
            server: true,
            ready: true,
            k3s_version: "v1.36.3+k3s1".into(),
            member: Some("n1-0123abcd".into()),
            flags: Some(plain(words)),
        };
        FoundCluster {
            data_dir,
            storage: Storage::Etcd(etcd),
            machines: vec![machine],
            certificates: Known::Absent,
        }
    }

    #[test]
    fn another_server_is_refused_for_its_etcd_address_or_its_age() {
        let root = tempfile::tempdir().unwrap();
        let messages =
            |found: &FoundCluster| refusals(found, &Paths::under(root.path()), "n2").unwrap().concat();
        let mut sound = found("server", "https://10.0.0.1:2380", "/k3s".into());
        assert_eq!(messages(&sound), "");
        assert!(
            messages(&found("server", "https://[fd00::7]:2380", "/k3s".into()))
                .ends_with("node-ip to fd00::7")
        );
        sound.machines[0].k3s_version = "v1.26.4+k3s1".into();
        assert!(messages(&sound).ends_with("v1.27, v1.28, v1.29"), "{}", messages(&sound));
    }

    #[test]
    fn files_that_a_promoted_agent_would_lack_are_named() {
        let root = tempfile::tempdir().unwrap();
        let (policy, manifests) =
            (root.path().join("k3s/server/audit.yaml"), root.path().join("k3s/server/manifests"));
        fs::create_directory(&manifests, 0o700).unwrap();
        let skip = manifests.join("traefik.yaml.skip");
        for path in [&policy, &skip, &manifests.join("traefik.yaml")] {
            fs::write_atomic(path, b"", 0o600).unwrap();
        }
        let words = format!(
            "server --kube-apiserver-arg audit-policy-file={} --etcd-snapshot-dir /",
            policy.display()
        );
        let paths = Paths { data_dir: root.path().join("k3s"), ..Paths::under(root.path()) };
        let named = only_on_servers(&found(&words, "", paths.data_dir.clone()), &paths);
        assert_eq!(named, [policy, skip].map(|path| path.display().to_string()));
    }
}
