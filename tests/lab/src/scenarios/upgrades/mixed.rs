//! Groups with two versions: some hosts run the released program, and others this one. The released program
//! comes from the directory in `MUSTER_RELEASED`. Without it they are skipped.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::backups::snapshots::taken;
use crate::scenarios::context::{Context, founder, without};
use crate::scenarios::healing::heal::{FILLED, NOTICED, quick, role, voters};
use crate::scenarios::install::packages::pid;
use crate::scenarios::settings::revisions::{config, wait_for};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("mixed-upgrade", "a cluster of the released program is upgraded machine by machine while a client uses its API; then one is put back", upgrade).with_released(PREVIOUS),
    Scenario::new("mixed-settings", "machines of the released program keep their own labels, taints and flags through the upgrade, and k3s has no reason to restart", keep_settings).with_released(PREVIOUS),
    Scenario::new("mixed-formats", "a spare of the released program objects to pruning, and follows other changes and two rotations; then the server goes back, too", share_formats).long().with_released(PREVIOUS),
    Scenario::new("mixed-formation", "machines of the released program and of this one found one cluster; a later machine of each joins", formation).with_released(PREVIOUS),
    Scenario::new("mixed-round-trip", "a cluster of the released program is upgraded by its command, restores its old backup, and goes back", round_trip).long().with_released(PREVIOUS),
    Scenario::new("mixed-rollback", "a failed upgrade of the released program rolls back; the next one succeeds, and renews an old unit", roll_back).long().with_released(PREVIOUS),
    Scenario::new("mixed-too-old", "a binary and a peer from before the previous release get the upgrade step", refuse_too_old).long().with_released(TOO_OLD),
    Scenario::new("mixed-heal-released", "the healer runs the released program, the dead server and its spare this one; a server of each leaves", healed_by_old).long().with_released(PREVIOUS),
    Scenario::new("mixed-heal-this", "the healer runs this program, the dead server and its spare the released one", healed_by_new).long().with_released(PREVIOUS),
    Scenario::new("mixed-recover-released", "the survivor of a lost quorum runs the released program, the servers that return run this one", recovered_by_old).long().with_released(PREVIOUS),
    Scenario::new("mixed-recover-this", "the survivor of a lost quorum runs this program, the servers that return run the released one", recovered_by_new).long().with_released(PREVIOUS),
];

/// The previous release, which is the only one that this version runs next to.
pub(crate) const PREVIOUS: &str = "ef61e90";

/// 0.7.0.
const TOO_OLD: &str = "4b81c0c";
const PREVIOUS_UNIT: &str = include_str!("../../../../../agent/testdata/released/ef61e90/muster.service");
const FIRST_UNIT: &str = include_str!("../../../../../agent/testdata/released/cc5b38d/muster.service");
const UNIT_FILE: &str = "/etc/systemd/system/muster.service";
const PROGRAM: &str = "/usr/local/bin/muster";
const LEDGER: &str = "/var/lib/muster/ledger.json";

/// A version of the program with its unit.
struct Version {
    program: Vec<u8>,
    unit: Vec<u8>,
}

impl Version {
    /// Installs this version on a host. A running host must restart its agent.
    fn put(&self, host: &Host) -> Result<()> {
        host.write_mode(PROGRAM, &self.program, 0o755)?;
        host.write(UNIT_FILE, &self.unit)
    }

    fn runs_on(&self, host: &Host) -> Result<bool> {
        let running = host.shell(&format!("sha256sum /proc/{}/exe", pid(host, "muster.service")?))?;
        Ok(running.starts_with(&hex::encode(ring::digest::digest(&ring::digest::SHA256, &self.program))))
    }

    /// Upgrades or rolls back a running host. k3s must not be affected.
    fn exchange(&self, host: &Host) -> Result<()> {
        let unit = if role(host) == "agent" { "k3s-agent.service" } else { "k3s.service" };
        let before = pid(host, unit)?;
        self.put(host)?;
        host.shell("systemctl daemon-reload && systemctl restart muster.service")?;
        let after = pid(host, unit)?;
        ensure!(before == after, "the exchange of the program restarted k3s on {}", host.name);
        Ok(())
    }
}

pub(crate) fn find_released(commit: &str) -> Result<PathBuf> {
    let program =
        std::env::var_os("MUSTER_RELEASED").map(|dir| PathBuf::from(dir).join(commit).join("muster"));

    program
        .filter(|program| program.is_file())
        .with_context(|| format!("MUSTER_RELEASED names no directory with {commit}/muster"))
}

/// The released version, and this one.
fn versions(ctx: &mut Context, commit: &str) -> Result<[Version; 2]> {
    let released = find_released(commit)?;
    ctx.fact("released", commit);
    ctx.runs_released = true;
    let read =
        |path: &std::path::Path| std::fs::read(path).with_context(|| format!("read {}", path.display()));
    let unit = crate::setup::binaries::workspace().join("images/systemd/muster.service");
    let old = Version { program: read(&released)?, unit: PREVIOUS_UNIT.into() };
    let new = Version { program: read(&ctx.binaries.muster)?, unit: read(&unit)? };
    Ok([old, new])
}

/// A cluster with short waits of healing, of which some hosts run the released program from their first boot
/// on.
fn formed(ctx: &mut Context, hosts: u8, old: &Version, is_old: impl Fn(&Host) -> bool) -> Result<Lab> {
    let install = |host: &Host| if is_old(host) { old.put(host) } else { Ok(()) };
    let lab = ctx.cluster().servers(3).agents(hosts - 3).each(install).start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    Ok(lab)
}

/// Both versions create and join a cluster, whichever is the founder. A later machine of each version joins
/// too.
fn formation(ctx: &mut Context) -> Result<()> {
    let [old, _] = versions(ctx, PREVIOUS)?;
    let mut lab = formed(ctx, 4, &old, |host| host.index % 2 == 0)?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let by = founder(&lab, &certificate)?;
    ctx.fact("founder", if by.index % 2 == 0 { "released" } else { "this one" });
    for index in [5, 6] {
        let fresh = ctx.add_host(&mut lab, index, &format!("node{index}"))?;
        fresh.write(conf::DROP_IN, quick(&ctx.conf()))?;
        if index % 2 == 0 {
            old.put(&fresh)?;
        }
        fresh.start()?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

/// Polls every server's API until `stop` is set. Returns the number of requests, and the longest time without
/// any answer.
fn client(servers: &[Host], stop: &AtomicBool) -> (u32, Duration) {
    let (mut asked, mut longest, mut last) = (0, Duration::ZERO, Instant::now());
    while !stop.load(Ordering::Relaxed) {
        for server in servers {
            asked += 1;
            if server.shell("kubectl get nodes -o json").is_ok() {
                last = Instant::now();
            }
            longest = longest.max(last.elapsed());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    (asked, longest)
}

/// A cluster of the released program is upgraded one machine at a time, while a client uses its API. Then one
/// machine is rolled back, and one finds files from a future version.
fn upgrade(ctx: &mut Context) -> Result<()> {
    let [old, new] = versions(ctx, PREVIOUS)?;
    let lab = formed(ctx, 4, &old, |_| true)?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let servers: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    let stop = AtomicBool::new(false);
    let (upgraded, (asked, longest)) = std::thread::scope(|scope| {
        let asks = scope.spawn(|| client(&servers, &stop));
        let each = || {
            for host in &lab.hosts {
                new.exchange(host)?;
                ctx.formed(&lab, &lab.hosts, 3, 60)?;
                // Whatever its version, it is not replaced.
                host.shell("muster health")?;
            }
            Ok::<_, anyhow::Error>(())
        };
        let upgraded = each();
        stop.store(true, Ordering::Relaxed);
        (upgraded, asks.join().unwrap_or_default())
    });
    upgraded?;
    ctx.fact("asked", asked);
    ensure!(asked > 0 && longest < Duration::from_secs(10), "no API answered for {longest:?}");

    let one = &servers[0];
    from_tomorrow(one)?;
    one.reboot()?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(ledger(one)?["record"]["tomorrow"] == json!({"era": 1}), "the ledger lost what it does not know");

    put_back(ctx, &lab, &servers[1], &old, &new)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

/// The worker differs from the server, as a second group did before there were pools.
fn keep_settings(ctx: &mut Context) -> Result<()> {
    const OF_K3S: &str =
        "secrets-encryption: true\ntls-san: [k3s.example.org]\nkubelet-arg: [max-pods=150, event-qps=40]\n";
    let [old, new] = versions(ctx, PREVIOUS)?;
    let kubelet = json!([ctx.conf().kubelet_args, vec!["max-pods=50".to_owned()]].concat());
    let of_worker = format!(
        "role = 'agent'\nhealing.drain-s = 9\n[k3s.agent-config]\nkubelet-arg = {kubelet}\nnode-label = ['disk=ssd']\n\
         node-taint = ['gpu=true:NoSchedule']\n"
    );
    let install = |host: &Host| {
        host.write("/etc/rancher/k3s/config.yaml", OF_K3S)?;
        let own = if host.index == 1 { "labels.on-agents = ['tier=work']\n" } else { &of_worker };
        host.write("/etc/muster/conf.d/60-own.toml", own)?;
        old.put(host)
    };
    let mut lab = ctx.cluster().each(install).start()?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    let added = ctx.add_host(&mut lab, 2, "node2")?;
    install(&added)?;
    added.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    let [server, worker] = &lab.hosts[..] else { bail!("two hosts") };
    wait_for(ctx, server, "kubectl get node node2 -o json | grep '\"tier\"'", 60)?;

    let read_k3s = || -> Result<Value> {
        let node: Value = serde_json::from_str(&server.shell("kubectl get node node2 -o json")?)?;
        let labels = &node["metadata"]["labels"];
        let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
        taints.retain(|taint| taint["key"] == "gpu");
        let pids = [pid(server, "k3s.service")?, pid(worker, "k3s-agent.service")?];
        Ok(json!([server.k3s_config(), worker.k3s_config(), pids, labels["disk"], labels["tier"], taints]))
    };
    let before = read_k3s()?;
    let read_drain = || worker.shell("muster config get healing.drain-s 2>/dev/null");
    let drain_before = read_drain()?;
    ctx.fact("before", before.clone());

    for host in &lab.hosts {
        new.exchange(host)?;
        ctx.formed(&lab, &lab.hosts, 1, 60)?;
    }
    ctx.throughout(30, || {
        let now = read_k3s()?;
        ensure!(now == before, "k3s had {before}, and now has {now}");
        Ok(())
    })?;
    ensure!(read_drain()? == drain_before, "the worker's healing.drain-s was {drain_before}");
    worker
        .shell("muster config get k3s.agent-config.kubelet-arg | grep 'event-qps=40.*max-pods=50'")
        .map(drop)
}

/// The revisions and the next token have grown since the previous release, which must still fetch and open both.
fn share_formats(ctx: &mut Context) -> Result<()> {
    let [old, new] = versions(ctx, PREVIOUS)?;
    let lab = ctx.cluster().servers(1).agents(1).each(|host: &Host| old.put(host)).start()?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?;
    let spare = lab.hosts.iter().find(|host| role(host) == "agent").context("no agent")?;
    new.exchange(server)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    // The machines' own files have this key, so only a pruning list can remove it.
    let said = config(ctx, server, "refused_seconds", "unset host.max-fsync-ms", false)?;
    ensure!(said.contains(&spare.name) && said.contains("pruned-keys"), "{said}");
    config(ctx, server, "set_seconds", "set healing.drain-s 20", true)?;
    wait_for(ctx, spare, "muster config get healing.drain-s | grep -x 20", 30)?;

    let count_starts =
        |host: &Host| host.shell("journalctl -u muster -o cat | grep -c 'gossip listens'").ok();
    for _ in 0..2 {
        let starts = [server, spare].map(count_starts);
        run_to_end(ctx, server, "muster token rotate --keep-passwords > /root/token")?;
        let token = server.shell("cat /root/token")?;
        for (host, before) in [server, spare].into_iter().zip(starts) {
            ctx.until("Muster has restarted", 90, || Ok((count_starts(host) != before).then_some(())))?;
            ensure!(host.shell("muster token show")? == token, "{} lacks the new token", host.name);
        }
        ctx.formed(&lab, &lab.hosts, 1, 60)?;
    }
    server.shell("grep -q earlier_ids /var/lib/muster/next-token.json")?;
    old.exchange(server)?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;
    config(ctx, server, "old_set_seconds", "set healing.drain-s 30", true).map(drop)
}

/// Follows `docs/upgrades.md` in both directions.
fn round_trip(ctx: &mut Context) -> Result<()> {
    let [old, new] = versions(ctx, PREVIOUS)?;
    let mut lab = formed(ctx, 3, &old, |_| true)?;
    let server = lab.hosts[0].clone();
    set_label(&server, "before-upgrade")?;
    let old_backup = taken(ctx, &lab, &server, 3)?;

    server.write_mode("/root/new", &new.program, 0o755)?;
    run_to_end(ctx, &server, "muster upgrade muster /root/new --wait")?;
    for host in &lab.hosts {
        ensure!(new.runs_on(host)?, "the command was done before {} was upgraded", host.name);
    }
    ctx.formed(&lab, &lab.hosts, 3, 90)?;

    set_label(&server, "mistake")?;
    run_to_end(ctx, &server, &format!("muster recover --from {old_backup} --yes --wait"))?;
    await_label(ctx, &lab, "before-upgrade")?;
    set_label(&server, "after-restore")?;
    let new_backup = taken(ctx, &lab, &server, 3)?;

    go_back(ctx, &lab, &old)?;
    server.shell(&format!("muster backup verify {new_backup}"))?;

    let newcomer = crate::scenarios::healing::heal::add(ctx, &mut lab, 4)?;
    old.put(&newcomer)?;
    newcomer.start()?;
    await_label(ctx, &lab, "after-restore")?;
    for host in &lab.hosts {
        ensure!(old.runs_on(host)?, "{} does not run the released program", host.name);
    }
    Ok(())
}

/// The new program dies during its trial, after it has served with the released one's state.
fn roll_back(ctx: &mut Context) -> Result<()> {
    let [old, new] = versions(ctx, PREVIOUS)?;
    let lab = formed(ctx, 3, &old, |_| true)?;
    // The released program renews an old unit at each of its starts, so the unit is put there while it runs.
    let put_first_unit = |host: &Host| {
        host.write(UNIT_FILE, FIRST_UNIT)?;
        host.shell("systemctl daemon-reload").map(drop)
    };
    lab.hosts.iter().try_for_each(put_first_unit)?;
    let server = &lab.hosts[0];
    let list_k3s = || lab.hosts.iter().map(|host| pid(host, "k3s.service")).collect::<Result<Vec<_>>>();
    let k3s_before = list_k3s()?;

    server.write_mode("/root/new", &new.program, 0o755)?;
    server.shell("muster upgrade muster /root/new --no-wait")?;
    let serves_on_trial = |host: &&Host| {
        let status: Value = serde_json::from_str(&host.status_text().unwrap_or_default()).unwrap_or_default();
        status["version"] == env!("CARGO_PKG_VERSION") && status["phase"] == "serving"
    };
    let trying = ctx.until("a server tries it", 180, || Ok(lab.hosts.iter().find(serves_on_trial)))?;
    ensure!(trying.read(UNIT_FILE) == Some(FIRST_UNIT.into()), "the trial changed the unit");
    let parent = pid(trying, "muster.service")?;
    trying.shell(&format!("kill -KILL $(cat /proc/{parent}/task/*/children)"))?;

    wait_for(ctx, server, "muster upgrade | grep failed", 90)?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    for host in &lab.hosts {
        ensure!(old.runs_on(host)?, "{} has not rolled back", host.name);
        put_first_unit(host)?;
    }

    run_to_end(ctx, server, "muster upgrade muster /root/new --wait")?;
    for host in &lab.hosts {
        // The first unit forbids CAP_NET_RAW, which is bit 13.
        let allowed = "$(grep CapBnd /proc/$(systemctl show -P MainPID muster)/status | cut -f2)";
        wait_for(ctx, host, &format!("test $((0x{allowed} >> 13 & 1)) = 1"), 60)?;
        ensure!(new.runs_on(host)?, "{} was not upgraded", host.name);
        ensure!(host.read(UNIT_FILE).as_ref() == Some(&new.unit), "{} has its old unit", host.name);
    }
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(list_k3s()? == k3s_before, "k3s was restarted");
    Ok(())
}

fn refuse_too_old(ctx: &mut Context) -> Result<()> {
    let [old, _] = versions(ctx, TOO_OLD)?;
    let lab = ctx.cluster().servers(1).agents(1).up()?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?;
    let agent = lab.hosts.iter().find(|host| role(host) == "agent").context("no agent")?;

    server.write_mode("/root/old", &old.program, 0o755)?;
    let said = server.shell("muster upgrade muster /root/old 2>&1 | tr -s ' \\n' ' '")?;
    ensure!(said.contains("Do not install it") && said.contains("older than 0.8.0"), "{said}");

    old.exchange(agent)?;
    wait_for(ctx, server, "muster why | tr -s ' \\n' ' ' | grep 'every machine to Muster 0.8.0 first'", 90)
}

fn go_back(ctx: &Context, lab: &Lab, old: &Version) -> Result<()> {
    for host in &lab.hosts {
        host.write_mode("/root/old", &old.program, 0o755)?;
    }
    let said = lab.hosts[0].shell("muster upgrade muster /root/old 2>&1 | tr -s ' \\n' ' '")?;
    ensure!(said.contains("no longer fetch"), "{said}");

    for host in &lab.hosts {
        run_to_end(ctx, host, "/root/old up")?;
        ctx.formed(lab, &lab.hosts, 3, 90)?;
    }
    Ok(())
}

fn run_to_end(ctx: &Context, host: &Host, line: &str) -> Result<()> {
    let done = host.inside(&["sh", "-c", line], ctx.limit(600))?;
    ensure!(done.success(), "{line} on {}: {}{}", host.name, done.stdout, done.stderr);
    Ok(())
}

fn set_label(server: &Host, word: &str) -> Result<()> {
    server.shell(&format!("kubectl label namespace default state={word} --overwrite")).map(drop)
}

/// Waits until the cluster is whole, and every server has the label.
fn await_label(ctx: &Context, lab: &Lab, word: &str) -> Result<()> {
    ctx.formed(lab, &lab.hosts, 3, 240)?;
    let line = format!("kubectl get namespace default -o json | grep {word}");
    lab.hosts.iter().filter(|host| role(host) == "server").try_for_each(|host| wait_for(ctx, host, &line, 30))
}

/// The released program serves with the state that this one has written, and this one resumes.
fn put_back(ctx: &mut Context, lab: &Lab, host: &Host, old: &Version, new: &Version) -> Result<()> {
    old.exchange(host)?;
    ctx.formed(lab, &lab.hosts, 3, 60)?;
    host.shell("kubectl get nodes -o json")?;
    new.exchange(host)?;
    ctx.formed(lab, &lab.hosts, 3, 60).map(drop)
}

fn ledger(host: &Host) -> Result<Value> {
    let outer: Value = serde_json::from_slice(&host.read(LEDGER).context("no ledger")?)?;
    Ok(serde_json::from_str(outer["ledger"].as_str().context("no inner text")?)?)
}

/// Adds to every file what a later version might: an extra field, a new kind of record, a new kind of
/// decision.
fn from_tomorrow(host: &Host) -> Result<()> {
    host.shell("systemctl stop muster.service")?;
    let mut inner = ledger(host)?;
    inner["record"]["tomorrow"] = json!({ "era": 1 });
    let text = inner.to_string();
    let sum = hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()));
    host.write_mode(LEDGER, json!({ "sha256": sum, "ledger": text }).to_string(), 0o600)?;
    let journal = "/var/lib/muster/host-journal.jsonl";
    let mut lines = host.read(journal).unwrap_or_default();
    lines.extend_from_slice(b"{\"record\":\"checked\",\"by\":\"tomorrow\"}\n");
    host.write_mode(journal, lines, 0o600)
}

/// The host whose agent holds the healer's Lease.
fn healer(lab: &Lab) -> Option<Host> {
    let server = lab.hosts.iter().find(|host| role(host) == "server")?;
    let text = server.shell("kubectl get lease muster -n kube-system -o json").ok()?;
    let lease: Value = serde_json::from_str(&text).ok()?;
    let holder = lease["spec"]["holderIdentity"].as_str()?.to_owned();
    lab.hosts.iter().find(|host| host.status().is_some_and(|status| status.node.id == holder)).cloned()
}

/// A healer of either version replaces a dead server of the other; the dead one returns; a server of each
/// version leaves.
fn heal(ctx: &mut Context, by_new: bool) -> Result<()> {
    let [old, new] = versions(ctx, PREVIOUS)?;
    let (one, other) = if by_new { (&new, &old) } else { (&old, &new) };
    let lab = formed(ctx, 5, &old, |_| true)?;
    if by_new {
        // From here on, the released program is in the minority.
        for host in &lab.hosts {
            one.exchange(host)?;
        }
        ctx.formed(&lab, &lab.hosts, 3, 90)?;
    }
    let heals = ctx.until("somebody heals", 60, || Ok(healer(&lab)))?;
    let servers: Vec<Host> = lab
        .hosts
        .iter()
        .filter(|host| role(host) == "server" && host.index != heals.index)
        .cloned()
        .collect();
    let [dead, beside] = servers.as_slice() else {
        bail!("{} servers besides {}", servers.len(), heals.name)
    };
    let spare = lab.hosts.iter().find(|host| role(host) == "agent").context("no spare")?;
    for host in [dead, spare] {
        other.exchange(host)?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ctx.fact("healer", heals.name.clone());
    let rest = without(&lab, dead);
    let began = Instant::now();
    dead.power_cut()?;
    let full = |names: &[String]| names.len() == 3 && !names.contains(&dead.name);
    voters(ctx, &rest, &full, "a spare votes in its place", NOTICED + FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);
    dead.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;

    beside.shell("muster leave --reason workshop --yes")?;
    let rest = without(&lab, beside);
    let full = |names: &[String]| names.len() == 3 && !names.contains(&beside.name);
    voters(ctx, &rest, &full, "a spare votes in the place of the one that left", FILLED + 60)?;
    ctx.says(beside, "left-cluster", 60)?;
    beside.shell("muster leave --cancel")?;
    ctx.formed(&lab, &lab.hosts, 3, 120).map(drop)
}

pub(super) fn healed_by_old(ctx: &mut Context) -> Result<()> {
    heal(ctx, false)
}

pub(super) fn healed_by_new(ctx: &mut Context) -> Result<()> {
    heal(ctx, true)
}

/// Two of three servers are gone; the survivor runs one version, those that return and join run the other.
fn recover(ctx: &mut Context, survivor_is_new: bool) -> Result<()> {
    let [old, new] = versions(ctx, PREVIOUS)?;
    let lab = formed(ctx, 4, &old, |_| true)?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let servers: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    let (survivor, gone) = servers.split_first().context("no server")?;
    for host in &lab.hosts {
        if (host.index == survivor.index) == survivor_is_new {
            new.exchange(host)?;
        }
    }
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    for host in gone {
        host.power_cut()?;
    }
    ctx.says(survivor, "quorum-lost", 60)?;
    let names: Vec<&str> = gone.iter().map(|host| host.name.as_str()).collect();
    let words = format!("--destroyed {} --survivor {} --reason lab --yes", names.join(","), survivor.name);
    let began = Instant::now();
    survivor.shell(&format!("muster recover {words}"))?;
    ctx.until("the survivor serves", 150, || {
        Ok(survivor.status().is_some_and(|status| status.phase == "serving").then_some(()))
    })?;
    ctx.fact_seconds("recovered_seconds", began);
    // Their disks were not destroyed after all. They must learn of the recovery, discard their data, and
    // join.
    for host in gone {
        host.start()?;
    }
    ctx.until("the servers that were given up moved their data aside", 90, || {
        Ok(gone.iter().all(|host| host.path("/var/lib/rancher/k3s-discarded-1").exists()).then_some(()))
    })?;
    ctx.formed(&lab, &lab.hosts, 3, 240)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

pub(super) fn recovered_by_old(ctx: &mut Context) -> Result<()> {
    recover(ctx, false)
}

pub(super) fn recovered_by_new(ctx: &mut Context) -> Result<()> {
    recover(ctx, true)
}
