//! Files that Muster cannot read must not count as empty. Each scenario checks the harm before the report, and
//! depends on no rule name, so it can also judge an older Muster.

use anyhow::{Context as _, Result, ensure};

use crate::probe;
use crate::scenarios::commands::invite::run;
use crate::scenarios::healing::heal::role;
use crate::scenarios::healing::routine::{LATE_DISK, MOUNT};
use crate::scenarios::install::packages::pid;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "unreadable-mounts",
        "a server with a late disk and a damaged record of its mounts stays a member",
        mounts,
    )
    .long()
    .stand_in_only(crate::scenarios::DATA_MOUNT),
    Scenario::new(
        "unreadable-drop-in",
        "k3s restarts for a drop-in only after its typo is corrected",
        drop_in,
    ),
    Scenario::new("unreadable-flags", "k3s keeps the flags of a config.user.yaml that gets a typo", flags),
    Scenario::new(
        "unreadable-start",
        "a lost record of k3s's start does not hide a changed setting",
        start_record,
    )
    .after("unreadable-flags"),
    Scenario::new(
        "unreadable-token",
        "a damaged file with the new token does not bring the old token back",
        token,
    )
    .after("unreadable-start"),
];

const DROP_IN: &str = "/etc/rancher/k3s/config.yaml.d/60-labels.yaml";
const LABELS: &str = "node-label+:\n  - row=1\n";

fn mounts(ctx: &mut Context) -> Result<()> {
    const RECORD: &str = "/var/lib/muster/data-mounts.json";
    let lab = ctx.cluster().servers(3).default_waits().up()?;
    let (other, late) = (&lab.hosts[0], &lab.hosts[2]);
    let before = probe::members(other)?.voters;
    run(late, &format!("systemctl stop k3s && {LATE_DISK} && {MOUNT} && systemctl start k3s"))?;
    ctx.until("the mount is recorded", 60, || Ok(late.shell(&format!("grep rancher {RECORD}")).ok()))?;
    late.power_off()?;
    late.write_mode(RECORD, "{", 0o600)?;
    late.start()?;
    ctx.until("Muster runs", 60, || Ok(late.status()))?;
    // The others remove a member that was given up when its Node is NotReady, after 50 s.
    ctx.throughout(75, || {
        let Ok(members) = probe::members(other) else { return Ok(()) };
        ensure!(members.voters == before, "the voters were {before:?}, and are {:?}", members.voters);
        Ok(())
    })?;
    ctx.reports_file(late, RECORD)?;
    late.shell(&format!("{MOUNT} && rm {RECORD}"))?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(probe::members(other)?.voters == before, "the server joined as a new member");
    Ok(())
}

/// Muster restarts an only agent as soon as its settings change. A server would wait for five minutes.
fn drop_in(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).default_waits().up()?;
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("there is no agent")?;
    let before = pid(agent, "k3s-agent")?;
    agent.write(DROP_IN, format!("{LABELS} - seat=1\n"))?;
    ctx.throughout(20, || {
        ensure!(pid(agent, "k3s-agent")? == before, "Muster has restarted k3s into the typo");
        Ok(())
    })?;
    ctx.reports_file(agent, DROP_IN)?;
    agent.write(DROP_IN, LABELS)?;
    ctx.until("k3s restarts", 30, || Ok((pid(agent, "k3s-agent")? != before).then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn flags(ctx: &mut Context) -> Result<()> {
    const FILE: &str = "/etc/rancher/k3s/config.user.yaml";
    const FLAGS: &str = "kube-apiserver-arg: [audit-log-maxage=30]\n";
    let lab = ctx.cluster().default_waits().up()?;
    let host = &lab.hosts[0];
    let has_flag = || host.k3s_config().is_some_and(|config| config.contains("audit-log-maxage"));
    host.write(FILE, FLAGS)?;
    ctx.until("the flag is in k3s's file", 30, || Ok(has_flag().then_some(())))?;
    run(host, "systemctl restart k3s")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    host.write(FILE, format!("{FLAGS}node-label: [rack=1\n"))?;
    ctx.throughout(15, || {
        ensure!(has_flag(), "k3s's next start would lack the operator's flag");
        Ok(())
    })?;
    ctx.reports_file(host, FILE)?;
    host.write(FILE, FLAGS)
}

fn start_record(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().up()?;
    let host = &lab.hosts[0];
    host.write(DROP_IN, LABELS)?;
    ctx.reports_file(host, "60-labels.yaml")?;
    host.shell("systemctl stop muster && rm -f /var/lib/muster/k3s-started.json /run/muster/status.json")?;
    host.shell("systemctl start muster")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ctx.until("Muster reports the changed setting or the lost record", 20, || {
        let reasons = host.shell("muster why; true")?;
        Ok(["60-labels.yaml", "k3s-started.json"].into_iter().find(|name| reasons.contains(name)))
    })?;
    run(host, "systemctl restart k3s").map(drop)
}

fn token(ctx: &mut Context) -> Result<()> {
    const FILE: &str = "/var/lib/muster/next-token.json";
    let lab = ctx.cluster().default_waits().up()?;
    let host = &lab.hosts[0];
    let old = host.shell("muster token show")?;
    // The scenario before this one ends with a restart of k3s.
    let new = ctx.until("the server takes the command", 60, || Ok(run(host, "muster token rotate").ok()))?;
    let uses = |token: &str| host.shell("muster token show").is_ok_and(|shown| shown == token);
    ctx.until("the server uses the new token", 30, || Ok(uses(&new).then_some(())))?;
    host.shell(&format!("systemctl stop muster && cp -p {FILE} /root/whole && truncate -s 20 {FILE}"))?;
    host.shell("systemctl start muster")?;
    ensure!(!uses(&old), "the server uses the retired token again");
    ctx.reports_file(host, FILE)?;
    host.shell(&format!("mv /root/whole {FILE}"))?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ensure!(uses(&new), "the new token is lost");
    Ok(())
}
