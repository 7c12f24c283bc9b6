//! One cgroup per host, on cgroup v1, hybrid and v2 machines.
//!
//! With `--keep-unit`, nspawn makes its own cgroups under the one it was started from; two hosts started from
//! one cgroup would share them. So each host gets a cgroup of its own in every hierarchy before nspawn
//! starts. In the v2 hierarchy each boot gets a new cgroup below the host's, which keeps the limits and the
//! counters.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::run::Run;

const ROOT: &str = "/sys/fs/cgroup";
/// The v1 controllers that a host is confined to. Others (hugetlb, perf_event, net_cls) stay with the
/// machine.
const V1: [&str; 8] = ["cpu", "cpuacct", "cpuset", "memory", "pids", "devices", "freezer", "blkio"];
/// The v2 controllers that a host gets.
const V2: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];

/// The cgroup of one host: one directory per mounted hierarchy.
#[derive(Debug, Clone)]
pub struct Cgroup {
    name: String,
}

/// How cgroups are mounted on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Only cgroup v2, at `/sys/fs/cgroup`.
    V2,
    /// v1 controllers, perhaps with v2 at `/sys/fs/cgroup/unified`.
    V1,
}

/// How cgroups are mounted here.
pub fn mode() -> Mode {
    if Path::new(ROOT).join("cgroup.controllers").exists() { Mode::V2 } else { Mode::V1 }
}

/// The v1 controllers that are mounted here; a real kubelet wants them writable inside a host.
pub fn v1_controllers() -> Vec<&'static str> {
    V1.into_iter().filter(|c| Path::new(ROOT).join(c).join("cgroup.procs").exists()).collect()
}

/// Makes the v2 controllers available in the cgroups below `dir`.
fn delegate(dir: &Path) -> Result<()> {
    let file = dir.join("cgroup.controllers");
    let offered = fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
    let wanted = offered.split_whitespace().filter(|name| V2.contains(name));
    // In one write: `cpu` alone would be accepted in a cgroup with processes, and make those below unusable.
    let line: String = wanted.map(|name| format!("+{name} ")).collect();
    fs::write(dir.join("cgroup.subtree_control"), line).with_context(|| {
        format!(
            "enable the controllers below {} (in a container, the lab needs --privileged --cgroupns=host)",
            dir.display()
        )
    })
}

impl Cgroup {
    /// The cgroup named `name`. Nothing is created yet.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned() }
    }

    fn hierarchies() -> Vec<PathBuf> {
        let root = Path::new(ROOT);
        match mode() {
            Mode::V2 => vec![root.to_owned()],
            Mode::V1 => ["systemd", "unified"]
                .into_iter()
                .chain(v1_controllers())
                .map(|name| root.join(name))
                .filter(|dir| dir.join("cgroup.procs").exists())
                .collect(),
        }
    }

    fn dirs(&self) -> Vec<PathBuf> {
        Self::hierarchies().into_iter().map(|dir| dir.join(&self.name)).collect()
    }

    /// The cgroup that the power supply makes again for each boot, if the machine has a v2 hierarchy.
    pub fn of_boot(&self) -> Option<PathBuf> {
        let v2 = Self::hierarchies().into_iter().find(|dir| dir.join("cgroup.controllers").exists())?;
        Some(v2.join(&self.name).join("boot"))
    }

    /// Creates the directories, except [`Cgroup::of_boot`]. Returns the `cgroup.procs` files that a process
    /// must write its id to.
    ///
    /// # Errors
    /// A directory cannot be created, the controllers cannot be enabled, or a v1 cpuset cannot be filled (a
    /// new cpuset is empty and accepts no process).
    pub fn create(&self) -> Result<Vec<PathBuf>> {
        let of_boot = self.of_boot();
        let mut procs = Vec::new();
        for dir in self.dirs() {
            fs::create_dir_all(&dir).with_context(|| format!("make cgroup {}", dir.display()))?;
            if mode() == Mode::V2 {
                delegate(Path::new(ROOT))?;
                // This also keeps the machine's systemd from disabling them at the root while the host is off.
                delegate(&dir)?;
            } else if dir.parent().is_some_and(|p| p.ends_with("cpuset")) {
                for file in ["cpuset.cpus", "cpuset.mems"] {
                    let from = Path::new(ROOT).join("cpuset").join(file);
                    let value = fs::read(&from).with_context(|| format!("read {}", from.display()))?;
                    let to = dir.join(file);
                    fs::write(&to, value).with_context(|| format!("write {}", to.display()))?;
                }
            }
            let entered = of_boot.as_ref().filter(|boot| boot.starts_with(&dir)).unwrap_or(&dir);
            procs.push(entered.join("cgroup.procs"));
        }
        Ok(procs)
    }

    /// Freezes or thaws every process of the host.
    ///
    /// # Errors
    /// The machine has no freezer, or it does not reach the wanted state within 10 seconds.
    pub fn freeze(&self, frozen: bool) -> Result<()> {
        let (file, value, probe, want) = match mode() {
            Mode::V2 => {
                let dir = Path::new(ROOT).join(&self.name);
                let want = if frozen { "frozen 1" } else { "frozen 0" };
                (dir.join("cgroup.freeze"), if frozen { "1" } else { "0" }, dir.join("cgroup.events"), want)
            }
            Mode::V1 => {
                let file = Path::new(ROOT).join("freezer").join(&self.name).join("freezer.state");
                let word = if frozen { "FROZEN" } else { "THAWED" };
                (file.clone(), word, file, word)
            }
        };
        let write = |value: &str| {
            fs::write(&file, value).with_context(|| format!("write {value} to {}", file.display()))
        };
        write(value)?;
        let mut written = Instant::now();
        let deadline = written + Duration::from_secs(10);
        loop {
            let state = fs::read_to_string(&probe).with_context(|| format!("read {}", probe.display()))?;
            if state.lines().any(|line| line.trim() == want) {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("{} did not become `{want}` within 10 s (is `{}`)", probe.display(), state.trim());
            }
            // In cgroup v1, a freeze can hang while a process starts. runc also thaws and tries again.
            if state.trim() == "FREEZING" && written.elapsed() > Duration::from_secs(1) {
                write("THAWED")?;
                std::thread::sleep(Duration::from_millis(10));
                write(value)?;
                written = Instant::now();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Thaws the host and each cgroup in it. In cgroup v1, a container that runc had frozen takes no signal.
    pub fn thaw_all(&self) {
        drop(self.freeze(false));
        if mode() == Mode::V1 {
            thaw_tree(&Path::new(ROOT).join("freezer").join(&self.name));
        }
    }

    /// Limits the host's writes per second to the disk that holds a directory, or removes the limit.
    ///
    /// # Errors
    /// The directory is not on a disk, or the machine's cgroups cannot throttle writes.
    pub fn limit_writes(&self, directory: &Path, a_second: Option<u32>) -> Result<()> {
        let disk = disk_of(directory)?;
        let (file, value) = match mode() {
            Mode::V2 => {
                let most = a_second.map_or_else(|| "max".to_owned(), |writes| writes.to_string());
                (Path::new(ROOT).join(&self.name).join("io.max"), format!("{disk} wiops={most}"))
            }
            Mode::V1 => {
                let directory = Path::new(ROOT).join("blkio").join(&self.name);
                // No limit is written as 0.
                (
                    directory.join("blkio.throttle.write_iops_device"),
                    format!("{disk} {}", a_second.unwrap_or(0)),
                )
            }
        };
        fs::write(&file, &value).with_context(|| format!("write {value} to {}", file.display()))
    }

    /// Limits the memory of a host that runs.
    ///
    /// # Errors
    /// The machine's cgroups cannot limit memory.
    pub fn limit_memory(&self, mib: u64) -> Result<()> {
        let file = match mode() {
            Mode::V2 => Path::new(ROOT).join(&self.name).join("memory.max"),
            Mode::V1 => Path::new(ROOT).join("memory").join(&self.name).join("memory.limit_in_bytes"),
        };
        fs::write(&file, (mib << 20).to_string()).with_context(|| format!("write {}", file.display()))
    }

    /// Processor time that the host has used, over all its boots.
    pub fn used(&self) -> Option<Duration> {
        let root = Path::new(ROOT);
        match mode() {
            Mode::V2 => {
                let text = fs::read_to_string(root.join(&self.name).join("cpu.stat")).ok()?;
                let line = text.lines().find_map(|line| line.strip_prefix("usage_usec "))?;
                line.parse().ok().map(Duration::from_micros)
            }
            Mode::V1 => {
                let text =
                    fs::read_to_string(root.join("cpuacct").join(&self.name).join("cpuacct.usage")).ok()?;
                text.trim().parse().ok().map(Duration::from_nanos)
            }
        }
    }

    /// Every process in the cgroup and below, by id.
    pub fn processes(&self) -> Vec<i32> {
        let mut pids = Vec::new();
        for dir in self.dirs() {
            collect(&dir, &mut pids);
        }
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Removes the directories. All processes must be gone.
    ///
    /// # Errors
    /// A directory could not be removed; the error names it.
    pub fn remove(&self) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(5);
        loop {
            let dirs = self.dirs();
            for dir in &dirs {
                remove_tree(dir);
            }
            let Some(left) = dirs.into_iter().find(|dir| dir.exists()) else { return Ok(()) };
            if Instant::now() > deadline {
                bail!("cgroup {} cannot be removed: processes {:?}", left.display(), self.processes());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Names of all cgroups on this machine that start with `prefix`.
    pub fn named(prefix: &str) -> Vec<String> {
        let mut names = Vec::new();
        for dir in Self::hierarchies() {
            let Ok(entries) = fs::read_dir(&dir) else { continue };
            for name in entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()) {
                if name.starts_with(prefix) {
                    names.push(name);
                }
            }
        }
        names.sort();
        names.dedup();
        names
    }
}

/// The whole disk below a directory, as cgroups name it: `254:0`.
fn disk_of(directory: &Path) -> Result<String> {
    let device = Run::new("stat").args(["-c", "%Hd:%Ld"]).arg(directory).ok()?;
    let block = fs::canonicalize(Path::new("/sys/dev/block").join(device.trim()))
        .with_context(|| format!("{} lies on no disk", directory.display()))?;
    let disk = if block.join("partition").exists() { block.parent().unwrap_or(&block) } else { &block };
    let number = fs::read_to_string(disk.join("dev")).context("the number of the disk")?;
    Ok(number.trim().to_owned())
}

fn subdirs(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|t| t.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

fn collect(dir: &Path, pids: &mut Vec<i32>) {
    if let Ok(text) = fs::read_to_string(dir.join("cgroup.procs")) {
        pids.extend(text.lines().filter_map(|line| line.trim().parse::<i32>().ok()));
    }
    for sub in subdirs(dir) {
        collect(&sub, pids);
    }
}

fn thaw_tree(dir: &Path) {
    // A cgroup may vanish meanwhile.
    drop(fs::write(dir.join("freezer.state"), "THAWED"));
    for sub in subdirs(dir) {
        thaw_tree(&sub);
    }
}

fn remove_tree(dir: &Path) {
    for sub in subdirs(dir) {
        remove_tree(&sub);
    }
    drop(fs::remove_dir(dir));
}
