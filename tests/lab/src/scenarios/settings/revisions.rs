//! `muster config`: changes of the whole cluster from one server.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::host::Host;
use crate::lab::Lab;
use crate::pods;
use crate::scenarios::Scenario;
use crate::scenarios::address::floating::{self, ADDRESS};
use crate::scenarios::commands::invite;
use crate::scenarios::context::{Context, without};
use crate::scenarios::healing::heal::{self, role};
use crate::scenarios::install::packages::pid;
use crate::scenarios::upgrades::upgrade;
use crate::writer::{self, Writer};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "config-change",
        "muster config: flags and files reach every machine, also one that was off and a new one; a bad one goes back",
        changes,
    )
    .long(),
    Scenario::new(
        "config-guards",
        "bad flags and releases stop in the rehearsal; a damaged copy of the settings heals; a spare without them is not promoted",
        guards,
    )
    .long(),
];

pub(crate) const MANIFEST: &str =
    "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: from-muster\n  namespace: default\n";
const TAKEN_OUT: &str = "takes_connections=false";
const MIRROR: &str = "mirrors:\n  lab.invalid:\n    endpoint:\n      - \"https://hunter2.invalid\"\n";
const SERVER_DIR: &str = "/var/lib/rancher/k3s/server";
const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";

pub(crate) fn config(
    ctx: &mut Context,
    server: &Host,
    fact: &str,
    line: &str,
    succeeds: bool,
) -> Result<String> {
    muster(ctx, server, fact, &format!("config {line}"), succeeds)
}

/// Runs a command to its end, and returns its output if the result is the expected one.
fn muster(ctx: &mut Context, server: &Host, fact: &str, line: &str, succeeds: bool) -> Result<String> {
    let (began, line) = (Instant::now(), format!("muster {line} --yes 2>&1; echo exit $?"));
    let output = server.inside(&["sh", "-c", &line], ctx.limit(900))?.stdout;
    ensure!(output.trim_end().ends_with(if succeeds { "exit 0" } else { "exit 1" }), "{line}: {output}");
    ctx.fact_seconds(fact, began);
    ctx.fact(&line, &*output);
    // Messages are wrapped.
    Ok(output.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Waits until a shell command succeeds on a host.
pub(crate) fn wait_for(ctx: &Context, host: &Host, line: &str, seconds: u64) -> Result<()> {
    ctx.until(&format!("on {}: {line}", host.name), seconds, || Ok(host.shell(line).ok())).map(drop)
}

/// Waits until the command succeeds without printing the text.
pub(crate) fn wait_until_gone(
    ctx: &Context,
    host: &Host,
    line: &str,
    text: &str,
    seconds: u64,
) -> Result<()> {
    let what = format!("on {}: `{line}` no longer says `{text}`", host.name);
    ctx.until(&what, seconds, || Ok(host.does_not_say(line, text).ok()))
}

/// Adds a bare machine by an invitation.
pub(crate) fn invite_host(ctx: &mut Context, lab: &mut Lab, flags: &str) -> Result<Host> {
    let index = u8::try_from(lab.hosts.len() + 1)?;
    let new = ctx.add_host(lab, index, &format!("node{index}"))?;
    std::fs::remove_dir_all(new.path("/etc/muster"))?;

    new.start()?;
    new.booted(ctx.limit(30))?;
    invite::join(ctx, &lab.hosts[0], flags, &new)?;
    Ok(new)
}

fn changes(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx
        .cluster()
        .servers(3)
        .agents(1)
        .default_waits()
        .file(floating::SETTINGS.0, floating::SETTINGS.1)
        .up()?;
    let server = floating::holder(ctx, &lab, "a server has the address", 30, None)?;
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("an agent")?.clone();
    let servers = without(&lab, &agent);
    if lab.real {
        pods::start_web(&lab, &server)?;
    }
    let count = |unit, text| -> Result<usize> {
        servers.iter().map(|host| Ok(host.journal(Some(unit), &[])?.matches(text).count())).sum()
    };
    let taken_out = count("muster", TAKEN_OUT)?;
    let client = Writer::start(&lab.net(), &server, SocketAddr::new(ADDRESS.parse()?, 6443))?;
    let pids = || servers.iter().map(|host| pid(host, "k3s.service")).collect::<Result<Vec<_>>>();
    let before = pids()?;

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
    new.write(floating::SETTINGS.0, floating::SETTINGS.1)?;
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
    let apiserver = json!([ctx.conf().apiserver_args, vec!["event-ttl=2h".to_owned()]].concat());
    let flags = format!(
        "[k3s.server-config]\nkube-apiserver-arg = {apiserver}\nkubelet-arg = {0}\n[k3s.agent-config]\nkubelet-arg = {0}\n",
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
    // The balancer ends the connections of a server that is too busy for two of its checks. Each planned restart
    // takes a server out once, so only a further one excuses a write without an answer, and only on a real k3s.
    let stalls = count("muster", TAKEN_OUT)?.saturating_sub(taken_out + count("k3s", "Stopping k3s")?);
    let excused = stalls.min(usize::from(lab.real));
    ensure!(met.lost.len() <= excused, "{} of {} writes failed: {:?}", met.lost.len(), met.writes, met.lost);
    let node: Value =
        serde_json::from_str(&server.shell(&format!("kubectl get node {} -o json", server.name))?)?;
    let written = node["metadata"]["annotations"][writer::annotation(ADDRESS.parse()?)].as_str();
    let written: usize = written.context("the client's annotation")?.parse()?;
    ensure!(written >= met.kept, "write {} succeeded, and the Node has {written}", met.kept);
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}

fn guards(ctx: &mut Context) -> Result<()> {
    let (drop_in, sources) = upgrade::sources(ctx);
    let lab = ctx.cluster().servers(3).agents(1).file(drop_in, sources).up()?;
    let spare = lab.hosts.iter().find(|host| role(host) == "agent").context("an agent")?.clone();
    let servers = without(&lab, &spare);
    let pids = || servers.iter().map(|host| pid(host, "k3s.service")).collect::<Result<Vec<_>>>();
    let before = pids()?;
    stops_in_the_rehearsal(ctx, &servers[0])?;

    config(ctx, &servers[0], "set_seconds", "set healing.drain-s 11", true)?;
    spare.shell(&format!(
        "systemctl stop muster && mkdir -p {SERVER_DIR} && ln -s /tmp {SERVER_DIR}/manifests"
    ))?;
    ctx.until("the spare counts as off", 90, || {
        Ok(servers[0].shell("muster config diff")?.contains("does not answer").then_some(()))
    })?;
    servers[0].write("/root/app.yaml", MANIFEST)?;
    config(ctx, &servers[0], "manifest_seconds", "put /root/app.yaml", true)?;
    heals_a_damaged_copy(ctx, &servers)?;
    ensure!(pids()? == before, "a server has restarted");

    // The link keeps the spare from taking the revision.
    spare.shell("systemctl start muster")?;
    ctx.until("the spare says why it lacks the revision", 60, || {
        Ok(spare.status_text().filter(|text| text.contains("settings-refused")))
    })?;
    servers[0].power_cut()?;
    ctx.until("the servers say that they have no spare", heal::NOTICED, || {
        Ok(servers[1..].iter().filter_map(Host::status_text).find(|text| text.contains("no-spare")))
    })?;
    ctx.fact("without_spare", servers[1].shell("muster health --all; true")?);
    ensure!(role(&spare) == "agent", "the spare was promoted without the servers' file");
    spare.shell(&format!("test ! -e /tmp/app.yaml && rm {SERVER_DIR}/manifests"))?;
    ctx.until("the spare is promoted", 120, || Ok((role(&spare) == "server").then_some(())))?;
    ensure!(
        spare.read(&format!("{SERVER_DIR}/manifests/app.yaml")).is_some(),
        "the new server lacks the file"
    );
    let rest = without(&lab, &servers[0]);
    ctx.formed(&lab, &rest, 3, 120).map(drop)
}

fn stops_in_the_rehearsal(ctx: &mut Context, server: &Host) -> Result<()> {
    let said = config(ctx, server, "refused_seconds", "set k3s.cluster-cidr 10.9.0.0/16", false)?;
    ensure!(said.contains("fixed for the life"), "{said}");
    let quotes =
        |said: &str, words| said.split_once("rehearsal has failed").is_some_and(|it| it.1.contains(words));
    let mut refused = vec![("no-such-flag=1", "no-such-flag")];
    refused.extend(server.real.then_some(("feature-gates=PodSecurity=true", "PodSecurity")));
    for (argument, name) in refused {
        let line = format!("set k3s.server-config.kube-apiserver-arg {argument}");
        let said = config(ctx, server, "rehearsed_seconds", &line, false)?;
        ensure!(quotes(&said, name), "{said}");
    }
    let bad = upgrade::put_relabelled(server, &ctx.binaries.version, false)?;
    let said = muster(ctx, server, "bad_release_seconds", &format!("upgrade k3s {bad}"), false)?;
    ensure!(quotes(&said, if server.real { "k3s has exited" } else { "did not answer" }), "{said}");
    // The upgrade waits, because the other servers lack this release.
    let good = upgrade::put_relabelled(server, &ctx.binaries.version, true)?;
    let said = muster(ctx, server, "good_release_seconds", &format!("upgrade k3s {good}"), true)?;
    ensure!(said.contains("The rehearsal has passed"), "{said}");
    ctx.until("the upgrade is withdrawn", 30, || Ok(server.shell("muster upgrade --cancel").ok()))?;
    ctx.until("no upgrade is under way", 60, || {
        Ok((!server.shell("muster upgrade")?.contains(upgrade::short(good))).then_some(()))
    })?;
    server.shell("test ! -e /var/lib/muster/rehearsal").map(drop)
}

/// One server's copy is damaged while its Muster runs, and another one's while it is stopped.
fn heals_a_damaged_copy(ctx: &Context, servers: &[Host]) -> Result<()> {
    const FILE: &str = "/var/lib/muster/revisions.json";
    let files = format!("stat -c '%n %i %y' /etc/rancher/k3s/config.yaml {SERVER_DIR}/manifests/app.yaml");
    let before = servers[2].shell(&files)?;
    servers[1].shell(&format!("truncate -s 20 {FILE}"))?;
    servers[2].shell(&format!("systemctl stop muster && truncate -s 20 {FILE} && systemctl start muster"))?;
    ctx.until("both have the settings again", 60, || {
        let has_them = |host: &Host| {
            host.read(FILE) == servers[0].read(FILE) && host.shell("muster health --ready").is_ok()
        };
        Ok(servers.iter().all(has_them).then_some(()))
    })?;
    ensure!(
        servers[2].journal(Some("muster"), &[])?.contains("it is damaged"),
        "the damage was not reported"
    );
    ensure!(servers[2].shell(&files)? == before, "the damage has changed k3s's files");
    Ok(())
}
