//! The other machines in the election for the floating address, each with its latest advert (its periodic election
//! message). A peer "hears" the machines whose adverts it receives. It is a "partner" if it hears this machine.

use std::collections::BTreeSet;
use std::net::IpAddr;

use muster_core::types::Instant;

use super::{Advert, DOWN_INTERVAL, MacAddress};

/// The most peers that are tracked, so that an advert, which lists them, stays small.
const MAX_PEERS: usize = 32;
/// How many machines (the judges) test connections to the holder. Each may cause one ARP frame a second there.
const JUDGE_COUNT: usize = 3;

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) advert: Advert,
    pub(super) heard_at: Instant,
}

#[derive(Debug)]
pub(super) struct Peers {
    own_ip: IpAddr,
    all: Vec<Peer>,
    last_without_partner_at: Instant,
    last_advert_at: Instant,
}

impl Peers {
    pub(super) fn new(own_ip: IpAddr) -> Self {
        Self {
            own_ip,
            all: Vec::new(),
            last_without_partner_at: Instant::ZERO,
            last_advert_at: Instant::ZERO,
        }
    }

    /// Stores an advert, and returns the sender's previous one.
    pub(super) fn insert(&mut self, now: Instant, advert: Advert) -> Option<Advert> {
        self.last_advert_at = now;
        let node = advert.from.node;
        let peer = Peer { advert, heard_at: now };
        if let Some(known) = self.all.iter_mut().find(|known| known.advert.from.node == node) {
            return Some(std::mem::replace(known, peer).advert);
        }

        if node != self.own_ip && self.all.len() < MAX_PEERS {
            self.all.push(peer);
        }
        None
    }

    pub(super) fn remove(&mut self, node: IpAddr) {
        self.all.retain(|peer| peer.advert.from.node != node);
    }

    /// Drops the silent peers, and notes the time if no partner is left.
    pub(super) fn expire(&mut self, now: Instant) {
        self.all.retain(|peer| now < peer.heard_at + DOWN_INTERVAL);
        if self.partners().next().is_none() {
            self.last_without_partner_at = now;
        }
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.all.iter().map(|peer| peer.heard_at + DOWN_INTERVAL).min()
    }

    /// Whether this machine has no partner, or had none a moment ago.
    pub(super) fn was_alone(&self, now: Instant) -> bool {
        now < self.last_without_partner_at + 2 * DOWN_INTERVAL
    }

    pub(super) fn silent_since(&self) -> Instant {
        self.last_advert_at
    }

    pub(super) fn list_heard(&self) -> Vec<IpAddr> {
        self.adverts().map(|peer| peer.from.node).collect()
    }

    /// The machines to send adverts to: the peers that are heard here, and those that they hear.
    pub(super) fn list_listeners(&self) -> BTreeSet<IpAddr> {
        let indirect = self.adverts().flat_map(|peer| peer.hears.iter().copied().take(MAX_PEERS));
        indirect.chain(self.list_heard()).filter(|node| *node != self.own_ip).collect()
    }

    pub(super) fn has_mac(&self, mac: MacAddress) -> bool {
        self.adverts().any(|peer| peer.from.mac == mac)
    }

    pub(super) fn partners(&self) -> impl Iterator<Item = &Advert> {
        self.adverts().filter(|peer| peer.hears.contains(&self.own_ip))
    }

    /// Whether there are peers, and none of them hears this machine.
    pub(super) fn none_hears_this_machine(&self) -> bool {
        !self.all.is_empty() && self.partners().next().is_none()
    }

    /// The partners that would take the address. Only those advertise a rank.
    pub(super) fn candidates(&self) -> impl Iterator<Item = &Advert> {
        self.partners().filter(|peer| peer.rank.is_some() && !peer.holds)
    }

    pub(super) fn holder(&self) -> Option<&Peer> {
        self.peers_that_hear_anyone().find(|peer| peer.advert.holds)
    }

    pub(super) fn count_holders(&self) -> usize {
        self.adverts().filter(|peer| peer.holds).count()
    }

    /// Whether a peer has the address, but hears no machine at all.
    pub(super) fn has_deaf_holder(&self) -> bool {
        self.adverts().any(|peer| peer.holds && peer.hears.is_empty())
    }

    pub(super) fn any_sees_holder(&self) -> bool {
        self.peers_that_hear_anyone().any(|peer| peer.advert.sees_holder)
    }

    /// Whether the address was released for this machine, and is still free.
    pub(super) fn is_successor(&self) -> bool {
        self.holder().is_none() && self.adverts().any(|peer| peer.successor == Some(self.own_ip))
    }

    /// Whether this machine tests connections to the holder. Those with the lowest node addresses do.
    pub(super) fn is_judge(&self) -> bool {
        self.partners().filter(|peer| !peer.holds && peer.from.node < self.own_ip).count() < JUDGE_COUNT
    }

    /// Whether any judge can connect to the address on this machine. `None` if no judge has reported a result.
    pub(super) fn is_reached(&self) -> Option<bool> {
        let verdicts = self.partners().filter_map(|peer| peer.verdict);
        let about_this_machine = verdicts.filter(|verdict| verdict.holder == self.own_ip);
        about_this_machine.map(|verdict| verdict.is_reached).reduce(|any, is_reached| any || is_reached)
    }

    fn adverts(&self) -> impl Iterator<Item = &Advert> {
        self.all.iter().map(|peer| &peer.advert)
    }

    /// The peers that hear anybody. One that hears nobody may not hear clients either, so it is no working holder.
    fn peers_that_hear_anyone(&self) -> impl Iterator<Item = &Peer> {
        self.all.iter().filter(|peer| !peer.advert.hears.is_empty())
    }
}
