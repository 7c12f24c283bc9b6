//! The wire format of a sealed (encrypted) gossip datagram. [`seal`](super::seal) describes the protocol. A
//! session is one run of a sender. A receiver challenges an unknown session with a cookie, which the sender echoes.

use ring::aead::{Aad, LessSafeKey, Nonce};

use super::keys::RingKeyId;
use super::window::SessionId;

/// The largest datagram that is sent or accepted, in bytes of UDP payload. It avoids IP fragmentation.
pub const MAX_DATAGRAM: usize = 1_200;

pub(super) const VERSION: u8 = 1;
/// The length of the cleartext header: version, key ID, session and counter.
pub(super) const HEADER_LENGTH: usize = 1 + 4 + 16 + 8;
pub(super) const TAG_LENGTH: usize = 16;
pub(super) const COOKIE_LENGTH: usize = 16;
/// The length of a fragment's header: message number, index and count.
pub(super) const FRAGMENT_HEADER_LENGTH: usize = 4 + 1 + 1;
const KIND_LENGTH: usize = 1;
/// Room for a fragment's part of a message. Space for a cookie is always reserved, so that a resend with a cookie
/// splits the same way as the first send.
pub(super) const MAX_PAYLOAD: usize =
    MAX_DATAGRAM - HEADER_LENGTH - TAG_LENGTH - KIND_LENGTH - COOKIE_LENGTH - FRAGMENT_HEADER_LENGTH;

/// The counter is the nonce. Its high 28 bits number the session's datagrams: 268 million, for four hours at most. A VM
/// that resumes from a snapshot repeats those numbers, so the low 36 bits are a keyed hash of the plaintext, which
/// keeps a nonce from being reused for other content.
pub(super) const HASH_MASK: u64 = (1 << 36) - 1;

// The first byte of the plaintext. The modules of `seal` describe these kinds.
pub(super) const KIND_WHOLE: u8 = 1;
pub(super) const KIND_FRAGMENT: u8 = 2;
pub(super) const KIND_CHALLENGE: u8 = 3;
pub(super) const KIND_PROBE: u8 = 4;
pub(super) const KIND_ANSWER: u8 = 5;
pub(super) const KIND_MISSING: u8 = 6;
pub(super) const KIND_PING: u8 = 7;
pub(super) const KIND_PONG: u8 = 8;
pub(super) const KIND_ALARM: u8 = 9;
pub(super) const KIND_RETIRED: u8 = 10;
pub(super) const KIND_RETIRED_BY_ORPHAN: u8 = 11;
/// The bit in the kind byte that says that a cookie follows.
pub(super) const WITH_COOKIE: u8 = 0x80;

/// A sender's session under one key of the key ring.
pub(super) type SessionRef = (RingKeyId, SessionId);

pub(super) struct Unsealed<'a> {
    pub(super) sender: SessionRef,
    pub(super) counter: u64,
    pub(super) kind: u8,
    pub(super) cookie: Option<&'a [u8]>,
    pub(super) body: &'a [u8],
}

impl Unsealed<'_> {
    /// Whether this is a fragment, but not the first of its message.
    pub(super) fn is_later_fragment(&self) -> bool {
        // The index follows the four bytes of the message number.
        self.kind == KIND_FRAGMENT && self.body.get(4) != Some(&0)
    }
}

/// A datagram's number in its session. Releases before 0.8.0 send no hash, so a small counter is the number itself.
/// They must be heard although they are too old, or a new machine would create a second cluster next to theirs.
pub(super) fn sequence(counter: u64) -> u64 {
    if counter <= HASH_MASK { counter } else { counter >> HASH_MASK.count_ones() }
}

pub(super) fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

pub(super) fn unseal<'a>(
    key: &LessSafeKey,
    counter: u64,
    header: &[u8],
    sealed: &'a mut [u8],
) -> Option<&'a [u8]> {
    key.open_in_place(nonce(counter), Aad::from(header), sealed).ok().map(|plain| &*plain)
}

/// Parses the cleartext header into the sender's session and the counter. `None` for a wrong size or version.
pub(super) fn read_header(datagram: &[u8]) -> Option<(SessionRef, u64)> {
    if datagram.len() < HEADER_LENGTH + TAG_LENGTH + KIND_LENGTH
        || datagram.len() > MAX_DATAGRAM
        || datagram[0] != VERSION
    {
        return None;
    }
    let (key_id, rest) = datagram[1..].split_first_chunk::<4>()?;
    let (session, rest) = rest.split_first_chunk::<16>()?;
    let (counter, _) = rest.split_first_chunk::<8>()?;
    Some(((*key_id, *session), u64::from_be_bytes(*counter)))
}

/// Parses the decrypted payload: the kind byte, an optional cookie, and the body. `None` for an unknown kind.
pub(super) fn parse_plaintext(session: SessionRef, counter: u64, plain: &[u8]) -> Option<Unsealed<'_>> {
    let (first, rest) = plain.split_first()?;
    let kind = first & !WITH_COOKIE;
    let (cookie, body) = if first & WITH_COOKIE == 0 {
        (None, rest)
    } else {
        let (cookie, body) = rest.split_at_checked(COOKIE_LENGTH)?;
        (Some(cookie), body)
    };
    let unsealed = Unsealed { sender: session, counter, kind, cookie, body };
    matches!(kind, KIND_WHOLE..=KIND_RETIRED_BY_ORPHAN).then_some(unsealed)
}
