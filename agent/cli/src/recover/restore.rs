//! `muster recover --from`: restores a cluster from a backup, on its servers or after the loss of all of them.
//!
//! The store's `lineage` is the backups that lead up to the cluster that ran last. All others are `foreign`. Running
//! servers also write a heartbeat to the store.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, bail};
use muster_backup::moved_volumes::MovedVolumes;
use muster_backup::pack::SNAPSHOT;
use muster_backup::snapshot;
use muster_backup::store::Store;
use muster_client::cli::FAILED;
use muster_client::cli::context::{Invocation, exit_unconfirmed};
use muster_core::backup::{BackupInfo, HEARTBEAT_SILENCE, StoreContents};
use muster_core::config::Settings;
use muster_core::decide::admission::requirements::Restore;
use muster_core::decide::recover::RecoverRequest;
use muster_core::ledger::Record;
use muster_core::order::OrderKind;
use muster_core::status::Status;
use muster_core::types::recovery::recovery_number;
use muster_k3s::Paths;
use muster_k3s::data::reset::snapshot_path;
use muster_k3s::etcd::bootstrap;
use muster_k3s::passwords::PasswordHistory;
use muster_sys::edge::clock;

use super::copy::is_copy;
use super::{RecoverArgs, alone, follow_recovery};
use crate::backup::local::{LocalBackup, is_file_path};
use crate::backup::{WORKER_REFUSAL, format_age, open_store, print_summary, read_contents, volumes};
use crate::up::arrival::follow_founding;
use muster_daemon::engine::permission::{OrderedRestore, REQUEST_LIFETIME, request_founding};
use muster_daemon::engine::requests;

/// Rolls a cluster that still has servers back to the backup `id`. It runs on one of those servers.
pub(super) fn roll_back_cluster(
    ctx: &Invocation,
    id: &str,
    args: &RecoverArgs,
    record: &Record,
    status: &Status,
) -> anyhow::Result<u8> {
    let settings = ctx.settings()?;
    let own_name = &status.node.name;
    if let Some(name) = args.survivor.as_ref().filter(|name| *name != own_name) {
        bail!("--survivor {name}: this machine is {own_name}; run it there");
    }
    let found = LocalBackup::get(ctx, &settings, id)?;
    let scratch = found.backup_dir.scratch_dir()?;
    let (header, manifest) = found.open(Some(scratch.path()))?;
    let certificate = record.certificate.as_ref().context("no certificate is known here")?;
    // A backup with another CA is of another cluster, so it cannot be a rollback of this one.
    if header.ca != certificate.ca_hash {
        return alone::restore(ctx, args, &found.path);
    }
    let passwords = PasswordHistory::of(&settings);
    let can_decrypt = manifest.can_be_decrypted_with(&passwords);
    let backup = Restore { id: &header.id, ca: &header.ca, release: &header.k3s, can_decrypt };
    backup.check(&certificate.ca_hash, &status.k3s.version).map_err(anyhow::Error::msg)?;
    print_summary(&header, &manifest);
    let age = format_age(header.taken_unix);
    print_rollback_plan(&age);
    let (source, paths) = (scratch.path().join(SNAPSHOT), Paths::of(&settings));
    let moved = volumes::find_and_print_moves(&source, &paths)?;
    if !args.yes {
        if is_file_path(id) {
            return Ok(exit_unconfirmed());
        }
        println!("\nNothing was done. To do it: muster recover --from {} --yes", header.id);
        return Ok(FAILED);
    }

    // A restore after a total loss keeps the CA, but gives the cluster a new ID.
    let predates_loss = header.cluster_id != certificate.cluster_id;
    prepare_snapshot(&source, &header.id, &paths, &passwords, status, &moved, predates_loss)?;

    let request = RecoverRequest {
        after: recovery_number(record.recovery.as_ref()),
        survivor: own_name.clone(),
        reason: format!("back to the backup of {age} ago"),
        destroyed: BTreeSet::new(),
        may_return: true,
        restores: Some(header.id),
        asked_unix: clock::wall_seconds(),
    };
    requests::submit(&settings.state_dir, &request)?;
    println!("\nMuster carries it out.");
    follow_recovery(ctx, args.wait, request.after)
}

fn print_rollback_plan(age: &str) {
    paragraph!("\nWhat is lost: every change to Kubernetes objects in the last {age}.");
    paragraph!(
        "Volumes keep their present data. A claim that is newer than the backup disappears, but its data is not \
         deleted. A claim that was deleted since may return without its data."
    );
    paragraph!(
        "What stays: the settings and files of muster config. k3s applies their manifests again. To undo a settings \
         change, too: muster config undo"
    );
    println!("The current data is moved aside on every server, not deleted.");
    println!("What happens, in this order:");
    println!("  1  the other servers are informed and move their data aside; k3s stops here");
    println!("  2  k3s restores the backup on this server alone");
    println!("  3  k3s starts; once it is ready, the others join one at a time");
    println!("The API is down for a minute or two. Agents and their pods keep running.");
}

/// Writes the snapshot that k3s will restore: a copy of `source`, adapted to the cluster as it is now.
fn prepare_snapshot(
    source: &Path,
    id: &str,
    paths: &Paths,
    passwords: &PasswordHistory,
    status: &Status,
    moved: &MovedVolumes,
    predates_loss: bool,
) -> anyhow::Result<()> {
    // k3s encrypts its bootstrap data with the server password. During a rotation this server may switch passwords
    // before the restore begins, so the data is encrypted for both the current and the newest one.
    let rekey =
        |entries| bootstrap::for_restore(entries, &[passwords.in_use(paths), passwords.newest()], passwords);

    // The servers in a backup from before a total loss no longer exist. Their objects, such as their Nodes,
    // are left out of the restore, unless a live machine has the same name.
    let mut lost_servers = if predates_loss { snapshot::list_members(source)? } else { BTreeSet::new() };
    let is_live = |name: &String| {
        *name == status.node.name || status.peers.iter().any(|peer| peer.live && peer.name == *name)
    };
    lost_servers.retain(|name| !is_live(name));
    let is_of_lost_server =
        |key: &[u8]| predates_loss && snapshot::is_stale_machine_key(key, |name| lost_servers.contains(name));
    let is_left_out = |key: &[u8]| is_of_lost_server(key) || moved.misplaced_pods.contains(key);
    snapshot::prepare(source, &snapshot_path(paths, id), &is_left_out, &moved.present_volumes, &rekey)?;
    Ok(())
}

/// The newest backup that a machine holds, if it is missing from the store and has the CA of the store's cluster.
fn find_unstored(ctx: &Invocation, settings: &Settings, contents: &StoreContents) -> Option<BackupInfo> {
    let id = ctx.status().ok()?.backup?.id;
    if contents.list_all().any(|backup| backup.id == id) {
        return None;
    }

    match LocalBackup::get(ctx, settings, &id).and_then(|copy| copy.open(None)) {
        Ok((header, _manifest)) => Some(header.info()).filter(|copy| Some(&copy.ca) == contents.ca()),
        Err(cause) => {
            paragraph!("Backup {id} is not in the bucket, and cannot be used: {cause:#}.");
            None
        }
    }
}

/// Restores after the loss of all servers. New machines restore a backup from the store together. This machine
/// restores alone if the backup is not in the store, or if the machine is a surviving agent.
pub(super) fn after_total_loss(
    ctx: &Invocation,
    id: &str,
    args: &RecoverArgs,
    record: &Record,
) -> anyhow::Result<u8> {
    let settings = ctx.settings()?;
    settings.backup_key().context(WORKER_REFUSAL)?;
    let restore_alone = |id: &str| alone::restore(ctx, args, &LocalBackup::get(ctx, &settings, id)?.path);
    let Some(store) = open_store(&settings)? else { return restore_alone(id) };

    let requested_id = (id != "latest").then_some(id);
    let Some(contents) = read_usable_contents(&store, requested_id)? else { return restore_alone(id) };

    // Choose the backup: the named one, or else the newest, which may be one that never reached the store.
    let unstored = find_unstored(ctx, &settings, &contents);
    let newest = find_newest(&contents, unstored.as_ref());
    let header = if requested_id.is_some() {
        let named = contents.list_all().chain(&unstored).find(|backup| backup.id == id);
        let Some(named) = named else { return restore_alone(id) };
        named
    } else {
        newest.with_context(|| explain_empty_lineage(&contents))?
    };
    // A surviving agent restores alone, because it would otherwise wait for new machines that may never come.
    if record.is_member() || record.restores_alone() {
        return restore_alone(&header.id);
    }

    print_restore_plan(ctx, &settings, &contents, header, newest);
    let recent_heartbeat = contents.heartbeat.as_ref().filter(|last| last.age < HEARTBEAT_SILENCE);
    if let Some(last) = recent_heartbeat {
        paragraph!(
            "A server wrote to the bucket {} s ago. If its cluster is still running, this restores a copy, which \
             never writes to the bucket.",
            last.age.as_secs()
        );
    }
    if !args.yes {
        println!("\nNothing was done. To do it: muster recover --from {} --yes", header.id);
        return Ok(FAILED);
    }

    // If the old cluster still writes its heartbeat, the restored one is only a copy.
    let is_copy = is_copy(&store, recent_heartbeat)?;
    let restore = OrderedRestore {
        backup: header.id.clone(),
        replaces: contents.restorer.as_ref().map(|restorer| restorer.node.clone()),
        is_copy,
        is_alone: false,
    };
    let reason = format!("back to backup {}", header.id);
    let era = choose_era(ctx, record, &contents, header)?;
    request_founding(&settings.run_dir, era, &reason, Some(restore))?;
    paragraph!(
        "\nAll machines that reach this one take part, for the next {} minutes. To follow it: muster why",
        REQUEST_LIFETIME.as_secs() / 60
    );
    follow_founding(ctx, OrderKind::Recover, era, args.wait)
}

/// Reads the store. `None` means that the backup must come from elsewhere: from a file, or from a machine.
fn read_usable_contents(store: &Store, requested_id: Option<&str>) -> anyhow::Result<Option<StoreContents>> {
    let wants_latest = requested_id.is_none();
    let contents = match read_contents(store, requested_id) {
        Ok(contents) => contents,
        Err(cause) if wants_latest => bail!(
            "{cause:#}. To restore without the bucket, pass a saved file, or a name from muster backup list"
        ),
        // A named backup may also be a file, or on a machine, so it does not need the store.
        Err(_) => return Ok(None),
    };
    let is_empty = contents.name_any_backup().is_none() && contents.heartbeat.is_none();
    if is_empty {
        return Ok(None);
    }
    if wants_latest && let Err(ambiguity) = contents.find_latest() {
        bail!("{ambiguity}. Nothing was done");
    }
    Ok(Some(contents))
}

/// The newest backup of the cluster that ran last, whether in the store or `unstored`.
fn find_newest<'a>(contents: &'a StoreContents, unstored: Option<&'a BackupInfo>) -> Option<&'a BackupInfo> {
    // An earlier restore may have abandoned the history that the unstored backup belongs to.
    let unstored_in_lineage =
        unstored.filter(|backup| !contents.is_given_up(backup.rank(), &backup.cluster, backup.version));
    contents.lineage.iter().chain(unstored_in_lineage).max_by_key(|backup| backup.rank())
}

fn print_restore_plan(
    ctx: &Invocation,
    settings: &Settings,
    contents: &StoreContents,
    header: &BackupInfo,
    newest: Option<&BackupInfo>,
) {
    let age = format_age(header.taken_unix);
    paragraph!("Backup {} of cluster {}: made {age} ago.", header.id, settings.cluster);
    print_caveats(contents, header, newest);
    volumes::fetch_and_print(ctx, settings, &header.id);
    volumes::print_loss_with_machines();
    println!("The waiting machines restore the cluster from it, and join one at a time.");
    paragraph!(
        "First try to power on a server of the old cluster: this machine then joins it, and nothing is \
         lost. If one returns later, there are two clusters."
    );
}

/// The era of the restored cluster. It is later than all known ones, so that an old server can see that its own
/// cluster has ended.
fn choose_era(
    ctx: &Invocation,
    record: &Record,
    contents: &StoreContents,
    header: &BackupInfo,
) -> anyhow::Result<u64> {
    let last_era = header.version.era.max(ctx.status()?.node.last_heard_era.unwrap_or_default());
    Ok(record.era.max(contents.next_era()).max(last_era.saturating_add(1)))
}

fn explain_empty_lineage(contents: &StoreContents) -> String {
    match contents.foreign.last() {
        Some(other) => format!(
            "the cluster that ran last has no backup. To restore another one: muster recover --from {}",
            other.id
        ),
        None => "there is no such backup of this cluster in the bucket: see muster backup list".to_owned(),
    }
}

/// Prints whatever in the store suggests that `chosen` is the wrong backup, or that a restore has already happened.
fn print_caveats(contents: &StoreContents, chosen: &BackupInfo, newest: Option<&BackupInfo>) {
    if let Some(newer) = newest.filter(|newest| newest.id != chosen.id) {
        println!("There is a newer one: {}.", newer.id);
    }
    if let Err(ambiguity) = contents.find_latest() {
        paragraph!("Note that {ambiguity}");
    }
    if let Some(other) = contents.foreign.iter().rfind(|other| other.ca != chosen.ca) {
        paragraph!(
            "The bucket also has backups of another cluster with this name. Its last one is {}.",
            other.id
        );
    }
    if let Some(damaged) = contents.unreadable.last().filter(|damaged| **damaged > chosen.id) {
        println!("A later one is damaged: {damaged}.");
    }
    if let Some(restorer) = &contents.restorer {
        let name = &restorer.name;
        paragraph!("{name} restored this cluster before. Continue only if that machine is destroyed, too.");
    }
}
