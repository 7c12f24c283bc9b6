//! Where a command finds the k3s of this machine.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use muster_client::cli::context::Invocation;
use muster_k3s::{Paths, loopback};

pub(super) trait LocalK3s {
    /// k3s's files, and where it answers on this machine.
    fn local_k3s(&self) -> (Paths, IpAddr);
}

impl LocalK3s for Invocation {
    fn local_k3s(&self) -> (Paths, IpAddr) {
        match self.settings() {
            Ok(settings) => (Paths::of(&settings), loopback(&settings.k3s.service_cidr)),
            Err(_) => {
                (Paths::new(Path::new("/var/lib/rancher/k3s"), &self.state_dir()), Ipv4Addr::LOCALHOST.into())
            }
        }
    }
}
