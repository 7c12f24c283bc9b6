//! Proxies clients to all API servers that accept requests. It listens at the floating address (virtual IP) while
//! this machine holds it. On a balancer, a machine that only balances traffic, it also listens at the machine's
//! own address.

#![allow(clippy::disallowed_types, reason = "it runs a service, which has no end to report")]

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::k3s::K3sRole;
use muster_core::types::{Known, lock};
use muster_kube::KubeReader;
use muster_sys::edge::http::HttpRequest;
use muster_sys::edge::task::{Task, spawn};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::server_list::ServerListClient;
use muster_daemon::balance::{BY_MUSTER, CheckResult, Pool, Proxy};
use muster_daemon::engine::client::Reader;

/// The interval and the timeout of a server's health check.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_ANSWER_BYTES: usize = 1_024;
pub const API_PORT: u16 = 6443;

#[derive(Clone)]
pub(super) struct HealthChecker {
    /// This machine's address and clients.
    pub(super) reader: Reader,
    /// How a balancer learns of the servers. `None` on a server.
    pub(super) server_list: Option<ServerListClient>,
    /// The port at which Muster answers `/ready` on each server.
    pub(super) gossip_port: u16,
    pub(super) gossiped_servers: watch::Receiver<BTreeSet<IpAddr>>,
}

/// The proxy, or why it could not listen. `None` once it has been taken away.
type Listening = Mutex<Option<Result<Proxy, String>>>;

/// Proxies connections and checks the servers, until it is dropped.
pub(super) struct ApiProxy {
    _checks: Task,
    listening: Arc<Listening>,
}

impl ApiProxy {
    /// Starts the proxy. Call it before this machine has the address: otherwise k3s, which listens on every address,
    /// would accept clients directly, and nothing would disconnect them when the address moves.
    pub(super) fn begin(checker: HealthChecker, address: IpAddr) -> Self {
        let pool = Arc::new(Pool::default());
        checker.update_pool(&pool);
        if checker.server_list.is_none() {
            // On a server, clients go to the local API until the first checks have finished.
            pool.record_check(SocketAddr::new(checker.reader.own_address, API_PORT), CheckResult::Ready);
        }
        let endpoint = SocketAddr::new(address, API_PORT);
        let proxy = listen(endpoint, &pool);
        if proxy.is_err() {
            tracing::warn!(%address, "port 6443 is taken: connections to this address are not spread over the servers");
        }
        let listening = Arc::new(Mutex::new(Some(proxy)));
        Self { _checks: Task(spawn(checker.run(endpoint, pool, Arc::clone(&listening)))), listening }
    }

    /// Why the proxy could not listen, if it failed.
    pub(super) fn failure(&self) -> Option<String> {
        lock(&self.listening).as_ref()?.as_ref().err().cloned()
    }

    /// Stops the checks, and returns the proxy for its end. `None` if it never listened.
    pub(super) fn into_proxy(self) -> Option<Proxy> {
        lock(&self.listening).take()?.ok()
    }
}

fn listen(endpoint: SocketAddr, pool: &Arc<Pool>) -> Result<Proxy, String> {
    Proxy::begin(endpoint, Arc::clone(pool)).map_err(|error| format!("{endpoint}: {error}"))
}

impl HealthChecker {
    /// Keeps checking the servers, and retries a port that was taken.
    async fn run(self, endpoint: SocketAddr, pool: Arc<Pool>, listening: Arc<Listening>) {
        loop {
            self.check_all_servers(&pool).await;
            if let Some(failed @ Err(_)) = &mut *lock(&listening) {
                *failed = listen(endpoint, &pool);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    pub(super) fn servers(&self) -> BTreeSet<IpAddr> {
        let gossiped = self.gossiped_servers.borrow().clone();
        match &self.server_list {
            Some(server_list) => server_list.servers(gossiped),
            None => gossiped.into_iter().chain([self.reader.own_address]).collect(),
        }
    }

    fn update_pool(&self, pool: &Pool) {
        let servers: Vec<_> = self.servers().into_iter().map(|ip| SocketAddr::new(ip, API_PORT)).collect();
        pool.set(&servers);
    }

    async fn check_all_servers(&self, pool: &Pool) {
        if let Some(server_list) = &self.server_list {
            server_list.refresh(&self.servers()).await;
        }
        self.update_pool(pool);
        let mut checks = JoinSet::new();
        for endpoint in pool.members_by_preference() {
            let checker = self.clone();
            checks.spawn(async move { (endpoint, checker.check(endpoint).await) });
        }
        while let Some(joined) = checks.join_next().await {
            if let Ok((endpoint, result)) = joined {
                pool.record_check(endpoint, result);
            }
        }
    }

    async fn check(&self, endpoint: SocketAddr) -> CheckResult {
        let url = format!("http://{}/ready?{BY_MUSTER}", SocketAddr::new(endpoint.ip(), self.gossip_port));
        let request = HttpRequest::anonymous(&url, CHECK_INTERVAL, MAX_ANSWER_BYTES);
        let (muster_answer, is_api_ready) =
            tokio::join!(self.reader.http.get(&request), self.is_api_ready(endpoint));
        match muster_answer {
            // Muster answers 503 when its k3s is about to stop.
            Ok(answer) if answer.status == 503 => CheckResult::Draining,
            Ok(_) if is_api_ready => CheckResult::Ready,
            Err(_) if is_api_ready => CheckResult::Unconfirmed,
            _ => CheckResult::Failed,
        }
    }

    pub(super) async fn is_api_ready(&self, endpoint: SocketAddr) -> bool {
        let Reader { http, paths, .. } = &self.reader;
        if self.server_list.is_some() {
            // A balancer has no client certificate, so a 401 or 403 also shows that the API works.
            let url = format!("https://{endpoint}/readyz");
            let ask = HttpRequest::anonymous(&url, CHECK_INTERVAL, MAX_ANSWER_BYTES);
            return http.get(&ask).await.is_ok_and(|answer| matches!(answer.status, 200 | 401 | 403));
        }
        let Known::Yes(api) = KubeReader::local(http, K3sRole::Server, paths, endpoint) else { return false };
        tokio::time::timeout(CHECK_INTERVAL, api.ready()).await == Ok(Known::Yes(true))
    }
}

#[cfg(test)]
mod tests {
    use muster_core::decide::testing::address;

    use super::*;
    use muster_daemon::engine::testing::{Idle, Machine, reply};

    #[test]
    fn a_server_gets_clients_if_its_api_is_ready_and_its_muster_does_not_object() {
        // Server 2 leaves, server 3 has no API, and server 4 runs without Muster.
        let machine = Machine::new(Idle(|_, request| match (request.uri().host()?, request.uri().path()) {
            ("10.0.0.2", "/ready") | ("10.0.0.3", "/readyz") => Some(reply(503, "")),
            ("10.0.0.4", "/ready") => None,
            _ => Some(reply(200, "ok")),
        }));
        let who = Reader {
            http: Arc::default(),
            paths: machine.with_story(|_, outside| outside.paths.clone()),
            own_address: address(1),
            loopback: [127, 0, 0, 1].into(),
            role: K3sRole::Server,
            wake: Arc::default(),
        };
        let heard = watch::channel((2..=4).map(address).collect()).1;
        let checker =
            HealthChecker { reader: who, server_list: None, gossip_port: 7846, gossiped_servers: heard };

        let results = machine.call_api(async |_| {
            let mut results = Vec::new();
            for server in checker.servers() {
                results.push(checker.check(SocketAddr::new(server, API_PORT)).await);
            }
            results
        });
        assert_eq!(
            results,
            [CheckResult::Ready, CheckResult::Draining, CheckResult::Failed, CheckResult::Unconfirmed]
        );
    }

    #[test]
    fn the_pool_follows_the_servers_of_gossip() {
        muster_daemon::engine::testing::with_engine(async |real, _| {
            let (servers, gossiped_servers) = watch::channel([address(2)].into());
            let checker = HealthChecker {
                reader: real.context().reader(),
                server_list: None,
                gossip_port: 7846,
                gossiped_servers,
            };
            let pool = Pool::default();
            for other in [2, 3] {
                servers.send_replace([address(other)].into());
                checker.check_all_servers(&pool).await;
                let members = BTreeSet::from_iter(pool.members_by_preference().iter().map(SocketAddr::ip));
                assert_eq!(members, [address(1), address(other)].into());
            }
        });
    }
}
