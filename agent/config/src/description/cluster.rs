//! The logic of `muster config apply` and `diff`. A description is a TOML file with the settings that an operator
//! wants, plus the files that it names. This module computes the revision that makes a running cluster match
//! it. Nothing here reads a file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::{Described, Revision};
use serde_json::{Value as Json, json};

use super::{Description, MASK, is_masked};
use crate::effective::{SettingsByName, Sources};
use crate::files::content::{Flaw, check_content, check_shared_flag};
use crate::files::file_kinds::{FileKind, path_of};
use crate::items;
use crate::keys::Scope;
use crate::sources::revision::{check_key, masked};

/// Keys that only decide which machines create the cluster. A machine that was invited later does not have them.
const CREATION_KEYS: [&str; 2] = ["founders", "machines"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Keeps what the description does not mention.
    Merge,
    /// Removes what the description once had, and has no longer.
    Prune,
}

/// A running cluster, as one of its servers knows it.
pub struct Cluster<'a> {
    pub sources: &'a Sources,
    /// The server's own files, as they would be without any revision, by the names that a revision gives them.
    pub own_files: BTreeMap<String, String>,
    /// The paths of those of `own_files` that another machine needs and lacks.
    pub missing_elsewhere: BTreeSet<PathBuf>,
    /// What the server's own files have from a description. See [`super::RECORD_FILE`].
    pub installed: Described,
}

pub struct Applied {
    pub revision: Revision,
    pub warnings: Vec<String>,
}

impl Cluster<'_> {
    /// Every value and file that is in force with `revision`: its own, and those of the server's files.
    pub fn effective_state(&self, revision: &Revision) -> Revision {
        let mut values = BTreeMap::new();
        for (name, setting) in self.sources.resolve_for_cluster(revision) {
            values.insert(name, setting.value);
        }

        let mut files = self.own_files.clone();
        for name in revision.pruned_files() {
            files.remove(&name);
        }
        files.extend(revision.files.clone());
        Revision { number: revision.number, values, files, ..Revision::default() }
    }

    /// The masked values that a description of this cluster needs. The release of k3s is left out, because
    /// `muster upgrade k3s` changes it without any setting.
    pub fn list_described_values(&self, revision: &Revision) -> BTreeMap<String, Json> {
        let mut values = BTreeMap::new();
        for (name, setting) in self.sources.resolve_for_cluster(revision) {
            if matches!(setting.scope, Scope::Cluster | Scope::ForLife) && !setting.origin.is_default() {
                let value = masked(&name, &setting.value);
                values.insert(name, value);
            }
        }
        values
    }

    /// The revision that follows `current` if this description is applied.
    pub fn apply(
        &self,
        current: &Revision,
        description: &Description,
        mode: Mode,
    ) -> anyhow::Result<Applied> {
        let in_force = self.sources.resolve_for_cluster(current);
        // An empty description is more likely a failed download or template than a wish to remove everything.
        ensure!(
            mode == Mode::Merge || !description.values.is_empty(),
            "the description has no settings, so it would remove all of them"
        );

        let mut applied = Applied { revision: current.clone(), warnings: Vec::new() };
        apply_values(&mut applied, description, &in_force)?;
        self.apply_files(&mut applied, description, current)?;
        self.record_names(&mut applied.revision, description);
        if mode == Mode::Prune {
            self.prune(&mut applied.revision, description);
        }
        Ok(applied)
    }

    fn apply_files(
        &self,
        applied: &mut Applied,
        description: &Description,
        current: &Revision,
    ) -> anyhow::Result<()> {
        let in_force = self.effective_state(current).files;
        let mut changed = Vec::new();

        for file in &description.files {
            let Some(name) = &file.name else {
                applied.warnings.push(format!(
                    "{} is neither compared nor applied, because Muster does not manage {}. Change the setting to \
                     /etc/muster/{0}",
                    file.source,
                    file.path.display()
                ));
                continue;
            };

            if file.is_masked() {
                ensure!(
                    in_force.contains_key(name),
                    "{} has {MASK} in place of a file that this server does not have. Put the real file there",
                    file.source
                );
                continue;
            }

            let is_same = in_force.get(name) == Some(&file.text);
            // If the file is unchanged and no machine lacks it, avoid a needless restart.
            if is_same && restarts_k3s_when_added(name) && !self.missing_elsewhere.contains(&file.path) {
                continue;
            }
            if !is_same {
                changed.push((name, file));
            }

            // Replace whichever file of the revision goes to the same path, even under another name.
            let files = &mut applied.revision.files;
            files.retain(|other, _| !path_of(description, other).is_ok_and(|path| path == file.path));
            files.insert(name.clone(), file.text.clone());
        }

        let deleted = self.list_deleted(current, description);
        for (name, file) in changed {
            let others = applied.revision.files.keys().filter(|other| !deleted.contains(*other));
            match check_content(name, &file.text, others) {
                Err(Flaw::Ignored(part)) => applied.warnings.push(format!("{}: {part}", file.source)),
                checked => checked.with_context(|| file.source.clone())?,
            }
        }
        Ok(())
    }
}

/// Whether adding this file to the revision restarts k3s even if its content is the same. Muster restarts k3s when
/// its inputs change. These files count as inputs only once a revision has them, so adding one looks like a change.
fn restarts_k3s_when_added(name: &str) -> bool {
    FileKind::of(name)
        .is_some_and(|kind| kind.needs_setting() || matches!(kind, FileKind::Containerd | FileKind::Kubelet))
}

fn apply_values(
    applied: &mut Applied,
    description: &Description,
    in_force: &SettingsByName,
) -> anyhow::Result<()> {
    for (name, given) in &description.values {
        let current_value = in_force.get(name).map_or(&Json::Null, |setting| &setting.value);
        let place = &given.origin;

        match given.scope {
            Scope::Cluster => {
                let value = unmask(name, &given.value, current_value).with_context(|| place.to_string())?;
                insert_value(&mut applied.revision, name.clone(), value)?;
            }
            // The caller handles `k3s.version`, because only it knows which release runs.
            Scope::Upgrade => {}
            // The remaining scopes cannot be applied. Stay silent if the value is unchanged or mattered only at the
            // cluster's creation, and for `token-file`, which `muster user-data` chooses itself.
            _ if given.value == *current_value || CREATION_KEYS.contains(&&**name) || name == "token-file" => {}
            Scope::ForLife => {
                bail!("{place}: {name} is fixed for the life of a cluster, and this one has {}", masked(name, current_value));
            }
            Scope::Machine => applied.warnings.push(format!(
                "{place}: {name} describes one machine, so it only counts for machines that start with this file"
            )),
        }
    }
    Ok(())
}

/// Sets a key or a k3s flag. It replaces the flag's other spelling, too: k3s's `FLAG+` appends where `FLAG` sets.
pub fn insert_value(revision: &mut Revision, name: String, value: Json) -> anyhow::Result<()> {
    check_key(&name)?;
    if plain_key(&name).ends_with("-arg") {
        check_shared_flag(&name, &value)?;
    }

    revision.values.retain(|other, _| plain_key(other) != plain_key(&name));
    revision.values.insert(name, value);
    Ok(())
}

/// Replaces a masked value, or the masked items of a list, with the secrets that the cluster has now.
fn unmask(name: &str, given: &Json, current_value: &Json) -> anyhow::Result<Json> {
    if !is_masked(given) {
        return Ok(given.clone());
    }
    if masked(name, current_value) == *given {
        return Ok(current_value.clone());
    }

    let unknown = || format!("{name} has {MASK} in place of a secret that the cluster does not have");
    let mut list = Vec::new();
    for item in given.as_array().with_context(unknown)? {
        let matches_mask = |old: &&Json| masked(name, &json!([old])) == json!([item]);
        let real = if is_masked(item) { items(current_value).find(matches_mask) } else { Some(item) };
        list.push(real.with_context(unknown)?.clone());
    }
    Ok(list.into())
}
