//! Tests the store with the settings and credentials of a change, before the change begins.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use muster_backup::store::Store;
use muster_client::cli::{output, runtime};
use muster_config::Loaded;
use muster_config::files::file_kinds::path_of;
use muster_k3s::Paths;
use muster_sys::edge::fs;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Warns if the store would not work. It is no error, because a script may create the bucket or its key later.
pub(super) fn warn_of_unusable_store(before: &Loaded, after: &Loaded) {
    if !changes_store(&Paths::of(&after.settings), before, after) {
        return;
    }

    let fault =
        find_fault(after).unwrap_or_else(|cause| Some(format!("Muster cannot check the bucket: {cause:#}")));
    if let Some(fault) = fault {
        paragraph!("Warning: {fault}. The change continues. Afterwards, run: muster backup check");
    }
}

fn changes_store(paths: &Paths, before: &Loaded, after: &Loaded) -> bool {
    let Some(store) = &after.settings.backups.store else { return false };
    let mut files = store.credentials.iter().chain(&store.ca_file);

    before.settings.backups.store.as_ref() != Some(store)
        || files.any(|file| find_in_revision(paths, before, file) != find_in_revision(paths, after, file))
}

/// The content of `file` in the revision, if the revision has that file.
fn find_in_revision<'a>(paths: &Paths, loaded: &'a Loaded, file: &Path) -> Option<&'a String> {
    let is_file = |name: &str| path_of(paths, name).is_ok_and(|place| place == file);
    loaded.revision.files.iter().find(|(name, _)| is_file(name)).map(|(_, text)| text)
}

fn find_fault(after: &Loaded) -> anyhow::Result<Option<String>> {
    let paths = Paths::of(&after.settings);
    let Some(wanted) = &after.settings.backups.store else { return Ok(None) };

    // The change's files are not installed yet, so the test uses temporary copies.
    let staging = tempfile::tempdir_in(&paths.state_dir)?;
    let mut staged = wanted.clone();
    for (name, file) in [("key", &mut staged.credentials), ("authority", &mut staged.ca_file)] {
        let Some(file) = file else { continue };
        let Some(text) = find_in_revision(&paths, after, file) else { continue };

        let copy = staging.path().join(name);
        fs::write_volatile(&copy, text.as_bytes(), 0o600)?;
        // Messages show the file's real path instead of the copy's.
        output::show_path_as(&copy, file.display().to_string());
        *file = copy;
    }

    let mut settings = after.settings.clone();
    settings.backups.store = Some(staged);
    let store = Store::new(&settings)?.context("this machine lacks the cluster token")?;
    let check = runtime()?.block_on(async { tokio::time::timeout(TIMEOUT, store.check()).await });
    Ok(check.ok().context("it does not answer")?.warning(wanted).map(|why| why.detail.into_owned()))
}
