//! Connects to the ingress as a visitor does.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use muster_k3s::service::network_probe::{ANSWER_TIMEOUT, describe_error};
use muster_sys::edge::address::floating::Interface;
use muster_sys::edge::address::lan::Lan;
use muster_sys::edge::exec;
use muster_sys::edge::net::netif;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use muster_daemon::balance::web_ports::WEB_PORTS;

/// Returns `None` if any web port accepts a connection, and otherwise the first error.
///
/// kube-proxy redirects connections to a LoadBalancer's address on the machine that opens them, so they would never
/// arrive at another node's web port. NAT rules skip a connection that the kernel already tracks. So if the path of
/// k3s's `conntrack` program is given, that program registers the connection first.
pub(super) async fn visit(from: IpAddr, to: IpAddr, conntrack: Option<&Path>) -> Option<String> {
    let mut first_error = None;
    for port in WEB_PORTS {
        let Err(error) = connect(from, SocketAddr::new(to, port), conntrack).await else { return None };
        first_error.get_or_insert(describe_error(&error));
    }
    first_error
}

/// Whether another machine answers ARP for the address. `None` if that says nothing: the address is on this machine,
/// or not in its subnet. It is also `None` for IPv6, because MetalLB ignores a solicitation without a sender.
pub(super) async fn is_announced(node: IpAddr, address: IpAddr) -> Option<bool> {
    let own = netif::addresses().ok()?;
    let is_in_subnet =
        own.iter().any(|entry| entry.ip == node && netif::is_in_network(address, node, entry.prefix));
    if address.is_ipv6() || !is_in_subnet || own.iter().any(|entry| entry.ip == address) {
        return None;
    }

    let mut lan = Lan::open(Interface::of(address, node).ok()?, address).ok()?;
    Some(lan.find_mac().await.ok()?.is_some())
}

async fn connect(from: IpAddr, to: SocketAddr, conntrack: Option<&Path>) -> io::Result<()> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(from, 0))?;

    if let Some(program) = conntrack {
        let ports = format!("--sport {} --dport {}", socket.local_addr()?.port(), to.port());
        let line = format!("-I -p tcp -s {from} -d {} {ports} --state SYN_SENT --timeout 10", to.ip());
        let arguments = Vec::from_iter(line.split(' '));
        if let Err(error) = exec::run(&program.to_string_lossy(), &arguments, ANSWER_TIMEOUT).await {
            tracing::debug!("the visit of {to} may not leave this machine: {error}");
        }
    }
    timeout(ANSWER_TIMEOUT, socket.connect(to)).await?.map(drop)
}
