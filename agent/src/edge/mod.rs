//! Everything outside the process: files, other processes, the clock and randomness. The only modules that
//! may touch them, except the `probe.rs` files and the few others that own a socket or a store.

pub mod challenge;
pub mod clock;
pub mod exec;
pub mod floating;
pub mod fs;
pub mod http;
pub mod inhibitor;
pub mod lines;
pub mod link;
pub mod mounts;
pub mod neighbour;
pub mod netif;
mod openrc;
pub mod path;
pub mod s3;
pub mod secrecy;
pub mod serve;
pub mod sigv4;
pub mod sockets;
pub mod systemd;
pub mod task;
pub mod text;
pub mod web;
