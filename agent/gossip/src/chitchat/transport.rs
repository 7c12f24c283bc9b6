//! chitchat's transport over a [`Wire`], with every message sealed (encrypted and authenticated). Invalid and
//! unwanted datagrams are counted and dropped, because an error from `recv` would end gossip permanently.
//!
//! The socket also carries pings, discovery probes, direct messages (mail), and the polls of machines that do not
//! gossip. To "greet" a member is to start a gossip exchange with it (chitchat's SYN), and a throttle limits those.
//! An "incarnation" is one run of a member. A "refusal" is a member's report that this node's token is retired.
//! An "orphan" is a member that is no server and knows no live server.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use muster_core::gossip::{GossipCounters, MAX_GOSSIP_MEMBERS};
use muster_core::types;
use muster_core::types::lock;
use tokio::sync::{Notify, broadcast, mpsc};
use tokio::time::Instant;

use crate::keys::GossipKeys;
use crate::network::Wire;
use crate::quiet::messages::is_poll_message;
use crate::seal::ping::IncarnationMark;
use crate::seal::{Datagram, MAX_DATAGRAM, Opened, Sealer};
use crate::system;

/// The prefix that marks a message as mail. Older versions drop such messages.
pub(crate) const MAIL_PREFIX: &[u8] = b"muster@1";
/// Maximum number of unread mail messages. The oldest are dropped.
const MAX_MAIL: usize = 64;
/// Maximum number of unsent replies, and of stored pongs, refusals and probe answers. The excess is dropped.
const MAX_OUTBOX: usize = 512;
/// How long a datagram proves that a member is at its address. Kubernetes takes longer to notice a silent machine.
const ADDRESS_PROOF_LIFETIME: Duration = Duration::from_secs(30);
/// Consecutive receive errors after which the socket counts as broken.
const MAX_ERRORS: u32 = 64;
/// Gossip intervals between two rounds of greetings in an idle group. Such rounds deliver updates that were lost.
const IDLE_ROUND_INTERVALS: u32 = 10;
/// Maximum number of compressed blocks in one message. Each may unpack to 64 KiB; chitchat fills a block with
/// 16 KiB, and its largest message holds some 25 of them. Without a bound one message unpacks to gigabytes.
const MAX_BLOCKS: usize = 64;

/// The gossip could not be started; nothing runs.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address is in use, or does not belong to this host.
    #[error("cannot listen for gossip on UDP {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    /// The kernel gave no random bytes for the session.
    #[error("cannot draw a gossip session")]
    Random(#[source] std::io::Error),
}

/// A sealer with a new random session.
pub(crate) fn new_sealer(keys: &GossipKeys, cluster: &str) -> Result<Sealer, StartError> {
    let session = system::random().map_err(StartError::Random)?;
    let secret = system::random().map_err(StartError::Random)?;
    Ok(Sealer::new(keys, cluster, session, secret))
}

/// Limits chitchat's own rounds. chitchat greets three live members per interval, whatever the group's size.
/// In a small group that is every member, so the same news is sent several times. Rounds that Muster
/// requests, and greetings of members that are not live, are always sent.
#[derive(Debug, Default)]
struct Throttle {
    interval: Duration,
    live: HashSet<SocketAddr>,
    /// For each address, how many greetings Muster has requested. Those bypass the limit.
    requested_greetings: HashMap<SocketAddr, u32>,
    round_began_at: Option<Instant>,
    greetings_in_round: usize,
    /// Whether the group has had no news for a while.
    is_idle: bool,
}

impl Throttle {
    /// Whether a greeting may be sent now. If so, it is counted.
    fn try_greet(&mut self, now: Instant, to: SocketAddr) -> bool {
        if let Some(times) = self.requested_greetings.get_mut(&to) {
            *times -= 1;
            if *times == 0 {
                self.requested_greetings.remove(&to);
            }
            return true;
        }
        if !self.live.contains(&to) {
            return true;
        }
        let intervals = if self.is_idle { IDLE_ROUND_INTERVALS } else { 1 };
        let max_greetings = if self.is_idle { 1 } else { greetings_per_interval(self.live.len()) };
        // A round is half an interval short, so that the next one may come slightly early.
        let round = self.interval * (2 * intervals - 1) / 2;
        if self.round_began_at.is_none_or(|round_began_at| now.duration_since(round_began_at) >= round) {
            self.round_began_at = Some(now);
            self.greetings_in_round = 0;
        }
        self.greetings_in_round += 1;
        self.greetings_in_round <= max_greetings
    }
}

/// Enough greetings for the failure detector to get each member's heartbeat several times within its timeout.
fn greetings_per_interval(live: usize) -> usize {
    if live < 12 { 2 } else { 3 }
}

/// The key under which a message travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyScope {
    /// The group's key, which needs the cluster token.
    Group,
    /// The workers' key.
    Workers,
}

/// A poll or its reply, with its source and key.
pub(crate) type PollMessage = (SocketAddr, Vec<u8>, KeyScope);

/// State shared by the transport, the gossip task and the handle. It outlives restarts of chitchat.
pub(crate) struct TransportState {
    counters: Mutex<GossipCounters>,
    /// Notified after each message that chitchat has processed.
    pub(crate) processed: Notify,
    sealer: Mutex<Sealer>,
    /// Seals messages for machines that have only a worker token.
    worker_sealer: Option<Mutex<Sealer>>,
    /// Incoming polls and replies.
    poll_sender: mpsc::Sender<PollMessage>,
    pub(crate) mail: broadcast::Sender<Vec<u8>>,
    /// The wire of the current run, for probes. The reference is weak because its address must be free for
    /// the next run.
    wire: Mutex<Option<Weak<dyn Wire>>>,
    /// Announces the addresses that have answered a probe.
    probe_answers: broadcast::Sender<SocketAddr>,
    /// Incarnations that answered a ping since the last `take_pongs`.
    pongs: Mutex<HashSet<IncarnationMark>>,
    /// Whether a member has reported an unresponsive peer since the last `take_alarm`.
    alarmed: AtomicBool,
    /// The senders of refusals, and whether each was an orphan at its last refusal.
    refusals: Mutex<BTreeMap<IpAddr, bool>>,
    throttle: Mutex<Throttle>,
    started_at: Instant,
}

impl TransportState {
    pub(crate) fn new(
        sealer: Sealer,
        worker_sealer: Option<Sealer>,
        poll_sender: mpsc::Sender<PollMessage>,
        interval: Duration,
    ) -> Self {
        Self {
            counters: Mutex::default(),
            processed: Notify::new(),
            sealer: Mutex::new(sealer),
            worker_sealer: worker_sealer.map(Mutex::new),
            poll_sender,
            mail: broadcast::Sender::new(MAX_MAIL),
            wire: Mutex::new(None),
            probe_answers: broadcast::Sender::new(MAX_OUTBOX),
            pongs: Mutex::default(),
            alarmed: AtomicBool::new(false),
            refusals: Mutex::default(),
            throttle: Mutex::new(Throttle { interval, ..Throttle::default() }),
            started_at: Instant::now(),
        }
    }

    /// Locks the counters. No other lock may be taken while this one is held.
    pub(crate) fn counters(&self) -> MutexGuard<'_, GossipCounters> {
        lock(&self.counters)
    }

    fn count_sent(&self, datagram: &Datagram) {
        let mut counters = self.counters();
        counters.sent_datagrams += 1;
        counters.sent_bytes += datagram.bytes.len() as u64;
    }

    pub(crate) fn sealer(&self) -> MutexGuard<'_, Sealer> {
        lock(&self.sealer)
    }

    fn worker_sealer(&self) -> Option<MutexGuard<'_, Sealer>> {
        Some(lock(self.worker_sealer.as_ref()?))
    }

    /// Starts new sessions, because after a clock jump the machine may be a snapshot whose counters repeat.
    pub(crate) fn renew_sessions(&self) {
        if let Ok(session) = system::random() {
            self.sealer().renew(session);
        }
        if let (Some(mut worker_sealer), Ok(session)) = (self.worker_sealer(), system::random()) {
            worker_sealer.renew(session);
        }
    }

    /// The scope that workers can read, too. On a machine with only a worker token, that is its `Group` key.
    pub(crate) fn common_key_scope(&self) -> KeyScope {
        if self.worker_sealer.is_some() { KeyScope::Workers } else { KeyScope::Group }
    }

    /// Passes on a message that is not for chitchat. It does not wait for a slow consumer: the sender retries.
    fn deliver(&self, from: SocketAddr, bytes: Vec<u8>, scope: KeyScope) {
        match bytes.strip_prefix(MAIL_PREFIX) {
            Some(message) => drop(self.mail.send(message.to_vec())),
            None => drop(self.poll_sender.try_send((from, bytes, scope))),
        }
    }

    /// Sends a poll, its reply, or a message of the mailbox.
    pub(crate) async fn send_message(
        &self,
        to: SocketAddr,
        message: &[u8],
        scope: KeyScope,
    ) -> io::Result<()> {
        let mut datagrams = Vec::new();
        let sealed = match (scope, self.worker_sealer()) {
            (KeyScope::Group, _) => self.sealer().seal(self.now(), to, message, &mut datagrams),
            (KeyScope::Workers, Some(mut sealer)) => sealer.seal(self.now(), to, message, &mut datagrams),
            (KeyScope::Workers, None) => return Ok(()),
        };
        sealed.map_err(io::Error::other)?;
        for datagram in datagrams {
            self.send(datagram).await?;
        }
        Ok(())
    }

    /// When the missing fragments of a partial message must next be requested.
    fn next_fragment_request_at(&self) -> Option<Instant> {
        let due_for_workers = self.worker_sealer().and_then(|sealer| sealer.next_request_at());
        let due = self.sealer().next_request_at().into_iter().chain(due_for_workers).min()?;
        Some(self.started_at + due.since_origin())
    }

    fn throttle(&self) -> MutexGuard<'_, Throttle> {
        lock(&self.throttle)
    }

    /// Addresses from which members have sent recently.
    pub(crate) fn recent_senders(&self) -> BTreeSet<IpAddr> {
        let mut recent_senders = self.sealer().recent_senders(self.now(), ADDRESS_PROOF_LIFETIME);
        if let Some(worker_sealer) = self.worker_sealer() {
            recent_senders.extend(worker_sealer.recent_senders(self.now(), ADDRESS_PROOF_LIFETIME));
        }
        recent_senders
    }

    /// The machines that this node has just refused for their retired token.
    pub(crate) fn list_refused(&self) -> Vec<IpAddr> {
        let mut refused = self.sealer().list_refused(self.now());
        if let Some(worker_sealer) = self.worker_sealer() {
            refused.extend(worker_sealer.list_refused(self.now()));
        }
        refused.sort_unstable();
        refused.dedup();
        refused
    }

    /// The members that have refused this node's token.
    pub(crate) fn list_refusers(&self) -> Vec<IpAddr> {
        lock(&self.refusals).keys().copied().collect()
    }

    /// Exempts the next greeting to this address from the throttle.
    pub(crate) fn allow_greeting(&self, address: SocketAddr) {
        *self.throttle().requested_greetings.entry(address).or_default() += 1;
    }

    pub(crate) fn set_live(&self, live: HashSet<SocketAddr>) {
        self.throttle().live = live;
    }

    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.throttle().is_idle = is_idle;
    }

    /// Sends a probe; `source` is the address that it leaves from.
    pub(crate) async fn probe(&self, source: IpAddr, to: SocketAddr) -> io::Result<()> {
        let probe = self.sealer().probe(self.now(), source, to).map_err(io::Error::other)?;
        self.send(probe).await
    }

    pub(crate) async fn ping(&self, to: SocketAddr, mark: IncarnationMark) -> io::Result<()> {
        let ping = self.sealer().ping(self.now(), to, mark).map_err(io::Error::other)?;
        self.send(ping).await
    }

    /// Alerts a member that some peer does not answer.
    pub(crate) async fn alarm(&self, to: SocketAddr) -> io::Result<()> {
        let alarm = self.sealer().alarm(to).map_err(io::Error::other)?;
        self.send(alarm).await
    }

    /// Whether a member has raised the alarm since the last call.
    pub(crate) fn take_alarm(&self) -> bool {
        self.alarmed.swap(false, Ordering::Relaxed)
    }

    /// Whether any refusal has arrived, and the address of one sender if all senders are orphans.
    pub(crate) fn read_refusals(&self) -> (bool, Option<IpAddr>) {
        let refusals = lock(&self.refusals);
        let are_all_orphans = refusals.values().all(|is_orphan| *is_orphan);
        let orphaned_reporter = if are_all_orphans { refusals.keys().next().copied() } else { None };
        (!refusals.is_empty(), orphaned_reporter)
    }

    fn record_refusal(&self, from: IpAddr, by_orphan: bool) {
        let mut refusals = lock(&self.refusals);
        if refusals.is_empty() {
            tracing::warn!("a member of the cluster says that this machine's token is retired");
        }
        // A full list drops an orphan first, because a server's report must not get lost.
        refusals.insert(from, by_orphan);
        if refusals.len() > MAX_OUTBOX
            && let Some((&dropped, _)) = refusals.iter().max_by_key(|(_, is_orphan)| **is_orphan)
        {
            refusals.remove(&dropped);
        }
        drop(refusals);
        self.processed.notify_one();
    }

    pub(crate) fn rotate(&self, keys: &GossipKeys) {
        self.sealer().rotate(keys);
        // The refusals applied to the previous key.
        lock(&self.refusals).clear();
    }

    async fn send(&self, datagram: Datagram) -> io::Result<()> {
        let wire = lock(&self.wire).as_ref().and_then(Weak::upgrade);
        let wire = wire.ok_or_else(|| io::Error::other("gossip is starting"))?;
        wire.send_to(&datagram.bytes, datagram.to).await?;
        self.count_sent(&datagram);
        Ok(())
    }

    fn record_pong(&self, mark: IncarnationMark) {
        let mut pongs = lock(&self.pongs);
        // Expect no more answers than pings between two refreshes, and ignore the excess.
        if pongs.len() < MAX_OUTBOX {
            pongs.insert(mark);
        }
        drop(pongs);
        self.processed.notify_one();
    }

    /// The incarnations that answered a ping since the last call.
    pub(crate) fn take_pongs(&self) -> HashSet<IncarnationMark> {
        std::mem::take(&mut *lock(&self.pongs))
    }

    pub(crate) fn subscribe_to_probe_answers(&self) -> broadcast::Receiver<SocketAddr> {
        self.probe_answers.subscribe()
    }

    /// Forgets the greetings requested from a chitchat that has ended.
    pub(crate) fn forget_requested_greetings(&self) {
        self.throttle().requested_greetings.clear();
    }

    fn now(&self) -> types::Instant {
        types::Instant::from_origin(self.started_at.elapsed())
    }
}

/// Gives chitchat a socket on a wire that is already bound.
pub(crate) struct SealedTransport {
    pub(crate) state: Arc<TransportState>,
    pub(crate) wire: Arc<dyn Wire>,
}

#[async_trait]
impl Transport for SealedTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        *lock(&self.state.wire) = Some(Arc::downgrade(&self.wire));
        Ok(Box::new(SealedSocket {
            state: Arc::clone(&self.state),
            wire: Arc::clone(&self.wire),
            outbox: VecDeque::new(),
            buffer: vec![0; MAX_DATAGRAM + 1].into_boxed_slice(),
            has_returned_message: false,
        }))
    }
}

struct SealedSocket {
    state: Arc<TransportState>,
    wire: Arc<dyn Wire>,
    /// The sealer's own datagrams, such as replies. They wait here, because `recv`'s future may be dropped any time.
    outbox: VecDeque<Datagram>,
    buffer: Box<[u8]>,
    /// Whether `recv` has returned a message. When it is called again, chitchat has processed that message.
    has_returned_message: bool,
}

impl SealedSocket {
    async fn send_and_count(&self, datagram: &Datagram) {
        // A failure, such as a missing route, is only counted, because the next round sends again.
        match self.wire.send_to(&datagram.bytes, datagram.to).await {
            Ok(()) => self.state.count_sent(datagram),
            Err(_) => self.state.counters().send_failed += 1,
        }
    }

    async fn flush(&mut self) {
        while let Some(datagram) = self.outbox.front() {
            self.send_and_count(datagram).await;
            self.outbox.pop_front();
        }
    }

    /// Opens the datagram in the buffer. Returns it if it is a message for chitchat, and handles all others here.
    fn handle_datagram(&mut self, length: usize, from: SocketAddr) -> Option<ChitchatMessage> {
        self.state.counters().received_datagrams += 1;
        self.state.counters().received_bytes += length as u64;
        let mut replies = Vec::new();
        let now = self.state.now();
        let mut opened = self.state.sealer().open(now, from, &self.buffer[..length], &mut replies);
        let mut scope = KeyScope::Group;
        if opened == Opened::Unreadable
            && let Some(mut worker_sealer) = self.state.worker_sealer()
        {
            opened = worker_sealer.open(now, from, &self.buffer[..length], &mut replies);
            scope = KeyScope::Workers;
        }
        self.enqueue(replies);

        // Workers may not gossip, so a message under their key never reaches chitchat.
        let is_gossip = |bytes: &[u8]| {
            scope == KeyScope::Group && !is_poll_message(bytes) && !bytes.starts_with(MAIL_PREFIX)
        };
        match opened {
            Opened::Message(bytes) if !is_gossip(&bytes) => self.state.deliver(from, bytes, scope),
            Opened::Message(bytes) => match decode(&bytes) {
                Some(message) => return Some(message),
                None if has_too_many_members(&bytes) => self.state.counters().dropped_crowded += 1,
                None => self.state.counters().dropped_undecoded += 1,
            },
            Opened::Challenged => self.state.counters().challenged += 1,
            Opened::Unreadable | Opened::Refused => self.state.counters().dropped_unopened += 1,
            Opened::Dropped => self.state.counters().dropped_replayed += 1,
            Opened::Probed => self.state.counters().probed += 1,
            // The error is ignored, because there is no receiver while no network scan runs.
            Opened::PeerFound(address) => drop(self.state.probe_answers.send(address)),
            Opened::FragmentsRequested => self.state.counters().said_again += 1,
            Opened::Pong(mark) => self.state.record_pong(mark),
            Opened::Alarm => {
                self.state.alarmed.store(true, Ordering::Relaxed);
                self.state.processed.notify_one();
            }
            Opened::Retired { by_orphan } => self.state.record_refusal(from.ip().to_canonical(), by_orphan),
            Opened::Partial | Opened::ChallengeAnswered | Opened::Pinged | Opened::FromSelf => {}
        }
        None
    }

    fn request_missing_fragments(&mut self) {
        let mut requests = Vec::new();
        self.state.sealer().request_missing(self.state.now(), &mut requests);
        if let Some(mut worker_sealer) = self.state.worker_sealer() {
            worker_sealer.request_missing(self.state.now(), &mut requests);
        }
        self.enqueue(requests);
    }

    fn enqueue(&mut self, datagrams: Vec<Datagram>) {
        let room = MAX_OUTBOX.saturating_sub(self.outbox.len());
        self.outbox.extend(datagrams.into_iter().take(room));
    }
}

#[async_trait]
impl Socket for SealedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let is_greeting = matches!(message, ChitchatMessage::Syn { .. });
        if is_greeting && !self.state.throttle().try_greet(Instant::now(), to) {
            return Ok(());
        }
        let bytes = message.serialize_to_vec();
        let mut datagrams = Vec::new();
        let sealed = self.state.sealer().seal(self.state.now(), to, &bytes, &mut datagrams);
        if let Err(error) = sealed {
            self.state.counters().send_failed += 1;
            tracing::debug!(%error, "gossip message not sent");
            return Ok(());
        }
        for datagram in &datagrams {
            self.send_and_count(datagram).await;
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        if std::mem::take(&mut self.has_returned_message) {
            self.state.processed.notify_one();
        }
        let mut errors = 0;
        loop {
            self.flush().await;
            let due = self.state.next_fragment_request_at();
            let received = tokio::select! {
                received = self.wire.recv_from(&mut self.buffer) => received,
                () = sleep_until(due) => {
                    self.request_missing_fragments();
                    continue;
                }
            };
            match received {
                Ok((length, from)) => {
                    errors = 0;
                    if let Some(message) = self.handle_datagram(length, from) {
                        self.has_returned_message = true;
                        return Ok((from, message));
                    }
                }
                Err(error) if errors < MAX_ERRORS && !is_fatal(&error) => {
                    errors += 1;
                    tokio::task::yield_now().await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Sleeps until the deadline, or forever without one.
pub(crate) async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// Whether an error breaks the socket. All others are transient: ICMP messages, memory, firewalls.
fn is_fatal(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EBADF | libc::ENOTSOCK | libc::EINVAL | libc::EFAULT))
        || error.kind() == io::ErrorKind::BrokenPipe
}

/// Returns `None` for a message that chitchat cannot parse safely.
pub(crate) fn decode(bytes: &[u8]) -> Option<ChitchatMessage> {
    if has_too_many_members(bytes) || compressed_blocks(bytes)? > MAX_BLOCKS {
        return None;
    }
    // Only members get this far, but a decoder that panics would end the gossip anyway.
    let read = catch_unwind(AssertUnwindSafe(|| {
        let mut rest = bytes;
        ChitchatMessage::deserialize(&mut rest).ok().filter(|_| rest.is_empty())
    }));
    read.ok().flatten()
}

// A chitchat message begins with a magic number (2 bytes), the protocol version (1) and one of these types (1).
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;

// The tags of a message's blocks.
const END_OF_BLOCKS: u8 = 0;
const COMPRESSED_BLOCK: u8 = 1;

fn has_too_many_members(bytes: &[u8]) -> bool {
    // These two types continue with the number of members in their digest.
    let [_magic_low, _magic_high, _version, SYN | SYN_ACK, count_low, count_high, ..] = *bytes else {
        return false;
    };
    u16::from_le_bytes([count_low, count_high]) > MAX_GOSSIP_MEMBERS
}

/// Counts the compressed blocks of a message without unpacking any; `None` if the message is truncated.
fn compressed_blocks(bytes: &[u8]) -> Option<usize> {
    let (message_type, body) = bytes.get(3..)?.split_first()?;
    let mut rest = match *message_type {
        SYN_ACK => skip_digest(body)?,
        ACK => body,
        _ => return Some(0),
    };
    let mut blocks = 0;
    loop {
        let (tag, after_tag) = rest.split_first()?;
        match *tag {
            END_OF_BLOCKS => return Some(blocks),
            COMPRESSED_BLOCK => blocks += 1,
            _ => {}
        }
        rest = skip_length_prefixed(after_tag)?;
    }
}

/// Skips a digest, which has each member's name, generation, address, port and three counters.
fn skip_digest(bytes: &[u8]) -> Option<&[u8]> {
    let (members, mut rest) = bytes.split_first_chunk::<2>()?;
    for _ in 0..u16::from_le_bytes(*members) {
        let after_name = skip_length_prefixed(rest)?;
        let after_generation = after_name.get(size_of::<u64>()..)?;
        let (ip_version, after_version) = after_generation.split_first()?;
        let address_length = match ip_version {
            4 => 4,
            6 => 16,
            _ => return None,
        };
        rest = after_version.get(address_length + size_of::<u16>() + 3 * size_of::<u64>()..)?;
    }
    Some(rest)
}

/// Skips a two-byte length and that many bytes.
fn skip_length_prefixed(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk::<2>()?;
    rest.get(usize::from(u16::from_le_bytes(*length))..)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_group_is_greeted_twice_per_interval_and_whoever_was_asked_for_always() {
        let mut throttle = Throttle {
            interval: Duration::from_secs(1),
            live: (1..=4).map(address).collect(),
            requested_greetings: HashMap::new(),
            round_began_at: None,
            greetings_in_round: 0,
            is_idle: false,
        };
        for _ in 0..3 {
            let now = Instant::now();
            let greetings_in_round = [1, 2, 3].map(|port| throttle.try_greet(now, address(port)));
            assert_eq!(greetings_in_round, [true, true, false]);
            assert!(throttle.try_greet(now, address(99)), "not live");
            throttle.requested_greetings.insert(address(3), 1);
            assert!(throttle.try_greet(now, address(3)), "asked for");
            assert!(!throttle.try_greet(now, address(3)), "once");
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        throttle.is_idle = true;
        tokio::time::advance(Duration::from_secs(10)).await;
        let mut greetings_in_round = 0;
        for _ in 0..20 {
            let now = Instant::now();
            greetings_in_round +=
                [1, 2, 3].into_iter().filter(|port| throttle.try_greet(now, address(*port))).count();
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(greetings_in_round, 2, "one in ten intervals where nothing happens");
    }

    #[test]
    fn only_whole_messages_of_a_sane_size_are_read() {
        let good = ChitchatMessage::BadCluster.serialize_to_vec();
        assert_eq!(decode(&good), Some(ChitchatMessage::BadCluster));
        assert_eq!(decode(&[&good[..], b"x"].concat()), None);
        let mut digest = good;
        digest[3] = 0;
        digest.extend_from_slice(&600_u16.to_le_bytes());
        assert!(!has_too_many_members(&digest));
        digest[4..6].copy_from_slice(&601_u16.to_le_bytes());
        assert!(has_too_many_members(&digest));
        assert_eq!(decode(&digest), None);
    }

    #[test]
    fn a_message_that_would_unpack_to_gigabytes_is_not_unpacked() {
        // A ten-byte zstd frame that unpacks to 65,535 copies of the byte 2. Nine such bytes are one delta
        // operation, so one message takes 3 GB.
        let block = [1, 10, 0, 0x28, 0xb5, 0x2f, 0xfd, 0, 0x30, 0xfb, 0xff, 7, 2];
        let message = |kind: &[u8], blocks: usize| {
            let mut bytes = [&45_139_u16.to_le_bytes()[..], &[0], kind].concat();
            bytes.extend(block.repeat(blocks));
            bytes.push(0);
            bytes
        };
        for kind in [&[2][..], &[1, 0, 0]] {
            assert_eq!(compressed_blocks(&message(kind, 5_000)), Some(5_000));
            assert_eq!(compressed_blocks(&message(kind, MAX_BLOCKS)), Some(MAX_BLOCKS));
            assert_eq!(decode(&message(kind, 5_000)), None);
        }
        assert_eq!(compressed_blocks(&message(&[2], 1)[..10]), None, "cut short");
    }

    proptest! {
        #[test]
        fn no_opened_bytes_end_the_gossip(kind in 0_u8..5, rest in prop::collection::vec(any::<u8>(), 0..400)) {
            let mut bytes = 45_139_u16.to_le_bytes().to_vec();
            bytes.extend_from_slice(&[0, kind]);
            bytes.extend_from_slice(&rest);
            let _ = decode(&bytes);
        }
    }
}
