//! Renders the configuration files of HAProxy and Keepalived for the API's load balancer. It does no I/O.

use std::net::{IpAddr, SocketAddr};

const API_PORT: u16 = 6443;
/// The first line of a file that Muster writes.
pub const MANAGED_HEADER: &str = "# Muster keeps this file: what you write here is overwritten.\n";

/// The servers of the example that some distributions put into HAProxy's file.
const EXAMPLE_SERVERS: [&str; 5] =
    ["127.0.0.1:4331", "127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003", "127.0.0.1:5004"];

/// HAProxy's `defaults` and `listen` sections. `bind` is where it listens, and `port` is where
/// servers report their readiness. A server's name is a DNS name or an address, so it needs no escaping.
pub fn haproxy(servers: &[(String, IpAddr)], bind: &str, port: u16) -> String {
    let line =
        |(name, ip): &(String, IpAddr)| format!("    server {name} {}\n", SocketAddr::new(*ip, API_PORT));
    let lines: String = servers.iter().map(line).collect();
    format!(
        "defaults\n    mode tcp\n    timeout connect 2s\n    timeout check 2s\n\
         \x20   # Clients watch the API for hours.\n    timeout client 24h\n    timeout server 24h\n\n\
         listen kubernetes\n    bind {bind}\n    balance leastconn\n\
         \x20   # A server that is about to stop says so here first.\n    option httpchk GET /ready\n\
         \x20   default-server check port {port} inter 1s fall 3 rise 1 on-marked-down shutdown-sessions\n{lines}"
    )
}

/// The whole `haproxy.cfg` of a dedicated balancer machine, whose address is `own`.
pub fn haproxy_of_balancer(servers: &[IpAddr], own: IpAddr, port: u16) -> String {
    let servers: Vec<_> = servers.iter().map(|ip| (ip.to_string(), *ip)).collect();
    let bind = if own.is_ipv4() { "0.0.0.0:6443" } else { ":::6443 v4v6" };
    format!(
        "{MANAGED_HEADER}global\n    user haproxy\n    group haproxy\n    log stdout format raw local0 notice\n\
         \x20   # After a change of the servers the old process carries its connections on for so long: it checks no server any more.\n\
         \x20   hard-stop-after 10m\n\n{}",
        haproxy(&servers, bind, port)
    )
}

pub struct Keepalived<'a> {
    pub floating: IpAddr,
    /// This machine's address.
    pub own: IpAddr,
    pub interface: &'a str,
    /// The addresses of the other machines that run Keepalived.
    pub others: &'a [IpAddr],
    /// The path of Muster's binary.
    pub muster: &'a str,
}

impl Keepalived<'_> {
    /// The whole `keepalived.conf`. The floating address goes to a machine whose HAProxy reaches the API, and
    /// moves only if that check fails. The machine with the highest IP address has the highest priority.
    pub fn text(&self) -> String {
        let Self { floating, own, interface, others, muster } = self;
        let higher_peers = others.iter().filter(|other| *other > own).count().min(100);
        let uses_multicast = others.is_empty();
        let peers: String = others.iter().map(|other| format!("        {other}\n")).collect();
        let unicast_block = format!("    unicast_src_ip {own}\n    unicast_peer {{\n{peers}    }}\n");
        let unicast = if uses_multicast { "" } else { unicast_block.as_str() };
        let prefix = if floating.is_ipv4() { 32 } else { 128 };
        // With multicast, Keepalived 2.0 accepts only a link-local address as the first IPv6 address (`vrrp.c`),
        // so add one that no other machine uses.
        let link_local = match uses_multicast && floating.is_ipv6() {
            true => format!("        fe80::4d75:7374:6572:{:x}/128 dev {interface}\n", router_id(*floating)),
            false => String::new(),
        };
        format!(
            "{MANAGED_HEADER}global_defs {{\n    enable_script_security\n    script_user root\n}}\n\n\
             vrrp_script api {{\n    script \"{muster} address check\"\n    interval 1\n    timeout 3\n    fall 2\n    rise 2\n    init_fail\n}}\n\n\
             vrrp_instance api {{\n    state BACKUP\n    nopreempt\n    interface {interface}\n    virtual_router_id {}\n\
             \x20   priority {}\n    advert_int 1\n{unicast}\
             \x20   virtual_ipaddress {{\n{link_local}        {floating}/{prefix} dev {interface}\n    }}\n\
             \x20   track_script {{\n        api\n    }}\n}}\n",
            router_id(*floating),
            200 - higher_peers,
        )
    }
}

/// The virtual router id, 1 to 255. By common practice it is the last byte of the address.
fn router_id(address: IpAddr) -> u8 {
    let last = match address {
        IpAddr::V4(v4) => v4.octets()[3],
        IpAddr::V6(v6) => v6.octets()[15],
    };
    last.max(1)
}

/// Whether a file of HAProxy or Keepalived may be replaced: it is Muster's, or it configures no real service,
/// like the files that come with packages. Those of Fedora, RHEL and Alpine are examples with made-up
/// servers.
pub fn may_replace(text: &str) -> bool {
    const SERVICE_KEYWORDS: [&str; 7] =
        ["frontend", "listen", "backend", "vrrp_instance", "virtual_server", "vrrp_sync_group", "include"];
    let defines_service =
        |line: &str| line.split_whitespace().next().is_some_and(|word| SERVICE_KEYWORDS.contains(&word));
    let names_real_server = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["server", _name, address, ..] => !EXAMPLE_SERVERS.contains(&address),
        ["server", ..] => true,
        _ => false,
    };
    let is_haproxy_example = text.contains("Example configuration for a possible web application")
        && !text.lines().any(names_real_server);
    let is_keepalived_example =
        text.contains("acassen@firewall.loc") && text.split_whitespace().any(|word| word == "192.168.200.16");
    text.starts_with(MANAGED_HEADER.trim_end())
        || is_haproxy_example
        || is_keepalived_example
        || !text.lines().any(defines_service)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn every_server_has_a_line_with_its_check() {
        let text = haproxy_of_balancer(&[ip("10.0.0.1"), ip("10.0.0.2")], ip("10.0.0.9"), 7846);
        assert!(text.contains("bind 0.0.0.0:6443\n") && text.contains("check port 7846 "), "{text}");
        assert!(
            text.ends_with("    server 10.0.0.1 10.0.0.1:6443\n    server 10.0.0.2 10.0.0.2:6443\n"),
            "{text}"
        );
        let text = haproxy_of_balancer(&[ip("fd00::1")], ip("fd00::9"), 7846);
        assert!(text.ends_with("    server fd00::1 [fd00::1]:6443\n"), "{text}");
    }

    #[test]
    fn balancers_name_each_other_and_agree_on_who_is_first() {
        let all = [ip("10.0.0.8"), ip("10.0.0.9")];
        let text = |at: usize| {
            let others = [all[1 - at]];
            Keepalived {
                floating: ip("10.0.0.100"),
                own: all[at],
                interface: "eth0",
                others: &others,
                muster: "/m",
            }
            .text()
        };
        assert!(text(0).contains("priority 199\n") && text(1).contains("priority 200\n"), "{}", text(0));
        assert!(text(0).contains("unicast_peer {\n        10.0.0.9\n    }"), "{}", text(0));
        assert!(text(0).contains("virtual_router_id 100\n"), "{}", text(0));
        let alone = Keepalived {
            floating: ip("fd00::100"),
            own: ip("fd00::1"),
            interface: "eth0",
            others: &[],
            muster: "/m",
        };
        let text = alone.text();
        assert!(!text.contains("unicast"), "{text}");
        let addresses = "virtual_ipaddress {\n        fe80::4d75:7374:6572:1/128 dev eth0\n        fd00::100/128 dev eth0\n    }";
        assert!(text.contains(addresses), "{text}");
    }

    #[test]
    fn a_file_that_serves_somebody_is_not_replaced() {
        for (text, may) in [
            ("", true),
            ("global\n\tlog /dev/log local0\ndefaults\n\tmode http\n", true),
            ("# frontend x\n", true),
            ("global\nfrontend web\n  bind :80\n", false),
            ("  listen stats\n", false),
            ("vrrp_instance VI_1 {\n}\n", false),
            (
                "# Example configuration for a possible web application.\nfrontend main\n  server app1 127.0.0.1:5001 check\n",
                true,
            ),
            (
                "# Example configuration for a possible web application.\nfrontend main\n  server app1 10.0.0.7:80 check\n",
                false,
            ),
        ] {
            assert_eq!(may_replace(text), may, "{text}");
        }
        assert!(may_replace(&haproxy_of_balancer(&[], ip("10.0.0.9"), 7846)));
    }
}
