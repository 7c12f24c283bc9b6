//! A site at the floating address, while the API or Muster is down.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::floating::{ADDRESS, SETTINGS, holder, holders, holders_of, run_on_all};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::site::{HealthCheck, MAX_GAP, MAX_POWER_CUT_GAP, Visitor, plain};
use crate::{pods, wire};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "address-site",
        "a site stays at the floating address without Muster, through a restore and without a quorum, and moves after a power cut",
        stays_up,
    ),
    Scenario::new(
        "address-keepalived",
        "Muster's address next to one of Keepalived: the quorum is lost, then their holder loses its power",
        compare_with_keepalived,
    )
    .long(),
];

const KEEPALIVED_ADDRESS: &str = "10.77.0.101";
/// Longer than the lifetime of an address that Muster renews.
const OUTAGE_SECONDS: u64 = 12;

/// Three servers with a site: on a real k3s in pods, and otherwise in a web server of each host.
fn start_site(ctx: &mut Context) -> Result<(Lab, Visitor)> {
    let install = |host: &Host| if host.real { Ok(()) } else { plain::install_server(host) };
    let lab = ctx.cluster().servers(3).default_waits().file(SETTINGS.0, SETTINGS.1).each(install).start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    if ctx.binaries.real {
        ctx.until("the site is created", 60, || {
            Ok(pods::apply(&lab.hosts[0], &[plain::build_daemon_set()]).ok())
        })?;
    }

    let serves = |host: &Host| host.shell("curl -sf -m 1 http://127.0.0.1/cgi-bin/visit").is_ok();
    ctx.until("every server has the site", 120, || Ok(lab.hosts.iter().all(serves).then_some(())))?;
    let visitor = start_visitor(ctx, &lab, ADDRESS)?;
    Ok((lab, visitor))
}

fn start_visitor(ctx: &Context, lab: &Lab, address: &'static str) -> Result<Visitor> {
    let visitor = Visitor::start(&lab.net(), Some(address), HealthCheck::Muster)?;
    ctx.until("the site answers", 60, || Ok(visitor.is_served().then_some(())))?;
    visitor.take_report();
    Ok(visitor)
}

/// Fails unless every machine passes a balancer's check of port 80.
pub(crate) fn check_web_ports(lab: &Lab, hosts: &[Host]) -> Result<()> {
    hosts.iter().try_for_each(|host| {
        let url = format!("http://{}:{}/ready/80", host.address(), wire::GOSSIP);
        let answer = wire::get(&lab.net(), None, &url, Duration::from_secs(3));
        answer.map(drop).with_context(|| format!("a balancer would drop {}", host.name))
    })
}

fn pass_time(ctx: &Context, seconds: u64) -> Result<()> {
    ctx.throughout(seconds, || Ok(()))
}

/// Records the longest gap since the last call, and fails if it is too long, or the balancer had no machine.
fn check_gap(ctx: &mut Context, visitor: &Visitor, name: &str, limit: Duration) -> Result<Duration> {
    let report = visitor.take_report();
    let gap = report.floating_address.longest_gap;

    ctx.fact(&format!("{name}_gap_seconds"), (gap.as_secs_f64() * 10.0).round() / 10.0);
    ensure!(gap <= limit && !report.has_dropped_all, "{name}: {}", report.to_lines().join("\n"));
    Ok(gap)
}

fn stays_up(ctx: &mut Context) -> Result<()> {
    let (lab, visitor) = start_site(ctx)?;
    visitor.set_machines(&lab.hosts);

    ctx.until("every server is ready for Muster's end", 30, || {
        let is_ready = |host: &Host| {
            let commands = host.shell("systemctl show -P ExecStopPost muster");
            commands.is_ok_and(|text| text.contains("answer-checks") && text.contains("keep-address"))
        };
        Ok(lab.hosts.iter().all(is_ready).then_some(()))
    })?;

    // The stop prevents the restart that would follow the kill.
    let kill = "kill -KILL $(systemctl show -P MainPID muster); sleep 2; systemctl stop muster";
    for (name, command) in [("muster_stopped", "systemctl stop muster"), ("muster_killed", kill)] {
        run_on_all(&lab.hosts, command)?;
        pass_time(ctx, OUTAGE_SECONDS)?;
        check_web_ports(&lab, &lab.hosts)?;
        run_on_all(&lab.hosts, "systemctl start muster")?;
        ctx.formed(&lab, &lab.hosts, 3, 60)?;
        run_on_all(&lab.hosts, "! systemctl is-active muster-checks")?;
        check_gap(ctx, &visitor, name, MAX_GAP)?;
    }

    // The holder is not the server that restores, so it stops being a member for a while.
    let restorer = without(&lab, &holder(ctx, &lab, "a server has the address", 10, None)?).remove(0);
    restorer.shell("muster backup now")?;
    restorer.shell("muster recover --from latest --yes --wait")?;
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    check_gap(ctx, &visitor, "restore", MAX_GAP)?;

    let first = holder(ctx, &lab, "a server has the address", 10, None)?;
    run_on_all(&without(&lab, &first), "systemctl stop k3s")?;
    pass_time(ctx, OUTAGE_SECONDS)?;
    check_gap(ctx, &visitor, "quorum_lost", MAX_GAP)?;

    let last = holder(ctx, &lab, "a server has the address", 10, None)?;
    last.power_cut()?;
    pass_time(ctx, 8)?;
    check_gap(ctx, &visitor, "power_cut_without_quorum", MAX_POWER_CUT_GAP)?;

    // Muster ends after a boot, before any balancer has checked it.
    drop(visitor);
    run_on_all(&without(&lab, &last), "systemctl start --no-block k3s")?;
    last.start()?;
    ctx.until("Muster is stopped", 60, || {
        Ok(last.shell("systemctl is-active muster && systemctl stop muster").ok())
    })?;
    ctx.until("the checks are answered", 30, || Ok(check_web_ports(&lab, std::slice::from_ref(&last)).ok()))
}

/// Keepalived has its default timing, and begins on the machine that has Muster's address.
fn compare_with_keepalived(ctx: &mut Context) -> Result<()> {
    let (lab, visitor) = start_site(ctx)?;
    let first = holder(ctx, &lab, "a server has the address", 10, None)?;
    for host in &lab.hosts {
        let priority = if host.index == first.index { 200 } else { 150 - host.index };
        let text = format!(
            "vrrp_instance site {{\n interface host0\n virtual_router_id 101\n priority {priority}\n\
             \x20virtual_ipaddress {{\n  {KEEPALIVED_ADDRESS}/32\n }}\n}}\n"
        );
        host.write("/etc/keepalived/keepalived.conf", text)?;
        host.shell("systemctl start keepalived")?;
    }
    ctx.until("Keepalived's address is on the same machine", 30, || {
        Ok((holders_of(KEEPALIVED_ADDRESS, &lab.net(), &lab.hosts) == [first.index]).then_some(()))
    })?;
    let baseline = start_visitor(ctx, &lab, KEEPALIVED_ADDRESS)?;

    let compare = |ctx: &mut Context, name: &str, limit| -> Result<[Duration; 2]> {
        let keepalived = check_gap(ctx, &baseline, &format!("keepalived_{name}"), Duration::MAX)?;
        Ok([keepalived, check_gap(ctx, &visitor, &format!("muster_{name}"), limit)?])
    };
    run_on_all(&without(&lab, &first), "systemctl stop k3s")?;
    pass_time(ctx, OUTAGE_SECONDS)?;
    compare(ctx, "quorum_lost", MAX_GAP)?;

    ensure!(holders(&lab.net(), &lab.hosts) == [first.index], "the address has left {}", first.name);
    first.power_cut()?;
    pass_time(ctx, 8)?;
    let [keepalived, muster] = compare(ctx, "power_cut", MAX_POWER_CUT_GAP)?;
    ensure!(muster <= keepalived, "Muster took {muster:.1?}, and Keepalived {keepalived:.1?}");
    Ok(())
}
