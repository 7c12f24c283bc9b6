//! One host: a root file system of its own, a network namespace, a cgroup and a real systemd.
//!
//! All that is known about a running host is on disk, so a later command, or another thread, can take over.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroup;
use crate::disk::Disk;
use crate::net::{self, Net};
use crate::process::{self, Process};
use crate::run::Run;
use crate::{audit, paths};

/// The script that runs next to each host.
const POWER_SUPPLY: &str = include_str!("power.sh");
/// How long a host may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(100);

/// Directories of a host with a real k3s that are outside its overlay, because containerd's overlays cannot
/// be on another overlay.
const BESIDE: [(&str, &str); 3] =
    [("rancher", "var/lib/rancher"), ("kubelet", "var/lib/kubelet"), (DATA_DISK, "srv/disk")];
/// The parts of a host's disk on this machine.
const DISK: [&str; 5] = ["upper", "work", "rancher", "kubelet", DATA_DISK];
/// The part that may be a second disk.
const DATA_DISK: &str = "disk";

/// Where a host's files are, and what a power cut does to them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Storage {
    /// On this machine's file system. A power cut loses nothing, because the page cache survives it.
    #[default]
    Shared,
    /// The same, and syncs are ignored, which saves processor time.
    Volatile,
    /// On a [`Disk`] of its own. A power cut loses what was not synced.
    Own,
}

/// One host of a lab. Cheap to copy; it holds names, not processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Host {
    /// The lab's name.
    pub lab: String,
    /// Number, from 1; also the last octet of the address.
    pub index: u8,
    /// Host name.
    pub name: String,
    /// Layers below the host's own, topmost first.
    pub layers: Vec<PathBuf>,
    /// Whether k3s is a real one, which needs more from its host.
    pub real: bool,
    #[serde(default)]
    pub storage: Storage,
}

/// A host that runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// The process that boots it, also after a reboot. It ends when the host is off.
    #[serde(alias = "nspawn")]
    pub supply: Process,
    /// The host's systemd.
    pub leader: Process,
}

impl Host {
    pub fn address(&self) -> String {
        net::address(self.index)
    }

    fn dir(&self) -> PathBuf {
        paths::work_dir(&self.lab).join(format!("h{}", self.index))
    }

    fn system_disk(&self) -> Disk {
        Disk(self.dir().join("system"))
    }

    /// The place for a second disk. A host with a real k3s has it at `/srv/disk`.
    pub fn data_disk(&self) -> Disk {
        Disk(self.dir().join(DATA_DISK))
    }

    fn disks(&self) -> Vec<Disk> {
        [self.system_disk(), self.data_disk()].into_iter().filter(Disk::exists).collect()
    }

    /// Where a part of [`DISK`] is on this machine.
    fn part(&self, name: &str) -> PathBuf {
        let is_on_system_disk = self.storage == Storage::Own && name != DATA_DISK;
        if is_on_system_disk { self.system_disk().0 } else { self.dir() }.join(name)
    }

    /// Where the host's root is mounted on this machine, whether it runs or not.
    pub fn root(&self) -> PathBuf {
        self.dir().join("root")
    }

    fn running_file(&self) -> PathBuf {
        paths::run_dir(&self.lab).join(format!("h{}.json", self.index))
    }

    fn stays_off_file(&self) -> PathBuf {
        self.running_file().with_extension("stays-off")
    }

    /// The host's console, from all its boots.
    pub fn console(&self) -> PathBuf {
        self.dir().join("console.log")
    }

    pub fn cgroup(&self) -> Cgroup {
        Cgroup::new(&paths::cgroup(&self.lab, self.index))
    }

    fn net(&self) -> Net {
        Net::new(&paths::prefix(&self.lab))
    }

    /// The running host, if it runs. Between two boots it does not.
    pub fn running(&self) -> Option<Running> {
        let last = read_running(&self.running_file())?;
        if last.leader.alive() {
            return Some(last);
        }
        // It may have rebooted itself.
        let running = Running { leader: self.leader_below(last.supply)?, ..last };
        drop(self.record(running));
        Some(running)
    }

    fn record(&self, running: Running) -> Result<()> {
        // Write atomically: other threads and commands may read it at any time.
        let mut part = tempfile::NamedTempFile::new_in(paths::run_dir(&self.lab))?;
        serde_json::to_writer(&mut part, &running)?;
        part.persist(self.running_file()).with_context(|| format!("record that {} runs", self.name))?;
        Ok(())
    }

    /// The power supply, while the host runs or reboots.
    fn supply(&self) -> Option<Process> {
        read_running(&self.running_file()).map(|last| last.supply).filter(|supply| supply.alive())
    }

    /// The host's systemd: the child of the supply's nspawn.
    fn leader_below(&self, supply: Process) -> Option<Process> {
        let is_leader = |pid: &i32| {
            let systemd = process::stat(*pid).filter(|stat| stat.comm == "systemd");
            systemd
                .and_then(|stat| process::stat(stat.parent))
                .is_some_and(|nspawn| nspawn.parent == supply.pid)
        };
        let processes = supply.alive().then(|| self.cgroup().processes())?;
        processes.into_iter().filter(is_leader).find_map(Process::of)
    }

    /// Makes the running host stay off after its next reboot, until [`Host::start`]. This simulates slow
    /// firmware.
    ///
    /// # Errors
    /// The mark cannot be written.
    pub fn stay_off_after_reboot(&self) -> Result<()> {
        fs::write(self.stays_off_file(), "").with_context(|| format!("mark {}", self.name))
    }

    /// Makes the host's disk: an empty layer over the common ones, with a host name and nothing else.
    ///
    /// # Errors
    /// The overlay cannot be mounted.
    pub fn create_disk(&self) -> Result<()> {
        if self.storage == Storage::Own && !self.system_disk().exists() {
            self.system_disk().create()?;
        }
        for sub in DISK.into_iter().map(|sub| self.part(sub)).chain([self.root()]) {
            fs::create_dir_all(&sub).with_context(|| format!("make {}", sub.display()))?;
        }
        self.mount()?;
        let file = self.root().join("etc/hostname");
        fs::write(&file, format!("{}\n", self.name)).with_context(|| format!("write {}", file.display()))
    }

    fn mount(&self) -> Result<()> {
        let root = self.root();
        if is_mount(&root) {
            return Ok(());
        }
        // A volatile overlay leaves a mark that forbids the next mount.
        drop(fs::remove_dir_all(self.part("work").join("work/incompat")));
        let lower: Vec<_> = self.layers.iter().map(|layer| layer.display().to_string()).collect();
        let options = format!(
            "{}lowerdir={},upperdir={},workdir={}",
            if self.storage == Storage::Volatile { "volatile," } else { "" },
            lower.join(":"),
            self.part("upper").display(),
            self.part("work").display()
        );
        Run::new("mount").args(["-t", "overlay", "overlay", "-o", &options]).arg(&root).ok()?;
        if self.storage == Storage::Own {
            // The last lines before a power cut explain a failure, so the journal is kept off the disk.
            let journal = self.dir().join("journal");
            fs::create_dir_all(&journal).context("make the journal's directory")?;
            Run::new("mount").arg("--bind").arg(journal).arg(root.join("var/log/journal")).ok()?;
        }
        Ok(())
    }

    fn unmount(&self) -> Result<()> {
        if self.storage == Storage::Own {
            // Another thread may be reading a file. The disk is not mounted again, only a copy of it.
            Run::new("umount").arg("--lazy").arg(self.root()).ok()?;
        } else if is_mount(&self.root()) {
            Run::new("umount").arg(self.root()).ok()?;
        }
        Ok(())
    }

    /// Powers the host on and returns once its systemd is process 1 of the host.
    ///
    /// # Errors
    /// It already runs, or no systemd appears within 15 seconds (the console's last lines are quoted).
    pub fn start(&self) -> Result<Running> {
        if self.running().is_some() {
            bail!("{} already runs", self.name);
        }
        if let Some(supply) = self.supply() {
            supply.gone(Duration::from_secs(20)).with_context(|| format!("{} is rebooting", self.name))?;
        }
        drop(fs::remove_file(self.stays_off_file()));
        self.mount()?;
        let console = self.console();
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&console)
            .with_context(|| format!("open {}", console.display()))?;
        let before = log.metadata().map(|m| m.len()).unwrap_or_default();
        let mut command = Command::new("setsid");
        command.env("SWITCH_NAMESPACE", self.net().switch()).env("PORT", Net::port(self.index));
        command
            .env("HOST_NAMESPACE", self.net().host(self.index))
            .env("STAYS_OFF_FILE", self.stays_off_file());
        command.env(
            "DISKS",
            Vec::from_iter(self.disks().iter().map(|disk| disk.0.display().to_string())).join(" "),
        );
        command.env("CLEARS_NETWORK", if self.real { "yes" } else { "" });
        command.env("BOOT_CGROUP", self.cgroup().of_boot().unwrap_or_default());
        command.args(["sh", "-c", POWER_SUPPLY, "sh"]).args(self.cgroup().create()?);
        command.args(["--", "systemd-nspawn"]);
        command.args(["--quiet", "--register=no", "--keep-unit", "--capability=all", "--resolv-conf=off"]);
        command.args(["--link-journal=no", "--timezone=off", "--boot"]);
        // On cgroup v2, runc and systemd restrict devices with BPF programs. Cilium also reads its programs' events.
        command.arg("--system-call-filter=bpf perf_event_open");
        command.arg("-D").arg(self.root()).arg("-M").arg(paths::cgroup(&self.lab, self.index));
        command.arg(format!("--hostname={}", self.hostname()));
        command.arg(format!("--network-namespace-path={}", self.net().host_path(self.index).display()));
        // `network`: a host's net.* sysctls are its own. A kubelet also sets vm.* and kernel.*: then they are
        // the machine's own, which is why only a real k3s gets `yes`.
        command.env("SYSTEMD_NSPAWN_API_VFS_WRITABLE", if self.real { "yes" } else { "network" });
        // The kubelet exits without it, and Muster reports that.
        if Path::new("/dev/kmsg").exists() {
            command.arg("--bind=/dev/kmsg");
        }
        if self.real {
            for (sub, inside) in BESIDE {
                command.arg(format!("--bind={}:/{inside}", self.part(sub).display()));
            }
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().context("share the console")?).stderr(log);
        let mut child = command.spawn().context("start systemd-nspawn")?;
        let pid = i32::try_from(child.id()).context("process id")?;
        let supply = Process::of(pid).context("systemd-nspawn ended at once")?;
        // Reap the child if it ends while this program still runs.
        std::thread::spawn(move || drop(child.wait()));
        let leader = self.await_leader(supply).with_context(|| {
            let text = fs::read(&console).unwrap_or_default();
            let new = text.get(usize::try_from(before).unwrap_or_default()..).unwrap_or_default();
            let said = crate::run::last_lines(&String::from_utf8_lossy(new), 4);
            format!("power {} on; its console says: {said}", self.name)
        })?;
        let running = Running { supply, leader };
        self.record(running)?;
        Ok(running)
    }

    fn hostname(&self) -> String {
        let text = fs::read_to_string(self.root().join("etc/hostname")).unwrap_or_default();
        if text.trim().is_empty() { self.name.clone() } else { text.trim().to_owned() }
    }

    fn await_leader(&self, supply: Process) -> Result<Process> {
        let deadline = Instant::now() + Duration::from_secs(15);
        loop {
            if let Some(leader) = self.leader_below(supply) {
                return Ok(leader);
            }
            if !supply.alive() {
                bail!("systemd-nspawn ended");
            }
            if Instant::now() > deadline {
                self.kill_all(supply)?;
                bail!(crate::wait::Timeout {
                    what: "systemd runs in it".to_owned(),
                    waited: Duration::from_secs(15)
                });
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Ends a host that has no systemd to kill.
    fn kill_all(&self, supply: Process) -> Result<()> {
        supply.kill();
        self.cgroup().processes().into_iter().filter_map(Process::of).for_each(Process::kill);
        self.net().unplug(self.index)
    }

    /// Waits until systemd has done its boot: `running`, or `degraded` when some unit failed.
    ///
    /// # Errors
    /// The host is down, or still booting at the deadline.
    pub fn booted(&self, within: Duration) -> Result<String> {
        let deadline = Instant::now() + within;
        loop {
            let state = self.inside(&["systemctl", "is-system-running"], Duration::from_secs(10))?;
            let word = state.stdout.trim().to_owned();
            if word == "running" || word == "degraded" {
                return Ok(word);
            }
            if Instant::now() > deadline {
                bail!(crate::wait::Timeout {
                    what: format!("{} has booted; it is `{word}`", self.name),
                    waited: within
                });
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Cuts the power: everything in the host dies at once. The leader is killed, not nspawn: that would
    /// leave the host's systemd running as an orphan.
    ///
    /// # Errors
    /// The host is down, or something of it is left after 20 seconds.
    pub fn power_cut(&self) -> Result<()> {
        let running = self.need_running()?;
        // The kernel resets the connections of killed processes, and a machine without power cannot. With the
        // stand-in the resets get through, which saves every scenario the timeouts.
        if self.real {
            self.net().unplug(self.index)?;
        }
        // Before the processes end, because the end of a container syncs its file system.
        let disks = self.disks();
        disks.iter().try_for_each(Disk::cut_power)?;
        // A frozen process takes no signal.
        drop(self.cgroup().freeze(false));
        running.leader.kill();
        self.cgroup().thaw_all();
        self.ended(running, Duration::from_secs(20))?;
        if !disks.is_empty() {
            self.unmount()?;
            disks.iter().try_for_each(Disk::restore_power)?;
            self.mount()?;
        }
        Ok(())
    }

    /// Shuts the host down cleanly.
    ///
    /// # Errors
    /// The host is down, or still there after 100 seconds.
    pub fn power_off(&self) -> Result<()> {
        let running = self.need_running()?;
        // SIGRTMIN+4 asks systemd to power off.
        Run::new("kill").args(["-38", &running.leader.pid.to_string()]).ok()?;
        self.ended(running, SHUTDOWN_TIMEOUT)
    }

    /// Begins a clean shutdown, and does not wait for it.
    ///
    /// # Errors
    /// The host is down, or its logind refuses.
    pub fn press_power_button(&self) -> Result<()> {
        let pid = self.need_running()?.leader.pid;
        if !self.real {
            return Run::new("kill").args(["-38", &pid.to_string()]).ok().map(drop);
        }

        // logind handles a real button, and lets the kubelet end its pods first.
        let bus = format!("--address=unix:path=/proc/{pid}/root/run/dbus/system_bus_socket");
        let logind = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
        Run::new("busctl").args([&bus, "call"]).args(logind).args(["PowerOff", "b", "false"]).ok().map(drop)
    }

    /// Shuts the host down cleanly and powers it on again.
    ///
    /// # Errors
    /// As [`Host::power_off`] and [`Host::start`].
    pub fn reboot(&self) -> Result<()> {
        let running = self.need_running()?;
        // Ignore systemctl's exit code: the host may be gone before it can answer.
        drop(self.inside(&["systemctl", "reboot"], Duration::from_secs(20)));
        running.leader.gone(SHUTDOWN_TIMEOUT).with_context(|| format!("{} does not end", self.name))?;
        self.await_leader(running.supply).map(drop).with_context(|| format!("boot {} again", self.name))
    }

    /// The running host. Waits if it is rebooting.
    fn need_running(&self) -> Result<Running> {
        if let (None, Some(supply)) = (self.running(), self.supply()) {
            drop(self.await_leader(supply));
        }
        self.running().with_context(|| format!("{} does not run", self.name))
    }

    fn ended(&self, running: Running, within: Duration) -> Result<()> {
        running.leader.gone(within).with_context(|| format!("{} does not end", self.name))?;
        running
            .supply
            .gone(within)
            .with_context(|| format!("the power supply of {} does not end", self.name))?;
        drop(fs::remove_file(self.running_file()));
        Ok(())
    }

    /// Freezes every process in the host.
    ///
    /// # Errors
    /// The host is down, or the freezer does not do it.
    pub fn freeze(&self) -> Result<()> {
        self.need_running()?;
        self.cgroup().freeze(true)
    }

    /// Blocks every write to the host's own disk for a while.
    ///
    /// # Errors
    /// The host has no disk of its own, or the kernel refuses.
    pub fn stall_disk(&self, length: Duration) -> Result<()> {
        let directory = self.system_disk().0;
        // `fsfreeze` takes any directory, and would otherwise freeze this machine's own file system.
        ensure!(is_mount(&directory), "{} has no disk of its own", self.name);

        Run::new("fsfreeze").arg("--freeze").arg(&directory).ok()?;
        std::thread::sleep(length);
        Run::new("fsfreeze").arg("--unfreeze").arg(&directory).ok().map(drop)
    }

    /// Resumes a frozen host.
    ///
    /// # Errors
    /// The host is down, or the freezer does not do it.
    pub fn thaw(&self) -> Result<()> {
        self.need_running()?;
        self.cgroup().freeze(false)
    }

    /// Reimages the host: cuts the power if it runs, and gives it an empty disk over the same common layers.
    /// Name, address and configuration stay.
    ///
    /// # Errors
    /// The old disk cannot be removed or the new one made.
    pub fn wipe(&self) -> Result<()> {
        if self.need_running().is_ok() {
            self.power_cut()?;
        }
        audit::archive(self)?;
        self.unmount()?;
        self.disks().iter().try_for_each(Disk::remove)?;
        for sub in DISK {
            let sub = self.part(sub);
            if sub.exists() {
                fs::remove_dir_all(&sub).with_context(|| format!("remove {}", sub.display()))?;
            }
        }
        self.create_disk()
    }

    /// Gives this host a copy of another one's disk, as a captured image would; only the host name is its
    /// own.
    ///
    /// # Errors
    /// This host runs, or the copy fails.
    pub fn clone_disk(&self, from: &Host) -> Result<()> {
        if self.running().is_some() {
            bail!("{} runs: a running host's disk is not replaced", self.name);
        }
        self.wipe()?;
        self.unmount()?;
        for sub in DISK.into_iter().filter(|sub| *sub != "work") {
            let (source, target) = (from.part(sub).join("."), self.part(sub));
            let copy = Run::new("cp").arg("-a").arg(source).arg(target).within(Duration::from_secs(300));
            copy.ok().context("copy the disk")?;
        }
        self.create_disk()
    }

    /// A file of the host as it is on this machine, for reading or changing, whether the host runs or not.
    /// `/run` and `/tmp` exist only while it runs.
    pub fn path(&self, path: &str) -> PathBuf {
        let relative = path.trim_start_matches('/');
        let beside = BESIDE.iter().filter(|_| self.real);
        for (sub, inside) in beside {
            if let Some(rest) = relative.strip_prefix(inside) {
                return self.part(sub).join(rest.trim_start_matches('/'));
            }
        }
        if relative.starts_with("run/") || relative.starts_with("tmp/") {
            let leader = self.running().map_or(0, |running| running.leader.pid);
            return Path::new("/proc").join(leader.to_string()).join("root").join(relative);
        }
        self.root().join(relative)
    }

    /// A file as the running host sees it, also below a mount that the host has made itself.
    ///
    /// # Errors
    /// The host is down, or the file cannot be read.
    pub fn read_as_mounted(&self, path: &str) -> Result<String> {
        let pid = self.need_running()?.leader.pid;
        fs::read_to_string(format!("/proc/{pid}/root{path}"))
            .with_context(|| format!("{}: {path}", self.name))
    }

    /// The directories of this machine that hold what the host has written to its disk, and nothing of its
    /// image.
    pub fn written(&self) -> Vec<PathBuf> {
        let beside = BESIDE.iter().filter(|_| self.real).map(|(sub, _)| self.part(sub));
        std::iter::once(self.part("upper")).chain(beside).collect()
    }

    /// Removes all that the host leaves on this machine but its namespace; see [`crate::sweep`] for the
    /// whole.
    ///
    /// # Errors
    /// Something of it cannot be removed.
    pub fn remove(&self) -> Result<()> {
        if self.need_running().is_ok() {
            self.power_cut()?;
        }
        audit::archive(self)?;
        self.unmount()?;
        self.disks().iter().try_for_each(Disk::remove)?;
        self.cgroup().remove()?;
        let dir = self.dir();
        fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))
    }
}

fn read_running(file: &Path) -> Option<Running> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// The power supplies of a lab's hosts. Some may have ended.
pub fn power_supplies(lab: &str) -> Vec<Process> {
    let files = fs::read_dir(paths::run_dir(lab)).into_iter().flatten().flatten();
    files.filter_map(|file| read_running(&file.path())).map(|running| running.supply).collect()
}

/// Whether another file system is mounted at exactly this place.
fn is_mount(dir: &Path) -> bool {
    let device = |dir: &Path| fs::metadata(dir).ok().map(|found| found.dev());
    device(dir).is_some_and(|own| dir.parent().and_then(device) != Some(own))
}

/// Every mount point of this machine.
pub fn mounts() -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    text.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from).collect()
}
