//! Inspects a cluster without asking Muster: from the switch, and through k3s itself.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use muster_core::types::Secret;
use muster_k3s::CaBundle;
use muster_sys::edge::http::{ClientCertificate, Credentials};
use serde_json::Value;

use crate::host::Host;
use crate::net::Net;
use crate::{paths, wire};

/// The members of etcd as one server's k3s lists them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// Names of the voters.
    pub voters: Vec<String>,
    /// Names of the learners.
    pub learners: Vec<String>,
}

/// Whether a server's etcd leads the others.
pub fn leads(host: &Host) -> bool {
    let said = asked_inside(host, "http://127.0.0.1:2381/metrics", 2).unwrap_or_default();
    String::from_utf8_lossy(&said).lines().any(|line| line.trim() == "etcd_server_is_leader 1")
}

/// Fetches a URL from a host's own loopback.
fn asked_inside(host: &Host, url: &str, seconds: u64) -> Result<Vec<u8>> {
    ensure!(host.running().is_some(), "{} does not run", host.name);
    wire::get(&Net::new(&paths::prefix(&host.lab)), Some(host.index), url, Duration::from_secs(seconds))
}

impl Members {
    /// The nodes of the voters: etcd's names are the nodes' names and eight digits.
    pub fn voting_nodes(&self) -> Vec<String> {
        let node = |name: &String| name.rsplit_once('-').map_or(name.clone(), |(node, _)| node.to_owned());
        self.voters.iter().map(node).collect()
    }
}

/// The hash of the CA that the host serves at `/cacerts`, fetched from the switch; `None` if it serves none.
pub fn ca_hash(host: &Host) -> Option<String> {
    // In a lab without IPv4 the switch reaches the address that the node names.
    let named = host.status().and_then(|status| status.node.address?.parse::<Ipv6Addr>().ok());
    let at = named.map_or_else(|| host.address(), |ip| format!("[{ip}]"));
    let url = format!("https://{at}:6443/cacerts");
    let served = wire::get(&Net::new(&paths::prefix(&host.lab)), None, &url, Duration::from_secs(3)).ok()?;
    Some(CaBundle::from_pem(served).ok()?.hash().to_string())
}

/// The members of etcd, asked of a server's own k3s (loopback needs no password).
///
/// # Errors
/// The host is down, its k3s does not answer, or the answer is no member list.
pub fn members(host: &Host) -> Result<Members> {
    let url = "https://127.0.0.1:6443/db/info";
    let said = asked_inside(host, url, 4).with_context(|| host.name.clone())?;
    let answer: Value =
        serde_json::from_slice(&said).with_context(|| format!("{}: /db/info is not JSON", host.name))?;
    Ok(parse_members(&answer))
}

fn parse_members(answer: &Value) -> Members {
    let mut members = Members::default();
    for member in answer["members"].as_array().into_iter().flatten() {
        let name = member["name"].as_str().unwrap_or_default().to_owned();
        let learner = member["isLearner"].as_bool().unwrap_or_default();
        if learner { members.learners.push(name) } else { members.voters.push(name) }
    }
    members
}

/// Every Node object and whether it is Ready, asked of a server's own k3s.
///
/// # Errors
/// The host is down, or kubectl fails.
pub fn nodes(host: &Host) -> Result<BTreeMap<String, bool>> {
    let kubectl = ["/usr/local/bin/k3s", "kubectl", "get", "nodes", "-o", "json"];
    let done = host.inside(&kubectl, Duration::from_secs(15))?;
    let answer: Value = serde_json::from_str(&done.stdout)
        .with_context(|| format!("{}: kubectl get nodes: {}", host.name, done.stderr.trim()))?;
    Ok(parse_nodes(&answer))
}

/// Like [`nodes`], but cheap enough to repeat during a measurement: each start of kubectl takes a third of a
/// second from the hosts.
///
/// # Errors
/// The host has no administrator's certificate yet, or its API does not answer.
pub fn nodes_by_api(host: &Host) -> Result<BTreeMap<String, bool>> {
    Ok(parse_nodes(&read_nodes(host)?))
}

/// The whole list of Nodes.
///
/// # Errors
/// As [`nodes_by_api`].
pub fn read_nodes(host: &Host) -> Result<Value> {
    read_api(host, "api/v1/nodes")
}

/// Reads a path of a server's API with the admin certificate.
///
/// # Errors
/// As [`nodes_by_api`].
pub fn read_api(host: &Host, path: &str) -> Result<Value> {
    let file = |name: &str| std::fs::read_to_string(host.path("/var/lib/rancher/k3s/server/tls").join(name));
    let admin = ClientCertificate::new(&file("client-admin.crt")?, &Secret::new(file("client-admin.key")?));
    let net = Net::new(&paths::prefix(&host.lab));
    let url = format!("https://127.0.0.1:6443/{path}");
    let list =
        wire::get_as(Credentials::Certificate(&admin), &net, Some(host.index), &url, Duration::from_secs(4))?;
    Ok(serde_json::from_slice(&list)?)
}

/// Whether a Node object is Ready.
pub fn is_ready(node: &Value) -> bool {
    let conditions = node["status"]["conditions"].as_array();
    conditions.into_iter().flatten().any(|c| c["type"] == "Ready" && c["status"] == "True")
}

fn parse_nodes(answer: &Value) -> BTreeMap<String, bool> {
    let items = answer["items"].as_array().into_iter().flatten();
    items.filter_map(|node| Some((node["metadata"]["name"].as_str()?.to_owned(), is_ready(node)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_and_nodes_are_read_as_k3s_writes_them() {
        let info = serde_json::json!({"members": [
            {"ID": 1, "name": "node1-abc", "peerURLs": ["https://10.77.0.1:2380"]},
            {"ID": 2, "name": "node2-def", "isLearner": true}]});
        let members = parse_members(&info);
        assert_eq!((members.voters, members.learners), (vec!["node1-abc".into()], vec!["node2-def".into()]));
        let list = serde_json::json!({"items": [
            {"metadata": {"name": "node1"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}},
            {"metadata": {"name": "node2"}, "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}]});
        assert_eq!(parse_nodes(&list), BTreeMap::from([("node1".into(), true), ("node2".into(), false)]));
    }
}
