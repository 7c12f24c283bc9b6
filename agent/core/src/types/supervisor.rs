//! The supervisor's address on a server.

use std::net::{IpAddr, SocketAddr};

/// Port of supervisor and API on every server.
pub const SUPERVISOR_PORT: u16 = 6443;

/// The address under which other nodes reach the supervisor of a server.
pub fn server_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, SUPERVISOR_PORT))
}
