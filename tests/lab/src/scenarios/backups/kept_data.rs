//! What a backup lacks is named, and what may be the only copy of something outlasts an uninstall.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::latest_backup::{await_label, label};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::pods::volumes::post;
use crate::scenarios::settings::revisions::wait_for;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "restore-volumes",
        "backups and previews name a local claim; the backup and the token that an uninstall keeps restore the cluster",
        name_volumes,
    ),
    Scenario::new(
        "uninstall-discarded",
        "an uninstall keeps and names the data that was moved aside, and --purge deletes it",
        keep_discarded_data,
    ),
];

/// Uninstalls Muster, and puts only the binary back.
pub(crate) fn uninstall(host: &Host, flags: &str) -> Result<String> {
    run(
        host,
        &format!(
            "cp /usr/local/bin/muster /root/ && muster uninstall {flags} --yes && cp /root/muster /usr/local/bin/"
        ),
    )
}

/// The stand-in has no claims, so this creates only the volume.
fn create_volume(host: &Host) -> Result<()> {
    let here = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [host.name] });
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "shop" },
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": { "storage": "1Mi" }, "local": { "path": "/srv/shop" },
            "claimRef": { "namespace": "default", "name": "shop" },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [here] }] } },
        },
    });
    post(host, "persistentvolumes", &volume)
}

fn name_volumes(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().unwatched().up()?;
    let host = &lab.hosts[0];
    let expect_claim = |command: &str| {
        let said = run(host, &format!("{command} 2>&1; true"))?;
        ensure!(said.contains(&format!("default/shop on {}", host.name)), "{command}: {said}");
        Ok(said)
    };

    run(host, "muster backup now | grep 'No claim had a local volume'")?;
    label(host, "saved")?;
    create_volume(host)?;
    expect_claim("muster backup now")?;
    expect_claim("muster backup save --to /root/cluster.backup")?;
    ctx.fact("living", expect_claim("muster recover --from latest")?);

    ctx.fact("uninstall", uninstall(host, "--give-up-cluster")?);
    let kept = "/var/lib/muster/uninstalled-*";
    let recover = format!(
        "muster recover --from $(ls {kept}/backups/*.muster-backup | tail -n 1) --token-file {kept}/token"
    );
    ctx.fact("alone", expect_claim(&recover)?);

    // The uninstall has deleted the settings that the lab itself needs.
    let (_, sources) = crate::scenarios::upgrades::upgrade::sources(ctx);
    host.write("/usr/lib/muster/conf.d/10-sources.toml", sources)?;
    host.write("/usr/lib/muster/conf.d/10-lab.toml", ctx.conf().surroundings().unwrap_or_default())?;
    run(host, &format!("{recover} --yes --wait"))?;
    await_label(ctx, host, "saved")
}

fn keep_discarded_data(ctx: &mut Context) -> Result<()> {
    const DISCARDED: &str = "/var/lib/rancher/k3s-discarded-1";
    let lab = ctx.cluster().agents(1).up()?;
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("no agent")?;

    run(agent, "muster reset --yes --wait")?;
    wait_for(ctx, agent, &format!("muster health --ready && test -d {DISCARDED}"), 120)?;
    let said = uninstall(agent, "")?;
    ensure!(said.contains(DISCARDED), "it is not named: {said}");
    let left = run(agent, "ls -d /var/lib/rancher/*")?;
    ensure!(left.trim() == DISCARDED, "this is left: {left}");

    uninstall(agent, "--purge")?;
    run(agent, &format!("test ! -e {DISCARDED} && test ! -e /var/lib/muster")).map(drop)
}
