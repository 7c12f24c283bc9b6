//! Looks a route up as Cilium's eBPF host routing does: with `bpf_fib_lookup`, and without a protocol or ports. The
//! program runs once in the kernel's test mode, so no packet is sent.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use anyhow::{Context, Result};

use crate::net::Net;
use crate::wire::in_namespace;

/// What Cilium does with a pod's packet after the lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It sends the packet out itself, past the kernel's routing and firewall.
    Redirected,
    LeftToKernel,
    Dropped,
}

const PROG_LOAD: i32 = 5;
const PROG_TEST_RUN: i32 = 10;
const PROG_TYPE_SCHED_CLS: u64 = 3;
const HELPER_FIB_LOOKUP: i32 = 69;
const LOOKUP_SUCCESS: u64 = 0;
const LOOKUP_NOT_FORWARDED: u64 = 4;
const LOOKUP_NO_NEIGHBOUR: u64 = 7;
/// The size of `struct bpf_fib_lookup`.
const PARAMETER_BYTES: i16 = 64;

/// The fate of a packet that arrives on this interface of a host. `None` if this kernel runs no eBPF for the lab.
pub fn look_up(net: &Net, host: u8, interface: &str, from: Ipv4Addr, to: Ipv4Addr) -> Result<Option<Fate>> {
    in_namespace(&net.host_path(host), || {
        let interface = nix::net::if_::if_nametoindex(interface).context("find the pod's interface")?;
        let program = match load(&assemble(interface, from, to)) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOSYS)) => {
                return Ok(None);
            }
            program => program.context("load the eBPF program")?,
        };
        Ok(Some(match run(&program).context("run the eBPF program")? {
            LOOKUP_SUCCESS | LOOKUP_NO_NEIGHBOUR => Fate::Redirected,
            LOOKUP_NOT_FORWARDED => Fate::LeftToKernel,
            _ => Fate::Dropped,
        }))
    })
}

/// Fills `struct bpf_fib_lookup` on the stack, calls the helper, and returns its result.
fn assemble(interface: u32, from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    const STORE_WORD: u8 = 0x62;
    const MOVE_REGISTER: u8 = 0xbf;
    const MOVE: u8 = 0xb7;
    const ADD: u8 = 0x07;
    const CALL: u8 = 0x85;
    const EXIT: u8 = 0x95;
    const STACK: u8 = 10;

    let mut code = Vec::new();
    let mut emit = |operation: u8, target: u8, source: u8, offset: i16, value: i32| {
        code.extend([operation, (source << 4) | target]);
        code.extend(offset.to_le_bytes());
        code.extend(value.to_le_bytes());
    };
    for offset in (0..PARAMETER_BYTES).step_by(4) {
        let word = match offset {
            0 => libc::AF_INET,
            8 => i32::from_le_bytes(interface.to_le_bytes()),
            16 => i32::from_le_bytes(from.octets()),
            32 => i32::from_le_bytes(to.octets()),
            _ => 0,
        };
        emit(STORE_WORD, STACK, 0, offset - PARAMETER_BYTES, word);
    }
    // Register 1 has the packet already. The other arguments are the structure, its size, and no flags.
    emit(MOVE_REGISTER, 2, STACK, 0, 0);
    emit(ADD, 2, 0, 0, -i32::from(PARAMETER_BYTES));
    emit(MOVE, 3, 0, 0, i32::from(PARAMETER_BYTES));
    emit(MOVE, 4, 0, 0, 0);
    emit(CALL, 0, 0, 0, HELPER_FIB_LOOKUP);
    emit(EXIT, 0, 0, 0, 0);
    code
}

/// `union bpf_attr`, in words of eight bytes. A word with two fields has the first in its low half.
type Attributes = [u64; 16];

#[expect(unsafe_code, reason = "no crate has this system call")]
fn load(code: &[u8]) -> io::Result<OwnedFd> {
    let instructions = code.len() as u64 / 8;
    let mut attributes = Attributes::default();
    // The kernel offers the helper only to programs that declare this licence.
    let licence = c"GPL".as_ptr() as u64;
    attributes[..3].copy_from_slice(&[
        (instructions << 32) | PROG_TYPE_SCHED_CLS,
        code.as_ptr() as u64,
        licence,
    ]);
    // SAFETY: both pointers are valid during the call, and it returns a new descriptor that nobody else owns.
    unsafe { Ok(OwnedFd::from_raw_fd(call(PROG_LOAD, &mut attributes)? as i32)) }
}

#[expect(unsafe_code, reason = "no crate has this system call")]
fn run(program: &OwnedFd) -> io::Result<u64> {
    let frame = [0_u8; 64];
    let mut attributes = Attributes::default();
    attributes[..3].copy_from_slice(&[program.as_raw_fd() as u64, frame.len() as u64, frame.as_ptr() as u64]);
    // SAFETY: the only pointer is to the frame, with its length.
    unsafe { call(PROG_TEST_RUN, &mut attributes)? };
    Ok(attributes[0] >> 32)
}

/// # Safety
/// The pointers among the attributes must be valid for this command.
#[expect(unsafe_code, reason = "no crate has this system call")]
unsafe fn call(command: i32, attributes: &mut Attributes) -> io::Result<libc::c_long> {
    // SAFETY: the kernel reads and writes no more than the given size.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, attributes.as_mut_ptr(), size_of::<Attributes>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
