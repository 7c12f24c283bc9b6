//! The kinds of machines that lose their power, and which host is of each kind now.

use anyhow::{Context as _, Result};
use clap::ValueEnum;

use super::cluster::{ADDRESS, Cluster};
use crate::host::Host;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Victim {
    EtcdLeader,
    ControllersLeader,
    AddressHolder,
    /// The server whose API a pod of Traefik watches.
    TraefiksApi,
    /// The server that the agent's kubelet and kube-proxy use.
    AgentsApi,
    Agent,
    /// An agent that does not gossip.
    Worker,
}

impl Victim {
    pub(super) fn find(self, cluster: &Cluster) -> Result<&Host> {
        let servers = cluster.servers();
        let passing = |check: &str| servers.iter().find(|host| host.shell(check).is_ok());
        let found = match self {
            Self::EtcdLeader => passing("curl -s 127.0.0.1:2381/metrics | grep '^etcd_server_is_leader 1'"),
            Self::AddressHolder => passing(&format!("ip address | grep -F ' {ADDRESS}/'")),
            Self::ControllersLeader => {
                let holder = cluster.kubectl(
                    "-n kube-system get lease kube-controller-manager -o jsonpath={.spec.holderIdentity}",
                )?;
                servers.iter().find(|host| holder.starts_with(&format!("{}_", host.name)))
            }
            Self::TraefiksApi => find_traefiks_api(cluster)?,
            Self::AgentsApi => {
                let sockets = cluster.agent().shell("ss -Htn state established")?;
                servers.iter().max_by_key(|host| sockets.matches(&format!("{}:6443", host.address())).count())
            }
            Self::Agent => Some(cluster.agent()),
            Self::Worker => Some(cluster.worker()),
        };
        found.with_context(|| format!("no machine is {self:?}"))
    }
}

/// Prefers a server that does not run that pod itself, so that the pod outlives its API.
fn find_traefiks_api(cluster: &Cluster) -> Result<Option<&Host>> {
    let pods = cluster.kubectl(
        "-n kube-system get pods -l app.kubernetes.io/name=traefik --field-selector status.phase=Running \
         --no-headers -o custom-columns=NODE:.spec.nodeName,IP:.status.podIP",
    )?;
    let mut found = None;
    for (node, address) in pods.lines().filter_map(|line| line.split_once(' ')) {
        let filter =
            format!("grep 'ESTABLISHED src={} dst=10.43.0.1 ' /proc/net/nf_conntrack", address.trim());
        let connections = cluster.lab.host(node)?.shell(&filter)?;
        let freshest =
            connections.lines().max_by_key(|line| line.split_whitespace().nth(4)?.parse::<u64>().ok());
        let answers = |server: &&Host| {
            freshest.is_some_and(|line| line.contains(&format!("src={} ", server.address())))
        };
        found = cluster.servers().iter().find(answers);
        if found.is_some_and(|server| server.name != node) {
            break;
        }
    }
    Ok(found)
}
