//! Checks and installs the files of a revision, and restores the originals when a later revision drops them. A
//! revision can also "prune" a file, which removes the machine's own copy.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use muster_config::files::file_kinds::{DROP_INS, FileKind, PACKAGED_ADD_ONS, path_of};
use muster_config::refused_k3s_keys;
use muster_core::config::k3s_flags::is_for_agents;
use muster_core::config::revisions::Revision;
use muster_core::k3s::facts::digest_of;
use muster_core::types::{Secret, brief};
use muster_sys::edge::fs::state::StateFile;
use muster_sys::edge::fs::{self, text};

use super::config_file::read_mapping;
use super::place;
use super::render::WantedFile;
use crate::Paths;

const MAX_BYTES: usize = text::MAX_TEXT_BYTES;
/// Stands in [`PLACED_DIGESTS`] instead of a digest, for a file that was pruned.
const PRUNED: &str = "pruned";

/// The original content of each file that Muster has placed or pruned; `None` if there was no such file.
/// The second argument tells an operator what happens if they delete this state file.
pub const ORIGINALS: StateFile<BTreeMap<String, Option<String>>> =
    StateFile::json("revision-files.json", "the cluster's files then stay here when a revision removes them");

/// The digest of what Muster last wrote, for each file whose local edits stay until the revision's text changes.
pub const PLACED_DIGESTS: StateFile<BTreeMap<String, String>> =
    StateFile::json("revision-placed.json", "the cluster's files then replace their edited copies here");

/// The path of a file. Fails if the file or its directory is a symbolic link.
fn path_without_links(paths: &Paths, name: &str) -> anyhow::Result<PathBuf> {
    let path = path_of(paths, name)?;
    // For a file that a setting names, check only the file: its directory may well be a link, as k3s's often is.
    let is_named_by_setting = FileKind::of(name).is_some_and(FileKind::needs_setting);
    let levels_to_check = if is_named_by_setting { 1 } else { name.split('/').count() };
    for part in path.ancestors().take(levels_to_check) {
        let is_link = fs::known_entry(part).into_result()?.is_some_and(|entry| entry.is_symlink());
        ensure!(!is_link, "{} is a link, and Muster writes through none", part.display());
    }
    Ok(path)
}

pub fn check(paths: &Paths, name: &str, text: &str) -> anyhow::Result<()> {
    path_without_links(paths, name)?;
    ensure!(text.len() <= MAX_BYTES, "{name} is larger than 1 MiB");
    let stem = name.strip_prefix(FileKind::Manifest.prefix()).and_then(|file| file.strip_suffix(".yaml"));
    let is_packaged_with_k3s = stem.is_some_and(|stem| PACKAGED_ADD_ONS.contains(&stem));
    ensure!(!is_packaged_with_k3s, "k3s overwrites {name}. Choose another name");
    if name.starts_with(DROP_INS) {
        let keys = read_mapping(text).ok().with_context(|| format!("{name} is not a list of k3s's flags"))?;
        if let Some((key, reason)) = refused_k3s_keys(&keys).into_iter().next() {
            bail!("{name} sets {}: {reason}", brief(key));
        }
        // The file reaches agents, which do not start with a flag that they do not know.
        if let Some(key) = keys.keys().find(|key| !is_for_agents(key)).map(|key| brief(key)) {
            bail!(
                "{name} sets {key}, which agents do not know. Use: muster config set k3s.server-config.{key}"
            );
        }
    }
    Ok(())
}

/// The content that the file `name` will have on this machine once the revision is in force.
pub fn read_with(paths: &Paths, revision: &Revision, name: &str) -> Option<String> {
    if revision.files.contains_key(name) || revision.pruned_files().contains(name) {
        return revision.files.get(name).cloned();
    }

    let originals =
        ORIGINALS.read(&paths.state_dir).assume_absent("while this record is damaged, `put` changes no file");
    match originals.unwrap_or_default().remove(name) {
        // The revision drops the file, so its original comes back, if it had one.
        Some(original) => text::decode(original?.as_bytes()).ok(),
        None => text::read(&path_of(paths, name).ok()?, MAX_BYTES).ok()?,
    }
}

/// Writes the files of a revision, and removes those that it prunes. An original is saved before it is replaced,
/// and forgotten only after it is restored, so this may be repeated after a crash at any point.
pub fn put(paths: &Paths, revision: &Revision) -> anyhow::Result<()> {
    let files = &revision.files;
    // Do not prune a path that is also written. Two names can have one path, because Muster's two kinds of static
    // pod share a directory.
    let mut pruned = revision.pruned_files();
    pruned.retain(|name| files.keys().all(|other| path_of(paths, other).ok() != path_of(paths, name).ok()));

    let mut placer = Placer::load(paths)?;
    for (name, original) in placer.originals.clone() {
        let is_in_revision = files.contains_key(&name) || pruned.contains(&name);
        if !is_in_revision {
            placer.restore(&name, original)?;
        }
    }
    for name in &pruned {
        placer.prune(name)?;
    }
    for (name, text) in files {
        placer.write(name, text)?;
    }
    Ok(())
}

/// Changes one file at a time, and saves each change of [`ORIGINALS`] and [`PLACED_DIGESTS`] at once.
struct Placer<'a> {
    paths: &'a Paths,
    originals: BTreeMap<String, Option<String>>,
    placed_digests: BTreeMap<String, String>,
}

impl<'a> Placer<'a> {
    fn load(paths: &'a Paths) -> anyhow::Result<Self> {
        let originals = ORIGINALS.read(&paths.state_dir).into_result()?.unwrap_or_default();
        let placed_digests = PLACED_DIGESTS.read(&paths.state_dir).into_result()?.unwrap_or_default();
        Ok(Self { paths, originals, placed_digests })
    }

    /// Puts the original back, or removes the file if it had none.
    fn restore(&mut self, name: &str, original: Option<String>) -> anyhow::Result<()> {
        let path = path_without_links(self.paths, name)?;
        if self.placed_digests.remove(name).is_some() {
            PLACED_DIGESTS.write(&self.paths.state_dir, &self.placed_digests)?;
        }
        match original {
            Some(text) => write_private(path, &text)?,
            None if fs::known_there(&path).is_absent() => {}
            None => fs::remove_synced(&path)?,
        }
        self.originals.remove(name);
        ORIGINALS.write(&self.paths.state_dir, &self.originals)?;
        Ok(())
    }

    /// Removes the machine's own copy of a file.
    fn prune(&mut self, name: &str) -> anyhow::Result<()> {
        let path = path_without_links(self.paths, name)?;
        let Some(text) = fs::read_text(&path)? else { return Ok(()) };
        // A pruned file that has reappeared is an operator's, so save it as the new original.
        let has_reappeared = self.placed_digests.get(name).is_some_and(|mark| mark == PRUNED);
        if !self.originals.contains_key(name) || has_reappeared {
            self.save_original(name, Some(text))?;
        }
        fs::remove_synced(&path)?;
        self.save_digest(name, PRUNED.to_owned())
    }

    fn write(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = path_without_links(self.paths, name)?;
        if !self.originals.contains_key(name) {
            let original = fs::read_text(&path)?;
            self.save_original(name, original)?;
        }

        // Some kinds of file keep local edits while the revision's text is the one that was last written.
        let keeps_edits = FileKind::of(name).is_some_and(FileKind::keeps_edits);
        let is_same_text = self.placed_digests.get(name).is_some_and(|placed| *placed == digest_of(text));
        if keeps_edits && is_same_text && !fs::known_there(&path).is_absent() {
            return Ok(());
        }

        fs::create_directory(fs::directory_of(&path), 0o700)?;
        write_private(path, text)?;
        if keeps_edits {
            self.save_digest(name, digest_of(text))?;
        }
        Ok(())
    }

    fn save_original(&mut self, name: &str, original: Option<String>) -> anyhow::Result<()> {
        self.originals.insert(name.to_owned(), original);
        ORIGINALS.write(&self.paths.state_dir, &self.originals)?;
        Ok(())
    }

    fn save_digest(&mut self, name: &str, digest: String) -> anyhow::Result<()> {
        self.placed_digests.insert(name.to_owned(), digest);
        PLACED_DIGESTS.write(&self.paths.state_dir, &self.placed_digests)?;
        Ok(())
    }
}

fn write_private(path: PathBuf, text: &str) -> anyhow::Result<()> {
    place::put(&[WantedFile { path, content: Secret::new(text.into()), mode: 0o600 }])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use muster_config::files::file_kinds::{AUDIT, REGISTRIES};
    use muster_core::k3s::K3sRole;

    use super::*;

    fn carrying<const N: usize>(files: [(String, String); N]) -> Revision {
        Revision { files: files.into(), ..Revision::default() }
    }

    #[test]
    fn a_pruned_file_is_removed_and_comes_back_with_an_undo() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let file = path_of(&paths, REGISTRIES).unwrap();
        for directory in [&paths.state_dir, &paths.config_dir()] {
            fs::create_directory(directory, 0o700).unwrap();
        }
        let mut pruning = Revision::default();
        pruning.make_complete([REGISTRIES.to_owned()].into());

        for own in ["from the user-data", "written again by hand"] {
            fs::write_atomic(&file, own.as_bytes(), 0o600).unwrap();
            put(&paths, &pruning).unwrap();
            assert_eq!(
                (fs::read_text(&file).unwrap(), read_with(&paths, &pruning, REGISTRIES)),
                (None, None)
            );
            assert_eq!(read_with(&paths, &Revision::default(), REGISTRIES).as_deref(), Some(own));
        }
        put(&paths, &Revision::default()).unwrap();
        assert_eq!(fs::read_text(&file).unwrap().as_deref(), Some("written again by hand"));
    }

    #[test]
    fn a_file_that_goes_back_leaves_what_was_there_before() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let read = |name| fs::read_text(&path_of(&paths, name).unwrap()).unwrap();
        for directory in [&paths.state_dir, &paths.config_dir()] {
            fs::create_directory(directory, 0o700).unwrap();
        }
        fs::write_atomic(&path_of(&paths, REGISTRIES).unwrap(), b"own", 0o600).unwrap();
        for text in ["one", "two"] {
            let files = [REGISTRIES, "manifests/app.yaml"].map(|name| (name.to_owned(), text.to_owned()));
            put(&paths, &carrying(files)).unwrap();
            assert_eq!(read(REGISTRIES).as_deref(), Some(text));
        }
        for file in [path_of(&paths, REGISTRIES).unwrap(), ORIGINALS.path(&paths.state_dir)] {
            assert_eq!(fs::known_entry(&file).yes().unwrap().mode() & 0o777, 0o600);
        }
        put(&paths, &Revision::default()).unwrap();
        assert_eq!((read(REGISTRIES).as_deref(), read("manifests/app.yaml")), (Some("own"), None));
    }

    #[test]
    fn files_stay_in_their_directories_and_follow_no_link() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        for name in ["config.yaml", "manifests/../token.yaml", "/a.yaml", "manifests/coredns.yaml"] {
            assert!(check(&paths, name, "").is_err(), "{name}");
        }
        assert!(check(&paths, "config.yaml.d/a.yaml", "debug: true\n").is_ok());
        for text in ["cluster-init: true\n", "etcd-s3-secret-key: x\n", "disable: [traefik]\n"] {
            assert!(check(&paths, "config.yaml.d/a.yaml", text).is_err(), "{text}");
        }
        let large = "#".repeat(MAX_BYTES + 1);
        assert!(check(&paths, REGISTRIES, &large[1..]).is_ok() && check(&paths, REGISTRIES, &large).is_err());
        fs::create_directory(&paths.config_dir(), 0o700).unwrap();
        std::os::unix::fs::symlink(root.path(), paths.config_dir().join("config.yaml.d")).unwrap();
        std::os::unix::fs::symlink(root.path().join("a.yaml"), paths.config_dir().join(REGISTRIES)).unwrap();
        for name in ["config.yaml.d/a.yaml", REGISTRIES, "manifests/../../a.yaml"] {
            assert!(put(&paths, &carrying([(name.to_owned(), String::new())])).is_err(), "{name}");
        }
        assert!(fs::known_there(&root.path().join("a.yaml")).is_absent());
    }

    #[test]
    fn a_key_that_was_changed_by_hand_stays_until_a_revision_changes_it() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let key = root.path().join("etc/muster/store-key");
        fs::create_directory(&paths.state_dir, 0o700).unwrap();
        let place = |text: &str| {
            put(&paths, &carrying([("server-files/etc/muster/store-key".to_owned(), text.to_owned())]))
                .unwrap();
            fs::read_text(&key).unwrap().unwrap()
        };

        assert_eq!(place("one"), "one");
        fs::write_atomic(&key, b"edited", 0o600).unwrap();
        assert_eq!(place("one"), "edited");
        assert_eq!(place("two"), "two");
        fs::remove(&key).unwrap();
        assert_eq!(place("two"), "two");
    }

    #[test]
    fn no_name_reaches_a_file_of_the_system_of_k3s_or_of_muster() {
        let paths = Paths::under(std::path::Path::new("/"));
        for name in [
            "files/etc/shadow",
            "files/etc/muster/../shadow",
            "files//etc/muster/key",
            "files/etc/muster/token",
            "files/etc/muster/conf.d/a.toml",
            "files/etc/rancher/k3s/config.yaml.d/a.yaml",
            "server-files/var/lib/rancher/k3s/server/token",
            "containerd/config.toml",
            "kubelet.conf.d/05-muster.conf",
            "registries.yaml/a",
        ] {
            assert!(path_of(&paths, name).is_err(), "{name}");
        }
        for token in
            [paths.token_file(K3sRole::Server), paths.token_file(K3sRole::Agent), paths.agent_password_file()]
        {
            assert_eq!(FileKind::File.name_of(&paths, &token), None);
        }

        for name in ["server-files/etc/muster/store-key", "containerd/certs.d/a:5000/hosts.toml", AUDIT] {
            let path = path_of(&paths, name).unwrap();
            assert_eq!(FileKind::of(name).unwrap().name_of(&paths, &path).unwrap(), name);
        }
    }
}
