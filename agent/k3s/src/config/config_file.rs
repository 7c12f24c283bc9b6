//! Parses k3s's configuration files, for the keys that decide whether k3s creates or joins a cluster. Also
//! recognises the file that Muster wrote, and later edits to it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use muster_config::files::yaml::{self, YamlError};
use muster_config::{deciding_argument, items};
use muster_core::k3s::facts::{ConfigFile, digest_of};
use muster_core::types::{Datastore, lock};
use serde_json::Value;

use super::extra_files::text_for_k3s;
use crate::Paths;

/// The start of every configuration that any release of Muster writes.
pub const MARK: &str = "# Written by muster";
/// The start of the last line of Muster's file.
const CHECKSUM_PREFIX: &str = "# Checksum: ";

/// Appends a checksum line to Muster's configuration, so that a later edit can be detected.
pub fn with_checksum(text: &str) -> String {
    format!("{text}{CHECKSUM_PREFIX}{}\n", &digest_of(text)[..16])
}

/// Whether the text no longer matches its checksum. False without a checksum, because older versions wrote none.
pub(super) fn is_edited(text: &str) -> bool {
    text.rfind(CHECKSUM_PREFIX).is_some_and(|end| with_checksum(&text[..end]) != text)
}

pub fn is_musters(text: &str) -> bool {
    text.starts_with(MARK)
}

/// The keys of `config.yaml`. `None` if it is unreadable or not Muster's.
pub fn musters_keys(paths: &Paths) -> Option<BTreeMap<String, Value>> {
    read_mapping(text_for_k3s(&paths.config()).yes().filter(|text| is_musters(text))?).ok()
}

/// Parses a k3s configuration. An empty text is a file without keys.
pub fn parse_config(text: &str) -> Result<ConfigFile, YamlError> {
    let map = read_mapping(text)?;
    let text_of = |key: &str| map.get(key).map(scalar).filter(|value| !value.is_empty());
    let is_set = |key: &str| map.get(key).is_some_and(|value| !is_false(value));
    Ok(ConfigFile {
        digest: digest_of(text),
        by_muster: is_musters(text),
        cluster_init: is_set("cluster-init"),
        // `s`, `t` and `d` are k3s's short forms of `server`, `token` and `data-dir`.
        server: text_of("server").or_else(|| text_of("s")),
        token_file: text_of("token-file").map(PathBuf::from),
        inline_token: ["token", "t", "agent-token"].iter().any(|key| text_of(key).is_some()),
        cluster_reset: map.iter().any(|(key, value)| key.starts_with("cluster-reset") && !is_false(value)),
        cluster_deciding_argument: map.iter().find_map(|(key, value)| find_deciding_argument(key, value)),
        datastore: text_of("datastore-endpoint").map_or(Datastore::Etcd, |_| Datastore::Database),
        data_dir: text_of("data-dir").or_else(|| text_of("d")).map(PathBuf::from),
        node_name: text_of("node-name"),
        node_ip: map.get("node-ip").map(list).unwrap_or_default(),
        keys: map.into_keys().collect(),
    })
}

/// Finds an argument in this key's value that decides which cluster the node is in, such as `etcd-arg:
/// force-new-cluster`.
pub fn find_deciding_argument(key: &str, value: &Value) -> Option<String> {
    deciding_argument(key, value).map(|argument| format!("{key}: {argument}"))
}

/// [`yaml::read_flags`] with a cache.
pub fn read_mapping(text: &str) -> Result<BTreeMap<String, Value>, YamlError> {
    // Every tick parses the same few files several times.
    static RECENT: Mutex<Vec<(String, BTreeMap<String, Value>)>> = Mutex::new(Vec::new());
    if let Some((_, keys)) = lock(&RECENT).iter().find(|(cached_text, _)| cached_text == text) {
        return Ok(keys.clone());
    }
    let keys = yaml::read_flags(text)?;
    let mut recent = lock(&RECENT);
    recent.insert(0, (text.to_owned(), keys.clone()));
    recent.truncate(4);
    Ok(keys)
}

/// A value as text. Of a list, the last item counts.
fn scalar(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.trim().to_owned(),
        Value::Array(items) => items.last().map(scalar).unwrap_or_default(),
        other => other.to_string(),
    }
}

fn list(value: &Value) -> Vec<String> {
    let texts: Vec<String> = items(value).map(scalar).collect();
    let parts = texts.iter().flat_map(|text| text.split(',')).map(str::trim);
    parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

/// Whether Go's flag parser reads the value as false. Anything else counts as set, which is the safe choice.
pub fn is_false(value: &Value) -> bool {
    match value {
        Value::Bool(set) => !set,
        Value::Array(items) => !items.is_empty() && items.iter().all(is_false),
        other => matches!(scalar(other).as_str(), "0" | "f" | "F" | "false" | "False" | "FALSE"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_yaml_are_read_alike() {
        let yaml = "# comment\ncluster-init: true\nserver: https://10.77.0.2:6443\ntoken-file: /t\nnode-ip:\n  - 10.77.0.1\n  - fd00::1\n";
        let json = r#"{"cluster-init": true, "server": "https://10.77.0.2:6443", "token-file": "/t", "node-ip": "10.77.0.1,fd00::1"}"#;
        for text in [yaml, json] {
            let file = parse_config(text).unwrap();
            assert!(file.cluster_init, "{text}");
            assert_eq!(file.server.as_deref(), Some("https://10.77.0.2:6443"));
            assert_eq!(file.token_file, Some(PathBuf::from("/t")));
            assert_eq!(file.node_ip, ["10.77.0.1", "fd00::1"]);
            assert!(file.has_text(text) && !file.has_text("other"));
        }
    }

    #[test]
    fn what_counts_as_set_is_what_k3s_would_take_for_set() {
        let cases = [
            ("cluster-init: false", false),
            ("cluster-init: \"false\"", false),
            ("cluster-init: 0", false),
            ("cluster-init: \"true\"", true),
            ("cluster-init: 1", true),
            ("cluster-init:", true),
            ("--cluster-init: true", true),
            ("cluster-init: true\ncluster-init+: false", true),
            ("cluster-init: [false, true, false]", true),
            ("cluster-init: [false]", false),
            ("cluster-init: true\ncluster-init: false", false),
            ("cluster-init: false\ncluster-init: true\n---\n", true),
            ("other: x", false),
        ];
        for (text, set) in cases {
            assert_eq!(parse_config(text).unwrap().cluster_init, set, "{text}");
        }
        let empty = parse_config("server: \"\"\ntoken:\n").unwrap();
        assert_eq!((empty.server, empty.inline_token), (None, false));
        assert!(parse_config("token: abc").unwrap().inline_token);
        let argument = "etcd-arg: [force-new-cluster=true]\netcd-arg+: [quota-backend-bytes=1]\n";
        assert_eq!(
            parse_config(argument).unwrap().cluster_deciding_argument.as_deref(),
            Some("etcd-arg: force-new-cluster")
        );
        assert_eq!(
            parse_config("etcd-arg: [quota-backend-bytes=1]").unwrap().cluster_deciding_argument,
            None
        );
        assert!(parse_config("cluster-reset-restore-path: /x").unwrap().cluster_reset);
    }

    #[test]
    fn half_a_file_is_an_error_and_an_empty_one_is_not() {
        for text in ["", "\n# nothing\n---\n"] {
            assert_eq!(parse_config(text).unwrap().keys, Vec::<String>::new());
        }
        for text in ["{\"cluster-init\": tr", "- a\n- b\n", "server: \"https://10", "just words"] {
            assert!(parse_config(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_non_breaking_space_is_named() {
        let refused = read_mapping("# pasted\ndebug:\u{a0}true\n").unwrap_err();
        assert!(refused.to_string().starts_with("line 2: it has a non-breaking space"), "{refused}");
    }

    #[test]
    fn aliases_are_followed_and_a_bomb_of_them_is_refused() {
        let ten = |item: &str| [item; 10].join(", ");
        let mut text = format!("a: &a [{}]\n", ten("x"));
        text.push_str("tls-san: *a\n");
        assert_eq!(read_mapping(&text).unwrap()["tls-san"].as_array().map(Vec::len), Some(10));
        for (name, of) in [('b', 'a'), ('c', 'b'), ('d', 'c'), ('e', 'd')] {
            text.push_str(&format!("{name}: &{name} [{}]\n", ten(&format!("*{of}"))));
        }
        let refused = read_mapping(&text).unwrap_err();
        assert!(refused.to_string().contains("alias"), "{refused}");
    }
}
