//! Asks for the site from the lab's switch. Each request has a connection of its own, and is not repeated.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::Result;
use muster_core::types::lock;

use super::balancer::{Balancer, HealthCheck};
use super::report::{Report, Route, Visit};
use super::{PAGE, QUIET_TIME, RESOLVED, plain};
use crate::host::Host;
use crate::net::Net;
use crate::wire::{GOSSIP, on_switch};
use crate::worker::Worker;

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const WEB_PORT: u16 = 80;

#[derive(Debug)]
struct State {
    balancer: Balancer,
    last_failure: Instant,
    /// The start of the next report.
    since: Instant,
    visits: Vec<Visit>,
    events: Vec<(Instant, String)>,
}

/// A visitor who asks until it is dropped.
#[derive(Debug)]
pub struct Visitor {
    state: Arc<Mutex<State>>,
    _worker: Worker,
}

impl Visitor {
    /// # Errors
    /// The switch's namespace cannot be entered.
    pub fn start(net: &Net, floating_address: Option<&'static str>, check: HealthCheck) -> Result<Self> {
        let state = Arc::new(Mutex::new(State {
            balancer: Balancer::default(),
            last_failure: Instant::now(),
            since: Instant::now(),
            visits: Vec::new(),
            events: Vec::new(),
        }));

        let shared = Arc::clone(&state);
        let mut next_check = Instant::now();
        let step = move || {
            sleep(REQUEST_INTERVAL);
            if Instant::now() >= next_check {
                next_check += CHECK_INTERVAL;
                let addresses = lock(&shared).balancer.addresses();
                for address in addresses {
                    start_check(Arc::clone(&shared), check, address);
                }
            }

            let chosen = lock(&shared).balancer.choose();
            if let Some(address) = chosen {
                start_visit(Arc::clone(&shared), Route::Balancer, address);
            }
            if let Some(address) = floating_address {
                start_visit(Arc::clone(&shared), Route::FloatingAddress, address.to_owned());
            }
        };

        // A new thread inherits the namespace.
        Ok(Self { state, _worker: on_switch(net, || Ok(Worker::repeat(step)))? })
    }

    /// Names the machines that the balancer checks.
    pub fn set_machines(&self, machines: &[Host]) {
        lock(&self.state).balancer.set_targets(machines.iter().map(Host::address).collect());
    }

    pub fn is_served(&self) -> bool {
        lock(&self.state).last_failure.elapsed() >= QUIET_TIME
    }

    /// Sums up the requests that have ended since the last report.
    pub fn take_report(&self) -> Report {
        let mut state = lock(&self.state);
        let since = std::mem::replace(&mut state.since, Instant::now());
        let mut report =
            Report::new(std::mem::take(&mut state.visits), std::mem::take(&mut state.events), since);
        report.has_dropped_all = std::mem::take(&mut state.balancer.has_dropped_all);
        report
    }
}

fn start_visit(state: Arc<Mutex<State>>, route: Route, address: String) {
    spawn(move || {
        let began = Instant::now();
        let failure = match fetch(&address, WEB_PORT, PAGE) {
            Ok(page) if page.contains(RESOLVED) || page.contains(plain::TEXT) => None,
            Ok(_) => Some("the pod resolves no name".to_owned()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Some("no answer in time".to_owned()),
            Err(error) => Some(error.to_string()),
        };

        let ended = Instant::now();
        let mut state = lock(&state);
        if failure.is_some() {
            state.last_failure = ended;
        }
        state.visits.push(Visit { route, address, began, ended, failure });
    });
}

fn start_check(state: Arc<Mutex<State>>, check: HealthCheck, address: String) {
    spawn(move || {
        let result = match check {
            HealthCheck::Muster => fetch(&address, GOSSIP, &format!("/ready/{WEB_PORT}")).map(drop),
            HealthCheck::Connect => connect(&address, WEB_PORT).map(drop),
        };

        let mut state = lock(&state);
        if state.balancer.record_check(&address, result.is_ok()) {
            let change = result.map_or_else(|error| format!("dropped ({error})"), |()| "admitted".to_owned());
            state.events.push((Instant::now(), format!("{address} is {change}")));
        }
    });
}

fn connect(address: &str, port: u16) -> io::Result<TcpStream> {
    let address: IpAddr = address.parse().map_err(io::Error::other)?;
    TcpStream::connect_timeout(&SocketAddr::new(address, port), ANSWER_TIMEOUT)
}

/// Returns an answer with the status 200, with its headers.
fn fetch(address: &str, port: u16, path: &str) -> io::Result<String> {
    let began = Instant::now();
    let mut stream = connect(address, port)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT.saturating_sub(began.elapsed()).max(REQUEST_INTERVAL)))?;
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes(),
    )?;

    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    match answer.split(' ').nth(1) {
        Some("200") => Ok(answer),
        Some(status) => Err(io::Error::other(format!("status {status}"))),
        None => Err(io::Error::other("closed without an answer")),
    }
}
