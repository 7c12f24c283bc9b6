//! `muster adopt --undo`: gives k3s its files back, and removes Muster's. k3s keeps running, and the same command
//! continues after an interruption.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};

use super::FIRST_SERVER_LEASE;
use crate::adopt::flags::K3sFlags;
use crate::adopt::look::{local_api, with_its_data};
use crate::adopt::originals::Originals;
use crate::adopt::service;
use crate::cli::remove::reset::stop_installed;
use crate::cli::uninstall::installed::of_muster;
use crate::cli::{DONE, Invocation, required, runtime};
use crate::edge::http::Http;
use crate::edge::systemd::{self, Init};
use crate::edge::{clock, fs};
use crate::gossip::Role;
use crate::host::{self, LocalMachine};
use crate::k3s::{K3sRole, Paths};
use crate::types::AdoptionStep;

/// The suffix under which an invitation keeps a file that it replaces.
const KEPT_BY_INVITATION: &str = ".before-invite";

#[derive(Serialize, Deserialize)]
struct Before {
    /// Muster's files and directories that were there before the adoption.
    existing: BTreeSet<PathBuf>,
    /// Whether an undo has passed its checks.
    undoing: bool,
}

fn place(paths: &Paths) -> PathBuf {
    paths.state_dir.join("before-adoption.json")
}

/// Muster's files and directories, each directory after its content.
fn musters_files(paths: &Paths) -> anyhow::Result<Vec<PathBuf>> {
    fn add(path: PathBuf, all: &mut Vec<PathBuf>) -> anyhow::Result<()> {
        if path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            let names = fs::known_names(&path).into_result()?.unwrap_or_default();
            names.iter().try_for_each(|name| add(path.join(name), all))?;
        }
        all.extend(path.symlink_metadata().is_ok().then_some(path));
        Ok(())
    }
    let mut all = Vec::new();
    let enabled = paths.root.join("etc/systemd/system/multi-user.target.wants/muster.service");
    let roots = [enabled].into_iter().chain(of_muster(paths));
    roots.filter(|root| *root != paths.state_dir).try_for_each(|root| add(root, &mut all))?;
    Ok(all)
}

/// Notes Muster's files before an adoption adds any, unless an interrupted attempt has done so.
pub(super) fn note_existing(paths: &Paths) -> anyhow::Result<()> {
    if fs::known_there(&place(paths)).into_result()?.is_none() {
        let existing = musters_files(paths)?.into_iter().collect();
        fs::create_directory(&paths.state_dir, 0o700)?;
        fs::write_json(&place(paths), &Before { existing, undoing: false })?;
    }
    Ok(())
}

pub(super) fn undo(ctx: &Invocation) -> anyhow::Result<u8> {
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    let paths = ctx.local_k3s().0.with_muster_run_from(std::env::current_exe().ok().as_deref());
    let before: Before = required(fs::known_json(&place(&paths)), "Muster has not adopted this machine")?;
    runtime()?.block_on(async {
        let was_running = init.state("muster").await.yes().is_some_and(|unit| unit.is_up());
        stop_installed(&*init, &["muster"]).await?;
        if !before.undoing
            && let Err(reason) = guard(ctx, &paths).await
        {
            if was_running {
                init.start("muster").await?;
            }
            bail!("{reason:#}. Nothing was changed");
        }
        let before = Before { undoing: true, ..before };
        fs::write_json(&place(&paths), &before)?;
        if let Err(cause) = pass_lease_on(ctx, &paths).await {
            eprintln!("The Lease kube-system/{FIRST_SERVER_LEASE} may still name this machine: {cause:#}");
        }
        remove(&*init, &paths, &before.existing)
            .await
            .context("the undo is not finished. Run this command again")
    })?;
    println!("Muster is gone from this machine, and k3s has its own files again. It was not restarted.");
    Ok(DONE)
}

/// The old files must still fit: k3s starts from them next.
async fn guard(ctx: &Invocation, paths: &Paths) -> anyhow::Result<()> {
    let Some(record) = crate::ledger::peek(&ctx.state_dir())? else { return Ok(()) };
    match record.adoption.as_ref().map(|adoption| adoption.step) {
        None if record.role().is_none() => return Ok(()),
        Some(AdoptionStep::Watching) => return Ok(()),
        Some(AdoptionStep::Done) => {}
        None => bail!("this machine has joined again since its adoption"),
        Some(_) => {
            bail!("k3s is being switched over on this machine. Wait until muster why no longer says adopting")
        }
    }
    let role = record.role().and_then(K3sRole::of).context("this machine is no member now")?;
    let saved = Originals::read(paths).required("the copies of k3s's old files are gone")?;
    ensure!(
        saved.are_of(paths, role),
        "this machine is a k3s {role} now, and its old files are for the other role"
    );
    let (http, name) = (Http::new(), service::node_name(&paths.data_dir)?);
    let node = local_api(&http, paths, role)?.node(&name).await.required("this machine has no Node")?;
    let flags = K3sFlags::of(&node).context("its Node does not list k3s's flags")?;
    let changed = saved.flags.differences(&flags).join(", ");
    ensure!(changed.is_empty(), "k3s's old files would take back later changes of these flags: {changed}");
    Ok(())
}

/// A new adoption may begin only when no server has Muster any more.
async fn pass_lease_on(ctx: &Invocation, paths: &Paths) -> anyhow::Result<()> {
    let (http, paths) = (Http::new(), &with_its_data(paths.clone(), K3sRole::Server));
    let Ok(api) = local_api(&http, paths, K3sRole::Server) else { return Ok(()) };
    let name = service::node_name(&paths.data_dir)?;
    let Some(lease) = api.lease(FIRST_SERVER_LEASE).await.into_result()?.filter(|lease| lease.holder == name)
    else {
        return Ok(());
    };
    let peers = ctx.status().map(|status| status.peers).unwrap_or_default();
    let next = peers.iter().find(|peer| peer.live && peer.role == Role::Server).map_or("", |peer| &peer.name);
    Ok(api
        .write_lease(FIRST_SERVER_LEASE, Some(&lease), next, &clock::wall_text(), Duration::from_secs(1))
        .await?)
}

async fn remove(init: &dyn Init, paths: &Paths, existing: &BTreeSet<PathBuf>) -> anyhow::Result<()> {
    Originals::read(paths).into_result()?.map_or(Ok(()), |saved| saved.put_back(paths))?;
    [K3sRole::Server, K3sRole::Agent].into_iter().try_for_each(|role| service::remove_gate(paths, role))?;
    init.reload().await?;
    let mut reports = host::revert(&mut LocalMachine::at(&paths.root, &paths.state_dir)).await?;
    reports.retain(|report| !report.succeeded());
    if !reports.is_empty() {
        eprintln!("These changes to the host were not undone:\n{}", host::render_reports(&reports));
    }
    for path in
        musters_files(paths)?.into_iter().filter(|path| !existing.contains(path) && *path != paths.muster)
    {
        let replaced = path.to_str().and_then(|name| name.strip_suffix(KEPT_BY_INVITATION)).map(Path::new);
        match replaced {
            Some(original) => fs::rename(&path, original)?,
            None if path.is_dir() && !path.is_symlink() => fs::remove_tree(&path)?,
            None => fs::remove(&path)?,
        }
    }
    init.reload().await?;
    // A directory of another name may be shared with other programs.
    match of_muster(paths).contains(&paths.state_dir) {
        true => fs::remove_tree(&paths.state_dir)?,
        false => ["ledger.json", "adopt.json"]
            .iter()
            .try_for_each(|name| fs::remove(&paths.state_dir.join(name)))?,
    }
    fs::remove(&place(paths))?;
    if !existing.contains(&paths.muster) && paths.muster != Path::new(crate::k3s::PACKAGED) {
        fs::remove(&paths.muster)?;
    }
    Ok(())
}
