//! `cargo lab life`: years of a cluster in minutes.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;

use super::source::{K3s, Source};
use crate::add_ons;
use crate::scenarios::life::schedule::{FIRST_MACHINES, Kind, SERVERS, Schedule, Step};
use crate::scenarios::life::stack::{self, Stack};
use crate::scenarios::{Context, life, runner};
use crate::setup::images;

#[derive(Debug, Args)]
pub(super) struct LifeArgs {
    /// Decides the schedule. Without it a random one is used, and printed.
    #[arg(long)]
    seed: Option<u64>,
    /// How long new steps begin. The formation before them and the end of the last step add to it.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    minutes: u64,
    /// Play only these kinds of steps, as in `--only power-cut,restore`.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KINDS")]
    only: Vec<Kind>,
    /// Begin no step before the cluster has recovered from the last one.
    #[arg(long)]
    one_at_a_time: bool,
    /// Run no add-on but ServiceLB, to save processor time. Names, local-path, metrics and the site are not checked.
    #[arg(long)]
    only_service_lb: bool,
    /// Boot the machines with the user-data of this directory of `cloud-init/stacks`. Steps do not overlap.
    #[arg(long, env = "MUSTER_LAB_STACK", value_parser = PossibleValuesParser::new(stack::NAMES))]
    #[arg(requires = "stack_files", conflicts_with = "only_service_lb")]
    stack: Option<String>,
    /// The stack's charts and image archives, as `.github/scripts/download-stack` writes them.
    #[arg(long, env = "MUSTER_LAB_STACK_FILES", value_name = "DIR")]
    stack_files: Option<PathBuf>,
    /// How many machines a stack begins with. One is a single server, and needs `--boot-only`.
    #[arg(long, requires = "stack", value_parser = clap::value_parser!(u8).range(1..=5))]
    machines: Option<u8>,
    /// Boot the stack and check it, but play no step.
    #[arg(long, requires = "stack")]
    boot_only: bool,
    /// Print the first steps of the seed, and play nothing.
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    source: Source,
}

impl LifeArgs {
    fn load_stack(&self) -> Result<Option<(Stack, Vec<PathBuf>)>> {
        let Some(name) = &self.stack else { return Ok(None) };
        let files = self.stack_files.as_ref().context("a stack needs --stack-files DIR")?;
        let machines = self.machines.unwrap_or(FIRST_MACHINES);
        ensure!(
            machines >= SERVERS || machines == 1 && self.boot_only,
            "a stack needs at least {SERVERS} machines, or one with --boot-only"
        );
        let mut archives = images::in_directory(files)?;
        // Charts end in `.tgz`, as archives of images may.
        archives.retain(|file| file.extension().is_some_and(|ending| ending != "tgz"));
        Ok(Some((Stack::load(name, files, machines)?, archives)))
    }

    pub(super) fn run(&self) -> Result<ExitCode> {
        super::root_and_interrupts()?;
        let tell = |text: &str| eprintln!("==> {text}");
        let (stack, stack_images) = self.load_stack()?.unzip();
        let program = match self.source.real_k3s(&tell)? {
            K3s::Program(program) => program,
            K3s::StandIn => bail!(NEEDS_PODS),
            K3s::Unavailable(why) => bail!("{NEEDS_PODS}. The download failed: {why}"),
        };
        let (mut binaries, rootfs) = self.source.prepare_with(Some(program), &tell)?;
        ensure!(binaries.real, NEEDS_PODS);
        ensure!(
            stack.is_none() || binaries.can_serve_site(),
            "a stack needs k3s's images of CoreDNS, Traefik, Helm and ServiceLB. Name them with --images DIR"
        );
        binaries.images.extend(stack_images.unwrap_or_default());
        let can_upgrade = binaries.next.is_some();
        ensure!(can_upgrade || !self.only.contains(&Kind::Upgrade), "an upgrade needs --next-k3s PATH");
        let has_images = ["coredns", "local-storage"].iter().all(|add_on| binaries.add_ons.contains(add_on));
        if !has_images {
            tell(&format!("{} Names, volumes and metrics are not checked.", add_ons::OFF_NOTICE));
        }
        let seed = self.seed.unwrap_or_else(|| rand::random::<u32>().into());
        let upgrade = binaries.next.as_ref().map_or("none, without --next-k3s", |next| &next.version);
        let length = if self.boot_only { "a boot".to_owned() } else { format!("{} minutes", self.minutes) };
        tell(&format!("{length} on k3s {}, --seed {seed}; upgrade: {upgrade}", binaries.version));
        let kinds = if self.only.is_empty() && stack.is_some() { &STACK_STEPS[..] } else { &self.only[..] };
        let schedule =
            Schedule::new(seed, kinds, can_upgrade).with_machines(self.machines.unwrap_or(FIRST_MACHINES));
        let schedule =
            if self.one_at_a_time || stack.is_some() { schedule.one_at_a_time() } else { schedule };
        if self.list {
            list_steps(schedule);
            return Ok(ExitCode::SUCCESS);
        }
        let time = Duration::from_secs(self.minutes * 60);
        let mut ctx = Context::new(&binaries, &rootfs, format!("s{}-life", std::process::id()), seed);
        let has_add_ons = has_images && !self.only_service_lb;
        if !has_images {
            ctx.skip("the names and volumes of life", "they need --images");
        }
        if !binaries.can_serve_site() {
            ctx.skip("the site of life", "it needs the images of the ingress");
        }
        if !can_upgrade && !self.boot_only {
            ctx.skip("the upgrade of life", "it needs --next-k3s");
        }
        let name = format!("life-{seed}");
        let report = runner::play(&name, &mut ctx, false, |ctx| {
            let result = match &stack {
                Some(stack) if self.boot_only => life::boot::run(ctx, stack),
                stack => life::run(ctx, schedule, time, has_add_ons, stack.as_ref()),
            };
            let Some(lab) = ctx.lab.as_ref().filter(|_| stack.is_some()) else { return result };
            let directory = stack::log_directory(&name);
            tell(&format!("the cluster's objects, events and logs are in {}", directory.display()));
            result.and(stack::keep_cluster_logs(lab, &directory))
        });
        println!("{}", report.to_line());
        Ok(if report.passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn list_steps(mut schedule: Schedule) {
    let describe = |step: Step| format!("{step} ({})", step.choose(&["server"], &["agent"]));
    for _ in 0..LISTED_STEPS {
        let Some(first) = schedule.next() else { return };
        match schedule.next_during(first.kind) {
            Some((delay, second)) => println!("{}, after {delay:?} {}", describe(first), describe(second)),
            None => println!("{}", describe(first)),
        }
    }
}

/// The steps of a stack's life, unless `--only` names others.
const STACK_STEPS: [Kind; 7] =
    [Kind::PowerCut, Kind::Add, Kind::Remove, Kind::Reboots, Kind::Upgrade, Kind::Token, Kind::Restore];
const LISTED_STEPS: usize = 10;
const NEEDS_PODS: &str = "a life needs pods, and the stand-in runs none. Name a real k3s with --k3s PATH";
