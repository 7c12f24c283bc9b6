//! Blocks the founding of a cluster while k3s's existing files have settings that Muster cannot adopt by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use muster_config::{ConflictingKey, is_permanent, items, list_conflicting_keys, refused_k3s_keys};
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use muster_core::k3s::K3sRole;
use muster_core::k3s::facts::ForeignKind;
use muster_core::ledger::{Data, Record};
use muster_core::types::{Known, Rule, Why, url_host};
use serde_json::Value;

use super::config_file::read_mapping;
use super::extra_files::{extra_config_files, parse_k3s_variables, text_for_k3s};
use super::own::find_operators_file;
use super::render::is_musters_service;
use crate::Paths;
use crate::facts::list_cluster_deciding_keys;

/// Why no cluster may be created here; `None` if nothing conflicts, or if this machine already has or joins one. A
/// conflict is one of these:
/// - an external datastore, because it cannot be changed later, and Muster needs its password in a separate file
/// - a flag in another installer's unit, because Muster will replace that unit
/// - a server URL that may belong to another cluster, because its host is not one of Muster's machines
pub fn blocks_founding(
    record: Option<&Record>,
    settings: &K3sSettings,
    paths: &Paths,
    is_our_host: &dyn Fn(&str) -> bool,
) -> Option<Why> {
    let has_cluster_state = |record: &Record| record.certificate.is_some() || record.data != Data::None;
    if record.is_some_and(has_cluster_state) {
        return None;
    }
    match find_conflicts(settings, paths, is_our_host) {
        Ok(conflicts) if conflicts.is_empty() => None,
        Ok(conflicts) => {
            Some(Why::new(Rule::K3sConfigUnsettled, describe(&conflicts), advise(&conflicts, paths)))
        }
        Err(cause) => {
            let next = "correct that file, or remove it. Until then no cluster is created, because the file \
                may set its networks";
            Some(Why::new(Rule::K3sConfigUnsettled, cause, next))
        }
    }
}

/// Keys in one of k3s's files that block a founding.
struct Conflict {
    file: PathBuf,
    keys: Vec<String>,
    fix: Fix,
}

impl Conflict {
    fn new(file: &Path, ConflictingKey { key, line }: ConflictingKey) -> Self {
        let fix = line.map_or_else(Fix::RemoveUnsupported, Fix::AddSetting);
        Self { file: file.to_owned(), keys: vec![key], fix }
    }
}

enum Fix {
    /// The keys must go, because Muster has no such setting. The text gives the reason.
    RemoveUnsupported(&'static str),
    /// The keys work only in `config.yaml`, for this reason.
    MoveToConfig(&'static str),
    /// Muster sets these keys itself.
    RemoveManaged,
    /// Muster's own configuration needs this line.
    AddSetting(String),
}

fn find_conflicts(
    settings: &K3sSettings,
    paths: &Paths,
    is_our_host: &dyn Fn(&str) -> bool,
) -> Result<Vec<Conflict>, String> {
    let search = ConflictSearch { settings, paths, is_our_host };
    let mut conflicts = Vec::new();
    let mut config_yaml_keys = BTreeMap::new();
    let operators_file = find_operators_file(paths).into_result().map_err(|unread| unread.to_string())?;
    if let Some((path, text)) = operators_file {
        config_yaml_keys =
            read_mapping(&text).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        conflicts.extend(search.in_config_or_environment(&path, &config_yaml_keys));
    }
    conflicts.extend(search.in_extra_files());
    conflicts.extend(search.in_foreign_unit(&config_yaml_keys));
    conflicts.retain(|conflict| !conflict.keys.is_empty());
    Ok(conflicts)
}

/// Finds the conflicts in each kind of file that configures k3s.
struct ConflictSearch<'a> {
    settings: &'a K3sSettings,
    paths: &'a Paths,
    is_our_host: &'a dyn Fn(&str) -> bool,
}

impl ConflictSearch<'_> {
    /// In `config.yaml` and the environment, a server to join is a conflict. So is a datastore, unless Muster's
    /// settings have one, which overrides it.
    fn in_config_or_environment(&self, file: &Path, keys: &BTreeMap<String, Value>) -> Vec<Conflict> {
        if self.settings.datastore.is_some() {
            self.among_keys(file, keys, names_server)
        } else {
            self.among_keys(file, keys, names_datastore_or_server)
        }
    }

    /// Searches drop-ins and environment files. It skips unreadable ones, because the gate reports them.
    fn in_extra_files(&self) -> Vec<Conflict> {
        let mut conflicts = Vec::new();
        for (kind, path) in extra_config_files(self.paths).yes().into_iter().flatten() {
            let Known::Yes(text) = text_for_k3s(path) else { continue };
            match kind {
                ForeignKind::ConfigDropIn => {
                    let keys = read_mapping(&text).unwrap_or_default();
                    conflicts.extend(self.among_keys(path, &keys, |key| key == "datastore-endpoint"));
                    conflicts.extend(list_refused_in_drop_in(path, &text));
                }
                ForeignKind::Environment => {
                    conflicts.extend(self.in_config_or_environment(path, &parse_k3s_variables(&text)));
                }
                ForeignKind::UnitDropIn => {}
            }
        }
        conflicts
    }

    /// Muster will replace another installer's unit, so a flag that is set only there would be lost.
    fn in_foreign_unit(&self, config_yaml_keys: &BTreeMap<String, Value>) -> Vec<Conflict> {
        let unit = self.paths.root.join(format!("etc/systemd/system/{}.service", K3sRole::Server.service()));
        let Known::Yes(text) = text_for_k3s(&unit) else { return Vec::new() };
        if is_musters_service(&text) {
            return Vec::new();
        }
        let flags = parse_unit_flags(&text);
        let mut conflicts = self.among_keys(&unit, &flags, /* is_relevant: */ |_| true);

        let is_set_elsewhere = |key: &str| {
            let in_settings = self.settings.server_config.keys().any(|setting| plain_key(setting) == key);
            config_yaml_keys.contains_key(key) || in_settings
        };
        let only_in_unit = list_movable_flags(&flags).filter(|key| !is_set_elsewhere(key)).cloned().collect();
        let fix = Fix::MoveToConfig("Muster rewrites that file");
        conflicts.push(Conflict { file: unit, keys: only_in_unit, fix });
        conflicts
    }

    /// The relevant keys of a file that conflict with Muster's settings, or name a foreign server.
    fn among_keys(
        &self,
        file: &Path,
        keys: &BTreeMap<String, Value>,
        is_relevant: fn(&str) -> bool,
    ) -> Vec<Conflict> {
        let mut found = list_conflicting_keys(keys, self.settings);
        found.extend(find_foreign_server(keys, self.is_our_host));
        found.retain(|conflicting| is_relevant(&conflicting.key));
        found.into_iter().map(|conflicting| Conflict::new(file, conflicting)).collect()
    }
}

/// The keys of a drop-in with which the gate would not start k3s.
fn list_refused_in_drop_in(file: &Path, text: &str) -> [Conflict; 2] {
    let mut refused = list_cluster_deciding_keys(text);
    // An entry in parentheses is no key: it stands for a file that cannot be parsed.
    refused.retain(|key| !key.starts_with('('));
    let (movable, others) = refused.into_iter().partition(|key| MOVABLE_DROP_IN_KEYS.contains(&key.as_str()));

    let move_to_config = Fix::MoveToConfig("k3s is not started with that there");
    [
        Conflict { file: file.to_owned(), keys: movable, fix: move_to_config },
        Conflict { file: file.to_owned(), keys: others, fix: Fix::RemoveManaged },
    ]
}

/// Says which file sets which keys.
fn describe(conflicts: &[Conflict]) -> String {
    let mut by_file: BTreeMap<&Path, BTreeSet<&str>> = BTreeMap::new();
    for Conflict { file, keys, .. } in conflicts {
        by_file.entry(file.as_path()).or_default().extend(keys.iter().map(String::as_str));
    }
    let sets = by_file
        .into_iter()
        .map(|(file, keys)| format!("{} sets {}", file.display(), Vec::from_iter(keys).join(", ")));
    format!("{}, which Muster cannot take from there", Vec::from_iter(sets).join("; "))
}

/// Says how to fix the conflicts.
fn advise(conflicts: &[Conflict], paths: &Paths) -> String {
    let mut fixes = Vec::new();
    let mut lines = Vec::new();
    for Conflict { file, keys, fix } in conflicts {
        let names = keys.join(", ");
        let place = file.display();
        match fix {
            Fix::RemoveUnsupported(reason) => fixes.push(format!("take {names} out of {place}: {reason}")),
            Fix::MoveToConfig(reason) => {
                fixes.push(format!("move {names} from {place} into {}: {reason}", paths.config().display()));
            }
            Fix::RemoveManaged => fixes.push(format!("remove {names} from {place}: Muster sets that")),
            Fix::AddSetting(line) => lines.push(line.as_str()),
        }
    }

    if !lines.is_empty() {
        fixes.push(format!(
            "write this line into /etc/muster/conf.d/k3s.toml on every machine: k3s = {{ {} }}",
            lines.join(", ")
        ));
    }
    if lines.iter().any(|line| line.starts_with("datastore")) {
        fixes.push("put the database's password into the file that it names, with mode 0600".to_owned());
    }

    let has_permanent_key = conflicts.iter().any(|Conflict { keys, fix, .. }| {
        matches!(fix, Fix::RemoveUnsupported(_) | Fix::AddSetting(_))
            && keys.iter().any(|key| is_permanent(key))
    });
    let reason =
        if has_permanent_key { ", because this cannot be changed in an existing cluster" } else { "" };
    format!("{}. Until then no cluster is created{reason}", fixes.join("; "))
}

/// Keys that the gate refuses in a drop-in, and that Muster obeys in `config.yaml`.
const MOVABLE_DROP_IN_KEYS: [&str; 3] = ["data-dir", "node-ip", "node-name"];

fn names_datastore_or_server(key: &str) -> bool {
    key == "datastore-endpoint" || names_server(key)
}

/// `s` is k3s's short form of `server`.
fn names_server(key: &str) -> bool {
    ["server", "s", "K3S_URL"].contains(&key)
}

/// The server that k3s is configured to join, unless it is one of Muster's machines.
fn find_foreign_server(
    keys: &BTreeMap<String, Value>,
    is_our_host: &dyn Fn(&str) -> bool,
) -> Option<ConflictingKey> {
    let key = keys.keys().find(|key| names_server(plain_key(key)))?;
    let url = items(&keys[key]).filter_map(Value::as_str).map(str::trim).find(|url| !url.is_empty())?;
    let reason = "with it this machine would join the cluster of that server. For such a cluster, see muster adopt. Muster finds \
                  the servers of its own cluster by itself";
    (!is_our_host(url_host(url))).then(|| ConflictingKey { key: key.clone(), line: Err(reason) })
}

/// The flags with which another installer's service starts k3s, as keys.
pub fn parse_unit_flags(unit: &str) -> BTreeMap<String, Value> {
    let text = unit.replace("\\\n", " ");
    let commands = text.lines().filter_map(|line| line.trim().strip_prefix("ExecStart="));
    let words = commands.flat_map(str::split_whitespace).map(|word| word.trim_matches(['"', '\'']));
    let mut found: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let mut awaiting_value = None;
    for word in words {
        if let Some((key, value)) = word.strip_prefix("--").and_then(|flag| flag.split_once('=')) {
            found.entry(key.to_owned()).or_default().push(Value::from(value));
            awaiting_value = None;
        } else if let Some(key) = word.strip_prefix("--") {
            found.entry(key.to_owned()).or_default();
            awaiting_value = Some(key);
        } else if let Some(values) = awaiting_value.take().and_then(|key| found.get_mut(key)) {
            values.push(Value::from(word));
        }
    }
    let value = |values: Vec<Value>| if values.is_empty() { Value::from(true) } else { Value::from(values) };
    found.into_iter().map(|(key, values)| (key, value(values))).collect()
}

/// The flags that Muster would obey if the operator moved them into `config.yaml`.
fn list_movable_flags(flags: &BTreeMap<String, Value>) -> impl Iterator<Item = &String> {
    let refused: BTreeSet<&str> = refused_k3s_keys(flags).into_iter().map(|(key, _)| key).collect();
    let always_obeyed = ["node-name", "node-ip", "tls-san"];
    flags.keys().filter(move |key| always_obeyed.contains(&key.as_str()) || !refused.contains(key.as_str()))
}

#[cfg(test)]
mod tests {
    use muster_core::config::DatastoreSettings;
    use muster_core::database::{DatabaseKind, DatabaseTrust};

    use super::super::own::list_ignored;
    use super::super::own::tests::{host, write};
    use super::*;
    use crate::testing::settings;

    fn reason(
        record: Option<&Record>,
        settings: &K3sSettings,
        paths: &Paths,
        is_ours: &dyn Fn(&str) -> bool,
    ) -> Option<muster_core::types::Why> {
        blocks_founding(record, settings, paths, is_ours)
    }

    #[test]
    fn networks_and_components_in_k3s_own_files_block_nothing() {
        let (_root, paths) = host("cluster-cidr: 10.52.0.0/16\ndisable: [traefik]\nno-deploy: [servicelb]\n");
        write(&paths, "etc/rancher/k3s/config.yaml.d/10-net.yaml", "flannel-backend: host-gw\n");
        assert_eq!(reason(None, &settings(), &paths, &|_| false), None);
    }

    #[test]
    fn a_database_blocks_only_a_new_cluster_and_has_one_advice() {
        let (_root, paths) = host("datastore-endpoint: postgres://k3s:hunter2@db/k3s\n");
        let why = |record: Option<&Record>| reason(record, &settings(), &paths, &|_| false);
        assert_eq!(why(Some(&Record::new("lab"))).unwrap().rule, "k3s-config-unsettled");
        assert_eq!(list_ignored(&settings(), &paths), []);
        let member = Record { data: Data::Discarding { reason: String::new() }, ..Record::new("lab") };
        assert_eq!(why(Some(&member)), None, "whoever was in a cluster takes it as it is");
    }

    #[test]
    fn musters_own_datastore_wins_except_over_a_drop_in() {
        let other = "datastore-endpoint: postgres://k3s:hunter2@old/k3s\n";
        let (_root, paths) = host(other);
        write(&paths, "etc/default/k3s", "K3S_DATASTORE_ENDPOINT=postgres://k3s:hunter2@old/k3s\n");
        let datastore = Some(DatastoreSettings {
            kind: DatabaseKind::Postgres,
            host: "new".into(),
            port: 5432,
            database: "k3s".into(),
            user: "k3s".into(),
            password: "/etc/muster/database".into(),
            trust: DatabaseTrust::Plain,
            client: None,
            backup_within: std::time::Duration::ZERO,
        });
        let why =
            || reason(None, &K3sSettings { datastore: datastore.clone(), ..settings() }, &paths, &|_| false);
        assert_eq!(why(), None);
        write(&paths, "etc/rancher/k3s/config.yaml.d/10.yaml", other);
        assert!(why().is_some());
    }

    #[test]
    fn a_token_in_a_drop_in_is_to_be_removed_and_not_moved() {
        let (_root, paths) = host("");
        write(
            &paths,
            "etc/rancher/k3s/config.yaml.d/10.yaml",
            "token: hunter2\nserver: https://10.0.0.1:6443\n",
        );
        let warning = reason(None, &settings(), &paths, &|_| true).unwrap();
        assert!(warning.next.starts_with("remove server, token from"), "{warning:?}");
    }

    #[test]
    fn a_database_in_an_environment_file_counts_and_its_password_is_not_told() {
        let (_root, paths) = host("debug: true\n");
        let text =
            "K3S_DATASTORE_ENDPOINT='postgres://k3s:hunter2@db:5432/k3s' # ours\nK3S_DATA_DIR=/srv/k3s\n";
        write(&paths, "etc/default/k3s", text);
        let warning = reason(None, &settings(), &paths, &|_| false).unwrap();
        assert!(warning.next.contains("datastore = { kind = \"postgres\", host = \"db\""), "{warning:?}");
        assert!(warning.next.contains("database = \"k3s\""), "{warning:?}");
        assert!(!format!("{warning:?}").contains("hunter2"));
    }

    #[test]
    fn a_server_to_join_stops_a_founding_unless_it_is_of_this_group() {
        let (_root, paths) = host("server: https://10.9.9.9:6443\ndebug: true\n");
        let why = || reason(None, &settings(), &paths, &|host| host == "10.0.0.1");
        let warning = why().unwrap();
        assert!(
            warning.next.contains("take server out of") && warning.next.contains("config.yaml"),
            "{warning:?}"
        );
        write(&paths, "etc/rancher/k3s/config.yaml", "server: https://10.0.0.1:6443\n");
        assert_eq!(why(), None, "as k3s's own guide has it for the second server");
        write(&paths, "etc/default/k3s", "K3S_URL=\"https://k3s.example.org:6443\"\n");
        assert!(why().unwrap().next.contains("take K3S_URL out of"));
    }

    #[test]
    fn a_node_named_in_a_drop_in_is_told_where_that_works() {
        let (_root, paths) = host("debug: true\n");
        let drop_in = "etc/rancher/k3s/config.yaml.d/10-node.yaml";
        write(&paths, drop_in, "node-name: k3s-m1\nkubelet-arg+: [max-pods=200]\n");
        let warning = reason(None, &settings(), &paths, &|_| true).unwrap();
        assert!(
            warning.next.contains("move node-name from") && !warning.next.contains("kubelet-arg"),
            "{warning:?}"
        );
        assert!(!warning.next.contains("cannot be changed"), "{warning:?}");
        write(&paths, drop_in, "kubelet-arg+: [max-pods=200]\n");
        write(&paths, "etc/rancher/k3s/config.yaml", "node-name: k3s-m1\n");
        assert_eq!(reason(None, &settings(), &paths, &|_| true), None);
    }

    #[test]
    fn the_flags_of_another_installers_service_are_not_lost() {
        let (_root, paths) = host("debug: true\n");
        let unit = "[Service]\nExecStart=/usr/local/bin/k3s \\\n    server \\\n\t'--cluster-init' \\\n\t'--cluster-cidr=10.52.0.0/16' \\\n\
                    \t'--kubelet-arg' \\\n\t'max-pods=200' \\\n\t'--token' \\\n\t'hunter2' \\\n";
        write(&paths, "etc/systemd/system/k3s.service", unit);
        let warning = reason(None, &settings(), &paths, &|_| true).unwrap();
        assert!(warning.next.contains("k3s = { cluster-cidr = \"10.52.0.0/16\" }"), "{warning:?}");
        assert!(warning.next.contains("move kubelet-arg from"), "{warning:?}");
        assert!(
            !format!("{warning:?}").contains("hunter2") && !warning.detail.contains("cluster-init"),
            "{warning:?}"
        );
        let obeyed = K3sSettings { cluster_cidr: "10.52.0.0/16".into(), ..settings() };
        write(&paths, "etc/rancher/k3s/config.yaml", "kubelet-arg: [max-pods=200]\n");
        assert_eq!(reason(None, &obeyed, &paths, &|_| true), None, "whoever obeyed may leave that file");
        write(&paths, "etc/systemd/system/k3s.service", "ExecStart=k3s server '--cluster-init'\n");
        assert_eq!(reason(None, &settings(), &paths, &|_| true), None);
    }
}
