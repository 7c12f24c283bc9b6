//! The sweep sends an encrypted probe to every address of the local network, or of configured networks, at a
//! limited rate. Only machines with the key answer. With IPv6, one probe to a link-local multicast group
//! reaches them all.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use async_trait::async_trait;
use muster_core::config::discovery::{Cidr, SweepNetwork, SweepSettings, is_public};
use muster_core::discovery::pace::Pace;
use muster_gossip::Prober;
use muster_sys::edge::net::netif;
use tokio::sync::broadcast;
use tokio::time::Instant;

use super::{Failure, Found, LookupContext, MAX_PER_SOURCE, Origin, Source, SourceKind};

/// The multicast group of probes. It is link-local and transient, so it needs no registration (RFC 4291, 2.7).
pub const GROUP: Ipv6Addr = Ipv6Addr::new(0xff12, 0, 0, 0, 0, 0, 0x6d75, 0x7374);
const PROBES_PER_BURST: u32 = 16;
/// How long to wait for answers after the last probe.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
/// How far a sweep may fall behind its schedule and still catch up.
const MAX_BACKLOG: Duration = Duration::from_millis(250);
const MULTICAST_PROBES: u32 = 3;
/// The size of a /16, the largest network that may be swept.
const MAX_NETWORK_SIZE: u64 = 1 << 16;

/// The machine's routing information. Tests replace it.
pub trait Routes: Send + Sync {
    /// The network of this node's address, and the index of its interface.
    fn local_network(&self, own_ip: IpAddr) -> Result<(Cidr, u32), Failure>;
    /// The source address of a datagram to this address.
    fn source_address(&self, to: SocketAddr) -> Option<IpAddr>;
}

pub struct KernelRoutes;

impl Routes for KernelRoutes {
    fn local_network(&self, own_ip: IpAddr) -> Result<(Cidr, u32), Failure> {
        let (prefix, index) = netif::network_of(own_ip).map_err(Failure::new)?;
        Ok((Cidr::around(own_ip, prefix), index))
    }

    fn source_address(&self, to: SocketAddr) -> Option<IpAddr> {
        netif::source_toward(to)
    }
}

pub(super) struct Sweep {
    pub(super) settings: SweepSettings,
    pub(super) port: u16,
    pub(super) prober: Prober,
    pub(super) routes: Box<dyn Routes>,
    /// Random numbers for the order of the addresses.
    pub(super) random: Box<dyn FnMut() -> u64 + Send>,
    /// The unfinished pass, if there is one.
    pub(super) order: Option<SweepOrder>,
    /// The machines that have answered in this pass.
    pub(super) responders: Vec<SocketAddr>,
}

/// One pass over all addresses, in an order that differs from machine to machine and from pass to pass. The n-th
/// address is `(start + n * step) % total`, which visits each address once because `step` is coprime to `total`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SweepOrder {
    networks: Vec<Cidr>,
    total: u64,
    step: u64,
    start: u64,
    next: u64,
}

impl SweepOrder {
    pub fn over(networks: Vec<Cidr>, seed: u64) -> Self {
        let total: u64 = networks.iter().map(|network| network.host_count()).sum();
        let modulus = total.max(1);
        let start = seed % modulus;
        // The step comes from the upper half of the seed. `| 1` keeps it from being zero.
        let mut step = ((seed >> 32) % modulus) | 1;
        while gcd(step, modulus) != 1 {
            step += 1;
        }
        Self { networks, total, step, start, next: 0 }
    }

    /// How many addresses were tried so far, and how many there are.
    pub fn progress(&self) -> (u64, u64) {
        (self.next, self.total)
    }
}

impl Iterator for SweepOrder {
    type Item = Ipv4Addr;

    fn next(&mut self) -> Option<Ipv4Addr> {
        if self.next >= self.total {
            return None;
        }
        let mut index = (self.start + self.next * self.step) % self.total;
        self.next += 1;
        for network in &self.networks {
            if index < network.host_count() {
                return network.host(index);
            }
            index -= network.host_count();
        }
        None
    }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[async_trait]
impl Source for Sweep {
    fn kind(&self) -> SourceKind {
        let max_addresses = MAX_NETWORK_SIZE * self.settings.networks.len().max(1) as u64;
        let longest_pass_secs = max_addresses / u64::from(self.settings.rate.max(1));
        let pace = Pace {
            timeout: Duration::from_secs(longest_pass_secs + 5),
            first_pause: Duration::from_secs(2),
            longest_pause: Duration::from_secs(60),
            settled_pause: Duration::from_secs(1_800),
        };
        SourceKind { name: "sweep", origin: Origin::Authenticated, pace }
    }

    async fn lookup(&mut self, context: &LookupContext) -> Result<Found, Failure> {
        if context.own_address.is_ipv6() {
            self.probe_by_multicast(context).await
        } else {
            self.probe_each_address(context).await
        }
    }
}

/// How the sending of probes has gone in one lookup.
#[derive(Default)]
struct SendOutcome {
    is_pass_complete: bool,
    has_sent_any: bool,
    last_error: Option<String>,
}

impl Sweep {
    async fn probe_by_multicast(&mut self, context: &LookupContext) -> Result<Found, Failure> {
        let (_, interface) = self.routes.local_network(context.own_address.ip())?;
        let group = SocketAddr::V6(SocketAddrV6::new(GROUP, self.port, 0, interface));
        let source = self.routes.source_address(group).ok_or_else(|| {
            Failure::new(format!("no link-local address on interface {interface} to send from"))
        })?;
        let mut answers = self.prober.subscribe_to_answers();
        let mut found = Found::default();
        for _ in 0..MULTICAST_PROBES {
            let sent = self.prober.probe(source, group).await;
            sent.map_err(|error| Failure::new(format!("multicast to {GROUP}: {error}")))?;
            await_answers(&mut answers, &mut found.addresses, context).await;
        }
        Ok(found)
    }

    /// Probes every IPv4 address. A pass stops once enough peers are known, and the next lookup continues it.
    async fn probe_each_address(&mut self, context: &LookupContext) -> Result<Found, Failure> {
        if self.order.is_none() {
            let networks = self.networks(context.own_address.ip())?;
            self.order = Some(SweepOrder::over(networks, (self.random)()));
            self.responders.clear();
        }
        // If enough peers are known at the start, this is the periodic check for a separated half of the group.
        // That pass must not end early, or it would never find the other half.
        let is_periodic_check = *context.has_enough_peers.borrow();
        let may_stop_early = || !is_periodic_check && *context.has_enough_peers.borrow();
        let burst_interval =
            Duration::from_secs(1) * PROBES_PER_BURST / self.settings.rate.max(PROBES_PER_BURST);

        let mut answers = self.prober.subscribe_to_answers();
        let mut next_burst = Instant::now();
        let mut outcome = SendOutcome::default();
        while !outcome.is_pass_complete && !may_stop_early() {
            tokio::time::sleep_until(next_burst).await;
            // Catch up after short delays, or a /20 would take too long on a busy machine. Do not after a long
            // pause, because a flood of probes would follow.
            let backlog_limit = Instant::now().checked_sub(MAX_BACKLOG).unwrap_or(next_burst);
            next_burst = (next_burst + burst_interval).max(backlog_limit);

            self.send_burst(context.own_address.ip(), &mut outcome).await;
            while let Ok(address) = answers.try_recv() {
                record_responder(address, &mut self.responders, context);
            }
        }
        await_answers(&mut answers, &mut self.responders, context).await;

        self.conclude(outcome)
    }

    /// Probes the next few addresses of the pass, and notes in `outcome` how that went.
    async fn send_burst(&mut self, own_ip: IpAddr, outcome: &mut SendOutcome) {
        for _ in 0..PROBES_PER_BURST {
            let Some(ip) = self.order.as_mut().and_then(|order| order.next()) else {
                outcome.is_pass_complete = true;
                return;
            };
            let to = SocketAddr::from((ip, self.port));
            if to.ip() == own_ip {
                continue;
            }
            let Some(source) = self.routes.source_address(to) else {
                outcome.last_error = Some(format!("no way to {ip}"));
                continue;
            };
            match self.prober.probe(source, to).await {
                Ok(()) => outcome.has_sent_any = true,
                Err(error) => outcome.last_error = Some(format!("{ip}: {error}")),
            }
        }
    }

    /// Returns the responders. A complete pass is forgotten, and an unfinished one is kept for the next lookup.
    fn conclude(&mut self, outcome: SendOutcome) -> Result<Found, Failure> {
        if !outcome.is_pass_complete
            && let Some(order) = &self.order
        {
            let (tried, total) = order.progress();
            let note = Some(format!("stopped after {tried} of {total} addresses: enough peers are known"));
            let addresses = self.responders.clone();
            return Ok(Found { addresses, note, is_partial: true, ..Found::default() });
        }

        self.order = None;
        match outcome.last_error {
            Some(cause) if !outcome.has_sent_any => Err(Failure::new(cause)),
            _ => Ok(Found { addresses: std::mem::take(&mut self.responders), ..Found::default() }),
        }
    }

    fn networks(&self, own_ip: IpAddr) -> Result<Vec<Cidr>, Failure> {
        let mut networks: Vec<Cidr> = Vec::new();
        for wanted in &self.settings.networks {
            let network = match wanted {
                SweepNetwork::LocalIfPrivate if is_public(own_ip) => {
                    return Err(Failure::new(format!(
                        "{own_ip} is a public address, so its network is not scanned; name other machines in seeds"
                    )));
                }
                SweepNetwork::Local | SweepNetwork::LocalIfPrivate => self.routes.local_network(own_ip)?.0,
                SweepNetwork::Explicit(network) => *network,
            };
            if let Some(reason) = network.find_sweep_obstacle() {
                return Err(Failure::new(format!("{network}: {reason}")));
            }
            if !networks.iter().any(|known| known.overlaps(network)) {
                networks.push(network);
            }
        }
        Ok(networks)
    }
}

/// Records the answers that arrive within `ANSWER_TIMEOUT`.
async fn await_answers(
    answers: &mut broadcast::Receiver<SocketAddr>,
    responders: &mut Vec<SocketAddr>,
    context: &LookupContext,
) {
    let end = Instant::now() + ANSWER_TIMEOUT;
    while let Ok(received) = tokio::time::timeout_at(end, answers.recv()).await {
        if let Ok(address) = received {
            record_responder(address, responders, context);
        }
    }
}

/// Adds a new responder to the list, and reports it at once, so that gossip can contact it during the sweep.
fn record_responder(address: SocketAddr, responders: &mut Vec<SocketAddr>, context: &LookupContext) {
    if address != context.own_address && !responders.contains(&address) && responders.len() < MAX_PER_SOURCE {
        responders.push(address);
        // If the receiver is gone, the search is about to be dropped.
        let _ = context.address_sender.send(address);
    }
}

#[cfg(test)]
mod tests;
