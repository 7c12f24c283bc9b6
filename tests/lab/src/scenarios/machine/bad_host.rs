//! Bad input in the host: a port in use, no route, a bad name, a disk that cannot be written.
//!
//! Each case is a cluster of one machine. It reports the problem, and continues when the problem is fixed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::host::Host;
use crate::lab::Lab;
use crate::rules::{self, Complaint};
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("bad-api-port", "port 6443 is taken", api_port),
    Scenario::new("bad-web-port", "a web server has the port that the ingress would take", web_port)
        .stand_in_only("the lab disables the ingress of a real one"),
    Scenario::new("bad-gossip-port", "the gossip port is taken", gossip_port),
    Scenario::new("bad-no-default-route", "there is no default route", no_default_route),
    Scenario::new(
        "bad-pod-network",
        "the host is inside the pod network: doctor, config check, up and why agree, and k3s does not start",
        pod_network,
    ),
    Scenario::new("bad-host-name", "the host is named localhost", host_name),
    Scenario::new("bad-read-only-state", "the state directory is read-only", read_only_state),
    Scenario::new("bad-full-state", "the state directory is full", full_state),
];

/// Boots one machine without its agent, breaks it, starts the agent, checks the complaint, fixes the machine,
/// and waits until it serves.
pub(super) fn one(
    ctx: &mut Context,
    complaint: &Complaint,
    spoil: impl FnOnce(&Lab, &Host) -> Result<()>,
    mend: impl FnOnce(&Lab, &Host) -> Result<()>,
) -> Result<()> {
    let lab = ctx.cluster().default_waits().without_muster().off()?;
    let host = &lab.hosts[0];
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, Duration::from_secs(30))?;
    spoil(&lab, host).context("break the host")?;
    host.shell("systemctl start --no-block muster.service")?;
    ctx.complains(host, complaint, 30)?;
    let began = std::time::Instant::now();
    mend(&lab, host).context("mend the host")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ctx.fact_seconds("serving_after_mending_seconds", began);
    Ok(())
}

fn taken(ctx: &mut Context, complaint: &Complaint, listen: &str, port: u16) -> Result<()> {
    // The unit counts as started before its program has bound the port.
    let block = format!(
        "systemd-run --quiet --unit=blocker socat -u {listen} OPEN:/dev/null
         for i in $(seq 100); do ss -lntu | grep -q ':{port} ' && exit 0; sleep 0.1; done; exit 1"
    );
    one(
        ctx,
        complaint,
        |_, host| host.shell(&block).map(drop),
        |_, host| host.shell("systemctl stop blocker.service").map(drop),
    )
}

pub(super) fn api_port(ctx: &mut Context) -> Result<()> {
    taken(ctx, &rules::API_PORT, "TCP-LISTEN:6443,fork,reuseaddr", 6443)
}

fn web_port(ctx: &mut Context) -> Result<()> {
    let complaint =
        Complaint { rules: &["host.port.shadowed"], phases: &["parked"], words: &["TCP port 80"] };
    taken(ctx, &complaint, "TCP-LISTEN:80,fork,reuseaddr", 80)
}

pub(super) fn gossip_port(ctx: &mut Context) -> Result<()> {
    taken(ctx, &rules::GOSSIP_PORT, "UDP-RECV:7846", 7846)
}

pub(super) fn no_default_route(ctx: &mut Context) -> Result<()> {
    one(
        ctx,
        &rules::NO_ROUTE,
        |lab, host| lab.net().default_route(host.index, false),
        |lab, host| lab.net().default_route(host.index, true),
    )
}

fn pod_network(ctx: &mut Context) -> Result<()> {
    const DROP_IN: &str = "/etc/muster/conf.d/90-network.toml";
    let limit = ctx.limit(40);
    let refuses = |host: &Host, command: &[&str]| -> Result<()> {
        let done = host.inside(command, limit)?;
        let said = format!("{}{}", done.stdout, done.stderr);
        // The commands wrap their lines at different places.
        let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(!done.success() && said.contains("(k3s.cluster-cidr) contains"), "{command:?}: {said}");
        Ok(())
    };
    one(
        ctx,
        &rules::POD_NETWORK,
        |_, host| {
            let address = host.address();
            let network = address.split('.').take(2).collect::<Vec<_>>().join(".");
            host.write(DROP_IN, format!("[k3s]\ncluster-cidr = \"{network}.0.0/16\"\n"))?;
            refuses(host, &["muster", "doctor"])?;
            refuses(host, &["muster", "config", "check"])
        },
        |_, host| {
            refuses(host, &["muster", "why"])?;
            refuses(host, &["muster", "up"])?;
            ensure!(host.k3s_config().is_none(), "k3s was set up");
            host.unlink(DROP_IN);
            host.shell("muster config check && systemctl restart muster").map(drop)
        },
    )
}

pub(super) fn host_name(ctx: &mut Context) -> Result<()> {
    let rename = |host: &Host, name: &str| -> Result<()> {
        host.write("/etc/hostname", format!("{name}\n"))?;
        host.shell(&format!("hostname {name}")).map(drop)
    };
    one(ctx, &rules::HOST_NAME, |_, host| rename(host, "localhost"), |_, host| rename(host, "node1"))
}

pub(super) fn read_only_state(ctx: &mut Context) -> Result<()> {
    one(
        ctx,
        &rules::READ_ONLY,
        |_, host| {
            let mount =
                "mkdir -p /var/lib/muster && mount -t tmpfs -o mode=0700,size=8m tmpfs /var/lib/muster";
            // As after an error of the disk: the file system is read-only, the mount is not. A read-only
            // mount would be copied into the agent's own mount namespace and stay there.
            let ro = "mount -o remount,ro /var/lib/muster && mount -o remount,bind,rw /var/lib/muster";
            host.shell(&format!("{mount} && {ro}")).map(drop)
        },
        |_, host| host.shell("mount -o remount,rw /var/lib/muster").map(drop),
    )
}

pub(super) fn full_state(ctx: &mut Context) -> Result<()> {
    one(
        ctx,
        &rules::FULL,
        |_, host| {
            let mount =
                "mkdir -p /var/lib/muster && mount -t tmpfs -o mode=0700,size=256k tmpfs /var/lib/muster";
            // dd fails once the disk is full, which is expected.
            host.shell(&format!(
                "{mount} && dd if=/dev/zero of=/var/lib/muster/ballast bs=4k 2>/dev/null; true"
            ))
            .map(drop)
        },
        |_, host| host.shell("rm /var/lib/muster/ballast").map(drop),
    )
}
