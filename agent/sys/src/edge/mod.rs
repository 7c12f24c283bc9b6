//! Everything outside the process: files, other processes, the network, the clock and randomness. The only
//! modules that may touch them, except the `probe.rs` files and the few others that own a socket or a store.

#[cfg(target_os = "linux")]
pub mod address;
pub mod clock;
pub mod date;
#[cfg(target_os = "linux")]
pub mod exec;
pub mod fs;
pub mod http;
pub mod net;
pub mod os;
pub mod protobuf;
#[cfg(feature = "testing")]
pub mod seam;
#[cfg(target_os = "linux")]
pub mod secrecy;
#[cfg(target_os = "linux")]
pub mod store;
#[cfg(target_os = "linux")]
pub mod systemd;
pub mod task;
