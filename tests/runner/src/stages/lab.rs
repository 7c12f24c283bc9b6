//! The stages that play scenarios. The lab chooses and schedules them, and reports each as a line of JSON.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::job::{Job, UNOPTIMISED};
use crate::machine::search_path;
use crate::options::{Extent, Share, variable};
use crate::results::Outcome;

const EVERY: &str = "all,long,nightly";
/// What the stage `real` plays by day.
const ON_REAL_K3S: &str = "heal-with-spare,volumes-of-a-dead-agent,upgrade";
/// The choice rests on estimates. After this time no further scenario of it begins.
const LAST_START_SECONDS: &str = "780";

pub struct Scenario {
    pub name: String,
    pub feature: String,
}

pub fn quick(job: &Job) -> Result<()> {
    job.build_programs()?;
    let rootfs = job.read(&mut job.program("muster-lab", "prepare"))?;

    thread::scope(|scope| {
        let stand_in = scope.spawn(|| test_stand_in(job, &rootfs));
        let scenarios = play(job, "quick", &mut on_stand_in(job));
        scenarios.and(stand_in.join().expect("the test does not panic"))
    })
}

/// The stand-in's own test of a cluster needs an etcd. The hosts have one.
fn test_stand_in(job: &Job, rootfs: &str) -> Result<()> {
    const NAME: Option<&str> = Some("the stand-in's own cluster");
    if job.run.results().is_settled(job.stage, NAME, &job.run.commit) {
        return Ok(());
    }

    let mut test = job.cargo(&format!("test --quiet {UNOPTIMISED} --test cluster -- --ignored"));
    match job.read(test.env("PATH", format!("{}:{rootfs}/usr/bin", search_path()))) {
        Ok(output) if output.contains("test result: ok. 1 passed") => job.record(NAME, Outcome::Passed, ""),
        Ok(output) => job.record(NAME, Outcome::Failed, &output),
        Err(error) => job.record(NAME, Outcome::Failed, &format!("{error:#}")),
    }
}

pub fn chosen(job: &Job) -> Result<()> {
    job.log(&describe_choice(job)?)?;
    let scenarios = list(job, &mut choose(job))?;
    play(job, &join_names(&scenarios), on_stand_in(job).args(["--last-start", LAST_START_SECONDS]))
}

pub fn describe_choice(job: &Job) -> Result<String> {
    job.build_programs()?;
    job.read(&mut choose(job))
}

fn choose(job: &Job) -> Command {
    job.program("muster-lab", &format!("choose --turn {}", job.run.turn))
}

pub fn rest(job: &Job) -> Result<()> {
    play(job, "rest", &mut on_stand_in(job))
}

pub fn long(job: &Job) -> Result<()> {
    play(job, "long", &mut on_stand_in(job))
}

pub fn nightly(job: &Job) -> Result<()> {
    play(job, "nightly", &mut on_stand_in(job))
}

pub fn largest(job: &Job) -> Result<()> {
    let scenarios = list_share(job, "largest", Share::of_turn(job.run.turn, 6))?;
    play(job, &join_names(&scenarios), &mut on_stand_in(job))
}

pub fn real(job: &Job) -> Result<()> {
    let k3s = variable("MUSTER_LAB_K3S").context("MUSTER_LAB_K3S is not set")?;
    let which = match job.run.options.extent {
        Extent::Quick | Extent::Ci => ON_REAL_K3S,
        Extent::Nightly => EVERY,
        Extent::Everything => &format!("{ON_REAL_K3S},real-only"),
    };
    play(job, which, &mut with_programs(job, &job.run.program("muster"), Path::new(&k3s)))
}

pub fn life(job: &Job) -> Result<()> {
    job.build_programs()?;
    job.execute(job.program("muster-lab", "life --minutes 60 --muster").arg(job.run.program("muster")))
}

pub fn list_every(job: &Job) -> Result<Vec<Scenario>> {
    list_share(job, EVERY, Share::WHOLE)
}

fn list_share(job: &Job, which: &str, share: Share) -> Result<Vec<Scenario>> {
    list(job, &mut job.program("muster-lab", &format!("scenario {which} --share {share} --list")))
}

fn list(job: &Job, lab: &mut Command) -> Result<Vec<Scenario>> {
    job.build_programs()?;
    let mut scenarios = Vec::new();
    for line in job.read(lab.args(["--output", "json"]))?.lines() {
        let entry: Value = serde_json::from_str(line)?;
        let field = |key: &str| entry[key].as_str().context("the lab's list lacks a field");
        scenarios.push(Scenario { name: field("name")?.to_owned(), feature: field("feature")?.to_owned() });
    }
    ensure!(!scenarios.is_empty(), "the lab lists no scenario");
    Ok(scenarios)
}

fn join_names(scenarios: &[Scenario]) -> String {
    Vec::from_iter(scenarios.iter().map(|scenario| scenario.name.as_str())).join(",")
}

pub fn on_stand_in(job: &Job) -> Command {
    with_programs(job, &job.run.program("muster"), &job.run.program("k3s-standin"))
}

pub fn with_programs(job: &Job, muster: &Path, k3s: &Path) -> Command {
    let mut lab = job.program("muster-lab", "scenario --output json");
    lab.arg("--muster").arg(muster).arg("--k3s").arg(k3s);
    lab
}

/// Plays those of the scenarios that have no result yet, and records each one as it ends.
pub fn play(job: &Job, which: &str, lab: &mut Command) -> Result<()> {
    let mut open = list_share(job, which, job.run.options.share)?;
    open.retain(|one| !job.run.results().is_settled(job.stage, Some(&one.name), &job.run.commit));
    if open.is_empty() {
        return Ok(());
    }

    let mut child = job.logged(lab.arg(join_names(&open)))?.stdout(Stdio::piped()).spawn()?;
    for line in BufReader::new(child.stdout.take().context("the lab has no output")?).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        let Some(report) = Report::parse(&line) else {
            job.log(&line)?;
            continue;
        };
        job.log(&format!("{:<4} {:<27} {line}", report.outcome.word(), report.name))?;
        job.record(Some(&report.name), report.outcome, &report.why)?;
        open.retain(|scenario| scenario.name != report.name);
    }

    let status = child.wait()?;
    ensure!(open.is_empty(), "the lab has ended ({status}) without a result for {}", join_names(&open));
    ensure!(status.success(), "the lab has failed ({status})");
    Ok(())
}

struct Report {
    name: String,
    outcome: Outcome,
    why: String,
}

impl Report {
    /// `None` for a line that a scenario has printed.
    fn parse(line: &str) -> Option<Self> {
        let report: Value = serde_json::from_str(line).ok()?;
        let name = report["name"].as_str()?.to_owned();
        if let Some(why) = report["skipped"].as_str() {
            return Some(Self { name, outcome: Outcome::Skipped, why: why.to_owned() });
        }

        let outcome = if report["passed"].as_bool()? { Outcome::Passed } else { Outcome::Failed };
        Some(Self { name, outcome, why: report["why"].as_str()?.to_owned() })
    }
}
