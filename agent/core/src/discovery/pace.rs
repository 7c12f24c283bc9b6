//! The backoff of peer discovery: when to query a source of addresses, when to greet (send a first datagram to)
//! those addresses, and when to stop. Time and randomness are arguments.

use std::time::Duration;

/// How often a source may be queried, and how long it may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// Timeout of one request.
    pub timeout: Duration,
    /// Pause after the first request while too few peers are known. It doubles each time.
    pub first_pause: Duration,
    /// The longest of those pauses.
    pub longest_pause: Duration,
    /// Pause once enough peers are live.
    pub settled_pause: Duration,
}

/// Longest pause that a source can ask for.
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// A pause varies by this much either way, so that machines that start together do not ask together.
const JITTER_PERCENT: u32 = 20;

/// The pause after a request. Until enough peers are live (`settled`), it doubles with each of the `tries`. It is
/// never shorter than the source's `retry_after`, up to `MAX_PAUSE`. `seed` is random.
pub fn pause(pace: &Pace, tries: u32, settled: bool, retry_after: Option<Duration>, seed: u64) -> Duration {
    let backoff = pace.first_pause.saturating_mul(1 << tries.min(16)).min(pace.longest_pause);
    let base = if settled { pace.settled_pause } else { backoff };

    let random_percent = (seed % u64::from(2 * JITTER_PERCENT + 1)) as u32;
    let jittered = base.saturating_mul(100 - JITTER_PERCENT + random_percent) / 100;

    let requested = retry_after.unwrap_or_default().min(MAX_PAUSE);
    jittered.max(requested)
}

/// The pause between greetings while too few peers are known: half a second, doubled each time, up to ten
/// seconds.
pub fn greeting_pause(tries: u32) -> Duration {
    Duration::from_millis(500_u64.saturating_mul(1 << tries.min(5))).min(Duration::from_secs(10))
}

/// The pause between greetings once enough peers are live.
pub const SETTLED_GREETING_PAUSE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerCounts {
    /// Peers live now, without this node.
    pub live: usize,
    /// Peers that were live within the last hour and are not now.
    pub lost: usize,
    /// Votes that are needed to create a cluster.
    pub founders: usize,
    /// Wanted servers.
    pub servers: usize,
}

/// Whether to search for peers. If a group splits, at least one half lacks a majority of the recently live machines,
/// so it searches and the halves meet again soon. Two complete groups that have never met do not search. They meet
/// only through the rare requests after `Pace::settled_pause`.
pub fn is_seeking(counts: PeerCounts) -> bool {
    let reachable = counts.live + 1;
    let recently_live = reachable + counts.lost;
    let is_majority_of = |total: usize| reachable > total / 2;
    let is_single_node_cluster = counts.servers == 1 && counts.founders == 1;

    let is_alone = counts.live == 0 && !is_single_node_cluster;
    let cannot_found = reachable < counts.founders;
    is_alone || cannot_found || !is_majority_of(counts.servers) || !is_majority_of(recently_live)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PACE: Pace = Pace {
        timeout: Duration::from_secs(1),
        first_pause: Duration::from_millis(500),
        longest_pause: Duration::from_secs(10),
        settled_pause: Duration::from_secs(60),
    };

    #[test]
    fn the_pause_doubles_up_to_its_bound_and_is_long_once_settled() {
        let even = 20;
        let pauses: Vec<u128> =
            (0..7).map(|tries| pause(&PACE, tries, false, None, even).as_millis()).collect();
        assert_eq!(pauses, [500, 1000, 2000, 4000, 8000, 10000, 10000]);
        assert_eq!(pause(&PACE, 3, true, None, even), Duration::from_secs(60));
        let greetings: Vec<u128> = (0..7).map(|tries| greeting_pause(tries).as_millis()).collect();
        assert_eq!(greetings, [500, 1000, 2000, 4000, 8000, 10000, 10000]);
    }

    #[test]
    fn a_minority_seeks_and_a_majority_does_not() {
        let seeking =
            |live, lost, founders, servers| is_seeking(PeerCounts { live, lost, founders, servers });
        assert!(seeking(0, 0, 3, 3), "alone");
        assert!(seeking(1, 0, 3, 3), "too few to found");
        assert!(!seeking(2, 0, 3, 3));
        assert!(!seeking(2, 2, 3, 3), "three of five");
        assert!(seeking(2, 3, 3, 3), "three of six");
        assert!(seeking(1, 0, 1, 5), "two of five servers");
        assert!(!seeking(0, 0, 1, 1), "one machine for itself");
        assert!(seeking(0, 0, 1, 3));
    }

    /// Two complete halves that have never met do not search for each other. Only the slow check brings them
    /// together. So it never stops, and only a source's own request delays it.
    #[test]
    fn two_whole_halves_that_never_met_do_not_seek_and_have_the_slow_check() {
        for (here, founders, servers) in [(3, 3, 3), (2, 2, 3), (2, 1, 2), (3, 3, 5), (5, 3, 3)] {
            let half = PeerCounts { live: here - 1, lost: 0, founders, servers };
            assert!(!is_seeking(half), "{half:?}");
        }
        for tries in [0, 1, 1_000, u32::MAX] {
            assert!(pause(&PACE, tries, true, None, 40) <= PACE.settled_pause * 12 / 10);
        }
    }

    proptest! {
        #[test]
        fn a_pause_stays_near_its_base_and_honours_a_wish(
            tries in 0_u32..40, settled: bool, retry_after in proptest::option::of(0_u64..10_000), seed: u64,
        ) {
            let retry_after = retry_after.map(Duration::from_secs);
            let paused = pause(&PACE, tries, settled, retry_after, seed);
            let even = pause(&PACE, tries, settled, None, 20);
            prop_assert!(paused >= even * 8 / 10 && paused <= (even * 12 / 10).max(MAX_PAUSE));
            prop_assert!(paused >= retry_after.unwrap_or_default().min(MAX_PAUSE));
        }

        /// If two halves that lost each other both counted as complete, only the slow check would bring them
        /// together.
        #[test]
        fn of_two_halves_at_least_one_seeks(one in 1_usize..50, two in 1_usize..50, founders in 1_usize..5) {
            let half = |here: usize, lost: usize| {
                is_seeking(PeerCounts { live: here - 1, lost, founders, servers: 3 })
            };
            prop_assert!(half(one, two) || half(two, one));
        }
    }
}
