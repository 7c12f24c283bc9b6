//! This machine's name and addresses.

use std::net::IpAddr;

use muster_core::database::Founder;
use muster_core::ledger::Record;
use muster_core::types::NodeId;
use muster_sys::edge::net::netif::PeerHints;

use super::Real;
use super::start::choose_address;

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) address: IpAddr,
    /// Its address of the other family, where k3s uses both.
    pub(super) second: Option<IpAddr>,
    /// Where the peers were expected when the address was chosen.
    pub(super) peers: PeerHints,
}

impl Node {
    /// This machine as an entry of the database's founder table.
    pub(super) fn founder(&self) -> Founder {
        Founder { node: self.id.as_str().to_owned(), name: self.name.clone() }
    }
}

impl Real {
    /// Whether the agent must restart with another address, as when a private network or a VPN comes up late.
    /// A machine that is in a cluster, or is creating one, keeps its address.
    pub(super) fn has_better_address(&self, record: &Record) -> bool {
        record.is_new()
            && choose_address(&self.settings, &self.node.peers, false)
                .is_ok_and(|choice| (choice.ip, choice.second) != (self.node.address, self.node.second))
    }
}
