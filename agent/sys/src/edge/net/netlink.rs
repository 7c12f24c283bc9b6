//! Sends one request about addresses, neighbours or routing rules to the kernel.

use std::io;

use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};

/// A netlink message with an unparsed body. The crate's `RouteNetlinkMessage` would add 0.5 MB of code.
struct Message {
    kind: u16,
    body: Vec<u8>,
}

impl NetlinkSerializable for Message {
    fn message_type(&self) -> u16 {
        self.kind
    }

    fn buffer_len(&self) -> usize {
        self.body.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer[..self.body.len()].copy_from_slice(&self.body);
    }
}

impl NetlinkDeserializable for Message {
    type Error = io::Error;

    fn deserialize(header: &NetlinkHeader, body: &[u8]) -> io::Result<Self> {
        Ok(Self { kind: header.message_type, body: body.to_vec() })
    }
}

pub(crate) fn encode(body: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; body.buffer_len()];
    body.emit(&mut bytes);
    bytes
}

/// Sends a request, and returns the bodies of the kernel's answers. A request that changes something returns none.
pub(crate) fn send_request(kind: u16, flags: u16, body: Vec<u8>) -> io::Result<Vec<Vec<u8>>> {
    #[cfg(feature = "testing")]
    crate::edge::seam::refuse_network()?;
    let mut socket = Socket::new(NETLINK_ROUTE)?;
    socket.bind_auto()?;
    let kernel = SocketAddr::new(0, 0);
    socket.connect(&kernel)?;
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    let mut request = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(Message { kind, body }));
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    socket.send(&bytes, 0)?;

    let mut answers = Vec::new();
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = datagram.as_slice();
        while !rest.is_empty() {
            let answer = NetlinkMessage::<Message>::deserialize(rest).map_err(io::Error::other)?;
            match answer.payload {
                NetlinkPayload::InnerMessage(message) => answers.push(message.body),
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                // The end of a list, or an acknowledgement.
                _ => return Ok(answers),
            }
            let padded_length = (answer.header.length as usize).next_multiple_of(4);
            rest = rest.get(padded_length..).unwrap_or_default();
        }
    }
}
