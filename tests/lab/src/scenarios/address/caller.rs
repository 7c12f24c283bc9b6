//! A client on the switch that keeps connecting to port 80 of one address.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use muster_core::types::lock;

use crate::net::Net;
use crate::wire::on_switch;
use crate::worker::Worker;

/// The time between two attempts, and the timeout of each.
pub(super) const CALL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Outages {
    began: Option<Instant>,
    longest: Duration,
}

pub(super) struct Caller {
    outages: Arc<Mutex<Outages>>,
    _worker: Worker,
}

impl Caller {
    pub(super) fn start(net: &Net, address: IpAddr) -> Result<Self> {
        let outages = Arc::new(Mutex::new(Outages::default()));
        let shared = Arc::clone(&outages);
        let call = move || {
            let at = Instant::now();
            if TcpStream::connect_timeout(&SocketAddr::new(address, 80), CALL_INTERVAL).is_ok() {
                lock(&shared).began = None;
            } else {
                let mut outages = lock(&shared);
                let so_far = at - *outages.began.get_or_insert(at) + CALL_INTERVAL;
                outages.longest = outages.longest.max(so_far);
            }
            std::thread::sleep(CALL_INTERVAL.saturating_sub(at.elapsed()));
        };

        Ok(Self { outages, _worker: on_switch(net, || Ok(Worker::repeat(call)))? })
    }

    pub(super) fn is_served(&self) -> bool {
        lock(&self.outages).began.is_none()
    }

    /// The longest run of failed attempts since the last call.
    pub(super) fn take_outage(&self) -> Duration {
        std::mem::take(&mut lock(&self.outages).longest)
    }
}
