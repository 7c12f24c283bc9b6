//! The state machine of the VRRP-like election for the floating address. Machines exchange adverts (messages with
//! their state and rank). A "partner" is a peer with which adverts pass in both directions, and a "rival" is a
//! machine outside the election that has the address, too. The monitor checks the address by connecting to it.
//! "Delegated" means that Keepalived adds and removes the address for Muster.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::types::Instant;

use super::{
    ADVERT_INTERVAL, Advert, CHECK_TIMEOUT, DOWN_INTERVAL, Election, HANDOVER_TIMEOUT, MEMBER_DEFERRAL,
    SKEW_TIME, STRANGER_DEFERRAL, State,
};

impl Election {
    /// Returns the next state. The transition may also schedule a probe and a check, or forget a silent successor.
    ///
    /// The usual path is Initialize (listen), Backup, Waiting (for better candidates), Probing (is the address really
    /// free?), Active (hold it). Isolated means that this machine's own link seems dead.
    pub(super) fn advance_state(&mut self, is_held_now: bool) -> State {
        let was_held = self.is_held;
        match self.state {
            State::Active if is_held_now => self.keep_or_release(),
            // Keepalived has not added the address yet.
            State::Active if !was_held && self.is_candidate() && self.holder().is_none() => State::Active,
            State::HandingOver { to } => self.await_successor(to),
            _ => self.advance_as_non_holder(),
        }
    }

    fn advance_as_non_holder(&mut self) -> State {
        if self.is_unplugged() {
            return State::Isolated;
        }
        if self.is_candidate() && (self.peers.is_successor() || self.preempts()) {
            return State::Active;
        }

        let now = self.now;
        match self.state {
            // The link works again, so start over by listening.
            State::Isolated if self.received_at == Some(now) || self.holder().is_some() => {
                State::Initialize { until: now + DOWN_INTERVAL }
            }
            State::Isolated => State::Isolated,
            State::Initialize { until } if now < until => self.state,
            State::Deferring { since, fewest_partners } if self.keeps_deferring(since, fewest_partners) => {
                State::Deferring { since, fewest_partners: self.peers.partners().count() }
            }
            _ => self.compete(),
        }
    }

    /// Moves towards taking the address, if it is free and this machine wants it.
    fn compete(&mut self) -> State {
        if !self.is_candidate() || !self.is_vacant() {
            return State::Backup;
        }
        match self.state {
            // The wait (`skew`) never grows, because a candidate that has just appeared listens before it competes.
            State::Waiting { since, skew } => self.wait_or_start_probe(since, skew.min(self.skew())),
            State::Probing { since } => self.finish_probe(since),
            _ => self.wait_or_start_probe(self.now, self.skew()),
        }
    }

    /// A missing carrier keeps this machine from the address, unless no other machine could hold it.
    pub(super) fn is_unplugged(&self) -> bool {
        self.conditions.lacks_carrier && self.conditions.has_peers
    }

    /// How long to wait before taking a free address: one `SKEW_TIME` for each candidate that comes first.
    pub(super) fn skew(&self) -> Duration {
        // A machine that has just joined listens first, so it comes after all that were in contact with others.
        let priority = |advert: &Advert| {
            let was_in_contact = !advert.was_alone;
            (was_in_contact, advert.order_as_candidate())
        };
        let own_priority = priority(&self.advert());
        let candidates_ahead = self.peers.candidates().filter(|peer| priority(peer) > own_priority).count();
        SKEW_TIME * candidates_ahead as u32
    }

    fn is_candidate(&self) -> bool {
        self.ranking.as_candidate(self.now).is_some()
    }

    fn is_vacant(&self) -> bool {
        self.monitor.holder(self.now).is_none() && !self.peers.any_sees_holder()
    }

    /// Whether this machine still leaves the address to a rival. It stops early if partners return: after a
    /// partition, the rival may be a dead holder for which a switch still answers ARP from its cache.
    fn keeps_deferring(&self, since: Instant, fewest_partners: usize) -> bool {
        let deferral = if self.conditions.holder_may_be_member { MEMBER_DEFERRAL } else { STRANGER_DEFERRAL };
        let have_partners_returned = self.peers.partners().count() > fewest_partners;
        self.now < since + deferral && !have_partners_returned && self.has_silent_rival()
    }

    /// Whether a rival answers ARP, but does not answer connections.
    fn has_silent_rival(&self) -> bool {
        let answers_arp = self.now < self.neighbours.rival_heard_at() + DOWN_INTERVAL + ADVERT_INTERVAL;
        answers_arp && self.neighbours.rival().is_some() && self.monitor.holder(self.now).is_none()
    }

    /// Whether to take the address before a lower-ranked holder releases it. Only a delegated machine does, because
    /// Keepalived takes seconds to add the address, and nobody would have it meanwhile.
    fn preempts(&self) -> bool {
        let own_rank = self.ranking.as_candidate(self.now);
        self.own.is_delegated && self.peers.holder().is_some_and(|holder| holder.advert.rank < own_rank)
    }

    fn wait_or_start_probe(&mut self, since: Instant, skew: Duration) -> State {
        if self.now < since + skew {
            return State::Waiting { since, skew };
        }
        self.neighbours.probe_at(self.now);
        self.monitor.check_now();
        State::Probing { since: self.now }
    }

    fn finish_probe(&self, since: Instant) -> State {
        // No check is sent while the address is on this machine's own interface, so none is awaited then.
        let has_checked = self.is_held || self.monitor.has_checked_since(since);
        if self.now < since + CHECK_TIMEOUT || !has_checked {
            return self.state;
        }

        if self.has_working_link() || !self.conditions.has_peers { State::Active } else { State::Isolated }
    }

    /// Whether this machine's link works: it has received something just now, or well after the holder and the
    /// peers fell silent. If everything fell silent at once, the fault is probably here.
    pub(super) fn has_working_link(&self) -> bool {
        let Some(received_at) = self.received_at else { return false };
        let holder_left_at = self.monitor.silent_since().max(self.neighbours.rival_heard_at());
        let silent_since = holder_left_at.max(self.peers.silent_since());

        self.now < received_at + 2 * ADVERT_INTERVAL || received_at > silent_since + 2 * ADVERT_INTERVAL
    }

    fn keep_or_release(&self) -> State {
        let own_advert = Advert { rank: self.ranking.as_holder(self.now), ..self.advert() };
        if self.peers.partners().any(|peer| peer.holds && own_advert.gives_way_to(peer)) {
            return State::Backup;
        }
        if self.neighbours.must_yield_to_rival(self.own.mac, own_advert.was_alone) {
            return State::Deferring { since: self.now, fewest_partners: self.peers.partners().count() };
        }

        // A delegated peer preempts a holder that is not delegated, and so needs no handover.
        let needs_handover = |peer: &&Advert| self.own.is_delegated || !peer.from.is_delegated;
        let best =
            self.peers.candidates().filter(needs_handover).max_by_key(|peer| peer.order_as_candidate());
        if let Some(best) = best
            && best.rank > own_advert.rank
        {
            return State::HandingOver { to: best.from.node };
        }
        if self.is_candidate() { State::Active } else { State::Backup }
    }

    /// Waits for `to` to take the released address. If it does not, this machine forgets that peer, and may take
    /// the address back.
    fn await_successor(&mut self, to: IpAddr) -> State {
        if self.peers.holder().is_some() {
            return State::Backup;
        }
        let may_still_wait = self.is_held || self.now < self.released_at + HANDOVER_TIMEOUT;
        if may_still_wait && self.peers.candidates().any(|peer| peer.from.node == to) {
            return self.state;
        }

        self.peers.remove(to);
        let is_free = self.monitor.holder(self.now).is_none();
        if is_free && self.is_candidate() && !self.own.is_delegated { State::Active } else { State::Backup }
    }
}
