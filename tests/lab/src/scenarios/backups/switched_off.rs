//! Restores next to a bucket, without a cloud: after a power cut, a drill, and a rollback of the server's disk.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::latest_backup::{await_label, await_note, form, label, prepare};
use super::second_cluster::keeps_address;
use super::snapshots::{kept, tells};
use super::without_store::{RESTORE, Saved};
use crate::bucket::Bucket;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;
use crate::scenarios::settings::revisions::{wait_for, wait_until_gone};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("restore-switched-off", "a paused cluster is not restored; another one returns next to its copy, and gets the address and the store only once that is given up", switch_off).long(),
    Scenario::new("restore-copy-boots-bucket", "the copy of an old drill boots next to the serving cluster, which keeps its bucket", copy_boots).long(),
    Scenario::new("restore-rolled-back", "the server's disk is rolled back: the backup from after that is the latest", roll_back).long(),
];

const SILENCE: Duration = Duration::from_secs(400);
const ADDRESS: (&str, &str) =
    ("/etc/muster/conf.d/75-address.toml", "api.floating-address = \"10.77.0.100\"\n");
const HOLDS_ADDRESS: &str = "ip -o address | grep 10.77.0.100/";
const LACKS_ADDRESS: &str = "held=$(ip -o address show to 10.77.0.100) && test -z \"$held\"";

/// Makes a host one that may restore the cluster by itself.
fn make_standby(ctx: &Context, host: &Host, bucket: &Bucket) -> Result<()> {
    tells(ctx, host, bucket, "latest")?;
    let text = format!("founders = [\"{}\"]\nseeds = [\"10.77.0.1\"]\n", host.address());
    host.write("/etc/muster/conf.d/80-alone.toml", text)
}

fn await_pause_in_store(ctx: &Context, bucket: &Bucket, is_paused: bool) -> Result<()> {
    ctx.until("the heartbeat tells whether the cluster is paused", 90, || {
        let heartbeat =
            bucket.keys().iter().find(|key| key.ends_with("/alive")).and_then(|key| bucket.object(key));
        let says = String::from_utf8_lossy(&heartbeat.unwrap_or_default()).contains("is_paused");
        Ok((says == is_paused).then_some(()))
    })
}

fn switch_off(ctx: &mut Context) -> Result<()> {
    let (mut lab, bucket, original) = prepare(ctx)?;
    original.write(ADDRESS.0, ADDRESS.1)?;
    form(ctx, &lab)?;
    label(&original, "stored")?;
    kept(ctx, &lab, &bucket, &original)?;
    label(&original, "last")?;
    let copy = ctx.add_host(&mut lab, 2, "node2")?;
    make_standby(ctx, &copy, &bucket)?;
    copy.write(ADDRESS.0, ADDRESS.1)?;

    run(&original, "muster pause --for 4h --reason 'new machines'")?;
    await_pause_in_store(ctx, &bucket, true)?;
    original.power_cut()?;
    bucket.ages(SILENCE);
    copy.start()?;
    await_note(ctx, &copy, "paused")?;
    ctx.throughout(15, || copy.shell("test ! -e /var/lib/rancher/k3s/server").map(drop))?;
    copy.power_cut()?;

    original.start()?;
    wait_for(ctx, &original, "muster health --ready && muster resume", 120)?;
    await_pause_in_store(ctx, &bucket, false)?;
    original.power_cut()?;
    bucket.ages(SILENCE);
    copy.start()?;
    await_label(ctx, &copy, "stored")?;
    wait_for(ctx, &copy, &format!("{HOLDS_ADDRESS} && muster status | grep 'in the bucket'"), 90)?;
    keeps_address(ctx, &copy)?;

    original.start()?;
    keep_original(ctx, &lab, &original, &copy)
}

fn keep_original(ctx: &mut Context, lab: &Lab, original: &Host, copy: &Host) -> Result<()> {
    await_label(ctx, original, "last")?;
    wait_for(ctx, original, "muster why | grep annulment-refused", 120)?;
    await_note(ctx, copy, "two-clusters")?;
    wait_for(ctx, original, &format!("muster why | grep store-shared && {LACKS_ADDRESS}"), 150)?;
    keeps_address(ctx, copy)?;
    await_label(ctx, copy, "stored")?;
    for host in [original, copy] {
        ctx.fact(&host.name, host.is_unhealthy("--all")?);
    }

    // The manual's steps.
    run(copy, "muster up --founding never --no-wait && muster reset --give-up-cluster --yes")?;
    ctx.formed(lab, &lab.hosts, 1, 180)?;
    for rule in ["annulment-refused", "store-shared"] {
        wait_until_gone(ctx, original, "muster why", rule, 90)?;
    }
    wait_for(ctx, original, HOLDS_ADDRESS, 60)?;
    await_label(ctx, original, "last")
}

fn copy_boots(ctx: &mut Context) -> Result<()> {
    let (mut lab, bucket, original) = prepare(ctx)?;
    original.write(ADDRESS.0, ADDRESS.1)?;
    form(ctx, &lab)?;
    let saved = Saved::from(&original)?;
    kept(ctx, &lab, &bucket, &original)?;
    original.power_cut()?;

    let copy = ctx.add_host(&mut lab, 2, "node2")?;
    tells(ctx, &copy, &bucket, "ask")?;
    copy.write("/etc/muster/conf.d/80-seeds.toml", "founding = \"never\"\nseeds = [\"10.77.0.1\"]\n")?;
    copy.write(ADDRESS.0, ADDRESS.1)?;
    saved.put_on(&copy)?;
    copy.start()?;
    copy.booted(ctx.limit(60))?;
    run(&copy, RESTORE)?;
    keeps_address(ctx, &copy)?;
    copy.power_cut()?;

    original.start()?;
    keeps_address(ctx, &original)?;
    // The drill could write to the bucket, and only an operator knows that it is over. This is Muster's advice.
    await_note(ctx, &original, "store-shared")?;
    bucket.keys().iter().filter(|key| key.ends_with("/alive")).for_each(|key| bucket.delete(key));
    let only_original = lab.part(std::slice::from_ref(&original));
    kept(ctx, &only_original, &bucket, &original)?;

    copy.start()?;
    await_note(ctx, &copy, "two-clusters")?;
    await_note(ctx, &copy, "store-shared")?;
    keeps_address(ctx, &original)?;
    let of_copy: serde_json::Value = serde_json::from_str(&run(&copy, "muster backup now --output json")?)?;
    let of_copy = of_copy["id"].as_str().context("the copy's backup has no name")?;
    kept(ctx, &only_original, &bucket, &original)?;
    ensure!(!bucket.keys().iter().any(|key| key.contains(of_copy)), "the copy has uploaded a backup");
    Ok(())
}

fn roll_back(ctx: &mut Context) -> Result<()> {
    const STOP: &str = "systemctl stop muster k3s; cd /var/lib";
    const DATA: &str = "muster rancher/k3s/server";

    let (mut lab, bucket, server) = prepare(ctx)?;
    form(ctx, &lab)?;
    label(&server, "early")?;
    run(&server, &format!("{STOP}; tar cf /root/disk.tar {DATA} && systemctl start k3s muster"))?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;
    run(&server, "for n in $(seq 200); do kubectl label namespace default told=mistake$n --overwrite; done")?;
    let mistake = kept(ctx, &lab, &bucket, &server)?;

    run(&server, &format!("{STOP}; rm -r {DATA} && tar xf /root/disk.tar && systemctl start k3s muster"))?;
    await_label(ctx, &server, "early")?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;
    label(&server, "later")?;
    let later = kept(ctx, &lab, &bucket, &server)?;
    let read_revision = |id: &str| -> Result<Option<u64>> {
        let shown: serde_json::Value =
            serde_json::from_str(&run(&server, &format!("muster backup show {id} --output json"))?)?;
        Ok(shown["about"]["revision"].as_u64())
    };
    ensure!(read_revision(&later)? < read_revision(&mistake)?, "the revision has not gone back");

    server.power_cut()?;
    bucket.ages(SILENCE);
    let new = ctx.add_host(&mut lab, 2, "node2")?;
    make_standby(ctx, &new, &bucket)?;
    new.start()?;
    await_label(ctx, &new, "later")
}
