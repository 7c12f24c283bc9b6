//! Decides when a gossip group is idle (it has had no news for a while), and which members each member then
//! watches. An idle group saves traffic, because each member pings only two others. This file uses no socket or
//! clock.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::seal::ping::IncarnationMark;

/// Gossip intervals without news after which a group is idle.
const IDLE_AFTER: u32 = 10;
/// The number of members that watch each one.
const WATCHERS: usize = 2;
/// Unanswered pings after which a watcher alerts all members (the alarm), and the group stops being idle.
const ALARM_THRESHOLD: u8 = 5;
/// Intervals after an idle period in which heartbeats may still be stale.
const STALE_INTERVALS: u32 = 10;

pub(super) struct Idle {
    interval: Duration,
    /// When there was last news, or a member that did not answer.
    disturbed_at: Instant,
    last_idle_at: Option<Instant>,
}

impl Idle {
    pub(super) fn new(now: Instant, interval: Duration) -> Self {
        Self { interval, disturbed_at: now, last_idle_at: None }
    }

    /// Ends the idle state, because there is news or a member does not answer.
    pub(super) fn disturb(&mut self, now: Instant) {
        self.disturbed_at = now;
    }

    /// Decides and records whether this member is idle now.
    pub(super) fn update(&mut self, now: Instant, may_group_idle: bool) -> bool {
        let is_idle = may_group_idle && now.duration_since(self.disturbed_at) >= self.interval * IDLE_AFTER;
        if is_idle {
            self.last_idle_at = Some(now);
        }
        is_idle
    }

    /// Whether this member was idle so recently that the heartbeats that it holds may still be stale.
    pub(super) fn was_idle_recently(&self, now: Instant) -> bool {
        self.last_idle_at
            .is_some_and(|last_idle_at| now.duration_since(last_idle_at) <= self.interval * STALE_INTERVALS)
    }

    /// Records that a member has left `ping_count` pings unanswered, and returns whether to alert all other members.
    pub(super) fn record_unanswered_pings(&mut self, now: Instant, ping_count: u8) -> bool {
        if ping_count >= ALARM_THRESHOLD {
            self.disturb(now);
        }
        // Raise the alarm twice, in case the first datagram is lost.
        ping_count == ALARM_THRESHOLD || ping_count == ALARM_THRESHOLD + 2
    }
}

/// The members that this member watches: its successors among the live members, sorted by `IncarnationMark` (their
/// identifier) into a ring. So each member has a watcher, whichever others fail.
pub(super) fn choose_watched(
    own: IncarnationMark,
    live: &BTreeSet<IncarnationMark>,
) -> BTreeSet<IncarnationMark> {
    let successors = live.range(own..).chain(live.range(..own));
    successors.filter(|member| **member != own).take(WATCHERS).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_group_rests_ten_intervals_after_the_last_news() {
        let start = Instant::now();
        let mut idle = Idle::new(start, SECOND);
        assert!(!idle.update(start + 9 * SECOND, true));
        assert!(!idle.update(start + 10 * SECOND, false), "somebody cannot");
        assert!(idle.update(start + 10 * SECOND, true));
        idle.disturb(start + 11 * SECOND);
        assert!(!idle.update(start + 12 * SECOND, true));
        assert!(idle.was_idle_recently(start + 20 * SECOND) && !idle.was_idle_recently(start + 21 * SECOND));
    }

    #[test]
    fn the_others_are_told_twice_of_who_does_not_answer() {
        let start = Instant::now();
        let mut idle = Idle::new(start, SECOND);
        let later = start + 10 * SECOND;
        assert!(idle.update(later, true));
        let reported: Vec<u8> =
            (1..20).filter(|ping_count| idle.record_unanswered_pings(later, *ping_count)).collect();
        assert_eq!(reported, [5, 7]);
        assert!(!idle.update(later + SECOND, true));
    }

    #[test]
    fn two_members_look_out_for_each_one() {
        for count in 2..12_u8 {
            let all: BTreeSet<IncarnationMark> = (0..count).map(|n| [n.wrapping_mul(37); 16]).collect();
            for one in &all {
                let watchers = all.iter().filter(|own| choose_watched(**own, &all).contains(one)).count();
                assert_eq!(watchers, WATCHERS.min(usize::from(count) - 1), "{count}");
            }
        }
    }
}
