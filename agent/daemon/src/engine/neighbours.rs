//! Before a cluster is created, probes the machines that the cloud lists but gossip does not know, to find out
//! whether one of them is a k3s server already.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::group::Neighbours;
use muster_core::decide::{Observed, tasks};
use muster_core::types::{Instant, server_url};
use muster_discovery::Discovery;
use muster_k3s::supervisor::SupervisorApi;
use muster_sys::edge::http::Http;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::tasks::Job;

const ASK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_PROBES: usize = 64;

#[derive(Default)]
pub(super) struct NeighbourCheck {
    pub(super) found: Neighbours,
    job: Job<Neighbours>,
    asked_at: Option<Instant>,
}

impl NeighbourCheck {
    pub(super) fn update(
        &mut self,
        seen: &Observed,
        settings: &Settings,
        discovery: &Discovery,
        http: &Arc<Http>,
        wake: &Arc<Notify>,
    ) {
        if !tasks::asks_neighbours(seen, settings) {
            *self = Self::default();
            return;
        }

        if let Some(found) = self.job.poll() {
            self.found = found;
            wake.notify_one();
        }
        if self.job.is_pending() || self.asked_at.is_some_and(|at| seen.now < at + ASK_INTERVAL) {
            return;
        }

        let mut unknown_addresses = discovery.list_cloud_addresses();
        unknown_addresses.retain(|address| !seen.has_peer_at(*address));
        if self.asked_at.is_none() {
            if unknown_addresses.is_empty() {
                return;
            }
            // Until the first probe ends, any of these machines may be a server.
            self.found = Neighbours::Unknown;
        }
        self.asked_at = Some(seen.now);
        self.job.begin(wake, find_server(Arc::clone(http), unknown_addresses, self.found.clone()));
    }
}

/// Asks each address for its k3s CA. A server that was found earlier is kept while it gives no clear answer.
async fn find_server(http: Arc<Http>, addresses: Vec<IpAddr>, previous_result: Neighbours) -> Neighbours {
    let mut answers = Vec::new();

    for batch in addresses.chunks(MAX_CONCURRENT_PROBES) {
        let mut requests = JoinSet::new();
        for &address in batch {
            let http = Arc::clone(&http);
            requests.spawn(async move {
                (address, SupervisorApi::new(&http).cacerts_hash(&server_url(address)).await)
            });
        }
        answers.extend(requests.join_all().await);
    }
    previous_result.update(answers)
}

#[cfg(test)]
mod tests {
    use muster_core::decide::testing::address;

    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    #[test]
    fn a_server_is_found_among_many_machines_that_give_no_clear_answer() {
        let machine = Machine::new(Idle(|outside, request| {
            let is_server = request.uri().host()? == "10.0.0.70";
            Some(if is_server { reply(200, outside.read("ca")?) } else { reply(503, "") })
        }));
        let ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        machine.with_story(|_, outside| outside.write("ca", ca));
        let ask = |last: u8| {
            let addresses = (2..=last).map(address).collect();
            machine.call_api(async |_| find_server(Arc::default(), addresses, Neighbours::Unknown).await)
        };

        assert_eq!(ask(3), Neighbours::Silent([address(2), address(3)].into()));
        assert!(matches!(ask(80), Neighbours::Server { address: found, .. } if found == address(70)));
    }
}
