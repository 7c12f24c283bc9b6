//! Keeps the last message to each address for a moment, so that it can be resent. A receiver that does not know
//! the sender's session drops the message and answers with a challenge, which names the datagram's counter.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use muster_core::types::Instant;

/// How long after sending a message a challenge to it is accepted.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESENDS: u8 = 3;
const MAX_ADDRESSES: usize = 1_024;
const MAX_BYTES: usize = 2 * 1024 * 1024;

struct SentMessage {
    /// The sequence numbers of its datagrams. A valid challenge names one of them.
    counters: RangeInclusive<u64>,
    message: Vec<u8>,
    at: Instant,
    resends: u8,
}

#[derive(Default)]
pub(super) struct PendingMessages {
    by_address: HashMap<SocketAddr, SentMessage>,
    bytes: usize,
}

impl PendingMessages {
    /// Remembers a message that was just sent. It replaces a pending one but extends its range of counters, so a
    /// challenge to either message gets the latest one resent.
    pub(super) fn record_sent(
        &mut self,
        now: Instant,
        to: SocketAddr,
        counters: RangeInclusive<u64>,
        message: &[u8],
    ) {
        let earlier = self.remove(&to).filter(|earlier| is_recent(earlier, now));
        let first = earlier.map_or(*counters.start(), |earlier| *earlier.counters.start());
        let last =
            SentMessage { counters: first..=*counters.end(), message: message.to_vec(), at: now, resends: 0 };
        self.insert(now, to, last);
    }

    /// Takes the message to resend for a challenged counter, if it was sent recently and has resends left.
    pub(super) fn take_for_resend(&mut self, now: Instant, from: SocketAddr, counter: u64) -> Option<Resend> {
        let last = self.by_address.get(&from)?;
        if !is_recent(last, now) || !last.counters.contains(&counter) || last.resends >= MAX_RESENDS {
            return None;
        }
        self.remove(&from).map(|last| Resend { message: last.message, resends: last.resends + 1 })
    }

    /// Whether anything was sent to an address recently.
    pub(super) fn has_recently_sent_to(&self, now: Instant, address: &SocketAddr) -> bool {
        self.by_address.get(address).is_some_and(|last| is_recent(last, now))
    }

    /// Remembers a resent message under its new counters. Older challenges no longer count.
    pub(super) fn record_resent(
        &mut self,
        now: Instant,
        to: SocketAddr,
        counters: RangeInclusive<u64>,
        resend: Resend,
    ) {
        let Resend { message, resends } = resend;
        self.insert(now, to, SentMessage { counters, message, at: now, resends });
    }

    /// Stores a message. Beyond the limits, expired messages are evicted first, and then the oldest.
    fn insert(&mut self, now: Instant, to: SocketAddr, last: SentMessage) {
        self.bytes += last.message.len();
        self.by_address.insert(to, last);
        if self.by_address.len() > MAX_ADDRESSES || self.bytes > MAX_BYTES {
            self.by_address.retain(|_, last| is_recent(last, now));
            self.bytes = self.by_address.values().map(|last| last.message.len()).sum();
        }
        while self.by_address.len() > MAX_ADDRESSES || self.bytes > MAX_BYTES {
            let oldest = self.by_address.iter().min_by_key(|(_, last)| last.at).map(|(to, _)| *to);
            let Some(oldest) = oldest else { return };
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, address: &SocketAddr) -> Option<SentMessage> {
        let last = self.by_address.remove(address)?;
        self.bytes -= last.message.len();
        Some(last)
    }
}

pub(super) struct Resend {
    message: Vec<u8>,
    resends: u8,
}

impl std::ops::Deref for Resend {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.message
    }
}

fn is_recent(last: &SentMessage, now: Instant) -> bool {
    now - last.at <= CHALLENGE_TIMEOUT
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant::from_secs(50);

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn only_what_was_sent_there_a_moment_ago_is_said_again() {
        let mut pending = PendingMessages::default();
        pending.record_sent(NOW, address(1), 5..=7, b"hello");
        assert!(pending.take_for_resend(NOW, address(2), 6).is_none(), "another address");
        assert!(pending.take_for_resend(NOW, address(1), 8).is_none(), "a counter never sent there");
        assert!(pending.take_for_resend(NOW + Duration::from_secs(4), address(1), 6).is_none(), "long ago");
        assert_eq!(&*pending.take_for_resend(NOW, address(1), 6).unwrap(), b"hello");
    }

    #[test]
    fn a_challenge_to_the_message_before_asks_for_the_latest() {
        let mut pending = PendingMessages::default();
        pending.record_sent(NOW, address(1), 1..=1, b"one");
        pending.record_sent(NOW, address(1), 4..=4, b"two");
        assert_eq!(&*pending.take_for_resend(NOW, address(1), 1).unwrap(), b"two");
    }

    #[test]
    fn a_message_is_said_again_three_times_and_no_more() {
        let mut pending = PendingMessages::default();
        pending.record_sent(NOW, address(1), 1..=1, b"one");
        for counter in 2..5 {
            let resend = pending.take_for_resend(NOW, address(1), counter - 1).unwrap();
            pending.record_resent(NOW, address(1), counter..=counter, resend);
        }
        assert!(pending.take_for_resend(NOW, address(1), 4).is_none());
    }

    #[test]
    fn memory_is_bounded_in_addresses_and_bytes() {
        let mut pending = PendingMessages::default();
        for n in 0..3_000_u16 {
            pending.record_sent(NOW + Duration::from_millis(n.into()), address(n), 1..=1, &[0; 10]);
        }
        assert_eq!((pending.by_address.len(), pending.bytes), (MAX_ADDRESSES, MAX_ADDRESSES * 10));
        for n in 0..100_u16 {
            pending.record_sent(NOW + Duration::from_secs(5), address(n), 1..=1, &[0; 65_000]);
        }
        assert!(pending.bytes <= MAX_BYTES, "{}", pending.bytes);
    }
}
