//! The manual's dry run of an upgrade of k3s, and its rollback from a backup.

use anyhow::{Context as _, Result, ensure};

use super::upgrade::{good, put, put_relabelled, reaches, releases, sources};
use crate::scenarios::Scenario;
use crate::scenarios::backups::kept_data::uninstall;
use crate::scenarios::backups::latest_backup::{await_label, label};
use crate::scenarios::commands::invite::{join, run};
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::workloads::Workloads;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "upgrade-rollback",
    "a dry run upgrades nothing; after the upgrade, the same machines return to the old release from a backup, and keep a local volume",
    rolls_back,
)
.long()
.with_next_release()];

fn rolls_back(ctx: &mut Context) -> Result<()> {
    let (drop_in, sources) = sources(ctx);
    let lab = ctx.cluster().agents(1).with_workloads().file(drop_in, &sources).unwatched().up()?;
    let with_role = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context("a role is missing");
    let (server, agent) = (with_role("server")?, with_role("agent")?);
    let (old, new) = (ctx.binaries.version.clone(), good(ctx));

    let dry_run = format!("muster upgrade k3s {new} --dry-run");
    let refusal = server.refuses(&dry_run)?;
    ensure!(refusal.contains("cannot be tested"), "without the release, the dry run says: {refusal}");
    let broken = put_relabelled(server, &old, false)?;
    let refusal = run(server, &format!("muster upgrade k3s {broken} --dry-run 2>&1; test $? = 1"))?;
    ensure!(refusal.contains("the rehearsal has failed"), "of a broken release, the dry run says: {refusal}");

    lab.hosts.iter().try_for_each(|host| put(host, &new))?;
    let said = run(server, &dry_run)?;
    ensure!(said.contains("The rehearsal has passed"), "the dry run says: {said}");
    let (_, suggested) = said.split_once("To begin: ").context("the dry run suggests no command")?;
    ctx.throughout(10, || {
        let shown = run(server, "muster upgrade --output json")?;
        ensure!(!shown.contains(&new), "the dry run has left a trace: {shown}");
        Ok(())
    })?;
    ensure!(releases(&lab)?.iter().all(|runs| runs.starts_with(&old)), "the dry run has upgraded a machine");

    if ctx.binaries.real {
        ctx.workloads = Some(Workloads::start_on(server, agent)?);
    }
    ctx.verify_workloads(server, &lab.hosts)?;
    label(server, "before")?;
    run(server, "umask 077; muster token show >/root/cluster-token")?;
    run(server, "muster backup save --to /root/before-upgrade.backup")?;
    run(server, suggested.trim())?;
    reaches(ctx, &lab, &new, 400)?;
    label(server, "after")?;

    run(server, "cd /root && muster backup verify before-upgrade.backup --token-file cluster-token")?;
    for host in [agent, server] {
        uninstall(host, "--give-up-cluster")?;
        // The uninstall has deleted the settings that the lab itself needs.
        host.write("/usr/lib/muster/conf.d/10-sources.toml", &sources)?;
        host.write("/usr/lib/muster/conf.d/10-lab.toml", ctx.conf().surroundings().unwrap_or_default())?;
    }
    server.write("/etc/muster/muster.toml", format!("[k3s]\nversion = \"{old}\"\n"))?;
    run(
        server,
        "muster recover --from /root/before-upgrade.backup --token-file /root/cluster-token --yes --wait",
    )?;
    join(ctx, server, "", agent)?;

    await_label(ctx, server, "before")?;
    ctx.formed(&lab, &lab.hosts, 1, 180)?;
    for host in &lab.hosts {
        let version = run(host, "k3s --version")?;
        ensure!(version.contains(&old), "{} has {version}", host.name);
    }
    reaches(ctx, &lab, &old, 120)?;
    ctx.verify_workloads(server, &lab.hosts)
}
