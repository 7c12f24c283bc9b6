//! Finds the files that this machine's settings refer to, and those of them that it lacks. A revision can
//! "carry" (distribute) files to the machines, and "prune" (remove) the machines' own files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_config::Loaded;
use muster_config::files::file_kinds::{DROP_INS, REGISTRIES, path_of};
use muster_config::flag_files::{NamedFile, NamedFiles};
use muster_core::config::revisions::Revision;
use muster_core::gossip::WantedRole;
use muster_k3s::Paths;
use muster_k3s::config::cluster_files::{ORIGINALS, read_with};
use muster_k3s::config::config_file::read_mapping;
use muster_k3s::config::own;
use muster_sys::edge::fs;
use serde_json::Value;

/// The flags in each of k3s's configuration drop-ins, as they would be with this revision in force.
pub(super) fn read_drop_ins(paths: &Paths, revision: &Revision) -> Vec<BTreeMap<String, Value>> {
    let pruned: Vec<PathBuf> =
        revision.pruned_files().iter().filter_map(|name| path_of(paths, name).ok()).collect();
    let local = own::drop_ins(paths).into_iter();
    let local = local.filter(|file| !is_carried(paths, revision, &file.path) && !pruned.contains(&file.path));
    let carried = revision.files.iter().filter(|(name, _)| name.starts_with(DROP_INS));
    local.map(|file| file.keys).chain(carried.filter_map(|(_, text)| read_mapping(text).ok())).collect()
}

/// The files that Muster's settings, k3s's flags and `registries.yaml` refer to.
pub fn list_named_files(paths: &Paths, loaded: &Loaded) -> Vec<NamedFile> {
    let mut collector = NamedFiles::new(paths);
    for row in &loaded.shown {
        collector.add_key(&row.key, &row.value);
    }

    let k3s = &loaded.settings.k3s;
    // The second argument is `agents_read_flags`: only servers read `server_config`.
    collector.add_flags(&k3s.server_config, false);
    collector.add_flags(&k3s.agent_config, true);
    for flags in read_drop_ins(paths, &loaded.revision) {
        collector.add_flags(&flags, true);
    }

    collector.add_registries(&read_with(paths, &loaded.revision, REGISTRIES).unwrap_or_default());
    collector.finish()
}

pub fn is_carried(paths: &Paths, revision: &Revision, path: &Path) -> bool {
    revision.files.keys().any(|name| path_of(paths, name).is_ok_and(|place| place == path))
}

/// The files that this machine needs, now or as a server, and does not have once these settings are in force.
pub fn list_missing_files(paths: &Paths, loaded: &Loaded) -> Vec<NamedFile> {
    // A balancer only forwards API traffic and runs no k3s, so no file counts as missing there.
    if loaded.settings.is_balancer {
        return Vec::new();
    }
    let mut files = list_named_files(paths, loaded);
    files.retain(|file| file.is_for_agents || loaded.settings.role != WantedRole::Agent);
    files.retain(|file| !is_carried(paths, &loaded.revision, &file.path));
    if files.is_empty() {
        return files;
    }

    // A file that only an earlier revision carried will be removed, so it counts as missing. `ORIGINALS` records
    // what was at each path before a revision wrote there: `None` if there was no file.
    let originals =
        ORIGINALS.read(&paths.state_dir).assume_absent("no file is removed while this record is damaged");
    let added_by_revision = originals.iter().flatten().filter(|(_, original)| original.is_none());
    let to_be_removed: Vec<PathBuf> =
        added_by_revision.filter_map(|(name, _)| path_of(paths, name).ok()).collect();

    files.retain(|file| to_be_removed.contains(&file.path) || fs::known_metadata(&file.path).is_absent());
    files
}
