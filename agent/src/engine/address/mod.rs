//! Connects the floating address to the loop.

pub(super) mod api_proxy;
mod candidate;
pub(crate) mod fallback;
pub(super) mod floating;
pub(crate) mod leftover;
pub(crate) mod outside;
pub(crate) mod programs;
pub(super) mod server_list;
pub(super) mod traffic;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use muster_core::decide::address::election::{Hardware, Holder};
use muster_core::decide::{AddressSeen, Fault, Observed, address};
use muster_core::engine::Outcome;
use muster_core::gossip::{Claim, Role};
use muster_core::identity::{Fingerprint, IdentityHashKey, IdentityHashes};
use muster_core::ledger::{Data, Record};
use muster_core::status::StatusFloating;
use muster_core::types::lock;
use muster_sys::edge::address::floating::address_in_use;
use muster_sys::edge::address::neighbour::written;

use self::candidate::Mandate;
use self::fallback::Duty;
use self::server_list::ApiMachines;
use super::Real;

/// How long a holder may be unknown before it counts as a stranger. Gossip needs this time after a start.
const STRANGER_DELAY: Duration = Duration::from_secs(5);

impl Real {
    pub(super) fn read_address(&self, record: &Record) -> Option<AddressSeen> {
        let balances = self.settings.balances && record.data == Data::None;
        (self.settings.floating_address.is_some() || balances).then(|| self.floating.seen())
    }

    /// Tells the address's background task what this machine offers, and balancers who the servers are.
    pub(super) fn steer_address(&mut self, seen: &Observed, serves: bool, members: &BTreeSet<IpAddr>) {
        // A balancer has no list of members, and neither has a cluster on a database.
        self.floating.learn(if members.is_empty() { seen.servers() } else { members.clone() });
        self.floating.endpoint.set(serves.then(|| {
            let balancers = claims(seen).filter(|claim| claim.balances).map(|claim| claim.address).collect();
            let servers = self.floating.servers().into_iter().chain([self.node.address]).collect();
            ApiMachines { servers, balancers }
        }));

        self.floating.steer(Mandate {
            fitness: address::judge_fitness(seen, &self.settings),
            knows_cluster: seen.record.certificate.is_some(),
            is_alone: address::is_alone(seen),
            ending: None,
        });
        self.floating.set_peer_cards(claims(seen).filter_map(|claim| claim.traffic.card).collect());
        if self.floating.has_leftover {
            self.hold_address(true);
        }

        // On a balancer, the address is of no use without Muster.
        if seen.record.is_member_server() && self.settings.floating_address.is_some() {
            self.arrange_fallback(Duty::KeepAddress);
        }
    }

    /// Takes part in the election as a server or a balancer, or releases the address.
    pub(super) fn hold_address(&mut self, may: bool) -> Outcome {
        let balances = self.settings.balances && lock(&self.ledger).record().data == Data::None;
        self.floating.keep(may, &self.surveyor(), balances);
        Outcome::Done
    }

    pub(super) fn address_status(&self, now: Duration, seen: &Observed) -> Option<StatusFloating> {
        let address = self.settings.floating_address?;
        let named =
            self.floating.holder().and_then(|(holder, since)| Some((self.name_holder(holder, seen)?, since)));
        let (holder, since) = named.unzip();

        Some(StatusFloating {
            address,
            holder,
            since_seconds: since.map(|at| now.saturating_sub(at).as_secs()),
        })
    }

    /// Reports a holder that does not belong to this cluster.
    pub(super) fn find_stranger(&self, now: Duration, seen: &Observed) -> Option<Fault> {
        let (holder @ Holder::Mute(hardware), since) = self.floating.holder()? else { return None };
        if now < since + STRANGER_DELAY || self.name_holder(holder, seen).is_some() {
            return None;
        }

        let (by, advice) = address_in_use(self.settings.floating_address?, hardware);
        Some(Fault::AddressTaken { by, advice })
    }

    fn name_holder(&self, holder: Holder, seen: &Observed) -> Option<String> {
        match holder {
            Holder::This => Some(self.node.name.clone()),
            Holder::Peer(card) => Some(self.name_card(card, seen).unwrap_or_else(|| written(card))),
            Holder::Mute(card) => {
                // An older machine may hold it on a card that its claim does not show.
                let is_older = |claim: &Claim| {
                    claim.traffic.card.is_none() && (claim.role == Role::Server || claim.balances)
                };
                let has_older = seen.peers.live().any(is_older);
                self.name_card(card, seen).or_else(|| has_older.then(|| written(card)))
            }
        }
    }

    fn name_card(&self, card: Hardware, seen: &Observed) -> Option<String> {
        let hash = self.settings.token.cluster().and_then(|token| {
            let key = IdentityHashKey::derive(&self.settings.cluster, token);
            IdentityHashes::of(&key, &Fingerprint::default(), Some(&written(card))).mac
        });
        let has_card = |claim: &&Claim| match claim.traffic.card {
            Some(own) => own == card,
            None => {
                hash.is_some()
                    && claim.identity_hashes.mac == hash
                    && (claim.role == Role::Server || claim.balances)
            }
        };

        seen.peers.live().chain(claims(seen)).find(has_card).map(|claim| claim.name.clone())
    }
}

fn claims(seen: &Observed) -> impl Iterator<Item = &Claim> {
    seen.peers.peers.values().map(|peer| &*peer.claim)
}
