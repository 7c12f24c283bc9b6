//! Answers `GET /status` with this machine's status, encrypted with a key from the token. The answer comes from
//! the status file, so that a loop that hangs shows as an old status.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use hyper::header::AUTHORIZATION;
use hyper::{Method, Request, Response, StatusCode};
use muster_client::access::status::{MAX_STATUS_BYTES, PATH, SCHEME, pack};
use muster_config::K3S_TCP_PORTS;
use muster_core::config::Settings;
use muster_core::identity::{GroupToken, StatusKey};
use muster_core::types::{Secret, lock};
use muster_report::file::status_path;
use muster_sys::edge::http::serve::{Body, CONNECTION_TIMEOUT, Handler, HttpServer, respond_now, response};
use muster_sys::edge::{clock, fs};

use crate::balance::Ready;

pub(crate) struct StatusEndpoint {
    path: PathBuf,
    cluster: String,
    token: Mutex<GroupToken>,
}

impl StatusEndpoint {
    pub(crate) fn new(settings: &Settings) -> Arc<Self> {
        Arc::new(Self {
            path: status_path(&settings.run_dir),
            cluster: settings.cluster.clone(),
            token: Mutex::new(settings.token.clone()),
        })
    }

    /// Switches to the new token after a rotation.
    pub(crate) fn use_token(&self, cluster_token: Secret) {
        *lock(&self.token) = GroupToken::Cluster(cluster_token);
    }

    /// `None` if the request is for something else.
    pub(crate) fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        if request.uri().path() != PATH || request.method() != Method::GET {
            return None;
        }

        // A client needs the cluster's name to derive a worker's key, so a worker sends that name with its refusal.
        let (key, refusal_body) = match &*lock(&self.token) {
            GroupToken::Cluster(token) => (StatusKey::of_members(token), String::new()),
            worker => (StatusKey::of_workers(&worker.worker_keys(&self.cluster)), self.cluster.clone()),
        };
        // The client sends a signed challenge, which proves that it has the key. The encrypted status is tied to it.
        let challenge =
            request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix(SCHEME));
        let Some(challenge) = challenge.filter(|challenge| key.verifies(challenge)) else {
            return Some(response(StatusCode::UNAUTHORIZED, refusal_body));
        };

        Some(match self.seal_status(&key, challenge) {
            Some(sealed) => response(StatusCode::OK, sealed),
            None => response(StatusCode::SERVICE_UNAVAILABLE, "there is no status yet\n"),
        })
    }

    fn seal_status(&self, key: &StatusKey, challenge: &str) -> Option<Vec<u8>> {
        let status = fs::text::read(&self.path, MAX_STATUS_BYTES).ok()??;
        let packed = pack(clock::wall_seconds(), status.as_bytes());
        let nonce = clock::random().ok()?;
        Some(key.seal(challenge, packed, nonce))
    }

    /// Starts a server for the status and for a load balancer's health checks of the ingress. The node's address is
    /// not known yet, so those checks try the ingress on the loopback address.
    fn start_standalone_server(self: Arc<Self>, listen: SocketAddr) -> HttpServer {
        let health_checks = Ready::default();
        let loopback = if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        let handler: Handler = Arc::new(move |request| {
            let answer = health_checks
                .answer_for_web(request, loopback)
                .or_else(|| self.answer(request).map(respond_now));
            answer.unwrap_or_else(|| respond_now(response(StatusCode::NOT_FOUND, "there is only a status\n")))
        });
        HttpServer::start(listen, handler, CONNECTION_TIMEOUT)
    }
}

/// Serves the status, and a load balancer's health checks for the ingress, while Muster is parked before its loop
/// has started. It listens on all addresses, because the node may have none yet.
pub fn serve_while_parked(settings: &Settings) -> Option<HttpServer> {
    let is_ipv6 = settings.k3s.cluster_cidr.split(',').next().is_some_and(|pods| pods.contains(':'));
    let any: IpAddr = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };

    // The status uses the TCP port with the number of the gossip port. Never occupy one that k3s needs.
    let port = settings.gossip_port;
    if K3S_TCP_PORTS.contains(&port) {
        return None;
    }
    Some(StatusEndpoint::new(settings).start_standalone_server(SocketAddr::new(any, port)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_client::access::status::{MachineAddress, StatusError, fetch_status};
    use muster_core::gossip::Role;
    use muster_core::identity::{ClusterKeys, successor};
    use muster_core::status::testing::cluster;
    use muster_report::file::write_status;

    use super::*;

    struct Machine {
        endpoint: Arc<StatusEndpoint>,
        server: HttpServer,
        _run_dir: tempfile::TempDir,
    }

    fn token(word: &str) -> Secret {
        Secret::new(format!("{word}-horse-battery-staple"))
    }

    impl Machine {
        fn start(token: GroupToken, role: Role) -> Self {
            let run_dir = tempfile::tempdir().unwrap();
            let path = status_path(run_dir.path());
            let mut status = cluster();
            status.node.role = role;
            write_status(&path, &status);

            let endpoint =
                Arc::new(StatusEndpoint { path, cluster: "shop".to_owned(), token: Mutex::new(token) });
            let server = Arc::clone(&endpoint).start_standalone_server((Ipv4Addr::LOCALHOST, 0).into());
            Self { endpoint, server, _run_dir: run_dir }
        }

        async fn fetch_name(&self, token: &Secret) -> Result<String, StatusError> {
            let address = MachineAddress::parse(&self.server.address().await.to_string(), None).unwrap();
            Ok(fetch_status(&address, token, Duration::from_secs(60)).await?.node.name)
        }
    }

    #[tokio::test]
    async fn only_the_current_cluster_token_reads_the_status() {
        let first = token("first");
        let machine = Machine::start(GroupToken::Cluster(first.clone()), Role::Server);
        let worker = Secret::new(ClusterKeys::derive("shop", &first).worker_token.expose().to_owned());

        assert_eq!(machine.fetch_name(&first).await.unwrap(), "node1");
        assert_eq!(machine.fetch_name(&worker).await, Err(StatusError::OtherToken));
        assert_eq!(machine.endpoint.answer(&Request::get(PATH).body(()).unwrap()).unwrap().status(), 401);
        assert!(machine.endpoint.answer(&Request::post(PATH).body(()).unwrap()).is_none());

        let second = successor::next(&first, [7; 32]).unwrap();
        machine.endpoint.use_token(second.clone());
        assert_eq!(machine.fetch_name(&first).await, Err(StatusError::OtherToken));
        assert_eq!(machine.fetch_name(&second).await.unwrap(), "node1");

        fs::remove(&machine.endpoint.path).unwrap();
        assert_eq!(machine.fetch_name(&second).await, Err(StatusError::NotOffered(503)));
    }

    #[tokio::test]
    async fn a_worker_answers_the_cluster_token_but_not_as_a_server() {
        let start = |role| {
            Machine::start(
                GroupToken::Worker(ClusterKeys::derive("shop", &token("first")).worker_token),
                role,
            )
        };

        assert_eq!(start(Role::Agent).fetch_name(&token("first")).await.unwrap(), "node1");
        assert_eq!(start(Role::Agent).fetch_name(&token("other")).await, Err(StatusError::OtherToken));
        assert_eq!(start(Role::Server).fetch_name(&token("first")).await, Err(StatusError::Unverified));
    }
}
