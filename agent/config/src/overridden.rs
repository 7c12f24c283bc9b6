//! Finds the lines of this machine's files that have no effect, because a later source sets another value.

use std::collections::BTreeMap;
use std::path::PathBuf;

use muster_core::config::k3s_flags::plain_key;
use serde_json::Value as Json;

use super::keys::{Key, Value};
use super::merge::{Merged, Set, SetBy};
use super::show::key_of;

#[derive(Debug, Clone)]
pub struct Overridden {
    /// The full name of a key, or of one flag in a table.
    pub key: String,
    pub text: String,
    /// The file with the line.
    pub path: PathBuf,
    pub is_by_revision: bool,
}

/// The values by their full names. A table has one for each flag.
fn list_values(key: Key, set: &Set) -> BTreeMap<String, Json> {
    let Value::Table(table) = &set.value else { return [(key.name().to_owned(), set.value.json())].into() };
    let full_name = |flag: &str| format!("{}.{}", key.name(), key_of(plain_key(flag)));
    table.iter().map(|(flag, value)| (full_name(flag), value.clone())).collect()
}

pub(super) fn find_overridden(merged: &Merged) -> Vec<Overridden> {
    Key::ALL.iter().flat_map(|key| find_in_layers(*key, &merged.list_layers(*key))).collect()
}

fn find_in_layers(key: Key, layers: &[&Set]) -> Vec<Overridden> {
    let mut remarks = Vec::new();
    let Some(last) = layers.last() else { return remarks };

    for (at, layer) in layers.iter().enumerate() {
        let SetBy::File { path, .. } = &layer.origin else { continue };
        // An image's defaults are meant to be replaced.
        if path.starts_with("/usr") {
            continue;
        }

        let in_force = list_values(key, last);
        for (name, value) in list_values(key, layer) {
            let Some(counts) = in_force.get(&name).filter(|counts| **counts != value) else { continue };
            let sets_it = |later: &&&Set| list_values(key, later).get(&name) == Some(counts);
            let winner = &layers[at..].iter().find(sets_it).unwrap_or(last).origin;

            let advice = match winner {
                SetBy::Revision(_) => {
                    "Change it with muster config set, or for this machine in /etc/muster/override.toml"
                }
                _ => "Change it there",
            };
            let text =
                format!("{name} in {} has no effect, because {winner} overrides it. {advice}", layer.origin);
            let is_by_revision = matches!(winner, SetBy::Revision(_));
            remarks.push(Overridden { key: name, text, path: path.clone(), is_by_revision });
        }
    }
    remarks
}
