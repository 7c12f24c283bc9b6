//! Tests the pod network with TCP and DNS probes, sent from a pod's network namespace.
//!
//! The only image on every machine is the pause image, which can send nothing, so the Muster binary enters the
//! namespace itself. Muster's sandboxed unit may not do that, so a transient systemd unit runs it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use hickory_proto::op::ResponseCode::{self, NXDomain, NoError};
use hickory_proto::op::{Header, Message, Query};
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use muster_sys::edge::systemd::{InitKind, transient};
use muster_sys::edge::{clock, exec, fs};
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};

use crate::Paths;
use crate::config::kubelet::{KubeletConfig, Layers};

/// Long enough for TCP's first retransmission.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A failed probe is repeated, because each attempt may reach another endpoint of a Service.
const ATTEMPTS: usize = 2;
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkProbe {
    /// The address must accept a TCP connection.
    Connect(SocketAddr),
    /// The address must be reachable: a refused TCP connection passes, too.
    Reach(SocketAddr),
    /// The DNS server must answer an A query for `name` without an error.
    Resolve { server: SocketAddr, name: String },
    /// The DNS server must answer a query for the root zone, which tests CoreDNS's forwarding. The root is used
    /// because upstream resolvers have it cached, and the query reveals no host name.
    ResolveRoot(SocketAddr),
    /// The DNS server must have no address for `example.com.<domain>`. A pod tries each search domain before the
    /// name itself, so a wildcard gives it a wrong address, and an error fails its lookup. The host does not
    /// notice this, because it tries the name itself first.
    Search { server: SocketAddr, domain: String },
}

impl NetworkProbe {
    fn send_once(&self) -> io::Result<()> {
        match self {
            Self::Connect(address) => TcpStream::connect_timeout(address, ANSWER_TIMEOUT).map(drop),
            Self::Reach(address) => match TcpStream::connect_timeout(address, ANSWER_TIMEOUT) {
                Err(error) if error.kind() != ErrorKind::ConnectionRefused => Err(error),
                _ => Ok(()),
            },
            Self::Resolve { server, name } => resolve(*server, name),
            Self::ResolveRoot(server) => match query_dns(*server, ".", RecordType::NS)?.code {
                NoError | NXDomain => Ok(()),
                code => Err(io::Error::other(format!("it answers with the error code {}", code.low()))),
            },
            Self::Search { server, domain } => check_search_domain(*server, domain),
        }
    }

    /// Sends the probe. Returns `None` if any attempt succeeds, else the last error.
    pub fn find_error(&self) -> Option<String> {
        let mut last_error = None;
        for _ in 0..ATTEMPTS {
            let Err(error) = self.send_once() else { return None };
            last_error = Some(error);
        }

        last_error.as_ref().map(describe_error)
    }
}

pub fn describe_error(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => "no answer".to_owned(),
        _ => error.to_string(),
    }
}

/// The search domains that the kubelet adds to those of the cluster in a new pod.
pub fn list_search_domains(paths: &Paths) -> Option<Vec<String>> {
    let kubelet = KubeletConfig::read(paths, Layers::All).ok()?;
    let file = kubelet.flags.last_value("resolv-conf").or(kubelet.fields["resolvConf"].as_str())?;
    let text = fs::known_text(Path::new(file)).assume_absent("no search domain is then probed")?;

    let line = text.lines().rfind(|line| line.split_whitespace().next() == Some("search"))?;
    Some(line.split_whitespace().skip(1).filter(|domain| *domain != ".").map(str::to_owned).collect())
}

/// Whether any of these name servers can resolve public names. In an air gap none can. Blocks for seconds.
pub fn any_resolves_root(mut servers: impl Iterator<Item = SocketAddr>) -> bool {
    servers.any(|server| matches!(query_dns(server, ".", RecordType::NS), Ok(Answer { code: NoError, .. })))
}

fn resolve(server: SocketAddr, name: &str) -> io::Result<()> {
    match query_dns(server, name, RecordType::A)?.code {
        NoError => Ok(()),
        code => Err(io::Error::other(format!(
            "it answers the query for {name} with the error code {}",
            code.low()
        ))),
    }
}

/// See [`NetworkProbe::Search`].
fn check_search_domain(server: SocketAddr, domain: &str) -> io::Result<()> {
    let error = match query_dns(server, &format!("example.com.{domain}"), RecordType::A) {
        Ok(Answer { code: NoError, has_records: true }) => {
            return Err(io::Error::other("any name exists there, as with a wildcard record"));
        }
        // Some signed zones deny a name with an empty answer.
        Ok(Answer { code: NoError | NXDomain, .. }) => return Ok(()),
        Ok(Answer { code, .. }) => io::Error::other(format!("it answers with the error code {}", code.low())),
        Err(error) => error,
    };

    // If the name itself fails too, as while the uplink is down, the domain is not the cause.
    if resolve(server, "example.com").is_ok() { Err(error) } else { Ok(()) }
}

struct Answer {
    code: ResponseCode,
    has_records: bool,
}

/// Sends one DNS query over UDP, and reads the header of the answer.
fn query_dns(server: SocketAddr, name: &str, record_type: RecordType) -> io::Result<Answer> {
    // As bytes, because a search domain need not be a valid host name.
    let labels = name.split('.').filter(|label| !label.is_empty()).map(str::as_bytes);
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_labels(labels).map_err(io::Error::other)?, record_type));

    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.send(&query.to_vec().map_err(io::Error::other)?)?;

    let header = receive_reply(&socket, query.metadata.id)?;
    Ok(Answer { code: header.metadata.response_code, has_records: header.counts.answers > 0 })
}

/// Ignores datagrams with another ID, such as a late reply to an earlier user of the port.
fn receive_reply(socket: &UdpSocket, id: u16) -> io::Result<Header> {
    let deadline = clock::since_boot() + ANSWER_TIMEOUT;
    let mut datagram = [0; 512];
    loop {
        let left = deadline.saturating_sub(clock::since_boot());
        if left.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(left))?;

        let length = socket.recv(&mut datagram)?;
        if let Ok(header) = Header::from_bytes(&datagram[..length])
            && header.metadata.id == id
        {
            return Ok(header);
        }
    }
}

/// Sends the probes in parallel, from this thread's namespace. Returns the error of each. Blocks for seconds.
pub fn send_all(probes: &[NetworkProbe]) -> Vec<Option<String>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = probes.iter().map(|probe| scope.spawn(move || probe.find_error())).collect();
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// The work of `muster probe-network`. Takes the probes as JSON.
pub fn enter_and_send(namespace: &Path, probes: &str) -> anyhow::Result<Vec<Option<String>>> {
    let probes: Vec<NetworkProbe> = serde_json::from_str(probes).context("the probes cannot be read")?;

    let cannot_enter = || format!("cannot enter {}", namespace.display());
    let file = std::fs::File::open(namespace).with_context(cannot_enter)?;
    setns(file, CloneFlags::CLONE_NEWNET).with_context(cannot_enter)?;

    Ok(send_all(&probes))
}

/// Runs `muster probe-network`, outside the sandbox if there is one.
pub async fn send_from_pod(
    muster: &Path,
    init: InitKind,
    namespace: &str,
    probes: &[NetworkProbe],
) -> anyhow::Result<Vec<Option<String>>> {
    const CONFINED: [&str; 3] =
        ["LogLevelMax=notice", "CapabilityBoundingSet=CAP_SYS_ADMIN", "NoNewPrivileges=yes"];
    let program = muster.to_string_lossy();
    let probes = serde_json::to_string(probes)?;

    let command = [&*program, "probe-network", "--namespace", namespace, "--probes", probes.as_str()];
    let output = match init {
        InitKind::Systemd => transient::run(&CONFINED, &command, PROCESS_TIMEOUT).await?,
        InitKind::OpenRc => exec::run(command[0], &command[1..], PROCESS_TIMEOUT).await?.stdout,
    };
    serde_json::from_str(&output).context("the results of the probes cannot be read")
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const HEADER_BYTES: usize = 12;
    const NO_ERROR: u8 = 0;
    const SERVER_FAILURE: u8 = 2;
    const NO_SUCH_NAME: u8 = 3;

    #[test]
    fn a_refusal_shows_that_a_pod_was_reached_but_not_that_a_service_works() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // The client's end of a connection holds a port on which nothing listens.
        let client = TcpStream::connect(open).unwrap();
        let closed = client.local_addr().unwrap();

        let errors = send_all(&[
            NetworkProbe::Connect(open),
            NetworkProbe::Reach(closed),
            NetworkProbe::Connect(closed),
        ]);

        assert_eq!(
            errors.iter().map(Option::is_some).collect::<Vec<_>>(),
            [false, false, true],
            "{errors:?}"
        );
    }

    /// Returns the probe's error and its question, if the name server answers with this code.
    fn answer_with(code: u8, build: impl Fn(SocketAddr) -> NetworkProbe) -> (Option<io::Error>, Vec<u8>) {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let answering = std::thread::spawn(move || {
            let mut packet = [0; 512];
            let (length, client) = server.recv_from(&mut packet).unwrap();
            packet[3] = code;
            server.send_to(&packet[..length], client).unwrap();
            packet[HEADER_BYTES..length].to_vec()
        });

        (build(address).send_once().err(), answering.join().unwrap())
    }

    #[test]
    fn dns_must_answer_without_an_error() {
        for (code, passes) in [(0, true), (2, false)] {
            let (error, question) =
                answer_with(code, |server| NetworkProbe::Resolve { server, name: "a.local.".into() });

            assert_eq!(error.is_none(), passes);
            assert_eq!(question, b"\x01a\x05local\0\0\x01\0\x01");
        }
    }

    #[test]
    fn only_the_reply_with_the_id_of_the_query_counts() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        server.set_read_timeout(Some(PROCESS_TIMEOUT)).unwrap();
        let address = server.local_addr().unwrap();
        let probe = std::thread::spawn(move || resolve(address, "a.local"));

        let mut packet = [0; 512];
        let (length, client) = server.recv_from(&mut packet).unwrap();
        let mut foreign = packet;
        foreign[0] ^= 1;
        packet[3] = SERVER_FAILURE;
        for datagram in [&foreign[..length], &packet[..2], &packet[..length]] {
            server.send_to(datagram, client).unwrap();
        }

        let error = probe.join().unwrap().unwrap_err();
        assert_eq!(error.to_string(), "it answers the query for a.local with the error code 2");
    }

    #[test]
    fn a_search_domain_fails_with_a_record_or_with_an_error_of_its_own() {
        // Each answer has a code and a number of records. The second one is for the name without the domain.
        for (answers, passes) in [
            (vec![(NO_SUCH_NAME, 0)], true),
            (vec![(NO_ERROR, 0)], true),
            (vec![(NO_ERROR, 1)], false),
            (vec![(SERVER_FAILURE, 0), (NO_ERROR, 1)], false),
            (vec![(SERVER_FAILURE, 0), (SERVER_FAILURE, 0)], true),
        ] {
            let server = UdpSocket::bind("127.0.0.1:0").unwrap();
            server.set_read_timeout(Some(PROCESS_TIMEOUT)).unwrap();
            let address = server.local_addr().unwrap();

            std::thread::scope(|scope| {
                let probe = scope.spawn(|| check_search_domain(address, "lan"));
                for (code, records) in &answers {
                    let mut packet = [0; 512];
                    let (length, client) = server.recv_from(&mut packet).unwrap();
                    packet[3] = *code;
                    packet[7] = *records;
                    server.send_to(&packet[..length], client).unwrap();
                }
                assert_eq!(probe.join().unwrap().is_ok(), passes, "{answers:?}");
            });
        }
    }

    #[test]
    fn the_search_domains_are_the_last_ones_in_the_kubelets_file() {
        let root = tempfile::tempdir().unwrap();
        let (paths, file) = (Paths::under(root.path()), root.path().join("resolv.conf"));
        fs::write_volatile(&file, b"search old\nsearch home.test .\n# search no\n", 0o600).unwrap();
        assert_eq!(list_search_domains(&paths), None);

        let fields = format!("resolvConf: {}\n", file.display());
        crate::config::kubelet::put(&paths, "00-k3s-defaults.conf", &fields).unwrap();
        assert_eq!(list_search_domains(&paths).unwrap(), ["home.test"]);
    }
}
