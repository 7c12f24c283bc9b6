//! Everything a lab needs on a fresh machine: packages, binaries, a root file system, the layer common to all
//! hosts.

pub mod binaries;
pub mod download;
pub mod images;
pub mod layer;
pub mod libc;
pub mod packages;
pub mod rootfs;

use anyhow::{Result, bail};

/// A callback that receives progress messages.
pub type Tell<'a> = &'a (dyn Fn(&str) + Sync);

/// Fails with a one-line message unless the user is root.
///
/// # Errors
/// The effective user is not root.
pub fn need_root() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the lab makes network namespaces and boots systemd hosts: run it as root");
    }
    Ok(())
}
