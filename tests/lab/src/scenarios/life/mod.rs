//! A cluster's whole life on a real k3s: a random schedule of operator actions and failures, judged by the
//! outcome.

mod advice;
pub mod boot;
mod client;
mod disk;
mod fault;
pub mod group;
pub mod schedule;
pub mod stack;
mod steps;
mod uptime;
mod verdict;
mod volumes;
mod watch;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use muster_core::types::lock;
use rand::Rng;
use serde_json::json;

use self::client::Client;
use self::fault::Fault;
use self::schedule::{FIRST_MACHINES, GRACE_SECONDS, SERVERS, Schedule, Step};
use self::stack::{Rows, Stack};
use self::verdict::{Honesty, Writes};
use self::volumes::Volumes;
use self::watch::{Look, Shared};
use super::Context;
use super::address::floating::ADDRESS;
use super::healing::heal::role;
use crate::add_ons::{enable_ingress, keep_only_service_lb};
use crate::conf::{self, K3S_SOURCE, NEXT_K3S_SOURCE};
use crate::host::Host;
use crate::lab::Lab;
use crate::pods;
use crate::site::{self, HealthCheck, Visitor};
use crate::workloads::Workloads;

/// Muster's `healing.drain-s`.
const DRAIN_SECONDS: u64 = 45;

/// The image that the operator currently puts on a new machine.
struct Image<'a> {
    /// The stack whose user-data the machine boots with.
    stack: Option<&'a Stack>,
    kubelet_args: Vec<String>,
    /// The setting that changes. Nodes show it.
    max_pods: u32,
    /// The cluster token, once it differs from the lab's.
    token: Option<String>,
}

impl<'a> Image<'a> {
    fn new(ctx: &Context, stack: Option<&'a Stack>) -> Self {
        Self { stack, kubelet_args: ctx.conf().kubelet_args, max_pods: 100, token: None }
    }

    fn install(&self, ctx: &Context, host: &Host, machines: &[Host]) -> Result<()> {
        disk::attach(host)?;
        if let Some(stack) = self.stack {
            stack.install(ctx, host, self.token.as_deref())?;
        } else if let Some(token) = &self.token {
            host.write_mode(conf::TOKEN_FILE, token, 0o600)?;
        }
        self.configure(host, machines)
    }

    fn configure(&self, host: &Host, machines: &[Host]) -> Result<()> {
        // By default a kubelet takes no pods for five minutes after its disk was full.
        let own =
            [format!("max-pods={}", self.max_pods), "eviction-pressure-transition-period=10s".to_owned()];
        let kubelet = json!([self.kubelet_args.as_slice(), &own].concat());
        let apiserver = json!(crate::audit::list_apiserver_args());
        let seeds = json!(Vec::from_iter(machines.iter().map(Host::address)));
        // A later file replaces a whole table, so this one must repeat the stack's flags.
        let stack_flags = self.stack.map(Stack::format_server_flags).unwrap_or_default();
        let text = format!(
            "seeds = {seeds}\n[api]\nfloating-address = \"{ADDRESS}\"\n\
             [healing]\ngrace-s = {GRACE_SECONDS}\ndrain-s = {DRAIN_SECONDS}\n[host]\nreboots = \"in-turn\"\n\
             [k3s]\nsources = [\"{K3S_SOURCE}\", \"{NEXT_K3S_SOURCE}\"]\n\
             [k3s.server-config]\n{stack_flags}secrets-encryption = true\nkubelet-arg = {kubelet}\nkube-apiserver-arg = {apiserver}\n\
             [k3s.agent-config]\nkubelet-arg = {kubelet}\n"
        );
        host.write(conf::DROP_IN, text)
    }
}

struct Life<'a> {
    ctx: &'a mut Context,
    /// Every host that has ever existed. `shared` has those that belong to the cluster.
    lab: Lab,
    image: Image<'a>,
    client: &'a Client,
    shared: &'a Shared,
    /// The identity of the first cluster.
    cluster: String,
    /// During a restore: the writes that must survive it.
    backed_up: Option<Writes>,
    /// The faults in force, each with its end.
    faults: Vec<(Instant, Fault)>,
    /// The step that will overlap the present one, and when.
    second: Option<(Instant, Step)>,
    /// Whether a second step has begun.
    is_overlapped: bool,
    /// Whether all steps that run are planned ones, so that disruption budgets must hold.
    keeps_budgets: bool,
    /// The number of the machine that the first step handles.
    affected: Option<u8>,
    visitor: Option<Visitor>,
    /// The client of a stack's own database.
    rows: Option<Rows>,
    /// The failed requests and the alarms during a stack's planned steps. They fail the life at its end.
    disturbances: Vec<String>,
    honesty: Honesty,
    last: Look,
    /// The checked rows of each database. A step that destroys its machine starts a new one.
    committed_rows: Vec<u64>,
    began: Instant,
    /// The steps so far, as they were printed.
    played: Vec<String>,
}

impl Life<'_> {
    fn machines(&self) -> Vec<Host> {
        lock(&self.shared.machines).clone()
    }

    fn has(&self, host: &Host) -> bool {
        lock(&self.shared.machines).iter().any(|other| other.index == host.index)
    }

    fn servers(&self) -> Vec<Host> {
        lock(&self.shared.servers).clone()
    }

    fn say(&self, text: &str) {
        say(self.began, text);
    }

    fn announce(&mut self, step: String) {
        let line = format!("{}. {step}", self.played.len() + 1);
        self.say(&line);
        self.played.push(line);
    }

    fn verify_workloads(&mut self) -> Result<()> {
        let servers = self.servers();
        let machines = self.machines();
        if let Some(stack) = self.image.stack {
            stack.wait_until_up(self.ctx, &servers[0], |text| self.say(text))?;
        }
        if let Some(rows) = &self.rows {
            let count = rows.verify()?;
            self.say(&format!("  the database has all {count} committed rows"));
            self.ctx.fact("committed_rows", count);
            return Ok(());
        }
        if self.ctx.workloads.is_none() {
            self.committed_rows.push(0);
        }
        self.ctx.verify_workloads(&servers[0], &machines)?;

        self.committed_rows.pop();
        self.committed_rows.extend(self.ctx.facts["committed_rows"].as_u64());
        self.ctx.fact("committed_rows", self.committed_rows.clone());
        Ok(())
    }

    /// Returns how many requests have failed.
    fn print_visits(&self) -> usize {
        let Some(report) = self.visitor.as_ref().map(Visitor::take_report) else { return 0 };
        for line in report.to_lines() {
            self.say(&format!("  {line}"));
        }
        report.floating_address.failed + report.balancer.failed
    }

    /// Records something that must not happen while a stack goes through a planned step.
    fn note_disturbance(&mut self, what: &str) {
        let Some(step) = self.played.last().filter(|_| self.image.stack.is_some() && self.keeps_budgets)
        else {
            return;
        };
        let text = format!("{step}: {what}");
        if !self.disturbances.contains(&text) {
            self.say(&format!("  {what}"));
            self.disturbances.push(text);
        }
    }

    fn live(&mut self, mut schedule: Schedule, time: Duration) -> Result<()> {
        self.recover()?;
        self.verify_workloads()?;
        self.say("the cluster and its pods run");
        self.print_visits();
        if self.image.stack.is_none() && self.ctx.dice.random_bool(0.5) {
            Workloads::add_webhook(&self.servers()[0])?;
            self.say("a webhook that fails closed checks every new pod");
        }
        let first_step = Instant::now();
        while let Some(step) = schedule.next().filter(|_| first_step.elapsed() < time) {
            let played = self.play(step, schedule.next_during(step.kind));
            let failed = self.print_visits();
            played?;
            if failed > 0 {
                self.note_disturbance(&format!("{failed} requests failed"));
            }
            crate::belongings::verify_and_renew(&self.lab, &self.machines())?;
            self.verify_workloads()?;
            let pods = lock(&self.shared.uptime).count_pods();
            self.say(&format!("  all checks pass, and {pods} pods on healthy machines ran throughout"));
        }
        ensure!(self.disturbances.is_empty(), "{}", self.disturbances.join("; "));
        Ok(())
    }
}

fn say(began: Instant, text: &str) {
    eprintln!("{:>6.0}s  {text}", began.elapsed().as_secs_f64());
}

/// Creates a cluster and plays the schedule. No step begins after `time`.
///
/// # Errors
/// A check fails permanently, the cluster does not recover from a step, or Muster hides a failure. The error
/// lists the steps.
pub fn run(
    ctx: &mut Context,
    schedule: Schedule,
    time: Duration,
    has_add_ons: bool,
    stack: Option<&Stack>,
) -> Result<()> {
    let began = Instant::now();
    let image = Image::new(ctx, stack);
    let machines = stack.map_or(FIRST_MACHINES, |stack| stack.machines);
    let database = stack.and_then(Stack::find_database);
    let has_site = has_add_ons && ctx.binaries.can_serve_site();
    let plan = ctx.cluster().servers(SERVERS).agents(machines - SERVERS).default_waits();
    let plan = if has_add_ons { plan } else { plan.configure(keep_only_service_lb) };
    let plan = if has_site { plan.configure(enable_ingress) } else { plan };
    let plan = if stack.is_some() { plan.without_muster() } else { plan };
    let plan = if database.is_some() { plan } else { plan.with_workloads() };
    let lab = plan.with_add_ons().losing_unsynced_data().off()?;
    let _mocks = stack.map(|stack| stack.start_mocks(&lab.net())).transpose()?;
    lab.hosts.iter().try_for_each(|host| image.install(ctx, host, &lab.hosts))?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, SERVERS.into(), 90)?;
    let servers: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    pods::apply(&servers[0], &client::workload())?;
    let volumes = (has_add_ons && stack.is_none()).then(Volumes::default);
    if volumes.is_some() {
        pods::apply(&servers[0], &[volumes::stateful_set()])?;
    }
    if has_site {
        pods::apply(&servers[0], &site::build_objects())?;
    }
    if let Some(stack) = stack {
        stack.wait_until_up(ctx, &servers[0], |text| say(began, text))?;
    }
    let rows = database.map(|database| Rows::start(lab.net(), &servers[0], database)).transpose()?;
    let address = stack.map_or(ADDRESS, Stack::ingress_address);
    let visitor =
        has_site.then(|| Visitor::start(&lab.net(), Some(address), HealthCheck::Muster)).transpose()?;
    let client = Client::new(lab.net(), &servers[0])?;
    let cluster = client.cluster(&servers[0])?;
    let shared =
        Shared { machines: lab.hosts.clone().into(), servers: servers.into(), volumes, ..Shared::default() };
    let mut life = Life {
        ctx,
        lab,
        image,
        client: &client,
        shared: &shared,
        cluster,
        backed_up: None,
        faults: Vec::new(),
        second: None,
        is_overlapped: false,
        keeps_budgets: true,
        affected: None,
        visitor,
        rows,
        disturbances: Vec::new(),
        honesty: Honesty::default(),
        last: Look::default(),
        committed_rows: Vec::new(),
        began,
        played: Vec::new(),
    };
    let result = std::thread::scope(|scope| {
        scope.spawn(|| watch::keep_writing(&client, &shared));
        scope.spawn(|| watch::keep_counting_pods(&client, &shared));
        scope.spawn(|| watch::keep_appending(&client, &shared));
        scope.spawn(|| watch::keep_visiting(&client, &shared));
        let _end = EndOfLife(&shared);
        life.live(schedule, time)
    });
    let writes = lock(&client.acknowledged).clone();
    life.ctx.fact("steps", life.played.len());
    life.ctx.fact("writes", writes.config_maps.len() + writes.secrets.len());
    life.ctx.fact("longest_silence_seconds", lock(&shared.uptime).longest_silence.as_secs());
    if let Some(volumes) = &shared.volumes {
        life.ctx.fact("synced_lines", volumes.acknowledged_lines());
    }
    result.map_err(|error| {
        anyhow!(
            "{error:#}\n  last look:{}\n  schedule:\n    {}\n ",
            life.summary(),
            life.played.join("\n    ")
        )
    })
}

/// Stops the threads, also after a panic.
struct EndOfLife<'a>(&'a Shared);

impl Drop for EndOfLife<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}
