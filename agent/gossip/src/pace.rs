//! Decides when to gossip between the regular rounds of the `chitchat` crate, which peers to greet (start an
//! exchange with), and when to start a new encryption session. Time and randomness are arguments.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use muster_core::types;
use tokio::time::Instant;

/// Peers contacted in one round.
pub(super) const FANOUT: usize = 5;
/// The capacity of the token bucket, in rounds. It is enough to create a cluster without waiting for an interval.
const BURST: f64 = 40.0;
/// The bucket's refill rate, in rounds per gossip interval.
const REFILL_PER_INTERVAL: f64 = 4.0;
/// Shortest time between two rounds, so that news that arrives together is sent together.
const MIN_ROUND_GAP: Duration = Duration::from_millis(10);
/// How many unresponsive peers are pinged at a time. A ping and its answer are one small datagram each.
pub(super) const MAX_CONCURRENT_PINGS: usize = 16;

/// Schedules extra rounds. News makes a round due, and a token bucket limits their rate.
pub(super) struct ExtraRounds {
    interval: Duration,
    tokens: f64,
    refilled_at: Instant,
    last_round_at: Option<Instant>,
    due: Option<Instant>,
}

impl ExtraRounds {
    pub(super) fn new(now: Instant, interval: Duration) -> Self {
        Self { interval, tokens: BURST, refilled_at: now, last_round_at: None, due: None }
    }

    /// Schedules a round after a delay, unless one is already due earlier.
    pub(super) fn schedule(&mut self, now: Instant, delay: Duration) {
        let at = self.last_round_at.map_or(now + delay, |last| (now + delay).max(last + MIN_ROUND_GAP));
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// When to check again; `None` while nothing is due.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Whether a round goes out now. Without a token the news waits for chitchat's own round, at most one interval away.
    pub(super) fn try_start(&mut self, now: Instant) -> bool {
        if self.due.is_none_or(|due| due > now) {
            return false;
        }
        self.due = None;
        let intervals = now.duration_since(self.refilled_at).as_secs_f64() / self.interval.as_secs_f64();
        self.refilled_at = now;
        self.tokens = (self.tokens + intervals * REFILL_PER_INTERVAL).min(BURST);
        if self.tokens < 1.0 {
            return false;
        }
        self.tokens -= 1.0;
        self.last_round_at = Some(now);
        true
    }
}

/// The live member with the next higher address than `own`, wrapping around to the lowest.
pub(super) fn successor(own: SocketAddr, live: &HashSet<SocketAddr>) -> Option<SocketAddr> {
    live.iter().copied().min_by_key(|address| (*address <= own, *address))
}

/// Decides when this node starts a new encryption session. A virtual machine that was restored from a memory
/// snapshot repeats its session's counters, so peers drop its datagrams as replays. A restore shows as a jump of the
/// wall clock, but only once something corrects that clock, so sessions also have an age limit.
pub(super) struct SessionRenewal {
    clock_offset: i64,
    session_started_at: types::Instant,
}

/// How far the wall clock may jump between two checks. Slewing stays far below this, and a false alarm does no harm.
const MAX_CLOCK_JUMP_MS: u64 = 1_000;
const SESSION_LIFETIME: Duration = Duration::from_secs(4 * 3_600);

impl SessionRenewal {
    pub(super) fn new(now: types::Instant, wall_ms: i64) -> Self {
        Self { clock_offset: clock_offset(now, wall_ms), session_started_at: now }
    }

    /// Whether a new session is due. If so, it counts as started.
    pub(super) fn start_if_due(&mut self, now: types::Instant, wall_ms: i64) -> bool {
        let clock_offset = clock_offset(now, wall_ms);
        let has_clock_jumped = clock_offset.abs_diff(self.clock_offset) > MAX_CLOCK_JUMP_MS;
        self.clock_offset = clock_offset;
        let due = has_clock_jumped || now - self.session_started_at >= SESSION_LIFETIME;
        if due {
            self.session_started_at = now;
        }
        due
    }
}

/// The wall clock minus the monotonic clock, in milliseconds. It changes when the wall clock jumps.
fn clock_offset(now: types::Instant, wall_ms: i64) -> i64 {
    wall_ms.saturating_sub(i64::try_from(now.since_origin().as_millis()).unwrap_or(i64::MAX))
}

/// How many of the most recently silent peers are greeted more often than the others.
const RECENTLY_SILENT_PEERS: usize = 8;

/// A number that grows with each peer that becomes unreachable.
type LostOrder = u64;

/// The unreachable members from which to pick one to greet. Every second round these are only the most recently
/// lost, which include the other side of a partition.
pub(super) fn candidates_to_greet(mut silent: Vec<(LostOrder, SocketAddr)>, round: u64) -> Vec<SocketAddr> {
    if round.is_multiple_of(2) {
        silent.sort_by_key(|(lost_order, _)| std::cmp::Reverse(*lost_order));
        silent.truncate(RECENTLY_SILENT_PEERS);
    }
    silent.into_iter().map(|(_, address)| address).collect()
}

/// The random number generator SplitMix64. It suffices for choosing peers, as guessing the choice gains nothing.
pub struct Dice(pub u64);

impl Dice {
    pub fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Picks some of the items uniformly at random.
    pub(super) fn choose<T>(&mut self, mut items: Vec<T>, wanted: usize) -> Vec<T> {
        for at in 0..wanted.min(items.len()) {
            let left = (items.len() - at) as u64;
            let other = at + usize::try_from(self.roll() % left).unwrap_or_default();
            items.swap(at, other);
        }
        items.truncate(wanted);
        items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn news_goes_out_at_once_and_news_that_comes_together_goes_together() {
        let start = Instant::now();
        let mut rounds = ExtraRounds::new(start, SECOND);
        assert!(!rounds.try_start(start), "nothing to tell");
        rounds.schedule(start, Duration::ZERO);
        assert!(rounds.try_start(start));
        rounds.schedule(start, MS);
        rounds.schedule(start + 2 * MS, MS);
        assert_eq!(rounds.due(), Some(start + MIN_ROUND_GAP));
        assert!(!rounds.try_start(start + 9 * MS));
        assert!(rounds.try_start(start + 10 * MS) && !rounds.try_start(start + 11 * MS));
    }

    #[test]
    fn rounds_are_bounded_however_much_news_there_is() {
        let start = Instant::now();
        let mut rounds = ExtraRounds::new(start, SECOND);
        let mut taken = 0;
        for n in 0..10_000 {
            let now = start + n * MS;
            rounds.schedule(now, Duration::ZERO);
            taken += usize::from(rounds.try_start(now));
        }
        assert!((70..=81).contains(&taken), "{taken} rounds in 10 s: a burst of 40, then 4 a second");
    }

    #[test]
    fn a_session_ends_when_the_clock_leaps_and_after_some_hours() {
        let at = types::Instant::from_secs;
        let wall_ms = 1_790_000_000_000;
        let mut renewal = SessionRenewal::new(at(100), wall_ms);
        assert!(
            (1..1_000_i64).all(|n| !renewal.start_if_due(at(100 + n.unsigned_abs()), wall_ms + 1_001 * n)),
            "corrected bit by bit"
        );
        assert!(renewal.start_if_due(at(1_101), wall_ms + 7_200_000), "restored two hours later");
        assert!(!renewal.start_if_due(at(1_102), wall_ms + 7_201_000), "once");
        assert!(renewal.start_if_due(at(1_103), wall_ms - 7_201_000), "the other way");
        assert!(
            renewal.start_if_due(at(1_103 + 4 * 3_600), wall_ms - 7_201_000 + 4 * 3_600_000),
            "a clock that nobody corrects"
        );
    }

    #[test]
    fn who_fell_silent_last_is_greeted_most() {
        let silent: Vec<_> = (0..500_u16).map(|n| (u64::from(n), ([10, 0, 0, 1], n).into())).collect();
        let mut dice = Dice(3);
        let mut greeted = |turn| dice.choose(candidates_to_greet(silent.clone(), turn), 1)[0].port();
        let all: Vec<u16> = (0..200).map(&mut greeted).collect();
        assert!(all.iter().filter(|port| **port >= 492).count() >= 100, "every other time");
        assert!(all.iter().filter(|port| **port < 492).count() > 80, "nobody is given up");
        assert!(all[..32].contains(&499), "the latest of 500 within some minutes: {all:?}");
    }

    #[test]
    fn everybody_is_the_successor_of_somebody() {
        let all: HashSet<SocketAddr> = [3, 200, 17, 9].map(|n| ([10, 0, 0, n], 7846).into()).into();
        let next = |own: &SocketAddr| successor(*own, &(&all - &[*own].into()));
        assert_eq!(all.iter().filter_map(next).collect::<HashSet<_>>(), all);
    }

    #[test]
    fn every_peer_is_chosen_now_and_then_and_none_twice() {
        let mut dice = Dice(1);
        let mut times = [0; 7];
        for _ in 0..700 {
            let chosen = dice.choose((0..7).collect(), 3);
            assert_eq!(chosen.iter().collect::<HashSet<_>>().len(), 3);
            chosen.into_iter().for_each(|n: usize| times[n] += 1);
        }
        assert!(times.iter().all(|n| (200..400).contains(n)), "{times:?}");
        assert_eq!(dice.choose(vec![1, 2], 5).len(), 2);
    }
}
