//! Computes the flags that k3s will get on this machine, so that the host checks can take them into account. A
//! machine may become a server or an agent, so there is one set of flags for each possible role.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use muster_config::{argument_name, items};
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::{K3sSettings, Settings};
use muster_core::gossip::WantedRole;
use muster_k3s::Paths;
use muster_k3s::config::kubelet::{KubeletConfig, KubeletFlags, Layers};
use muster_k3s::config::own;
use muster_sys::edge::fs;
use serde_json::Value;

type Options = BTreeMap<String, Value>;

/// One set of options for each role that the machine may take. The default is one role without options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct K3sOptions(Vec<Options>);

impl Default for K3sOptions {
    fn default() -> Self {
        Self(vec![Options::new()])
    }
}

impl K3sOptions {
    /// The options in Muster's settings, with k3s's drop-in files on top. Unreadable drop-ins are reported elsewhere.
    pub(super) fn read(settings: &Settings, k3s: &K3sSettings, paths: &Paths) -> Self {
        let tables = options_by_role(settings, k3s);
        let drop_ins: Vec<Options> = own::drop_ins(paths).into_iter().map(|file| file.keys).collect();
        Self(tables.into_iter().map(|table| merge(std::iter::once(table).chain(&drop_ins))).collect())
    }

    /// The text of an option, for each role.
    pub(super) fn values<'a>(&'a self, key: &'a str) -> impl Iterator<Item = Option<&'a str>> {
        self.0.iter().map(move |options| options.get(key)?.as_str().filter(|text| !text.is_empty()))
    }

    /// Whether any role has an option, with a value that is neither empty nor false.
    pub(super) fn is_set(&self, key: &str) -> bool {
        let is_on = |value: &Value| !matches!(value.to_string().trim_matches('"'), "" | "false" | "null");
        self.0.iter().any(|options| options.get(key).is_some_and(is_on))
    }

    /// The files that the control plane's arguments tell it to read, and that are missing on this machine.
    pub(super) fn find_missing_files(&self, paths: &Paths) -> Vec<String> {
        let keys = ["kube-apiserver-arg", "kube-controller-manager-arg", "kube-scheduler-arg"];
        let lists = self.0.iter().flat_map(|options| keys.iter().filter_map(|key| options.get(*key)));
        let mut missing = BTreeSet::new();
        for argument in lists.flat_map(items).filter_map(Value::as_str) {
            let Some(file) = input_file_of(argument) else { continue };
            let path = Path::new(file);
            if !is_created_on_server(path, &paths.data_dir) && fs::known_there(path).is_absent() {
                missing.insert(file.to_owned());
            }
        }
        missing.into_iter().collect()
    }

    /// Options from one YAML text for each role.
    #[cfg(test)]
    pub(super) fn of_roles(roles: &[&str]) -> Self {
        Self(roles.iter().map(|text| muster_k3s::config::config_file::read_mapping(text).unwrap()).collect())
    }

    /// Whether a list option contains an argument, for each role.
    pub(super) fn has_argument<'a>(&'a self, key: &'a str, argument: &'a str) -> impl Iterator<Item = bool> {
        self.0
            .iter()
            .map(move |options| options.get(key).is_some_and(|all| all.to_string().contains(argument)))
    }
}

fn options_by_role<'a>(settings: &Settings, k3s: &'a K3sSettings) -> Vec<&'a Options> {
    if settings.role == WantedRole::Agent {
        vec![&k3s.agent_config]
    } else if settings.founders == 1 && !settings.looks_for_peers() {
        // The only founder, which looks for no other cluster, can only become a server.
        vec![&k3s.server_config]
    } else {
        vec![&k3s.server_config, &k3s.agent_config]
    }
}

/// The operator's kubelet configuration, without the defaults of k3s and Muster, for each possible role.
pub(super) fn read_kubelets(settings: &Settings, k3s: &K3sSettings, paths: &Paths) -> Vec<KubeletConfig> {
    let mut kubelets = Vec::new();
    for table in options_by_role(settings, k3s) {
        // Merging a single table turns a key such as `kubelet-arg+` into `kubelet-arg`.
        let options = merge(std::iter::once(table));
        let flags = KubeletFlags::with_drop_ins(options.get("kubelet-arg"), paths);
        let with_files = KubeletConfig::compute(paths, flags.clone(), Layers::OperatorOnly);
        kubelets.push(with_files.unwrap_or_else(|_| KubeletConfig::of_flags(flags)));
    }
    kubelets
}

/// The absolute path that an argument such as `audit-policy-file=/etc/audit.yaml` tells its program to read.
fn input_file_of(argument: &str) -> Option<&str> {
    let (_, value) = argument.split_once('=')?;
    let name = argument_name(argument);
    let is_input = name.ends_with("config") || (name.ends_with("-file") && name != "log-file");
    (is_input && value.starts_with('/')).then_some(value)
}

/// Whether k3s makes this file on a new server, or Muster may put it there.
fn is_created_on_server(file: &Path, data_dir: &Path) -> bool {
    ["agent", "server/cred", "server/etc", "server/tls", "server/audit.yaml"]
        .iter()
        .any(|place| file.starts_with(data_dir.join(place)))
}

/// A later value replaces an earlier one. Only arguments (`*-arg`) accumulate, as in k3s's `key+:` syntax.
fn merge<'a>(files: impl Iterator<Item = &'a Options>) -> Options {
    let mut merged = Options::new();
    for (key, value) in files.flatten() {
        let value = match merged.remove(plain_key(key)) {
            Some(earlier) if plain_key(key).ends_with("-arg") => {
                items(&earlier).chain(items(value)).cloned().collect()
            }
            _ => value.clone(),
        };
        merged.insert(plain_key(key).to_owned(), value);
    }
    merged
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;

    use super::*;
    use crate::testing::put;

    /// Whether each role accepts cgroup v1, if only the servers' table allows it and there is this drop-in.
    fn accepts_v1(mut settings: Settings, drop_in: &str) -> Vec<bool> {
        let root = tempfile::tempdir().unwrap();
        put(root.path(), "/etc/rancher/k3s/config.yaml.d/10-own.yaml", drop_in);
        settings.k3s.server_config.insert("kubelet-arg".into(), vec!["fail-cgroupv1=false"].into());
        let kubelets = read_kubelets(&settings, &settings.k3s, &Paths::under(root.path()));
        kubelets.iter().map(|kubelet| kubelet.fields["failCgroupV1"] == false).collect()
    }

    #[test]
    fn a_drop_in_adds_arguments_for_every_role() {
        assert_eq!(accepts_v1(settings(&[]), "kubelet-arg+: [max-pods=200]\n"), [true, false]);
        assert_eq!(accepts_v1(settings(&[]), "kubelet-arg+: [fail-cgroupv1=false]\n"), [true, true]);
    }

    #[test]
    fn a_machine_without_a_file_that_the_api_reads_is_no_server() {
        use crate::{HostRequirements, Scope, Tree, plan, probe_as};
        let root = crate::testing::copy_of("debian-12.cloud-vm.by-hand");
        let (paths, mut settings) = (Paths::under(root.path()), settings(&[]));
        let (policy, data) = (root.path().join("policy.yaml"), paths.data_dir.display());
        let arguments = vec![
            format!("--audit-policy-file={}", policy.display()),
            format!("audit-log-path={data}/audit.log"),
            format!("service-account-key-file={data}/server/tls/service.key"),
        ];
        settings.k3s.server_config.insert("kube-apiserver-arg".into(), arguments.into());
        put(root.path(), "/etc/rancher/k3s/config.yaml.d/10-own.yaml", "kube-apiserver-arg+: [v=2]\n");
        let finding = || {
            let lacking_files = K3sOptions::read(&settings, &settings.k3s, &paths).find_missing_files(&paths);
            let wanted = HostRequirements {
                missing_server_files: lacking_files,
                k3s_runs: true,
                ..HostRequirements::default()
            };
            let all = plan(&probe_as(&Tree::new(root.path()), Scope::Live), &wanted).findings;
            all.into_iter().find(|one| one.row == "server-files")
        };
        let found = finding().unwrap();
        assert_eq!(found.blocks, muster_core::profile::Blocks::Server);
        assert!(found.why.detail.ends_with(&format!("without {}", policy.display())), "{}", found.why.detail);
        put(root.path(), "/policy.yaml", "");
        assert!(finding().is_none());
    }

    #[test]
    fn only_the_roles_that_the_machine_may_take_count() {
        assert_eq!(accepts_v1(Settings { role: WantedRole::Agent, ..settings(&[]) }, ""), [false]);
        assert_eq!(accepts_v1(Settings { founders: 1, seeds: Vec::new(), ..settings(&[]) }, ""), [true]);
    }
}
