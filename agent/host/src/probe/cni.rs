//! Finds the CNI plugin that gives pods their interface.

use muster_core::types::{Known, try_yes};
use serde_json::Value;

use crate::Tree;

/// k3s's directory for flannel, which other plugins such as Multus share, and containerd's default without flannel.
const DIRECTORIES: [&str; 2] = ["/var/lib/rancher/k3s/agent/etc/cni/net.d", "/etc/cni/net.d"];
const EXTENSIONS: [&str; 3] = [".conf", ".conflist", ".json"];

/// Absent if there is none, or only flannel.
pub(super) fn read_main_plugin(tree: &Tree) -> Known<String> {
    let mut plugins = DIRECTORIES.iter().map(|directory| read_first_plugin(tree, directory));
    let is_other =
        |plugin: &Known<String>| !plugin.is_absent() && plugin.yes().is_none_or(|name| name != "flannel");
    plugins.find(is_other).unwrap_or(Known::Absent)
}

/// containerd uses the first file by name.
fn read_first_plugin(tree: &Tree, directory: &str) -> Known<String> {
    let names = try_yes!(tree.list_names(directory));
    let is_config = |name: &&String| EXTENSIONS.iter().any(|extension| name.ends_with(extension));
    let Some(name) = names.iter().filter(is_config).min() else { return Known::Absent };

    let path = format!("{directory}/{name}");
    let config: Value = serde_json::from_str(&try_yes!(tree.read_text(&path))).unwrap_or_default();
    match config["plugins"][0]["type"].as_str().or(config["type"].as_str()) {
        Some(plugin) => Known::Yes(muster_core::types::brief(plugin)),
        None => Known::unknown(path, "it names no plugin"),
    }
}
