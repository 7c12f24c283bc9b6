//! An outsider on the lab's switch that captures traffic and sends arbitrary datagrams. It holds no token.

use std::collections::VecDeque;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use muster_sys::edge::http::{Credentials, Http, HttpRequest, Trust};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, SockaddrStorage, recvfrom, setsockopt, socket,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::net::{GATEWAY, Net};
use crate::worker::Worker;

/// The default gossip port.
pub const GOSSIP: u16 = 7846;
/// The size of a challenge in bytes. That is the only answer that a replayed datagram of the group may get.
const CHALLENGE: usize = 86;
/// Datagrams kept of each tap; the oldest go first.
const KEPT: usize = 20_000;
/// `PACKET_OUTGOING` of `linux/if_packet.h`: the copy of a frame that leaves by another port of the switch.
const OUTGOING: u8 = 4;

/// One datagram that was on the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heard {
    pub from: SocketAddrV4,
    pub to: SocketAddrV4,
    /// The payload.
    pub bytes: Vec<u8>,
}

/// Captures every UDP datagram to one port that crosses the switch.
#[derive(Debug)]
pub struct Tap {
    heard: Arc<Mutex<VecDeque<Heard>>>,
    _worker: Worker,
}

impl Tap {
    /// Starts capturing.
    ///
    /// # Errors
    /// The switch's namespace cannot be entered, or no packet socket can be opened.
    pub fn start(net: &Net, port: u16) -> Result<Self> {
        let fd = on_switch(net, || {
            let (family, kind) = (AddressFamily::Packet, SockType::Datagram);
            let fd = socket(family, kind, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
            setsockopt(&fd, ReceiveTimeout, &TimeVal::milliseconds(200))?;
            Ok(fd)
        })?;
        let heard = Arc::<Mutex<VecDeque<Heard>>>::default();
        let (shared, mut buffer) = (Arc::clone(&heard), vec![0_u8; 65_536]);
        let _worker = Worker::repeat(move || {
            // An error is the timeout, after which the worker can stop.
            let Ok((length, from)) = recvfrom::<LinkAddr>(fd.as_raw_fd(), &mut buffer) else { return };
            if from.is_some_and(|from| from.pkttype() == OUTGOING) {
                return;
            }
            let Some(datagram) = udp(&buffer[..length], port) else { return };
            let mut heard = shared.lock().unwrap_or_else(PoisonError::into_inner);
            if heard.len() == KEPT {
                heard.pop_front();
            }
            heard.push_back(datagram);
        });
        Ok(Self { heard, _worker })
    }

    /// The datagrams captured so far, oldest first.
    pub fn heard(&self) -> Vec<Heard> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }
}

/// Reads a packet as IPv4 and UDP to this port.
fn udp(packet: &[u8], port: u16) -> Option<Heard> {
    let sliced = SlicedPacket::from_ip(packet).ok()?;
    let (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Udp(udp))) = (sliced.net, sliced.transport) else {
        return None;
    };
    let header = ip.header();
    (udp.destination_port() == port).then(|| Heard {
        from: SocketAddrV4::new(header.source_addr(), udp.source_port()),
        to: SocketAddrV4::new(header.destination_addr(), udp.destination_port()),
        bytes: udp.payload().to_vec(),
    })
}

/// A socket of the switch: a machine of the segment that belongs to no group.
#[derive(Debug)]
pub struct Stranger {
    socket: UdpSocket,
    /// Bytes sent.
    pub sent: u64,
    /// Datagrams sent.
    pub datagrams: u64,
    /// The answers that have been read so far.
    pub answers: Answers,
}

/// The answers that a stranger has received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Answers {
    /// Datagrams.
    pub datagrams: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Datagrams of another length than a challenge's.
    pub others: u64,
}

impl Stranger {
    /// Takes a port of its own at the switch's address.
    ///
    /// # Errors
    /// The switch's namespace cannot be entered.
    pub fn new(net: &Net) -> Result<Self> {
        let address: Ipv4Addr = GATEWAY.parse().context("the switch's address")?;
        let socket = on_switch(net, || Ok(UdpSocket::bind(SocketAddrV4::new(address, 0))?))?;
        socket.set_nonblocking(true).context("not to wait for answers")?;
        Ok(Self { socket, sent: 0, datagrams: 0, answers: Answers::default() })
    }

    /// Sends a datagram. One that a full kernel queue drops is not counted.
    pub fn send(&mut self, bytes: &[u8], to: SocketAddrV4) {
        if self.socket.send_to(bytes, to).is_ok() {
            self.sent += bytes.len() as u64;
            self.datagrams += 1;
        }
    }

    /// Counts the answers. Call it often: answers that overflow the socket's buffer are lost and not counted.
    pub fn read(&mut self) {
        let mut buffer = [0_u8; 2_048];
        while let Ok(length) = self.socket.recv(&mut buffer) {
            self.answers.datagrams += 1;
            self.answers.bytes += length as u64;
            self.answers.others += u64::from(length != CHALLENGE);
        }
    }

    /// Waits a moment for answers that are on their way, and counts them too.
    pub fn read_last(&mut self) {
        std::thread::sleep(Duration::from_millis(500));
        self.read();
    }
}

/// Runs `act` in the switch's namespace, on a separate thread. Sockets that it opens stay in that namespace.
pub(crate) fn on_switch<T: Send>(net: &Net, act: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    in_namespace(&Path::new("/run/netns").join(net.switch()), act)
}

pub(crate) fn in_namespace<T: Send>(path: &Path, act: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let enter = move || {
        let namespace = File::open(path).with_context(|| format!("open {}", path.display()))?;
        setns(&namespace, CloneFlags::CLONE_NEWNET).with_context(|| format!("enter {}", path.display()))?;
        act()
    };
    std::thread::scope(|scope| scope.spawn(enter).join())
        .map_err(|_| anyhow!("the thread in {} failed", path.display()))?
}

/// The addresses on a host's interfaces, whether it runs or not.
pub(crate) fn addresses(net: &Net, index: u8) -> Result<Vec<IpAddr>> {
    in_namespace(&net.host_path(index), || {
        let all = nix::ifaddrs::getifaddrs()?.filter_map(|card| card.address);
        let ip = |at: SockaddrStorage| match at.as_sockaddr_in() {
            Some(four) => Some(four.ip().into()),
            None => at.as_sockaddr_in6().map(|six| six.ip().into()),
        };
        Ok(all.filter_map(ip).collect())
    })
}

/// The lab's HTTP client. Its name keeps its writes apart from Muster's in the audit log.
pub(crate) fn client() -> Http {
    Http::named("lab")
}

/// Fetches a URL from the switch or from within a host. Scenarios do this several times a second, where
/// `curl` would cost as much as a host. The server's certificate is not checked.
///
/// # Errors
/// There is no answer in time, or one with another status than 200.
pub(crate) fn get(net: &Net, from: Option<u8>, url: &str, within: Duration) -> Result<Vec<u8>> {
    get_as(Credentials::Nothing, net, from, url, within)
}

/// Like [`get`], with credentials.
pub(crate) fn get_as(
    credentials: Credentials,
    net: &Net,
    from: Option<u8>,
    url: &str,
    within: Duration,
) -> Result<Vec<u8>> {
    let namespace =
        from.map_or_else(|| Path::new("/run/netns").join(net.switch()), |index| net.host_path(index));
    in_namespace(&namespace, || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let ask =
            HttpRequest { url, trust: &Trust::Anyone, credentials, timeout: within, max_body_bytes: 8 << 20 };
        let answer = runtime.block_on(client().get(&ask))?;
        ensure!(answer.status == 200, "{url} answers {}: {}", answer.status, answer.excerpt());
        Ok(answer.body)
    })
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    #[test]
    fn only_datagrams_to_the_port_are_heard() {
        let packet = |port: u16| {
            let mut packet = Vec::new();
            let builder = PacketBuilder::ipv4([10, 77, 0, 1], [10, 77, 0, 2], 64).udp(4_000, port);
            builder.write(&mut packet, b"sealed").unwrap();
            packet
        };
        let heard = udp(&packet(GOSSIP), GOSSIP).unwrap();
        assert_eq!(heard.from, "10.77.0.1:4000".parse().unwrap());
        assert_eq!((heard.to, heard.bytes), ("10.77.0.2:7846".parse().unwrap(), b"sealed".to_vec()));
        assert_eq!(udp(&packet(53), GOSSIP), None);
        assert_eq!(udp(&packet(GOSSIP)[..30], GOSSIP), None);
    }
}
