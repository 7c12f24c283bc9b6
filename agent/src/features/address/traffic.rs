//! Checks the web ports of this machine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use muster_sys::edge::clock;

use crate::balance::web_ports::{PortHistory, WEB_PORTS, accepts_connections};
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
    pub(super) fn new(own: IpAddr) -> Self {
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

        let reading = self.history.record(clock::now(), is_open);
        output.publish(reading);
        if reading == Some(true) { OPEN_INTERVAL } else { CLOSED_INTERVAL }
    }
}
