//! Handles an operator's own `config.yaml`. Muster writes that file, so it keeps the original as
//! `config.user.yaml` and merges it in. Keys that Muster manages are ignored and reported.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::Paths;
use super::config_file::{ConfigFile, items, read_mapping};
use super::facts::ForeignKind;
use super::probe::{extra_config_files, text_for_k3s};
use crate::config::{
    K3sSettings, is_for_agents, is_for_group, is_permanent, plain_key, refused_k3s_keys, unsettled,
};
use crate::core::{Known, Rule, Why, brief};
use crate::edge::fs::{self, FsError};

/// The start of every configuration that any release of Muster writes.
pub(crate) const MARK: &str = "# Written by muster";
/// The name of the kept file, next to `config.yaml`. k3s does not read it.
const KEPT: &str = "config.user.yaml";

/// Whether a text is a configuration that Muster wrote.
pub(super) fn is_musters(text: &str) -> bool {
    text.starts_with(MARK)
}

/// Merges the operator's `config.yaml` into the settings, with a reason for each ignored key. muster.toml
/// wins for the same key or list argument. A key that ends in `+` appends.
#[must_use]
pub fn with_users_keys(settings: &K3sSettings, paths: &Paths) -> (K3sSettings, Vec<Why>) {
    let mut all = settings.clone();
    let (path, text) = match users_file(paths) {
        Known::Yes(found) => found,
        Known::Absent => return (all, Vec::new()),
        Known::Unknown(unread) => return (all, vec![ignored(unread.to_string())]),
    };
    let mut keys = match read_mapping(&text) {
        Ok(keys) => keys,
        Err(error) => return (all, vec![ignored(format!("{} is {error}", path.display()))]),
    };
    if let Some(names) = keys.remove("tls-san") {
        all.tls_san.extend(items(&names).filter_map(Value::as_str).map(str::to_owned));
    }
    let mut notes = Vec::new();
    // Both keys apply when a node first gets its name and address. An existing node keeps its own.
    let has = fs::known_text(&paths.config()).yes().and_then(|text| crate::k3s::parse_config(text).ok());
    let (told, has) = (crate::k3s::parse_config(&text).unwrap_or_default(), has.filter(|has| has.by_muster));
    for (key, differs) in [
        ("node-name", has.as_ref().is_some_and(|has| has.node_name != told.node_name)),
        ("node-ip", has.as_ref().is_some_and(|has| has.node_ip != told.node_ip)),
    ] {
        if keys.remove(key).is_some() && differs {
            notes.push(ignored(format!(
                "{} sets {key}, and this node has another one: use {key}",
                path.display()
            )));
        }
    }
    let (for_group, mut keys): (BTreeMap<_, _>, BTreeMap<_, _>) =
        keys.into_iter().partition(|(key, _)| is_for_group(key));
    for key in unsettled(&for_group, settings).into_iter().map(|one| one.key) {
        let sets = format!("{} sets {key}", path.display());
        notes.push(if is_permanent(&key) {
            let next = "take the key out of that file. Leave Muster's settings as they are: a cluster keeps its networks, its domain, its \
                        database and its place on the disk for life";
            Why::new(Rule::K3sConfigIgnored, format!("{sets}, which this cluster does not have"), next)
        } else {
            ignored(format!("{sets}: Muster manages this key: use k3s.disable"))
        });
    }
    let refused: Vec<(String, String)> =
        refused_k3s_keys(&keys).into_iter().map(|(key, reason)| (key.to_owned(), reason)).collect();
    for (key, reason) in refused {
        keys.remove(&key);
        notes.push(ignored(format!("{} sets {}: {reason}", path.display(), brief(&key))));
    }
    let agents = keys.iter().filter(|(key, _)| is_for_agents(key));
    let agents = agents.map(|(key, value)| (key.clone(), value.clone())).collect();
    all.agent_config = merged(agents, &settings.agent_config);
    all.server_config = merged(keys, &settings.server_config);
    (all, notes)
}

fn ignored(detail: String) -> Why {
    let next =
        "k3s runs without it; take the key out of that file, or use the one that is named, in muster.toml";
    Why::new(Rule::K3sConfigIgnored, detail, next)
}

fn merged(mut users: BTreeMap<String, Value>, ours: &BTreeMap<String, Value>) -> BTreeMap<String, Value> {
    for (key, value) in ours {
        let before = users.remove(plain_key(key));
        // If both lists have an argument, muster.toml wins.
        let name =
            |item: &Value| item.as_str().map(|text| text.split('=').next().unwrap_or_default().to_owned());
        let ours: BTreeSet<_> = items(value).filter_map(name).collect();
        let adds = key.ends_with('+');
        let stays = |item: &&Value| adds || name(item).is_none_or(|name| !ours.contains(&name));
        let value = match before {
            Some(before) if adds || before.is_array() || value.is_array() => {
                items(&before).filter(stays).chain(items(value)).cloned().collect()
            }
            _ => value.clone(),
        };
        users.insert(key.clone(), value);
    }
    users
}

/// The operator's configuration, for the node's name and address.
#[must_use]
pub fn users_config(paths: &Paths) -> Option<ConfigFile> {
    let file = users_file(paths);
    crate::k3s::parse_config(&file.yes()?.1).ok()
}

/// The operator's newest file: `config.yaml` until Muster writes its own, then the kept copy.
pub(super) fn users_file(paths: &Paths) -> Known<(PathBuf, String)> {
    let path = paths.config();
    match text_for_k3s(&path) {
        Known::Yes(text) if !is_musters(&text) => return Known::Yes((path, text)),
        Known::Unknown(unread) => return Known::Unknown(unread),
        Known::Yes(_) | Known::Absent => {}
    }
    let path = path.with_file_name(KEPT);
    text_for_k3s(&path).map(|text| (path, text))
}

/// A readable file in `config.yaml.d`.
pub(super) struct DropIn {
    pub(super) path: PathBuf,
    pub(super) keys: BTreeMap<String, Value>,
    text: String,
}

impl DropIn {
    /// Whether it adds to a key of the earlier files. Otherwise it replaces that key.
    pub(super) fn appends(&self, key: &str) -> bool {
        let appending = format!("{key}+");
        self.text.lines().any(|line| line.split('#').next().is_some_and(|line| line.contains(&appending)))
    }
}

/// The drop-ins in the order in which k3s reads them.
pub(super) fn drop_ins(paths: &Paths) -> Vec<DropIn> {
    let files = extra_config_files(paths);
    let files = files.yes().into_iter().flatten().filter(|(kind, _)| *kind == ForeignKind::ConfigDropIn);
    let read = |path: &PathBuf| {
        let text = text_for_k3s(path).yes()?.clone();
        Some(DropIn { path: path.clone(), keys: read_mapping(&text).ok()?, text })
    };
    files.filter_map(|(_, path)| read(path)).collect()
}

/// Whether the configuration that Muster wrote here names an interface for pods' packets; nothing where it wrote none.
#[must_use]
pub fn names_interface(paths: &Paths) -> Option<bool> {
    let text = fs::known_text(&paths.config()).yes()?.clone();
    is_musters(&text).then(|| read_mapping(&text).is_ok_and(|keys| keys.contains_key("flannel-iface")))
}

/// Keeps a `config.yaml` that Muster did not write, before another one takes its place.
///
/// # Errors
/// When it cannot be renamed, or it cannot be told whose it is; it stays then.
pub(super) fn keep(config: &Path) -> Result<(), FsError> {
    match fs::read(config)? {
        Some(text) if !text.starts_with(MARK.as_bytes()) => {
            let kept = config.with_file_name(KEPT);
            fs::rename(config, &kept)?;
            tracing::warn!(from = %config.display(), to = %kept.display(), "a configuration of k3s that muster did not write is kept");
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Removes the configuration, so that an accidental start neither creates nor joins a cluster. An operator's
/// file is kept.
///
/// # Errors
/// When it stays.
pub fn disarm(paths: &Paths) -> Result<(), FsError> {
    keep(&paths.config())?;
    fs::remove(&paths.config())
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::super::place;
    use super::super::render::WantedFile;
    use super::super::testing::settings;
    use super::*;
    use crate::core::Secret;

    const WRITTEN: &str = "write-kubeconfig-mode: \"0644\"\ntls-san:\n  - k3s.example.org\nkubelet-arg:\n  - max-pods=250\n\
        node-taint:\n  - CriticalAddonsOnly=true:NoExecute\netcd-snapshot-retention: 9\ntoken: hunter2\n";

    pub(in crate::k3s) fn host(config: &str) -> (tempfile::TempDir, Paths) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        fs::create_directory(&paths.config_dir(), 0o755).unwrap();
        fs::write_atomic(&paths.config(), config.as_bytes(), 0o644).unwrap();
        (root, paths)
    }

    pub(in crate::k3s) fn write(paths: &Paths, file: &str, text: &str) {
        let path = paths.root.join(file);
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }

    fn rules(notes: &[Why]) -> String {
        notes.iter().map(|why| format!("{}\n", why.detail)).collect()
    }

    #[test]
    fn what_a_person_wrote_for_k3s_works_and_what_muster_decides_is_named() {
        let (_root, paths) = host(WRITTEN);
        let mut told = settings();
        told.server_config.insert("kubelet-arg+".into(), json!("v=2"));
        told.server_config.insert("etcd-snapshot-retention".into(), json!(3));
        let (all, notes) = with_users_keys(&told, &paths);
        assert_eq!(all.tls_san, ["k3s.example.org"]);
        assert_eq!(all.server_config["kubelet-arg+"], json!(["max-pods=250", "v=2"]));
        assert_eq!(all.server_config["etcd-snapshot-retention"], json!(3), "muster.toml holds");
        assert_eq!(all.server_config["node-taint"], json!(["CriticalAddonsOnly=true:NoExecute"]));
        let agent: Vec<&str> = all.agent_config.keys().map(String::as_str).collect();
        assert_eq!(agent, ["kubelet-arg", "node-taint"], "an agent dies on a server's keys");
        let said = rules(&notes);
        assert!(said.contains("sets write-kubeconfig-mode") && said.contains("use k3s.token-file"), "{said}");
        assert!(!said.contains("hunter2"), "{said}");
    }

    #[test]
    fn a_list_in_both_places_is_one_list() {
        let (_root, paths) =
            host("kubelet-arg: [\"feature-gates=A=true\", \"max-pods=250\", \"fail-cgroupv1=false\"]\n");
        let mut told = settings();
        told.server_config.insert("kubelet-arg".into(), json!(["max-pods=99"]));
        let all = with_users_keys(&told, &paths).0;
        assert_eq!(
            all.server_config["kubelet-arg"],
            json!(["feature-gates=A=true", "fail-cgroupv1=false", "max-pods=99"])
        );
    }

    #[test]
    fn a_node_that_has_its_name_keeps_it_and_says_so() {
        let (_root, paths) = host("node-name: k3s-m1\nnode-ip: 10.0.0.11\n");
        assert_eq!(users_config(&paths).unwrap().node_name.as_deref(), Some("k3s-m1"));
        assert_eq!(with_users_keys(&settings(), &paths).1, []);
        keep(&paths.config()).unwrap();
        let ours = format!("{MARK}\nnode-name: node1\nnode-ip: 10.0.0.11\n");
        fs::write_atomic(&paths.config(), ours.as_bytes(), 0o600).unwrap();
        let said = rules(&with_users_keys(&settings(), &paths).1);
        assert!(said.contains("sets node-name") && !said.contains("sets node-ip"), "{said}");
    }

    #[test]
    fn it_is_kept_when_muster_writes_its_own_and_goes_on_counting() {
        let (_root, paths) = host(WRITTEN);
        let ours = format!("{MARK} for k3s server; changes are overwritten.\n");
        let wanted = WantedFile { path: paths.config(), content: Secret::new(ours.clone()), mode: 0o600 };
        let first = with_users_keys(&settings(), &paths).0;
        place::put(std::slice::from_ref(&wanted)).unwrap();
        let kept = paths.config_dir().join(KEPT);
        assert_eq!(fs::read_text(&kept).unwrap().as_deref(), Some(WRITTEN));
        assert_eq!(fs::read_text(&paths.config()).unwrap(), Some(ours));
        assert_eq!(with_users_keys(&settings(), &paths).0.server_config, first.server_config);
        // Its place is taken once: Muster's own file is replaced without a trace.
        place::put(&[WantedFile { content: Secret::new(format!("{MARK} again\n")), ..wanted }]).unwrap();
        assert_eq!(fs::read_text(&kept).unwrap().as_deref(), Some(WRITTEN));
        disarm(&paths).unwrap();
        assert!(fs::known_there(&paths.config()).is_absent() && fs::known_there(&kept).yes().is_some());
    }

    #[test]
    fn a_file_that_nobody_can_read_is_kept_and_named() {
        let (_root, paths) = host("tls-san: [\n");
        let (all, notes) = with_users_keys(&settings(), &paths);
        assert_eq!((all.server_config.len(), notes.len()), (0, 1));
        assert_eq!(notes[0].rule, "k3s-config-ignored");
        disarm(&paths).unwrap();
        assert!(fs::known_there(&paths.config_dir().join(KEPT)).yes().is_some());
    }
}
