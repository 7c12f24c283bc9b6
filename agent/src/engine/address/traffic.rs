//! Reads and steers the traffic that this machine takes, and waits for it to leave before a stop.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::decide::traffic::{TrafficSeen, judge_web_traffic};
use muster_core::gossip::{Ask, Role};
use muster_sys::edge::clock;

use super::fallback::Duty;
use crate::balance::web_ports::{PortHistory, WEB_PORTS, accepts_connections};
use crate::engine::Real;
use crate::engine::tasks::{Output, Sensor};

const OPEN_INTERVAL: Duration = Duration::from_secs(5);
/// A closed port refuses at once, and no packet leaves the machine.
const CLOSED_INTERVAL: Duration = Duration::from_secs(1);

/// Checks whether a web port is open at every address of this machine, and so at the floating one.
pub(crate) struct WebPortCheck {
    address: IpAddr,
    history: PortHistory,
}

impl WebPortCheck {
    fn new(own: IpAddr) -> Self {
        // kube-proxy serves the node's own address even before ServiceLB's pod has opened the port for all others.
        // Only IPv4 can forward a connection to the loopback address.
        let address = if own.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { own };
        Self { address, history: PortHistory::default() }
    }
}

impl Sensor for WebPortCheck {
    type Reading = Option<bool>;

    async fn read(&mut self, output: &Output<Option<bool>>) -> Duration {
        let [http, https] = WEB_PORTS.map(|port| SocketAddr::new(self.address, port));
        let is_open = accepts_connections(http).await || accepts_connections(https).await;

        let reading = self.history.record(clock::since_boot(), is_open);
        output.publish(reading);
        if reading == Some(true) { OPEN_INTERVAL } else { CLOSED_INTERVAL }
    }
}

impl Real {
    pub(in crate::engine) fn read_traffic(&self, now: Duration) -> TrafficSeen {
        let is_leaving = self.claim.as_ref().is_some_and(|claim| claim.asks() == Some(Ask::Leaving));

        TrafficSeen {
            is_web_open: self.web_ports.get(now),
            is_balanced: self.ready.is_web_balanced(),
            is_stopping: is_leaving || self.is_rebooting() || self.ready.is_stop_announced(),
        }
    }

    pub(in crate::engine) fn steer_traffic(&mut self, seen: &Observed) {
        self.ready.set_web(judge_web_traffic(seen));
        if seen.traffic.is_balanced {
            self.arrange_fallback(Duty::AnswerChecks);
        }

        // A former server keeps the floating address during a restore, while its web ports work.
        let is_server = seen.record.role() == Some(Role::Server);
        let is_wanted = is_server || !self.settings.balances && self.floating.works();
        self.web_ports.run_if(is_wanted, || WebPortCheck::new(self.node.address));
    }

    /// Whether k3s may stop, because the balancers have sent their clients elsewhere. The first call announces it.
    pub(in crate::engine) fn has_traffic_left(&self) -> bool {
        let was_announced = self.ready.is_stop_announced();
        let may_stop = self.ready.may_stop();

        // The floating address moves at once, while this server still answers.
        if !was_announced && self.ready.is_stop_announced() {
            self.wake.notify_one();
        }
        may_stop
    }
}
