//! A cluster that has outlived its image, and a machine that has rejoined many times.

use anyhow::{Context as _, Result, ensure};

use super::mixed::{PREVIOUS, find_released};
use super::upgrade::{put_relabelled, sources};
use crate::conf::K3S_SOURCE;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::{add, role};
use crate::setup::layer::k3s_names;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("old-image", "a machine from the first image has the cluster's Muster, k3s and image archive before its k3s starts", old_image)
        .long()
        .stand_in_only("its archives hold no images"),
    Scenario::new("mixed-go-back-newcomer", "after going back to an older Muster, a new machine does not fetch the newer one", go_back)
        .long()
        .with_released(PREVIOUS),
    Scenario::new("discarded-bounded", "a machine rejoins twice: the older copy of its data is deleted, and data of unknown origin stays", discarded).long(),
];

pub(crate) const IMAGES: &str = "/var/lib/rancher/k3s/agent/images";

/// Gives a host the first day's archive, and a source with a later release. Returns that release.
pub(crate) fn put_release(host: &Host) -> Result<&'static str> {
    let release = put_relabelled(host, "", true)?;
    let (_, sums) = k3s_names();
    let archive = sums.replace("sha256sum", "k3s-airgap-images").replace(".txt", ".tar");

    host.write(&format!("{IMAGES}/{archive}"), "old images")?;
    host.shell(&format!("cd {K3S_SOURCE}-v* && echo new images >{archive} && sha256sum {archive} >>{sums}"))?;
    Ok(release)
}

/// A second machine for a cluster of one, powered off. With the first one's file it would create its own cluster.
pub(crate) fn add_agent(ctx: &mut Context, lab: &mut Lab) -> Result<Host> {
    let settings = format!("role = \"agent\"\nseeds = [\"{}\"]\n", lab.hosts[0].address());
    let agent = add(ctx, lab, 2)?;
    agent.write("/etc/muster/conf.d/60-agent.toml", settings)?;
    Ok(agent)
}

fn old_image(ctx: &mut Context) -> Result<()> {
    const START: &str = "systemctl enable --now muster";
    let (drop_in, sources) = sources(ctx);
    let mut lab = ctx.cluster().without_muster().file(drop_in, &sources).start()?;
    let server = lab.hosts[0].clone();
    server.booted(ctx.limit(30))?;
    server.shell(START)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    let release = put_release(&server)?;
    server.shell(&format!("muster upgrade k3s {release} --yes --no-rehearsal"))?;
    super::upgrade::reaches(ctx, &lab, release, 120)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    let has_new_muster = |host: &Host| Ok(host.shell("tail -c 6 /usr/local/bin/muster | grep -q newer").ok());
    server.shell(
        "cp /usr/local/bin/muster /root/new && echo newer >>/root/new && muster upgrade muster /root/new",
    )?;
    ctx.until("the server has the new Muster", 240, || has_new_muster(&server))?;

    let newcomer = add_agent(ctx, &mut lab)?;
    newcomer.write(drop_in, &sources)?;
    let record =
        format!("grep -sh images {IMAGES}/*; tail -qc 6 /usr/local/bin/muster /usr/local/bin/.muster-next");
    newcomer.write(
        "/etc/systemd/system/k3s-agent.service.d/50-scenario.conf",
        format!("[Service]\nExecStartPre=-/bin/sh -Cc '({record}) >/root/at-start'\n"),
    )?;
    newcomer.start()?;
    newcomer.booted(ctx.limit(30))?;
    put_release(&newcomer)?;
    newcomer.shell(START)?;

    super::upgrade::reaches(ctx, &lab, release, 120)?;
    let at_start = newcomer.read("/root/at-start").context("k3s has not started")?;
    let at_start = String::from_utf8_lossy(&at_start);
    ensure!(at_start.contains("new images") && at_start.contains("newer"), "k3s started with {at_start:?}");
    ctx.until("the newcomer has installed the new Muster", 90, || has_new_muster(&newcomer))?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn go_back(ctx: &mut Context) -> Result<()> {
    let old = std::fs::read(find_released(PREVIOUS)?)?;
    let mut lab = ctx.cluster().up()?;
    let server = lab.hosts[0].clone();
    server.shell("cp /usr/local/bin/muster /root/same && muster upgrade muster /root/same --no-wait")?;
    ctx.until("the cluster has a release", 60, || {
        Ok(server.shell("muster upgrade | grep 'is installed'").ok())
    })?;

    server.write_mode("/root/old", &old, 0o755)?;
    server.shell("muster upgrade muster /root/old 2>&1 | tr -s ' \\n' ' ' | grep 'no longer fetch'")?;
    crate::scenarios::commands::invite::run(&server, "/root/old up")?;

    let newcomer = add_agent(ctx, &mut lab)?;
    newcomer.write_mode("/usr/local/bin/muster", &old, 0o755)?;
    newcomer.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    ctx.throughout(10, || {
        newcomer.shell("! ls /var/lib/muster/programs/* && muster --version | grep -F 0.8.0").map(drop)
    })
}

fn discarded(ctx: &mut Context) -> Result<()> {
    // On a real k3s an agent shows the same with two hosts.
    let (servers, agents, leaver) = if ctx.binaries.real { (1, 1, "agent") } else { (3, 0, "server") };
    let lab = ctx.cluster().servers(servers).agents(agents).up()?;
    let host = lab.hosts.iter().find(|host| role(host) == leaver).context("no machine can leave")?;
    host.shell("mkdir /var/lib/rancher/k3s-discarded-10")?;

    for _ in 0..2 {
        host.shell("muster leave --yes")?;
        ctx.says(host, "left-cluster", 120)?;
        host.shell("muster leave --cancel")?;
        ctx.formed(&lab, &lab.hosts, servers.into(), 120)?;
    }

    let has = |number: u8| host.shell(&format!("test -d /var/lib/rancher/k3s-discarded-{number}")).is_ok();
    ensure!(has(11), "the first copy is gone too early");
    ctx.until("the first copy is deleted", 120, || Ok((!has(11)).then_some(())))?;
    ensure!(has(10) && has(12), "too much was deleted");
    Ok(())
}
