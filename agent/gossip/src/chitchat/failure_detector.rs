//! Decides which gossip members are live. It reads no clock: the caller passes the time. An "interval" is the
//! gossip interval, and to "greet" a member is to start a gossip exchange with it.
//!
//! A member is live while its heartbeat advances or it answers pings. As in SWIM, a silent member becomes a
//! suspect, is pinged, and counts as dead if it does not answer. In an idle group (one without news) only two
//! members watch each member, and the others ping it only after a watcher has raised an alarm.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use chitchat::ChitchatId;
use tokio::time::Instant;

/// How many times a heartbeat (a counter that spreads by gossip) must advance before its member counts as live.
/// The first advance may be an old value of a dead member that has only now arrived.
const REQUIRED_HEARTBEATS: u8 = 2;
/// How often a newly seen member is greeted to see its heartbeat advance.
const MAX_GREETINGS: u8 = 3;
/// Intervals without a sign of life after which a member is pinged directly. In a group of forty, a heartbeat
/// takes two rounds to spread, and at 10% loss one of them is often lost.
const SUSPECT_INTERVALS: f64 = 1.5;
/// The same, for a member that two others watch instead of this one. It matters only if both watchers fail.
const LONG_SUSPECT_INTERVALS: u32 = 60;
/// Intervals in which a suspect must answer. The chitchat crate's adaptive timeout is not used: after a burst of
/// rounds it expects heartbeats every few milliseconds, and would treat the following silence as death.
const ANSWER_INTERVALS: f64 = 1.5;
/// Pings to a suspect per interval, twelve in all. At 10% loss, all twelve fail twice in a billion times.
const PINGS_PER_INTERVAL: u32 = 8;

/// Pings to a dead member that may be back, each time its heartbeat advances.
const RETURN_PINGS: u8 = 6;

struct MemberState {
    heartbeat: u64,
    advances: u8,
    greetings: u8,
    /// Pings since its last sign of life.
    unanswered_pings: u8,
    /// Whether its heartbeat has advanced since it counted as dead. It is then pinged to see whether it is back.
    seems_back: bool,
    /// How long it may be silent before it is pinged.
    timeout: Duration,
    /// When it becomes a suspect unless it shows a sign of life.
    suspect_at: Instant,
    next_ping_at: Instant,
}

impl MemberState {
    fn is_live(&self, now: Instant, answer_timeout: Duration) -> bool {
        self.advances >= REQUIRED_HEARTBEATS && now <= self.suspect_at + answer_timeout
    }

    fn needs_return_ping(&self) -> bool {
        self.seems_back && self.unanswered_pings < RETURN_PINGS
    }

    fn record_sign_of_life(&mut self, now: Instant) {
        self.suspect_at = now + self.timeout;
        (self.seems_back, self.unanswered_pings) = (false, 0);
    }
}

pub(super) struct FailureDetector {
    interval: Duration,
    answer_timeout: Duration,
    members: HashMap<ChitchatId, MemberState>,
}

impl FailureDetector {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, answer_timeout: interval.mul_f64(ANSWER_INTERVALS), members: HashMap::new() }
    }

    /// Records a heartbeat. With `may_be_old`, as in an idle group, an advance is no sign of life, because it may
    /// be many intervals old. The member must then answer a ping.
    pub(super) fn record_heartbeat(
        &mut self,
        now: Instant,
        id: &ChitchatId,
        heartbeat: u64,
        may_be_old: bool,
    ) {
        let answer_timeout = self.answer_timeout;
        match self.members.get_mut(id) {
            Some(member) if heartbeat > member.heartbeat => {
                // A newly seen member is exempt, because `REQUIRED_HEARTBEATS` already guards against an old value.
                let is_sign_of_life = !may_be_old || member.advances < REQUIRED_HEARTBEATS;
                member.heartbeat = heartbeat;
                member.advances = member.advances.saturating_add(1);
                if is_sign_of_life {
                    member.record_sign_of_life(now);
                } else if !member.is_live(now, answer_timeout) {
                    (member.seems_back, member.unanswered_pings) = (true, 0);
                }
            }
            Some(_) => {}
            None => {
                let timeout = self.interval.mul_f64(SUSPECT_INTERVALS);
                let member = MemberState {
                    heartbeat,
                    advances: 0,
                    greetings: 0,
                    unanswered_pings: 0,
                    seems_back: false,
                    timeout,
                    suspect_at: now + timeout,
                    next_ping_at: now,
                };
                self.members.insert(id.clone(), member);
            }
        }
    }

    pub(super) fn is_live(&self, now: Instant, id: &ChitchatId) -> bool {
        self.members.get(id).is_some_and(|member| member.is_live(now, self.answer_timeout))
    }

    /// Live members that will soon count as dead unless they answer a ping, and dead members that may be back.
    pub(super) fn suspects(&self, now: Instant) -> Vec<ChitchatId> {
        let is_in_doubt = |member: &MemberState| match member.is_live(now, self.answer_timeout) {
            true => member.suspect_at <= now,
            false => member.needs_return_ping(),
        };
        let needs_ping = |member: &MemberState| member.next_ping_at <= now && is_in_doubt(member);
        self.members.iter().filter(|(_, member)| needs_ping(member)).map(|(id, _)| id.clone()).collect()
    }

    /// Gives the long timeout to the members that others watch, and the short one to the rest.
    pub(super) fn set_timeouts(&mut self, now: Instant, is_watched_by_others: impl Fn(&ChitchatId) -> bool) {
        let short = self.interval.mul_f64(SUSPECT_INTERVALS);
        let long = self.interval * LONG_SUSPECT_INTERVALS;
        for (id, member) in &mut self.members {
            // A longer timeout starts only with the next sign of life, so that it keeps no dead member alive.
            member.timeout = if is_watched_by_others(id) { long } else { short };
            member.suspect_at = member.suspect_at.min(now + member.timeout);
        }
    }

    /// Makes every member a suspect, so that it is pinged. Called when another member has raised the alarm.
    pub(super) fn suspect_all(&mut self, now: Instant) {
        for member in self.members.values_mut() {
            member.suspect_at = member.suspect_at.min(now);
        }
    }

    /// This process was suspended since `last`. Members that were live then get fresh time to answer.
    pub(super) fn resume(&mut self, last: Instant, now: Instant) {
        let answer_timeout = self.answer_timeout;
        for member in self.members.values_mut().filter(|member| member.is_live(last, answer_timeout)) {
            member.suspect_at = member.suspect_at.max(now);
        }
    }

    /// Counts a ping, and returns the number since the last sign of life. An unknown member has `u8::MAX`.
    pub(super) fn count_ping(&mut self, now: Instant, id: &ChitchatId) -> u8 {
        let next_ping_at = now + self.interval / PINGS_PER_INTERVAL;
        self.members.get_mut(id).map_or(u8::MAX, |member| {
            member.next_ping_at = next_ping_at;
            member.unanswered_pings = member.unanswered_pings.saturating_add(1);
            member.unanswered_pings
        })
    }

    /// An answer to a ping keeps a live member live. It revives a dead one only if its heartbeat has also advanced.
    pub(super) fn record_answers(&mut self, now: Instant, has_answered: impl Fn(&ChitchatId) -> bool) {
        for (id, member) in &mut self.members {
            let does_answer_count = member.is_live(now, self.answer_timeout) || member.seems_back;
            if does_answer_count && has_answered(id) {
                member.record_sign_of_life(now);
            }
        }
    }

    /// The next deadline: a member becomes a suspect, needs another ping, or counts as dead.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let deadline_of = |member: &MemberState| {
            if !member.is_live(now, self.answer_timeout) {
                return member.needs_return_ping().then_some(member.next_ping_at.max(now));
            }
            let dead_at = member.suspect_at + self.answer_timeout + Duration::from_millis(1);
            Some(member.suspect_at.max(member.next_ping_at).min(dead_at))
        };
        self.members.values().filter_map(deadline_of).min()
    }

    /// Newly seen members, whose heartbeat has not advanced enough to count as live. After `MAX_GREETINGS` they
    /// are left to chitchat's own rounds.
    pub(super) fn strangers(&self) -> Vec<ChitchatId> {
        let strangers = self.members.iter().filter(|(_, member)| is_stranger(member));
        strangers.map(|(id, _)| id.clone()).collect()
    }

    pub(super) fn has_strangers(&self) -> bool {
        self.members.values().any(is_stranger)
    }

    pub(super) fn record_greeting(&mut self, id: &ChitchatId) {
        if let Some(member) = self.members.get_mut(id) {
            member.greetings = member.greetings.saturating_add(1);
        }
    }

    /// Forgets members that chitchat has forgotten.
    pub(super) fn retain(&mut self, known: &HashSet<ChitchatId>) {
        self.members.retain(|id, _| known.contains(id));
    }
}

fn is_stranger(member: &MemberState) -> bool {
    member.advances < REQUIRED_HEARTBEATS && member.greetings < MAX_GREETINGS
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MS: Duration = Duration::from_millis(1);

    fn id(node: &str) -> ChitchatId {
        ChitchatId::new(node, 1, ([10, 0, 0, 1], 7846).into())
    }

    /// Adds a member whose heartbeat was seen to advance.
    fn live(detector: &mut FailureDetector, now: Instant, node: &str) {
        (1..=3).for_each(|heartbeat| detector.record_heartbeat(now, &id(node), heartbeat, false));
    }

    #[test]
    fn a_node_is_live_after_two_advances_and_for_three_intervals_after_the_last() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        for (heartbeat, live) in [(7, false), (7, false), (9, false), (9, false), (10, true)] {
            detector.record_heartbeat(start, &id("a"), heartbeat, false);
            assert_eq!(detector.is_live(start, &id("a")), live, "{heartbeat}");
        }
        detector.record_heartbeat(start + SECOND, &id("a"), 4, false);
        assert!(detector.is_live(start + 3 * SECOND, &id("a")));
        assert!(!detector.is_live(start + 3 * SECOND + MS, &id("a")), "a lower heartbeat is no advance");
        detector.retain(&HashSet::new());
        detector.record_heartbeat(start, &id("a"), 11, false);
        assert!(!detector.is_live(start, &id("a")));
    }

    #[test]
    fn a_silent_member_is_asked_twelve_times_before_it_is_dead() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        live(&mut detector, start, "silent");
        detector.record_heartbeat(start, &id("heard of"), 9, false);
        let (mut now, mut unanswered_pings) = (start, 0);
        while let Some(due) = detector.next_deadline(now) {
            assert!(due > now, "time goes on");
            now = due;
            for suspect_at in detector.suspects(now) {
                unanswered_pings += 1;
                detector.count_ping(now, &suspect_at);
            }
        }
        assert_eq!(unanswered_pings, 13, "from 1.5 s on, eight times a second, and when it is over");
        assert_eq!(now, start + 3 * SECOND + MS);
        assert!(!detector.is_live(now, &id("silent")));
        detector.record_heartbeat(now, &id("silent"), 4, false);
        assert!(detector.suspects(now).is_empty() && detector.is_live(now, &id("silent")));
    }

    #[test]
    fn questions_are_counted_until_there_is_a_sign_of_life() {
        let (start, silent) = (Instant::now(), id("silent"));
        let mut detector = FailureDetector::new(SECOND);
        assert_eq!(detector.count_ping(start, &silent), u8::MAX, "who is not known is not asked lightly");
        live(&mut detector, start, "silent");
        assert_eq!((detector.count_ping(start, &silent), detector.count_ping(start, &silent)), (1, 2));
        detector.record_heartbeat(start, &silent, 4, false);
        assert_eq!(detector.count_ping(start, &silent), 1);
        detector.record_answers(start, |_| true);
        assert_eq!(detector.count_ping(start, &silent), 1);
    }

    #[test]
    fn an_answer_keeps_the_live_alive_and_revives_nobody() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        live(&mut detector, start, "live");
        live(&mut detector, start, "other");
        detector.record_heartbeat(start, &id("heard of"), 9, false);
        detector.record_answers(start + 2 * SECOND, |id| &*id.node_id != "other");
        let later = start + 4 * SECOND;
        assert!(detector.is_live(later, &id("live")) && detector.suspects(later).len() == 1);
        assert!(!detector.is_live(later, &id("other")), "nobody named it");
        assert!(!detector.is_live(later, &id("heard of")), "its heartbeat was never seen to advance");
        detector.record_answers(later, |_| true);
        assert!(!detector.is_live(later, &id("other")), "the dead must show their heartbeat");
    }

    #[test]
    fn who_is_left_to_others_is_asked_after_an_alarm_and_once_a_minute() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        live(&mut detector, start, "left");
        detector.set_timeouts(start, |_| true);
        let second = start + 2 * SECOND;
        assert_eq!(
            detector.suspects(second).len(),
            1,
            "what was silent before it was left is asked once more"
        );
        detector.record_answers(second, |_| true);
        assert!(detector.suspects(start + 61 * SECOND).is_empty());
        assert_eq!(detector.suspects(start + 62 * SECOND).len(), 1);
        let third = start + 10 * SECOND;
        detector.suspect_all(third);
        assert_eq!(detector.suspects(third).len(), 1);
        detector.suspect_all(third + SECOND);
        assert!(detector.is_live(third + SECOND, &id("left")));
        assert!(!detector.is_live(third + 2 * SECOND, &id("left")), "a second alarm gives no more time");
    }

    #[test]
    fn old_news_of_a_heartbeat_keeps_nobody_alive() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        live(&mut detector, start, "dead");
        for heartbeat in 4..7 {
            detector.record_heartbeat(start + 2 * SECOND, &id("dead"), heartbeat, true);
        }
        assert!(!detector.is_live(start + 4 * SECOND, &id("dead")));
        let later = start + 4 * SECOND;
        assert!(detector.suspects(later).is_empty() && detector.next_deadline(later).is_none());
        detector.record_heartbeat(later, &id("dead"), 7, true);
        assert!(!detector.is_live(later, &id("dead")));
        assert_eq!(
            (detector.suspects(later).len(), detector.next_deadline(later)),
            (1, Some(later)),
            "it may be back"
        );
        assert_eq!(
            (0..RETURN_PINGS).map(|_| detector.count_ping(later, &id("dead"))).last(),
            Some(RETURN_PINGS)
        );
        assert!(detector.suspects(later).is_empty() && detector.next_deadline(later).is_none(), "it is not");
        detector.record_heartbeat(later, &id("dead"), 8, true);
        detector.record_answers(later, |_| true);
        assert!(detector.is_live(later, &id("dead")));
    }

    #[test]
    fn however_often_it_is_looked_questions_keep_their_distance() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        live(&mut detector, start, "silent");
        let (mut unanswered_pings, mut now) = (0, start);
        while detector.is_live(now, &id("silent")) {
            detector.suspect_all(now);
            for suspect_at in detector.suspects(now) {
                unanswered_pings = detector.count_ping(now, &suspect_at);
            }
            now += MS;
        }
        assert_eq!(unanswered_pings, 13);
    }

    #[test]
    fn after_a_pause_of_its_own_everybody_has_time_to_answer() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        live(&mut detector, start, "live");
        let later = start + 100 * SECOND;
        assert!(!detector.is_live(later, &id("live")));
        detector.resume(start + SECOND, later);
        assert!(detector.is_live(later + SECOND, &id("live")));
        assert_eq!(detector.suspects(later).len(), 1);
        detector.resume(later + 2 * SECOND, later + 3 * SECOND);
        assert!(!detector.is_live(later + 3 * SECOND, &id("live")), "it was dead before");
    }

    #[test]
    fn who_is_not_left_any_more_is_asked_soon() {
        let start = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        detector.record_heartbeat(start, &id("left"), 1, false);
        detector.set_timeouts(start, |_| true);
        live(&mut detector, start, "left");
        (4..6).for_each(|heartbeat| detector.record_heartbeat(start, &id("left"), heartbeat, false));
        let later = start + 30 * SECOND;
        assert!(detector.suspects(later).is_empty());
        detector.set_timeouts(later, |_| false);
        assert!(detector.suspects(later + SECOND).is_empty());
        assert_eq!(detector.suspects(later + 2 * SECOND).len(), 1);
        assert!(!detector.is_live(later + 4 * SECOND, &id("left")));
    }

    #[test]
    fn a_stranger_is_greeted_three_times_or_until_it_is_live() {
        let now = Instant::now();
        let mut detector = FailureDetector::new(SECOND);
        detector.record_heartbeat(now, &id("dead"), 7, false);
        detector.record_heartbeat(now, &id("new"), 1, false);
        for round in 0..3 {
            assert_eq!(detector.strangers().len(), if round < 2 { 2 } else { 1 });
            for stranger in detector.strangers() {
                detector.record_greeting(&stranger);
            }
            detector.record_heartbeat(now, &id("new"), 2 + round, false);
        }
        assert!(!detector.has_strangers());
    }
}
