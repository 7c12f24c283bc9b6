//! The logic of `muster config apply` and `diff`. A description is a TOML file with the settings that an operator
//! wants, plus the files that it names. This module computes the revision that makes a running cluster match
//! it. Nothing here reads a file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::Revision;
use serde_json::{Value as Json, json};

use super::{Description, MASK, is_masked};
use crate::effective::{SettingsByName, Sources};
use crate::files::content::{Flaw, check_content, check_shared_flag};
use crate::files::file_kinds::{FileKind, path_of};
use crate::keys::Scope;
use crate::sources::revision::{check_key, masked};
use crate::{SetBy, items};

/// Keys that only decide which machines create the cluster. A machine that was invited later does not have them.
const CREATION_KEYS: [&str; 2] = ["founders", "machines"];
/// Options of `muster up` and `muster user-data` set these keys, so the description that created the cluster may lack
/// them. Pruning one by accident would demote servers or cut clients off.
const SET_BY_OPTIONS: [&str; 3] = ["servers", "api.floating-address", "k3s.tls-san"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Keeps what the description does not mention.
    Merge,
    /// Removes what the description does not mention.
    Prune,
}

/// A running cluster, as one of its servers knows it.
pub struct Cluster<'a> {
    pub sources: &'a Sources,
    /// The server's own files, as they would be without any revision, by the names that a revision gives them.
    pub own_files: BTreeMap<String, String>,
    /// The paths of those of `own_files` that another machine needs and lacks.
    pub missing_elsewhere: BTreeSet<PathBuf>,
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
        Revision { number: revision.number, values, files }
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
        let mut applied = Applied { revision: current.clone(), warnings: Vec::new() };
        if mode == Mode::Prune {
            // An empty description is more likely a failed download or template than a wish to remove everything.
            ensure!(
                !description.values.is_empty(),
                "the description has no settings, so it would remove all of them"
            );
            applied.revision.values.clear();
        }

        apply_values(&mut applied, description, &in_force)?;
        self.apply_files(&mut applied, description, current)?;
        if mode == Mode::Prune {
            self.prune_files(&mut applied.revision, description, current);
            // After pruning, machines ignore the cluster-wide settings in their own files. A machine that joined by
            // `muster invite` has the image's defaults only in its own file, so copy them into the revision.
            let image_defaults = self.sources.list_image_defaults(&applied.revision);
            applied.revision.values.extend(image_defaults);

            let after_pruning = self.sources.resolve_for_cluster(&applied.revision);
            refuse_lost_options(description, &in_force, &after_pruning)?;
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

        for (name, file) in changed {
            let others = applied.revision.files.keys().filter(|other| description.has_file(other));
            match check_content(name, &file.text, others) {
                Err(Flaw::Ignored(part)) => applied.warnings.push(format!("{}: {part}", file.source)),
                checked => checked.with_context(|| file.source.clone())?,
            }
        }
        Ok(())
    }

    /// Removes the files that the description lacks. A file that a setting still names stays, so that a secret
    /// need not be in the description's directory. The names of pruned files are remembered, because a machine
    /// with older user-data would bring them back.
    fn prune_files(&self, next: &mut Revision, description: &Description, current: &Revision) {
        next.files.retain(|name, _| {
            description.has_file(name)
                || path_of(description, name).is_ok_and(|path| description.referenced_paths.contains(&path))
        });

        let mut pruned = current.pruned_files();
        pruned.extend(self.effective_state(current).files.into_keys());
        // Only files that take effect by themselves are pruned. The others do nothing unless a setting names them.
        pruned.retain(|name| {
            FileKind::of(name).is_some_and(|kind| !kind.needs_setting()) && !description.has_file(name)
        });
        // A "complete" revision is the only source of cluster-wide settings, and lists the files to remove.
        next.make_complete(pruned);
    }
}

impl Description {
    fn has_file(&self, name: &str) -> bool {
        self.files.iter().any(|file| file.name.as_deref() == Some(name))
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

/// Fails if pruning would silently drop one of `SET_BY_OPTIONS` that the cluster was set up with.
fn refuse_lost_options(
    description: &Description,
    before: &SettingsByName,
    after: &SettingsByName,
) -> anyhow::Result<()> {
    for name in SET_BY_OPTIONS {
        let Some(old_setting) = before.get(name) else { continue };
        let stays = after.get(name).is_some_and(|next| next.value == old_setting.value);
        // A value from a revision does not come from the options with which the cluster was set up.
        let is_from_revision = matches!(old_setting.origin, SetBy::Revision(_));
        ensure!(
            stays || description.values.contains_key(name) || is_from_revision,
            "the cluster was set up with {name} = {}, which the description lacks. Add that line, so that pruning \
             does not remove it",
            old_setting.value
        );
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
