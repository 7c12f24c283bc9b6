//! Checks the web ports of this machine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use muster_sys::edge::clock;

use muster_daemon::balance::web_ports::{PortHistory, WEB_PORTS, accepts_connections};
use muster_daemon::engine::tasks::{Output, Sensor};

const OPEN_INTERVAL: Duration = Duration::from_secs(5);
/// Short, because the check is cheap: a closed port refuses at once, and no packet leaves the machine.
const CLOSED_INTERVAL: Duration = Duration::from_secs(1);

/// Checks whether a web port is open at every address of this machine, and so at the floating one.
pub(super) struct WebPortCheck {
    address: IpAddr,
    history: PortHistory,
}

impl WebPortCheck {
    pub(super) fn new(node_address: IpAddr) -> Self {
        // Prefer loopback, because kube-proxy serves the node's address even before ServiceLB's pod has opened the port
        // at the other addresses. IPv6 cannot forward connections to loopback, so it uses the node's address.
        let address = if node_address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { node_address };
        Self { address, history: PortHistory::default() }
    }
}

impl Sensor for WebPortCheck {
    type Reading = Option<bool>;

    async fn read(&mut self, output: &Output<Option<bool>>) -> Duration {
        let [http, https] = WEB_PORTS.map(|port| SocketAddr::new(self.address, port));
        let is_open = accepts_connections(http).await || accepts_connections(https).await;

        let reading = self.history.record(clock::now(), is_open);
        output.publish(reading);
        if reading == Some(true) { OPEN_INTERVAL } else { CLOSED_INTERVAL }
    }
}
