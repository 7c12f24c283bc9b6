//! The TCP listener on the gossip port, which serves the other machines.
//!
//! ```text
//! GET /ready       whether the API here takes requests  balance::Ready
//! GET /ready/80    whether a web port takes traffic     balance::Ready
//! GET /arrived     whether a new machine is ready       group
//! GET /status      this machine's status, encrypted     report::status_endpoint
//! GET /address     the servers, for a balancer          driver address
//! GET /token       the successor of a rotated token     driver token
//! GET /revisions   the cluster's settings               driver revisions
//! GET /programs/X  a new Muster                         driver muster_upgrade
//! GET /k3s/X       k3s, or its image archive            k3s::release::share
//! GET /backups/ID  a backup                             driver backups
//! ```
//!
//! A machine that was removed from the cluster is answered only under `/ready`. Until the list of removed machines
//! has been read, that applies to every caller.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use muster_config::K3S_TCP_PORTS;
use muster_core::types::{Instant, lock};
use muster_sys::edge::clock;
use muster_sys::edge::http::serve::TRANSFER_TIMEOUT;
use muster_sys::edge::http::serve::{
    Body, CallerAddress, Handler, HttpServer, PendingResponse, respond_now, response,
};
use tokio::sync::Notify;

use crate::balance::Ready;

/// How long this machine counts as rebooting after the request. Muster keeps running while the pods are stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(300);

/// A request handler. It returns `None` if the request is for another route.
pub type Route = Box<dyn Fn(&Request<Incoming>) -> Option<PendingResponse> + Send + Sync>;

pub fn route(answer: impl Fn(&Request<Incoming>) -> Option<Response<Body>> + Send + Sync + 'static) -> Route {
    Box::new(move |request| answer(request).map(respond_now))
}

/// The listener, and what it tells load balancers.
pub struct Listener {
    server: Option<HttpServer>,
    pub ready: Arc<Ready>,
    removed_addresses: Arc<Mutex<Option<BTreeSet<IpAddr>>>>,
    reboot_began: Option<Instant>,
    wake: Arc<Notify>,
}

impl Listener {
    pub(super) fn new(wake: &Arc<Notify>) -> Self {
        Self {
            server: None,
            ready: Arc::default(),
            removed_addresses: Arc::default(),
            reboot_began: None,
            wake: Arc::clone(wake),
        }
    }

    /// Must be called within a runtime.
    pub(super) fn begin(&mut self, port: u16, own_address: IpAddr, routes: Vec<Route>) {
        // Version 0.1.0 used the gossip port only for UDP, so an old configuration may name one of k3s's TCP ports.
        if K3S_TCP_PORTS.contains(&port) {
            let cause = format!("gossip-port is {port}, and k3s needs TCP port {port} itself");
            self.server = Some(HttpServer::failed(cause));
            return;
        }

        let (ready, removed_addresses) = (Arc::clone(&self.ready), Arc::clone(&self.removed_addresses));
        let handler: Handler = Arc::new(move |request| {
            if let Some(answer) = ready.answer(request) {
                return respond_now(answer);
            }
            if let Some(answer) = ready.answer_for_web(request, own_address) {
                return answer;
            }
            if let Some(refusal) = refuse_caller(request, lock(&removed_addresses).as_ref()) {
                return respond_now(refusal);
            }
            let answer = routes.iter().find_map(|route| route(request));
            answer.unwrap_or_else(|| respond_now(response(StatusCode::NOT_FOUND, "there is no such page\n")))
        });
        let address = SocketAddr::new(any_address(own_address), port);
        self.server = Some(HttpServer::start(address, handler, TRANSFER_TIMEOUT));
    }

    /// Sets the addresses of removed machines. `None` means that they are unknown, so every caller is refused.
    pub(super) fn set_removed_addresses(&self, addresses: Option<BTreeSet<IpAddr>>) {
        *lock(&self.removed_addresses) = addresses;
    }

    pub fn failure(&self) -> Option<String> {
        self.server.as_ref()?.failure()
    }

    /// Whether the load balancers have sent their clients elsewhere, so that k3s may stop. The first call
    /// announces the stop.
    pub(super) fn has_traffic_moved_away(&self) -> bool {
        let was_announced = self.ready.is_stop_announced();
        let may_stop = self.ready.may_stop();

        // If `may_stop` has just announced the stop, wake the loop, so that the floating address moves while this
        // server still answers.
        if !was_announced && self.ready.is_stop_announced() {
            self.wake.notify_one();
        }
        may_stop
    }

    pub(super) fn note_reboot(&mut self) {
        self.reboot_began = Some(clock::now());
    }

    pub fn is_rebooting(&self) -> bool {
        self.reboot_began.is_some_and(|at| clock::now() - at < SHUTDOWN_TIMEOUT)
    }
}

fn refuse_caller(request: &Request<Incoming>, removed: Option<&BTreeSet<IpAddr>>) -> Option<Response<Body>> {
    let Some(removed) = removed else {
        let text = "this machine has not read the record of removed machines. If that lasts, run there: muster why\n";
        return Some(response(StatusCode::SERVICE_UNAVAILABLE, text));
    };
    let caller = request.extensions().get::<CallerAddress>()?.0.ip().to_canonical();
    removed
        .contains(&caller)
        .then(|| response(StatusCode::FORBIDDEN, "this machine was removed from the cluster\n"))
}

pub fn any_address(own_address: IpAddr) -> IpAddr {
    if own_address.is_ipv4() { [0, 0, 0, 0].into() } else { [0_u16; 8].into() }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use muster_sys::edge::http::testing::ask;

    use super::*;
    use crate::engine::testing::{is_woken, with_engine};

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn a_caller_that_was_removed_or_may_have_been_gets_only_the_health_check() {
        let mut listener = Listener::new(&Arc::default());
        let page = route(|request| (request.uri().path() == "/page").then(|| response(StatusCode::OK, "")));
        listener.begin(0, LOOPBACK, vec![page]);
        listener.ready.set(true, false);
        let at = SocketAddr::new(LOOPBACK, listener.server.as_ref().unwrap().address().await.port());
        assert_eq!(listener.failure(), None);

        for (removed, statuses) in [
            (None, ["200", "503", "503"]),
            (Some(LOOPBACK), ["200", "403", "403"]),
            (Some([10, 0, 0, 9].into()), ["200", "200", "404"]),
        ] {
            listener.set_removed_addresses(removed.map(|address| [address].into()));
            for (path, status) in ["/ready", "/page", "/other"].into_iter().zip(statuses) {
                let answer = ask(at, &format!("GET {path} HTTP/1.0\r\n\r\n")).await;
                assert_eq!(answer.split(' ').nth(1), Some(status), "{removed:?}, {path}");
            }
        }
    }

    #[test]
    fn a_port_of_k3s_is_never_taken() {
        with_engine(async |real, _| {
            real.peers.listener.begin(6443, LOOPBACK, Vec::new());
            assert!(real.peers.listener.failure().unwrap().contains("k3s needs TCP port 6443"));
        });
    }

    #[test]
    fn the_announcement_of_a_stop_wakes_the_loop_once() {
        with_engine(async |_, _| {
            let wake = Arc::default();
            let listener = Listener::new(&wake);
            assert!(listener.has_traffic_moved_away() && !is_woken(&wake).await);

            listener.ready.set(true, false);
            listener.ready.answer(&Request::get("/ready").body(()).unwrap());
            for wakes in [true, false] {
                assert_eq!((listener.has_traffic_moved_away(), is_woken(&wake).await), (false, wakes));
            }
        });
    }

    #[test]
    fn a_reboot_that_has_not_come_in_five_minutes_is_over() {
        with_engine(async |real, _| {
            let listener = &mut real.peers.listener;
            assert!(!listener.is_rebooting());
            listener.note_reboot();
            for (seconds, is_rebooting) in [(299, true), (1, false)] {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                assert_eq!(listener.is_rebooting(), is_rebooting);
            }
        });
    }
}
