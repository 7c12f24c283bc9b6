//! Finds the files that the settings refer to by path, so that Muster can distribute them or report them as
//! missing. Paths occur in Muster's keys, k3s's flags, the arguments of its components, and `registries.yaml`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_core::config::k3s_flags::{is_for_agents, plain_key};
use serde_json::Value;

use super::files::file_kinds::{Directories, FileKind, REGISTRIES};
use super::files::yaml::read_flags;
use super::sources::revision::{check_key, is_for_workers};
use super::{argument_name, items};

/// k3s's flags that name a file to read (`pkg/cli/cmds`), besides those that end in `-file` or `-config`.
const FILE_FLAGS: [&str; 5] =
    ["etcd-s3-endpoint-ca", "flannel-cni-conf", "flannel-conf", "private-registry", "resolv-conf"];
const OUTPUT_FILE_FLAGS: [&str; 2] = ["lock-file", "log-file"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedFile {
    /// The key, flag or argument that names it.
    pub setting: String,
    pub path: PathBuf,
    pub is_for_agents: bool,
}

impl NamedFile {
    /// Its name in a revision, if Muster may write to its path.
    pub fn name_in_revision(&self, paths: &impl Directories) -> Option<String> {
        let kind = if self.is_for_agents { FileKind::File } else { FileKind::ServerFile };
        FileKind::AuditPolicy.name_of(paths, &self.path).or_else(|| kind.name_of(paths, &self.path))
    }

    /// Whether the file usually differs between machines, as a certificate and its key do.
    pub fn is_per_machine(&self) -> bool {
        ["cert", "key", "kubeconfig", "vpn-auth"].iter().any(|word| self.setting.contains(word))
    }
}

/// Collects the files that an operator has to provide, each once.
pub struct NamedFiles<'a, D> {
    paths: &'a D,
    files: Vec<NamedFile>,
}

impl<'a, D: Directories> NamedFiles<'a, D> {
    pub fn new(paths: &'a D) -> Self {
        Self { paths, files: Vec::new() }
    }

    pub fn finish(self) -> Vec<NamedFile> {
        self.files
    }

    /// Adds the file that one of Muster's own keys refers to. Keys that no revision may hold are skipped.
    pub fn add_key(&mut self, key: &str, value: &Value) {
        if let Some(path) = value.as_str()
            && (key.ends_with("-file") || key == "k3s.checksums")
            && check_key(key).is_ok()
        {
            let no_other_settings = std::iter::empty();
            self.add_path(key, path, is_for_workers(key, no_other_settings));
        }
    }

    pub fn add_flags(&mut self, flags: &BTreeMap<String, Value>, agents_read_flags: bool) {
        for file in named_by_flags(flags) {
            self.add_path(&file.setting, file.path, agents_read_flags && is_for_agents(file.flag));
        }
    }

    pub fn add_registries(&mut self, text: &str) {
        let keys = read_flags(text).unwrap_or_default();
        for (key, path) in keys.get("configs").into_iter().flat_map(named_by_registries) {
            let is_for_agents = true;
            self.add_path(&format!("{key} in {REGISTRIES}"), path, is_for_agents);
        }
    }

    fn add_path(&mut self, setting: &str, value: &str, is_for_agents: bool) {
        let Some(relative) = value.strip_prefix('/') else { return };
        let path = self.paths.root().join(relative);

        let data = self.paths.k3s_data();
        // k3s creates the files in its data directory, except those that operators put directly into `server`.
        let is_k3s_data = path.starts_with(data) && path.parent() != Some(&data.join("server"));
        let is_made_by_k3s = is_k3s_data || value == "/etc/rancher/k3s/k3s.yaml";
        // k3s also runs without `registries.yaml`.
        let is_optional = path == FileKind::Registries.base_path(self.paths);
        // Muster cannot check these, because its service has private temporary directories.
        let is_in_tmp = ["tmp", "var/tmp"].iter().any(|directory| Path::new(relative).starts_with(directory));
        if is_made_by_k3s || is_optional || is_in_tmp {
            return;
        }

        match self.files.iter_mut().find(|file| file.path == path) {
            Some(known) => known.is_for_agents |= is_for_agents,
            None => self.files.push(NamedFile { setting: setting.to_owned(), path, is_for_agents }),
        }
    }
}

pub struct FlagFile<'a> {
    pub flag: &'a str,
    /// The flag itself, or for a flag such as `kubelet-arg` the name of the argument that it passes on.
    pub setting: String,
    pub path: &'a str,
}

pub fn named_by_flags(flags: &BTreeMap<String, Value>) -> Vec<FlagFile<'_>> {
    let mut files = Vec::new();
    for (flag, value) in flags {
        let flag = plain_key(flag);
        for text in items(value).filter_map(Value::as_str) {
            let (setting, path) = match text.split_once('=') {
                Some((_, value)) if flag.ends_with("-arg") => (argument_name(text), value),
                _ => (flag.to_owned(), text),
            };
            if names_file_to_read(&setting) {
                files.push(FlagFile { flag, setting, path });
            }
        }
    }
    files
}

/// The keys and paths in the table `configs` of `registries.yaml`.
pub fn named_by_registries(configs: &Value) -> Vec<(&'static str, &str)> {
    let mut files = Vec::new();
    for (_, registry) in configs.as_object().into_iter().flatten() {
        for key in ["ca_file", "cert_file", "key_file"] {
            files.extend(registry["tls"][key].as_str().map(|path| (key, path)));
        }
    }
    files
}

fn names_file_to_read(name: &str) -> bool {
    let names_file =
        ["-file", "cafile", "certfile", "keyfile", "config"].iter().any(|end| name.ends_with(end));
    (names_file && !OUTPUT_FILE_FLAGS.contains(&name)) || FILE_FLAGS.contains(&name)
}
