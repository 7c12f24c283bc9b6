//! `muster config`: changes of the whole cluster from one server.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::Scenario;
use super::address::{self, ADDRESS};
use super::context::{Context, without};
use super::heal::role;
use super::packages::pid;
use crate::host::Host;
use crate::pods;
use crate::writer::Writer;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "config-change",
    "muster config: flags and files reach every machine, also one that was off and a new one; bad ones stop early or go back",
    changes,
)
.long()];

pub(super) const MANIFEST: &str =
    "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: from-muster\n  namespace: default\n";
const MIRROR: &str = "mirrors:\n  lab.invalid:\n    endpoint:\n      - \"https://hunter2.invalid\"\n";
const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";

/// Runs a command to its end, and returns its output if the result is the expected one.
fn config(ctx: &mut Context, server: &Host, fact: &str, line: &str, succeeds: bool) -> Result<String> {
    let (began, line) = (Instant::now(), format!("muster config {line} --yes 2>&1; echo exit $?"));
    let output = server.inside(&["sh", "-c", &line], ctx.limit(900))?.stdout;
    ensure!(output.trim_end().ends_with(if succeeds { "exit 0" } else { "exit 1" }), "{line}: {output}");
    ctx.fact_seconds(fact, began);
    ctx.fact(&line, &*output);
    // Messages are wrapped.
    Ok(output.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn changes(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx
        .cluster()
        .servers(3)
        .agents(1)
        .default_waits()
        .file(address::SETTINGS.0, address::SETTINGS.1)
        .up()?;
    let server = address::holder(ctx, &lab, "a server has the address", 30, None)?;
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("an agent")?.clone();
    let servers = without(&lab, &agent);
    if lab.real {
        pods::start_web(&lab, &server)?;
    }
    let client = Writer::start(&lab.net(), &server, SocketAddr::new(ADDRESS.parse()?, 6443))?;
    let pids = || servers.iter().map(|host| pid(host, "k3s.service")).collect::<Result<Vec<_>>>();
    let before = pids()?;

    let said = config(ctx, &server, "refused_seconds", "set k3s.cluster-cidr 10.9.0.0/16", false)?;
    ensure!(said.contains("fixed for the life"), "{said}");
    let mut refused = vec![("no-such-flag=1", "no-such-flag")];
    refused.extend(lab.real.then_some(("feature-gates=PodSecurity=true", "PodSecurity")));
    for (argument, name) in refused {
        let line = format!("set k3s.server-config.kube-apiserver-arg {argument}");
        let said = config(ctx, &server, "rehearsed_seconds", &line, false)?;
        let words = said.split_once("ended in the rehearsal").with_context(|| said.clone())?.1;
        ensure!(words.contains(name), "{said}");
    }
    ensure!(pids()? == before, "a server has restarted for a change that was refused");

    agent.power_off()?;
    ctx.until("the agent counts as off", 90, || {
        Ok(server.shell("muster config diff")?.contains("does not answer").then_some(()))
    })?;
    server.write("/root/app.yaml", MANIFEST)?;
    config(ctx, &server, "manifest_seconds", "put /root/app.yaml", true)?;
    ensure!(pids()? == before, "a server has restarted for a manifest");
    if lab.real {
        ctx.until("k3s has applied the manifest", 60, || {
            Ok(server.shell("kubectl get configmap from-muster").ok())
        })?;
    }
    server.write("/root/registries.yaml", MIRROR)?;
    config(ctx, &server, "mirror_seconds", "put /root/registries.yaml", true)?;
    // The kubelet applies a label only when it registers its Node.
    config(ctx, &server, "label_seconds", "set k3s.agent-config.node-label lab/first-start=yes", true)?;
    let new = ctx.add_host(&mut lab, 5, "node5")?;
    new.write(address::SETTINGS.0, address::SETTINGS.1)?;
    lab.start(std::slice::from_ref(&new))?;
    ctx.until("the new machine serves", 120, || Ok(new.shell("muster health --ready").ok()))?;
    let starts = new.journal(Some("k3s-agent"), &[])?.matches("muster gate: k3s may start").count();
    ensure!(starts == 1, "the new machine has started k3s {starts} times");
    if lab.real {
        ensure!(server.shell("kubectl get nodes -l lab/first-start=yes")?.contains(&new.name), "no label");
    }

    let before = pids()?;
    let own = ctx.conf().kubelet_args;
    let kubelet = |more: &str| json!([&own[..], &[more.to_owned()]].concat());
    let flags = format!(
        "[k3s.server-config]\nkube-apiserver-arg = [\"event-ttl=2h\"]\nkubelet-arg = {0}\n[k3s.agent-config]\nkubelet-arg = {0}\n",
        kubelet("max-pods=77")
    );
    server.write("/root/changes.toml", flags)?;
    let said = config(ctx, &server, "flag_seconds", "apply /root/changes.toml", true)?;
    ensure!(said.contains("The rehearsal has passed"), "{said}");
    ensure!(pids()?.iter().zip(&before).all(|(now, before)| now != before), "a server has not restarted");

    lab.start(std::slice::from_ref(&agent))?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    let all_have_it = || {
        let has_it = |host: &Host| {
            host.k3s_config()
                .is_some_and(|config| config.contains("max-pods=77") && !config.contains("no-such"))
                && host.read(REGISTRIES).as_deref() == Some(MIRROR.as_bytes())
        };
        let diff = server.shell("muster config diff")?;
        Ok((lab.hosts.iter().all(has_it) && diff.contains("No machine differs")).then_some(()))
    };
    ctx.until("every machine has the settings", 180, all_have_it)?;
    if lab.real {
        ctx.until("every kubelet runs with the flag", 60, || {
            let pods = server.shell("kubectl get nodes -o jsonpath='{.items[*].status.capacity.pods}'")?;
            Ok((pods.trim() == "77 77 77 77 77").then_some(()))
        })?;
    }

    // The sandbox has no kubelet, so this reaches a server.
    server.write("/root/bad.yaml", format!("kubelet-arg: {}\n", kubelet("no-such-flag=1")))?;
    let before = pids()?;
    let said = config(ctx, &server, "undone_seconds", "put /root/bad.yaml", false)?;
    ensure!(said.contains("was taken back") && said.contains("no-such-flag"), "{said}");
    let restarted = pids()?.iter().zip(&before).filter(|(now, before)| now != before).count();
    ensure!(restarted == 1, "{restarted} servers have restarted for the bad file");
    ctx.until("every machine has the earlier settings", 60, all_have_it)?;
    let is_clean = |host: &Host| host.read("/etc/rancher/k3s/config.yaml.d/bad.yaml").is_none();
    ensure!(lab.hosts.iter().all(is_clean), "the bad file has stayed");
    let history = server.shell("muster config history")?;
    ensure!(history.contains("taken back") && !history.contains("hunter2"), "{history}");
    let met = client.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ctx.fact("outage_seconds", met.outage());
    // A busy server may miss one check of the balancer, which then ends its connections.
    ensure!(
        met.lost.len() <= usize::from(lab.real),
        "{} of {} writes lost: {:?}",
        met.lost.len(),
        met.writes,
        met.lost
    );
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}
