//! The rows of the services that a cluster uses: a mirror, a bucket and a metadata service. All are the lab's mocks.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::Site;
use crate::host::Host;
use crate::scenarios::Context;
use crate::scenarios::backups::snapshots::{SHELF, taken};
use crate::setup::download;
use crate::setup::layer::{k3s_names, sha256};
use crate::shelf::{Files, Shelf};
use crate::{ends, probe};

const SOURCES: &str = "/etc/muster/conf.d/70-sources.toml";
const BINARY: &str = "/usr/local/bin/k3s";

/// It starts the stranger, which gets no k3s from the servers.
pub(super) fn check_mirror(ctx: &mut Context, site: &Site) -> Result<()> {
    let Site { lab, stranger, .. } = site;
    let (name, sums_name) = k3s_names();
    let directory = tempfile::tempdir()?;
    let (binary, sums) = (directory.path().join(name), directory.path().join(sums_name));
    fs::write(&binary, "another program")?;
    fs::write(&sums, format!("{}  {name}\n", sha256(&binary)?))?;

    let default_version = download::settings(None, None)?.version;
    let mut files = Files::new();
    for version in [&default_version, &lab.version] {
        files.insert(format!("/{version}/{name}"), binary.clone());
        files.insert(format!("/{version}/{sums_name}"), sums.clone());
    }
    let mirror = Shelf::open(&lab.net(), files)?;
    let settings =
        |version: &str| format!("[k3s]\nsources = [\"{}\"]\nversion = \"{version}\"\n", mirror.url);

    stranger.write(SOURCES, settings(&default_version))?;
    stranger.start()?;
    await_refusal(ctx, stranger, &format!("has SHA-256 {}", sha256(&binary)?))?;

    let true_sum = sha256(&ctx.binaries.k3s)?;
    stranger.write(SOURCES, format!("{}sha256 = \"{true_sum}\"\n", settings(&lab.version)))?;
    stranger.shell("systemctl restart muster")?;
    await_refusal(ctx, stranger, &format!("wanted {true_sum}"))?;
    ensure!(!stranger.path(BINARY).exists(), "the mirror's own program was installed");

    fs::copy(&ctx.binaries.k3s, &binary)?;
    ctx.until("the true k3s is installed", 90, || Ok(stranger.path(BINARY).exists().then_some(())))
}

fn await_refusal(ctx: &Context, host: &Host, cause: &str) -> Result<()> {
    ctx.until(&format!("the mirror's file is refused: {cause}"), 30, || {
        let log = host.journal(Some("muster.service"), &[]).unwrap_or_default();
        Ok(log.contains(cause).then_some(()))
    })
}

pub(super) fn check_bucket(ctx: &mut Context, site: &Site) -> Result<()> {
    let Site { server, spare, stranger, bucket, .. } = site;
    let (_, older_key) = store_backup(ctx, site)?;
    let (id, key) = store_backup(ctx, site)?;
    // Machines copy and upload only the latest backup again.
    store_backup(ctx, site)?;

    let stored = bucket.object(&key).context("the backup is gone")?;
    for host in [spare, stranger] {
        host.write_mode("/root/stored.backup", &stored, 0o600)?;
    }
    spare.shell("muster backup verify /root/stored.backup")?;
    let said = stranger.refuses("muster backup verify /root/stored.backup")?;
    ensure!(said.contains("token"), "the backup is refused for another reason: {said}");

    for host in [server, spare] {
        host.shell(&format!("rm -f {SHELF}/{id}.muster-backup"))?;
    }
    let verify = format!("muster backup verify {id}");
    server.shell(&verify)?;
    bucket.damage(&key);
    server.refuses(&verify)?;

    bucket.put(&key, bucket.object(&older_key).context("the older backup is gone")?);
    let said = server.refuses(&verify)?;
    ensure!(said.contains(" holds "), "an older backup is refused for another reason: {said}");

    bucket.delete(&key);
    server.refuses(&verify).map(drop)
}

/// Returns the backup's name, and its key in the bucket.
fn store_backup(ctx: &mut Context, site: &Site) -> Result<(String, String)> {
    let id = taken(ctx, &site.lab, &site.server, 2)?;
    let key = ctx.until("the bucket has the backup", 60, || {
        Ok(site.bucket.keys().into_iter().find(|key| key.contains(&id)))
    })?;
    Ok((id, key))
}

pub(super) fn check_notices(ctx: &mut Context, site: &Site) -> Result<()> {
    let Site { server, spare, worker, cloud, .. } = site;
    let give_notice = |address: String| {
        for instance in cloud.account().instances.iter_mut().filter(|one| one.address == address) {
            instance.spot_notice = Some(Instant::now());
        }
    };

    ends::declare(worker)?;
    give_notice(worker.address());
    ctx.says(worker, "left-cluster", 90)?;

    give_notice(server.address());
    give_notice(spare.address());
    ctx.says(spare, "notices-doubted", 60)?;
    // A machine follows its notice after 12 seconds. The spare may be promoted before the server hears of its notice.
    ctx.throughout(30, || {
        for host in [server, spare] {
            let has_left = host.status().is_some_and(|status| status.says("left-cluster"));
            ensure!(!has_left, "{} has left", host.name);
        }
        Ok(())
    })?;
    ctx.until("both Nodes are Ready", 60, || {
        let nodes = probe::nodes(server).unwrap_or_default();
        Ok([server, spare].iter().all(|host| nodes.get(&host.name) == Some(&true)).then_some(()))
    })
}
