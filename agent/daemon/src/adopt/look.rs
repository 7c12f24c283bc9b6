//! Inspects a running k3s server that another tool installed, before Muster adopts its cluster. It only reads.

use anyhow::{Context, anyhow};
use muster_core::k3s::K3sRole;
use muster_core::types::{Known, NodeReady, brief};
use muster_host::CertificateValidity;
use muster_k3s::Paths;
use muster_k3s::etcd::EtcdReader;
use muster_kube::{KubeApi, NodeInfo};
use muster_sys::edge::fs;
use muster_sys::edge::http::Http;

use super::flags::K3sFlags;
use super::{Etcd, FoundCluster, Machine, Storage, running, service};

/// Returns `paths` with the data directory that the other tool's k3s uses.
pub fn with_foreign_data_dir(paths: Paths, role: K3sRole) -> Paths {
    let running = running::find(&paths).filter(|found| found.role == role).and_then(|found| found.data_dir);
    match running.or_else(|| service::data_dir(&paths, role)) {
        Some(data_dir) => Paths { data_dir, ..paths },
        None => paths,
    }
}

/// The API as k3s's own administrator reaches it on a server, or its kubelet on an agent.
pub fn local_api<'a>(http: &'a Http, paths: &Paths, role: K3sRole) -> anyhow::Result<KubeApi<'a>> {
    let (file, default_url) = match role {
        K3sRole::Server => ("server/cred/admin.kubeconfig", "https://127.0.0.1:6443"),
        K3sRole::Agent => ("agent/kubelet.kubeconfig", "https://127.0.0.1:6444"),
    };
    let text = fs::known_text(&paths.data_dir.join(file));
    let configured =
        text.yes().and_then(|text| text.lines().find_map(|line| line.trim().strip_prefix("server: ")));
    KubeApi::through(http, role, paths, configured.unwrap_or(default_url)).into_result()?.ok_or_else(|| {
        let place = paths.data_dir.display();
        anyhow!("no k3s {role} runs here, and none has data in {place}. Run this command on a server")
    })
}

/// Why the API does not answer. With an expired certificate, k3s keeps running but refuses its admin.
pub fn explain_silent_api(paths: &Paths, role: K3sRole) -> String {
    let now = muster_sys::edge::clock::wall_seconds();
    let certificates = muster_host::certificates(&paths.data_dir);
    let expired = certificates.yes().into_iter().flatten().filter(|certificate| certificate.ends <= now);

    // Prefer an expired CA, because a restart does not renew it.
    match expired.max_by_key(|certificate| certificate.is_ca()) {
        Some(certificate @ CertificateValidity { path, .. }) if certificate.is_ca() => {
            format!("the CA {path} has expired. Replace it (https://docs.k3s.io/cli/certificate)")
        }
        Some(CertificateValidity { path, .. }) => format!(
            "the certificate {path} has expired. To renew it, restart k3s on one machine after the other, \
             servers first. Kubernetes cannot be read until then"
        ),
        None => format!("k3s must run on this {role} (see: systemctl status {})", role.service()),
    }
}

pub async fn look(http: &Http, paths: &Paths) -> anyhow::Result<FoundCluster> {
    let api = local_api(http, paths, K3sRole::Server)?;
    let nodes = api.all_nodes().await.with_context(|| explain_silent_api(paths, K3sRole::Server))?;
    let has_etcd_role = nodes.iter().any(|node| node.roles.iter().any(|role| role == "etcd"));
    let machines: Vec<Machine> = nodes.into_iter().map(describe_node).collect();
    let is_there = |file: &str| fs::known_there(&paths.data_dir.join("server/db").join(file)).into_result();
    let has_etcd_log = is_there("etcd/member/wal")?.is_some();
    let has_sqlite = is_there("state.db")?.is_some();
    let server_flags = || machines.iter().filter(|node| node.server).filter_map(|node| node.flags.as_ref());
    let has_datastore_flag = server_flags().any(|flags| flags.has("datastore-endpoint"));
    // As in k3s, an existing etcd log wins over every flag.
    let storage = if has_etcd_log || (has_etcd_role && !has_datastore_flag) {
        let has_sqlite_file = has_etcd_log && has_sqlite;
        Storage::Etcd(inspect_etcd(http, paths, &api, has_sqlite_file).await)
    } else if server_flags().next().is_none() {
        // A sqlite file proves nothing here, because it may be left over from an earlier setup.
        anyhow::bail!("no server lists its flags on a Node, so the datastore is not known");
    } else if has_sqlite && !has_datastore_flag {
        Storage::Sqlite
    } else {
        Storage::External
    };
    let certificates = muster_host::certificates(&paths.data_dir);
    Ok(FoundCluster { data_dir: paths.data_dir.clone(), storage, machines, certificates })
}

fn describe_node(node: NodeInfo) -> Machine {
    Machine {
        address: node.addresses.iter().find_map(|address| address.parse().ok()),
        server: node.is_server(),
        ready: node.ready == Known::Yes(NodeReady::Ready),
        // Empty rather than absent, because the JSON report has a string here.
        k3s_version: node.kubelet_version.as_deref().map(brief).unwrap_or_default(),
        flags: K3sFlags::of(&node),
        member: node.etcd_member_name,
        name: node.name,
    }
}

async fn inspect_etcd(http: &Http, paths: &Paths, api: &KubeApi<'_>, has_sqlite_file: bool) -> Etcd {
    let local = EtcdReader::local(http, paths).required("this server has no etcd");
    let etcd = || local.as_ref().map_err(|cause| anyhow!("{cause}"));
    let (members, state, snapshots) =
        tokio::join!(async { etcd()?.members().await }, async { etcd()?.state().await }, api.snapshots());
    Etcd {
        members: Known::of_result("etcd's members", members),
        alarms: Known::of_result("etcd's alarms", state.map(|state| state.alarms)),
        snapshots: Known::of_result("k3s's snapshots", snapshots),
        has_sqlite_file,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_certificate_is_named_with_its_own_cure() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let tls = paths.data_dir.join("server/tls");
        fs::create_directory(&tls, 0o700).unwrap();
        assert!(explain_silent_api(&paths, K3sRole::Server).starts_with("k3s must run"));

        let mut expired = rcgen::CertificateParams::default();
        expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let pem = expired.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
        for (file, cure) in [("client-admin.crt", "restart k3s"), ("client-ca.crt", "Replace it")] {
            fs::write_volatile(&tls.join(file), pem.as_bytes(), 0o600).unwrap();
            let said = explain_silent_api(&paths, K3sRole::Server);
            assert!(said.contains(file) && said.contains(cure), "{said}");
        }
    }
}
