//! Everything outside the process: files, other processes, the network, the clock and randomness. The only
//! modules that may touch them, except the `probe.rs` files and the few others that own a socket or a store.

pub mod address;
pub mod clock;
pub mod exec;
pub mod fs;
pub mod http;
pub mod net;
pub mod protobuf;
pub mod secrecy;
pub mod store;
pub mod systemd;
pub mod task;
