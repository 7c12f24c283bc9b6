//! Translates an adopted k3s's flags into Muster's settings. Flags that all machines of a role share become the
//! cluster's settings, which new machines get, too. The other flags stay with their machine.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::is_for_agents;
use muster_core::k3s::K3sRole;
use muster_sys::edge::fs::state::StateFile;
use muster_sys::edge::net::link::{LinkKind, kind_of};
use serde_json::{Value, json};

use super::flags::K3sFlags;
use super::{FoundCluster, Machine};

/// The drop-in with the translated settings.
pub const DROP_IN: &str = "/etc/muster/conf.d/40-adopt.toml";
pub const SERVER_TOKEN: &str = "/etc/muster/k3s-token";
pub const AGENT_TOKEN: &str = "/etc/muster/k3s-agent-token";

/// The addresses that k3s had chosen by itself. The machine keeps them for as long as it has them.
pub const ADDRESSES: StateFile<Vec<IpAddr>> =
    StateFile::json("adopted-addresses.json", "Muster then chooses the address by itself");

/// The settings that keep a machine's Node and data where they are.
pub fn of_machine(flags: &K3sFlags, data_dir: &Path) -> Value {
    json!({
        "node-name": flags.values("node-name").join(""),
        "k3s": { "data-dir": data_dir },
    })
}

/// The settings of the first adopted server, which has `own_flags`. `muster invite` passes them to the others.
pub fn build_cluster_settings(found: &FoundCluster, own_flags: &K3sFlags) -> Value {
    let servers = || found.machines.iter().filter(|node| node.server);
    let agents = found.machines.iter().filter(|node| !node.server);
    let server_flags = shared_flags(servers()).unwrap_or_default();
    // In a cluster without agents, future agents get those of the servers' flags that apply to them.
    let agent_flags = shared_flags(agents)
        .unwrap_or_else(|| server_flags.clone())
        .filter_values(|name, _| is_for_agents(name));

    let mut settings = of_machine(own_flags, &found.data_dir);
    // `| 1` rounds up to an odd number of servers.
    settings["servers"] = json!(servers().count() | 1);
    settings["founding"] = json!("never");
    settings["seeds"] = json!(servers().filter_map(|node| node.address).collect::<Vec<_>>());
    let k3s = &mut settings["k3s"];
    for flag in ["cluster-cidr", "service-cidr", "cluster-dns", "cluster-domain", "flannel-backend"] {
        if own_flags.has(flag) {
            k3s[flag] = json!(own_flags.values(flag).join(","));
        }
    }
    k3s["disable"] = json!(own_flags.values("disable"));
    // Give every server the TLS names of all servers, because clients may later reach any server under them.
    let names = servers().filter_map(|node| node.flags.as_ref()).flat_map(|flags| flags.values("tls-san"));
    k3s["tls-san"] = json!(names.collect::<std::collections::BTreeSet<_>>());
    k3s["token-file"] = json!(SERVER_TOKEN);
    k3s["agent-token-file"] = json!(AGENT_TOKEN);
    k3s["server-config"] = json!(server_flags.passed_through());
    k3s["agent-config"] = json!(agent_flags.passed_through());
    settings
}

/// The flags that these machines have in common. For a single machine, those that do not look machine-specific.
fn shared_flags<'a>(machines: impl Iterator<Item = &'a Machine>) -> Option<K3sFlags> {
    let flag_sets: Vec<&K3sFlags> = machines.filter_map(|node| node.flags.as_ref()).collect();
    let is_machine_specific = |name: &str, value: &str| {
        // `flannel-iface` is machine-specific unless it is a VPN, which new machines must use, too.
        let is_local_interface = name == "flannel-iface" && kind_of(value) != LinkKind::Vpn;
        name.starts_with("node-") || is_local_interface || value.contains("provider-id")
    };
    let (&first, others) = flag_sets.split_first()?;
    if others.is_empty() {
        return Some(first.clone().filter_values(|name, value| !is_machine_specific(name, value)));
    }
    let is_shared =
        |name: &str, value: &String| others.iter().all(|other| other.values(name).contains(value));
    Some(first.clone().filter_values(is_shared))
}

/// The flags of this machine that the settings lack, as keys of its `config.user.yaml`.
pub fn find_machine_only_keys(
    flags: &K3sFlags,
    settings: &K3sSettings,
    role: K3sRole,
) -> BTreeMap<String, Value> {
    let table = if role == K3sRole::Server { &settings.server_config } else { &settings.agent_config };
    let role_flags = K3sFlags::of_keys(table);
    let extra_flags = flags.clone().filter_values(|name, value| !role_flags.values(name).contains(value));
    let mut keys = extra_flags.passed_through();
    let names: Vec<&String> =
        flags.values("tls-san").iter().filter(|name| !settings.tls_san.contains(name)).collect();
    if !names.is_empty() {
        keys.insert("tls-san".to_owned(), json!(names));
    }
    keys
}

#[cfg(test)]
mod tests {
    use muster_core::types::Known;

    use super::*;
    use crate::adopt::Storage;
    use crate::adopt::flags::tests::plain;

    fn group(lines: &[&str]) -> Value {
        let machine = |line: &&str| Machine {
            name: String::new(),
            address: Some([10, 0, 0, 1].into()),
            server: line.starts_with("server"),
            ready: true,
            k3s_version: String::new(),
            member: None,
            flags: Some(plain(line)),
        };
        let machines = lines.iter().map(machine).collect();
        let found = FoundCluster {
            data_dir: "/k3s".into(),
            storage: Storage::Sqlite,
            machines,
            certificates: Known::Absent,
        };
        build_cluster_settings(&found, &plain(lines[0]))
    }

    /// As timothystewart6/k3s-ansible leaves a cluster: no server has a token, or a server to join.
    #[test]
    fn a_playbooks_taint_and_interface_reach_later_servers() {
        let common = "--flannel-iface eth1 --node-ip 10.0.0.1";
        let taint = "node-role.kubernetes.io/master=true:NoSchedule";
        let server = format!(
            "server {common} --node-taint {taint} --tls-san 10.0.0.9 --disable servicelb --disable traefik"
        );
        let agent = format!("agent --server https://10.0.0.9:6443 --token ******** {common}");
        assert_eq!([plain(&server).refusals(), plain(&agent).refusals()].concat(), [""; 0]);
        let k3s = &group(&[&server, &server, &server, &agent])["k3s"];
        assert_eq!(k3s["server-config"], json!({ "flannel-iface": "eth1", "node-taint": [taint] }));
        assert_eq!((&k3s["tls-san"], &k3s["agent-config"]), (&json!(["10.0.0.9"]), &json!({})));
    }

    #[test]
    fn new_machines_get_only_what_the_old_ones_share() {
        let all = group(&[
            "server --kubelet-arg v=2 --kubelet-arg provider-id=1 --node-taint a:NoExecute --tls-san a --debug",
            "server --kubelet-arg v=2 --kubelet-arg provider-id=2 --node-taint a:NoExecute --tls-san b",
            "agent --node-label disk=ssd --snapshotter native",
        ]);
        assert_eq!(all.get("node-ip"), None, "k3s chose its address by itself");
        assert_eq!((&all["servers"], &all["k3s"]["tls-san"]), (&json!(3), &json!(["a", "b"])));
        assert_eq!(
            all["k3s"]["server-config"],
            json!({ "kubelet-arg": ["v=2"], "node-taint": ["a:NoExecute"] })
        );
        assert_eq!(all["k3s"]["agent-config"], json!({ "snapshotter": "native" }));

        let alone = group(&["server --node-external-dns a --secrets-encryption --selinux"]);
        assert_eq!(alone["k3s"]["server-config"], json!({ "secrets-encryption": "true", "selinux": "true" }));
        assert_eq!(alone["k3s"]["agent-config"], json!({ "selinux": "true" }));
    }
}
