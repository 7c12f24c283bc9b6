//! The stages that judge the code without booting a host.

use std::fs;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::UNIX_EPOCH;

use anyhow::{Result, ensure};

use crate::job::{Job, Priority, UNOPTIMISED};
use crate::machine::{ask, command, is_root};
use crate::options::variable;
use crate::results::Outcome;

const CHECKS: &[&str] = &[
    "tests/scripts/check-docs",
    "tests/scripts/check-first-boot",
    "tests/scripts/check-names",
    "tests/scripts/check-shell",
    "tests/scripts/check-tests",
    "tests/scripts/check-release",
    "tests/mutants/run --check",
];
/// A part of the names of the tests that play a machine in virtual time.
const STORIES: &str = "::stories::";

pub fn format(job: &Job) -> Result<()> {
    job.execute_line("cargo fmt --all --check")
}

pub fn clippy(job: &Job) -> Result<()> {
    let built = job.execute(&mut job.cargo(&format!("build {UNOPTIMISED} --all-targets")));
    if built.is_err() {
        job.run.clippy_refused.store(true, Ordering::Relaxed);
    }
    built
}

pub fn build(job: &Job) -> Result<()> {
    job.build_programs()
}

pub fn test(job: &Job) -> Result<()> {
    // Warnings are for the stage `clippy` to report, and an error comes again below.
    let _ = clippy(job);

    let user = if is_root() && can_anybody_run_tests(job) { User::Nobody } else { User::Own };
    if is_root() && user == User::Own {
        println!("The unit tests run as root, because other users cannot read this clone.");
    }

    // Cargo runs one test program at a time, which leaves a core idle while a test waits or is the last one.
    // The stories only compute, in virtual time, so they fill these gaps.
    let stories = Job::new(job.run, "test-stories", Priority::Low)?;
    let (told, others) = thread::scope(|scope| {
        let told = scope.spawn(|| run_chosen_tests(&stories, unit_tests(job, user).arg(STORIES)));
        let others = test_others(job, user);
        (told.join().expect("a command does not panic"), others)
    });

    let log = stories.read_log()?;
    job.log(&log)?;
    ensure!(!log.lines().any(|line| parse_ignored(line).is_some()), "a story must not be ignored");
    others.and(told)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum User {
    /// Without root, and without a network.
    Nobody,
    Own,
}

/// Further arguments go to the test programs.
fn unit_tests(job: &Job, user: User) -> Command {
    let mut tests = job.cargo(&format!("test {UNOPTIMISED} --tests --no-fail-fast"));
    if user == User::Nobody {
        let runner = job.run.tree.join("tests/scripts/as-anybody");
        tests.arg("--config").arg(format!("target.'cfg(unix)'.runner = ['{}']", runner.display()));
    }
    tests.arg("--");
    tests
}

fn test_others(job: &Job, user: User) -> Result<()> {
    let plain = job.execute(unit_tests(job, user).args(["--skip", STORIES]));
    let ignored = choose_ignored(job)
        .and_then(|names| job.execute(unit_tests(job, User::Own).args(["--ignored", "--exact"]).args(names)));
    plain.and(ignored)
}

/// Runs chosen tests, of which at least one must pass. Cargo succeeds if a filter matches nothing.
pub fn run_chosen_tests(job: &Job, tests: &mut Command) -> Result<()> {
    let before = count_passed(&job.read_log()?);
    job.execute(tests)?;
    ensure!(count_passed(&job.read_log()?) > before, "the last command ran no test");
    Ok(())
}

fn count_passed(log: &str) -> u64 {
    let results =
        log.lines().filter_map(|line| line.strip_prefix("test result: ok. ")?.split_once(" passed"));
    results.filter_map(|(count, _)| count.parse::<u64>().ok()).sum()
}

fn can_anybody_run_tests(job: &Job) -> bool {
    let mut probe = command("tests/scripts/as-anybody test -x");
    probe.arg(job.run.program("muster")).args(["-a", "-r"]).arg(job.run.tree.join("Cargo.toml"));
    ask(&mut probe).is_some()
}

/// The ignored tests that can run here. The others count as skipped, unless another stage of this run has them.
fn choose_ignored(job: &Job) -> Result<Vec<String>> {
    let stages = job.run.options.stages();
    let mut names = Vec::new();

    for (name, need) in job.read_log()?.lines().filter_map(parse_ignored) {
        match need.split_once("tests/run --only ") {
            Some((_, its_stage)) if stages.iter().any(|stage| stage.name == its_stage) => {}
            None if is_met(need) => names.push(name.to_owned()),
            _ => job.record(Some(name), Outcome::Skipped, &format!("it needs {need}"))?,
        }
    }
    ensure!(!names.is_empty(), "no ignored test was found, although the databases' tests are");
    Ok(names)
}

/// A test's name and its need. Stable Rust gives the reason for ignoring it only in this line.
fn parse_ignored(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("test ")?.split_once(" ... ignored, needs ")
}

/// A need that is not listed here must be met.
fn is_met(need: &str) -> bool {
    match need {
        "root" => is_root(),
        "MUSTER_RELEASED" => variable(need).is_some(),
        "IPv6" => fs::read_to_string("/proc/net/if_inet6").is_ok_and(|table| table.contains(" lo\n")),
        _ if need.starts_with("curl") => curl_version() >= Some((7, 86)),
        _ => true,
    }
}

fn curl_version() -> Option<(u32, u32)> {
    let text = ask(&mut command("curl -V"))?;
    let mut numbers = text.strip_prefix("curl ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

pub fn docs(job: &Job) -> Result<()> {
    let mut failed = Vec::new();
    for check in CHECKS {
        if let Err(error) = job.execute_line(check) {
            failed.push(format!("{error:#}"));
        }
    }

    // The fuzzer is a workspace of its own, and a change of the agent's packages changes its lock, too.
    let host = job.read(&mut command("rustc --print host-tuple"))?;
    let mut metadata = command("cargo metadata --locked --format-version 1 --filter-platform");
    job.read(metadata.arg(host).args(["--manifest-path", "tests/fuzz/Cargo.toml"]))?;

    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}

pub fn rustdoc(job: &Job) -> Result<()> {
    let mut doc = command("cargo doc --locked --workspace --no-deps --keep-going");
    job.execute(doc.env("RUSTDOCFLAGS", "-D warnings"))
}

pub fn mutants(job: &Job) -> Result<()> {
    let day = UNIX_EPOCH.elapsed()?.as_secs() / 86_400;
    job.execute_line(&format!("tests/mutants/run --sample 12 --offset {day}"))?;
    job.execute_line("tests/mutants/acting --guards")
}

pub fn fuzz(job: &Job) -> Result<()> {
    job.execute_line("tests/fuzz/run --seconds 60")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_that_matches_nothing_passes_no_test() {
        let none = "test result: ok. 0 passed; 0 failed; 0 ignored; 0 measured; 31 filtered out\n";
        let two = "test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 29 filtered out\n";

        assert_eq!(count_passed(&none.repeat(3)), 0);
        assert_eq!(count_passed(&[none, two, none].concat()), 2);
    }
}
