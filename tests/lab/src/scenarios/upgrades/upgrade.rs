//! Another release of k3s for the whole cluster, by one command.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::conf::{K3S_SOURCE, NEXT_K3S_SOURCE};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::address::floating::{self, ADDRESS};
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::healing::heal_shape::kubectl;
use crate::scenarios::pods::volumes::{patch, post, send};
use crate::setup::layer::k3s_names;
use crate::writer::Writer;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "upgrade",
        "muster upgrade k3s: three servers restart one after the other, then the agent, while a client writes",
        rolls,
    )
    .with_next_release(),
    Scenario::new(
        "upgrade-halted",
        "a release that never gets ready: one server tries it and goes back, and the next command goes on",
        halts,
    )
    .long()
    .stand_in_only("no real release fails to get ready"),
    Scenario::new("upgrade-interrupted", "an upgrade waits for a server that is off, survives a power cut of all, and a machine from an old image joins with the new release", interrupted).long().with_next_release(),
    Scenario::new("upgrade-bad-flag", "a bad flag that waits for its restart does not halt a good release", bad_flag).long().with_next_release(),
    Scenario::new("upgrade-helm-job", "the agent waits for a Helm job, also after a restart of Muster", hold_for_job).long().with_next_release(),
];

const GOOD: &str = "v1.37.2+k3s1";
const BAD: &str = "v1.37.3+k3s1 never-ready";

/// The release to upgrade to.
pub(crate) fn good(ctx: &Context) -> String {
    ctx.binaries.next.as_ref().map_or(GOOD, |next| &next.version).to_owned()
}

/// A release as people type it.
pub(crate) fn short(release: &str) -> &str {
    release.strip_suffix("+k3s1").unwrap_or(release)
}

/// The directory in which Muster looks for a release.
pub(crate) fn source(release: &str) -> String {
    format!("{K3S_SOURCE}-{}", release.split('+').next().unwrap_or_default())
}

/// Puts another release on a host, where Muster finds it.
pub(crate) fn put(host: &Host, release: &str) -> Result<()> {
    let (name, sums) = k3s_names();
    let to = source(release);
    if host.real {
        return host.shell(&format!("ln -s {NEXT_K3S_SOURCE} {to}")).map(drop);
    }
    host.shell(&format!(
        "mkdir -p {to} && cp {K3S_SOURCE}/{name} {to}/{name} && printf '\\nk3s-standin release {release}\\n' >>{to}/{name} \
         && cd {to} && sha256sum {name} >{sums}"
    ))
    .map(drop)
}

/// Puts the lab's k3s on a host under the name of the good or the bad release. The bad one hangs on the stand-in,
/// and cannot unpack its programs on a real k3s.
pub(crate) fn put_relabelled(host: &Host, version: &str, works: bool) -> Result<&'static str> {
    let release = if works { GOOD } else { BAD.split(' ').next().unwrap_or_default() };
    let ((name, sums), to) = (k3s_names(), source(release));
    if !host.real {
        put(host, &format!("{release}{}", if works { "" } else { " hangs" }))?;
        return Ok(release);
    }
    // The last versions in the file are outside its archive. Another name makes k3s unpack that archive.
    let damage = if works { "" } else { "put 20000000 'these bytes are no archive'" };
    host.shell(&format!(
        "set -e; rm -f {to}; mkdir {to}; cd {to}; cp {K3S_SOURCE}/{name} .; export LC_ALL=C
         put() {{ printf %s \"$2\" | dd of={name} bs=1 seek=$1 conv=notrunc status=none; }}
         for at in $(grep -aboF {version} {name} | cut -d: -f1 | tac); do
           put $at {release}; if ./{name} --version | grep -qF {release}; then break; fi
         done
         put $(grep -aboP '[0-9a-f]{{64}}[.]tar[.]zst' {name} | cut -d: -f1) x
         {damage}
         sha256sum {name} >{sums}"
    ))?;
    Ok(release)
}

/// The drop-in that names where the lab has its releases, since the hosts cannot download.
pub(crate) fn sources(ctx: &Context) -> (&'static str, String) {
    let mut sources = vec![K3S_SOURCE.to_owned(), source(&good(ctx)), source(GOOD), source(BAD)];
    sources.dedup();
    let sources = json!(sources);
    ("/etc/muster/conf.d/70-sources.toml", format!("[k3s]\nsources = {sources}\n"))
}

fn up(ctx: &mut Context) -> Result<Lab> {
    let (drop_in, sources) = sources(ctx);
    ctx.cluster()
        .servers(3)
        .agents(1)
        .file(floating::SETTINGS.0, floating::SETTINGS.1)
        .file(drop_in, sources)
        .up()
}

/// Which release runs on each Node.
pub(super) fn releases(lab: &Lab) -> Result<Vec<String>> {
    let nodes: Value = serde_json::from_str(&kubectl(&lab.hosts, "kubectl get nodes -o json")?)?;
    let runs = |node: &Value| node["status"]["nodeInfo"]["kubeletVersion"].as_str().map(ToOwned::to_owned);
    Ok(nodes["items"].as_array().into_iter().flatten().filter_map(runs).collect())
}

/// Waits until all hosts run a release. Returns the lowest number of voting servers meanwhile.
pub(crate) fn reaches(ctx: &Context, lab: &Lab, release: &str, seconds: u64) -> Result<usize> {
    let mut least = usize::MAX;
    ctx.until(&format!("every machine runs {release}"), seconds, || {
        let vote = |host: &&Host| host.status().is_some_and(|status| status.k3s.voter == Some(true));
        least = least.min(lab.hosts.iter().filter(vote).count());
        let all = releases(lab).unwrap_or_default();
        Ok((all.len() == lab.hosts.len() && all.iter().all(|runs| runs.starts_with(release))).then_some(()))
    })?;
    Ok(least)
}

fn rolls(ctx: &mut Context) -> Result<()> {
    let (lab, good) = (up(ctx)?, &good(ctx));
    lab.hosts.iter().try_for_each(|host| put(host, good))?;
    let server = floating::holder(ctx, &lab, "a server has the address", 30, None)?;
    let client = Writer::start(&lab.net(), &server, SocketAddr::new(ADDRESS.parse()?, 6443))?;
    std::thread::sleep(Duration::from_secs(2));
    let before = releases(&lab)?;
    ensure!(before.iter().all(|runs| !runs.starts_with(good)), "it runs already: {before:?}");
    let (minor, _) = short(good).rsplit_once('.').context("a release has a patch number")?;
    server.shell(&format!("muster upgrade k3s {minor}.99"))?;
    let lacks_it = |host: &Host| host.status_text().is_some_and(|text| text.contains(&format!("{minor}.99")));
    ctx.until("a mistyped release is wanted", 30, || Ok(lacks_it(&server).then_some(())))?;
    ctx.fact("cancelled", server.shell("muster upgrade --cancel")?);
    ctx.until("no machine wants it", 60, || Ok((!lab.hosts.iter().any(lacks_it)).then_some(())))?;
    let began = Instant::now();
    server.shell(&format!("muster upgrade k3s {}", short(good)))?;
    let least = reaches(ctx, &lab, good, 400)?;
    ctx.fact_seconds("upgraded_seconds", began);
    ctx.fact("least_voters", least);
    ensure!(least >= 2, "only {least} voted at a time");
    let met = client.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ctx.fact("lost", met.lost.len());
    ctx.fact("slowest_ms", met.slowest);
    ensure!(met.lost.is_empty(), "{} of {} writes lost: {:?}", met.lost.len(), met.writes, met.lost);
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}

fn hold_for_job(ctx: &mut Context) -> Result<()> {
    const JOBS: &str = "apis/batch/v1/namespaces/kube-system/jobs";
    const NAME: &str = "helm-install-lab";
    /// Longer than a trial, and than the time between two checks of the workloads.
    const CHECK_SECONDS: u64 = 45;

    let (drop_in, sources) = sources(ctx);
    let lab = ctx.cluster().agents(1).file(drop_in, sources).up()?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?;
    let good = &good(ctx);
    lab.hosts.iter().try_for_each(|host| put(host, good))?;

    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "helm", "image": "none" }] });
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": { "name": NAME, "labels": { "helmcharts.helm.cattle.io/chart": "lab" } },
        "spec": { "managedBy": "lab.invalid/scenario", "template": { "spec": pod } },
    });
    let finish_job =
        || patch(server, &format!("{JOBS}/{NAME}/status"), &json!({ "status": { "succeeded": 1 } }));
    post(server, JOBS, &job)?;
    finish_job()?;
    ctx.throughout(CHECK_SECONDS, || Ok(()))?;

    let count_upgraded =
        || releases(&lab).unwrap_or_default().iter().filter(|runs| runs.starts_with(good)).count();
    server.shell(&format!("muster upgrade k3s {good} --yes"))?;
    ctx.until("the server runs the release", 120, || Ok((count_upgraded() > 0).then_some(())))?;
    let options = json!({ "propagationPolicy": "Background" });
    send(server, "-X DELETE -H 'Content-Type: application/json'", &format!("{JOBS}/{NAME}"), &options)?;
    post(server, JOBS, &job)?;

    let check_agent_waits = || {
        std::thread::sleep(Duration::from_secs(2));
        ensure!(count_upgraded() < 2, "the agent was upgraded before the job had finished");
        Ok(())
    };
    ctx.throughout(CHECK_SECONDS, check_agent_waits)?;
    server.shell("systemctl restart muster")?;
    let why = ctx.until("the server names the job", 150, || {
        check_agent_waits()?;
        Ok(server.status().unwrap_or_default().why.into_iter().find(|why| why.detail.contains(NAME)))
    })?;
    ctx.fact("line", why.detail);

    finish_job()?;
    reaches(ctx, &lab, good, 120).map(drop)
}

fn halts(ctx: &mut Context) -> Result<()> {
    let lab = up(ctx)?;
    for host in &lab.hosts {
        put(host, BAD)?;
        put(host, GOOD)?;
    }
    let old = releases(&lab)?;
    let server = floating::holder(ctx, &lab, "a server has the address", 30, None)?;
    server.shell("muster upgrade k3s v1.37.3")?;
    let began = Instant::now();
    let halted = ctx.until("a server went back, and the others know", 400, || {
        let says =
            |host: &&Host| host.shell("muster upgrade").is_ok_and(|said| said.contains("k3s-upgrade-halted"));
        Ok((lab.hosts.iter().filter(says).count() >= 3).then_some(()))
    });
    ctx.fact_seconds("halted_seconds", began);
    halted?;
    for host in &lab.hosts {
        ensure!(
            !host.journal(Some("muster"), &[])?.contains("moved aside"),
            "{} gave its data up",
            host.name
        );
    }
    let said = server.shell("muster upgrade")?.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(said.contains(": k3s is not ready"), "the cause is missing: {said}");
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ensure!(releases(&lab)? == old, "somebody runs another release: {:?}", releases(&lab)?);
    server.shell("muster upgrade k3s v1.37.2")?;
    let least = reaches(ctx, &lab, GOOD, 400)?;
    ensure!(least >= 2, "only {least} voted at a time");
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}

fn interrupted(ctx: &mut Context) -> Result<()> {
    const SOURCES: &str = "/etc/muster/conf.d/70-sources.toml";
    let good = &good(ctx);
    let sources = format!("[k3s]\nsources = {}\n", serde_json::json!([K3S_SOURCE, source(good)]));
    let command = format!("muster upgrade k3s {} --yes", short(good));
    let mut lab = ctx.cluster().servers(3).default_waits().file(SOURCES, sources.clone()).up()?;
    lab.hosts.iter().try_for_each(|host| put(host, good))?;
    let upgraded =
        |lab: &Lab| releases(lab).map(|all| all.iter().filter(|runs| runs.starts_with(good)).count());
    let (server, off) = (lab.hosts[0].clone(), lab.hosts[2].clone());
    off.power_off()?;
    ctx.until("the command is accepted", 60, || Ok(server.shell(&command).ok()))?;
    ctx.until("it names the server that is off", 60, || {
        Ok(server.shell("muster upgrade")?.contains(&format!("waits until {}", off.name)).then_some(()))
    })?;
    let unconfirmed = server.shell(&format!("muster upgrade k3s {}; echo code $?", short(good)))?;
    ensure!(unconfirmed.contains("--yes") && unconfirmed.contains("code 1"), "without --yes: {unconfirmed}");
    std::thread::sleep(Duration::from_secs(20));
    ensure!(upgraded(&lab)? == 0, "a server restarted while another one was off");
    off.start()?;
    ctx.until("the first server runs it", 180, || Ok(upgraded(&lab).ok().filter(|count| *count > 0)))?;
    lab.hosts.iter().try_for_each(Host::power_cut)?;
    lab.start(&lab.hosts)?;
    reaches(ctx, &lab, good, 400)?;

    let old_image = ctx.add_host(&mut lab, 4, "node4")?;
    old_image.write(SOURCES, sources)?;
    old_image.start()?;
    // None of its sources has the release, so it takes it from the servers.
    reaches(ctx, &lab, good, 180)?;
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}

/// Muster does not recognise this flag's error in the log, so the trial of the settings is as long as that of
/// a release.
fn bad_flag(ctx: &mut Context) -> Result<()> {
    let ((drop_in, sources), good) = (sources(ctx), &good(ctx));
    let lab = ctx.cluster().default_waits().file(drop_in, sources).up()?;
    let host = &lab.hosts[0];
    ctx.until("the first settings have worked", 60, || {
        Ok(host.read("/var/lib/muster/k3s-good-settings.json"))
    })?;
    // The release arrives after the flag, so that both wait for the same restart.
    host.shell(&format!("muster upgrade k3s {} --yes", short(good)))?;
    host.write("/etc/rancher/k3s/config.user.yaml", "etcd-arg: [snapshot-count=many]\n")?;
    ctx.says(host, "k3s-settings-changed", 30)?;
    put(host, good)?;
    ctx.says(host, "k3s-settings-failed", 400)?;
    reaches(ctx, &lab, good, 180)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    // An only server keeps running a halted release, because its etcd cannot go back.
    ensure!(!host.journal(Some("muster"), &[])?.contains("k3s-upgrade-halted"), "the flag has halted {good}");
    Ok(())
}
