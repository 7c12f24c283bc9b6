//! The part of a claim that says whether its machine stays, and whether it can replace a server.

use super::{Ask, Claim, Departure, Role, WantedRole};
use crate::types::Phase;

impl Claim {
    /// Whether the machine will leave, or has left.
    pub fn is_departing(&self) -> bool {
        self.departure.is_some() || self.ending || self.asks() == Some(Ask::Leaving)
    }

    /// Whether balancers should avoid this server. They do while it asks anything of its peers, such as to let it
    /// leave. A server that is going down keeps its clients until a server that stays can take them.
    pub fn sends_clients_away<'a>(&self, mut live_peers: impl Iterator<Item = &'a Claim>) -> bool {
        let is_going_down = self.departure.is_some_and(|departure| departure != Departure::Requested);
        let can_take_over = |peer: &Claim| peer.takes_requests() && !peer.is_departing();

        self.asks().is_some() || (is_going_down && live_peers.any(can_take_over))
    }

    /// Whether its host and its settings allow a server, and it stays.
    pub fn may_become_server(&self) -> bool {
        self.eligible && matches!(self.wants, WantedRole::Auto | WantedRole::Server) && !self.is_departing()
    }

    /// Whether it is a working agent that may become a server.
    pub fn is_spare(&self) -> bool {
        let is_working = self.phase == Phase::Serving && self.ready == Some(true);

        self.role == Role::Agent && is_working && self.may_become_server()
    }
}
