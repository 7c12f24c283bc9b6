//! Retransmits lost fragments on request. With a hundred members, a gossip digest has seven fragments and a
//! newcomer's first state has fifty. Without retransmission, gossip among them converges about five times slower
//! at 10% loss, and not at all at 30%. A lossless network carries no extra traffic.
//!
//! ```text
//! request: kind | message number, 4 bytes | bit mask of the missing fragments, 8 bytes
//! ```
//!
//! Requests go only to an established session (one that has answered a challenge), at its address. Only an
//! established session gets fragments resent, and only of a message that was recently sent to its address.
//! [`MAX_RESEND_REQUESTS`] limits both the requests and the resends for each message.

use std::collections::VecDeque;
use std::time::Duration;

use muster_core::types::Instant;

use super::{Datagram, KIND_MISSING, Opened, Sealer, SocketAddr, start_plaintext};
use crate::reassembly::MAX_RESEND_REQUESTS;

/// How long a message's fragments may be requested. By then its receiver has given up on the message.
const KEPT_FOR: Duration = Duration::from_secs(3);
const MAX_BYTES: usize = 2 * 1024 * 1024;

struct Message {
    to: SocketAddr,
    number: u32,
    sent_at: Instant,
    resend_count: u8,
    bytes: Vec<u8>,
}

/// Recently sent messages of several fragments, oldest first.
#[derive(Default)]
pub(super) struct SentMessages {
    messages: VecDeque<Message>,
    bytes: usize,
}

impl SentMessages {
    /// Keeps a message, evicting the oldest if necessary.
    pub(super) fn keep(&mut self, now: Instant, to: SocketAddr, number: u32, message: &[u8]) {
        self.bytes += message.len();
        self.messages.push_back(Message {
            to,
            number,
            sent_at: now,
            resend_count: 0,
            bytes: message.to_vec(),
        });
        while let Some(oldest) = self.messages.front() {
            if self.bytes <= MAX_BYTES && now - oldest.sent_at <= KEPT_FOR {
                break;
            }
            self.bytes -= oldest.bytes.len();
            self.messages.pop_front();
        }
    }

    /// Finds a message that was recently sent to this address and may be resent once more, and counts the resend.
    fn take_resend(&mut self, now: Instant, to: SocketAddr, number: u32) -> Option<&[u8]> {
        let message =
            self.messages.iter_mut().rfind(|message| message.number == number && message.to == to)?;
        if message.resend_count >= MAX_RESEND_REQUESTS || now - message.sent_at > KEPT_FOR {
            return None;
        }
        message.resend_count += 1;
        Some(&message.bytes)
    }
}

impl Sealer {
    /// When [`Self::request_missing`] is next due. `None` while no fragment is missing.
    pub fn next_request_at(&self) -> Option<Instant> {
        self.reassembly.due()
    }

    pub fn request_missing(&mut self, now: Instant, out: &mut Vec<Datagram>) {
        for (sender, missing) in self.reassembly.take_due_requests(now) {
            let Some(to) = self.sessions.get(&sender).map(|session| session.address) else { continue };
            let mut plain = start_plaintext(KIND_MISSING, None);
            plain.extend_from_slice(&missing.message.to_be_bytes());
            plain.extend_from_slice(&missing.fragments.to_be_bytes());
            let Ok(bytes) = self.seal_one(&mut plain) else { return };
            out.push(Datagram { to, bytes });
        }
    }

    pub(super) fn resend_missing(
        &mut self,
        now: Instant,
        from: SocketAddr,
        body: &[u8],
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Some((number, fragments)) = body.split_first_chunk::<4>() else { return Opened::Unreadable };
        let Ok(fragments) = <[u8; 8]>::try_from(fragments) else { return Opened::Unreadable };
        let number = u32::from_be_bytes(*number);
        let Some(message) = self.sent.take_resend(now, from, number).map(<[u8]>::to_vec) else {
            return Opened::Dropped;
        };
        let cookie = None; // An established session needs no answer to a challenge.
        match self.seal_fragments(from, cookie, number, &message, u64::from_be_bytes(fragments), out) {
            Ok(()) => Opened::FragmentsRequested,
            Err(_) => Opened::Dropped,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::MAX_MESSAGE;
    use super::*;
    use crate::keys::GossipKeys;
    use crate::pace::Dice;

    const NOW: Instant = Instant::from_secs(100);

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7846))
    }

    fn node(host: u8) -> Sealer {
        Sealer::new(&GossipKeys::single([1; 32]), "lab", [host; 16], [host; 32])
    }

    fn say(from: &mut Sealer, now: Instant, to: u8, message: &[u8]) -> Vec<Datagram> {
        let mut out = Vec::new();
        from.seal(now, at(to), message, &mut out).unwrap();
        out
    }

    fn open(node: &mut Sealer, now: Instant, from: u8, bytes: &[u8]) -> (Opened, Vec<Datagram>) {
        let mut out = Vec::new();
        let opened = node.open(now, at(from), bytes, &mut out);
        (opened, out)
    }

    fn ask(node: &mut Sealer, now: Instant) -> Vec<Datagram> {
        let mut out = Vec::new();
        node.request_missing(now, &mut out);
        out
    }

    /// Nodes 1 and 2, with established sessions.
    fn met() -> (Sealer, Sealer) {
        let (mut a, mut b) = (node(1), node(2));
        let hello = say(&mut a, NOW, 2, b"hello").remove(0).bytes;
        let challenge = open(&mut b, NOW, 1, &hello).1.remove(0).bytes;
        let again = open(&mut a, NOW, 2, &challenge).1.remove(0).bytes;
        assert_eq!(open(&mut b, NOW, 1, &again).0, Opened::Message(b"hello".to_vec()));
        (a, b)
    }

    #[test]
    fn lost_fragments_are_asked_for_and_said_again_and_no_others() {
        let (mut a, mut b) = met();
        let message: Vec<u8> = (0..MAX_MESSAGE).map(|n| (n / 7) as u8).collect();
        let mut fragments = say(&mut a, NOW, 2, &message);
        let count = fragments.len();
        for lost in [count - 1, 40, 0] {
            fragments.remove(lost);
        }
        for fragment in &fragments {
            assert_eq!(open(&mut b, NOW, 1, &fragment.bytes), (Opened::Partial, vec![]));
        }
        assert_eq!(ask(&mut b, NOW), [], "more may be on its way");
        let due = b.next_request_at().unwrap();
        let questions = ask(&mut b, due);
        assert_eq!((questions.len(), questions[0].to), (1, at(1)));
        let (opened, sent) = open(&mut a, due, 2, &questions[0].bytes);
        assert_eq!((opened, sent.len()), (Opened::FragmentsRequested, 3));
        assert_eq!(open(&mut b, due, 1, &sent[0].bytes).0, Opened::Partial);
        assert_eq!(open(&mut b, due, 1, &sent[1].bytes).0, Opened::Partial);
        assert_eq!(open(&mut b, due, 1, &sent[2].bytes).0, Opened::Message(message));
        assert_eq!(b.next_request_at(), None);
    }

    #[test]
    fn a_message_comes_through_where_three_in_ten_are_lost() {
        let (mut a, mut b) = met();
        let mut dice = Dice(1);
        let mut is_lost = || dice.roll() % 10 < 3;
        let mut whole = 0;
        for round in 0..200 {
            let mut now = NOW + Duration::from_secs(round * 10);
            let mut wire: Vec<_> = say(&mut a, now, 2, &[7; MAX_MESSAGE - 1]);
            for _ in 0..MAX_RESEND_REQUESTS {
                wire.retain(|_| !is_lost());
                let opened = wire.iter().map(|datagram| open(&mut b, now, 1, &datagram.bytes).0);
                whole += opened.filter(|opened| matches!(opened, Opened::Message(_))).count();
                let Some(due) = b.next_request_at() else { break };
                now = due;
                let mut questions = ask(&mut b, now);
                questions.retain(|_| !is_lost());
                wire =
                    questions.iter().flat_map(|question| open(&mut a, now, 2, &question.bytes).1).collect();
            }
        }
        assert!(whole >= 190, "{whole} of 200 came through");
    }

    #[test]
    fn only_who_was_spoken_to_is_answered_and_only_for_a_moment() {
        let (mut a, mut b) = met();
        let fragments = say(&mut a, NOW, 2, &[7; 5_000]);
        open(&mut b, NOW, 1, &fragments[0].bytes);
        let due = b.next_request_at().unwrap();
        let question = ask(&mut b, due).remove(0).bytes;
        assert_eq!(open(&mut a, due, 9, &question), (Opened::Dropped, vec![]), "from elsewhere");
        assert_eq!(open(&mut node(3), due, 2, &question), (Opened::Dropped, vec![]), "asked of a stranger");
        let mut now = due;
        let mut answered = 0;
        for _ in 0..2 * MAX_RESEND_REQUESTS {
            let mut plain = start_plaintext(KIND_MISSING, None);
            plain.extend_from_slice(&1_u32.to_be_bytes());
            plain.extend_from_slice(&u64::MAX.to_be_bytes());
            let bytes = b.seal_one(&mut plain).unwrap();
            let (opened, sent) = open(&mut a, now, 2, &bytes);
            answered += usize::from(opened == Opened::FragmentsRequested);
            assert!(sent.len() <= fragments.len());
            assert_eq!(open(&mut a, now, 2, &bytes), (Opened::Dropped, vec![]), "the same question");
            now += Duration::from_millis(1);
        }
        assert_eq!(answered, usize::from(MAX_RESEND_REQUESTS), "however often it is asked");
        say(&mut a, now, 2, &[7; 5_000]);
        let mut plain = start_plaintext(KIND_MISSING, None);
        plain.extend_from_slice(&2_u32.to_be_bytes());
        plain.extend_from_slice(&1_u64.to_be_bytes());
        let bytes = b.seal_one(&mut plain).unwrap();
        let late = now + KEPT_FOR + Duration::from_millis(1);
        assert_eq!(open(&mut a, late, 2, &bytes), (Opened::Dropped, vec![]), "too late");
    }

    #[test]
    fn what_is_kept_is_bounded_in_bytes_and_time() {
        let mut a = node(1);
        for n in 0..100_u64 {
            say(&mut a, NOW + Duration::from_millis(n), 2, &[0; 60_000]);
        }
        assert!(a.sent.bytes <= MAX_BYTES && a.sent.messages.len() == MAX_BYTES / 60_000);
        say(&mut a, NOW, 2, b"small");
        say(&mut a, NOW + Duration::from_secs(9), 2, &[0; 2_000]);
        assert_eq!((a.sent.bytes, a.sent.messages.len()), (2_000, 1));
    }
}
