//! Stores are proved, not assumed: by the first backup, by the check, and by other people's servers.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::snapshots::tells;
use crate::bucket::{BUCKET, Bucket, KEY_ID, Mood, SECRET};
use crate::check::Checker;
use crate::host::Host;
use crate::lab::Lab;
use crate::net::Net;
use crate::other_stores::{AZURITE, FAKE_GCS, OtherStore, SEAWEEDFS};
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::settings::revisions::config;
use crate::scenarios::upgrades::mixed;

/// Muster 0.4.0, which has a client of its own.
const RELEASED: &str = "b2f0af2";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "store-proved",
        "a store that refuses writes is in the headline; once it works, it gets the first backup and one after a change",
        proved,
    ),
    Scenario::new(
        "store-key-rejected",
        "config apply warns of a key that the store rejects, and config put tries the new key before it is in place",
        rejected_key,
    )
    .long(),
    Scenario::new(
        "store-released",
        "a store with Amazon's rules refuses the released program; what that stored in another one is restored",
        released,
    )
    .with_released(RELEASED),
    Scenario::new("store-seaweedfs", "a cluster is backed up, lost and restored through SeaweedFS", |ctx| {
        round_trip(ctx, OtherStore::seaweedfs)
    })
    .with_variable(SEAWEEDFS)
    .nightly(),
    Scenario::new("store-azurite", "the same through Azurite, with a managed identity", |ctx| {
        round_trip(ctx, OtherStore::azurite)
    })
    .with_variable(AZURITE)
    .nightly(),
    Scenario::new("store-fake-gcs", "the same through fake-gcs-server, with a service account", |ctx| {
        round_trip(ctx, OtherStore::fake_gcs)
    })
    .with_variable(FAKE_GCS)
    .nightly(),
    Scenario::new("store-memory", "Muster's memory while it stores 100 MB and 1 GB in SeaweedFS", memory)
        .with_variable(SEAWEEDFS)
        .nightly(),
];

const UNREACHED: &str = "backups do not reach the bucket";

fn read_status(host: &Host) -> Option<Value> {
    serde_json::from_slice(&host.read("/run/muster/status.json")?).ok()
}

/// Waits until the newest backup is in the store, and returns its name.
fn wait_until_stored(ctx: &Context, host: &Host, other_than: &str, seconds: u64) -> Result<String> {
    ctx.until("a new backup is in the store", seconds, || {
        let Some(status) = read_status(host) else { return Ok(None) };
        let id = status["backup"]["id"].as_str().filter(|id| *id != other_than);
        Ok(id.filter(|_| status["backup"]["stored"] == true).map(str::to_owned))
    })
}

fn rejected_key(ctx: &mut Context) -> Result<()> {
    const WARNING: &str = "Warning: the bucket takes no backup";
    const KEY_FILE: &str = "/etc/muster/store-key";
    let lab = ctx.cluster().up()?;
    let host = &lab.hosts[0];
    let bucket = Bucket::open(&lab.net())?;
    let key = |secret: &str| format!("aws_access_key_id = {KEY_ID}\naws_secret_access_key = {secret}\n");

    let settings = format!(
        "[backup]\nbucket = '{BUCKET}'\nendpoint = '{}'\ncredentials-file = '{KEY_FILE}'\n",
        bucket.url
    );
    host.write("/root/store.toml", settings)?;
    host.write_mode(KEY_FILE, key("mistyped"), 0o600)?;
    let said = config(ctx, host, "apply_seconds", "apply /root/store.toml", true)?;
    ensure!(said.contains(WARNING) && !said.contains("mistyped"), "{said}");

    let put = format!("put /root/key --as server-file --name {KEY_FILE}");
    host.write_mode("/root/key", key(SECRET), 0o600)?;
    let said = config(ctx, host, "put_seconds", &put, true)?;
    ensure!(!said.contains("Warning"), "{said}");
    host.shell("muster backup check")?;

    host.write_mode("/root/key", key("expired"), 0o600)?;
    let said = config(ctx, host, "no_wait_seconds", &format!("{put} --no-wait"), true)?;
    ensure!(said.contains(WARNING), "{said}");
    Ok(())
}

fn proved(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().off()?;
    let host = &lab.hosts[0];
    let bucket = Bucket::open(&lab.net())?;
    bucket.feels(Mood::ReadOnly);
    tells(ctx, host, &bucket, "ask")?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;

    let status = host.shell("muster status; true")?;
    let headline = status.split("\n\n").next().unwrap_or_default().replace('\n', " ");
    ensure!(headline.contains(UNREACHED), "{status}");
    let by_token = format!("--server {} --token-file /root/token", host.address());
    host.shell("umask 077; muster token show > /root/token")?;
    for options in ["", &by_token] {
        let warning = host.shell(&format!("muster kubeconfig {options} 2>&1 >/dev/null | tr '\\n' ' '"))?;
        ensure!(warning.contains("This key may only read"), "muster kubeconfig {options}: {warning}");
    }
    let check = host.shell("muster backup check; echo $?")?;
    ensure!(check.contains("s3:PutObject") && check.trim().ends_with('1'), "{check}");
    ctx.fact("check", check);

    // A restart saves the wait for the next check.
    bucket.feels(Mood::Well);
    host.shell("muster backup check && systemctl restart muster")?;
    let first = wait_until_stored(ctx, host, "", 60)?;
    ensure!(!host.shell("muster status; true")?.contains("reach the bucket"), "the headline still warns");

    host.shell("muster config set healing.grace-s 601 --yes --no-wait")?;
    ctx.until("a backup with the change is in the store", 120, || {
        let has_change = |key: &String| {
            let body = bucket.object(key).unwrap_or_default();
            !key.contains(&first) && memchr::memmem::find(&body, b"\"settings\":1").is_some()
        };
        Ok(bucket.keys().iter().any(has_change).then_some(()))
    })?;
    ensure!(bucket.refused().is_empty(), "{:?}", bucket.refused());
    Ok(())
}

fn released(ctx: &mut Context) -> Result<()> {
    let program = std::fs::read(mixed::find_released(RELEASED)?)?;
    let lab = ctx.cluster().default_waits().off()?;
    let host = &lab.hosts[0];
    let bucket = Bucket::open(&lab.net())?;
    host.write_mode("/usr/local/bin/muster", &program, 0o755)?;
    tells(ctx, host, &bucket, "ask")?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;

    host.shell("muster backup now")?;
    ctx.until("the store refuses the unsigned header", 60, || {
        Ok(bucket.refused().iter().any(|line| line.ends_with("content-md5 is not signed")).then_some(()))
    })?;

    bucket.feels(Mood::Lenient);
    write_and_store(ctx, host)?;
    bucket.feels(Mood::Well);
    lose_and_restore(ctx, &lab, |ctx| tells(ctx, host, &bucket, "ask"))?;
    ensure!(host.read("/usr/local/bin/muster") != Some(program), "the released program has restored it");
    Ok(())
}

fn start_with(ctx: &mut Context, open: fn(&Net) -> Result<OtherStore>) -> Result<(Lab, OtherStore)> {
    let lab = ctx.cluster().default_waits().off()?;
    let store = open(&lab.net())?;
    store.configure(&lab.hosts[0])?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;

    let began = Instant::now();
    wait_until_stored(ctx, &lab.hosts[0], "", 60)?;
    ctx.fact_seconds("first_backup_stored_seconds", began);
    Ok((lab, store))
}

fn round_trip(ctx: &mut Context, open: fn(&Net) -> Result<OtherStore>) -> Result<()> {
    let (lab, store) = start_with(ctx, open)?;
    let host = &lab.hosts[0];

    let check: Value = serde_json::from_str(&host.shell("muster backup check --output json")?)?;
    for ability in ["write", "read", "list", "delete"] {
        ensure!(check["checks"][ability]["result"] == "works", "{check}");
    }
    let has_conditions = check["checks"]["write-conditionally"]["result"] == "works";
    ensure!(has_conditions == store.honours_conditions, "{check}");
    ctx.fact("check", check["checks"].clone());

    write_and_store(ctx, host)?;
    lose_and_restore(ctx, &lab, |_| store.configure(host))?;
    host.shell("muster backup now").map(drop)
}

pub(super) fn write_and_store(ctx: &Context, host: &Host) -> Result<()> {
    host.shell("kubectl label namespace default told=before --overwrite")?;
    let made: Value = serde_json::from_str(&host.shell("muster backup now --output json")?)?;

    ctx.until("that backup is in the store", 60, || {
        let backup = read_status(host).map(|status| status["backup"].clone()).unwrap_or_default();
        Ok((backup["id"] == made["id"] && backup["stored"] == true).then_some(()))
    })
}

/// Replaces the only machine with an empty one, which must bring back the label and the CA.
fn lose_and_restore(ctx: &mut Context, lab: &Lab, configure: impl Fn(&Context) -> Result<()>) -> Result<()> {
    let host = &lab.hosts[0];
    let read_ca = || host.shell("cat /var/lib/rancher/k3s/server/tls/server-ca.crt");
    let ca = read_ca()?;
    host.power_cut()?;
    let (_, violations) = ctx.checker.take().context("nobody watches")?.finish();
    ensure!(violations.is_empty(), "{}", violations.join("; "));

    host.wipe()?;
    configure(ctx)?;
    ctx.checker = Some(Checker::start(&lab.hosts));
    host.start()?;
    ctx.says(host, "backups-found", 60)?;

    // The command first waits until the heartbeat is overdue.
    let done = host.inside(&["muster", "recover", "--from", "latest", "--yes"], ctx.limit(210))?;
    ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    ctx.until("the label is back", 120, || {
        Ok(host
            .shell("kubectl get namespace default -o json")
            .ok()
            .filter(|text| text.contains("\"before\"")))
    })?;
    ctx.formed(lab, &lab.hosts, 1, 60)?;
    ensure!(read_ca()? == ca, "the cluster has another CA");
    Ok(())
}

/// The upload does not open a backup, so a padded one stands for a large one.
fn memory(ctx: &mut Context) -> Result<()> {
    let (lab, _store) = start_with(ctx, OtherStore::seaweedfs)?;
    let host = &lab.hosts[0];
    let id = wait_until_stored(ctx, host, "", 10)?;
    let backups = "/var/lib/muster/backups";
    let read_peak = || -> Result<u64> {
        let line = host.shell("grep VmHWM /proc/$(systemctl show -p MainPID --value muster)/status")?;
        Ok(line.split_whitespace().nth(1).context("no peak")?.parse::<u64>()? / 1024)
    };
    ctx.fact("small_backup_peak_mib", read_peak()?);

    let mut peaks = Vec::new();
    for megabytes in [100, 1_000] {
        host.shell(&format!(
            "systemctl stop muster && truncate -s {megabytes}MB {backups}/{id}.muster-backup && \
             rm {backups}/{id}*.stored && systemctl start muster"
        ))?;
        ctx.until("the padded backup is in the store", 600, || {
            Ok(host.shell(&format!("ls {backups}/{id}*.stored")).ok())
        })?;
        peaks.push(read_peak()?);
        ctx.fact(&format!("{megabytes}_mb_peak_mib"), read_peak()?);
    }
    ensure!(peaks[1] < peaks[0] + 32, "the memory grows with the backup: {peaks:?} MiB");
    Ok(())
}
