//! etcd reaches a small quota, by old revisions or by data.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::quick;
use crate::scenarios::reports::health_k3s::{finding, gone};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("etcd-burst", "a burst of writes fills the only server's etcd, and writes return without a command", |ctx| burst(ctx, 1)),
    Scenario::new("etcd-burst-three", "the same with three servers", |ctx| burst(ctx, 3)).long(),
    Scenario::new("etcd-fragmented", "old revisions near the quota: three servers shrink their files one at a time", fragmented).long(),
    Scenario::new("health-database-full", "data fills etcd: that is no lost quorum, its kind is named, and the advised command brings writes back", too_much_data).long(),
];

const QUOTA: u64 = 32 << 20;
const ETCDCTL: &str = "cd /var/lib/rancher/k3s/server/tls/etcd; ctl() { ETCDCTL_API=3 etcdctl --command-timeout 30s \
    --endpoints https://127.0.0.1:2379 --cacert server-ca.crt --cert client.crt --key client.key \"$@\"; }";

fn settings_with_quota(ctx: &Context, bytes: u64) -> String {
    format!("{}etcd-arg = [\"quota-backend-bytes={bytes}\"]\n", quick(&ctx.conf()))
}

fn start_cluster(ctx: &mut Context, servers: u8) -> Result<Lab> {
    let settings = settings_with_quota(ctx, QUOTA);
    let lab = ctx.cluster().servers(servers).file(conf::DROP_IN, settings).up()?;
    lab.hosts[0].shell("kubectl label namespace default before=kept")?;
    Ok(lab)
}

/// Writes objects of one megabyte. `$n` in their name is their number.
pub(super) fn write_objects(server: &Host, name: &str, count: u64) -> Result<()> {
    write_objects_of(server, name, count, 1_000_000)
}

fn write_objects_of(server: &Host, name: &str, count: u64, bytes: u64) -> Result<()> {
    let raw = bytes / 4 * 3;
    let put =
        format!("head -c {raw} /dev/urandom | base64 -w 0 | ctl put /registry/lab.invalid/reports/{name}");
    server
        .shell(&format!("{ETCDCTL}; for n in $(seq {count}); do {put} >/dev/null || exit 1; done"))
        .map(drop)
}

fn read_size(server: &Host, field: &str) -> Result<u64> {
    let status: Value =
        serde_json::from_str(&server.shell(&format!("{ETCDCTL}; ctl endpoint status -w json"))?)?;
    status[0]["Status"][field].as_u64().context("etcd reports no size")
}

fn signal_muster(lab: &Lab, signal: &str) -> Result<()> {
    lab.hosts.iter().try_for_each(|host| host.shell(&format!("systemctl kill -s {signal} muster")).map(drop))
}

/// Muster is suspended meanwhile, because it would often prevent the alarm.
fn fill_until_alarm(lab: &Lab, name: &str) -> Result<()> {
    signal_muster(lab, "STOP")?;
    let refusal = write_objects(&lab.hosts[0], name, 60).err().context("etcd took every write")?;
    ensure!(format!("{refusal:#}").contains("space exceeded"), "{refusal:#}");
    signal_muster(lab, "CONT")
}

/// Muster is suspended meanwhile, because it would compact too early.
fn fill_with_old_revisions(lab: &Lab) -> Result<()> {
    let server = &lab.hosts[0];
    signal_muster(lab, "STOP")?;

    loop {
        write_objects_of(server, "one", 5, 150_000)?;
        let in_use = read_size(server, "dbSizeInUse")?;
        if in_use >= QUOTA / 100 * 84 {
            return signal_muster(lab, "CONT");
        }

        // Writes leave up to a third of the file as free pages, and those count against the quota.
        if read_size(server, "dbSize")? > in_use + QUOTA / 20 {
            server.shell(&format!("{ETCDCTL}; ctl defrag --cluster"))?;
        }
    }
}

fn wait_for_writes(ctx: &Context, lab: &Lab) -> Result<()> {
    for host in &lab.hosts {
        let write = format!("kubectl label namespace default --overwrite after={}", host.name);
        ctx.until(&format!("{} takes writes", host.name), 90, || Ok(host.shell(&write).ok()))?;
        gone(ctx, host, "etcd-full", 60)?;
    }

    ctx.formed(lab, &lab.hosts, lab.hosts.len(), 90)?;
    let namespace = lab.hosts[0].shell("kubectl get namespace default -o json")?;
    ensure!(namespace.contains("\"kept\""), "an earlier write is lost");
    Ok(())
}

fn burst(ctx: &mut Context, servers: u8) -> Result<()> {
    let lab = start_cluster(ctx, servers)?;

    for round in ["first", "second"] {
        fill_until_alarm(&lab, "one")?;
        let began = Instant::now();
        ctx.until("etcd takes a write", 90, || Ok(write_objects(&lab.hosts[0], "one", 1).ok()))?;
        ctx.fact_seconds(&format!("{round}_burst_seconds"), began);
        wait_for_writes(ctx, &lab)?;
    }
    Ok(())
}

fn fragmented(ctx: &mut Context) -> Result<()> {
    let lab = start_cluster(ctx, 3)?;
    fill_with_old_revisions(&lab)?;

    ctx.until("every file has shrunk", 240, || {
        let runs = |host: &&Host| host.shell("systemctl is-active k3s").is_ok();
        let running: Vec<&Host> = lab.hosts.iter().filter(runs).collect();
        ensure!(running.len() >= 2, "two servers are down at once");

        let shrunk =
            running.iter().filter(|host| read_size(host, "dbSize").is_ok_and(|size| size < QUOTA / 2));
        Ok((shrunk.count() == 3).then_some(()))
    })?;
    wait_for_writes(ctx, &lab)
}

fn too_much_data(ctx: &mut Context) -> Result<()> {
    let lab = start_cluster(ctx, if ctx.binaries.real { 1 } else { 3 })?;
    let server = &lab.hosts[0];
    fill_until_alarm(&lab, "$n")?;

    // The first defragmentation may free a little.
    let found = ctx.until("the largest kind is named", 120, || {
        drop(write_objects(server, "$$-$n", 3));
        let names_it = |found: &Value| found["detail"].to_string().contains("object: lab.invalid/reports");
        Ok(finding(server, "etcd-full")?.filter(names_it))
    })?;
    ctx.fact("finding", found.clone());
    ensure!(finding(server, "quorum-lost")?.is_none(), "a full database counts as a lost quorum");

    let advice = found["next"].as_str().and_then(|next| next.split_once(": "));
    let (_, command) = advice.context("the advice has no command")?;
    let done = server.inside(&["sh", "-c", &format!("{command} --yes")], ctx.limit(400))?;
    ensure!(done.success(), "{command}: {} {}", done.stdout, done.stderr);

    wait_for_writes(ctx, &lab)?;
    write_objects(server, "more-$n", 6).context("more data than the old quota allows")
}
