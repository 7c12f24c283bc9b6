//! A file system that refuses writes after an error. Since Linux 6.12, its mount stays `rw`.

use anyhow::{Context as _, Result, ensure};

use crate::disk::SIZE_BYTES;
use crate::host::Host;
use crate::run::Run;
use crate::scenarios::healing::heal::role;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "disk-error",
    "a spare whose ext4 has found an error reports its disk, and its doctor rules a server out",
    refuse_writes,
)
.stand_in_only("it moves `/var/lib/rancher`, which is a mount of the lab with a real k3s")];

fn refuse_writes(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).up()?;
    let spare = lab.hosts.iter().find(|host| role(host) == "agent").context("no spare")?;
    let device = move_data_to_ext4(spare)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    let read_health = || spare.shell("muster health --all; true");
    ensure!(!read_health()?.contains("disk-failing"), "a working disk is reported");

    std::fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "lab")?;
    ensure!(spare.shell("touch /var/lib/rancher/k3s/probe").is_err(), "the disk still takes writes");
    ctx.until("the spare reports its disk", 60, || {
        Ok(read_health()?.contains("disk-failing").then_some(()))
    })?;

    let doctor = spare.shell("muster doctor --output json; true")?;
    let diagnosis: serde_json::Value = serde_json::from_str(&doctor)?;
    ensure!(diagnosis["fit"] != "server" && diagnosis["worst"]["row"] == "disk.writable", "{doctor}");
    Ok(())
}

/// Returns the name of the new loop device, which goes away with the host.
fn move_data_to_ext4(agent: &Host) -> Result<String> {
    let image = tempfile::NamedTempFile::new_in("/var/tmp")?;
    image.as_file().set_len(SIZE_BYTES)?;
    Run::new("mkfs.ext4")
        .args(["-q", "-E", "lazy_itable_init=1,lazy_journal_init=1"])
        .arg(image.path())
        .ok()?;
    let device = Run::new("losetup").args(["--find", "--show"]).arg(image.path()).ok()?;
    let device = device.trim();
    let name = device.trim_start_matches("/dev/");

    let numbers = std::fs::read_to_string(format!("/sys/block/{name}/dev"))?.trim().replace(':', " ");
    let moved = agent.shell(&format!(
        "set -e; systemctl stop muster k3s-agent; mknod {device} b {numbers}; mkdir /card
         mount -o errors=remount-ro,noinit_itable,nobarrier {device} /card; cp -a /var/lib/rancher /card
         mount --bind /card/rancher /var/lib/rancher; systemctl start muster k3s-agent"
    ));
    Run::new("losetup").args(["--detach", device]).ok()?;
    moved.map(|_| name.to_owned())
}
