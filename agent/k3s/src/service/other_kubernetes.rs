//! Detects another Kubernetes on this machine. All distributions use the same directories, network devices and
//! packet rules, so next to another one a name no longer proves that something belongs to k3s.

use std::fmt;
use std::path::Path;

use muster_sys::edge::fs;

const RKE2_AGENT: &str = "var/lib/rancher/rke2/agent";
/// Files that k3s never creates. They reveal a Kubernetes that is stopped, and may start again.
const TRACES: [&str; 5] = [
    RKE2_AGENT,
    "var/lib/kubelet/kubeadm-flags.env",
    "var/lib/kubelet/pki/kubelet-client-current.pem",
    "var/snap/microk8s/current",
    "var/lib/k0s/kubelet",
];
/// k3s's kubelet is no process of its own. MicroK8s's is in `kubelite`.
const KUBELETS: [&str; 2] = ["kubelet", "kubelite"];

/// The evidence, such as a process or a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherKubernetes(String);

impl fmt::Display for OtherKubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "another Kubernetes ({})", self.0)
    }
}

/// A trace that cannot be read counts as present.
pub fn find(root: &Path) -> Option<OtherKubernetes> {
    let trace = || TRACES.iter().find(|trace| !fs::known_there(&root.join(trace)).is_absent());
    find_kubelet(&root.join("proc")).or_else(|| trace().map(|trace| format!("/{trace}"))).map(OtherKubernetes)
}

/// RKE2 is built from k3s, so it also shares `/run/k3s` and the node password in `/etc/rancher/node`.
pub fn has_rke2(root: &Path) -> bool {
    !fs::known_there(&root.join(RKE2_AGENT)).is_absent()
}

fn find_kubelet(proc: &Path) -> Option<String> {
    let names = match fs::known_names(proc).into_result() {
        Ok(names) => names?,
        Err(unread) => return Some(unread.to_string()),
    };
    names.iter().filter(|name| name.parse::<u32>().is_ok()).find_map(|pid| {
        let read = |name| fs::known_text(&proc.join(pid).join(name)).assume_absent("the process has ended");
        let name = read("comm").filter(|name| KUBELETS.contains(&name.trim()))?;
        // A kubelet in a container, as with kind, has a second PID, and its own files and network.
        let status = read("status")?;
        let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
        (pids.split_whitespace().count() <= 1).then(|| format!("{}, process {pid}", name.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_among(files: &[(&str, &str)]) -> Option<String> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
            fs::write_volatile(&path, text.as_bytes(), 0o600).unwrap();
        }
        find(root.path()).map(|other| other.0)
    }

    #[test]
    fn a_kubelet_counts_while_it_runs_and_while_it_is_stopped_but_not_in_a_container() {
        let process = |name, status| find_among(&[("proc/7/comm", name), ("proc/7/status", status)]);
        assert_eq!(process("kubelet\n", "NSpid:\t7\n").unwrap(), "kubelet, process 7");
        assert_eq!(process("kubelet\n", "NSpid:\t7\t1\n"), None);
        assert_eq!(process("k3s-server\n", "NSpid:\t7\n"), None);
        assert!(find_among(&[("var/lib/kubelet/kubeadm-flags.env", "")]).is_some());
        assert_eq!(find_among(&[("var/lib/kubelet/cpu_manager_state", "")]), None);
    }
}
