//! Seals (encrypts and authenticates) and opens every gossip datagram. It uses no socket, clock or random source:
//! bytes, time since boot and random numbers are arguments, and datagrams to send are results.
//!
//! ```text
//! version 1 | key id 4 | session 16 | counter 8 | AES-256-GCM( kind 1 | cookie 0 or 16 | body ) | tag 16
//! ```
//!
//! Sizes are in bytes, and the header is authenticated. The key id selects a key of the "ring": the keys that this
//! node accepts during a token rotation.
//!
//! A session is a random ID that a sender picks at each start. Each session has its own key, and the counter is
//! the nonce. The counter only grows, and its low bits are a hash of the plaintext: see `Sealer::advance_counter`.
//!
//! Against replays, a receiver remembers each session's address and a window of its counters. A datagram from an
//! unknown session or a new address is not delivered, but answered with a challenge (under three times its size).
//! The challenge has a cookie: a MAC over session, address and coarse time, so the receiver stores nothing yet.
//! The sender resends its message with that cookie, but only if the challenge names a datagram that it recently sent
//! to the challenger's address. Such a challenge cannot be an old replay, so the sender admits the challenger's
//! session, too. First contact thus costs one extra round trip in total.
//!
//! The receiver requests lost fragments: see `repair`. A member that has been silent for long is pinged: see
//! `ping`. Discovery scans for peers: see `probe`. The key of a replaced token gets a refusal: see `retired`.

#[cfg(any(test, feature = "fuzz"))]
pub(super) mod fuzz;
pub(super) mod ping;
mod probe;
mod repair;
mod retired;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_core::types::Instant;
use ring::aead::{Aad, LessSafeKey};
use ring::hmac;
use zeroize::Zeroize;

pub use super::envelope::MAX_DATAGRAM;
use super::envelope::{
    COOKIE_LENGTH, FRAGMENT_HEADER_LENGTH, HASH_MASK, HEADER_LENGTH, KIND_ALARM, KIND_ANSWER, KIND_CHALLENGE,
    KIND_FRAGMENT, KIND_MISSING, KIND_PING, KIND_PONG, KIND_PROBE, KIND_RETIRED, KIND_RETIRED_BY_ORPHAN,
    KIND_WHOLE, MAX_PAYLOAD, SessionRef, TAG_LENGTH, Unsealed, VERSION, WITH_COOKIE, nonce, parse_plaintext,
    read_header, sequence, unseal,
};
use super::keys::{GossipKeys, Ring, RingKeyId};
use super::pending::PendingMessages;
use super::rate_limit::RateLimit;
use super::reassembly::{FragmentPosition, MAX_FRAGMENTS, Reassembly};
use super::window::{ReplayWindow, SessionId};

/// Largest message that is sealed or reassembled, in bytes.
pub const MAX_MESSAGE: usize = 65_536;
/// Maximum number of sessions to remember, at a quarter of a kilobyte each, because thousands of workers
/// may poll this node. The least recently used one is evicted.
const MAX_SESSIONS: usize = 8_192;
/// The unit of the coarse time in a cookie. A cookie is valid for between one and two of these ticks.
const COOKIE_TICK: Duration = Duration::from_secs(10);

/// A message that cannot be sealed. Nothing was sent and no counter was wasted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The message is larger than any receiver reassembles.
    #[error("a gossip message of {0} bytes exceeds the limit of {MAX_MESSAGE}")]
    TooLarge(usize),
    /// The counter of this boot session is used up, or the cipher refused its input. Neither happens in
    /// practice.
    #[error("the gossip session cannot seal any more")]
    Exhausted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Datagram {
    pub to: SocketAddr,
    /// UDP payload, at most [`MAX_DATAGRAM`] bytes.
    pub bytes: Vec<u8>,
}

/// What a received datagram was, and what was done with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opened {
    /// A whole message from a session that has answered its challenge.
    Message(Vec<u8>),
    /// A fragment of a message that is not complete yet.
    Partial,
    /// Valid, but its session or address is new. A challenge is sent, and nothing is delivered.
    Challenged,
    /// A challenge of a recently sent message, which is resent with the cookie.
    ChallengeAnswered,
    /// A request for lost fragments, which are resent if they are still kept.
    FragmentsRequested,
    /// A discovery probe. It was answered if this node has an address to advertise.
    Probed,
    /// The answer to a recent probe: a peer is at this address, and should be greeted.
    PeerFound(SocketAddr),
    /// A ping, which was answered.
    Pinged,
    /// The answer to a recent ping: this run of a peer is live.
    Pong(ping::IncarnationMark),
    /// A report that some member fell silent.
    Alarm,
    /// A message or probe under the key of a replaced token. It got only a refusal.
    Refused,
    /// A peer reports that this node's own token is retired. An orphan is an agent that knows of no live server.
    Retired { by_orphan: bool },
    /// Malformed, or no key decrypts it: dropped, no reply.
    Unreadable,
    /// A replay, or otherwise stale, unexpected or rate-limited: dropped, no reply.
    Dropped,
    /// Sent by this node itself: dropped, no reply.
    FromSelf,
}

/// A peer's session that has passed a challenge. Its key is derived again for every datagram, because the keys of
/// thousands of workers would take more memory than all the rest.
struct PeerSession {
    address: SocketAddr,
    window: ReplayWindow,
    last_used_at: Instant,
}

/// Seals a node's outgoing datagrams and opens its incoming ones.
pub struct Sealer {
    cluster: String,
    ring: Ring,
    session: SessionId,
    /// The previous session. Its datagrams may still come back to this node.
    previous_session: Option<SessionId>,
    own_key: Option<LessSafeKey>,
    counter: u64,
    /// The local secret for cookies and for the hash in the counter.
    mac: hmac::Key,
    sessions: HashMap<SessionRef, PeerSession>,
    pending: PendingMessages,
    reassembly: Reassembly<SessionRef>,
    sent: repair::SentMessages,
    next_message: u32,
    challenges: RateLimit,
    refusals: RateLimit,
    /// When each machine with a retired token last proved that it runs.
    refused: BTreeMap<IpAddr, Instant>,
    /// Whether this node is no server, and knows of no live one. Its refusals say so.
    pub(crate) is_orphan: bool,
    probes: probe::Probes,
    mark: Option<ping::IncarnationMark>,
}

impl Sealer {
    /// A sealer for one run of a node. `session` and `secret` must be fresh random bytes: a session used
    /// twice would use nonces twice.
    pub fn new(keys: &GossipKeys, cluster: &str, session: SessionId, mut secret: [u8; 32]) -> Self {
        let ring = Ring::new(keys, cluster);
        let own_key = ring.sealing().session(cluster, &session);
        let mac = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        secret.zeroize();
        Self {
            cluster: cluster.to_owned(),
            ring,
            session,
            previous_session: None,
            own_key,
            counter: 0,
            mac,
            sessions: HashMap::new(),
            pending: PendingMessages::default(),
            reassembly: Reassembly::new(MAX_MESSAGE),
            sent: repair::SentMessages::default(),
            next_message: 0,
            challenges: RateLimit::default(),
            refusals: RateLimit::default(),
            refused: BTreeMap::new(),
            is_orphan: false,
            probes: probe::Probes::default(),
            mark: None,
        }
    }

    /// Switches to another key ring. Sessions whose key left the ring are forgotten. A peer sees this node's
    /// first datagram under a new key as a new session, and challenges it.
    pub fn rotate(&mut self, keys: &GossipKeys) {
        self.ring = Ring::new(keys, &self.cluster);
        self.own_key = self.ring.sealing().session(&self.cluster, &self.session);
        self.sessions.retain(|(key, _), _| self.ring.by_id(key).is_some());
    }

    /// Starts a new session, whose ID must be fresh random bytes. Peers challenge its first datagram.
    pub fn renew(&mut self, session: SessionId) {
        self.own_key = self.ring.sealing().session(&self.cluster, &session);
        self.previous_session = Some(std::mem::replace(&mut self.session, session));
        self.counter = 0;
        self.pending = PendingMessages::default();
    }

    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Addresses from which sessions have sent within the given time.
    pub fn recent_senders(&self, now: Instant, within: Duration) -> BTreeSet<IpAddr> {
        let recent = self.sessions.values().filter(|session| now - session.last_used_at <= within);
        recent.map(|session| session.address.ip().to_canonical()).collect()
    }

    /// Seals a message for an address, in as many datagrams as it takes, and remembers it for a moment in
    /// case the receiver answers with a challenge.
    ///
    /// # Errors
    /// Fails if the message is too large. Nothing is sent then.
    pub fn seal(
        &mut self,
        now: Instant,
        to: SocketAddr,
        message: &[u8],
        out: &mut Vec<Datagram>,
    ) -> Result<(), SealError> {
        if message.len() > MAX_MESSAGE {
            return Err(SealError::TooLarge(message.len()));
        }
        let first = self.counter + 1;
        self.seal_message(now, to, None, message, out)?;
        self.pending.record_sent(now, to, first..=self.counter, message);
        Ok(())
    }

    /// Opens a datagram from an address. Datagrams to send at once, a challenge or an answer to one, are
    /// added to `out`.
    pub fn open(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &[u8],
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Some((sender, counter)) = read_header(datagram) else { return Opened::Unreadable };
        let (key_id, session_id) = sender;
        if session_id == self.session || Some(session_id) == self.previous_session {
            return Opened::FromSelf;
        }
        let Some(ring_key) = self.ring.by_id(&key_id) else { return self.refuse(now, from, datagram, out) };
        let mut buffer = datagram[HEADER_LENGTH..].to_vec();
        let key = ring_key.session(&self.cluster, &session_id);
        let plain = key.and_then(|key| unseal(&key, counter, &datagram[..HEADER_LENGTH], &mut buffer));
        let Some(received) = plain.and_then(|plain| parse_plaintext(sender, counter, plain)) else {
            return Opened::Unreadable;
        };

        // The kinds named here have their own checks instead of the replay window. When two nodes contact each other at
        // once, a peer's resent message can overtake its challenge, and the window would then reject the challenge.
        match received.kind {
            KIND_CHALLENGE => self.answer_challenge(now, from, &received, out),
            KIND_PROBE => self.answer_probe(now, from, &received, out),
            KIND_ANSWER => self.read_answer(now, from, &received),
            KIND_RETIRED | KIND_RETIRED_BY_ORPHAN => self.read_refusal(&received),
            _ => self.receive_in_session(now, from, &received, out),
        }
    }

    /// Handles a decrypted datagram that needs a session. A replay is dropped, and the sender must either have a
    /// session at this address, or establish one by answering a challenge.
    fn receive_in_session(
        &mut self,
        now: Instant,
        from: SocketAddr,
        received: &Unsealed<'_>,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Unsealed { sender, counter, .. } = *received;
        let (_, session_id) = sender;
        let session = self.sessions.get(&sender);
        let is_replay = session.is_some_and(|session| !session.window.is_fresh(sequence(counter)));
        if is_replay {
            return Opened::Dropped;
        }

        let is_established = session.is_some_and(|session| session.address == from);
        let answers_challenge =
            received.cookie.is_some_and(|cookie| self.is_valid_cookie(now, &session_id, from, cookie));
        if !is_established && !answers_challenge {
            return match received.kind {
                // Only established sessions send these kinds, so a challenge would be useless.
                KIND_MISSING | KIND_PING | KIND_PONG | KIND_ALARM => Opened::Dropped,
                _ => self.challenge(now, from, received, out),
            };
        }
        self.admit(now, sender, from, counter);

        match received.kind {
            KIND_MISSING => self.resend_missing(now, from, received.body, out),
            KIND_PING => self.answer_ping(from, received, out),
            KIND_PONG => self.read_pong(now, received),
            KIND_ALARM => Opened::Alarm,
            _ => self.deliver(now, received),
        }
    }

    /// Returns a whole message, or adds a fragment. A fragment begins with: message number 4 | index 1 | count 1.
    fn deliver(&mut self, now: Instant, received: &Unsealed<'_>) -> Opened {
        if received.kind == KIND_WHOLE {
            return Opened::Message(received.body.to_vec());
        }
        let Some((head, part)) = received.body.split_at_checked(FRAGMENT_HEADER_LENGTH) else {
            return Opened::Unreadable;
        };
        let message = u32::from_be_bytes([head[0], head[1], head[2], head[3]]);
        let position = FragmentPosition { message, index: head[4], count: head[5] };
        self.reassembly.add(now, received.sender, position, part).map_or(Opened::Partial, Opened::Message)
    }

    /// Admits a session if it is new, and records the address, time and counter of its datagram.
    fn admit(&mut self, now: Instant, sender: SessionRef, address: SocketAddr, counter: u64) {
        if let Some(session) = self.sessions.get_mut(&sender) {
            session.address = address;
            session.last_used_at = now;
            session.window.mark(sequence(counter));
            return;
        }
        if self.sessions.len() >= MAX_SESSIONS {
            let oldest =
                self.sessions.iter().min_by_key(|(_, session)| session.last_used_at).map(|(id, _)| *id);
            if let Some(oldest) = oldest {
                self.sessions.remove(&oldest);
                self.reassembly.forget(oldest);
            }
        }
        let window = ReplayWindow::starting_at(sequence(counter));
        self.sessions.insert(sender, PeerSession { address, window, last_used_at: now });
    }

    /// Answers a datagram from an unknown session or address with a cookie, which the sender must echo.
    fn challenge(
        &mut self,
        now: Instant,
        from: SocketAddr,
        received: &Unsealed<'_>,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        // One challenge per message suffices, because the sender resends the whole message.
        if received.is_later_fragment() {
            return Opened::Dropped;
        }
        let is_expected = self.pending.has_recently_sent_to(now, &from);
        if !self.challenges.allow(now, from.ip(), is_expected) {
            return Opened::Dropped;
        }
        let plain = self.build_challenge(now, from, received);
        self.reply(from, plain, Opened::Challenged, out)
    }

    fn build_challenge(&self, now: Instant, from: SocketAddr, received: &Unsealed<'_>) -> Vec<u8> {
        let mut plain = vec![KIND_CHALLENGE | WITH_COOKIE];
        let (_, session_id) = &received.sender;
        plain.extend_from_slice(&self.cookie(ticks(now), session_id, from));
        plain.extend_from_slice(session_id);
        plain.extend_from_slice(&received.counter.to_be_bytes());
        plain
    }

    /// Answers a challenge: resends the message that it names, with its cookie.
    fn answer_challenge(
        &mut self,
        now: Instant,
        from: SocketAddr,
        received: &Unsealed<'_>,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Some((session, counter)) = received.body.split_first_chunk::<16>() else {
            return Opened::Unreadable;
        };
        let (Ok(counter), Some(cookie)) = (<[u8; 8]>::try_from(counter), received.cookie) else {
            return Opened::Unreadable;
        };
        if *session != self.session {
            return Opened::Dropped;
        }
        let Some(message) = self.pending.take_for_resend(now, from, u64::from_be_bytes(counter)) else {
            return Opened::Dropped;
        };
        self.admit(now, received.sender, from, received.counter);
        let first = self.counter + 1;
        if self.seal_message(now, from, Some(cookie), &message, out).is_err() {
            return Opened::Dropped;
        }
        self.pending.record_resent(now, from, first..=self.counter, message);
        Opened::ChallengeAnswered
    }

    fn seal_message(
        &mut self,
        now: Instant,
        to: SocketAddr,
        cookie: Option<&[u8]>,
        message: &[u8],
        out: &mut Vec<Datagram>,
    ) -> Result<(), SealError> {
        // An unfragmented message also has the room of the fragment header.
        if message.len() <= MAX_PAYLOAD + FRAGMENT_HEADER_LENGTH {
            let mut plain = start_plaintext(KIND_WHOLE, cookie);
            plain.extend_from_slice(message);
            let bytes = self.seal_one(&mut plain)?;
            out.push(Datagram { to, bytes });
            return Ok(());
        }
        self.next_message = self.next_message.wrapping_add(1);
        self.sent.keep(now, to, self.next_message, message);
        let all_fragments = u64::MAX;
        self.seal_fragments(to, cookie, self.next_message, message, all_fragments, out)
    }

    /// Seals those fragments of a message whose bits are set in `fragment_mask`. The lowest bit is the first fragment.
    fn seal_fragments(
        &mut self,
        to: SocketAddr,
        cookie: Option<&[u8]>,
        number: u32,
        message: &[u8],
        fragment_mask: u64,
        out: &mut Vec<Datagram>,
    ) -> Result<(), SealError> {
        let count = message.len().div_ceil(MAX_PAYLOAD);
        let count = u8::try_from(count).map_err(|_| SealError::TooLarge(message.len()))?;
        let fragments = (0_u8..count).zip(message.chunks(MAX_PAYLOAD));
        for (index, part) in fragments.filter(|(index, _)| fragment_mask & (1 << index) != 0) {
            let mut plain = start_plaintext(KIND_FRAGMENT, cookie);
            plain.extend_from_slice(&number.to_be_bytes());
            plain.extend_from_slice(&[index, count]);
            plain.extend_from_slice(part);
            let bytes = self.seal_one(&mut plain)?;
            out.push(Datagram { to, bytes });
        }
        Ok(())
    }

    /// Seals a reply into `out`, and returns `opened`. If it cannot be sealed, the request counts as dropped.
    fn reply(
        &mut self,
        to: SocketAddr,
        mut plain: Vec<u8>,
        opened: Opened,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Ok(bytes) = self.seal_one(&mut plain) else { return Opened::Dropped };
        out.push(Datagram { to, bytes });
        opened
    }

    fn seal_one(&mut self, plain: &mut Vec<u8>) -> Result<Vec<u8>, SealError> {
        let counter = self.advance_counter(plain)?;
        let key = self.own_key.as_ref().ok_or(SealError::Exhausted)?;
        seal_under((&self.ring.sealing().id, key), &self.session, counter, plain)
    }

    /// Advances the counter and returns it. This precedes encryption, so that no error path uses a nonce twice.
    ///
    /// The low 36 bits are a keyed hash of the plaintext, because a machine restored from a memory snapshot
    /// repeats its counters. With the hash, a different plaintext gets a different nonce, except once in 2^36
    /// datagrams.
    fn advance_counter(&mut self, plain: &[u8]) -> Result<u64, SealError> {
        let next = (self.counter | HASH_MASK).checked_add(1).ok_or(SealError::Exhausted)?;
        let mut context = hmac::Context::with_key(&self.mac);
        context.update(b"nonce");
        context.update(&next.to_be_bytes());
        context.update(plain);
        let mut hash = [0; 8];
        hash.copy_from_slice(&context.sign().as_ref()[..8]);
        self.counter = next | (u64::from_be_bytes(hash) & HASH_MASK);
        Ok(self.counter)
    }

    fn cookie(&self, tick: u64, session: &SessionId, from: SocketAddr) -> [u8; COOKIE_LENGTH] {
        let mut context = hmac::Context::with_key(&self.mac);
        context.update(&tick.to_be_bytes());
        context.update(session);
        match from.ip() {
            IpAddr::V4(ip) => context.update(&ip.octets()),
            IpAddr::V6(ip) => context.update(&ip.octets()),
        }
        context.update(&from.port().to_be_bytes());
        let mut cookie = [0; COOKIE_LENGTH];
        cookie.copy_from_slice(&context.sign().as_ref()[..COOKIE_LENGTH]);
        cookie
    }

    fn is_valid_cookie(&self, now: Instant, session: &SessionId, from: SocketAddr, cookie: &[u8]) -> bool {
        let tick = ticks(now);
        [tick, tick.saturating_sub(1)].into_iter().any(|tick| {
            let wanted = self.cookie(tick, session, from);
            // Compare in constant time, so that no byte of a cookie can be learned by trial.
            wanted.iter().zip(cookie).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
        })
    }
}

/// Builds a datagram: the header, and `plain` encrypted with `key`. `counter` must never have been used before.
fn seal_under(
    (id, key): (&RingKeyId, &LessSafeKey),
    session: &SessionId,
    counter: u64,
    plain: &mut Vec<u8>,
) -> Result<Vec<u8>, SealError> {
    let mut bytes = Vec::with_capacity(HEADER_LENGTH + plain.len() + TAG_LENGTH);
    bytes.push(VERSION);
    bytes.extend_from_slice(id);
    bytes.extend_from_slice(session);
    bytes.extend_from_slice(&counter.to_be_bytes());
    key.seal_in_place_append_tag(nonce(counter), Aad::from(&bytes[..HEADER_LENGTH]), plain)
        .map_err(|_| SealError::Exhausted)?;
    bytes.append(plain);
    Ok(bytes)
}

/// The start of a plaintext: the kind, and the cookie if there is one.
fn start_plaintext(kind: u8, cookie: Option<&[u8]>) -> Vec<u8> {
    let mut plain = Vec::with_capacity(MAX_DATAGRAM);
    plain.push(kind | if cookie.is_some() { WITH_COOKIE } else { 0 });
    plain.extend_from_slice(cookie.unwrap_or_default());
    plain
}

fn ticks(now: Instant) -> u64 {
    now.since_origin().as_secs() / COOKIE_TICK.as_secs()
}

const _: () = assert!(MAX_MESSAGE.div_ceil(MAX_PAYLOAD) <= MAX_FRAGMENTS as usize);
