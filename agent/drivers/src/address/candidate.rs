//! The background task that takes part in the election for the floating address (virtual IP), and adds or removes
//! the address on the network interface. It runs on servers and on balancers (machines that only balance traffic).
//! When the address is "delegated", Keepalived assigns it instead. Otherwise the address has a short lifetime that the
//! holder keeps renewing, so the kernel removes it if Muster dies. The holder also runs a proxy for the API on it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::config::Engine;
use muster_core::types::{Instant, Rule, Why, lock};
use muster_daemon::balance::disconnect_when_quiet;
use muster_gossip::Mailbox;
use muster_policies::address::election::{
    ADDRESS_LIFETIME, ADVERT_INTERVAL, Conditions, Election, Fitness, Holder, Identity, MacAddress, Output,
};
use muster_sys::edge::address::floating::Interface;
use muster_sys::edge::clock;
use muster_sys::edge::net::sockets;
use tokio::sync::watch;

use super::api_proxy::{API_PORT, ApiProxy, HealthChecker};
use super::leftover::{self, LONG_LIFETIME};
use super::link::{Contacts, Link};
use super::programs;

/// Linux may remove the address this long before its lifetime ends.
const EXPIRY_MARGIN: Duration = Duration::from_millis(700);
/// How long a voluntary release of the address waits for requests to finish. New clients wait meanwhile.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a machine that does not hold the address checks that no other program has added it.
const FOREIGN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a machine that could not add the address leaves it to the others.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);
const API_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often in a row a balancer must fail to reach an API. One failure may come from an API that was just stopped.
const MAX_API_FAILURES: u32 = 3;

/// What the loop tells the task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CandidateInputs {
    pub(super) conditions: Conditions,
    /// Whether a cluster is known. Without one, no proxy runs: port 6443 must refuse connections, so that other
    /// machines can tell that no cluster exists.
    pub(super) knows_cluster: bool,
    /// Whether no other machine could take the address over. It then gets a long lifetime.
    pub(super) is_alone: bool,
    pub(super) ending: Option<Ending>,
}

/// Tells the task to end, and what becomes of the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Keep,
    Release,
}

/// What the task tells the loop.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Reading {
    pub(super) mac: Option<MacAddress>,
    /// The holder, and since when it is known.
    pub(super) holder: Option<(Holder, Instant)>,
    /// Whether this machine is disconnecting its clients, to release the address.
    pub(super) is_draining: bool,
    pub(super) fault: Option<Why>,
}

pub(super) struct Candidate {
    pub(super) address: IpAddr,
    pub(super) mailbox: Mailbox,
    pub(super) contacts: watch::Receiver<Contacts>,
    pub(super) checker: HealthChecker,
    pub(super) engine: Engine,
    /// Why HAProxy or Keepalived fails, if it does.
    pub(super) program_fault: Option<Arc<Mutex<Option<Why>>>>,
    pub(super) run_dir: PathBuf,
    pub(super) reading: watch::Sender<Reading>,
    /// Consecutive failures to reach an API through a balancer's own port.
    pub(super) api_failures: AtomicU32,
}

/// The address while it is on the interface.
struct Assigned {
    /// When the kernel removes the address.
    expires_at: Instant,
    renew_at: Instant,
    /// None where HAProxy listens at every address.
    proxy: Option<ApiProxy>,
}

/// Why a machine has stopped taking part in the election.
enum Exit {
    Ended,
    FoundForeignAddress,
}

/// Whether the address must be added or renewed now.
fn is_assignment_due(now: Instant, assigned: Option<&Assigned>, inputs: CandidateInputs) -> bool {
    // A task that is ending renews the address at once, with a lifetime that outlasts Muster.
    inputs.ending.is_some() || assigned.is_none_or(|assigned| now >= assigned.renew_at)
}

/// Stops the proxy of an address that stays here. Its clients reconnect, and reach k3s directly.
async fn end_proxy(assigned: Option<Assigned>) {
    if let Some(proxy) = assigned.and_then(|assigned| assigned.proxy?.into_proxy()) {
        proxy.end(DRAIN_TIMEOUT).await;
    }
}

/// Repeats the holder's advert, because a drain can outlast the time after which its successor would forget it.
async fn keep_advertising(link: &mut Link, election: &Election) -> std::convert::Infallible {
    loop {
        // Only ARP frames can fail, and none is sent.
        let _ = link.send(Output { advert: Some(election.advert()), ..Output::default() }, election).await;
        tokio::time::sleep(ADVERT_INTERVAL).await;
    }
}

impl Candidate {
    pub(super) async fn run(self, mut inputs: watch::Receiver<CandidateInputs>) {
        if !self.is_balancer() {
            return self.take_part(&mut inputs).await;
        }

        // A balancer also checks that its proxy reaches an API. Until a check passes, it assumes not.
        self.api_failures.store(MAX_API_FAILURES, Ordering::Relaxed);
        self.check_api().await;
        let checks = async {
            loop {
                tokio::time::sleep(API_CHECK_INTERVAL).await;
                self.check_api().await;
            }
        };
        tokio::select! {
            () = self.take_part(&mut inputs) => {}
            never = checks => never,
        }
    }

    async fn check_api(&self) {
        let programs_work = self.program_fault.as_ref().is_none_or(|fault| lock(fault).is_none());
        if programs_work
            && self.checker.is_api_ready(SocketAddr::new(self.checker.reader.own_address, API_PORT)).await
        {
            self.api_failures.store(0, Ordering::Relaxed);
        } else {
            self.api_failures.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Runs the election, and restarts it after every failure of the interface, until the loop ends this task.
    async fn take_part(&self, inputs: &mut watch::Receiver<CandidateInputs>) {
        let address = self.address;
        let mut assigned = None;
        loop {
            let fault = match Interface::of(address, self.checker.reader.own_address) {
                Err(error) => describe_unassigned(address, &error),
                // Without adverts from here, a holder takes this machine for a rival, and gives way.
                Ok(interface) if self.is_foreign(&assigned) => {
                    self.publish(interface.mac, None);
                    describe_foreign(address)
                }
                Ok(interface) => match self.elect(interface, inputs, &mut assigned).await {
                    Ok(Exit::Ended) => return,
                    Ok(Exit::FoundForeignAddress) => continue,
                    Err(error) => Why::new(
                        Rule::FloatingAddressFailed,
                        format!("cannot ask the network who has {address}: {error}"),
                        "check that the network interface is up. If the operation is not permitted, run muster \
                         up: it installs this version's unit",
                    ),
                },
            };
            self.report(Some(fault));

            if inputs.borrow().ending.is_some() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs rounds until the task must end. A round listens, decides, moves the address, and tells the others.
    async fn elect(
        &self,
        interface: Interface,
        updates: &mut watch::Receiver<CandidateInputs>,
        assigned: &mut Option<Assigned>,
    ) -> io::Result<Exit> {
        let floating = SocketAddr::new(self.address, self.checker.gossip_port);
        let mut link = Link::open(interface.clone(), floating, self.mailbox.clone(), self.contacts.clone())?;
        let began = clock::now();
        let mut election = self.begin_election(began, interface.mac, assigned);
        let mut paused_until = Instant::ZERO;
        let mut foreign_check_at = began + FOREIGN_CHECK_INTERVAL;

        loop {
            let now = clock::now();
            let inputs = *updates.borrow_and_update();
            assigned.take_if(|assigned| now >= assigned.expires_at);
            if now >= foreign_check_at {
                foreign_check_at = now + FOREIGN_CHECK_INTERVAL;
                if self.is_foreign(assigned) {
                    return Ok(Exit::FoundForeignAddress);
                }
            }
            let is_held = self.is_held(assigned);

            // A task that is ending withdraws from the election, so that it is not chosen as a successor.
            let withdraws = inputs.ending.is_some() && !is_held && !election.is_handing_over();
            let is_paused = now < paused_until;
            let fitness = if withdraws || is_paused { None } else { self.rate_fitness(inputs) };
            let conditions =
                Conditions { fitness, lacks_carrier: interface.lacks_carrier(), ..inputs.conditions };
            let heard = link.take_heard()?;
            let wants_address = election.decide(now, conditions, is_held, heard);

            if self.is_delegated() {
                programs::set_address_elsewhere(&self.run_dir, !wants_address);
            } else if wants_address {
                if is_assignment_due(now, assigned.as_ref(), inputs)
                    && let Err(error) = self.add_or_renew(&interface, assigned, inputs)
                {
                    paused_until = now + FAILURE_PAUSE;
                    self.report(Some(describe_unassigned(self.address, &error)));
                }
            } else if let Some(Assigned { proxy, .. }) = assigned.take() {
                if election.is_reached() == Some(false) {
                    tracing::warn!(address = %self.address, "other machines cannot connect to the floating address here");
                }
                // Waiting for clients is of no use while another machine has the address, too, or none can reach it.
                let has_clients = !election.has_rival() && election.is_reached() != Some(false);
                let drain_timeout =
                    if has_clients && !conditions.lacks_carrier { DRAIN_TIMEOUT } else { Duration::ZERO };
                tokio::select! {
                    biased;
                    () = self.remove(&interface, proxy, drain_timeout) => {}
                    never = keep_advertising(&mut link, &election) => match never {},
                }
            }

            let now = clock::now();
            let output = election.finish_round(now, self.is_held(assigned));
            link.send(output, &election).await?;
            // During a pause, the failure that caused it stays in the report.
            if now >= paused_until {
                self.report(self.find_fault(&election, &interface));
            }
            self.publish(interface.mac, election.holder());

            if inputs.ending.is_some() && !election.is_handing_over() {
                end_proxy(assigned.take()).await;
                return Ok(Exit::Ended);
            }
            tokio::select! {
                waited = link.wait() => waited?,
                changed = updates.changed() => if changed.is_err() { return Ok(Exit::Ended) },
                () = tokio::time::sleep(election.next_round() - clock::now()) => {}
            }
        }
    }

    /// Creates the election's state, and brings `assigned` in line with what is on the interface.
    fn begin_election(&self, began: Instant, mac: MacAddress, assigned: &mut Option<Assigned>) -> Election {
        // Take over an address that an earlier run has left on the interface.
        let is_on_interface = leftover::is_assigned(self.address);
        if !is_on_interface {
            *assigned = None;
        } else if !self.is_delegated() && assigned.is_none() {
            let expires_at = began + ADDRESS_LIFETIME;
            *assigned = Some(Assigned { expires_at, renew_at: began, proxy: None });
        }
        let node = self.checker.reader.own_address;
        let identity = Identity { node, mac, is_delegated: self.is_delegated() };
        Election::new(began, identity, is_on_interface)
    }

    fn is_balancer(&self) -> bool {
        self.checker.server_list.is_some()
    }

    fn is_delegated(&self) -> bool {
        self.engine == Engine::HaproxyKeepalived
    }

    /// Whether a program that Muster does not manage has put the address on this machine.
    fn is_foreign(&self, assigned: &Option<Assigned>) -> bool {
        assigned.is_none() && !self.is_delegated() && leftover::is_foreign(&self.run_dir, self.address)
    }

    fn is_held(&self, assigned: &Option<Assigned>) -> bool {
        if self.is_delegated() { leftover::is_assigned(self.address) } else { assigned.is_some() }
    }

    /// How suitable this machine is as the holder; `None` if it is no candidate. A balancer adds whether it
    /// reaches an API.
    fn rate_fitness(&self, inputs: CandidateInputs) -> Option<Fitness> {
        if inputs.ending == Some(Ending::Release) {
            return None;
        }
        let fitness = inputs.conditions.fitness?;
        if !self.is_balancer() {
            return Some(fitness);
        }

        let has_api = self.api_failures.load(Ordering::Relaxed) < MAX_API_FAILURES;
        Some(Fitness { is_working_balancer: has_api, has_api, ..fitness })
    }

    fn find_fault(&self, election: &Election, interface: &Interface) -> Option<Why> {
        let address = self.address;
        if election.is_isolated() {
            return Some(Why::new(
                Rule::FloatingAddressFailed,
                format!(
                    "this machine does not take {address}, because it receives nothing on {}",
                    interface.name
                ),
                "check the cable and the switch's port. Muster continues when any neighbour answers",
            ));
        }
        election.is_unreachable().then(|| {
            Why::new(
                Rule::FloatingAddressUnreachable,
                format!(
                    "the floating address {address} has a holder, but other machines cannot connect to it"
                ),
                "allow the address on the port of every server. Proxmox: the IP filter \
                 (ipfilter-net0). OpenStack: allowed address pairs. vSphere with NSX: SpoofGuard. A \
                 switch: Dynamic ARP Inspection and IP Source Guard",
            )
        })
    }

    /// Adds the address, or renews its lifetime. It first starts or stops the proxy, as needed.
    fn add_or_renew(
        &self,
        interface: &Interface,
        assigned: &mut Option<Assigned>,
        inputs: CandidateInputs,
    ) -> io::Result<()> {
        let is_new = assigned.is_none();
        let mut proxy = assigned.take().and_then(|assigned| assigned.proxy);
        let needs_proxy = inputs.knows_cluster && self.engine == Engine::Muster;
        if !needs_proxy {
            proxy = None;
        } else if proxy.is_none() {
            proxy = Some(ApiProxy::begin(self.checker.clone(), self.address));
        }

        let lifetime =
            if inputs.is_alone || inputs.ending.is_some() { LONG_LIFETIME } else { ADDRESS_LIFETIME };
        leftover::record(&self.run_dir, self.address);
        let now = clock::now();
        interface.add_address(self.address, lifetime.as_secs() as u32)?;

        if is_new {
            tracing::info!(address = %self.address, interface = %interface.name, "this machine holds the floating address now");
        }
        let expires_at = now + lifetime - EXPIRY_MARGIN;
        *assigned = Some(Assigned { expires_at, renew_at: now + ADVERT_INTERVAL, proxy });
        Ok(())
    }

    /// Disconnects clients, then removes the address. In the other order, no packet could tell them to reconnect.
    async fn remove(&self, interface: &Interface, proxy: Option<ApiProxy>, drain_timeout: Duration) {
        let endpoint = SocketAddr::new(self.address, API_PORT);
        self.update(|reading| reading.is_draining = true);
        // The port stays taken until the address is gone, or k3s would accept the clients that reconnect.
        let _port = match proxy.and_then(ApiProxy::into_proxy) {
            Some(proxy) => Some(proxy.drain(drain_timeout).await),
            None => {
                disconnect_when_quiet(endpoint, |_| true, drain_timeout).await;
                None
            }
        };
        if let Err(error) = sockets::abort_incoming(endpoint) {
            tracing::warn!(address = %self.address, %error, "some clients of the API were not disconnected");
        }

        match interface.remove_address(self.address) {
            Ok(()) => {
                leftover::forget(&self.run_dir);
                tracing::info!(address = %self.address, "this machine gave the floating address up");
            }
            Err(error) => {
                tracing::warn!(address = %self.address, %error, "the floating address was not removed")
            }
        }
    }

    fn publish(&self, mac: MacAddress, holder: Option<Holder>) {
        self.update(|reading| {
            let since = match (reading.holder, holder) {
                (Some((old, since)), Some(new)) if old.mac() == new.mac() => since,
                _ => clock::now(),
            };
            reading.mac = Some(mac);
            reading.holder = holder.map(|holder| (holder, since));
            reading.is_draining = false;
        });
    }

    fn report(&self, fault: Option<Why>) {
        self.update(|reading| {
            if let Some(why) = &fault
                && reading.fault != fault
            {
                tracing::warn!(rule = %why.rule, "{}", why.detail);
            }
            reading.fault = fault;
        });
    }

    fn update(&self, change: impl FnOnce(&mut Reading)) {
        let has_changed = self.reading.send_if_modified(|reading| {
            let before = reading.clone();
            change(reading);
            *reading != before
        });
        if has_changed {
            self.checker.reader.wake.notify_one();
        }
    }
}

fn describe_foreign(address: IpAddr) -> Why {
    Why::new(
        Rule::FloatingAddressTaken,
        format!(
            "another program, such as kube-vip, has put {address} (api.floating-address) on this machine"
        ),
        "Muster leaves it there, and takes over once it is gone. Remove that program, or keep it and run: muster \
         config unset api.floating-address. See docs/adopt.md#other-tools",
    )
}

fn describe_unassigned(address: IpAddr, cause: &impl std::fmt::Display) -> Why {
    Why::new(
        Rule::FloatingAddressFailed,
        format!("this machine cannot take {address}: {cause}"),
        "set an address in the network of the nodes",
    )
}

#[cfg(test)]
mod tests;
