//! A balancer may not write to Kubernetes. It asks the servers in turn, and they write the floating address's
//! Lease on its behalf.
//!
//! ```text
//! RelayClient --GET /address?of=ID&word=take&n=RANDOM, a proof of the token, signed by ID--> LeaseRelay --> the Lease
//!             <--signed by the directory key: who holds it, and for how much longer the balancer does--
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hyper::{Request, Response, StatusCode};
use ring::signature::Ed25519KeyPair;
use serde::{Deserialize, Serialize};

use crate::config::Settings;
use crate::decide::heal::Holder;
use crate::edge::clock;
use crate::edge::http::challenge::{Challenges, challenge};
use crate::edge::http::serve::{Body, PendingResponse, now, response};
use crate::edge::http::{Credentials, Http, HttpRequest};
use crate::engine::heal::survey::Surveyor;
use crate::gossip::{Signer, signed};
use crate::identity::keys::ProofKey;
use crate::k3s::lease::{FLOATING, FLOATS, LeaseTracker};
use crate::types::{Known, NodeId, lock};

const PATH: &str = "/address";
/// A balancer counts as gone after this silence. It asks each server every two seconds.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a server may take to answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a balancer trusts a list of servers.
const LIST_LIFETIME: Duration = Duration::from_secs(10);
/// How long it may take to read and to write the Lease.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const MOST: usize = 16;

/// The purpose of a balancer's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Intent {
    /// Only list the machines. Servers do not yield the address for this request.
    Look,
    /// Renew the Lease if the balancer holds it, and report whether it is free.
    Keep,
    /// Also take the Lease if it is free.
    Take,
    /// Release the Lease.
    Give,
}

impl Intent {
    const ALL: [(Intent, &'static str); 4] =
        [(Intent::Look, "look"), (Intent::Keep, "keep"), (Intent::Take, "take"), (Intent::Give, "give")];
}

fn question(of: &str, intent: Intent, chance: &str) -> String {
    let intent = Intent::ALL.iter().find(|(one, _)| *one == intent).map_or("", |(_, text)| text);
    format!("{PATH}?of={of}&word={intent}&n={chance}")
}

fn read(query: &str) -> Option<(NodeId, Intent)> {
    let (of, intent) = query.strip_prefix("of=")?.split_once("&word=")?;
    let (intent, _) = intent.split_once("&n=")?;
    let (intent, _) = Intent::ALL.iter().find(|(_, text)| *text == intent)?;
    Some((of.parse().ok()?, *intent))
}

/// The servers of the cluster, and its balancers.
#[derive(Clone, Default)]
pub(crate) struct ApiMachines {
    pub(crate) servers: BTreeSet<IpAddr>,
    pub(crate) balancers: BTreeSet<IpAddr>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RelayReply {
    /// The Lease holder; empty if the Lease is free.
    holder: String,
    /// For how much longer the balancer may act as its holder, in milliseconds.
    acts_ms: u64,
    /// How long its holder has not renewed it, in milliseconds.
    #[serde(default)]
    silent_ms: u64,
    /// Whether it may be taken.
    free: bool,
    #[serde(default)]
    servers: BTreeSet<IpAddr>,
    #[serde(default)]
    balancers: BTreeSet<IpAddr>,
}

/// The context under which a request and its reply are signed. Both sides add random bytes, so it cannot be
/// replayed.
fn statement(challenge: &str, question: &str) -> String {
    format!("address {challenge} {question}")
}

/// Answers balancers, while this server serves.
pub(crate) struct LeaseRelay {
    cluster: String,
    key: ProofKey,
    /// None on a machine with a worker token: it is never a server.
    signer: Option<Arc<Signer>>,
    challenges: Challenges,
    state: Arc<Mutex<RelayState>>,
}

#[derive(Default)]
struct RelayState {
    surveyor: Option<Surveyor>,
    group: ApiMachines,
    memories: BTreeMap<String, LeaseTracker>,
    asked: Option<Duration>,
    /// The Lease holder at the last request of a balancer; empty if the Lease was free.
    holder: String,
}

impl LeaseRelay {
    pub(crate) fn new(settings: &Settings) -> Self {
        let pair = settings
            .cluster_keys()
            .and_then(|keys| Ed25519KeyPair::from_seed_unchecked(keys.directory.expose()).ok());
        Self {
            cluster: settings.cluster.clone(),
            key: settings.worker_keys().address,
            signer: pair.map(|pair| Arc::new(Signer::new(pair))),
            challenges: Challenges::default(),
            state: Arc::default(),
        }
    }

    /// Sets the API client and the known machines; `None` unless this machine is a working server.
    pub(crate) fn open(&self, surveyor: Option<&Surveyor>, group: ApiMachines) {
        let mut state = lock(&self.state);
        state.group = group;
        if surveyor.is_none() {
            state.memories.clear();
        }
        state.surveyor = surveyor.cloned();
    }

    /// The Lease holder, while balancers compete for it. Servers then leave the address to them.
    pub(crate) fn asked(&self) -> Option<String> {
        let state = lock(&self.state);
        let lately = |at: Duration| clock::since_boot().saturating_sub(at) < BALANCER_TIMEOUT;
        state.asked.is_some_and(lately).then(|| state.holder.clone())
    }

    /// Answers a balancer; `None` for any other request.
    pub(crate) fn answer<T>(&self, request: &Request<T>) -> Option<PendingResponse> {
        if request.uri().path() != PATH {
            return None;
        }
        let refused = |status: StatusCode, text: &'static str| Some(now(response(status, text)));
        let (Some(signer), Some((of, intent))) = (&self.signer, request.uri().query().and_then(read)) else {
            return refused(StatusCode::NOT_FOUND, "there is no such question\n");
        };
        let question = request.uri().path_and_query().map_or("", |text| text.as_str()).to_owned();
        let met = self.challenges.verify(request, |challenge, proof| {
            let message = statement(challenge, &question);
            // A machine may ask only for itself. Otherwise it could release a Lease that another one still
            // uses.
            proof.split_once(':').is_some_and(|(proof, signed)| {
                self.key.proves(&message, proof)
                    && signed::open(&self.cluster, &message, signed).is_ok_and(|(by, _)| by == of)
            })
        });
        let Some(challenge) = met else { return Some(now(self.challenges.issue())) };
        let (surveyor, ApiMachines { mut servers, balancers }) = {
            let mut state = lock(&self.state);
            if matches!(intent, Intent::Keep | Intent::Take) {
                state.asked = Some(clock::since_boot());
            }
            (state.surveyor.clone(), state.group.clone())
        };
        let Some(surveyor) = surveyor else {
            return refused(StatusCode::SERVICE_UNAVAILABLE, "this machine is not a running server\n");
        };
        servers.insert(surveyor.own);
        let (signer, cluster, state) = (Arc::clone(signer), self.cluster.clone(), Arc::clone(&self.state));
        Some(Box::pin(async move {
            let Some(reply) = write_for_balancer(surveyor, &state, of.as_str(), intent).await else {
                return response(StatusCode::SERVICE_UNAVAILABLE, "the API does not answer\n");
            };
            let text = serde_json::to_string(&RelayReply { servers, balancers, ..reply }).unwrap_or_default();
            Response::new(Body::from(signer.sign(&cluster, &statement(&challenge, &question), &text)))
        }))
    }
}

/// Reads the Lease, and writes it on behalf of a balancer.
async fn write_for_balancer(
    surveyor: Surveyor,
    state: &Mutex<RelayState>,
    of: &str,
    intent: Intent,
) -> Option<RelayReply> {
    let surveyor = Surveyor { id: of.to_owned(), ..surveyor };
    if intent == Intent::Give {
        let at = SocketAddr::new(surveyor.loopback, 6443);
        let given = surveyor.give_back(FLOATING, FLOATS.duration, at).await;
        lock(state).memories.remove(of);
        return given.then(RelayReply::default);
    }
    let memory = lock(state).memories.remove(of);
    let mut memory = memory.unwrap_or_else(|| LeaseTracker::of(FLOATS));
    let mut free = false;
    let may = async || {
        free = true;
        intent == Intent::Take
    };
    let seen = surveyor.lease(FLOATING, &mut memory, may).await;
    let silent = memory.silent(clock::since_boot());
    {
        let mut state = lock(state);
        if state.memories.len() >= MOST {
            state.memories.clear();
        }
        state.memories.insert(of.to_owned(), memory);
    }
    let holder = match seen {
        Known::Yes(holder) => holder,
        Known::Absent => Holder { id: String::new(), until: None },
        Known::Unknown(_) => return None,
    };
    if std::mem::replace(&mut lock(state).holder, holder.id.clone()) != holder.id {
        surveyor.wake.notify_one();
    }
    let acts = holder.until.filter(|_| holder.id == of).unwrap_or_default();
    let acts = acts.saturating_sub(clock::since_boot());
    let free = free && holder.id != of;
    let [acts_ms, silent_ms] = [acts, silent].map(|time| time.as_millis() as u64);
    Some(RelayReply { free, acts_ms, silent_ms, holder: holder.id, ..RelayReply::default() })
}

/// A balancer's side of the relay.
#[derive(Clone)]
pub(crate) struct RelayClient {
    http: Arc<Http>,
    cluster: String,
    key: ProofKey,
    directory: NodeId,
    /// The port of the servers' relay.
    port: u16,
    of: String,
    /// The next server to ask. Taking turns lets every server learn of this balancer.
    turn: Arc<AtomicUsize>,
    signer: Arc<Signer>,
    /// The last list of machines from a server, and when it came.
    last_list: Arc<Mutex<Option<(Duration, ApiMachines)>>>,
}

/// The Lease as a server reported it.
pub(crate) struct RelayedLease {
    pub(crate) holder: Holder,
    /// How long its holder has not renewed it.
    pub(crate) silent: Duration,
}

impl RelayClient {
    pub(crate) fn new(settings: &Settings, http: &Arc<Http>, signer: Signer) -> Self {
        let keys = settings.worker_keys();
        Self {
            http: Arc::clone(http),
            cluster: settings.cluster.clone(),
            key: keys.address,
            directory: keys.directory,
            port: settings.gossip_port,
            of: signer.node_id().as_str().to_owned(),
            turn: Arc::default(),
            signer: Arc::new(signer),
            last_list: Arc::default(),
        }
    }

    /// The servers from a recent reply, or else from gossip.
    pub(crate) fn servers(&self, heard: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        match &*lock(&self.last_list) {
            Some((at, listed)) if clock::since_boot().saturating_sub(*at) < LIST_LIFETIME => {
                listed.servers.clone()
            }
            Some((_, listed)) => heard.union(&listed.servers).copied().collect(),
            None => heard,
        }
    }

    /// The balancers that a server listed.
    pub(crate) fn balancers(&self) -> BTreeSet<IpAddr> {
        lock(&self.last_list).as_ref().map(|(_, listed)| listed.balancers.clone()).unwrap_or_default()
    }

    /// Asks for the servers unless the list is fresh.
    pub(crate) async fn refresh(&self, servers: &BTreeSet<IpAddr>) {
        let is_fresh = |at: Duration| clock::since_boot().saturating_sub(at) < LIST_LIFETIME / 2;
        if lock(&self.last_list).as_ref().is_some_and(|(at, _)| is_fresh(*at)) {
            return;
        }
        for server in servers {
            if self.ask(*server, Intent::Look).await.is_ok() {
                return;
            }
        }
    }

    /// Renews the Lease, or takes it if it is free and `may` allows that. A balancer that is not `able` to
    /// proxy leaves the address to the servers.
    pub(crate) async fn lease(
        &self,
        servers: &BTreeSet<IpAddr>,
        able: bool,
        may: impl Future<Output = bool>,
    ) -> Known<RelayedLease> {
        let mut may = Some(may);
        let first = self.turn.fetch_add(1, Ordering::Relaxed);
        let mut failed = "no server is known".to_owned();
        for number in 0..servers.len() {
            let Some(server) = servers.iter().nth((first + number) % servers.len()) else { break };
            let mut reply = self.ask(*server, if able { Intent::Keep } else { Intent::Look }).await;
            if let Some(may) = may.take_if(|_| able && reply.as_ref().is_ok_and(|(_, reply)| reply.free))
                && may.await
            {
                reply = self.ask(*server, Intent::Take).await;
            }
            match reply {
                Ok((sent, reply)) => {
                    // Count from before the request, so that this machine never overestimates its Lease.
                    let until = sent + Duration::from_millis(reply.acts_ms);
                    let mine = reply.holder == self.of && reply.acts_ms > 0;
                    let holder = Holder { until: mine.then_some(until), id: reply.holder };
                    return Known::Yes(RelayedLease {
                        holder,
                        silent: Duration::from_millis(reply.silent_ms),
                    });
                }
                Err(cause) => failed = format!("{cause:#}"),
            }
        }
        Known::unknown("the Lease of the floating address", failed)
    }

    /// Releases the Lease.
    pub(crate) async fn give_back(&self, servers: &BTreeSet<IpAddr>) {
        for server in servers {
            if self.ask(*server, Intent::Give).await.is_ok() {
                return;
            }
        }
    }

    async fn ask(&self, server: IpAddr, intent: Intent) -> anyhow::Result<(Duration, RelayReply)> {
        let chance = clock::random::<16>()?;
        let question = question(&self.of, intent, &hex::encode(chance));
        let url = format!("http://{}{question}", SocketAddr::new(server, self.port));
        let challenge = challenge(&self.http, &url, REPLY_TIMEOUT).await?;
        let message = statement(&challenge, &question);
        let signed = self.signer.sign(&self.cluster, &message, "");
        let proof = format!("Muster {challenge}:{}:{signed}", self.key.proof(&message));
        let credentials = Credentials::Proof(&proof);
        let ask = HttpRequest { credentials, ..HttpRequest::anonymous(&url, WRITE_TIMEOUT, 4_096) };
        let sent = clock::since_boot();
        let answer = self.http.get(&ask).await?;
        ensure!(answer.status == 200, "{server} answers {}: {}", answer.status, answer.excerpt());
        let text = String::from_utf8_lossy(&answer.body);
        let signed =
            signed::open(&self.cluster, &message, &text).ok().filter(|(by, _)| *by == self.directory);
        let (_, reply) = signed.with_context(|| format!("{server} gives an answer that no server signed"))?;
        let reply: RelayReply = serde_json::from_str(reply)?;
        let mut known = lock(&self.last_list);
        // A server that was just started does not know every balancer yet.
        let earlier = known.take().map(|(_, group)| group.balancers).unwrap_or_default();
        let balancers = reply.balancers.union(&earlier).copied().collect();
        *known = Some((sent, ApiMachines { servers: reply.servers.clone(), balancers }));
        drop(known);
        Ok((sent, reply))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_read_as_it_was_asked() {
        let of = crate::founding::testing::id(1);
        for (intent, _) in Intent::ALL {
            let asked = question(of.as_str(), intent, "ab");
            assert_eq!(read(asked.split_once('?').unwrap().1), Some((of.clone(), intent)));
        }
        for other in ["", "of=x&word=take&n=1", "word=take&n=1", "of=&word=&n="] {
            assert_eq!(read(other), None, "{other}");
        }
    }
}
