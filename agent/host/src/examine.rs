//! The slower host checks: measures the disk, reads the clock's synchronisation and the free space, tests the
//! ports of peers, and reads k3s's certificates. Also lists what would keep k3s from starting here.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use muster_core::profile::Blocks;
use muster_core::types::{Known, Why, try_known};
use muster_k3s::data::writes::find_write_failure;
use muster_sys::edge::net::path::{self, PathMtu};
use muster_sys::edge::{clock, fs};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::facts::examined::{
    CertificateValidity, PeerAnswer, PeerPathMtu, PortAnswer, SlowCheckResults, parse_validity,
};
use crate::{
    HostFacts, HostFinding, HostRequirements, HostVerdict, PEER_PORTS, Scope, Tree, measure, plan, probe_with,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeTarget {
    /// Address or name.
    pub host: String,
    /// This port alone, or all of [`PEER_PORTS`].
    pub port: Option<u16>,
}

impl std::str::FromStr for ProbeTarget {
    type Err = anyhow::Error;

    /// `ADDR`, `ADDR:PORT`, `[V6]`, `[V6]:PORT`, `V6`, `NAME`, `NAME:PORT`.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let bad = || anyhow!("{text:?} is not an address or name, with or without a port");
        let (host, port_text) = split_host_and_port(text).ok_or_else(bad)?;
        let port = match port_text.map(str::parse::<u16>) {
            None => None,
            Some(Ok(0) | Err(_)) => return Err(bad()),
            Some(Ok(port)) => Some(port),
        };
        let is_host_byte =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b':' | b'_' | b'%');
        if host.is_empty() || host.starts_with('-') || !host.bytes().all(is_host_byte) {
            return Err(bad());
        }
        Ok(Self { host: host.to_owned(), port })
    }
}

/// `None` if something other than a port follows the brackets of an IPv6 address.
fn split_host_and_port(text: &str) -> Option<(&str, Option<&str>)> {
    if let Some((host, rest)) = text.strip_prefix('[').and_then(|inner| inner.split_once(']')) {
        if rest.is_empty() {
            return Some((host, None));
        }
        let port = rest.strip_prefix(':')?;
        return Some((host, Some(port)));
    }

    let is_bare_ipv6 = text.parse::<std::net::Ipv6Addr>().is_ok();
    match text.split_once(':') {
        Some((host, port)) if !is_bare_ipv6 => Some((host, Some(port))),
        _ => Some((text, None)),
    }
}

/// Time limit for a name lookup and for each connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks everything except peers. Writes for at most about 3 s below `data_dir`, and leaves nothing there.
pub fn examine(data_dir: &Path) -> SlowCheckResults {
    SlowCheckResults {
        measured: measure(data_dir),
        write_failure: find_write_failure(data_dir).map(|error| error.to_string()),
        disk_free_mib: disk_free(data_dir),
        largest: Vec::new(),
        clock: Known::of_result("the discipline of the clock", clock::read_sync_state()),
        peers: Vec::new(),
        paths: Vec::new(),
        certificates: certificates(data_dir),
    }
}

/// Why k3s would not start on this machine.
#[derive(Debug, Default)]
pub struct Obstacles {
    /// The settings do not fit the machine, and no boot changes that.
    pub permanent: Vec<Why>,
    /// Other obstacles, which may clear during a first boot, such as a route that is not up yet.
    pub others: Vec<Why>,
}

/// The obstacles for `muster config check`, which may run before Muster's service starts.
pub fn find_start_obstacles(wanted: &HostRequirements) -> Obstacles {
    obstacles(&probe_with(&Tree::new(Path::new("/")), Scope::Live, wanted.data_dir.as_deref()), wanted)
}

fn obstacles(facts: &HostFacts, wanted: &HostRequirements) -> Obstacles {
    let name = facts.live.as_ref().and_then(|live| live.host_name.yes());
    // An invalid host name is permanent. A missing one is not, because on a first boot the network may supply it.
    let lacks_host_name =
        name.is_none_or(|name| name.is_empty() || name.starts_with("localhost") || name == "(none)");
    let mut obstacles = Obstacles::default();
    let is_missing = |finding: &HostFinding| finding.verdict == HostVerdict::Missing;
    for finding in plan(facts, wanted).findings.into_iter().filter(is_missing) {
        let blocks_all_roles = finding.blocks == Blocks::Everything;
        let is_permanent = match finding.row.as_str() {
            "host-name" => !lacks_host_name,
            "disk.exec" => true,
            "cgroup.version" | "network.overlap" | "containerd.template" => blocks_all_roles,
            _ => false,
        };
        if is_permanent {
            obstacles.permanent.push(finding.why);
        } else if blocks_all_roles {
            obstacles.others.push(finding.why);
        }
    }
    obstacles
}

/// Tests all ports of all peers in parallel. Takes a few seconds at most, even if many are silent.
pub async fn check_ports(peers: &[ProbeTarget]) -> Vec<PeerAnswer> {
    let mut checks = Vec::new();
    for target in peers {
        for port in target.port.map_or_else(|| PEER_PORTS.to_vec(), |port| vec![port]) {
            let peer = target.host.clone();
            checks.push(async move { PeerAnswer { answer: check_port(&peer, port).await, peer, port } });
        }
    }
    in_parallel(checks).await
}

/// Measures the largest packet that reaches each peer, in parallel. Takes about 5 s at most.
pub async fn paths(peers: &[String]) -> Vec<PeerPathMtu> {
    let measure = |peer: String| async move {
        let mtu = path_mtu(&peer).await.unwrap_or_else(|error| PathMtu {
            bytes: Known::unknown("the packets that get there", error.to_string()),
            own: None,
            silent: false,
        });
        PeerPathMtu { peer, mtu }
    };
    in_parallel(peers.iter().cloned().map(measure).collect()).await
}

/// Runs all tasks at once, and returns their results in the same order.
async fn in_parallel<T: Send + 'static>(tasks: Vec<impl Future<Output = T> + Send + 'static>) -> Vec<T> {
    let numbered = tasks.into_iter().enumerate().map(|(at, task)| async move { (at, task.await) });
    let mut results = numbered.collect::<JoinSet<_>>().join_all().await;
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

async fn resolve(host: &str, port: u16) -> anyhow::Result<SocketAddr> {
    let found = timeout(CONNECT_TIMEOUT, lookup_host((host, port))).await;
    let mut addresses = found.context("its name was not resolved in time")??;
    addresses.next().context("its name has no address")
}

async fn path_mtu(host: &str) -> anyhow::Result<PathMtu> {
    // Only the address is needed, because the measurement chooses the port.
    let any_port = 0;
    let address = resolve(host, any_port).await?.ip();
    Ok(spawn_blocking(move || path::measure(address)).await?)
}

async fn check_port(host: &str, port: u16) -> PortAnswer {
    let address = match resolve(host, port).await {
        Ok(address) => address,
        Err(error) => return PortAnswer::Unreachable(error.to_string()),
    };
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Err(_) => PortAnswer::Silent,
        Ok(Ok(_)) => PortAnswer::Open,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => PortAnswer::Refused,
        Ok(Err(error)) => PortAnswer::Unreachable(error.to_string()),
    }
}

/// The available MiB in `dir`, or in its nearest ancestor that exists.
pub fn disk_free(dir: &Path) -> Known<u64> {
    let Some(place) = dir.ancestors().find(|place| !fs::known_there(place).is_absent()) else {
        return Known::unknown(dir.display().to_string(), "no directory above it exists");
    };
    match nix::sys::statvfs::statvfs(place) {
        Ok(stat) => Known::Yes(stat.blocks_available().saturating_mul(stat.fragment_size()) >> 20),
        Err(error) => Known::unknown(format!("the free space of {}", place.display()), error.to_string()),
    }
}

/// The validity periods of k3s's certificates, including its CAs. Absent if k3s has none yet.
pub fn certificates(data_dir: &Path) -> Known<Vec<CertificateValidity>> {
    let mut found = Vec::new();
    for part in ["server/tls", "server/tls/etcd", "agent"] {
        let directory = data_dir.join(part);
        let Some(names) = try_known!(fs::known_names(&directory)) else { continue };
        for name in names.iter().filter(|name| name.ends_with(".crt")) {
            let path = directory.join(name);
            let unknown = |cause: String| Known::unknown(path.display().to_string(), cause);
            match fs::read(&path) {
                Ok(Some(bytes)) => match parse_validity(&bytes) {
                    Ok((begins, ends)) => {
                        found.push(CertificateValidity { path: path.display().to_string(), begins, ends });
                    }
                    Err(error) => return unknown(error.to_string()),
                },
                // The file is being replaced.
                Ok(None) => {}
                Err(error) => return unknown(error.io().to_string()),
            }
        }
    }
    if found.is_empty() { Known::Absent } else { Known::Yes(found) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{copy_of, put};

    #[test]
    fn peers_are_addresses_or_names_with_or_without_a_port() {
        for (text, host, port) in [
            ("10.0.0.5", "10.0.0.5", None),
            ("10.0.0.5:6443", "10.0.0.5", Some(6443)),
            ("fd00::5", "fd00::5", None),
            ("[fd00::5]", "fd00::5", None),
            ("[fd00::5]:2380", "fd00::5", Some(2380)),
            ("node2.example", "node2.example", None),
            ("node2:1", "node2", Some(1)),
        ] {
            assert_eq!(text.parse().ok(), Some(ProbeTarget { host: host.to_owned(), port }), "{text}");
        }
        for text in
            ["", ":6443", "node2:", "node2:0", "node2:65536", "[fd00::5", "[fd00::5]x", "a b", "-x", "a/b"]
        {
            assert!(text.parse::<ProbeTarget>().is_err(), "{text}");
        }
    }

    #[tokio::test]
    async fn an_open_port_a_closed_one_and_a_name_that_is_none_are_told_apart() {
        let open = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = |listener: &tokio::net::TcpListener| listener.local_addr().unwrap().port();
        let (open_port, closed_port) = (port(&open), port(&closed));
        drop(closed);
        let peer = |port| ProbeTarget { host: "127.0.0.1".into(), port: Some(port) };
        let answers = check_ports(&[peer(open_port), peer(closed_port)]).await;
        let seen: Vec<_> = answers.iter().map(|answer| (answer.port, answer.answer.clone())).collect();
        assert_eq!(seen, [(open_port, PortAnswer::Open), (closed_port, PortAnswer::Refused)]);
        let none = check_ports(&["nobody.invalid:1".parse().unwrap()]).await;
        assert!(!none[0].is_reached(), "{none:?}");
    }

    fn rules(reasons: Vec<Why>) -> Vec<String> {
        reasons.into_iter().map(|why| why.rule.into_owned()).collect()
    }

    #[test]
    fn cgroup_v1_is_an_obstacle_for_a_new_machine_whose_release_refuses_it() {
        let mut facts =
            probe_with(&Tree::new(copy_of("debian-12.cloud-vm.by-hand").path()), Scope::Live, None);
        let controllers = ["cpu", "cpuset", "memory", "pids"].map(str::to_owned).into();
        facts.live.as_mut().unwrap().cgroups = Known::Yes(crate::Cgroups::V1(controllers));
        let found = |release: &str, k3s_runs| {
            let wanted =
                HostRequirements { k3s_version: release.into(), k3s_runs, ..HostRequirements::default() };
            rules(obstacles(&facts, &wanted).permanent)
        };
        assert_eq!(found("v1.36.3+k3s1", false), ["host.cgroup.version"]);
        assert!(found("v1.33.1+k3s1", false).is_empty());
        assert!(found("v1.36.3+k3s1", true).is_empty());
    }

    #[test]
    fn a_missing_route_is_named_and_is_not_permanent() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/proc/net/route", "Iface\n");
        let found =
            obstacles(&probe_with(&Tree::new(tree.path()), Scope::Live, None), &HostRequirements::default());
        assert!(found.permanent.is_empty());
        assert_eq!(rules(found.others), ["host.default-route"]);
    }

    #[test]
    fn only_what_no_boot_mends_is_told_before_the_start() {
        let outcome = |name: &str, mount: &str, node_name_given| {
            let tree = copy_of("debian-12.cloud-vm.by-hand");
            put(tree.path(), "/proc/sys/kernel/hostname", name);
            put(tree.path(), "/proc/net/route", "Iface\n");
            fs::create_directory(&tree.path().join("var/lib/rancher/k3s/data"), 0o755).unwrap();
            put(tree.path(), "/proc/self/mountinfo", mount);
            let wanted = HostRequirements { node_name_given, ..HostRequirements::default() };
            let facts = probe_with(&Tree::new(tree.path()), Scope::Live, None);
            rules(obstacles(&facts, &wanted).permanent)
        };
        let (free, hardened) =
            ("30 1 8:1 / /var rw - ext4 a rw\n", "30 1 8:1 / /var rw,noexec - ext4 a rw\n");
        assert!(outcome("node-1\n", free, false).is_empty());
        assert!(outcome("localhost\n", free, false).is_empty(), "the network may bring a name");
        assert_eq!(outcome("pi_node\n", free, false), ["host.host-name"]);
        assert!(outcome("pi_node\n", free, true).is_empty());
        assert_eq!(outcome("node-1\n", hardened, false), ["host.disk.exec"]);
        let own =
            "30 1 8:1 / /var rw,noexec - ext4 a rw\n31 30 8:2 / /var/lib/rancher/k3s/data rw - ext4 b rw\n";
        assert!(outcome("node-1\n", own, false).is_empty(), "its programs have a file system of their own");
    }

    #[test]
    fn certificates_are_found_where_k3s_keeps_them_and_a_broken_one_is_named() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(certificates(data.path()), Known::Absent);
        let tls = data.path().join("server/tls/etcd");
        fs::create_directory(&tls, 0o755).unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        let pem =
            rcgen::CertificateParams::new(vec!["etcd".to_owned()]).unwrap().self_signed(&key).unwrap().pem();
        fs::write_volatile(&tls.join("client.crt"), pem.as_bytes(), 0o644).unwrap();
        fs::write_volatile(&tls.join("client.key"), b"no certificate", 0o600).unwrap();
        let seen = certificates(data.path());
        let seen = seen.yes().unwrap();
        assert!(seen.len() == 1 && seen[0].path.ends_with("server/tls/etcd/client.crt"), "{seen:?}");
        fs::write_volatile(&data.path().join("server/tls/broken.crt"), b"x", 0o644).unwrap();
        let seen = certificates(data.path());
        assert!(matches!(&seen, Known::Unknown(unread) if unread.what.ends_with("broken.crt")), "{seen:?}");
    }

    #[test]
    fn a_look_at_this_machine_finds_space_and_a_clock() {
        let directory = tempfile::tempdir().unwrap();
        let seen = examine(&directory.path().join("not/yet"));
        assert!(seen.disk_free_mib.yes().is_some(), "{seen:?}");
        assert!(seen.measured.yes().is_some() && seen.certificates.is_absent(), "{seen:?}");
    }
}
