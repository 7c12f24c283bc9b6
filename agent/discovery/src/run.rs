//! Runs a `Poller` task for each source of peers, such as DNS or a cloud's API, and stores the source's last answer.
//! The `Greeter` task makes gossip send a first message to the addresses found. Discovery is "settled", and slows
//! down, while enough peers are live.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::decide::{DiscoverySeen, SourceSeen};
use muster_core::discovery::pace::{self, PeerCounts};
use muster_core::gossip::PeerView;
use muster_core::types::{NodeId, lock};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::merge::{self, SourceAnswer};
use super::{Facts, Failure, Found, LookupContext, MAX_PER_SOURCE, Origin, Source};

const MAX_GREETINGS_PER_ROUND: usize = 64;
/// How long a lost peer still counts towards the group's size. Discovery seeks until a majority of that is live.
const LOST_PEER_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// How many machines are expected, which decides when enough peers are known.
#[derive(Debug, Clone, Copy)]
pub struct GroupSize {
    /// How many machines must agree to create a cluster.
    pub founders: usize,
    /// Whether the founders are listed by address. If not, a large autoscaling group could create two clusters.
    pub are_founders_listed: bool,
    /// How many servers the cluster should have.
    pub servers: usize,
}

pub struct DiscoveryInputs {
    /// This node's gossip address.
    pub own: SocketAddr,
    pub size: GroupSize,
    /// The peers that gossip sees.
    pub view: watch::Receiver<Arc<PeerView>>,
    /// Greets an address.
    pub greet: Box<dyn Fn(SocketAddr) + Send + Sync>,
    pub random: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Notified after a change that may affect a decision.
    pub changed: Arc<Notify>,
}

/// The last answer of one source.
struct SourceState {
    name: String,
    origin: Origin,
    addresses: Vec<SocketAddr>,
    facts: Facts,
    answered_at: Option<Instant>,
    error: Option<String>,
}

type SourceStates = Arc<Mutex<Vec<SourceState>>>;

/// Running discovery. It ends when this is dropped.
pub struct Discovery {
    states: SourceStates,
    own: SocketAddr,
    _tasks: JoinSet<()>,
}

impl Discovery {
    pub fn start(sources: Vec<Box<dyn Source>>, inputs: DiscoveryInputs) -> Self {
        let state = |source: &dyn Source| SourceState {
            name: source.kind().name.to_owned(),
            origin: source.kind().origin,
            addresses: Vec::new(),
            facts: Facts::default(),
            answered_at: None,
            error: None,
        };
        let states: SourceStates =
            Arc::new(Mutex::new(sources.iter().map(|source| state(source.as_ref())).collect()));
        let own = inputs.own;
        let (settled_sender, settled) = watch::channel(false);
        let (address_sender, found_addresses) = mpsc::unbounded_channel();
        let answer_stored = Arc::new(Notify::new());
        let mut tasks = JoinSet::new();
        for (index, source) in sources.into_iter().enumerate() {
            let poller = Poller {
                index,
                states: Arc::clone(&states),
                context: LookupContext {
                    own_address: own,
                    has_enough_peers: settled.clone(),
                    address_sender: address_sender.clone(),
                },
                settled: settled.clone(),
                answer_stored: Arc::clone(&answer_stored),
                random: Arc::clone(&inputs.random),
                changed: Arc::clone(&inputs.changed),
            };
            tasks.spawn(poller.poll(source));
        }
        let greeter = Greeter {
            states: Arc::clone(&states),
            inputs,
            settled: settled_sender,
            found_addresses,
            answer_stored,
            greeting_counts: HashMap::new(),
        };
        tasks.spawn(greeter.greet());
        Self { states, own, _tasks: tasks }
    }

    pub fn seen(&self) -> DiscoverySeen {
        let states = lock(&self.states);
        let facts = merge::merge_facts(states.iter().map(|state| &state.facts), self.own.ip());
        let age = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let sources = states.iter().map(|state| SourceSeen {
            source: state.name.clone(),
            found: state.answered_at.map(|_| state.addresses.len()),
            age_ms: state.answered_at.map(age),
            error: state.error.clone(),
        });
        DiscoverySeen {
            group: Default::default(),
            zone: facts.zone,
            group_max: facts.group_max,
            terminated: facts.terminated,
            termination_notice: facts.termination_notice,
            sources: sources.collect(),
        }
    }

    /// The other machines that a cloud lists.
    pub fn list_cloud_addresses(&self) -> Vec<std::net::IpAddr> {
        let states = lock(&self.states);
        let listed =
            states.iter().filter(|state| state.origin == Origin::Cloud).flat_map(|state| &state.addresses);

        listed.map(SocketAddr::ip).filter(|address| *address != self.own.ip()).collect()
    }
}

struct Poller {
    index: usize,
    states: SourceStates,
    context: LookupContext,
    settled: watch::Receiver<bool>,
    answer_stored: Arc<Notify>,
    random: Arc<dyn Fn() -> u64 + Send + Sync>,
    changed: Arc<Notify>,
}

impl Poller {
    async fn poll(mut self, mut source: Box<dyn Source>) {
        let mut backoff_steps = 0;
        loop {
            let answer = lookup_with_timeout(source.as_mut(), &self.context).await;
            let retry_after = match &answer {
                Ok(found) => found.valid_for,
                Err(failure) => failure.retry_after,
            };
            self.record_answer(answer);
            let settled = *self.settled.borrow_and_update();
            let pause =
                pace::pause(&source.kind().pace, backoff_steps, settled, retry_after, (self.random)());
            backoff_steps = if settled { 0 } else { backoff_steps.saturating_add(1) };
            let next_lookup_at = Instant::now() + pause;
            // If peers are lost, the search begins at once, unless the source asked for a pause.
            let not_before = Instant::now() + retry_after.unwrap_or_default();
            loop {
                tokio::select! {
                    () = tokio::time::sleep_until(next_lookup_at) => break,
                    changed = self.settled.changed(), if settled => {
                        if changed.is_err() || !*self.settled.borrow_and_update() {
                            tokio::time::sleep_until(not_before.min(next_lookup_at)).await;
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Stores the result of a lookup, and wakes the tasks that depend on it.
    fn record_answer(&self, answer: Result<Found, Failure>) {
        let mut states = lock(&self.states);
        let Some(state) = states.get_mut(self.index) else { return };
        let previous_facts = state.facts.clone();
        let previous_error = state.error.clone();
        let failed = answer.is_err();
        match answer {
            Ok(mut found) => {
                // A partial answer without addresses does not make the earlier answer any younger.
                if !found.is_partial || !found.addresses.is_empty() {
                    state.answered_at = Some(Instant::now());
                }
                if found.is_partial {
                    state.addresses.retain(|address| !found.addresses.contains(address));
                    found.addresses.append(&mut state.addresses);
                }
                found.addresses.truncate(MAX_PER_SOURCE);
                state.addresses = found.addresses;
                state.facts = found.facts;
                state.error = found.note;
            }
            Err(failure) => {
                // The earlier answer stays: a failed lookup never means "no peers".
                if let Some(facts) = failure.facts {
                    state.facts = *facts;
                }
                state.error = Some(failure.cause);
            }
        }
        if previous_error != state.error
            && let Some(cause) = &state.error
        {
            match failed {
                true => tracing::warn!(source = %state.name, %cause, "a source of peers did not answer"),
                false => tracing::info!(source = %state.name, note = %cause, "a source of peers answered"),
            }
        }
        let changed = previous_facts != state.facts;
        drop(states);
        self.answer_stored.notify_one();
        if changed {
            self.changed.notify_one();
        }
    }
}

pub(super) async fn lookup_with_timeout(
    source: &mut dyn Source,
    context: &LookupContext,
) -> Result<Found, Failure> {
    let timeout = source.kind().pace.timeout;
    match tokio::time::timeout(timeout, source.lookup(context)).await {
        Ok(answer) => answer,
        Err(_) => Err(Failure::new(format!("no answer within {:.1} s", timeout.as_secs_f64()))),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Greet {
    All,
    OnlyNew,
}

struct Greeter {
    states: SourceStates,
    inputs: DiscoveryInputs,
    settled: watch::Sender<bool>,
    found_addresses: mpsc::UnboundedReceiver<SocketAddr>,
    answer_stored: Arc<Notify>,
    greeting_counts: HashMap<SocketAddr, u32>,
}

impl Greeter {
    async fn greet(mut self) {
        let mut last_live_at: BTreeMap<NodeId, Instant> = BTreeMap::new();
        let mut backoff_steps = 0;
        let mut next_round_at = Instant::now();
        let mut warned = false;
        loop {
            let counts = self.count_peers(&mut last_live_at);
            let settled = !pace::is_seeking(counts);
            self.settled.send_if_modified(|current| std::mem::replace(current, settled) != settled);
            if Instant::now() >= next_round_at {
                self.greet_candidates(Greet::All);
                next_round_at = Instant::now()
                    + if settled {
                        pace::SETTLED_GREETING_PAUSE
                    } else {
                        pace::greeting_pause(backoff_steps)
                    };
                // While no peer at all is live, the backoff stops growing after three steps.
                backoff_steps =
                    if counts.live == 0 { backoff_steps.min(2) + 1 } else { backoff_steps.saturating_add(1) };
            }
            if !warned {
                warned = self.warn_of_a_large_group();
            }
            tokio::select! {
                () = tokio::time::sleep_until(next_round_at) => {}
                () = self.answer_stored.notified() => self.greet_candidates(Greet::OnlyNew),
                Some(address) = self.found_addresses.recv() => {
                    if merge::is_peer(address, self.inputs.own) && !self.greeting_counts.contains_key(&address) {
                        self.greeting_counts.insert(address, 1);
                        (self.inputs.greet)(address);
                    }
                }
                changed = self.inputs.view.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    // Peers were lost: greet again soon.
                    if settled && pace::is_seeking(self.count_peers(&mut last_live_at)) {
                        backoff_steps = 0;
                        next_round_at = Instant::now();
                    }
                }
            }
        }
    }

    /// The candidates that were greeted least often come first.
    fn greet_candidates(&mut self, selection: Greet) {
        let states = lock(&self.states);
        let answers: Vec<SourceAnswer> = states
            .iter()
            .map(|state| SourceAnswer {
                source: &state.name,
                origin: state.origin,
                age: state.answered_at.map(|at| at.elapsed()).unwrap_or_default(),
                addresses: &state.addresses,
            })
            .collect();
        let candidates = merge::merge(&answers, self.inputs.own);
        drop(states);
        self.greeting_counts
            .retain(|address, _| candidates.iter().any(|candidate| candidate.address == *address));
        let count = |address: &SocketAddr| self.greeting_counts.get(address).copied().unwrap_or_default();
        // Live peers gossip already.
        let live: BTreeSet<SocketAddr> = {
            let view = self.inputs.view.borrow();
            view.peers.values().filter(|peer| peer.live).map(|peer| peer.gossip_address).collect()
        };
        let candidates = candidates.iter().map(|candidate| candidate.address);
        let mut due: Vec<SocketAddr> = candidates.filter(|address| !live.contains(address)).collect();
        if selection == Greet::OnlyNew {
            due.retain(|address| count(address) == 0);
        }
        // The sort is stable, so candidates with the same count keep their rank.
        due.sort_by_key(count);
        due.truncate(MAX_GREETINGS_PER_ROUND);
        for address in due {
            *self.greeting_counts.entry(address).or_default() += 1;
            (self.inputs.greet)(address);
        }
    }

    /// Counts the live peers, and those lost within `LOST_PEER_LIFETIME`.
    fn count_peers(&mut self, last_live_at: &mut BTreeMap<NodeId, Instant>) -> PeerCounts {
        let now = Instant::now();
        let view = self.inputs.view.borrow_and_update();
        let mut live = 0;
        for peer in view.peers.values().filter(|peer| peer.live) {
            live += 1;
            last_live_at.insert(peer.claim.owner.clone(), now);
        }
        drop(view);
        last_live_at.retain(|_, at| now.duration_since(*at) <= LOST_PEER_LIFETIME);
        let GroupSize { founders, are_founders_listed: listed, servers } = self.inputs.size;
        // A sole listed founder needs no peer to create the cluster. Count two, so that it still searches for the
        // other machines, which cannot join without it.
        let founders = if listed { founders.max(2) } else { founders };
        PeerCounts { live, lost: last_live_at.len() - live, founders, servers }
    }

    /// Warns if the cloud's group can grow so large that two sets of founders could each create a cluster. Returns
    /// whether it warned.
    fn warn_of_a_large_group(&self) -> bool {
        let states = lock(&self.states);
        let most = muster_core::founding::quorum::voter_limit_for(self.inputs.size.founders);
        let is_large = |max: &u32| !self.inputs.size.are_founders_listed && *max as usize > most;
        let large = states.iter().find_map(|state| state.facts.group_max.filter(is_large));
        if let Some(max) = large {
            tracing::warn!(max, most, "the group may grow beyond what founders is safe for");
        }
        large.is_some()
    }
}

#[cfg(test)]
mod tests;
