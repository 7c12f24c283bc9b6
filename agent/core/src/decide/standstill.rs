//! The causes that keep Muster's loop from running, and the advice for each.

use crate::types::{Rule, Why};

/// The advice for a machine without a default route. k3s's own documentation has the route to a dummy
/// interface.
pub const ADD_A_ROUTE: &str = "add one. Where there is no router, a route to a dummy interface is enough: ip link add dummy0 type dummy; \
    ip link set dummy0 up; ip addr add 203.0.113.254/31 dev dummy0; ip route add default via 203.0.113.255 dev dummy0 metric 1000";
/// The advice for a host name that cannot be a node name.
pub const NAME_THE_NODE: &str =
    "set node-name in /etc/muster/muster.toml, or give the host another name; Muster looks again by itself";

/// Why a host name cannot be the node's.
pub fn unfit_name(name: &str, reason: &str) -> String {
    format!("the host name {name:?} cannot be the node's name: {reason}")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standstill {
    BootUrlUnfetched,
    SettingsRefused,
    HostNameUnreadable,
    HostNameUnfit,
    NoDefaultRoute,
    /// `node-ip` is on no interface.
    AddressNotHere,
    InterfaceLate,
    NoAddress,
    NoInitSystem,
    InitSystemUnknown,
    LedgerNewer,
    LedgerDamaged,
    LedgerHeld,
    LedgerUnwritable,
    GossipPortTaken,
}

impl Standstill {
    pub fn why(self, cause: impl ToString) -> Why {
        let (rule, next) = match self {
            Self::BootUrlUnfetched => (
                Rule::BootUrlUnfetched,
                "have the boot server answer there; Muster asks again by itself, and needs it once a boot",
            ),
            Self::SettingsRefused => (
                Rule::ConfigurationRefused,
                "correct what is named; Muster reads it again when a file changes, and nothing is lost \
                 meanwhile",
            ),
            Self::HostNameUnreadable => (Rule::HostName, "set node-name"),
            Self::HostNameUnfit => (Rule::HostName, NAME_THE_NODE),
            Self::NoDefaultRoute => (Rule::NoDefaultRoute, ADD_A_ROUTE),
            Self::AddressNotHere => {
                (Rule::NoNodeAddress, "give the machine that address, or change or delete node-ip")
            }
            Self::InterfaceLate => {
                (Rule::NoNodeAddress, "continues when the interface is up. To use another one, set interface")
            }
            Self::NoAddress => (
                Rule::NoNodeAddress,
                "set interface or node-ip in the configuration, or give the machine the address; Muster \
                 looks again by itself",
            ),
            Self::NoInitSystem => (Rule::NoInitSystem, "k3s runs as a service of one of them"),
            Self::InitSystemUnknown => (Rule::NoInitSystem, "Muster looks again by itself"),
            Self::LedgerNewer => (
                Rule::LedgerNewer,
                "put the newer program back: it reads this file. Leave the state directory where it is, \
                 because it records this machine's cluster. k3s keeps running",
            ),
            Self::LedgerDamaged => (
                Rule::LedgerUnreadable,
                "undo the change, if somebody edited the ledger; otherwise make this machine a new node: \
                 muster reset",
            ),
            Self::LedgerHeld => {
                (Rule::AlreadyRunning, "if you started one by hand, stop that one, and not the service")
            }
            Self::LedgerUnwritable => (
                Rule::LedgerUnwritable,
                "make the state directory writable, with room for a few kilobytes. Until then Muster \
                 changes nothing, and tries again by itself",
            ),
            Self::GossipPortTaken => (
                Rule::GossipPortTaken,
                "free the port, or set gossip-port on every machine; tried again by itself",
            ),
        };
        Why::new(rule, cause.to_string(), next)
    }
}
