//! Measures the cost of workers, which poll and do not gossip: ten members and any number of workers, with
//! the agent's own tasks, in paused time.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use muster_core::founding::{Certificate, Parameters};
use muster_core::gossip::{Claim, MAX_GOSSIPING_SPARES, Role};
use muster_core::types::{CaHash, ClusterId, Phase};
use muster_gossip::{DirectoryKeys, Gossip, GossipConfig, GossipKeys, MemoryNetwork};
use serde_json::json;
use tokio::time::Instant;

use crate::large;

pub const SERVERS: usize = 3;
pub const MEMBERS: usize = SERVERS + MAX_GOSSIPING_SPARES;
/// How long all nodes may take to find each other.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a group settles before it is measured, and how long it is measured.
const SETTLE_PERIOD: Duration = Duration::from_secs(180);
const MEASURE_PERIOD: Duration = Duration::from_secs(600);
/// IP and UDP headers of a datagram.
const HEADERS: u64 = 28;

/// Measures a group with each of these numbers of workers.
pub fn bench(numbers: &[usize], as_json: bool) -> ExitCode {
    if !as_json {
        println!(
            "workers   all know the servers   bytes a second of a worker, of a member   processor a member, at most"
        );
    }
    for workers in numbers {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        let row = match runtime {
            Ok(runtime) => runtime.block_on(group(*workers)),
            Err(error) => Err(anyhow::Error::new(error)),
        };
        match row {
            Ok(row) if as_json => println!("{row}"),
            Ok(row) => println!(
                "{workers:>7}   {:>18} s   {:>26}, {:>11}   {:>26} %",
                row["converged_seconds"],
                row["bytes_per_worker_second"],
                row["bytes_per_member_second"],
                row["processor_percent_per_member_at_most"]
            ),
            Err(error) => {
                eprintln!("a group with {workers} workers could not be measured: {error:#}");
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

/// Starts machine `n`. Its `rank` makes it a server, a spare or a worker.
pub async fn start(
    n: usize,
    rank: usize,
    network: &MemoryNetwork,
    founder: &large::Named,
) -> anyhow::Result<Gossip> {
    let config = large::config(n, network)?;
    let directory = DirectoryKeys::of_member(GossipKeys::single([8; 32]), &[6; 32]);
    let gossip = Gossip::start(GossipConfig { directory, gossips: rank < MEMBERS, ..config }).await?;
    let parameters = Parameters::default();
    let certificate = Certificate {
        cluster_id: ClusterId::from_digest(&[1; 32]),
        era: 1,
        ca_hash: CaHash::from_digest(&[1; 32]),
        founder: founder.0.clone(),
        founder_name: "node0".to_owned(),
        founder_address: founder.1,
        first_servers: vec![founder.0.clone()],
        parameters_hash: parameters.hash(),
    };
    let server = rank < SERVERS;
    let claim = Claim {
        certificate: Some(Arc::new(certificate)),
        phase: Phase::Serving,
        role: if server { Role::Server } else { Role::Agent },
        voter: server.then_some(true),
        api: server.then_some(true),
        ready: Some(true),
        ..large::claim(gossip.node_id(), n, &parameters)
    };
    gossip.publish(&claim, &parameters)?;
    Ok(gossip)
}

pub fn bytes(nodes: &[Gossip]) -> u64 {
    let of = |node: &Gossip| {
        let counters = node.counters();
        let datagrams = counters.sent_datagrams + counters.received_datagrams;
        counters.sent_bytes + counters.received_bytes + HEADERS * datagrams
    };
    nodes.iter().map(of).sum()
}

async fn group(workers: usize) -> anyhow::Result<serde_json::Value> {
    let network = MemoryNetwork::default();
    network.set_delivery(|_, _, _| vec![Duration::from_millis(1)]);
    let founder = large::named(0)?;
    let mut nodes = Vec::new();
    for n in 0..MEMBERS + workers {
        nodes.push(start(n, n, &network, &founder).await?);
    }
    let began = Instant::now();
    let greeters = nodes.iter().map(|node| (node.greeter(), node.view())).collect();
    let greeting = tokio::spawn(large::greet_seeds(greeters, SERVERS));
    let knows = |node: &Gossip| {
        let view = node.view();
        let servers =
            view.borrow().peers.values().filter(|peer| peer.live && peer.claim.role == Role::Server).count();
        servers + 1 >= SERVERS
    };
    let mut left: Vec<usize> = (0..nodes.len()).collect();
    while !left.is_empty() && began.elapsed() < CONVERGENCE_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(100)).await;
        left.retain(|n| !knows(&nodes[*n]));
    }
    anyhow::ensure!(left.is_empty(), "{} machines do not know the servers", left.len());
    greeting.abort();
    let converged = began.elapsed().as_secs_f64();
    tokio::time::sleep(SETTLE_PERIOD).await;
    let (members, others) = nodes.split_at(MEMBERS);
    let (before, busy) = ((bytes(members), bytes(others)), large::processor());
    tokio::time::sleep(MEASURE_PERIOD).await;
    let busy = (large::processor() - busy).as_secs_f64();
    let each = |bytes: u64, count: usize| {
        (bytes as f64 / count.max(1) as f64 / MEASURE_PERIOD.as_secs_f64()).round()
    };
    let listed =
        members[0].view().borrow().peers.values().filter(|peer| peer.live && peer.is_polling).count();
    Ok(json!({
        "members": MEMBERS, "workers": workers, "converged_seconds": (converged * 10.0).round() / 10.0,
        "workers_known_to_a_server": listed,
        // Sent and received, with IP and UDP headers.
        "bytes_per_worker_second": each(bytes(others) - before.1, workers),
        "bytes_per_member_second": each(bytes(members) - before.0, MEMBERS),
        // The whole process, including the workers.
        "processor_percent_per_member_at_most": (10_000.0 * busy / MEASURE_PERIOD.as_secs_f64() / MEMBERS as f64).round() / 100.0,
    }))
}
