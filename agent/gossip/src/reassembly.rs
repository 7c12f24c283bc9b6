//! Reassembles gossip messages from their fragments, within limits of time, number and size. Missing fragments are
//! requested again, because at 10% loss a message of sixty fragments arrives whole only once in 550 tries.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use muster_core::types::Instant;

/// How long to wait for the rest of a message. Its sender resends it one gossip interval later.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The most unfinished messages of one session (one sending process).
const PER_SESSION: usize = 4;
/// The most bytes of all unfinished messages together.
pub(super) const TOTAL_BYTES: usize = 4 * 1024 * 1024;
/// The most fragments of one message: one bit each in `Partial::received_mask`.
pub(super) const MAX_FRAGMENTS: u8 = 64;
/// The silence after which missing fragments are requested. It doubles with each unanswered request, because
/// the round trip may be longer.
const REQUEST_AFTER: Duration = Duration::from_millis(30);
/// How many times the missing fragments of one message are requested.
pub(super) const MAX_RESEND_REQUESTS: u8 = 10;
/// Completed messages to remember. On a slow path fragments arrive twice, and a late one must not start the
/// message again.
const MAX_COMPLETED_MESSAGES: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FragmentPosition {
    /// The sender's number for the message.
    pub(super) message: u32,
    /// The fragment's index, from 0.
    pub(super) index: u8,
    /// The total number of fragments.
    pub(super) count: u8,
}

struct Partial {
    count: u8,
    received_mask: u64,
    bytes: usize,
    started_at: Instant,
    parts: Vec<Vec<u8>>,
    requests_sent: u8,
    request_delay: Duration,
    next_request_at: Instant,
}

impl Partial {
    fn new(now: Instant, count: u8) -> Self {
        Self {
            count,
            received_mask: 0,
            bytes: 0,
            started_at: now,
            parts: vec![Vec::new(); usize::from(count)],
            requests_sent: 0,
            request_delay: REQUEST_AFTER,
            next_request_at: now + REQUEST_AFTER,
        }
    }

    /// Stores a new fragment, and restarts the wait before the missing ones are requested.
    fn store(&mut self, now: Instant, index: u8, part: &[u8]) {
        self.received_mask |= 1 << index;
        self.bytes += part.len();
        self.request_delay = REQUEST_AFTER;
        self.next_request_at = now + REQUEST_AFTER;
        self.parts[usize::from(index)] = part.to_vec();
    }

    fn is_complete(&self) -> bool {
        self.received_mask.count_ones() >= u32::from(self.count)
    }
}

/// A message's missing fragments, as a bit mask whose lowest bit is the first fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Missing {
    /// The sender's number for the message.
    pub(super) message: u32,
    pub(super) fragments: u64,
}

/// Unfinished messages of all sessions, by a session's key and the message's number.
pub(super) struct Reassembly<K> {
    partials: HashMap<(K, u32), Partial>,
    /// The recently completed messages, oldest first.
    completed: VecDeque<(K, u32)>,
    bytes: usize,
    max_message_bytes: usize,
}

impl<K: Copy + Eq + std::hash::Hash> Reassembly<K> {
    pub(super) fn new(max_message_bytes: usize) -> Self {
        Self { partials: HashMap::new(), completed: VecDeque::new(), bytes: 0, max_message_bytes }
    }

    /// Adds one fragment, and returns the message if it is now complete. Fragments that contradict each other
    /// drop their message. At a limit, the oldest unfinished messages are dropped.
    pub(super) fn add(
        &mut self,
        now: Instant,
        from: K,
        position: FragmentPosition,
        part: &[u8],
    ) -> Option<Vec<u8>> {
        let FragmentPosition { message, index, count } = position;
        if !(2..=MAX_FRAGMENTS).contains(&count) || index >= count || part.is_empty() {
            return None;
        }
        self.expire(now);
        let key = (from, message);
        if self.completed.contains(&key) {
            return None;
        }

        self.ensure_partial(now, key, count);
        // At the limit for all messages together, the oldest of the other messages give way.
        while self.bytes + part.len() > TOTAL_BYTES {
            let oldest = self.oldest(|other| *other != key)?;
            self.drop_one(&oldest);
        }

        let partial = self.partials.get_mut(&key)?;
        let is_duplicate = partial.received_mask & (1 << index) != 0;
        if is_duplicate {
            return None;
        }
        if partial.bytes + part.len() > self.max_message_bytes {
            self.drop_one(&key);
            return None;
        }
        partial.store(now, index, part);
        self.bytes += part.len();
        if !partial.is_complete() {
            return None;
        }
        self.take_completed(key)
    }

    /// Starts an unfinished message of `count` fragments, unless it exists. One with another count is replaced.
    fn ensure_partial(&mut self, now: Instant, key: (K, u32), count: u8) {
        if self.partials.get(&key).is_some_and(|partial| partial.count != count) {
            self.drop_one(&key);
        }
        if !self.partials.contains_key(&key) {
            let (from, _) = key;
            self.make_room(from);
            self.partials.insert(key, Partial::new(now, count));
        }
    }

    /// Removes a complete message and joins its fragments. Its key is remembered, so that late fragments are ignored.
    fn take_completed(&mut self, key: (K, u32)) -> Option<Vec<u8>> {
        let whole = self.partials.remove(&key)?;
        self.bytes -= whole.bytes;
        self.completed.push_back(key);
        if self.completed.len() > MAX_COMPLETED_MESSAGES {
            self.completed.pop_front();
        }
        Some(whole.parts.concat())
    }

    /// When the next request is due; `None` if nothing is missing or all retries are used up.
    pub(super) fn due(&self) -> Option<Instant> {
        self.partials
            .values()
            .filter(|partial| partial.requests_sent < MAX_RESEND_REQUESTS)
            .map(|partial| partial.next_request_at)
            .min()
    }

    /// The requests that are due, with their sessions. Each counts as sent.
    pub(super) fn take_due_requests(&mut self, now: Instant) -> Vec<(K, Missing)> {
        self.expire(now);
        let mut missing = Vec::new();
        for ((from, message), partial) in &mut self.partials {
            if partial.requests_sent >= MAX_RESEND_REQUESTS || partial.next_request_at > now {
                continue;
            }
            partial.requests_sent += 1;
            partial.request_delay *= 2;
            partial.next_request_at = now + partial.request_delay;
            let all = u64::MAX >> (MAX_FRAGMENTS - partial.count);
            missing.push((*from, Missing { message: *message, fragments: all & !partial.received_mask }));
        }
        missing
    }

    pub(super) fn forget(&mut self, from: K) {
        self.drop_all(|(owner, _), _| *owner == from);
    }

    fn expire(&mut self, now: Instant) {
        self.drop_all(|_, partial| now - partial.started_at > REASSEMBLY_TIMEOUT);
    }

    fn drop_all(&mut self, predicate: impl Fn(&(K, u32), &Partial) -> bool) {
        let dropped = self.partials.extract_if(|key, partial| predicate(key, partial));
        self.bytes -= dropped.map(|(_, partial)| partial.bytes).sum::<usize>();
    }

    /// Drops a session's oldest unfinished messages until one more fits.
    fn make_room(&mut self, from: K) {
        while self.partials.keys().filter(|(owner, _)| *owner == from).count() >= PER_SESSION {
            let Some(oldest) = self.oldest(|(owner, _)| *owner == from) else { return };
            self.drop_one(&oldest);
        }
    }

    fn oldest(&self, predicate: impl Fn(&(K, u32)) -> bool) -> Option<(K, u32)> {
        let candidates = self.partials.iter().filter(|(key, _)| predicate(key));
        candidates.min_by_key(|(key, partial)| (partial.started_at, key.1)).map(|(key, _)| *key)
    }

    fn drop_one(&mut self, key: &(K, u32)) {
        if let Some(partial) = self.partials.remove(key) {
            self.bytes -= partial.bytes;
        }
    }
}

#[cfg(any(test, feature = "fuzz"))]
pub(super) mod fuzz;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: Instant = Instant::from_secs(100);

    fn place(message: u32, index: u8, count: u8) -> FragmentPosition {
        FragmentPosition { message, index, count }
    }

    #[test]
    fn fragments_in_any_order_make_the_message() {
        let mut reassembly = Reassembly::new(100);
        assert_eq!(reassembly.add(NOW, 1, place(9, 2, 3), b"c"), None);
        assert_eq!(reassembly.add(NOW, 1, place(9, 0, 3), b"a"), None);
        assert_eq!(
            reassembly.add(NOW, 2, place(9, 1, 3), b"x"),
            None,
            "another session's fragment fills no gap"
        );
        assert_eq!(reassembly.add(NOW, 1, place(9, 0, 3), b"z"), None, "a second copy changes nothing");
        assert_eq!(reassembly.add(NOW, 1, place(9, 1, 3), b"b"), Some(b"abc".to_vec()));
        assert_eq!(reassembly.bytes, 1);
    }

    #[test]
    fn the_rest_is_not_waited_for_long() {
        let mut reassembly = Reassembly::new(100);
        reassembly.add(NOW, 1, place(9, 0, 2), b"a");
        let late = NOW + REASSEMBLY_TIMEOUT + Duration::from_millis(1);
        assert_eq!(reassembly.add(late, 1, place(9, 1, 2), b"b"), None);
        assert_eq!(reassembly.bytes, 1, "the first fragment is gone");
    }

    #[test]
    fn what_is_missing_is_asked_for_when_nothing_more_comes_and_ten_times_at_most() {
        let ms = Duration::from_millis;
        let mut reassembly = Reassembly::new(100);
        assert_eq!(reassembly.due(), None);
        reassembly.add(NOW, 1, place(9, 1, 64), b"b");
        reassembly.add(NOW + ms(20), 1, place(9, 3, 64), b"d");
        reassembly.add(NOW + ms(25), 1, place(9, 3, 64), b"d");
        assert_eq!(reassembly.due(), Some(NOW + ms(50)), "30 ms after the last that was new");
        assert_eq!(reassembly.take_due_requests(NOW + ms(49)), []);
        let missing = Missing { message: 9, fragments: !0b1010 };
        assert_eq!(reassembly.take_due_requests(NOW + ms(50)), [(1, missing)]);
        assert_eq!(reassembly.due(), Some(NOW + ms(110)), "twice as long after a question");
        reassembly.add(NOW + ms(60), 1, place(9, 0, 64), b"a");
        assert_eq!(reassembly.due(), Some(NOW + ms(90)), "an answer has come");
        let mut requests_sent = 1;
        while let Some(due) = reassembly.due() {
            assert_eq!(reassembly.take_due_requests(due).len(), 1);
            requests_sent += 1;
            reassembly.add(due + ms(1), 1, place(9, 4 + requests_sent, 64), b"x");
        }
        assert_eq!(requests_sent, MAX_RESEND_REQUESTS);
    }

    #[test]
    fn what_has_come_whole_or_is_given_up_is_not_asked_for() {
        let mut reassembly = Reassembly::new(100);
        reassembly.add(NOW, 1, place(1, 0, 2), b"a");
        reassembly.add(NOW, 1, place(1, 1, 2), b"b");
        assert_eq!(reassembly.due(), None, "whole");
        assert_eq!(reassembly.add(NOW, 1, place(1, 1, 2), b"b"), None);
        assert_eq!(reassembly.due(), None, "a second answer begins nothing");
        for message in 100..100 + 2 * MAX_COMPLETED_MESSAGES as u32 {
            reassembly.add(NOW, 1, place(message, 0, 2), b"a");
            reassembly.add(NOW, 1, place(message, 1, 2), b"b");
        }
        assert_eq!((reassembly.completed.len(), reassembly.bytes), (MAX_COMPLETED_MESSAGES, 0));
        reassembly.add(NOW, 1, place(2, 0, 2), b"a");
        let late = NOW + REASSEMBLY_TIMEOUT + Duration::from_millis(1);
        assert_eq!(
            (reassembly.take_due_requests(late), reassembly.due(), reassembly.bytes),
            (Vec::new(), None, 0),
            "too late"
        );
        reassembly.add(late, 1, place(3, 0, 2), b"a");
        reassembly.forget(1);
        assert_eq!(reassembly.due(), None, "the session is gone");
    }

    #[test]
    fn a_fifth_unfinished_message_of_a_session_drops_its_oldest() {
        let mut reassembly = Reassembly::new(100);
        for message in 0..5_u32 {
            reassembly.add(NOW + Duration::from_millis(message.into()), 1, place(message, 0, 2), b"a");
        }
        assert_eq!(reassembly.partials.len(), 4);
        assert!(!reassembly.partials.contains_key(&(1, 0)));
    }

    #[test]
    fn a_message_over_the_bound_is_never_made() {
        let mut reassembly = Reassembly::new(5);
        reassembly.add(NOW, 1, place(1, 0, 2), b"aaa");
        assert_eq!(reassembly.add(NOW, 1, place(1, 1, 2), b"bbb"), None);
        assert_eq!((reassembly.bytes, reassembly.partials.len()), (0, 0));
    }

    #[test]
    fn all_sessions_together_stay_under_the_total() {
        let mut reassembly = Reassembly::new(65_536);
        let part = vec![0_u8; 1_000];
        for session in 0..2_000_u32 {
            for message in 0..4 {
                reassembly.add(NOW, session, place(message, 0, 60), &part);
            }
        }
        assert!(reassembly.bytes <= TOTAL_BYTES, "{}", reassembly.bytes);
        let held: usize = reassembly.partials.values().map(|partial| partial.bytes).sum();
        assert_eq!(held, reassembly.bytes);
    }

    proptest! {
        #[test]
        fn bounds_hold_for_any_fragments(
            steps in prop::collection::vec((0_u64..9_000, 0_u8..3, 0_u32..6, any::<u8>(), any::<u8>(), 0_usize..40), 0..200),
        ) {
            let mut reassembly = Reassembly::new(64);
            let mut now = NOW;
            for (wait, session, message, index, count, length) in steps {
                now += Duration::from_millis(wait / 10);
                let whole = reassembly.add(now, session, place(message, index % 8, count % 8), &vec![1; length]);
                prop_assert!(whole.is_none_or(|bytes| bytes.len() <= 64));
                let held: usize = reassembly.partials.values().map(|partial| partial.bytes).sum();
                prop_assert_eq!(held, reassembly.bytes);
                for owner in 0..3 {
                    prop_assert!(reassembly.partials.keys().filter(|key| key.0 == owner).count() <= PER_SESSION);
                }
            }
        }
    }
}
