//! Limits the rate of challenges, the replies with which unknown senders must prove that they are live. An
//! attacker can replay recorded datagrams without end, so each address also has a limit of its own.

use std::collections::HashMap;
use std::net::IpAddr;

use muster_core::types::Instant;

/// Challenges in a burst, and per second, to addresses that this node has not written to recently.
const STRANGER_RATE: f64 = 192.0;
/// The same limit for addresses that it has written to: seeds and members.
const EXPECTED_RATE: f64 = 64.0;
const PER_ADDRESS_RATE: f64 = 32.0;
/// The most addresses to track. Beyond it their buckets are reset; the total limit still holds.
const MAX_ADDRESSES: usize = 1_024;

struct TokenBucket {
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    fn full(rate: f64) -> Self {
        Self { tokens: rate, refilled_at: Instant::ZERO }
    }

    fn refill_and_has_token(&mut self, now: Instant, rate: f64) -> bool {
        let waited = (now - self.refilled_at).as_secs_f64();
        self.refilled_at = now;
        self.tokens = (self.tokens + waited * rate).min(rate);
        self.tokens >= 1.0
    }
}

pub(super) struct RateLimit {
    strangers: TokenBucket,
    expected: TokenBucket,
    by_address: HashMap<IpAddr, TokenBucket>,
}

impl Default for RateLimit {
    fn default() -> Self {
        Self {
            strangers: TokenBucket::full(STRANGER_RATE),
            expected: TokenBucket::full(EXPECTED_RATE),
            by_address: HashMap::new(),
        }
    }
}

impl RateLimit {
    /// Whether `address` may get a challenge now, which is then counted. `expected` says that this node has
    /// recently written to the address.
    pub(super) fn allow(&mut self, now: Instant, address: IpAddr, expected: bool) -> bool {
        let (total, rate) =
            if expected { (&mut self.expected, EXPECTED_RATE) } else { (&mut self.strangers, STRANGER_RATE) };
        if !total.refill_and_has_token(now, rate) {
            return false;
        }
        if self.by_address.len() >= MAX_ADDRESSES && !self.by_address.contains_key(&address) {
            self.by_address.clear();
        }
        let for_address =
            self.by_address.entry(address).or_insert_with(|| TokenBucket::full(PER_ADDRESS_RATE));
        if !for_address.refill_and_has_token(now, PER_ADDRESS_RATE) {
            return false;
        }
        for_address.tokens -= 1.0;
        total.tokens -= 1.0;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: Instant = Instant::from_secs(100);

    fn from(n: u16) -> IpAddr {
        let [high, low] = n.to_be_bytes();
        [10, 0, high, low].into()
    }

    #[test]
    fn one_address_cannot_use_up_what_others_need() {
        let mut rate_limit = RateLimit::default();
        let flood = (0..100_000).filter(|_| rate_limit.allow(NOW, from(1), false)).count();
        assert_eq!(flood, 32);
        assert!((2..50).all(|n| rate_limit.allow(NOW, from(n), false)), "new machines get in beside it");
        assert!(
            rate_limit.allow(NOW + Duration::from_millis(100), from(1), false),
            "and it gets some more later"
        );
    }

    #[test]
    fn many_addresses_cannot_shut_out_those_that_this_node_has_written_to() {
        let mut rate_limit = RateLimit::default();
        let flood = (0..50_000).filter(|n| rate_limit.allow(NOW, from(*n), false)).count();
        assert_eq!(flood, 192);
        assert!(rate_limit.by_address.len() <= MAX_ADDRESSES);
        assert_eq!((0..1_000).filter(|n| rate_limit.allow(NOW, from(*n), true)).count(), 64);
    }
}
