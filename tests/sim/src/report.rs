//! Runs many histories of one kind and reports the results.

use std::process::ExitCode;

use serde_json::{Value, json};

use crate::control::Control;
use crate::crash::{self, Points};
use crate::history::{Kind, Script};
use crate::machine::Crash;
use crate::recovery::Case;
use crate::run::{Totals, run_all};
use crate::scene::Scene;
use crate::suite::Suite;
use crate::{Cli, Output};

/// A run with at least this many histories must cover everything that its suite lists.
const LARGE_RUN: u64 = 400;
/// How many violations are printed, and how many stuck histories.
const SHOWN: usize = 40;

struct Report<'a> {
    cli: &'a Cli,
    suite: Suite,
    seeds: Vec<u64>,
    threads: usize,
    seconds: f64,
    totals: Totals,
}

pub fn run(cli: &Cli, threads: usize) -> ExitCode {
    let suite = Suite::of(cli.kind());
    let in_share = cli.share.select(cli.seed..cli.seed + cli.histories as u64);
    let seeds: Vec<u64> = suite.failed_once.iter().copied().chain(in_share).collect();
    let count = seeds.len();
    let mut report = Report { cli, suite, seeds, threads, seconds: 0.0, totals: Totals::default() };
    #[expect(clippy::disallowed_methods, reason = "the rate is wall-clock time")]
    let started = std::time::Instant::now();
    report.totals = run_all(count, threads, &|place| report.script(place));
    report.seconds = started.elapsed().as_secs_f64();
    let passed = if cli.control == Control::None {
        let points = crash_points(cli).play(cli.share, threads);
        match cli.output {
            Output::Json => println!("{}", report.json(&points)),
            Output::Table => report.print(&points),
        }
        report.totals.is_clean() && points.totals.is_clean() && report.never_seen().is_empty()
    } else {
        report.print_caught();
        !report.totals.is_clean()
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn crash_points(cli: &Cli) -> Points {
    let foundings = cli.crash_points.unwrap_or(8);
    let scenes = cli.crash_points.unwrap_or(usize::MAX);

    match cli.kind() {
        kind @ (Kind::Founding | Kind::Restoring) => crash::enumerate(kind, foundings, cli.seed),
        Kind::Healing if scenes > 0 => crash::enumerate_healing(scenes, cli.seed),
        Kind::Recovery => crash::enumerate_recovery(scenes, cli.seed),
        Kind::Healing
        | Kind::Losses
        | Kind::Upgrading
        | Kind::Adopting
        | Kind::Overlapping
        | Kind::Polling(_) => Points::default(),
    }
}

impl Report<'_> {
    fn script(&self, place: usize) -> Script {
        self.cli.script(self.seeds[place])
    }

    fn never_seen(&self) -> Vec<&'static str> {
        if self.totals.histories < LARGE_RUN {
            return Vec::new();
        }
        let coverage = &self.totals.coverage;
        let remedies = self.suite.remedies.iter().filter(|name| !coverage.remedies().contains_key(**name));
        let rules = self.suite.rules.iter().filter(|name| coverage.times(name) == 0);
        remedies.chain(rules).copied().collect()
    }

    /// Histories per second, in total and per core.
    fn rates(&self) -> [f64; 2] {
        [self.seconds, self.totals.processor.as_secs_f64()]
            .map(|seconds| (self.totals.histories as f64 / seconds.max(1e-9)).round())
    }

    fn json(&self, points: &Points) -> Value {
        let (totals, [per_second, per_core]) = (&self.totals, self.rates());
        let mut coverage = totals.coverage.json();
        coverage["crash_points"] = json!({
            "bases": points.bases, "effects": points.effects, "points": points.points, "formed": points.totals.formed,
            "violations": points.totals.violations.len(), "stuck": points.totals.stuck.len(),
        });
        json!({
            "histories": totals.histories, "formed": totals.formed,
            "violations": totals.violations.len() + points.totals.violations.len(),
            "stuck": totals.stuck.len() + points.totals.stuck.len(),
            "lost_quorum": totals.lost_quorum, "too_few": totals.too_few,
            "per_second": per_second, "per_second_per_core": per_core, "threads": self.threads,
            "first_violation": totals.violations.first().map(|(place, text)| (self.script(*place).seed, text)),
            "first_stuck": totals.stuck.first().map(|place| self.script(*place).seed),
            "formed_seconds": {"p50": totals.percentile(50), "p99": totals.percentile(99)},
            "filled_seconds": {
                "count": totals.filled_ms.len(), "p50": totals.filled(50), "p99": totals.filled(99), "grace": 30,
            },
            "remedies": totals.coverage.remedies(), "never_seen": self.never_seen(),
            "crash_points": points.points, "coverage": coverage,
        })
    }

    fn print(&self, points: &Points) {
        let (totals, [per_second, per_core]) = (&self.totals, self.rates());
        println!(
            "{} {} in {:.1} s on {} threads: {per_second} a second, {per_core} a second of one core",
            totals.histories, self.suite.name, self.seconds, self.threads
        );
        let [p50, p99] = [50, 99].map(|p| totals.percentile(p).unwrap_or_default());
        println!(
            "{} ended as one cluster; virtual seconds to all at rest: P50 {p50:.1}, P99 {p99:.1}",
            totals.formed
        );
        if let [Some(p50), Some(p99)] = [50, 99].map(|p| totals.filled(p)) {
            println!(
                "{} vacancies filled; virtual seconds from the loss, 30 s of them grace: P50 {p50:.1}, P99 {p99:.1}",
                totals.filled_ms.len()
            );
        }
        println!(
            "{} violations, {} stuck; {} lost a majority of their disks, {} had too few machines left",
            totals.violations.len(),
            totals.stuck.len(),
            totals.lost_quorum,
            totals.too_few
        );
        print_failures(totals, |place| self.script(place));
        let coverage = &totals.coverage;
        let [ticks, effects, checks] =
            [coverage.ticks, coverage.effects, coverage.checks].map(|sum| sum / totals.histories.max(1));
        println!(
            "in each, on average: {ticks} turns of an agent, {effects} effects, {checks} checks of all promises"
        );
        if points.bases > 0 {
            println!(
                "crash points: {} after the {} effects of {} histories, machine and agent alone; {} formed, {} violations, {} stuck",
                points.points,
                points.effects,
                points.bases,
                points.totals.formed,
                points.totals.violations.len(),
                points.totals.stuck.len()
            );
            print_failures(&points.totals, |place| points.scripts[place]);
        }
        for (title, counts) in coverage.groups() {
            println!("{title}:");
            for (name, count) in counts {
                println!("  {name:28} {count}");
            }
        }
        for name in self.never_seen() {
            println!("never seen: {name}");
        }
    }

    /// Prints how often an agent that is broken on purpose was caught.
    fn print_caught(&self) {
        let caught = self.totals.violations.len() + self.totals.stuck.len();
        println!("{:?}: caught in {caught} of {} histories", self.cli.control, self.totals.histories);
        for (place, violation) in self.totals.violations.iter().take(SHOWN) {
            println!("  seed {}: {violation}", self.script(*place).seed);
        }
    }
}

fn print_failures(totals: &Totals, script: impl Fn(usize) -> Script) {
    let violated = totals.violations.iter().map(|(place, text)| (*place, text.as_str()));
    let stuck = totals.stuck.iter().map(|place| (*place, "stuck"));
    for (place, text) in violated.take(SHOWN).chain(stuck.take(SHOWN)) {
        let script = script(place);
        println!("  seed {}: {text}   ({})", script.seed, replay_command(&script));
    }
}

fn replay_command(script: &Script) -> String {
    let mut command = format!("{} --replay {}", Suite::of(script.kind).command, script.seed);
    let crash = script.calm.flatten();
    if let Some((at, _)) = crash {
        command += &format!(" --crash-after {at}");
    }
    let scene = Scene::ENUMERATED.iter().position(|scene| Some(*scene) == script.scene);
    let case = Case::ENUMERATED.iter().position(|case| Some(*case) == script.case);
    if let Some(scene) = scene.or(case) {
        command += &format!(" --scene {scene}");
    }
    let agent_only = matches!(crash, Some((_, Crash::Agent)));
    let flags = [(agent_only, " --agent-only"), (script.lies, " --lying"), (script.listed, " --listed")];
    command.extend(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| *flag));
    command
}
