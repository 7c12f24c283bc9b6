//! The TCP listener on the gossip port, which serves the other machines.
//!
//! ```text
//! GET /ready       whether the API here takes requests  balance::Ready
//! GET /ready/80    whether a web port takes traffic     balance::Ready
//! GET /arrived     whether a new machine is ready       group
//! GET /status      this machine's status, encrypted     report::status_endpoint
//! GET /address     the servers, for a balancer          features::address
//! GET /token       the successor of a rotated token     features::token
//! GET /revisions   the cluster's settings               features::revisions
//! GET /programs/X  a new Muster                         features::muster_upgrade
//! GET /k3s/X       k3s, or its image archive            k3s::release::share
//! GET /backups/ID  a backup                             features::backups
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
use muster_k3s::backup::exchange::CONNECTION_TIMEOUT;
use muster_sys::edge::clock;
use muster_sys::edge::http::serve::{
    Body, CallerAddress, Handler, HttpServer, PendingResponse, respond_now, response,
};
use tokio::sync::Notify;

use crate::balance::Ready;

/// How long this machine counts as rebooting after the request. Muster keeps running while the pods are stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(300);

/// A request handler. It returns `None` if the request is for another route.
pub(crate) type Route = Box<dyn Fn(&Request<Incoming>) -> Option<PendingResponse> + Send + Sync>;

pub(crate) fn route(
    answer: impl Fn(&Request<Incoming>) -> Option<Response<Body>> + Send + Sync + 'static,
) -> Route {
    Box::new(move |request| answer(request).map(respond_now))
}

/// The listener, and what it tells load balancers.
pub(crate) struct Listener {
    server: Option<HttpServer>,
    pub(crate) ready: Arc<Ready>,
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
        self.server = Some(HttpServer::start(address, handler, CONNECTION_TIMEOUT));
    }

    /// Sets the addresses of removed machines. `None` means that they are unknown, so every caller is refused.
    pub(super) fn set_removed_addresses(&self, addresses: Option<BTreeSet<IpAddr>>) {
        *lock(&self.removed_addresses) = addresses;
    }

    pub(crate) fn failure(&self) -> Option<String> {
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

    pub(crate) fn is_rebooting(&self) -> bool {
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

pub(crate) fn any_address(own_address: IpAddr) -> IpAddr {
    if own_address.is_ipv4() { [0, 0, 0, 0].into() } else { [0_u16; 8].into() }
}
