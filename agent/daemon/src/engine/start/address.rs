//! Chooses the node's address.

use std::net::IpAddr;
use std::time::Duration;

use muster_config::ShownSetting;
use muster_core::config::{FoundingMode, Seed, Settings};
use muster_core::decide::standstill::ADD_A_ROUTE;
use muster_core::k3s::ConfigFile;
use muster_core::ledger::Data;
use muster_core::types::{Rule, Why};
use muster_sys::edge::clock;
use muster_sys::edge::net::netif;
use muster_sys::edge::net::netif::AddressError;

use super::peer_hints::find_peer_hints;
use super::saved::{read_generated_config, read_operators_config};
use crate::adopt::settings::ADDRESSES;

/// By this time after boot, every expected interface is up.
const INTERFACE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn explain_no_address(error: &AddressError) -> Why {
    let (rule, next) = match error {
        AddressError::NoRoute => (Rule::NoDefaultRoute, ADD_A_ROUTE),
        AddressError::NotHere(..) => {
            (Rule::NoNodeAddress, "give the machine that address, or change or delete node-ip")
        }
        AddressError::Late(_) => {
            (Rule::NoNodeAddress, "continues when the interface is up. To use another one, set interface")
        }
        _ => (
            Rule::NoNodeAddress,
            "set interface or node-ip in the configuration, or give the machine the address; \
             Muster looks again by itself",
        ),
    };
    Why::new(rule, error.to_string(), next)
}

/// Appends to an error about the node's address where `node-ip` and `interface` are set.
pub fn append_setting_origins(error: &str, shown: &[ShownSetting]) -> String {
    let configured = shown
        .iter()
        .filter(|setting| ["node-ip", "interface"].contains(&&*setting.key) && setting.origin != "default");
    configured.fold(error.to_owned(), |text, setting| {
        format!("{text}; {} is set in {}", setting.key, setting.origin)
    })
}

/// The node's address under these settings, as `muster run` and `muster doctor` choose it. Waits some seconds
/// at most for names to resolve.
pub fn node_address(settings: &Settings) -> Result<netif::Choice, AddressError> {
    choose_address(settings, &find_peer_hints(settings), Interfaces::Settled)
}

/// Whether more interfaces may still come up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Interfaces {
    /// The choice fails while a better one may still appear.
    ComingUp,
    Settled,
}

impl Interfaces {
    pub(super) fn now() -> Self {
        if clock::since_boot() < INTERFACE_TIMEOUT { Self::ComingUp } else { Self::Settled }
    }
}

pub(in crate::engine) fn choose_address(
    settings: &Settings,
    peers: &netif::PeerHints,
    interfaces: Interfaces,
) -> Result<netif::Choice, AddressError> {
    let used_by_k3s = read_configured_addresses(settings);
    let operators_addresses =
        read_operators_config(settings).map(|file| addresses(&file)).unwrap_or_default();
    let founders: Vec<IpAddr> = settings.listed_founders.iter().copied().collect();
    let wanted = netif::AddressSettings {
        ips: &settings.node_ips,
        interface: settings.interface.as_deref(),
        used_by_k3s: &used_by_k3s,
        founders: &founders,
        is_invited: settings.founding == FoundingMode::Never
            && settings.seeds.iter().any(|seed| matches!(seed, Seed::Address(_))),
        in_user_k3s_config: &operators_addresses,
        v6_first: settings.k3s.cluster_cidr.split(',').next().is_some_and(|pods| pods.contains(':')),
        is_dual_stack: settings.k3s.cluster_cidr.contains(','),
        floating: settings.floating_address,
    };
    netif::node_address(wanted, peers, interfaces == Interfaces::ComingUp)
}

/// The addresses with which Muster has set k3s up on this machine, if it has. They are kept, because a member that
/// changed its address would have to join again.
pub(in crate::engine) fn read_configured_addresses(settings: &Settings) -> Vec<IpAddr> {
    let has_k3s_data = |data: &Data| !matches!(data, Data::None | Data::Discarding { .. });
    if let Some(file) = read_generated_config(settings, has_k3s_data) {
        return addresses(&file);
    }
    // A k3s that Muster has adopted keeps its addresses, too.
    ADDRESSES.read(&settings.state_dir).assume_absent("damage is reported elsewhere").unwrap_or_default()
}

fn addresses(file: &ConfigFile) -> Vec<IpAddr> {
    file.node_ip.iter().filter_map(|ip| ip.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_address_names_the_line_that_asks_for_it() {
        let root = tempfile::tempdir().unwrap();
        let text = "servers = 1\nnode-ip = \"192.0.2.7\"\n";
        muster_host::testing::put(root.path(), "/etc/muster/conf.d/40-adopt.toml", text);
        let loaded = muster_k3s::settings::load(root.path(), &Default::default(), &Default::default());
        let message =
            append_setting_origins("gone", &loaded.map_or_else(|errors| errors.shown, |loaded| loaded.shown));
        assert!(
            message.starts_with("gone; node-ip is set in /") && message.ends_with("40-adopt.toml:2"),
            "{message}"
        );
    }

    #[test]
    fn each_lack_of_an_address_has_its_own_advice() {
        assert_eq!(explain_no_address(&AddressError::NoRoute).rule, Rule::NoDefaultRoute);
        assert!(explain_no_address(&AddressError::Late("eth1".into())).next.contains("interface is up"));
        assert!(explain_no_address(&AddressError::Unreadable("denied".into())).next.contains("looks again"));
    }
}
