//! The store names the right backup after a rehearsal, a move of the store, and a return to an older backup.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::snapshots::{kept, tells};
use crate::bucket::{BUCKET, Bucket, Mood};
use crate::faults;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::settings::revisions::{config, wait_for};
use crate::scenarios::upgrades::mixed;

/// Muster 0.5.0.
const RELEASED: &str = "19546a3";
/// Longer than the silence after which machines without a cloud restore.
pub(super) const SILENCE: Duration = Duration::from_secs(400);

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "restore-rehearsal",
        "a copy that is restored next to the living cluster writes nothing, until a person gives it the folder",
        rehearse,
    )
    .long(),
    Scenario::new("store-moved", "a command moves the store: new machines restore nothing from the old folder", move_store)
        .long(),
    Scenario::new(
        "restore-chosen",
        "a person restores an older backup of Muster 0.5.0 with read access alone; the next machine keeps that choice",
        keep_choice,
    )
    .long()
    .with_released(RELEASED),
];

pub(crate) fn label(host: &Host, word: &str) -> Result<()> {
    host.shell(&format!("kubectl label namespace default told={word} --overwrite")).map(drop)
}

pub(crate) fn await_label(ctx: &Context, host: &Host, word: &str) -> Result<()> {
    wait_for(ctx, host, &format!("kubectl get namespace default -o json | grep '\"{word}\"'"), 120)
}

pub(super) fn await_note(ctx: &Context, host: &Host, rule: &str) -> Result<()> {
    wait_for(ctx, host, &format!("muster why | grep {rule}"), 60)
}

/// The checker would take a restored cluster for a second one.
pub(super) fn prepare(ctx: &mut Context) -> Result<(Lab, Bucket, Host)> {
    let lab = ctx.cluster().unwatched().off()?;
    let (bucket, host) = (Bucket::open(&lab.net())?, lab.hosts[0].clone());
    tells(ctx, &host, &bucket, "latest")?;
    Ok((lab, bucket, host))
}

pub(super) fn form(ctx: &Context, lab: &Lab) -> Result<()> {
    lab.start(&lab.hosts)?;
    ctx.formed(lab, &lab.hosts, 1, 90).map(drop)
}

fn replace(ctx: &Context, host: &Host, bucket: &Bucket, restore: &str) -> Result<()> {
    host.wipe()?;
    bucket.ages(SILENCE);
    tells(ctx, host, bucket, restore)?;
    host.start().map(drop)
}

fn order_restore(ctx: &Context, host: &Host, backup: &str) -> Result<String> {
    ctx.says(host, "backups-found", 60)?;
    let done = host.inside(&["muster", "recover", "--from", backup, "--yes"], ctx.limit(180))?;
    ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    Ok(done.stdout)
}

fn rehearse(ctx: &mut Context) -> Result<()> {
    let (mut lab, bucket, original) = prepare(ctx)?;
    form(ctx, &lab)?;
    label(&original, "original")?;
    kept(ctx, &lab, &bucket, &original)?;
    let list_objects = || Vec::from_iter(bucket.keys().into_iter().filter(|key| !key.contains("/checks/")));
    let before = list_objects();

    let copy = ctx.add_host(&mut lab, 2, "node2")?;
    lab.set_faults(&faults::partition(&[vec![1], vec![2]]))?;
    tells(ctx, &copy, &bucket, "ask")?;
    copy.write("/etc/muster/conf.d/80-alone.toml", format!("founders = [\"{}\"]\n", copy.address()))?;
    copy.start()?;
    ensure!(order_restore(ctx, &copy, "latest")?.contains("The cluster still runs"), "it is no copy");
    await_label(ctx, &copy, "original")?;

    await_note(ctx, &copy, "store-shared")?;
    let advice = copy.shell("muster why; true")?;
    await_note(ctx, &copy, "backup-not-stored")?;
    ensure!(list_objects() == before, "the copy has written: {:?}", bucket.keys());
    ensure!(!original.shell("muster why")?.contains("store-shared"), "the original has lost its folder");

    // Silence gives the copy nothing. The step that it names does.
    original.power_cut()?;
    bucket.ages(SILENCE);
    let heartbeat = before.iter().find(|key| advice.contains(*key)).with_context(|| advice.clone())?;
    let last = bucket.object(heartbeat);
    copy.shell("systemctl restart muster")?;
    await_note(ctx, &copy, "backup-not-stored")?;
    ensure!(list_objects() == before && bucket.object(heartbeat) == last, "the copy has taken the folder");

    bucket.delete(heartbeat);
    let id = kept(ctx, &lab.part(std::slice::from_ref(&copy)), &bucket, &copy)?;
    wait_for(ctx, &copy, &format!("muster backup list | grep '{id}.*latest'"), 90)
}

fn move_store(ctx: &mut Context) -> Result<()> {
    let (lab, bucket, host) = prepare(ctx)?;
    form(ctx, &lab)?;
    kept(ctx, &lab, &bucket, &host)?;

    let new = format!("{BUCKET}/new");
    config(ctx, &host, "move_seconds", &format!("set backup.bucket {new}"), true)?;
    await_note(ctx, &host, "store-moved")?;
    label(&host, "moved")?;
    kept(ctx, &lab, &bucket, &host)?;

    replace(ctx, &host, &bucket, "latest")?;
    let why = ctx.says(&host, "backups-found", 60)?;
    ensure!(why.next.contains(&new), "{}", why.next);
    let refusal = host.shell("muster recover --from latest --yes 2>&1; echo exit $?")?;
    ensure!(refusal.contains(&new) && refusal.trim().ends_with("exit 1"), "{refusal}");

    host.write("/etc/muster/conf.d/80-new.toml", format!("backup.bucket = \"{new}\"\n"))?;
    host.shell("systemctl restart muster")?;
    await_label(ctx, &host, "moved")
}

fn keep_choice(ctx: &mut Context) -> Result<()> {
    let (lab, bucket, host) = prepare(ctx)?;
    host.write_mode("/usr/local/bin/muster", std::fs::read(mixed::find_released(RELEASED)?)?, 0o755)?;
    form(ctx, &lab)?;
    label(&host, "good")?;
    let good = kept(ctx, &lab, &bucket, &host)?;
    label(&host, "bad")?;
    kept(ctx, &lab, &bucket, &host)?;

    bucket.feels(Mood::ReadOnly);
    replace(ctx, &host, &bucket, "ask")?;
    ensure!(order_restore(ctx, &host, &good)?.contains("cannot write to the bucket"), "it is no copy");
    await_label(ctx, &host, "good")?;

    bucket.feels(Mood::Well);
    let known = bucket.keys();
    replace(ctx, &host, &bucket, "ask")?;
    order_restore(ctx, &host, &good)?;
    wait_for(ctx, &host, "muster status | grep 'in the bucket'", 60)?;

    // As if the machine was lost before its first backup.
    host.power_cut()?;
    let new = bucket.keys().into_iter().filter(|key| key.ends_with(".muster-backup") && !known.contains(key));
    new.for_each(|key| bucket.delete(&key));
    replace(ctx, &host, &bucket, "latest")?;
    await_label(ctx, &host, "good")
}
