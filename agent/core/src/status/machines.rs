//! The machines of the cluster as one sorted list, this one included.

use super::headline::{ClusterSummary, is_superseded};
use super::{Status, StatusPeer};
use crate::gossip::{Role, ServiceSigns};
use crate::types::{Phase, Rule};

impl Status {
    /// Lists this machine, the live peers, and the unreachable ("silent") peers that are still expected back.
    /// Servers come first, then the order is by name.
    pub fn machines(&self) -> Vec<StatusPeer> {
        let cluster = ClusterSummary::of(self);
        let is_expected_back = |peer: &StatusPeer| {
            let is_leaving = peer.has_left() || peer.why == Rule::Leaving;
            // A machine in an autoscaling group's warm pool is stopped on purpose.
            let is_in_warm_pool = peer.why == Rule::WarmPool;
            if is_leaving || is_in_warm_pool || is_superseded(self, peer) {
                return false;
            }
            if peer.role == Role::Server && matches!(peer.phase, Phase::Serving | Phase::Degraded) {
                // Gossip still knows a server for a while after its replacement. `silent_servers` leaves those out.
                return cluster.silent_servers.iter().any(|(name, _)| *name == peer.name);
            }
            true
        };
        let others = self.peers.iter().filter(|peer| peer.live || is_expected_back(peer));
        let mut all: Vec<StatusPeer> = others.cloned().chain([self.own_as_peer()]).collect();
        all.sort_by_cached_key(StatusPeer::sort_key);
        all
    }

    /// This machine, as another one would list it.
    pub fn own_as_peer(&self) -> StatusPeer {
        let blocking_reason = if self.phase == Phase::Serving { None } else { self.why.first() };
        let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        StatusPeer {
            id: self.node.id.clone(),
            name: self.node.name.clone(),
            address: self.node.address.unwrap_or([0, 0, 0, 0].into()),
            role: self.node.role,
            balances: self.node.balances,
            agent: self.node.agent,
            phase: self.phase,
            voter: self.k3s.voter,
            ready: self.k3s.ready,
            log: None,
            in_other_cluster: false,
            live: true,
            quiet: false,
            silent_seconds: None,
            why: blocking_reason.map(|why| why.rule.to_string()).unwrap_or_default(),
            finding: None,
            zone: self.node.zone.clone(),
            pool: self.node.pool.clone(),
            k3s_version: non_empty(&self.k3s.version),
            k3s_next: self.k3s.next.clone(),
            old_cgroups: self.k3s.old_cgroups,
            unhealthy: self.k3s.unhealthy,
            reboots: false,
            muster: self.wanted.muster.clone().map(Box::new),
            version: non_empty(&self.version),
            adoption: self.node.adoption.clone(),
            receipts: self.receipts.clone(),
        }
    }
}

impl StatusPeer {
    /// Whether the machine has left the cluster, according to its last report.
    pub fn has_left(&self) -> bool {
        self.why == Rule::LeftCluster
    }

    /// A sort key for machines that share a name, as after a reset: the most recently heard machine sorts first.
    /// On a tie, a machine that has left comes first, and then the ID decides.
    pub fn recency_key(&self) -> (bool, u64, bool, &str) {
        // `false` sorts before `true`.
        let is_silent = !self.live;
        let silent_seconds = self.silent_seconds.unwrap_or(u64::MAX);
        let has_stayed = !self.has_left();
        (is_silent, silent_seconds, has_stayed, &self.id)
    }

    /// The facts that decide whether the machine is ready. The status has no field for a peer's API, so the phase
    /// stands in: a server is `serving` only while its API is ready.
    fn service(&self) -> ServiceSigns {
        ServiceSigns {
            role: self.role,
            voter: self.voter,
            api: Some(self.phase == Phase::Serving),
            ready: self.ready,
        }
    }

    /// Whether the machine is reachable, in the phase `serving`, and ready. A load balancer runs no k3s, so it
    /// need not be ready.
    pub fn serves(&self) -> bool {
        self.live && self.phase == Phase::Serving && (self.balances || self.service().is_ready())
    }

    pub fn runs_k3s(&self) -> bool {
        matches!(self.role, Role::Server | Role::Agent)
    }

    pub fn role_word(&self) -> &'static str {
        match self.role {
            _ if self.balances => "balancer",
            Role::Undecided | Role::Unknown => "-",
            Role::Server => "server",
            Role::Agent => "agent",
        }
    }

    pub fn state(&self) -> &'static str {
        match (self.phase, self.ready) {
            _ if !self.live => "silent",
            _ if self.in_other_cluster => "other cluster",
            _ if self.has_left() => "has left",
            _ if self.why == Rule::Leaving => "leaving",
            (Phase::Serving, Some(true)) => "Ready",
            (Phase::Serving, Some(false)) => "not Ready",
            (Phase::Seeking | Phase::Electing, _) => "waiting",
            (Phase::Founding, _) => "starting",
            (Phase::Parked, _) => "needs you",
            (phase, _) => phase.word(),
        }
    }

    /// Servers come first, and node2 comes before node10.
    pub fn sort_key(&self) -> (bool, String, usize, String) {
        let stem = self.name.trim_end_matches(|c: char| c.is_ascii_digit());
        // Of two names with the same stem, the longer one has more digits, and so the greater number.
        (self.role != Role::Server, stem.to_owned(), self.name.len(), self.name.clone())
    }
}

#[cfg(test)]
mod tests {
    use crate::status::testing::{cluster, peer};

    fn names(status: &crate::status::Status) -> Vec<String> {
        status.machines().into_iter().map(|machine| machine.name).collect()
    }

    #[test]
    fn servers_come_first_and_numbers_are_in_order() {
        let mut status = cluster();
        status.peers.splice(0..0, [peer("node10", "agent"), peer("alpha", "agent")]);
        assert_eq!(names(&status), ["node1", "node2", "node3", "alpha", "node4", "node10"]);
    }

    #[test]
    fn the_machines_of_a_second_cluster_are_listed_but_not_counted() {
        let mut status = cluster();
        status.peers[..2].iter_mut().for_each(|peer| peer.in_other_cluster = true);

        assert_eq!(status.machines()[1].state(), "other cluster");
        let headline = crate::status::headline::headline(&status);
        assert!(headline.starts_with("Control plane: 1 of 3 up"), "{headline}");
    }

    #[test]
    fn a_silent_machine_is_listed_unless_it_left_or_was_replaced() {
        let mut status = cluster();
        status.peers.iter_mut().for_each(|peer| peer.live = false);
        assert_eq!(names(&status), ["node1", "node2", "node3", "node4"]);
        status.k3s.voters.remove("node2");
        status.peers[2].why = "left-cluster".to_owned();
        assert_eq!(names(&status), ["node1", "node3"]);
    }
}
