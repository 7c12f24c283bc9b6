//! A cluster's life in an autoscaling group. The player acts only as the cloud and as a client of Kubernetes:
//! it runs no command on a machine, and follows no advice.

mod checks;
mod fleet;
pub mod schedule;
mod steps;
mod workloads;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use muster::types::lock;
use rand::Rng;

use self::fleet::{Fleet, Launch};
use self::schedule::{Hooks, Kind, Step};
use super::EndOfLife;
use super::client::Client;
use super::schedule::SERVERS;
use super::verdict::Honesty;
use super::watch::{self, Shared};
use crate::scenarios::{Context, Scenario};

pub(in crate::scenarios) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group-refresh",
        "a group with hooks launches three machines, then ends all three servers: three vote at every moment",
        |ctx| run(ctx, [Step { kind: Kind::LaunchFirst, has_hooks: true }], Duration::MAX, 0),
    ),
    Scenario::new("group-steps", "every step of `cargo lab group`, once", |ctx| {
        let steps = schedule::draw_rounds(ctx.dice.random(), &[], Hooks::Sometimes).take(1).flatten();
        run(ctx, steps, Duration::MAX, 2)
    })
    .long(),
    Scenario::new("group-agents", "300 agents come and go, and leave nothing behind", |ctx| {
        run(ctx, [Step { kind: Kind::Workers, has_hooks: true }], Duration::MAX, 300)
    })
    .long()
    .stand_in_only("it runs 13 hosts at once"),
];

const WRITE_INTERVAL: Duration = Duration::from_secs(1);

struct Group<'a> {
    ctx: &'a mut Context,
    fleet: Fleet,
    client: &'a Client,
    shared: &'a Shared,
    is_writing: &'a AtomicBool,
    /// The identity of the first cluster.
    cluster: String,
    /// How many agents come and go in the step `workers`.
    agents: usize,
    /// The fewest voters that the present step allows.
    min_voters: usize,
    /// The voters in the last member list.
    voters: Vec<String>,
    database: Option<workloads::Database>,
    honesty: Honesty,
    /// The checks that failed last, and the problems that Muster reported then.
    problems: Vec<String>,
    began: Instant,
    played: Vec<String>,
}

impl Group<'_> {
    fn say(&self, text: &str) {
        eprintln!("{:>6.0}s  {text}", self.began.elapsed().as_secs_f64());
    }

    fn play_all(&mut self, steps: impl IntoIterator<Item = Step>, time: Duration) -> Result<()> {
        self.start_workloads()?;
        self.await_health()?;
        self.verify_workloads()?;

        let first_step = Instant::now();
        for step in steps.into_iter().take_while(|_| first_step.elapsed() < time) {
            let line = format!("{}. {step}", self.played.len() + 1);
            self.say(&line);
            self.played.push(line);

            self.play(step)?;
            self.await_health()?;
            self.verify_workloads()?;
        }
        Ok(())
    }
}

/// Creates a cluster and plays the steps. No step begins after `time`.
///
/// # Errors
/// A check fails permanently, or the cluster does not recover from a step. The error lists the steps.
pub fn run(
    ctx: &mut Context,
    steps: impl IntoIterator<Item = Step>,
    time: Duration,
    agents: usize,
) -> Result<()> {
    let began = Instant::now();
    let fleet = create_cluster(ctx)?;
    let server = fleet.machines[0].host.clone();
    let client = Client::new(fleet.lab.net(), &server)?;
    let cluster = ctx.until("the API answers", 60, || Ok(client.cluster(&server).ok()))?;

    let shared = Shared::default();
    let is_writing = AtomicBool::new(true);
    let mut group = Group {
        ctx,
        fleet,
        client: &client,
        shared: &shared,
        is_writing: &is_writing,
        cluster,
        agents,
        min_voters: 0,
        voters: Vec::new(),
        database: None,
        honesty: Honesty::default(),
        problems: Vec::new(),
        began,
        played: Vec::new(),
    };
    let result = std::thread::scope(|scope| {
        scope.spawn(|| keep_writing(&client, &shared, &is_writing));
        scope.spawn(|| watch::keep_counting_pods(&client, &shared));
        let _end = EndOfLife(&shared);
        group.play_all(steps, time)
    });

    group.ctx.fact("steps", group.played.len());
    group.ctx.fact("machines", group.fleet.cloud.account().instances.len());
    group.ctx.fact("writes", count_writes(&client));
    result.map_err(|error| {
        let problems = group.problems.join("\n    ");
        anyhow!(
            "{error:#}\n  last look:\n    {problems}\n  schedule:\n    {}\n ",
            group.played.join("\n    ")
        )
    })
}

fn create_cluster(ctx: &mut Context) -> Result<Fleet> {
    let mut fleet = Fleet::create(ctx, SERVERS)?;
    fleet.cloud.account().has_hooks = true;
    for _ in 0..SERVERS {
        fleet.launch(ctx, Launch::default())?;
    }
    fleet.may_create = false;

    ctx.until("the first machines complete their launch hooks", 120, || {
        fleet.advance()?;
        Ok(fleet.machines.iter().all(|machine| fleet.has_arrived(machine)).then_some(()))
    })?;
    Ok(fleet)
}

/// Writes through every server in turn, also through those that are ending.
fn keep_writing(client: &Client, shared: &Shared, is_writing: &AtomicBool) {
    for number in (0_u64..).take_while(|_| !shared.is_over.load(Ordering::Relaxed)) {
        let servers = lock(&shared.servers).clone();
        if is_writing.load(Ordering::Relaxed) && !servers.is_empty() {
            client.write(&servers[number as usize % servers.len()].address(), number);
        }
        std::thread::sleep(WRITE_INTERVAL);
    }
}

fn count_writes(client: &Client) -> usize {
    let writes = lock(&client.acknowledged);
    writes.config_maps.len() + writes.secrets.len()
}
