//! Drives one run of the gossip library chitchat, from the spawn of its task to its end.
//!
//! The driver publishes this node's claim, reads the peers' claims, tracks who is live, renews the encryption session,
//! and starts extra rounds so that news spreads quickly. To "greet" a node is to start a gossip exchange with it.
//! "Clients" are machines that poll a member instead of gossiping. A group without news is "idle", and gossips less.
//! A "stranger" is a newly seen member that is not live yet. A "suspect" is a member whose heartbeat is overdue, and
//! gets pings. If it ignores them, an "alarm" makes all members check their peers.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use muster_core::gossip::{GossipCounters, MAX_GOSSIP_MEMBERS};
use muster_core::types::NodeId;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, MissedTickBehavior};

use super::failure_detector::FailureDetector;
use super::idle::{Idle, choose_watched};
use super::transport::{PollMessage, SealedTransport, sleep_until};
use crate::knowledge::{CLAIM, Knowledge, OfferResult, PARAMETERS};
use crate::network::Wire;
use crate::pace::{
    Dice, ExtraRounds, FANOUT, MAX_CONCURRENT_PINGS, SessionRenewal, candidates_to_greet, successor,
};
use crate::quiet::messages::PollReply;
use crate::seal::ping::{IncarnationMark, mark};
use crate::state::{Ended, GossipCommand, Run};
use crate::system;

/// The same for all clusters. They are distinguished by their keys, not by this ID.
const CLUSTER_ID: &str = "muster";
/// How long chitchat remembers dead members. Each one makes every message longer, and too many end the
/// gossip.
const DEAD_GRACE: Duration = Duration::from_secs(15 * 60);
/// Mean intervals without a heartbeat after which chitchat considers a member dead (its default). This only
/// affects which members chitchat's rounds choose; [`FailureDetector`] decides which are live.
const PHI: f64 = 8.0;
/// The longest gap between two heartbeats that chitchat learns from, and its initial estimate, in intervals.
/// In an idle group a heartbeat spreads slowly.
const MAX_HEARTBEAT_GAP: u32 = 300;
const USUAL_HEARTBEAT_GAP: u32 = 5;
/// How many heartbeat gaps chitchat remembers for each peer. Its default of 1,000 would take 8 KB more per peer.
const HEARTBEAT_SAMPLES: usize = 30;
/// Maximum time to collect news from others before forwarding it, in milliseconds.
const FORWARD_MS: u64 = 8;
const GREETING_INTERVAL: Duration = Duration::from_millis(20);
/// Ticks between two greetings of a member that chitchat has forgotten: a partition may outlast its memory.
const REMIND_TICKS: u64 = 10;
/// For how many of its first ticks a member greets the machines that have polled it.
const CLIENT_GREETING_TICKS: u64 = 3;
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Pings to a suspect before it gets a full greeting. A greeting also works between new sessions, and with
/// agents that know no pings.
const PINGS_BEFORE_GREETING: u8 = 4;
/// If there are more suspects than can be pinged at once, this many batches of them are pinged per interval.
const PING_BATCHES_PER_INTERVAL: u32 = 8;
/// Versions above this leave no room to increment. Only a hostile member writes them.
const MAX_VERSION: u64 = u64::MAX / 2;

/// A copy of what changed in chitchat's state.
#[derive(Default)]
struct ChitchatSnapshot {
    heartbeats: Vec<(ChitchatId, u64)>,
    /// Each as node ID, key and value.
    values: Vec<(Arc<str>, &'static str, String)>,
    has_exhausted_versions: bool,
}

/// One run of a node. The order prefers a live incarnation, and then the latest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Incarnation {
    is_live: bool,
    generation: u64,
    address: SocketAddr,
}

struct Driver {
    run: Run,
    chitchat: Arc<Mutex<Chitchat>>,
    handle: ChitchatHandle,
    own_id: ChitchatId,
    rounds: ExtraRounds,
    detector: FailureDetector,
    idle: Idle,
    detector_due_at: Option<Instant>,
    /// The earliest time at which the next batch of suspects may be pinged.
    next_pings_at: Instant,
    /// When `refresh` last ran. A long gap shows that this process was suspended.
    refreshed_at: Instant,
    dice: Dice,
    /// For each member, the versions of its claim and its parameters that were last read.
    read_versions: HashMap<ChitchatId, [u64; 2]>,
    known_ids: HashSet<ChitchatId>,
    live_addresses: HashSet<SocketAddr>,
    ticks: u64,
    reminder_count: u64,
    renewal: SessionRenewal,
    drops_logged_at: Instant,
    logged_counters: GossipCounters,
}

/// Starts chitchat, and gossips until it must stop or start polling.
pub(crate) async fn run(
    run: Run,
    wire: Arc<dyn Wire>,
    commands: Arc<Mutex<mpsc::UnboundedReceiver<GossipCommand>>>,
) -> Ended {
    let mut commands = commands.lock().await;
    let shared = Arc::clone(&run.shared);
    let mut poll_messages = shared.poll_queue.lock().await;
    // Becomes false when this node switches to polling.
    let mut should_gossip = shared.gossips.subscribe();

    let mut driver = match Driver::start(run, wire).await {
        Ok(driver) => driver,
        Err(cause) => return cause,
    };
    let ended = driver.handle.termination_watcher();
    tokio::pin!(ended);
    let mut interval = tokio::time::interval(shared.interval);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    driver.greet_remembered(FANOUT);

    loop {
        if !*should_gossip.borrow_and_update() {
            let _ = driver.handle.shutdown().await;
            return Ended::ModeSwitched;
        }
        let round_due_at = driver.rounds.due();
        let detector_due_at = driver.detector_due_at;
        let outcome = tokio::select! {
            result = &mut ended => return result.map_or_else(Ended::Chitchat, |()| Ended::WithoutError),
            () = shared.republished.notified() => driver.publish().await,
            () = shared.transport.processed.notified() => driver.refresh().await,
            () = sleep_until(round_due_at) => {
                driver.round();
                Ok(())
            }
            () = sleep_until(detector_due_at) => driver.ping_suspects().await,
            _ = should_gossip.changed() => Ok(()),
            Some(poll_message) = poll_messages.recv() => {
                let is_gossiping = true;
                if let Some(reply) = shared.handle_poll_message(&poll_message, is_gossiping).await {
                    driver.handle_poll_reply(&poll_message, &reply);
                }
                Ok(())
            }
            command = commands.recv() => match command {
                Some(GossipCommand::Meet(address)) => {
                    driver.greet(address);
                    Ok(())
                }
                // Wait for chitchat's task, because it owns the socket.
                Some(GossipCommand::Shutdown) | None => {
                    let _ = driver.handle.shutdown().await;
                    return Ended::ShutdownRequested;
                }
            },
            _ = interval.tick() => driver.tick().await,
        };
        if let Err(cause) = outcome {
            return cause;
        }
    }
}

/// The short identifier of one run of a node, by which pings address it.
fn incarnation_of(id: &ChitchatId) -> IncarnationMark {
    mark(&id.node_id, id.generation_id, id.gossip_advertise_addr)
}

fn config(run: &Run) -> ChitchatConfig {
    let interval = run.shared.interval;
    ChitchatConfig {
        chitchat_id: ChitchatId::new(run.shared.node.as_str(), run.generation, run.shared.address),
        cluster_id: CLUSTER_ID.to_owned(),
        gossip_interval: interval,
        listen_addr: run.listen,
        // Discovery handles seeds, because chitchat drops those that do not resolve at first.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig::new(
            PHI,
            HEARTBEAT_SAMPLES,
            interval * MAX_HEARTBEAT_GAP,
            interval * USUAL_HEARTBEAT_GAP,
            DEAD_GRACE,
        ),
        marked_for_deletion_grace_period: DEAD_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

impl Driver {
    /// Spawns chitchat's task with the values that this node has published, and starts to answer pings.
    async fn start(run: Run, wire: Arc<dyn Wire>) -> Result<Self, Ended> {
        let shared = Arc::clone(&run.shared);
        let transport = SealedTransport { state: Arc::clone(&shared.transport), wire };
        let config = config(&run);
        let own_id = config.chitchat_id.clone();
        let values = match shared.published() {
            Some(published) => Vec::from(published.values.map(|(key, value)| (key.to_owned(), value))),
            None => Vec::new(),
        };
        let handle = spawn_chitchat(config, values, &transport).await.map_err(Ended::NotStarted)?;
        drop(transport);
        shared.transport.sealer().set_mark(incarnation_of(&own_id));

        let now = Instant::now();
        Ok(Self {
            chitchat: handle.chitchat(),
            rounds: ExtraRounds::new(now, shared.interval),
            detector: FailureDetector::new(shared.interval),
            idle: Idle::new(now, shared.interval),
            detector_due_at: None,
            next_pings_at: now,
            refreshed_at: now,
            dice: Dice(run.seed),
            run,
            handle,
            own_id,
            read_versions: HashMap::new(),
            known_ids: HashSet::new(),
            live_addresses: HashSet::new(),
            ticks: 0,
            reminder_count: 0,
            renewal: SessionRenewal::new(system::now(), system::wall_milliseconds()),
            drops_logged_at: now,
            logged_counters: *shared.transport.counters(),
        })
    }

    /// Writes this node's values into its gossip state, and sends changes at once.
    async fn publish(&mut self) -> Result<(), Ended> {
        let Some(published) = self.run.shared.published() else { return Ok(()) };
        let mut chitchat = self.chitchat.lock().await;
        let state = chitchat.self_node_state();
        if state.max_version() > MAX_VERSION {
            return Err(Ended::VersionsExhausted);
        }
        let before = state.max_version();
        for (key, value) in published.values {
            state.set(key, value);
        }
        let changed = state.max_version() != before;
        drop(chitchat);
        if changed {
            let now = Instant::now();
            self.idle.disturb(now);
            self.rounds.schedule(now, Duration::ZERO);
        }
        self.run.shared.prompt_clients().await;
        Ok(())
    }

    /// Verifies new values, updates liveness, and forwards news.
    async fn refresh(&mut self) -> Result<(), Ended> {
        let now = Instant::now();
        let last = std::mem::replace(&mut self.refreshed_at, now);
        if now.duration_since(last) > self.run.shared.interval * 2 {
            self.detector.resume(last, now);
        }
        let snapshot = self.take_snapshot().await;
        if snapshot.has_exhausted_versions {
            return Err(Ended::VersionsExhausted);
        }

        let shared = Arc::clone(&self.run.shared);
        let mut knowledge = shared.knowledge();
        let mut has_news = false;
        for (node, key, value) in &snapshot.values {
            match knowledge.offer(node, key, value) {
                OfferResult::New => has_news = true,
                OfferResult::Known => {}
                OfferResult::Ignored => shared.transport.counters().ignored_claims += 1,
            }
        }
        self.update_detector(now, &snapshot, &knowledge);
        self.update_live_addresses(now, &snapshot);
        let (live, addresses) = self.judge_liveness(now, &snapshot, &knowledge);
        let has_liveness_changed = knowledge.set_live(&live, &addresses);
        drop(knowledge);

        if has_news {
            self.rounds.schedule(now, Duration::from_millis(1 + self.dice.roll() % FORWARD_MS));
        }
        if self.detector.has_strangers() {
            self.rounds.schedule(now, GREETING_INTERVAL);
        }

        // The view also shows whether members refuse this node's token as retired.
        let view = Arc::clone(&shared.view.borrow());
        let have_refusals_changed =
            shared.transport.read_refusals() != (view.is_token_retired, view.orphaned_reporter);
        if has_news || has_liveness_changed || have_refusals_changed {
            self.idle.disturb(now);
            shared.refresh_view();
        }
        Ok(())
    }

    /// Gives the failure detector the new heartbeats, answers to pings and alarms.
    fn update_detector(&mut self, now: Instant, snapshot: &ChitchatSnapshot, knowledge: &Knowledge) {
        // In an idle group a heartbeat spreads slowly, so an advance may be old, and is no sign of life.
        let is_idle_group = self.is_small() && self.idle.was_idle_recently(now);
        for (id, heartbeat) in &snapshot.heartbeats {
            let may_be_old = is_idle_group && knowledge.has_claim(&id.node_id);
            self.detector.record_heartbeat(now, id, *heartbeat, may_be_old);
        }

        let answered_pings = self.run.shared.transport.take_pongs();
        if !answered_pings.is_empty() {
            self.detector.record_answers(now, |id| answered_pings.contains(&incarnation_of(id)));
        }

        if self.run.shared.transport.take_alarm() && self.is_small() {
            self.detector.suspect_all(now);
            // Leave the idle state, so that a member whose own path to a peer is broken still gets that peer's
            // heartbeat through the others.
            self.idle.disturb(now);
        }
        self.detector_due_at = self.detector.next_deadline(now).map(|due| due.max(self.next_pings_at));
    }

    /// Whether all members can be pinged at once. A larger group is never idle.
    fn is_small(&self) -> bool {
        self.live_addresses.len() <= MAX_CONCURRENT_PINGS
    }

    /// Decides whether the group is idle. If so, this member watches only a few others, and gossips less.
    fn update_idle_state(&mut self) {
        let now = Instant::now();
        let live = self.known_ids.iter().filter(|id| self.detector.is_live(now, id));
        let live: BTreeSet<IncarnationMark> = live.map(incarnation_of).collect();
        let may_group_idle = !live.is_empty()
            && self.is_small()
            && !self.detector.has_strangers()
            && self.run.shared.knowledge().has_all_claims();
        let is_idle = self.idle.update(now, may_group_idle);
        let watched = choose_watched(incarnation_of(&self.own_id), &live);
        self.detector.set_timeouts(now, |id| is_idle && !watched.contains(&incarnation_of(id)));
        self.run.shared.transport.set_idle(is_idle);
    }

    /// Copies the changes out of chitchat's state, so that its lock is held as briefly as possible.
    async fn take_snapshot(&mut self) -> ChitchatSnapshot {
        let chitchat = self.chitchat.lock().await;
        let mut snapshot = ChitchatSnapshot::default();
        let states = chitchat.node_states();
        if self.known_ids.len() != states.len() || !states.keys().all(|id| self.known_ids.contains(id)) {
            self.known_ids = states.keys().cloned().collect();
            self.detector.retain(&self.known_ids);
            self.read_versions.retain(|id, _| self.known_ids.contains(id));
        }
        for (id, state) in states {
            if *id == self.own_id {
                snapshot.has_exhausted_versions = state.max_version() > MAX_VERSION;
            } else {
                snapshot.heartbeats.push((id.clone(), state.heartbeat().into()));
            }
            let read_versions = self.read_versions.entry(id.clone()).or_insert([0; 2]);
            for (read_version, key) in read_versions.iter_mut().zip([CLAIM, PARAMETERS]) {
                let Some(value) = state.get_versioned(key) else { continue };
                if value.version != *read_version && !value.is_deleted() {
                    *read_version = value.version;
                    snapshot.values.push((Arc::clone(&id.node_id), key, value.value.clone()));
                }
            }
        }
        snapshot
    }

    fn update_live_addresses(&mut self, now: Instant, snapshot: &ChitchatSnapshot) {
        let live_ids = snapshot.heartbeats.iter().filter(|(id, _)| self.detector.is_live(now, id));
        let mut addresses: HashSet<SocketAddr> = live_ids.map(|(id, _)| id.gossip_advertise_addr).collect();
        addresses.remove(&self.own_id.gossip_advertise_addr);
        if addresses != self.live_addresses {
            self.run.shared.transport.set_live(addresses.clone());
            self.live_addresses = addresses;
        }
    }

    /// Returns the live nodes, and the address of every node. Both come from the node's best [`Incarnation`].
    fn judge_liveness(
        &self,
        now: Instant,
        snapshot: &ChitchatSnapshot,
        knowledge: &Knowledge,
    ) -> (HashSet<NodeId>, BTreeMap<NodeId, SocketAddr>) {
        let mut best_by_node: BTreeMap<&str, Incarnation> = BTreeMap::new();
        for (id, _) in snapshot.heartbeats.iter().filter(|(id, _)| id.node_id != self.own_id.node_id) {
            // A node that was silent is live again only once this incarnation's claim has been read, because its
            // earlier claim may wrongly say that it is still an etcd voter.
            let has_claim = self.read_versions.get(id).is_some_and(|[claim_version, _]| *claim_version != 0);
            let is_live = self.detector.is_live(now, id) && (has_claim || knowledge.is_live(&id.node_id));
            let incarnation =
                Incarnation { is_live, generation: id.generation_id, address: id.gossip_advertise_addr };
            let best = best_by_node.entry(&id.node_id).or_insert(incarnation);
            *best = incarnation.max(*best);
        }

        let mut live = HashSet::new();
        let mut addresses = BTreeMap::new();
        for (node, best) in best_by_node {
            let Ok(node) = node.parse::<NodeId>() else { continue };
            if best.is_live {
                live.insert(node.clone());
            }
            addresses.insert(node, best.address);
        }
        (live, addresses)
    }

    /// Greets strangers, so that they become live soon, and then live members, so that they get the news. This node's
    /// successor is always included, because random choice alone misses a member once in a hundred times.
    fn round(&mut self) {
        if !self.rounds.try_start(Instant::now()) {
            return;
        }
        let strangers = self.dice.choose(self.detector.strangers(), FANOUT);
        let mut targets: HashSet<SocketAddr> = strangers.iter().map(|id| id.gossip_advertise_addr).collect();
        for stranger in &strangers {
            self.detector.record_greeting(stranger);
        }
        targets.extend(successor(self.own_id.gossip_advertise_addr, &self.live_addresses));
        let others = self.live_addresses.difference(&targets).copied().collect();
        targets.extend(self.dice.choose(others, FANOUT.saturating_sub(targets.len())));
        for target in targets {
            self.greet(target);
        }
        if self.detector.has_strangers() {
            self.rounds.schedule(Instant::now(), GREETING_INTERVAL);
        }
    }

    /// Pings or greets up to [`MAX_CONCURRENT_PINGS`] suspects, and raises the alarm if a suspect keeps silent.
    async fn ping_suspects(&mut self) -> Result<(), Ended> {
        let now = Instant::now();
        let is_idle_group = self.is_small() && self.idle.was_idle_recently(now);
        let mut greeted_count = 0;
        let mut must_raise_alarm = false;
        let suspects = self.detector.suspects(now);
        if suspects.len() > MAX_CONCURRENT_PINGS {
            self.next_pings_at = now + self.run.shared.interval / PING_BATCHES_PER_INTERVAL;
        }
        for suspect in self.dice.choose(suspects, MAX_CONCURRENT_PINGS) {
            let address = suspect.gossip_advertise_addr;
            let ping_count = self.detector.count_ping(now, &suspect);
            // A dead member is only pinged to see whether it is back, so its silence raises no alarm.
            if self.detector.is_live(now, &suspect) && self.idle.record_unanswered_pings(now, ping_count) {
                must_raise_alarm = true;
            }

            // After the first pings a suspect gets greetings. In an idle group they alternate with pings.
            let ping_suffices =
                ping_count <= PINGS_BEFORE_GREETING || (is_idle_group && ping_count.is_multiple_of(2));
            // In a busy group the first suspect gets a full greeting, which also brings news of the others.
            let must_greet = !is_idle_group && greeted_count == 0;
            if ping_suffices && !must_greet {
                // A ping that cannot be sent is retried shortly.
                let _ = self.run.shared.transport.ping(address, incarnation_of(&suspect)).await;
            } else if greeted_count < FANOUT {
                greeted_count += 1;
                self.greet(address);
            }
        }

        // The alarm is for idle members, and only a small group idles. Others may see fewer members than this node
        // does, so the limit of `is_small` is doubled.
        let may_others_be_idle = self.live_addresses.len() <= 2 * MAX_CONCURRENT_PINGS;
        if must_raise_alarm && may_others_be_idle && self.run.shared.knowledge().has_all_claims() {
            for address in &self.live_addresses {
                // A lost alarm is tolerable, because it is sent twice, and by a second watcher, too.
                let _ = self.run.shared.transport.alarm(*address).await;
            }
        }
        self.refresh().await
    }

    /// Handles a reply to a poll. If a client sent it, records the client's claim. Then greets the members that it
    /// lists and that are not live here. `quiet` marks a client.
    fn handle_poll_reply(&self, poll_message: &PollMessage, reply: &PollReply) {
        let shared = &self.run.shared;
        if reply.quiet
            && let Some((_, claim)) = reply.values.first()
            && shared.clients().record_reply(&shared.cluster, Instant::now(), poll_message, claim)
        {
            shared.refresh_view();
        }
        for listed in
            reply.list.iter().filter(|listed| !listed.quiet && !self.live_addresses.contains(&listed.at))
        {
            self.greet(listed.at);
        }
    }

    fn greet(&self, address: SocketAddr) {
        if address == self.own_id.gossip_advertise_addr {
            return;
        }
        self.run.shared.transport.allow_greeting(address);
        // An error means that chitchat has ended, which its watcher reports.
        let _ = self.handle.gossip(address);
    }

    /// Greets up to `wanted` nodes that Muster remembers and chitchat does not: it has forgotten them, or just started.
    fn greet_remembered(&mut self, wanted: usize) {
        let mut forgotten = self.run.shared.knowledge().addresses();
        forgotten
            .retain(|(_, address)| !self.known_ids.iter().any(|id| id.gossip_advertise_addr == *address));
        self.reminder_count += 1;
        for address in self.dice.choose(candidates_to_greet(forgotten, self.reminder_count), wanted) {
            self.greet(address);
        }
    }

    /// Greets machines that have polled this one, because they may begin to gossip at the same time as it does.
    /// Discovery does not greet them, because they already count as live.
    fn greet_clients(&mut self) {
        let clients = self.run.shared.clients().possible_members();
        for address in self.dice.choose(clients, FANOUT) {
            self.greet(address);
        }
    }

    async fn tick(&mut self) -> Result<(), Ended> {
        self.ticks += 1;
        if self.ticks <= CLIENT_GREETING_TICKS {
            self.greet_clients();
        }
        if self.renewal.start_if_due(system::now(), system::wall_milliseconds()) {
            self.run.shared.transport.renew_sessions();
            if self.is_small() {
                // Greet every peer, because a peer accepts no answer from a session that it does not know.
                self.live_addresses.iter().for_each(|address| self.greet(*address));
            }
        }
        if self.run.shared.clients().expire_overdue(Instant::now()) {
            self.run.shared.refresh_view();
        }
        // Publish again, because another member may have overwritten this node's values in chitchat's state.
        self.publish().await?;
        self.refresh().await?;
        self.update_idle_state();
        if self.live_addresses.is_empty() {
            self.greet_remembered(FANOUT);
        } else if self.ticks.is_multiple_of(REMIND_TICKS) {
            self.greet_remembered(1);
        }
        self.log_drops();
        Ok(())
    }

    /// Logs at most one line per minute about dropped datagrams.
    fn log_drops(&mut self) {
        if self.drops_logged_at.elapsed() < DROP_LOG_INTERVAL {
            return;
        }
        let now = *self.run.shared.transport.counters();
        let before = std::mem::replace(&mut self.logged_counters, now);
        self.drops_logged_at = Instant::now();
        let unopened = now.dropped_unopened - before.dropped_unopened;
        let replayed = now.dropped_replayed - before.dropped_replayed;
        let undecoded = now.dropped_undecoded - before.dropped_undecoded;
        let ignored = now.ignored_claims - before.ignored_claims;
        if now.dropped_crowded > before.dropped_crowded {
            tracing::warn!(
                most = MAX_GOSSIP_MEMBERS,
                "this cluster has more machines than gossip supports, so they cannot all discover each other: split it into smaller clusters"
            );
        }
        if unopened + replayed + undecoded + ignored > 0 {
            tracing::info!(unopened, replayed, undecoded, ignored, "gossip dropped in the last minute");
        }
    }
}
