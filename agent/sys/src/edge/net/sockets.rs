//! Lists and closes this machine's sockets with `sock_diag`, as `ss` does. For listeners, the kernel then reads
//! only their table. For `/proc/net/tcp` it reads the table of all connections, which takes milliseconds on a
//! machine with much memory.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, SOCK_DESTROY, SOCK_DIAG_BY_FAMILY,
};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags, Timer,
};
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
    let mut all = Vec::new();
    for (family, socket_id) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        for (tcp, protocol, states) in
            [(true, IPPROTO_TCP, StateFlags::LISTEN), (false, IPPROTO_UDP, StateFlags::CLOSE)]
        {
            let (socket_id, extensions) = (socket_id.clone(), ExtensionFlags::empty());
            let request = InetRequest { family, protocol, extensions, states, socket_id };
            for one in ask(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, request)? {
                let SocketId { source_address: address, source_port: port, .. } = one.socket_id;
                all.push(ListeningSocket { tcp, address, port, inode: one.inode.into() });
            }
        }
    }
    Ok(all)
}

/// The machines to whose TCP port this one has had to send a packet again, and still waits for the answer.
pub fn list_stalled(port: u16) -> io::Result<BTreeSet<IpAddr>> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return Ok(seam.run_command("ss --stalled")?.lines().filter_map(|line| line.parse().ok()).collect());
    }
    let mut connections = list_connections(port)?;
    connections.retain(|one| matches!(one.timer, Some(Timer::Retransmit(_, 1..))));
    Ok(connections.iter().map(|one| one.socket_id.destination_address.to_canonical()).collect())
}

/// Aborts the TCP connections of every program to this port of another machine, and the attempts to connect.
///
/// # Errors
/// `Unsupported` if the kernel was built without `CONFIG_INET_DIAG_DESTROY`.
pub fn abort_connections(address: IpAddr, port: u16) -> io::Result<()> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return seam.run_command(&format!("ss --kill {address}")).map(drop);
    }
    for one in list_connections(port)? {
        if one.socket_id.destination_address.to_canonical() != address {
            continue;
        }
        match ask(SOCK_DESTROY, NLM_F_ACK, request_connections(one.family, one.socket_id)) {
            // It has ended meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => drop(result?),
        }
    }
    Ok(())
}

fn list_connections(destination_port: u16) -> io::Result<Vec<InetResponseHeader>> {
    let mut all = Vec::new();
    for (family, any) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        let request = request_connections(family, SocketId { destination_port, ..any });
        all.extend(ask(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, request)?);
    }
    // Linux filters by the port, but does not document that.
    all.retain(|one| one.socket_id.destination_port == destination_port);
    Ok(all)
}

fn request_connections(family: u8, socket_id: SocketId) -> InetRequest {
    let states = StateFlags::ESTABLISHED | StateFlags::SYN_SENT;
    InetRequest { family, protocol: IPPROTO_TCP, extensions: ExtensionFlags::empty(), states, socket_id }
}

fn ask(message_type: u16, flags: u16, request: InetRequest) -> io::Result<Vec<InetResponseHeader>> {
    let mut socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    message.header.message_type = message_type;
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    let mut all = Vec::new();
    loop {
        let (answer, _) = socket.recv_from_full()?;
        let mut rest = answer.as_slice();
        while !rest.is_empty() {
            let message = NetlinkMessage::<SockDiagMessage>::deserialize(rest).map_err(io::Error::other)?;
            match message.payload {
                NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(one)) => all.push(one.header),
                NetlinkPayload::Done(_) => return Ok(all),
                // An acknowledgement.
                NetlinkPayload::Error(error) if error.code.is_none() => return Ok(all),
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
