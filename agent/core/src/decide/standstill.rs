//! The advice for causes that keep a machine from starting, where several crates report the same one.

use crate::types::{Rule, Why};

/// The advice for a machine without a default route. k3s's own documentation has the route to a dummy
/// interface.
pub const ADD_A_ROUTE: &str = "add one. Where there is no router, a route to a dummy interface is enough: ip link add dummy0 type dummy; \
    ip link set dummy0 up; ip addr add 203.0.113.254/31 dev dummy0; ip route add default via 203.0.113.255 dev dummy0 metric 1000";
/// The advice for a host name that cannot be a node name.
pub const NAME_THE_NODE: &str =
    "set node-name in /etc/muster/muster.toml, or give the host another name; Muster looks again by itself";

/// The line that gives pods and services networks of the other address family.
pub fn advise_other_networks(is_ipv4: bool) -> &'static str {
    if is_ipv4 {
        "On every machine write this line into /etc/muster/conf.d/k3s.toml: k3s = { cluster-cidr = \"fd42::/56\", service-cidr = \"fd43::/112\" }"
    } else {
        "On every machine write this line into /etc/muster/conf.d/k3s.toml: k3s = { cluster-cidr = \"10.42.0.0/16\", service-cidr = \"10.43.0.0/16\" }"
    }
}

/// Why a host name cannot be the node's.
pub fn unfit_name(name: &str, reason: &str) -> String {
    format!("the host name {name:?} cannot be the node's name: {reason}")
}

pub fn ledger_damaged(cause: impl ToString) -> Why {
    Why::new(
        Rule::LedgerUnreadable,
        cause.to_string(),
        "undo the change, if somebody edited the ledger; otherwise make this machine a new \
         node: muster reset",
    )
}

pub fn ledger_unwritable(cause: impl ToString) -> Why {
    Why::new(
        Rule::LedgerUnwritable,
        cause.to_string(),
        "make the state directory writable, with room for a few kilobytes. Until then Muster \
         changes nothing, and tries again by itself",
    )
}
