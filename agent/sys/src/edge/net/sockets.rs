//! Lists the listening sockets of this machine with `sock_diag`, as `ss` does. The kernel then reads only its
//! table of listeners. For `/proc/net/tcp` it reads the table of all connections, which takes milliseconds on
//! a machine with much memory.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use netlink_sys::{Socket, SocketAddr};

/// A listening TCP socket, or an unconnected UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListeningSocket {
    /// TCP, and not UDP.
    pub tcp: bool,
    /// The address it is bound to.
    pub address: IpAddr,
    pub port: u16,
    pub inode: u64,
}

/// All listening sockets in this process's network namespace.
pub fn listening() -> io::Result<Vec<ListeningSocket>> {
    let mut socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let mut all = Vec::new();
    for (family, socket_id) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        for (tcp, protocol, states) in
            [(true, IPPROTO_TCP, StateFlags::LISTEN), (false, IPPROTO_UDP, StateFlags::CLOSE)]
        {
            let (socket_id, extensions) = (socket_id.clone(), ExtensionFlags::empty());
            let request = InetRequest { family, protocol, extensions, states, socket_id };
            ask(&socket, request, tcp, &mut all)?;
        }
    }
    Ok(all)
}

fn ask(socket: &Socket, request: InetRequest, tcp: bool, all: &mut Vec<ListeningSocket>) -> io::Result<()> {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    loop {
        let (answer, _) = socket.recv_from_full()?;
        let mut rest = answer.as_slice();
        while !rest.is_empty() {
            let message = NetlinkMessage::<SockDiagMessage>::deserialize(rest).map_err(io::Error::other)?;
            match message.payload {
                NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(one)) => {
                    let SocketId { source_address: address, source_port: port, .. } = one.header.socket_id;
                    all.push(ListeningSocket { tcp, address, port, inode: one.header.inode.into() });
                }
                NetlinkPayload::Done(_) => return Ok(()),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                _ => {}
            }
            let length = usize::try_from(message.header.length).map_err(io::Error::other)?;
            // Messages are aligned to four bytes; one without a length would be read endlessly.
            rest = rest.get(length.max(1).next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_that_wait_are_found_and_connected_ones_are_not() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(at).unwrap();
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let connected = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        connected.connect("127.0.0.1:9").unwrap();
        let found = listening().unwrap();
        let has = |tcp: bool, at: std::net::SocketAddr| {
            found
                .iter()
                .any(|one| (one.tcp, one.address, one.port) == (tcp, at.ip(), at.port()) && one.inode > 0)
        };
        assert!(has(true, at), "{found:?}");
        assert!(has(false, udp.local_addr().unwrap()), "{found:?}");
        assert!(!has(true, client.local_addr().unwrap()), "{found:?}");
        assert!(!has(false, connected.local_addr().unwrap()), "{found:?}");
    }
}
