//! Measures a web site's outages in maintenance and after a power cut. Muster's side plays the steps of
//! `cargo lab group`. The baseline is k3s alone, with a script that drains each machine first.

use std::time::Instant;

use anyhow::{Context as _, Result};

use super::{Figures, Row, Side};
use crate::bench::{boot, oracle, whole};
use crate::host::Host;
use crate::lab::Lab;
use crate::pods;
use crate::scenarios::Context;
use crate::scenarios::life::group::schedule::{Kind, Step};
use crate::scenarios::life::group::{self, Options};
use crate::site::{self, HealthCheck, QUIET_TIME, Report, Visitor};

/// It replaces the oracle's list, which has all add-ons.
const ADD_ONS: (&str, &str) =
    ("/etc/rancher/k3s/config.yaml.d/50-site.yaml", "disable: [local-storage, metrics-server]\n");

/// The steps that these rows need.
pub(super) fn list_steps(rows: &[Row]) -> Vec<Kind> {
    let steps = rows.iter().flat_map(|row| match row {
        Row::Refreshes => vec![Kind::NewSettings; 3],
        Row::Reboots => vec![Kind::Reboots],
        Row::Upgrade => vec![Kind::NewK3s],
        Row::PowerCut => vec![Kind::PowerCut],
        _ => Vec::new(),
    });
    steps.collect()
}

pub(super) fn measure(ctx: &mut Context, side: Side, kinds: &[Kind], figures: &mut Figures) -> Result<()> {
    let reports = match side {
        Side::Baseline => ByHand::form(ctx)?.play(ctx, kinds)?,
        Side::Muster => {
            let steps = kinds.iter().map(|&kind| Step { kind, has_hooks: true });
            group::run(ctx, steps, &Options { runs_only_site: true, ..Options::default() })?
        }
    };
    let of = |wanted: Kind| reports.iter().filter(move |(kind, _)| *kind == wanted).map(|(_, report)| report);

    for (kind, failed_name, gap_name) in [
        (Kind::NewSettings, "refreshes_failed_requests", "refreshes_gap_seconds"),
        (Kind::Reboots, "reboots_failed_requests", "reboots_gap_seconds"),
        (Kind::NewK3s, "upgrade_failed_requests", "upgrade_gap_seconds"),
    ] {
        // k3s alone has no floating address.
        let gaps = of(kind).map(|report| match side {
            Side::Baseline => report.balancer.longest_gap,
            Side::Muster => report.floating_address.longest_gap,
        });
        let Some(gap) = gaps.max() else { continue };

        figures.record(
            failed_name,
            side,
            of(kind).map(|report| report.balancer.failed).sum::<usize>() as f64,
        );
        figures.record(gap_name, side, gap.as_secs_f64());
    }

    if let Some(report) = of(Kind::PowerCut).next() {
        figures.record("site_back_seconds", side, report.balancer.back_after.as_secs_f64());
    }
    Ok(())
}

struct ByHand {
    lab: Lab,
    /// The oldest first.
    servers: Vec<Host>,
    visitor: Visitor,
}

impl ByHand {
    fn form(ctx: &mut Context) -> Result<Self> {
        let plan = ctx.cluster().servers(3).without_muster().with_k3s().with_add_ons().unwatched();
        let lab = plan.file(ADD_ONS.0, ADD_ONS.1).off()?;
        boot(&lab)?;
        oracle::form(&lab, ctx.limit(180))?;
        pods::apply(&lab.hosts[0], &site::build_objects())?;

        let visitor = Visitor::start(&lab.net(), None, HealthCheck::Connect)?;
        visitor.set_machines(&lab.hosts);
        let cluster = Self { servers: lab.hosts.clone(), lab, visitor };
        cluster.await_site(ctx)?;
        Ok(cluster)
    }

    fn play(mut self, ctx: &mut Context, kinds: &[Kind]) -> Result<Vec<(Kind, Report)>> {
        let mut reports = Vec::new();
        for &kind in kinds {
            self.visitor.take_report();
            let report =
                if kind == Kind::PowerCut { self.cut_power(ctx)? } else { self.maintain(ctx, kind)? };

            eprintln!("k3s alone, {kind:?}:\n  {}", report.to_lines().join("\n  "));
            reports.push((kind, report));
        }
        Ok(reports)
    }

    fn maintain(&mut self, ctx: &mut Context, kind: Kind) -> Result<Report> {
        for host in self.servers.clone() {
            match kind {
                Kind::Reboots => self.reboot(ctx, &host)?,
                Kind::NewK3s => self.upgrade(ctx, &host)?,
                _ => self.replace(ctx, &host)?,
            }
        }
        self.await_site(ctx)?;
        Ok(self.visitor.take_report())
    }

    fn replace(&mut self, ctx: &mut Context, old: &Host) -> Result<()> {
        let index = self.lab.numbers().into_iter().max().unwrap_or_default() + 1;
        let new = ctx.add_host(&mut self.lab, index, &format!("node{index}"))?;
        new.write(ADD_ONS.0, ADD_ONS.1)?;
        oracle::install_service(&self.lab, &new, old, "server")?;
        self.servers.push(new.clone());
        self.visitor.set_machines(&self.servers);
        new.start()?;
        self.start_k3s(ctx, &new)?;

        drain(old)?;
        new.shell(&format!("k3s kubectl delete node {}", old.name))?;
        old.power_off()?;
        self.servers.retain(|host| host.index != old.index);
        self.visitor.set_machines(&self.servers);
        whole(&self.servers, ctx.limit(120))
    }

    fn reboot(&self, ctx: &Context, host: &Host) -> Result<()> {
        drain(host)?;
        host.reboot()?;
        self.start_k3s(ctx, host)?;
        host.shell(&format!("k3s kubectl uncordon {}", host.name)).map(drop)
    }

    /// Pods keep running while k3s restarts, so its manual needs no drain.
    fn upgrade(&self, ctx: &Context, host: &Host) -> Result<()> {
        let next = ctx.binaries.next.as_ref().context("there is no next release")?;
        host.write_mode("/usr/local/bin/k3s", std::fs::read(&next.program)?, 0o755)?;
        host.shell("systemctl restart k3s.service")?;
        whole(&self.servers, ctx.limit(120))
    }

    fn cut_power(&self, ctx: &Context) -> Result<Report> {
        let hosts = site::find_ingress_hosts(&self.servers[0], &self.servers)?;
        let victim = hosts.first().context("no pod of Traefik runs")?;
        self.visitor.take_report();
        victim.power_cut()?;
        self.await_site(ctx)?;
        let report = self.visitor.take_report();

        victim.start()?;
        self.start_k3s(ctx, victim)?;
        Ok(report)
    }

    fn start_k3s(&self, ctx: &Context, host: &Host) -> Result<()> {
        host.booted(ctx.limit(60))?;
        host.shell("systemctl start k3s.service")?;
        whole(&self.servers, ctx.limit(120))
    }

    fn await_site(&self, ctx: &Context) -> Result<()> {
        let began = Instant::now();
        ctx.until("the site answers", 120, || {
            Ok((began.elapsed() > QUIET_TIME && self.visitor.is_served()).then_some(()))
        })
    }
}

fn drain(host: &Host) -> Result<()> {
    host.shell(&format!("k3s kubectl drain {} --ignore-daemonsets --delete-emptydir-data", host.name))
        .map(drop)
}
