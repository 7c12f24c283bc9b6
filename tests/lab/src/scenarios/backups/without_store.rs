//! A cluster without a store returns from a saved file, or from the copy on a spare.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::latest_backup::{await_label, label};
use crate::conf;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::{join, run};
use crate::scenarios::context::Context;
use crate::scenarios::settings::revisions::wait_for;
use crate::scenarios::upgrades::mixed;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "restore-file",
        "the only server is destroyed; a bare machine restores a saved file, and the agent continues",
        from_file,
    )
    .long(),
    Scenario::new(
        "restore-by-variable",
        "with MUSTER_SSH set, the README's restore never makes the workstation a server; a plan names host and cluster",
        from_workstation,
    ),
    Scenario::new(
        "restore-old-token",
        "a file and a token from before a rotation restore the data once no server runs; the agent follows only with the new token",
        with_old_token,
    )
    .long(),
    Scenario::new(
        "restore-over-empty",
        "a saved file replaces an empty cluster that was created by mistake, but not one in use",
        over_empty_cluster,
    )
    .long(),
    Scenario::new("restore-over-three", "three new machines have created an empty cluster from the same file; the advice leads to the saved one", over_three_servers).long(),
    Scenario::new(
        "restore-spare",
        "three servers are destroyed; the spare restores its copy, and new machines join",
        from_spare,
    )
    .long(),
    Scenario::new(
        "restore-released",
        "a bare machine restores the backup of each release",
        from_each_release,
    )
    .long()
    .with_released("ff47d47"),
];

/// The releases that make backups.
const RELEASES: [&str; 9] =
    ["659c1a1", "3784cd8", "372f1c9", "ed035f2", "b2f0af2", "19546a3", "ff47d47", "4b81c0c", "ef61e90"];
pub(crate) const RESTORE: &str =
    "cd /root; muster recover --from cluster.backup --token-file token --yes --wait";

/// What the owner keeps outside the cluster.
pub(crate) struct Saved {
    backup: Vec<u8>,
    token: String,
}

impl Saved {
    pub(crate) fn from(server: &Host) -> Result<Self> {
        // As from cron: the second file replaces the first.
        for word in ["early", "saved"] {
            label(server, word)?;
            run(server, "env -i /usr/local/bin/muster backup save --to /root/cluster.backup")?;
        }
        Ok(Self {
            backup: server.read("/root/cluster.backup").context("no file")?,
            token: run(server, "muster token show")?,
        })
    }

    pub(crate) fn put_on(&self, host: &Host) -> Result<()> {
        host.write("/root/cluster.backup", &self.backup)?;
        host.write("/root/token", &self.token)
    }
}

/// Boots a host that has only the program, and the settings that the lab itself needs.
pub(crate) fn boot_bare(ctx: &Context, host: &Host) -> Result<()> {
    fs::remove_dir_all(host.path("/etc/muster"))?;
    fs::remove_file(host.path("/etc/systemd/system/muster.service"))?;
    let (_, sources) = crate::scenarios::upgrades::upgrade::sources(ctx);
    host.write("/usr/lib/muster/conf.d/10-sources.toml", sources)?;
    host.write("/usr/lib/muster/conf.d/10-lab.toml", ctx.conf().surroundings().unwrap_or_default())?;
    host.start()?;
    host.booted(ctx.limit(60)).map(drop)
}

pub(super) fn expect_refusal(host: &Host, words: &str) -> Result<()> {
    let said = run(host, &format!("{RESTORE} 2>&1; echo exit $?"))?;
    let said = Vec::from_iter(said.split_whitespace()).join(" ");
    ensure!(said.contains(words) && said.ends_with("Nothing was changed exit 1"), "{words}: {said}");
    Ok(())
}

fn from_workstation(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).without_muster().unwatched().off()?;
    let [server, desk] = &lab.hosts[..] else { anyhow::bail!("two hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;
    run(server, "muster up --servers 1 --cluster shop")?;
    Saved::from(server)?.put_on(desk)?;
    let plan = run(server, "muster leave 2>&1; true")?;
    server.power_cut()?;

    desk.write_mode("/usr/local/bin/ssh", "#!/bin/sh\necho \"$*\" > /root/logins; exit 255\n", 0o755)?;
    let said = run(desk, &format!("export MUSTER_SSH=debian@new-server; {RESTORE} 2>&1; true"))?;
    ensure!(!desk.path("/etc/muster").exists(), "the workstation has become a server: {said}");
    desk.shell("grep debian@new-server /root/logins")?;

    let target = format!("On {} ({}), in cluster shop.", server.name, server.address());
    ensure!(plan.starts_with(&target), "{plan}");
    let plan = run(desk, &format!("{} 2>&1; true", RESTORE.replace(" --yes", "")))?;
    ensure!(plan.starts_with(&format!("On {}, which is in no Muster cluster.", desk.name)), "{plan}");
    Ok(())
}

fn from_file(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).without_muster().unwatched().off()?;
    let [first, agent, new] = &lab.hosts[..] else { anyhow::bail!("three hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;
    first.write(conf::CONFIG_FILE, "cluster = \"shop\"\nk3s.service-cidr = \"10.53.0.0/16\"\n")?;
    first.write("/etc/rancher/k3s/registries.yaml", "mirrors: {}\n")?;
    run(first, "muster up --servers 1")?;
    run(first, "muster config set backup.every-min 77 --yes")?;
    join(ctx, first, "", agent)?;
    let saved = Saved::from(first)?;

    saved.put_on(new)?;
    expect_refusal(new, "still runs at")?;
    first.power_cut()?;
    for (file, content, words) in [
        ("cluster.backup", &saved.backup[..saved.backup.len() - 100], "damaged"),
        ("cluster.backup", &b"PK\x03\x04"[..], "no backup of Muster"),
        ("token", run(new, "muster token new")?.as_bytes(), "not that of its cluster"),
    ] {
        new.write(&format!("/root/{file}"), content)?;
        expect_refusal(new, words)?;
        saved.put_on(new)?;
    }
    run(new, "test ! -e /etc/muster && ! ls -d /var/lib/muster*")?;

    ctx.fact("output", run(new, RESTORE)?);
    await_label(ctx, new, "saved")?;
    run(new, "grep 10.53.0.0 /etc/rancher/k3s/config.yaml && test -s /etc/rancher/k3s/registries.yaml")?;
    wait_for(ctx, new, "muster config get backup.every-min | grep 77", 60)?;
    ctx.formed(&lab, &lab.hosts[1..], 1, 240)?;
    run(agent, "muster discarded | grep 'No data'")?;
    ctx.fact("status", run(new, "muster status; muster why; true")?);
    Ok(())
}

fn with_old_token(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).without_muster().unwatched().off()?;
    let [first, agent, new] = &lab.hosts[..] else { anyhow::bail!("three hosts") };
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;
    run(first, "muster up --servers 1")?;
    join(ctx, first, "", agent)?;
    Saved::from(first)?.put_on(new)?;
    let token = run(first, "muster token rotate --wait 2>/dev/null")?;
    wait_for(ctx, agent, r#"tr -d ' \n' </var/lib/muster/retired-tokens.json | grep -F '"retired":["'"#, 60)?;
    let cluster = agent.certificate().context("the agent has no cluster")?;
    let restore = || -> Result<String> {
        let said = run(new, &format!("{RESTORE} 2>&1; echo exit $?"))?;
        Ok(Vec::from_iter(said.split_whitespace()).join(" "))
    };

    // Only the agent can tell that the server runs, as if that had a new address.
    let hide = format!("ip route add blackhole {}", first.address());
    run(new, &hide)?;
    let said = restore()?;
    ensure!(said.contains("a server with the new token still runs") && said.ends_with("exit 1"), "{said}");

    first.power_cut()?;
    run(new, &hide.replace("add", "del"))?;
    let said = restore()?;
    let advice = format!("from the agent at {}: muster token show", agent.address());
    ensure!(said.contains(&advice) && said.ends_with("exit 0"), "{said}");
    ctx.fact("output", said);
    await_label(ctx, new, "saved")?;

    ctx.says(new, "token-retired", 30)?;
    std::thread::sleep(Duration::from_secs(20));
    ensure!(agent.certificate() == Some(cluster), "the agent has followed a retired token");
    ensure!(run(new, "muster token show")? != token, "the retired token has fetched the new one");

    new.write_mode(conf::TOKEN_FILE, run(agent, "muster token show")?, 0o600)?;
    run(new, "systemctl restart muster")?;
    ctx.formed(&lab, &lab.hosts[1..], 1, 240)?;
    await_label(ctx, new, "saved")?;
    run(agent, "muster discarded | grep 'No data'").map(drop)
}

fn over_empty_cluster(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).without_muster().unwatched().off()?;
    let [first, new] = &lab.hosts[..] else { anyhow::bail!("two hosts") };
    boot_bare(ctx, first)?;
    run(first, "muster up --servers 1")?;
    run(first, "muster backup now | grep 'only copy'")?;
    let saved = Saved::from(first)?;
    drill_with_little_memory(first)?;
    first.power_cut()?;

    boot_bare(ctx, new)?;
    saved.put_on(new)?;
    run(new, "muster up --servers 1")?;
    new.refuses("muster backup save --to /root/cluster.backup")?;
    new.write(
        "/root/work.json",
        r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"work","namespace":"default"}}"#,
    )?;
    run(new, "k3s kubectl create -f /root/work.json")?;
    expect_refusal(new, "may be in use")?;

    run(new, "k3s kubectl delete secret work")?;
    // With an old status or none, the empty cluster may have other servers.
    run(new, "systemctl stop muster")?;
    for spoil in [r#"sed -Ei 's/("written_unix": ?)[0-9]+/\1 1/'"#, "rm"] {
        run(new, &format!("{spoil} /run/muster/status.json"))?;
        expect_refusal(new, "other servers are unknown")?;
    }
    run(new, "systemctl start muster")?;
    wait_for(ctx, new, "muster health", 60)?;

    ctx.fact("output", run(new, RESTORE)?);
    await_label(ctx, new, "saved")?;

    // The same command takes the living cluster back to the file.
    label(new, "later")?;
    run(new, RESTORE)?;
    await_label(ctx, new, "saved")?;
    run(new, "muster discarded | grep etcd-old").map(drop)
}

fn over_three_servers(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).unwatched().up()?;
    let (first, others) = lab.hosts.split_first().context("no hosts")?;
    let saved = Saved::from(first)?;
    lab.hosts.iter().try_for_each(Host::wipe)?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;

    saved.put_on(first)?;
    expect_refusal(first, "run muster uninstall --give-up-cluster there")?;
    for host in others {
        run(host, "muster uninstall --give-up-cluster --yes")?;
    }
    wait_for(
        ctx,
        first,
        "cd /root; muster recover --from cluster.backup --give-up-cluster | grep 'add --yes'",
        30,
    )?;
    run(first, &format!("{RESTORE} --give-up-cluster"))?;

    for host in others {
        join(ctx, first, "", host)?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    await_label(ctx, &others[1], "saved")
}

/// An empty server of 2 GB has 1,257 MiB free. The command reads that from a file of its own.
fn drill_with_little_memory(server: &Host) -> Result<()> {
    for (free_mib, words) in [(1_257, "It can be restored"), (400, "verified it without k3s")] {
        server.write("/root/meminfo", format!("MemAvailable: {} kB\n", free_mib * 1_024))?;
        let said = run(
            server,
            "unshare -m sh -c 'mount --bind /root/meminfo /proc/meminfo && muster backup drill latest' 2>&1; true",
        )?;
        ensure!(said.contains(words), "with {free_mib} MiB: {said}");
    }
    Ok(())
}

fn from_spare(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).agents(1).unwatched().up()?;
    let is_server = |host: &Host| host.path("/var/lib/rancher/k3s/server/db/etcd").exists();
    let (servers, spares): (Vec<Host>, Vec<Host>) = lab.hosts.iter().cloned().partition(is_server);
    let spare = spares.first().context("no spare")?;
    label(&servers[0], "copied")?;
    run(&servers[0], "muster backup now")?;
    wait_for(ctx, spare, "ls /var/lib/muster/backups/*.muster-backup", 60)?;
    spare.refuses("muster recover --from latest --yes")?;

    servers.iter().try_for_each(Host::power_cut)?;
    wait_for(ctx, spare, "muster recover --from latest | grep 'add --yes'", 120)?;
    ctx.fact("advice", run(spare, "muster why; true")?);
    ctx.fact("output", run(spare, "muster recover --from latest --yes --wait")?);
    await_label(ctx, spare, "copied")?;

    let mut all = vec![spare.clone()];
    for index in [5, 6] {
        let new = ctx.add_host(&mut lab, index, &format!("node{index}"))?;
        boot_bare(ctx, &new)?;
        join(ctx, spare, "", &new)?;
        all.push(new);
    }
    ctx.formed(&lab, &all, 3, 180)?;
    await_label(ctx, &all[2], "copied")
}

/// Each release makes its own backup here, so that this also runs on a real k3s.
fn from_each_release(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).without_muster().unwatched().off()?;
    let [first, new] = &lab.hosts[..] else { anyhow::bail!("two hosts") };
    ctx.runs_released = true;

    let mut all = Vec::new();
    boot_bare(ctx, first)?;
    for release in RELEASES {
        all.push(save_with(first, &mixed::find_released(release)?, release)?);
    }
    first.power_cut()?;

    for (release, saved) in RELEASES.iter().zip(all) {
        new.wipe()?;
        boot_bare(ctx, new)?;
        saved.put_on(new)?;
        run(new, RESTORE).with_context(|| format!("the backup of {release}"))?;
        await_label(ctx, new, release)?;
    }
    Ok(())
}

fn save_with(server: &Host, program: &Path, word: &str) -> Result<Saved> {
    server.write_mode("/root/muster", fs::read(program)?, 0o755)?;
    run(server, "/root/muster up --servers 1")?;
    label(server, word)?;
    // The names of two backups of one second do not show their order.
    run(
        server,
        "muster backup now && cp $(ls -t /var/lib/muster/backups/*.muster-backup | head -1) /root/last",
    )?;
    Ok(Saved {
        backup: server.read("/root/last").context("no backup")?,
        token: run(server, "cat /var/lib/muster/token")?,
    })
}
