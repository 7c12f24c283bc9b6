//! Pings check whether a silent gossip member is live. They name its incarnation: its node ID, its address, and its
//! generation, which grows with every start. A "mark" is the hash of these three. An alarm tells another member to
//! ping, too. Both work only between peers that have already completed the handshake.
//!
//! ```text
//! ping: kind | mark, 16 bytes | sender's timestamp, 8 | padding, 16
//! pong: kind | the same mark  | the same timestamp    | session ID of the ping's sender, 16
//! alarm: kind
//! ```
//!
//! Each side's replay window drops duplicates. The pong echoes the timestamp, so a delayed pong is dropped and
//! cannot keep a dead member alive. A machine that took over an address is another incarnation and does not answer.
//! An alarm names no member: its receiver pings all of them and trusts only their answers.

use std::time::Duration;

use muster_core::types::Instant;
use ring::digest;

use super::{Datagram, KIND_ALARM, KIND_PING, KIND_PONG, Opened, SealError, Sealer, SocketAddr, Unsealed};

/// The mark of one incarnation of a node.
pub type IncarnationMark = [u8; 16];

/// The size of the body of a ping and of a pong: mark, timestamp and session.
const BODY_BYTES: usize = 16 + 8 + 16;
const ANSWER_LIFETIME: Duration = Duration::from_secs(1);

/// Hashes a node's ID, generation and address into its mark. The address is included because copies of one disk
/// may share the other two.
pub fn mark(node: &str, generation: u64, address: SocketAddr) -> IncarnationMark {
    let mut hasher = digest::Context::new(&digest::SHA256);
    hasher.update(b"muster incarnation\0");
    hasher.update(&generation.to_be_bytes());
    hasher.update(address.to_string().as_bytes());
    hasher.update(b"\0");
    hasher.update(node.as_bytes());
    let mut mark = [0; 16];
    mark.copy_from_slice(&hasher.finish().as_ref()[..16]);
    mark
}

fn millis(now: Instant) -> u64 {
    u64::try_from(now.since_origin().as_millis()).unwrap_or(u64::MAX)
}

impl Sealer {
    /// Sets this node's incarnation. Pings for any other get no answer.
    pub fn set_mark(&mut self, mark: IncarnationMark) {
        self.mark = Some(mark);
    }

    pub fn forget_mark(&mut self) {
        self.mark = None;
    }

    pub fn ping(
        &mut self,
        now: Instant,
        to: SocketAddr,
        mark: IncarnationMark,
    ) -> Result<Datagram, SealError> {
        let mut plain = vec![KIND_PING];
        plain.extend_from_slice(&mark);
        plain.extend_from_slice(&millis(now).to_be_bytes());
        plain.resize(1 + BODY_BYTES, 0);
        Ok(Datagram { to, bytes: self.seal_one(&mut plain)? })
    }

    /// Alerts a member that some peer is silent, so that the member pings all its peers.
    pub fn alarm(&mut self, to: SocketAddr) -> Result<Datagram, SealError> {
        Ok(Datagram { to, bytes: self.seal_one(&mut vec![KIND_ALARM])? })
    }

    /// Answers a ping from an established session.
    pub(super) fn answer_ping(
        &mut self,
        from: SocketAddr,
        received: &Unsealed<'_>,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        if received.body.len() != BODY_BYTES {
            return Opened::Unreadable;
        }
        if self.mark.is_none_or(|own| own != received.body[..16]) {
            return Opened::Dropped;
        }
        let mut plain = vec![KIND_PONG];
        // Echo the mark (16 bytes) and the timestamp (8), then add the asker's session.
        plain.extend_from_slice(&received.body[..24]);
        let (_, askers_session) = &received.sender;
        plain.extend_from_slice(askers_session);
        self.reply(from, plain, Opened::Pinged, out)
    }

    /// Accepts a pong only if it answers a recent ping of this session.
    pub(super) fn read_pong(&self, now: Instant, received: &Unsealed<'_>) -> Opened {
        let Some((mark, rest)) = received.body.split_first_chunk::<16>() else { return Opened::Unreadable };
        let Some((pinged_at, session)) = rest.split_first_chunk::<8>() else { return Opened::Unreadable };
        let pinged_at = u64::from_be_bytes(*pinged_at);
        let age = millis(now).checked_sub(pinged_at);
        let is_late = age.is_none_or(|age| u128::from(age) > ANSWER_LIFETIME.as_millis());
        if *session != self.session || is_late {
            return Opened::Dropped;
        }
        Opened::Pong(*mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::GossipKeys;

    const NOW: Instant = Instant::from_secs(100);
    const LATER: Instant = Instant::from_millis(101_100);

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7846))
    }

    fn own(host: u8) -> IncarnationMark {
        mark(&format!("node{host}"), 7, at(host))
    }

    fn node(host: u8) -> Sealer {
        let mut sealer = Sealer::new(&GossipKeys::single([1; 32]), "lab", [host; 16], [host; 32]);
        sealer.set_mark(own(host));
        sealer
    }

    fn open(node: &mut Sealer, now: Instant, from: SocketAddr, bytes: &[u8]) -> (Opened, Vec<Datagram>) {
        let mut out = Vec::new();
        let opened = node.open(now, from, bytes, &mut out);
        (opened, out)
    }

    /// Two nodes with established sessions.
    fn met() -> (Sealer, Sealer) {
        let (mut a, mut b) = (node(1), node(2));
        let mut out = Vec::new();
        a.seal(NOW, at(2), b"hello", &mut out).unwrap();
        let challenge = open(&mut b, NOW, at(1), &out[0].bytes).1.remove(0);
        let again = open(&mut a, NOW, at(2), &challenge.bytes).1.remove(0);
        assert_eq!(open(&mut b, NOW, at(1), &again.bytes).0, Opened::Message(b"hello".to_vec()));
        (a, b)
    }

    #[test]
    fn a_member_says_that_it_lives_with_no_more_bytes_and_once() {
        let (mut a, mut b) = met();
        let ping = a.ping(NOW, at(2), own(2)).unwrap();
        let (opened, out) = open(&mut b, NOW, at(1), &ping.bytes);
        assert_eq!((opened, out.len(), out[0].to), (Opened::Pinged, 1, at(1)));
        assert_eq!(out[0].bytes.len(), ping.bytes.len());
        assert_eq!(open(&mut b, NOW, at(1), &ping.bytes), (Opened::Dropped, vec![]), "twice");
        assert_eq!(open(&mut a, NOW, at(2), &out[0].bytes), (Opened::Pong(own(2)), vec![]));
        assert_eq!(open(&mut a, NOW, at(2), &out[0].bytes), (Opened::Dropped, vec![]), "an answer twice");
    }

    #[test]
    fn another_incarnation_does_not_speak_for_the_one_that_was_asked() {
        let (mut a, mut b) = met();
        for other in [own(3), mark("node2", 6, at(2)), mark("node2", 8, at(2)), mark("node2", 7, at(3))] {
            let ping = a.ping(NOW, at(2), other).unwrap();
            assert_eq!(open(&mut b, NOW, at(1), &ping.bytes), (Opened::Dropped, vec![]));
        }
    }

    #[test]
    fn an_answer_that_was_held_back_and_one_to_somebody_else_show_nothing() {
        let (mut a, mut b) = met();
        let pong = |a: &mut Sealer, b: &mut Sealer| {
            let ping = a.ping(NOW, at(2), own(2)).unwrap();
            open(b, NOW, at(1), &ping.bytes).1.remove(0).bytes
        };
        let (first, second, third) = (pong(&mut a, &mut b), pong(&mut a, &mut b), pong(&mut a, &mut b));
        assert_eq!(open(&mut a, LATER, at(2), &first).0, Opened::Dropped, "held back");
        assert_eq!(
            open(&mut a, NOW - ANSWER_LIFETIME, at(2), &second).0,
            Opened::Dropped,
            "from what is to come"
        );
        assert_eq!(open(&mut a, NOW, at(9), &third), (Opened::Dropped, vec![]), "from elsewhere");
        // A third node, which also has a session with the second, receives the answer meant for the first.
        let mut c = node(3);
        let mut out = Vec::new();
        c.seal(NOW, at(2), b"hello", &mut out).unwrap();
        let challenge = open(&mut b, NOW, at(3), &out[0].bytes).1.remove(0);
        assert_eq!(open(&mut c, NOW, at(2), &challenge.bytes).0, Opened::ChallengeAnswered);
        let fourth = pong(&mut a, &mut b);
        assert_eq!(open(&mut c, NOW, at(2), &fourth), (Opened::Dropped, vec![]), "to somebody else");
    }

    #[test]
    fn an_alarm_is_heard_once_and_from_those_who_have_met() {
        let (mut a, mut b) = met();
        let alarm = a.alarm(at(2)).unwrap();
        assert_eq!(open(&mut b, NOW, at(9), &alarm.bytes), (Opened::Dropped, vec![]), "from elsewhere");
        assert_eq!(open(&mut b, NOW, at(1), &alarm.bytes), (Opened::Alarm, vec![]));
        assert_eq!(open(&mut b, NOW, at(1), &alarm.bytes), (Opened::Dropped, vec![]), "twice");
        let stranger = node(3).alarm(at(2)).unwrap();
        assert_eq!(open(&mut b, NOW, at(3), &stranger.bytes), (Opened::Dropped, vec![]));
    }

    #[test]
    fn who_has_not_met_is_neither_answered_nor_challenged() {
        let (mut a, mut b) = (node(1), node(2));
        let ping = a.ping(NOW, at(2), own(2)).unwrap();
        assert_eq!(open(&mut b, NOW, at(1), &ping.bytes), (Opened::Dropped, vec![]));
        let (mut a, mut b) = met();
        let ping = a.ping(NOW, at(2), own(2)).unwrap();
        assert_eq!(open(&mut b, NOW, at(9), &ping.bytes), (Opened::Dropped, vec![]), "from elsewhere");
        // A body of another length is not a ping.
        let short = a.seal_one(&mut [&[KIND_PING][..], &own(2)].concat()).unwrap();
        assert_eq!(open(&mut b, NOW, at(1), &short), (Opened::Unreadable, vec![]));
        let short = b.seal_one(&mut [&[KIND_PONG][..], &own(2)].concat()).unwrap();
        assert_eq!(open(&mut a, NOW, at(2), &short), (Opened::Unreadable, vec![]));
    }
}
