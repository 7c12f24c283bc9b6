//! The modes and owners of what Muster writes on a machine.

use anyhow::{Result, ensure};

use super::rows::ROWS;
use crate::host::Host;
use crate::net;
use crate::scenarios::Context;
use crate::scenarios::machine::memory::has_reserve;
use crate::scenarios::settings::revisions::wait_for;
use crate::scenarios::upgrades::mixed::find_released;

pub(super) const RELEASE_WITH_UMASK: &str = "ff47d47";
const PROGRAM: &str = "/usr/local/bin/muster";

/// Directories that no row has.
const DIRECTORIES: &[(&str, &str)] = &[
    ("755", "/etc/systemd/logind.conf.d /run/muster"),
    ("700", "/var/lib/muster /var/lib/rancher/k3s/agent"),
];

fn verify_modes(host: &Host) -> Result<()> {
    for (mode, patterns) in ROWS.iter().flat_map(|row| row.modes).chain(DIRECTORIES) {
        for line in host.shell(&format!("stat -c '%a %U:%G %n' {patterns}"))?.lines() {
            ensure!(
                line.starts_with(&format!("{mode} root:root ")),
                "{} has {line}, and not {mode}",
                host.name
            );
        }
    }
    Ok(())
}

pub(super) fn check_modes(ctx: &mut Context) -> Result<()> {
    const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
    let old = std::fs::read(find_released(RELEASE_WITH_UMASK)?)?;
    let plan = ctx.cluster().configure(|conf| (conf.founders, conf.listed) = (None, vec![net::address(1)]));
    let mut lab = plan.each(|host| host.write_mode(PROGRAM, &old, 0o755)).up()?;
    let server = lab.hosts[0].clone();
    ensure!(server.mode("/etc/rancher/k3s") == Some(0o700), "the older Muster has left nothing to correct");

    server.write_mode(PROGRAM, std::fs::read(&ctx.binaries.muster)?, 0o750)?;
    server.shell("muster up")?;
    let agent = ctx.add_host(&mut lab, 2, "node2")?;
    agent.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;
    verify_modes(&agent)?;
    ensure!(has_reserve(&agent), "a new machine does not follow its server's reserve of memory");

    server.shell("useradd -G sudo member && useradd other")?;
    server.shell(
        "muster config set k3s.server-config.write-kubeconfig-group sudo --yes --no-wait --no-rehearsal",
    )?;
    ctx.until("k3s has the setting", 180, || Ok((server.mode(KUBECONFIG) == Some(0o640)).then_some(())))?;
    if !ctx.binaries.real {
        // The stand-in ignores the group.
        server.shell(&format!("chgrp sudo {KUBECONFIG}"))?;
    }
    ctx.formed(&lab, &lab.hosts, 1, 90)?;

    server.shell(&format!("runuser -u member -- test -r {KUBECONFIG}"))?;
    server.shell(&format!("runuser -u other -- test ! -r {KUBECONFIG}"))?;
    verify_modes(&server)?;
    put_and_undo(ctx, &server)
}

fn put_and_undo(ctx: &Context, server: &Host) -> Result<()> {
    const PLACED: &str = "stat -c '%a %U:%G' /var/lib/rancher/k3s/server/manifests/*carried.yaml";
    server.write(
        "/root/carried.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, namespace: default}\n",
    )?;
    wait_for(ctx, server, "muster config put /root/carried.yaml --yes --no-wait", 120)?;
    wait_for(ctx, server, &format!("{PLACED} | grep -x '600 root:root'"), 60)?;

    wait_for(ctx, server, "muster config undo --yes --no-wait", 60)?;
    wait_for(ctx, server, &format!("! {PLACED}"), 60)
}
