//! This machine's name and addresses.

use std::net::IpAddr;

use muster_core::database::Founder;
use muster_core::types::NodeId;
use muster_sys::edge::net::netif::PeerHints;

pub struct Node {
    pub(super) id: NodeId,
    pub name: String,
    pub address: IpAddr,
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
