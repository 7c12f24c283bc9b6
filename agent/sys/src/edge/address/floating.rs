//! Adds an address with a lifetime to a network card, removes it, and probes the LAN for it.

use std::io::ErrorKind::{Interrupted, WouldBlock};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader,
    NetlinkMessage, NetlinkPayload, NetlinkSerializable,
};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, CacheInfo,
};
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{LinkAddr, bind, setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};

use super::neighbour;
use super::neighbour::Hardware;
use crate::edge::clock;
use crate::edge::net::netif;

/// How many probes are sent on the LAN, and how long to wait for an answer after the last one.
const PROBE_COUNT: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The message and the advice for an address that a machine outside the cluster has.
pub fn address_in_use(address: IpAddr, by: Hardware) -> (String, &'static str) {
    let by = neighbour::written(by);
    (
        format!("another machine answers at {address} (api.floating-address); its hardware address is {by}"),
        "if that is a server whose Muster is stopped, start Muster there. Otherwise take the address from that \
         machine, or set a free one: muster config set api.floating-address ADDRESS",
    )
}

/// The network card that gets the address.
#[derive(Debug, Clone)]
pub struct NetworkCard {
    pub name: String,
    link: LinkAddr,
    pub hardware: Hardware,
    /// Its own IPv4 address; unspecified if it has none.
    pub(super) ipv4: Ipv4Addr,
}

impl NetworkCard {
    /// The card whose network contains the address; otherwise the card of the node's own address.
    pub fn of(address: IpAddr, node: IpAddr) -> io::Result<Self> {
        let interfaces = if_addrs::get_if_addrs()?;
        let others = || interfaces.iter().filter(|one| one.ip() != address && !one.is_loopback());
        // A full-length prefix matches no other address.
        let near = others().find(|one| netif::shares(address, one.ip(), netif::prefix_of(one)));
        let found = near.or_else(|| others().find(|one| one.ip() == node));
        let found = found.ok_or_else(|| io::Error::other("no interface has a network for it"))?;

        let card = Self::named(found.name.clone())?;
        Ok(match found.ip() {
            IpAddr::V4(ipv4) => Self { ipv4, ..card },
            IpAddr::V6(_) => card,
        })
    }

    pub fn named(name: String) -> io::Result<Self> {
        #[cfg(feature = "testing")]
        crate::edge::seam::refuse_network()?;
        let links = nix::ifaddrs::getifaddrs()?.filter(|one| one.interface_name == name);
        let link = links.filter_map(|one| one.address?.as_link_addr().copied()).next();
        let hardware = link.and_then(|link| link.addr()).filter(|hardware| *hardware != Hardware::default());
        let (link, hardware) =
            link.zip(hardware).ok_or_else(|| io::Error::other(format!("{name} has no hardware address")))?;
        Ok(Self { name, link, hardware, ipv4: Ipv4Addr::UNSPECIFIED })
    }

    pub(super) fn index(&self) -> u32 {
        self.link.ifindex() as u32
    }

    /// Adds the address for `seconds`. This machine's own connections do not use it.
    pub fn add_address(&self, address: IpAddr, seconds: u32) -> io::Result<()> {
        let mut message = self.message(address);
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_valid = seconds;
        message.attributes.push(AddressAttribute::CacheInfo(lifetime));
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
        ask(AddressChange(libc::RTM_NEWADDR, message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes the address. It is no error if it is not there.
    pub fn remove_address(&self, address: IpAddr) -> io::Result<()> {
        match ask(AddressChange(libc::RTM_DELADDR, self.message(address)), 0) {
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
            other => other,
        }
    }

    fn message(&self, address: IpAddr) -> AddressMessage {
        let mut message = AddressMessage::default();
        let (family, bits) =
            if address.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };
        (message.header.family, message.header.prefix_len) = (family, bits);
        message.header.flags = AddressHeaderFlags::Nodad;
        message.header.index = self.index();
        message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
        message
    }

    /// Probes the LAN for the address, and returns the hardware address of another machine that has it. Waits
    /// a third of a second for an answer.
    pub fn holder(&self, address: IpAddr) -> io::Result<Option<Hardware>> {
        let mut socket = self.frames(address)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(20))?;
        let mut frame = [0; 128];
        for _ in 0..PROBE_COUNT {
            socket.write_all(&neighbour::question(self.hardware, address))?;
            let until = clock::since_boot() + PROBE_INTERVAL;
            while clock::since_boot() < until {
                let length = match socket.read(&mut frame) {
                    Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => continue,
                    read => read?,
                };
                if let Some(holder) = neighbour::holder(&frame[..length], self.hardware, address) {
                    return Ok(Some(holder));
                }
            }
        }
        Ok(None)
    }

    /// A socket for whole frames of the protocol that resolves this address, on this card.
    pub(super) fn frames(&self, address: IpAddr) -> io::Result<std::fs::File> {
        let kind = i32::from(neighbour::ether_type(address).to_be());
        #[expect(unsafe_code, reason = "no safe wrapper takes this protocol")]
        let socket = unsafe {
            // SAFETY: the call takes numbers alone; what it returns is a new descriptor that nobody else
            // owns, or -1.
            let made = libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, kind);
            if made < 0 {
                return Err(io::Error::last_os_error());
            }
            OwnedFd::from_raw_fd(made)
        };
        if address.is_ipv6() {
            receive_only_icmp(&socket)?;
        }
        bind(socket.as_raw_fd(), &self.link)?;
        Ok(socket.into())
    }
}

/// Neighbour discovery has no Ethernet type of its own. Without this filter, all IPv6 traffic would fill the socket.
fn receive_only_icmp(socket: &OwnedFd) -> io::Result<()> {
    let step = |code: u32, jf: u8, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, neighbour::NEXT as u32),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, neighbour::ICMPV6.into()),
        step(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
        step(libc::BPF_RET | libc::BPF_K, 0, 0),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    let size = size_of_val(&program) as libc::socklen_t;

    #[expect(unsafe_code, reason = "no safe wrapper attaches a filter")]
    // SAFETY: the kernel copies `program` and `steps` during the call, and both outlive it.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            size,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A type of message, and its address. The crate's own `RouteNetlinkMessage` would bring 0.5 MB of code for
/// links and routes.
struct AddressChange(u16, AddressMessage);

impl NetlinkSerializable for AddressChange {
    fn message_type(&self) -> u16 {
        self.0
    }

    fn buffer_len(&self) -> usize {
        self.1.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        self.1.emit(buffer);
    }
}

/// The kernel answers with an error code, which is 0 on success.
impl NetlinkDeserializable for AddressChange {
    type Error = io::Error;

    fn deserialize(header: &NetlinkHeader, _: &[u8]) -> io::Result<Self> {
        Err(io::Error::other(format!("the kernel answered with a message of type {}", header.message_type)))
    }
}

/// One request about an address, and the kernel's answer.
fn ask(message: AddressChange, flags: u16) -> io::Result<()> {
    let mut socket = Socket::new(NETLINK_ROUTE)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    let (answer, _) = socket.recv_from_full()?;
    let answer = NetlinkMessage::<AddressChange>::deserialize(&answer).map_err(io::Error::other)?;
    match answer.payload {
        NetlinkPayload::Error(error) if error.code.is_some() => Err(error.to_io()),
        _ => Ok(()),
    }
}
