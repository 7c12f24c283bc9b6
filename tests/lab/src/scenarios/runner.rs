//! Running scenarios, several at a time, each with its own lab, and reporting them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use muster_core::types::lock;
use serde_json::{Map, Value, json};

use super::{Context, Scenario, by_cluster, durations};
use crate::budget::{Allowance, Budget};
use crate::lab::Lab;
use crate::setup::binaries::{self, Binaries};
use crate::{audit, sweep, view, wait};

/// The result of one scenario.
#[derive(Debug, Clone)]
pub struct Report {
    pub name: String,
    pub passed: bool,
    /// The duration, including setup and teardown, but not the wait for room.
    pub seconds: f64,
    /// Processor seconds that its hosts used.
    pub processor: f64,
    /// Why it failed; empty when it passed.
    pub why: String,
    /// The facts that it recorded.
    pub facts: Map<String, Value>,
}

impl Report {
    /// The report for machines.
    pub fn to_json(&self) -> Value {
        let tenths = |seconds: f64| (seconds * 10.0).round() / 10.0;
        json!({"name": self.name, "passed": self.passed, "seconds": tenths(self.seconds),
               "processor_seconds": tenths(self.processor), "why": self.why, "facts": self.facts})
    }

    /// The report for people, on one line.
    pub fn to_line(&self) -> String {
        let facts: Vec<String> =
            self.facts.iter().map(|(key, value)| format!("{key}={}", plain(value))).collect();
        let tail = if self.passed { facts.join("  ") } else { self.why.clone() };
        format!(
            "{} {:<27} {:>6.1}s {:>5.1} cpu  {tail}",
            if self.passed { "ok  " } else { "FAIL" },
            self.name,
            self.seconds,
            self.processor
        )
    }
}

fn plain(value: &Value) -> String {
    match value {
        // The JSON report has the whole text.
        Value::String(text) if text.trim().contains('\n') => {
            format!("({} lines)", text.trim().lines().count())
        }
        Value::String(text) => text.trim().to_owned(),
        other => other.to_string(),
    }
}

/// Runs scenarios, longest first and as many at a time as the budget allows, and passes on each report as it
/// arrives. None is repeated. Those that have not begun by `last_start` get no report.
pub fn run(
    scenarios: &[Scenario],
    binaries: &Binaries,
    rootfs: &Path,
    seed: u64,
    budget: &Arc<Budget>,
    last_start: Option<Instant>,
    each: impl Fn(&Report) + Sync,
) -> Vec<Report> {
    let (alone, together): (Vec<Scenario>, Vec<Scenario>) = scenarios.iter().partition(|one| one.runs_alone);
    let mut groups = by_cluster(&together);
    durations::sort_longest_first(&mut groups);
    let is_over = || wait::stopping() || last_start.is_some_and(|last| Instant::now() >= last);
    let reports = Mutex::new(Vec::new());
    let fresh = |scenario: Scenario| {
        let name = format!("s{}-{}", std::process::id(), scenario.name);
        Context { runs_released: scenario.released.is_some(), ..Context::new(binaries, rootfs, name, seed) }
    };
    let play_group = |group: &[Scenario], allowance: Allowance| {
        let mut allowance = Some(allowance);
        let mut left: Option<Lab> = None;
        for (at, &scenario) in group.iter().enumerate() {
            let mut ctx = fresh(scenario);
            ctx.allowance = allowance;
            if let Some(lab) = left.take() {
                (ctx.name, ctx.lab, ctx.inherited) = (lab.name.clone(), Some(lab), true);
            }
            let report = play(scenario.name, &mut ctx, at + 1 < group.len(), scenario.run);
            left = ctx.lab;
            allowance = ctx.allowance;
            each(&report);
            lock(&reports).push(report);
            if wait::stopping() && left.is_none() {
                break;
            }
        }
    };
    std::thread::scope(|scope| {
        for group in &groups {
            let allowance = budget.enter();
            if is_over() {
                break;
            }
            scope.spawn(|| play_group(group, allowance));
        }
    });
    let mut reports = std::mem::take(&mut *lock(&reports));
    for scenario in alone {
        if is_over() {
            break;
        }
        let report = play(scenario.name, &mut fresh(scenario), false, scenario.run);
        each(&report);
        reports.push(report);
    }
    reports
}

/// Runs a scenario and removes its lab. If it passes and `is_followed`, the lab stays in `ctx` instead.
pub fn play(
    name: &str,
    ctx: &mut Context,
    is_followed: bool,
    run: impl FnOnce(&mut Context) -> Result<()>,
) -> Report {
    let used = |ctx: &Context| ctx.lab.as_ref().map_or(0.0, Lab::processor_seconds);
    let waited = |ctx: &Context| ctx.allowance.as_ref().map_or(Duration::ZERO, Allowance::waited);
    let (began, used_before, waited_before) = (Instant::now(), used(ctx), waited(ctx));
    let mut result = run(ctx).and_then(|()| ctx.verify_footprint());
    if let Some(checker) = ctx.checker.take() {
        // An earlier release makes no such promise.
        if !ctx.runs_released {
            checker.check_health();
        }
        let (looks, violations) = checker.finish();
        ctx.fact("looks", looks);
        if !violations.is_empty() {
            result = Err(anyhow::anyhow!("invariant broken: {}", violations.join("; ")));
        }
    }
    let mut why = result.err().map(|error| format!("{error:#}")).unwrap_or_default();
    let processor = used(ctx) - used_before;
    if let Some(lab) = ctx.lab.take_if(|_| !is_followed || !why.is_empty()) {
        if !why.is_empty() {
            match keep_logs(&lab, name) {
                Ok(dir) => why = format!("{why} [logs: {}]", dir.display()),
                Err(error) => why = format!("{why} [logs could not be kept: {error:#}]"),
            }
        }
        if let Err(error) = sweep::remove(&ctx.name) {
            why = if why.is_empty() { format!("{error:#}") } else { format!("{why}; {error:#}") };
        }
    }
    Report {
        name: name.to_owned(),
        passed: why.is_empty(),
        seconds: (began.elapsed() + waited_before).saturating_sub(waited(ctx)).as_secs_f64(),
        processor,
        why,
        facts: std::mem::take(&mut ctx.facts),
    }
}

/// Keeps what a person needs to find out why a scenario failed. Ledgers and token files stay behind: they are
/// secret.
fn keep_logs(lab: &Lab, scenario: &str) -> Result<PathBuf> {
    let target = std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| binaries::workspace().join("target"), PathBuf::from);
    let dir = target.join("lab-logs").join(scenario);
    // A repeat may fail for another reason than the first run.
    let previous = dir.with_extension("previous");
    if previous.exists() {
        fs::remove_dir_all(&previous).with_context(|| format!("remove {}", previous.display()))?;
    }
    if dir.exists() {
        fs::rename(&dir, &previous).with_context(|| format!("rename {}", dir.display()))?;
    }
    fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
    let put = |name: String, content: &[u8]| {
        let file = dir.join(name);
        fs::write(&file, content).with_context(|| format!("write {}", file.display()))
    };
    put("status.txt".to_owned(), view::to_table(&view::rows(lab)).as_bytes())?;
    for host in &lab.hosts {
        let name = format!("{}-{}", host.index, host.name);
        put(
            format!("{name}.journal"),
            host.journal(None, &[]).unwrap_or_else(|e| format!("{e:#}")).as_bytes(),
        )?;
        put(format!("{name}.console"), &fs::read(host.console()).unwrap_or_default())?;
        if let Some(text) = host.status_text() {
            put(format!("{name}.status.json"), text.as_bytes())?;
        }
        if let Some(text) = host.read("/var/lib/muster/decisions.jsonl") {
            put(format!("{name}.decisions.jsonl"), &text)?;
        }
        if let Some(text) = host.read(audit::LOG) {
            put(format!("{name}.audit.jsonl"), &text)?;
        }
        if let Some(text) = host.k3s_config() {
            put(format!("{name}.config.yaml"), text.as_bytes())?;
        }
    }
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn run_next_to_others(
        play: fn(&mut Context) -> Result<()>,
        last_start: Option<Instant>,
    ) -> Option<Report> {
        let binaries = Binaries {
            muster: PathBuf::new(),
            k3s: PathBuf::new(),
            version: String::new(),
            real: false,
            next: None,
            images: Vec::new(),
            add_ons: Vec::new(),
        };

        let scenarios = [Scenario::new("flaky", "", play), Scenario::new("other", "", |_| Ok(()))];
        let reports = run(&scenarios, &binaries, Path::new(""), 1, &Budget::new(2, 10), last_start, |_| {});
        reports.into_iter().find(|report| report.name == "flaky")
    }

    #[test]
    fn a_timeout_fails_although_a_second_run_would_pass() {
        static HAS_RUN: AtomicBool = AtomicBool::new(false);
        let play = |ctx: &mut Context| {
            ctx.until_every(Duration::ZERO, "one cluster", 0, || {
                Ok(HAS_RUN.swap(true, Ordering::Relaxed).then_some(()))
            })
        };

        let report = run_next_to_others(play, None).unwrap();

        assert!(!report.passed && report.why.contains("one cluster"), "{report:?}");
    }

    #[test]
    fn no_scenario_begins_after_the_last_start() {
        assert!(run_next_to_others(|_| Ok(()), None).unwrap().passed);
        assert!(run_next_to_others(|_| Ok(()), Some(Instant::now())).is_none());
    }
}
