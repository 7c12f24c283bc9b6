//! The readiness endpoints for load balancers. They report whether this machine's API and web ports accept
//! requests, and report "not ready" before the machine stops.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use hyper::{Method, Request, Response, StatusCode};
use muster_core::types::web_traffic::{BALANCER_DRAIN_TIME, WebTraffic};
use muster_core::types::{Instant, lock};
use muster_sys::edge::clock;
use muster_sys::edge::http::serve::{Body, PendingResponse, response};

use super::web_ports::{WEB_PORTS, accepts_connections};

const PATH: &str = "/ready";
/// The methods of a health check. HAProxy's default is OPTIONS.
const CHECK_METHODS: [Method; 3] = [Method::GET, Method::HEAD, Method::OPTIONS];
/// The query that identifies the balancer of another Muster.
pub const BY_MUSTER: &str = "by=muster";
/// The query of a status probe, which does not count as a balancer's check.
pub const LOOKS_ONLY: &str = muster_client::cli::status::cluster::LOOKS_ONLY;
/// A balancer whose last check is this old no longer uses this server.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long Muster's own balancer needs to move connections away: it checks every second.
const MUSTER_DRAIN_TIME: Duration = Duration::from_secs(4);
/// After this time a server that announced a stop, and still runs, accepts requests again.
const STOP_REQUEST_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct ReadyState {
    /// Whether the API is ready. `None` until Muster has checked, so that its own restart drains no connections.
    is_api_ready: Option<bool>,
    /// Since when this machine has been leaving the cluster: it takes no new connections.
    leaving_since: Option<Instant>,
    /// After a stop was announced: the time at which the balancers will have drained this server.
    drain_ends_at: Option<Instant>,
    /// When Muster's own balancer last checked the API, and when a third-party balancer did.
    muster_checked_at: Option<Instant>,
    others_checked_at: Option<Instant>,
    /// Whether the web ports should get traffic. `None` until Muster has decided; until then only the ports count.
    web: Option<WebTraffic>,
    web_changed_at: Instant,
    web_checked_at: Option<Instant>,
}

/// The time that balancers need to send their clients elsewhere.
struct Drain {
    duration: Duration,
    /// Since when the balancers have been getting "not ready"; `None` if they have not.
    began_at: Option<Instant>,
}

fn is_recent(check: Option<Instant>, now: Instant) -> bool {
    check.is_some_and(|at| now - at < BALANCER_TIMEOUT)
}

impl ReadyState {
    fn is_ready(&self, now: Instant) -> bool {
        self.is_api_ready == Some(true) && self.leaving_since.is_none() && self.stop_drain_end(now).is_none()
    }

    fn takes_web_traffic(&self, now: Instant) -> bool {
        match self.web {
            Some(WebTraffic::Refused) => false,
            Some(WebTraffic::Accepted) => self.stop_drain_end(now).is_none(),
            // `Needed` means that no other server could take the traffic.
            Some(WebTraffic::Needed) | None => true,
        }
    }

    fn set_web(&mut self, web: WebTraffic, now: Instant) {
        if self.web.replace(web) != Some(web) {
            self.web_changed_at = now;
        }
    }

    /// When the drain for the announced stop ends. `None` without an announcement, or if it has expired.
    fn stop_drain_end(&self, now: Instant) -> Option<Instant> {
        self.drain_ends_at.filter(|until| now < *until + STOP_REQUEST_LIFETIME)
    }

    /// Returns whether k3s may stop now. The first call announces the stop, which starts the drain.
    fn request_stop(&mut self, now: Instant) -> bool {
        if let Some(until) = self.stop_drain_end(now) {
            return now >= until;
        }

        let drains: Vec<Drain> = self.api_drain(now).into_iter().chain(self.web_drain(now)).collect();
        let until = drains.iter().map(|drain| drain.began_at.unwrap_or(now) + drain.duration).max();
        // An announcement is needed only if some balancer is still being told "ready".
        if drains.iter().any(|drain| drain.began_at.is_none()) {
            self.drain_ends_at = until;
        }
        until.is_none_or(|until| now >= until)
    }

    fn api_drain(&self, now: Instant) -> Option<Drain> {
        let duration = if is_recent(self.others_checked_at, now) {
            BALANCER_DRAIN_TIME
        } else if is_recent(self.muster_checked_at, now) {
            MUSTER_DRAIN_TIME
        } else {
            return None;
        };
        (self.is_api_ready == Some(true)).then_some(Drain { duration, began_at: self.leaving_since })
    }

    fn web_drain(&self, now: Instant) -> Option<Drain> {
        let began_at = match self.web? {
            WebTraffic::Refused => Some(self.web_changed_at),
            WebTraffic::Accepted => None,
            WebTraffic::Needed => return None,
        };
        is_recent(self.web_checked_at, now).then_some(Drain { duration: BALANCER_DRAIN_TIME, began_at })
    }
}

#[derive(Debug, Default)]
pub struct Ready(Mutex<ReadyState>);

impl Ready {
    fn state(&self) -> MutexGuard<'_, ReadyState> {
        lock(&self.0)
    }

    /// Sets whether the API serves, and whether this machine is leaving the cluster.
    pub fn set(&self, is_api_ready: bool, is_leaving: bool) {
        let mut state = self.state();
        state.is_api_ready = Some(is_api_ready);
        state.leaving_since = is_leaving.then(|| state.leaving_since.unwrap_or_else(clock::now));
    }

    pub fn set_web(&self, web: WebTraffic) {
        self.state().set_web(web, clock::now());
    }

    /// Whether a balancer checks a web port of this machine.
    pub fn is_web_balanced(&self) -> bool {
        is_recent(self.state().web_checked_at, clock::now())
    }

    pub fn is_stop_announced(&self) -> bool {
        self.state().stop_drain_end(clock::now()).is_some()
    }

    /// Whether k3s may be stopped: balancers have sent their connections elsewhere, or there are none. The
    /// first call announces it.
    pub fn may_stop(&self) -> bool {
        self.state().request_stop(clock::now())
    }

    /// Records that k3s was stopped and will start again.
    pub fn record_k3s_stop(&self) {
        let mut state = self.state();
        state.is_api_ready = Some(false);
        state.drain_ends_at = None;
        if state.web == Some(WebTraffic::Accepted) {
            state.set_web(WebTraffic::Refused, clock::now());
        }
    }

    /// The response to a balancer. `None` if the request is for something else, or if nothing is known yet.
    pub fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        let is_check = request.uri().path() == PATH && CHECK_METHODS.contains(request.method());
        let now = clock::now();
        let mut state = self.state();
        if !is_check || state.is_api_ready.is_none() {
            return None;
        }
        match request.uri().query() {
            Some(BY_MUSTER) => state.muster_checked_at = Some(now),
            Some(LOOKS_ONLY) => {}
            _ => state.others_checked_at = Some(now),
        }
        Some(respond(state.is_ready(now)))
    }

    /// The response to the balancer of a web port at `node_address`. `None` if the request is for something
    /// else. Only ports 80 and 443 are tried, so that nobody can use this to scan ports behind a firewall.
    pub fn answer_for_web<T>(&self, request: &Request<T>, node_address: IpAddr) -> Option<PendingResponse> {
        let port = request.uri().path().strip_prefix(PATH)?.strip_prefix('/')?.parse().ok()?;
        if !WEB_PORTS.contains(&port) || !CHECK_METHODS.contains(request.method()) {
            return None;
        }
        Some(self.check_web_port(SocketAddr::new(node_address, port)))
    }

    fn check_web_port(&self, at: SocketAddr) -> PendingResponse {
        let now = clock::now();
        let mut state = self.state();
        state.web_checked_at = Some(now);

        let takes_traffic = state.takes_web_traffic(now);
        Box::pin(async move { respond(takes_traffic && accepts_connections(at).await) })
    }
}

fn respond(is_ready: bool) -> Response<Body> {
    if is_ready {
        response(StatusCode::OK, "ready\n")
    } else {
        response(StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Instant {
        Instant::from_secs(seconds)
    }

    #[test]
    fn k3s_stops_once_whoever_looks_had_the_time_to_see_it() {
        for (by_muster, by_others, seconds) in
            [(None, None, 0), (Some(98), None, 4), (Some(98), Some(95), 12), (Some(98), Some(20), 4)]
        {
            let mut state = ReadyState {
                is_api_ready: Some(true),
                muster_checked_at: by_muster.map(at),
                others_checked_at: by_others.map(at),
                ..ReadyState::default()
            };
            assert!(state.is_ready(at(100)));
            assert_eq!(state.request_stop(at(100)), seconds == 0);
            assert_eq!(state.is_ready(at(100)), seconds == 0);
            assert!(seconds == 0 || !state.request_stop(at(100 + seconds - 1)));
            assert!(state.request_stop(at(100 + seconds)));
        }
    }

    #[test]
    fn a_server_that_does_not_stop_after_all_takes_requests_again() {
        let mut state =
            ReadyState { is_api_ready: Some(true), muster_checked_at: Some(at(99)), ..ReadyState::default() };
        assert!(!state.request_stop(at(100)));
        assert!(!state.is_ready(at(133)));
        assert!(state.is_ready(at(134)));
        state.muster_checked_at = Some(at(140));
        assert!(!state.request_stop(at(141)), "its next wish begins anew");
        assert!(!state.is_ready(at(141)));
    }

    #[test]
    fn a_server_on_its_way_out_says_so_at_once_and_waits_from_then_on() {
        let asked = Some(at(99));
        let mut state = ReadyState {
            is_api_ready: Some(true),
            leaving_since: Some(at(100)),
            others_checked_at: asked,
            ..ReadyState::default()
        };
        assert!(!state.is_ready(at(100)));
        assert!(!state.request_stop(at(111)) && state.request_stop(at(112)));
    }

    #[test]
    fn a_server_that_does_not_serve_waits_for_nobody() {
        let mut state = ReadyState {
            is_api_ready: Some(false),
            others_checked_at: Some(at(99)),
            ..ReadyState::default()
        };
        assert!(state.request_stop(at(100)));
    }

    #[test]
    fn an_agent_waits_for_the_balancer_of_its_web_ports_unless_it_is_needed() {
        let agent = |web, since| ReadyState {
            is_api_ready: Some(false),
            web: Some(web),
            web_changed_at: at(since),
            web_checked_at: Some(at(99)),
            ..ReadyState::default()
        };

        let mut state = agent(WebTraffic::Accepted, 0);
        assert!(state.takes_web_traffic(at(100)));
        assert!(!state.request_stop(at(100)) && !state.takes_web_traffic(at(100)));
        assert!(!state.request_stop(at(111)) && state.request_stop(at(112)));

        let mut state = agent(WebTraffic::Refused, 95);
        assert!(!state.request_stop(at(106)) && state.request_stop(at(107)));

        let mut state = agent(WebTraffic::Needed, 0);
        assert!(state.request_stop(at(100)) && state.takes_web_traffic(at(100)));
    }

    #[tokio::test]
    async fn a_web_port_is_ready_only_while_it_accepts_connections() {
        let ingress = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = ingress.local_addr().unwrap();
        let ready = Ready::default();
        let ask = async || ready.check_web_port(port).await.status();
        assert_eq!(ask().await, StatusCode::OK, "a restart of Muster sends nobody away");

        ready.set_web(WebTraffic::Refused);
        assert_eq!(ask().await, StatusCode::SERVICE_UNAVAILABLE, "it is no member");

        ready.set_web(WebTraffic::Accepted);
        assert_eq!(ask().await, StatusCode::OK);

        ready.record_k3s_stop();
        assert_eq!(ask().await, StatusCode::SERVICE_UNAVAILABLE);

        ready.set_web(WebTraffic::Accepted);
        let unopened = tokio::net::TcpSocket::new_v4().unwrap();
        unopened.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let answer = ready.check_web_port(unopened.local_addr().unwrap()).await;
        assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);

        let other = Request::get(format!("/ready/{}", port.port())).body(()).unwrap();
        assert!(ready.answer_for_web(&other, port.ip()).is_none());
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
        ready.record_k3s_stop();
        ready.set(true, false);
        assert_eq!(ask("/ready"), Some(StatusCode::OK));
        ready.set(true, true);
        assert_eq!(ask("/ready"), Some(StatusCode::SERVICE_UNAVAILABLE));
    }
}
