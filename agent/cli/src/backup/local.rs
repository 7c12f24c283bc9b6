//! Finds the backup that an operator names: in a file, on this machine, on another one, or in the store.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use muster_backup::{BackupDir, BackupHeader, Manifest, PackError, pack};
use muster_client::cli::context::Invocation;
use muster_client::cli::runtime;
use muster_core::backup::made_at;
use muster_core::config::Settings;
use muster_core::identity::BackupKey;
use muster_core::status::StatusBackup;
use muster_sys::edge::fs;

use super::{WORKER_REFUSAL, make_finder, open_store, read_contents};

/// Whether the argument is a file path, rather than `latest` or the name of a backup that Muster keeps.
pub(crate) fn is_file_path(argument: &str) -> bool {
    argument != "latest" && made_at(argument).is_none()
}

pub(crate) fn read_backup_header(file: &Path) -> anyhow::Result<BackupHeader> {
    let name = file.display();
    let found = fs::known_metadata(file).into_result()?;
    let found =
        found.with_context(|| format!("{name} is neither a file nor a name from muster backup list"))?;
    ensure!(found.is_file(), "{name} is not a file. Name the one file that muster backup save has written");
    pack::about(file).with_context(|| format!("{name} cannot be used"))
}

/// Decrypts a backup, and unpacks it if a directory is given.
pub(crate) fn open_file(
    file: &Path,
    key: &BackupKey,
    into: Option<&Path>,
) -> anyhow::Result<(BackupHeader, Manifest)> {
    match pack::open(file, key, into) {
        Err(PackError::Undecryptable) => bail!(pack::about(file)?.explain_decryption_failure(key)),
        result => Ok(result?),
    }
}

/// A backup file on this machine, possibly a temporary download.
pub(crate) struct LocalBackup {
    pub(crate) backup_dir: BackupDir,
    pub(crate) path: PathBuf,
    id: String,
    key: BackupKey,
    /// Holds a backup that was fetched only for this command.
    _scratch: Option<tempfile::TempDir>,
}

impl LocalBackup {
    pub(crate) fn get(ctx: &Invocation, settings: &Settings, argument: &str) -> anyhow::Result<Self> {
        let backup_dir = BackupDir::new(&settings.state_dir);
        if is_file_path(argument) {
            let header = read_backup_header(Path::new(argument))?;
            // The key depends on the cluster's name, and the file may be from a cluster of another name.
            let settings_of_backup = Settings { cluster: header.cluster, ..settings.clone() };
            let key = settings_of_backup.backup_key().context(WORKER_REFUSAL)?;
            return Ok(Self { backup_dir, path: argument.into(), id: header.id, key, _scratch: None });
        }

        let finder = make_finder(settings)?;
        let (id, peers) = locate_backup(ctx, settings, argument)?;
        let scratch = backup_dir.scratch_dir()?;
        let path = runtime()?.block_on(finder.find(&id, &peers, scratch.path())).map_err(|cause| {
            anyhow!("backup {id} is not on this machine, and could not be fetched: {cause:#}; see muster backup list")
        })?;
        Ok(Self { backup_dir, path, id, key: finder.key, _scratch: Some(scratch) })
    }

    /// Decrypts the backup, and unpacks it if a directory is given.
    pub(crate) fn open(&self, into: Option<&Path>) -> anyhow::Result<(BackupHeader, Manifest)> {
        let (header, manifest) = open_file(&self.path, &self.key, into)?;
        ensure!(header.id == self.id, "the file of backup {} holds {}", self.id, header.id);
        Ok((header, manifest))
    }
}

/// Resolves `latest` to a backup's name, and returns the name with the addresses of the peers that may have it.
pub(super) fn locate_backup(
    ctx: &Invocation,
    settings: &Settings,
    argument: &str,
) -> anyhow::Result<(String, Vec<SocketAddr>)> {
    let status = ctx.status().ok();
    let newest = status.as_ref().and_then(|status| status.backup.as_ref());
    let id = if argument == "latest" { find_latest(settings, newest)? } else { argument.to_owned() };

    let (Some(status), Some(newest)) = (&status, newest) else { return Ok((id, Vec::new())) };
    // The machines with the newest backup usually have the older ones, too.
    let holders = status.peers.iter().filter(|peer| peer.live && newest.on.contains(&peer.name));
    Ok((id, holders.map(|peer| SocketAddr::new(peer.address, settings.gossip_port)).collect()))
}

fn find_latest(settings: &Settings, in_status: Option<&StatusBackup>) -> anyhow::Result<String> {
    let local_backups = BackupDir::new(&settings.state_dir).list().into_result();
    let local_backups = local_backups
        .map_err(|unread| anyhow!("the latest backup is unknown: {unread}. Name one instead"))?;
    let local_backups: Vec<BackupHeader> =
        local_backups.into_iter().flatten().map(|(header, _)| header).collect();
    if let Some(id) = choose_latest(in_status, &local_backups) {
        return Ok(id.to_owned());
    }

    let store = open_store(settings)?.context(
        "there is no backup yet on a machine that answers, and backup.bucket is not set. If you have saved a \
         backup file, pass its path. To make a backup on a server: muster backup now",
    )?;
    let contents = read_contents(&store, None)?;
    Ok(contents.find_latest()?.context("there is no backup yet, and none in the bucket")?.id.clone())
}

/// The newer of the status's backup and the last local one. Both are needed, because the status learns of a local
/// backup only some seconds after it was made.
fn choose_latest<'a>(
    in_status: Option<&'a StatusBackup>,
    local_backups: &'a [BackupHeader],
) -> Option<&'a str> {
    // Both candidates are `(sequence number, name)`, so that `max` picks the newer. A backup that is also on this disk
    // is ranked by its own header.
    let elsewhere = in_status.filter(|newest| local_backups.iter().all(|header| header.id != newest.id));
    let elsewhere = elsewhere.map(|newest| (newest.sequence.unwrap_or(newest.taken_unix), &*newest.id));
    let on_disk = local_backups.last().map(|header| (header.rank().sequence, &*header.id));
    elsewhere.max(on_disk).map(|(_, id)| id)
}

#[cfg(test)]
mod tests {
    use muster_backup::pack::testing::{about, backup, key};

    use super::*;

    #[test]
    fn the_latest_backup_may_be_one_that_the_status_does_not_have_yet() {
        let in_status: StatusBackup =
            serde_json::from_str(r#"{"id": "b", "taken_unix": 1, "sequence": 5}"#).unwrap();

        assert_eq!(choose_latest(Some(&in_status), &[about("a", 6)]), Some("a"));
        assert_eq!(choose_latest(Some(&in_status), &[about("c", 4)]), Some("b"));
        assert_eq!(choose_latest(None, &[about("c", 4)]), Some("c"));
    }

    #[test]
    fn a_wrong_token_is_told_from_a_damaged_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("saved");
        backup(
            &file,
            &BackupHeader { key_mark: Some(key("right").folder_id()), ..about("a", 0) },
            "right",
            100,
        );
        let refusal = |token| open_file(&file, &key(token), None).unwrap_err().to_string();
        assert!(refusal("wrong").contains("not that of its cluster"));

        let whole = fs::read(&file).unwrap().unwrap();
        fs::write_atomic(&file, &whole[..whole.len() - 1], 0o600).unwrap();
        assert!(refusal("right").contains("damaged or cut off"));
    }
}
