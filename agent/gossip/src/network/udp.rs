//! The real UDP sockets under gossip.
//!
//! A datagram is sent from the local address at which its receiver last reached this machine. On a machine with
//! several addresses the kernel might choose another one, and neither the receiver nor a firewall would accept
//! that as the answer.

use std::collections::HashMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use muster_core::types::lock;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::{Network, Wire};

/// Bytes of datagrams that may wait in the kernel. A datagram to a silent address on the link waits three
/// seconds for neighbour resolution, and counts against the socket. With the usual 208 KiB, a sweep (a scan
/// of the network for peers) stalls after about 280 addresses, and all gossip with it.
const SEND_BUFFER_BYTES: usize = 4 << 20;
/// How many senders `reply_sources` remembers. Forgetting one costs at most one more handshake.
const MAX_SENDERS: usize = 1_024;

#[derive(Debug, Clone, Copy, Default)]
pub struct UdpNetwork;

#[async_trait]
impl Network for UdpNetwork {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Wire>> {
        Ok(Arc::new(UdpWire::bind(address).await?))
    }
}

/// Like [`UdpNetwork`], but also joins a multicast group on one interface, to receive the probes of peers' sweeps.
#[derive(Debug, Clone, Copy)]
pub struct GroupNetwork {
    pub group: Ipv6Addr,
    /// The interface's index.
    pub interface: u32,
}

#[async_trait]
impl Network for GroupNetwork {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Wire>> {
        let wire = UdpWire::bind(address).await?;
        // Gossip must continue without multicast. This node is then found in other ways.
        if let Err(error) = wire.socket.join_multicast_v6(&self.group, self.interface) {
            tracing::warn!(group = %self.group, %error, "not in the multicast group: sweeps of others do not reach this node");
        }
        Ok(Arc::new(wire))
    }
}

struct UdpWire {
    socket: UdpSocket,
    is_ipv6: bool,
    /// For each sender, the address of this machine to which it last wrote, in the socket's family.
    reply_sources: Mutex<HashMap<SocketAddr, IpAddr>>,
}

impl UdpWire {
    async fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address).await?;
        if setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER_BYTES).is_err() {
            // Forcing the size needs privileges. This fallback is capped at the system's limit.
            let _ = setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER_BYTES);
        }
        if address.is_ipv6() {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        }
        Ok(Self { socket, is_ipv6: address.is_ipv6(), reply_sources: Mutex::default() })
    }

    fn send_from(&self, source: IpAddr, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        let (info_v4, info_v6);
        let control = match source {
            IpAddr::V4(ip) => {
                let ip = libc::in_addr { s_addr: ip.to_bits().to_be() };
                info_v4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: ip, ipi_addr: ip };
                ControlMessage::Ipv4PacketInfo(&info_v4)
            }
            IpAddr::V6(ip) => {
                info_v6 =
                    libc::in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: libc::in6_addr { s6_addr: ip.octets() } };
                ControlMessage::Ipv6PacketInfo(&info_v6)
            }
        };
        let to = SockaddrStorage::from(to);
        Ok(sendmsg(
            self.socket.as_raw_fd(),
            &[IoSlice::new(bytes)],
            &[control],
            MsgFlags::empty(),
            Some(&to),
        )?)
    }

    /// Receives one datagram, and remembers at which local address it arrived.
    fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let mut parts = [IoSliceMut::new(buffer)];
        let mut control = nix::cmsg_space!(libc::in6_pktinfo);
        let message = recvmsg::<SockaddrStorage>(
            self.socket.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::empty(),
        )?;
        let from = message.address.as_ref().and_then(socket_address).ok_or(io::ErrorKind::InvalidData)?;

        let local_ip = match message.cmsgs()?.next() {
            Some(ControlMessageOwned::Ipv4PacketInfo(info)) => {
                IpAddr::V4(Ipv4Addr::from_bits(u32::from_be(info.ipi_spec_dst.s_addr)))
            }
            Some(ControlMessageOwned::Ipv6PacketInfo(info)) => IpAddr::from(info.ipi6_addr.s6_addr),
            _ => return Ok((message.bytes, from)),
        };
        let mut reply_sources = lock(&self.reply_sources);
        if reply_sources.len() >= MAX_SENDERS {
            reply_sources.clear();
        }
        // A multicast address cannot be the source of a reply.
        if !local_ip.is_multicast() {
            reply_sources.insert(from, local_ip);
        }
        Ok((message.bytes, from))
    }
}

#[async_trait]
impl Wire for UdpWire {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        let source = lock(&self.reply_sources).get(&to).copied();
        // A socket bound to an IPv6 address reaches IPv4 only under a mapped address.
        let to = match to.ip() {
            IpAddr::V4(ip) if self.is_ipv6 => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
            _ => to,
        };
        // If this machine has lost that address, such as the floating one, let the kernel choose the source.
        if let Some(source) = source
            && self.socket.async_io(Interest::WRITABLE, || self.send_from(source, bytes, to)).await.is_ok()
        {
            return Ok(());
        }
        self.socket.send_to(bytes, to).await.map(|_| ())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.async_io(Interest::READABLE, || self.receive(buffer)).await
    }
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    match address.as_sockaddr_in() {
        Some(v4) => Some(SocketAddr::V4((*v4).into())),
        None => Some(normalise_address(SocketAddr::V6((*address.as_sockaddr_in6()?).into()))),
    }
}

/// Normalises an address: IPv4 is never mapped IPv6, and there is no flow label. Only a link-local address
/// keeps its scope, which names the interface.
fn normalise_address(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => address,
        SocketAddr::V6(v6) => match v6.ip().to_ipv4_mapped() {
            Some(v4) => SocketAddr::new(v4.into(), v6.port()),
            None => SocketAddrV6::new(*v6.ip(), v6.port(), 0, scope(v6.ip(), v6.scope_id())).into(),
        },
    }
}

fn scope(ip: &Ipv6Addr, scope: u32) -> u32 {
    if ip.is_unicast_link_local() { scope } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_has_one_form() {
        let plain = |text: &str| normalise_address(text.parse().unwrap()).to_string();
        assert_eq!(plain("[::ffff:10.0.0.1]:7846"), "10.0.0.1:7846");
        assert_eq!(plain("10.0.0.1:7846"), "10.0.0.1:7846");
        assert_eq!(plain("[fe80::1%3]:7846"), "[fe80::1%3]:7846");
        assert_eq!(plain("[fd00::1%3]:7846"), "[fd00::1]:7846");
    }

    /// The loopback interface has all of 127.0.0.0/8, and the kernel prefers 127.0.0.1.
    async fn answers_from_the_address_that_was_asked(any: &str) {
        let server = UdpWire::bind(any.parse().unwrap()).await.unwrap();
        let client = UdpWire::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let (port, mut buffer) = (server.local_addr().unwrap().port(), [0; 32]);
        for last in [2, 3, 1] {
            let asked = SocketAddr::from(([127, 0, 0, last], port));
            client.send_to(b"hello", asked).await.unwrap();
            let (_, from) = server.recv_from(&mut buffer).await.unwrap();
            server.send_to(b"back", from).await.unwrap();
            assert_eq!(client.recv_from(&mut buffer).await.unwrap(), (4, asked));
        }
    }

    #[tokio::test]
    async fn an_answer_leaves_from_the_address_that_was_asked() {
        answers_from_the_address_that_was_asked("0.0.0.0:0").await;
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn a_dual_stack_socket_answers_from_the_address_that_was_asked() {
        answers_from_the_address_that_was_asked("[::]:0").await;
    }

    #[tokio::test]
    async fn an_address_that_is_gone_does_not_silence_the_machine() {
        let server = UdpWire::bind("0.0.0.0:0".parse().unwrap()).await.unwrap();
        let client = UdpWire::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let to = client.local_addr().unwrap();
        lock(&server.reply_sources).insert(to, [192, 0, 2, 100].into());
        server.send_to(b"back", to).await.unwrap();
        assert_eq!(client.recv_from(&mut [0; 32]).await.unwrap().1.ip(), to.ip());
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn a_dual_stack_socket_speaks_to_plain_ipv4() {
        let dual = UdpNetwork.bind("[::]:0".parse().unwrap()).await.unwrap();
        let v4 = UdpNetwork.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        dual.send_to(b"hello", v4.local_addr().unwrap()).await.unwrap();
        let mut buffer = [0; 32];
        let (_, from) = v4.recv_from(&mut buffer).await.unwrap();
        v4.send_to(b"back", from).await.unwrap();
        let (length, from) = dual.recv_from(&mut buffer).await.unwrap();
        assert_eq!((&buffer[..length], from), (&b"back"[..], v4.local_addr().unwrap()));
    }
}
