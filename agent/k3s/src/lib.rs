//! k3s on this node: the binary, its configuration, its units, and its state.
//!
//! ```text
//! config   turns Muster's settings into k3s's files and units, and writes them
//! release  downloads, verifies and installs the binary
//! probe    reads disk, units and endpoints into `facts`, for the control loop and the gate
//! service  explains k3s's journal, and stops and cleans up pods
//! data     finds damaged data, and moves aside data that must not be used again
//! ```
//!
//! k3s is never a child process of Muster: units run it, and each start calls `muster gate` first.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

mod ca;
pub mod facts;
#[cfg(any(test, feature = "testing", fuzzing))]
pub mod fuzz;
pub mod manifests;
pub mod passwords;
pub mod probe;
pub mod provider_id;
pub mod settings;
pub mod source_check;
pub mod supervisor;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests {
    mod gate;
}

pub mod config;
pub mod data;
pub mod etcd;
pub mod release;
pub mod secrets;
pub mod service;
pub mod upgrade;
pub mod vitals;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use muster_core::k3s::K3sRole;
use muster_sys::edge::fs;
use nix::sys::statvfs::{FsFlags, statvfs};

pub use self::ca::{CaBundle, CaError};
pub use self::config::config_file::parse_config;

/// The loopback address on which k3s's own ports answer: IPv6 if the first service network is IPv6
/// (`Loopback` in its `pkg/daemons/config`).
pub fn loopback(service_cidr: &str) -> IpAddr {
    let first = service_cidr.split(',').next().unwrap_or_default();
    if first.contains(':') { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() }
}

/// Both loopback addresses. If the first service network is IPv6, etcd and the load balancer of older k3s agents
/// listen only on `[::1]`.
fn loopbacks(port: u16) -> [SocketAddr; 2] {
    [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)].map(|ip| SocketAddr::new(ip, port))
}

/// The paths on this host. All are under one root, so that a test can have its own host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    /// Root of the host: `/`.
    pub root: PathBuf,
    pub data_dir: PathBuf,
    pub binary: PathBuf,
    /// The muster binary, as units call it.
    pub muster: PathBuf,
    /// Where the ledger is: the units name it, so that the gate needs neither configuration nor token.
    pub state_dir: PathBuf,
}

/// The directory for programs, and the fallback for systems on which it is read-only. k3s's own installer has
/// the same two.
const BIN_DIRS: [&str; 2] = ["/usr/local/bin", "/opt/bin"];

/// Where a program of this name is, or will be installed.
pub fn program(name: &str) -> PathBuf {
    let [usual, fallback] = BIN_DIRS.map(|directory| fs::on_host(directory).join(name));
    let needs_fallback =
        fs::known_metadata(&usual).is_absent() && is_mounted_read_only(&fs::on_host(BIN_DIRS[0]));
    if needs_fallback { fallback } else { usual }
}

/// Whether the file system of a directory, or of the place where it would be made, is mounted read-only, as on an
/// immutable system. To learn whether a disk works, use [`data::writes`].
pub fn is_mounted_read_only(directory: &Path) -> bool {
    let existing = directory.ancestors().find(|path| !fs::known_metadata(path).is_absent());
    existing.is_some_and(|path| statvfs(path).is_ok_and(|system| system.flags().contains(FsFlags::ST_RDONLY)))
}

/// The directory of programs on a system whose usual one is read-only.
pub fn fallback_bin_dir() -> Option<&'static str> {
    is_mounted_read_only(Path::new(BIN_DIRS[0])).then_some(BIN_DIRS[1])
}

/// Where Muster's package puts its binary.
pub const PACKAGED_MUSTER: &str = "/usr/bin/muster";

impl muster_kube::DataDirectory for Paths {
    fn data_dir(&self) -> &Path {
        &self.data_dir
    }
}

impl muster_config::files::file_kinds::Directories for Paths {
    fn root(&self) -> &Path {
        &self.root
    }

    fn k3s_data(&self) -> &Path {
        &self.data_dir
    }
}

impl Paths {
    /// The usual places, with this data directory and this state directory.
    pub fn new(data_dir: &Path, state_dir: &Path) -> Self {
        Self {
            root: fs::on_host("/"),
            data_dir: data_dir.to_owned(),
            binary: program("k3s"),
            muster: program("muster"),
            state_dir: state_dir.to_owned(),
        }
    }

    pub fn of(settings: &muster_core::config::Settings) -> Self {
        Self::new(&settings.k3s.data_dir, &settings.state_dir)
    }

    /// Makes the units call the packaged Muster if `program`, the running binary, is that one. Any other path is
    /// ignored, because it may be a temporary copy, and the units outlive this process.
    pub fn with_muster_run_from(self, program: Option<&Path>) -> Self {
        match program {
            Some(program) if program == Path::new(PACKAGED_MUSTER) => {
                Self { muster: program.to_owned(), ..self }
            }
            _ => self,
        }
    }

    /// The usual places under another root.
    pub fn under(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            data_dir: root.join("var/lib/rancher/k3s"),
            binary: root.join("usr/local/bin/k3s"),
            muster: root.join("usr/local/bin/muster"),
            state_dir: root.join("var/lib/muster"),
        }
    }

    pub fn config_dir(&self) -> PathBuf {
        self.root.join("etc/rancher/k3s")
    }

    pub fn config(&self) -> PathBuf {
        self.config_dir().join("config.yaml")
    }

    /// The file with the token that this node uses to join or create a cluster.
    pub fn token_file(&self, role: K3sRole) -> PathBuf {
        match role {
            K3sRole::Server => self.config_dir().join("muster-server-token"),
            K3sRole::Agent => self.config_dir().join("muster-agent-token"),
        }
    }

    /// The file with the agents' password on a server. It has the same path as an agent's token file, but holds
    /// the bare password instead of a full token.
    pub fn agent_password_file(&self) -> PathBuf {
        self.config_dir().join("muster-agent-token")
    }

    pub fn node_password(&self) -> PathBuf {
        self.root.join("etc/rancher/node/password")
    }
}
