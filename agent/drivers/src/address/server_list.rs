//! Tells a balancer (a machine that only balances traffic) who the servers and the other balancers are. A balancer
//! may not read Kubernetes, and with a worker token it hears gossip only once a minute. Replies are signed with the
//! "directory key", which is derived from the cluster token, so a worker cannot forge a reply.
//!
//! ```text
//! client --GET /address?of=ID&word=look&n=RANDOM, a proof of the token, signed by ID--> endpoint
//!        <--signed by the directory key: the servers and the balancers--
//! ```
//! ID is the balancer's node ID, and `word=look` is a fixed part of the request.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{bail, ensure};
use hyper::{Request, Response, StatusCode};
use muster_core::config::Settings;
use muster_core::gossip::{Signer, signed};
use muster_core::identity::keys::ProofKey;
use muster_core::types::{Instant, NodeId, lock};
use muster_sys::edge::clock;
use muster_sys::edge::http::challenge::{Challenges, request_challenge};
use muster_sys::edge::http::serve::{Body, response};
use muster_sys::edge::http::{Credentials, Http, HttpRequest};
use ring::signature::Ed25519KeyPair;
use serde::{Deserialize, Serialize};
use serde_json::json;

const PATH: &str = "/address";
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a balancer trusts a list of servers.
const LIST_LIFETIME: Duration = Duration::from_secs(10);
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const MAX_REPLY_BYTES: usize = 4_096;

/// A request's path and query.
fn request_target(asker: &NodeId, nonce: &str) -> String {
    format!("{PATH}?of={}&word=look&n={nonce}", asker.as_str())
}

fn read_asker(query: &str) -> Option<NodeId> {
    query.strip_prefix("of=")?.split_once("&word=look&n=")?.0.parse().ok()
}

/// The context under which a request and its reply are signed. Both sides add random bytes, so it cannot be
/// replayed.
fn signing_context(challenge: &str, request_target: &str) -> String {
    format!("address {challenge} {request_target}")
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ApiMachines {
    #[serde(default)]
    pub(super) servers: BTreeSet<IpAddr>,
    #[serde(default)]
    pub(super) balancers: BTreeSet<IpAddr>,
}

/// Answers balancers, while this server serves.
pub(super) struct ServerListEndpoint {
    cluster: String,
    key: ProofKey,
    /// None on a machine with a worker token: it is never a server.
    signer: Option<Signer>,
    challenges: Challenges,
    machines: Mutex<Option<ApiMachines>>,
}

impl ServerListEndpoint {
    pub(super) fn new(settings: &Settings) -> Self {
        let pair = settings
            .cluster_keys()
            .and_then(|keys| Ed25519KeyPair::from_seed_unchecked(keys.directory.expose()).ok());
        Self {
            cluster: settings.cluster.clone(),
            key: settings.worker_keys().address,
            signer: pair.map(Signer::new),
            challenges: Challenges::default(),
            machines: Mutex::default(),
        }
    }

    /// Sets the known machines; `None` unless this machine is a working server.
    pub(super) fn set(&self, machines: Option<ApiMachines>) {
        *lock(&self.machines) = machines;
    }

    /// Answers a balancer; `None` for any other request.
    pub(super) fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        if request.uri().path() != PATH {
            return None;
        }
        let (Some(signer), Some(asker)) = (&self.signer, request.uri().query().and_then(read_asker)) else {
            return Some(response(StatusCode::NOT_FOUND, "there is no such question\n"));
        };

        let request_target = request.uri().path_and_query().map_or("", |text| text.as_str());
        let solved_challenge = self.challenges.verify(request, |challenge, proof| {
            let message = signing_context(challenge, request_target);
            let Some((token_proof, signature)) = proof.split_once(':') else { return false };
            self.key.verifies(&message, token_proof)
                && signed::verify_signed(&self.cluster, &message, signature).is_ok_and(|(by, _)| by == asker)
        });
        let Some(challenge) = solved_challenge else { return Some(self.challenges.issue()) };

        let Some(reply) = lock(&self.machines).as_ref().map(|machines| json!(machines).to_string()) else {
            return Some(response(StatusCode::SERVICE_UNAVAILABLE, "this machine is not a running server\n"));
        };
        let signed_reply = signer.sign(&self.cluster, &signing_context(&challenge, request_target), &reply);
        Some(Response::new(Body::from(signed_reply)))
    }
}

/// Asks the servers, on a balancer.
#[derive(Clone)]
pub(super) struct ServerListClient {
    http: Arc<Http>,
    cluster: String,
    key: ProofKey,
    /// The public half of the directory key.
    directory: NodeId,
    /// The port of the servers' endpoint.
    port: u16,
    signer: Arc<Signer>,
    /// The last list of machines from a server, and when it came.
    last_list: Arc<Mutex<Option<(Instant, ApiMachines)>>>,
}

impl ServerListClient {
    pub(super) fn new(settings: &Settings, http: &Arc<Http>, signer: Arc<Signer>) -> Self {
        let keys = settings.worker_keys();
        Self {
            http: Arc::clone(http),
            cluster: settings.cluster.clone(),
            key: keys.address,
            directory: keys.directory,
            port: settings.gossip_port,
            signer,
            last_list: Arc::default(),
        }
    }

    /// The servers from the last reply. The `gossiped_servers` are added if that reply is old or missing.
    pub(super) fn servers(&self, gossiped_servers: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        match &*lock(&self.last_list) {
            Some((at, listed)) if clock::now() - *at < LIST_LIFETIME => listed.servers.clone(),
            Some((_, listed)) => gossiped_servers.union(&listed.servers).copied().collect(),
            None => gossiped_servers,
        }
    }

    pub(super) fn balancers(&self) -> BTreeSet<IpAddr> {
        lock(&self.last_list).as_ref().map(|(_, listed)| listed.balancers.clone()).unwrap_or_default()
    }

    /// Asks for the servers unless the list is fresh.
    pub(super) async fn refresh(&self, servers: &BTreeSet<IpAddr>) {
        let is_fresh = |at: Instant| clock::now() - at < REFRESH_INTERVAL;
        if lock(&self.last_list).as_ref().is_some_and(|(at, _)| is_fresh(*at)) {
            return;
        }
        for server in servers {
            if self.ask(*server).await.is_ok() {
                return;
            }
        }
    }

    async fn ask(&self, server: IpAddr) -> anyhow::Result<()> {
        let request_target = request_target(self.signer.node_id(), &hex::encode(clock::random::<16>()?));
        let url = format!("http://{}{request_target}", SocketAddr::new(server, self.port));
        let challenge = request_challenge(&self.http, &url, CHALLENGE_TIMEOUT).await?;
        let message = signing_context(&challenge, &request_target);
        let signature = self.signer.sign(&self.cluster, &message, /* no payload */ "");
        let proof = format!("Muster {challenge}:{}:{signature}", self.key.proof(&message));
        let request = HttpRequest {
            credentials: Credentials::Proof(&proof),
            ..HttpRequest::anonymous(&url, REPLY_TIMEOUT, MAX_REPLY_BYTES)
        };

        let sent = clock::now();
        let answer = self.http.get(&request).await?;
        ensure!(answer.status == 200, "{server} answers {}: {}", answer.status, answer.excerpt());
        let text = String::from_utf8_lossy(&answer.body);
        let reply = match signed::verify_signed(&self.cluster, &message, &text) {
            Ok((by, reply)) if by == self.directory => reply,
            _ => bail!("{server} gives an answer that no server signed"),
        };
        let mut machines: ApiMachines = serde_json::from_str(reply)?;

        let mut known = lock(&self.last_list);
        // Keep the earlier balancers, because a server that has just started does not know them all yet.
        if let Some((_, earlier)) = known.take() {
            machines.balancers.extend(earlier.balancers);
        }
        *known = Some((sent, machines));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;
    use muster_core::decide::testing::address;
    use muster_core::gossip::testing::signer;
    use muster_sys::edge::http::HttpResponse;
    use tokio::time::sleep;

    use super::*;
    use muster_daemon::engine::testing::{self, Bystander, Expected, Machine, Outside, Story, relay};

    #[test]
    fn only_the_question_for_the_list_is_answered() {
        let asker = muster_core::founding::testing::id(1);
        let asked = request_target(&asker, "ab");
        let query = asked.split_once('?').unwrap().1;
        assert_eq!(read_asker(query), Some(asker));

        for other in ["", "of=x&word=look&n=1", "word=look&n=1", &query.replace("look", "take")] {
            assert_eq!(read_asker(other), None, "{other}");
        }
    }

    /// Only server 2 answers.
    struct Servers(ServerListEndpoint);

    impl Story for Servers {
        type Driver = Bystander;
        const STEPS: &[Expected] = &[];

        fn list() -> Vec<Self> {
            Vec::new()
        }

        fn answer(&mut self, _: &mut Outside, request: &testing::Request) -> Option<HttpResponse> {
            self.0.answer(request).filter(|_| request.uri().host() == Some("10.0.0.2")).map(relay)
        }

        fn is_at_goal(&self, _: &Outside) -> bool {
            true
        }

        fn is_safe(&self, _: &Outside) -> bool {
            true
        }
    }

    fn addresses<const N: usize>(numbers: [u8; N]) -> BTreeSet<IpAddr> {
        numbers.map(address).into()
    }

    fn start_servers() -> (Machine<Servers>, ServerListClient) {
        let endpoint = ServerListEndpoint::new(&settings(&[]));
        endpoint.set(Some(ApiMachines { servers: addresses([2, 3]), balancers: addresses([7]) }));
        (
            Machine::new(Servers(endpoint)),
            ServerListClient::new(&settings(&[]), &Arc::default(), signer(8).into()),
        )
    }

    #[test]
    fn a_list_is_renewed_after_two_seconds_and_replaces_gossip_for_ten() {
        let (machine, client) = start_servers();
        machine.call_api(async |_| {
            assert_eq!(client.servers(addresses([9])), addresses([9]));
            client.refresh(&addresses([1, 2])).await;
            let next = ApiMachines { servers: addresses([2, 4]), balancers: addresses([8]) };
            machine.with_story(|servers, _| servers.0.set(Some(next)));
            for servers in [[2, 3], [2, 4]] {
                sleep(REFRESH_INTERVAL / 2).await;
                client.refresh(&addresses([2])).await;
                assert_eq!(client.servers(addresses([9])), addresses(servers));
            }
            assert_eq!(client.balancers(), addresses([7, 8]));

            sleep(LIST_LIFETIME).await;
            assert_eq!(client.servers(addresses([9])), addresses([2, 4, 9]));
        });
    }

    #[test]
    fn a_list_needs_the_token_on_both_sides_and_a_server_that_serves() {
        let (machine, client) = start_servers();
        let other = settings(&[("MUSTER_TOKEN", "another-horse-battery-staple-0123456789")]).worker_keys();
        machine.call_api(async |_| {
            let refusal =
                async |client: ServerListClient| client.ask(address(2)).await.unwrap_err().to_string();
            assert!(refusal(ServerListClient { key: other.address, ..client.clone() }).await.contains("401"));
            let misled = ServerListClient { directory: other.directory, ..client.clone() };
            assert!(refusal(misled).await.contains("no server signed"));
            machine.with_story(|servers, _| servers.0.set(None));
            assert!(refusal(client).await.contains("503"));
        });
    }
}
