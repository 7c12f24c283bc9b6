//! Lists and closes this machine's sockets with `sock_diag`, as `ss` does. That finds listeners faster than
//! `/proc/net/tcp`, for which the kernel walks its table of all connections.

use std::collections::BTreeSet;
use std::io;
use std::mem::offset_of;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, SOCK_DESTROY, SOCK_DIAG_BY_FAMILY,
};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags, Timer,
};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;

/// A listening TCP socket, or an unconnected UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListeningSocket {
    /// False for UDP.
    pub tcp: bool,
    /// The address it is bound to.
    pub address: IpAddr,
    pub port: u16,
    pub inode: u64,
}

/// How long ago a connection last carried data, in each direction. The kernel counts in steps of up to 10 ms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Activity {
    pub client: SocketAddr,
    pub since_sent: Duration,
    pub since_received: Duration,
}

/// All listening sockets in this process's network namespace.
pub fn listening() -> io::Result<Vec<ListeningSocket>> {
    let mut all = Vec::new();
    for (family, socket_id) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        // The kernel gives an unconnected UDP socket the state `CLOSE`.
        for (tcp, protocol, states) in
            [(true, IPPROTO_TCP, StateFlags::LISTEN), (false, IPPROTO_UDP, StateFlags::CLOSE)]
        {
            let socket_id = socket_id.clone();
            let extensions = ExtensionFlags::empty();
            let request = InetRequest { family, protocol, extensions, states, socket_id };
            for InetResponse { header: entry, .. } in query(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, request)? {
                let SocketId { source_address: address, source_port: port, .. } = entry.socket_id;
                all.push(ListeningSocket { tcp, address, port, inode: entry.inode.into() });
            }
        }
    }
    Ok(all)
}

/// The peers whose connection from this machine to `port` is stalled: it is retransmitting without an answer.
pub fn list_stalled(port: u16) -> io::Result<BTreeSet<IpAddr>> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return Ok(seam.run_command("ss --stalled")?.lines().filter_map(|line| line.parse().ok()).collect());
    }
    let mut connections = list_outgoing(port)?;
    connections.retain(|entry| matches!(entry.header.timer, Some(Timer::Retransmit(_, 1..))));
    Ok(connections.iter().map(|entry| entry.header.socket_id.destination_address.to_canonical()).collect())
}

/// The activity of each TCP connection that any program has accepted at this address.
pub fn list_activity(at: SocketAddr) -> io::Result<Vec<Activity>> {
    let unknown = || io::Error::other("the kernel gives no details of a connection");
    list_incoming(at)?.iter().map(|entry| read_activity(entry).ok_or_else(unknown)).collect()
}

/// Aborts the TCP connections of every program to this port of another machine, and the attempts to connect.
///
/// # Errors
/// `Unsupported` if the kernel was built without `CONFIG_INET_DIAG_DESTROY`.
pub fn abort_outgoing(address: IpAddr, port: u16) -> io::Result<()> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return seam.run_command(&format!("ss --kill {address}")).map(drop);
    }
    let mut connections = list_outgoing(port)?;
    connections.retain(|entry| entry.header.socket_id.destination_address.to_canonical() == address);
    connections.into_iter().try_for_each(abort)
}

/// Aborts the TCP connections that any program has accepted at this address. Each client gets a reset.
///
/// # Errors
/// As for [`abort_outgoing`].
pub fn abort_incoming(at: SocketAddr) -> io::Result<()> {
    #[cfg(feature = "testing")]
    crate::edge::seam::refuse_network()?;
    list_incoming(at)?.into_iter().try_for_each(abort)
}

/// Like [`abort_incoming`], for the connections that `should_abort` selects.
pub fn abort_incoming_if(at: SocketAddr, mut should_abort: impl FnMut(&Activity) -> bool) -> io::Result<()> {
    #[cfg(feature = "testing")]
    crate::edge::seam::refuse_network()?;
    let is_selected =
        |entry: &InetResponse| read_activity(entry).is_some_and(|activity| should_abort(&activity));
    list_incoming(at)?.into_iter().filter(is_selected).try_for_each(abort)
}

fn abort(InetResponse { header, .. }: InetResponse) -> io::Result<()> {
    match query(SOCK_DESTROY, NLM_F_ACK, request_connections(header.family, header.socket_id)) {
        // It has ended meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map(drop),
    }
}

fn list_outgoing(destination_port: u16) -> io::Result<Vec<InetResponse>> {
    let mut all = list_connections(|wildcard| SocketId { destination_port, ..wildcard })?;
    all.retain(|entry| entry.header.socket_id.destination_port == destination_port);
    Ok(all)
}

fn list_incoming(at: SocketAddr) -> io::Result<Vec<InetResponse>> {
    let mut all = list_connections(|wildcard| SocketId { source_port: at.port(), ..wildcard })?;
    all.retain(|entry| {
        let SocketId { source_address, source_port, .. } = entry.header.socket_id;
        SocketAddr::new(source_address.to_canonical(), source_port) == at
    });
    Ok(all)
}

/// Lists TCP connections. `with_port` adds a port to the wildcard ID, so that the kernel filters by it. Callers must
/// filter the result again, because that behaviour is undocumented.
fn list_connections(with_port: impl Fn(SocketId) -> SocketId) -> io::Result<Vec<InetResponse>> {
    let mut all = Vec::new();
    for (family, wildcard) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        all.extend(query(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, request_connections(family, with_port(wildcard)))?);
    }
    Ok(all)
}

fn request_connections(family: u8, socket_id: SocketId) -> InetRequest {
    let states = StateFlags::ESTABLISHED | StateFlags::SYN_SENT;
    InetRequest { family, protocol: IPPROTO_TCP, extensions: ExtensionFlags::INFO, states, socket_id }
}

/// Reads two fields of the raw `tcp_info`, because the crate's parser refuses the shorter one of older kernels.
fn read_activity(connection: &InetResponse) -> Option<Activity> {
    let info = connection.nlas.iter().find_map(|nla| match nla {
        Nla::TcpInfo(bytes) => Some(bytes),
        _ => None,
    })?;
    let read = |offset: usize| {
        let milliseconds = u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?);
        Some(Duration::from_millis(milliseconds.into()))
    };

    let SocketId { destination_address, destination_port, .. } = connection.header.socket_id;
    Some(Activity {
        client: SocketAddr::new(destination_address.to_canonical(), destination_port),
        since_sent: read(offset_of!(libc::tcp_info, tcpi_last_data_sent))?,
        since_received: read(offset_of!(libc::tcp_info, tcpi_last_data_recv))?,
    })
}

fn query(message_type: u16, flags: u16, request: InetRequest) -> io::Result<Vec<InetResponse>> {
    let mut socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.bind_auto()?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    // `finalize` sets the type of a query, so this must come after it.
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
                NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(entry)) => all.push(*entry),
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
    use std::io::{Read, Write};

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
        let has = |tcp: bool, at: SocketAddr| {
            found.iter().any(|entry| {
                (entry.tcp, entry.address, entry.port) == (tcp, at.ip(), at.port()) && entry.inode > 0
            })
        };
        assert!(has(true, at), "{found:?}");
        assert!(has(false, udp.local_addr().unwrap()), "{found:?}");
        assert!(!has(true, client.local_addr().unwrap()), "{found:?}");
        assert!(!has(false, connected.local_addr().unwrap()), "{found:?}");
    }

    #[test]
    fn the_activity_at_an_address_shows_which_side_sent_last() {
        const LONGER_THAN_A_STEP: Duration = Duration::from_millis(25);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let mut client = std::net::TcpStream::connect(at).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let send = |from: &mut std::net::TcpStream, to: &mut std::net::TcpStream| {
            std::thread::sleep(LONGER_THAN_A_STEP);
            from.write_all(b"x").unwrap();
            to.read_exact(&mut [0]).unwrap();
            let [activity] = list_activity(at).unwrap()[..] else { panic!("not one connection") };
            activity
        };

        let asked = send(&mut client, &mut server);
        assert!(asked.since_received < asked.since_sent, "{asked:?}");
        let answered = send(&mut server, &mut client);
        assert!(answered.since_sent < answered.since_received, "{answered:?}");

        let other_address = SocketAddr::from(([127, 0, 0, 2], at.port()));
        assert_eq!(list_activity(other_address).unwrap(), []);
    }
}
