//! Network interfaces, routes and sockets of this machine.

pub mod link;
pub mod netif;
pub mod path;
pub mod sockets;
