//! Derives the warnings from the readings of one tick, so that none lasts longer than its reading.

use super::{ClosedPort, Observed};
use crate::k3s::StartHazard;
use crate::types::{Rule, Why};

/// The warnings about this machine.
pub fn of_machine(seen: &Observed) -> impl Iterator<Item = Why> {
    let ports = seen.host.closed_ports.iter().map(ClosedPort::why);
    let hazards = seen.heal.restart.hazards.iter().map(StartHazard::why);
    ports.chain(address_shared(seen)).chain(hazards).chain(super::token::progress(seen))
}

pub(super) fn address_shared(seen: &Observed) -> Option<Why> {
    let (first, others) = seen.host.address_shared_with.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let detail = format!(
        "{first}{more} and this machine have the same address, {}: only one of them can be reached there",
        seen.node.address
    );
    let next =
        "on every machine, set interface to the card by which they reach each other: interface = \"eth1\"";
    Some(Why::new(Rule::AddressShared, detail, next))
}

impl ClosedPort {
    pub fn why(&self) -> Why {
        let Self { server, address, port, error, to_open } = self;
        let detail =
            format!("{server} answers in gossip, but TCP port {port} of {address} is unreachable: {error}");
        let next = format!(
            "check the firewall of every machine and of the network between them. Allow: {to_open}. To test \
             it: muster doctor --peer {address}"
        );
        Why::named(format!("host.peer.{port}"), detail, next)
    }
}
