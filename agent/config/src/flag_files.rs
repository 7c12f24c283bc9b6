//! Which of k3s's flags, and of the arguments of its components, name a file to read.

use std::collections::BTreeMap;

use muster_core::config::k3s_flags::plain_key;
use serde_json::Value;

use super::{argument_name, items};

/// k3s's flags that name a file to read (`pkg/cli/cmds`), besides those that end in `-file` or `-config`.
const FILE_FLAGS: [&str; 5] =
    ["etcd-s3-endpoint-ca", "flannel-cni-conf", "flannel-conf", "private-registry", "resolv-conf"];
const WRITTEN_FILES: [&str; 2] = ["lock-file", "log-file"];

pub struct FlagFile<'a> {
    pub flag: &'a str,
    /// The flag itself, or the argument in it.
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
            if is_input(&setting) {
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

fn is_input(name: &str) -> bool {
    let names_file =
        ["-file", "cafile", "certfile", "keyfile", "config"].iter().any(|end| name.ends_with(end));
    names_file && !WRITTEN_FILES.contains(&name) || FILE_FLAGS.contains(&name)
}
