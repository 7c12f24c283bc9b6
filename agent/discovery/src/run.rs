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
/// How long a lost peer still counts as part of the group. Discovery is settled only if most of the group is live.
const LOST_PEER_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// While no peer at all is live, the pause between rounds of greetings doubles at most this often.
const MAX_BACKOFF_STEPS_WHILE_ALONE: u32 = 3;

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
    /// Why the last lookup failed, or the note that came with its answer.
    message: Option<String>,
}

impl SourceState {
    fn store_answer(&mut self, found: Found) {
        // A partial answer without addresses does not make the earlier answer any younger.
        let adds_nothing = found.is_partial && found.addresses.is_empty();
        if !adds_nothing {
            self.answered_at = Some(Instant::now());
        }

        let mut addresses = found.addresses;
        if found.is_partial {
            // Keep the earlier addresses, behind the new ones.
            self.addresses.retain(|earlier| !addresses.contains(earlier));
            addresses.append(&mut self.addresses);
        }
        addresses.truncate(MAX_PER_SOURCE);
        self.addresses = addresses;
        self.facts = found.facts;

        if found.note != self.message
            && let Some(note) = &found.note
        {
            tracing::info!(source = %self.name, %note, "a source of peers answered");
        }
        self.message = found.note;
    }

    /// The earlier addresses stay, because a failed lookup never means "no peers".
    fn store_failure(&mut self, failure: Failure) {
        if let Some(facts) = failure.facts {
            self.facts = *facts;
        }
        let cause = failure.cause;
        if self.message.as_ref() != Some(&cause) {
            tracing::warn!(source = %self.name, %cause, "a source of peers did not answer");
        }
        self.message = Some(cause);
    }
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
            message: None,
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
            tasks.spawn(poller.run(source));
        }
        let greeter = Greeter {
            states: Arc::clone(&states),
            inputs,
            settled: settled_sender,
            found_addresses,
            answer_stored,
            greeting_counts: HashMap::new(),
            last_live_at: BTreeMap::new(),
        };
        tasks.spawn(greeter.run());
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
            error: state.message.clone(),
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
    /// The position of its source in `states`.
    index: usize,
    states: SourceStates,
    context: LookupContext,
    settled: watch::Receiver<bool>,
    answer_stored: Arc<Notify>,
    random: Arc<dyn Fn() -> u64 + Send + Sync>,
    changed: Arc<Notify>,
}

impl Poller {
    async fn run(mut self, mut source: Box<dyn Source>) {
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
            if settled {
                self.sleep_while_settled(pause, retry_after).await;
            } else {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Sleeps for `pause`. The loss of peers ends the sleep early, but not before the source's `retry_after`.
    async fn sleep_while_settled(&mut self, pause: Duration, retry_after: Option<Duration>) {
        let latest_end = Instant::now() + pause;
        let earliest_end = latest_end.min(Instant::now() + retry_after.unwrap_or_default());
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(latest_end) => return,
                changed = self.settled.changed() => {
                    let is_still_settled = changed.is_ok() && *self.settled.borrow_and_update();
                    if !is_still_settled {
                        break;
                    }
                }
            }
        }
        tokio::time::sleep_until(earliest_end).await;
    }

    /// Stores the result of a lookup, and wakes the tasks that depend on it.
    fn record_answer(&self, answer: Result<Found, Failure>) {
        let mut states = lock(&self.states);
        let Some(state) = states.get_mut(self.index) else { return };
        let previous_facts = state.facts.clone();
        match answer {
            Ok(found) => state.store_answer(found),
            Err(failure) => state.store_failure(failure),
        }
        let have_facts_changed = previous_facts != state.facts;
        drop(states);

        self.answer_stored.notify_one();
        if have_facts_changed {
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
    last_live_at: BTreeMap<NodeId, Instant>,
}

impl Greeter {
    /// Greets the candidates in rounds, and each new address at once. Also tells the pollers if discovery is settled.
    async fn run(mut self) {
        let mut backoff_steps: u32 = 0;
        let mut next_round_at = Instant::now();
        let mut has_warned = false;
        loop {
            let counts = self.refresh_peer_counts();
            let settled = !pace::is_seeking(counts);
            self.settled.send_if_modified(|current| std::mem::replace(current, settled) != settled);

            if Instant::now() >= next_round_at {
                self.greet_candidates(Greet::All);
                let pause =
                    if settled { pace::SETTLED_GREETING_PAUSE } else { pace::greeting_pause(backoff_steps) };
                next_round_at = Instant::now() + pause;
                backoff_steps = backoff_steps.saturating_add(1);
                if counts.live == 0 {
                    backoff_steps = backoff_steps.min(MAX_BACKOFF_STEPS_WHILE_ALONE);
                }
            }
            if !has_warned {
                has_warned = self.warn_of_a_large_group();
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
                    if settled && pace::is_seeking(self.refresh_peer_counts()) {
                        backoff_steps = 0;
                        next_round_at = Instant::now();
                    }
                }
            }
        }
    }

    /// Greets the candidates that are not live yet, first those that were greeted least often.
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

    /// Updates `last_live_at` from gossip. Then counts the live peers, and those lost within `LOST_PEER_LIFETIME`.
    fn refresh_peer_counts(&mut self) -> PeerCounts {
        let now = Instant::now();
        let view = self.inputs.view.borrow_and_update();
        let mut live = 0;
        for peer in view.peers.values().filter(|peer| peer.live) {
            live += 1;
            self.last_live_at.insert(peer.claim.owner.clone(), now);
        }
        drop(view);
        self.last_live_at.retain(|_, at| now.duration_since(*at) <= LOST_PEER_LIFETIME);
        let GroupSize { founders, are_founders_listed, servers } = self.inputs.size;
        // A sole listed founder needs no peer to create the cluster. Count two, so that it still searches for the
        // other machines, which cannot join without it.
        let founders = if are_founders_listed { founders.max(2) } else { founders };
        PeerCounts { live, lost: self.last_live_at.len() - live, founders, servers }
    }

    /// Warns if the cloud's group can grow so large that two sets of founders could each create a cluster. Returns
    /// whether it warned.
    fn warn_of_a_large_group(&self) -> bool {
        if self.inputs.size.are_founders_listed {
            return false;
        }
        let safe_size = muster_core::founding::quorum::voter_limit_for(self.inputs.size.founders);
        let states = lock(&self.states);
        let mut group_maxima = states.iter().filter_map(|state| state.facts.group_max);
        let Some(max) = group_maxima.find(|max| *max as usize > safe_size) else { return false };

        tracing::warn!(max, most = safe_size, "the group may grow beyond what founders is safe for");
        true
    }
}

#[cfg(test)]
mod tests;
