//! Judges the dependencies with cargo-deny: licences, banned crates, sources and advisories.

use std::fs;
use std::process::Command;

use anyhow::Result;

use super::packages::install_by_micromamba;
use crate::job::Job;
use crate::machine::{ask, command, has_program, search_path, succeeds};
use crate::options::Extent;
use crate::results::Outcome;

const COMPILED_VERSION: &str = "0.20.2";
const CONDA_PACKAGE: &str = "cargo-deny>=0.19";
/// The checksums of the packages whose licences, bans and sources have passed. It says nothing about advisories,
/// because those appear while the packages stay the same.
const JUDGED: &str = "tests/deny.sum";
const LICENCES: Option<&str> = Some("licences");
const ADVISORIES: Option<&str> = Some("advisories");
/// The exit code of `timeout`.
const TIMED_OUT: i32 = 124;

pub fn judge(job: &Job) -> Result<()> {
    if !provide_cargo_deny(job)? {
        job.log(&format!("judged already: {JUDGED}"))?;
        job.record(LICENCES, Outcome::Passed, "")?;
        return job.record(ADVISORIES, Outcome::Skipped, "they need cargo-deny: tests/run --only deny");
    }

    job.execute(&mut deny(job, "check bans licenses sources"))?;
    job.record(LICENCES, Outcome::Passed, "")?;

    let (outcome, why) = judge_advisories(job)?;
    job.record(ADVISORIES, outcome, &why)?;
    // After a failure, a machine without cargo-deny must not take the new packages as judged.
    if outcome != Outcome::Failed {
        fs::write(JUDGED, job.read(&mut command("sha256sum Cargo.lock deny.toml"))? + "\n")?;
    }
    Ok(())
}

/// Whether cargo-deny is there now. Compiling it takes minutes, which a quick run spends only on changed packages.
fn provide_cargo_deny(job: &Job) -> Result<bool> {
    if ask(&mut deny(job, "--version")).is_some() {
        return Ok(true);
    }
    let tools = job.run.target.join("deny-tools");
    if has_program("micromamba") && install_by_micromamba(job, &tools, &[CONDA_PACKAGE]).is_ok() {
        return Ok(true);
    }

    let is_quick = job.run.options.extent == Extent::Quick && job.run.options.only.is_empty();
    if is_quick && succeeds(&format!("sha256sum --check --status {JUDGED}")) {
        return Ok(false);
    }
    // Unoptimised, it is built in a third of the time, and still judges in seconds.
    job.execute_line(&format!("cargo install cargo-deny --locked --debug --version {COMPILED_VERSION}"))?;
    Ok(true)
}

fn deny(job: &Job, arguments: &str) -> Command {
    let mut deny = command(&format!("timeout 120 cargo deny --locked {arguments}"));
    deny.env("PATH", format!("{}:{}/deny-tools/bin", search_path(), job.run.target.display()));
    deny
}

fn judge_advisories(job: &Job) -> Result<(Outcome, String)> {
    let check = |arguments: &str| -> Result<(Option<i32>, String)> {
        let output = deny(job, arguments).output()?;
        let said = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        job.log(&said)?;
        Ok((output.status.code(), said))
    };

    let (code, said) = check("check advisories")?;
    if code == Some(0) {
        return Ok((Outcome::Passed, String::new()));
    }
    // cargo-deny has the same exit code for an advisory and for a failed download.
    if code != Some(TIMED_OUT) && !said.contains("failed to fetch advisory database") {
        return Ok((Outcome::Failed, said));
    }

    // An earlier copy of the database can prove an advisory, but not that there is none.
    let (_, said) = check("--offline check advisories")?;
    if said.contains("advisories FAILED") {
        return Ok((Outcome::Failed, said));
    }
    Ok((Outcome::Skipped, "their database cannot be reached".to_owned()))
}
