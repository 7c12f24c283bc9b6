//! The Debian packages that the lab needs on this machine.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::{Tell, libc, rootfs};
use crate::run::Run;

/// Each package, with a program or a file that shows that it is installed.
const NEEDED: [(&str, &str); 12] = [
    ("mmdebstrap", "mmdebstrap"),
    ("debian-archive-keyring", rootfs::KEYRING),
    ("systemd-container", "systemd-nspawn"),
    ("kmod", "modprobe"),
    ("nftables", "nft"),
    ("iproute2", "ip"),
    ("util-linux", "nsenter"),
    ("procps", "sysctl"),
    ("e2fsprogs", "mkfs.ext4"),
    ("curl", "curl"),
    ("dnsmasq-base", "dnsmasq"),
    ("haproxy", "haproxy"),
];
/// The packages for scenarios with an external database. Debian keeps PostgreSQL's own programs off the path.
pub const DATABASES: [(&str, &str); 2] = [("postgresql", "pg_ctlcluster"), ("mariadb-server", "mariadbd")];
/// Packages that start a service when they are installed, with its unit. The lab needs only their programs.
const SERVICES: [(&str, &str); 3] =
    [("haproxy", "haproxy"), ("postgresql", "postgresql"), ("mariadb-server", "mariadb")];

/// Installs the packages that are missing.
///
/// # Errors
/// The lab cannot run on this machine, something is missing and there is no apt, or apt fails.
pub fn ensure(tell: Tell) -> Result<()> {
    libc::files()?;
    also(&NEEDED, tell)
}

/// Like [`ensure`] for other packages, each with a program that shows that it is installed.
///
/// # Errors
/// As [`ensure`].
pub fn also(needed: &[(&str, &str)], tell: Tell) -> Result<()> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();
    // dpkg needs this directory, too.
    if !on_path("ldconfig") {
        bail!("/usr/sbin is not on the path, as after a plain `su`. Run: export PATH=$PATH:/usr/sbin");
    }
    let missing: Vec<&str> =
        needed.iter().filter(|(_, program)| !on_path(program)).map(|(package, _)| *package).collect();
    if missing.is_empty() {
        return Ok(());
    }
    if !on_path("apt-get") {
        bail!("missing: {}; there is no apt-get here, so install them by hand", missing.join(", "));
    }
    tell(&format!("packages: apt-get install {}", missing.join(" ")));
    let apt = |args: &[&str]| {
        let run = Run::new("apt-get").env("DEBIAN_FRONTEND", "noninteractive").args(args);
        run.within(Duration::from_secs(900)).ok()
    };
    // The lists may be old or missing on a fresh machine. Ignore a failure, such as a dead third-party
    // source: the install that follows shows whether the packages are available.
    drop(apt(&["-qq", "update"]));
    // Without `--no-remove`, MariaDB would replace a developer's MySQL.
    let install = ["-qq", "-y", "-o", "DPkg::Lock::Timeout=300", "--no-install-recommends", "--no-remove"];
    apt(&[&install[..], &["install"], &missing].concat())
        .context("install the packages that the lab needs (on Ubuntu, some are in `universe`)")?;
    if Path::new("/run/systemd/system").exists() {
        for (_, unit) in SERVICES.iter().filter(|(package, _)| missing.contains(package)) {
            Run::new("systemctl").args(["disable", "--now", unit]).within(Duration::from_secs(120)).ok()?;
        }
    }
    match needed.iter().find(|(_, program)| !on_path(program)) {
        Some((package, program)) => bail!("{package} is installed, but there is no `{program}` on the path"),
        None => Ok(()),
    }
}

fn on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}
