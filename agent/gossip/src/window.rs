//! Replay protection: a sliding window over the datagram counters received from one session (one run of a sender).

/// The ID of one run of a sender: 128 random bits.
pub type SessionId = [u8; 16];

/// Counters this far or further below the highest one seen count as replays.
pub const WINDOW: u64 = 1_024;
const WORDS: usize = (WINDOW / 64) as usize;

/// The counters seen in one session. Every counter up to the starting one counts as seen: datagrams sent
/// before the session was admitted are either known already or no longer wanted.
#[derive(Debug, Clone)]
pub struct ReplayWindow {
    highest: u64,
    /// A ring of bits, one for each counter in the window.
    seen: [u64; WORDS],
}

impl ReplayWindow {
    pub fn starting_at(highest: u64) -> Self {
        Self { highest, seen: [u64::MAX; WORDS] }
    }

    /// Whether a counter is unseen and not behind the window.
    pub fn is_fresh(&self, counter: u64) -> bool {
        if counter > self.highest {
            return true;
        }
        if self.highest - counter >= WINDOW {
            return false;
        }
        let (word, bit) = bit_position(counter);
        self.seen[word] & bit == 0
    }

    /// Marks a counter as seen. A new highest counter slides the window, and clears the bits that the ring reuses.
    pub fn mark(&mut self, counter: u64) {
        if counter > self.highest {
            if counter - self.highest >= WINDOW {
                self.seen = [0; WORDS];
            } else {
                for skipped in self.highest + 1..=counter {
                    let (word, bit) = bit_position(skipped);
                    self.seen[word] &= !bit;
                }
            }
            self.highest = counter;
        } else if self.highest - counter >= WINDOW {
            return;
        }
        let (word, bit) = bit_position(counter);
        self.seen[word] |= bit;
    }
}

/// The word index and bit mask of a counter in the ring of bits.
fn bit_position(counter: u64) -> (usize, u64) {
    let index = counter % WINDOW;
    ((index / 64) as usize, 1 << (index % 64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn everything_up_to_the_start_counts_as_seen() {
        let mut window = ReplayWindow::starting_at(5_000);
        assert!(!window.is_fresh(5_000) && !window.is_fresh(4_900) && !window.is_fresh(1));
        assert!(window.is_fresh(5_001));
        window.mark(5_010);
        assert!(window.is_fresh(5_001) && !window.is_fresh(5_010) && !window.is_fresh(4_999));
    }

    #[test]
    fn the_ends_of_the_counter_are_ordinary() {
        let mut window = ReplayWindow::starting_at(0);
        window.mark(u64::MAX);
        assert!(!window.is_fresh(u64::MAX) && window.is_fresh(u64::MAX - 1) && !window.is_fresh(1));
    }

    proptest! {
        /// Compares the window with a plain set of all counters ever seen.
        #[test]
        fn no_counter_is_fresh_twice(start in 0_u64..3_000, steps in prop::collection::vec(0_u64..6_000, 1..300)) {
            let mut window = ReplayWindow::starting_at(start);
            let mut seen = BTreeSet::new();
            let mut highest = start;
            for counter in steps {
                let expected = counter > start && counter + WINDOW > highest && !seen.contains(&counter);
                prop_assert_eq!(window.is_fresh(counter), expected, "counter {}, top {}", counter, highest);
                if expected {
                    window.mark(counter);
                    seen.insert(counter);
                    highest = highest.max(counter);
                }
            }
        }
    }
}
