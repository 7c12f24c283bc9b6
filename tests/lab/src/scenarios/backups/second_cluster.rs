//! A restore from a file that is rehearsed, repeated, or met by the original.

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use super::latest_backup::{await_label, await_note, label};
use super::without_store::{RESTORE, Saved, boot_bare, expect_refusal};
use crate::conf;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::{join, run};
use crate::scenarios::context::Context;
use crate::scenarios::settings::revisions::wait_for;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "restore-fire-drill",
        "a file is tried while the server is off: k3s starts once, and afterwards the agent returns and no alarm remains",
        fire_drill,
    )
    .long(),
    Scenario::new(
        "restore-original-returns",
        "the old server returns after a restore from a file, and leaves the floating address to the restored one",
        original_returns,
    )
    .long(),
    Scenario::new(
        "restore-copy-boots",
        "the copy of an old drill boots next to the serving cluster, which keeps the floating address",
        copy_boots,
    )
    .long(),
    Scenario::new("restore-twice", "a second restore finds the first one by the scan", restore_twice).long(),
    Scenario::new(
        "restore-twice-seeds",
        "a second restore finds the first one by a seed that was set by command",
        restore_twice_with_seeds,
    )
    .long(),
];

const ADDRESS: &str = "10.77.0.100";
const HOLDS_ADDRESS: &str = "ip -o address | grep 10.77.0.100/";
const LACKS_ADDRESS: &str = "held=$(ip -o address show to 10.77.0.100) && test -z \"$held\"";
const HAS_NO_ALARM: &str = "muster health --all";

/// The README's way: the address is one of the cluster's settings, and in no file of the machine.
fn create_with_address(ctx: &Context, server: &Host) -> Result<()> {
    run(server, "muster up --servers 1")?;
    run(server, &format!("muster config set api.floating-address {ADDRESS} --yes"))?;
    wait_for(ctx, server, HOLDS_ADDRESS, 120)
}

fn restore(ctx: &Context, saved: &Saved, host: &Host) -> Result<()> {
    saved.put_on(host)?;
    run(host, RESTORE)?;
    await_label(ctx, host, "saved")
}

fn fire_drill(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).without_muster().unwatched().off()?;
    let [original, agent, borrowed] = &lab.hosts[..] else { bail!("three hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;
    create_with_address(ctx, original)?;
    join(ctx, original, "", agent)?;
    let saved = Saved::from(original)?;
    label(original, "later")?;

    original.power_cut()?;
    restore(ctx, &saved, borrowed)?;
    wait_for(ctx, borrowed, HOLDS_ADDRESS, 120)?;
    ctx.formed(&lab, &lab.hosts[1..], 1, 240)?;
    let said = run(borrowed, "muster why")?;
    ensure!(!said.contains("k3s-settings-changed"), "{said}");
    let starts = run(borrowed, "journalctl -u k3s | grep -c 'systemd.1.: Started'")?;
    ensure!(starts.trim() == "1", "the restored k3s has started {} times", starts.trim());

    borrowed.power_cut()?;
    original.start()?;
    await_label(ctx, original, "later")?;
    wait_for(ctx, original, HOLDS_ADDRESS, 30)?;
    ctx.formed(&lab, &lab.hosts[..2], 1, 120)?;
    for host in [original, agent] {
        wait_for(ctx, host, HAS_NO_ALARM, 30)?;
    }
    run(agent, "muster discarded | grep 'No data'").map(drop)
}

fn original_returns(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).without_muster().unwatched().off()?;
    let [original, restored, third] = &lab.hosts[..] else { bail!("three hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;
    create_with_address(ctx, original)?;
    let saved = Saved::from(original)?;
    original.power_cut()?;
    restore(ctx, &saved, restored)?;
    wait_for(ctx, restored, HOLDS_ADDRESS, 120)?;
    label(restored, "restored")?;

    saved.put_on(third)?;
    expect_refusal(third, &format!("still runs at {ADDRESS}"))?;
    third.power_cut()?;

    original.start()?;
    await_label(ctx, original, "saved")?;
    await_note(ctx, original, "annulment-refused")?;
    await_note(ctx, restored, "two-clusters")?;
    wait_for(ctx, restored, "muster status | grep 'other cluster'", 30)?;
    wait_for(ctx, restored, "muster status | grep 'Control plane: 1 of 1 up'", 30)?;

    restored.power_cut()?;
    ctx.throughout(12, || run(original, LACKS_ADDRESS).map(drop))?;
    restored.start()?;
    await_label(ctx, restored, "restored")?;
    wait_for(ctx, restored, HOLDS_ADDRESS, 60)?;

    // The manual's step.
    wait_for(ctx, original, "muster why | grep 'fold --into'", 60)?;
    run(original, &format!("muster fold --into {} --yes", restored.name))?;
    ctx.formed(&lab, &lab.hosts[..2], 1, 180)?;
    for host in [original, restored] {
        wait_for(ctx, host, HAS_NO_ALARM, 30)?;
    }
    await_label(ctx, restored, "restored")
}

fn copy_boots(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).without_muster().unwatched().off()?;
    let [original, copy] = &lab.hosts[..] else { bail!("two hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;
    create_with_address(ctx, original)?;
    let saved = Saved::from(original)?;
    original.power_cut()?;
    restore(ctx, &saved, copy)?;
    keeps_address(ctx, copy)?;
    copy.power_cut()?;

    original.start()?;
    await_label(ctx, original, "saved")?;
    keeps_address(ctx, original)?;

    copy.start()?;
    await_note(ctx, copy, "two-clusters")?;
    ctx.throughout(15, || run(original, HOLDS_ADDRESS).map(drop))?;
    run(copy, &format!("{LACKS_ADDRESS} && muster why | grep 'keep the original'"))?;
    run(original, "muster why | grep 'keep this cluster'")?;

    // The original keeps its right through a reboot.
    original.power_cut()?;
    ctx.throughout(12, || run(copy, LACKS_ADDRESS).map(drop))?;
    original.start()?;
    keeps_address(ctx, original)?;

    copy.power_cut()?;
    wait_for(ctx, original, HAS_NO_ALARM, 30)
}

/// Waits until this server has the address, and then long enough for its cluster to count as in use.
pub(super) fn keeps_address(ctx: &Context, server: &Host) -> Result<()> {
    wait_for(ctx, server, &format!("muster health --ready && {HOLDS_ADDRESS}"), 120)?;
    ctx.throughout(15, || run(server, HOLDS_ADDRESS).map(drop))
}

fn restore_twice(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(3).without_muster().unwatched().off()?;
    let [one, other, first, second] = &lab.hosts[..] else { bail!("four hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;

    // These two find each other by the scan.
    let token = run(one, "muster token new")?;
    for host in [one, other] {
        host.write_mode("/etc/muster/token", &token, 0o600)?;
        host.write(conf::CONFIG_FILE, "servers = 1\nfounders = 2\ntoken-file = \"/etc/muster/token\"\n")?;
        run(host, "muster up --no-wait")?;
    }
    ctx.formed(&lab, &lab.hosts[..2], 1, 120)?;
    let saved =
        Saved::from(if one.path("/var/lib/rancher/k3s/server/db/etcd").exists() { one } else { other })?;
    one.power_cut()?;
    other.power_cut()?;

    expect_one_restore(ctx, &saved, first, second)
}

fn restore_twice_with_seeds(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).without_muster().unwatched().off()?;
    let [original, first, second] = &lab.hosts[..] else { bail!("three hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;

    run(original, "muster up --servers 1")?;
    run(original, &format!("muster config set seeds {} --yes", first.address()))?;
    let saved = Saved::from(original)?;
    original.power_cut()?;

    expect_one_restore(ctx, &saved, first, second)
}

/// The second machine refuses, and joins the first one.
fn expect_one_restore(ctx: &Context, saved: &Saved, first: &Host, second: &Host) -> Result<()> {
    restore(ctx, saved, first)?;
    saved.put_on(second)?;
    let said = run(second, &format!("{RESTORE} 2>&1; echo exit $?"))?;
    ensure!(said.contains("still answers") && said.trim().ends_with("exit 1"), "{said}");
    wait_for(ctx, second, "muster health --ready", 120)?;
    wait_for(ctx, first, &format!("kubectl get node {}", second.name), 30)?;

    // The backup has the Nodes of the machines that are off. They become findings after two minutes.
    let is_expected = |found: &Value| found["fixed_by"] == "nobody" || found["rule"] == "node-not-ready";
    ctx.until("only dead Nodes are reported", 30, || {
        let health: Value = serde_json::from_str(&first.shell("muster health --all --output json; true")?)?;
        Ok(health["findings"].as_array().is_some_and(|all| all.iter().all(is_expected)).then_some(()))
    })
}
