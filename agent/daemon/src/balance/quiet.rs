//! Finds a moment at which closing a client's connection loses no request.

use std::cmp::Ordering;
use std::time::Duration;

use muster_sys::edge::clock;
use muster_sys::edge::net::sockets::Activity;

/// A connection is idle this long after the server sent the last bytes. If the client sent last, it is
/// waiting for a response, however long that takes.
pub(super) const SERVER_IDLE_TIME: Duration = Duration::from_millis(30);
/// A client that has been silent for this long is unlikely to send a request just now.
const CLIENT_IDLE_TIME: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// A request that is in flight during the close is lost. Two moments after the server's last bytes make that
/// unlikely: just after them, when a polling client is furthest from its next request, and after a long silence.
pub(super) fn is_safe_to_close(silence: Duration) -> bool {
    (SERVER_IDLE_TIME..2 * SERVER_IDLE_TIME).contains(&silence) || silence >= CLIENT_IDLE_TIME
}

/// Whether all these connections can be closed now. They are seen from the server's side.
pub(super) fn are_quiet(connections: &[Activity]) -> bool {
    let silence = connections.iter().map(|connection| connection.since_sent).min();

    !connections.iter().any(may_await_response) && silence.is_none_or(is_safe_to_close)
}

fn may_await_response(connection: &Activity) -> bool {
    match connection.since_received.cmp(&connection.since_sent) {
        Ordering::Less => true,
        // Either side may have sent last.
        Ordering::Equal => connection.since_sent < CLIENT_IDLE_TIME,
        Ordering::Greater => false,
    }
}

pub(super) async fn wait_until(is_quiet: impl Fn() -> bool, timeout: Duration) {
    let until = clock::now() + timeout;
    while clock::now() < until && !is_quiet() {
        tokio::time::sleep(CHECK_INTERVAL).await;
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
    fn connections_are_closed_together_only_while_none_may_await_a_response() {
        let last = |request_ms, response_ms| Activity {
            since_received: Duration::from_millis(request_ms),
            since_sent: Duration::from_millis(response_ms),
        };
        let (idle, just_answered) = (last(9_000, 9_000), last(48, 36));

        assert!(are_quiet(&[]));
        assert!(are_quiet(&[idle, just_answered]));
        assert!(!are_quiet(&[just_answered, last(3_000, 4_000)]), "a slow request");
        assert!(!are_quiet(&[idle, last(36, 36)]), "a request right after a response");
        assert!(!are_quiet(&[idle, last(100, 90)]), "the next request is due");
    }
}
