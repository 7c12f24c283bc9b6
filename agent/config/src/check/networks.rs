//! Checks the node's addresses, the pod and service networks and the DNS address against each other: their address
//! families, overlaps, and whether the pod network has room for all servers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, bail};
use muster_core::config::discovery::Cidr;
use muster_core::config::k3s_flags::plain_key;
use muster_core::decide::standstill::advise_other_networks;

use super::k3s_keys::strings;
use super::{Checker, names};
use crate::keys::Key;
use crate::problem::ConfigError;

impl Checker<'_> {
    /// The pod networks. They are empty if they have an error, which [`Self::networks`] reports.
    fn pod_networks(&self) -> Vec<Cidr> {
        self.merged.text(Key::K3sClusterCidr).and_then(|text| names::networks(text).ok()).unwrap_or_default()
    }

    /// The node's own addresses. Each must have the family of the pod network in the same position, or k3s refuses
    /// to start.
    pub fn node_ips(&mut self) -> Vec<IpAddr> {
        let pods = self.pod_networks();
        let read = |text: &str| {
            let ips = names::node_ips(text)?;
            for (ip, pods) in ips.iter().zip(&pods) {
                if ip.is_ipv4() != pods.is_ipv4() {
                    bail!(
                        "{ip} is of {}, and the pod network {pods} in its place in k3s.cluster-cidr is of {}",
                        names::family(ip.is_ipv4()),
                        names::family(pods.is_ipv4())
                    );
                }
            }
            match (ips.get(1), pods.as_slice()) {
                (Some(second), [pods]) => {
                    bail!("{second} has no pod network of its family: k3s.cluster-cidr has only {pods}")
                }
                _ => Ok(ips),
            }
        };
        self.text(Key::NodeIp, read).unwrap_or_default()
    }

    /// Warns if no founder has an address of the first pod network's family, because k3s would start on none of them.
    pub fn check_founders_family(&mut self, founders: &BTreeSet<IpAddr>) {
        let pods = self.pod_networks();
        let Some(first) = pods.first() else { return };
        if founders.is_empty() || founders.iter().any(|founder| founder.is_ipv4() == first.is_ipv4()) {
            return;
        }
        let reason = format!(
            "the founders have {} addresses alone, and k3s starts only where pods have that family, too. {}",
            names::family(!first.is_ipv4()),
            advise_other_networks(first.is_ipv4())
        );
        let value = format!("\"{}\"", self.merged.text(Key::K3sClusterCidr).unwrap_or_default());
        self.warnings.push(ConfigError::unfit(self.merged, Key::K3sClusterCidr, value, reason));
    }

    /// Warns if the pod network is too small for the wanted servers. The controller manager gives each node a
    /// subnet of it.
    ///
    /// The check is skipped without flannel, because the operator's own network plug-in then assigns the
    /// addresses.
    pub fn check_pod_network_size(&mut self) {
        if self.merged.text(Key::K3sFlannelBackend) == Some("none") {
            return;
        }
        let servers = self.merged.whole_number(Key::Servers).unwrap_or(1);
        for network in self.pod_networks() {
            let node_prefix = self.node_prefix(network);
            let nodes = match node_prefix.checked_sub(network.prefix()) {
                Some(bits) => 1_u64.checked_shl(bits.into()).unwrap_or(u64::MAX),
                None => 0,
            };
            if nodes < servers {
                let nodes = if nodes == 1 { "1 node".to_owned() } else { format!("{nodes} nodes") };
                let larger = if network.is_ipv4() { "\"10.42.0.0/16\"" } else { "a /56" };
                let fact = format!("{network} has room for the pods of {nodes}, a /{node_prefix} each");
                let value = self.merged.text(Key::K3sClusterCidr).unwrap_or_default().to_owned();
                let place = self.merged.origin(Key::K3sClusterCidr);
                self.warnings.push(ConfigError::PodNetworkTooSmall { value, place, fact, larger });
            }
        }
    }

    /// The prefix length of the subnet that each node gets from this pod network.
    fn node_prefix(&self, network: Cidr) -> u8 {
        let table = self.merged.table(Key::K3sServerConfig);
        let values = table.iter().filter(|(name, _)| plain_key(name) == "kube-controller-manager-arg");
        let texts = values.flat_map(|(_, value)| strings(value));
        let arguments: Vec<&str> = texts.flat_map(|text| text.split(',')).collect();
        let last_value_of = |name: &str| -> Option<u8> {
            let parse_value = |text: &&str| {
                text.trim_start_matches('-').strip_prefix(name)?.strip_prefix('=')?.trim().parse().ok()
            };
            arguments.iter().rev().find_map(parse_value)
        };

        let name = if network.is_ipv4() { "node-cidr-mask-size-ipv4" } else { "node-cidr-mask-size-ipv6" };
        let default_prefix = if network.is_ipv4() { 24 } else { 64 };
        last_value_of(name).or_else(|| last_value_of("node-cidr-mask-size")).unwrap_or(default_prefix)
    }

    /// The pod networks, the service networks and the DNS address. They are normalised, because machines compare a
    /// hash of these texts.
    pub fn networks(&mut self) -> (Option<String>, Option<String>, Option<String>) {
        let pods = self.text(Key::K3sClusterCidr, names::networks);
        let services = self.text(Key::K3sServiceCidr, |text| {
            parse_service_networks(text, pods.as_deref().unwrap_or_default())
        });
        let dns = self.text(Key::K3sClusterDns, |text| {
            parse_dns_addresses(text, services.as_deref().unwrap_or_default())
        });
        (pods.as_deref().map(join), services.as_deref().map(join), dns.as_deref().map(join))
    }
}

/// `pods` is empty if the pod networks were refused. They are then not compared.
fn parse_service_networks(text: &str, pods: &[Cidr]) -> anyhow::Result<Vec<Cidr>> {
    let services = names::networks(text)?;
    if let Some(pod) = pods.iter().find(|pod| services.iter().any(|service| service.overlaps(**pod))) {
        bail!("overlaps the pod network {pod} of k3s.cluster-cidr");
    }

    let families = |networks: &[Cidr]| {
        Vec::from_iter(networks.iter().map(|network| names::family(network.is_ipv4()))).join(" and ")
    };
    if !pods.is_empty() && families(pods) != families(&services) {
        bail!(
            "it has {}, and k3s.cluster-cidr has {}: both need the same families in the same order",
            families(&services),
            families(pods)
        );
    }
    Ok(services)
}

/// `services` is empty if the service networks were refused. They are then not compared.
fn parse_dns_addresses(text: &str, services: &[Cidr]) -> anyhow::Result<Vec<IpAddr>> {
    let addresses: Vec<IpAddr> = text
        .split(',')
        .map(|part| part.trim().parse().ok().context("not an IPv4 or IPv6 address"))
        .collect::<Result<_, _>>()?;
    let is_outside = |ip: &&IpAddr| !services.iter().any(|service| service.contains(**ip));
    if !services.is_empty()
        && let Some(ip) = addresses.iter().find(is_outside)
    {
        bail!("{ip} lies outside the service network {}", join(services));
    }
    Ok(addresses)
}

fn join<T: ToString>(items: &[T]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
