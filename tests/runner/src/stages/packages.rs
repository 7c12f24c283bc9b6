//! Installs what the stages need.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::job::Job;
use crate::machine::{ask, command, has_program, is_root, succeeds};

/// Programs with their packages in Debian.
const PROGRAMS: [(&str, &str); 7] = [
    // It judges the unit's sandbox.
    ("systemd-analyze", "systemd"),
    ("shellcheck", "shellcheck"),
    // The tests of the first boot call it.
    ("curl", "curl"),
    // It judges the example for a network boot. This package starts no service.
    ("dnsmasq", "dnsmasq-base"),
    // All tests get a network of their own.
    ("ip", "iproute2"),
    // The client of external databases is tested against real ones.
    ("mariadbd", "mariadb-server"),
    ("pgbouncer", "pgbouncer"),
];
/// Packages with the services that Debian starts for them. The tests start databases of their own.
const SERVICES: [(&str, &str); 3] =
    [("mariadb-server", "mariadb"), ("pgbouncer", "pgbouncer"), ("postgresql", "postgresql")];

pub fn install_missing(job: &Job) -> Result<()> {
    let mut missing = Vec::new();
    for (program, package) in PROGRAMS {
        if !has_program(program) {
            missing.push(package);
        }
    }
    // For the reader of backups in docs/development/formats.md.
    if ask(command("python3 -c").arg("import cryptography")).is_none() {
        missing.push("python3-cryptography");
    }
    if !has_postgres() {
        missing.push("postgresql");
    }

    if !missing.is_empty() {
        install_by_apt(job, &missing)?;
    }
    for (package, service) in SERVICES {
        if missing.contains(&package) {
            // A container has no systemd, and has started nothing.
            let _ = job.execute(command("systemctl --quiet disable --now").arg(service));
        }
    }

    for (subcommand, component) in [("clippy", "clippy"), ("fmt", "rustfmt")] {
        if !succeeds(&format!("cargo {subcommand} --version")) {
            job.execute(command("rustup component add").arg(component))?;
        }
    }
    Ok(())
}

fn has_postgres() -> bool {
    let Ok(versions) = fs::read_dir("/usr/lib/postgresql") else { return false };
    versions.flatten().any(|version| version.path().join("bin/initdb").exists())
}

pub fn install_by_apt(job: &Job, packages: &[&str]) -> Result<()> {
    ensure!(is_root() && has_program("apt-get"), "install these by hand: {}", packages.join(" "));
    // One dead third-party source must not stop us. The installation shows whether it mattered.
    let _ = job.execute_line("apt-get -qq update");

    let mut apt = command("apt-get -qq -y -o DPkg::Lock::Timeout=300 --no-install-recommends --no-remove");
    job.execute(apt.env("DEBIAN_FRONTEND", "noninteractive").arg("install").args(packages))
}

pub fn install_by_micromamba(job: &Job, prefix: &Path, packages: &[&str]) -> Result<()> {
    let mut create = command("micromamba create --quiet --yes --channel conda-forge --prefix");
    job.execute(create.arg(prefix).args(packages))
}
