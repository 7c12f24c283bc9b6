//! A disk of its own for a host's k3s data, so that it can fill up or mount late.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::host::Host;
use crate::paths;
use crate::run::Run;

/// The disk is a sparse file. Muster wants 4 GiB free on it.
const SIZE_BYTES: u64 = 12 << 30;
/// Where the host sees the whole disk.
const DISK: &str = "/srv/disk";
const FILLER: &str = "/srv/disk/filler";
const MOUNT_UNIT: &str = "var-lib-rancher-k3s.mount";

fn image(host: &Host) -> PathBuf {
    paths::work_dir(&host.lab).join(format!("disk{}.img", host.index))
}

/// Gives an empty disk to a host that is off.
pub(super) fn attach(host: &Host) -> Result<()> {
    let image = image(host);
    fs::File::create(&image)?.set_len(SIZE_BYTES).context("make the disk's file")?;
    // No blocks are reserved for root, or k3s could still write to a full disk.
    Run::new("mkfs.ext4").args(["-q", "-m", "0", "-O", "^has_journal"]).arg(&image).ok()?;
    Run::new("mount").args(["-o", "loop,nobarrier,noinit_itable"]).arg(&image).arg(host.path(DISK)).ok()?;
    fs::create_dir(host.path(DISK).join("k3s"))?;
    set_mount_delay(host, 0)?;
    let wants = host.path("/etc/systemd/system/local-fs.target.wants");
    fs::create_dir_all(&wants)?;
    std::os::unix::fs::symlink(format!("../{MOUNT_UNIT}"), wants.join(MOUNT_UNIT)).context("enable the mount")
}

/// Takes the disk from a host that is off, with its data.
pub(super) fn discard(host: &Host) -> Result<()> {
    Run::new("umount").arg(host.path(DISK)).ok()?;
    fs::remove_file(image(host)).context("remove the disk's file")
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
