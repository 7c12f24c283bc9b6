//! Probes the other servers, to tell a dead one from one whose k3s is only stopped or not ready.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_core::decide::heal::Reach;
use muster_core::k3s::K3sRole;
use muster_core::types::{Known, server_url};
use muster_kube::KubeReader;
use muster_sys::edge::http::{Credentials, HttpError, HttpRequest, MutualTls, Trust};

use super::Surveyor;
use crate::engine::client::locate_api;

const PROBE_TIMEOUT: Duration = Duration::from_millis(2_500);

impl Surveyor {
    pub(crate) async fn reach_all(&self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, Reach> {
        let mut probes = tokio::task::JoinSet::new();
        for address in addresses.iter().copied().filter(|address| *address != self.own_address) {
            let surveyor = self.clone();
            probes.spawn(async move { (address, surveyor.reach(address).await) });
        }
        probes.join_all().await.into_iter().collect()
    }

    /// Probes a server's supervisor, then its API or its etcd. etcd speaks only gRPC on that port, so any reply to
    /// HTTP is a sign of life. The cluster's CA is verified, so that no other program passes for etcd.
    pub(crate) async fn reach(&self, address: IpAddr) -> Reach {
        let supervisor = format!("{}/ping", server_url(address));
        let supervisor_reach = self.probe(&supervisor, &Trust::Anyone, Credentials::Nothing).await;
        if supervisor_reach == Reach::Answers {
            return if self.is_api_ready(address).await { Reach::Serves } else { supervisor_reach };
        }
        let etcd = self.paths.data_dir.join("server/tls/etcd");
        let files = ["server-ca.crt", "client.crt", "client.key"].map(|name| etcd.join(name));
        let Known::Yes(tls) = MutualTls::read(files) else { return supervisor_reach };
        let url = format!("https://{}/health", SocketAddr::new(address, 2379));
        match self.probe(&url, &tls.trust, Credentials::Certificate(&tls.certificate)).await {
            Reach::Answers => Reach::Answers,
            _ => supervisor_reach,
        }
    }

    async fn is_api_ready(&self, address: IpAddr) -> bool {
        let at = locate_api(address, K3sRole::Server);
        let Known::Yes(api) = KubeReader::local(&self.http, self.role, &self.paths, at) else { return false };
        api.ready().await == Known::Yes(true)
    }

    async fn probe(&self, url: &str, trust: &Trust, credentials: Credentials<'_>) -> Reach {
        let request =
            HttpRequest { url, trust, credentials, timeout: PROBE_TIMEOUT, max_body_bytes: 64 * 1024 };
        match self.http.get(&request).await {
            Ok(_) => Reach::Answers,
            Err(error) if error.shows_life() && !matches!(trust, Trust::Anyone) => Reach::Answers,
            Err(HttpError::Refused { .. }) => Reach::Refuses,
            Err(_) => Reach::Silent,
        }
    }
}
