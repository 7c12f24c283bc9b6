//! A disk that loses its unsynced data in a power cut: an ext4 file system in a sparse file.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::errno::Errno;

use crate::run::Run;

/// Muster wants 4 GiB free.
pub const SIZE_BYTES: u64 = 12 << 30;
/// `EXT4_IOC_SHUTDOWN` of `linux/ext4.h`.
const SHUTDOWN: u32 = 0x8004_587d;
/// Its flag `EXT4_GOING_FLAGS_NOLOGFLUSH`: write neither data nor the journal.
const WITHOUT_FLUSH: u32 = 2;

/// A disk, by its mount point. Its file is next to that.
#[derive(Debug, Clone)]
pub struct Disk(pub PathBuf);

impl Disk {
    fn image(&self) -> PathBuf {
        self.0.with_extension("img")
    }

    pub fn exists(&self) -> bool {
        self.image().exists()
    }

    /// Makes an empty disk and mounts it.
    ///
    /// # Errors
    /// It cannot be made, for example because this machine has no loop devices.
    pub fn create(&self) -> Result<()> {
        fs::create_dir_all(&self.0).with_context(|| format!("make {}", self.0.display()))?;
        File::create(self.image())?.set_len(SIZE_BYTES).context("make the disk's file")?;
        // No blocks are reserved for root, or k3s could still write to a full disk.
        let options = ["-q", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1"];
        Run::new("mkfs.ext4").args(options).arg(self.image()).ok()?;
        self.mount()
    }

    fn mount(&self) -> Result<()> {
        // A write that has reached the file is safe, so a sync need not reach this machine's own disk.
        let mount = Run::new("mount").args(["-o", "loop,nobarrier,noinit_itable"]);
        mount.arg(self.image()).arg(&self.0).ok().map(drop)
    }

    fn unmount(&self) -> Result<()> {
        Run::new("umount").arg("--lazy").arg(&self.0).ok().map(drop)
    }

    /// Stops the file system at once. Every access fails until [`Disk::restore_power`].
    ///
    /// # Errors
    /// The kernel refuses.
    #[expect(unsafe_code, reason = "no crate has this system call")]
    pub fn cut_power(&self) -> Result<()> {
        let (directory, flags) = (File::open(&self.0)?, WITHOUT_FLUSH);
        // SAFETY: the descriptor is open, and the call reads one u32 that outlives it.
        let result = unsafe { libc::ioctl(directory.as_raw_fd(), SHUTDOWN as _, &raw const flags) };
        Errno::result(result).map(drop).with_context(|| format!("stop the disk {}", self.0.display()))
    }

    /// Mounts what had reached the disk before [`Disk::cut_power`].
    ///
    /// # Errors
    /// The disk cannot be copied or mounted.
    pub fn restore_power(&self) -> Result<()> {
        self.unmount()?;
        // Another host's mount namespace may keep the stopped file system alive, and it writes its superblock
        // when it ends. So it keeps the old file.
        let (image, copy) = (self.image(), self.0.with_extension("copy"));
        Run::new("cp").arg("--sparse=auto").arg(&image).arg(&copy).within(Duration::from_secs(300)).ok()?;
        fs::remove_file(&image)
            .and_then(|()| fs::rename(&copy, &image))
            .context("replace the disk's file")?;
        self.mount()
    }

    /// Removes the disk with its data.
    ///
    /// # Errors
    /// It cannot be unmounted or deleted.
    pub fn remove(&self) -> Result<()> {
        self.unmount()?;
        fs::remove_file(self.image()).context("remove the disk's file")
    }
}
