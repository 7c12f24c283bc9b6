//! The findings of `muster health --all`: each has a cause, and disappears with it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::host::Host;
use crate::lab::Lab;
use crate::prometheus::{self, Prometheus};
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::{FILLED, NOTICED, role};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "health-cluster",
    "a real Prometheus and muster health --all: silent machines and a lost quorum are findings, and go away with their causes",
    cluster,
).alone()];

/// The exit code, and the rules that fire.
fn asked(host: &Host) -> Result<(i64, Vec<String>)> {
    let began = Instant::now();
    let said = host.shell("muster health --all --output json; true")?;
    ensure!(began.elapsed().as_secs() < 5, "the answer took {:?}", began.elapsed());
    let said: Value = serde_json::from_str(&said).with_context(|| said.clone())?;
    // Findings that need no action come from this machine, whose disk and memory the hosts share.
    let findings = said["findings"].as_array().context("no findings")?.iter();
    let rules = findings.filter(|finding| finding["fixed_by"] != "nobody");
    let rules = rules.filter_map(|finding| finding["rule"].as_str().map(str::to_owned)).collect();
    Ok((said["code"].as_i64().context("no code")?, rules))
}

/// Waits until a machine reports this exit code and these rules.
fn says(ctx: &Context, host: &Host, code: i64, rules: &[&str], seconds: u64) -> Result<()> {
    let mut last = String::new();
    let found = ctx.until(&format!("{} says {rules:?}", host.name), seconds, || {
        let said = asked(host)?;
        last = format!("{said:?}");
        Ok((said.0 == code && said.1 == rules).then_some(()))
    });
    found.with_context(|| format!("{} said {last}", host.name))
}

pub(super) fn cluster(ctx: &mut Context) -> Result<()> {
    let open = "metrics-listen = \"0.0.0.0:7847\"\nmetrics-access = \"network\"\n";
    let lab = ctx.cluster().servers(3).agents(1).file("/etc/muster/conf.d/50-metrics.toml", open).up()?;
    alerts(ctx, &lab)?;
    for host in &lab.hosts {
        says(ctx, host, 0, &[], 60)?;
    }
    let (servers, agents): (Vec<_>, Vec<_>) = lab.hosts.iter().partition(|host| role(host) == "server");
    let (one, agent) = (servers[0], agents[0]);
    ctx.fact("line", one.shell("muster health --all")?.lines().next().unwrap_or_default());

    agent.power_cut()?;
    says(ctx, one, 4, &["agent-silent"], 60)?;
    // Without the agent, no machine can replace a server.
    servers[2].power_cut()?;
    says(ctx, one, 4, &["server-silent", "agent-silent"], 60)?;
    agent.start()?;
    ctx.until("the agent takes the server's place", NOTICED + FILLED, || {
        // The replaced server keeps its Node, which becomes a finding after two minutes.
        let is_healed = role(agent) == "server" && asked(one)?.1.iter().all(|rule| rule == "node-not-ready");
        Ok(is_healed.then_some(()))
    })?;
    // The API is down, and the command still answers.
    servers[1].power_cut()?;
    agent.power_cut()?;
    ctx.until("the lost quorum is a finding", 60, || {
        let (code, rules) = asked(one)?;
        Ok((code == 4 && rules.first().is_some_and(|rule| rule == "quorum-lost")).then_some(()))
    })?;
    let said = one.shell("muster health --all; test $? = 4")?;
    ctx.fact("lost", said.lines().nth(1).unwrap_or_default());
    for host in [servers[1], agent, servers[2]] {
        host.start()?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    for host in &lab.hosts {
        says(ctx, host, 0, &[], 90)?;
    }
    Ok(())
}

/// Every query of the dashboard has an answer.
fn shown_in_grafana(host: &Host, prometheus: &Prometheus) -> Result<()> {
    let dashboard: Value = serde_json::from_str(&host.shell("muster metrics dashboard")?)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries: Vec<String> =
        targets.filter_map(|target| target["expr"].as_str().map(str::to_owned)).collect();
    ensure!(queries.len() >= panels.len() && !panels.is_empty(), "{} queries", queries.len());
    for query in queries {
        let filled =
            query.replace("$__rate_interval", "10s").replace("$cluster", ".*").replace("$instance", ".*");
        let found = prometheus.ask(&filled)?;
        // There are no backups, no findings and too few writes yet.
        let absent = ["muster_backup", "max by (rule, fixed_by)", "muster_etcd_write"];
        let may_be_absent = absent.iter().any(|part| filled.contains(part));
        ensure!(may_be_absent || !found.is_empty(), "no answer to {filled}");
    }
    Ok(())
}

/// The alert rules as a host prints them, without their waiting times.
fn impatient(rules: &str) -> String {
    let lines = rules.lines().map(|line| match line.trim_start() {
        rest if rest.starts_with("for: ") => format!("{}for: 2s\n", &line[..line.len() - rest.len()]),
        // There are no backups in the first ten minutes.
        rest if rest.starts_with("expr: ") && rest.contains("muster_backup") => {
            format!("{}expr: vector(0) > 1\n", &line[..line.len() - rest.len()])
        }
        _ => format!("{line}\n"),
    });
    lines.collect()
}

/// A real Prometheus fires no alert on a healthy cluster, and the right one for a silent machine.
fn alerts(ctx: &mut Context, lab: &Lab) -> Result<()> {
    let rules = lab.hosts[0].shell("muster metrics rules")?;

    let room = tempfile::tempdir()?;
    std::fs::write(room.path().join("muster.yml"), &rules)?;
    std::fs::write(room.path().join("tests.yml"), include_str!("../../../alerts.yaml"))?;
    let promtool = prometheus::program("promtool")?;
    let promtool = || Run::new(&promtool.to_string_lossy()).dir(room.path());
    promtool().args(["check", "rules", "muster.yml"]).ok()?;
    promtool().args(["test", "rules", "tests.yml"]).ok()?;
    let file = "/root/muster.prom";
    lab.hosts[0].shell(&format!("muster metrics show --to {file}"))?;
    let shown = lab.hosts[0].read(file).context("the metrics were not written")?;
    promtool().args(["check", "metrics"]).input(shown).ok()?;

    let targets: Vec<String> = lab.hosts.iter().map(|host| format!("{}:7847", host.address())).collect();
    let prometheus = Prometheus::start(&lab.net(), &targets, &impatient(&rules))?;
    // Alerts that fire, with their rules.
    let firing = || -> Result<Vec<(String, String)>> {
        let found = prometheus.ask("ALERTS{alertstate=\"firing\"}")?;
        let label = |alert: &Value, name: &str| alert["metric"][name].as_str().unwrap_or_default().to_owned();
        Ok(found.iter().map(|alert| (label(alert, "alertname"), label(alert, "rule"))).collect())
    };
    let mut last = String::new();
    let asked = ctx.until("every machine is asked, and nothing fires", 60, || {
        let serving = prometheus.ask("muster_phase{phase=\"serving\"} == 1").map(|found| found.len());
        let fires = firing();
        last = format!("{serving:?} serving, {fires:?} fire");
        Ok((serving.is_ok_and(|count| count == 4) && fires.is_ok_and(|found| found.is_empty())).then_some(()))
    });
    asked.context(last)?;
    for _ in 0..10 {
        std::thread::sleep(Duration::from_secs(1));
        let fires = firing()?;
        ensure!(fires.is_empty(), "on a cluster that is well: {fires:?}");
    }
    shown_in_grafana(&lab.hosts[0], &prometheus)?;
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("no agent")?;
    agent.power_cut()?;
    let wanted = [("MusterNeedsYou".to_owned(), "agent-silent".to_owned())];
    ctx.until("the silent machine fires", 60, || Ok((firing()? == wanted).then_some(())))?;
    agent.start()?;
    ctx.until("the alert ends with its cause", 90, || Ok(firing()?.is_empty().then_some(())))
}
