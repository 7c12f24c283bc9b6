//! `cargo sim --years`: a cluster's life, played twice. Whole agents show that it keeps working. The agent's own
//! gossip shows what servers that never restart remember and send.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use muster_gossip::{Gossip, MemoryNetwork};
use tokio::time::sleep;

use crate::large;
use crate::overlap::decade;
use crate::workers::{self, MEMBERS, SERVERS};

/// Over ten years, these are more than the silent machines that gossip remembers.
const DEAD_VOTERS_A_MONTH: usize = 6;
/// The other servers, 600 silent members and 500 silent workers.
const MAX_REMEMBERED: usize = SERVERS - 1 + 600 + 500;
/// Greetings to silent machines add to the traffic, whatever their number.
const MAX_TRAFFIC_FACTOR: u64 = 3;

const MACHINE_LIFE: Duration = Duration::from_secs(5);
const MONTH: Duration = Duration::from_secs(60);
/// Longer than gossip mentions a dead member.
const SETTLE_PERIOD: Duration = Duration::from_secs(1_000);
const MEASURE_PERIOD: Duration = Duration::from_secs(120);

pub fn run(seed: u64, years: usize, machines: usize) -> ExitCode {
    match play(seed, years * 12, machines.div_ceil(years * 12)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("muster-sim: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn play(seed: u64, months: usize, machines_a_month: usize) -> Result<()> {
    println!("{} machines, {} upgrades, {months} token changes", months * machines_a_month, months / 4);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build()?;
    runtime.block_on(play_gossip(months, machines_a_month))?;

    let sizes = decade::play(seed, months, machines_a_month)?;
    println!("largest ledger: {} bytes; largest claim: {} bytes", sizes.ledger_bytes, sizes.claim_bytes);
    println!("most requests and listed Nodes in an idle minute: {}", sizes.api_load);
    Ok(())
}

async fn start_machine(number: usize, rank: usize, network: &MemoryNetwork) -> Result<Gossip> {
    let machine = workers::start(number, rank, network, &large::named(0)?).await?;
    machine.greeter()(large::address(0));
    Ok(machine)
}

/// The bytes that one idle server sends and receives in a second.
async fn measure_traffic(servers: &[Gossip]) -> u64 {
    let before = workers::bytes(servers);
    sleep(MEASURE_PERIOD).await;
    (workers::bytes(servers) - before) / MEASURE_PERIOD.as_secs() / servers.len() as u64
}

async fn play_gossip(months: usize, machines_a_month: usize) -> Result<()> {
    let network = MemoryNetwork::default();
    network.set_delivery(|_, _, _| vec![Duration::from_millis(1)]);
    let mut servers = Vec::new();
    for number in 0..SERVERS {
        servers.push(start_machine(number, 0, &network).await?);
    }
    let view = servers[0].view();
    sleep(2 * MONTH).await;
    let first_traffic = measure_traffic(&servers).await;

    for month in 0..months {
        let mut machines = Vec::new();
        for place in 0..machines_a_month {
            let rank = if place < DEAD_VOTERS_A_MONTH { 0 } else { MEMBERS };
            machines.push(start_machine(SERVERS + month * machines_a_month + place, rank, &network).await?);
        }

        // As the agent does, a machine repeats a greeting that gets no answer.
        let greeters = machines.iter().map(|machine| (machine.greeter(), machine.view())).collect();
        let greeting = tokio::spawn(large::greet_seeds(greeters, 1));
        sleep(MACHINE_LIFE).await;
        greeting.abort();

        for (place, machine) in machines.into_iter().enumerate() {
            ensure!(
                view.borrow().peers.contains_key(machine.node_id()),
                "month {month}: the new machine {place} is unknown"
            );
            machine.shutdown().await;
        }
        sleep(MONTH).await;
    }

    sleep(SETTLE_PERIOD).await;
    let last_traffic = measure_traffic(&servers).await;
    let remembered = view.borrow().peers.len();
    println!(
        "a server remembers {remembered} machines; idle bytes a second: {first_traffic}, then {last_traffic}"
    );
    ensure!(remembered <= MAX_REMEMBERED, "it may remember {MAX_REMEMBERED}");
    ensure!(last_traffic <= MAX_TRAFFIC_FACTOR * first_traffic, "the idle traffic has grown");
    Ok(())
}
