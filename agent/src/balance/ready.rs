//! The readiness endpoint for load balancers. It reports whether this server's API accepts requests, and
//! reports "not ready" before the server stops.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use hyper::{Method, Request, Response, StatusCode};

use crate::edge::clock;
use crate::edge::http::serve::{Body, response};
use crate::types::lock;

const PATH: &str = "/ready";
/// The query that identifies the balancer of another Muster.
pub const BY_MUSTER: &str = "by=muster";
pub const LOOKS_ONLY: &str = muster_client::cli::status::cluster::LOOKS_ONLY;
/// A balancer whose last check is this old no longer uses this server.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long Muster's own balancer needs to move connections away: it checks every second.
const OWN_DRAIN_TIME: Duration = Duration::from_secs(4);
/// How long other balancers need: two checks, 5 s apart.
const FOREIGN_DRAIN_TIME: Duration = Duration::from_secs(12);
/// After this time a server that announced a stop, and still runs, accepts requests again.
const STOP_REQUEST_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct ReadyState {
    /// None until this agent has checked: after a restart it must not send connections away.
    serves: Option<bool>,
    /// Since when this machine has been leaving the cluster: it takes no new connections.
    goes: Option<Duration>,
    /// Until when the server waits before it stops; none while it does not want to.
    leaves: Option<Duration>,
    asked_by_muster: Option<Duration>,
    asked_by_others: Option<Duration>,
}

impl ReadyState {
    fn is_ready(&self, now: Duration) -> bool {
        self.serves == Some(true)
            && self.goes.is_none()
            && self.leaves.is_none_or(|until| now >= until + STOP_REQUEST_LIFETIME)
    }

    /// Whether it may stop now. The first call announces that it wants to.
    fn may_stop(&mut self, now: Duration) -> bool {
        if let Some(until) = self.leaves.filter(|until| now < *until + STOP_REQUEST_LIFETIME) {
            return now >= until;
        }
        let lately = |at: Option<Duration>| at.is_some_and(|at| now.saturating_sub(at) < BALANCER_TIMEOUT);
        let needed =
            match (self.serves == Some(true), lately(self.asked_by_others), lately(self.asked_by_muster)) {
                (true, true, _) => FOREIGN_DRAIN_TIME,
                (true, false, true) => OWN_DRAIN_TIME,
                // No balancer uses this page.
                _ => return true,
            };
        if let Some(since) = self.goes {
            return now >= since + needed;
        }
        self.leaves = Some(now + needed);
        false
    }
}

/// Whether this server's API takes requests.
#[derive(Debug, Default)]
pub struct Ready(Mutex<ReadyState>);

impl Ready {
    fn state(&self) -> MutexGuard<'_, ReadyState> {
        lock(&self.0)
    }

    /// Sets whether the API serves, and whether this machine is leaving the cluster.
    pub fn set(&self, serves: bool, goes: bool) {
        let mut state = self.state();
        state.serves = Some(serves);
        state.goes = goes.then(|| state.goes.unwrap_or_else(clock::since_boot));
    }

    /// Whether k3s may be stopped: balancers have sent their connections elsewhere, or there are none. The
    /// first call announces it.
    pub fn may_stop(&self) -> bool {
        self.state().may_stop(clock::since_boot())
    }

    /// Records that k3s was stopped and will start again.
    pub fn stopped(&self) {
        let mut state = self.state();
        (state.serves, state.leaves) = (Some(false), None);
    }

    /// The response to a balancer. `None` if the request is for something else, or if nothing is known yet.
    pub fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        if request.uri().path() != PATH || !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        let now = clock::since_boot();
        let mut state = self.state();
        state.serves?;
        match request.uri().query() {
            Some(BY_MUSTER) => state.asked_by_muster = Some(now),
            Some(LOOKS_ONLY) => {}
            _ => state.asked_by_others = Some(now),
        }
        Some(if state.is_ready(now) {
            response(StatusCode::OK, "ready\n")
        } else {
            response(StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn k3s_stops_once_whoever_looks_had_the_time_to_see_it() {
        for (by_muster, by_others, seconds) in
            [(None, None, 0), (Some(98), None, 4), (Some(98), Some(95), 12), (Some(98), Some(20), 4)]
        {
            let mut state = ReadyState {
                serves: Some(true),
                asked_by_muster: by_muster.map(at),
                asked_by_others: by_others.map(at),
                ..ReadyState::default()
            };
            assert!(state.is_ready(at(100)));
            assert_eq!(state.may_stop(at(100)), seconds == 0);
            assert_eq!(state.is_ready(at(100)), seconds == 0);
            assert!(seconds == 0 || !state.may_stop(at(100 + seconds - 1)));
            assert!(state.may_stop(at(100 + seconds)));
        }
    }

    #[test]
    fn a_server_that_does_not_stop_after_all_takes_requests_again() {
        let mut state =
            ReadyState { serves: Some(true), asked_by_muster: Some(at(99)), ..ReadyState::default() };
        assert!(!state.may_stop(at(100)));
        assert!(!state.is_ready(at(133)));
        assert!(state.is_ready(at(134)));
        state.asked_by_muster = Some(at(140));
        assert!(!state.may_stop(at(141)), "its next wish begins anew");
        assert!(!state.is_ready(at(141)));
    }

    #[test]
    fn a_server_on_its_way_out_says_so_at_once_and_waits_from_then_on() {
        let asked = Some(at(99));
        let mut state = ReadyState {
            serves: Some(true),
            goes: Some(at(100)),
            asked_by_others: asked,
            ..ReadyState::default()
        };
        assert!(!state.is_ready(at(100)));
        assert!(!state.may_stop(at(111)) && state.may_stop(at(112)));
    }

    #[test]
    fn a_server_that_does_not_serve_waits_for_nobody() {
        let mut state =
            ReadyState { serves: Some(false), asked_by_others: Some(at(99)), ..ReadyState::default() };
        assert!(state.may_stop(at(100)));
    }

    #[test]
    fn the_page_says_whether_requests_are_taken() {
        let ready = Ready::default();
        let ask =
            |uri: &str| ready.answer(&Request::get(uri).body(()).unwrap()).map(|answer| answer.status());
        assert_eq!(ask("/ready"), None, "not known yet");
        ready.set(false, false);
        assert_eq!(ask("/ready"), Some(StatusCode::SERVICE_UNAVAILABLE));
        ready.set(true, false);
        assert_eq!(ask("/ready?by=muster"), Some(StatusCode::OK));
        assert_eq!(ask("/readyz"), None);
        assert!(!ready.may_stop());
        assert_eq!(ask("/ready"), Some(StatusCode::SERVICE_UNAVAILABLE));
        ready.stopped();
        ready.set(true, false);
        assert_eq!(ask("/ready"), Some(StatusCode::OK));
        ready.set(true, true);
        assert_eq!(ask("/ready"), Some(StatusCode::SERVICE_UNAVAILABLE));
    }
}
