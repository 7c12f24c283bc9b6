//! The stages for what is shipped, and for other systems: packages, guests and Windows.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use super::lab;
use super::packages::install_by_apt;
use crate::job::Job;
use crate::machine::{command, has_program, search_path};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const EMULATOR: &str = "qemu-aarch64-static";

/// A script's flag, and the program that it names.
type ProgramFlag = (&'static str, &'static str);
pub const MUSTER: ProgramFlag = ("--muster", "muster");
pub const LAB: ProgramFlag = ("--lab", "muster-lab");
pub const STAND_IN: ProgramFlag = ("--k3s", "k3s-standin");

pub fn run_script(job: &Job, script: &str, programs: &[ProgramFlag]) -> Result<()> {
    job.build_programs()?;
    let mut script = command(script);
    for (flag, program) in programs {
        script.arg(flag).arg(job.run.program(program));
    }
    job.execute(&mut script)
}

pub fn cgroup2(job: &Job) -> Result<()> {
    run_script(job, "tests/scripts/cgroup2", &[MUSTER, LAB, STAND_IN])
}

pub fn one_machine(job: &Job) -> Result<()> {
    let out = job.run.target.join("one-machine");
    job.execute(command("images/packages/build --arch amd64 --only tar --out").arg(&out))?;
    let muster = out.join(format!("muster-{VERSION}-linux-amd64"));
    job.execute(command("tests/scripts/one-machine --muster").arg(muster))
}

pub fn selinux(job: &Job) -> Result<()> {
    run_script(job, "tests/scripts/selinux", &[MUSTER, STAND_IN])
}

pub fn qemu(job: &Job) -> Result<()> {
    run_script(job, "tests/scripts/qemu", &[MUSTER])
}

pub fn golden(job: &Job) -> Result<()> {
    run_script(job, "tests/scripts/golden", &[MUSTER, STAND_IN])
}

pub fn pxe(job: &Job) -> Result<()> {
    run_script(job, "tests/scripts/pxe", &[MUSTER, STAND_IN])
}

pub fn windows(job: &Job) -> Result<()> {
    let programs = job.run.target.join("windows");
    job.execute(command("tests/windows/prepare").arg(&programs))?;
    lab::play(job, "windows-client", lab::on_stand_in(job).env("MUSTER_LAB_WINDOWS", programs))
}

pub fn deliver(job: &Job) -> Result<()> {
    let out = job.run.target.join("deliver");
    if out.exists() {
        fs::remove_dir_all(&out)?;
    }
    job.execute(command("images/packages/build --twice --out").arg(&out))?;
    job.execute(command("sha256sum --check --quiet SHA256SUMS").current_dir(&out))?;
    emulate_arm(job, &out.join(format!("muster-{VERSION}-linux-arm64")))?;

    // The hosts run what is handed out: the static program for this processor, and packages around it.
    let processor = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let shipped = out.join(format!("muster-{VERSION}-linux-{processor}"));
    job.build_programs()?;
    job.execute(command("tests/scripts/openrc --muster").arg(&shipped))?;
    lab::play(job, "nightly", &mut lab::with_programs(job, &shipped, &job.run.program("k3s-standin")))
}

fn emulate_arm(job: &Job, muster: &Path) -> Result<()> {
    if !has_program(EMULATOR) {
        install_by_apt(job, &["qemu-user-static"])?;
    }
    let version = job.read(command(EMULATOR).arg(muster).arg("--version"))?;
    ensure!(version == format!("muster {VERSION}"), "the program for arm64 reports {version}");

    // With a token and nothing else, it reads, checks and prints a whole configuration.
    let mut show = command(EMULATOR);
    show.env_clear().env("PATH", search_path()).env("MUSTER_TOKEN", "a-token-for-the-emulator");
    let shown = job.read(show.arg(muster).args(["config", "show"]))?;
    let has_default = shown.lines().any(|line| line.split_whitespace().take(2).eq(["servers", "3"]));
    ensure!(has_default, "the program for arm64 shows: {shown}");
    Ok(())
}
