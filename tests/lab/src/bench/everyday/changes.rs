//! Times changes of a running cluster: settings, flags and upgrades.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Figures, Row, Side};
use crate::bench::{boot, oracle, whole};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::{
    Context, count_starts, invite_host, locate_release, put_release, release_sources, run_command,
    upgrade_target,
};
use crate::setup::layer::k3s_names;

/// After this time a new cluster has finished its checks, and its workers poll only once a minute.
const SETTLING_TIME: Duration = Duration::from_secs(75);
const FLAG: &str = "event-ttl=2h";

fn find_server(lab: &Lab) -> Result<&Host> {
    let is_server = |host: &&Host| host.status().is_some_and(|status| status.node.role == "server");
    lab.hosts.iter().find(is_server).context("no server")
}

fn time_command(figures: &mut Figures, row: Row, host: &Host, line: &str) -> Result<()> {
    figures.time(row, Side::Muster, || run_command(host, line).map(drop))
}

fn can_upgrade(ctx: &Context) -> bool {
    !ctx.binaries.real || ctx.binaries.next.is_some()
}

pub(super) fn set_timeout(ctx: &mut Context, figures: &mut Figures) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).default_waits().unwatched().up()?;
    for _ in 0..2 {
        invite_host(ctx, &mut lab, "--worker")?;
    }
    sleep(SETTLING_TIME);

    let server = find_server(&lab)?;
    let starts = count_starts(&lab.hosts)?;
    server.write("/root/cluster.toml", "healing.grace-s = 600\n")?;
    for row in [Row::Setting, Row::Unchanged] {
        time_command(figures, row, server, "muster config apply /root/cluster.toml --yes")?;
    }
    ensure!(count_starts(&lab.hosts)? == starts, "Muster has restarted");
    Ok(())
}

pub(super) fn restart_by_muster(ctx: &mut Context, figures: &mut Figures) -> Result<()> {
    let (drop_in, sources) = release_sources(ctx);
    let lab = ctx.cluster().servers(3).default_waits().unwatched().file(drop_in, sources).up()?;
    let server = &lab.hosts[0];
    sleep(SETTLING_TIME);

    let arguments = [ctx.conf().apiserver_args, vec![FLAG.to_owned()]].concat();
    server.write("/root/flag.toml", format!("k3s.server-config.kube-apiserver-arg = {arguments:?}\n"))?;
    time_command(figures, Row::Flag, server, "muster config apply /root/flag.toml --yes")?;
    if !can_upgrade(ctx) {
        return Ok(());
    }

    let release = upgrade_target(ctx);
    lab.hosts.iter().try_for_each(|host| put_release(host, &release))?;
    sleep(SETTLING_TIME);
    time_command(figures, Row::UpgradeK3s, server, &format!("muster upgrade k3s {release} --yes --wait"))
}

/// The baseline restarts each server, and waits until all Nodes are Ready. Neither side runs add-ons.
pub(super) fn restart_by_hand(ctx: &mut Context, figures: &mut Figures) -> Result<()> {
    let lab = ctx.cluster().servers(3).without_muster().with_k3s().unwatched().off()?;
    boot(&lab)?;
    oracle::form(&lab, ctx.limit(180))?;
    let restart_each = |change: &str| {
        for host in &lab.hosts {
            run_command(host, &format!("{change} && systemctl restart k3s"))?;
            whole(&lab.hosts, ctx.limit(60))?;
        }
        Ok(())
    };

    let add_flag = format!("echo 'kube-apiserver-arg: [{FLAG}]' >>/etc/rancher/k3s/config.yaml");
    figures.time(Row::Flag, Side::Baseline, || restart_each(&add_flag))?;
    if !can_upgrade(ctx) {
        return Ok(());
    }

    let release = upgrade_target(ctx);
    lab.hosts.iter().try_for_each(|host| put_release(host, &release))?;
    let install = format!("install {}/{} /usr/local/bin/k3s", locate_release(&release), k3s_names().0);
    figures.time(Row::UpgradeK3s, Side::Baseline, || restart_each(&install))
}

pub(super) fn upgrade_muster(ctx: &mut Context, figures: &mut Figures) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).default_waits().unwatched().up()?;
    let server = find_server(&lab)?;
    server.shell("cp /usr/local/bin/muster /root/new && echo newer >>/root/new")?;
    sleep(SETTLING_TIME);

    time_command(figures, Row::UpgradeMuster, server, "muster upgrade muster /root/new --wait")
}
