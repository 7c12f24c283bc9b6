//! Connects the floating address to the loop.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::Real;
use super::floating::{AddressCandidate, LeaseAccess};
use super::lease_relay::ApiMachines;
use super::survey::Surveyor;
use crate::core::lock;
use crate::decide::{AddressSeen, Observed};
use crate::engine::Outcome;
use crate::ledger::Data;

impl Real {
    /// Observes the floating address, and passes the current servers to its background task and to the Lease
    /// relay.
    pub(super) fn observe_address(
        &mut self,
        seen: &Observed,
        surveyor: &Surveyor,
        members: &BTreeSet<IpAddr>,
    ) -> Option<AddressSeen> {
        // A balancer has no list of members, and neither has a cluster on a database.
        self.floating.learn(if members.is_empty() { seen.servers() } else { members.clone() });
        let balancers = seen.peers.peers.values().filter(|peer| peer.claim.balances);
        let balancers = balancers.map(|peer| peer.claim.address).collect();
        let group = ApiMachines { servers: self.floating.servers(), balancers };
        self.floating.relay.open(Some(surveyor).filter(|_| seen.serves()), group);
        let asked = self.floating.relay.asked();
        if let Some(holder) = &asked {
            self.floating.hears(holder);
        }
        let balances = self.settings.balances && seen.record.data == Data::None;
        let floats = self.settings.floating_address.is_some() || balances;
        floats.then(|| AddressSeen { works: self.floating.works(), balancers: asked.is_some() })
    }

    /// Competes for the address as a server or a balancer, or releases it.
    pub(super) fn hold_address(&mut self, may: bool) -> Outcome {
        let balances = self.settings.balances && lock(&self.ledger).record().data == Data::None;
        let keeper = if balances {
            LeaseAccess::Balancer(self.floating.relay_client.clone())
        } else {
            LeaseAccess::Server(self.surveyor())
        };
        self.floating.keep(
            may,
            &AddressCandidate {
                id: self.node.id.as_str().to_owned(),
                own: self.node.address,
                http: Arc::clone(&self.http),
                wake: Arc::clone(&self.wake),
                keeper,
            },
        );
        Outcome::Done
    }
}
