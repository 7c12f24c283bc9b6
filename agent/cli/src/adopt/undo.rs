//! `muster adopt --undo`: restores k3s's original files, and removes Muster's. k3s keeps running, and the same
//! command continues after an interruption. If this server holds the adoption Lease, which prevents a second
//! adoption, the Lease passes to another server that has Muster, or is freed.
//!
//! The state file `BEFORE` lists Muster's paths that existed before the adoption, and marks an undo as begun.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use muster_client::cli::context::{Invocation, required};
use muster_client::cli::{DONE, runtime};
use muster_core::decide::admission::adoption::{OldFiles, admit_undo};
use muster_core::decide::admission::{Admitted, to};
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::k3s::lease::LeaseSeen;
use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_core::types::{Known, NodeReady, try_yes};
use muster_host::LocalMachine;
use muster_k3s::Paths;
use muster_kube::KubeApi;
use muster_sys::edge::http::Http;
use muster_sys::edge::systemd::{self, Init};
use muster_sys::edge::{clock, fs};

use super::FIRST_SERVER_LEASE;
use crate::local_k3s::LocalK3s;
use crate::remove::reset::stop_installed;
use crate::uninstall::delete;
use crate::uninstall::installed::list_muster_paths;
use crate::uninstall::kept::{self, KeptFiles};
use muster_daemon::adopt::flags::K3sFlags;
use muster_daemon::adopt::look::{local_api, with_foreign_data_dir};
use muster_daemon::adopt::originals::{BEFORE, BeforeAdoption, Originals};
use muster_daemon::adopt::service;

/// The suffix under which the script of `muster invite` saves a file that it replaces.
const INVITE_BACKUP_SUFFIX: &str = ".before-invite";
const UNFINISHED: &str = "the undo is not finished. Run this command again";

/// Muster's files and directories, each directory after its content.
fn list_muster_files(paths: &Paths) -> anyhow::Result<Vec<PathBuf>> {
    fn add(path: PathBuf, all: &mut Vec<PathBuf>) -> anyhow::Result<()> {
        let Some(found) = fs::known_entry(&path).into_result()? else { return Ok(()) };
        if found.is_dir() {
            let names = fs::known_names(&path).into_result()?.unwrap_or_default();
            names.iter().try_for_each(|name| add(path.join(name), all))?;
        }
        all.push(path);
        Ok(())
    }
    let mut all = Vec::new();
    let enablement_link = paths.root.join("etc/systemd/system/multi-user.target.wants/muster.service");
    let roots = [enablement_link].into_iter().chain(list_muster_paths(paths));
    roots.filter(|root| *root != paths.state_dir).try_for_each(|root| add(root, &mut all))?;
    Ok(all)
}

/// Lists Muster's files in `BEFORE`, before an adoption adds any. The list of an interrupted adoption is kept.
pub(super) fn note_existing(paths: &Paths) -> anyhow::Result<()> {
    if BEFORE.read(&paths.state_dir).into_result()?.is_none() {
        let existing = list_muster_files(paths)?.into_iter().collect();
        fs::create_directory(&paths.state_dir, 0o700)?;
        BEFORE.write(&paths.state_dir, &BeforeAdoption { existing, undoing: false })?;
    }
    Ok(())
}

pub(super) fn undo(ctx: &Invocation, purges: bool) -> anyhow::Result<u8> {
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    let paths = ctx.local_k3s().0.with_muster_run_from(std::env::current_exe().ok().as_deref());
    let before: BeforeAdoption =
        required(BEFORE.read(&paths.state_dir), "Muster has not adopted this machine")?;
    // Backups and their token survive the undo, unless the operator gave `--purge`.
    let to_keep =
        if !purges && kept::has_backups(&paths)? { Some(KeptFiles::find(ctx, &paths)?) } else { None };
    runtime()?.block_on(async {
        let was_running = init.state("muster").await.into_result()?.is_some_and(|unit| unit.is_up());
        // A Muster that is stopped, or knows no cluster, has no list of peers, so its status is ignored.
        let status = ctx.status().ok().filter(|status| was_running && status.certificate.is_some());
        stop_installed(&*init, &["muster"]).await?;
        let http = Http::new();
        let checked = check_undo(ctx, &http, &paths, &before, status.as_ref()).await;
        let CheckedUndo { admitted, handover } = match checked {
            Ok(checked) => checked,
            Err(reason) => {
                if was_running && !before.undoing {
                    init.start("muster").await?;
                }
                bail!("{reason:#}. Nothing was changed");
            }
        };
        let before = BeforeAdoption { undoing: true, ..before };
        BEFORE.write(&paths.state_dir, &before)?;
        if let Some(handover) = handover {
            handover.write().await.context(UNFINISHED)?;
        }
        remove_muster(&*init, &paths, &before.existing, to_keep, admitted).await.context(UNFINISHED)
    })?;
    println!("Muster is gone from this machine, and k3s has its own files again. It was not restarted.");
    Ok(DONE)
}

struct CheckedUndo<'a> {
    admitted: Admitted<to::UndoAdoption>,
    handover: Option<Handover<'a>>,
}

/// Checks that the undo is safe, and plans the handover of the Lease. Changes nothing.
async fn check_undo<'a>(
    ctx: &Invocation,
    http: &'a Http,
    paths: &Paths,
    before: &BeforeAdoption,
    status: Option<&Status>,
) -> anyhow::Result<CheckedUndo<'a>> {
    // For an undo that has passed the check before, or has no k3s file to restore. An empty record always passes.
    let admit_unchecked = || admit_undo(&Record::default(), &Known::Absent);
    let record = match muster_sys::ledger::peek(&ctx.state_dir()) {
        Ok(record) => record.unwrap_or_default(),
        Err(damage) if before.undoing || Originals::read(paths).is_absent() => {
            let admitted = admit_unchecked()?;
            warn_of_skipped_handover(&damage.into());
            return Ok(CheckedUndo { admitted, handover: None });
        }
        Err(damage) => return Err(damage.into()),
    };
    let admitted = if before.undoing {
        admit_unchecked()?
    } else {
        admit_undo(&record, &compare_old_files(&record, paths).await)?
    };

    let others = other_servers(&record, status);
    let handover = match Handover::plan(http, paths, &others).await {
        Err(cause) if others.is_empty() => {
            warn_of_skipped_handover(&cause);
            None
        }
        planned => planned.context("other servers may still run Muster, so k3s must work here first")?,
    };
    Ok(CheckedUndo { admitted, handover })
}

fn warn_of_skipped_handover(cause: &anyhow::Error) {
    eprintln!("The Lease kube-system/{FIRST_SERVER_LEASE} may still name this machine: {cause:#}");
}

/// Compares k3s's saved original files with the running k3s: are they for its role, and which flags have changed?
async fn compare_old_files(record: &Record, paths: &Paths) -> Known<OldFiles> {
    let saved = try_yes!(Originals::read(paths));
    let Some(role) =
        record.role().and_then(K3sRole::of).filter(|role| saved.were_saved_for_role(paths, *role))
    else {
        return Known::Yes(OldFiles::OfOtherRole);
    };
    let flags = async {
        let (http, name) = (Http::new(), service::node_name(&paths.data_dir)?);
        let node = local_api(&http, paths, role)?.node(&name).await.required("this machine has no Node")?;
        K3sFlags::of(&node).context("its Node does not list k3s's flags")
    };
    match flags.await {
        Ok(flags) => Known::Yes(OldFiles::OfThisRole(saved.flags.differences(&flags))),
        Err(cause) => Known::unknown("k3s's flags", format!("{cause:#}")),
    }
}

/// Whether Muster runs on another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MusterState {
    Live,
    Unknown,
    Silent,
}

/// The other servers that have had Muster: those in the status, and those that the ledger remembers.
fn other_servers(record: &Record, status: Option<&Status>) -> BTreeMap<String, MusterState> {
    let remembered =
        record.peers.values().filter(|peer| peer.voter || record.voters.contains_key(&peer.name));
    let default_state = if status.is_some() { MusterState::Silent } else { MusterState::Unknown };
    let mut servers: BTreeMap<String, MusterState> =
        remembered.map(|peer| (peer.name.clone(), default_state)).collect();
    for peer in status.iter().flat_map(|status| &status.peers).filter(|peer| peer.role == Role::Server) {
        let known = servers.entry(peer.name.clone()).or_insert(MusterState::Silent);
        if peer.live {
            *known = MusterState::Live;
        }
    }
    servers
}

/// The server that should get the Lease: one that may still have Muster, preferably a live one. A silent server has
/// no Muster any more if its Node is Ready or gone. Otherwise it may only be powered off, and return with Muster.
async fn next_holder(
    others: &BTreeMap<String, MusterState>,
    is_node_ready: impl AsyncFn(&str) -> Known<bool>,
) -> Option<&str> {
    let mut others: Vec<_> = others.iter().collect();
    others.sort_by_key(|(_, state)| **state);
    for (name, state) in others {
        let is_muster_gone = *state == MusterState::Silent
            && matches!(is_node_ready(name).await, Known::Yes(true) | Known::Absent);
        if !is_muster_gone {
            return Some(name);
        }
    }
    None
}

/// A change of the adoption Lease that this server holds. A new adoption may begin only when no server has Muster.
struct Handover<'a> {
    api: KubeApi<'a>,
    lease: LeaseSeen,
    /// Empty to free the Lease.
    new_holder: String,
}

impl<'a> Handover<'a> {
    /// `None` if this machine does not hold the Lease.
    async fn plan(
        http: &'a Http,
        paths: &Paths,
        others: &BTreeMap<String, MusterState>,
    ) -> anyhow::Result<Option<Self>> {
        let paths = &with_foreign_data_dir(paths.clone(), K3sRole::Server);
        // Only a server has this directory, and an agent never holds the Lease.
        if fs::known_there(&paths.data_dir.join("server/cred")).into_result()?.is_none() {
            return Ok(None);
        }
        let (api, name) = (local_api(http, paths, K3sRole::Server)?, service::node_name(&paths.data_dir)?);
        let lease = api.lease(FIRST_SERVER_LEASE).await.into_result()?;
        let Some(lease) = lease.filter(|lease| lease.is_held_by(&name)) else { return Ok(None) };
        let is_ready =
            async |name: &str| api.node(name).await.map(|node| node.ready == Known::Yes(NodeReady::Ready));
        let mut others = others.clone();
        others.remove(&name);
        let new_holder = next_holder(&others, is_ready).await.unwrap_or_default().to_owned();
        Ok(Some(Self { api, lease, new_holder }))
    }

    async fn write(&self) -> anyhow::Result<()> {
        let now = clock::wall_text();
        let Self { api, lease, new_holder } = self;
        Ok(api.write_lease(FIRST_SERVER_LEASE, Some(lease), new_holder, &now, Duration::from_secs(1)).await?)
    }
}

/// Restores k3s's files and the host, and deletes Muster's files, except `preexisting` and `to_keep`.
async fn remove_muster(
    init: &dyn Init,
    paths: &Paths,
    preexisting: &BTreeSet<PathBuf>,
    to_keep: Option<KeptFiles>,
    admitted: Admitted<to::UndoAdoption>,
) -> anyhow::Result<()> {
    let kept = match to_keep {
        Some(to_keep) => to_keep.put_aside(paths)?,
        None => Vec::new(),
    };
    restore_k3s_files(paths, &admitted)?;
    init.reload().await?;
    revert_host(paths).await?;
    delete_installed_files(paths, preexisting, &kept, &admitted)?;
    init.reload().await?;
    delete_state(paths, &kept, &admitted)?;

    // The binary is deleted last, so that an interrupted undo can be repeated.
    let is_packaged = paths.muster == Path::new(muster_k3s::PACKAGED_MUSTER);
    if !preexisting.contains(&paths.muster) && !is_packaged {
        fs::remove(&paths.muster)?;
    }
    kept::report(&kept);
    Ok(())
}

fn restore_k3s_files(paths: &Paths, _: &Admitted<to::UndoAdoption>) -> anyhow::Result<()> {
    if let Some(originals) = Originals::read(paths).into_result()? {
        originals.restore_all(paths)?;
    }
    service::remove_gate(paths, K3sRole::Server)?;
    service::remove_gate(paths, K3sRole::Agent)?;
    muster_k3s::data::damage::forget_password(paths)?;
    fs::remove(&muster_k3s::config::containerd::drop_in(paths))?;
    Ok(())
}

/// Undoes Muster's changes to the host, and prints those that could not be undone.
async fn revert_host(paths: &Paths) -> anyhow::Result<()> {
    let mut reports = muster_host::revert(&mut LocalMachine::at(&paths.root, &paths.state_dir)).await?;
    reports.retain(|report| !report.succeeded());
    if !reports.is_empty() {
        eprintln!("These changes to the host were not undone:\n{}", muster_host::render_reports(&reports));
    }
    Ok(())
}

/// Deletes Muster's files, except its binary. Where an invitation saved the file that it replaced, that file returns.
fn delete_installed_files(
    paths: &Paths,
    preexisting: &BTreeSet<PathBuf>,
    kept: &[PathBuf],
    _: &Admitted<to::UndoAdoption>,
) -> anyhow::Result<()> {
    for path in list_muster_files(paths)? {
        let is_kept = preexisting.contains(&path) || kept.iter().any(|kept_path| path.starts_with(kept_path));
        if is_kept || path == paths.muster {
            continue;
        }
        let replaced = path.to_str().and_then(|name| name.strip_suffix(INVITE_BACKUP_SUFFIX)).map(Path::new);
        match replaced {
            Some(original) => fs::rename(&path, original)?,
            None if fs::known_entry(&path).into_result()?.is_some_and(|found| found.is_dir()) => {
                fs::remove_tree(&path)?
            }
            None => fs::remove(&path)?,
        }
    }
    Ok(())
}

fn delete_state(paths: &Paths, kept: &[PathBuf], _: &Admitted<to::UndoAdoption>) -> anyhow::Result<()> {
    // A state directory outside Muster's usual paths may be shared with other programs, so it is not deleted whole.
    if list_muster_paths(paths).contains(&paths.state_dir) {
        delete(std::slice::from_ref(&paths.state_dir), kept)?;
    } else {
        fs::remove(&paths.state_dir.join("ledger.json"))?;
        fs::remove(&paths.state_dir.join("adopt.json"))?;
    }
    fs::remove(&BEFORE.path(&paths.state_dir))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::id;
    use muster_core::ledger::RememberedPeer;

    use super::*;

    #[tokio::test]
    async fn the_lease_is_freed_only_when_no_other_server_can_have_muster() {
        let mut record = Record::new("lab");
        let address = "10.0.0.2:7846".parse().unwrap();
        record.peers.insert(id(2), RememberedPeer { name: "node2".into(), address, voter: true });
        let holder = async |status: Option<&Status>, node: Known<bool>| {
            let others = other_servers(&record, status);
            next_holder(&others, async |_: &str| node.clone()).await.map(str::to_owned)
        };
        assert_eq!(holder(None, Known::Yes(true)).await.as_deref(), Some("node2"), "without a status");

        let mut status = muster_core::status::testing::cluster();
        status.peers.iter_mut().for_each(|peer| peer.live = peer.name != "node2");
        assert_eq!(holder(Some(&status), Known::Yes(false)).await.as_deref(), Some("node3"));
        status.peers.iter_mut().for_each(|peer| peer.live = false);
        for off in [Known::Yes(false), Known::default()] {
            assert_eq!(holder(Some(&status), off).await.as_deref(), Some("node2"));
        }
        assert_eq!(holder(Some(&status), Known::Yes(true)).await, None);
    }

    #[test]
    fn a_path_that_cannot_be_examined_is_not_absent() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        assert_eq!(list_muster_files(&paths).unwrap(), Vec::<PathBuf>::new());
        std::os::unix::fs::symlink("etc", root.path().join("etc")).unwrap();
        assert!(list_muster_files(&paths).is_err());
    }
}
