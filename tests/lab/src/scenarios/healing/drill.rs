//! `muster drill`: a deliberate failure ends on time, whatever happens to the command, the agent or the
//! machine.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::heal::role;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::address::floating;
use crate::scenarios::context::{Context, without};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "drill-server",
        "muster drill server: k3s stops and returns, also when the command or the agent is killed or the power goes; else refused",
        server,
    ).after("drill-quorum"),
    Scenario::new(
        "drill-balancer",
        "muster backup drill, then muster drill balancer: another server takes the floating address, and a client measures the gap",
        balancer,
    ),
    Scenario::new(
        "drill-quorum",
        "muster drill quorum on two of three servers: no writes meanwhile, and the same cluster afterwards",
        quorum,
    ),
];

/// A silent server is replaced after a minute: a drill of 30 s is allowed, and a server that is off too long
/// would be replaced.
const GRACE: (&str, &str) = ("/etc/muster/conf.d/60-grace.toml", "[healing]\ngrace-s = 60\ndrain-s = 10\n");

/// A cluster in which nothing is wrong.
fn up(ctx: &mut Context, hosts: u8, change: impl Fn(&Host) -> Result<()>) -> Result<Lab> {
    let lab = ctx.cluster().servers(3).agents(hosts - 3).each(change).file(GRACE.0, GRACE.1).up()?;
    lab.hosts.iter().try_for_each(|host| well(ctx, host))?;
    Ok(lab)
}

fn well(ctx: &Context, host: &Host) -> Result<()> {
    let is_well = || Ok(host.shell("muster health --all").is_ok().then_some(()));
    ctx.until(&format!("{} says that nothing is wrong", host.name), 90, is_well)
}

fn servers(lab: &Lab) -> Vec<Host> {
    lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect()
}

/// Starts a drill in the background.
fn begin(host: &Host, command: &str) -> Result<()> {
    let unit =
        "systemd-run --quiet --collect --unit=drill --property=StandardOutput=truncate:/root/drill.json";
    // systemd would otherwise send standard error to the same file.
    let text = "--property=StandardError=journal";
    host.shell(&format!("{unit} {text} muster drill {command} --yes --output json")).map(drop)
}

/// The report of a drill that was begun.
fn ended(ctx: &Context, host: &Host, seconds: u64) -> Result<Value> {
    ctx.until(&format!("the drill on {} ends", host.name), seconds, || {
        let runs = host.shell("systemctl is-active drill; true")?.trim() == "active";
        Ok((!runs).then_some(()))
    })?;
    let said = String::from_utf8(host.read("/root/drill.json").unwrap_or_default())?;
    serde_json::from_str(&said).with_context(|| format!("{}: {said}", host.name))
}

fn k3s(ctx: &Context, host: &Host, wanted: &str, seconds: u64) -> Result<()> {
    ctx.until(&format!("k3s on {} is {wanted}", host.name), seconds, || {
        let state = host.shell("systemctl is-active k3s; true")?;
        // A k3s that is stopped without a quorum may end as failed.
        let state = if state.trim() == "failed" { "inactive" } else { state.trim() };
        Ok((state == wanted).then_some(()))
    })
}

/// Checks that a command is refused for the given reason.
fn refused(host: &Host, command: &str, why: &str) -> Result<()> {
    let said = host.shell(&format!("muster drill {command}; test $? = 1"))?;
    ensure!(said.contains(why), "muster drill {command} on {} said: {said}", host.name);
    ensure!(host.shell("systemctl is-active k3s")?.trim() == "active", "k3s stopped all the same");
    Ok(())
}

pub(super) fn server(ctx: &mut Context) -> Result<()> {
    let lab = up(ctx, 4, |_| Ok(()))?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let servers = servers(&lab);
    let [one, two, three] = &servers[..] else { anyhow::bail!("{} servers", servers.len()) };
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("no agent")?;
    refused(one, "server --seconds 20", "Nothing was done")?;
    refused(one, "server --seconds 31 --yes", "must be from 5 to 30")?;
    refused(one, "balancer --yes", "There is no floating address")?;
    let said = agent.shell("muster drill server --seconds 20 --yes; test $? = 1")?;
    ensure!(said.contains("is not a running server"), "{said}");

    begin(one, "server --seconds 20")?;
    k3s(ctx, one, "inactive", 20)?;
    refused(two, "server --seconds 20 --yes", "The cluster is not healthy")?;
    let report = ended(ctx, one, 120)?;
    ensure!(report["outcome"] == "passed", "{report}");
    ensure!(report["id"]["kind"] == "drill" && report["state"] == "done", "{report}");
    let writes = &report["client"]["writes"];
    ensure!(
        writes["asked"].as_u64() > Some(20) && writes["longest_wait_ms"].as_u64() < Some(15_000),
        "{report}"
    );
    ctx.fact("client", report["client"].clone());
    ctx.fact("well_after_seconds", report["well_after_seconds"].clone());
    let last = one.shell("muster drill last")?;
    ensure!(last.contains("passed"), "{last}");

    // Two at once: one runs.
    begin(two, "server --seconds 10")?;
    begin(three, "server --seconds 10")?;
    let reports = [ended(ctx, two, 120)?, ended(ctx, three, 120)?];
    let passed = reports.iter().filter(|report| report["outcome"] == "passed").count();
    ensure!(passed <= 1 && reports.iter().all(|report| report["outcome"] != "failed"), "{reports:?}");
    ctx.fact("of_two_at_once", passed);

    // The command dies.
    lab.hosts.iter().try_for_each(|host| well(ctx, host))?;
    begin(two, "server --seconds 20")?;
    k3s(ctx, two, "inactive", 30)?;
    let began = Instant::now();
    two.shell("systemctl kill -s KILL drill")?;
    k3s(ctx, two, "active", 40)?;
    ctx.fact_seconds("back_without_its_command_seconds", began);
    let last = two.shell("muster drill last")?;
    ensure!(last.contains("not finished"), "{last}");

    // The agent dies and then resumes the drill. A clean restart ends the drill.
    lab.hosts.iter().try_for_each(|host| well(ctx, host))?;
    begin(two, "server --seconds 30")?;
    k3s(ctx, two, "inactive", 30)?;
    two.shell("systemctl kill -s KILL muster")?;
    std::thread::sleep(std::time::Duration::from_secs(8));
    k3s(ctx, two, "inactive", 1)?;
    let began = Instant::now();
    two.shell("systemctl restart muster")?;
    k3s(ctx, two, "active", 15)?;
    ctx.fact_seconds("back_after_the_agents_restart_seconds", began);
    ended(ctx, two, 120)?;

    // The agent dies and finds a configuration with which it cannot start: systemd starts k3s.
    lab.hosts.iter().try_for_each(|host| well(ctx, host))?;
    begin(two, "server --seconds 10")?;
    k3s(ctx, two, "inactive", 30)?;
    let bad = "/etc/muster/conf.d/99-bad.toml";
    two.write(bad, "servers = \"many\"\n")?;
    two.shell("systemctl kill -s KILL drill muster")?;
    k3s(ctx, two, "active", 40)?;
    two.shell(&format!("rm {bad}; systemctl restart muster"))?;

    // The machine loses power.
    lab.hosts.iter().try_for_each(|host| well(ctx, host))?;
    begin(three, "server --seconds 30")?;
    k3s(ctx, three, "inactive", 30)?;
    three.power_cut()?;
    three.start()?;
    k3s(ctx, three, "active", 30)?;

    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    ensure!(servers.iter().all(|host| role(host) == "server"), "a server was replaced for a drill");
    lab.hosts.iter().try_for_each(|host| well(ctx, host))?;

    // A dead machine must count from the first second.
    agent.power_cut()?;
    three.power_cut()?;
    refused(one, "server --seconds 20 --yes", "")?;
    ctx.until("it is said who is missing", 60, || {
        let said = one.shell("muster drill server --yes; true")?;
        Ok(said.contains("The cluster is not healthy: server-silent").then_some(()))
    })?;
    refused(two, "quorum --seconds 20 --yes", "")
}

pub(super) fn balancer(ctx: &mut Context) -> Result<()> {
    let lab = up(ctx, 3, |host| host.write(floating::SETTINGS.0, floating::SETTINGS.1))?;
    restore(&lab.hosts[0])?;
    let status = |host: &Host| host.shell("muster status");
    let holds =
        |host: &&Host| status(host).is_ok_and(|text| text.contains(&format!("held by {}", host.name)));
    let holder = lab.hosts.iter().find(holds).context("nobody holds the address")?;
    let others = without(&lab, holder);
    refused(&others[0], "balancer --yes", &format!("{} holds {}", holder.name, floating::ADDRESS))?;
    begin(holder, "balancer")?;
    let report = ended(ctx, holder, 90)?;
    ensure!(report["outcome"] == "passed", "{report}");
    ctx.fact("client", report["client"].clone());
    ensure!(others.iter().any(|host| holds(&host)), "no other server holds it");
    lab.hosts.iter().try_for_each(|host| well(ctx, host))?;
    // A client's path goes through the address, whichever server is down.
    let holder = lab.hosts.iter().find(holds).context("nobody holds the address")?;
    begin(holder, "server --seconds 15")?;
    let report = ended(ctx, holder, 120)?;
    ensure!(report["outcome"] == "passed", "{report}");
    ctx.fact("client_of_a_holder_that_stops", report["client"].clone());
    Ok(())
}

pub(super) fn quorum(ctx: &mut Context) -> Result<()> {
    let lab = up(ctx, 4, |_| Ok(()))?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let servers = servers(&lab);
    begin(&servers[0], "quorum --seconds 20")?;
    std::thread::sleep(std::time::Duration::from_secs(5));
    k3s(ctx, &servers[0], "active", 1)?;
    begin(&servers[1], "quorum --seconds 20")?;
    k3s(ctx, &servers[0], "inactive", 30)?;
    k3s(ctx, &servers[1], "inactive", 10)?;
    ctx.until("the third one cannot serve", 20, || {
        Ok(servers[2].status().is_some_and(|status| status.phase == "degraded").then_some(()))
    })?;
    for host in &servers[..2] {
        let report = ended(ctx, host, 180)?;
        ensure!(report["outcome"] == "passed", "{report}");
        ctx.fact(&host.name, report["client"]["writes"].clone());
    }
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    ensure!(servers.iter().all(|host| role(host) == "server"), "a server was replaced for a drill");
    // A quorum drill on only one server stops nothing, and releases its place.
    well(ctx, &servers[0])?;
    begin(&servers[0], "quorum --seconds 20")?;
    std::thread::sleep(std::time::Duration::from_secs(5));
    servers[0].shell("systemctl kill -s INT drill")?;
    let report = ended(ctx, &servers[0], 20)?;
    ensure!(report["outcome"] == "refused", "{report}");
    k3s(ctx, &servers[0], "active", 1)
}

fn restore(one: &Host) -> Result<()> {
    let said = one.shell("muster drill last; test $? = 1")?;
    ensure!(said.contains("There was no drill"), "{said}");
    one.shell("muster backup now")?;
    one.shell("muster backup drill latest")?;
    Ok(())
}
