//! Finds out whether this machine's web ports reach an ingress.
//!
//! No process listens on these ports. Packet rules forward each connection to an ingress pod, so a connection
//! succeeds only if the whole path works.

use std::net::SocketAddr;
use std::time::Duration;

use muster_core::types::Instant;
use tokio::net::TcpStream;
use tokio::time::timeout;

pub const WEB_PORTS: [u16; 2] = [80, 443];

/// Several attempts are made, because each connection goes to a random pod, whose machine may have failed.
const ATTEMPTS: usize = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(450);

/// How long a port must be open before that counts. All machines notice a new ingress within this time.
const OPENING_PERIOD: Duration = Duration::from_secs(3);
/// How long a port that was open must fail before that counts. All machines notice a lost ingress within this time.
const CLOSING_PERIOD: Duration = Duration::from_secs(15);

pub async fn accepts_connections(at: SocketAddr) -> bool {
    #[cfg(any(test, feature = "testing"))]
    if muster_sys::edge::seam::refuse_network().is_err() {
        return false;
    }
    for _ in 0..ATTEMPTS {
        if let Ok(Ok(_)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(at)).await {
            return true;
        }
    }
    false
}

/// Debounces the checks of a port, so that the floating address does not move to whichever server
/// first notices a change of the ingress.
#[derive(Debug, Default)]
pub struct PortHistory {
    open_since: Option<Instant>,
    last_open: Option<Instant>,
}

impl PortHistory {
    /// Records a check. Returns whether the port is open; `None` while that is changing.
    pub fn record(&mut self, now: Instant, is_open: bool) -> Option<bool> {
        if !is_open {
            self.open_since = None;
            let has_stayed_closed = self.last_open.is_none_or(|at| now >= at + CLOSING_PERIOD);
            return has_stayed_closed.then_some(false);
        }

        self.last_open = Some(now);
        let has_stayed_open = now >= *self.open_since.get_or_insert(now) + OPENING_PERIOD;
        has_stayed_open.then_some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_counts_only_once_it_has_lasted() {
        let mut history = PortHistory::default();
        let checks = [
            (0, false, Some(false)),
            (1, true, None),
            (4, true, Some(true)),
            (9, false, None),
            (18, false, None),
            (19, false, Some(false)),
        ];

        for (second, is_open, expected) in checks {
            assert_eq!(history.record(Instant::from_secs(second), is_open), expected, "at {second} s");
        }
    }
}
