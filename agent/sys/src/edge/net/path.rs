//! Measures the largest packet that reaches another machine. It sends datagrams that must not be fragmented
//! to a closed UDP port. The answer "port unreachable" proves that one arrived. This needs no raw socket and
//! no privilege.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use muster_core::types::{Instant, Known};

use crate::edge::clock;

/// The first port of traceroute: closed on nearly every machine, and allowed by many firewalls.
const PORT: u16 = 33_434;
/// A packet size that every link must carry.
const MINIMUM_MTU_V4: u32 = 576;
const MINIMUM_MTU_V6: u32 = 1_280;
/// The size of the IP and UDP headers.
const HEADER_BYTES_V4: u32 = 28;
const HEADER_BYTES_V6: u32 = 48;
/// Common sizes, the largest first. If packets are lost without an answer, the result is one of them.
const USUAL_SIZES: [u32; 17] = [
    8_951, 8_942, 1_500, 1_492, 1_480, 1_472, 1_460, 1_450, 1_440, 1_420, 1_400, 1_380, 1_350, 1_320, 1_300,
    1_280, 576,
];
/// The timeouts of the two tries of one size. The first is over a second, because the peer rate-limits its ICMP
/// answers to one a second (`net.ipv4.icmp_ratelimit`), and an unanswered datagram looks like a lost one.
const TRY_TIMEOUTS: [Duration; 2] = [Duration::from_millis(1_100), Duration::from_millis(400)];
/// No new size is tried after this time.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const INT_BYTES: libc::socklen_t = size_of::<libc::c_int>() as libc::socklen_t;

/// The result for one machine.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct PathMtu {
    /// The largest packet that arrived, with its IP header, in bytes. It is a lower bound if larger ones are
    /// lost without an answer.
    pub bytes: Known<u32>,
    /// The MTU of this machine's own interface; none if it is unknown.
    pub own: Option<u32>,
    /// Whether larger packets are lost without an answer.
    pub silent: bool,
}

impl PathMtu {
    fn unknown(own: Option<u32>, cause: impl Into<std::borrow::Cow<'static, str>>) -> Self {
        Self { bytes: Known::unknown("the packets that get there", cause), own, silent: false }
    }
}

/// The result of one datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeResult {
    Arrived,
    Silence,
    /// This machine or a router reports that the packet is too large. The kernel then knows the right size.
    TooLarge,
}

/// Sends test packets: on the real network, or in a test.
trait PathProbe {
    /// The size that the kernel assumes at the moment.
    fn kernel_mtu(&mut self) -> std::io::Result<u32>;
    /// Sends a packet of this many bytes and waits.
    fn send(&mut self, bytes: u32) -> std::io::Result<ProbeResult>;
    /// Whether the search for the path's MTU has used up its time.
    fn is_out_of_time(&self) -> bool;
}

/// Measures the path to an address. Blocks for about 8 s at most.
pub fn measure(to: IpAddr) -> PathMtu {
    match Socket::connect(SocketAddr::new(to, PORT)) {
        Ok(mut socket) => probe_path(&mut socket, if to.is_ipv6() { MINIMUM_MTU_V6 } else { MINIMUM_MTU_V4 }),
        Err(error) => PathMtu::unknown(None, error.to_string()),
    }
}

fn probe_path(probe: &mut impl PathProbe, minimum_mtu: u32) -> PathMtu {
    let interface_mtu = match probe.kernel_mtu() {
        Ok(mtu) => mtu,
        Err(error) => return PathMtu::unknown(None, error.to_string()),
    };
    search_largest_packet(probe, minimum_mtu, interface_mtu)
        .unwrap_or_else(|error| PathMtu::unknown(Some(interface_mtu), error.to_string()))
}

fn search_largest_packet(
    probe: &mut impl PathProbe,
    minimum_mtu: u32,
    interface_mtu: u32,
) -> std::io::Result<PathMtu> {
    let unknown = |cause: &'static str| Ok(PathMtu::unknown(Some(interface_mtu), cause));
    if probe.send(minimum_mtu.min(interface_mtu))? != ProbeResult::Arrived {
        return unknown("the machine does not say when a datagram arrives");
    }
    let measured = |bytes| PathMtu { bytes: Known::Yes(bytes), own: Some(interface_mtu), silent: false };
    // Start at the interface's MTU. A router that reports "too large" lowers the kernel's MTU, which is tried next.
    let mut upper_bound = interface_mtu;
    loop {
        match probe.send(upper_bound)? {
            ProbeResult::Arrived => return Ok(measured(upper_bound)),
            ProbeResult::TooLarge => match probe.kernel_mtu()? {
                lowered if lowered < upper_bound => upper_bound = lowered,
                _ => return unknown("the kernel refuses packets of the size it names"),
            },
            ProbeResult::Silence => break,
        }
    }
    let largest_arrived = search_usual_sizes(probe, minimum_mtu.min(interface_mtu), upper_bound)?;

    // Confirm the result, because a busy or rate-limited peer also leaves packets unanswered.
    if probe.send(upper_bound)? == ProbeResult::Arrived {
        return Ok(measured(upper_bound));
    }
    if probe.send(largest_arrived)? != ProbeResult::Arrived {
        return unknown("the machine has stopped answering");
    }
    Ok(PathMtu { silent: true, ..measured(largest_arrived) })
}

/// A binary search for the largest usual size that arrives, between a size that has arrived and one that was lost.
fn search_usual_sizes(probe: &mut impl PathProbe, mut arrived: u32, lost: u32) -> std::io::Result<u32> {
    let mut sizes: Vec<u32> =
        USUAL_SIZES.into_iter().filter(|size| arrived < *size && *size < lost).collect();
    while !sizes.is_empty() && !probe.is_out_of_time() {
        // The larger sizes come before the middle.
        let middle = sizes.len() / 2;
        if probe.send(sizes[middle])? == ProbeResult::Arrived {
            arrived = sizes[middle];
            sizes.truncate(middle);
        } else {
            sizes.drain(..=middle);
        }
    }
    Ok(arrived)
}

/// A connected UDP socket whose datagrams are not fragmented.
struct Socket {
    socket: UdpSocket,
    v6: bool,
    started_at: Instant,
}

impl Socket {
    fn connect(to: SocketAddr) -> std::io::Result<Self> {
        let v6 = to.is_ipv6();
        let any: IpAddr = if v6 { [0_u16; 8].into() } else { [0_u8; 4].into() };
        let socket = UdpSocket::bind(SocketAddr::new(any, 0))?;
        let (level, option) = Self::select_option(v6, libc::IP_MTU_DISCOVER, libc::IPV6_MTU_DISCOVER);
        // The value is the same for both families.
        let dont_fragment: libc::c_int = libc::IP_PMTUDISC_DO;
        // SAFETY: the pointer is to an int that outlives the call, and the length is its own.
        #[expect(unsafe_code, reason = "no safe wrapper of this option exists")]
        let set = unsafe {
            libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const dont_fragment).cast(), INT_BYTES)
        };
        if set < 0 {
            return Err(std::io::Error::last_os_error());
        }
        socket.connect(to)?;
        Ok(Self { socket, v6, started_at: clock::now() })
    }

    /// The level and the name of a socket option, for this address family.
    fn select_option(v6: bool, v4_option: libc::c_int, v6_option: libc::c_int) -> (libc::c_int, libc::c_int) {
        if v6 { (libc::IPPROTO_IPV6, v6_option) } else { (libc::IPPROTO_IP, v4_option) }
    }
}

fn too_large_or(error: std::io::Error) -> std::io::Result<ProbeResult> {
    if error.raw_os_error() == Some(libc::EMSGSIZE) { Ok(ProbeResult::TooLarge) } else { Err(error) }
}

impl PathProbe for Socket {
    fn kernel_mtu(&mut self) -> std::io::Result<u32> {
        let (level, option) = Self::select_option(self.v6, libc::IP_MTU, libc::IPV6_MTU);
        let mut mtu: libc::c_int = 0;
        let mut length = INT_BYTES;
        // SAFETY: both pointers are to values that outlive the call; the kernel writes no more than the given
        // length.
        #[expect(unsafe_code, reason = "no safe wrapper of this option exists for both families")]
        let got = unsafe {
            libc::getsockopt(self.socket.as_raw_fd(), level, option, (&raw mut mtu).cast(), &raw mut length)
        };
        if got < 0 {
            return Err(std::io::Error::last_os_error());
        }
        // The loopback's MTU exceeds the largest possible datagram.
        Ok(u32::try_from(mtu).unwrap_or(0).min(65_535))
    }

    fn send(&mut self, bytes: u32) -> std::io::Result<ProbeResult> {
        let header_bytes = if self.v6 { HEADER_BYTES_V6 } else { HEADER_BYTES_V4 };
        let payload = vec![0_u8; bytes.saturating_sub(header_bytes) as usize];
        let mut answer = [0_u8; 16];
        for wait in TRY_TIMEOUTS {
            // A late answer to an earlier datagram makes this call fail. Then it is sent again.
            let sent = match self.socket.send(&payload) {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => self.socket.send(&payload),
                sent => sent,
            };
            if let Err(error) = sent {
                return too_large_or(error);
            }
            self.socket.set_read_timeout(Some(wait))?;
            match self.socket.recv(&mut answer) {
                Ok(_) => return Ok(ProbeResult::Arrived),
                Err(error) => match error.kind() {
                    // This is how "port unreachable" shows.
                    ErrorKind::ConnectionRefused => return Ok(ProbeResult::Arrived),
                    ErrorKind::WouldBlock | ErrorKind::TimedOut => {}
                    _ => return too_large_or(error),
                },
            }
            if self.is_out_of_time() {
                break;
            }
        }
        Ok(ProbeResult::Silence)
    }

    fn is_out_of_time(&self) -> bool {
        clock::now() - self.started_at > SEARCH_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mock network: the local interface's MTU, the MTU of a router that reports its limit, and the largest
    /// packet that gets through at all.
    struct Network {
        own: u32,
        told: u32,
        carried: u32,
        heard: bool,
        /// The numbers of the packets that get no answer.
        lost: std::ops::Range<u32>,
        kernel_mtu: u32,
        sent: u32,
    }

    fn network(own: u32, told: u32, carried: u32) -> Network {
        Network { own, told, carried, heard: true, lost: 0..0, kernel_mtu: own, sent: 0 }
    }

    impl PathProbe for Network {
        fn kernel_mtu(&mut self) -> std::io::Result<u32> {
            Ok(self.kernel_mtu)
        }

        fn send(&mut self, bytes: u32) -> std::io::Result<ProbeResult> {
            self.sent += 1;
            assert!(bytes <= self.own, "{bytes} bytes do not fit the interface");
            if bytes > self.kernel_mtu {
                return Ok(ProbeResult::TooLarge);
            }
            if bytes > self.told {
                self.kernel_mtu = self.told;
                return Ok(ProbeResult::TooLarge);
            }
            let is_answered = self.heard && !self.lost.contains(&self.sent);
            Ok(if is_answered && bytes <= self.carried { ProbeResult::Arrived } else { ProbeResult::Silence })
        }

        fn is_out_of_time(&self) -> bool {
            self.sent > 20
        }
    }

    #[test]
    fn the_way_is_measured_whether_its_routers_speak_or_not() {
        for (name, mut probe, bytes, silent) in [
            ("plain", network(1_500, 1_500, 1_500), 1_500, false),
            ("jumbo", network(9_000, 9_000, 9_000), 9_000, false),
            ("a tunnel whose router speaks", network(1_500, 1_420, 1_420), 1_420, false),
            ("a tunnel that swallows", network(1_500, 1_500, 1_420), 1_420, true),
            ("an odd size is bounded from below", network(1_500, 1_500, 1_437), 1_420, true),
            ("jumbo into a plain network", network(9_000, 9_000, 1_500), 1_500, true),
            ("a small link of its own", network(1_280, 1_280, 1_280), 1_280, false),
            ("barely anything", network(1_500, 1_500, 600), 576, true),
            ("speaks first, swallows then", network(1_500, 1_480, 1_400), 1_400, true),
        ] {
            let own = probe.own;
            let seen = probe_path(&mut probe, 576);
            assert_eq!(seen, PathMtu { bytes: Known::Yes(bytes), own: Some(own), silent }, "{name}");
            assert!(probe.sent <= 10, "{name}: {} datagrams", probe.sent);
        }
    }

    #[test]
    fn a_machine_that_says_nothing_leaves_it_unknown() {
        let mut probe = Network { heard: false, ..network(1_500, 1_500, 1_500) };
        let seen = probe_path(&mut probe, 576);
        assert!(seen.bytes.is_unknown() && seen.own == Some(1_500) && !seen.silent, "{seen:?}");
        assert_eq!(probe.sent, 1);
    }

    #[test]
    fn the_kernel_answers_for_this_machine_itself() {
        // The loopback's port should be closed on a machine that runs tests. If it is not, the test proves
        // nothing.
        let seen = measure([127, 0, 0, 1].into());
        assert!(seen.bytes == Known::Yes(65_535) || seen.bytes.yes().is_none(), "{seen:?}");
        assert!(seen.own.is_some() && !seen.silent, "{seen:?}");
    }

    #[test]
    fn lost_answers_do_not_look_like_a_narrow_path() {
        for lost in [2..3, 2..5, 2..99] {
            let seen = probe_path(&mut Network { lost, ..network(1_500, 1_500, 1_500) }, 576);
            assert!(!seen.silent && seen.bytes.yes().is_none_or(|bytes| *bytes == 1_500), "{seen:?}");
        }
    }
}
