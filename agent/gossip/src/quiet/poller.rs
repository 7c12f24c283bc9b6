//! The loop of a "quiet" machine, which polls gossip members instead of gossiping: which member it polls, when,
//! and how it uses the replies. A poll exchanges claims (the signed state that each machine publishes).

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;

use super::messages::{Listed, PollReply, PollRequest, name_of};
use crate::chitchat::transport::{KeyScope, SealedTransport, sleep_until};
use crate::network::Wire;
use crate::pace::{Dice, Renewal};
use crate::state::{Ended, GossipCommand, GossipState, Run};
use crate::system;

/// The longest interval between polls once the machine is ready.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between polls while the machine is joining.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The longest back-off after a round without replies. While no member is known, greeting a candidate also
/// polls it.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How long a machine that has just started polls without a reply before it gossips.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout before gossiping once a member has replied. The first machines to gossip then answer the others.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The most addresses from discovery to remember.
const MAX_DISCOVERED: usize = 64;
/// The number of servers that get a new claim at once.
const NEWS_FANOUT: usize = 5;
/// How many times an unanswered poll is repeated to the same server.
const MAX_REPEATS: u8 = 3;
/// Maximum number of servers in the round robin.
const MAX_SERVERS: usize = 12;

struct MemberPoller {
    shared: Arc<GossipState>,
    dice: Dice,
    /// Addresses from discovery and from other quiet machines, newest first.
    met: VecDeque<SocketAddr>,
    /// Polls that await their reply, by their random number: where and when each was sent.
    open: BTreeMap<u64, (SocketAddr, Instant)>,
    /// The servers whose last poll got no reply, and how often it has been repeated.
    repeats: BTreeMap<SocketAddr, u8>,
    /// When the next regular poll is due.
    next: Instant,
    turn: usize,
    /// Consecutive unanswered polls.
    failed: u32,
    /// The interval between polls while the machine is ready. News resets it, and it doubles with every other
    /// reply. It starts short because more changes may follow, and a restarted server knows no machine to prompt.
    interval: Duration,
    /// When this machine starts to gossip, unless a member answers first.
    alone: Instant,
}

/// Polls until it must stop or start gossiping.
pub(crate) async fn run(
    run: Run,
    wire: Arc<dyn Wire>,
    commands: Arc<Mutex<mpsc::UnboundedReceiver<GossipCommand>>>,
) -> Ended {
    let (mut commands, shared) = (commands.lock().await, Arc::clone(&run.shared));
    let mut post = shared.post.lock().await;
    let mut gossips = shared.gossips.subscribe();
    shared.link.sealer().forget_mark();
    let transport = SealedTransport { link: Arc::clone(&shared.link), wire };
    let mut socket = match chitchat::transport::Transport::open(&transport, run.listen).await {
        Ok(socket) => socket,
        Err(error) => return Ended::NotStarted(error),
    };
    drop(transport);
    let mut renewal = Renewal::new(system::now(), system::wall_milliseconds());
    let mut asker = MemberPoller {
        shared: Arc::clone(&shared),
        dice: Dice(run.dice),
        met: VecDeque::new(),
        open: BTreeMap::new(),
        repeats: BTreeMap::new(),
        next: Instant::now(),
        turn: 0,
        failed: 0,
        interval: BUSY_INTERVAL,
        alone: Instant::now(),
    };
    asker.alone = Instant::now() + asker.jittered(FIRST_ANSWER_TIMEOUT);
    // Report to the servers now. Otherwise those that knew this machine from gossip would miss it until polled.
    asker.tell_news().await;
    loop {
        if *gossips.borrow_and_update() {
            return Ended::Turned;
        }
        if renewal.is_due(system::now(), system::wall_milliseconds()) {
            shared.link.renew();
        }
        let due = asker.due();
        tokio::select! {
            received = socket.recv() => match received {
                Ok((from, _)) => asker.redirect(from).await,
                Err(error) => return Ended::Chitchat(error),
            },
            Some(poll_message) = post.recv() => {
                if let Some(answer) = shared.serve(&poll_message, false).await {
                    asker.handle_reply(poll_message.0, &answer).await;
                }
            }
            () = shared.republished.notified() => asker.tell_news().await,
            () = shared.link.processed.notified() => shared.show(),
            _ = gossips.changed() => {}
            command = commands.recv() => match command {
                Some(GossipCommand::Meet(address)) => asker.meet(address).await,
                Some(GossipCommand::Shutdown) | None => return Ended::Asked,
            },
            () = sleep_until(Some(due)) => asker.poll_due().await,
        }
    }
}

impl MemberPoller {
    /// When the next poll is due or the first open one times out.
    fn due(&self) -> Instant {
        let late = self.open.values().map(|(_, at)| *at + REPLY_TIMEOUT).min();
        late.map_or(self.next, |late| late.min(self.next))
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.server_generations().into_iter().map(|(at, _)| at).collect()
    }

    fn server_generations(&self) -> Vec<(SocketAddr, u64)> {
        let members = self.shared.knowledge().members();
        let servers = members.iter().filter(|one| !one.quiet && one.serves());
        servers.map(|one| (one.at, one.claim.generation)).collect()
    }

    fn awaits_reply(&self, from: SocketAddr) -> bool {
        self.open.values().any(|(asked, _)| *asked == from)
    }

    /// The addresses to poll: live servers, or else live members, or else any known machine.
    fn targets(&self) -> Vec<SocketAddr> {
        let servers = self.servers();
        if !servers.is_empty() {
            return servers;
        }
        let knowledge = self.shared.knowledge();
        let all: Vec<_> = knowledge.members().iter().filter(|one| !one.quiet).map(|one| one.at).collect();
        if !all.is_empty() {
            return all;
        }
        let mut known: Vec<SocketAddr> =
            knowledge.addresses().into_iter().map(|(_, address)| address).collect();
        known.extend(self.met.iter().copied().filter(|address| !known.contains(address)).collect::<Vec<_>>());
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
            self.ask(address, true).await;
        }
    }

    /// Sends the polls that are due. An unanswered poll is retried elsewhere.
    async fn poll_due(&mut self) {
        let now = Instant::now();
        let late: Vec<u64> =
            self.open.iter().filter(|(_, (_, at))| *at + REPLY_TIMEOUT <= now).map(|(n, _)| *n).collect();
        let silent: Vec<SocketAddr> =
            late.iter().filter_map(|number| Some(self.open.remove(number)?.0)).collect();
        self.note_unanswered(&silent);
        if self.alone <= now && self.shared.set_unanswered(true) {
            tracing::info!("no member has answered this machine for a while");
            self.shared.show();
        }
        let targets = self.targets();
        if !late.is_empty() && self.open.is_empty() {
            self.failed = self.failed.saturating_add(1);
            let all = u32::try_from(targets.len()).unwrap_or(u32::MAX);
            if self.failed >= all && self.shared.knowledge().list(&[]) {
                self.shared.show();
            }
            // Try every target once, then back off exponentially. A member that returns answers in the next round.
            let (rounds, within) = ((self.failed / all.max(1)).min(8), self.failed % all.max(1));
            let wait = if within == 0 {
                (BUSY_INTERVAL * 2_u32.pow(rounds) / 4).min(MAX_BACKOFF)
            } else {
                Duration::ZERO
            };
            self.next = now + self.jittered(wait);
        }
        if self.next > now {
            return;
        }
        self.next = now + self.jittered(self.pace());
        if !targets.is_empty() {
            self.turn = self.turn.wrapping_add(1);
            let sends_claim = self.failed > 0;
            self.ask(targets[self.turn % targets.len()], sends_claim).await;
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
                self.ask(at, true).await;
            }
        }
    }

    fn pace(&self) -> Duration {
        let is_idle = self.shared.published().is_some_and(|published| published.is_idle());
        if is_idle { self.interval } else { BUSY_INTERVAL }
    }

    /// Varies a wait by up to a fifth, so that machines that booted together do not poll together forever.
    fn jittered(&mut self, wait: Duration) -> Duration {
        let part = u32::try_from(self.dice.roll() % 400).unwrap_or_default();
        wait * (800 + part) / 1_000
    }

    /// Sends one poll. With `sends_claim` it carries this machine's whole claim, and not only the digest.
    async fn ask(&mut self, at: SocketAddr, sends_claim: bool) {
        let Some(published) = self.shared.published() else { return };
        let claim = &published.values[0].1;
        let servers = u32::try_from(self.targets().len()).unwrap_or(1).clamp(1, MAX_SERVERS as u32);
        // Announce the longest interval, because the member must not count slower polls as silence.
        let longest = if published.is_idle() { IDLE_INTERVAL } else { BUSY_INTERVAL };
        let again = longest * servers * 3 / 2;
        let question = PollRequest {
            n: self.dice.roll() >> 12,
            digest: name_of(claim),
            claim: sends_claim.then(|| claim.clone()),
            have: self.shared.knowledge().names(),
            again: u32::try_from(again.as_secs()).unwrap_or(u32::MAX).max(10),
        };
        self.open.insert(question.n, (at, Instant::now()));
        if let Some(bytes) = question.signed(&self.shared.cluster, &self.shared.signer) {
            // A poll that cannot be sent times out and is retried elsewhere.
            let _ = self.shared.link.write(at, &bytes, KeyScope::Group).await;
        }
    }

    /// Sends this machine's claim to several servers at once.
    async fn tell_news(&mut self) {
        let targets = self.targets();
        for at in self.dice.choose(targets, NEWS_FANOUT) {
            self.ask(at, true).await;
        }
    }

    async fn handle_reply(&mut self, from: SocketAddr, answer: &PollReply) {
        if answer.prompts && !self.awaits_reply(from) && self.targets().contains(&from) {
            return self.ask(from, false).await;
        }
        let Some((asked, _)) = self.open.remove(&answer.n) else { return };
        self.repeats.remove(&asked);
        if answer.quiet {
            // The responder is not a member, but knows where members were.
            answer.list.iter().filter(|one| !one.quiet).for_each(|one| self.remember(one.at));
            self.forget_member(asked);
            return;
        }
        let known = self.server_generations();
        let (mut changed, lacks_claim) = self.learn(answer);
        let servers = self.server_generations();
        if servers.iter().any(|server| server.0 != from && !known.contains(server)) {
            // Poll a new or restarted server at once, or it would count this machine as silent until the round
            // robin reaches it. Poll the others too, because more servers make each round longer.
            for server in servers.into_iter().take(MAX_SERVERS) {
                self.ask(server.0, !known.contains(&server)).await;
            }
        }
        self.failed = 0;
        self.interval =
            if changed || answer.tell { BUSY_INTERVAL } else { IDLE_INTERVAL.min(self.interval * 2) };
        self.alone = Instant::now() + IDLE_INTERVAL + self.jittered(ANSWER_TIMEOUT);
        changed |= self.shared.set_invited(answer.come) | self.shared.set_unanswered(false);
        if changed {
            self.shared.show();
        }
        if answer.tell || answer.more || lacks_claim && !answer.values.is_empty() {
            self.ask(from, answer.tell).await;
        }
        self.repeat_unanswered().await;
        self.next = Instant::now() + self.jittered(self.pace());
    }

    /// Removes a machine that no longer gossips from the members. It still answers polls, so no timeout would do
    /// so.
    fn forget_member(&self, at: SocketAddr) {
        let mut members = self.shared.knowledge().members();
        members.retain(|one| one.quiet || one.at != at);

        let remaining: Vec<Listed> = members
            .iter()
            .map(|one| Listed { digest: name_of(&one.value), at: one.at, quiet: one.quiet })
            .collect();
        let has_changed = self.shared.knowledge().list(&remaining);
        if has_changed {
            self.shared.show();
        }
    }

    /// Applies a reply. Returns whether it had news, and whether a listed claim is still missing.
    fn learn(&self, answer: &PollReply) -> (bool, bool) {
        let mut knowledge = self.shared.knowledge();
        let mut changed = false;
        for (key, value) in &answer.values {
            changed |= knowledge.accept(key, value);
        }
        if answer.same {
            return (changed, false);
        }
        changed |= knowledge.list(&answer.list);
        let names = knowledge.names();
        (changed, answer.list.iter().any(|one| !names.contains(&one.digest)))
    }

    /// Answers an unknown machine's greeting with the known members and cluster.
    async fn redirect(&self, from: SocketAddr) {
        let known = self.shared.knowledge().members().iter().any(|one| one.at == from);
        if !known && let Some(answer) = self.shared.pointer(from) {
            // The peer greets again if this is lost.
            let _ = self.shared.link.write(from, &answer, KeyScope::Group).await;
        }
    }

    fn remember(&mut self, address: SocketAddr) {
        if !self.met.contains(&address) {
            self.met.truncate(MAX_DISCOVERED - 1);
            self.met.push_front(address);
        }
    }
}
