//! `cargo lab bench database`: a backup, a drill and a server's replacement with much data in etcd.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::etcd_space::write_objects;
use crate::conf;
use crate::host::Host;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::{role, voters};
use crate::scenarios::quick;

const QUOTA: &str = "quota-backend-bytes=8589934592";
/// etcd counts these in entries. With entries of a megabyte, its defaults keep all data in memory, and a
/// compaction blocks it until k3s exits.
const FLAGS_FOR_LARGE_OBJECTS: [&str; 3] =
    ["snapshot-count=200", "snapshot-catchup-entries=500", "compaction-batch-limit=10"];
const BATCH_MEGABYTES: u64 = 20;
/// The lab's usual 5 s would replace a server that the writes have only slowed down.
const GRACE: &str = "[healing]\ngrace-s = 60\n";
const TIMEOUT: Duration = Duration::from_secs(3_600);

/// With one server there is no replacement.
pub(crate) fn measure(ctx: &mut Context, megabytes: u64, servers: u8) -> Result<()> {
    ctx.syncs = true;
    let mut flags = vec![QUOTA];
    if ctx.binaries.real {
        flags.extend(FLAGS_FOR_LARGE_OBJECTS);
    }
    let settings = format!("{}etcd-arg = {}\n", quick(&ctx.conf()), json!(flags));
    let plan = ctx.cluster().servers(servers).agents((servers > 1).into()).file(conf::DROP_IN, settings);
    let lab = plan.file("/etc/muster/conf.d/99-grace.toml", GRACE).up()?;
    let voting: Vec<&Host> = lab.hosts.iter().filter(|host| role(host) == "server").collect();
    let server = voting[0];

    for written in (0..megabytes).step_by(BATCH_MEGABYTES as usize) {
        let count = BATCH_MEGABYTES.min(megabytes - written);
        ctx.until("etcd takes more data", 120, || {
            Ok(write_objects(server, &format!("{written}-$n"), count).ok())
        })?;
    }
    ctx.fact("megabytes", megabytes);
    ctx.formed(&lab, &lab.hosts, servers.into(), 120)?;

    measure_command(ctx, server, "backup", "muster backup now")?;
    // The replacement is worth measuring even after a drill that fails.
    let drilled = measure_command(ctx, server, "drill", "muster backup drill latest");

    if let Some(lost) = voting.get(1) {
        lost.power_cut()?;
        let began = Instant::now();
        let is_replaced = |names: &[String]| names.len() == voting.len() && !names.contains(&lost.name);
        voters(ctx, std::slice::from_ref(server), &is_replaced, "the spare votes", TIMEOUT.as_secs())?;
        eprintln!("replacement: {:.0?}", began.elapsed());
        ctx.fact_seconds("replacement_seconds", began);
    }

    for host in lab.hosts.iter().filter(|host| host.running().is_some()) {
        let peak = host.shell("grep VmHWM /proc/$(systemctl show -p MainPID --value muster)/status")?;
        ctx.fact(&format!("{}_service_peak_mib", host.name), parse_peak_mib(&peak)?);
    }
    drilled
}

/// Records the time and the peak memory of a command, without the programs that it starts.
fn measure_command(ctx: &mut Context, host: &Host, name: &str, command: &str) -> Result<()> {
    let watched = format!("{command} >&2 & while grep -s VmHWM /proc/$!/status; do sleep 0.2; done; wait $!");
    let began = Instant::now();
    let done = host.inside(&["sh", "-c", &watched], TIMEOUT)?;
    ensure!(done.success(), "{command}: {}", done.stderr);

    eprintln!("{name}: {:.0?}, {} MiB", began.elapsed(), parse_peak_mib(&done.stdout)?);
    ctx.fact_seconds(&format!("{name}_seconds"), began);
    ctx.fact(&format!("{name}_peak_mib"), parse_peak_mib(&done.stdout)?);
    Ok(())
}

/// The largest of lines such as `VmHWM: 20480 kB`.
fn parse_peak_mib(lines: &str) -> Result<u64> {
    let kibibytes = lines.split_whitespace().filter_map(|word| word.parse::<u64>().ok()).max();
    Ok(kibibytes.context("the kernel reports no peak memory")? / 1_024)
}
