//! Answers a machine whose cluster token is retired (replaced by a rotation) with a "refusal". The refusal's kind
//! byte also says whether its sender is an "orphan": an agent that knows no live server. The refused machine needs
//! that to decide on a restore, because it cannot read from gossip which servers are live.
//!
//! ```text
//! greeting: any message or probe, sealed under the retired key
//! refusal:  kind | the greeting's session ID (16 bytes), sealed under the same key
//! ```
//!
//! The key of a retired token only decrypts greetings and encrypts refusals. The greeting is never delivered, so a
//! thief of the old token can inject nothing. A refusal is accepted only under its receiver's current key, so the
//! thief cannot forge one for a member. A refusal is never answered, and is no larger than a greeting.
//!
//! A message is also challenged, and its sender counts as "refused" only if it echoes the cookie. So a stranger who
//! replays old datagrams cannot make the cluster report a machine.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::types::Instant;

use super::{
    Datagram, HEADER_LENGTH, KIND_FRAGMENT, KIND_PROBE, KIND_RETIRED, KIND_RETIRED_BY_ORPHAN, KIND_WHOLE,
    Opened, Sealer, SocketAddr, Unsealed, parse_plaintext, read_header, seal_under, unseal,
};

/// A refused machine is forgotten this long after its last message.
const REFUSED_LIFETIME: Duration = Duration::from_secs(60);
/// The most refused machines that are remembered. A few examples are enough for an operator.
const MAX_REFUSED: usize = 8;
/// A shorter datagram gets no challenge, so that both replies together are less than three times its size.
const MIN_CHALLENGED_LENGTH: usize = 64;

impl Sealer {
    /// Answers a greeting under a retired key. Each session (one run of a sender) derives its own key from that key.
    pub(super) fn refuse(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &[u8],
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Some((sender, counter)) = read_header(datagram) else { return Opened::Unreadable };
        let (key_id, peer_session) = sender;
        let Some(retired) = self.ring.retired(&key_id) else { return Opened::Unreadable };
        let Some(peer_key) = retired.session(&self.cluster, &peer_session) else { return Opened::Unreadable };
        let mut buffer = datagram[HEADER_LENGTH..].to_vec();
        let plain = unseal(&peer_key, counter, &datagram[..HEADER_LENGTH], &mut buffer);
        let received = plain.and_then(|plain| parse_plaintext(sender, counter, plain));
        let Some(received) = received else { return Opened::Unreadable };
        // A message gets one refusal, however many fragments it has.
        let is_greeting = matches!(received.kind, KIND_WHOLE | KIND_PROBE | KIND_FRAGMENT);
        if !is_greeting || received.is_later_fragment() {
            return Opened::Unreadable;
        }

        let Some(own_key) = retired.session(&self.cluster, &self.session) else { return Opened::Unreadable };
        // Refusals have their own rate limit, so that replayed greetings cannot block the handshakes of real peers.
        let is_sender_expected = false;
        if !self.refusals.allow(now, from.ip(), is_sender_expected) {
            return Opened::Refused;
        }
        let mut refusal = vec![if self.is_orphan { KIND_RETIRED_BY_ORPHAN } else { KIND_RETIRED }];
        refusal.extend_from_slice(&peer_session);
        let mut replies = vec![refusal];
        if received.cookie.is_some_and(|cookie| self.is_valid_cookie(now, &peer_session, from, cookie)) {
            self.remember_refused(now, from.ip().to_canonical());
        } else if received.kind != KIND_PROBE && datagram.len() >= MIN_CHALLENGED_LENGTH {
            replies.push(self.build_challenge(now, from, &received));
        }

        for mut plain in replies {
            if let Ok(own_counter) = self.advance_counter(&plain)
                && let Ok(bytes) = seal_under((&key_id, &own_key), &self.session, own_counter, &mut plain)
            {
                out.push(Datagram { to: from, bytes });
            }
        }
        Opened::Refused
    }

    /// A full list takes no further address, so that those in it can last long enough to be reported.
    fn remember_refused(&mut self, now: Instant, address: IpAddr) {
        self.refused.retain(|_, at| now - *at < REFUSED_LIFETIME);
        if self.refused.len() < MAX_REFUSED || self.refused.contains_key(&address) {
            self.refused.insert(address, now);
        }
    }

    /// The addresses from which a running machine has just used a retired token.
    pub fn list_refused(&self, now: Instant) -> Vec<IpAddr> {
        let recent = self.refused.iter().filter(|(_, at)| now - **at < REFUSED_LIFETIME);
        recent.map(|(address, _)| *address).collect()
    }

    /// Accepts a refusal only for this node's current or previous session, and under the current key.
    pub(super) fn read_refusal(&self, refusal: &Unsealed<'_>) -> Opened {
        let (key_id, _) = refusal.sender;
        let own_sessions = [Some(&self.session), self.previous_session.as_ref()];
        let is_for_this_node = own_sessions.into_iter().flatten().any(|session| session[..] == *refusal.body);
        if is_for_this_node && key_id == self.ring.sealing().id {
            Opened::Retired { by_orphan: refusal.kind == KIND_RETIRED_BY_ORPHAN }
        } else {
            Opened::Dropped
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::GossipKeys;

    const NOW: Instant = Instant::from_secs(100);
    const OLD: [u8; 32] = [1; 32];
    const NEW: [u8; 32] = [2; 32];

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7846))
    }

    fn node(host: u8, seal: [u8; 32], open: &[[u8; 32]], retired: &[[u8; 32]]) -> Sealer {
        let keys = GossipKeys { seal, open: open.to_vec(), retired: retired.to_vec() };
        let mut sealer = Sealer::new(&keys, "lab", [host; 16], [host; 32]);
        sealer.set_address(at(host));
        sealer
    }

    fn open(node: &mut Sealer, from: SocketAddr, bytes: &[u8]) -> (Opened, Vec<Datagram>) {
        let mut out = Vec::new();
        let opened = node.open(NOW, from, bytes, &mut out);
        (opened, out)
    }

    fn greeting(of: &mut Sealer, to: SocketAddr) -> Vec<u8> {
        let mut out = Vec::new();
        of.seal(NOW, to, b"no greeting is shorter than this one", &mut out).unwrap();
        out.remove(0).bytes
    }

    #[test]
    fn an_old_token_hears_that_it_is_retired_and_nothing_else() {
        let (mut old, mut member) = (node(1, OLD, &[], &[]), node(2, NEW, &[], &[OLD]));
        let probe = old.probe(NOW, at(1).ip(), at(2)).unwrap().bytes;
        for (greeting, by_orphan, replies) in [(greeting(&mut old, at(2)), false, 2), (probe, true, 1)] {
            member.is_orphan = by_orphan;
            let (opened, mut out) = open(&mut member, at(1), &greeting);
            assert_eq!((opened, out.len(), out[0].to), (Opened::Refused, replies, at(1)));
            assert!(out.iter().map(|reply| reply.bytes.len()).sum::<usize>() < 3 * greeting.len());
            let refusal = out.remove(0).bytes;
            assert!(refusal.len() <= greeting.len(), "{} bytes", refusal.len());
            assert_eq!(open(&mut old, at(2), &refusal), (Opened::Retired { by_orphan }, vec![]));
        }
        assert_eq!(member.sessions() + old.sessions(), 0, "nobody has met");
    }

    /// The greeting that a machine sends again when the member has challenged it.
    fn answer_challenge(old: &mut Sealer, from: SocketAddr, member: &mut Sealer) -> Vec<u8> {
        let challenge = open(member, from, &greeting(old, at(2))).1.remove(1).bytes;
        open(old, at(2), &challenge).1.remove(0).bytes
    }

    #[test]
    fn a_running_machine_is_remembered_as_refused_but_a_replay_is_not() {
        let (mut old, mut member) = (node(1, OLD, &[], &[]), node(2, NEW, &[], &[OLD]));
        let answer = answer_challenge(&mut old, at(1), &mut member);
        assert!(member.list_refused(NOW).is_empty());

        open(&mut member, at(3), &answer);
        assert_eq!(open(&mut member, at(1), &answer).0, Opened::Refused);
        assert_eq!((member.list_refused(NOW), member.sessions()), (vec![at(1).ip()], 0));

        let later = NOW + REFUSED_LIFETIME;
        member.open(later, at(1), &answer, &mut Vec::new());
        assert!(member.list_refused(later).is_empty());
    }

    #[test]
    fn many_refused_machines_take_little_memory() {
        let mut member = node(2, NEW, &[], &[OLD]);
        for host in 10..40 {
            let answer = answer_challenge(&mut node(host, OLD, &[], &[]), at(host), &mut member);
            open(&mut member, at(host), &answer);
        }
        assert_eq!(member.refused.len(), MAX_REFUSED);
    }

    #[test]
    fn no_old_token_makes_a_machine_with_the_present_one_believe_anything() {
        // The thief knows the member's session, and seals the refusal that a member would send.
        let (mut thief, mut member) = (node(3, [9; 32], &[], &[OLD]), node(2, NEW, &[], &[]));
        let mut victim = node(2, OLD, &[], &[]);
        let forged = open(&mut thief, at(2), &greeting(&mut victim, at(3))).1.remove(0).bytes;
        assert_eq!(open(&mut member, at(3), &forged).0, Opened::Unreadable);
        // It also fails during a change, while both tokens open.
        let mut between = node(2, NEW, &[OLD], &[]);
        assert_eq!(open(&mut between, at(3), &forged).0, Opened::Dropped);
        // A machine that still seals with the old token gets a refusal that is true.
        assert_eq!(open(&mut victim, at(3), &forged).0, Opened::Retired { by_orphan: false });
        // The refusal applied only to that run.
        let mut next = node(4, OLD, &[], &[]);
        assert_eq!(open(&mut next, at(3), &forged).0, Opened::Dropped);
    }

    #[test]
    fn a_refusal_is_not_answered_and_only_greetings_are() {
        let (mut one, mut other) = (node(1, NEW, &[], &[OLD]), node(2, NEW, &[], &[OLD]));
        let mut old = node(3, OLD, &[], &[]);
        let refusal = open(&mut one, at(3), &greeting(&mut old, at(1))).1.remove(0).bytes;
        assert_eq!(open(&mut other, at(1), &refusal), (Opened::Unreadable, vec![]));
        let alarm = old.alarm(at(1)).unwrap().bytes;
        assert_eq!(open(&mut one, at(3), &alarm), (Opened::Unreadable, vec![]));
        let mut torn = greeting(&mut old, at(1));
        *torn.last_mut().unwrap() ^= 1;
        assert_eq!(open(&mut one, at(3), &torn), (Opened::Unreadable, vec![]));
    }

    #[test]
    fn a_key_in_use_is_never_retired() {
        let (mut old, mut member) = (node(1, OLD, &[], &[]), node(2, NEW, &[OLD], &[OLD, NEW]));
        assert_eq!(open(&mut member, at(1), &greeting(&mut old, at(2))).0, Opened::Challenged);
    }
}
