//! Cleans up after k3s has stopped: pods, their mounts, their network devices and the packet rules.

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_sys::edge::{exec, fs};
use nix::net::if_::if_nametoindex;

use super::end_pods::{GracePeriods, end_processes};
use super::pod_mounts::unmount;
use super::pod_processes::Pods;

/// How long the processes of pods get to end by themselves.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// The prefixes of the paths at which containerd, the kubelet and the network plug-ins mount things.
const MOUNTS: [&str; 4] =
    ["/run/k3s/", "/var/lib/kubelet/pods/", "/var/lib/kubelet/plugins/", "/run/netns/cni-"];
/// The devices that kube-proxy, flannel, Cilium and Calico create. A pod's own devices vanish with its namespace.
const DEVICES: &str = "cni0 kube-ipvs0 flannel.1 flannel-v6.1 flannel-wg flannel-wg-v6 cilium_host cilium_net \
                       cilium_vxlan cilium_geneve cilium_wg0 vxlan.calico vxlan-v6.calico wireguard.cali wg-v6.cali";
/// Substrings that identify the iptables rules of Kubernetes and the network plug-ins.
const RULE_MARKS: [&str; 9] =
    ["KUBE-", "CNI-", "FLANNEL", "flanneld", "CILIUM_", ":cali-", "-A cali-", "-j cali-", "\"cali:"];

/// Removes all leftovers. k3s must be stopped. Returns a message for each that remains until a reboot.
pub async fn remove_all(data_dir: &Path) -> Vec<String> {
    let programs = programs(data_dir);
    let mut remaining = Vec::new();
    if let Err(cause) = end_processes(Pods::OfContainerd, &GracePeriods::fixed(STOP_TIMEOUT)).await {
        remaining.push(format!("pods may still run: {cause}"));
    }
    match unmount(&MOUNTS) {
        Ok(remaining_mounts) => remaining.extend(remaining_mounts),
        Err(cause) => remaining.push(format!("pods may still have mounts: {cause}")),
    }
    // Use `if_nametoindex`, because `/sys` may show the devices of another network namespace.
    for device in DEVICES.split_whitespace().filter(|name| if_nametoindex(*name).is_ok()) {
        if let Err(error) = run(&programs, "ip", &["link", "delete", device]).await {
            remaining.push(format!("{error:#}"));
        }
    }
    for family in ["iptables", "ip6tables"] {
        if let Err(error) = remove_rules(&programs, family).await {
            remaining.push(format!("{error:#}"));
        }
    }
    remaining
}

/// The directory of k3s's unpacked programs, with links resolved as in `/proc/PID/exe`.
pub fn programs(data_dir: &Path) -> PathBuf {
    std::fs::canonicalize(data_dir.join("data")).unwrap_or_else(|_| data_dir.join("data"))
}

/// Runs the host's program, or else the one that k3s ships. `None` if there is neither.
async fn run(programs: &Path, name: &str, args: &[&str]) -> anyhow::Result<Option<String>> {
    // k3s's iptables is initially a script that needs its sibling programs in `PATH`.
    let bundled = ["bin", "bin/aux"].map(|place| programs.join("current").join(place));
    match exec::run_with_path(name, args, COMMAND_TIMEOUT, &bundled).await {
        Ok(output) => Ok(Some(output.stdout)),
        Err(exec::ExecError::Start { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

/// The output of `iptables-save` without Kubernetes's rules. `None` if there is nothing to remove.
fn drop_kubernetes_rules(saved: &str) -> Option<String> {
    let is_kubernetes_rule = |line: &&str| RULE_MARKS.iter().any(|mark| line.contains(mark));
    if !saved.lines().any(|line| is_kubernetes_rule(&line)) {
        return None;
    }
    Some(saved.lines().filter(|line| !is_kubernetes_rule(line)).flat_map(|line| [line, "\n"]).collect())
}

async fn remove_rules(programs: &Path, family: &str) -> anyhow::Result<()> {
    let saved = run(programs, &format!("{family}-save"), &[]).await?;
    let Some(rules) = saved.as_deref().and_then(drop_kubernetes_rules) else { return Ok(()) };
    let temp_dir = tempfile::tempdir()?;
    let file = temp_dir.path().join("rules");
    fs::write_volatile(&file, rules.as_bytes(), 0o600)?;
    run(programs, &format!("{family}-restore"), &[&file.to_string_lossy()]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_of_k3s_finds_its_neighbours_and_hides_none_of_the_host() {
        let programs = tempfile::tempdir().unwrap();
        let directory = programs.path().join("current/bin/aux");
        fs::create_directory(&directory, 0o755).unwrap();
        for (name, target) in [("k3s-script", "/bin/sh"), ("k3s-neighbour", "/bin/sh"), ("sh", "/bin/false")]
        {
            std::os::unix::fs::symlink(target, directory.join(name)).unwrap();
        }
        let arguments = ["-c", "k3s-neighbour -c 'echo found'"];

        for name in ["k3s-script", "sh"] {
            assert_eq!(run(programs.path(), name, &arguments).await.unwrap().as_deref(), Some("found\n"));
        }
        assert_eq!(run(programs.path(), "k3s-lacks-this", &[]).await.unwrap(), None);
    }

    #[test]
    fn the_rules_of_the_host_stay() {
        let saved = "*filter\n:INPUT DROP [0:0]\n:KUBE-FIREWALL - [0:0]\n-A INPUT -j KUBE-FIREWALL\n-A INPUT -p tcp --dport 22 -j ACCEPT\nCOMMIT\n";
        let kept = "*filter\n:INPUT DROP [0:0]\n-A INPUT -p tcp --dport 22 -j ACCEPT\nCOMMIT\n";
        assert_eq!(drop_kubernetes_rules(saved).as_deref(), Some(kept));
        assert_eq!(drop_kubernetes_rules(kept), None);
        let plug_ins = ":CILIUM_INPUT - [0:0]\n:cali-INPUT - [0:0]\n-A INPUT -j CILIUM_INPUT\n\
                        -A FORWARD -m comment --comment \"cali:S93h\" -m mark --mark 0x10000 -j ACCEPT\nCOMMIT\n";
        assert_eq!(drop_kubernetes_rules(&kept.replace("COMMIT\n", plug_ins)).as_deref(), Some(kept));
        assert_eq!(drop_kubernetes_rules("-A INPUT -m comment --comment cali-office -j ACCEPT\n"), None);
    }
}
