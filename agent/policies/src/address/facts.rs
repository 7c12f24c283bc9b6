//! This machine's part in the floating address, and the state of its web ports. A "duty" is a job that the init
//! system takes over while Muster is stopped, such as keeping the address.

use std::collections::BTreeSet;
use std::time::Duration;

use super::election::MacAddress;
use super::step::{Duty, Program};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Address {
    /// `None` unless the cluster has a floating address, or this machine is a load balancer.
    pub floating: Option<AddressSeen>,
    pub traffic: TrafficSeen,
    /// The duties that this run of Muster has not handed to the init system yet.
    pub pending_duties: BTreeSet<Duty>,
    /// The duties whose init files are installed, by this run of Muster or an earlier one.
    pub installed_duties: BTreeSet<Duty>,
    /// The programs (Keepalived, HAProxy) whose configuration file this run or an earlier one has replaced.
    pub managed_programs: BTreeSet<Program>,
    /// For how long this run has had no health check from a load balancer.
    pub unchecked_for: Duration,
}

/// This machine's part in holding the floating address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AddressSeen {
    /// Whether it takes part in the election of the holder.
    pub takes_part: bool,
    /// The MAC address of the network interface with which it takes part.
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
