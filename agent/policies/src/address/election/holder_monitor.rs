//! Watches the floating address (a virtual IP) from a machine that does not hold it, to learn whether the holder
//! is alive and reachable. There are three signs: the holder's adverts (its messages in the election), checks
//! (connections to the address), and ARP, which is the weakest because a cache may answer.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::types::Instant;

use super::peers::Peer;
use super::{ADVERT_INTERVAL, DOWN_INTERVAL, MacAddress, Verdict};

pub const CHECK_TIMEOUT: Duration = Duration::from_millis(400);
const HEALTHY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After this silence, checks take the place of the holder's adverts.
const ADVERT_OVERDUE_AFTER: Duration = Duration::from_millis(750);
/// How long a holder's Muster may hang. The address has a lifetime of a few seconds in the holder's kernel, which
/// Muster keeps renewing. This time is short enough for a successor to take the address before it expires.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long all checks must fail before the holder counts as unreachable.
const UNREACHABLE_TIME: Duration = Duration::from_secs(5);
/// Replaces `UNREACHABLE_TIME` while checks still reach a hung former holder. It is short enough for a third
/// machine to take the address before the hung holder's kernel removes it.
const MISDIRECTED_TIME: Duration = Duration::from_millis(1_400);
/// How long checks may use the kernel's cached MAC address: normally, and while they fail.
const CACHE_LIFETIME: Duration = Duration::from_secs(30);
const FAILED_CACHE_LIFETIME: Duration = Duration::from_secs(3);
/// A machine with two interfaces in one network answers ARP on both within this time. That is no change of holder.
const DUPLICATE_ANSWER_WINDOW: Duration = Duration::from_secs(1);

/// A connection to the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    Cached,
    /// The kernel first forgets the cached MAC address, so that the check meets the same filters as a new client.
    Fresh,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// A machine has answered, or has refused the connection.
    Given,
    /// A kernel has accepted the connection, but Muster does not answer there.
    Stalled,
    Missing,
}

/// The holder of the address, as far as one machine knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    This,
    /// A machine that takes part in the election.
    Peer(MacAddress),
    /// A machine that only answers at the address: its Muster is stopped or older, or it is a stranger.
    Unadvertised(Option<MacAddress>),
}

impl Holder {
    /// The MAC address of another machine, if it is known.
    pub fn mac(self) -> Option<MacAddress> {
        match self {
            Self::This => None,
            Self::Peer(mac) => Some(mac),
            Self::Unadvertised(mac) => mac,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct HolderMonitor {
    began_at: Instant,
    /// The last advert of the holder, answered check, or new MAC address in ARP.
    last_sign_of_life_at: Option<Instant>,
    /// The same without ARP, which may come from a cache.
    last_proof_of_life_at: Option<Instant>,
    advertised_holder: Option<IpAddr>,
    /// The MAC address of the last known holder.
    mac: Option<MacAddress>,
    /// When ARP last confirmed `mac`. Each advert of the holder resets it to `None`.
    mac_confirmed_at: Option<Instant>,
    checked_at: Option<Instant>,
    answer: Option<(Instant, Answer)>,
    /// When the kernel last looked the MAC address up. `None` if its cache may be wrong.
    mac_looked_up_at: Option<Instant>,
    /// Whether the holder has changed since the last answered check. The kernel's cache may then be stale, because
    /// some switches drop the new holder's announcements (gratuitous ARP).
    is_move_unconfirmed: bool,
    /// The holder at the last MAC lookup. A new holder needs a new lookup, because the former one may forward the
    /// checks, and so hide that a network filter blocks new clients.
    mac_looked_up_for: Option<IpAddr>,
    failing_since: Option<Instant>,
    /// Whether checks reach the advertised holder. `None` until one has passed, or they have failed for long enough.
    is_reached: Option<bool>,
}

impl HolderMonitor {
    pub(super) fn new(now: Instant) -> Self {
        // Delay the first check as if one had just run, because a check in the middle of a hand-over would fail.
        Self { began_at: now, checked_at: Some(now), mac_looked_up_at: Some(now), ..Self::default() }
    }

    /// Updates the monitor with the peer whose adverts say that it holds the address, if there is one.
    pub(super) fn follow(&mut self, holder: Option<&Peer>) {
        let node = holder.map(|peer| peer.advert.from.node);
        if self.advertised_holder != node {
            self.advertised_holder = node;
            self.forget_verdict();
        }
        if let Some(peer) = holder {
            if self.mac != Some(peer.advert.from.mac) {
                self.is_move_unconfirmed = true;
            }
            self.mac = Some(peer.advert.from.mac);
            self.mac_confirmed_at = None;
            self.last_sign_of_life_at = self.last_sign_of_life_at.max(Some(peer.heard_at));
            self.last_proof_of_life_at = self.last_proof_of_life_at.max(Some(peer.heard_at));
        }
    }

    pub(super) fn forget_verdict(&mut self) {
        self.failing_since = None;
        self.is_reached = None;
    }

    pub(super) fn note_answer(&mut self, now: Instant, answer: Answer) {
        self.answer = Some((now, answer));
        match answer {
            Answer::Given => {
                self.last_sign_of_life_at = Some(now);
                self.last_proof_of_life_at = Some(now);
                self.is_move_unconfirmed = false;
                self.record_passed_check();
            }
            // Checks that still reach a hung predecessor show that the new holder's announcements are dropped.
            Answer::Stalled if self.is_move_unconfirmed => self.record_failed_check(now, MISDIRECTED_TIME),
            // The holder's Muster hangs, but clients still reach its kernel.
            Answer::Stalled => self.record_passed_check(),
            Answer::Missing => {
                // If a check fails after the holder has changed, force one new MAC lookup.
                if self.is_move_unconfirmed {
                    self.is_move_unconfirmed = false;
                    self.mac_looked_up_at = None;
                }
                self.record_failed_check(now, UNREACHABLE_TIME);
            }
        }
    }

    fn record_passed_check(&mut self) {
        self.failing_since = None;
        self.is_reached = Some(true);
    }

    /// The holder counts as unreachable once all checks have failed for `limit`.
    fn record_failed_check(&mut self, now: Instant, limit: Duration) {
        let failing_since = *self.failing_since.get_or_insert(now);
        if now >= failing_since + limit {
            self.is_reached = Some(false);
        }
    }

    /// Records that ARP shows the address at `mac`. A new MAC address counts as alive, so that it has time to
    /// answer a check. A repeated one proves nothing, because caches repeat it.
    pub(super) fn record_mac(&mut self, now: Instant, mac: MacAddress) {
        if self.mac == Some(mac) {
            self.mac_confirmed_at = Some(now);
            return;
        }
        let is_second_interface = self.mac_confirmed_at.is_some_and(|at| now < at + DUPLICATE_ANSWER_WINDOW);
        if self.advertised_holder.is_some() || is_second_interface {
            return;
        }

        // If no MAC address was known before, the failed checks already went to `mac`, so it gets no more time.
        let has_already_failed_checks = self.mac.is_none() && self.failing_since.is_some();
        if !has_already_failed_checks {
            self.last_sign_of_life_at = Some(now);
        }
        self.mac = Some(mac);
        self.mac_confirmed_at = Some(now);
        self.mac_looked_up_at = None;
    }

    pub(super) fn set_mac_if_unknown(&mut self, mac: MacAddress) {
        self.mac.get_or_insert(mac);
    }

    pub(super) fn holder(&self, now: Instant) -> Option<Holder> {
        if self.advertised_holder.is_some() {
            return self.mac.map(Holder::Peer);
        }
        let is_alive = self.last_sign_of_life_at.is_some_and(|at| now < at + self.timeout());
        is_alive.then_some(Holder::Unadvertised(self.mac))
    }

    /// Until when this machine tells the others that the address has a holder. That ends one advert interval
    /// before its own timeout, because the others keep believing its last advert if this machine fails, too.
    pub(super) fn vouches_until(&self) -> Instant {
        self.last_proof_of_life_at.map_or(Instant::ZERO, |at| at + self.timeout() - ADVERT_INTERVAL)
    }

    pub(super) fn verdict(&self) -> Option<Verdict> {
        Some(Verdict { holder: self.advertised_holder?, is_reached: self.is_reached? })
    }

    pub(super) fn silent_since(&self) -> Instant {
        self.last_sign_of_life_at.unwrap_or(self.began_at)
    }

    pub(super) fn has_checked_since(&self, since: Instant) -> bool {
        self.answer.is_some_and(|(at, _)| at >= since)
    }

    pub(super) fn was_last_check_answered(&self) -> bool {
        matches!(self.answer, Some((_, Answer::Given)))
    }

    /// Whether checks pass although ARP has not confirmed `mac` since the last advert. Another machine may answer.
    pub(super) fn may_have_moved(&self) -> bool {
        self.was_last_check_answered() && self.mac_confirmed_at.is_none()
    }

    pub(super) fn check_now(&mut self) {
        self.checked_at = None;
    }

    /// Returns the check that is due now, if any, and records it as started.
    pub(super) fn start_due_check(&mut self, now: Instant, is_judge: bool) -> Option<Check> {
        // While the holder's adverts arrive, only a few machines (the judges) check.
        let do_adverts_arrive = self.do_adverts_arrive(now);
        if do_adverts_arrive && !is_judge {
            return None;
        }
        let is_healthy = do_adverts_arrive && self.failing_since.is_none() && self.is_reached.is_some();
        let interval = if is_healthy { HEALTHY_CHECK_INTERVAL } else { ADVERT_INTERVAL };
        if self.checked_at.is_some_and(|at| now < at + interval) {
            return None;
        }
        self.checked_at = Some(now);

        if !self.needs_mac_lookup(now) {
            return Some(Check::Cached);
        }
        self.mac_looked_up_at = Some(now);
        self.mac_looked_up_for = self.advertised_holder;
        Some(Check::Fresh)
    }

    fn do_adverts_arrive(&self, now: Instant) -> bool {
        self.advertised_holder.is_some() && now < self.silent_since() + ADVERT_OVERDUE_AFTER
    }

    fn needs_mac_lookup(&self, now: Instant) -> bool {
        let Some(looked_up_at) = self.mac_looked_up_at else { return true };
        // Without adverts, use the cache, because a lost lookup would make a living holder seem dead.
        if !self.do_adverts_arrive(now) {
            return false;
        }
        let lifetime = if self.failing_since.is_some() { FAILED_CACHE_LIFETIME } else { CACHE_LIFETIME };
        now >= looked_up_at + lifetime || self.mac_looked_up_for != self.advertised_holder
    }

    pub(super) fn deadlines(&self) -> [Instant; 4] {
        let next_check = self.checked_at.unwrap_or_default() + ADVERT_INTERVAL;
        [
            next_check,
            self.silent_since() + ADVERT_OVERDUE_AFTER,
            self.vouches_until(),
            self.silent_since() + self.timeout(),
        ]
    }

    /// How long after its last sign of life the holder counts as gone.
    fn timeout(&self) -> Duration {
        if matches!(self.answer, Some((_, Answer::Stalled))) { STALL_TIMEOUT } else { DOWN_INTERVAL }
    }
}
