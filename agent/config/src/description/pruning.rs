//! Pruning removes what an operator has deleted from a description, and nothing else. So the cluster records which
//! keys and files each description has. Those that came from anywhere else, such as a Terraform module, an image or
//! `muster config set`, stay until `muster config unset` names them.

use std::collections::BTreeSet;
use std::path::Path;

use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::{Described, Revision};
use serde_json::json;

use super::{Cluster, Description};
use crate::SetBy;
use crate::effective::{Setting, Sources, is_prunable};
use crate::files::file_kinds::{FileKind, path_of};
use crate::keys::Scope;

/// The record of the description from which a machine's files were made. It stands in for the revision's record
/// until a description is first applied, and shows which of the machine's own values are a description's.
pub const RECORD_FILE: &str = "/etc/muster/described.json";
/// Where `muster up --settings` installs a description. It sorts before the drop-in with the flags of `muster up`, so
/// those flags win.
pub const SETTINGS_DROP_IN: &str = "/etc/muster/conf.d/40-description.toml";
/// Where user-data and invitations put a description's settings, together with others.
const MERGED_SETTINGS: &str = "/etc/muster/muster.toml";

impl Description {
    /// The names that its keys and files have in a revision.
    fn list_names(&self) -> BTreeSet<String> {
        let shared = self.values.iter().filter(|(_, setting)| setting.scope == Scope::Cluster);
        let keys = shared.map(|(name, _)| plain_key(name).to_owned());
        keys.chain(self.files.iter().filter_map(|file| file.name.clone())).collect()
    }

    /// Drops the keys to which a machine with these sources gives another value, as an option of a command does.
    pub fn drop_overridden(&mut self, sources: &Sources) {
        let in_force = sources.resolve_for_cluster(&Revision::default());
        self.values
            .retain(|name, given| in_force.get(name).is_some_and(|setting| setting.value == given.value));
    }

    /// The content of [`RECORD_FILE`] on a machine that gets this description.
    pub fn render_record(&self) -> String {
        format!("{}\n", json!(Described::from([(self.name.clone(), self.list_names())])))
    }
}

impl Cluster<'_> {
    fn find_record<'a>(&'a self, revision: &'a Revision) -> &'a Described {
        if revision.described.is_empty() { &self.installed } else { &revision.described }
    }

    /// Whether a later pruning needs the record of `next`. Files that only a setting brings do not count, because
    /// they have no effect without it.
    pub fn is_record_changed(&self, current: &Revision, next: &Revision, description: &Description) -> bool {
        let list = |revision: &Revision| {
            let mut names = self.find_record(revision).get(&description.name).cloned().unwrap_or_default();
            names.retain(|name| !FileKind::of(name).is_some_and(FileKind::needs_setting));
            names
        };
        list(current) != list(next)
    }

    /// Adds the description's names to its record, and takes them from that of any other description.
    pub(super) fn record_names(&self, next: &mut Revision, description: &Description) {
        let names = description.list_names();
        let mut record = self.find_record(next).clone();
        record.retain(|_, recorded| {
            recorded.retain(|name| !names.contains(name));
            !recorded.is_empty()
        });
        record.entry(description.name.clone()).or_default().extend(names);
        next.described = record;
    }

    /// The names that the description once had, and has no longer.
    pub(super) fn list_deleted(&self, revision: &Revision, description: &Description) -> BTreeSet<String> {
        let recorded = self.find_record(revision).get(&description.name);
        recorded.map(|recorded| recorded - &description.list_names()).unwrap_or_default()
    }

    /// Removes what was deleted from the description. The revision lists it as pruned, because the machines' own
    /// files, or older user-data, would bring it back.
    pub(super) fn prune(&self, next: &mut Revision, description: &Description) {
        let mut pruned_files = next.pruned_files();
        let mut referenced_files = Vec::new();
        for name in self.list_deleted(next, description) {
            match FileKind::of(&name) {
                None => self.prune_key(next, &name),
                Some(kind) if kind.needs_setting() => referenced_files.push(name),
                Some(_) => {
                    next.files.remove(&name);
                    pruned_files.insert(name);
                }
            }
        }
        next.set_pruned_files(pruned_files);

        // A file stays for as long as anything refers to it, so a secret need not be in the description's directory.
        let mut remaining = description.list_names();
        let state = self.effective_state(next);
        for name in referenced_files {
            if path_of(description, &name).is_ok_and(|path| refers_to(&state, &path)) {
                remaining.insert(name);
            } else {
                next.files.remove(&name);
            }
        }
        next.described.insert(description.name.clone(), remaining);
    }

    /// Removes the description's value of a key. A value that it has overridden, such as a module's, comes back.
    fn prune_key(&self, next: &mut Revision, name: &str) {
        let applied_name = next.values.keys().find(|other| plain_key(other) == name).cloned();
        let applied = applied_name.and_then(|applied_name| next.values.remove(&applied_name));
        if !is_prunable(name) {
            return;
        }

        let is_from_description =
            |own: &Setting| applied.as_ref() == Some(&own.value) || self.is_installed(name, &own.origin);
        let was_overridden =
            |own: &Setting| own.origin.is_default() || !(next.is_complete() || is_from_description(own));
        let overridden = self.sources.list_own_values(name).into_iter().find(|(_, own)| was_overridden(own));
        if let Some((spelling, own)) = overridden {
            // The revision sets it, because other machines may have only the description's value in their files.
            next.values.insert(spelling, own.value);
        } else {
            next.prune_key(name);
        }
    }

    /// Whether this server has the key in this place because it was set up from a description.
    fn is_installed(&self, name: &str, origin: &SetBy) -> bool {
        let SetBy::File { path, .. } = origin else { return false };
        let is_recorded = self.installed.values().any(|names| names.contains(name));
        path == Path::new(SETTINGS_DROP_IN) || (path == Path::new(MERGED_SETTINGS) && is_recorded)
    }

    /// The keys and files that are in force with `revision`, although the description lacks them.
    pub fn list_undescribed(&self, revision: &Revision, description: &Description) -> BTreeSet<String> {
        let mut values = self.sources.resolve_for_cluster(revision);
        values.retain(|name, setting| {
            let is_own = setting.scope == Scope::Cluster && !setting.origin.is_default() && is_prunable(name);
            is_own || matches!(setting.origin, SetBy::Revision(_))
        });
        let mut files = self.effective_state(revision).files;
        files.retain(|name, _| !FileKind::of(name).is_some_and(FileKind::needs_setting));

        let keys = values.keys().map(|name| plain_key(name).to_owned());
        &BTreeSet::from_iter(keys.chain(files.into_keys())) - &description.list_names()
    }
}

/// Whether a value or a file of `state` has this path in it.
fn refers_to(state: &Revision, path: &Path) -> bool {
    let path = path.to_string_lossy();
    state.values.values().any(|value| value.to_string().contains(&*path))
        || state.files.values().any(|text| text.contains(&*path))
}
