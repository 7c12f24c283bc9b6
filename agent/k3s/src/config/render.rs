//! Renders k3s's files: config.yaml, token files, the systemd unit and the OpenRC script. Both services run the
//! gate (`muster gate`) before every start.

mod quoting;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use muster_core::config::discovery::{CloudKind, CloudSettings, GCP_KUBELET_GRACE};
use muster_core::k3s::K3sRole;
use muster_core::types::Secret;
use muster_sys::edge::net::netif::Address;
use muster_sys::edge::systemd::InitKind;
use serde_json::Value;

pub use self::quoting::{
    openrc_path, openrc_shell_arguments, shell_word, unit_path, unit_setting_path, unit_whole_value,
    without_variables,
};
use super::config_file::with_checksum;
use super::spec::K3sSpec;
use crate::Paths;
use crate::secrets::key_file;

/// A file as it should be on disk. Its content is never printed: configuration may hold an operator's secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedFile {
    pub path: PathBuf,
    pub content: Secret,
    pub mode: u32,
}

/// k3s's configuration files in the order in which they must be written: secrets first, config.yaml last,
/// so that a configuration never names a token that is not there.
pub fn files(spec: &K3sSpec, paths: &Paths) -> Vec<WantedFile> {
    with_secrets(spec, paths, paths.config(), with_checksum(&config_text(spec)))
}

/// The secret files of `spec`, followed by the file `config` with this `text`.
pub fn with_secrets(spec: &K3sSpec, paths: &Paths, config: PathBuf, text: String) -> Vec<WantedFile> {
    let secrets = spec
        .secrets
        .iter()
        .map(|(name, secret)| (paths.config_dir().join(name), format!("{}\n", secret.expose())));
    let file = |(path, text)| WantedFile { path, content: Secret::new(text), mode: 0o600 };
    secrets.chain([(config, text)]).map(file).collect()
}

/// The service of a role for an init system, on a machine with these addresses.
pub fn service_file(kind: InitKind, spec: &K3sSpec, paths: &Paths, addresses: &[Address]) -> WantedFile {
    let role = spec.role;
    let flags = &(command_line_flags(spec) + &extra_san_flags(spec, addresses));
    let (path, text, mode) = match kind {
        InitKind::Systemd => {
            let path = paths.root.join("etc/systemd/system").join(format!("{}.service", role.service()));
            (path, unit_text(role, flags, paths), 0o644)
        }
        InitKind::OpenRc => {
            (paths.root.join("etc/init.d").join(role.service()), openrc_text(role, flags, paths), 0o755)
        }
    };
    WantedFile { path, content: Secret::new(text), mode }
}

/// Flags for k3s's command line, each after a space. They win over every file, so a file that is edited just
/// before a restart cannot change them.
fn command_line_flags(spec: &K3sSpec) -> String {
    match spec.role {
        K3sRole::Server => format!(" --{}={}", key_file::FLAG, spec.encrypts()),
        K3sRole::Agent => String::new(),
    }
}

/// A `--tls-san` flag for each further address of the machine, because etcd refuses a peer whose certificate lacks
/// the address it connects from. They are not in `config.yaml`, where a change would trigger a restart.
fn extra_san_flags(spec: &K3sSpec, addresses: &[Address]) -> String {
    let Some(Value::Array(configured_names)) = spec.keys.get("tls-san") else { return String::new() };
    let mut flags = BTreeSet::new();
    for Address { ip, .. } in addresses.iter().filter(|address| address.may_reach_nodes()) {
        if !configured_names.contains(&ip.to_string().into()) {
            flags.insert(format!(" --tls-san={ip}"));
        }
    }
    flags.into_iter().collect()
}

/// The total time that pods have to terminate when the machine shuts down.
pub const DEFAULT_SHUTDOWN_GRACE: Duration = Duration::from_secs(90);

/// The time that the kubelet may delay a shutdown on a machine in these clouds.
pub fn shutdown_grace(clouds: &[CloudSettings]) -> Duration {
    if clouds.iter().any(|cloud| cloud.kind == CloudKind::Gcp) {
        GCP_KUBELET_GRACE
    } else {
        DEFAULT_SHUTDOWN_GRACE
    }
}

pub fn config_text(spec: &K3sSpec) -> String {
    let head = format!(
        "# Written by muster for k3s {}; changes are overwritten.\n# Add keys with k3s.{}-config in muster's configuration.\n",
        spec.role, spec.role
    );
    head + &yaml(&spec.keys)
}

/// Renders YAML with sorted keys and every string in double quotes, so that no value is read as another type.
pub(super) fn yaml(keys: &BTreeMap<String, Value>) -> String {
    let mut text = String::new();
    for (key, value) in keys {
        let value = match value {
            Value::Array(items) if items.is_empty() => " []".to_owned(),
            Value::Array(items) => items.iter().map(|item| format!("\n  - {}", scalar(item))).collect(),
            other => format!(" {}", scalar(other)),
        };
        text.push_str(&format!("{key}:{value}\n"));
    }
    text
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Bool(set) => set.to_string(),
        Value::Number(number) if number.is_i64() || number.is_u64() => number.to_string(),
        // YAML versions differ in their syntax for fractions. k3s converts them to text anyway.
        Value::Number(number) => quoted(&number.to_string()),
        Value::String(text) => quoted(text),
        // The specification holds no other kinds; JSON is valid YAML.
        other => other.to_string(),
    }
}

/// A YAML double-quoted scalar in plain ASCII. Anything but printable ASCII is escaped.
fn quoted(text: &str) -> String {
    let escaped = |c: char| match (c, u32::from(c)) {
        ('"' | '\\', _) => format!("\\{c}"),
        ('\n', _) => "\\n".to_owned(),
        ('\t', _) => "\\t".to_owned(),
        (' '..='~', _) => c.to_string(),
        (_, code @ ..=0xff) => format!("\\x{code:02x}"),
        (_, code @ ..=0xffff) => format!("\\u{code:04x}"),
        (_, code) => format!("\\U{code:08x}"),
    };
    format!("\"{}\"", text.chars().map(escaped).collect::<String>())
}

/// Variables of k3s that would contradict Muster's decisions: cluster, token, name, ports and the kubeconfig's path.
/// They must not be passed in from outside. All others, such as proxies, are left to the operator.
pub const UNSET_VARIABLES: &str = "K3S_URL K3S_TOKEN K3S_TOKEN_FILE K3S_AGENT_TOKEN K3S_AGENT_TOKEN_FILE K3S_CLUSTER_INIT \
K3S_CLUSTER_RESET K3S_CLUSTER_RESET_RESTORE_PATH K3S_CONFIG_FILE K3S_DATA_DIR K3S_DATASTORE_ENDPOINT K3S_DATASTORE_CAFILE \
K3S_DATASTORE_CERTFILE K3S_DATASTORE_KEYFILE K3S_NODE_NAME K3S_KUBECONFIG_OUTPUT K3S_KUBECONFIG_MODE K3S_LB_SERVER_PORT \
K3S_SUPERVISOR_PORT K3S_APISERVER_PORT K3S_APISERVER_BIND_ADDRESS";

/// Whether Muster wrote the text of a service. All of Muster's services call the gate.
pub fn is_musters_service(text: &str) -> bool {
    text.contains("muster gate ")
}

/// The files in which k3s's own installer and documentation put variables such as `HTTPS_PROXY`. A machine's
/// role is not known in advance, so an agent reads the server's files too, and then its own.
fn environment_files(role: K3sRole) -> impl Iterator<Item = String> {
    let roles: &'static [K3sRole] = match role {
        K3sRole::Server => &[K3sRole::Server],
        K3sRole::Agent => &[K3sRole::Server, K3sRole::Agent],
    };
    roles.iter().flat_map(|role| {
        let service = role.service();
        [
            format!("/etc/default/{service}"),
            format!("/etc/sysconfig/{service}"),
            format!("/etc/systemd/system/{service}.service.env"),
        ]
    })
}

/// The systemd unit. `ExecCondition` calls the gate before every start, including automatic restarts. A refusal
/// leaves the unit inactive but not failed. systemd 251 and later do not retry; older ones retry every 5 seconds.
pub fn unit_text(role: K3sRole, flags: &str, paths: &Paths) -> String {
    let (muster, k3s) = (unit_path(&paths.muster), unit_path(&paths.binary));
    let (state, data) = (unit_path(&paths.state_dir), unit_path(&paths.data_dir));
    let environment: String =
        environment_files(role).map(|file| format!("EnvironmentFile=-{file}\n")).collect();
    format!(
        "# Written by muster; changes are overwritten. Use a drop-in directory for your own.
[Unit]
Description=k3s {role}, under the gate of muster
Documentation=https://k3s.io
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=notify
{environment}UnsetEnvironment={UNSET_VARIABLES}
ExecCondition={muster} gate {role} --state-dir {state} --k3s-data-dir {data}
ExecStartPre=-/sbin/modprobe br_netfilter
ExecStartPre=-/sbin/modprobe overlay
ExecStart={k3s} {role}{flags}
KillMode=process
Delegate=yes
LimitNOFILE=1048576
LimitNPROC=infinity
LimitCORE=infinity
TasksMax=infinity
TimeoutStartSec=0
Restart=always
RestartSec=5s

[Install]
WantedBy=multi-user.target
"
    )
}

/// The OpenRC script. supervise-daemon starts k3s again without running `start_pre`, so the gate is also part
/// of the command.
pub fn openrc_text(role: K3sRole, flags: &str, paths: &Paths) -> String {
    let (service, muster, k3s) = (role.service(), shell_word(&paths.muster), shell_word(&paths.binary));
    let (state, data) = (shell_word(&paths.state_dir), shell_word(&paths.data_dir));
    let gate = format!("{muster} gate {role} --state-dir {state} --k3s-data-dir {data}");
    let arguments =
        openrc_shell_arguments(&format!("unset {UNSET_VARIABLES}; {gate} && exec {k3s} {role}{flags}"));
    format!(
        r#"#!/sbin/openrc-run
# Written by muster; changes are overwritten.

description="k3s {role}, under the gate of muster"
supervisor=supervise-daemon
name={service}
command=/bin/sh
command_args={arguments}
output_log=/var/log/{service}.log
error_log=/var/log/{service}.log
pidfile=/run/{service}.pid
respawn_delay=5
respawn_max=0
rc_ulimit="-n 1048576 -u unlimited -c unlimited"

# Where k3s's own service has proxies and other variables.
set -o allexport
for file in /etc/environment /etc/rancher/k3s/k3s.env /etc/rancher/k3s/{service}.env; do
	if [ -r "$file" ]; then . "$file"; fi
done
set +o allexport

depend() {{
	after network-online
	want cgroups
}}

start_pre() {{
	if [ -d /etc/logrotate.d ] && [ ! -e /etc/logrotate.d/{service} ]; then
		printf '%s {{\n\tsize 50M\n\trotate 3\n\tcompress\n\tmissingok\n\tnotifempty\n\tcopytruncate\n}}\n' /var/log/{service}.log >/etc/logrotate.d/{service}
	fi
	{gate}
}}
"#
    )
}

#[cfg(test)]
mod tests;
