//! Options of TCP sockets with which a proxy closes gracefully.

use std::io;

use socket2::{SockFilter, SockRef};
use tokio::net::{TcpListener, TcpStream};

/// Holds a partial segment back, for at most 200 ms, so that it can carry the FIN of a shutdown.
pub fn cork(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).set_tcp_cork(true)
}

/// Drops every further attempt to connect, without refusing it, so that the client repeats it. A handshake that has
/// begun still completes.
pub fn ignore_new_clients(listener: &TcpListener) -> io::Result<()> {
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;
    let instruction =
        |code: u32, skip_if_false: u8, operand: u32| SockFilter::new(code as u16, 0, skip_if_false, operand);

    // The filter of a TCP socket sees a segment from its TCP header on, and returns how many bytes to keep.
    SockRef::from(listener).attach_filter(&[
        instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, FLAGS_OFFSET),
        instruction(libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K, 1, SYN),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
    ])
}
