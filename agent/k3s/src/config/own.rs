//! Handles an operator's own k3s `config.yaml`. Muster overwrites that file, so it keeps the original as
//! `config.user.yaml`. This module reads that file and the operator's drop-ins for Muster's settings loader, and
//! warns about keys in them that have no effect or that override Muster's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use muster_config::{
    OperatorsFile, is_cluster_wide_flag, is_permanent, list_conflicting_keys, refused_k3s_keys, texts,
};
use muster_core::config::K3sSettings;
use muster_core::k3s::facts::{ConfigFile, ForeignKind};
use muster_core::types::{Known, Rule, Why, brief};
use muster_sys::edge::fs::{self, FsError};
use serde_json::Value;

use super::config_file::{MARK, is_edited, is_musters, musters_keys, read_mapping};
use super::extra_files::{extra_config_files, parse_k3s_variables, text_for_k3s};
use super::render::yaml;
use crate::Paths;

/// The operator's original, next to `config.yaml`. k3s does not read it.
const USER_FILE: &str = "config.user.yaml";
/// The name of the copy of Muster's own file that somebody edited.
const EDITED_FILE: &str = "config.edited.yaml";
const REMOVE_KEY_ADVICE: &str =
    "k3s runs without it; take the key out of that file, or use the one that is named, in muster.toml";

/// Warnings about lines in k3s's files that have no effect, or that override one of Muster's settings.
pub fn list_ignored(settings: &K3sSettings, paths: &Paths) -> Vec<Why> {
    let mut warnings = list_ignored_keys(settings, paths);
    warnings.extend(list_overrides(settings, paths));
    let edited = paths.config_dir().join(EDITED_FILE);
    if fs::known_there(&edited).assume_absent("only a warning is lost").is_some() {
        warnings.push(Why::new(
            Rule::K3sConfigIgnored,
            format!("somebody edited {}, and Muster has undone that", paths.config().display()),
            format!(
                "move your lines from {} into [k3s.server-config] or [k3s.agent-config] of \
                 muster.toml, then delete that file",
                edited.display()
            ),
        ));
    }
    warnings
}

/// Reports drop-ins that replace a list of Muster's, or one of its cluster-wide settings.
fn list_overrides(settings: &K3sSettings, paths: &Paths) -> Vec<Why> {
    let written_keys = musters_keys(paths);
    let written =
        |key: &str| written_keys.as_ref().and_then(|keys| keys.get(key)).map(texts).unwrap_or_default();
    // k3s puts the node's own name and addresses on the certificate anyway.
    let node_identity = [written("node-ip"), written("node-name")].concat();
    let certificate_names =
        [written("tls-san"), settings.tls_san.clone(), settings.local_tls_san.clone()].concat();
    let certificate_names: BTreeSet<String> =
        certificate_names.into_iter().filter(|name| !node_identity.contains(name)).collect();
    let files = drop_ins(paths);
    let mut warnings = Vec::new();
    warnings.extend(describe_replaced_list("tls-san", certificate_names, &files));
    warnings.extend(describe_replaced_list("disable", settings.disable.iter().cloned().collect(), &files));

    // Warn of cluster-wide flags only until Muster has set k3s up, which gives `config.yaml` the node's identity.
    // From then on, other checks compare the drop-ins with the values that k3s runs with.
    let is_set_up = !node_identity.is_empty();
    if is_set_up {
        return warnings;
    }
    for (flag, wanted) in settings.shared_flags() {
        let Some(file) = files.iter().rfind(|file| file.keys.contains_key(flag)) else { continue };
        if list_conflicting_keys(&file.keys, settings).iter().any(|conflict| conflict.key == flag) {
            let file_value = brief(&texts(&file.keys[flag]).join(","));
            let file = file.path.display();
            let detail =
                format!("{file} sets {flag} to {file_value:?}, so k3s ignores k3s.{flag} = {wanted:?}");
            warnings.push(Why::new(Rule::K3sFileOverrides, detail, "remove the one that you do not mean"));
        }
    }
    warnings
}

/// The warning about a drop-in that costs the list `key` some of its `wanted` items. In a drop-in, `key` replaces the
/// list of all earlier files, whereas `key+` appends to it.
fn describe_replaced_list(key: &str, wanted: BTreeSet<String>, files: &[OperatorsFile]) -> Option<Why> {
    let last = files.iter().rposition(|file| file.keys.contains_key(key) && !file.appends(key))?;
    let effective: Vec<String> =
        files[last..].iter().filter_map(|file| file.keys.get(key)).flat_map(texts).collect();
    let lost: Vec<String> = wanted.into_iter().filter(|item| !effective.contains(item)).collect();
    if lost.is_empty() {
        return None;
    }
    let file = files[last].path.display();
    let detail = format!("{file} replaces the list {key}, so k3s ignores {}", lost.join(", "));
    Some(Why::new(Rule::K3sFileOverrides, detail, format!("write {key}+ there, which adds to the list")))
}

/// The warning about a cluster-wide key whose `value` in the operator's file conflicts with Muster's settings.
fn describe_shared_key(
    file: &Path,
    key: &str,
    value: &Value,
    settings: &K3sSettings,
    is_set_up: bool,
) -> Option<Why> {
    let shared = settings.shared_flags().into_iter().find(|(flag, _)| *flag == key);
    let wanted = match key {
        "disable" => Some(settings.disable.join(",")),
        "data-dir" | "d" => Some(settings.data_dir.display().to_string()),
        _ => shared.map(|(_, value)| value.to_owned()),
    };
    let file = file.display();
    let detail = match wanted {
        Some(wanted) => {
            let value = brief(&texts(value).join(","));
            format!("{file} sets {key} to {value:?}, and k3s gets {wanted:?} from Muster's settings")
        }
        // A key without a Muster value may be a database address with a password, so its value is not shown.
        None if is_set_up => format!("{file} sets {key}, which this cluster does not have"),
        // Before k3s is set up, such a key needs no warning, because it blocks the creation of the cluster.
        None => return None,
    };
    let next = if !is_set_up {
        "Muster's settings win. Remove the one that you do not mean".to_owned()
    } else if is_permanent(key) {
        "take the key out of that file, and leave Muster's settings as they are: the cluster depends on them"
            .to_owned()
    } else {
        format!(
            "that file counts only until the cluster exists. To change it now: muster config set k3s.{key} \
             VALUE"
        )
    };
    Some(Why::new(Rule::K3sConfigIgnored, detail, next))
}

/// Warnings about the keys of the operator's `config.yaml` that Muster sets itself.
fn list_ignored_keys(settings: &K3sSettings, paths: &Paths) -> Vec<Why> {
    let Some(OperatorsFile { path, mut keys, text, .. }) = read_operators_file(paths) else {
        return Vec::new();
    };
    // The operator's `tls-san` takes effect, so it needs no warning.
    keys.remove("tls-san");
    let mut warnings = Vec::new();
    // `node-name` and `node-ip` apply only to a new node. An existing node keeps those that Muster wrote.
    let written = text_for_k3s(&paths.config()).yes().and_then(|text| crate::parse_config(text).ok());
    let written = written.filter(|written| written.by_muster);
    let is_set_up = written.is_some();
    let requested = crate::parse_config(&text).unwrap_or_default();
    for (key, differs) in [
        ("node-name", written.as_ref().is_some_and(|written| written.node_name != requested.node_name)),
        ("node-ip", written.as_ref().is_some_and(|written| written.node_ip != requested.node_ip)),
    ] {
        if keys.remove(key).is_some() && differs {
            let detail = format!("{} sets {key}, and this node has another one: use {key}", path.display());
            warnings.push(Why::new(Rule::K3sConfigIgnored, detail, REMOVE_KEY_ADVICE));
        }
    }
    let (cluster_wide_keys, keys): (BTreeMap<_, _>, BTreeMap<_, _>) =
        keys.into_iter().partition(|(key, _)| is_cluster_wide_flag(key));
    for key in list_conflicting_keys(&cluster_wide_keys, settings).into_iter().map(|conflict| conflict.key) {
        warnings.extend(describe_shared_key(&path, &key, &cluster_wide_keys[&key], settings, is_set_up));
    }
    if cluster_wide_keys.contains_key("no-deploy") {
        let detail = format!("{} sets no-deploy: k3s has dropped it, so use k3s.disable", path.display());
        warnings.push(Why::new(Rule::K3sConfigIgnored, detail, REMOVE_KEY_ADVICE));
    }
    for (key, reason) in refused_k3s_keys(&keys) {
        let detail = format!("{} sets {}: {reason}", path.display(), brief(key));
        warnings.push(Why::new(Rule::K3sConfigIgnored, detail, REMOVE_KEY_ADVICE));
    }
    warnings
}

pub fn user_file_path(paths: &Paths) -> PathBuf {
    paths.config_dir().join(USER_FILE)
}

/// Writes `config.user.yaml` for an adopted machine, whose k3s another installer set up.
pub fn write_user_file(paths: &Paths, keys: &BTreeMap<String, Value>) -> Result<(), FsError> {
    let text = format!("# This machine's own flags of k3s. Muster adds them to config.yaml.\n{}", yaml(keys));
    fs::create_directory(&paths.config_dir(), 0o755)?;
    fs::write_atomic(&user_file_path(paths), text.as_bytes(), 0o600)
}

/// Parses the operator's file. `None` if it is missing or unreadable; `unreadable.rs` reports an unreadable file.
pub fn read_operators_file(paths: &Paths) -> Option<OperatorsFile> {
    let (path, text) = find_operators_file(paths).assume_absent("unreadable.rs reports it")?;
    Some(OperatorsFile { path, keys: read_mapping(&text).ok()?, is_drop_in: false, text })
}

/// The operator's configuration, for the node's name and address.
pub fn parse_operators_config(paths: &Paths) -> Option<ConfigFile> {
    let Known::Yes((_, text)) = find_operators_file(paths) else { return None };
    crate::parse_config(&text).ok()
}

/// The operator's newest file: `config.yaml` until Muster writes its own, then the kept copy.
pub fn find_operators_file(paths: &Paths) -> Known<(PathBuf, String)> {
    let path = paths.config();
    match text_for_k3s(&path) {
        Known::Yes(text) if !is_musters(&text) && !is_wiped(text.as_bytes()) => {
            return Known::Yes((path, text));
        }
        Known::Unknown(unread) => return Known::Unknown(unread),
        Known::Yes(_) | Known::Absent => {}
    }
    let path = path.with_file_name(USER_FILE);
    text_for_k3s(&path).map(|text| (path, text))
}

/// Whether a file is empty or all zeros, as after a crash. Such a file must not replace the operator's kept file.
fn is_wiped(content: &[u8]) -> bool {
    content.iter().all(|byte| *byte == 0)
}

/// The operator's files for k3s. A later one wins: the environment, `config.yaml`, the drop-ins.
pub fn operators_files(paths: &Paths) -> Vec<OperatorsFile> {
    let extra = extra_config_files(paths);
    let environment = extra.yes().into_iter().flatten().filter(|(kind, _)| *kind == ForeignKind::Environment);
    let environment = environment.filter_map(|(_, path)| {
        let text = text_for_k3s(path).assume_absent("the gate reports it")?;
        // Of the cluster-wide flags that Muster imports, only `data-dir` has an environment variable.
        let mut keys = parse_k3s_variables(&text);
        keys.retain(|key, _| key == "data-dir");
        Some(OperatorsFile { path: path.clone(), keys, is_drop_in: false, text })
    });
    environment.chain(read_operators_file(paths)).chain(drop_ins(paths)).collect()
}

/// The drop-ins in the order in which k3s reads them.
pub fn drop_ins(paths: &Paths) -> Vec<OperatorsFile> {
    let files = extra_config_files(paths).assume_absent("unreadable.rs reports it, and k3s is not restarted");
    let files = files.iter().flatten().filter(|(kind, _)| *kind == ForeignKind::ConfigDropIn);
    let read = |path: &PathBuf| {
        let text = text_for_k3s(path).assume_absent("unreadable.rs reports it")?;
        Some(OperatorsFile { path: path.clone(), keys: read_mapping(&text).ok()?, is_drop_in: true, text })
    };
    files.filter_map(|(_, path)| read(path)).collect()
}

/// Whether Muster's `config.yaml` sets `flannel-iface`. `None` if Muster has not written that file.
pub fn sets_flannel_interface(paths: &Paths) -> Option<bool> {
    let text = text_for_k3s(&paths.config()).assume_absent("unreadable.rs reports it")?;
    is_musters(&text).then(|| read_mapping(&text).is_ok_and(|keys| keys.contains_key("flannel-iface")))
}

/// Keeps a `config.yaml` that Muster did not write, or that somebody edited, before Muster replaces or removes it.
///
/// # Errors
/// When it cannot be renamed, or its author cannot be determined. It stays in place then.
pub fn preserve_operators_config(config: &Path) -> Result<(), FsError> {
    match fs::read(config)?.filter(|text| !is_wiped(text)) {
        Some(text) if !text.starts_with(MARK.as_bytes()) => {
            let kept = config.with_file_name(USER_FILE);
            fs::rename(config, &kept)?;
            tracing::warn!(from = %config.display(), to = %kept.display(), "a configuration of k3s that muster did not write is kept");
            Ok(())
        }
        Some(text) if is_edited(&String::from_utf8_lossy(&text)) => {
            fs::write_atomic(&config.with_file_name(EDITED_FILE), &text, 0o600)
        }
        _ => Ok(()),
    }
}

/// Removes the configuration, so that an accidental start neither creates nor joins a cluster. An operator's
/// file is kept.
pub fn remove_config(paths: &Paths) -> Result<(), FsError> {
    preserve_operators_config(&paths.config())?;
    fs::remove(&paths.config())
}

#[cfg(test)]
pub(crate) mod tests {
    use muster_core::types::Secret;

    use super::super::config_file::with_checksum;
    use super::super::render::WantedFile;
    use super::super::{place, unreadable};
    use super::*;
    use crate::testing::settings;

    const WRITTEN: &str = "write-kubeconfig-mode: \"0644\"\ntls-san:\n  - k3s.example.org\nkubelet-arg:\n  - max-pods=250\n\
        node-taint:\n  - CriticalAddonsOnly=true:NoExecute\netcd-snapshot-retention: 9\ntoken: hunter2\n";

    pub(crate) fn host(config: &str) -> (tempfile::TempDir, Paths) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        fs::create_directory(&paths.config_dir(), 0o755).unwrap();
        fs::write_atomic(&paths.config(), config.as_bytes(), 0o644).unwrap();
        (root, paths)
    }

    pub(crate) fn write(paths: &Paths, file: &str, text: &str) {
        let path = paths.root.join(file);
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }

    fn rules(warnings: &[Why]) -> String {
        warnings.iter().map(|why| format!("{}\n", why.detail)).collect()
    }

    #[test]
    fn a_flag_that_muster_manages_is_reported_without_its_value() {
        let (_root, paths) = host(WRITTEN);
        let reported = rules(&list_ignored(&settings(), &paths));
        assert!(
            reported.contains("sets write-kubeconfig-mode") && reported.contains("use k3s.token-file"),
            "{reported}"
        );
        assert!(!reported.contains("hunter2") && !reported.contains("tls-san"), "{reported}");
    }

    #[test]
    fn a_node_that_has_its_name_keeps_it_and_says_so() {
        let (_root, paths) = host("node-name: k3s-m1\nnode-ip: 10.0.0.11\n");
        assert_eq!(parse_operators_config(&paths).unwrap().node_name.as_deref(), Some("k3s-m1"));
        assert_eq!(list_ignored(&settings(), &paths), []);
        preserve_operators_config(&paths.config()).unwrap();
        let ours = format!("{MARK}\nnode-name: node1\nnode-ip: 10.0.0.11\n");
        fs::write_atomic(&paths.config(), ours.as_bytes(), 0o600).unwrap();
        let reported = rules(&list_ignored(&settings(), &paths));
        assert!(reported.contains("sets node-name") && !reported.contains("sets node-ip"), "{reported}");
    }

    #[test]
    fn it_is_kept_when_muster_writes_its_own_and_goes_on_counting() {
        let (_root, paths) = host(WRITTEN);
        let ours = format!("{MARK} for k3s server; changes are overwritten.\n");
        let wanted = WantedFile { path: paths.config(), content: Secret::new(ours.clone()), mode: 0o600 };
        let first = read_operators_file(&paths).unwrap().keys;
        place::put(std::slice::from_ref(&wanted)).unwrap();
        let kept = paths.config_dir().join(USER_FILE);
        assert_eq!(fs::read_text(&kept).unwrap().as_deref(), Some(WRITTEN));
        assert_eq!(fs::read_text(&paths.config()).unwrap(), Some(ours));
        assert_eq!(read_operators_file(&paths).unwrap().keys, first);
        // Only the operator's file is kept. Muster's own file is replaced without a trace.
        place::put(&[WantedFile { content: Secret::new(format!("{MARK} again\n")), ..wanted }]).unwrap();
        assert_eq!(fs::read_text(&kept).unwrap().as_deref(), Some(WRITTEN));
        remove_config(&paths).unwrap();
        assert!(fs::known_there(&paths.config()).is_absent() && fs::known_there(&kept).yes().is_some());
    }

    #[test]
    fn lines_that_were_appended_to_musters_file_are_kept_and_named() {
        let ours = with_checksum(&format!("{MARK}\ndebug: false\n"));
        let (_root, paths) = host(&ours);
        preserve_operators_config(&paths.config()).unwrap();
        assert_eq!(list_ignored(&settings(), &paths), []);
        let edited = format!("{ours}kube-apiserver-arg: [oidc-client-id=k3s]\n");
        write(&paths, "etc/rancher/k3s/config.yaml", &edited);
        place::put(&[WantedFile { path: paths.config(), content: Secret::new(ours), mode: 0o600 }]).unwrap();
        assert_eq!(fs::read_text(&paths.config_dir().join(EDITED_FILE)).unwrap(), Some(edited));
        assert!(rules(&list_ignored(&settings(), &paths)).contains("Muster has undone that"));
    }

    #[test]
    fn a_drop_in_that_replaces_a_list_is_named_with_what_is_lost() {
        let (_root, paths) = host(&format!("{MARK}\nnode-ip: 10.0.0.1\ntls-san: [10.0.0.1, 10.0.0.100]\n"));
        let ours = K3sSettings { disable: vec!["traefik".into()], ..settings() };
        let reported = |text: &str| {
            write(&paths, "etc/rancher/k3s/config.yaml.d/10.yaml", text);
            rules(&list_ignored(&ours, &paths))
        };
        let lost = reported("tls-san: [k3s.example.org]\ndisable: [servicelb]\n");
        assert!(lost.contains("ignores 10.0.0.100\n") && lost.contains("ignores traefik\n"), "{lost}");
        assert_eq!(reported("tls-san+: [k3s.example.org]\ndisable: [servicelb, traefik]\n"), "");
    }

    #[test]
    fn a_network_in_two_places_is_reported_with_both_values() {
        let (_root, paths) = host("cluster-cidr: 10.52.0.0/16\n");
        write(&paths, "etc/rancher/k3s/config.yaml.d/10.yaml", "service-cidr: 10.53.0.0/16\n");
        let reported = rules(&list_ignored(&settings(), &paths));
        for value in ["10.52.0.0/16", "10.42.0.0/16", "10.53.0.0/16", "10.43.0.0/16"] {
            assert!(reported.contains(value), "{reported}");
        }
    }

    #[test]
    fn a_member_is_told_how_to_change_what_is_not_fixed_for_life() {
        let (_root, paths) = host(&format!("{MARK}\nnode-ip: 10.0.0.1\n"));
        for (text, expected) in [
            ("flannel-backend: wireguard-native", "set k3s.flannel-backend"),
            ("cluster-cidr: 10.52.0.0/16", "leave Muster's settings as they are"),
        ] {
            write(&paths, "etc/rancher/k3s/config.user.yaml", text);
            let warnings = list_ignored(&settings(), &paths);
            assert!(warnings[0].next.contains(expected), "{warnings:?}");
        }
    }

    #[test]
    fn a_named_pipe_is_no_configuration() {
        let (_root, paths) = host("");
        fs::remove(&paths.config()).unwrap();
        nix::unistd::mkfifo(&paths.config(), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(rules(&unreadable::list_warnings(&paths)).contains("not a regular file"));
    }

    #[test]
    fn a_file_that_nobody_can_read_is_kept_and_named() {
        let (_root, paths) = host("tls-san: [\n");
        assert_eq!(unreadable::list_warnings(&paths)[0].rule, "k3s-file-unreadable");
        remove_config(&paths).unwrap();
        assert!(fs::known_there(&paths.config_dir().join(USER_FILE)).yes().is_some());
    }

    #[test]
    fn a_wiped_configuration_does_not_replace_the_kept_file() {
        for wiped in ["", "\0\0\0\0"] {
            let (_root, paths) = host(wiped);
            write(&paths, "etc/rancher/k3s/config.user.yaml", WRITTEN);
            assert!(read_operators_file(&paths).unwrap().keys.contains_key("kubelet-arg"));
            preserve_operators_config(&paths.config()).unwrap();
            assert_eq!(fs::read_text(&user_file_path(&paths)).unwrap().as_deref(), Some(WRITTEN));
        }
    }
}
