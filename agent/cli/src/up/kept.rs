//! Saves the flags of `muster up` as a drop-in, so that they apply after a reboot and to the next
//! `muster up`.

use anyhow::Context;
use serde_json::Value as Json;
use toml_edit::{Array, DocumentMut, Item, Table, Value};

/// Returns the drop-in's text `old` with these settings merged in. Its other settings and its comments stay.
pub(crate) fn merge_settings(old: &str, settings: &[(&str, Json)]) -> anyhow::Result<String> {
    let head = if old.trim().is_empty() { "# Written by muster up.\n" } else { "" };
    let mut document: DocumentMut = old.parse().context("the settings that are kept there are not TOML")?;
    for (name, value) in settings {
        let (table, key) = match name.split_once('.') {
            None => (document.as_table_mut(), *name),
            Some((section, key)) => {
                let section = document.entry(section).or_insert_with(|| Item::Table(Table::new()));
                (section.as_table_mut().with_context(|| format!("{name} has no section there"))?, key)
            }
        };
        let mut new = to_toml(value);
        // Replace the value in place to keep its comments.
        match table.get_mut(key) {
            Some(old) => {
                if let Some(decor) = old.as_value().map(|value| value.decor().clone()) {
                    *new.decor_mut() = decor;
                }
                *old = Item::Value(new);
            }
            None => {
                table.insert(key, Item::Value(new));
            }
        }
    }
    Ok(format!("{head}{document}"))
}

/// The dotted names of the settings in the drop-in `old` that `settings` does not set again.
pub(crate) fn list_other_settings(old: &str, settings: &[(&str, Json)]) -> Vec<String> {
    let Ok(document) = old.parse::<DocumentMut>() else { return Vec::new() };
    let old_names = document.iter().flat_map(|(name, item)| match item.as_table_like() {
        Some(table) => table.iter().map(|(key, _)| format!("{name}.{key}")).collect(),
        None => vec![name.to_owned()],
    });
    old_names.filter(|name| !settings.iter().any(|(set, _)| set == name)).collect()
}

fn to_toml(value: &Json) -> Value {
    match value {
        Json::Number(number) => number.as_i64().unwrap_or(i64::MAX).into(),
        Json::Array(items) => Value::Array(items.iter().map(to_toml).collect::<Array>()),
        Json::String(text) => text.as_str().into(),
        other => other.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_second_call_keeps_what_the_first_one_set() {
        let first = [
            ("servers", json!(1)),
            ("node-name", json!("pack\"1")),
            ("seeds", json!(["a", "b"])),
            ("k3s.sources", json!(["/root/k3s"])),
        ];
        let text = merge_settings("", &first).unwrap();
        let wanted = "# Written by muster up.\nservers = 1\nnode-name = 'pack\"1'\nseeds = [\"a\", \"b\"]\n\n[k3s]\nsources = [\"/root/k3s\"]\n";
        assert_eq!(text, wanted);
        assert_eq!(merge_settings(&text, &[]).unwrap(), text);
        let by_hand = text.replace("servers = 1\n", "servers = 1 # for now\nzone = \"a\"\n");
        let second = [("servers", json!(3)), ("k3s.version", json!("v1.33.1+k3s1"))];
        let text = merge_settings(&by_hand, &second).unwrap();
        let wanted = wanted.replace("servers = 1\n", "servers = 3 # for now\nzone = \"a\"\n")
            + "version = \"v1.33.1+k3s1\"\n";
        assert_eq!(text, wanted);
        assert_eq!(list_other_settings(&by_hand, &second), ["zone", "node-name", "seeds", "k3s.sources"]);
        // A dotted key, as a person might write it.
        assert_eq!(
            merge_settings("k3s.version = \"x\"\n", &[("k3s.version", json!("y"))]).unwrap(),
            "k3s.version = \"y\"\n"
        );
    }
}
