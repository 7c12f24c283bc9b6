//! How long an operator's everyday operations take, each next to its baseline and its target.

mod changes;
mod endpoints;
mod first_cluster;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::group::Side;
use super::{Bench, failover, median, rounded};
use crate::scenarios::{Context, runner};
use crate::setup::Tell;
use crate::setup::binaries::Binaries;
use crate::view;

/// Each part measures on clusters of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// A setting that needs no restart of k3s, and an apply that changes nothing.
    Settings,
    /// A flag and an upgrade of k3s. On a real k3s, the upgrade needs --next-k3s.
    Restarts,
    /// An upgrade of Muster.
    UpgradeMuster,
    /// The README, from its first command to three Ready servers.
    Readme,
    /// Three servers that boot together.
    Formation,
    /// The last failed request after a power cut. Needs a real k3s with Traefik.
    PowerCut,
    /// A dead node with 300 endpoints. Needs the stand-in, which accepts pods that do not exist.
    Endpoints,
}

#[derive(Debug, Args)]
pub struct Options {
    /// These parts alone.
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<Part>,
    /// Runs of each part on each side.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Row {
    Setting,
    Unchanged,
    Flag,
    UpgradeK3s,
    UpgradeMuster,
    Readme,
    Formation,
    PowerCut,
    WorstPowerCut,
    Endpoints,
}

#[derive(Clone, Copy)]
enum Target {
    Seconds(f64),
    TimesBaseline(f64),
}

const TABLE: [(Row, &str, Target); 10] = [
    (Row::Setting, "a setting that needs no restart of k3s, five machines", Target::Seconds(3.0)),
    (Row::Unchanged, "an apply that changes nothing", Target::Seconds(1.0)),
    (Row::Flag, "a k3s flag, three servers", Target::TimesBaseline(1.5)),
    (Row::UpgradeK3s, "a k3s upgrade, three servers", Target::TimesBaseline(1.5)),
    (Row::UpgradeMuster, "an upgrade of Muster, four machines", Target::Seconds(60.0)),
    (Row::Readme, "the README, to three Ready servers", Target::Seconds(90.0)),
    (Row::Formation, "formation of three servers", Target::TimesBaseline(0.75)),
    (Row::PowerCut, "a power cut: the last failed request", Target::Seconds(5.0)),
    (Row::WorstPowerCut, "the same, at worst", Target::Seconds(8.0)),
    (Row::Endpoints, "a dead node with 300 endpoints", Target::Seconds(7.0)),
];

/// The seconds of every run.
#[derive(Default)]
struct Figures {
    muster: BTreeMap<Row, Vec<f64>>,
    baseline: BTreeMap<Row, Vec<f64>>,
}

impl Figures {
    fn record(&mut self, row: Row, side: Side, seconds: f64) {
        eprintln!("==> {row:?}, {side:?}: {seconds:.1} s");
        let runs = if side == Side::Muster { &mut self.muster } else { &mut self.baseline };
        runs.entry(row).or_default().push(rounded(seconds));
    }

    fn time(&mut self, row: Row, side: Side, operation: impl FnOnce() -> Result<()>) -> Result<()> {
        let began = Instant::now();
        operation()?;
        self.record(row, side, began.elapsed().as_secs_f64());
        Ok(())
    }

    fn to_json(&self) -> Vec<Value> {
        let mut rows = Vec::new();
        for (row, operation, target) in TABLE {
            let muster = self.muster.get(&row).map(|runs| median(runs));
            let baseline = self.baseline.get(&row).map(|runs| median(runs));
            let limit = match target {
                Target::Seconds(seconds) => Some(seconds),
                Target::TimesBaseline(factor) => baseline.map(|seconds| seconds * factor),
            };
            rows.push(json!({
                "operation": operation,
                "muster_seconds": muster,
                "baseline_seconds": baseline,
                "target_seconds": limit,
                "is_met": muster.zip(limit).map(|(muster, limit)| muster <= limit),
                "muster_runs": self.muster.get(&row),
                "baseline_runs": self.baseline.get(&row),
            }));
        }
        rows
    }
}

pub struct EverydayBench<'a> {
    pub binaries: &'a Binaries,
    pub rootfs: &'a Path,
    pub options: &'a Options,
    pub tell: Tell<'a>,
}

impl EverydayBench<'_> {
    /// # Errors
    /// A selected part cannot run with this k3s, or an operation fails.
    pub fn run(&self) -> Result<Value> {
        let only = &self.options.only;
        let mut figures = Figures::default();

        for part in if only.is_empty() { Part::value_variants() } else { only } {
            if let Some(need) = self.find_obstacle(*part) {
                ensure!(only.is_empty(), "the part {part:?} needs {need}");
                (self.tell)(&format!("skipped: the part {part:?} needs {need}"));
                continue;
            }
            for _ in 0..self.options.runs {
                self.measure(*part, &mut figures)?;
            }
        }
        Ok(
            json!({ "rows": figures.to_json(), "k3s": self.binaries.version, "stand_in": !self.binaries.real }),
        )
    }

    fn find_obstacle(&self, part: Part) -> Option<&'static str> {
        match part {
            Part::PowerCut if !self.binaries.can_serve_site() => Some("--k3s PATH with Traefik's --images"),
            Part::Endpoints if self.binaries.real => Some("the stand-in"),
            _ => None,
        }
    }

    fn measure(&self, part: Part, figures: &mut Figures) -> Result<()> {
        match part {
            Part::Settings => self.play(|ctx| changes::set_timeout(ctx, figures)).map(drop),
            Part::Restarts => {
                self.play(|ctx| changes::restart_by_hand(ctx, figures))?;
                self.play(|ctx| changes::restart_by_muster(ctx, figures)).map(drop)
            }
            Part::UpgradeMuster => self.play(|ctx| changes::upgrade_muster(ctx, figures)).map(drop),
            Part::Readme => {
                self.play(|ctx| first_cluster::join_by_hand(ctx, figures))?;
                self.play(|ctx| first_cluster::follow_readme(ctx, figures)).map(drop)
            }
            Part::Formation => self.measure_formation(figures),
            Part::PowerCut => self.measure_power_cuts(figures),
            Part::Endpoints => self.play(|ctx| endpoints::measure(ctx, figures)).map(drop),
        }
    }

    /// Returns the facts that the measurement has recorded.
    fn play(&self, measure: impl FnOnce(&mut Context) -> Result<()>) -> Result<Value> {
        let mut ctx = Context::new(self.binaries, self.rootfs, format!("b{}-day", std::process::id()), 1);
        ctx.syncs = true;

        let report = runner::play("everyday-bench", &mut ctx, false, measure);
        ensure!(report.passed, "{}", report.why);
        Ok(Value::Object(report.facts))
    }

    fn measure_formation(&self, figures: &mut Figures) -> Result<()> {
        let Self { binaries, rootfs, tell, .. } = *self;
        let result = Bench { binaries, rootfs, runs: 1, servers: 3, idle: false, tell }.run()?;

        figures.record(Row::Formation, Side::Baseline, read_seconds(&result, "oracle_seconds")?);
        figures.record(Row::Formation, Side::Muster, read_seconds(&result, "muster_seconds")?);
        Ok(())
    }

    fn measure_power_cuts(&self, figures: &mut Figures) -> Result<()> {
        for side in [Side::Baseline, Side::Muster] {
            let facts = self.play(|ctx| failover::measure(ctx, side, &failover::Options::ONE_CUT_EACH))?;
            figures.record(Row::PowerCut, side, read_seconds(&facts, "median_seconds")?);
            figures.record(Row::WorstPowerCut, side, read_seconds(&facts, "longest_seconds")?);
        }
        Ok(())
    }
}

fn read_seconds(result: &Value, name: &str) -> Result<f64> {
    result[name].as_f64().with_context(|| format!("{name} was not measured"))
}

pub fn render_table(result: &Value) -> String {
    let seconds = |value: &Value| value.as_f64().map_or("-".to_owned(), |seconds| format!("{seconds:.1} s"));

    let mut lines = vec![["OPERATION", "MUSTER", "BASELINE", "TARGET", "RESULT"].map(str::to_owned)];
    for row in result["rows"].as_array().into_iter().flatten() {
        let verdict = match row["is_met"].as_bool() {
            Some(true) => "met",
            Some(false) => "missed",
            None => "not run",
        };
        lines.push([
            row["operation"].as_str().unwrap_or_default().to_owned(),
            seconds(&row["muster_seconds"]),
            seconds(&row["baseline_seconds"]),
            seconds(&row["target_seconds"]),
            verdict.to_owned(),
        ]);
    }
    view::table(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_target_follows_the_baseline_and_an_unmeasured_row_meets_nothing() {
        let mut figures = Figures::default();
        for (row, muster) in [(Row::Flag, 60.0), (Row::UpgradeK3s, 61.0)] {
            figures.record(row, Side::Baseline, 40.0);
            figures.record(row, Side::Muster, muster);
        }

        let table = render_table(&json!({ "rows": figures.to_json() }));
        let verdict = |start: &str| {
            let line = table.lines().find(|line| line.starts_with(start)).unwrap();
            line.trim_end().rsplit("  ").next().unwrap().trim()
        };
        assert_eq!(["a k3s flag", "a k3s upgrade", "formation"].map(verdict), ["met", "missed", "not run"]);
    }
}
