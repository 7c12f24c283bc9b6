//! The kernel's side of the floating address, the virtual IP that one server at a time holds for the API: adds it
//! to a network interface with a lifetime, removes it, and opens a raw socket for ARP or neighbour discovery.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, CacheInfo,
};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use nix::sys::socket::{LinkAddr, bind};

use super::neighbour;
use super::neighbour::MacAddress;
use crate::edge::fs;
use crate::edge::net::netif;
use crate::edge::net::netlink::{encode, send_request};

/// The message and the advice for an address that a machine outside the cluster has.
pub fn describe_address_in_use(address: IpAddr, mac: Option<MacAddress>) -> (String, &'static str) {
    let mac = mac.map_or_else(|| "unknown".to_owned(), neighbour::format_mac);
    (
        format!("another machine answers at {address} (api.floating-address); its hardware address is {mac}"),
        "if that is a server whose Muster is stopped, start Muster there. Otherwise take the address from that \
         machine, or set a free one: muster config set api.floating-address ADDRESS",
    )
}

/// The network interface that gets the address.
#[derive(Debug, Clone)]
pub struct Interface {
    pub name: String,
    link: LinkAddr,
    pub mac: MacAddress,
}

impl Interface {
    /// The interface whose network contains the address; otherwise the interface of the node's own address.
    pub fn of(address: IpAddr, node: IpAddr) -> io::Result<Self> {
        let interfaces = if_addrs::get_if_addrs()?;
        let others = || interfaces.iter().filter(|entry| entry.ip() != address && !entry.is_loopback());
        let in_same_network =
            others().find(|entry| netif::is_in_network(address, entry.ip(), netif::prefix_of(entry)));
        let found = in_same_network.or_else(|| others().find(|entry| entry.ip() == node));
        let found = found.ok_or_else(|| io::Error::other("no interface has a network for it"))?;

        Self::named(found.name.clone())
    }

    pub fn named(name: String) -> io::Result<Self> {
        #[cfg(feature = "testing")]
        crate::edge::seam::refuse_network()?;
        let links = nix::ifaddrs::getifaddrs()?.filter(|entry| entry.interface_name == name);
        let link = links.filter_map(|entry| entry.address?.as_link_addr().copied()).next();
        let hardware = link.and_then(|link| link.addr()).filter(|mac| *mac != MacAddress::default());
        let (link, hardware) =
            link.zip(hardware).ok_or_else(|| io::Error::other(format!("{name} has no hardware address")))?;
        Ok(Self { name, link, mac: hardware })
    }

    pub(super) fn index(&self) -> u32 {
        self.link.ifindex() as u32
    }

    /// Adds the address for `seconds`. Its preferred lifetime stays zero, so that this machine's own connections do not
    /// use it as their source.
    pub fn add_address(&self, address: IpAddr, seconds: u32) -> io::Result<()> {
        let mut message = self.message(address);
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_valid = seconds;
        message.attributes.push(AddressAttribute::CacheInfo(lifetime));
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
        send_request(libc::RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, encode(&message)).map(drop)
    }

    /// Removes the address. It is no error if it is not there.
    pub fn remove_address(&self, address: IpAddr) -> io::Result<()> {
        match send_request(libc::RTM_DELADDR, 0, encode(&self.message(address))) {
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
            other => other.map(drop),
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

    /// Whether the link is down. False if that is unknown.
    pub fn lacks_carrier(&self) -> bool {
        let text = fs::known_text(&Path::new("/sys/class/net").join(&self.name).join("carrier"));
        text.yes().is_some_and(|text| text.trim() == "0")
    }

    /// Makes the kernel look a neighbour's MAC address up again.
    pub fn forget_neighbour(&self, address: IpAddr) {
        let mut message = NeighbourMessage::default();
        message.header.family = self.message(address).header.family;
        message.header.ifindex = self.index();
        message.attributes.push(NeighbourAttribute::Destination(match address {
            IpAddr::V4(address) => NeighbourAddress::Inet(address),
            IpAddr::V6(address) => NeighbourAddress::Inet6(address),
        }));

        // This fails if the kernel has no such entry.
        let _ = send_request(libc::RTM_DELNEIGH, 0, encode(&message));
    }

    /// Opens a raw socket on this interface for ARP frames, or for ICMPv6 frames if the address is IPv6.
    pub(super) fn open_raw_socket(&self, address: IpAddr) -> io::Result<std::fs::File> {
        let protocol = i32::from(neighbour::ether_type(address).to_be());
        #[expect(unsafe_code, reason = "no safe wrapper takes this protocol")]
        let socket = unsafe {
            // SAFETY: the call takes numbers alone; what it returns is a new descriptor that nobody else
            // owns, or -1.
            let descriptor = libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, protocol);
            if descriptor < 0 {
                return Err(io::Error::last_os_error());
            }
            OwnedFd::from_raw_fd(descriptor)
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
    // In classic BPF, `jf` is the number of instructions to skip if a test fails, and `k` is the operand.
    let instruction = |code: u32, jf: u8, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    // Load IPv6's "next header" byte. If it is ICMPv6, accept the whole frame. Otherwise skip to the end and drop it.
    let mut instructions = [
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, neighbour::NEXT_HEADER_OFFSET as u32),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, neighbour::ICMPV6.into()),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
    ];
    let program = libc::sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr() };
    let size = size_of_val(&program) as libc::socklen_t;

    #[expect(unsafe_code, reason = "no safe wrapper attaches a filter")]
    // SAFETY: the kernel copies `program` and `instructions` during the call, and both outlive it.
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
