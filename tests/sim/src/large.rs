//! Gossip of large groups: the agent's own tasks, seals and signatures over a network in memory, in paused
//! time.
//!
//! Virtual time is exact whatever the machine; processor time is this machine's, for all nodes of the group
//! together.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_core::config::Timing;
use muster_core::discovery::pace;
use muster_core::founding::Parameters;
use muster_core::gossip::{Claim, PeerView, Signer};
use muster_gossip::{Gossip, GossipConfig, GossipKeys, MemoryNetwork};
use ring::signature::Ed25519KeyPair;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::dice::Dice;

/// The results for one group size.
struct Row {
    nodes: usize,
    wire: Wire,
    converged: Option<f64>,
    idle_bytes: f64,
    /// Pairs of nodes in which one considered the other dead, while all were alive and idle.
    false_deaths: usize,
    detected_first: Option<f64>,
    detected_last: Option<f64>,
    processor: f64,
}

/// The loss and latency of the network.
#[derive(Clone, Copy)]
pub struct Wire {
    /// Datagrams lost, per mille.
    pub loss: u32,
    /// How long a datagram takes.
    pub one_way: Duration,
}

/// How long a group may take to converge, or to see a death.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the idle group is measured.
const IDLE_PERIOD: Duration = Duration::from_secs(20);

/// Measures groups of these sizes.
pub fn bench(sizes: &[usize], wire: Wire, as_json: bool) -> ExitCode {
    if !as_json {
        println!(
            "nodes   all know all   bytes a node a second   false deaths   death seen by first, last   processor a node"
        );
    }
    for nodes in sizes {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        let row = match runtime {
            Ok(runtime) => runtime.block_on(group(*nodes, wire)),
            Err(error) => Err(anyhow::Error::new(error)),
        };
        match row {
            Ok(row) => row.print(as_json),
            Err(error) => {
                eprintln!("a group of {nodes} could not be measured: {error:#}");
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

impl Row {
    fn print(&self, as_json: bool) {
        if as_json {
            println!(
                "{}",
                json!({
                    "nodes": self.nodes, "loss_permille": self.wire.loss,
                    "one_way_ms": self.wire.one_way.as_millis() as u64, "converged_seconds": self.converged,
                    "idle_bytes_per_node_per_second": self.idle_bytes.round(), "false_deaths": self.false_deaths,
                    "death_seen_first_seconds": self.detected_first, "death_seen_last_seconds": self.detected_last,
                    "processor_percent_per_node": self.processor,
                })
            );
            return;
        }
        let seconds = |time: Option<f64>| time.map_or_else(|| "never".to_owned(), |s| format!("{s:.2} s"));
        println!(
            "{:>5}   {:>12}   {:>21.0}   {:>12}   {:>12}, {:>12}   {:>12.2} %",
            self.nodes,
            seconds(self.converged),
            self.idle_bytes,
            self.false_deaths,
            seconds(self.detected_first),
            seconds(self.detected_last),
            self.processor
        );
    }
}

pub fn address(n: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (n / 250) as u8, (n % 250) as u8 + 1], 7846))
}

pub fn claim(owner: &muster_core::types::NodeId, n: usize, parameters: &Parameters) -> Claim {
    Claim { ..Claim::new(owner.clone(), format!("node{n}"), address(n).ip(), parameters.hash()) }
}

/// A node and its address.
pub type Named = (muster_core::types::NodeId, std::net::IpAddr);

fn signer(n: usize) -> anyhow::Result<Signer> {
    let mut seed = [7; 32];
    seed[..8].copy_from_slice(&(n as u64).to_be_bytes());
    let key = Ed25519KeyPair::from_seed_unchecked(&seed)
        .map_err(|_| anyhow::anyhow!("no key can be made of the seed"))?;
    Ok(Signer::new(key))
}

/// The identity and address of node `n`.
pub fn named(n: usize) -> anyhow::Result<Named> {
    Ok((signer(n)?.node_id().clone(), address(n).ip()))
}

/// The gossip configuration of node `n`.
pub fn config(n: usize, network: &MemoryNetwork) -> anyhow::Result<GossipConfig> {
    Ok(GossipConfig {
        cluster: "large".to_owned(),
        generation: 1,
        next_generation: Arc::new(|| Ok(2)),
        listen: address(n),
        advertise: address(n),
        directory: None,
        gossips: true,
        keys: GossipKeys::single([9; 32]),
        signer: signer(n)?,
        interval: Duration::from_millis(Timing::default().gossip_interval_ms),
        network: Arc::new(network.clone()),
    })
}

async fn start(n: usize, network: &MemoryNetwork) -> anyhow::Result<Gossip> {
    let gossip = Gossip::start(config(n, network)?).await?;
    let parameters = Parameters::default();
    gossip.publish(&claim(gossip.node_id(), n, &parameters), &parameters)?;
    Ok(gossip)
}

/// Waits until the condition holds for every node. Returns when it first held for one node, and for all.
async fn until(nodes: &[Gossip], holds: impl Fn(&PeerView) -> bool) -> (Option<f64>, Option<f64>) {
    let began = Instant::now();
    let views: Vec<_> = nodes.iter().map(Gossip::view).collect();
    let mut done = vec![false; nodes.len()];
    let (mut first, mut left) = (None, nodes.len());
    while began.elapsed() < CONVERGENCE_TIMEOUT {
        for (view, done) in views.iter().zip(&mut done).filter(|(_, done)| !**done) {
            if holds(&view.borrow()) {
                *done = true;
                left -= 1;
            }
        }
        let now = began.elapsed().as_secs_f64();
        if left < nodes.len() && first.is_none() {
            first = Some(now);
        }
        if left == 0 {
            return (first, Some(now));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    (first, None)
}

/// Watches for `time`, and counts the pairs in which one node considered the other dead.
async fn false_deaths(nodes: &[Gossip], time: Duration) -> usize {
    let views: Vec<_> = nodes.iter().map(Gossip::view).collect();
    let mut pairs = HashSet::new();
    let began = Instant::now();
    while began.elapsed() < time {
        for (n, view) in views.iter().enumerate() {
            let dead = view.borrow();
            let dead = dead.peers.iter().filter(|(_, peer)| !peer.live);
            pairs.extend(dead.map(|(id, _)| (n, id.clone())));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    pairs.len()
}

/// All nodes get the same seeds, as with a shared image, and greet them at the rate of the agent's discovery
/// until they find a peer. The retries matter: a first greeting, and everything that follows from it, is
/// sometimes lost.
pub async fn greet_seeds<G: Fn(SocketAddr)>(nodes: Vec<(G, watch::Receiver<Arc<PeerView>>)>, seeds: usize) {
    for times in 0.. {
        let alone =
            |view: &watch::Receiver<Arc<PeerView>>| !view.borrow().peers.values().any(|peer| peer.live);
        for (greet, _) in nodes.iter().filter(|(_, view)| alone(view)) {
            (0..seeds).for_each(|seed| greet(address(seed)));
        }
        tokio::time::sleep(pace::greeting_pause(times)).await;
    }
}

async fn group(size: usize, wire: Wire) -> anyhow::Result<Row> {
    let network = MemoryNetwork::default();
    let bytes = Arc::new(AtomicU64::new(0));
    let sum = Arc::clone(&bytes);
    let dice = std::sync::Mutex::new(Dice::new(size as u64));
    network.set_delivery(move |_, _, datagram| {
        sum.fetch_add(datagram.len() as u64, Ordering::Relaxed);
        let lost = |mut dice: std::sync::MutexGuard<'_, Dice>| dice.chance(wire.loss.into());
        if wire.loss > 0 && dice.lock().is_ok_and(lost) { Vec::new() } else { vec![wire.one_way] }
    });
    let mut nodes = Vec::with_capacity(size);
    for n in 0..size {
        nodes.push(start(n, &network).await?);
    }
    let others = size - 1;
    let greeters = nodes.iter().map(|node| (node.greeter(), node.view())).collect();
    let greeting = tokio::spawn(greet_seeds(greeters, size.min(3)));
    let (_, converged) =
        until(&nodes, |view| view.peers.values().filter(|peer| peer.live).count() == others).await;
    // Let the initial burst end, so that it is not measured as idle traffic.
    tokio::time::sleep(Duration::from_secs(15)).await;
    let (before, busy) = (bytes.load(Ordering::Relaxed), processor());
    let false_deaths = false_deaths(&nodes, IDLE_PERIOD).await;
    let idle = (bytes.load(Ordering::Relaxed) - before) as f64;
    let busy = (processor() - busy).as_secs_f64();
    greeting.abort();
    let dead = nodes.pop();
    let (mut first, mut last) = (None, None);
    if let Some(dead) = dead {
        let id = dead.node_id().clone();
        dead.shutdown().await;
        (first, last) = until(&nodes, |view| view.peers.get(&id).is_some_and(|peer| !peer.live)).await;
    }
    for node in nodes {
        node.shutdown().await;
    }
    let a_node = size as f64 * IDLE_PERIOD.as_secs_f64();
    Ok(Row {
        nodes: size,
        wire,
        converged,
        idle_bytes: idle / a_node,
        false_deaths,
        detected_first: first,
        detected_last: last,
        processor: 100.0 * busy / a_node,
    })
}

pub fn processor() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_PROCESS_CPUTIME_ID)
        .map_or(Duration::ZERO, Duration::from)
}
