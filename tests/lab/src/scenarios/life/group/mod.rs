//! A cluster's life in an autoscaling group. The player acts only as the cloud and as a client of Kubernetes:
//! it repairs no machine, and follows no advice.

pub(in crate::scenarios) mod by_file;
mod changes;
mod checks;
mod control_plane;
mod fleet;
mod local_volume;
mod losses;
mod outages;
pub mod schedule;
mod steps;
mod template;
mod workloads;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use muster_core::types::lock;
use rand::Rng;

use self::fleet::{Fleet, Launch};
use self::outages::OutagePlan;
use self::schedule::{Hooks, Kind, Step};
use super::EndOfLife;
use super::client::Client;
use super::schedule::SERVERS;
use super::verdict::Honesty;
use super::watch::{self, Shared};
use crate::scenarios::address::floating::ADDRESS;
use crate::scenarios::{Context, Scenario};
use crate::site::{HealthCheck, Report, Visitor};
use crate::wait;

pub(in crate::scenarios) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group-refresh",
        "a group with hooks launches three machines, then ends all three servers: three vote at every moment",
        |ctx| run(ctx, [Step { kind: Kind::LaunchFirst, has_hooks: true }], &Options::default()).map(drop),
    ),
    Scenario::new(
        "group-warm-pool",
        "a new machine completes its launch hook in a warm pool, and later joins",
        |ctx| run(ctx, [Step { kind: Kind::WarmPool, has_hooks: true }], &Options::default()).map(drop),
    ),
    Scenario::new("group-steps", "every step of `cargo lab group`, once", |ctx| {
        let steps = schedule::draw_rounds(ctx.dice.random(), &[], Hooks::Sometimes).take(1).flatten();
        run(ctx, steps, &Options { agents: 2, ..Options::default() }).map(drop)
    })
    .long(),
    Scenario::new("group-agents", "300 agents come and go, and leave nothing behind", |ctx| {
        run(
            ctx,
            [Step { kind: Kind::Workers, has_hooks: true }],
            &Options { agents: 300, ..Options::default() },
        )
        .map(drop)
    })
    .long()
    .stand_in_only("it runs 13 hosts at once"),
];

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// With `--only-site`. Each poll costs the lab and k3s a TLS handshake for every server.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub struct Options {
    /// No step begins after this time.
    pub time: Option<Duration>,
    /// How many agents come and go in the step `workers`.
    pub agents: usize,
    /// Whether the cloud and the store fail during the steps.
    pub has_outages: bool,
    /// Whether a failure is only noted, and reported at the end.
    pub keeps_going: bool,
    /// Whether [`crate::workloads`] and the web pods are left out, and the lab polls less often.
    pub runs_only_site: bool,
    /// Whether each change of the template also changes the token.
    pub changes_token_too: bool,
    pub next_muster: Option<PathBuf>,
}

impl Options {
    /// How often the voters are checked, and the client writes.
    fn poll_interval(&self) -> Duration {
        if self.runs_only_site { SLOW_POLL_INTERVAL } else { POLL_INTERVAL }
    }
}

struct Group<'a> {
    ctx: &'a mut Context,
    options: &'a Options,
    fleet: Fleet,
    client: &'a Client,
    shared: &'a Shared,
    is_writing: &'a AtomicBool,
    /// The identity of the first cluster.
    cluster: String,
    /// The fewest voters that the present step allows.
    min_voters: usize,
    /// The voters in the last member list.
    voters: Vec<String>,
    database: Option<workloads::Database>,
    visitor: Option<Visitor>,
    visits: Vec<(Kind, Report)>,
    outages: Option<OutagePlan>,
    /// The failures that `--keep-going` has passed over.
    tolerated: Vec<String>,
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

    /// With `--keep-going`, notes a failure instead of returning it.
    fn tolerate(&mut self, result: Result<()>) -> Result<()> {
        let Err(error) = result else { return Ok(()) };
        if !self.options.keeps_going || wait::stopping() {
            return Err(error);
        }

        let text = format!("step {}: {error:#}", self.played.len());
        if !self.tolerated.contains(&text) {
            self.say(&format!("  FAILED: {error:#}"));
            self.tolerated.push(text);
        }
        Ok(())
    }

    fn is_site_up(&self) -> bool {
        self.visitor.as_ref().is_none_or(Visitor::is_served)
    }

    fn print_visits(&self) -> Option<Report> {
        let report = self.visitor.as_ref()?.take_report();
        report.to_lines().iter().for_each(|line| self.say(&format!("  {line}")));
        Some(report)
    }

    fn record_visits(&mut self, kind: Kind) {
        if let Some(report) = self.print_visits() {
            self.visits.push((kind, report));
        }
    }

    fn play_all(&mut self, steps: impl IntoIterator<Item = Step>) -> Result<()> {
        self.start_workloads()?;
        let started =
            self.until("the site answers", |group| Ok(group.is_site_up())).and_then(|()| self.verify());
        self.print_visits();
        self.tolerate(started)?;

        let first_step = Instant::now();
        let time = self.options.time.unwrap_or(Duration::MAX);
        for step in steps.into_iter().take_while(|_| first_step.elapsed() < time) {
            let line = format!("{}. {step}", self.played.len() + 1);
            self.say(&line);
            self.played.push(line);

            let skip = |why| self.ctx.skip(&format!("the group's step {:?}", step.kind), why);
            match step.kind {
                Kind::NewK3s if !self.can_upgrade() => skip("it needs --next-k3s"),
                Kind::NewMuster if self.options.next_muster.is_none() => skip("it needs --next-muster"),
                Kind::Leak if !self.ctx.binaries.real => skip("it needs a real k3s"),
                Kind::LocalVolume if !self.has_local_path() => {
                    skip("it needs the images of the site and of local-path")
                }
                _ => self.play_and_verify(step)?,
            }
        }

        ensure!(self.tolerated.is_empty(), self.tolerated.join("\n  "));
        Ok(())
    }

    fn play_and_verify(&mut self, step: Step) -> Result<()> {
        let began = Instant::now();
        let template = self.fleet.template.clone();
        if self.options.has_outages {
            self.outages = Some(OutagePlan::new(self.ctx.dice.random()));
        }

        let played = self.play(step);
        self.end_outages();
        let has_ended = played.is_ok();
        let result = played.and_then(|()| self.verify());

        self.record_visits(step.kind);
        if result.is_err() && self.options.keeps_going {
            self.problems.iter().for_each(|problem| self.say(&format!("    {problem}")));
        }
        self.tolerate(result)?;
        if !has_ended {
            let cleaned = self.clean_up(template);
            self.tolerate(cleaned)?;
        }
        self.say(&format!("  the step took {:.0} s", began.elapsed().as_secs_f64()));
        Ok(())
    }

    fn verify(&mut self) -> Result<()> {
        self.await_health()?;
        crate::belongings::verify_and_renew(&self.fleet.lab, &self.fleet.hosts())?;
        self.verify_workloads()
    }
}

/// Creates a cluster and plays the steps. Returns what the visitor saw in each. A power cut has two reports: until
/// the site is back, and afterwards.
///
/// # Errors
/// A check fails permanently, or the cluster does not recover from a step. The error lists the steps.
pub fn run(
    ctx: &mut Context,
    steps: impl IntoIterator<Item = Step>,
    options: &Options,
) -> Result<Vec<(Kind, Report)>> {
    let began = Instant::now();
    let mut fleet = Fleet::create(ctx, SERVERS, !options.runs_only_site)?;
    fleet.has_plain_site = options.runs_only_site && !ctx.binaries.can_serve_site();
    let fleet = launch_first_servers(ctx, fleet)?;
    let server = fleet.machines[0].host.clone();
    let client = Client::new(fleet.lab.net(), &server)?;
    let cluster = ctx.until("the API answers", 60, || Ok(client.cluster(&server).ok()))?;

    let shared = Shared::default();
    let is_writing = AtomicBool::new(true);
    let start_visitor = || Visitor::start(&fleet.lab.net(), Some(ADDRESS), HealthCheck::Muster);
    let visitor = (ctx.binaries.can_serve_site() || fleet.has_plain_site).then(start_visitor).transpose()?;
    let mut group = Group {
        ctx,
        options,
        fleet,
        client: &client,
        shared: &shared,
        is_writing: &is_writing,
        cluster,
        min_voters: 0,
        voters: Vec::new(),
        database: None,
        visitor,
        visits: Vec::new(),
        outages: None,
        tolerated: Vec::new(),
        honesty: Honesty::default(),
        problems: Vec::new(),
        began,
        played: Vec::new(),
    };
    let result = std::thread::scope(|scope| {
        scope.spawn(|| keep_writing(&client, &shared, &is_writing, options.poll_interval()));
        scope.spawn(|| watch::keep_counting_pods(&client, &shared));
        let _end = EndOfLife(&shared);
        group.play_all(steps)
    });

    group.ctx.fact("steps", group.played.len());
    group.ctx.fact("machines", group.fleet.cloud.account().instances.len());
    group.ctx.fact("writes", count_writes(&client));
    result.map(|()| std::mem::take(&mut group.visits)).map_err(|error| {
        let problems = group.problems.join("\n    ");
        anyhow!(
            "{error:#}\n  last look:\n    {problems}\n  schedule:\n    {}\n ",
            group.played.join("\n    ")
        )
    })
}

fn launch_first_servers(ctx: &mut Context, mut fleet: Fleet) -> Result<Fleet> {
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
fn keep_writing(client: &Client, shared: &Shared, is_writing: &AtomicBool, interval: Duration) {
    for number in (0_u64..).take_while(|_| !shared.is_over.load(Ordering::Relaxed)) {
        let servers = lock(&shared.servers).clone();
        if is_writing.load(Ordering::Relaxed) && !servers.is_empty() {
            client.write(&servers[number as usize % servers.len()].address(), number);
        }
        std::thread::sleep(interval);
    }
}

fn count_writes(client: &Client) -> usize {
    let writes = lock(&client.acknowledged);
    writes.config_maps.len() + writes.secrets.len()
}
