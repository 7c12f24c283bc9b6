//! `muster pause`: while it is in force, Muster begins no replacement, planned restart or reboot.
//!
//! Every machine keeps the newest order to pause or resume in its ledger, and servers gossip it. So it needs
//! no quorum, survives restarts, and reaches a machine that was off.
//!
//! **One wrong clock neither ends a pause early nor keeps it for ever.** A machine marks its copy of the order as
//! expired (`over`) when its clock passes the end, or when it has known the order for the length of the pause. That is
//! final. The pause ends when the copies of this machine and of every live server have expired.

use std::borrow::Cow;
use std::time::Duration;

use super::observed::Observed;
use super::plan::Plan;
use crate::gossip::{Claim, Role};
use crate::ledger::Record;
use crate::types::{Instant, Pause, Phase};

pub use crate::decide::facts::PauseSeen;

impl PauseSeen {
    pub fn is_in_force(&self) -> bool {
        !self.order.over || !self.kept_by.is_empty()
    }
}

/// The newest order, and when this agent first saw it.
#[derive(Debug, Default)]
pub(super) struct PauseTimer {
    order: Option<Pause>,
    first_seen_at: Instant,
}

impl PauseTimer {
    /// Remembers the newest order, and returns it with the time that it has left.
    pub(super) fn observe(
        &mut self,
        seen: &Observed,
        request: Option<&Pause>,
        now_unix: i64,
    ) -> Option<PauseSeen> {
        let mut order = self.find_newest_order(seen, request)?;
        if self.order.as_ref().is_none_or(|previous| previous.rank() != order.rank()) {
            self.first_seen_at = seen.now;
        }

        let left_by_clock = u64::try_from(order.until_unix.saturating_sub(now_unix)).unwrap_or(0);
        let left_by_timer = order.seconds.saturating_sub(seen.age(self.first_seen_at).as_secs());
        let seconds_left = if order.over { 0 } else { left_by_clock.min(left_by_timer) };
        order.over = seconds_left == 0;
        self.order = Some(order.clone());

        let keeps_pause_in_force = |claim: &&Claim| {
            gossiped_order(claim).is_some_and(|theirs| theirs.rank() == order.rank() && !theirs.over)
        };
        let kept_by = seen.live().filter(keeps_pause_in_force).map(|claim| claim.name.clone()).collect();
        Some(PauseSeen { left: Duration::from_secs(seconds_left), order, kept_by })
    }

    /// The order with the highest rank. This machine's own copy of it is preferred to a gossiped one.
    fn find_newest_order(&self, seen: &Observed, request: Option<&Pause>) -> Option<Pause> {
        let cluster = &seen.record.certificate.as_ref()?.cluster_id;
        let is_for_cluster = |order: &&Pause| order.cluster == *cluster;

        // Among this machine's copies of an order, an expired one wins, because expiry is final.
        let own_copies = [self.order.as_ref(), seen.record.pause.as_ref(), request].into_iter().flatten();
        let own = own_copies.filter(is_for_cluster).max_by_key(|&order| (order.rank(), order.over));

        // Among gossiped copies, an unexpired one wins, because a peer's clock may be wrong. Silent servers count,
        // too, because a server may be switched off right after the command.
        let gossiped_copies = seen.heard().filter_map(gossiped_order);
        let gossiped =
            gossiped_copies.filter(is_for_cluster).max_by_key(|&order| (order.rank(), !order.over));

        match (own, gossiped) {
            (Some(own), Some(gossiped)) if gossiped.rank() > own.rank() => Some(gossiped.clone()),
            _ => own.or(gossiped).cloned(),
        }
    }
}

fn gossiped_order(claim: &Claim) -> Option<&Pause> {
    if claim.role == Role::Server { claim.restart.pause.as_deref() } else { None }
}

impl Observed {
    pub fn is_paused(&self) -> bool {
        self.pause.as_ref().is_some_and(PauseSeen::is_in_force)
    }
}

/// The advice that is shown for anything that waits for the end of a pause.
pub const PAUSED_ADVICE: &str =
    "waits while the cluster is paused. To end the pause, on a server: muster resume";

pub(super) fn advise_if_paused(seen: &Observed) -> Option<Cow<'static, str>> {
    seen.is_paused().then_some(Cow::Borrowed(PAUSED_ADVICE))
}

/// Saves a newer order, or its expiry. A parked machine does not write its ledger.
pub(super) fn save(seen: &Observed, plan: &mut Plan) {
    let Some(PauseSeen { order, .. }) = &seen.pause else { return };
    if plan.phase != Phase::Parked && seen.record.pause.as_ref() != Some(order) {
        plan.commit.get_or_insert_with(|| Box::new(Record::clone(&seen.record))).pause = Some(order.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control_loop::{OwnFacts, build_claim};
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{decide, record, settings, view};
    use crate::founding::testing::id;
    use crate::types::ClusterId;

    const NOON: i64 = 1_800_000_000;
    const HOUR: i64 = 3_600;

    /// Server 1 of three.
    struct Server(Observed, PauseTimer);

    impl Server {
        fn new() -> Self {
            Self(healer(&settings(&[])).0, PauseTimer::default())
        }

        fn order(&self, known: u64, now_unix: i64, hours: u64) -> Pause {
            let cluster = self.0.record.certificate.as_ref().unwrap().cluster_id.clone();
            Pause::after(known, now_unix, cluster, "node2", "new disks", hours * 3_600)
        }

        fn peer(&mut self, number: u8) -> &mut crate::gossip::Peer {
            view(&mut self.0).peers.get_mut(&id(number)).unwrap()
        }

        fn hears(&mut self, number: u8, order: &Pause) {
            self.peer(number).claim_mut().restart.pause = Some(Box::new(order.clone()));
        }

        /// Plays a tick, and returns whether the cluster is paused.
        fn tick(&mut self, request: Option<&Pause>, now_unix: i64) -> bool {
            self.0.pause = self.1.observe(&self.0, request, now_unix);
            if let Some(next) = decide(&self.0, &settings(&[])).commit {
                *record(&mut self.0) = *next;
            }
            self.0.is_paused()
        }

        fn restarts(&mut self) {
            self.1 = PauseTimer::default();
        }
    }

    #[test]
    fn a_pause_is_published_survives_a_restart_and_ends_in_time() {
        let (mut server, ours) = (Server::new(), settings(&[]));
        let pause = server.order(0, NOON, 4);
        assert!(!server.tick(None, NOON) && server.tick(Some(&pause), NOON));
        let seen = &server.0;
        let claim = build_claim(seen, &ours, &decide(seen, &ours), &seen.record, OwnFacts::default());
        assert_eq!(claim.restart.pause.as_deref(), Some(&pause));
        server.restarts();
        assert!(server.tick(None, NOON + 4 * HOUR - 1));
        assert!(!server.tick(None, NOON + 4 * HOUR));
        server.restarts();
        assert!(!server.tick(None, NOON), "a clock that is set back does not bring it back");
    }

    #[test]
    fn a_server_that_was_off_learns_of_a_pause_and_brings_no_old_one_back() {
        let mut server = Server::new();
        let pause = server.order(0, NOON, 4);
        server.hears(2, &pause);
        server.peer(2).live = false;
        assert!(server.tick(None, NOON + HOUR));
        server.hears(3, &server.order(pause.number, NOON + HOUR, 0));
        server.peer(2).live = true;
        assert!(!server.tick(None, NOON + HOUR));
    }

    #[test]
    fn a_clock_that_is_ahead_does_not_end_a_pause() {
        let mut server = Server::new();
        let pause = server.order(0, NOON, 4);
        server.hears(2, &pause);
        assert!(server.tick(None, NOON + 24 * HOUR));
        server.hears(2, &Pause { over: true, ..pause.clone() });
        assert!(!server.tick(None, NOON + 28 * HOUR));

        let mut right = Server::new();
        right.hears(2, &pause);
        right.hears(3, &Pause { over: true, ..pause });
        assert!(right.tick(None, NOON));
        right.peer(2).live = false;
        assert!(right.tick(None, NOON + HOUR));
    }

    #[test]
    fn a_clock_that_is_behind_keeps_a_pause_no_longer_than_its_length() {
        let mut server = Server::new();
        let pause = server.order(0, NOON, 4);
        assert!(server.tick(Some(&pause), 0));
        server.0.now += Duration::from_secs(4 * 3_600 - 1);
        assert!(server.tick(None, 0));
        server.0.now += Duration::from_secs(1);
        assert!(!server.tick(None, 0));

        let mut late = Server::new();
        late.hears(2, &Pause { over: true, ..pause });
        assert!(!late.tick(None, 0), "it is over on every server that knows it");
    }

    #[test]
    fn a_silent_server_does_not_keep_a_pause() {
        let mut server = Server::new();
        server.hears(2, &server.order(0, NOON, 4));
        server.peer(2).live = false;
        assert!(server.tick(None, NOON) && !server.tick(None, NOON + 4 * HOUR));
    }

    #[test]
    fn of_two_orders_the_later_wins_and_in_one_second_the_longer() {
        let server = Server::new();
        let rank = |known, now_unix, hours| {
            let order = server.order(known, now_unix, hours);
            (order.rank().0, order.rank().1)
        };
        assert!(rank(0, NOON, 1) > rank(0, NOON, 0) && rank(0, NOON, 4) > rank(0, NOON, 1));
        assert!(rank(0, NOON + 1, 0) > rank(0, NOON, 4), "although it did not know the pause");
        let ahead = rank(0, NOON + 24 * HOUR, 4);
        assert!(rank(ahead.0, NOON, 0) > ahead, "although the clock of the pause was ahead");
    }

    #[test]
    fn only_a_server_of_this_cluster_pauses_it() {
        let mut server = Server::new();
        let pause = server.order(0, NOON, 4);
        server.hears(2, &Pause { cluster: ClusterId::from_digest(&[7; 32]), ..pause.clone() });
        server.hears(3, &pause);
        server.peer(3).claim_mut().role = Role::Agent;
        assert!(!server.tick(None, NOON));
    }
}
