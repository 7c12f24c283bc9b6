//! Makes the lab's switch behave like a managed one, for some floating addresses.

use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use muster_core::types::lock;
use muster_sys::edge::address::neighbour::{
    self, ICMP_TYPE_OFFSET, ICMPV6, MacAddress, NEXT_HEADER_OFFSET, SOLICITATION,
};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, sockopt};
use nix::sys::time::TimeVal;

use crate::net::Net;
use crate::wire::on_switch;
use crate::worker::Worker;

/// The card of the switch, which is also the hosts' router.
const ROUTER: MacAddress = [2, 0, 0, 0, 0, 0xfe];
const DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    Plain,
    /// It floods neither questions nor announcements, and answers from a cache that never ages, as in an EVPN.
    Suppresses,
    /// It answers every question with its own card, too, and routes what it then gets.
    Proxies,
    /// The chosen ports drop ARP and neighbour discovery that claim the addresses.
    Filters,
    /// The chosen ports have no carrier.
    NoCarrier,
    /// The chosen ports deliver nothing to their hosts.
    OneWay,
    /// It loses a fifth of ARP and neighbour discovery.
    Lossy,
}

pub struct ManagedSwitch {
    net: Net,
    addresses: Vec<IpAddr>,
    behaviour: Arc<Mutex<Behaviour>>,
    unplugged: Vec<u8>,
    _responder: Worker,
}

impl ManagedSwitch {
    /// Call it before the hosts boot. Frames about any address but the first are not counted.
    pub fn start(net: &Net, addresses: &[IpAddr]) -> Result<Self> {
        net.on_switch("ip").args(["link", "set", "br0", "address", &neighbour::format_mac(ROUTER)]).ok()?;
        let behaviour = Arc::new(Mutex::new(Behaviour::Plain));
        let mut responder = Responder {
            socket: on_switch(net, open_socket)?,
            behaviour: Arc::clone(&behaviour),
            cache: addresses.iter().map(|address| (*address, None)).collect(),
        };

        Ok(Self {
            net: net.clone(),
            addresses: addresses.to_vec(),
            behaviour,
            unplugged: Vec::new(),
            _responder: Worker::repeat(move || responder.handle_frame()),
        })
    }

    /// Replaces the last behaviour, and starts a new count.
    pub fn set(&mut self, behaviour: Behaviour, hosts: &[u8]) -> Result<()> {
        self.unplugged.drain(..).try_for_each(|host| self.net.plug(host))?;
        if behaviour == Behaviour::NoCarrier {
            self.unplugged = hosts.to_vec();
            hosts.iter().try_for_each(|host| self.net.unplug(*host))?;
        }
        // This stays on, because hosts remember the router's answers.
        if behaviour == Behaviour::Proxies {
            let keys = ["net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"];
            self.net.on_switch("sysctl").args(["-q", "-e", "-w"]).args(keys).ok()?;
        }

        *lock(&self.behaviour) = behaviour;
        self.net.load_rules(&self.build_rules(behaviour, hosts))
    }

    /// The most frames of ARP and neighbour discovery that one port has sent in one second of the clock.
    pub fn read_peak_rate(&self) -> Result<u32> {
        Ok(self.read_counters("set", "rates")?.into_iter().max().unwrap_or(0))
    }

    /// How many probes and announcements for an IPv4 address the hosts have sent.
    pub fn count_broadcasts(&self) -> Result<u32> {
        Ok(self.read_counters("chain", "count")?.into_iter().sum())
    }

    fn read_counters(&self, kind: &str, name: &str) -> Result<Vec<u32>> {
        let text = self.net.on_switch("nft").args(["list", kind, "bridge", "managed", name]).ok()?;
        let read = |rest: &str| rest.split(' ').next()?.parse().ok();
        text.split("packets ")
            .skip(1)
            .map(read)
            .collect::<Option<_>>()
            .with_context(|| format!("read {text}"))
    }

    fn build_rules(&self, behaviour: Behaviour, hosts: &[u8]) -> String {
        let ports = || hosts.iter().map(|host| Net::port(*host));
        let addresses = || self.addresses.iter().copied();
        let (hook, drops): (&str, Vec<String>) = match behaviour {
            Behaviour::Plain | Behaviour::Proxies | Behaviour::NoCarrier => ("forward", Vec::new()),
            Behaviour::Suppresses => {
                let floods =
                    |address| format!("meta pkttype {{ broadcast, multicast }} {}", is_about(address));
                ("forward", addresses().map(floods).collect())
            }
            Behaviour::Filters => {
                let of_port =
                    |port| addresses().map(move |address| format!("iifname {port} {}", claims(address)));
                ("prerouting", ports().flat_map(of_port).collect())
            }
            Behaviour::OneWay => ("postrouting", ports().map(|port| format!("oifname {port}")).collect()),
            Behaviour::Lossy => (
                "postrouting",
                ["ether type arp", DISCOVERY].map(|kind| format!("{kind} numgen random mod 5 0")).into(),
            ),
        };
        let drops = String::from_iter(drops.iter().map(|rule| format!("{rule} drop\n")));
        let uncounted = addresses().skip(1).flat_map(|address| [is_about(address), claims(address)]);
        let uncounted = String::from_iter(uncounted.map(|rule| format!("{rule} accept\n")));
        let announces = claims(self.addresses[0]) + " " + &is_about(self.addresses[0]);

        format!(
            "table bridge managed
             delete table bridge managed
             table bridge managed {{
               set rates {{ typeof meta iif . meta hour; flags dynamic; size 65535; }}
               chain count {{
                 type filter hook prerouting priority -300;
                 {uncounted}
                 ether type arp update @rates {{ meta iif . meta hour counter }}
                 {DISCOVERY} update @rates {{ meta iif . meta hour counter }}
                 arp saddr ip 0.0.0.0 counter
                 {announces} counter
               }}
               chain drops {{
                 type filter hook {hook} priority filter;
                 {drops}
               }}
             }}\n"
        )
    }
}

fn is_about(address: IpAddr) -> String {
    match address {
        IpAddr::V4(_) => format!("arp daddr ip {address}"),
        IpAddr::V6(six) => format!("{DISCOVERY} @th,64,128 {:#x}", six.to_bits()),
    }
}

fn claims(address: IpAddr) -> String {
    match address {
        IpAddr::V4(_) => format!("arp saddr ip {address}"),
        IpAddr::V6(_) => format!("{DISCOVERY} ip6 saddr {address}"),
    }
}

fn open_socket() -> Result<OwnedFd> {
    let mut bridge = nix::ifaddrs::getifaddrs()?.filter(|one| one.interface_name == "br0");
    let link = bridge.find_map(|one| one.address?.as_link_addr().copied()).context("find the bridge")?;

    let frames =
        socket::socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
    socket::bind(frames.as_raw_fd(), &link)?;
    socket::setsockopt(&frames, sockopt::ReceiveTimeout, &TimeVal::new(0, 200_000))?;
    Ok(frames)
}

/// Learns where the addresses are, and answers questions for them.
struct Responder {
    socket: OwnedFd,
    behaviour: Arc<Mutex<Behaviour>>,
    cache: HashMap<IpAddr, Option<MacAddress>>,
}

impl Responder {
    fn handle_frame(&mut self) {
        let mut frame = [0; 128];
        if socket::recv(self.socket.as_raw_fd(), &mut frame, MsgFlags::empty()).is_err()
            || frame[6..12] == ROUTER
        {
            return;
        }

        for (address, cached) in &mut self.cache {
            if let Some(card) = neighbour::parse_holder_mac(&frame, ROUTER, *address) {
                *cached = Some(card);
                continue;
            }
            let named = match *lock(&self.behaviour) {
                Behaviour::Suppresses => cached.filter(|card| frame[6..12] != *card),
                Behaviour::Proxies => Some(ROUTER),
                _ => None,
            };

            if asks_for(&frame, *address)
                && let Some(mut answer) =
                    named.and_then(|card| neighbour::build_announcement(card, *address).pop())
            {
                answer[..6].copy_from_slice(&frame[6..12]);
                answer[6..12].copy_from_slice(&ROUTER);
                // The port may be down.
                let _ = socket::send(self.socket.as_raw_fd(), &answer, MsgFlags::empty());
            }
        }
    }
}

fn asks_for(frame: &[u8; 128], address: IpAddr) -> bool {
    let is_question = match address {
        IpAddr::V4(four) => {
            frame[20..22] == neighbour::REQUEST.to_be_bytes() && frame[38..42] == four.octets()
        }
        IpAddr::V6(six) => {
            [frame[NEXT_HEADER_OFFSET], frame[ICMP_TYPE_OFFSET]] == [ICMPV6, SOLICITATION]
                && frame[ICMP_TYPE_OFFSET + 8..ICMP_TYPE_OFFSET + 24] == six.octets()
        }
    };
    is_question && frame[12..14] == neighbour::ether_type(address).to_be_bytes()
}
