//! What the daily events of a group cost, each next to its baseline.

pub(super) mod api;
mod downloads;
mod learner;
mod servers;
mod site;
mod workers;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};

use super::{Bench, measure, median, rounded};
use crate::cloud::Cloud;
use crate::host::Host;
use crate::scenarios::{Context, runner};
use crate::setup::Tell;
use crate::setup::binaries::Binaries;
use crate::view;

/// Idle traffic is counted in windows of this length.
const WINDOW: Duration = Duration::from_secs(10);
const IDLE_WINDOWS: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Row {
    /// A new worker, from power-on to a pod that answers. Needs a real k3s.
    NewWorker,
    /// All three servers are replaced: the time, and the longest gap between writes.
    Servers,
    /// A terminated worker's pod answers elsewhere. Needs a real k3s.
    LostWorker,
    /// The formation of three servers.
    Formation,
    /// The gossip that an idle server sends. Needs --baseline.
    Idle,
    /// The longest gap between writes while fifty newcomers download k3s, and without them.
    Downloads,
    /// A script's formation that restarts stalled learners, and one that does not. Needs a real k3s.
    LearnerRestart,
    /// A site's failed requests and longest gap over three refreshes. Needs a real k3s with Traefik.
    Refreshes,
    /// The same over a reboot of every machine.
    Reboots,
    /// The same over an upgrade of k3s. Also needs --next-k3s.
    Upgrade,
    /// The time until the site is back after a machine with Traefik has lost its power.
    PowerCut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Side {
    Baseline,
    Muster,
}

/// The first run of a pair may find colder caches, so the sides take turns.
fn order_sides(run: u32) -> [Side; 2] {
    if run % 2 == 1 { [Side::Baseline, Side::Muster] } else { [Side::Muster, Side::Baseline] }
}

#[derive(Default)]
struct Samples {
    baseline: Vec<f64>,
    muster: Vec<f64>,
}

struct Figures<'a> {
    samples: BTreeMap<&'static str, Samples>,
    tell: Tell<'a>,
}

impl Figures<'_> {
    fn record(&mut self, name: &'static str, side: Side, value: f64) {
        (self.tell)(&format!("{name}, {side:?}: {value:.2}"));
        let samples = self.samples.entry(name).or_default();
        match side {
            Side::Baseline => samples.baseline.push(rounded(value)),
            Side::Muster => samples.muster.push(rounded(value)),
        }
    }

    fn to_json(&self) -> Value {
        let summarise = |runs: &[f64]| {
            let least = runs.iter().copied().reduce(f64::min);
            let most = runs.iter().copied().reduce(f64::max);
            let middle = (!runs.is_empty()).then(|| rounded(median(runs)));
            json!({ "median": middle, "least": least, "most": most, "runs": runs })
        };
        let compare = |Samples { baseline, muster }: &Samples| {
            let ratio = (!muster.is_empty()).then(|| rounded(median(muster) / median(baseline)));
            json!({ "baseline": summarise(baseline), "muster": summarise(muster), "ratio": ratio })
        };
        self.samples.iter().map(|(name, samples)| (*name, compare(samples))).collect()
    }
}

pub struct GroupBench<'a> {
    pub binaries: &'a Binaries,
    pub rootfs: &'a Path,
    /// If empty, every row that can run with these programs.
    pub only: &'a [Row],
    /// Runs on each side.
    pub runs: u32,
    /// Limits the rows of the site to one side.
    pub side: Option<Side>,
    /// The earlier Muster for [`Row::Idle`].
    pub baseline: Option<&'a Path>,
    pub tell: Tell<'a>,
}

impl GroupBench<'_> {
    /// # Errors
    /// A selected row cannot run, an event does not finish, or an acknowledged write is lost.
    pub fn run(&self) -> Result<Value> {
        let rows = self.select_rows()?;
        let mut figures = Figures { samples: BTreeMap::new(), tell: self.tell };

        for run in 1..=self.runs {
            let terminates = rows.contains(&Row::LostWorker);
            if terminates || rows.contains(&Row::NewWorker) {
                self.play(self.binaries, |ctx| {
                    workers::measure(ctx, order_sides(run), terminates, &mut figures)
                })?;
            }

            if rows.contains(&Row::Downloads) {
                self.play(self.binaries, |ctx| downloads::measure(ctx, order_sides(run), &mut figures))?;
            }

            for side in order_sides(run) {
                if rows.contains(&Row::LearnerRestart) {
                    self.play(self.binaries, |ctx| learner::measure(ctx, side, &mut figures))?;
                }
                if rows.contains(&Row::Servers) {
                    self.play(self.binaries, |ctx| servers::measure(ctx, side, &mut figures))?;
                }
                if rows.contains(&Row::Idle) {
                    self.measure_idle(side, &mut figures)?;
                }

                let steps = site::list_steps(&rows);
                if !steps.is_empty() && self.side.is_none_or(|only| only == side) {
                    self.play(self.binaries, |ctx| site::measure(ctx, side, &steps, &mut figures))?;
                }
            }
        }
        if rows.contains(&Row::Formation) {
            self.measure_formation(&mut figures)?;
        }

        Ok(
            json!({ "figures": figures.to_json(), "k3s": self.binaries.version, "stand_in": !self.binaries.real }),
        )
    }

    fn select_rows(&self) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for row in if self.only.is_empty() { Row::value_variants() } else { self.only } {
            let flag = match row {
                Row::NewWorker | Row::LostWorker | Row::LearnerRestart if !self.binaries.real => "--k3s",
                Row::Refreshes | Row::Reboots | Row::Upgrade | Row::PowerCut
                    if !self.binaries.can_serve_site() =>
                {
                    "--k3s PATH with Traefik's --images"
                }
                Row::Upgrade if self.binaries.next.is_none() => "--next-k3s",
                Row::Idle if self.baseline.is_none() => "--baseline",
                _ => {
                    rows.push(*row);
                    continue;
                }
            };

            let value = row.to_possible_value().context("a row has no name")?;
            let obstacle = format!("the row {} needs {flag} PATH", value.get_name());
            ensure!(self.only.is_empty(), obstacle);
            (self.tell)(&format!("skipped: {obstacle}"));
        }
        Ok(rows)
    }

    fn play(&self, binaries: &Binaries, measure: impl FnOnce(&mut Context) -> Result<()>) -> Result<()> {
        let mut ctx = Context::new(binaries, self.rootfs, format!("b{}-group", std::process::id()), 1);
        ctx.syncs = true;

        let report = runner::play("group-bench", &mut ctx, false, measure);
        ensure!(report.passed, "{}", report.why);
        Ok(())
    }

    fn measure_formation(&self, figures: &mut Figures) -> Result<()> {
        let Self { binaries, rootfs, runs, tell, .. } = *self;
        let mut result = Bench { binaries, rootfs, runs, servers: 3, idle: false, tell }.run()?;

        let baseline = serde_json::from_value(result["oracle_runs"].take())?;
        let muster = serde_json::from_value(result["muster_runs"].take())?;
        figures.samples.insert("formation_seconds", Samples { baseline, muster });
        Ok(())
    }

    fn measure_idle(&self, side: Side, figures: &mut Figures) -> Result<()> {
        let program = match self.baseline {
            Some(baseline) if side == Side::Baseline => baseline,
            _ => self.binaries.muster.as_path(),
        };
        let binaries = Binaries { muster: program.to_owned(), ..self.binaries.clone() };

        self.play(&binaries, |ctx| {
            let lab = ctx.cluster().servers(3).agents(2).default_waits().unwatched().up()?;
            let servers: Vec<Host> = lab.hosts.iter().filter(|host| is_server(host)).cloned().collect();

            let settling = usize::try_from(measure::SETTLE.as_secs() / WINDOW.as_secs())?;
            let rates = measure::sample_gossip(&lab.part(&servers), WINDOW, settling + IDLE_WINDOWS)?;
            (self.tell)(&format!("bytes/s in each {WINDOW:?} since the formation: {rates:.0?}"));

            let mean = rates[settling..].iter().sum::<f64>() / IDLE_WINDOWS as f64;
            figures.record("idle_bytes_per_second", side, mean);
            Ok(())
        })
    }
}

fn is_server(host: &Host) -> bool {
    host.status().is_some_and(|status| status.node.role == "server")
}

/// Makes a host an instance of the cloud's mock, and returns its number.
fn add_to_cloud(cloud: &Cloud, host: &Host, group: &'static str) -> Result<usize> {
    host.write("/etc/muster/conf.d/80-cloud.toml", cloud.render_settings())?;
    Ok(cloud.account().add_instance(host.address(), "eu-lab-1a", group))
}

pub fn render_table(result: &Value) -> String {
    let range = |side: &Value| match &side["median"] {
        Value::Null => "-".to_owned(),
        median => format!("{median} ({} to {})", side["least"], side["most"]),
    };

    let mut lines = vec![["FIGURE", "BASELINE", "MUSTER", "RATIO"].map(str::to_owned)];
    for (name, figure) in result["figures"].as_object().into_iter().flatten() {
        lines.push([
            name.clone(),
            range(&figure["baseline"]),
            range(&figure["muster"]),
            figure["ratio"].as_f64().map_or("-".to_owned(), |ratio| ratio.to_string()),
        ]);
    }
    view::table(&lines)
}
