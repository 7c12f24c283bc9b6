//! Clusters with an external database: their founding, a database that is down, emptied or swapped, and
//! servers that die.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::check::Checker;
use crate::conf;
use crate::database::{DATABASE, Database, Kind, NAME, PASSWORD, USER};
use crate::host::Host;
use crate::lab::{Lab, all};
use crate::net::GATEWAY;
use crate::scan::{Needle, Report};
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, founder, without};
use crate::scenarios::healing::heal::{quick, role};
use crate::scenarios::pods::volumes;
use crate::setup::layer;
use crate::status::Why;
use crate::{belongings, cgroup, probe, sweep, view, wire};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("database-replace", "a server of a cluster in a PostgreSQL is destroyed, and a new machine takes its place", |ctx| replace(ctx, Kind::Postgres)),
    Scenario::new("database-emptied", "the MariaDB under a running cluster is emptied: every k3s stops, no second cluster; filled again, all serve", |ctx| emptied(ctx, Kind::Mysql)),
    Scenario::new("database-password", "a wrong password of a MariaDB is named, and heeded when it is corrected", |ctx| password(ctx, Kind::Mysql)),
    Scenario::new("database-all-lost", "the servers of a cluster in a PostgreSQL are destroyed, then all machines: new ones of the same names go on with it", |ctx| all_lost(ctx, Kind::Postgres)),
    Scenario::new("database-secrets", "a new cluster in a PostgreSQL encrypts its Secrets, and a new machine reads them from the database alone", |ctx| secrets(ctx, true)),
    Scenario::new("database-secrets-plain", "a cluster in a PostgreSQL without encryption stays so on a new machine that has no setting", |ctx| secrets(ctx, false)),
    Scenario::new("database-found-postgres", "five servers at once on an empty PostgreSQL are one cluster; its password is seen nowhere", |ctx| found(ctx, Kind::Postgres, 1)),
    Scenario::new("database-found-mysql", "the same on a MariaDB", |ctx| found(ctx, Kind::Mysql, 1)),
    Scenario::new("database-places", "a server on a PostgreSQL keeps its place while it reboots, gives it up when it is replaced, and leaves in good order", |ctx| places(ctx, Kind::Postgres)).long(),
    Scenario::new("database-label", "a server on a PostgreSQL loses its label while its place is free, and sets it again", regain_label).long(),
    Scenario::new("database-founder-dies", "a cluster in a PostgreSQL: its founder loses power at three moments and returns: one cluster each time", |ctx| founder_dies(ctx, Kind::Postgres)).long(),
    Scenario::new("database-away", "a cluster in a PostgreSQL that is away for a minute, and again while all boot: nothing is removed, all return", |ctx| away(ctx, Kind::Postgres)).long(),
    Scenario::new("database-by-hand-postgres", "k3s alone on a PostgreSQL: at once, away, away at the start, emptied, another token; no Muster in it", |ctx| without_muster(ctx, Kind::Postgres)).long(),
    Scenario::new("database-by-hand-mysql", "the same on a MariaDB", |ctx| without_muster(ctx, Kind::Mysql)).long(),
    Scenario::new("database-swapped", "another, empty PostgreSQL takes the place of the cluster's: every k3s stops; with the old one back all serve", |ctx| swapped(ctx, Kind::Postgres)).long(),
    Scenario::new("database-founder-gone", "the founder of a cluster in a MariaDB is destroyed while it founds: said, and another one founds at a word", |ctx| founder_gone(ctx, Kind::Mysql)).long(),
    Scenario::new("database-found-20-postgres", "five servers at once on an empty PostgreSQL, 20 times", |ctx| found(ctx, Kind::Postgres, 20)).long(),
    Scenario::new("database-found-20-mysql", "five servers at once on an empty MariaDB, 20 times", |ctx| found(ctx, Kind::Mysql, 20)).long(),
    Scenario::new("database-founder-dies-mysql", "database-founder-dies on a MariaDB", |ctx| founder_dies(ctx, Kind::Mysql)).long(),
    Scenario::new("database-founder-gone-postgres", "database-founder-gone on a PostgreSQL", |ctx| founder_gone(ctx, Kind::Postgres)).long(),
    Scenario::new("database-away-mysql", "database-away on a MariaDB", |ctx| away(ctx, Kind::Mysql)).long(),
    Scenario::new("database-replace-mysql", "database-replace on a MariaDB", |ctx| replace(ctx, Kind::Mysql)).long(),
    Scenario::new("database-emptied-postgres", "database-emptied on a PostgreSQL", |ctx| emptied(ctx, Kind::Postgres)).long(),
    Scenario::new("database-swapped-mysql", "database-swapped on a MariaDB", |ctx| swapped(ctx, Kind::Mysql)).long(),
    Scenario::new("database-password-postgres", "database-password on a PostgreSQL", |ctx| password(ctx, Kind::Postgres)).long(),
    Scenario::new("database-uninstall", "the only server of a cluster in a PostgreSQL keeps its token through muster uninstall, although Muster is stopped", uninstall),
    Scenario::new("database-revision", "a damaged record of the database's revision is reported, and not overwritten", damaged_revision),
];

/// The database does not answer.
const SILENT: &str = "datastore-silent";
/// It holds another cluster, or none.
const REPLACED: &str = "datastore-replaced";
/// Another machine is creating the cluster in it.
const FOUNDER: &str = "datastore-founder";

const PASSWORD_FILE: &str = "/etc/muster/db-password";
const AUTHORITY_FILE: &str = "/etc/muster/db-ca.pem";
const UNIT: &str = "[Unit]\nDescription=k3s, started by hand\n\n[Service]\nType=notify\n\
    ExecStart=/usr/local/bin/k3s server\nKillMode=process\nDelegate=yes\nLimitNOFILE=1048576\n\
    TasksMax=infinity\nTimeoutStartSec=0\nRestart=always\nRestartSec=5s\n";

/// The UID of `kube-system`, as a server's own k3s reports it.
fn uid(host: &Host) -> Result<String> {
    let ask = ["/usr/local/bin/k3s", "kubectl", "get", "namespace", "kube-system", "-o", "json"];
    let done = host.inside(&ask, Duration::from_secs(15))?;
    let said: Value = serde_json::from_str(&done.stdout)
        .with_context(|| format!("{}: kubectl get namespace: {}", host.name, done.stderr.trim()))?;
    Ok(said["metadata"]["uid"].as_str().context("the namespace has no uid")?.to_owned())
}

/// Checks through k3s that these servers are one cluster: one CA, one UID, every Node Ready.
fn divided(servers: &[Host], names: &[String]) -> Result<String, String> {
    let (mut authorities, mut uids) = (BTreeSet::new(), BTreeSet::new());
    for host in servers {
        authorities.insert(probe::ca_hash(host).ok_or_else(|| format!("{} serves no CA", host.name))?);
        uids.insert(uid(host).map_err(|e| format!("{e:#}"))?);
        let nodes = probe::nodes(host).map_err(|e| format!("{e:#}"))?;
        if let Some(name) = names.iter().find(|name| nodes.get(*name) != Some(&true)) {
            return Err(format!("{}: Node {name} is not Ready", host.name));
        }
    }
    match (authorities.len(), uids.pop_first()) {
        (1, Some(uid)) if uids.is_empty() => Ok(uid),
        (found, _) => Err(format!("{found} CAs and {} UIDs", uids.len() + 1)),
    }
}

/// Waits until both Muster and k3s report that these hosts are one cluster with the given number of servers.
/// Returns its UID.
pub(crate) fn whole(
    ctx: &Context,
    lab: &Lab,
    hosts: &[Host],
    servers: usize,
    seconds: u64,
) -> Result<String> {
    let part = lab.part(hosts);
    let mut last = String::new();
    let found = ctx.until("one cluster on the database", seconds, || {
        let rows = view::rows(&part);
        for row in &rows {
            if row.phase != "serving" || row.ready != Some(true) || row.certificate.is_none() {
                last = format!("{} is `{}`, Ready {:?}: {}", row.name, row.phase, row.ready, row.headline());
                return Ok(None);
            }
        }
        let serving: Vec<Host> = hosts.iter().filter(|host| role(host) == "server").cloned().collect();
        if serving.len() != servers.min(hosts.len()) || !view::certificate(&rows).1 {
            last = format!("{} servers, {servers} wanted, or two certificates", serving.len());
            return Ok(None);
        }
        let names: Vec<String> = hosts.iter().map(|host| host.name.clone()).collect();
        match divided(&serving, &names) {
            Ok(uid) => Ok(Some(uid)),
            Err(reason) => {
                last = reason;
                Ok(None)
            }
        }
    });
    let uid = found.with_context(|| format!("not one cluster: {last}"))?;

    belongings::verify_and_renew(lab, hosts)?;
    Ok(uid)
}

/// Configures the database on a host: PostgreSQL by name, MariaDB by address.
fn tell(ctx: &Context, database: &Database, host: &Host) -> Result<()> {
    let kind = database.kind.word();
    let place = if database.kind == Kind::Postgres { NAME } else { GATEWAY };
    let hosts = String::from_utf8(host.read("/etc/hosts").unwrap_or_default())?;
    host.write("/etc/hosts", format!("{hosts}{GATEWAY} {NAME}\n"))?;
    host.write_mode(PASSWORD_FILE, format!("{PASSWORD}\n"), 0o600)?;
    host.write(AUTHORITY_FILE, &database.authority)?;
    let settings = format!(
        "\n[k3s.datastore]\nkind = \"{kind}\"\nhost = \"{place}\"\ndatabase = \"{DATABASE}\"\nuser = \"{USER}\"\n\
         password-file = \"{PASSWORD_FILE}\"\nca-file = \"{AUTHORITY_FILE}\"\n"
    );
    let quick = quick(&ctx.conf());
    host.write(conf::DROP_IN, format!("{quick}{settings}"))
}

/// Powered-off hosts that are configured with an empty database.
pub(crate) fn prepared(ctx: &mut Context, kind: Kind, hosts: u8, servers: u8) -> Result<(Lab, Database)> {
    let lab = ctx.cluster().servers(servers).agents(hosts - servers).off()?;
    let database = Database::start(&lab.net(), kind)?;
    all(&lab.hosts, |host| tell(ctx, &database, host))?;
    Ok((lab, database))
}

/// A cluster on a database, and its UID.
fn formed(ctx: &mut Context, kind: Kind, hosts: u8, servers: u8) -> Result<(Lab, Database, String)> {
    let (lab, database) = prepared(ctx, kind, hosts, servers)?;
    let began = Instant::now();
    lab.start(&lab.hosts)?;
    let uid = whole(ctx, &lab, &lab.hosts, usize::from(servers), 120)?;
    ctx.fact_seconds("formed_seconds", began);
    Ok((lab, database, uid))
}

/// A program's output in a host, whatever its exit code.
fn said(host: &Host, line: &str) -> String {
    let done = host.inside(&["sh", "-c", line], Duration::from_secs(15));
    done.map(|done| done.stdout + &done.stderr).unwrap_or_default()
}

/// The configuration of a k3s without Muster.
fn by_hand(lab: &Lab, host: &Host, kind: Kind, token: &str) -> Result<()> {
    let mut text = format!(
        "token: {token}\ndatastore-endpoint: \"{}\"\ndatastore-cafile: {AUTHORITY_FILE}\nnode-ip: {}\n",
        kind.endpoint(),
        host.address()
    );
    if lab.real {
        text.push_str("disable: [coredns, traefik, servicelb, local-storage, metrics-server]\n");
        if cgroup::mode() == cgroup::Mode::V1 {
            writeln!(text, "kubelet-arg: [fail-cgroupv1=false]")?;
        }
    }
    host.write_mode("/etc/rancher/k3s/config.yaml", text, 0o600)
}

/// k3s alone, configured by hand. This checks that a real k3s behaves like the stand-in.
pub(super) fn without_muster(ctx: &mut Context, kind: Kind) -> Result<()> {
    let lab = ctx.cluster().servers(3).default_waits().without_muster().with_k3s().off()?;
    let mut database = Database::start(&lab.net(), kind)?;
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(60))?;
    let token = layer::token();
    for host in &lab.hosts {
        host.write("/etc/systemd/system/k3s.service", UNIT)?;
        host.write(AUTHORITY_FILE, &database.authority)?;
        by_hand(&lab, host, kind, &token)?;
    }
    let names: Vec<String> = lab.hosts.iter().map(|host| host.name.clone()).collect();
    let one = |ctx: &Context, what: &str, seconds: u64| {
        let mut last = String::new();
        let found = ctx.until(what, seconds, || {
            Ok(divided(&lab.hosts, &names).inspect_err(|reason| last.clone_from(reason)).ok())
        });
        found.with_context(|| last)
    };
    let began = Instant::now();
    all(&lab.hosts, |host| host.shell("systemctl daemon-reload; systemctl start --no-block k3s").map(drop))?;
    let uid = one(ctx, "three servers at once are one cluster", 90)?;
    ctx.fact_seconds("together_seconds", began);
    ensure!(database.keys("/bootstrap/")?.len() == 1, "more than one key below /bootstrap/");
    let info = said(&lab.hosts[0], "curl -sk https://127.0.0.1:6443/db/info");
    ensure!(info.contains("etcd datastore disabled"), "/db/info says {info}");

    database.away()?;
    let silent = |host: &Host| said(host, "k3s kubectl get --raw '/readyz?verbose'");
    ctx.until("a server says that its datastore is silent", 15, || {
        Ok(lab.hosts.iter().any(|host| silent(host).contains("[-]etcd failed")).then_some(()))
    })?;
    std::thread::sleep(Duration::from_secs(20));
    let closed = lab.hosts.iter().filter(|host| probe::ca_hash(host).is_none()).count();
    ctx.fact("ports_closed_while_away", closed);
    let began = Instant::now();
    database.back()?;
    ensure!(one(ctx, "all serve again", 60)? == uid, "another cluster after the database was away");
    ctx.fact_seconds("after_away_seconds", began);

    database.away()?;
    all(&lab.hosts, |host| host.shell("systemctl stop k3s; systemctl start --no-block k3s").map(drop))?;
    std::thread::sleep(Duration::from_secs(12));
    ensure!(probe::ca_hash(&lab.hosts[0]).is_none(), "a server serves without its database");
    let journal = lab.hosts[0].journal(Some("k3s"), &["-n", "30"])?;
    let (waits, ends) =
        ("Failed to ping database connection", "failed to create driver for configured endpoint");
    let expected = if kind == Kind::Postgres { waits } else { ends };
    ensure!(journal.contains(expected), "`{expected}` is not in the journal: {journal}");
    let line = journal.lines().rfind(|line| line.contains(expected)).unwrap_or_default().to_owned();
    ctx.fact("line_away_at_start", line);
    let began = Instant::now();
    database.back()?;
    ensure!(one(ctx, "all start once the database is back", 60)? == uid, "another cluster after the start");
    ctx.fact_seconds("after_start_seconds", began);

    // k3s does not answer for a moment if it restarts, as it may after the loss of its Lease.
    let read_authority =
        |ctx: &Context| ctx.until("k3s shows its CA", 60, || Ok(probe::ca_hash(&lab.hosts[0])));
    let authority = read_authority(ctx)?;
    let began = Instant::now();
    database.emptied()?;
    let other = ctx.until("an emptied database becomes a new cluster", 60, || {
        let found: BTreeSet<String> = lab.hosts.iter().filter_map(|host| self::uid(host).ok()).collect();
        Ok(found.into_iter().find(|found| *found != uid))
    })?;
    ctx.fact_seconds("new_uid_seconds", began);
    ensure!(other != uid && read_authority(ctx)? == authority, "the authority changed as well");
    // k3s stores the data only at its start, and restarts by itself only if it happens to lose a Lease.
    lab.hosts[0].shell("systemctl restart --no-block k3s")?;
    ctx.until("the bootstrap data is back", 60, || {
        Ok((database.keys("/bootstrap/")?.len() == 1).then_some(()))
    })?;

    let last = &lab.hosts[2];
    last.shell("systemctl stop k3s")?;
    by_hand(&lab, last, kind, &layer::token())?;
    last.shell("systemctl start --no-block k3s")?;
    ctx.until("another token is refused", 30, || {
        let journal = last.journal(Some("k3s"), &["-n", "30"])?;
        Ok(journal.contains("bootstrap data already found and encrypted with different token").then_some(()))
    })
}

/// Stops checking the invariants, because the next steps concern another cluster.
fn end_watch(ctx: &mut Context) -> Result<()> {
    let violations = ctx.checker.take().map_or_else(Vec::new, |checker| checker.finish().1);
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    Ok(())
}

/// Removes the scenario's lab to make room for the next one.
fn anew(ctx: &mut Context) -> Result<()> {
    end_watch(ctx)?;
    if ctx.lab.take().is_some() {
        sweep::remove(&ctx.name)?;
    }
    Ok(())
}

/// Starts five servers at once on an empty database, `rounds` times.
pub(super) fn found(ctx: &mut Context, kind: Kind, rounds: u32) -> Result<()> {
    let mut seconds = Vec::new();
    for round in 1..=rounds {
        anew(ctx)?;
        let (lab, database) = prepared(ctx, kind, 5, 5)?;
        let began = Instant::now();
        lab.start(&lab.hosts)?;
        whole(ctx, &lab, &lab.hosts, 5, 120).with_context(|| format!("round {round}"))?;
        seconds.push(began.elapsed().as_secs());
        ctx.fact("formed_seconds", seconds.clone());
        ctx.certificate(&lab.hosts)?;
        ensure!(database.keys("/bootstrap/")?.len() == 1, "more than one set of keys is in the database");
        if round == 1 {
            unseen(&lab)?;
            backed_up(ctx, &lab)?;
        }
    }
    Ok(())
}

/// The password is in no argument, environment, journal, answer, Node or file that others may read.
fn unseen(lab: &Lab) -> Result<()> {
    let needles = [Needle::password("the database's password", PASSWORD)];
    let mut report = Report::default();
    for host in &lab.hosts {
        report.host(host, &needles)?;
    }
    ensure!(report.hits.is_empty(), "{}", report.hits.join("; "));
    let nodes = lab.hosts[0].shell("k3s kubectl get nodes -o json")?;
    ensure!(!needles[0].is_in(nodes.as_bytes()), "the database's password is in a Node");
    ensure!(
        needles[0].is_in(&lab.hosts[0].read("/etc/rancher/k3s/config.yaml").unwrap_or_default()),
        "k3s has no password"
    );
    Ok(())
}

/// Muster backs up the configuration without the password, and knows only the database backups that are
/// reported to it.
fn backed_up(ctx: &mut Context, lab: &Lab) -> Result<()> {
    let (server, other) = (&lab.hosts[0], &lab.hosts[1]);
    let said = server.shell("muster backup now")?;
    ensure!(said.contains("The cluster is in the database"), "{said}");
    let refused = server.shell("muster backup drill latest 2>&1; true")?;
    ensure!(refused.contains("its own tools"), "{refused}");
    let status = |text: &str| {
        let text = text.to_owned();
        move |host: &Host| host.shell("muster status").is_ok_and(|status| status.contains(&text))
    };
    let knows = status("last backup of the configuration: ");
    ctx.until("every status knows of it", 60, || Ok(lab.hosts.iter().all(&knows).then_some(())))?;
    let said = other.shell("muster backup verify latest && muster backup get latest --to /root/backup")?;
    ensure!(said.contains("It is intact"), "{said}");
    ensure!(other.path("/root/backup/files/etc/muster/muster.toml").exists(), "the configuration is missing");
    let text = other.shell("find /root/backup -type f -exec cat {} +")?;
    let password = Needle::password("the database's password", PASSWORD);
    ensure!(
        text.contains("[k3s.datastore]") && !password.is_in(text.as_bytes()),
        "the password is in the backup"
    );
    ensure!(status("; back it up with its own tools")(server), "the status does not ask for backups");
    other.shell("muster backup note")?;
    let noted = status("; backed up ");
    ctx.until("every server knows of the database's backup", 30, || {
        Ok(lab.hosts.iter().all(&noted).then_some(()))
    })
}

/// Every Node and its identity: one that was removed and made again has another.
fn nodes(host: &Host) -> Result<BTreeMap<String, String>> {
    let said: Value = serde_json::from_str(&host.shell("k3s kubectl get nodes -o json")?)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let items = said["items"].as_array().into_iter().flatten().map(|node| &node["metadata"]);
    Ok(items.map(|metadata| (text(&metadata["name"]), text(&metadata["uid"]))).collect())
}

/// All of these hosts give this reason.
fn all_say(ctx: &Context, hosts: &[Host], rule: &str, seconds: u64) -> Result<()> {
    ctx.until(&format!("every server says `{rule}`"), seconds, || {
        let says = |host: &Host| host.status().is_some_and(|status| status.says(rule));
        Ok(hosts.iter().all(says).then_some(()))
    })
}

/// The database is down for a minute while all serve, and again while all boot. Nothing is removed, and all
/// serve again without help.
pub(crate) fn away(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (lab, mut database, uid) = formed(ctx, kind, 4, 3)?;
    let before = nodes(&lab.hosts[0]).or_else(|_| nodes(&lab.hosts[1])).or_else(|_| nodes(&lab.hosts[2]))?;
    let servers: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    for (fact, boots) in [("running", false), ("at_boot", true)] {
        if boots {
            all(&lab.hosts, Host::power_cut)?;
        }
        database.away()?;
        if boots {
            lab.start(&lab.hosts)?;
        }
        let began = Instant::now();
        all_say(ctx, &servers, SILENT, 60)?;
        ctx.fact_seconds(&format!("{fact}_said_seconds"), began);
        while began.elapsed() < Duration::from_secs(60) {
            ctx.unbroken()?;
            std::thread::sleep(Duration::from_secs(1));
        }
        database.back()?;
        let began = Instant::now();
        ensure!(whole(ctx, &lab, &lab.hosts, 3, 60)? == uid, "another cluster than before");
        ctx.fact_seconds(&format!("{fact}_back_seconds"), began);
        ensure!(nodes(&servers[0])? == before, "a Node was removed because the database was away");
    }
    Ok(())
}

/// Checks that every server has stopped its k3s, reports a replaced database, and stays that way.
fn parked(ctx: &mut Context, lab: &Lab) -> Result<()> {
    let began = Instant::now();
    all_say(ctx, &lab.hosts, REPLACED, 60)?;
    ctx.fact_seconds("said_seconds", began);
    let runs = |host: &Host| host.inside(&["systemctl", "is-active", "k3s.service"], Duration::from_secs(5));
    ctx.until("every k3s is stopped", 30, || {
        let stopped =
            |host: &Host| runs(host).is_ok_and(|said| matches!(said.stdout.trim(), "inactive" | "failed"));
        Ok(lab.hosts.iter().all(stopped).then_some(()))
    })?;
    ctx.fact_seconds("stopped_seconds", began);
    let watched = Instant::now();
    while watched.elapsed() < Duration::from_secs(20) {
        ctx.unbroken()?;
        for host in &lab.hosts {
            ensure!(probe::ca_hash(host).is_none(), "{} serves a second cluster", host.name);
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    let said = lab.hosts[0].shell("muster backup note 2>&1; true")?;
    ensure!(said.contains("Nothing was noted"), "a backup of another database is noted: {said}");
    let why = ctx.says(&lab.hosts[0], REPLACED, 5)?;
    ctx.fact("line", format!("{}: {}", why.rule, why.detail));
    Ok(())
}

/// The rows are deleted under running servers, and come back; then a backup of a minute ago takes their
/// place.
pub(super) fn emptied(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (lab, database, uid) = formed(ctx, kind, 3, 3)?;
    database.emptied()?;
    parked(ctx, &lab)?;
    database.filled()?;
    let began = Instant::now();
    ensure!(whole(ctx, &lab, &lab.hosts, 3, 60)? == uid, "another cluster than before");
    ctx.fact_seconds("back_seconds", began);

    database.saved()?;
    std::thread::sleep(Duration::from_secs(60));
    let before = database.revision()?;
    database.restored()?;
    let began = Instant::now();
    ctx.until("the revision is above all that was seen", 60, || {
        Ok((database.revision()? > before + 900_000).then_some(()))
    })?;
    // Every server restarts its k3s with the restored data.
    std::thread::sleep(Duration::from_secs(10));
    ensure!(whole(ctx, &lab, &lab.hosts, 3, 60)? == uid, "another cluster than before");
    ctx.fact_seconds("restored_seconds", began);
    let restarted =
        |host: &Host| host.shell("grep -q raise-database /var/lib/muster/decisions.jsonl").is_ok();
    ensure!(lab.hosts.iter().all(restarted), "a server went on with what it had in its memory");
    Ok(())
}

/// An empty database replaces the cluster's, and then the original returns.
pub(super) fn swapped(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (lab, mut database, uid) = formed(ctx, kind, 3, 3)?;
    database.swapped()?;
    parked(ctx, &lab)?;
    database.swapped()?;
    let began = Instant::now();
    ensure!(whole(ctx, &lab, &lab.hosts, 3, 60)? == uid, "another cluster than before");
    ctx.fact_seconds("back_seconds", began);
    Ok(())
}

/// A wrong password is reported, before the founding, on a restarting server and on a spare, and the corrected
/// file takes effect. A new password is introduced as the manual describes.
pub(super) fn password(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (mut lab, database) = prepared(ctx, kind, 3, 3)?;
    let write = |host: &Host, text: &str| host.write_mode(PASSWORD_FILE, format!("{text}\n"), 0o600);
    for host in &lab.hosts {
        write(host, "not-the-password")?;
    }
    lab.start(&lab.hosts)?;
    let named = |ctx: &Context, host: &Host| {
        ctx.until(&format!("{} names the password", host.name), 60, || {
            let status = host.status().unwrap_or_default();
            let names = |why: &Why| format!("{} {}", why.detail, why.next).contains("password");
            Ok(status.why.into_iter().find(names))
        })
    };
    // Only the would-be founder queries the database; the others wait for it.
    let line = ctx.until("some machine names the password", 60, || {
        let said = lab.hosts.iter().filter_map(Host::status).flat_map(|status| status.why);
        Ok(said.into_iter().find(|why| format!("{} {}", why.detail, why.next).contains("password")))
    })?;
    ctx.fact("line", format!("{}: {}; {}", line.rule, line.detail, line.next));
    for host in &lab.hosts {
        write(host, PASSWORD)?;
    }
    let uid = whole(ctx, &lab, &lab.hosts, 3, 90)?;
    let host = &lab.hosts[1];
    write(host, "not-the-password")?;
    host.reboot()?;
    let line = named(ctx, host)?;
    ctx.fact("line_of_a_server", format!("{}: {}; {}", line.rule, line.detail, line.next));
    write(host, PASSWORD)?;
    ensure!(whole(ctx, &lab, &lab.hosts, 3, 60)? == uid, "another cluster than before");

    const NEW: &str = "another-password";
    match kind {
        Kind::Postgres => database.admin("postgres", &format!("ALTER ROLE {USER} PASSWORD '{NEW}'"))?,
        Kind::Mysql => database.admin("mysql", &format!("ALTER USER '{USER}'@'%' IDENTIFIED BY '{NEW}'"))?,
    };
    all(&lab.hosts, |host| write(host, NEW))?;
    for host in &lab.hosts {
        ctx.until("k3s's configuration has the new password", 30, || {
            let text = host.read("/etc/rancher/k3s/config.yaml").unwrap_or_default();
            Ok(String::from_utf8_lossy(&text).contains(NEW).then_some(()))
        })?;
        host.shell("systemctl restart k3s")?;
        ensure!(whole(ctx, &lab, &lab.hosts, 3, 60)? == uid, "another cluster than before");
    }

    // A spare with the old password joins, and must not arrive.
    let spare = ctx.add_host(&mut lab, 4, "node4")?;
    tell(ctx, &database, &spare)?;
    spare.start()?;
    let line = named(ctx, &spare)?;
    ensure!(line.rule == "settings-unusable" && line.detail.contains("password"), "{line:?}");
    ctx.fact("line_of_a_spare", format!("{}; {}", line.detail, line.next));

    let url = format!("http://{}:{}/arrived", spare.address(), wire::GOSSIP);
    let has_arrived = || wire::get(&lab.net(), None, &url, Duration::from_secs(10)).is_ok();
    ensure!(!has_arrived(), "the spare has arrived with a wrong password");
    write(&spare, NEW)?;
    ctx.until("the spare arrives", 60, || Ok(has_arrived().then_some(())))?;
    Ok(())
}

/// A server is destroyed, and a new machine takes its place.
pub(crate) fn replace(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (mut lab, database, uid) = formed(ctx, kind, 3, 3)?;
    let dead = founder(&lab, &ctx.certificate(&lab.hosts)?)?;
    dead.power_cut()?;
    let began = Instant::now();
    let fresh = ctx.add_host(&mut lab, 4, "node4")?;
    tell(ctx, &database, &fresh)?;
    fresh.start()?;
    let rest = without(&lab, &dead);
    ensure!(whole(ctx, &lab, &rest, 3, 180)? == uid, "another cluster than before");
    ctx.fact_seconds("replaced_seconds", began);
    ctx.until("the silent server's Node is no longer a server's", 120, || {
        let node = rest[0].shell(&format!("kubectl get node {} -o json", dead.name))?;
        Ok((!node.contains("node-role.kubernetes.io/control-plane")).then_some(()))
    })?;
    ctx.fact_seconds("removed_seconds", began);

    // A machine that is never a server needs no password.
    let worker = ctx.add_host(&mut lab, 5, "node5")?;
    tell(ctx, &database, &worker)?;
    let settings = "role = \"agent\"\n[k3s.datastore]\npassword-file = \"/etc/muster/not-there\"\n";
    worker.write("/etc/muster/conf.d/90-worker.toml", settings)?;
    worker.start()?;
    let all: Vec<Host> = rest.into_iter().chain([worker]).collect();
    ensure!(whole(ctx, &lab, &all, 3, 60)? == uid, "another cluster than before");
    Ok(())
}

/// Every machine is destroyed, and later every server. New machines with the same names continue the cluster,
/// because all its state is in the database.
pub(super) fn all_lost(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (lab, database, uid) = formed(ctx, kind, 3, 2)?;
    let servers: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    end_watch(ctx)?;
    for (fact, lost) in [("servers_back", &servers), ("back", &lab.hosts)] {
        all(lost, |host| {
            host.wipe()?;
            tell(ctx, &database, host)
        })?;
        let checker = Checker::start(&lab.hosts);
        lab.start(lost)?;
        let began = Instant::now();
        ensure!(whole(ctx, &lab, &lab.hosts, 2, 180)? == uid, "another cluster than before");
        ctx.fact_seconds(&format!("{fact}_seconds"), began);
        let violations = checker.finish().1;
        ensure!(violations.is_empty(), "{}", violations.join("; "));
    }
    Ok(())
}

/// The only server is replaced by a machine without any setting for encryption.
fn secrets(ctx: &mut Context, by_default: bool) -> Result<()> {
    let (lab, database) = prepared(ctx, Kind::Postgres, 1, 1)?;
    let host = &lab.hosts[0];
    if !by_default {
        host.write("/etc/rancher/k3s/config.yaml.d/70-plain.yaml", "secrets-encryption: false\n")?;
    }
    let write = |name: &str| -> Result<()> {
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name }, "data": { "key": "dmFsdWU=" } });
        volumes::post(host, "namespaces/default/secrets", &secret)?;
        let value = database.value(&format!("/registry/secrets/default/{name}"))?;
        ensure!(value.starts_with("k8s:enc:") == by_default, "the Secret {name} is stored as {value}");
        let said = host.shell("muster why; muster config check; true")?;
        ensure!(!said.contains("secrets-encryption"), "a setting is asked for: {said}");
        Ok(())
    };
    lab.start(&lab.hosts)?;
    whole(ctx, &lab, &lab.hosts, 1, 120)?;
    write("first")?;

    end_watch(ctx)?;
    host.wipe()?;
    tell(ctx, &database, host)?;
    lab.start(&lab.hosts)?;
    whole(ctx, &lab, &lab.hosts, 1, 180)?;
    let read = host.shell("k3s kubectl get --raw /api/v1/namespaces/default/secrets/first")?;
    ensure!(read.contains("dmFsdWU="), "the new machine cannot read the Secret: {read}");
    write("second")
}

/// While a server reboots, a new machine joins as an agent. A server that was replaced returns as an agent. A
/// server that leaves is replaced at once.
pub(super) fn places(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (mut lab, database, uid) = formed(ctx, kind, 2, 2)?;
    let is = |ctx: &Context, host: &Host, wanted: &str, seconds: u64| {
        ctx.until(&format!("{} is {wanted}", host.name), seconds, || Ok((role(host) == wanted).then_some(())))
    };
    let patient = "[healing]\ngrace-s = 60\ndrain-s = 10\n";
    for host in &lab.hosts {
        host.write("/etc/muster/conf.d/95-patient.toml", patient)?;
        host.shell("systemctl restart muster")?;
    }
    whole(ctx, &lab, &lab.hosts, 2, 60)?;
    let away = lab.hosts[1].clone();
    away.power_cut()?;
    let fresh = ctx.add_host(&mut lab, 3, "node3")?;
    tell(ctx, &database, &fresh)?;
    fresh.write("/etc/muster/conf.d/95-patient.toml", patient)?;
    fresh.start()?;
    is(ctx, &fresh, "agent", 40)?;
    away.start()?;
    ensure!(whole(ctx, &lab, &lab.hosts, 2, 60)? == uid, "another cluster than before");
    ensure!(role(&away) == "server" && role(&fresh) == "agent", "a server that rebooted lost its place");

    away.power_cut()?;
    let began = Instant::now();
    is(ctx, &fresh, "server", 180)?;
    whole(ctx, &lab, &without(&lab, &away), 2, 60)?;
    ctx.fact_seconds("replaced_seconds", began);
    away.start()?;
    let began = Instant::now();
    ensure!(whole(ctx, &lab, &lab.hosts, 2, 180)? == uid, "another cluster than before");
    ctx.fact_seconds("agent_again_seconds", began);

    // Either of the two may have been demoted. The Node of an agent that leaves is left to the operator.
    let leaver = [&fresh, &away].into_iter().find(|host| role(host) == "server");
    let leaver = leaver.context("neither of the two is a server")?;
    leaver.shell("muster leave --yes")?;
    let began = Instant::now();
    let rest = without(&lab, leaver);
    ensure!(whole(ctx, &lab, &rest, 2, 120)? == uid, "another cluster than before");
    ctx.fact_seconds("left_seconds", began);
    ctx.until("the Node of the machine that left is gone", 60, || {
        Ok((!nodes(&rest[0])?.contains_key(&leaver.name)).then_some(()))
    })?;

    // Only the token opens the keys in the database.
    rest[1].shell("systemctl stop k3s")?;
    let last = rest[0].inside(
        &["sh", "-c", "systemctl stop muster; rm -f /run/muster/status.json; muster uninstall --yes"],
        ctx.limit(60),
    )?;
    ensure!(
        !last.success() && last.stderr.contains("only copy of the token"),
        "{}{}",
        last.stdout,
        last.stderr
    );
    rest[0].shell("systemctl start muster")?;
    rest[1].shell("systemctl start k3s").map(drop)
}

/// The moment at which the founder loses power.
#[derive(Debug, Clone, Copy)]
enum Moment {
    /// It has the right to create the cluster, and k3s has not started.
    Chosen,
    /// Its k3s has the lock and no keys.
    Locked,
    /// The keys are in the database.
    Saved,
}

/// Waits for the moment, and cuts the founder's power.
fn cut(ctx: &Context, lab: &Lab, database: &Database, moment: Moment) -> Result<Host> {
    let has = |sql: &str| database.admin(DATABASE, sql).is_ok_and(|said| !said.trim().is_empty());
    ctx.until_every(Duration::from_millis(10), &format!("the founding is {moment:?}"), 60, || {
        let reached = match moment {
            Moment::Chosen => has("SELECT node FROM muster_founder"),
            Moment::Locked => has("SELECT 1 FROM kine WHERE name LIKE '/bootstrap/%'"),
            Moment::Saved => {
                has("SELECT 1 FROM kine WHERE name LIKE '/bootstrap/%' AND octet_length(value) > 0")
            }
        };
        Ok(reached.then_some(()))
    })?;
    let name = database.admin(DATABASE, "SELECT name FROM muster_founder")?;
    let host = lab.host(name.trim())?.clone();
    host.power_cut()?;
    Ok(host)
}

/// The founder loses power at several moments, and returns after a while.
pub(super) fn founder_dies(ctx: &mut Context, kind: Kind) -> Result<()> {
    for moment in [Moment::Chosen, Moment::Locked, Moment::Saved] {
        anew(ctx)?;
        let (lab, database) = prepared(ctx, kind, 4, 3)?;
        lab.start(&lab.hosts)?;
        let dead = cut(ctx, &lab, &database, moment)?;
        std::thread::sleep(Duration::from_secs(20));
        dead.start()?;
        let began = Instant::now();
        whole(ctx, &lab, &lab.hosts, 3, 120).with_context(|| format!("{moment:?}"))?;
        ctx.fact_seconds(&format!("{moment:?}_formed_seconds").to_lowercase(), began);
        ensure!(database.keys("/bootstrap/")?.len() == 1, "{moment:?}: more than one set of keys");
    }
    Ok(())
}

/// The founder is destroyed during the founding. An operator declares that, and another machine creates the
/// cluster.
pub(super) fn founder_gone(ctx: &mut Context, kind: Kind) -> Result<()> {
    let (lab, database) = prepared(ctx, kind, 4, 3)?;
    lab.start(&lab.hosts)?;
    let dead = cut(ctx, &lab, &database, Moment::Locked)?;
    let rest = without(&lab, &dead);
    let why = ctx.until("somebody says that the founder is silent", 60, || {
        let said = rest.iter().filter_map(Host::status).flat_map(|status| status.why);
        Ok(said.into_iter().find(|why| why.rule == FOUNDER && why.next.contains("muster founding open")))
    })?;
    ctx.fact("line", format!("{}: {}; {}", why.rule, why.detail, why.next));
    rest[0].shell("muster founding open --yes")?;
    let began = Instant::now();
    whole(ctx, &lab, &rest, 3, 120)?;
    ctx.fact_seconds("formed_seconds", began);
    Ok(())
}

/// Only the token opens the keys in the database.
fn uninstall(ctx: &mut Context) -> Result<()> {
    let (lab, _database, _) = formed(ctx, Kind::Postgres, 1, 1)?;
    let host = &lab.hosts[0];
    host.shell("systemctl stop muster && rm -f /run/muster/status.json")?;
    let done = host.inside(&["muster", "uninstall", "--yes"], ctx.limit(60))?;
    ensure!(host.read(conf::TOKEN_FILE).is_some(), "the only copy of the token is deleted");
    ensure!(!done.success() && done.stderr.contains("token"), "{}{}", done.stdout, done.stderr);
    host.shell("systemctl start muster")?;
    whole(ctx, &lab, &lab.hosts, 1, 60).map(drop)
}

fn damaged_revision(ctx: &mut Context) -> Result<()> {
    const FILE: &str = "/var/lib/muster/datastore-revision";
    let (lab, _database, _) = formed(ctx, Kind::Postgres, 1, 1)?;
    let host = &lab.hosts[0];
    ctx.until("the revision is saved", 90, || Ok(host.read(FILE)))?;
    host.shell(&format!("systemctl stop muster && printf damaged >{FILE} && systemctl start muster"))?;
    ctx.throughout(15, || {
        ensure!(host.read(FILE).as_deref() == Some(b"damaged"), "the damaged revision is overwritten");
        Ok(())
    })?;
    ctx.reports_file(host, FILE)
}

fn regain_label(ctx: &mut Context) -> Result<()> {
    const LABEL: &str = "node-role.kubernetes.io/control-plane";
    let (lab, _database, _) = formed(ctx, Kind::Postgres, 2, 2)?;
    let server = &lab.hosts[1];
    let node_has = |key: &str| -> Result<Option<()>> {
        let node = server.shell(&format!("kubectl get node {} -o json", server.name))?;
        Ok(node.contains(&format!("\"{key}\"")).then_some(()))
    };
    ctx.until("the Node names its machine", 30, || node_has("muster.internal/identity"))?;
    let before = crate::scenarios::install::packages::pid(server, "k3s.service")?;

    server.shell(&format!("kubectl label node {} {LABEL}-", server.name))?;
    let began = Instant::now();
    ensure!(node_has(LABEL)?.is_none(), "the label was not removed");
    ctx.until("the label is back", 60, || node_has(LABEL))?;
    ctx.fact_seconds("labelled_seconds", began);

    ensure!(
        crate::scenarios::install::packages::pid(server, "k3s.service")? == before,
        "k3s has restarted, and set the label itself"
    );
    whole(ctx, &lab, &lab.hosts, 2, 60).map(drop)
}
