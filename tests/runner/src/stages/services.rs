//! The stages that try Muster against other people's stores, SDKs and tools.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::code::run_chosen_tests;
use super::lab;
use super::packages::{install_by_apt, install_by_micromamba};
use super::systems::{LAB, MUSTER, STAND_IN, run_script};
use crate::job::{Job, UNOPTIMISED};
use crate::machine::{command, has_program, search_path, wrap};
use crate::options::is_updating;

const CEPH_GATEWAY: &str = "/usr/bin/radosgw";

pub fn store(job: &Job) -> Result<()> {
    let python = prepare_python(job, "store-venv", &["moto[server,s3]>=5.2,<6", "boto3"])?;
    // Each script starts moto around the unit tests that the other stages have compiled.
    let tests = job.cargo(&format!("test {UNOPTIMISED} --lib --"));
    for script in ["tests/store/run", "tests/clouds/check-aws"] {
        run_chosen_tests(job, wrap(Command::new(&python).arg(script), &tests))?;
    }

    // The SDKs have an environment of their own, because awscli and moto each choose a botocore.
    let sdks = ["--no-compile", "--upgrade", "--requirement", "tests/clouds/requirements.txt"];
    let python = prepare_python(job, "clouds-venv", &sdks)?;
    let recordings = if is_updating() {
        job.run.tree.join("tests/clouds/recordings")
    } else {
        job.run.logs.join("cloud-recordings")
    };
    job.execute(Command::new(python).arg("tests/clouds/record").arg(&recordings))?;

    let mut compare =
        job.cargo(&format!("test {UNOPTIMISED} --lib -- cloud::tests::vendors --include-ignored"));
    run_chosen_tests(job, compare.env("MUSTER_CLOUD_RECORDINGS", recordings))
}

/// Installs packages into a virtual environment, and returns its Python.
fn prepare_python(job: &Job, name: &str, packages: &[&str]) -> Result<PathBuf> {
    let environment = job.run.target.join(name);
    let pip = environment.join("bin/pip");
    if !pip.exists() {
        job.execute(command("python3 -m venv").arg(&environment))?;
    }
    job.execute(Command::new(pip).args(["install", "--quiet"]).args(packages))?;
    Ok(environment.join("bin/python3"))
}

pub fn other_stores(job: &Job) -> Result<()> {
    let tools = job.run.target.join("store-tools");
    let path = format!("{}/bin:{}", tools.display(), search_path());
    let azurite = tools.join("bin/azurite-blob");
    if !azurite.exists() {
        install_by_micromamba(job, &tools, &["seaweedfs", "nodejs"])?;
        let mut npm = command("npm install --silent --global --prefix");
        job.execute(npm.arg(&tools).arg("azurite@3.35.0").env("PATH", &path))?;
    }
    if !Path::new(CEPH_GATEWAY).exists() {
        install_by_apt(job, &["radosgw", "ceph-mon", "ceph-osd"])?;
    }

    let mut lab = lab::on_stand_in(job);
    lab.env("PATH", path);
    lab.env("MUSTER_LAB_SEAWEEDFS", tools.join("bin/weed"));
    lab.env("MUSTER_LAB_AZURITE", azurite);
    lab.env("MUSTER_LAB_CEPH", CEPH_GATEWAY);
    lab::play(job, "store-seaweedfs,store-memory,store-azurite,store-ceph,store-fake-gcs", &mut lab)
}

pub fn modules(job: &Job) -> Result<()> {
    let tools = job.run.target.join("module-tools");
    let installed = ["tofu", "terraform"].into_iter().find(|name| has_program(name));
    let tofu = installed.map_or_else(|| tools.join("bin/tofu"), PathBuf::from);
    if installed.is_none() && !tofu.exists() {
        install_by_micromamba(job, &tools, &["opentofu=1.11"])?;
    }

    job.execute(Command::new(&tofu).args(["fmt", "-check", "-diff", "-recursive", "cloud-init"]))?;
    job.execute(command("tests/terraform/user-data").arg(tofu))
}

pub fn terraform(job: &Job) -> Result<()> {
    job.build_programs()?;
    job.execute(&mut job.program("muster-lab", "prepare"))?;
    run_script(job, "tests/terraform/run", &[MUSTER, LAB, STAND_IN])
}
