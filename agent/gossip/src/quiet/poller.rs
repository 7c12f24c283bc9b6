//! The loop of a "quiet" machine, which polls gossip members instead of gossiping: which member it polls, when,
//! and how it uses the replies. A poll exchanges claims. If no member replies for long, the machine starts to gossip.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;

use super::messages::{ListedMachine, PollReply, PollRequest, digest_of_value};
use crate::chitchat::transport::{KeyScope, SealedTransport, sleep_until};
use crate::network::Wire;
use crate::pace::{Dice, SessionRenewal};
use crate::state::{Ended, GossipCommand, GossipState, Run};
use crate::system;

/// The longest interval between polls once the machine is ready.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between polls while the machine is joining.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The longest back-off after a round without replies. Meanwhile `meet` still polls newly discovered addresses.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How long a machine that has just started polls without a reply before it gossips.
const FIRST_GOSSIP_FALLBACK: Duration = Duration::from_secs(5);
/// The same timeout after a member has replied at least once, on top of `IDLE_INTERVAL`. It is jittered, so that only
/// a few machines start to gossip. Those are then members, which the others can poll.
const GOSSIP_FALLBACK: Duration = Duration::from_secs(60);
const MAX_DISCOVERED: usize = 64;
/// The number of servers that get a new claim at once.
const NEWS_FANOUT: usize = 5;
/// How many times an unanswered poll is repeated to the same server.
const MAX_REPEATS: u8 = 3;
/// Maximum number of servers in the round robin.
const MAX_SERVERS: usize = 12;
/// The shortest time until its next poll that a machine announces, in seconds.
const MIN_ANNOUNCED_SECONDS: u32 = 10;
/// The size of a poll's random number.
const POLL_NUMBER_BITS: u32 = 52;

/// How much of this machine's claim a poll carries.
#[derive(PartialEq, Eq)]
enum OwnClaim {
    Whole,
    Digest,
}

struct OpenPoll {
    to: SocketAddr,
    times_out_at: Instant,
}

/// One run of a server. The generation grows whenever the server restarts.
#[derive(PartialEq, Eq)]
struct ServerRun {
    address: SocketAddr,
    generation: u64,
}

struct MemberPoller {
    shared: Arc<GossipState>,
    dice: Dice,
    /// Addresses from discovery and from other quiet machines, newest first.
    discovered: VecDeque<SocketAddr>,
    /// Polls that await their reply, by their random number.
    open_polls: BTreeMap<u64, OpenPoll>,
    /// The servers whose last poll got no reply, and how often it has been repeated.
    repeats: BTreeMap<SocketAddr, u8>,
    next_poll_at: Instant,
    round_robin: usize,
    failures_in_a_row: u32,
    /// The interval between polls while the machine is ready. It doubles with each reply without news. News makes it
    /// short again, as more changes may follow, and a server that has restarted no longer knows whom to notify.
    interval: Duration,
    /// When this machine starts to gossip, unless a member answers first.
    gossip_fallback_at: Instant,
}

/// Polls until it must stop or start gossiping.
pub(crate) async fn run(
    run: Run,
    wire: Arc<dyn Wire>,
    commands: Arc<Mutex<mpsc::UnboundedReceiver<GossipCommand>>>,
) -> Ended {
    let mut commands = commands.lock().await;
    let shared = Arc::clone(&run.shared);
    let mut poll_queue = shared.poll_queue.lock().await;
    let mut should_gossip = shared.gossips.subscribe();
    // Stop answering the members' pings, because this machine is no longer a gossip member.
    shared.transport.sealer().forget_mark();
    let transport = SealedTransport { state: Arc::clone(&shared.transport), wire };
    let mut socket = match chitchat::transport::Transport::open(&transport, run.listen).await {
        Ok(socket) => socket,
        Err(error) => return Ended::NotStarted(error),
    };
    drop(transport);

    let mut renewal = SessionRenewal::new(system::now(), system::wall_milliseconds());
    let mut poller = MemberPoller::new(Arc::clone(&shared), Dice(run.seed));
    // Report to the servers now. Otherwise those that knew this machine from gossip would miss it until polled.
    poller.announce_claim().await;

    loop {
        if *should_gossip.borrow_and_update() {
            return Ended::ModeSwitched;
        }
        if renewal.start_if_due(system::now(), system::wall_milliseconds()) {
            shared.transport.renew_sessions();
        }
        let next_deadline = poller.next_deadline();
        tokio::select! {
            received = socket.recv() => match received {
                Ok((from, _)) => poller.redirect(from).await,
                Err(error) => return Ended::Chitchat(error),
            },
            Some(poll_message) = poll_queue.recv() => {
                let (from, ..) = poll_message;
                let is_gossiping = false;
                if let Some(reply) = shared.handle_poll_message(&poll_message, is_gossiping).await {
                    poller.handle_reply(from, &reply).await;
                }
            }
            () = shared.republished.notified() => poller.announce_claim().await,
            () = shared.transport.processed.notified() => shared.refresh_view(),
            _ = should_gossip.changed() => {}
            command = commands.recv() => match command {
                Some(GossipCommand::Meet(address)) => poller.meet(address).await,
                Some(GossipCommand::Shutdown) | None => return Ended::ShutdownRequested,
            },
            () = sleep_until(Some(next_deadline)) => poller.poll_due().await,
        }
    }
}

impl MemberPoller {
    fn new(shared: Arc<GossipState>, dice: Dice) -> Self {
        let mut poller = Self {
            shared,
            dice,
            discovered: VecDeque::new(),
            open_polls: BTreeMap::new(),
            repeats: BTreeMap::new(),
            next_poll_at: Instant::now(),
            round_robin: 0,
            failures_in_a_row: 0,
            interval: BUSY_INTERVAL,
            gossip_fallback_at: Instant::now(),
        };
        // The jitter comes from the poller's own dice, so this deadline is set last.
        poller.gossip_fallback_at = Instant::now() + poller.jittered(FIRST_GOSSIP_FALLBACK);
        poller
    }

    /// When the next poll is due or the first open one times out.
    fn next_deadline(&self) -> Instant {
        self.open_polls.values().map(|poll| poll.times_out_at).fold(self.next_poll_at, Instant::min)
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.server_runs().into_iter().map(|server| server.address).collect()
    }

    fn server_runs(&self) -> Vec<ServerRun> {
        let members = self.shared.knowledge().members();
        let servers = members.iter().filter(|member| !member.polls && member.is_server());
        servers
            .map(|server| ServerRun { address: server.address, generation: server.claim.generation })
            .collect()
    }

    fn awaits_reply(&self, from: SocketAddr) -> bool {
        self.open_polls.values().any(|poll| poll.to == from)
    }

    /// The addresses to poll: live servers, or else live members, or else any known machine.
    fn targets(&self) -> Vec<SocketAddr> {
        let servers = self.servers();
        if !servers.is_empty() {
            return servers;
        }
        let knowledge = self.shared.knowledge();
        let all: Vec<_> =
            knowledge.members().iter().filter(|member| !member.polls).map(|member| member.address).collect();
        if !all.is_empty() {
            return all;
        }
        let mut known: Vec<SocketAddr> =
            knowledge.addresses().into_iter().map(|(_, address)| address).collect();
        let only_discovered: Vec<_> =
            self.discovered.iter().copied().filter(|address| !known.contains(address)).collect();
        known.extend(only_discovered);
        known.retain(|address| *address != self.shared.address);
        known
    }

    /// Remembers an address from discovery, and polls it if no member is known yet.
    async fn meet(&mut self, address: SocketAddr) {
        if address == self.shared.address {
            return;
        }
        self.remember(address);
        // Poll a known address again, because its machine may have booted since.
        let knows_no_member = self.shared.knowledge().members().is_empty();
        // Machines with a retired token may know each other. The cluster must keep hearing of them all the same.
        if knows_no_member || self.shared.transport.list_refusers().contains(&address.ip()) {
            self.send_poll(address, OwnClaim::Whole).await;
        }
    }

    /// Sends the polls that are due. An unanswered poll is retried elsewhere.
    async fn poll_due(&mut self) {
        let now = Instant::now();
        let has_poll_timed_out = self.expire_polls(now);
        if self.gossip_fallback_at <= now && self.shared.set_unanswered(true) {
            tracing::info!("no member has answered this machine for a while");
            self.shared.refresh_view();
        }

        let targets = self.targets();
        if has_poll_timed_out && self.open_polls.is_empty() {
            self.record_failure(now, u32::try_from(targets.len()).unwrap_or(u32::MAX));
        }
        if self.next_poll_at > now {
            return;
        }
        self.next_poll_at = now + self.jittered(self.poll_interval());
        if !targets.is_empty() {
            self.round_robin = self.round_robin.wrapping_add(1);
            let own_claim = if self.failures_in_a_row > 0 { OwnClaim::Whole } else { OwnClaim::Digest };
            self.send_poll(targets[self.round_robin % targets.len()], own_claim).await;
        }
    }

    /// Closes the polls that have timed out, and marks those to servers for a repeat. Returns whether there were any.
    fn expire_polls(&mut self, now: Instant) -> bool {
        let count_before = self.open_polls.len();
        for poll in self.open_polls.values().filter(|poll| poll.times_out_at <= now) {
            self.repeats.entry(poll.to).or_default();
        }
        self.open_polls.retain(|_, poll| poll.times_out_at > now);

        let servers = self.servers();
        self.repeats.retain(|at, _| servers.contains(at));
        self.open_polls.len() < count_before
    }

    /// Counts a failure, and schedules the next poll. A round tries each target once without waiting, so that a member
    /// that returns answers in the next round. The wait between two rounds grows exponentially.
    fn record_failure(&mut self, now: Instant, target_count: u32) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        let round_length = target_count.max(1);
        let failed_rounds = self.failures_in_a_row / round_length;

        // Once every target has failed, no member counts as live.
        if failed_rounds > 0 {
            let has_changed = self.shared.knowledge().set_live_members(&[]);
            if has_changed {
                self.shared.refresh_view();
            }
        }

        let is_round_over = self.failures_in_a_row.is_multiple_of(round_length);
        let backoff = (BUSY_INTERVAL / 4 * 2_u32.pow(failed_rounds.min(8))).min(MAX_BACKOFF);
        let wait = if is_round_over { backoff } else { Duration::ZERO };
        self.next_poll_at = now + self.jittered(wait);
    }

    /// Repeats unanswered polls to servers, which would otherwise keep an old claim or count this machine as
    /// silent for minutes. This runs only after a reply, so it adds no traffic during an outage.
    async fn repeat_unanswered(&mut self) {
        for at in self.servers() {
            let is_open = self.awaits_reply(at);
            if let Some(count) = self.repeats.get_mut(&at)
                && *count < MAX_REPEATS
                && !is_open
            {
                *count += 1;
                self.send_poll(at, OwnClaim::Whole).await;
            }
        }
    }

    fn poll_interval(&self) -> Duration {
        let is_idle = self.shared.published().is_some_and(|published| published.is_idle());
        if is_idle { self.interval } else { BUSY_INTERVAL }
    }

    /// Varies a wait by up to a fifth, so that machines that booted together do not poll together forever.
    fn jittered(&mut self, wait: Duration) -> Duration {
        let part = u32::try_from(self.dice.roll() % 400).unwrap_or_default();
        wait * (800 + part) / 1_000
    }

    async fn send_poll(&mut self, at: SocketAddr, own_claim: OwnClaim) {
        let Some(published) = self.shared.published() else { return };
        let [(_, claim), _parameters] = &published.values;
        let servers = u32::try_from(self.targets().len()).unwrap_or(1).clamp(1, MAX_SERVERS as u32);
        // Tell the member when it is polled `again` at the latest: after 1.5 rounds of all targets at the slowest pace.
        // Otherwise the member would count slow polls as silence.
        let longest = if published.is_idle() { IDLE_INTERVAL } else { BUSY_INTERVAL };
        let again = longest * servers * 3 / 2;
        let poll = PollRequest {
            n: self.dice.roll() >> (u64::BITS - POLL_NUMBER_BITS),
            digest: digest_of_value(claim),
            claim: (own_claim == OwnClaim::Whole).then(|| claim.clone()),
            have: self.shared.knowledge().claim_digests(),
            again: u32::try_from(again.as_secs()).unwrap_or(u32::MAX).max(MIN_ANNOUNCED_SECONDS),
        };
        self.open_polls.insert(poll.n, OpenPoll { to: at, times_out_at: Instant::now() + REPLY_TIMEOUT });
        if let Some(bytes) = poll.signed(&self.shared.cluster, &self.shared.signer) {
            // A poll that cannot be sent times out and is retried elsewhere.
            let _ = self.shared.transport.send_message(at, &bytes, KeyScope::Group).await;
        }
    }

    /// Sends this machine's claim to several servers at once.
    async fn announce_claim(&mut self) {
        let targets = self.targets();
        for at in self.dice.choose(targets, NEWS_FANOUT) {
            self.send_poll(at, OwnClaim::Whole).await;
        }
    }

    async fn handle_reply(&mut self, from: SocketAddr, reply: &PollReply) {
        // A server that has news sends an unrequested reply, which only prompts this machine to poll.
        if reply.prompts && !self.awaits_reply(from) && self.targets().contains(&from) {
            self.send_poll(from, OwnClaim::Digest).await;
            return;
        }
        let Some(poll) = self.open_polls.remove(&reply.n) else { return };
        self.repeats.remove(&poll.to);
        if reply.quiet {
            // The responder is not a member, but knows where members were.
            reply.list.iter().filter(|member| !member.quiet).for_each(|member| self.remember(member.at));
            self.forget_member(poll.to);
            return;
        }

        let servers_before = self.server_runs();
        let has_news = self.apply_reply(reply);
        let has_more_to_fetch = reply.more || (!reply.values.is_empty() && self.lacks_listed_claim(reply));
        self.poll_if_servers_are_new(&servers_before, from).await;

        let wants_whole_claim = reply.tell;
        self.failures_in_a_row = 0;
        self.interval =
            if has_news || wants_whole_claim { BUSY_INTERVAL } else { IDLE_INTERVAL.min(self.interval * 2) };
        self.gossip_fallback_at = Instant::now() + IDLE_INTERVAL + self.jittered(GOSSIP_FALLBACK);

        let has_invitation_changed = self.shared.set_invited(reply.come);
        let was_unanswered = self.shared.set_unanswered(false);
        if has_news || has_invitation_changed || was_unanswered {
            self.shared.refresh_view();
        }

        if wants_whole_claim {
            self.send_poll(from, OwnClaim::Whole).await;
        } else if has_more_to_fetch {
            self.send_poll(from, OwnClaim::Digest).await;
        }
        self.repeat_unanswered().await;
        self.next_poll_at = Instant::now() + self.jittered(self.poll_interval());
    }

    /// Polls a new or restarted server at once, or it would count this machine as silent until the round robin
    /// reaches it. The others are then polled too, because more servers make each round longer.
    async fn poll_if_servers_are_new(&mut self, servers_before: &[ServerRun], just_polled: SocketAddr) {
        let servers = self.server_runs();
        if servers.iter().all(|server| servers_before.contains(server) || server.address == just_polled) {
            return;
        }
        for server in servers.into_iter().take(MAX_SERVERS) {
            let own_claim = if servers_before.contains(&server) { OwnClaim::Digest } else { OwnClaim::Whole };
            self.send_poll(server.address, own_claim).await;
        }
    }

    /// Removes a machine that no longer gossips from the members. It still answers, so it never times out.
    fn forget_member(&self, at: SocketAddr) {
        let mut members = self.shared.knowledge().members();
        members.retain(|member| member.polls || member.address != at);

        let remaining: Vec<ListedMachine> = members
            .iter()
            .map(|member| ListedMachine {
                digest: digest_of_value(&member.value),
                at: member.address,
                quiet: member.polls,
            })
            .collect();
        let has_changed = self.shared.knowledge().set_live_members(&remaining);
        if has_changed {
            self.shared.refresh_view();
        }
    }

    /// Stores a reply's values and its list of live machines. Returns whether it had news.
    fn apply_reply(&self, reply: &PollReply) -> bool {
        let mut knowledge = self.shared.knowledge();
        let mut has_news = false;
        for (key, value) in &reply.values {
            if knowledge.accept(key, value) {
                has_news = true;
            }
        }
        // A reply that says `same` has no list.
        if reply.same {
            return has_news;
        }
        let has_list_changed = knowledge.set_live_members(&reply.list);
        has_news || has_list_changed
    }

    fn lacks_listed_claim(&self, reply: &PollReply) -> bool {
        let known_digests = self.shared.knowledge().claim_digests();
        !reply.same && reply.list.iter().any(|member| !known_digests.contains(&member.digest))
    }

    /// Answers an unknown machine that tries to gossip with this one, with the known members and cluster.
    async fn redirect(&self, from: SocketAddr) {
        let known = self.shared.knowledge().members().iter().any(|member| member.address == from);
        if !known && let Some(reply) = self.shared.build_redirect(from) {
            // The peer greets again if this is lost.
            let _ = self.shared.transport.send_message(from, &reply, KeyScope::Group).await;
        }
    }

    fn remember(&mut self, address: SocketAddr) {
        if !self.discovered.contains(&address) {
            self.discovered.truncate(MAX_DISCOVERED - 1);
            self.discovered.push_front(address);
        }
    }
}
