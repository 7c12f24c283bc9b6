//! Plays the stages in the order of the table, and shows how each one ends.

use std::process::Child;
use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::job::{Job, Priority, Run};
use crate::machine;
use crate::results::Outcome;
use crate::stages::{Load, Stage};

/// Returns a line of the summary for each stage.
pub fn play_all(run: &Run, stages: &[&Stage]) -> Result<Vec<String>> {
    let has = |load: Load| stages.iter().any(|stage| stage.load == load);
    let (mut beside, in_turn): (Vec<&Stage>, Vec<&Stage>) =
        stages.iter().partition(|stage| stage.load == Load::Computing && has(Load::WaitingHosts));
    let mut lines = Vec::new();
    let mut preparing: Option<Child> = None;

    for stage in in_turn {
        if stage.load == Load::Hosts
            && let Some(mut child) = preparing.take()
        {
            // If it has failed, the lab tries again and reports the error.
            child.wait()?;
        }

        if stage.load == Load::WaitingHosts && !beside.is_empty() {
            lines.extend(play_together(run, stage, &std::mem::take(&mut beside))?);
        } else {
            lines.push(play(run, stage, Priority::Normal)?);
        }

        // The lab is compiled now, and can fetch its hosts' packages during the unit tests.
        if stage.name == "clippy" && has(Load::Hosts) {
            let job = Job::new(run, "prepare", Priority::Normal)?;
            preparing = job.logged(&mut job.program("muster-lab", "prepare"))?.spawn().ok();
        }
    }
    Ok(lines)
}

fn play_together(run: &Run, lab: &Stage, beside: &[&Stage]) -> Result<Vec<String>> {
    // The other stages hold Cargo's lock for minutes. If this fails, the lab tries again and reports the error.
    let _ = Job::new(run, "programs", Priority::Normal)?.build_programs();

    thread::scope(|scope| {
        let hosts = scope.spawn(|| play(run, lab, Priority::Normal));
        let mut lines = Vec::new();
        for stage in beside {
            lines.push(play(run, stage, Priority::Low)?);
        }
        lines.push(hosts.join().expect("a stage does not panic")?);
        Ok(lines)
    })
}

fn play(run: &Run, stage: &Stage, priority: Priority) -> Result<String> {
    if let Some(line) = describe_earlier_result(run, stage) {
        println!("{line}");
        return Ok(line);
    }

    println!("=== {}: {}", stage.name, stage.about);
    let job = Job::new(run, stage.name, priority)?;
    let began = Instant::now();
    let busy_before = machine::busy_seconds();

    let (outcome, why) = if let Some(need) = stage.needs.iter().find(|need| !need.is_met()) {
        (Outcome::Skipped, format!("it needs {}", need.describe()))
    } else if let Err(error) = (stage.play)(&job).and_then(|()| check_parts(&job)) {
        job.log(&format!("{error:#}"))?;
        println!("{}\nThe whole output: {}", describe_failure(&job)?, job.log_path.display());
        (Outcome::Failed, format!("{error:#}"))
    } else if stage.load.has_scenarios() && run.results().parts_of(stage.name, Outcome::Passed).is_empty() {
        (Outcome::Skipped, "none of its scenarios could run".to_owned())
    } else {
        (Outcome::Passed, String::new())
    };
    for (part, why) in job.read_log()?.lines().filter_map(parse_skipped) {
        job.record(Some(part), Outcome::Skipped, why)?;
    }
    job.record(None, outcome, &why)?;

    let mut line = format!("{:<4} {:<12} {:5} s", outcome.word(), stage.name, began.elapsed().as_secs());
    if priority == Priority::Normal {
        line += &format!(" {:5} cpu", machine::busy_seconds().saturating_sub(busy_before));
    }
    println!("{line}");
    Ok(line)
}

fn check_parts(job: &Job) -> Result<()> {
    let failed = job.run.results().parts_of(job.stage, Outcome::Failed).len();
    ensure!(failed == 0, "{failed} of its parts failed");
    Ok(())
}

/// A script or a scenario that leaves out a check prints `skipped: WHAT, WHY`.
fn parse_skipped(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("skipped: ")?.split_once(", ")
}

/// `None` if the stage must be played.
fn describe_earlier_result(run: &Run, stage: &Stage) -> Option<String> {
    let results = run.results();
    // Stages with scenarios continue by scenario, and there may be new ones.
    if stage.load.has_scenarios()
        || stage.is_never_settled
        || !results.is_settled(stage.name, None, &run.commit)
    {
        return None;
    }
    let record = results.find(stage.name, None)?;
    Some(format!("{:<4} {:<12} earlier, at {}", record.outcome.word(), stage.name, record.commit))
}

fn describe_failure(job: &Job) -> Result<String> {
    let results = job.run.results();
    let failed = results.parts_of(job.stage, Outcome::Failed);
    if failed.is_empty() {
        return Ok(excerpt(&job.read_log()?));
    }
    Ok(Vec::from_iter(failed.iter().map(|part| format!("FAIL {}: {}", part.name(), part.why))).join("\n"))
}

/// Cargo's reports of failed tests, or else the end of the log.
fn excerpt(log: &str) -> String {
    const LAST_LINES: usize = 60;

    let programs = log.split("\ntest result: ");
    let failures: Vec<&str> = programs.filter_map(|text| Some(text.split_once("\nfailures:\n")?.1)).collect();
    if !failures.is_empty() {
        return failures.concat();
    }
    let lines: Vec<&str> = log.lines().filter(|line| !line.starts_with("   Compiling ")).collect();
    lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_test_is_shown_although_many_pass_after_it() {
        let passes = "test b ... ok\n".repeat(100);
        let log = format!("test a ... FAILED\n\nfailures:\na panicked\n\ntest result: FAILED\n{passes}");

        assert_eq!(excerpt(&log), "a panicked\n");
        assert!(excerpt(&format!("{passes}error: no disk\n")).ends_with("ok\nerror: no disk"));
    }
}
