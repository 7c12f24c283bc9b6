//! Seals (encrypts and authenticates) and opens every gossip datagram. It uses no socket, clock or random source:
//! bytes, time since boot and random numbers are arguments, and datagrams to send are results.
//!
//! ```text
//! version 1 | key id 4 | session 16 | counter 8 | AES-256-GCM( kind 1 | cookie 0 or 16 | body ) | tag 16
//! ```
//!
//! The header is authenticated. A session is a random ID that a sender picks at each start. Each session has its
//! own key, and the counter is the nonce. The counter only grows, and ends in a plaintext hash: see
//! `Sealer::spend`.
//!
//! A receiver knows a session together with its address and a window of counters. A datagram from an unknown
//! session, or from a known one at another address, is answered with a challenge smaller than three times the
//! request, and is not delivered. The sender then resends its last message for that address with the
//! challenge's cookie. The cookie is a MAC over session, address and a coarse tick, so the receiver remembers
//! nothing meanwhile. A challenge counts only if it names a datagram that was recently sent to the
//! challenge's own source address. It then also proves its own session fresh, so first contact costs one
//! extra round trip for both sides together.
//!
//! The receiver requests lost fragments: see `repair`. A member that has been silent for long is pinged: see
//! `ping`. A greeting under the key of a retired token gets a refusal: see `retired`.

#[cfg(any(test, feature = "fuzz"))]
pub(super) mod fuzz;
pub(super) mod ping;
mod probe;
mod repair;
mod retired;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_core::types::Instant;
use ring::aead::{Aad, LessSafeKey};
use ring::hmac;
use zeroize::Zeroize;

pub use super::envelope::MAX_DATAGRAM;
use super::envelope::{
    COOKIE, HASH_MASK, HEADER, KIND_ALARM, KIND_ANSWER, KIND_CHALLENGE, KIND_FRAGMENT, KIND_MISSING,
    KIND_PING, KIND_PONG, KIND_PROBE, KIND_RETIRED, KIND_RETIRED_BY_ORPHAN, KIND_WHOLE, PIECE, SessionRef,
    TAG, Unsealed, VERSION, WITH_COOKIE, nonce, read_header, read_plain, sequence, unseal,
};
use super::keys::{GossipKeys, Ring, RingKeyId};
use super::pending::Pending;
use super::rate_limit::RateLimit;
use super::reassembly::{FragmentPosition, MAX_FRAGMENTS, Reassembly};
use super::window::{ReplayWindow, SessionId};

/// Largest message that is sealed or reassembled, in bytes.
pub const MAX_MESSAGE: usize = 65_536;
/// Maximum number of sessions to remember, at a quarter of a kilobyte each, because thousands of workers
/// poll. The least recently used one is evicted.
const MAX_SESSIONS: usize = 8_192;
/// A cookie is valid for between one and two of these ticks.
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

/// Bytes for an address.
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
    Answered,
    /// A request for lost fragments, which are resent if they are still kept.
    Asked,
    /// A discovery probe. It was answered if this node has an address to advertise.
    Probed,
    /// The answer to a recent probe: a peer is at this address, and should be greeted.
    Here(SocketAddr),
    /// A ping, which was answered.
    Pinged,
    /// The answer to a recent ping: this incarnation is live.
    Lives(ping::Incarnation),
    /// A report that some member fell silent.
    Alarm,
    /// A greeting under the key of a rotated token. It got only a refusal.
    Refused,
    /// A member of the cluster reports that this node's own token is retired.
    Retired { by_orphan: bool },
    /// Malformed, or no key decrypts it: dropped, no reply.
    Unopened,
    /// A replay, or otherwise stale, unexpected or rate-limited: dropped, no reply.
    Replayed,
    /// Sent by this node itself: dropped, no reply.
    Own,
}

/// A peer's session that has passed a challenge. Its key is derived again for every datagram, because the keys of
/// thousands of workers would take more memory than all the rest.
struct PeerSession {
    address: SocketAddr,
    window: ReplayWindow,
    used: Instant,
}

/// Seals a node's outgoing datagrams and opens its incoming ones.
pub struct Sealer {
    cluster: String,
    ring: Ring,
    session: SessionId,
    /// The previous session. Its datagrams may still come back to this node.
    former: Option<SessionId>,
    own_key: Option<LessSafeKey>,
    counter: u64,
    /// The local secret for cookies and for the hash in the counter.
    mac: hmac::Key,
    sessions: HashMap<SessionRef, PeerSession>,
    pending: Pending,
    reassembly: Reassembly<SessionRef>,
    sent: repair::SentMessages,
    next_message: u32,
    challenges: RateLimit,
    refusals: RateLimit,
    /// Whether this node is no server, and knows of no live one. Its refusals say so.
    pub(crate) is_orphan: bool,
    probes: probe::Probes,
    mark: Option<ping::Incarnation>,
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
            former: None,
            own_key,
            counter: 0,
            mac,
            sessions: HashMap::new(),
            pending: Pending::default(),
            reassembly: Reassembly::new(MAX_MESSAGE),
            sent: repair::SentMessages::default(),
            next_message: 0,
            challenges: RateLimit::default(),
            refusals: RateLimit::default(),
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
        self.former = Some(std::mem::replace(&mut self.session, session));
        self.counter = 0;
        self.pending = Pending::default();
    }

    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Addresses from which sessions have sent within the given time.
    pub fn recent_senders(&self, now: Instant, within: Duration) -> BTreeSet<IpAddr> {
        let lately = self.sessions.values().filter(|session| now - session.used <= within);
        lately.map(|session| session.address.ip().to_canonical()).collect()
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
        self.seal_pieces(now, to, None, message, out)?;
        self.pending.sent(now, to, first..=self.counter, message);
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
        let Some((known, counter)) = read_header(datagram) else { return Opened::Unopened };
        if known.1 == self.session || Some(known.1) == self.former {
            return Opened::Own;
        }
        if self.ring.by_id(&known.0).is_none() {
            return self.refuse(now, from, datagram, out);
        }
        let mut sealed = datagram[HEADER..].to_vec();
        let key = self.ring.by_id(&known.0).and_then(|key| key.session(&self.cluster, &known.1));
        let plain = key.and_then(|key| unseal(&key, counter, &datagram[..HEADER], &mut sealed));
        let Some(sealed) = plain.and_then(|plain| read_plain(known, counter, plain)) else {
            return Opened::Unopened;
        };
        // These kinds bypass the replay window. A challenge is valid once for the message that it names. With the
        // window, two nodes that contact each other at once would reject a challenge that an answer has overtaken.
        match sealed.kind {
            KIND_CHALLENGE => return self.answer(now, from, &sealed, out),
            KIND_PROBE => return self.answer_probe(now, from, &sealed, out),
            KIND_ANSWER => return self.read_answer(now, from, &sealed),
            KIND_RETIRED | KIND_RETIRED_BY_ORPHAN => return self.read_refusal(&sealed),
            _ => {}
        }
        if self.sessions.get(&known).is_some_and(|session| !session.window.is_fresh(sequence(counter))) {
            return Opened::Replayed;
        }
        if sealed.cookie.is_some_and(|cookie| self.is_cookie(now, &sealed.known.1, from, cookie)) {
            self.admit(now, sealed.known, from, counter);
        } else if self.sessions.get(&known).is_none_or(|session| session.address != from) {
            // Only established sessions send these kinds, so a challenge would be useless.
            if matches!(sealed.kind, KIND_MISSING | KIND_PING | KIND_PONG | KIND_ALARM) {
                return Opened::Replayed;
            }
            return self.challenge(now, from, &sealed, out);
        } else if let Some(session) = self.sessions.get_mut(&known) {
            session.window.mark(sequence(counter));
            session.used = now;
        }
        match sealed.kind {
            KIND_MISSING => self.resend_missing(now, from, sealed.body, out),
            KIND_PING => self.answer_ping(from, &sealed, out),
            KIND_PONG => self.read_pong(now, &sealed),
            KIND_ALARM => Opened::Alarm,
            _ => self.deliver(now, &sealed),
        }
    }

    /// Returns a whole message, or adds a fragment. A fragment begins with: message number 4 | index 1 | count 1.
    fn deliver(&mut self, now: Instant, sealed: &Unsealed<'_>) -> Opened {
        if sealed.kind == KIND_WHOLE {
            return Opened::Message(sealed.body.to_vec());
        }
        let Some((head, part)) = sealed.body.split_at_checked(6) else { return Opened::Unopened };
        let message = u32::from_be_bytes([head[0], head[1], head[2], head[3]]);
        let place = FragmentPosition { message, index: head[4], count: head[5] };
        self.reassembly.add(now, sealed.known, place, part).map_or(Opened::Partial, Opened::Message)
    }

    /// Admits a session, or updates its address.
    fn admit(&mut self, now: Instant, known: SessionRef, address: SocketAddr, counter: u64) {
        if let Some(session) = self.sessions.get_mut(&known) {
            session.address = address;
            session.used = now;
            session.window.mark(sequence(counter));
            return;
        }
        if self.sessions.len() >= MAX_SESSIONS {
            let oldest = self.sessions.iter().min_by_key(|(_, session)| session.used).map(|(id, _)| *id);
            if let Some(oldest) = oldest {
                self.sessions.remove(&oldest);
                self.reassembly.forget(oldest);
            }
        }
        let window = ReplayWindow::starting_at(sequence(counter));
        self.sessions.insert(known, PeerSession { address, window, used: now });
    }

    /// Answers a datagram from an unknown session or address with a cookie, which the sender must echo.
    fn challenge(
        &mut self,
        now: Instant,
        from: SocketAddr,
        sealed: &Unsealed<'_>,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        // Challenge only the first fragment of a message. Byte 4 is the fragment's index.
        if sealed.kind == KIND_FRAGMENT && sealed.body.get(4) != Some(&0) {
            return Opened::Replayed;
        }
        let expected = self.pending.has_written_to(now, &from);
        if !self.challenges.allow(now, from.ip(), expected) {
            return Opened::Replayed;
        }
        let mut plain = vec![KIND_CHALLENGE | WITH_COOKIE];
        plain.extend_from_slice(&self.cookie(ticks(now), &sealed.known.1, from));
        plain.extend_from_slice(&sealed.known.1);
        plain.extend_from_slice(&sealed.counter.to_be_bytes());
        self.reply(from, plain, Opened::Challenged, out)
    }

    /// Answers a challenge: resends the message that it names, with its cookie.
    fn answer(
        &mut self,
        now: Instant,
        from: SocketAddr,
        sealed: &Unsealed<'_>,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Some((session, counter)) = sealed.body.split_first_chunk::<16>() else { return Opened::Unopened };
        let (Ok(counter), Some(cookie)) = (<[u8; 8]>::try_from(counter), sealed.cookie) else {
            return Opened::Unopened;
        };
        if *session != self.session {
            return Opened::Replayed;
        }
        let Some(message) = self.pending.resend(now, from, u64::from_be_bytes(counter)) else {
            return Opened::Replayed;
        };
        self.admit(now, sealed.known, from, sealed.counter);
        let first = self.counter + 1;
        if self.seal_pieces(now, from, Some(cookie), &message, out).is_err() {
            return Opened::Replayed;
        }
        self.pending.resent(now, from, first..=self.counter, message);
        Opened::Answered
    }

    fn seal_pieces(
        &mut self,
        now: Instant,
        to: SocketAddr,
        cookie: Option<&[u8]>,
        message: &[u8],
        out: &mut Vec<Datagram>,
    ) -> Result<(), SealError> {
        // An unfragmented message needs no fragment header, so 6 more bytes fit.
        if message.len() <= PIECE + 6 {
            let mut plain = start(KIND_WHOLE, cookie);
            plain.extend_from_slice(message);
            let bytes = self.seal_one(&mut plain)?;
            out.push(Datagram { to, bytes });
            return Ok(());
        }
        self.next_message = self.next_message.wrapping_add(1);
        self.sent.keep(now, to, self.next_message, message);
        self.seal_fragments(to, cookie, self.next_message, message, u64::MAX, out)
    }

    /// Seals those fragments of a message whose bits are set in `which`. The lowest bit is the first fragment.
    fn seal_fragments(
        &mut self,
        to: SocketAddr,
        cookie: Option<&[u8]>,
        number: u32,
        message: &[u8],
        which: u64,
        out: &mut Vec<Datagram>,
    ) -> Result<(), SealError> {
        let count = message.len().div_ceil(PIECE);
        let count = u8::try_from(count).map_err(|_| SealError::TooLarge(message.len()))?;
        let fragments = (0_u8..count).zip(message.chunks(PIECE));
        for (index, part) in fragments.filter(|(index, _)| which & (1 << index) != 0) {
            let mut plain = start(KIND_FRAGMENT, cookie);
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
        let Ok(bytes) = self.seal_one(&mut plain) else { return Opened::Replayed };
        out.push(Datagram { to, bytes });
        opened
    }

    fn seal_one(&mut self, plain: &mut Vec<u8>) -> Result<Vec<u8>, SealError> {
        let counter = self.spend(plain)?;
        let key = self.own_key.as_ref().ok_or(SealError::Exhausted)?;
        seal_under((&self.ring.sealing().id, key), &self.session, counter, plain)
    }

    /// Advances the counter and returns it. This precedes encryption, so that no error path uses a nonce twice.
    ///
    /// The low 36 bits are a keyed hash of the plaintext, because a machine restored from a memory snapshot
    /// repeats its counters. With the hash, a different plaintext gets a different nonce, except once in 2^36
    /// datagrams.
    fn spend(&mut self, plain: &[u8]) -> Result<u64, SealError> {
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

    fn cookie(&self, tick: u64, session: &SessionId, from: SocketAddr) -> [u8; COOKIE] {
        let mut context = hmac::Context::with_key(&self.mac);
        context.update(&tick.to_be_bytes());
        context.update(session);
        match from.ip() {
            IpAddr::V4(ip) => context.update(&ip.octets()),
            IpAddr::V6(ip) => context.update(&ip.octets()),
        }
        context.update(&from.port().to_be_bytes());
        let mut cookie = [0; COOKIE];
        cookie.copy_from_slice(&context.sign().as_ref()[..COOKIE]);
        cookie
    }

    fn is_cookie(&self, now: Instant, session: &SessionId, from: SocketAddr, cookie: &[u8]) -> bool {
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
    let mut bytes = Vec::with_capacity(HEADER + plain.len() + TAG);
    bytes.push(VERSION);
    bytes.extend_from_slice(id);
    bytes.extend_from_slice(session);
    bytes.extend_from_slice(&counter.to_be_bytes());
    key.seal_in_place_append_tag(nonce(counter), Aad::from(&bytes[..HEADER]), plain)
        .map_err(|_| SealError::Exhausted)?;
    bytes.append(plain);
    Ok(bytes)
}

/// The start of a plaintext: the kind, and the cookie if there is one.
fn start(kind: u8, cookie: Option<&[u8]>) -> Vec<u8> {
    let mut plain = Vec::with_capacity(MAX_DATAGRAM);
    plain.push(kind | if cookie.is_some() { WITH_COOKIE } else { 0 });
    plain.extend_from_slice(cookie.unwrap_or_default());
    plain
}

fn ticks(now: Instant) -> u64 {
    now.since_origin().as_secs() / COOKIE_TICK.as_secs()
}

const _: () = assert!(MAX_MESSAGE.div_ceil(PIECE) <= MAX_FRAGMENTS as usize);
