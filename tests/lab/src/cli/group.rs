//! `cargo lab group`: an autoscaling group with nobody at the keyboard.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};

use super::source::{self, Source};
use crate::scenarios::life::group::schedule::{self, Hooks, Kind, Step};
use crate::scenarios::life::group::{self, Options};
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
    /// Read the names of the steps from standard input, one in each line, when they are due.
    #[arg(long, conflicts_with = "only")]
    stdin: bool,
    /// In which steps the groups have Muster's lifecycle hooks.
    #[arg(long, value_enum, default_value = "sometimes")]
    hooks: Hooks,
    /// How many agents come and go in each step `workers`.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    agents: u16,
    /// Make the cloud and the store throttled, late, denied, inconsistent or unreachable during the steps.
    #[arg(long)]
    outages: bool,
    /// Continue after a failure, and wait less for a step that is stuck.
    #[arg(long)]
    keep_going: bool,
    /// Run no workload but the site, and poll every three seconds, to save processor time. Without the images of
    /// the ingress, each machine runs a plain web server.
    #[arg(long)]
    only_site: bool,
    /// Change the token in each `new-settings`, `new-k3s` and `new-muster`, too.
    #[arg(long)]
    with_token: bool,
    /// The program of the step `new-muster`.
    #[arg(long, value_name = "PATH")]
    next_muster: Option<PathBuf>,
    #[command(flatten)]
    source: Source,
}

impl GroupArgs {
    pub(super) fn run(&self) -> Result<ExitCode> {
        super::root_and_interrupts()?;
        let tell = |text: &str| eprintln!("==> {text}");
        let (binaries, rootfs) = source::prepare(&self.source, &tell)?;

        let can_upgrade = !binaries.real || binaries.next.is_some();
        ensure!(can_upgrade || !self.only.contains(&Kind::NewK3s), "new-k3s needs --next-k3s PATH");
        ensure!(
            self.next_muster.is_some() || !self.only.contains(&Kind::NewMuster),
            "new-muster needs --next-muster PATH"
        );
        if binaries.real && !binaries.can_serve_site() {
            tell("There is no visitor: the site needs the images of Traefik, Helm, ServiceLB and CoreDNS.");
        }

        let seed = self.seed.unwrap_or_else(|| rand::random::<u32>().into());
        let k3s = if binaries.real { "k3s" } else { "the stand-in for k3s" };
        tell(&format!("a group on {k3s} {}, --seed {seed}", binaries.version));

        let steps = self.list_steps(seed);
        let options = Options {
            time: self.minutes.map(|minutes| Duration::from_secs(minutes * 60)),
            agents: self.agents.into(),
            has_outages: self.outages,
            keeps_going: self.keep_going,
            runs_only_site: self.only_site,
            changes_token_too: self.with_token,
            next_muster: self.next_muster.clone(),
        };

        let mut ctx = Context::new(&binaries, &rootfs, format!("s{}-group", std::process::id()), seed);
        let play = |ctx: &mut Context| group::run(ctx, steps, &options).map(drop);
        let report = runner::play(&format!("group-{seed}"), &mut ctx, false, play);
        println!("{}", report.to_line());
        Ok(if report.passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn list_steps(&self, seed: u64) -> Box<dyn Iterator<Item = Step> + '_> {
        if !self.stdin {
            let rounds = if self.minutes.is_some() { usize::MAX } else { 1 };
            return Box::new(schedule::draw_rounds(seed, &self.only, self.hooks).take(rounds).flatten());
        }

        let lines = std::io::stdin().lines().map_while(Result::ok);
        Box::new(lines.zip(0..).filter_map(move |(line, number)| {
            let kind =
                Kind::from_str(line.trim(), false).inspect_err(|error| eprintln!("==> {error}")).ok()?;
            schedule::draw_rounds(seed.wrapping_add(number), &[kind], self.hooks).next()?.pop()
        }))
    }
}
