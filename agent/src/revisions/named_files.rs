//! The files that settings name: Muster's keys, k3s's flags, the arguments of its components, and registries.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_config::Loaded;
use muster_config::files::file_kinds::{DROP_INS, FileKind, REGISTRIES, path_of};
use muster_config::flag_files::{named_by_flags, named_by_registries};
use muster_config::sources::revision::{check_key, is_for_workers};
use muster_core::config::k3s_flags::is_for_agents;
use muster_core::config::revisions::Revision;
use muster_core::gossip::WantedRole;
use muster_k3s::Paths;
use muster_k3s::config::cluster_files::REPLACED;
use muster_k3s::config::config_file::read_mapping;
use muster_k3s::config::extra_files::text_for_k3s;
use muster_k3s::config::own;
use muster_sys::edge::fs;
use serde_json::Value;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedFile {
    /// The key, flag or argument that names it.
    pub(crate) setting: String,
    pub(crate) path: PathBuf,
    pub(crate) is_for_agents: bool,
}

impl NamedFile {
    /// Its name in a revision, if a revision may write to its place.
    pub(crate) fn name_in_revision(&self, paths: &Paths) -> Option<String> {
        let kind = if self.is_for_agents { FileKind::File } else { FileKind::ServerFile };
        FileKind::AuditPolicy.name_of(paths, &self.path).or_else(|| kind.name_of(paths, &self.path))
    }

    /// Whether machines usually have their own version, as of a certificate and its key.
    pub(crate) fn is_personal(&self) -> bool {
        ["cert", "key", "kubeconfig", "vpn-auth"].iter().any(|word| self.setting.contains(word))
    }
}

struct Collector<'a> {
    paths: &'a Paths,
    files: Vec<NamedFile>,
}

impl Collector<'_> {
    fn add_path(&mut self, setting: &str, value: Option<&str>, is_for_agents: bool) {
        let Some(relative) = value.and_then(|value| value.strip_prefix('/')) else { return };
        let path = self.paths.root.join(relative);

        let data = &self.paths.data_dir;
        let is_made_by_k3s = path.starts_with(data) && path.parent() != Some(&data.join("server"))
            || path == self.paths.config_dir().join("k3s.yaml");
        let is_optional = path == FileKind::Registries.place(self.paths);
        // Muster's service has temporary directories of its own.
        let is_hidden = ["tmp", "var/tmp"].iter().any(|directory| Path::new(relative).starts_with(directory));
        if is_made_by_k3s || is_optional || is_hidden {
            return;
        }

        match self.files.iter_mut().find(|file| file.path == path) {
            Some(known) => known.is_for_agents |= is_for_agents,
            None => self.files.push(NamedFile { setting: setting.to_owned(), path, is_for_agents }),
        }
    }

    fn add_flags(&mut self, flags: &BTreeMap<String, Value>, reach_agents: bool) {
        for file in named_by_flags(flags) {
            self.add_path(&file.setting, Some(file.path), reach_agents && is_for_agents(file.flag));
        }
    }

    fn add_registries(&mut self, text: &str) {
        let keys = read_mapping(text).unwrap_or_default();
        for (key, path) in keys.get("configs").into_iter().flat_map(named_by_registries) {
            self.add_path(&format!("{key} in {REGISTRIES}"), Some(path), true);
        }
    }
}

/// The registries that k3s has with a revision.
pub(super) fn read_registries(paths: &Paths, revision: &Revision) -> String {
    let own = || text_for_k3s(&FileKind::Registries.place(paths)).assume_absent("unreadable.rs reports it");
    revision.files.get(REGISTRIES).cloned().or_else(own).unwrap_or_default()
}

/// The flags of each drop-in that k3s has with a revision.
pub(super) fn read_drop_ins(paths: &Paths, revision: &Revision) -> Vec<BTreeMap<String, Value>> {
    let own = own::drop_ins(paths).into_iter().filter(|file| !is_carried(paths, revision, &file.path));
    let carried = revision.files.iter().filter(|(name, _)| name.starts_with(DROP_INS));
    own.map(|file| file.keys).chain(carried.filter_map(|(_, text)| read_mapping(text).ok())).collect()
}

pub(crate) fn list_named(paths: &Paths, loaded: &Loaded) -> Vec<NamedFile> {
    let mut collector = Collector { paths, files: Vec::new() };

    for row in &loaded.shown {
        if (row.key.ends_with("-file") || row.key == "k3s.checksums") && check_key(&row.key).is_ok() {
            collector.add_path(&row.key, row.value.as_str(), is_for_workers(&row.key, [].into_iter()));
        }
    }

    let k3s = own::with_users_keys(&loaded.settings.k3s, paths).0;
    collector.add_flags(&k3s.server_config, false);
    collector.add_flags(&k3s.agent_config, true);
    for flags in read_drop_ins(paths, &loaded.revision) {
        collector.add_flags(&flags, true);
    }

    collector.add_registries(&read_registries(paths, &loaded.revision));
    collector.files
}

pub(crate) fn is_carried(paths: &Paths, revision: &Revision, path: &Path) -> bool {
    revision.files.keys().any(|name| path_of(paths, name).is_ok_and(|place| place == path))
}

/// The files that this machine needs, now or as a server, and does not have once these settings are in force.
pub(crate) fn list_missing(paths: &Paths, loaded: &Loaded) -> Vec<NamedFile> {
    let mut files = list_named(paths, loaded);
    files.retain(|file| file.is_for_agents || loaded.settings.role != WantedRole::Agent);
    files.retain(|file| !loaded.settings.balances && !is_carried(paths, &loaded.revision, &file.path));
    if files.is_empty() {
        return files;
    }

    // A file that only an earlier revision has brought goes with that revision.
    let placed = REPLACED.read(&paths.state_dir).assume_absent("no file is removed while it is damaged");
    let brought = placed.iter().flatten().filter(|(_, original)| original.is_none());
    let leaving: Vec<PathBuf> = brought.filter_map(|(name, _)| path_of(paths, name).ok()).collect();

    files.retain(|file| leaving.contains(&file.path) || fs::known_metadata(&file.path).is_absent());
    files
}
