//! Applies the part of a backup's settings that k3s needs while it restores that backup: k3s's flags and files,
//! and the API's addresses, which must be in k3s's certificate.
//!
//! Muster's own settings follow only once the machines have approved the restored cluster, because they may refer
//! to another bucket or other peers than this machine uses for the restore.

use std::path::Path;

use muster_config::Loaded;
use muster_config::files::file_kinds::path_of;
use muster_config::sources::revision::check_key;
use muster_core::config::K3sSettings;
use muster_core::config::revisions::{Revision, Revisions};
use muster_core::types::url_host;
use muster_k3s::config::cluster_files;
use muster_sys::edge::fs;

use super::REQUEST;
use super::check::Checker;
use super::named_files::{list_missing_files, list_named_files};

/// Saves the settings of a backup and installs its files, replacing those of an earlier attempt.
pub(crate) fn apply(checker: &Checker<'_>, revisions: Option<&Revisions>) -> anyhow::Result<()> {
    let state_dir = &checker.paths.state_dir;
    // Save the whole revisions in the file `REQUEST`. The control loop applies them only once this machine has the
    // birth certificate, which is after the approval.
    match revisions {
        Some(revisions) => REQUEST.replace(state_dir, revisions)?,
        None => fs::remove(&REQUEST.path(state_dir))?,
    }

    // The empty revision removes the files of an earlier attempt.
    let mut to_install = Revision::default();
    if let Some(revisions) = revisions {
        match load_for_k3s(checker, revisions.in_force()) {
            Ok(loaded) => to_install = loaded.revision,
            Err(cause) => tracing::warn!("k3s restores the backup with this machine's settings: {cause:#}"),
        }
    }
    cluster_files::put(checker.paths, &to_install)
}

/// k3s's settings after [`apply`]. `None` if the backup has no usable settings, so this machine's own apply.
pub(crate) fn read_k3s_settings(checker: &Checker<'_>) -> anyhow::Result<Option<K3sSettings>> {
    let Some(revisions) = REQUEST.read(&checker.paths.state_dir).into_result()? else { return Ok(None) };
    let Ok(Loaded { settings, .. }) = load_for_k3s(checker, revisions.in_force()) else { return Ok(None) };

    // Use the order in which Muster writes these names later, because a difference would cause a restart.
    let api_names = settings.api_addresses.iter().map(|url| url_host(url).to_owned());
    let tls_san = api_names.chain(settings.k3s.tls_san.iter().cloned()).collect();
    Ok(Some(K3sSettings { tls_san, ..settings.k3s }))
}

/// Loads this machine's settings with only the k3s and API part of the backup's revision.
fn load_for_k3s(checker: &Checker<'_>, whole: &Revision) -> anyhow::Result<Loaded> {
    let paths = checker.paths;
    let mut part = whole.clone();
    part.values.retain(|name, _| name.starts_with("k3s.") || name.starts_with("api."));
    part.files.retain(|name, text| cluster_files::check(paths, name, text).is_ok());
    let loaded = checker.load_with(&part)?;

    // Do not overwrite a file that this machine's settings for Muster refer to, such as the bucket's key, because
    // the backup's copy may be outdated. `check_key` accepts the settings that a revision can contain.
    let is_muster_setting = |name: &str| check_key(name).is_ok() && !name.starts_with("k3s.");
    let mut muster_files = list_named_files(paths, &loaded);
    muster_files.retain(|file| is_muster_setting(&file.setting));
    let is_muster_file = |path: &Path| muster_files.iter().any(|file| file.path == path);
    part.files.retain(|name, _| path_of(paths, name).is_ok_and(|path| !is_muster_file(&path)));

    // Drop each setting whose file was lost with the machines, because k3s would never start with it.
    for lost in list_missing_files(paths, &loaded) {
        let relative_path = lost.path.strip_prefix(&paths.root)?.to_string_lossy();
        let path = lost.path.display();
        tracing::warn!("k3s restores the backup without {}, because {path} is missing", lost.setting);
        part.values.retain(|_, value| !value.to_string().contains(&*relative_path));
    }
    // The lists of what a revision prunes are values outside `k3s.` and `api.`, so `part` has lost them.
    part.copy_pruning(whole);
    checker.load_with(&part)
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::certificate;

    use super::*;
    use crate::revisions::testing::{Server, revision};

    const PROVIDER: &str =
        "k3s.server-config.kube-apiserver-arg = \"encryption-provider-config=/etc/kubernetes/keys.yaml\"\n";

    fn backed_up(values: &str, files: &[(&str, &str)]) -> Revisions {
        let proposal = Revisions::propose(None, &certificate(1).ca_hash, "a", revision(values, files), 0);
        proposal.unwrap().begin(vec![], 0).end(Ok(()))
    }

    fn read(server: &Server, file: &str) -> Option<String> {
        fs::read_text(&server.paths.root.join(file)).unwrap()
    }

    fn list_flags(server: &Server) -> Vec<String> {
        read_k3s_settings(&server.checker()).unwrap().unwrap().server_config.into_keys().collect()
    }

    #[test]
    fn k3s_gets_the_flags_and_files_of_a_backup_and_the_key_of_the_store_stays() {
        let server = Server::with_settings(
            "[backup]\nbucket = \"backups\"\ncredentials-file = \"/etc/muster/store-key\"\n",
        );
        server.write("etc/muster/store-key", "new");
        let values = format!("{PROVIDER}k3s.server-config.secrets-encryption = true\n");
        let files =
            [("server-files/etc/kubernetes/keys.yaml", "keys"), ("server-files/etc/muster/store-key", "old")];

        apply(&server.checker(), Some(&backed_up(&values, &files))).unwrap();
        assert_eq!(list_flags(&server), ["kube-apiserver-arg", "secrets-encryption"]);
        assert_eq!(read(&server, "etc/kubernetes/keys.yaml").as_deref(), Some("keys"));
        assert_eq!(read(&server, "etc/muster/store-key").as_deref(), Some("new"));

        apply(&server.checker(), None).unwrap();
        assert!(read_k3s_settings(&server.checker()).unwrap().is_none());
        assert_eq!(read(&server, "etc/kubernetes/keys.yaml"), None);
    }

    #[test]
    fn the_certificate_names_the_floating_address_from_the_first_start() {
        let server = Server::with_settings("");
        let values = "api.floating-address = \"10.0.0.100\"\nk3s.tls-san = [\"k8s.example.org\"]\n";

        apply(&server.checker(), Some(&backed_up(values, &[]))).unwrap();
        let names = read_k3s_settings(&server.checker()).unwrap().unwrap().tls_san;
        assert_eq!(names, ["10.0.0.100", "k8s.example.org"]);
    }

    #[test]
    fn a_flag_whose_file_is_lost_does_not_stop_the_restore() {
        let server = Server::with_settings("");
        let values = format!("{PROVIDER}k3s.server-config.debug = true\n");

        apply(&server.checker(), Some(&backed_up(&values, &[]))).unwrap();
        assert_eq!(list_flags(&server), ["debug"]);
    }
}
