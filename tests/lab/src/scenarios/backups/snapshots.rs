//! Backups: taken, copied, checked, and a cluster that goes back to one.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use muster_core::backup::{HEARTBEAT_SILENCE, made_at};
use serde_json::Value;

use crate::bucket::{BUCKET, Bucket, KEY_ID, Mood, SECRET};
use crate::check::Checker;
use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::healing::heal::{quick, role, voters};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "restore-all-lost",
        "all machines are lost: new ones find the backups in the store, found nothing, and bring the cluster back at a word",
        all_lost,
    ),
    Scenario::new(
        "restore-servers-lost",
        "all servers are lost and an agent lives: new machines bring the cluster back, and the agent goes on in it",
        servers_lost,
    ),
    Scenario::new(
        "backup-store",
        "backups go into a store that checks signatures; it is away, may only be written to, and has a damaged copy",
        store,
    ),
    Scenario::new(
        "restore-living",
        "the cluster goes back to a backup although all servers live: they give up what came later, and join again",
        living,
    ).after("backup-copies"),
    Scenario::new(
        "backup-copies",
        "a backup is made, two others copy it, any machine checks and opens it; no secret of the cluster is in it",
        copies,
    ),
    Scenario::new(
        "restore-unfinished",
        "k3s's reset fails at its last step, as with gigabytes of data; a restore and a drill succeed",
        restore_with_failing_reset,
    )
    .real_only("the stand-in's reset makes no copy of the database"),
    Scenario::new("backup-order", "of backups in quick succession, the last one is the latest", order),
    Scenario::new("backup-omissions", "a backup names each file that it leaves out", omissions)
        .after("backup-order"),
];

pub(crate) const SHELF: &str = "/var/lib/muster/backups";

/// Takes a backup, and waits until `on` machines have it or a later one, whose name it then returns. Only the newest
/// backup is copied, and a scheduled one may follow at once.
pub(crate) fn taken(ctx: &mut Context, lab: &Lab, server: &Host, on: usize) -> Result<String> {
    let began = Instant::now();
    let said: Value = serde_json::from_str(&server.shell("muster backup now --output json")?)?;
    ctx.fact_seconds("taken_seconds", began);
    let requested = said["id"].as_str().context("the backup has no name")?;
    let requested_at = made_at(requested).context("the backup's name has no time")?;

    let is_copied = |id: &String| {
        let file = format!("{SHELF}/{id}.muster-backup");
        lab.hosts.iter().filter(|host| host.path(&file).exists()).count() >= on
    };
    let id = ctx.until("others have copied it", 60, || {
        let later = lab.hosts.iter().flat_map(list_backups).filter(|id| made_at(id) >= Some(requested_at));
        Ok([requested.to_owned()].into_iter().chain(later).find(is_copied))
    })?;
    ctx.fact_seconds("copied_seconds", began);
    Ok(id)
}

fn list_backups(host: &Host) -> Vec<String> {
    let files = std::fs::read_dir(host.path(SHELF)).into_iter().flatten().flatten();
    files
        .filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".muster-backup")?.to_owned()))
        .collect()
}

/// A backup is taken by hand, two other machines copy it, and any machine can verify and open it.
pub(super) fn copies(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let id = taken(ctx, &lab, &server, 3)?;
    let file = format!("{SHELF}/{id}.muster-backup");
    let has = |host: &&Host| host.path(&file).exists();
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("no agent")?;
    ensure!(has(&agent), "the machine without a server's work has no copy");
    let other = lab.hosts.iter().find(|host| !has(host)).context("all have it: two copies were wanted")?;
    ctx.until("every status knows who has it", 30, || {
        let knows =
            |host: &Host| host.shell("muster status").is_ok_and(|text| text.contains("last backup: "));
        Ok(lab.hosts.iter().all(knows).then_some(()))
    })?;
    // Fetched for the command, and not kept.
    let said = other.shell("muster backup verify latest")?;
    ensure!(said.contains("It is intact"), "{said}");
    ensure!(!has(&other), "{} kept it", other.name);
    other.shell("muster backup get latest --to /root/backup")?;
    ensure!(other.path("/root/backup/etcd-snapshot.db").exists(), "there is no snapshot in it");
    // A load balancer's health check, from outside.
    let asks = |host: &Host| {
        let url = format!("http://{}:7846/ready", host.address());
        other.shell(&format!("curl -s -o /dev/null -w '%{{http_code}}' {url}"))
    };
    ensure!(asks(&server)?.trim() == "200", "{} is not ready", server.name);
    ensure!(asks(agent)?.trim() == "503", "an agent is ready to be an API");
    // The agent machine restores the backup in isolation from the cluster.
    // Its sandbox is stopped while the unit still starts, as on a busy machine.
    agent.write(
        "/run/systemd/system/muster-drill.service.d/slow.conf",
        "[Service]\nExecStartPost=sleep 60\n",
    )?;
    // Another test holds the sandbox until the command says that it waits.
    agent.shell(
        "flock /var/lib/muster/muster-drill.lock \
         setsid -f sh -c 'until grep -qs Waiting /run/drill-errors; do sleep 0.2; done' >/dev/null 2>&1",
    )?;
    let said = agent.shell("muster backup drill latest 2>/run/drill-errors");
    let errors = agent.shell("cat /run/drill-errors")?;
    ensure!(errors.contains("Another test uses the sandbox"), "the drill has not waited: {errors}");
    let said = said.context(errors)?;
    ctx.fact("drill", said.lines().last().unwrap_or_default());
    let left =
        agent.shell("ls /var/lib/muster; systemctl is-active muster-drill; ip link show drill0; true")?;
    ensure!(
        !left.contains("drill\n") && left.contains("inactive") && !left.contains("drill0:"),
        "the drill has left something: {left:?}"
    );
    ctx.until("every machine knows of it", 30, || {
        let knows = |host: &Host| host.shell("muster status").is_ok_and(|text| text.contains("; tested "));
        Ok(lab.hosts.iter().all(knows).then_some(()))
    })?;
    // None of the backup's files contains the token or anything derived from it.
    let token = String::from_utf8(server.read("/etc/muster/token").unwrap_or_default())?;
    let password = server.read("/etc/rancher/k3s/muster-server-token").context("no password")?;
    for secret in [token.trim(), String::from_utf8(password)?.trim()] {
        ensure!(secret.len() >= 16, "a secret of {} bytes", secret.len());
        let found = other.shell(&format!("grep -rlF -e '{secret}' /root/backup; true"))?;
        ensure!(found.trim().is_empty(), "a secret is in {found}");
    }
    // A disk flips the bits of one byte.
    let mut bytes = agent.read(&file).context("the copy is gone")?;
    bytes[2000] = !bytes[2000];
    agent.write_mode(&file, bytes, 0o600)?;
    let said = agent.shell(&format!("muster backup verify {id}; echo $?"))?;
    ensure!(said.trim().ends_with('1'), "{said}");
    Ok(())
}

/// The workloads of all servers and agents are deleted, and the cluster is restored to its earlier state.
pub(super) fn living(ctx: &mut Context) -> Result<()> {
    const NEVER_STOPS: &str = "/run/systemd/system/k3s.service.d/never-stops.conf";
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let node = without(&lab, &server)[0].name.clone();
    server.shell(&format!("kubectl label node {node} told=before"))?;
    let id = taken(ctx, &lab, &server, 3)?;
    server.shell(&format!("kubectl label node {node} told=after --overwrite"))?;
    let told = |host: &Host, word: &str| {
        host.shell(&format!("kubectl get node {node} -o json")).is_ok_and(|text| {
            text.contains(&format!("\"told\": \"{word}\"")) || text.contains(&format!("\"told\":\"{word}\""))
        })
    };
    ensure!(told(&server, "after"), "the label was not set");
    let shown = server.shell("muster recover --from latest; true")?;
    ensure!(shown.contains("What is lost") && shown.contains("Nothing was done"), "{shown}");
    ctx.fact("line", shown.lines().find(|line| line.starts_with("What is lost")).unwrap_or_default());
    ensure!(told(&server, "after"), "something was done");
    let all = "/api/v1/namespaces/default/configmaps";
    let last: Value = serde_json::from_str(&server.shell(&format!("kubectl get --raw {all}"))?)?;
    let last = last["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
    // A real k3s is slow to stop without a quorum. These never stop unless they are killed.
    for host in &lab.hosts {
        host.write(NEVER_STOPS, "[Service]\nKillSignal=SIGWINCH\nTimeoutStopSec=infinity\n")?;
        host.shell("systemctl daemon-reload")?;
    }
    let began = Instant::now();
    server.shell(&format!("muster recover --from {id} --yes"))?;
    ctx.until("the API serves what was there before", 120, || Ok(told(&server, "before").then_some(())))?;
    ctx.fact_seconds("served_seconds", began);
    if ctx.binaries.real {
        // A client that resumes its watch is made to start again, so it misses nothing. The stand-in has no
        // watches.
        let watch =
            format!("kubectl get --raw '{all}?watch=1&timeoutSeconds=5&resourceVersion={last}' 2>&1; true");
        let said = server.shell(&watch)?;
        ensure!(
            said.contains("410") || said.contains("too old resource version"),
            "a watcher is told nothing: {said}"
        );
        ctx.fact("watcher", said.trim().chars().take(160).collect::<String>());
    }
    voters(ctx, &lab.hosts, &|names: &[String]| names.len() == 3, "three voters again", 180)?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ctx.fact_seconds("three_voters_seconds", began);
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    ensure!(
        lab.hosts.iter().all(|host| role(host) != "server" || told(host, "before")),
        "a server has the later state"
    );
    for host in &lab.hosts {
        ensure!(host.shell("systemctl is-failed k3s").is_err(), "{} keeps a failed unit", host.name);
    }
    Ok(())
}

/// Configures the store on a host, as an operator does: four lines and a key file. k3s also puts its own
/// snapshots into S3.
pub(crate) fn tells(ctx: &Context, host: &Host, bucket: &Bucket, restore: &str) -> Result<()> {
    let keys = format!("aws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET}\n");
    host.write_mode("/etc/muster/store-key", keys, 0o600)?;
    let text = format!(
        "[backup]\nbucket = \"{BUCKET}/lab\"\nendpoint = \"{}\"\ncredentials-file = \"/etc/muster/store-key\"\nrestore = \"{restore}\"\n",
        bucket.url
    );
    host.write("/etc/muster/conf.d/70-store.toml", text)?;
    // The text ends in `[k3s.server-config]`.
    let quick = quick(&ctx.conf());
    host.write(conf::DROP_IN, format!("{quick}etcd-s3 = true\netcd-s3-config-secret = \"store-of-k3s\"\n"))
}

/// A cluster with a store, and a backup in it. Its Node of the first host has a label from before the backup.
fn stored(ctx: &mut Context, hosts: u8) -> Result<(Lab, Bucket, Host)> {
    let servers = hosts.min(3);
    let lab = ctx.cluster().servers(servers).agents(hosts - servers).default_waits().off()?;
    let bucket = Bucket::open(&lab.net())?;
    for host in &lab.hosts {
        tells(ctx, host, &bucket, "ask")?;
    }
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, servers.into(), 90)?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    Ok((lab, bucket, server))
}

/// Waits until the store has a backup that was made now, and every machine knows it.
pub(crate) fn kept(ctx: &mut Context, lab: &Lab, bucket: &Bucket, server: &Host) -> Result<String> {
    let id = taken(ctx, lab, server, 1)?;
    let began = Instant::now();
    ctx.until("it is in the store", 60, || {
        Ok(bucket.keys().iter().any(|key| key.contains(&id)).then_some(()))
    })?;
    ctx.fact_seconds("stored_seconds", began);
    ctx.until("every machine knows that", 30, || {
        // A released Muster may run here, and only its JSON has stayed the same.
        let knows = |host: &Host| {
            let status = host.status_text().and_then(|text| serde_json::from_str::<Value>(&text).ok());
            status.is_some_and(|status| status["backup"]["stored"] == true)
        };
        Ok(lab.hosts.iter().all(knows).then_some(()))
    })?;
    Ok(id)
}

/// Failures of a store: it is down, has a damaged copy, or allows only writes.
pub(crate) fn store(ctx: &mut Context) -> Result<()> {
    let (lab, bucket, server) = stored(ctx, 3)?;
    let id = kept(ctx, &lab, &bucket, &server)?;
    let key = bucket.keys().into_iter().find(|key| key.contains(&id)).context("it is gone")?;
    bucket.feels(Mood::Away);
    server.shell("muster backup now")?;
    let why = ctx.until("the server says that the store is away", 60, || {
        let said = server.shell("muster why; true")?;
        Ok(said.lines().find(|line| line.contains("backup-not-stored")).map(str::to_owned))
    })?;
    ctx.fact("line", why);
    ensure!(role(&server) == "server", "a store that is away changed the server");
    // Credentials that may only write are enough for it.
    bucket.feels(Mood::WriteOnly);
    kept(ctx, &lab, &bucket, &server)?;
    bucket.feels(Mood::Well);
    bucket.damage(&key);
    for host in &lab.hosts {
        host.shell(&format!("rm -f {SHELF}/{id}.muster-backup"))?;
    }
    let said = server.shell(&format!("muster backup verify {id}; echo $?"))?;
    ensure!(said.trim().ends_with('1'), "{said}");
    ensure!(bucket.refused().is_empty(), "{:?}", bucket.refused());
    // No data that left the machine contains the token.
    let token = server.read("/etc/muster/token").context("no token")?;
    let token = String::from_utf8(token)?.trim().to_owned();
    for key in bucket.keys() {
        let body = bucket.object(&key).unwrap_or_default();
        ensure!(memchr::memmem::find(&body, token.as_bytes()).is_none(), "the token is in {key}");
    }
    Ok(())
}

/// Every machine is lost except one, which is off. New machines find the backups, create no cluster, and
/// restore the old one on request.
pub(super) fn all_lost(ctx: &mut Context) -> Result<()> {
    let (mut lab, bucket, server) = stored(ctx, 3)?;
    let old_certificate = ctx.certificate(&lab.hosts)?;
    let node = lab.hosts[2].name.clone();
    server.shell("kubectl label namespace default told=before")?;
    server.write("/root/lost.yaml", crate::scenarios::settings::revisions::MANIFEST)?;
    for change in ["put /root/lost.yaml", "set k3s.agent-config.v 2"] {
        let done = server.inside(&["sh", "-c", &format!("muster config {change} --yes")], ctx.limit(120))?;
        ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    }
    kept(ctx, &lab, &bucket, &server)?;
    for host in &lab.hosts {
        host.power_cut()?;
    }
    let checker = ctx.checker.take().context("nobody watches")?;
    let (looks, violations) = checker.finish();
    ensure!(looks > 0 && violations.is_empty(), "{}", violations.join("; "));
    let old = lab.hosts[2].clone();
    let fresh = lab.add_host(4, "node4")?;
    ctx.lab = Some(lab.clone());
    let new = [lab.hosts[0].clone(), lab.hosts[1].clone(), fresh];
    for host in &new {
        host.wipe()?;
        tells(ctx, host, &bucket, "ask")?;
    }
    ctx.checker = Some(Checker::start(&new));
    bucket.ages(HEARTBEAT_SILENCE);
    lab.start(&new)?;
    for host in &new {
        let why = ctx.says(host, "backups-found", 60)?;
        ensure!(why.next.contains("muster recover --from latest"), "{}", why.next);
    }
    let shown = new[1].shell("muster recover --from latest; true")?;
    ensure!(shown.contains("Nothing was done"), "{shown}");
    let began = Instant::now();
    new[1].shell("muster recover --from latest --yes")?;
    let told = |host: &Host| {
        host.shell("kubectl get namespace default -o json").is_ok_and(|text| text.contains("\"before\""))
    };
    ctx.until("the API serves what was there before", 120, || Ok(new.iter().any(told).then_some(())))?;
    ctx.fact_seconds("served_seconds", began);
    ctx.formed(&lab, &new, 3, 120)?;
    ctx.fact_seconds("three_voters_seconds", began);
    ctx.until("the cluster's settings are back", 30, || {
        let has_them = |host: &Host| {
            host.read("/var/lib/rancher/k3s/server/manifests/lost.yaml").is_some()
                && host.shell("muster config show").is_ok_and(|shown| shown.contains("revision 2"))
        };
        Ok(new.iter().all(has_them).then_some(()))
    })?;
    let certificate = ctx.certificate(&new)?;
    ensure!(certificate.identity() != old_certificate.identity(), "it is the old certificate");
    let nodes = new[0].shell("kubectl get nodes")?;
    ensure!(!nodes.contains(&node), "the Node of a lost machine is still there: {nodes}");
    // An old server was not lost after all: it keeps its data, disturbs no other machine, and shows how to
    // join.
    old.start()?;
    ctx.says(&old, "annulment-refused", 60)?;
    // It may hear of the annulment a moment before it knows that the new servers live.
    let command = ctx.until("the old server names muster fold", 3, || {
        let why = ctx.says(&old, "annulment-refused", 3)?;
        Ok(why.next.split("muster fold").nth(1).map(str::to_owned))
    })?;
    ensure!(
        new.iter().all(|host| host.shell("muster health --ready").is_ok()),
        "the old server disturbs the cluster"
    );
    let began = Instant::now();
    old.shell(&format!("muster fold{command}"))?;
    let all: Vec<Host> = new.iter().chain([&old]).cloned().collect();
    ctx.formed(&lab, &all, 3, 120)?;
    ctx.fact_seconds("old_joined_seconds", began);

    // All machines are lost again. The new ones need no request, because the servers recorded in the store
    // that the cluster served.
    let server = all.iter().find(|host| role(host) == "server").context("no server")?.clone();
    kept(ctx, &lab, &bucket, &server)?;
    for host in &all {
        tells(ctx, host, &bucket, "latest")?;
        host.shell("systemctl restart muster")?;
    }
    ctx.until("a server says in the store that it serves", 60, || {
        Ok(bucket.keys().iter().any(|key| key.ends_with("/alive")).then_some(()))
    })?;
    let (_, violations) = ctx.checker.take().context("nobody watches")?.finish();
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    for host in &all {
        host.wipe()?;
        tells(ctx, host, &bucket, "latest")?;
    }
    bucket.ages(Duration::from_secs(400));
    ctx.checker = Some(Checker::start(&all));
    let began = Instant::now();
    lab.start(&all)?;
    ctx.until("the API serves what was there before", 120, || Ok(all.iter().any(told).then_some(())))?;
    ctx.fact_seconds("from_power_on_seconds", began);
    ctx.formed(&lab, &all, 3, 120)?;
    Ok(())
}

/// Every server is lost, and an agent survives. New machines learn of the cluster from it and restore the
/// cluster, and the agent stays in it.
pub(super) fn servers_lost(ctx: &mut Context) -> Result<()> {
    let (lab, bucket, server) = stored(ctx, 4)?;
    server.shell("kubectl label namespace default told=before")?;
    kept(ctx, &lab, &bucket, &server)?;
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("no agent")?.clone();
    let new = without(&lab, &agent);
    let started = "systemctl show -p ActiveEnterTimestampMonotonic --value muster";
    let before = agent.shell(started)?;
    drop(ctx.checker.take());
    for host in &new {
        host.wipe()?;
        tells(ctx, host, &bucket, "ask")?;
    }
    ctx.checker = Some(Checker::start(&new));
    bucket.ages(HEARTBEAT_SILENCE);
    lab.start(&new)?;
    let began = Instant::now();
    ctx.until("a new machine heard of the lost cluster", 60, || {
        Ok(new[0].status().is_some_and(|status| status.certificate.is_some()).then_some(()))
    })?;
    new[0].shell("muster recover --from latest --yes")?;
    let told = |host: &Host| {
        host.shell("kubectl get namespace default -o json").is_ok_and(|text| text.contains("\"before\""))
    };
    ctx.until("the API serves what was there before", 120, || Ok(new.iter().any(told).then_some(())))?;
    ctx.fact_seconds("served_seconds", began);
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    ctx.fact_seconds("whole_seconds", began);
    ensure!(role(&agent) == "agent" && agent.shell(started)? == before, "{} began anew", agent.name);
    ensure!(!agent.path("/var/lib/rancher/k3s-discarded-1").exists(), "{} gave its data up", agent.name);
    Ok(())
}

/// Etcd's mean time for a write to its log so far, as sum and count.
fn fsyncs(host: &Host) -> Result<(f64, f64)> {
    let text = host.shell("curl -s http://127.0.0.1:2381/metrics")?;
    let value = |end: &str| {
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(&format!("etcd_disk_wal_fsync_duration_seconds_{end} ")));
        line.and_then(|number| number.trim().parse::<f64>().ok()).context("etcd has no such metric")
    };
    Ok((value("sum")?, value("count")?))
}

/// The mean write time between two readings, in milliseconds.
fn mean(before: (f64, f64), after: (f64, f64)) -> f64 {
    let mean = 1_000.0 * (after.0 - before.0) / (after.1 - before.1).max(1.0);
    (mean * 10.0).round() / 10.0
}

/// The measurements of `cargo lab bench backup`, with 50 MB in the cluster.
pub(crate) fn measured(ctx: &mut Context) -> Result<()> {
    ctx.syncs = true;
    let (lab, bucket, server) = stored(ctx, 3)?;
    let tls = "/var/lib/rancher/k3s/server/tls/etcd";
    server.shell(&format!(
        "export ETCDCTL_API=3; for n in $(seq 50); do head -c 750000 /dev/urandom | base64 -w 0 | etcdctl --endpoints https://127.0.0.1:2379 \
         --cacert {tls}/server-ca.crt --cert {tls}/client.crt --key {tls}/client.key put /fill/$n >/dev/null || exit 1; done"
    ))?;
    server.shell("kubectl label namespace default told=before")?;
    let calm = fsyncs(&server)?;
    std::thread::sleep(std::time::Duration::from_secs(20));
    let before = fsyncs(&server)?;
    let began = Instant::now();
    kept(ctx, &lab, &bucket, &server)?;
    ctx.fact_seconds("taken_copied_and_stored_seconds", began);
    ctx.fact("fsync_before_ms", mean(calm, before));
    ctx.fact("fsync_meanwhile_ms", mean(before, fsyncs(&server)?));
    let began = Instant::now();
    server.shell("muster backup verify latest")?;
    ctx.fact_seconds("read_and_decrypted_seconds", began);
    let began = Instant::now();
    server.shell("muster backup drill latest")?;
    ctx.fact_seconds("drill_seconds", began);
    drop(ctx.checker.take());
    for host in &lab.hosts {
        host.wipe()?;
        tells(ctx, host, &bucket, "ask")?;
    }
    ctx.checker = Some(Checker::start(&lab.hosts));
    let told = |host: &Host| {
        host.shell("kubectl get namespace default -o json").is_ok_and(|text| text.contains("\"before\""))
    };
    bucket.ages(HEARTBEAT_SILENCE);
    let began = Instant::now();
    lab.start(&lab.hosts)?;
    for host in &lab.hosts {
        ctx.says(host, "backups-found", 60)?;
    }
    lab.hosts[0].shell("muster recover --from latest --yes")?;
    ctx.until("the API serves what was there before", 120, || Ok(lab.hosts.iter().any(told).then_some(())))?;
    ctx.fact_seconds("power_on_to_api_seconds", began);
    voters(ctx, &lab.hosts, &|names: &[String]| names.len() == 3, "three voters", 180)?;
    ctx.fact_seconds("power_on_to_three_voters_seconds", began);
    Ok(())
}

fn omissions(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().up()?;
    let host = &lab.hosts[0];
    // A backup holds at most 500 files.
    let paths: Vec<String> = (0..510).map(|number| format!("/etc/muster/notes/{number}.txt")).collect();
    paths.iter().try_for_each(|path| host.write(path, "a note\n"))?;
    let made: serde_json::Value = serde_json::from_str(&host.shell("muster backup now --output json")?)?;
    let id = made["id"].as_str().context("the backup has no id")?;
    let shown = host.shell(&format!("muster backup show {id} --output json"))?;
    let unnamed = paths.iter().filter(|path| !shown.contains(*path)).count();
    ensure!(unnamed == 0, "the backup neither holds nor names {unnamed} of {} files", paths.len());
    Ok(())
}

fn order(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().up()?;
    let names = (0..8).map(|_| taken(ctx, &lab, &lab.hosts[0], 1)).collect::<Result<Vec<_>>>()?;
    ensure!(names.is_sorted(), "an earlier backup counts as newer: {names:?}");
    Ok(())
}

fn restore_with_failing_reset(ctx: &mut Context) -> Result<()> {
    let (lab, bucket, server) = stored(ctx, 1)?;
    let read_ca = || server.shell("curl -fsk https://127.0.0.1:6443/cacerts");
    let ca = read_ca()?;
    server.shell("kubectl create secret generic before --from-literal=a=b")?;
    kept(ctx, &lab, &bucket, &server)?;

    server.power_cut()?;
    let (_, violations) = ctx.checker.take().context("nobody watches")?.finish();
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    server.wipe()?;
    bucket.ages(HEARTBEAT_SILENCE);
    tells(ctx, &server, &bucket, "ask")?;
    // k3s cannot remove a mount point, so its copy of the database fails.
    let blocked = "[Service]\nTemporaryFileSystem=/var/lib/rancher/k3s/server/db/etcd-tmp:ro\n";
    server.write("/etc/systemd/system/muster-reset.service.d/fails.conf", blocked)?;
    ctx.checker = Some(Checker::start(&lab.hosts));
    server.start()?;
    ctx.says(&server, "backups-found", 60)?;

    // First on an empty disk, then on the living cluster.
    for finished in 1..=2 {
        let done = server.inside(&["muster", "recover", "--from", "latest", "--yes"], ctx.limit(60))?;
        ensure!(done.success(), "{}{}", done.stdout, done.stderr);
        ctx.until("the Secret is back", 30, || Ok(server.shell("kubectl get secret before").ok()))?;
        ctx.formed(&lab, &lab.hosts, 1, 30)?;

        let journal = server.journal(Some("muster.service"), &[])?;
        ensure!(
            journal.matches("its next start does the rest").count() == finished,
            "the reset did not fail"
        );
        ensure!(read_ca()? == ca, "the cluster has another CA");
        kept(ctx, &lab, &bucket, &server)?;
        server.shell("kubectl delete secret before")?;
    }
    server.shell("muster backup drill latest").map(drop)
}
