//! Compares settings: between machines, between revisions, and between a file and a running cluster.
//! Machines compare short digests, one for each "part": a section of settings, a k3s flag, or the registries.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use muster_core::config::compared::{DIGEST_LENGTH, REGISTRIES, SERVER_CONFIG, SettingsSummary, list_parts};
use muster_core::config::k3s_flags::{plain_key, procedures};
use muster_core::config::revisions::{MARKERS, Revision};
use muster_core::founding::Parameters;
use muster_core::identity::GroupToken;
use muster_core::k3s::facts::digest_of;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::keys::Key;
use super::sources::revision::masked;
use super::{Loaded, SetBy, ShownSetting, argument_name, items};

/// Keys that older versions of Muster lack. They are left out of the digests at their defaults, so that versions
/// agree.
const NEWER_KEYS: [&str; 6] = [
    "healing.fast-failover",
    "healing.forget-agents-s",
    "healing.pod-test",
    "healing.spread-add-ons",
    "healing.wait-for",
    "healing.wait-limit-s",
];
/// Settings that describe one machine, or that are compared in another way.
const UNCOMPARED: [&str; 4] = ["token-file", "node-name", "node-ip", "k3s.version"];

/// The digests of all compared parts. They are too short to reveal a secret, and settings are masked first.
pub fn digests(shown: &[ShownSetting], registries: &str) -> String {
    let text_of = |part: &str| {
        if part == REGISTRIES {
            return registries.to_owned();
        }
        read_procedure_flag(shown, part).unwrap_or_else(|| read_section(shown, part))
    };
    list_parts().map(|part| digest_of(&text_of(part))[..DIGEST_LENGTH].to_owned()).collect()
}

fn read_section(shown: &[ShownSetting], section: &str) -> String {
    let is_in_section = |row: &ShownSetting| {
        // Pools have no digest of their own, but count as labels, because every version must compute the same
        // digests.
        let has_pools = row.key == Key::Pools.name() && row.value != serde_json::json!({});
        row.key.starts_with(section) || (section == "labels" && has_pools)
    };
    let is_newer_default =
        |row: &ShownSetting| NEWER_KEYS.contains(&&*row.key) && row.origin == SetBy::Default.to_string();

    let rows = shown.iter().filter(|row| is_in_section(row) && !is_newer_default(row));
    rows.map(|row| row.value.to_string()).collect()
}

/// The servers' value of a k3s flag, or of one `argument=value` inside a flag, that only a manual procedure can
/// change. A default value counts as unset. `None` if `name` has no such procedure.
fn read_procedure_flag(shown: &[ShownSetting], name: &str) -> Option<String> {
    let procedure = procedures().find(|procedure| procedure.name() == name)?;
    let flags = shown.iter().find(|row| row.key == SERVER_CONFIG).and_then(|row| row.value.as_object());
    let flag = flags.and_then(|flags| flags.iter().find(|(flag, _)| plain_key(flag) == procedure.flag));
    let Some((_, flag_value)) = flag else { return Some(String::new()) };

    let values = items(flag_value).filter_map(Value::as_str).filter_map(|item| match procedure.argument {
        Some(argument) if argument_name(item) == argument => item.split_once('=').map(|(_, value)| value),
        Some(_) => None,
        None => Some(item),
    });
    Some(Vec::from_iter(values.filter(|value| *value != procedure.default)).join(","))
}

/// A key or a file that differs. Secrets are masked, and a file is shown only by its size, because it may hold
/// secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Difference {
    pub name: String,
    pub is_file: bool,
    pub before: Option<Value>,
    pub after: Option<Value>,
}

impl fmt::Display for Difference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match (&self.before, &self.after) {
            (Some(old), Some(new)) if self.is_file => {
                write!(out, "{name}: replaced, {old} bytes -> {new} bytes")
            }
            (Some(old), Some(new)) => write!(out, "{name}: {old} -> {new}"),
            (None, Some(new)) if self.is_file => write!(out, "{name}: {new} bytes"),
            (None, Some(new)) => write!(out, "{name}: {new}"),
            (_, None) => write!(out, "{name}: removed"),
        }
    }
}

pub fn list_differences(before: &Revision, after: &Revision) -> Vec<Difference> {
    let show = |revision: &Revision, name: &str| match (revision.files.get(name), revision.values.get(name)) {
        (Some(text), _) => Some(Value::from(text.len())),
        // A marker only lists names, so it needs no mask.
        (None, Some(names)) if MARKERS.contains(&name) => Some(names.clone()),
        (None, value) => value.map(|value| masked(name, value)),
    };

    let mut differences = Vec::new();
    for name in before.differences(after) {
        let is_file = before.files.contains_key(name) || after.files.contains_key(name);
        let (before, after) = (show(before, name), show(after, name));
        differences.push(Difference { name: name.to_owned(), is_file, before, after });
    }
    differences
}

pub fn describe_differences(before: &Revision, after: &Revision) -> Vec<String> {
    list_differences(before, after).iter().map(ToString::to_string).collect()
}

/// A machine's settings without their secrets. A server publishes them for `muster user-data --kubeconfig`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PublishedSettings {
    /// The public IDs of the token and, during a rotation, of the previous one.
    pub token_ids: Vec<String>,
    /// The masked values by their full names, without the defaults of Muster and of the image.
    pub values: BTreeMap<String, Value>,
    /// The names of the settings that the cluster's revision sets or has pruned.
    pub revised: BTreeSet<String>,
    parameters: Parameters,
    digests: String,
}

impl PublishedSettings {
    pub fn of(loaded: &Loaded) -> Self {
        let settings = &loaded.settings;
        let previous =
            settings.previous_token.clone().map(|token| GroupToken::Cluster(token).id(&settings.cluster));

        let mut values = BTreeMap::new();
        for (name, setting) in &loaded.sources.resolve_for_cluster(&loaded.revision) {
            if !setting.origin.is_default() && !UNCOMPARED.contains(&&**name) {
                values.insert(plain_key(name).to_owned(), masked(name, &setting.value));
            }
        }

        let mut revised = loaded.revision.pruned_keys();
        revised.extend(loaded.revision.values.keys().map(|name| plain_key(name).to_owned()));

        Self {
            token_ids: [settings.token_id()].into_iter().chain(previous).collect(),
            values,
            revised,
            parameters: settings.parameters(),
            // Files are not compared, so the registries count as empty.
            digests: digests(&loaded.shown, ""),
        }
    }

    pub fn for_comparison(&self) -> SettingsSummary<'_> {
        let is_healing_off = self.values.get("healing.mode").is_some_and(|mode| mode == "off");

        SettingsSummary { parameters: &self.parameters, digests: &self.digests, is_healing_off }
    }

    /// A value, or else its default.
    pub fn read_value(&self, name: &str) -> Option<Value> {
        self.values.get(name).cloned().or_else(|| Some(Key::named(name)?.default()?.json()))
    }

    /// One line for each value that differs in a `new` machine's settings, unless a revision overrides that value.
    pub fn describe_changes(&self, new: &Self) -> Vec<String> {
        let names = self.values.keys().chain(new.values.keys());
        let names: Vec<&String> = names.filter(|name| !self.revised.contains(*name)).collect();

        let with_defaults = |settings: &Self| {
            let values = names.iter().filter_map(|name| Some(((*name).clone(), settings.read_value(name)?)));
            Revision { values: values.collect(), ..Revision::default() }
        };
        describe_differences(&with_defaults(self), &with_defaults(new))
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::compared::list_differing_parts;

    use super::*;
    use crate::{Env, Flags, load};

    #[test]
    fn other_pools_count_as_other_labels() {
        let of = |value| digests(&[ShownSetting { key: "pools".into(), value, origin: String::new() }], "");

        assert_eq!(of(serde_json::json!({})), digests(&[], ""));
        let with_pool = of(serde_json::json!({ "gpu.labels": ["a=b"] }));
        assert_eq!(list_differing_parts(&with_pool, &digests(&[], ""), true), ["labels"]);
    }

    #[test]
    fn the_parts_that_differ_are_named_except_those_that_a_worker_lacks() {
        let of = |variables: &[(&str, &str)], registries| {
            let env = Env::of(
                &[&[("MUSTER_TOKEN", "correct-horse-battery-staple"), ("MUSTER_SERVERS", "1")], variables]
                    .concat(),
            );
            digests(
                &load(tempfile::tempdir().unwrap().path(), &env, &Flags::default()).unwrap().shown,
                registries,
            )
        };
        let ours = of(&[], "");
        assert!(list_differing_parts(&ours, &of(&[("MUSTER_ZONE", "b")], ""), false).is_empty());
        let theirs = of(&[("MUSTER_HEALING_MODE", "off"), ("MUSTER_BACKUP_EVERY_MIN", "77")], "mirrors: {}");
        assert_eq!(list_differing_parts(&ours, &theirs, false), ["backup", "healing", REGISTRIES]);
        assert_eq!(list_differing_parts(&ours, &theirs, true), ["healing", REGISTRIES]);
    }
}
