//! Finds out with ARP or IPv6 neighbour discovery who has the floating address on the LAN, and announces its
//! holder.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use tokio::io::unix::AsyncFd;

use super::floating::Interface;
use super::neighbour::{self, MacAddress};
use crate::edge::fs;
use crate::edge::net::netif;
use crate::edge::net::netif::routes::RouteTable;

/// A flood of frames must not keep the caller from its other work.
const MAX_FRAMES_PER_READ: usize = 1_024;
const PROBE_COUNT: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A frame from another machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The machine with this MAC address has the floating address.
    InUse(MacAddress),
    /// The default gateway has this MAC address.
    Router(MacAddress),
    /// Any other frame, unparsed.
    Other(Vec<u8>),
}

/// A MAC address that has answered a probe.
pub struct FoundMac {
    pub mac: MacAddress,
    /// Whether it is a router's, which may answer for any address.
    pub may_be_proxy: bool,
}

pub struct Lan {
    pub interface: Interface,
    address: IpAddr,
    gateway: Option<IpAddr>,
    socket: AsyncFd<File>,
    /// This machine's own MAC addresses. They are ignored, because a second interface on the LAN answers too.
    own_macs: Vec<MacAddress>,
    /// Membership of the solicited-node multicast group, without which solicitations for an IPv6 address do not
    /// arrive.
    _membership: Option<UdpSocket>,
}

impl Lan {
    /// Must be called within a runtime.
    ///
    /// # Errors
    /// Raw frames need `CAP_NET_RAW`.
    pub fn open(interface: Interface, address: IpAddr) -> io::Result<Self> {
        let socket = interface.open_raw_socket(address)?;
        fcntl(&socket, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let own_macs =
            nix::ifaddrs::getifaddrs()?.filter_map(|entry| entry.address?.as_link_addr()?.addr()).collect();

        let membership = match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => {
                let member = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
                member.join_multicast_v6(&neighbour::solicited_group(address), interface.index())?;
                Some(member)
            }
        };

        #[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor with the kernel")]
        // SAFETY: the file owns its descriptor, and nothing replaces it while it is registered.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|error| error.into_parts().1)?;
        Ok(Self { interface, address, gateway: None, socket, own_macs, _membership: membership })
    }

    /// Probes for the floating address. It first asks for the gateway's MAC address, to recognise a proxy's answer.
    pub fn probe(&mut self) -> io::Result<()> {
        self.ask_for_gateway()?;
        self.send(&neighbour::build_probe(self.interface.mac, self.address))
    }

    /// Updates `gateway` from the routing table, and asks the LAN for its MAC address.
    fn ask_for_gateway(&mut self) -> io::Result<()> {
        self.gateway = self.find_gateway();
        if let Some((source, gateway)) = self.find_source().zip(self.gateway)
            && let Some(lookup) = neighbour::build_lookup(self.interface.mac, source, gateway)
        {
            self.send(&lookup)?;
        }
        Ok(())
    }

    /// Probes until a machine answers, for at most a third of a second.
    pub async fn find_mac(&mut self) -> io::Result<Option<FoundMac>> {
        self.ask_for_gateway()?;
        let mut frames = Vec::new();
        for _ in 0..PROBE_COUNT {
            self.send(&neighbour::build_probe(self.interface.mac, self.address))?;
            tokio::time::sleep(PROBE_INTERVAL).await;
            frames.extend(self.read()?);
            if frames.iter().any(|frame| matches!(frame, Frame::InUse(_))) {
                break;
            }
        }

        let found = frames.iter().filter_map(|frame| match *frame {
            Frame::InUse(mac) => Some(FoundMac { mac, may_be_proxy: frames.contains(&Frame::Router(mac)) }),
            Frame::Router(_) | Frame::Other(_) => None,
        });
        // Prefer an answer that is not a router's.
        Ok(found.min_by_key(|found| found.may_be_proxy))
    }

    /// Whether the address was the default gateway's at the last probe.
    pub fn is_gateway(&self) -> bool {
        self.gateway == Some(self.address)
    }

    /// The interface's own address of the same family.
    fn find_source(&self) -> Option<IpAddr> {
        let assigned =
            netif::addresses().ok()?.into_iter().filter(|entry| entry.interface == self.interface.name);
        assigned
            .map(|entry| entry.ip)
            .find(|ip| *ip != self.address && ip.is_ipv4() == self.address.is_ipv4())
    }

    fn find_gateway(&self) -> Option<IpAddr> {
        let table = if self.address.is_ipv4() { RouteTable::V4 } else { RouteTable::V6 };
        let text = fs::known_text(Path::new(table.path()))
            .assume_absent("the gateway only helps to recognise a router's answers")?;
        let routes = table.parse(&text).ok()?;

        routes.iter().find(|route| route.is_default() && route.interface == self.interface.name)?.gateway
    }

    /// Announces to the LAN that the address belongs to `holder`, which may be another machine's MAC address.
    pub fn announce(&self, holder: MacAddress) -> io::Result<()> {
        for mut frame in neighbour::build_announcement(holder, self.address) {
            // A switch learns a MAC address's port from the frame's source, so that must be this machine.
            frame[6..12].copy_from_slice(&self.interface.mac);
            self.send(&frame)?;
        }
        Ok(())
    }

    /// Sends a frame. A full transmit queue is no error, because frames may be lost anyway.
    fn send(&self, frame: &[u8]) -> io::Result<()> {
        match self.socket.get_ref().write_all(frame) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EAGAIN)) => Ok(()),
            sent => sent,
        }
    }

    /// Completes when a frame may have arrived. Call [`Self::read`] afterwards.
    pub async fn wait(&self) -> io::Result<()> {
        self.socket.readable().await.map(|mut ready| ready.clear_ready())
    }

    /// The frames that have arrived, without waiting.
    pub fn read(&self) -> io::Result<Vec<Frame>> {
        let mut frames = Vec::new();
        let mut buffer = [0; 128];
        for _ in 0..MAX_FRAMES_PER_READ {
            match self.socket.get_ref().read(&mut buffer) {
                Ok(length) => frames.extend(self.parse(&buffer[..length])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(frames)
    }

    /// Returns `None` for a frame that this machine has sent, or that is too short.
    fn parse(&self, bytes: &[u8]) -> Option<Frame> {
        let mac_of = |address| neighbour::parse_holder_mac(bytes, self.interface.mac, address);
        if let Some(mac) = mac_of(self.address) {
            return (!self.own_macs.contains(&mac)).then_some(Frame::InUse(mac));
        }
        if let Some(mac) = self.gateway.and_then(mac_of) {
            return Some(Frame::Router(mac));
        }

        let sender: &MacAddress = bytes.get(6..)?.first_chunk()?;
        (!self.own_macs.contains(sender)).then(|| Frame::Other(bytes.to_vec()))
    }
}
