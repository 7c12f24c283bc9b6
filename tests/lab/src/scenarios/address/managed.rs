//! The floating address on a managed switch, and next to servers of the previous release.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::caller::Caller;
use super::floating::{ADDRESS, SETTINGS, holder, holders, run_on_all};
use crate::host::Host;
use crate::lab::Lab;
use crate::net::GATEWAY;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::upgrades::mixed::{PREVIOUS, find_released};
use crate::site::{MAX_GAP, MAX_POWER_CUT_GAP, plain};
use crate::switch::{Behaviour, ManagedSwitch};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "address-managed",
        "a switch counts, loses, suppresses and filters ARP, and a standby loses its carrier or turns deaf: the site stays up, or health fails",
        survive_switch,
    ),
    Scenario::new(
        "address-mixed",
        "a site stays up while servers go from the previous release to this version and back, and the address moves between the two",
        mix_with_previous,
    )
    .long()
    .with_released(PREVIOUS),
];

/// The most frames of ARP in a second on one port.
pub(super) const MAX_RATE: u32 = 10;
/// The longest outage if the next server's port filters the address.
const MAX_FILTER_GAP: Duration = Duration::from_secs(12);

struct Site {
    caller: Caller,
    switch: ManagedSwitch,
    lab: Lab,
}

impl Site {
    fn start(ctx: &mut Context, prepare: impl Fn(&Host) -> Result<()>) -> Result<Self> {
        let lab = ctx
            .cluster()
            .servers(3)
            .default_waits()
            .file(SETTINGS.0, SETTINGS.1)
            .each(plain::install_server)
            .each(prepare)
            .off()?;
        let switch = ManagedSwitch::start(&lab.net(), &[ADDRESS.parse()?])?;
        lab.start(&lab.hosts)?;

        let mut site = Self { caller: Caller::start(&lab.net(), ADDRESS.parse()?)?, switch, lab };
        site.settle(ctx)?;
        site.caller.take_outage();
        Ok(site)
    }

    /// Ends every fault of the switch, and returns the holder.
    fn settle(&mut self, ctx: &Context) -> Result<Host> {
        self.switch.set(Behaviour::Plain, &[])?;
        ctx.formed(&self.lab, &self.lab.hosts, 3, 120)?;
        ctx.until("the site answers", 30, || Ok(self.caller.is_served().then_some(())))?;
        // Web ports count only once they have been open for a while.
        ctx.throughout(4, || Ok(()))?;
        holder(ctx, &self.lab, "one server has the address", 10, None)
    }

    fn expect_stay(&self, ctx: &Context, on: &Host, seconds: u64) -> Result<()> {
        ctx.throughout(seconds, || {
            let now = holders(&self.lab.net(), &self.lab.hosts);
            ensure!(now == [on.index], "the address is on {now:?}, although {} works", on.name);
            Ok(())
        })
    }

    fn expect_rest(&mut self, ctx: &Context) -> Result<()> {
        ctx.until("no server probes or announces", 40, || {
            self.switch.set(Behaviour::Plain, &[])?;
            ctx.throughout(6, || Ok(()))?;
            Ok((self.switch.count_broadcasts()? == 0).then_some(()))
        })
    }

    fn check_outage(&self, ctx: &mut Context, name: &str, limit: Duration) -> Result<()> {
        ctx.until(name, 15, || Ok(self.caller.is_served().then_some(())))?;
        let outage = self.caller.take_outage();
        ctx.fact(&format!("{name}_outage_ms"), outage.as_millis() as u64);
        ensure!(outage <= limit, "{name}: the site was down for {outage:.1?}");
        Ok(())
    }

    fn check(&self, ctx: &mut Context, name: &str, limit: Duration) -> Result<()> {
        self.check_outage(ctx, name, limit)?;
        let rate = self.switch.read_peak_rate()?;
        ctx.fact(&format!("{name}_peak_rate"), rate);
        ensure!(rate <= MAX_RATE, "{name}: {rate} frames of ARP in a second");
        Ok(())
    }
}

fn survive_switch(ctx: &mut Context) -> Result<()> {
    let mut site = Site::start(ctx, |_| Ok(()))?;
    site.expect_rest(ctx)?;

    let said =
        site.lab.hosts[0].refuses(&format!("muster config set api.floating-address {GATEWAY} --yes"))?;
    ensure!(said.contains(&format!("another machine answers at {GATEWAY}")), "{said}");

    keep_working_holder(ctx, &mut site)?;
    move_under_suppression(ctx, &mut site)?;
    avoid_filters(ctx, &mut site)
}

fn keep_working_holder(ctx: &mut Context, site: &mut Site) -> Result<()> {
    let first = holder(ctx, &site.lab, "one server has the address", 10, None)?;
    let standby = without(&site.lab, &first)[0].index;

    for (name, behaviour) in
        [("lossy", Behaviour::Lossy), ("no_carrier", Behaviour::NoCarrier), ("deaf", Behaviour::OneWay)]
    {
        site.switch.set(behaviour, &[standby])?;
        site.expect_stay(ctx, &first, 5)?;
        site.check(ctx, name, Duration::ZERO)?;
        site.switch.set(Behaviour::Plain, &[])?;
        site.expect_stay(ctx, &first, 3)?;
    }

    first.shell("systemctl kill -s KILL --kill-who=main muster")?;
    site.expect_stay(ctx, &first, 4)?;
    site.check(ctx, "killed", Duration::ZERO)
}

fn move_under_suppression(ctx: &mut Context, site: &mut Site) -> Result<()> {
    let first = site.settle(ctx)?;
    site.switch.set(Behaviour::Suppresses, &[])?;
    first.shell("systemctl restart muster")?;
    let second = holder(ctx, &site.lab, "the address is handed over", 10, Some(&first))?;
    site.expect_stay(ctx, &second, 8)?;

    second.shell("systemctl kill -s STOP --kill-who=main muster")?;
    holder(ctx, &site.lab, "the address leaves a Muster that hangs", 10, Some(&second))?;
    second.shell("systemctl kill -s CONT --kill-who=main muster")?;
    ensure!(
        site.switch.count_broadcasts()? > 0 && site.switch.read_peak_rate()? > 0,
        "the switch counts nothing"
    );
    site.check(ctx, "suppressed", MAX_GAP)
}

fn avoid_filters(ctx: &mut Context, site: &mut Site) -> Result<()> {
    let first = site.settle(ctx)?;
    let others = without(&site.lab, &first);
    site.switch.set(Behaviour::Filters, &[others[0].index])?;
    first.shell("systemctl stop muster")?;
    ctx.until("the address reaches the port that allows it", 20, || {
        Ok((holders(&site.lab.net(), &site.lab.hosts) == [others[1].index]).then_some(()))
    })?;
    first.shell("systemctl start muster")?;
    site.check(ctx, "filtered", MAX_FILTER_GAP)?;

    site.switch.set(Behaviour::Filters, &[1, 2, 3])?;
    let fails = "muster health --all >/tmp/health 2>&1; test $? = 3 -o $? = 4 && grep Proxmox /tmp/health";
    ctx.until("health fails on every server", 90, || Ok(run_on_all(&site.lab.hosts, fails).ok()))?;
    site.settle(ctx)?;
    ctx.until("no server reports the address", 20, || {
        Ok(expect_no_report(&site.lab.hosts, "floating-address").ok())
    })
}

fn expect_no_report(hosts: &[Host], rule: &str) -> Result<()> {
    hosts.iter().try_for_each(|host| host.does_not_say("muster why", rule))
}

fn mix_with_previous(ctx: &mut Context) -> Result<()> {
    let old = std::fs::read(find_released(PREVIOUS)?)?;
    let new = std::fs::read(&ctx.binaries.muster)?;
    let install = |host: &Host, program: &[u8]| host.write_mode("/usr/local/bin/muster", program, 0o755);
    let mut site = Site::start(ctx, |host| install(host, &old))?;
    let hosts = site.lab.hosts.clone();

    for (name, program) in [("upgrade", &new), ("going_back", &old)] {
        for host in &hosts {
            install(host, program)?;
            host.shell("systemctl restart muster")?;
            site.settle(ctx)?;
            expect_no_report(&hosts, "floating-address-")?;
            site.check_outage(ctx, &format!("{name}_{}", host.name), MAX_GAP)?;

            if host.index == 1 {
                cross_versions(ctx, &mut site, host, name)?;
            }
        }
        if name == "upgrade" {
            site.expect_rest(ctx)?;
        }
    }
    Ok(())
}

/// Hands the address to the only server of its version, and cuts that server's power.
fn cross_versions(ctx: &mut Context, site: &mut Site, odd: &Host, name: &str) -> Result<()> {
    let current = site.settle(ctx)?;
    let mut others = without(&site.lab, odd);
    others.sort_by_key(|host| host.index == current.index);
    others.iter().try_for_each(|host| host.shell("systemctl stop muster").map(drop))?;
    site.expect_stay(ctx, odd, 2)?;
    run_on_all(&others, "systemctl start muster")?;
    site.settle(ctx)?;
    site.check_outage(ctx, &format!("{name}_hand_over"), MAX_GAP)?;

    odd.power_cut()?;
    holder(ctx, &site.lab, "the other version takes over", 10, Some(odd))?;
    odd.start()?;
    site.settle(ctx)?;
    site.check_outage(ctx, &format!("{name}_power_cut"), MAX_POWER_CUT_GAP)
}
