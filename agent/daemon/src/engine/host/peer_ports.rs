//! While this machine is not a member, tests the TCP ports of servers that answer in gossip.
//!
//! A firewall often lets gossip through, because both sides send, and blocks every new TCP connection.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use muster_core::decide::ClosedPort;
use muster_core::gossip::{PeerView, Role};
use muster_core::types::{Instant, Phase};
use muster_host::PortAnswer;

/// The interval between two tests of a port that has not been reached.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a port must stay unreachable before it is reported. A k3s that restarts is back sooner.
const REPORT_DELAY: Duration = Duration::from_secs(20);
const SERVER_LIMIT: usize = 8;
const API_PORT: u16 = 6443;
const ETCD_PORTS: [u16; 2] = [2379, 2380];

/// A port on which a server should be listening.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServerPort {
    pub(crate) port: u16,
    name: String,
    pub(crate) address: IpAddr,
}

/// The ports to test: those of live servers that are serving, or that run a provisional cluster.
pub(crate) fn server_ports(peers: &PeerView, with_etcd: bool) -> Vec<ServerPort> {
    let listening = peers.live().filter(|claim| {
        let runs_provisional_cluster =
            claim.proposal.as_ref().is_some_and(|proposal| proposal.certificate.is_some());
        claim.role == Role::Server && (claim.phase == Phase::Serving || runs_provisional_cluster)
    });
    let etcd_ports: &[u16] = if with_etcd { &ETCD_PORTS } else { &[] };
    let ports = [&[API_PORT][..], etcd_ports].concat();
    listening
        .take(SERVER_LIMIT)
        .flat_map(|claim| {
            ports.iter().map(|&port| ServerPort { port, name: claim.name.clone(), address: claim.address })
        })
        .collect()
}

#[derive(Debug)]
enum PortState {
    /// The port was open. It is not tested again, because k3s logs every connection that ends without a handshake.
    Reached,
    Failing {
        since: Instant,
        error: String,
    },
}

#[derive(Debug, Default)]
pub(crate) struct PeerPorts(BTreeMap<ServerPort, PortState>);

impl PeerPorts {
    /// Forgets the ports that are no longer wanted, and returns those that still need a test.
    pub(crate) fn set_wanted(&mut self, mut wanted: Vec<ServerPort>) -> Vec<ServerPort> {
        self.0.retain(|port, _| wanted.contains(port));
        wanted.retain(|port| !matches!(self.0.get(port), Some(PortState::Reached)));
        wanted
    }

    pub(crate) fn record(&mut self, port: ServerPort, answer: &PortAnswer, now: Instant) {
        let error = match answer {
            PortAnswer::Open => {
                self.0.insert(port, PortState::Reached);
                return;
            }
            PortAnswer::Refused => "connection refused (by a firewall, or k3s has stopped there)".to_owned(),
            PortAnswer::Silent => "connection timed out".to_owned(),
            PortAnswer::Unreachable(cause) => cause.clone(),
        };
        let since = match self.0.get(&port) {
            Some(PortState::Failing { since, .. }) => *since,
            _ => now,
        };
        self.0.insert(port, PortState::Failing { since, error });
    }

    /// The ports that have stayed unreachable, with one server as the example for each port number. `to_open`
    /// lists all ports that a machine must open, for the advice.
    pub(crate) fn closed(&self, now: Instant, to_open: &str) -> Vec<ClosedPort> {
        let mut closed = Vec::new();
        for (ServerPort { port, name, address }, state) in &self.0 {
            if let PortState::Failing { since, error } = state
                && now - *since >= REPORT_DELAY
            {
                let (server, error, to_open) = (name.clone(), error.clone(), to_open.to_owned());
                closed.push(ClosedPort { server, address: *address, port: *port, error, to_open });
            }
        }
        closed.dedup_by_key(|closed| closed.port);
        closed
    }
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::testing::peer;

    use super::*;

    fn api() -> ServerPort {
        ServerPort { port: API_PORT, name: "node2".into(), address: [10, 0, 0, 2].into() }
    }

    fn failing() -> PeerPorts {
        let mut ports = PeerPorts::default();
        for now in [Instant::ZERO, Instant::ZERO + PROBE_INTERVAL] {
            ports.record(api(), &PortAnswer::Unreachable("No route to host".into()), now);
        }
        ports
    }

    #[test]
    fn a_port_is_reported_only_once_it_has_stayed_unreachable() {
        assert!(failing().closed(Instant::ZERO + PROBE_INTERVAL, "").is_empty());
        let why = failing().closed(Instant::ZERO + REPORT_DELAY, "TCP 6443, UDP 8472").remove(0).why();
        assert_eq!(why.rule, "host.peer.6443");
        assert!(
            why.detail.ends_with("TCP port 6443 of 10.0.0.2 is unreachable: No route to host"),
            "{why:?}"
        );
        assert!(why.next.contains("Allow: TCP 6443, UDP 8472."), "{why:?}");
    }

    #[test]
    fn a_port_that_was_reached_is_neither_reported_nor_tested_again() {
        let mut ports = failing();
        assert_eq!(ports.set_wanted(vec![api()]), [api()]);
        ports.record(api(), &PortAnswer::Open, Instant::ZERO + REPORT_DELAY);
        assert!(
            ports.closed(Instant::ZERO + REPORT_DELAY, "").is_empty()
                && ports.set_wanted(vec![api()]).is_empty()
        );
    }

    #[test]
    fn a_server_that_fell_silent_is_forgotten() {
        let mut ports = failing();
        ports.set_wanted(Vec::new());
        assert!(ports.closed(Instant::ZERO + REPORT_DELAY, "").is_empty());
    }

    #[test]
    fn only_live_servers_that_listen_are_tested() {
        let mut view = PeerView::default();
        for (number, live, role, phase) in [
            (1, true, Role::Server, Phase::Serving),
            (2, false, Role::Server, Phase::Serving),
            (3, true, Role::Server, Phase::Joining),
            (4, true, Role::Agent, Phase::Serving),
        ] {
            let mut peer = peer(number, [10, 0, 0, number].into(), live);
            (peer.claim_mut().role, peer.claim_mut().phase) = (role, phase);
            view.peers.insert(peer.claim.owner.clone(), peer);
        }
        let tested = |with_etcd| -> Vec<String> {
            server_ports(&view, with_etcd).iter().map(|one| format!("{}:{}", one.address, one.port)).collect()
        };
        assert_eq!(tested(false), ["10.0.0.1:6443"]);
        assert_eq!(tested(true), ["10.0.0.1:6443", "10.0.0.1:2379", "10.0.0.1:2380"]);
    }
}
