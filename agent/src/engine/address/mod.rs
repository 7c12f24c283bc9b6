//! Connects the floating address to the loop.

pub(super) mod api_proxy;
pub(super) mod floating;
pub(super) mod lease_relay;
pub(crate) mod outside;
pub(crate) mod programs;
pub(super) mod traffic;

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Real;
use super::heal::survey::Surveyor;
use crate::decide::{AddressSeen, Observed};
use crate::engine::Outcome;
use crate::ledger::{Data, Record};
use crate::types::lock;
use lease_relay::ApiMachines;

impl Real {
    pub(super) fn read_address(&self, record: &Record) -> Option<AddressSeen> {
        let balances = self.settings.balances && record.data == Data::None;
        let floats = self.settings.floating_address.is_some() || balances;
        let balancers = self.floating.relay.asked().is_some();
        floats.then(|| AddressSeen { works: self.floating.works(), balancers })
    }

    /// Passes the current servers to the address's background task and to the Lease relay.
    pub(super) fn steer_address(
        &mut self,
        seen: &Observed,
        surveyor: Option<&Surveyor>,
        members: &BTreeSet<IpAddr>,
    ) {
        // A balancer has no list of members, and neither has a cluster on a database.
        self.floating.learn(if members.is_empty() { seen.servers() } else { members.clone() });
        let balancers = seen.peers.peers.values().filter(|peer| peer.claim.balances);
        let balancers = balancers.map(|peer| peer.claim.address).collect();
        self.floating.relay.open(surveyor, ApiMachines { servers: self.floating.servers(), balancers });
        if let Some(holder) = self.floating.relay.asked() {
            self.floating.record_holder(&holder);
        }
    }

    /// Competes for the address as a server or a balancer, or releases it.
    pub(super) fn hold_address(&mut self, may: bool) -> Outcome {
        let balances = self.settings.balances && lock(&self.ledger).record().data == Data::None;
        self.floating.keep(may, &self.surveyor(), balances);
        Outcome::Done
    }
}
