//! Network interfaces, routes and sockets of this machine.

#[cfg(target_os = "linux")]
pub mod link;
#[cfg(target_os = "linux")]
pub mod metadata_block;
#[cfg(target_os = "linux")]
pub mod netif;
#[cfg(target_os = "linux")]
pub(super) mod netlink;
#[cfg(target_os = "linux")]
pub mod path;
#[cfg(target_os = "linux")]
pub mod presence;
#[cfg(target_os = "linux")]
pub mod sockets;
#[cfg(target_os = "linux")]
pub mod tcp;
#[cfg(target_os = "linux")]
pub mod vxlan;

use std::net::IpAddr;

pub fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}
