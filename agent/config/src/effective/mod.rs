//! A machine's effective configuration, with the origin of each value. [`Sources::resolve`] decides which source
//! wins: this machine's files, the values imported from the servers' files, the revision, or `override.toml`. It reads
//! no file, so a preview can call it with any revision. A revision overrides the keys that it sets, and hides the
//! machine's own values of those that it has *pruned*. A *complete* revision hides all cluster-wide values. Imported
//! values apply only to workers. A *table* is a key whose value is a map of k3s flags.

mod flags;
mod import;
mod own_values;
mod permanent;
mod pools;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::{Imported, Revision};
use muster_core::types::Why;
use serde_json::Value as Json;

pub(crate) use self::own_values::is_prunable;
use self::own_values::{extract_local_part, is_decided_by_cluster};
use super::files::content::check_shared_flag;
use super::keys::{Key, Scope, Value, ValueKind};
use super::merge::{Merged, SetBy, SourcedValue};
use super::show::displayable_key;
use super::sources::inherited::Inherited;
use super::sources::k3s_files::{OperatorsFile, PermanentFlags};
use super::sources::revision::apply_value;
use super::texts;

/// The value of one key, or of one flag in a table. The value is not masked.
#[derive(Clone)]
pub struct Setting {
    pub value: Json,
    pub origin: SetBy,
    pub(crate) scope: Scope,
}

impl fmt::Debug for Setting {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "a value from {}", self.origin)
    }
}

/// Settings by their full names, such as `servers` or `k3s.server-config.kubelet-arg`.
pub type SettingsByName = BTreeMap<String, Setting>;

/// A line in this machine's files that has no effect, because another source wins.
#[derive(Debug, Clone)]
pub struct Overridden {
    /// The full name of a key, or of one flag in a table.
    pub key: String,
    pub text: String,
    /// The file with the line.
    pub path: PathBuf,
    pub winner: SetBy,
}

/// All sources of one machine's configuration, except the revision.
#[derive(Clone, Default)]
pub struct Sources {
    /// The defaults, its files, the kernel's command line, the environment and the flags.
    pub(crate) local: Merged,
    /// The values that k3s's own files had when the machine joined. They only fill in keys that are unset.
    pub(crate) inherited: Inherited,
    /// What the cluster has taken from its servers' files.
    pub imported: Option<Imported>,
    /// The values of `override.toml`.
    pub(crate) overrides: BTreeMap<String, Json>,
    /// The operator's `config.yaml`, which has k3s flags for this machine only.
    pub(crate) k3s_file: Option<OperatorsFile>,
    /// The flags that the cluster keeps for life. They are known once this machine has been a server.
    pub(crate) permanent: Option<PermanentFlags>,
}

impl fmt::Debug for Sources {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Sources").finish_non_exhaustive()
    }
}

pub struct Effective {
    pub values: SettingsByName,
    pub overridden: Vec<Overridden>,
    /// A warning, if the configured values differ from those that the cluster keeps for life.
    pub permanent_warning: Option<Why>,
    /// Muster's own keys, as input for validation. The flags of `config.yaml` are left for k3s to judge.
    pub(crate) merged: Merged,
    /// The names that `config.yaml` adds to the API's certificate.
    own_tls_san: Vec<String>,
}

impl Effective {
    /// Writes the merged k3s flags of all layers into settings that have been validated.
    pub(crate) fn write_flags_into(&self, k3s: &mut K3sSettings) {
        for (table, table_flags) in
            [(Key::K3sServerConfig, &mut k3s.server_config), (Key::K3sAgentConfig, &mut k3s.agent_config)]
        {
            table_flags.clear();
            for (flag, setting) in flags::list_entries(&self.values, table.name()) {
                table_flags.insert(flag.to_owned(), setting.value.clone());
            }
        }

        let flags_from_settings = self.merged.table(Key::K3sServerConfig);
        let local_flags = k3s.server_config.keys().filter(|flag| !flags_from_settings.contains_key(*flag));
        k3s.local_flags = local_flags.cloned().collect();
        k3s.local_tls_san.clone_from(&self.own_tls_san);
    }
}

/// Looks a setting up by name. A flag is found with or without a trailing `+`, k3s's mark for "append".
pub fn find_setting<'a>(values: &'a SettingsByName, name: &str) -> Option<&'a Setting> {
    let name = plain_key(name);
    values.get(name).or_else(|| values.get(&format!("{name}+")))
}

impl Sources {
    /// The configuration with which this machine runs under a revision.
    pub fn resolve(&self, revision: &Revision) -> Effective {
        let mut effective = self.resolve_keys(revision, &self.overrides);
        effective.overridden = self.list_overridden(&effective, revision);

        let file = self.k3s_file.as_ref();
        for table in [Key::K3sServerConfig, Key::K3sAgentConfig] {
            flags::add_layers(&mut effective.values, table, file);
        }
        effective.own_tls_san = file.and_then(|file| file.keys.get("tls-san")).map(texts).unwrap_or_default();
        effective
    }

    /// Like [`Self::resolve`], without the layers that belong to this machine alone.
    pub fn resolve_for_cluster(&self, revision: &Revision) -> SettingsByName {
        self.resolve_keys(revision, &BTreeMap::new()).values
    }

    /// The source that hides this machine's own value of a setting, even if that source does not set it. `name` is
    /// that of the key, or of a flag in it.
    fn find_deciding_source(&self, key: Key, name: &str, revision: &Revision) -> Option<SetBy> {
        if revision.is_complete() || revision.is_key_pruned(name) {
            return is_decided_by_cluster(key).then_some(SetBy::Revision(revision.number));
        }
        (import::is_imported(key) && self.follows_import()).then_some(SetBy::Imported)
    }

    /// Each layer wins over those before it: this machine's own settings, the imported ones, the revision, and
    /// `override.toml`.
    fn resolve_keys(&self, revision: &Revision, overrides: &BTreeMap<String, Json>) -> Effective {
        let mut own = self.local.clone();
        for key in Key::ALL {
            let Some(value) = self.local.get(*key) else { continue };
            let is_hidden = |name: &str| self.find_deciding_source(*key, name, revision).is_some();
            if is_hidden(key.name()) || flatten(*key, value).keys().any(|name| is_hidden(name)) {
                own.reset(*key, extract_local_part(*key, &self.local, is_hidden));
            }
        }
        self.inherited.apply(&mut own);
        let permanent_warning =
            self.permanent.as_ref().and_then(|flags| permanent::apply_cluster_values(&mut own, flags));

        let mut layers = Vec::new();
        if let Some(imported) = &self.imported
            && self.follows_import()
            && !revision.is_complete()
        {
            layers.push((&imported.values, SetBy::Imported));
        }
        layers.push((&revision.values, SetBy::Revision(revision.number)));
        layers.push((overrides, SetBy::Override));

        let mut merged = own.clone();
        // `merged` has one origin for a whole table, but each flag in the table needs its own.
        let mut origins = BTreeMap::new();
        for (layer, origin) in layers {
            for (name, value) in layer {
                if origin == SetBy::Imported && revision.is_key_pruned(name) {
                    continue;
                }
                // Skip a value that does not fit its key. The loader has reported it, or it comes from a newer
                // Muster.
                if apply_value(&mut merged, name, value, origin.clone()).is_ok() {
                    origins.insert(name, origin.clone());
                }
            }
        }

        let mut values = SettingsByName::new();
        for key in Key::ALL {
            let Some(sourced) = merged.get(*key) else { continue };
            for (name, setting) in flatten(*key, sourced) {
                let origin = origins.get(&name).cloned().unwrap_or_else(|| own.origin(*key));
                values.insert(name, Setting { origin, ..setting });
            }
        }

        Effective { values, overridden: Vec::new(), permanent_warning, merged, own_tls_san: Vec::new() }
    }

    /// The keys that this machine overrides on purpose.
    pub fn list_overrides(&self) -> Vec<String> {
        self.overrides.keys().cloned().collect()
    }

    /// The lines of the operator's files that have no effect, each with the source that wins over it.
    fn list_overridden(&self, effective: &Effective, revision: &Revision) -> Vec<Overridden> {
        let mut lines = Vec::new();
        for key in Key::ALL {
            for layer in self.local.list_layers(*key) {
                let SetBy::File { path, .. } = &layer.origin else { continue };
                if layer.origin.is_default() {
                    continue;
                }

                for (name, line) in flatten(*key, layer) {
                    let in_force = find_setting(&effective.values, &name);
                    if let Some(winner) = self.find_winner(*key, &name, &line, in_force, revision) {
                        lines.push(Overridden::new(*key, &name, &line.origin, winner, path.clone()));
                    }
                }
            }
        }
        lines
    }

    /// The source that wins over one `line` of this machine's files. `None` if the line needs no warning.
    fn find_winner(
        &self,
        key: Key,
        name: &str,
        line: &Setting,
        in_force: Option<&Setting>,
        revision: &Revision,
    ) -> Option<SetBy> {
        let has_effect = in_force.is_some_and(|setting| setting.value == line.value);
        // A value that the cluster keeps for life has a warning of its own.
        let is_permanent = in_force.is_some_and(|setting| setting.origin == SetBy::Cluster);
        if has_effect || is_permanent {
            return None;
        }

        let deciding_source = self.find_deciding_source(key, name, revision);
        let last_local_source = self.local.origin(key);
        if deciding_source == Some(SetBy::Imported) && line.origin != last_local_source {
            // A later source on this machine has replaced the line, so the import is not the cause.
            return Some(last_local_source);
        }
        if let Some(Setting { origin, .. }) = in_force
            && (deciding_source.is_none() || matches!(origin, SetBy::Override | SetBy::Revision(_)))
        {
            return Some(origin.clone());
        }
        if deciding_source.is_some() {
            return deciding_source;
        }
        // A later table lacks the line's flag. An empty one gets no warning, because it drops all flags on purpose.
        if self.local.table(key).is_empty() { None } else { Some(last_local_source) }
    }
}

impl Overridden {
    fn new(key: Key, name: &str, line: &SetBy, winner: SetBy, path: PathBuf) -> Self {
        let name = match name.rsplit_once('.') {
            Some((table, flag)) if key.kind() == ValueKind::Table => {
                format!("{table}.{}", displayable_key(plain_key(flag)))
            }
            _ => name.to_owned(),
        };
        let advice = if matches!(winner, SetBy::Revision(_) | SetBy::Imported) {
            "Change it with muster config set, or for this machine in /etc/muster/override.toml"
        } else {
            "Set it there"
        };

        let text = format!("{name} in {line} has no effect, because {winner} overrides it. {advice}");
        Self { key: name, text, path, winner }
    }
}

/// Converts a key's value into settings by their full names. A table becomes one setting for each flag.
pub(crate) fn flatten(key: Key, sourced: &SourcedValue) -> SettingsByName {
    let origin = &sourced.origin;
    let Value::Table(table) = &sourced.value else {
        let setting = Setting { value: sourced.value.json(), origin: origin.clone(), scope: key.scope() };
        return [(key.name().to_owned(), setting)].into();
    };

    let mut settings = SettingsByName::new();
    for (flag, value) in table {
        let scope = if check_shared_flag(flag, value).is_ok() { key.scope() } else { Scope::Machine };
        let setting = Setting { value: value.clone(), origin: origin.clone(), scope };
        settings.insert(format!("{}.{flag}", key.name()), setting);
    }
    settings
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use serde_json::json;

    use super::*;
    use crate::sources::fragment::parse;

    pub(super) fn read_sources(files: &[(&str, &str)]) -> Sources {
        let mut sources = Sources::default();
        for (path, text) in files {
            sources.local.apply_file(Path::new(path), parse(Path::new(path), text).unwrap());
        }
        sources
    }

    #[test]
    fn each_flag_of_a_table_has_its_own_origin() {
        let mut sources =
            read_sources(&[("/etc/muster/muster.toml", "k3s.server-config = { a = 1, b = 1, c = 1 }")]);
        sources.overrides.insert("k3s.server-config.c".into(), json!(3));
        let values =
            [("k3s.server-config.b".into(), json!(2)), ("k3s.server-config.c".into(), json!(2))].into();

        let effective = sources.resolve(&Revision { number: 4, values, ..Revision::default() });
        for (flag, value, origin) in [
            ("a", 1, "/etc/muster/muster.toml:1"),
            ("b", 2, "revision 4"),
            ("c", 3, "/etc/muster/override.toml"),
        ] {
            let setting = find_setting(&effective.values, &format!("k3s.server-config.{flag}")).unwrap();
            assert_eq!((&setting.value, &*setting.origin.to_string()), (&json!(value), origin));
        }
    }

    #[test]
    fn a_complete_revision_hides_only_the_cluster_wide_settings_of_a_machine() {
        let local = "zone = 'a'\nseeds = ['10.0.0.1']\nhealing = { grace-s = 900, drain-s = 9 }\nbackup.bucket = 'old'\n\
                   [k3s.agent-config]\ndebug = true\nnode-taint = ['gpu:NoSchedule']\nnode-external-ip = '192.0.2.1'";
        let sources = read_sources(&[
            ("/usr/lib/muster/conf.d/image.toml", "healing.drain-s = 30"),
            ("/etc/muster/muster.toml", local),
        ]);
        let mut revision = Revision { number: 2, ..Revision::default() };
        assert!(sources.resolve(&revision).overridden.is_empty());

        revision.make_complete(BTreeSet::new());
        let effective = sources.resolve(&revision);
        for (name, value) in [
            ("zone", Some(json!("a"))),
            ("seeds", Some(json!(["10.0.0.1"]))),
            ("k3s.agent-config.node-external-ip", Some(json!("192.0.2.1"))),
            ("k3s.agent-config.node-taint", Some(json!(["gpu:NoSchedule"]))),
            ("healing.grace-s", Some(json!(300))),
            ("healing.drain-s", Some(json!(30))),
            ("backup.bucket", None),
            ("k3s.agent-config.debug", None),
        ] {
            assert_eq!(
                find_setting(&effective.values, name).map(|setting| setting.value.clone()),
                value,
                "{name}"
            );
        }

        assert!(effective.overridden.iter().all(|line| line.winner == SetBy::Revision(2)));
        let hidden = BTreeSet::from_iter(effective.overridden.iter().map(|line| &*line.key));
        assert_eq!(
            hidden,
            ["backup.bucket", "healing.drain-s", "healing.grace-s", "k3s.agent-config.debug"].into()
        );
    }
}
