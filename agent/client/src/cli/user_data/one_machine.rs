//! Finds one machine's name or address in user-data. It looks at the finished files, so it does not matter whether
//! the value came from an option, the settings or `--file`, and what a worker does not get does not count.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::bail;
use muster_config::files::content::check_shared_flag;
use muster_config::files::file_kinds::FileKind;
use muster_config::files::yaml;
use muster_config::{OperatorsFile, argument_name, items, refused_k3s_keys};
use muster_core::config::k3s_flags::{describes_one_machine, plain_key};
use muster_core::config::{FoundingMode, Settings};
use muster_core::gossip::WantedRole;
use muster_core::types::brief;
use serde_json::Value as Json;

use super::UserDataArgs;
use super::first_boot::MachineFile;
use super::k3s_config::parse_k3s_file;
use super::new_machine::CONFIG_FILE;
use super::settings::parse_settings_file;

/// Muster's settings and k3s's flags have the same names for these.
const NAME_AND_ADDRESS: [&str; 2] = ["node-name", "node-ip"];
/// Muster ignores these flags in `config.yaml`, but k3s reads a drop-in by itself.
const LISTEN_FLAGS: [&str; 2] = ["advertise-address", "bind-address"];
const IDENTITY_FILES: [&str; 2] = ["/etc/hostname", "/etc/machine-id"];

/// A key or a file that no two machines can share.
pub(super) struct OwnValue {
    name: String,
    place: String,
}

impl fmt::Display for OwnValue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} describes one machine", self.name)
    }
}

/// Returns such a value if the user-data is for one machine, and refuses it otherwise.
pub(super) fn check(
    args: &UserDataArgs,
    settings: &Settings,
    files: &[MachineFile],
) -> anyhow::Result<Option<OwnValue>> {
    let Some(own) = files.iter().find_map(find_in_file) else { return Ok(None) };
    let is_only_server = settings.servers == 1
        && settings.founding == FoundingMode::Auto
        && settings.role != WantedRole::Agent;
    if !args.one_machine && !is_only_server {
        bail!(
            "{own}, and all machines get this user-data. Remove it from {}. If you generate user-data for each \
             machine, add --one-machine",
            own.place
        );
    }
    Ok(Some(own))
}

/// Whether a value of `metrics-listen` has an address that only one machine can listen on.
pub fn is_own_listen_address(value: &Json) -> bool {
    let address = value.as_str().and_then(|text| text.parse::<SocketAddr>().ok());
    address.is_some_and(|address| !address.ip().is_loopback() && !address.ip().is_unspecified())
}

fn find_in_file(file: &MachineFile) -> Option<OwnValue> {
    let path = file.path.display().to_string();
    if IDENTITY_FILES.contains(&path.as_str()) {
        return Some(OwnValue { name: path, place: "--file".to_owned() });
    }

    let name = if let Some(settings) = parse_settings_file(file) {
        find_in_settings(&settings)
    } else if let Some(k3s_file) = parse_k3s_file(file) {
        find_in_k3s_file(&k3s_file)
    } else {
        find_in_kubelet_file(file)
    };
    let place = if path == CONFIG_FILE {
        "the settings and options".to_owned()
    } else {
        format!("the file for {path}")
    };
    Some(OwnValue { name: name?, place })
}

fn find_in_settings(settings: &Json) -> Option<String> {
    if let Some(key) = NAME_AND_ADDRESS.into_iter().find(|key| settings.get(key).is_some()) {
        return Some(key.to_owned());
    }
    if is_own_listen_address(&settings["metrics-listen"]) {
        return Some("metrics-listen".to_owned());
    }

    let pools = &settings["pools"];
    let tables = [&settings["k3s"]["server-config"], &settings["k3s"]["agent-config"], pools];
    let sections = pools.as_object().into_iter().flat_map(|pools| pools.values());
    let mut flags = tables.into_iter().chain(sections).filter_map(Json::as_object).flatten();
    // A pool's flag may be written as `POOL.FLAG`.
    flags.find_map(|(key, value)| find_in_flag(key.rsplit('.').next()?, value))
}

fn find_in_k3s_file(file: &OperatorsFile) -> Option<String> {
    let ignored =
        if file.is_drop_in { BTreeMap::new() } else { BTreeMap::from_iter(refused_k3s_keys(&file.keys)) };
    file.keys.iter().find_map(|(key, value)| {
        let flag = plain_key(key);
        if NAME_AND_ADDRESS.contains(&flag) {
            return Some(flag.to_owned());
        }
        if ignored.contains_key(key.as_str()) { None } else { find_in_flag(flag, value) }
    })
}

/// The name of the flag, or of its argument, that describes one machine.
fn find_in_flag(flag: &str, value: &Json) -> Option<String> {
    let flag = plain_key(flag);
    let is_any_address = |text: &str| matches!(text.rsplit('=').next(), Some("0.0.0.0" | "::"));
    let mut values = items(value).filter(|item| !item.as_str().is_some_and(is_any_address));

    if describes_one_machine(flag) || LISTEN_FLAGS.contains(&flag) {
        return values.next().map(|_| flag.to_owned());
    }
    let argument =
        values.find(|item| flag.ends_with("-arg") && check_shared_flag(flag, item).is_err())?.as_str()?;
    Some(format!("{} in {}", argument_name(argument), brief(flag)))
}

fn find_in_kubelet_file(file: &MachineFile) -> Option<String> {
    if !file.path.parent()?.ends_with(Path::new(FileKind::Kubelet.prefix())) {
        return None;
    }
    let documents = yaml::read_documents(&file.content).ok()?;
    documents.iter().any(|document| document["providerID"].is_string()).then(|| "providerID".to_owned())
}

#[cfg(test)]
mod tests;
