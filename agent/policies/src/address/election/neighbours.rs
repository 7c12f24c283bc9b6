//! Schedules the ARP or neighbour discovery traffic for the floating address (a virtual IP): announcements that
//! point clients to its holder, and probes that ask who has it. Probes reveal a rival: a machine outside the
//! election that has the address, too. A "partner" is a peer with which election messages pass in both directions.
//!
//! Some switches answer probes from a cache, so a rival may in fact be dead. A machine that takes the address from a
//! rival therefore starts with a "rival test": one announcement corrects such a cache, so a MAC address that still
//! answers afterwards belongs to a live rival.

use std::time::Duration;

use muster_core::types::Instant;

use super::MacAddress;

pub(super) const FAST_PROBE_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(1);
const ANNOUNCEMENT_COUNT: u32 = 4;
/// A machine without partners may merely be cut off. It stops announcing sooner, so that the connected side wins.
const LONE_ANNOUNCEMENT_COUNT: u32 = 2;
/// The holder announces again this long after losing a partner, if its Kubernetes API works. This long into a
/// partition, the API works only on the side with the quorum, so that side gets the clients.
const REMINDER_DELAY: Duration = Duration::from_secs(15);
/// A rival that is silent for this time is gone.
const RIVAL_LIFETIME: Duration = Duration::from_millis(3_500);
/// How long a holder tolerates a rival. The two extensions keep two holders from yielding at the same moment.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(4);
const EXTENSION_WITH_PARTNERS: Duration = Duration::from_secs(4);
const EXTENSION_WITH_LOWER_MAC: Duration = Duration::from_secs(2);
/// Behind a caching switch, a live rival needs one probe to notice the rival test, and this machine needs another to
/// notice the rival's defence.
const RIVAL_TEST_DURATION: Duration = Duration::from_secs(2 * SLOW_PROBE_INTERVAL.as_secs() + 1);

#[derive(Debug, Clone, Copy)]
struct Rival {
    mac: MacAddress,
    since: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Neighbours {
    router: Option<MacAddress>,
    /// The MAC address to which clients send, as far as this machine knows.
    holder: Option<MacAddress>,
    rival: Option<Rival>,
    /// The last sign of a rival, also of one that is gone.
    rival_heard_at: Instant,
    rival_test_until: Option<Instant>,
    next_probe: Option<Instant>,
    probed_at: Instant,
    /// Since when the link may be down. A start, a hang and each probe set it, and the router's answer clears it.
    link_in_doubt_since: Option<Instant>,
    next_announcement: Instant,
    announcements_left: u32,
    /// Whether the link has come back, and no announcement has been sent since.
    owes_announcement: bool,
    partner_count: usize,
    /// Whether connections to the floating address arrive at this machine.
    is_reached: bool,
    reminder_at: Option<Instant>,
}

impl Neighbours {
    pub(super) fn new(now: Instant) -> Self {
        // Wait one interval, because a switch's rate limit still counts the frames of Muster's previous run.
        let first = now + ANNOUNCEMENT_INTERVAL;
        Self {
            next_probe: Some(first),
            probed_at: now,
            link_in_doubt_since: Some(now),
            next_announcement: first,
            ..Self::default()
        }
    }

    pub(super) fn doubt_link(&mut self, since: Instant) {
        self.link_in_doubt_since.get_or_insert(since);
    }

    pub(super) fn note_router(&mut self, now: Instant, mac: MacAddress) {
        self.router = Some(mac);
        self.rival.take_if(|rival| rival.mac == mac);

        // A late answer from the router means that the link was down. Another machine may have drawn the clients to
        // itself meanwhile, and died, so announce again. Wait a moment first: if that machine lives, its election
        // messages arrive in that time.
        if self.is_router_overdue(now) {
            self.announce_from(now + ANNOUNCEMENT_INTERVAL);
            self.owes_announcement = true;
        }
        self.link_in_doubt_since = None;
    }

    fn is_router_overdue(&self, now: Instant) -> bool {
        self.link_in_doubt_since.is_some_and(|since| now >= since + FAST_PROBE_INTERVAL)
    }

    /// Due announcements wait for the router's answer. Once that is overdue they are dropped, because a late answer
    /// starts new ones.
    pub(super) fn withhold_announcements(&mut self, now: Instant) {
        if self.is_router_overdue(now) {
            self.announcements_left = 0;
        }
    }

    pub(super) fn knows_router(&self) -> bool {
        self.router.is_some()
    }

    pub(super) fn is_router(&self, mac: MacAddress) -> bool {
        self.router == Some(mac)
    }

    /// Records the holder's MAC address, and returns the previous one.
    pub(super) fn replace_holder(&mut self, mac: MacAddress) -> Option<MacAddress> {
        self.holder.replace(mac)
    }

    pub(super) fn note_rival(&mut self, now: Instant, mac: MacAddress) {
        self.rival_heard_at = now;
        if self.rival.is_none() {
            self.rival = Some(Rival { mac, since: now });
            // Defend the address with one announcement, as in RFC 5227.
            self.announcements_left = self.announcements_left.max(1);
        }
    }

    /// Forgets a silent rival, and ends a rival test whose time is up. Either is a reason to announce again.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.rival.is_some() && now >= self.rival_heard_at + RIVAL_LIFETIME {
            self.rival = None;
            self.announce_from(now);
        }
        if self.rival_test_until.is_some_and(|end| now >= end) {
            self.rival_test_until = None;
            self.announce_from(now);
        }
    }

    pub(super) fn rival(&self) -> Option<MacAddress> {
        self.rival.map(|rival| rival.mac)
    }

    pub(super) fn rival_heard_at(&self) -> Instant {
        self.rival_heard_at
    }

    /// Whether this holder must give way, because a rival has answered during the rival test or for too long.
    pub(super) fn must_yield_to_rival(&self, own_mac: MacAddress, is_alone: bool) -> bool {
        let Some(rival) = self.rival else { return false };
        if self.rival_test_until.is_some() {
            return true;
        }

        let mut timeout = RIVAL_TIMEOUT;
        if !is_alone {
            timeout += EXTENSION_WITH_PARTNERS;
        }
        if own_mac < rival.mac {
            timeout += EXTENSION_WITH_LOWER_MAC;
        }
        self.rival_heard_at >= rival.since + timeout
    }

    /// Schedules a new holder's announcements. If a rival is known, the rival test begins. It has only one
    /// announcement, so that a live rival, which defends the address, gets its clients back at once.
    pub(super) fn begin_holding(&mut self, now: Instant) {
        let had_rival = self.rival.take().is_some();
        self.rival_test_until = had_rival.then(|| now + RIVAL_TEST_DURATION);
        self.next_announcement = now;
        self.announcements_left = if had_rival {
            1
        } else if self.partner_count == 0 {
            LONE_ANNOUNCEMENT_COUNT
        } else {
            ANNOUNCEMENT_COUNT
        };
    }

    /// Announces again when the number of partners changes, because a machine on the other side of a partition may
    /// draw the clients to itself.
    pub(super) fn follow_partners(&mut self, now: Instant, partner_count: usize, has_api: bool) {
        let previous_count = std::mem::replace(&mut self.partner_count, partner_count);
        if partner_count < previous_count {
            self.reminder_at = Some(now + REMINDER_DELAY);
            // After a hang, the lost partner may be the one that drew the clients away and died.
            self.announcements_left = u32::from(self.owes_announcement);
        }
        // A machine without partners may be the one that is cut off, so it leaves the clients to the others.
        if partner_count == 0 {
            return;
        }

        let is_reminder_due = self.reminder_at.is_some_and(|at| now >= at);
        if is_reminder_due {
            self.reminder_at = None;
        }
        if partner_count != previous_count || (is_reminder_due && has_api) {
            self.announce_from(now + ANNOUNCEMENT_INTERVAL);
        }
    }

    /// Announces again once connections begin to arrive, because a packet filter may have dropped all traffic before.
    pub(super) fn follow_reachability(&mut self, now: Instant, is_reached: bool) {
        let was_reached = std::mem::replace(&mut self.is_reached, is_reached);
        if is_reached && !was_reached && self.announcements_left == 0 {
            self.announce_from(now);
        }
    }

    pub(super) fn announce_from(&mut self, at: Instant) {
        self.next_announcement = self.next_announcement.max(at);
        self.announcements_left = ANNOUNCEMENT_COUNT;
    }

    /// Whether an announcement is due. If so, it is recorded as sent. A probe follows the last one of a series.
    pub(super) fn take_due_announcement(&mut self, now: Instant) -> bool {
        if self.announcements_left == 0 || now < self.next_announcement {
            return false;
        }
        self.next_announcement = now + ANNOUNCEMENT_INTERVAL;
        self.announcements_left -= 1;
        self.owes_announcement = false;

        if self.announcements_left == 0 {
            self.probe_at(self.next_announcement);
        }
        true
    }

    pub(super) fn probe_at(&mut self, at: Instant) {
        self.next_probe = Some(at);
    }

    /// Whether a probe is due, by `probe_at` or because `interval` has passed. If so, it is recorded as sent.
    pub(super) fn take_due_probe(&mut self, now: Instant, interval: Option<Duration>) -> bool {
        let repeat_at = interval.map(|interval| self.probed_at + interval);
        let is_due = [self.next_probe, repeat_at].into_iter().flatten().any(|at| now >= at);
        if is_due {
            self.next_probe = None;
            self.probed_at = now;
            self.doubt_link(now);
        }
        is_due
    }
}
