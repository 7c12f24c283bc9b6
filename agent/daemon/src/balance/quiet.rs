//! Disconnects clients that k3s or HAProxy has accepted. Muster cannot hold their responses back, so it looks for a
//! moment at which no request is likely to be on its way.

use std::cmp::Ordering;
use std::net::SocketAddr;
use std::time::Duration;

use muster_sys::edge::net::sockets::{self, Activity};
use tokio::time::{Instant, sleep};

/// A response is complete this long after the server sent the last bytes. If the client sent last, it is
/// waiting for a response, however long that takes.
pub(super) const SERVER_IDLE_TIME: Duration = Duration::from_millis(30);
/// A client that has been silent for this long is unlikely to send a request just now.
pub(super) const CLIENT_IDLE_TIME: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Resets the connection of each selected client of `at` at its own quiet moment. Returns when none is left, or
/// after `timeout`.
pub async fn disconnect_when_quiet(
    at: SocketAddr,
    is_selected: impl Fn(SocketAddr) -> bool,
    timeout: Duration,
) {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        let mut is_any_busy = false;
        // One call checks and resets, because the quiet moment would pass while this task waits to run again.
        let aborted = sockets::abort_incoming_if(at, |connection| {
            let is_selected = is_selected(connection.client);
            is_any_busy |= is_selected && !is_quiet(connection);
            is_selected && is_quiet(connection)
        });
        if aborted.is_err() || !is_any_busy {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// A request that is in flight during the close is lost. Two moments after the server's last bytes make that
/// unlikely: just after them, when a polling client is furthest from its next request, and after a long silence.
fn is_safe_to_close(silence: Duration) -> bool {
    (SERVER_IDLE_TIME..2 * SERVER_IDLE_TIME).contains(&silence) || silence >= CLIENT_IDLE_TIME
}

/// Whether this connection can be closed now. It is seen from the server's side.
fn is_quiet(connection: &Activity) -> bool {
    !may_await_response(connection) && is_safe_to_close(connection.since_sent)
}

fn may_await_response(connection: &Activity) -> bool {
    match connection.since_received.cmp(&connection.since_sent) {
        Ordering::Less => true,
        // Either side may have sent last.
        Ordering::Equal => connection.since_sent < CLIENT_IDLE_TIME,
        Ordering::Greater => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_closed_at_the_start_of_a_pause_or_after_a_long_one() {
        for (silence_ms, is_safe) in [(10, false), (35, true), (99, false), (249, false), (5_000, true)] {
            assert_eq!(is_safe_to_close(Duration::from_millis(silence_ms)), is_safe, "{silence_ms} ms");
        }
    }

    #[test]
    fn a_connection_is_not_closed_while_it_may_await_a_response() {
        let last = |request_ms, response_ms| Activity {
            client: ([10, 0, 0, 9], 50_000).into(),
            since_received: Duration::from_millis(request_ms),
            since_sent: Duration::from_millis(response_ms),
        };

        assert!(is_quiet(&last(9_000, 9_000)) && is_quiet(&last(48, 36)));
        assert!(!is_quiet(&last(3_000, 4_000)), "a slow request");
        assert!(!is_quiet(&last(36, 36)), "a request right after a response");
        assert!(!is_quiet(&last(100, 90)), "the next request is due");
    }
}
