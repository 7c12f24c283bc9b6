//! The terms on which load balancers send web traffic to this machine.

use std::time::Duration;

/// How long a load balancer needs to drop a machine: two checks, 5 s apart.
pub const BALANCER_DRAIN_TIME: Duration = Duration::from_secs(12);

/// This machine's answer to the load balancers of its web ports, provided that the port is open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WebTraffic {
    #[default]
    Refused,
    Accepted,
    /// No other server could take it, so it stays even if this machine stops.
    Needed,
}
