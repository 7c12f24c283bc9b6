//! `cargo lab life`: years of a cluster in minutes.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;

use super::source::{K3s, Source};
use crate::add_ons;
use crate::scenarios::life::schedule::{Kind, Schedule, Step};
use crate::scenarios::{Context, life, runner};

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
    /// Print the first steps of the seed, and play nothing.
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    source: Source,
}

impl LifeArgs {
    pub(super) fn run(&self) -> Result<ExitCode> {
        super::root_and_interrupts()?;
        let tell = |text: &str| eprintln!("==> {text}");
        let program = match self.source.real_k3s(&tell)? {
            K3s::Program(program) => program,
            K3s::StandIn => bail!(NEEDS_PODS),
            K3s::Unavailable(why) => bail!("{NEEDS_PODS}. The download failed: {why}"),
        };
        let (binaries, rootfs) = self.source.prepare_with(Some(program), &tell)?;
        ensure!(binaries.real, NEEDS_PODS);
        let can_upgrade = binaries.next.is_some();
        ensure!(can_upgrade || !self.only.contains(&Kind::Upgrade), "an upgrade needs --next-k3s PATH");
        let has_images = ["coredns", "local-storage"].iter().all(|add_on| binaries.add_ons.contains(add_on));
        if !has_images {
            tell(&format!("{} Names, volumes and metrics are not checked.", add_ons::OFF_NOTICE));
        }
        let seed = self.seed.unwrap_or_else(|| rand::random::<u32>().into());
        let upgrade = binaries.next.as_ref().map_or("none, without --next-k3s", |next| &next.version);
        tell(&format!(
            "{} minutes on k3s {}, --seed {seed}; upgrade: {upgrade}",
            self.minutes, binaries.version
        ));
        let schedule = Schedule::new(seed, &self.only, can_upgrade);
        let schedule = if self.one_at_a_time { schedule.one_at_a_time() } else { schedule };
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
        if !can_upgrade {
            ctx.skip("the upgrade of life", "it needs --next-k3s");
        }
        let report = runner::play(&format!("life-{seed}"), &mut ctx, false, |ctx| {
            life::run(ctx, schedule, time, has_add_ons)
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

const LISTED_STEPS: usize = 10;
const NEEDS_PODS: &str = "a life needs pods, and the stand-in runs none. Name a real k3s with --k3s PATH";
