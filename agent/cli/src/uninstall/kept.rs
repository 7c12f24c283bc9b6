//! What an uninstall keeps, because it may be the only copy: the backups, the token that decrypts them, and old
//! k3s data that Muster moved aside ("discarded") earlier.
//!
//! The backups and the token move to a directory of their own, so that a later installation does not reuse
//! them. `muster adopt --undo` and the Debian package's purge do the same.

use std::path::{Path, PathBuf};

use muster_client::cli::context::Invocation;
use muster_core::types::{Known, Secret};
use muster_k3s::Paths;
use muster_report::discarded;
use muster_sys::edge::{clock, fs};

/// The directory for the kept files is in the state directory. Its name is this prefix and the time.
const PREFIX: &str = "uninstalled-";
const BACKUPS: &str = "backups";

pub(crate) struct KeptFiles {
    /// Absent on a worker, whose token decrypts nothing.
    token: Known<Secret>,
    /// Data that was moved aside earlier. It is listed before the machine leaves the cluster, because leaving moves
    /// the current data aside, too, and that data must not be kept.
    discarded: Vec<PathBuf>,
    directory: PathBuf,
}

impl KeptFiles {
    pub(crate) fn find(ctx: &Invocation, paths: &Paths) -> anyhow::Result<Self> {
        let token = match ctx.settings() {
            Ok(settings) => settings.token.cluster().cloned().map_or(Known::Absent, Known::Yes),
            Err(_) => Known::unknown("the token", "the settings cannot be used"),
        };
        Self::with_token(token, paths)
    }

    fn with_token(token: Known<Secret>, paths: &Paths) -> anyhow::Result<Self> {
        let discarded = discarded::find(&paths.data_dir)?.into_iter().map(|aside| aside.path).collect();
        let directory = paths.state_dir.join(format!("{PREFIX}{}", clock::utc_short(clock::wall_seconds())));
        Ok(Self { token, discarded, directory })
    }

    pub(super) fn describe(&self) {
        let directory = self.directory.display();
        match &self.token {
            Known::Yes(_) => paragraph!("The cluster token and any backups are kept in {directory}."),
            Known::Absent => {}
            Known::Unknown(_) => paragraph!(
                "Any backups are kept in {directory}. /etc/muster stays after all, because it cannot be loaded and may \
                 hold the token."
            ),
        }
        for path in &self.discarded {
            println!("Data that was moved aside stays: {}", path.display());
        }
        if !self.token.is_absent() || !self.discarded.is_empty() {
            println!("To delete these, too, add --purge.");
        }
    }

    /// Saves the token and moves the backups. Returns all paths that must stay, also from earlier uninstalls.
    pub(crate) fn put_aside(&self, paths: &Paths) -> anyhow::Result<Vec<PathBuf>> {
        if let Known::Yes(token) = &self.token {
            fs::create_directory(&self.directory, 0o700)?;
            let line = Secret::new(format!("{}\n", token.expose()));
            fs::write_atomic(&self.directory.join("token"), line.expose().as_bytes(), 0o600)?;
        }
        let backups = paths.state_dir.join(BACKUPS);
        if !list_names(&backups)?.is_empty() {
            fs::create_directory(&self.directory, 0o700)?;
            fs::rename(&backups, &self.directory.join(BACKUPS))?;
        }

        let mut kept = self.discarded.clone();
        // The token could not be read, so keep every file that may contain it.
        if self.token.is_unknown() {
            kept.push(paths.root.join("etc/muster"));
            kept.extend(["token", "next-token.json"].map(|name| paths.state_dir.join(name)));
        }
        let names = list_names(&paths.state_dir)?;
        kept.extend(
            names.iter().filter(|name| name.starts_with(PREFIX)).map(|name| paths.state_dir.join(name)),
        );
        kept.retain(|path| !fs::known_there(path).is_absent());
        Ok(kept)
    }
}

/// Whether this machine has backups, including those that an interrupted uninstall has already put aside.
pub(crate) fn has_backups(paths: &Paths) -> anyhow::Result<bool> {
    let has_earlier_uninstall = list_names(&paths.state_dir)?.iter().any(|name| name.starts_with(PREFIX));
    Ok(has_earlier_uninstall || !list_names(&paths.state_dir.join(BACKUPS))?.is_empty())
}

pub(crate) fn report(kept: &[PathBuf]) {
    if !kept.is_empty() {
        paragraph!(
            "These stay, and hold secrets of the cluster. Delete them before you give the machine away:"
        );
    }
    for path in kept {
        println!("  {}", path.display());
    }
}

fn list_names(directory: &Path) -> anyhow::Result<Vec<String>> {
    Ok(fs::known_names(directory).into_result()?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs::mounts::Mounts;

    use super::super::installed::{delete_except, list_muster_paths};
    use super::*;

    /// Uninstalls a Muster that has a backup. Returns the root and the new directory.
    fn uninstall(token: Known<Secret>) -> (tempfile::TempDir, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        for file in ["backups/a.muster-backup", "ledger.json", "uninstalled-1/token"] {
            let file = paths.state_dir.join(file);
            fs::create_directory(fs::directory_of(&file), 0o700).unwrap();
            fs::write_atomic(&file, b"", 0o600).unwrap();
        }
        fs::create_directory(&root.path().join("etc/muster"), 0o700).unwrap();

        let plan = KeptFiles::with_token(token, &paths).unwrap();
        let kept = plan.put_aside(&paths).unwrap();
        for file in list_muster_paths(&paths) {
            delete_except(&file, &kept, &Mounts::default()).unwrap();
        }
        assert!(plan.directory.join("backups/a.muster-backup").exists());
        assert!(paths.state_dir.join("uninstalled-1/token").exists());
        assert!(!paths.state_dir.join("ledger.json").exists());
        (root, plan.directory)
    }

    #[test]
    fn the_backups_stay_with_their_token() {
        let (root, directory) = uninstall(Known::Yes(Secret::new("correct-horse".to_owned())));
        assert_eq!(fs::read_text(&directory.join("token")).unwrap().unwrap(), "correct-horse\n");
        assert!(!root.path().join("etc/muster").exists());
    }

    #[test]
    fn a_configuration_that_cannot_be_loaded_may_hold_the_token() {
        let (root, _) = uninstall(Known::unknown("the token", "a typing error"));
        assert!(root.path().join("etc/muster").exists());
    }
}
