//! A working server's survey of the cluster: it reads the Lease and the servers' Nodes, and probes every
//! member. It runs in the background, because probing a dead machine takes seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use crate::decide::heal::{HealSeen, Held, Holder, NodeSeen, Order, Reach, RebootHeld};
use crate::edge::http::{ClientCertificate, Credentials, Http, HttpError, HttpRequest, Trust};
use crate::edge::{clock, fs};
use crate::engine::DrainFor;
use crate::engine::tasks::{Job, Periodic};
use crate::k3s::config::spec::server_url;
use crate::k3s::kube::heal::holds_reboot;
use crate::k3s::kube::{KubeApi, NodeInfo};
use crate::k3s::lease::{self, LeaseAction, LeaseTracker};
use crate::k3s::secrets::encryption;
use crate::k3s::{K3sRole, Paths};
use crate::types::labels::{CORDONED, DESTROYED, IDENTITY, Labelled, ORDER, OUT_OF_SERVICE};
use crate::types::{KeyState, Known, Secret, chain, lock};

/// The interval while the cluster is healthy.
const STEADY_INTERVAL: Duration = Duration::from_secs(3);
/// The interval while something is wrong.
const ALERT_INTERVAL: Duration = Duration::from_secs(1);
/// Findings older than this count as unknown.
const MAX_AGE: Duration = Duration::from_secs(12);
/// How often all Nodes are listed for their labels.
const LABEL_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The survey, running or not.
#[derive(Default)]
pub(crate) struct Survey {
    state: Arc<Mutex<SurveyState>>,
    periodic: Periodic,
    drain: Job<Drained>,
    held: BTreeMap<String, RebootHeld>,
    draining: Option<String>,
    drained: Option<String>,
    /// When this server last changed a Node or a member.
    remedied: Option<Duration>,
}

/// How a drain ended.
enum Drained {
    /// The machine may go.
    Yes,
    /// The API did not answer.
    Failed,
    /// Pods hold its reboot, for this reason.
    Held(String),
}

#[derive(Default)]
struct SurveyState {
    questions: Questions,

    /// When the last round began and ended.
    began: Duration,
    at: Duration,
    lease: Option<Known<Holder>>,
    turn: Option<Known<Holder>>,
    nodes: Option<Known<Vec<NodeSeen>>>,
    reach: BTreeMap<IpAddr, Reach>,
    labelled: Option<(Duration, Vec<Labelled>)>,
}

/// What the loop wants to know.
#[derive(Debug, Clone, Default)]
pub(crate) struct Questions {
    /// Addresses of the members.
    pub(crate) ask: BTreeSet<IpAddr>,
    pub(crate) names: BTreeSet<String>,
    /// Names of machines that their cloud has terminated.
    pub(crate) ended: BTreeSet<String>,
    /// Whether this server asks for its turn to restart k3s.
    pub(crate) turn_wanted: bool,
}

impl Survey {
    /// Runs while this node is a server that serves, and not otherwise.
    pub(crate) fn keep(&mut self, wanted: bool, surveyor: impl FnOnce() -> Surveyor, questions: Questions) {
        lock(&self.state).questions = questions;
        let ended = self.periodic.keep(wanted, || {
            let (state, surveyor) = (Arc::clone(&self.state), surveyor());
            async move { surveyor.run(&state).await }
        });
        if ended {
            let mut state = lock(&self.state);
            (state.lease, state.nodes) = (None, None);
            state.reach.clear();
        }
    }

    /// The latest findings. They count only while this machine `surveys`.
    pub(crate) fn fill(&mut self, now: Duration, surveys: bool, seen: &mut HealSeen) {
        match self.drain.poll().zip(self.draining.clone()) {
            Some((Drained::Yes, name)) => {
                self.held.remove(&name);
                self.drained = Some(name);
            }
            Some((Drained::Held(cause), name)) => {
                let earlier = self.held.get(&name).map_or(0, |held| held.earlier.saturating_add(1));
                self.held.insert(name, RebootHeld { cause, at: now, earlier });
            }
            Some((Drained::Failed, _)) | None => {}
        }
        seen.held.clone_from(&self.held);
        self.draining.take_if(|_| !self.drain.runs());
        seen.draining.clone_from(&self.draining);
        seen.drained.clone_from(&self.drained);
        let state = lock(&self.state);
        if now.saturating_sub(state.at) > MAX_AGE {
            return;
        }
        seen.turn = state.turn.clone().unwrap_or_default();
        if surveys {
            seen.lease = state.lease.clone().unwrap_or_default();
            seen.nodes = state.nodes.clone().unwrap_or_default();
            seen.predates_remedy = self.remedied.is_some_and(|at| state.began <= at);
            seen.reach.clone_from(&state.reach);
        }
        seen.labelled = state.labelled.as_ref().map(|(_, nodes)| nodes.clone());
    }

    /// The healer's Lease as it is now.
    pub(crate) fn lease(&self) -> Known<Holder> {
        lock(&self.state).lease.clone().unwrap_or_default()
    }

    pub(crate) fn note_remedy(&mut self) {
        self.remedied = Some(clock::since_boot());
    }

    /// Drops the cached labels after a change.
    pub(crate) fn forget_labels(&self) {
        lock(&self.state).labelled = None;
    }

    /// Drains a machine in the background. Its name is in `draining`, and afterwards in `drained`. Returns
    /// false while another machine is being drained.
    pub(crate) fn drain(
        &mut self,
        surveyor: Surveyor,
        node: &NodeSeen,
        purpose: DrainFor,
        leaves: bool,
        at_most: Duration,
    ) -> bool {
        let (wake, one) = (Arc::clone(&surveyor.wake), node.clone());
        let begun =
            self.drain.begin(&wake, async move { surveyor.drain(&one, purpose, leaves, at_most).await });
        if begun {
            (self.draining, self.drained) = (Some(node.name.clone()), None);
        }
        begun
    }

    /// Whether a machine was drained by this agent, and nothing else since.
    pub(crate) fn is_drained(&self, name: &str) -> bool {
        self.drained.as_deref() == Some(name)
    }

    /// A machine that is schedulable again is drained again before the next change.
    pub(crate) fn forget_drain(&mut self, name: &str) {
        self.drained.take_if(|drained| drained == name);
    }

    /// Stops the survey and lets the Lease expire. The next holder makes its own survey first.
    pub(crate) fn stop(&mut self) {
        self.periodic.stop();
    }
}

/// The survey's own copy of everything it needs.
#[derive(Clone)]
pub(crate) struct Surveyor {
    pub(crate) http: Arc<Http>,
    pub(crate) paths: Paths,
    pub(crate) id: String,
    pub(crate) own: IpAddr,
    /// Where k3s's ports on this machine answer.
    pub(crate) loopback: IpAddr,
    /// Selects the certificate for Kubernetes. Only a leaving agent uses its kubelet's.
    pub(crate) role: K3sRole,
    pub(crate) target: usize,
    /// Whether the configuration asks for labels.
    pub(crate) labels: bool,
    pub(crate) wake: Arc<Notify>,
}

impl Surveyor {
    pub(crate) fn kube(&self) -> Known<KubeApi<'_>> {
        let port = match self.role {
            K3sRole::Server => 6443,
            // Its balancer in front of the servers.
            K3sRole::Agent => 6444,
        };
        let at = SocketAddr::new(self.loopback, port);
        KubeApi::local(&self.http, self.role, &self.paths, at)
    }

    /// Evicts a machine's pods.
    async fn drain(&self, node: &NodeSeen, purpose: DrainFor, leaves: bool, at_most: Duration) -> Drained {
        let gives_way = purpose == DrainFor::Reboot { forced: false };
        let drained = match self.kube() {
            Known::Yes(api) if gives_way => {
                api.drain_unless_lost(&node.name, &node.uid, at_most).await.map_err(|error| chain(&error))
            }
            Known::Yes(api) => {
                api.drain(&node.name, &node.uid, leaves, at_most).await.map_err(|error| chain(&error))
            }
            Known::Absent => Err("there is no admin certificate".to_owned()),
            Known::Unknown(unread) => Err(unread.to_string()),
        };
        match drained {
            Ok(left) => {
                if let Some(cause) = holds_reboot(&left).filter(|_| gives_way) {
                    tracing::warn!(node = %node.name, "the reboot is put off: {cause}");
                    return Drained::Held(cause);
                }
                let names = |controlled: bool| {
                    let pods = left.iter().filter(|pod| pod.controlled == controlled);
                    pods.map(|pod| format!("{}/{}", pod.namespace, pod.name)).collect::<Vec<_>>()
                };
                let (late, bare) = (names(true), names(false));
                if !late.is_empty() {
                    tracing::warn!(node = %node.name, pods = ?late, "pods that were not moved in time go down with k3s");
                }
                if !bare.is_empty() {
                    let fate = match purpose {
                        DrainFor::Change => "stay where they are: no other machine would start them again",
                        DrainFor::Reboot { .. } => "end with the reboot, and nothing starts them again",
                    };
                    tracing::warn!(node = %node.name, pods = ?bare, "pods without a controller {fate}");
                }
                Drained::Yes
            }
            Err(error) if self.role == K3sRole::Agent => {
                // An operator asked it to leave, so it does not wait for evictions that may be refused.
                tracing::warn!(node = %node.name, %error, "the pods of this agent were not moved: they go down with k3s");
                Drained::Yes
            }
            Err(error) => {
                tracing::warn!(node = %node.name, %error, "the machine was not drained; tried again");
                Drained::Failed
            }
        }
    }

    async fn run(&self, state: &Mutex<SurveyState>) {
        let (mut memory, mut turns) = (LeaseTracker::default(), LeaseTracker::default());
        loop {
            let began = clock::since_boot();
            let Questions { ask, mut names, ended, turn_wanted } = lock(state).questions.clone();
            if !ended.is_empty() {
                // Only those that still have a Node: the others are remembered for a day.
                let state = lock(state);
                let listed = state.labelled.iter().flat_map(|(_, nodes)| nodes).map(|node| &node.name);
                names.extend(listed.filter(|name| ended.contains(*name)).cloned());
            }
            let (lease, nodes, reach) =
                tokio::join!(self.keep_lease(state, &mut memory), self.nodes(&names), self.reach_all(&ask));
            let turn = if turn_wanted {
                Some(self.lease(lease::TURN, &mut turns, async || true).await)
            } else {
                turns = LeaseTracker::default();
                None
            };
            let steady = self.is_steady(&lease, &nodes, &reach);
            if self.labels && lease.yes().is_some_and(|holder| holder.until.is_some()) {
                self.check_labels(state).await;
            }
            {
                let mut state = lock(state);
                let before = (state.lease.clone(), state.nodes.clone(), state.reach.clone());
                (state.began, state.at) = (began, clock::since_boot());
                let last_turn = std::mem::replace(&mut state.turn, turn);
                (state.lease, state.nodes, state.reach) = (Some(lease), Some(nodes), reach);
                // The Lease's own deadline moves with every renewal and is no news.
                let holder = |lease: &Option<Known<Holder>>| match lease {
                    Some(Known::Yes(holder)) => Some((holder.id.clone(), holder.until.is_some())),
                    _ => None,
                };
                let news = holder(&before.0) != holder(&state.lease)
                    || holder(&last_turn) != holder(&state.turn)
                    || before.1 != state.nodes
                    || before.2 != state.reach;
                if news {
                    self.wake.notify_one();
                }
            }
            tokio::time::sleep(if steady { STEADY_INTERVAL } else { ALERT_INTERVAL }).await;
        }
    }

    /// A holder learns of its renewal at once, because the round may wait seconds for a silent server. A new
    /// holder waits for the round.
    async fn keep_lease(&self, state: &Mutex<SurveyState>, memory: &mut LeaseTracker) -> Known<Holder> {
        let lease = self.lease(lease::NAME, memory, async || true).await;
        if let Some(last) = &mut lock(state).lease
            && last.yes().is_some_and(|holder| holder.until.is_some())
        {
            last.clone_from(&lease);
        }
        lease
    }

    fn is_steady(
        &self,
        lease: &Known<Holder>,
        nodes: &Known<Vec<NodeSeen>>,
        reach: &BTreeMap<IpAddr, Reach>,
    ) -> bool {
        let nodes = match nodes {
            Known::Yes(nodes) => nodes,
            Known::Absent | Known::Unknown(_) => return false,
        };
        // A replaced server keeps its Node while it has volumes.
        let is_replaced = |node: &NodeSeen| {
            node.server && node.is_left_behind() && !node.addresses.iter().any(|at| reach.contains_key(at))
        };
        let nodes = || nodes.iter().filter(|node| !is_replaced(node));
        let well = |node: &NodeSeen| {
            let is_left = !node.server && node.held.freed;
            is_left || node.is_ready() && node.order.is_none() && !node.cordoned && !node.deleting
        };
        lease.yes().is_some()
            && nodes().filter(|node| node.server).count() == self.target
            && nodes().all(well)
            && reach.values().all(|reach| *reach == Reach::Answers)
    }

    /// Reads a Lease. Renews it if this server holds it, or takes it if it is free and `may` allows that.
    pub(crate) async fn lease(
        &self,
        name: &str,
        memory: &mut LeaseTracker,
        may: impl AsyncFnOnce() -> bool,
    ) -> Known<Holder> {
        let api = match self.kube() {
            Known::Yes(api) => api,
            Known::Absent => return Known::Absent,
            Known::Unknown(unread) => return Known::Unknown(unread),
        };
        let seen = match api.lease(name).await {
            Known::Yes(seen) => Some(seen),
            Known::Absent => None,
            Known::Unknown(unread) => {
                memory.lost();
                return Known::Unknown(unread);
            }
        };
        let over = match memory.next_action(clock::since_boot(), &self.id, seen) {
            LeaseAction::Wait => None,
            LeaseAction::Renew(seen) => Some(Some(seen)),
            LeaseAction::Create => may().await.then_some(None),
            LeaseAction::Take(seen) => may().await.then_some(Some(seen)),
        };
        if let Some(over) = over {
            // Count from before the write, so that this machine never overestimates its Lease.
            let (sent, lasts) = (clock::since_boot(), memory.times().duration);
            match api.write_lease(name, over.as_ref(), &self.id, &clock::wall_text(), lasts).await {
                Ok(()) => {
                    if over.as_ref().is_none_or(|seen| seen.holder != self.id) {
                        tracing::info!(lease = name, "this server holds the Lease now");
                    }
                    memory.written(sent);
                    return Known::Yes(Holder { id: self.id.clone(), until: memory.until() });
                }
                Err(error) => {
                    memory.lost();
                    tracing::debug!(error = %chain(&error), "the Lease was not written");
                }
            }
        }
        match memory.holder() {
            Some(holder) => Known::Yes(Holder { id: holder.to_owned(), until: memory.until() }),
            None => Known::Absent,
        }
    }

    /// Releases a Lease through the API at this address. Returns true once this machine no longer holds it.
    pub(crate) async fn give_back(&self, name: &str, lasts: Duration, at: SocketAddr) -> bool {
        let Known::Yes(api) = KubeApi::local(&self.http, K3sRole::Server, &self.paths, at) else {
            return false;
        };
        match api.lease(name).await {
            Known::Yes(seen) if seen.holder == self.id => {
                api.write_lease(name, Some(&seen), "", &clock::wall_text(), lasts).await.is_ok()
            }
            Known::Yes(_) | Known::Absent => true,
            Known::Unknown(_) => false,
        }
    }

    /// Nodes with an etcd member, and Nodes that Muster cordoned or whose machine is gone: every order
    /// follows a cordon. A member's Node that lacks k3s's label is in no list, so it is fetched by name.
    async fn nodes(&self, names: &BTreeSet<String>) -> Known<Vec<NodeSeen>> {
        let what = "the servers' Nodes";
        let api = match self.kube() {
            Known::Yes(api) => api,
            Known::Absent => return Known::unknown(what, "there is no admin certificate"),
            Known::Unknown(unread) => return Known::Unknown(unread),
        };
        let mut found: BTreeMap<String, NodeSeen> = BTreeMap::new();
        for selector in ["node-role.kubernetes.io/etcd=true", CORDONED, DESTROYED] {
            match api.nodes(selector).await {
                Ok(nodes) => found.extend(nodes.iter().map(|node| (node.name.clone(), node_seen(node)))),
                Err(error) => return Known::unknown(what, chain(&error)),
            }
        }
        for name in names.iter().filter(|name| !name.is_empty()) {
            if found.contains_key(name) {
                continue;
            }
            match api.node(name).await {
                Known::Yes(node) => {
                    found.insert(name.clone(), node_seen(&node));
                }
                Known::Absent => {}
                Known::Unknown(unread) => return Known::Unknown(unread),
            }
        }
        Known::Yes(found.into_values().collect())
    }

    /// All Nodes with their labels: a long list in a large cluster, so once a minute.
    async fn check_labels(&self, state: &Mutex<SurveyState>) {
        let now = clock::since_boot();
        let due = |at: Duration| now.saturating_sub(at) >= LABEL_INTERVAL;
        if lock(state).labelled.as_ref().is_some_and(|(at, _)| !due(*at)) {
            return;
        }
        let Known::Yes(api) = self.kube() else { return };
        match api.nodes("").await {
            Ok(nodes) => {
                let labelled = nodes.into_iter().filter(|node| !node.deleting).map(|node| Labelled {
                    server: node.is_server(),
                    name: node.name,
                    labels: node.labels,
                });
                lock(state).labelled = Some((now, labelled.collect()));
                self.wake.notify_one();
            }
            Err(error) => tracing::debug!(error = %chain(&error), "the Nodes' labels were not listed"),
        }
    }

    pub(crate) async fn reach_all(&self, ask: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, Reach> {
        let mut questions = tokio::task::JoinSet::new();
        for address in ask.iter().copied().filter(|address| *address != self.own) {
            let one = self.clone();
            questions.spawn(async move { (address, one.reach(address).await) });
        }
        questions.join_all().await.into_iter().collect()
    }

    /// Probes a server's supervisor, then its etcd. etcd speaks only gRPC there, so any reply to HTTP is a
    /// sign of life. The cluster's CA is verified, so that no other program passes for it.
    pub(crate) async fn reach(&self, address: IpAddr) -> Reach {
        let supervisor = format!("{}/ping", server_url(address));
        let first = self.question(&supervisor, &Trust::Anyone, Credentials::Nothing).await;
        if first == Reach::Answers {
            return first;
        }
        let etcd = self.paths.data_dir.join("server/tls/etcd");
        let (ca, certificate, key) = (
            fs::known_text(&etcd.join("server-ca.crt")),
            fs::known_text(&etcd.join("client.crt")),
            fs::known_text(&etcd.join("client.key")).map(Secret::new),
        );
        let (Known::Yes(ca), Known::Yes(certificate), Known::Yes(key)) = (ca, certificate, key) else {
            return first;
        };
        let certificate = ClientCertificate::new(&certificate, &key);
        let url = format!("https://{}/health", SocketAddr::new(address, 2379));
        match self.question(&url, &Trust::Only(ca.into_bytes()), Credentials::Certificate(&certificate)).await
        {
            Reach::Answers => Reach::Answers,
            _ => first,
        }
    }

    async fn question(&self, url: &str, trust: &Trust, credentials: Credentials<'_>) -> Reach {
        match self
            .http
            .get(&HttpRequest { url, trust, credentials, deadline: PROBE_TIMEOUT, most_bytes: 64 * 1024 })
            .await
        {
            Ok(_) => Reach::Answers,
            Err(error) if error.shows_life() && !matches!(trust, Trust::Anyone) => Reach::Answers,
            Err(HttpError::Refused { .. }) => Reach::Refuses,
            Err(_) => Reach::Silent,
        }
    }
}

/// A Node as healing looks at it.
pub(crate) fn node_seen(node: &NodeInfo) -> NodeSeen {
    NodeSeen {
        name: node.name.clone(),
        uid: node.uid.clone(),
        ready: node.ready.clone(),
        identity: node.annotations.get(IDENTITY).cloned(),
        order: node.labels.get(ORDER).and_then(|word| Order::read(word)),
        cordoned: node.labels.contains_key(CORDONED),
        server: node.roles.iter().any(|role| role == "etcd"),
        deleting: node.deleting,
        addresses: node.addresses.iter().filter_map(|address| address.parse().ok()).collect(),
        keys: node.annotations.get(encryption::ANNOTATION).cloned().map(KeyState),
        held: Held {
            volumes: node.volumes,
            destroyed: node.labels.contains_key(DESTROYED),
            freed: node.taints.iter().any(|key| key == OUT_OF_SERVICE),
        },
    }
}
