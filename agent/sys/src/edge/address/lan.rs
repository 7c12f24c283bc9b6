//! Sends and receives the frames about one address on a network card.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use tokio::io::unix::AsyncFd;

use super::floating::NetworkCard;
use super::neighbour::{self, Hardware, Mark};

/// A flood of frames must not keep the caller from its heartbeat.
const MAX_FRAMES_PER_READ: usize = 1_024;

/// A frame from another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Frame {
    /// It asks for the address.
    Question(Hardware, Mark),
    /// It has the address.
    InUse(Hardware),
}

pub struct Lan {
    pub card: NetworkCard,
    address: IpAddr,
    socket: AsyncFd<File>,
    /// All cards of this machine. A second one in the same network answers for the address, too.
    own: Vec<Hardware>,
    /// Makes the card and the switches deliver the questions for an IPv6 address.
    _membership: Option<UdpSocket>,
}

impl Lan {
    /// Must be called within a runtime.
    ///
    /// # Errors
    /// Raw frames need `CAP_NET_RAW`.
    pub fn open(card: NetworkCard, address: IpAddr) -> io::Result<Self> {
        let socket = card.frames(address)?;
        fcntl(&socket, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let own = nix::ifaddrs::getifaddrs()?.filter_map(|one| one.address?.as_link_addr()?.addr()).collect();

        let membership = match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => {
                let member = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
                member.join_multicast_v6(&neighbour::solicited_group(address), card.index())?;
                Some(member)
            }
        };

        #[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor with the kernel")]
        // SAFETY: the file owns its descriptor, and nothing replaces it while it is registered.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|error| error.into_parts().1)?;
        Ok(Self { card, address, socket, own, _membership: membership })
    }

    pub fn ask(&self, mark: Mark) -> io::Result<()> {
        self.send(&neighbour::marked_question(self.card.hardware, self.card.ipv4, self.address, mark))
    }

    /// Tells the neighbours that the address is here.
    pub fn announce(&self) -> io::Result<()> {
        neighbour::announcement(self.card.hardware, self.address)
            .iter()
            .try_for_each(|frame| self.send(frame))
    }

    /// A frame that does not fit into the card's queue is lost like any other.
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
        let (mut frames, mut buffer) = (Vec::new(), [0; 128]);
        for _ in 0..MAX_FRAMES_PER_READ {
            match self.socket.get_ref().read(&mut buffer) {
                Ok(length) => frames.extend(self.parse(&buffer[..length])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(frames)
    }

    fn parse(&self, bytes: &[u8]) -> Option<Frame> {
        let in_use = neighbour::holder(bytes, self.card.hardware, self.address).map(Frame::InUse);
        let question =
            || neighbour::asker(bytes, self.address).map(|(from, mark)| Frame::Question(from, mark));

        in_use
            .or_else(question)
            .filter(|(Frame::Question(from, _) | Frame::InUse(from))| !self.own.contains(from))
    }
}
