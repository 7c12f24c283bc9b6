//! Finds the processes of pods without asking containerd. Their cgroups identify them, even when a shim is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use muster_sys::edge::fs::{self, FsError};
use serde_json::Value;

/// The directory in which k3s's containerd keeps each running container's *bundle*: its configuration.
pub(super) const BUNDLES: &str = "run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io";
pub(super) const CONTAINERD_SOCKET: &str = "/run/k3s/containerd/containerd.sock";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pods {
    /// Only the pods that k3s's own containerd started, because the machine may run another Kubernetes.
    OfContainerd,
    /// Only the containers and sandboxes with these IDs, because RKE2's containerd has the same paths as k3s's.
    WithIds(BTreeSet<String>),
    /// Every pod of this machine's kubelet.
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessKind {
    /// The first process of a container, which is responsible for stopping the others.
    Main,
    Child,
    /// A shim, or a pod's pause process. It must outlive the pod's containers.
    Support,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodProcess {
    pub pid: i32,
    pub name: String,
    pub pod_uid: Option<String>,
    pub kind: ProcessKind,
    /// The start time in clock ticks since boot. It tells this process from a later one with the same PID.
    started: u64,
}

#[derive(Debug, PartialEq, Eq)]
struct Container {
    pod_uid: String,
    id: String,
    /// Whether its kubelet may run in a container itself, as with kind or k3d.
    is_nested: bool,
}

struct Process {
    name: String,
    parent: i32,
    started: u64,
    container: Option<Container>,
    is_shim: bool,
    /// The ID of the sandbox that a shim runs.
    sandbox: Option<String>,
}

/// Remembers each pod process until it is gone. An exiting process leaves its cgroup before it closes its files, so a
/// fresh scan would miss it too early.
pub struct Tracker {
    root: PathBuf,
    pods: Pods,
    known: BTreeMap<i32, PodProcess>,
}

impl Tracker {
    pub fn new(root: &Path, pods: Pods) -> Self {
        Self { root: root.to_owned(), pods, known: BTreeMap::new() }
    }

    /// Scans `/proc`, updates the remembered processes, and returns them.
    ///
    /// # Errors
    /// If any process cannot be read, since it may belong to a pod.
    pub fn list_running(&mut self) -> Result<Vec<PodProcess>, FsError> {
        let processes = read_processes(&self.root.join("proc"))?;
        self.known.retain(|pid, known| processes.get(pid).is_some_and(|now| now.started == known.started));

        for (&pid, process) in &processes {
            if self.known.contains_key(&pid) || !self.belongs_to_pod(process, &processes) {
                continue;
            }
            let found = PodProcess {
                pid,
                name: process.name.clone(),
                pod_uid: process.container.as_ref().map(|container| container.pod_uid.clone()),
                kind: self.classify_process(process, processes.get(&process.parent)),
                started: process.started,
            };
            self.known.insert(pid, found);
        }

        Ok(self.known.values().cloned().collect())
    }

    fn bundle_of(&self, container: &Container) -> PathBuf {
        self.root.join(BUNDLES).join(&container.id)
    }

    fn belongs_to_pod(&self, process: &Process, processes: &BTreeMap<i32, Process>) -> bool {
        if let Pods::WithIds(ids) = &self.pods {
            let id = process.container.as_ref().map(|container| &container.id).or(process.sandbox.as_ref());
            return id.is_some_and(|id| ids.contains(id));
        }
        if let Some(container) = &process.container {
            let has_bundle = !fs::known_there(&self.bundle_of(container)).is_absent();
            let is_of_hosts_kubelet = !container.is_nested;
            if has_bundle || (self.pods == Pods::All && is_of_hosts_kubelet) {
                return true;
            }
        }

        // Otherwise it must be a shim of k3s, or descend from one. `take` ends a cycle that reused PIDs could form.
        let lineage = std::iter::successors(Some(process), |process| processes.get(&process.parent));
        lineage.take(processes.len()).any(|process| process.is_shim)
    }

    fn classify_process(&self, process: &Process, parent: Option<&Process>) -> ProcessKind {
        if process.is_shim || process.name == "pause" || self.is_sandbox(process) {
            return ProcessKind::Support;
        }

        let has_parent_inside =
            parent.is_some_and(|parent| !parent.is_shim && parent.container == process.container);
        if has_parent_inside { ProcessKind::Child } else { ProcessKind::Main }
    }

    fn is_sandbox(&self, process: &Process) -> bool {
        let Some(container) = &process.container else { return false };
        let config = fs::known_json::<Value>(&self.bundle_of(container).join("config.json"));
        let Some(config) = config.yes() else { return false };
        config["annotations"]["io.kubernetes.cri.container-type"] == "sandbox"
    }
}

fn read_processes(proc: &Path) -> Result<BTreeMap<i32, Process>, FsError> {
    let mut processes = BTreeMap::new();
    let mut visited = BTreeSet::new();

    // A process may start a child and end between the listing and the read. The second pass finds the child.
    for _ in 0..2 {
        let names = fs::known_names(proc).into_result()?.unwrap_or_default();
        for name in names {
            let Ok(pid) = name.parse::<i32>() else { continue };
            if visited.insert(pid)
                && let Some(process) = read_process(&proc.join(name))?
            {
                processes.insert(pid, process);
            }
        }
    }

    if processes.is_empty() {
        return Err(FsError::reading(proc)(std::io::Error::other("it lists no process")));
    }
    Ok(processes)
}

/// Returns `None` if the process has ended.
fn read_process(directory: &Path) -> Result<Option<Process>, FsError> {
    let stat = read_entry(directory, "stat")?;
    if stat.is_empty() {
        return Ok(None);
    }

    // The name in parentheses may contain anything. `proc_pid_stat(5)` numbers the fields after it: 3 is the
    // state, 4 the parent, 20 the thread count and 22 the start time.
    let malformed = || FsError::reading(directory)(std::io::ErrorKind::InvalidData.into());
    let (head, tail) = stat.rsplit_once(") ").ok_or_else(malformed)?;
    let field = |number: usize| tail.split(' ').nth(number - 3).unwrap_or_default();
    let name = head.split_once('(').map_or("", |(_, name)| name);

    // A process whose first thread has ended looks like a zombie while the others still write.
    let has_other_threads = !matches!(field(20), "0" | "1");
    if matches!(field(3), "Z" | "X") && !has_other_threads {
        return Ok(None);
    }

    let cgroups = read_entry(directory, "cgroup")?;
    let is_shim = name.starts_with("containerd-shim") && is_shim_of_k3s(directory)?;
    let arguments = if is_shim { read_entry(directory, "cmdline")? } else { String::new() };
    Ok(Some(Process {
        name: muster_core::types::brief(name),
        parent: field(4).parse().map_err(|_| malformed())?,
        started: field(22).parse().map_err(|_| malformed())?,
        container: cgroups.lines().find_map(parse_container),
        is_shim,
        sandbox: arguments.split('\0').skip_while(|word| *word != "-id").nth(1).map(str::to_owned),
    }))
}

/// Whether a shim belongs to this machine's k3s. It is judged by its arguments, because its binary may have been
/// moved. The shim of a k3s in a container has the same arguments, but a second PID in `NSpid`.
fn is_shim_of_k3s(directory: &Path) -> Result<bool, FsError> {
    let status = read_entry(directory, "status")?;
    let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    if ids.split_whitespace().count() > 1 {
        return Ok(false);
    }

    Ok(read_entry(directory, "cmdline")?.split('\0').any(|word| word == CONTAINERD_SOCKET))
}

/// Returns an empty text if the process has ended.
fn read_entry(directory: &Path, name: &str) -> Result<String, FsError> {
    match fs::read(&directory.join(name)) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()),
        Err(error) if error.io().raw_os_error() == Some(libc::ESRCH) => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// Reads a line of `/proc/PID/cgroup`. The kubelet's two cgroup drivers write `0::/kubepods/.../pod<UID>/<ID>` and
/// `0::/kubepods.slice/...-pod<UID>.slice/cri-containerd-<ID>.scope`. A nested kubelet has a path before `kubepods`.
fn parse_container(line: &str) -> Option<Container> {
    const SHORTEST_UID: usize = 32;

    let (prefix, path) = line.split_once("kubepods")?;
    let mut segments = path.split('/');
    let pod_uid = segments.find_map(|segment| {
        let (_, uid) = segment.split('.').next()?.rsplit_once("pod")?;
        // The systemd driver writes the UID's dashes as underscores.
        (uid.len() >= SHORTEST_UID).then(|| uid.replace('_', "-"))
    })?;
    // The container's segment follows the pod's.
    let id = segments.next()?.trim_end_matches(".scope").rsplit('-').next()?;

    Some(Container { pod_uid, id: id.to_owned(), is_nested: !prefix.ends_with(":/") })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "0a1b2c3d-0000-4000-8000-000000000001";

    struct Machine(tempfile::TempDir);

    impl Machine {
        fn new() -> Self {
            let machine = Self(tempfile::tempdir().unwrap());
            machine.start(1, 0, "systemd", "/init.scope");
            machine
        }

        fn put(&self, path: &str, text: &str) {
            let path = self.0.path().join(path);
            fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
            fs::write_volatile(&path, text.as_bytes(), 0o600).unwrap();
        }

        fn set_stat(&self, pid: i32, head: &str, threads: u8) {
            self.put(
                &format!("proc/{pid}/stat"),
                &format!("{pid} {head} {}{threads} 0 77 0", "0 ".repeat(15)),
            );
        }

        fn start(&self, pid: i32, parent: i32, name: &str, cgroup: &str) {
            self.set_stat(pid, &format!("({name}) S {parent}"), 1);
            self.put(&format!("proc/{pid}/cgroup"), &format!("0::{cgroup}\n"));
        }

        fn list_parts(&self, pods: Pods) -> Vec<(i32, ProcessKind)> {
            let running = Tracker::new(self.0.path(), pods).list_running().unwrap();
            running.iter().map(|process| (process.pid, process.kind)).collect()
        }
    }

    #[test]
    fn both_cgroup_drivers_name_the_pod_and_the_container() {
        let slice = format!("kubepods-burstable-pod{}.slice", UID.replace('-', "_"));
        for line in [
            format!("4:memory:/kubepods/besteffort/pod{UID}/abc"),
            format!("0::/kubepods.slice/kubepods-burstable.slice/{slice}/cri-containerd-abc.scope/inner"),
        ] {
            let wanted = Container { pod_uid: UID.into(), id: "abc".into(), is_nested: false };
            assert_eq!(parse_container(&line), Some(wanted), "{line}");
        }
    }

    #[test]
    fn a_container_without_a_shim_is_found_and_a_nested_cluster_is_not() {
        let machine = Machine::new();
        let container = |id: &str| format!("/kubepods/pod{UID}/{id}");
        for shim in [10, 30] {
            machine.start(shim, 1, "containerd-shim", "/system.slice");
            machine.put(
                &format!("proc/{shim}/cmdline"),
                &format!("shim\0-id\0a\0-address\0{CONTAINERD_SOCKET}\0"),
            );
        }
        machine.start(11, 10, "pause", &container("a"));
        machine.start(12, 10, "web) S 1", &container("b"));
        machine.start(20, 1, "postgres", &container("c"));
        machine.start(21, 20, "postgres", &container("c"));
        machine.put("proc/30/status", "NSpid:\t30\t7\n");
        machine.start(31, 30, "web", &format!("/docker/k3d{}", container("d")));

        let all = [
            (10, ProcessKind::Support),
            (11, ProcessKind::Support),
            (12, ProcessKind::Main),
            (20, ProcessKind::Main),
            (21, ProcessKind::Child),
        ];
        assert_eq!(machine.list_parts(Pods::All), all);
        assert_eq!(machine.list_parts(Pods::OfContainerd), all[..3]);
        assert_eq!(machine.list_parts(Pods::WithIds(["a".to_owned()].into())), all[..2]);
        assert_eq!(machine.list_parts(Pods::WithIds(BTreeSet::new())), []);

        machine.put(&format!("{BUNDLES}/c/config.json"), "{}");
        assert_eq!(machine.list_parts(Pods::OfContainerd), all);
    }

    #[test]
    fn a_process_counts_until_its_last_thread_has_ended() {
        let machine = Machine::new();
        machine.start(20, 1, "db", &format!("/kubepods/pod{UID}/c"));
        let mut tracker = Tracker::new(machine.0.path(), Pods::All);
        tracker.list_running().unwrap();

        machine.put("proc/20/cgroup", "0::/\n");
        machine.set_stat(20, "(db) Z 1", 2);
        assert_eq!(tracker.list_running().unwrap().len(), 1);

        machine.set_stat(20, "(db) Z 1", 1);
        assert_eq!(tracker.list_running().unwrap(), []);
    }

    #[test]
    fn what_cannot_be_read_does_not_count_as_ended() {
        let machine = Machine::new();
        assert!(Tracker::new(&machine.0.path().join("unmounted"), Pods::All).list_running().is_err());

        machine.put("proc/20/stat/unreadable", "");
        assert!(Tracker::new(machine.0.path(), Pods::All).list_running().is_err());
    }
}
