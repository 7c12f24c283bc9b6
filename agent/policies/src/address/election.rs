//! Elects the machine that holds the floating address (a virtual IP). The election works without the Kubernetes
//! API, and is modelled on VRRP (RFC 9568). `docs/development/floating-address.md` lists the differences.
//!
//! - Every machine sends an encrypted [`Advert`] with its state to all others, twice a second.
//! - The holder hands the address over to a machine with a higher rank.
//! - If the holder falls silent, the others connect to the address. Its kernel answers even if Muster is stopped.
//! - If none of them gets an answer, the machine with the highest rank probes for the address and takes it.
//! - Every move is announced: by the new holder, or by the others if the holder is outside the election.
//!
//! Terms:
//! - A *partner* is a peer with which adverts pass in both directions.
//! - A *rival* is a machine outside the election that has the address, too.
//! - A *check* is a TCP connection to the address. A *probe* is an ARP or neighbour discovery query for it.
//! - The *judges* are the few machines that check even a live holder. Their adverts carry the result, the *verdict*.
//!
//! All input is [`Heard`] and all output is [`Output`], so tests can use virtual time.

mod advert;
mod holder_monitor;
mod neighbours;
mod peers;
mod rank;
mod transitions;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

pub use self::advert::{Advert, Identity, MacAddress, Verdict};
use muster_core::types::Instant;

use self::holder_monitor::HolderMonitor;
pub use self::holder_monitor::{Answer, CHECK_TIMEOUT, Check, Holder};
use self::neighbours::Neighbours;
use self::peers::Peers;
use self::rank::Ranking;
pub use self::rank::{Fitness, Rank};

pub const ADVERT_INTERVAL: Duration = Duration::from_millis(500);
/// After this silence a machine counts as down.
const DOWN_INTERVAL: Duration = ADVERT_INTERVAL.saturating_mul(3);
/// The kernel removes the address this long after its last renewal, so a Muster that hangs loses the address.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(7);
/// How long a machine waits for each higher-ranked one to take a free address. It is longer than their probe.
const SKEW_TIME: Duration = Duration::from_millis(700);
/// A machine that has released the address takes it back if its successor does not report within this time.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to defer to a rival that answers only ARP and may be a cluster member. The time is short because the
/// rival may have died, and its answers may come from a cache.
const MEMBER_DEFERRAL: Duration = Duration::from_secs(30);
/// How long to defer to a rival that is no cluster member. The time is longer because that machine may not defend
/// its address, and would lose its clients at each attempt to take it.
const STRANGER_DEFERRAL: Duration = Duration::from_secs(600);

/// The facts that a machine has from outside the election.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Conditions {
    /// How well this machine could serve at the address. `None` while it only watches, and is no candidate.
    pub fitness: Option<Fitness>,
    pub lacks_carrier: bool,
    /// Whether this machine knows another, live or not, that may hold the address.
    pub has_peers: bool,
    /// Whether Muster on some server is unreachable. That server may still have the address, or return with it.
    pub has_silent_server: bool,
    /// Whether the MAC address that has the address may belong to a machine of this cluster.
    pub holder_may_be_member: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Heard {
    Advert(Advert),
    /// The result of the last [`Check`].
    Checked(Answer),
    /// ARP or neighbour discovery shows the address on this interface. The frame may come from a switch's cache.
    InUse(MacAddress),
    /// The default gateway has this MAC address.
    Router(MacAddress),
    /// Any other frame of ARP or neighbour discovery. It proves that this machine receives.
    Noise,
}

/// What a machine sends now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    pub advert: Option<Advert>,
    /// It replaces a check that is still running.
    pub check: Option<Check>,
    /// Whether to ask for the default gateway's MAC address, and then probe for the floating address.
    pub sends_probe: bool,
    /// If set, announce to the neighbours that the floating address is at this MAC address.
    pub announced_mac: Option<MacAddress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// This machine has just begun to receive, and listens before it competes.
    Initialize {
        until: Instant,
    },
    /// This machine neither holds the address nor tries to take it.
    Backup,
    /// The address is free, and higher-ranked machines get `skew` to take it first.
    Waiting {
        since: Instant,
        skew: Duration,
    },
    Probing {
        since: Instant,
    },
    /// This machine has no carrier, or receives nothing.
    Isolated,
    /// This machine holds the address, or is about to add it.
    Active,
    HandingOver {
        to: IpAddr,
    },
    /// This machine has given way to a rival.
    Deferring {
        since: Instant,
        /// The lowest number of partners that it has had since then.
        fewest_partners: usize,
    },
}

/// One machine's part in the election. In each round, the caller calls [`Self::decide`], adds the address to the
/// interface or removes it, and then calls [`Self::finish_round`].
#[derive(Debug)]
pub struct Election {
    own: Identity,
    now: Instant,
    state: State,
    conditions: Conditions,
    /// Whether the address was on the interface at the end of the last round.
    is_held: bool,
    released_at: Instant,
    /// Whether the floating address is unreachable, as [`Self::is_unreachable`] reports.
    is_unreachable: bool,
    /// When a frame or an advert last showed that this machine's link works.
    received_at: Option<Instant>,
    ranking: Ranking,
    peers: Peers,
    monitor: HolderMonitor,
    neighbours: Neighbours,
    last_advert: Option<Advert>,
    next_advert_at: Instant,
}

impl Election {
    /// A machine that has the address from an earlier run keeps it.
    pub fn new(now: Instant, own: Identity, is_held: bool) -> Self {
        Self {
            own,
            now,
            state: if is_held { State::Active } else { State::Initialize { until: now + DOWN_INTERVAL } },
            conditions: Conditions::default(),
            is_held,
            released_at: now,
            is_unreachable: false,
            received_at: None,
            ranking: Ranking::new(now, is_held),
            peers: Peers::new(own.node),
            monitor: HolderMonitor::new(now),
            neighbours: Neighbours::new(now),
            last_advert: None,
            next_advert_at: now,
        }
    }

    /// Processes what was heard, and returns whether the address should be on this machine's interface.
    /// `is_held_now` says whether it is there.
    pub fn decide(
        &mut self,
        now: Instant,
        conditions: Conditions,
        is_held_now: bool,
        heard: Vec<Heard>,
    ) -> bool {
        // After a hang or a suspension, nothing is known about the link, or about the time in between.
        let previous_round_at = self.now;
        if now > previous_round_at + DOWN_INTERVAL {
            self.received_at = None;
            self.neighbours.doubt_link(previous_round_at);
        }
        self.now = now;
        self.conditions = conditions;
        let fitness = if self.is_unplugged() { None } else { conditions.fitness };
        self.ranking.update(now, fitness);

        let holders_before = self.peers.count_holders();
        let had_deaf_holder = self.peers.has_deaf_holder();
        self.peers.expire(now);
        self.neighbours.expire(now);
        for event in heard {
            self.hear(event);
        }
        self.monitor.follow(self.peers.holder());
        // Checks over a broken link say nothing about the holder's port, and must not demote it after the repair.
        if self.peers.holder().is_some_and(|holder| !holder.advert.hears.contains(&self.own.node)) {
            self.monitor.forget_verdict();
        }
        let has_api = conditions.fitness.is_some_and(|fitness| fitness.has_api);
        self.neighbours.follow_partners(now, self.peers.partners().count(), has_api);

        if self.is_held {
            self.ranking.record_reachability(now, self.peers.is_reached());

            // A second holder may have drawn the clients away. Win them back with a new announcement once it is gone,
            // or once it is "deaf": it receives no adverts, and so will never give way.
            let has_other_holder_left = self.peers.count_holders() < holders_before;
            let has_other_holder_gone_deaf = self.peers.has_deaf_holder() && !had_deaf_holder;
            if has_other_holder_left || has_other_holder_gone_deaf {
                self.neighbours.announce_from(now);
            }
        }

        self.state = self.advance_state(is_held_now);
        self.state == State::Active
    }

    /// Ends the round, and returns what to send. `is_held` says whether the address is on the interface now.
    pub fn finish_round(&mut self, now: Instant, is_held: bool) -> Output {
        self.now = now;
        let was_held = std::mem::replace(&mut self.is_held, is_held);
        if is_held && !was_held {
            self.neighbours.begin_holding(now);
        }
        if was_held && !is_held {
            self.released_at = now;
            self.monitor = HolderMonitor::new(now);
            self.monitor.follow(self.peers.holder());
        }

        self.is_unreachable = self.judge_unreachable();
        let is_reached_here = is_held && self.is_reached() == Some(true);
        self.neighbours.follow_reachability(now, is_reached_here);

        let advert = self.take_due_advert();
        // The holder makes no check, because its own kernel would answer it.
        let check = if is_held { None } else { self.monitor.start_due_check(now, self.peers.is_judge()) };
        let sends_probe = self.neighbours.take_due_probe(now, self.probe_interval());
        let announced_mac = self.take_due_announcement();
        Output { advert, check, sends_probe, announced_mac }
    }

    /// When the next round is due, unless something is heard or the conditions change.
    pub fn next_round(&self) -> Instant {
        let state_deadline = match self.state {
            State::Initialize { until } => Some(until),
            State::Waiting { since, skew } => Some(since + skew),
            State::Probing { since } => Some(since + CHECK_TIMEOUT),
            State::HandingOver { .. } => Some(self.released_at + HANDOVER_TIMEOUT),
            State::Backup | State::Isolated | State::Active | State::Deferring { .. } => None,
        };
        let deadlines =
            self.monitor.deadlines().into_iter().chain(state_deadline).chain(self.peers.next_expiry());

        deadlines.filter(|at| *at > self.now).fold(self.next_advert_at, Instant::min)
    }

    pub fn holder(&self) -> Option<Holder> {
        if self.is_held {
            return Some(Holder::This);
        }
        match self.state {
            State::Deferring { .. } => Some(Holder::Unadvertised(self.neighbours.rival())),
            _ => self.monitor.holder(self.now),
        }
    }

    /// The machines that need this one's adverts, even if gossip does not know them.
    pub fn list_listeners(&self) -> BTreeSet<IpAddr> {
        self.peers.list_listeners()
    }

    /// Whether another machine has the address, too.
    pub fn has_rival(&self) -> bool {
        self.peers.holder().is_some() || self.neighbours.rival().is_some()
    }

    /// Whether the address may be left without a holder if this machine stopped now.
    pub fn is_handing_over(&self) -> bool {
        matches!(self.state, State::HandingOver { .. })
    }

    pub fn is_isolated(&self) -> bool {
        self.state == State::Isolated
    }

    /// Whether the other machines cannot connect to the address, and its holder has found no successor.
    pub fn is_unreachable(&self) -> bool {
        self.is_unreachable
    }

    /// Whether the checks reach the present holder. `None` without a verdict.
    pub fn is_reached(&self) -> Option<bool> {
        if self.is_held { self.peers.is_reached() } else { self.verdict().map(|verdict| verdict.is_reached) }
    }

    pub fn advert(&self) -> Advert {
        let successor = match self.state {
            State::HandingOver { to } if !self.is_held => Some(to),
            _ => None,
        };
        Advert {
            from: self.own,
            rank: if self.is_held {
                self.ranking.as_holder(self.now)
            } else {
                self.ranking.as_candidate(self.now)
            },
            holds: self.is_held,
            successor,
            sees_holder: self.vouches_for_holder() || successor.is_some(),
            hears: self.peers.list_heard(),
            was_alone: self.peers.was_alone(self.now),
            verdict: self.verdict(),
        }
    }

    /// Returns the advert if it has changed or its interval has passed, and records it as sent.
    fn take_due_advert(&mut self) -> Option<Advert> {
        let advert = self.advert();
        if self.now < self.next_advert_at && self.last_advert.as_ref() == Some(&advert) {
            return None;
        }
        self.next_advert_at = self.now + ADVERT_INTERVAL;
        self.last_advert = Some(advert.clone());
        Some(advert)
    }

    /// Records the present holder. Returns its MAC address if this machine must announce that now.
    fn take_due_announcement(&mut self) -> Option<MacAddress> {
        match self.holder()? {
            Holder::This => {
                self.neighbours.replace_holder(self.own.mac);
                if self.state != State::Active {
                    return None;
                }
                // A holder that sends but does not receive would draw the clients away from its successor.
                if self.may_be_deaf() {
                    self.neighbours.withhold_announcements(self.now);
                    return None;
                }
                self.neighbours.take_due_announcement(self.now).then_some(self.own.mac)
            }
            // A peer makes its own announcements.
            Holder::Peer(mac) => {
                self.neighbours.replace_holder(mac);
                None
            }
            // A holder outside the election does not announce a move, so this machine does. The holder must have
            // answered a check, because ARP alone may name a dead machine.
            Holder::Unadvertised(last_known_mac) => {
                let mac = self.neighbours.rival().or(last_known_mac)?;
                if !self.monitor.was_last_check_answered() || self.neighbours.is_router(mac) {
                    return None;
                }
                let previous_mac = self.neighbours.replace_holder(mac);
                let has_moved = previous_mac.is_some_and(|previous| previous != mac);
                has_moved.then_some(mac)
            }
        }
    }

    /// Without a router to ask, a quiet network cannot be told from a deaf link, so the link counts as working.
    fn may_be_deaf(&self) -> bool {
        self.conditions.has_peers && self.neighbours.knows_router() && !self.has_working_link()
    }

    fn vouches_for_holder(&self) -> bool {
        self.is_held
            || matches!(self.state, State::Deferring { .. })
            || self.now < self.monitor.vouches_until()
    }

    fn verdict(&self) -> Option<Verdict> {
        if self.is_held || !self.peers.is_judge() { None } else { self.monitor.verdict() }
    }

    /// The new value of `is_unreachable`.
    fn judge_unreachable(&self) -> bool {
        let is_reached = self.is_reached();
        if is_reached == Some(true) {
            return false;
        }

        // A holder lowers ("demotes") its rank when checks fail. If it still holds, no machine has taken over.
        let holder_rank = self.peers.holder().and_then(|peer| peer.advert.rank);
        let lacks_successor = self.is_held || holder_rank.is_some_and(Rank::is_demoted);
        if is_reached == Some(false) && lacks_successor {
            return true;
        }

        // The holder is not judged yet, or may still hand over. Only a judge with partners keeps its last result.
        let keeps_last_result = self.peers.is_judge() && !self.peers.was_alone(self.now);
        keeps_last_result && self.is_unreachable
    }

    fn hear(&mut self, heard: Heard) {
        let now = self.now;
        if self.proves_link(&heard) {
            self.received_at = Some(now);
        }

        match heard {
            Heard::Advert(advert) => self.hear_advert(advert),
            Heard::Checked(answer) => self.monitor.note_answer(now, answer),
            // A peer's ARP is ignored, because its adverts say whether it has the address.
            Heard::InUse(mac) if self.peers.has_mac(mac) => {}
            // A router with proxy ARP answers for any address.
            Heard::InUse(mac) if self.neighbours.is_router(mac) => self.monitor.set_mac_if_unknown(mac),
            Heard::InUse(mac) if self.is_held || matches!(self.state, State::Deferring { .. }) => {
                self.neighbours.note_rival(now, mac);
            }
            Heard::InUse(mac) => self.monitor.record_mac(now, mac),
            Heard::Router(mac) => self.neighbours.note_router(now, mac),
            Heard::Noise => {}
        }
    }

    fn hear_advert(&mut self, advert: Advert) {
        let now = self.now;
        let peer_holds = advert.holds;
        let peer_reports_cut_off = advert.was_alone;
        let previous_advert = self.peers.insert(now, advert);

        let peer_held = previous_advert.as_ref().is_some_and(|previous| previous.holds);
        if peer_held && !peer_holds {
            self.monitor = HolderMonitor::new(now);
        }

        // A holder announces again if the peer may have drawn the clients away: the peer has just taken the address,
        // too, or it was cut off so briefly that this machine never missed it.
        let is_new_holder = peer_holds && !peer_held;
        let was_briefly_cut_off =
            peer_reports_cut_off && previous_advert.is_some_and(|previous| !previous.was_alone);
        // But a holder that was cut off itself stays quiet, because it is about to give way.
        let defends_address = self.is_held && !self.peers.was_alone(now);
        if defends_address && (is_new_holder || was_briefly_cut_off) {
            self.neighbours.announce_from(now);
        }
    }

    fn proves_link(&self, heard: &Heard) -> bool {
        match heard {
            Heard::Checked(_) => false,
            Heard::Router(_) => true,
            // If no peer hears this machine, only the router's answer shows that it can send.
            Heard::Advert(_) | Heard::InUse(_) | Heard::Noise => {
                let needs_router_answer =
                    self.peers.none_hears_this_machine() && self.neighbours.knows_router();
                !needs_router_answer
            }
        }
    }

    /// How often to repeat the probe, while there is a doubt about this link or about who has the address.
    fn probe_interval(&self) -> Option<Duration> {
        let may_have_rival = self.is_held && self.conditions.has_silent_server;
        let may_be_cut_off =
            self.is_held && self.conditions.has_peers && self.peers.partners().next().is_none();
        let is_holder_mac_in_doubt = match self.holder() {
            Some(Holder::Unadvertised(mac)) => mac.is_none() || self.monitor.may_have_moved(),
            Some(Holder::This | Holder::Peer(_)) | None => false,
        };

        if matches!(self.state, State::Isolated | State::Deferring { .. }) {
            Some(ADVERT_INTERVAL)
        } else if self.neighbours.rival().is_some() || may_be_cut_off {
            Some(neighbours::FAST_PROBE_INTERVAL)
        } else if may_have_rival || is_holder_mac_in_doubt {
            Some(neighbours::SLOW_PROBE_INTERVAL)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod switch;
#[cfg(test)]
mod tests;
