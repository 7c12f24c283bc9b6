//! This machine's part in the floating address, and the state of its web ports.

use std::collections::BTreeSet;
use std::time::Duration;

use super::election::MacAddress;
use super::step::{Duty, Program};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Address {
    /// The floating address, and a balancer's own; none where there is neither.
    pub floating: Option<AddressSeen>,
    pub traffic: TrafficSeen,
    /// The duties that the init system was not given yet.
    pub open_duties: BTreeSet<Duty>,
    /// The duties whose files are on this machine, also from an earlier run.
    pub given_duties: BTreeSet<Duty>,
    /// The programs whose files are Muster's, also from an earlier run.
    pub taken_programs: BTreeSet<Program>,
    /// For how long this run has had no check from a load balancer.
    pub unchecked_for: Duration,
}

/// This machine's part in holding the floating address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AddressSeen {
    /// Whether it takes part in the election of the holder.
    pub works: bool,
    /// The network interface on which it does.
    pub mac: Option<MacAddress>,
    /// The MAC address of another machine that has the address.
    pub holder: Option<MacAddress>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficSeen {
    /// Whether port 80 or 443 of this server accepts connections. `None` on an agent, and just after a change.
    pub is_web_open: Option<bool>,
    /// Whether a load balancer checks this machine's web ports.
    pub is_balanced: bool,
    /// Whether this machine is about to restart k3s, to reboot, or to give up its membership.
    pub is_stopping: bool,
}
