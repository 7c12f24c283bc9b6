//! Translates between adverts and the election of version 0.6.0. It runs only while such a machine is live.
//!
//! That version asks for the address by ARP or neighbour discovery, with a mark in a field that kernels ignore:
//! four bytes for the cluster, the kind of message, and a rank. Nothing authenticates a mark.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::gossip::Claim;
use muster_features::address::election::{Advert, Election, Hardware, Identity, Rank};
use muster_sys::edge::address::lan::Lan;
use muster_sys::edge::address::neighbour::{self, ICMPV6, NEXT, REQUEST, SOLICITATION, TYPE};

const HOLDS: u8 = 1;
const BIDS: u8 = 2;
const RELEASED: u8 = 3;
/// The option for a nonce of six bytes (RFC 3971).
const NONCE: [u8; 2] = [14, 1];
/// That version expects a heartbeat every second. Rounds come at least twice as often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(600);
/// How long a release may be the answer to a bid.
const BID_LIFETIME: Duration = Duration::from_millis(1_600);

type Mark = [u8; 6];

/// The live machines of version 0.6.0.
#[derive(Debug, Clone)]
pub(super) struct ArpPeers {
    address: IpAddr,
    tag: [u8; 4],
    machines: Vec<Identity>,
}

impl ArpPeers {
    pub(super) fn find<'a>(live: impl Iterator<Item = &'a Claim>, settings: &Settings) -> Option<Self> {
        let identify = |claim: &Claim| {
            Some(Identity { node: claim.address, card: claim.traffic.card?, is_delegated: false })
        };
        let machines = Vec::from_iter(live.filter(|claim| !claim.traffic.sends_adverts).filter_map(identify));
        if machines.is_empty() {
            return None;
        }

        let proof = hex::decode(settings.worker_keys().address.proof("election")).ok()?;
        Some(Self { address: settings.floating_address?, tag: *proof.first_chunk()?, machines })
    }
}

#[derive(Debug, Default)]
pub(super) struct ArpElection {
    /// The rank in the last heartbeat, and when the next one is due. `None` without the address.
    heartbeat: Option<(u8, Duration)>,
    owes_bid: bool,
    bid_ends_at: Duration,
}

impl ArpElection {
    /// The advert that a newer machine would have sent in place of this frame.
    pub(super) fn hear(
        &mut self,
        now: Duration,
        peers: &ArpPeers,
        frame: &[u8],
        election: &Election,
    ) -> Option<Advert> {
        let (card, [.., kind, rank]) = read_mark(frame, peers.address)?;
        let from = *peers.machines.iter().find(|machine| machine.card == card)?;
        let own = election.advert();
        let bid = Advert {
            from,
            rank: Some(Rank(rank | Rank::REACHABLE)),
            holds: false,
            successor: None,
            sees_holder: false,
            hears: vec![own.from.node],
            // That version breaks a tie by the cards alone.
            was_alone: own.was_alone,
            verdict: None,
        };

        match kind {
            BIDS => Some(bid),
            HOLDS => {
                self.owes_bid = own.rank > bid.rank && election.is_next() && !own.from.is_delegated;
                Some(Advert { holds: true, ..bid })
            }
            RELEASED => {
                let successor = (now < self.bid_ends_at).then_some(own.from.node);
                Some(Advert { rank: None, successor, ..bid })
            }
            _ => None,
        }
    }

    pub(super) fn speak(
        &mut self,
        now: Duration,
        peers: &ArpPeers,
        lan: &Lan,
        election: &Election,
    ) -> io::Result<()> {
        let Some([kind, rank]) = self.next_message(now, peers, election) else { return Ok(()) };
        let [a, b, c, d] = peers.tag;

        lan.send(&build_frame(lan.card.hardware, lan.find_source(), peers.address, [a, b, c, d, kind, rank]))
    }

    fn next_message(&mut self, now: Duration, peers: &ArpPeers, election: &Election) -> Option<[u8; 2]> {
        let own = election.advert();
        let rank = own.rank.map_or(0, |rank| rank.0.saturating_sub(Rank::REACHABLE));
        let owes_bid = std::mem::take(&mut self.owes_bid);

        if own.holds {
            if self.heartbeat.is_some_and(|(sent, next)| sent == rank && now < next) {
                return None;
            }
            self.heartbeat = Some((rank, now + HEARTBEAT_INTERVAL));
            return Some([HOLDS, rank]);
        }
        if self.heartbeat.take().is_some() {
            let is_for_older = own.successor.is_none_or(|to| peers.machines.iter().any(|one| one.node == to));
            return (is_for_older && !election.has_rival()).then_some([RELEASED, 0]);
        }
        if owes_bid {
            self.bid_ends_at = now + BID_LIFETIME;
            return Some([BIDS, rank]);
        }
        None
    }
}

fn build_frame(card: Hardware, source: Option<IpAddr>, address: IpAddr, mark: Mark) -> Vec<u8> {
    match (address, source) {
        (IpAddr::V4(address), Some(IpAddr::V4(source))) => {
            neighbour::arp(card, REQUEST, source, mark, address)
        }
        (IpAddr::V4(address), _) => neighbour::arp(card, REQUEST, Ipv4Addr::UNSPECIFIED, mark, address),
        (IpAddr::V6(address), _) => neighbour::solicitation(card, address, &[&NONCE[..], &mark].concat()),
    }
}

/// The sender and the mark, if this frame asks for the address.
fn read_mark(frame: &[u8], address: IpAddr) -> Option<(Hardware, Mark)> {
    let six = |at: usize| frame.get(at..)?.first_chunk::<6>().copied();
    let has = |at: usize, bytes: &[u8]| frame.get(at..).is_some_and(|rest| rest.starts_with(bytes));

    match address {
        IpAddr::V4(address) if has(20, &REQUEST.to_be_bytes()) && has(38, &address.octets()) => {
            six(22).zip(six(32))
        }
        IpAddr::V6(address)
            if has(NEXT, &[ICMPV6])
                && has(TYPE, &[SOLICITATION])
                && has(TYPE + 8, &address.octets())
                && has(TYPE + 24, &NONCE) =>
        {
            six(6).zip(six(TYPE + 26))
        }
        IpAddr::V4(_) | IpAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_read_back_and_claims_nothing() {
        const CARD: Hardware = [2, 0, 0, 0, 0, 2];
        for (text, other) in [("10.0.1.100", "10.0.1.101"), ("fd00::1:64", "fd00::1:65")] {
            let address: IpAddr = text.parse().unwrap();
            let frame = build_frame(CARD, Some([10, 0, 1, 2].into()), address, *b"abcdef");

            assert_eq!(read_mark(&frame, address), Some((CARD, *b"abcdef")), "{text}");
            assert_eq!(read_mark(&frame, other.parse().unwrap()), None);
            assert_eq!(neighbour::holder(&frame, [2; 6], address), None);
            assert!((0..frame.len()).all(|end| read_mark(&frame[..end], address).is_none()));
        }
    }
}
