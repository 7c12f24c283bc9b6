//! `muster backup`: makes, lists, shows, tests and unpacks backups. A drill restores a backup in a local sandbox.

mod check;
mod copies;
pub(super) mod local;
pub(super) mod rehearsal;
mod save;
pub(super) mod volumes;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use muster_backup::drill::DrillResult;
use muster_backup::store::Store;
use muster_backup::verify::verify_database;
use muster_backup::{BackupDir, BackupHeader, BackupMaker, Finder, Manifest, Reason, drill, sandbox};
use muster_client::cli::context::Invocation;
use muster_client::cli::{DONE, FAILED, print_json, read_ledger_in, runtime};
use muster_core::backup::StoreContents;
use muster_core::config::Settings;
use muster_core::decide::cluster_of;
use muster_core::types::{Known, Rule, Why, brief, columns, counted, format_duration, try_yes};
use muster_k3s::config::spec::Passwords;
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, systemd};
use muster_sys::ledger;
use serde::Serialize;

use self::copies::Copies;
use self::local::{LocalBackup, locate_backup};

#[derive(Debug, Clone, clap::Subcommand)]
pub(super) enum BackupCommand {
    /// Make a backup now. Run it on a server; other machines copy the backup within seconds.
    #[command(after_help = "Example:\n  muster backup now")]
    Now,
    /// Save a backup as one encrypted file, to keep on another computer.
    ///
    /// With that file and the token, muster recover --from FILE restores the cluster on a new machine.
    #[command(
        after_help = "Examples:\n  muster backup save --to cluster.backup\n  muster backup save --to /mnt/nas/backups --ssh root@10.0.0.11"
    )]
    Save {
        /// The backup's name, or latest. If you omit it, a server makes a new backup.
        id: Option<String>,
        /// A file, which may hold an earlier backup of this cluster, or a directory, which gets one file per
        /// backup.
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
    },
    /// Record that the external database was backed up. Run this at the end of your backup job.
    #[command(after_help = "Example:\n  pg_dump ... && muster backup note")]
    Note,
    /// List the backups on this machine and in the bucket, and which machines have copies.
    #[command(after_help = "Example:\n  muster backup list")]
    List,
    /// Test the bucket by writing, reading and listing a small object, and report what does not work.
    #[command(
        after_help = "Example:\n  muster backup check\n\nExit codes: 0 the bucket supports what your settings need, 1 it does not."
    )]
    Check,
    /// Show what is in a backup.
    #[command(after_help = "Example:\n  muster backup show latest")]
    Show {
        /// The backup's name, latest, or a saved file.
        id: String,
    },
    /// Check that a backup is complete and readable.
    #[command(
        after_help = "Example:\n  muster backup verify latest\n\nExit codes: 0 it is intact, 1 it is not."
    )]
    Verify {
        /// The backup's name, latest, or a saved file.
        id: String,
    },
    /// Test a backup by restoring it in a sandbox on this machine. Muster does this every week.
    #[command(
        after_help = "Example:\n  muster backup drill latest\n\nExit codes: 0 it can be restored, 1 it cannot, or it could not be tested on this machine."
    )]
    Drill {
        /// The backup's name, or latest.
        id: String,
    },
    /// Count the objects of the sandbox that this runs in.
    #[command(hide = true)]
    Count {
        /// The sandbox's directory.
        room: PathBuf,
    },
    /// Decrypt and unpack a backup into a directory. The files contain all of the cluster's secrets.
    #[command(after_help = "Example:\n  muster backup get latest --to ./backup")]
    Get {
        /// The backup's name, latest, or a saved file.
        id: String,
        /// The directory to create.
        #[arg(long, value_name = "DIRECTORY")]
        to: PathBuf,
    },
}

#[derive(Serialize)]
struct MadeBackup<'a> {
    #[serde(flatten)]
    about: &'a BackupHeader,
    local_claims: &'a Option<BTreeMap<String, String>>,
}

#[derive(Serialize)]
struct BackupRow<'a> {
    #[serde(flatten)]
    about: &'a BackupHeader,
    bytes: u64,
    /// The machines that have a copy.
    on: Vec<String>,
}

pub(super) fn backup(ctx: &Invocation, command: BackupCommand) -> anyhow::Result<u8> {
    // `Count` runs in the drill's sandbox, which has no settings to load.
    if let BackupCommand::Count { room } = &command {
        runtime()?.block_on(sandbox::count::write_count(room))?;
        return Ok(DONE);
    }
    let settings = ctx.settings_here()?;
    match command {
        BackupCommand::Now => make_now(ctx, &settings),
        BackupCommand::Save { id, to } => save::save(ctx, &settings, id, &to),
        BackupCommand::Note => note(&settings),
        BackupCommand::List => list(ctx, &settings),
        BackupCommand::Check => check::check(ctx, &settings),
        BackupCommand::Show { id } => show(ctx, &settings, &id),
        BackupCommand::Verify { id } => verify(ctx, &settings, &id),
        BackupCommand::Drill { id } => run_drill(ctx, &settings, &id),
        BackupCommand::Count { .. } => Ok(FAILED), // Handled above.
        BackupCommand::Get { id, to } => unpack(ctx, &settings, &id, &to),
    }
}

fn show(ctx: &Invocation, settings: &Settings, id: &str) -> anyhow::Result<u8> {
    let found = LocalBackup::get(ctx, settings, id)?;
    let (about, manifest) = found.open(/* unpack into */ None)?;
    if ctx.json {
        print_json(&serde_json::json!({ "about": about, "manifest": manifest }))?;
    } else {
        print_summary(&about, &manifest);
        for (kind, count) in &manifest.objects {
            println!("{count:>8}  {}", kind_name(kind));
        }
    }
    Ok(DONE)
}

/// `muster backup get`: unpacks a backup into a new directory that only its owner can read.
fn unpack(ctx: &Invocation, settings: &Settings, id: &str, to: &Path) -> anyhow::Result<u8> {
    let found = LocalBackup::get(ctx, settings, id)?;
    std::fs::DirBuilder::new().create(to).with_context(|| format!("cannot create {}", to.display()))?;
    let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    std::fs::set_permissions(to, owner_only)?;
    let (about, manifest) = found.open(Some(to))?;
    print_summary(&about, &manifest);
    paragraph!(
        "It is in {}. It contains all of the cluster's secrets, so delete it when you are done.",
        to.display()
    );
    Ok(DONE)
}

/// The refusal message if the cluster is in an external database, which Muster neither backs up nor restores.
pub(super) fn refusal_if_external(settings: &Settings) -> Option<&'static str> {
    settings.k3s.datastore.is_some().then_some(
        "the cluster is in an external database, which is backed up and restored with its own tools: see docs/databases.md. \
         Nothing was done",
    )
}

/// The message for backup commands on a machine with a worker token.
pub(super) const WORKER_REFUSAL: &str = "this machine has a worker token, which cannot decrypt backups. Run this on a machine with the cluster token";

/// `muster backup note`: records in the external database that the operator has just backed it up.
fn note(settings: &Settings) -> anyhow::Result<u8> {
    let Some(datastore) = &settings.k3s.datastore else {
        bail!("the cluster is in k3s's own etcd, which Muster backs up by itself: see muster backup list");
    };
    let record = ledger::peek(&settings.state_dir)?;
    let certificate = record.and_then(|record| record.certificate);
    let certificate = certificate.context("this machine is in no cluster yet: see muster why")?;
    let database = muster_database::database_address(datastore)?;
    let noted = runtime()?.block_on(async {
        let found =
            try_yes!(muster_database::inspect(&database, Passwords::of(settings).server.expose()).await);
        // Never write into a database that belongs to another cluster.
        if found.cluster.as_deref().is_none_or(|uid| cluster_of(uid) != certificate.cluster_id) {
            return Known::Absent;
        }
        muster_database::record_backup_time(&database, clock::wall_seconds()).await
    });
    match noted {
        Known::Yes(()) => {
            paragraph!("Noted: {database} was backed up now. muster status shows the age of that.")
        }
        Known::Absent => bail!("{database} does not hold the cluster of this machine. Nothing was noted"),
        Known::Unknown(unread) => bail!("{unread}. Nothing was noted"),
    }
    Ok(DONE)
}

/// The warning to print if k3s's data directory was replaced while etcd still has the old files open.
fn warning_if_data_replaced(reasons: &[Why]) -> Option<&'static str> {
    reasons.iter().any(|why| why.rule == Rule::DataReplaced).then_some(
        "k3s's data directory was replaced while k3s ran. With a k3s older than v1.36.3, this backup may lack the newest \
         writes, or fail after 10 minutes. There, save your objects with kubectl get before k3s restarts.",
    )
}

pub(super) fn make_manual_backup(ctx: &Invocation, settings: &Settings) -> anyhow::Result<BackupHeader> {
    make_backup(ctx, settings, Reason::Hand)
}

fn make_backup(ctx: &Invocation, settings: &Settings, reason: Reason) -> anyhow::Result<BackupHeader> {
    let record = read_ledger_in(&settings.state_dir)?;
    let certificate = record.certificate.context("this machine is in no cluster yet: see muster why")?;
    let status = ctx.status()?;
    if let Some(warning) = warning_if_data_replaced(&status.why) {
        eprintln!("muster: {warning}");
    }
    let maker = BackupMaker::new(settings, &status.node.name).context(WORKER_REFUSAL)?;
    // A broken store must not prevent a backup.
    let maker = maker.with_store(open_store(settings).unwrap_or_default());
    maker.note_reported_sequence(&status);
    let result = runtime()?.block_on(maker.make(&Http::new(), &certificate, &status.k3s.version, reason));
    result.map_err(|cause| anyhow!("no backup was made: {cause:#}"))
}

fn make_now(ctx: &Invocation, settings: &Settings) -> anyhow::Result<u8> {
    let about = make_manual_backup(ctx, settings)?;
    let (_, manifest) = LocalBackup::get(ctx, settings, &about.id)?.open(/* unpack into */ None)?;
    if ctx.json {
        print_json(&MadeBackup { about: &about, local_claims: &manifest.local_claims })?;
        return Ok(DONE);
    }
    if settings.k3s.datastore.is_some() {
        println!("Backup {} was made and checked. It contains only the configuration.", about.id);
        paragraph!(
            "The cluster is in the database. Back that up with its own tools, then: muster backup note"
        );
    } else {
        println!("Backup {} was made and checked.", about.id);
    }
    print_omitted(&manifest);
    let has_peers = ctx.status()?.peers.iter().any(|peer| peer.live);
    if settings.backups.on && settings.backups.copies > 0 && has_peers {
        println!("Other machines are copying it. To see the copies: muster backup list");
    } else if settings.backups.on && settings.backups.store.is_some() {
        println!("Muster is uploading it to the bucket. To check that: muster backup list");
    } else {
        println!("This is the only copy. To keep one elsewhere: muster backup save --to FILE");
    }
    println!("Also keep the cluster token outside the cluster: you need it to decrypt backups.");
    Ok(DONE)
}

fn list(ctx: &Invocation, settings: &Settings) -> anyhow::Result<u8> {
    let found = BackupDir::new(&settings.state_dir).list().into_result()?.unwrap_or_default();
    let status = ctx.status().ok();
    let own_ids = found.iter().map(|(about, _)| about.id.clone()).collect();
    let copies = match &status {
        Some(status) => Copies::collect(settings, status, own_ids)?,
        None => Copies::default(),
    };
    let newest = status.and_then(|status| status.backup);
    let rows = found.iter().rev().map(|(about, bytes)| BackupRow {
        about,
        bytes: *bytes,
        on: copies.list_holders(&about.id),
    });
    let rows: Vec<BackupRow> = rows.collect();
    if ctx.json {
        print_json(&rows)?;
        return Ok(DONE);
    }
    if rows.is_empty() {
        println!("There is no backup on this machine.");
    } else {
        print_table(&rows);
    }
    if !copies.unknown.is_empty() {
        let names = copies.unknown.join(", ");
        println!("These machines did not report their backups, and may have more copies: {names}.");
    }
    if let Some(other) = newest.filter(|newest| rows.iter().all(|row| row.about.id != newest.id)) {
        println!("The newest is {}, on {}. muster backup get fetches it.", other.id, other.on.join(", "));
    }
    if let Some(store) = open_store(settings)? {
        list_store(&store)?;
    }
    Ok(DONE)
}

fn print_table(rows: &[BackupRow<'_>]) {
    let head = ["BACKUP", "AGE", "DATA VERSION", "MIB", "MADE BY", "COPIES ON"].map(str::to_owned);
    let cells = rows.iter().map(|row| {
        [
            row.about.id.clone(),
            format_age(row.about.taken_unix),
            // This is etcd's revision. A backup that holds only files has none.
            if row.about.revision == 0 { "-".to_owned() } else { row.about.revision.to_string() },
            row.bytes.div_ceil(1 << 20).to_string(),
            row.about.by.clone(),
            if row.on.is_empty() { "unknown".to_owned() } else { row.on.join(", ") },
        ]
    });
    print!("{}", columns(&std::iter::once(head).chain(cells).collect::<Vec<_>>()));
}

fn list_store(store: &Store) -> anyhow::Result<()> {
    let all = match runtime()?.block_on(store.list()) {
        Ok(all) => all,
        Err(error) => {
            println!("The bucket cannot be listed: {error}.");
            return Ok(());
        }
    };
    if all.is_empty() {
        println!("In the bucket: none");
        return Ok(());
    }

    let contents = read_contents(store, /* named backup */ None);
    let latest = match &contents {
        Ok(contents) => contents.find_latest().map_err(|ambiguity| ambiguity.to_string()),
        Err(error) => Err(format!("{error:#}")),
    };
    let is_foreign =
        |id: &str| contents.as_ref().is_ok_and(|all| all.foreign.iter().any(|backup| backup.id == id));

    println!("In the bucket: {}", counted(all.len(), "backup"));
    for backup in all.iter().rev() {
        let note = match &latest {
            Ok(Some(latest)) if latest.id == backup.id => "  latest",
            _ if is_foreign(&backup.id) => "  of another history",
            _ => "",
        };
        println!("  {}  {} MiB{note}", backup.id, backup.bytes.div_ceil(1 << 20));
    }
    if let Err(cause) = latest {
        paragraph!("None of them counts as the latest: {cause}");
    }
    Ok(())
}

/// etcd keeps some objects under historical names.
fn kind_name(key: &str) -> &str {
    match key {
        "minions" => "nodes",
        "masterleases" => "leases of API servers",
        other => other,
    }
}

pub(super) fn format_age(taken_unix: i64) -> String {
    format_duration(clock::wall_seconds().saturating_sub(taken_unix).max(0).unsigned_abs())
}

pub(super) fn print_summary(about: &BackupHeader, manifest: &Manifest) {
    let BackupHeader { id, cluster, by, k3s, .. } = about;
    let made = format!("Backup {id} of cluster {cluster}: made {} ago by {by}", format_age(about.taken_unix));
    if manifest.has_snapshot() {
        let objects: u64 = manifest.objects.values().sum();
        paragraph!("{made}, k3s {k3s}, {objects} objects.");
    } else {
        let files = manifest.files.len();
        paragraph!("{made}. It holds {files} files of configuration; the cluster is in a database.");
    }
    print_omitted(manifest);
}

fn print_omitted(manifest: &Manifest) {
    const SHOWN: usize = 10;
    for (path, cause) in manifest.omitted.iter().take(SHOWN) {
        println!("It lacks {}: {}.", brief(path), brief(cause));
    }
    let total = manifest.omitted.len();
    if total > SHOWN {
        println!("It lacks {total} files in all. For the list: muster backup show ID --output json");
    }
    volumes::print_local_claims(manifest);
}

fn run_drill(ctx: &Invocation, settings: &Settings, id: &str) -> anyhow::Result<u8> {
    let result = restore_in_sandbox(ctx, settings, id, |id| {
        paragraph!(
            "Muster restores backup {id} in a sandbox, which takes a minute, or several with gigabytes of \
             data. Nothing in it reaches the cluster."
        );
    })?;
    println!("{}", describe_drill(&result));
    Ok(if result.failed.is_none() { DONE } else { FAILED })
}

pub(super) fn describe_drill(result: &DrillResult) -> String {
    let DrillResult { objects, seconds, failed, .. } = result;
    match failed {
        None => format!("It can be restored: its API counted {objects} objects, after {seconds} s."),
        Some(cause) => format!("It cannot be restored: {cause}."),
    }
}

/// Restores a backup in a local sandbox. `announce` first gets the backup's resolved name.
pub(super) fn restore_in_sandbox(
    ctx: &Invocation,
    settings: &Settings,
    id: &str,
    announce: impl FnOnce(&str),
) -> anyhow::Result<DrillResult> {
    if let Some(cause) = refusal_if_external(settings) {
        bail!(cause);
    }
    let finder = make_finder(settings)?;
    let (id, peers) = locate_backup(ctx, settings, id)?;
    let Known::Yes(init) = systemd::detect() else { bail!("the sandbox needs systemd") };
    announce(&id);
    let result = runtime()?.block_on(drill::run(settings, &finder, &id, &peers, init.as_ref()));
    result.map_err(|cause| anyhow!("backup {id} cannot be tested on this machine: {cause:#}"))
}

fn verify(ctx: &Invocation, settings: &Settings, id: &str) -> anyhow::Result<u8> {
    let found = LocalBackup::get(ctx, settings, id)?;
    let scratch = found.backup_dir.scratch_dir()?;
    let checked = found.open(Some(scratch.path())).and_then(|(about, manifest)| {
        verify_database(scratch.path(), &about, &manifest)?;
        Ok((about, manifest))
    });
    match &checked {
        Ok((about, manifest)) if ctx.json => {
            print_json(&serde_json::json!({ "intact": true, "about": about, "manifest": manifest }))?;
        }
        Err(error) if ctx.json => {
            print_json(&serde_json::json!({ "intact": false, "problem": format!("{error:#}") }))?;
        }
        Ok((about, manifest)) => {
            print_summary(about, manifest);
            println!("It is intact, and the token decrypts it.");
        }
        Err(error) => println!("Backup {id} cannot be used: {error:#}."),
    }
    Ok(if checked.is_ok() { DONE } else { FAILED })
}

fn make_finder(settings: &Settings) -> anyhow::Result<Finder> {
    let backup_dir = BackupDir::new(&settings.state_dir);
    let key = settings.backup_key().context(WORKER_REFUSAL)?;
    Ok(Finder { backup_dir, key, store: open_store(settings)?, http: Arc::new(Http::new()) })
}

pub(super) fn open_store(settings: &Settings) -> anyhow::Result<Option<Arc<Store>>> {
    Ok(Store::new(settings)?.map(Arc::new))
}

pub(super) fn read_contents(store: &Store, named: Option<&str>) -> anyhow::Result<StoreContents> {
    Ok(runtime()?.block_on(store.read_contents(named, &mut Default::default()))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_replaced_data_begins_with_a_warning() {
        let reasons = [Why::new(Rule::Serving, "", ""), Why::new(Rule::DataReplaced, "", "")];
        assert!(warning_if_data_replaced(&reasons).is_some_and(|warning| warning.contains("kubectl get")));
        assert_eq!(warning_if_data_replaced(&reasons[..1]), None);
    }
}
