//! The layer that is the same on every host of a lab: binary, unit, configuration, token, k3s.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::sys::stat::{Mode, SFlag, mknod};
use rand::Rng;

use super::binaries::{self, Binaries};
use crate::conf::{self, Conf};
use crate::net;
use crate::{audit, cgroup, paths};

/// Name prefixes of units that no host needs. systemd reads every unit that it finds at each boot and each
/// reload.
const UNUSED: &str = "apt- autovt blockdev bluetooth boot-complete console-getty container-getty cryptdisks cryptsetup \
    debug-shell dev- dpkg- e2scrub emergency factory-reset fstrim getty hibernate hwclock hybrid-sleep initrd \
    integritysetup kexec kmod modprobe pam_ printer proc-sys quotaon rc remote-crypt remote-verity rescue rpcbind \
    runlevel serial-getty smartcard sound suspend sys- system-update systemd-ask-password systemd-backlight \
    systemd-binfmt systemd-boot systemd-firstboot systemd-fsck systemd-hibernate systemd-hybrid systemd-initctl \
    systemd-journald-audit systemd-kexec systemd-pcrphase systemd-pstore systemd-quota systemd-random-seed \
    systemd-remount-fs systemd-repart systemd-rfkill systemd-suspend systemd-sysext systemd-sysusers \
    systemd-tmpfiles-clean systemd-tmpfiles-setup-dev systemd-update-utmp systemd-user-sessions systemd-volatile \
    usb-gadget veritysetup x11-";
/// Hosts do not copy this machine's kernel log. journald clears every new file, so they are small.
const JOURNAL: &str = "[Journal]\nReadKMsg=no\nRuntimeMaxFileSize=512K\nSystemMaxFileSize=2M\n";

/// The contents of the common layer.
#[derive(Debug)]
pub struct Layer<'a> {
    /// The lab's name.
    pub lab: &'a str,
    pub binaries: &'a Binaries,
    pub conf: &'a Conf,
    /// Whether `muster.service` is started at boot.
    pub enabled: bool,
    /// Whether k3s is already installed, for a cluster that is made by hand.
    pub bare_k3s: bool,
    /// Whether the stand-in checks learners every 2 seconds and its Leases change hands after 25. Otherwise
    /// it uses k3s's 15 and 45.
    pub hurried: bool,
    /// The archives with the images of the add-ons that run.
    pub images: &'a [PathBuf],
}

impl Layer<'_> {
    /// Writes the layer and returns its directory.
    ///
    /// # Errors
    /// Something cannot be written, or the unit is missing from the sources.
    pub fn build(&self, rootfs: &Path) -> Result<PathBuf> {
        let root = paths::work_dir(self.lab).join("layer");
        let put = |path: &str, mode: u32, content: &[u8]| put(&root, path, mode, content);
        let copy = |path: &str, from: &Path| -> Result<()> {
            let to = target(&root, path)?;
            // A link shares its pages in memory with all other labs. Hosts never write to this layer.
            let is_executable =
                fs::symlink_metadata(from).is_ok_and(|file| file.mode() == 0o100_755 && file.uid() == 0);
            if is_executable && fs::hard_link(from, &to).is_ok() {
                return Ok(());
            }
            fs::copy(from, &to).with_context(|| format!("copy {}", from.display()))?;
            fs::set_permissions(&to, fs::Permissions::from_mode(0o755)).context("make it executable")
        };
        copy("usr/local/bin/muster", &self.binaries.muster)?;
        put(conf::CONFIG_FILE, 0o644, self.conf.render().as_bytes())?;
        put(conf::TOKEN_FILE, 0o600, format!("{}\n", token()).as_bytes())?;
        // As in an image: all units are installed, and only the agent's is enabled.
        for name in ["muster.service", "muster-leave.service"] {
            let unit = binaries::workspace().join("images/systemd").join(name);
            let unit = fs::read(&unit).with_context(|| format!("read {}", unit.display()))?;
            put(&format!("etc/systemd/system/{name}"), 0o644, &unit)?;
        }
        if self.enabled {
            enable(&root, "muster.service")?;
        }
        let (name, sums) = k3s_names();
        let next = self.binaries.next.iter().map(|next| (conf::NEXT_K3S_SOURCE, &next.program));
        for (source, program) in next.chain([(conf::K3S_SOURCE, &self.binaries.k3s)]) {
            copy(&format!("{source}/{name}"), program)?;
            put(&format!("{source}/{sums}"), 0o644, format!("{}  {name}\n", sha256(program)?).as_bytes())?;
        }
        if self.bare_k3s {
            copy("usr/local/bin/k3s", &self.binaries.k3s)?;
        }
        if self.hurried && !self.binaries.real {
            let text =
                "[Manager]\nDefaultEnvironment=K3S_STANDIN_LEARNER_SECONDS=2 K3S_STANDIN_LEASE_SECONDS=25\n";
            put("etc/systemd/system.conf.d/50-lab.conf", 0o644, text.as_bytes())?;
        }
        if self.binaries.real {
            super::images::add_to_layer(&root, rootfs, self.images)?;
            put(audit::POLICY_FILE, 0o644, audit::POLICY.as_bytes())?;
        } else {
            let text = format!("[Manager]\nDefaultEnvironment=K3S_STANDIN_AUDIT_LOG={}\n", audit::LOG);
            put("etc/systemd/system.conf.d/51-audit.conf", 0o644, text.as_bytes())?;
            lighten_boot(&root, rootfs)?;
        }
        put("etc/hosts", 0o644, hosts_file().as_bytes())?;
        // With this directory the journal outlives a power cut.
        fs::create_dir_all(root.join("var/log/journal")).context("make the journal's directory")?;
        if self.binaries.real && cgroup::mode() == cgroup::Mode::V1 {
            put("etc/systemd/system/lab-cgroups.service", 0o644, cgroups_unit().as_bytes())?;
            enable(&root, "lab-cgroups.service")?;
        }
        Ok(root)
    }
}

/// Removes from the boot everything that neither Muster nor the stand-in uses. A whole run boots hundreds of
/// hosts.
fn lighten_boot(root: &Path, rootfs: &Path) -> Result<()> {
    for units in ["etc/systemd/system", "usr/lib/systemd/system"] {
        hide_unused(root, rootfs, units)?;
    }
    hide(root, "usr/lib/systemd/system-generators/systemd-fstab-generator")?;
    // The bus starts it on demand.
    hide(root, "usr/lib/systemd/system/multi-user.target.wants/systemd-logind.service")?;
    put(root, "etc/systemd/journald.conf.d/50-lab.conf", 0o644, JOURNAL.as_bytes())
}

fn hide_unused(root: &Path, rootfs: &Path, directory: &str) -> Result<()> {
    for entry in fs::read_dir(rootfs.join(directory)).with_context(|| format!("list {directory}"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let path = format!("{directory}/{name}");
        if UNUSED.split(' ').any(|unused| name.starts_with(unused)) {
            hide(root, &path)?;
        } else if name.ends_with(".wants") {
            hide_unused(root, rootfs, &path)?;
        }
    }
    Ok(())
}

/// In an overlay, the character device 0:0 hides the file of a lower layer.
fn hide(root: &Path, path: &str) -> Result<()> {
    mknod(&target(root, path)?, SFlag::S_IFCHR, Mode::empty(), 0).with_context(|| format!("hide {path}"))
}

/// The file names of a k3s release for this machine's architecture: the binary and its checksums.
pub fn k3s_names() -> (&'static str, &'static str) {
    match std::env::consts::ARCH {
        "aarch64" => ("k3s-arm64", "sha256sum-arm64.txt"),
        "arm" => ("k3s-armhf", "sha256sum-arm.txt"),
        _ => ("k3s", "sha256sum-amd64.txt"),
    }
}

/// A new token, as a person would make one.
pub fn token() -> String {
    hex::encode(rand::rng().random::<[u8; 32]>())
}

/// SHA-256 of a file, 64 hex digits.
///
/// # Errors
/// It cannot be read.
pub fn sha256(file: &Path) -> Result<String> {
    let bytes = fs::read(file).with_context(|| format!("read {}", file.display()))?;
    Ok(hex::encode(ring::digest::digest(&ring::digest::SHA256, &bytes)))
}

fn target(root: &Path, path: &str) -> Result<PathBuf> {
    let to = root.join(path.trim_start_matches('/'));
    let dir = to.parent().unwrap_or(root);
    fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
    Ok(to)
}

pub(super) fn put(root: &Path, path: &str, mode: u32, content: &[u8]) -> Result<()> {
    let to = target(root, path)?;
    fs::write(&to, content).with_context(|| format!("write {}", to.display()))?;
    fs::set_permissions(&to, fs::Permissions::from_mode(mode)).context("set its mode")
}

fn enable(root: &Path, unit: &str) -> Result<()> {
    let link = target(root, &format!("etc/systemd/system/multi-user.target.wants/{unit}"))?;
    symlink(format!("/etc/systemd/system/{unit}"), &link).with_context(|| format!("enable {unit}"))
}

fn hosts_file() -> String {
    let nodes = (1..=20).map(|index| format!("{} node{index}\n", net::address(index)));
    std::iter::once("127.0.0.1 localhost\n::1 localhost\n".to_owned()).chain(nodes).collect()
}

/// On cgroup v1 nspawn mounts the controllers read-only. A kubelet must write to them, so this is undone at
/// every boot.
fn cgroups_unit() -> String {
    let remount = cgroup::v1_controllers()
        .into_iter()
        .map(|c| format!("ExecStart=-/bin/mount -o remount,bind,rw /sys/fs/cgroup/{c}\n"))
        .collect::<String>();
    format!(
        "[Unit]\nDescription=Make the v1 cgroup controllers writable\nDefaultDependencies=no\n\
         Before=muster.service k3s.service k3s-agent.service\n\n[Service]\nType=oneshot\n\
         RemainAfterExit=yes\n{remount}"
    )
}
