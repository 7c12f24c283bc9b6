//! Gossip in memory. Every exchange carries all claims that a node knows, like chitchat's state. Received
//! claims follow the agent's rules: the later generation and counter wins, a claim with the node's own
//! identity that it never published is an echo or a twin, and a node is live while its heartbeat advances.
//!
//! A claim may arrive any number of times, late, early, through other nodes or not at all. This covers loss,
//! delay, duplication, reordering and replay.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use muster_core::gossip::{Claim, OwnClaimEcho, Peer, PeerView};
use muster_core::types::Instant;

use crate::liar::may_hear_lies;
use crate::polling::Polls;
use crate::world::World;

/// A claim as it was published.
#[derive(Debug)]
pub struct Said {
    pub claim: Arc<Claim>,
    /// The publisher: an index into [`World::identities`].
    pub owner: u8,
}

impl Said {
    fn order(&self) -> (u64, u64) {
        (self.claim.generation, self.claim.counter)
    }
}

/// The received state of one identity.
#[derive(Debug, Clone)]
pub struct Heard {
    said: Rc<Said>,
    /// The latest heartbeat: the time at which its owner made it. In nanoseconds, because it is the most
    /// frequently compared value.
    beat: u64,
    /// When the last newer heartbeat arrived, in nanoseconds.
    at: u64,
    live: bool,
}

/// The claims that a process has received and published.
#[derive(Debug, Default)]
pub struct Ears {
    /// By identity.
    pub heard: Vec<Option<Heard>>,
    /// The view, as the agent gets it.
    pub view: Arc<PeerView>,
    /// Own claims since the process began.
    pub said: Vec<Rc<Said>>,
    /// The time of the next round: after the interval, or earlier if there is an update.
    pub next: Instant,
    round: Instant,
    /// The extra rounds that are allowed before the interval ends.
    pub rounds: u32,
    pub polls: Polls,
}

/// A datagram in flight.
#[derive(Debug, Clone)]
pub struct Packet {
    to: u8,
    /// When it arrives.
    pub at: Instant,
    news: Vec<(Rc<Said>, u64)>,
}

fn from_nanoseconds(at: u64) -> Instant {
    Instant::from_origin(Duration::from_nanos(at))
}

fn nanoseconds(at: Instant) -> u64 {
    u64::try_from(at.since_origin().as_nanos()).unwrap_or(u64::MAX)
}

const INTERVAL: Duration = Duration::from_secs(1);
/// The limit of extra rounds, and the rounds earned per interval. Both match the agent.
const BURST: u32 = 40;
const ROUNDS_PER_INTERVAL: u32 = 4;
/// Peers contacted per round.
const FANOUT: u64 = 5;
/// A node without a heartbeat for this long is considered dead.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_OWN_CLAIMS: usize = 64;
/// Claims kept for a replay.
const MAX_REPLAY_CLAIMS: usize = 48;

/// Network faults that affect gossip, other than partitions.
#[derive(Debug, Clone, Copy, Default)]
pub struct Weather {
    /// Datagrams lost, per mille.
    pub loss: u64,
    /// Datagrams delayed by up to `longest`, per mille.
    pub delay: u64,
    /// The longest delay, in milliseconds.
    pub longest: u64,
    /// Datagrams duplicated, per mille.
    pub twice: u64,
}

impl World {
    /// Publishes a claim.
    pub fn say_claim(&mut self, number: u8, claim: Claim) {
        let now = self.now;
        let machine = self.machine(number);
        let said = Rc::new(Said { owner: machine.disk.identity, claim: Arc::new(claim) });
        machine.counter = said.claim.counter;
        let ears = &mut machine.ears;
        if ears.said.len() >= MAX_OWN_CLAIMS {
            ears.said.remove(0);
        }
        ears.said.push(Rc::clone(&said));
        ears.hurry(now);
        if self.old.len() < MAX_REPLAY_CLAIMS {
            self.old.push(said);
        } else {
            let at = self.dice.below(MAX_REPLAY_CLAIMS as u64) as usize;
            self.old[at] = said;
        }
    }

    /// Runs one round: the machine sends its whole state to some peers, and they reply with theirs.
    pub fn gossip(&mut self, number: u8) {
        let now = self.now;
        let ears = &mut self.machine(number).ears;
        ears.round = now + INTERVAL;
        ears.next = ears.round;
        ears.rounds = ears.rounds.min(BURST - ROUNDS_PER_INTERVAL) + ROUNDS_PER_INTERVAL;
        self.detect(number);
        self.expire_pollers(number);
        self.tell_some(number);
    }

    /// Runs an extra round between intervals, because there is an update.
    pub fn gossip_news(&mut self, number: u8) {
        let ears = &mut self.machine(number).ears;
        ears.rounds = ears.rounds.saturating_sub(1);
        ears.next = ears.round;
        self.tell_some(number);
    }

    fn tell_some(&mut self, number: u8) {
        if self.is_worker(number) {
            return self.poll(number);
        }
        let others = self.machines.len() as u64;
        let first = self.dice.below(others);
        for step in 0..others.min(FANOUT + 1) {
            let to = ((first + step) % others) as u8 + 1;
            if to != number && self.machine(to).agent && !self.is_worker(to) && self.send(number, to) {
                self.send(to, number);
            }
        }
    }

    /// Sends one machine's whole state to another. Returns whether it arrived at once.
    fn send(&mut self, from: u8, to: u8) -> bool {
        let weather = self.weather;
        if !self.hears(from, to) || (weather.loss > 0 && self.dice.chance(weather.loss)) {
            return false;
        }
        if self.plays_tokens() && !self.opens(from, to) {
            return false;
        }
        let late = weather.delay > 0 && self.dice.chance(weather.delay);
        let again = weather.twice > 0 && self.dice.chance(weather.twice);
        if late || again {
            let at = self.now + Duration::from_millis(1 + self.dice.below(weather.longest));
            let packet = Packet { to, at, news: self.news(from) };
            self.coverage.fault(if late { "gossip-delayed" } else { "gossip-duplicated" });
            self.next_packet = self.next_packet.min(at);
            self.packets.push(packet);
        }
        if late {
            return false;
        }
        self.hear_all(from, to);
        true
    }

    /// Delivers a claim that no machine of the group made.
    pub fn say_to(&mut self, to: u8, said: &Rc<Said>) {
        let news = vec![(Rc::clone(said), nanoseconds(self.now))];
        self.packets.push(Packet { to, at: self.now, news });
        self.next_packet = self.now;
        self.deliver();
    }

    /// Drops an identity's packets in flight.
    pub fn forget_packets(&mut self, owner: u8) {
        for packet in &mut self.packets {
            packet.news.retain(|(said, _)| said.owner != owner);
        }
    }

    fn news(&self, from: u8) -> Vec<(Rc<Said>, u64)> {
        let machine = &self.machines[usize::from(from) - 1];
        let own = machine.ears.said.last().map(|said| (Rc::clone(said), nanoseconds(self.now)));
        let others = machine.ears.heard.iter().flatten().map(|heard| (Rc::clone(&heard.said), heard.beat));
        others.chain(own).collect()
    }

    fn hear_all(&mut self, from: u8, to: u8) {
        let now = nanoseconds(self.now);
        let (from, to) = (usize::from(from) - 1, usize::from(to) - 1);
        let [sender, receiver] = match self.machines.get_disjoint_mut([from, to]) {
            Ok(both) => both,
            Err(_) => return,
        };
        let own = receiver.disk.identity;
        let deaf = self.liar.as_ref().filter(|_| !may_hear_lies(&receiver.record));
        let deaf = deaf.map(|liar| usize::from(liar.identity));
        let mut changed = false;
        for (owner, heard) in sender.ears.heard.iter().enumerate() {
            let Some(heard) = heard.as_ref().filter(|_| deaf != Some(owner)) else { continue };
            // Fast path: usually only the heartbeat of a live node is new. `hear` would give the same result.
            if let Some(Some(known)) = receiver.ears.heard.get_mut(owner)
                && known.live
                && owner != usize::from(own)
                && Rc::ptr_eq(&known.said, &heard.said)
            {
                if heard.beat > known.beat {
                    (known.beat, known.at) = (heard.beat, now);
                }
                continue;
            }
            changed |= receiver.ears.hear(own, owner, &heard.said, heard.beat, now, &self.parameters);
        }
        if let Some(said) = sender.ears.said.last() {
            let owner = usize::from(said.owner);
            changed |= receiver.ears.hear(own, owner, said, now, now, &self.parameters);
        }
        if changed {
            receiver.next = receiver.next.min(self.now);
        }
    }

    /// Delivers the packets that are due.
    pub fn deliver(&mut self) {
        let now = self.now;
        if self.next_packet > now {
            return;
        }
        let mut at = 0;
        while at < self.packets.len() {
            if self.packets[at].at > now {
                at += 1;
                continue;
            }
            let packet = self.packets.swap_remove(at);
            let parameters = Arc::clone(&self.parameters);
            let liar = self.liar.as_ref().map(|liar| liar.identity);
            let machine = self.machine(packet.to);
            if !machine.agent || machine.paused.is_some() {
                continue;
            }
            let own = machine.disk.identity;
            let deaf = liar.filter(|_| !may_hear_lies(&machine.record));
            for (said, beat) in packet.news.iter().filter(|(said, _)| deaf != Some(said.owner)) {
                let (owner, at) = (usize::from(said.owner), nanoseconds(now));
                if machine.ears.hear(own, owner, said, *beat, at, &parameters) {
                    machine.next = machine.next.min(now);
                }
            }
        }
        self.next_packet = self.packets.iter().map(|packet| packet.at).min().unwrap_or(Instant::MAX);
    }

    /// Delivers a random old claim to a machine, with its old heartbeat.
    pub fn replay_old(&mut self, to: u8) {
        if self.old.is_empty() {
            return;
        }
        let at = self.dice.below(self.old.len() as u64) as usize;
        let packet = Packet { to, at: self.now, news: vec![(Rc::clone(&self.old[at]), 0)] };
        self.packets.push(packet);
        self.next_packet = self.now;
        self.deliver();
    }

    /// Removes an identity from every view, as after a long silence.
    pub fn forget(&mut self, identity: u8) {
        let id = self.identities[usize::from(identity)].clone();
        for machine in &mut self.machines {
            if let Some(heard) = machine.ears.heard.get_mut(usize::from(identity)) {
                *heard = None;
            }
            Arc::make_mut(&mut machine.ears.view).peers.remove(&id);
        }
        self.packets.clear();
        self.next_packet = Instant::MAX;
    }

    /// Marks silent nodes as dead.
    fn detect(&mut self, number: u8) {
        let now = self.now;
        let machine = self.machine(number);
        let ears = &mut machine.ears;
        for heard in ears.heard.iter_mut().flatten() {
            if heard.live && now - from_nanoseconds(heard.at) > HEARTBEAT_TIMEOUT {
                heard.live = false;
                if let Some(peer) = Arc::make_mut(&mut ears.view).peers.get_mut(&heard.said.claim.owner) {
                    peer.live = false;
                }
                machine.next = machine.next.min(now);
            }
        }
    }
}

impl Ears {
    /// Sets up the state for a new process.
    pub fn begin(&mut self, now: Instant) {
        self.heard.clear();
        self.view = Arc::default();
        self.said.clear();
        self.polls = Polls::default();
        self.next = now;
        self.round = now;
        self.rounds = BURST;
    }

    /// Whether the gossip interval has elapsed.
    pub fn is_round(&self, now: Instant) -> bool {
        self.round <= now
    }

    fn hurry(&mut self, now: Instant) {
        if self.rounds > 0 {
            self.next = self.next.min(now + Duration::from_millis(10));
        }
    }

    /// Merges one claim and heartbeat of an identity. Returns whether the view changed. Times are in
    /// nanoseconds.
    fn hear(
        &mut self,
        own: u8,
        at: usize,
        said: &Rc<Said>,
        beat: u64,
        now: u64,
        parameters: &muster_core::founding::HashedParameters,
    ) -> bool {
        if at == usize::from(own) {
            return self.hear_own(said);
        }
        if self.heard.len() <= at {
            self.heard.resize(at + 1, None);
        }
        match &mut self.heard[at] {
            Some(known) => {
                let advanced = beat > known.beat;
                let newer = !Rc::ptr_eq(said, &known.said) && said.order() > known.said.order();
                let revived = advanced && !known.live;
                if advanced {
                    (known.beat, known.at, known.live) = (beat, now, true);
                }
                if newer {
                    known.said = Rc::clone(said);
                }
                if !newer && !revived {
                    return false;
                }
                if let Some(peer) = Arc::make_mut(&mut self.view).peers.get_mut(&said.claim.owner) {
                    peer.live = known.live;
                    if newer {
                        peer.claim = Arc::clone(&said.claim);
                    }
                }
            }
            none => {
                *none = Some(Heard { said: Rc::clone(said), beat, at: now, live: true });
                let claim = Arc::clone(&said.claim);
                let gossip_address = std::net::SocketAddr::new(claim.address, 7846);
                let parameters = Some(parameters.values.clone());
                let peer = Peer { claim, parameters, live: true, gossip_address, is_polling: false };
                Arc::make_mut(&mut self.view).peers.insert(said.claim.owner.clone(), peer);
            }
        }
        self.hurry(from_nanoseconds(now));
        true
    }

    /// Handles a claim with this node's identity. It comes from this process, an earlier one, or a copy.
    fn hear_own(&mut self, said: &Rc<Said>) -> bool {
        // Each claim is published once, so comparing pointers finds this process's claims.
        if self.said.iter().rev().any(|own| Rc::ptr_eq(own, said)) {
            return false;
        }
        let (generation, counter) = said.order();
        let echo = OwnClaimEcho { generation, counter, address: said.claim.address };
        let ahead = self.view.echo.is_none_or(|known| echo > known);
        let twin = !self.view.has_twin
            && self.said.first().is_some_and(|own| own.order().0 == generation && own.order().1 <= counter);
        if ahead || twin {
            let view = Arc::make_mut(&mut self.view);
            view.echo = view.echo.max(Some(echo));
            view.has_twin |= twin;
        }
        ahead || twin
    }
}
