//! The floating address. The Lease holder assigns it to an interface with a lifetime that ends with the
//! renewal. If the agent dies, hangs or is cut off, the kernel removes the address before another machine may
//! take it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::api_proxy::{ApiProxy, HealthChecker};
use super::lease_relay::{LeaseRelay, RelayClient};
use super::programs::{self, Programs};
use crate::config::{Engine, Settings};
use crate::decide::Fault;
use crate::decide::address;
use crate::decide::heal::Holder as LeaseHolder;
use crate::edge::address::floating::{NetworkCard, address_in_use};
use crate::edge::address::neighbour::Hardware;
use crate::edge::clock;
use crate::edge::net::netif;
use crate::edge::systemd::Init;
use crate::edge::task::spawn;
use crate::engine::heal::survey::Surveyor;
use crate::k3s::lease::{FLOATING, FLOATS, LeaseTracker};
use crate::report::StatusFloating;
use crate::types::{Known, Why, lock};

/// How often the Lease is read.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How many announcements go out at first, and after how many checks they are repeated, because switches
/// forget.
const ANNOUNCEMENTS: (u32, u32) = (6, 10);
/// The timeout for releasing the Lease. After it, the Lease is left to expire.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The kernel may remove the address this much early, so clients must be disconnected by then.
const EXPIRY_MARGIN: Duration = Duration::from_millis(700);
/// A holder counts as live if it renewed within this time. It renews every second.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long an answer from another machine counts.
const FOREIGN_TIMEOUT: Duration = Duration::from_secs(20);
/// How often in a row a balancer must fail to reach an API before it leaves the address to others.
const MAX_FAILURES: u32 = 3;
/// How long a voluntary release of the address waits for clients to become idle.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(700);

/// The floating address and its background task.
pub(crate) struct Floating {
    address: Option<IpAddr>,
    /// The port of the readiness page.
    page: u16,
    /// The cluster's servers. Clients are proxied to them, and the Lease is released through them when the
    /// local k3s is down.
    servers: watch::Sender<BTreeSet<IpAddr>>,
    state: Arc<Mutex<FloatingState>>,
    task: Option<FloatingTask>,
    /// A balancer's proxy at its own address. It runs whichever machine holds the floating one.
    own: Option<LocalProxy>,
    engine: Engine,
    init: Arc<dyn Init>,
    run_dir: PathBuf,
    /// Answers balancers on a server.
    pub(crate) relay: Arc<LeaseRelay>,
    /// Asks servers on a balancer.
    pub(crate) relay_client: RelayClient,
}

/// The proxy at a balancer's own address.
enum LocalProxy {
    Muster(ApiProxy),
    Others(Programs),
}

struct FloatingTask {
    stop: Option<oneshot::Sender<()>>,
    ended: JoinHandle<()>,
}

#[derive(Default)]
struct FloatingState {
    holder: Option<(String, Duration)>,
    fault: Option<Fault>,
    /// When another machine last answered at the address.
    foreign: Option<Duration>,
}

impl FloatingState {
    /// Whether another one holds it now.
    fn turn(&mut self, id: Option<&str>) -> bool {
        let turned = self.holder.as_ref().map(|(id, _)| id.as_str()) != id;
        if turned {
            self.holder = id.map(|id| (id.to_owned(), clock::since_boot()));
        }
        // The new holder has found the address free, and has its own failures.
        if turned && id.is_some() {
            (self.foreign, self.fault) = (None, None);
        }
        turned
    }

    /// The probes end as soon as the Lease is renewed: it was the holder that answered.
    fn expire_foreign(&mut self, now: Duration) {
        if self.foreign.is_some_and(|at| now.saturating_sub(at) >= FOREIGN_TIMEOUT) {
            self.forget_foreign();
        }
    }

    fn forget_foreign(&mut self) {
        self.foreign = None;
        self.fault.take_if(|fault| matches!(fault, Fault::AddressTaken { .. }));
    }
}

impl Floating {
    pub(crate) fn new(
        settings: &Settings,
        init: &Arc<dyn Init>,
        relay: Arc<LeaseRelay>,
        relay_client: RelayClient,
    ) -> Self {
        Self {
            address: settings.floating_address,
            page: settings.gossip_port,
            servers: watch::Sender::default(),
            state: Arc::default(),
            task: None,
            own: None,
            engine: settings.engine,
            init: Arc::clone(init),
            run_dir: settings.run_dir.clone(),
            relay,
            relay_client,
        }
    }

    /// The servers of the cluster, as this machine knows them.
    pub(crate) fn servers(&self) -> BTreeSet<IpAddr> {
        self.servers.borrow().clone()
    }

    /// Updates the cluster's servers. An empty set keeps the previous ones.
    pub(crate) fn learn(&self, servers: BTreeSet<IpAddr>) {
        if !servers.is_empty() {
            self.servers.send_replace(servers);
        }
    }

    /// Whether this machine competes for the address, or proxies at its own.
    pub(crate) fn works(&self) -> bool {
        let holds = |task: &FloatingTask| task.stop.is_some() && !task.ended.is_finished();
        self.task.as_ref().is_some_and(holds) || self.address.is_none() && self.own.is_some()
    }

    /// Competes for the address, or releases it.
    pub(crate) fn keep(&mut self, may: bool, who: &Surveyor, balances: bool) {
        let checker = || HealthChecker {
            who: who.clone(),
            relay_client: balances.then(|| self.relay_client.clone()),
            page: self.page,
            heard: self.servers.subscribe(),
        };
        let engine = if balances { self.engine } else { Engine::Muster };
        if balances {
            match (self.own.take(), may) {
                (None, true) if engine == Engine::Muster => {
                    self.own = Some(LocalProxy::Muster(ApiProxy::begin(checker(), who.own)));
                }
                (None, true) => {
                    let floating = self.address.filter(|_| engine == Engine::HaproxyKeepalived);
                    let programs = Programs::begin(
                        checker(),
                        self.relay_client.clone(),
                        floating,
                        &self.run_dir,
                        &self.init,
                    );
                    self.own = Some(LocalProxy::Others(programs));
                }
                (Some(LocalProxy::Others(programs)), false) => programs.end(),
                (_, false) => {}
                (own, true) => self.own = own,
            }
        }
        let Some(address) = self.address else { return };
        // A task that is releasing the address must finish before the next one starts.
        self.task.take_if(|task| task.ended.is_finished());
        match (&mut self.task, may) {
            (Some(task), false) => drop(task.stop.take()),
            (None, true) => {
                let (stop, stopped) = oneshot::channel();
                let state = Arc::clone(&self.state);
                let programs = match &self.own {
                    Some(LocalProxy::Others(programs)) => Some(programs.fault()),
                    _ => None,
                };
                let holder = AddressHolder {
                    who: who.clone(),
                    checker: checker(),
                    address,
                    engine,
                    programs,
                    failed: AtomicU32::new(MAX_FAILURES),
                    run_dir: self.run_dir.clone(),
                    state,
                };
                self.task = Some(FloatingTask { stop: Some(stop), ended: spawn(holder.run(stopped)) });
            }
            _ => {}
        }
    }

    /// Releases the address before k3s or this agent stops.
    pub(crate) async fn stop(&mut self) {
        if let Some(mut task) = self.task.take() {
            drop(task.stop.take());
            // The task has its own timeout.
            let _ = task.ended.await;
        }
    }

    /// Records the Lease holder while this server does not read the Lease itself.
    pub(crate) fn record_holder(&mut self, holder: &str) {
        self.task.take_if(|task| task.ended.is_finished());
        if self.task.is_none() {
            lock(&self.state).turn(Some(holder).filter(|id| !id.is_empty()));
        }
    }

    /// The holder, as far as this machine knows. `name` maps an identity to a machine's name.
    pub(crate) fn status(
        &self,
        now: Duration,
        name: impl Fn(&str) -> Option<String>,
    ) -> Option<StatusFloating> {
        let holder = lock(&self.state).holder.clone();
        let since = holder.as_ref().map(|(_, since)| now.saturating_sub(*since).as_secs());
        let holder = holder.map(|(id, _)| name(&id).unwrap_or(id));
        Some(StatusFloating { address: self.address?, holder, since_seconds: since })
    }

    /// Why the address does not work, if it does not.
    pub(crate) fn why(&self) -> Option<Why> {
        let own = match &self.own {
            Some(LocalProxy::Muster(proxy)) => proxy.failure().map(Fault::BalancerPortTaken),
            Some(LocalProxy::Others(programs)) => lock(&programs.fault()).clone(),
            None => None,
        };
        Some(own.or_else(|| lock(&self.state).fault.clone())?.why())
    }
}

/// The hardware address of the machine that has this address on the LAN; an error if the probe failed.
pub(crate) async fn holder(address: IpAddr, node: IpAddr) -> anyhow::Result<Option<Hardware>> {
    Ok(tokio::task::spawn_blocking(move || NetworkCard::of(address, node)?.holder(address)).await??)
}

/// Sleeps until the given time since boot, or forever without one.
async fn until(moment: Option<Duration>) {
    match moment {
        Some(moment) => tokio::time::sleep(moment.saturating_sub(clock::since_boot())).await,
        None => std::future::pending().await,
    }
}

struct AddressHolder {
    who: Surveyor,
    checker: HealthChecker,
    address: IpAddr,
    /// The kind of proxy.
    engine: Engine,
    /// Why HAProxy or Keepalived fails, if it does.
    programs: Option<Arc<Mutex<Option<Fault>>>>,
    /// Consecutive failures to reach an API through this balancer's own port. It starts high.
    failed: AtomicU32,
    run_dir: PathBuf,
    state: Arc<Mutex<FloatingState>>,
}

/// The address while it is assigned to a local interface.
struct AssignedAddress {
    card: NetworkCard,
    /// How often it was assigned.
    times: u32,
    /// When the kernel removes the address.
    ends: Duration,
    /// None where HAProxy listens at every address.
    proxy: Option<ApiProxy>,
}

impl AddressHolder {
    /// Runs until it is told to stop or its owner is dropped.
    async fn run(self, mut stopped: oneshot::Receiver<()>) {
        let (mut memory, mut held) = (LeaseTracker::of(FLOATS), None::<AssignedAddress>);
        loop {
            let ends = held.as_ref().map(|held| held.ends);
            tokio::select! {
                biased;
                _ = &mut stopped => break,
                () = until(ends) => {
                    // The result of a renewal in flight is unknown.
                    memory.lost();
                    self.leave(&mut held, Duration::ZERO).await;
                }
                () = self.turn(&mut memory, &mut held) => {}
            }
            tokio::select! {
                biased;
                _ = &mut stopped => break,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
        self.leave(&mut held, DRAIN_TIMEOUT).await;
        self.end_hold().await;
        let mut state = lock(&self.state);
        (state.holder, state.fault) = (None, None);
    }

    async fn turn(&self, memory: &mut LeaseTracker, held: &mut Option<AssignedAddress>) {
        lock(&self.state).expire_foreign(clock::since_boot());
        // A holder releases the Lease only after the address. A probe would only make the gap longer.
        let has_live_holder = memory.holder().is_some_and(|id| !id.is_empty())
            && memory.silent(clock::since_boot()) < HOLDER_TIMEOUT;
        let seen = match &self.checker.relay_client {
            None => self.who.lease(FLOATING, memory, async || has_live_holder || self.is_free().await).await,
            Some(relay_client) => match self.asks(relay_client).await {
                Some(seen) => seen,
                None => {
                    self.leave(held, Duration::ZERO).await;
                    return self.end_hold().await;
                }
            },
        };
        if !matches!(seen, Known::Unknown(_)) {
            self.note(seen.yes().map(|holder| holder.id.as_str()).filter(|id| !id.is_empty()));
        }
        match address::until(&seen, &self.who.id) {
            Known::Yes(until) => self.give(until, held),
            Known::Absent => self.leave(held, Duration::ZERO).await,
            // The address's lifetime keeps running in the kernel.
            Known::Unknown(_) => {}
        }
    }

    /// Requests the Lease from the servers, as a balancer. `None` if this machine must not assign the
    /// address: its own port reaches no API, or Keepalived decides.
    async fn asks(&self, relay_client: &RelayClient) -> Option<Known<LeaseHolder>> {
        let servers = self.checker.servers();
        let able = self.is_able().await;
        let follows = self.engine == Engine::HaproxyKeepalived;
        let here = follows && !netif::lacks(self.address);
        let may = async { if follows { here } else { self.is_free().await } };
        let seen = match relay_client.lease(&servers, able, may).await {
            Known::Yes(seen) => seen,
            // What another machine had a moment ago counts no more.
            _ if follows => return None,
            Known::Absent => return Some(Known::Absent),
            Known::Unknown(unread) => return Some(Known::Unknown(unread)),
        };
        if follows {
            let other =
                seen.holder.id != self.who.id && !seen.holder.id.is_empty() && seen.silent < HOLDER_TIMEOUT;
            programs::yields(&self.run_dir, other);
        }
        self.note(Some(seen.holder.id.as_str()).filter(|id| !id.is_empty()));
        (able && !follows).then_some(Known::Yes(seen.holder))
    }

    /// Whether connections to this balancer reach an API. A single failure may come from an API that was just
    /// stopped.
    async fn is_able(&self) -> bool {
        let own = SocketAddr::new(self.who.own, 6443);
        let fits = self.programs.as_ref().is_none_or(|fault| lock(fault).is_none());
        if fits && self.checker.takes_requests(own).await {
            self.failed.store(0, Ordering::Relaxed);
            return true;
        }
        self.failed.fetch_add(1, Ordering::Relaxed) < MAX_FAILURES
    }

    /// Whether nobody on the LAN has the address. If the probe fails, the Lease alone decides.
    async fn is_free(&self) -> bool {
        let address = self.address;
        let Ok(Some(hardware)) = holder(address, self.who.own).await else {
            lock(&self.state).forget_foreign();
            return true;
        };
        // The first time, the address may belong to a server that was faster.
        if lock(&self.state).foreign.replace(clock::since_boot()).is_none() {
            return false;
        }
        let (by, advice) = address_in_use(address, hardware);
        self.report(Fault::AddressTaken { by, advice });
        false
    }

    /// Assigns the address for the time that is left of the renewal.
    fn give(&self, until: Duration, held: &mut Option<AssignedAddress>) {
        // Whole seconds, rounded down: never longer than the Lease. An agent that hung has no time left, and
        // must not report the address as its own.
        let now = clock::since_boot();
        let seconds = until.saturating_sub(now).as_secs() as u32;
        if seconds == 0 {
            return;
        }
        let had = match held.take() {
            Some(held) => Ok(held),
            None => NetworkCard::of(self.address, self.who.own).map(|card| {
                let muster = self.engine == Engine::Muster;
                let proxy = muster.then(|| ApiProxy::begin(self.checker.clone(), self.address));
                AssignedAddress { card, times: 0, ends: now, proxy }
            }),
        };
        let given = had.and_then(|had| had.card.add_address(self.address, seconds).map(|()| had));
        let AssignedAddress { card, times, proxy, .. } = match given {
            Ok(given) => given,
            Err(error) => {
                return self
                    .report(Fault::AddressNotAssigned { address: self.address, cause: error.to_string() });
            }
        };
        if times == 0 {
            tracing::info!(address = %self.address, card = %card.name, "this machine holds the floating address now");
        }
        if times < ANNOUNCEMENTS.0 || times % ANNOUNCEMENTS.1 == 0 {
            match card.announce(self.address) {
                Ok(()) => drop(lock(&self.state).fault.take()),
                Err(error) => {
                    self.report(Fault::AddressNotAnnounced {
                        address: self.address,
                        cause: error.to_string(),
                    });
                }
            }
        }
        let ends = now + Duration::from_secs(seconds.into()).saturating_sub(EXPIRY_MARGIN);
        *held = Some(AssignedAddress { card, times: times + 1, ends, proxy });
    }

    /// Disconnects clients, then removes the address. Afterwards no packet could reach them from it.
    async fn leave(&self, held: &mut Option<AssignedAddress>, patience: Duration) {
        let Some(AssignedAddress { card, proxy, .. }) = held.take() else { return };
        if let Some(proxy) = proxy {
            proxy.end(patience).await;
        }
        match card.remove_address(self.address) {
            Ok(()) => tracing::info!(address = %self.address, "this machine gave the floating address up"),
            Err(error) => {
                tracing::warn!(address = %self.address, %error, "the kernel takes it away in a few seconds")
            }
        }
    }

    /// Releases the Lease if this machine holds it, but only after the address is gone: the next holder
    /// assigns it at once.
    async fn end_hold(&self) {
        let held = lock(&self.state).holder.as_ref().is_some_and(|(id, _)| *id == self.who.id);
        if held && netif::lacks(self.address) {
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, self.give_back()).await;
        }
    }

    /// Releases the Lease through the API of this server or another one.
    async fn give_back(&self) {
        let servers = self.checker.servers();
        if let Some(relay_client) = &self.checker.relay_client {
            return relay_client.give_back(&servers).await;
        }
        let others = servers.into_iter().filter(|one| *one != self.who.own);
        for address in std::iter::once(self.who.loopback).chain(others) {
            if self.who.give_back(FLOATING, FLOATS.duration, SocketAddr::new(address, 6443)).await {
                return;
            }
        }
    }

    fn note(&self, id: Option<&str>) {
        if lock(&self.state).turn(id) {
            self.who.wake.notify_one();
        }
    }

    fn report(&self, fault: Fault) {
        let mut state = lock(&self.state);
        if state.fault.as_ref() != Some(&fault) {
            let why = fault.why();
            tracing::warn!(rule = %why.rule, "{}", why.detail);
            state.fault = Some(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address_taken() -> FloatingState {
        let fault = Fault::AddressTaken { by: String::new(), advice: "" };
        FloatingState { holder: None, fault: Some(fault), foreign: Some(Duration::ZERO) }
    }

    #[test]
    fn a_server_that_was_faster_is_not_reported_as_a_stranger() {
        let mut state = address_taken();
        state.turn(None);
        assert!(state.fault.is_some());
        state.turn(Some("faster"));
        assert!(state.foreign.is_none() && state.fault.is_none());
    }

    #[test]
    fn a_stranger_is_reported_only_while_it_answers() {
        let mut state = address_taken();
        state.expire_foreign(FOREIGN_TIMEOUT / 2);
        assert!(state.fault.is_some());
        state.expire_foreign(FOREIGN_TIMEOUT);
        assert!(state.foreign.is_none() && state.fault.is_none());
    }
}
