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
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The same timeout after a member has replied at least once, on top of `IDLE_INTERVAL`. It is jittered, so that only
/// a few machines start to gossip. Those are then members, which the others can poll.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_DISCOVERED: usize = 64;
/// The number of servers that get a new claim at once.
const NEWS_FANOUT: usize = 5;
/// How many times an unanswered poll is repeated to the same server.
const MAX_REPEATS: u8 = 3;
/// Maximum number of servers in the round robin.
const MAX_SERVERS: usize = 12;

/// How much of this machine's claim a poll carries.
#[derive(PartialEq, Eq)]
enum OwnClaim {
    Whole,
    Digest,
}

struct MemberPoller {
    shared: Arc<GossipState>,
    dice: Dice,
    /// Addresses from discovery and from other quiet machines, newest first.
    discovered: VecDeque<SocketAddr>,
    /// Polls that await their reply, by their random number: where and when each was sent.
    open_polls: BTreeMap<u64, (SocketAddr, Instant)>,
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
    let transport = SealedTransport { link: Arc::clone(&shared.transport), wire };
    let mut socket = match chitchat::transport::Transport::open(&transport, run.listen).await {
        Ok(socket) => socket,
        Err(error) => return Ended::NotStarted(error),
    };
    drop(transport);
    let mut renewal = SessionRenewal::new(system::now(), system::wall_milliseconds());
    let mut poller = MemberPoller {
        shared: Arc::clone(&shared),
        dice: Dice(run.seed),
        discovered: VecDeque::new(),
        open_polls: BTreeMap::new(),
        repeats: BTreeMap::new(),
        next_poll_at: Instant::now(),
        round_robin: 0,
        failures_in_a_row: 0,
        interval: BUSY_INTERVAL,
        gossip_fallback_at: Instant::now(),
    };
    poller.gossip_fallback_at = Instant::now() + poller.jittered(FIRST_ANSWER_TIMEOUT);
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
                let is_member = false;
                if let Some(reply) = shared.handle_poll_message(&poll_message, is_member).await {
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
    /// When the next poll is due or the first open one times out.
    fn next_deadline(&self) -> Instant {
        let timeouts = self.open_polls.values().map(|(_, sent_at)| *sent_at + REPLY_TIMEOUT);
        timeouts.fold(self.next_poll_at, Instant::min)
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.server_generations().into_iter().map(|(at, _)| at).collect()
    }

    /// Each server's address and generation, which grows whenever the server restarts.
    fn server_generations(&self) -> Vec<(SocketAddr, u64)> {
        let members = self.shared.knowledge().members();
        let servers = members.iter().filter(|member| !member.polls && member.is_server());
        servers.map(|member| (member.address, member.claim.generation)).collect()
    }

    fn awaits_reply(&self, from: SocketAddr) -> bool {
        self.open_polls.values().any(|(asked, _)| *asked == from)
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
        if self.shared.knowledge().members().is_empty() {
            self.send_poll(address, OwnClaim::Whole).await;
        }
    }

    /// Sends the polls that are due. An unanswered poll is retried elsewhere.
    async fn poll_due(&mut self) {
        let now = Instant::now();
        let overdue = self.open_polls.iter().filter(|(_, (_, sent_at))| *sent_at + REPLY_TIMEOUT <= now);
        let timed_out: Vec<u64> = overdue.map(|(number, _)| *number).collect();
        let silent: Vec<SocketAddr> =
            timed_out.iter().filter_map(|number| Some(self.open_polls.remove(number)?.0)).collect();
        self.note_unanswered(&silent);
        if self.gossip_fallback_at <= now && self.shared.set_unanswered(true) {
            tracing::info!("no member has answered this machine for a while");
            self.shared.refresh_view();
        }
        let targets = self.targets();
        if !timed_out.is_empty() && self.open_polls.is_empty() {
            self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
            let target_count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
            // Once every target has failed, no member counts as live.
            if self.failures_in_a_row >= target_count && self.shared.knowledge().set_live_members(&[]) {
                self.shared.refresh_view();
            }
            // Try every target once, then back off exponentially. A member that returns answers in the next round.
            let rounds = (self.failures_in_a_row / target_count.max(1)).min(8);
            let is_round_over = self.failures_in_a_row.is_multiple_of(target_count.max(1));
            let wait = if is_round_over {
                (BUSY_INTERVAL * 2_u32.pow(rounds) / 4).min(MAX_BACKOFF)
            } else {
                Duration::ZERO
            };
            self.next_poll_at = now + self.jittered(wait);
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

    fn note_unanswered(&mut self, silent: &[SocketAddr]) {
        for at in silent {
            self.repeats.entry(*at).or_default();
        }

        let servers = self.servers();
        self.repeats.retain(|at, _| servers.contains(at));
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
            n: self.dice.roll() >> 12,
            digest: digest_of_value(claim),
            claim: (own_claim == OwnClaim::Whole).then(|| claim.clone()),
            have: self.shared.knowledge().claim_digests(),
            again: u32::try_from(again.as_secs()).unwrap_or(u32::MAX).max(10),
        };
        self.open_polls.insert(poll.n, (at, Instant::now()));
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
            return self.send_poll(from, OwnClaim::Digest).await;
        }
        let Some((asked, _)) = self.open_polls.remove(&reply.n) else { return };
        self.repeats.remove(&asked);
        if reply.quiet {
            // The responder is not a member, but knows where members were.
            reply.list.iter().filter(|member| !member.quiet).for_each(|member| self.remember(member.at));
            self.forget_member(asked);
            return;
        }
        let servers_before = self.server_generations();
        let (mut changed, lacks_claim) = self.apply_reply(reply);
        let servers = self.server_generations();
        if servers.iter().any(|server| server.0 != from && !servers_before.contains(server)) {
            // Poll a new or restarted server at once, or it would count this machine as silent until the round
            // robin reaches it. Poll the others too, because more servers make each round longer.
            for server in servers.into_iter().take(MAX_SERVERS) {
                let own_claim =
                    if servers_before.contains(&server) { OwnClaim::Digest } else { OwnClaim::Whole };
                self.send_poll(server.0, own_claim).await;
            }
        }
        let wants_whole_claim = reply.tell;
        self.failures_in_a_row = 0;
        self.interval =
            if changed || wants_whole_claim { BUSY_INTERVAL } else { IDLE_INTERVAL.min(self.interval * 2) };
        self.gossip_fallback_at = Instant::now() + IDLE_INTERVAL + self.jittered(ANSWER_TIMEOUT);
        changed |= self.shared.set_invited(reply.come) | self.shared.set_unanswered(false);
        if changed {
            self.shared.refresh_view();
        }
        let has_more_to_fetch = reply.more || (lacks_claim && !reply.values.is_empty());
        if wants_whole_claim {
            self.send_poll(from, OwnClaim::Whole).await;
        } else if has_more_to_fetch {
            self.send_poll(from, OwnClaim::Digest).await;
        }
        self.repeat_unanswered().await;
        self.next_poll_at = Instant::now() + self.jittered(self.poll_interval());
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

    /// Applies a reply. Returns whether it had news, and whether a listed claim is still missing.
    fn apply_reply(&self, reply: &PollReply) -> (bool, bool) {
        let mut knowledge = self.shared.knowledge();
        let mut changed = false;
        for (key, value) in &reply.values {
            changed |= knowledge.accept(key, value);
        }
        if reply.same {
            return (changed, false);
        }
        changed |= knowledge.set_live_members(&reply.list);
        let known_digests = knowledge.claim_digests();
        (changed, reply.list.iter().any(|member| !known_digests.contains(&member.digest)))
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
