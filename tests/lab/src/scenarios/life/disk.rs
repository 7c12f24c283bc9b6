//! A disk of its own for a host's k3s data, so that it can fill up or mount late.

use std::fs;

use anyhow::{Context, Result};

use crate::disk::SIZE_BYTES;
use crate::host::Host;
use crate::run::Run;

/// Where the host sees the whole disk.
const DISK: &str = "/srv/disk";
const FILLER: &str = "/srv/disk/filler";
const MOUNT_UNIT: &str = "var-lib-rancher-k3s.mount";

/// Where a file of a host that is off lies.
pub(super) fn unmounted(path: &str) -> String {
    path.replace("/var/lib/rancher/k3s", &format!("{DISK}/k3s"))
}

/// Gives an empty disk to a host that is off.
pub(super) fn attach(host: &Host) -> Result<()> {
    host.data_disk().create()?;
    fs::create_dir(host.path(DISK).join("k3s"))?;
    set_mount_delay(host, 0)?;
    let wants = host.path("/etc/systemd/system/local-fs.target.wants");
    fs::create_dir_all(&wants)?;
    std::os::unix::fs::symlink(format!("../{MOUNT_UNIT}"), wants.join(MOUNT_UNIT)).context("enable the mount")
}

/// From the next boot on, the disk appears after this time. The boot does not wait for a late disk, as with
/// `nofail` in fstab.
pub(super) fn set_mount_delay(host: &Host, seconds: u64) -> Result<()> {
    let spin_up = format!(
        "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sleep {seconds}\n"
    );
    host.write("/etc/systemd/system/disk-spins-up.service", spin_up)?;
    let options = if seconds > 0 { "bind,nofail" } else { "bind" };
    let mount = format!(
        "[Unit]\nRequires=disk-spins-up.service\nAfter=disk-spins-up.service\n\
         [Mount]\nWhat={DISK}/k3s\nWhere=/var/lib/rancher/k3s\nType=none\nOptions={options}\n"
    );
    host.write(&format!("/etc/systemd/system/{MOUNT_UNIT}"), mount)
}

/// Leaves no free block. The blocks are only reserved, so this machine's own disk does not fill.
pub(super) fn fill(host: &Host) -> Result<()> {
    let asked =
        Run::new("fallocate").args(["-l", &SIZE_BYTES.to_string()]).arg(host.path(FILLER)).output()?;
    let free = nix::sys::statvfs::statvfs(&host.path(DISK))?.blocks_available();
    anyhow::ensure!(free < 256, "the disk of {} still has {free} free blocks: {}", host.name, asked.stderr);
    Ok(())
}

/// Undoes [`fill`].
pub(super) fn free(host: &Host) -> Result<()> {
    fs::remove_file(host.path(FILLER)).context("remove the filler")
}
