//! Measures how soon a large group knows its cluster when all machines boot at once from one file. The
//! founders are complete hosts. The others are agents in their own namespaces and file systems, without an
//! init system, so no k3s starts there.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::Rng;
use serde_json::{Value, json};

use super::gossip::Neighbours;
use super::rounded;
use crate::host::Host;
use crate::lab::{Lab, Spec, all};
use crate::setup::Tell;
use crate::setup::binaries::Binaries;
use crate::status::Status;
use crate::{conf, net, sweep, wait};

/// The number of founders.
const FOUNDERS: u8 = 3;
/// How often all machines are polled.
const EVERY: Duration = Duration::from_millis(100);
/// The timeout of the whole run.
const PATIENCE: Duration = Duration::from_secs(300);
/// The agent in a root of its own, where it cannot change the settings of this machine's kernel.
const ENTER: &str = "mount -t proc proc \"$1/proc\" && mount --bind \"$1/proc/sys\" \"$1/proc/sys\" \
                     && mount -o remount,bind,ro \"$1/proc/sys\" && mount --bind /dev \"$1/dev\" && hostname \"$2\" \
                     && mkdir -p \"$1/run/systemd/system\" && exec chroot \"$1\" /usr/local/bin/muster run";

/// The parameters of the benchmark.
pub struct Bench<'a> {
    /// The programs that the machines run.
    pub binaries: &'a Binaries,
    /// The hosts' lowest layer.
    pub rootfs: &'a std::path::Path,
    /// The number of machines that boot.
    pub machines: u8,
    pub tell: Tell<'a>,
}

/// Agent processes that are killed on drop.
struct Agents(Vec<Child>);

impl Drop for Agents {
    fn drop(&mut self) {
        for child in &mut self.0 {
            drop(child.kill());
        }
        for child in &mut self.0 {
            drop(child.wait());
        }
    }
}

impl Bench<'_> {
    /// Boots the group, and waits until every machine knows the cluster.
    ///
    /// # Errors
    /// The machines cannot be created, do not all know the cluster in time, or know two clusters.
    pub fn run(&self) -> Result<Value> {
        let mut spec = Spec::new("founding", self.machines, 3, self.binaries);
        spec.owned = true;
        spec.conf.founders = None;
        spec.conf.seeds = Vec::new();
        spec.conf.listed = (1..=FOUNDERS).map(net::address).collect();
        let _neighbours = Neighbours::raise()?;
        (self.tell)(&format!("{} machines with one configuration", self.machines));
        let lab = Lab::create(&spec, self.binaries, self.rootfs)?;
        let result = self.measure(&lab);
        sweep::remove(&lab.name)?;
        result
    }

    fn measure(&self, lab: &Lab) -> Result<Value> {
        let (founders, rest) = lab.hosts.split_at(usize::from(FOUNDERS));
        let rows: Vec<&str> = muster_core::profile::ROWS.iter().map(|row| row.name).collect();
        for host in rest {
            host.write("/etc/machine-id", format!("{}\n", hex::encode(rand::rng().random::<[u8; 16]>())))?;
            host.write(conf::DROP_IN, format!("[host]\nskip = {}\n", json!(rows)))?;
            fs::remove_dir_all(host.path(conf::K3S_SOURCE)).context("take k3s away")?;
            lab.net().plug(host.index)?;
        }
        let began = Instant::now();
        let mut agents = Agents(Vec::new());
        for host in rest {
            agents.0.push(agent(lab, host).with_context(|| format!("start {}", host.name))?);
        }
        all(founders, |host| host.start().map(drop))?;
        let booted = began.elapsed();
        let (mut first, mut clusters) = (None, BTreeSet::new());
        let mut waits: Vec<&Host> = lab.hosts.iter().collect();
        let every = wait::until("every machine knows the cluster", PATIENCE, EVERY, || {
            waits.retain(|host| {
                let Some(certificate) = status(host).and_then(|status| status.certificate) else {
                    return true;
                };
                first.get_or_insert_with(|| began.elapsed());
                clusters.insert(certificate.cluster_id);
                false
            });
            Ok(waits.is_empty().then_some(()))
        });
        every.with_context(|| format!("{} do not know it", waits.len()))?;
        let last = began.elapsed();
        ensure!(clusters.len() == 1, "{} clusters", clusters.len());
        let first = first.context("nobody knows a cluster")?;
        Ok(json!({
            "machines": self.machines,
            "clusters": clusters.len(),
            "started_seconds": rounded(booted.as_secs_f64()),
            "certificate_seconds": rounded(first.as_secs_f64()),
            "all_know_after_seconds": rounded((last - first).as_secs_f64()),
        }))
    }
}

fn agent(lab: &Lab, host: &Host) -> Result<Child> {
    let mut command = Command::new("ip");
    command.args([
        "netns",
        "exec",
        &lab.net().host(host.index),
        "unshare",
        "--mount",
        "--uts",
        "sh",
        "-c",
        ENTER,
    ]);
    command.arg("sh").arg(host.root()).arg(&host.name).stdin(Stdio::null()).stderr(Stdio::null());
    // Keep the tests' environment variables out of the machine's settings.
    command.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    let log = fs::File::create(host.root().join("var/log/muster.log")).context("a log")?;
    command.stdout(log).spawn().context("start an agent")
}

/// A machine's own status, with or without an init system.
fn status(host: &Host) -> Option<Status> {
    host.status()
        .or_else(|| serde_json::from_slice(&fs::read(host.root().join("run/muster/status.json")).ok()?).ok())
}
