//! `cargo lab group`: an autoscaling group with nobody at the keyboard.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;

use super::source::{self, Source};
use crate::scenarios::life::group;
use crate::scenarios::life::group::schedule::{self, Hooks, Kind};
use crate::scenarios::{Context, runner};

#[derive(Debug, Args)]
pub(super) struct GroupArgs {
    /// Decides the schedule. Without it a random one is used, and printed.
    #[arg(long)]
    seed: Option<u64>,
    /// How long new steps begin. Without it, each kind of step is played once.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    minutes: Option<u64>,
    /// Play only these steps, in this order, as in `--only scale-in,spot`.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "STEPS")]
    only: Vec<Kind>,
    /// In which steps the groups have Muster's lifecycle hooks.
    #[arg(long, value_enum, default_value = "sometimes")]
    hooks: Hooks,
    /// How many agents come and go in each step `workers`.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    agents: u16,
    #[command(flatten)]
    source: Source,
}

impl GroupArgs {
    pub(super) fn run(&self) -> Result<ExitCode> {
        super::root_and_interrupts()?;
        let tell = |text: &str| eprintln!("==> {text}");
        let (binaries, rootfs) = source::prepare(&self.source, &tell)?;

        let seed = self.seed.unwrap_or_else(|| rand::random::<u32>().into());
        let k3s = if binaries.real { "k3s" } else { "the stand-in for k3s" };
        tell(&format!("a group on {k3s} {}, --seed {seed}", binaries.version));

        let rounds = if self.minutes.is_some() { usize::MAX } else { 1 };
        let steps = schedule::draw_rounds(seed, &self.only, self.hooks).take(rounds).flatten();
        let time = self.minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(minutes * 60));

        let mut ctx = Context::new(&binaries, &rootfs, format!("s{}-group", std::process::id()), seed);
        let play = |ctx: &mut Context| group::run(ctx, steps, time, self.agents.into());
        let report = runner::play(&format!("group-{seed}"), &mut ctx, false, play);
        println!("{}", report.to_line());
        Ok(if report.passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
