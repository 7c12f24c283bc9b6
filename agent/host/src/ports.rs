//! The table of ports that nodes need to reach on each other, and the firewall rules and docs derived from it.

use std::collections::BTreeSet;
use std::fmt::Write;

use muster_core::config::{Engine, Settings};
use muster_core::gossip::WantedRole;
use muster_core::profile::{Applies, Protocol};

/// A port, or a range of them, that must be open towards other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    pub protocol: Protocol,
    /// `None` stands for the configured gossip port, and `last` is then unused.
    pub first: Option<u16>,
    pub last: u16,
    /// The roles that need it.
    pub roles: Applies,
    /// Who connects to it, as the docs say it.
    pub from: &'static str,
    /// Whether a firewall must keep everybody else out.
    pub is_only_for_nodes: bool,
    /// The flannel backend that needs it; none when it is always needed.
    pub backend: Option<&'static str>,
    pub purpose: &'static str,
}

const fn port(
    protocol: Protocol,
    first: u16,
    last: u16,
    roles: Applies,
    from: &'static str,
    purpose: &'static str,
) -> Port {
    Port { protocol, first: Some(first), last, roles, from, is_only_for_nodes: false, backend: None, purpose }
}

impl Port {
    const fn only_for_nodes(mut self) -> Self {
        self.is_only_for_nodes = true;
        self
    }

    const fn only_with_backend(mut self, backend: &'static str) -> Self {
        self.backend = Some(backend);
        self
    }
}

pub const PORTS: &[Port] = &[
    port(Protocol::Tcp, 6443, 6443, Applies::Server, "all nodes", "supervisor and API"),
    port(Protocol::Tcp, 2379, 2380, Applies::Server, "servers, **nobody else**", "etcd").only_for_nodes(),
    port(Protocol::Tcp, 10250, 10250, Applies::Every, "all nodes", "kubelet"),
    port(Protocol::Udp, 8472, 8472, Applies::Every, "all nodes, **nobody else**", "flannel's VXLAN")
        .only_with_backend("vxlan")
        .only_for_nodes(),
    port(Protocol::Udp, 51820, 51821, Applies::Every, "all nodes", "flannel's WireGuard, both families")
        .only_with_backend("wireguard-native"),
    gossip(Protocol::Udp, "Muster's gossip (`gossip-port`)"),
    gossip(Protocol::Tcp, "copies of backups (`gossip-port`)"),
];

/// The TCP ports that k3s's nodes need to reach on each other.
pub const PEER_PORTS: [u16; 4] = [6443, 2379, 2380, 10250];

const fn gossip(protocol: Protocol, purpose: &'static str) -> Port {
    Port {
        protocol,
        first: None,
        last: 0,
        roles: Applies::Every,
        from: "all nodes",
        is_only_for_nodes: false,
        backend: None,
        purpose,
    }
}

/// The ports and networks to open on one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenPorts {
    /// Protocol, first and last port.
    pub ports: BTreeSet<(Protocol, u16, u16)>,
    /// The same for the ports that only `nodes` may reach.
    pub node_only_ports: BTreeSet<(Protocol, u16, u16)>,
    /// The networks and single addresses of the nodes. Empty until the host's firewall is planned.
    pub nodes: BTreeSet<String>,
    /// Networks that are trusted: those of pods and services.
    pub cluster_networks: BTreeSet<String>,
    /// Whether Keepalived needs VRRP, an IP protocol of its own, between machines.
    pub vrrp: bool,
}

impl OpenPorts {
    /// The ports for these settings. A balancer is a machine that runs a load balancer for the API, and no k3s.
    pub fn of(settings: &Settings, is_balancer: bool) -> Self {
        if is_balancer {
            let gossip = settings.gossip_port;
            let ports = [
                (Protocol::Tcp, 6443, 6443),
                (Protocol::Tcp, gossip, gossip),
                (Protocol::Udp, gossip, gossip),
            ];
            let vrrp = settings.balancer_engine == Engine::HaproxyKeepalived;
            return Self { ports: ports.into(), vrrp, ..Self::default() };
        }
        let networks = [&settings.k3s.cluster_cidr, &settings.k3s.service_cidr];
        Self::new(
            settings.role,
            &settings.k3s.flannel_backend,
            settings.gossip_port,
            &networks.map(String::as_str),
        )
    }

    /// Adds the ports on which every node serves images with `embedded-registry`.
    pub fn with_registry(mut self, is_on: bool) -> Self {
        if is_on {
            self.ports.extend([5001, 6443].map(|port| (Protocol::Tcp, port, port)));
        }
        self
    }

    /// The ports for a role. Each of `networks` is a comma-separated list.
    pub fn new(role: WantedRole, backend: &str, gossip_port: u16, networks: &[&str]) -> Self {
        let networks = networks.iter().flat_map(|list| list.split(','));
        let mut open_ports = Self {
            cluster_networks: networks.map(|cidr| cidr.trim().to_owned()).collect(),
            ..Self::default()
        };
        let is_needed = |port: &&Port| port.roles.to(role) && port.backend.is_none_or(|name| name == backend);
        for port in PORTS.iter().filter(is_needed) {
            let (first, last) = match port.first {
                Some(first) => (first, port.last),
                None => (gossip_port, gossip_port),
            };
            let ports =
                if port.is_only_for_nodes { &mut open_ports.node_only_ports } else { &mut open_ports.ports };
            ports.insert((port.protocol, first, last));
        }
        open_ports
    }

    /// The ports in one line.
    pub fn describe(&self) -> String {
        let name = |(protocol, first, last): &(Protocol, u16, u16)| {
            format!("{} {}", protocol.word().to_uppercase(), port_range(*first, *last, '-'))
        };
        let nodes = if self.nodes.is_empty() {
            "the nodes".to_owned()
        } else {
            format!("the nodes ({})", Vec::from_iter(self.nodes.iter().map(String::as_str)).join(" and "))
        };
        let mut parts: Vec<String> = self.ports.iter().map(name).collect();
        parts.extend(self.node_only_ports.iter().map(|port| format!("{} only from {nodes}", name(port))));
        parts.extend(self.cluster_networks.iter().map(|network| format!("all from {network}")));
        if self.vrrp {
            parts.push("VRRP (IP protocol 112)".to_owned());
        }
        parts.join(", ")
    }

    /// The rules as `ufw allow` takes them, in order.
    pub fn ufw_rules(&self) -> Vec<String> {
        let mut rules = Vec::new();
        for (protocol, first, last) in &self.ports {
            rules.push(format!("{}/{}", port_range(*first, *last, ':'), protocol.word()));
        }
        for (protocol, first, last) in &self.node_only_ports {
            let (protocol, range) = (protocol.word(), port_range(*first, *last, ':'));
            rules.extend(
                self.nodes.iter().map(|nodes| format!("proto {protocol} from {nodes} to any port {range}")),
            );
        }
        rules.extend(self.cluster_networks.iter().map(|network| format!("from {network}")));
        rules
    }
}

pub(crate) fn port_range(first: u16, last: u16, separator: char) -> String {
    if first == last { first.to_string() } else { format!("{first}{separator}{last}") }
}

/// Whether a rule of ufw opens a port that only nodes may reach.
pub(crate) fn opens_node_only_port(rule: &str) -> bool {
    PORTS.iter().filter(|port| port.is_only_for_nodes).any(|port| {
        let range = port_range(port.first.unwrap_or(port.last), port.last, ':');
        rule == format!("{range}/{}", port.protocol.word()) || rule.ends_with(&format!(" port {range}"))
    })
}

/// The table of `docs/host.md`, made from [`PORTS`].
pub fn document_ports() -> String {
    let mut text = String::from("| port | on | from | what |\n|---|---|---|---|\n");
    for port in PORTS {
        let default_gossip_port = "7846".to_owned();
        let number = port.first.map_or(default_gossip_port, |first| port_range(first, port.last, '-'));
        let on = match port.roles {
            Applies::Every => "every node",
            Applies::Server => "servers",
        };
        let backend = port.backend.map(|backend| format!(", with `{backend}`")).unwrap_or_default();
        let protocol = port.protocol.word().to_uppercase();
        let _ = writeln!(text, "| {protocol} {number} | {on} | {} | {}{backend} |", port.from, port.purpose);
    }
    text
}

#[cfg(test)]
mod tests {
    use muster_config::K3S_TCP_PORTS;
    use muster_core::config::testing::settings;

    use super::*;

    #[test]
    fn a_balancer_opens_the_api_and_what_machines_ask_each_other() {
        let open_ports = OpenPorts::of(&settings(&[("MUSTER_ROLE", "balancer")]), true);
        assert_eq!(open_ports.ufw_rules(), ["6443/tcp", "7846/tcp", "7846/udp"]);
    }

    #[test]
    fn a_worker_opens_the_ports_of_the_servers_registry() {
        let mut worker = settings(&[("MUSTER_ROLE", "agent")]);
        let ports = |settings: &Settings| {
            crate::HostRequirements::of(settings, false, true).ports_to_open.unwrap().describe()
        };
        assert!(ports(&worker).starts_with("TCP 7846"));
        worker.k3s.server_config.insert("embedded-registry".into(), true.into());
        assert!(ports(&worker).starts_with("TCP 5001, TCP 6443"));
    }

    #[test]
    fn a_role_opens_what_it_needs_and_no_more() {
        let open_ports =
            |role, backend| OpenPorts::new(role, backend, 7846, &["10.42.0.0/16,fd42::/56", "10.43.0.0/16"]);
        assert_eq!(
            OpenPorts { nodes: ["10.0.0.0/24".to_owned()].into(), ..open_ports(WantedRole::Auto, "vxlan") }
                .ufw_rules(),
            [
                "6443/tcp",
                "7846/tcp",
                "10250/tcp",
                "7846/udp",
                "proto tcp from 10.0.0.0/24 to any port 2379:2380",
                "proto udp from 10.0.0.0/24 to any port 8472",
                "from 10.42.0.0/16",
                "from 10.43.0.0/16",
                "from fd42::/56"
            ]
        );
        let agent = open_ports(WantedRole::Agent, "wireguard-native");
        assert_eq!(
            agent.describe(),
            "TCP 7846, TCP 10250, UDP 7846, UDP 51820-51821, all from 10.42.0.0/16, all from 10.43.0.0/16, all from fd42::/56"
        );
    }

    #[test]
    fn every_port_that_k3s_must_find_free_is_known_as_its_own() {
        use muster_core::profile::{Check, ROWS, RowKind};
        for row in ROWS {
            if let RowKind::Check(Check::Port(Protocol::Tcp, port)) = row.kind {
                assert!(K3S_TCP_PORTS.contains(&port), "{port}");
            }
        }
        assert!(!K3S_TCP_PORTS.contains(&7846));
    }
}
