//! The state machine of the VRRP-like election for the floating address (a virtual IP). Machines exchange adverts
//! (messages with their state and rank). A "partner" is a peer with which adverts pass in both directions, and a
//! "rival" is a machine outside the election that has the address, too. "Delegated" means that Keepalived adds and
//! removes the address for Muster.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::types::Instant;

use super::{
    ADVERT_INTERVAL, Advert, CHECK_TIMEOUT, DOWN_INTERVAL, Election, HANDOVER_TIMEOUT, MEMBER_DEFERRAL,
    SKEW_TIME, STRANGER_DEFERRAL, State,
};

impl Election {
    /// The next state. `is_held` says whether the address is on the interface now, and `self.is_held` whether it
    /// was there at the end of the last round.
    pub(super) fn next_state(&mut self, is_held: bool) -> State {
        let now = self.now;
        let partners = self.peers.partners().count();

        match self.state {
            State::Active if is_held => self.keep_or_release(),
            // Keepalived has not added the address yet.
            State::Active if !self.is_held && self.competes() && self.holder().is_none() => State::Active,
            State::HandingOver { to } => self.await_successor(to),

            _ if self.is_unplugged() => State::Isolated,
            _ if self.competes() && (self.peers.is_successor() || self.preempts()) => State::Active,
            State::Isolated if self.received_at == Some(now) || self.holder().is_some() => {
                State::Initialize { until: now + DOWN_INTERVAL }
            }
            State::Isolated => State::Isolated,
            State::Initialize { until } if now < until => self.state,
            // Deferring ends early if partners return, because after a partition the rival may be a holder that
            // has died, and that only a switch's cache still names.
            State::Deferring { since, partners: fewest }
                if now < since + self.deferral() && partners <= fewest && self.has_silent_rival() =>
            {
                State::Deferring { since, partners }
            }

            _ if !self.competes() || !self.is_vacant() => State::Backup,
            // The wait can only shrink, because a machine that has just started listens before it competes.
            State::Waiting { since, skew } => self.await_turn(since, skew.min(self.skew())),
            State::Probing { since } => self.finish_probe(since),
            State::Initialize { .. } | State::Backup | State::Active | State::Deferring { .. } => {
                self.await_turn(now, self.skew())
            }
        }
    }

    pub(super) fn is_unplugged(&self) -> bool {
        self.conditions.lacks_carrier && self.conditions.has_peers
    }

    /// How long to wait before taking a free address: one `SKEW_TIME` for each candidate that comes first.
    pub(super) fn skew(&self) -> Duration {
        // A machine that has just joined listens first, so the others do not wait for it.
        let order = |one: &Advert| (!one.was_alone, one.order_as_candidate());
        let own = order(&self.advert());
        SKEW_TIME * self.peers.candidates().filter(|peer| order(peer) > own).count() as u32
    }

    fn competes(&self) -> bool {
        self.ranking.proven(self.now).is_some()
    }

    fn is_vacant(&self) -> bool {
        self.monitor.holder(self.now).is_none() && !self.peers.see_holder()
    }

    fn deferral(&self) -> Duration {
        if self.conditions.holder_may_be_member { MEMBER_DEFERRAL } else { STRANGER_DEFERRAL }
    }

    /// Whether a rival answers ARP, but does not answer connections.
    fn has_silent_rival(&self) -> bool {
        let answers = self.now < self.neighbours.rival_heard_at() + DOWN_INTERVAL + ADVERT_INTERVAL;
        answers && self.neighbours.rival().is_some() && self.monitor.holder(self.now).is_none()
    }

    /// Whether to take the address before a lower-ranked holder releases it, as Keepalived needs seconds to add
    /// it.
    fn preempts(&self) -> bool {
        let own = self.ranking.proven(self.now);
        self.own.is_delegated && self.peers.holder().is_some_and(|holder| holder.advert.rank < own)
    }

    fn await_turn(&mut self, since: Instant, skew: Duration) -> State {
        if self.now < since + skew {
            return State::Waiting { since, skew };
        }
        self.neighbours.probe_at(self.now);
        self.monitor.check_now();
        State::Probing { since: self.now }
    }

    fn finish_probe(&self, since: Instant) -> State {
        let has_checked = self.is_held || self.monitor.has_checked_since(since);
        if self.now < since + CHECK_TIMEOUT || !has_checked {
            return self.state;
        }

        if self.receives() || !self.conditions.has_peers { State::Active } else { State::Isolated }
    }

    /// Whether this machine's link works: it has received something just now, or well after the holder and the
    /// peers fell silent. If everything fell silent at once, the fault is probably here.
    fn receives(&self) -> bool {
        let Some(received_at) = self.received_at else { return false };
        let holder_left_at = self.monitor.silent_since().max(self.neighbours.rival_heard_at());
        let silent_since = holder_left_at.max(self.peers.silent_since());

        self.now < received_at + 2 * ADVERT_INTERVAL || received_at > silent_since + 2 * ADVERT_INTERVAL
    }

    fn keep_or_release(&self) -> State {
        let own = Advert { rank: self.ranking.as_holder(self.now), ..self.advert() };
        if self.peers.partners().any(|peer| peer.holds && own.gives_way_to(peer)) {
            return State::Backup;
        }
        if self.neighbours.is_outlasted(self.own.mac, own.was_alone) {
            let partners = self.peers.partners().count();
            return State::Deferring { since: self.now, partners };
        }

        let needs_release = |peer: &&Advert| self.own.is_delegated || !peer.from.is_delegated;
        match self.peers.candidates().filter(needs_release).max_by_key(|peer| peer.order_as_candidate()) {
            Some(best) if best.rank > own.rank => State::HandingOver { to: best.from.node },
            _ if self.competes() => State::Active,
            _ => State::Backup,
        }
    }

    /// Waits for `to` to take the released address. If it does not, this machine drops it and may take it back.
    fn await_successor(&mut self, to: IpAddr) -> State {
        if self.peers.holder().is_some() {
            return State::Backup;
        }
        let is_early = self.is_held || self.now < self.released_at + HANDOVER_TIMEOUT;
        if is_early && self.peers.candidates().any(|peer| peer.from.node == to) {
            return self.state;
        }

        self.peers.remove(to);
        let is_free = self.monitor.holder(self.now).is_none();
        if is_free && self.competes() && !self.own.is_delegated { State::Active } else { State::Backup }
    }
}
