//! Finds dead machines with TCP probes. A machine counts as unreachable only if it has answered before, because a
//! firewall may drop all probes to a healthy one. So every target gets a first probe, and later ones only under
//! suspicion. An agent's targets are its servers, which it suspects when a connection to their API stalls.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use muster_core::types::Instant;
use muster_policies::failover::Targets;
use muster_sys::edge::clock;
use muster_sys::edge::net::presence::{Presence, probe_all};
use muster_sys::edge::net::sockets;
use tokio::sync::watch;
use tokio::time::timeout;

use muster_daemon::engine::tasks::{Output, Sensor};

pub(super) const API_PORT: u16 = 6443;
const KUBELET_PORT: u16 = 10250;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How often a machine that has never answered is probed again, in case a firewall was opened.
const REPROBE_INTERVAL: Duration = Duration::from_secs(300);
const MAX_FIRST_PROBES_PER_ROUND: usize = 8;

#[derive(Clone, Default, PartialEq)]
pub(super) struct Probed {
    /// The servers to whose API this machine is retransmitting packets.
    pub stalled: BTreeSet<IpAddr>,
    pub unreachable: BTreeSet<IpAddr>,
}

#[derive(Clone, Copy, PartialEq)]
enum History {
    HasAnswered,
    NeverAnswered { probed_at: Instant },
}

pub(super) struct Prober {
    targets: watch::Receiver<Targets>,
    /// Muster's port comes first, because the kubelet logs each connection that ends without a handshake.
    ports: [u16; 2],
    histories: BTreeMap<IpAddr, History>,
}

impl Prober {
    pub(super) fn new(targets: watch::Receiver<Targets>, gossip_port: u16) -> Self {
        Self { targets, ports: [gossip_port, KUBELET_PORT], histories: BTreeMap::new() }
    }

    fn needs_first_probe(&self, address: &IpAddr) -> bool {
        match self.histories.get(address) {
            None => true,
            Some(History::NeverAnswered { probed_at }) => clock::now() >= *probed_at + REPROBE_INTERVAL,
            Some(History::HasAnswered) => false,
        }
    }

    /// Probes the addresses, and records their answers. Returns those that have answered before, and are silent now.
    async fn probe_and_record(&mut self, addresses: Vec<IpAddr>) -> BTreeSet<IpAddr> {
        let mut unreachable = BTreeSet::new();
        for (address, presence) in probe_all(addresses, self.ports).await {
            if presence == Presence::Answers {
                self.histories.insert(address, History::HasAnswered);
            } else if self.histories.get(&address) != Some(&History::HasAnswered) {
                self.histories.insert(address, History::NeverAnswered { probed_at: clock::now() });
            } else if presence == Presence::Silent {
                unreachable.insert(address);
            }
        }
        unreachable
    }
}

fn list_stalled(servers: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    match sockets::list_stalled(API_PORT) {
        Ok(stalled) => &stalled & servers,
        Err(error) => {
            tracing::debug!(%error, "the connections to the servers were not listed");
            BTreeSet::new()
        }
    }
}

impl Sensor for Prober {
    type Reading = Probed;
    const MAX_AGE: Duration = Duration::from_secs(4);

    async fn read(&mut self, output: &Output<Probed>) -> Duration {
        let targets = self.targets.borrow_and_update().clone();
        self.histories.retain(|address, _| targets.all.contains(address));

        let stalled =
            if targets.are_servers_of_this_agent { list_stalled(&targets.all) } else { BTreeSet::new() };
        let mut to_probe = BTreeSet::from_iter(targets.suspects.keys().copied());
        // Probe all servers, because their answers distinguish one dead server from a fault of the local link.
        if !stalled.is_empty() {
            to_probe.extend(&targets.all);
        }
        let unprobed = targets.all.iter().filter(|address| self.needs_first_probe(address));
        to_probe.extend(unprobed.take(MAX_FIRST_PROBES_PER_ROUND));

        let unreachable = self.probe_and_record(to_probe.into_iter().collect()).await;
        output.publish(Probed { stalled, unreachable });

        // Wait out the interval here, so that new targets can cut it short. The caller then need not wait.
        match timeout(ROUND_INTERVAL, self.targets.changed()).await {
            Ok(Err(_closed)) => ROUND_INTERVAL,
            Ok(Ok(())) | Err(_) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::decide::testing::address;

    use super::*;
    use muster_daemon::engine::testing::with_engine;

    #[test]
    fn a_machine_that_has_never_answered_is_probed_again_after_five_minutes() {
        with_engine(async |_, _| {
            let mut prober = Prober::new(watch::channel(Targets::default()).1, 7846);
            prober.histories.insert(address(2), History::HasAnswered);
            prober.histories.insert(address(3), History::NeverAnswered { probed_at: clock::now() });
            for (seconds, needs_probe) in [(299, [false, false, true]), (1, [false, true, true])] {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                assert_eq!([2, 3, 4].map(|number| prober.needs_first_probe(&address(number))), needs_probe);
            }
        });
    }
}
