//! This machine's name and addresses.

use std::net::IpAddr;

use super::Real;
use crate::config::Settings;
use crate::database::Founder;
use crate::edge::net::netif;
use crate::ledger::Record;
use crate::types::NodeId;

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) address: IpAddr,
    /// Its address of the other family, where k3s uses both.
    pub(super) second: Option<IpAddr>,
}

impl Node {
    /// This machine as an entry of the database's founder table.
    pub(super) fn founder(&self) -> Founder {
        Founder { node: self.id.as_str().to_owned(), name: self.name.clone() }
    }
}

/// Whether the configuration lists a local address other than the one chosen at start. This happens when an
/// interface, usually a VPN's, comes up late.
fn is_named_elsewhere(settings: &Settings, address: IpAddr, is_here: impl Fn(IpAddr) -> bool) -> bool {
    let listed = &settings.listed_founders;
    let is_configured = !settings.node_ips.is_empty() || settings.interface.is_some();
    !is_configured && !listed.contains(&address) && listed.iter().any(|listed| is_here(*listed))
}

impl Real {
    /// Whether the agent must restart with the listed address. A machine that is in a cluster, or is creating
    /// one, keeps its address.
    pub(super) fn has_listed_address(&self, record: &Record) -> bool {
        let free = record.is_new();
        free && is_named_elsewhere(&self.settings, self.node.address, |ip| netif::interface_of(ip).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::testing::settings;

    #[test]
    fn an_address_that_founders_lists_is_taken_when_its_interface_comes_up() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let (card, vpn) = (ip("10.0.0.1"), ip("100.64.0.1"));
        let mut settings = settings(&[]);
        settings.listed_founders = [vpn, ip("100.64.0.2")].into();
        let late = |settings: &Settings, own, up: &[IpAddr]| {
            is_named_elsewhere(settings, own, |ip| up.contains(&ip))
        };
        assert!(!late(&settings, card, &[card]), "it is not up yet, or this is no founder");
        assert!(late(&settings, card, &[card, vpn]));
        assert!(!late(&settings, vpn, &[card, vpn]), "once is enough");
        settings.interface = Some("eth0".to_owned());
        assert!(!late(&settings, card, &[card, vpn]), "as it was told");
    }
}
