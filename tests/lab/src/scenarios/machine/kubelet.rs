//! Muster's defaults for the kubelet next to the owner's settings, and a kubelet that ends k3s.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use muster_core::profile::LOGIND_FILE;
use muster_k3s::Paths;
use muster_k3s::config::kubelet::{HEAD, KubeletConfig, Layers, MEMORY_FILE};
use serde::Deserialize;
use serde_json::{Value, json};

use super::memory::ask_kubelet;
use crate::host::Host;
use crate::net;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "kubelet-config",
        "with each of the owner's configurations, the kubelet runs with what Muster has computed",
        compare_all,
    )
    .real_only("it needs a kubelet")
    .long(),
    Scenario::new(
        "kubelet-undo",
        "a file that ends the kubelet is undone, and k3s runs as before",
        undo_bad_file,
    )
    .real_only("it needs a kubelet")
    .long(),
    Scenario::new(
        "kubelet-exits",
        "a k3s that keeps exiting is reported with its last error, known or not",
        play_exits,
    )
    .stand_in_only("a script plays k3s")
    .long(),
];

const DIRECTORY: &str = "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Case {
    flags: Vec<String>,
    /// A relative name is below the kubelet's directory.
    files: BTreeMap<String, String>,
    /// Whether Muster adds its reserve.
    reserves: bool,
    /// logind's limit in seconds, if it is not the usual one.
    logind: Option<u64>,
}

fn read_configz(server: &Host, host: &Host) -> Option<Value> {
    Some(ask_kubelet(server, host, "configz").ok()?["kubeletconfig"].take())
}

/// An agent restarts faster than a server.
fn compare_all(ctx: &mut Context) -> Result<()> {
    let plan = ctx.cluster().agents(1).default_waits();
    let lab = plan.configure(|conf| (conf.founders, conf.listed) = (None, vec![net::address(1)])).up()?;

    let cases: Vec<Case> = serde_json::from_str(include_str!("kubelet-cases.json"))?;
    for case in &cases {
        compare(ctx, &lab.hosts[0], &lab.hosts[1], case).with_context(|| format!("{case:?}"))?;
    }
    ctx.fact("configurations", cases.len());
    Ok(())
}

fn compare(ctx: &Context, server: &Host, agent: &Host, case: &Case) -> Result<()> {
    agent.shell(&format!("systemctl stop muster k3s-agent && rm -rf /etc/own {DIRECTORY}/*-own.conf"))?;
    agent.write(
        "/etc/rancher/k3s/config.yaml.d/50-own.yaml",
        format!("kubelet-arg+: {}\n", json!(case.flags)),
    )?;
    for (name, fields) in &case.files {
        agent.write(&Path::new(DIRECTORY).join(name).to_string_lossy(), format!("{HEAD}{fields}\n"))?;
    }
    agent.shell("systemctl start muster")?;
    let real = ctx.until("the kubelet answers", 20, || Ok(read_configz(server, agent)))?;

    let paths = Paths { data_dir: agent.path("/var/lib/rancher/k3s"), ..Paths::under(&agent.root()) };
    let mut computed = KubeletConfig::read(&paths, Layers::All)?.fields;
    // The kubelet has a default of its own for the first, and spells the second differently.
    if computed["maxPods"].is_null() {
        computed["maxPods"] = 110.into();
    }
    if computed["shutdownGracePeriod"] == "90s" {
        computed["shutdownGracePeriod"] = "1m30s".into();
    }

    let owners = KubeletConfig::read(&paths, Layers::OperatorOnly)?.fields;
    let set = owners.as_object().into_iter().flatten().map(|(field, _)| field.as_str());
    let always = [
        "kubeReserved",
        "systemReserved",
        "evictionHard",
        "maxPods",
        "featureGates",
        "shutdownGracePeriod",
        "shutdownGracePeriodCriticalPods",
    ];
    for field in set.chain(always).filter(|field| !["apiVersion", "kind"].contains(field)) {
        ensure!(
            computed[field] == real[field],
            "{field} is {}, and Muster has computed {}",
            real[field],
            computed[field]
        );
    }

    let reserve = agent.read_as_mounted(&format!("{DIRECTORY}/{MEMORY_FILE}"))?;
    ensure!(reserve.contains("Reserved") == case.reserves, "Muster has written: {reserve}");
    let limit = agent.read_as_mounted(LOGIND_FILE)?;
    ensure!(limit.ends_with(&format!("={}\n", case.logind.unwrap_or(90))), "logind has: {limit}");
    Ok(())
}

fn undo_bad_file(ctx: &mut Context) -> Result<()> {
    const FILE: &str = "/etc/rancher/k3s/kubelet.config";
    let lab = ctx.cluster().default_waits().up()?;
    let server = &lab.hosts[0];
    let before = read_configz(server, server).context("the kubelet does not answer")?;

    server.write(FILE, format!("{HEAD}maxPods: 77\nfeatureGates: {{NoSuchGate: true}}\n"))?;
    server.shell(&format!(
        "muster config set k3s.server-config.kubelet-arg+ config={FILE} --yes --no-wait --no-rehearsal"
    ))?;
    await_words(ctx, server, &["NoSuchGate"])?;

    server.shell("muster config undo --yes --no-wait")?;
    let after = ctx.until("the kubelet answers", 40, || Ok(read_configz(server, server)))?;
    ensure!(after == before, "the kubelet had {before}, and now has {after}");
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn await_words(ctx: &Context, host: &Host, words: &[&str]) -> Result<()> {
    ctx.until(&format!("Muster says {words:?}"), 60, || {
        let reasons = host.status().unwrap_or_default().why;
        let mut texts = reasons.iter().map(|why| format!("{} {}", why.detail, why.next));
        Ok(texts.any(|text| words.iter().all(|word| text.contains(word))).then_some(()))
    })
}

fn play_exits(ctx: &mut Context) -> Result<()> {
    const DROP_IN: &str = "/usr/lib/systemd/system/k3s.service.d/90-exits.conf";
    const GATE: &str = "KubeletInUserNamespace=true";
    let lab = ctx.cluster().default_waits().up()?;
    let server = &lab.hosts[0];
    server
        .write(DROP_IN, "[Service]\nExecStart=\nExecStart=/bin/sh -c 'cat /root/line; sleep 1; exit 1'\n")?;

    for (name, line, words) in [
        ("unknown", "E0101 10:00:00.0 1 new.go:1] no words for this", ["keeps exiting", "no words for this"]),
        ("kmsg", "level=fatal msg=\"open /dev/kmsg: operation not permitted\"", ["/dev/kmsg", GATE]),
        (
            "sysctl",
            "E0101 \"Failed to start ContainerManager\" err=\"open /proc/sys/kernel/panic: permission denied\"",
            ["kernel/panic", GATE],
        ),
    ] {
        server.write("/root/line", format!("{line}\n"))?;
        server.shell("systemctl daemon-reload && systemctl restart --no-block k3s")?;
        let began = Instant::now();
        await_words(ctx, server, &words)?;
        ctx.fact_seconds(&format!("{name}_seconds"), began);
    }

    server.shell(&format!("rm {DROP_IN} && systemctl daemon-reload"))?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}
