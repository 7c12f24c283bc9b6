//! `cargo lab scenario`: the acceptance tests.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;

use super::{Output, Source, prepare};
use crate::budget::{Budget, hosts_of_this_machine};
use crate::scenarios::share::Share;
use crate::scenarios::{self, Scenario, durations, runner};
use crate::{view, wait};

#[derive(Debug, Args)]
pub(super) struct ScenarioArgs {
    /// `list`, `list-long`, `list-nightly`, `all`, `long`, `nightly`, a name, or the beginning of names and a `*`.
    /// A feature is its folder, such as `backups/`. Commas join several.
    which: String,
    /// List these scenarios instead of running them.
    #[arg(long)]
    list: bool,
    /// Take only one share of them, such as 3/10.
    #[arg(long, default_value = "1/1")]
    share: Share,
    #[command(flatten)]
    source: Source,
    /// Seed of the scenarios' dice; without it one is thrown, and told.
    #[arg(long)]
    seed: Option<u64>,
    /// How many run at the same time at most.
    #[arg(long, default_value_t = 16)]
    jobs: usize,
    /// How many hosts they may have together. Without it: what fits this machine's cores and memory.
    #[arg(long)]
    hosts: Option<usize>,
    /// Skip the scenarios that have not begun after this time.
    #[arg(long, value_name = "SECONDS")]
    last_start: Option<u64>,
    /// Write the times of those that pass into tests/lab/durations.txt, which decides the order.
    #[arg(long)]
    keep_durations: bool,
    #[arg(long, value_enum, default_value = "table")]
    output: Output,
}

impl ScenarioArgs {
    pub(super) fn run(&self) -> Result<ExitCode> {
        let listed = match self.which.as_str() {
            "list" => Some("all"),
            "list-long" => Some("long"),
            "list-nightly" => Some("nightly"),
            which => self.list.then_some(which),
        };
        if let Some(listed) = listed {
            let listed = self.share.select(&scenarios::select(listed)?);
            if self.output == Output::Json {
                listed.iter().for_each(|scenario| println!("{}", scenario.to_json()));
                return Ok(ExitCode::SUCCESS);
            }
            let about = |s: &Scenario| match s.needs_stand_in {
                Some(reason) => format!("{} (stand-in only: {reason})", s.about),
                None => s.about.to_owned(),
            };
            let lines: Vec<[String; 2]> = listed.iter().map(|s| [s.name.to_owned(), about(s)]).collect();
            print!("{}", view::table(&lines));
            return Ok(ExitCode::SUCCESS);
        }
        super::root_and_interrupts()?;
        let mut chosen = self.share.select(&scenarios::select(&self.which)?);
        let (binaries, rootfs) = prepare(&self.source, &|text| eprintln!("==> {text}"))?;
        chosen.retain(|scenario| {
            let Some(why) = scenario.obstacle(&binaries).or_else(|| scenario.lacks_released_program()) else {
                return true;
            };
            self.print_skipped(scenario, &why);
            false
        });
        let seed = self.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
        let kind = if binaries.real { "k3s" } else { "the stand-in for k3s" };
        eprintln!("==> {} scenarios with {kind} {}, --seed {seed}", chosen.len(), binaries.version);
        let began = Instant::now();
        // With a real k3s, one lab uses the whole machine.
        let jobs = if binaries.real { 1 } else { self.jobs };
        let budget = Budget::new(jobs, self.hosts.unwrap_or_else(hosts_of_this_machine));
        let last_start = self.last_start.map(|seconds| began + Duration::from_secs(seconds));
        let reports =
            runner::run(&chosen, &binaries, &rootfs, seed, &budget, last_start, |report| match self.output {
                Output::Table => println!("{}", report.to_line()),
                // An interrupted scenario has no result, and the reader may have ended.
                Output::Json if wait::stopping() => {}
                Output::Json => println!("{}", report.to_json()),
            });
        if last_start.is_some() && !wait::stopping() {
            for late in chosen.extract_if(.., |one| reports.iter().all(|report| report.name != one.name)) {
                self.print_skipped(&late, "the run's time was used up");
            }
        }
        if self.keep_durations {
            let passed = reports.iter().filter(|report| report.passed);
            durations::keep(passed.map(|report| (report.name.as_str(), report.seconds)))?;
        }
        let failed = chosen.len() - reports.iter().filter(|report| report.passed).count();
        eprintln!(
            "==> {} passed, {failed} failed, {:.0} s, {:.0} processor seconds, --seed {seed}",
            chosen.len() - failed,
            began.elapsed().as_secs_f64(),
            reports.iter().map(|report| report.processor).sum::<f64>()
        );
        Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn print_skipped(&self, scenario: &Scenario, why: &str) {
        match self.output {
            Output::Table => println!("skip {:<27} {why}", scenario.name),
            Output::Json => println!("{}", serde_json::json!({ "name": scenario.name, "skipped": why })),
        }
    }
}
