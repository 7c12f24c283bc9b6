//! An uninstall next to other software. Files, bridges and namespaces play that software.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::host::Host;
use crate::lab::Lab;
use crate::pods;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "uninstall-kubeadm",
        "on a node of kubeadm, where k3s has never run, an uninstall leaves the kubelet's files, mounts and network",
        next_to_kubeadm,
    ),
    Scenario::new(
        "uninstall-neighbours",
        "an uninstall removes k3s's pods, mounts, devices and rules, and leaves those of Docker and Podman, with forwarding",
        next_to_other_engines,
    ),
];

const KUBEADM: &str = r"set -e; pod=/var/lib/kubelet/pods/one
mkdir -p $pod/volume /var/log/pods/one /etc/rancher/k3s
touch $pod/file /var/lib/kubelet/config.yaml /var/log/pods/one/0.log /etc/rancher/k3s/registries.yaml
mount -t tmpfs volume $pod/volume
ip link add cni0 type bridge
cp /usr/bin/sleep /usr/bin/kubelet; systemd-run -q -u kubelet -p Type=exec /usr/bin/kubelet infinity";
const OF_KUBEADM: [&str; 4] = [
    "ls /var/lib/kubelet/config.yaml /var/lib/kubelet/pods/one/file /var/log/pods/one/0.log /etc/rancher/k3s/registries.yaml",
    "mountpoint /var/lib/kubelet/pods/one/volume",
    "ip link show cni0",
    "grep 1 /proc/sys/net/ipv4/ip_forward",
];

const ENGINES: &str = "set -e; ip link add docker0 type bridge; ip netns add cni-podman
mkdir -p /var/lib/cni/networks/podman /var/lib/kubelet
touch /var/lib/cni/networks/podman/10.88.0.2 /var/lib/kubelet/config.json";
const OF_ENGINES: [&str; 4] = [
    "mountpoint /run/netns/cni-podman",
    "ls /var/lib/cni/networks/podman/10.88.0.2 /var/lib/kubelet/config.json",
    "grep 1 /proc/sys/net/ipv4/ip_forward",
    "grep -r '^net.ipv4.ip_forward=1' /etc/sysctl.d",
];

const RULES_OF_ENGINES: &str = r#"set -e
iptables -t nat -N CNI-DN-podman
iptables -t nat -A CNI-HOSTPORT-DNAT -m comment --comment 'dnat name: "podman" id: "1"' -j CNI-DN-podman
iptables -A INPUT -m comment --comment 'the KUBE-API of the office' -j ACCEPT"#;
const LIST_LEFTOVERS: &str = "{ pgrep -l 'k3s|containerd|httpd'
grep -E '/run/k3s|/var/lib/kubelet/|/run/netns/' /proc/self/mounts | grep -v cni-podman
ip -o link | grep -E 'cni0|flannel|veth'
ls -d /run/k3s /run/flannel /var/log/pods /var/log/containers /etc/rancher /var/lib/cni/flannel /var/lib/cni/*/cbr0*
ls /var/lib/kubelet | grep -v config.json; } 2>/dev/null; true";

/// A machine that does not forward, and on which Muster has not started.
fn boot(ctx: &mut Context) -> Result<Lab> {
    let lab = ctx.cluster().default_waits().without_muster().off()?;
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, Duration::from_secs(30))?;
    lab.hosts[0].shell("echo 0 >/proc/sys/net/ipv4/ip_forward")?;
    Ok(lab)
}

fn uninstall(ctx: &mut Context, host: &Host, stays: &[&str]) -> Result<String> {
    let done = host.inside(&["muster", "uninstall", "--give-up-cluster", "--yes"], ctx.limit(90))?;
    let said = format!("{}{}", done.stdout, done.stderr);
    ensure!(done.success(), "the uninstall has failed: {said}");
    for check in stays {
        host.shell(check).with_context(|| format!("the uninstall has harmed other software: {said}"))?;
    }
    ensure!(said.contains("net.ipv4.ip_forward = 1"), "it does not say that forwarding stays: {said}");
    ctx.fact("uninstall", said.clone());
    Ok(said)
}

fn next_to_kubeadm(ctx: &mut Context) -> Result<()> {
    let lab = boot(ctx)?;
    let host = &lab.hosts[0];
    host.shell("muster apply >/dev/null")?;
    host.shell(KUBEADM)?;

    let said = uninstall(ctx, host, &OF_KUBEADM)?;
    ensure!(said.contains("another Kubernetes (kubelet"), "it does not name the kubelet: {said}");
    host.shell("test ! -e /etc/muster && test ! -e /usr/local/bin/muster").map(drop)
}

fn next_to_other_engines(ctx: &mut Context) -> Result<()> {
    let lab = boot(ctx)?;
    let host = &lab.hosts[0];
    host.shell("systemctl start --no-block muster")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    host.shell(ENGINES)?;
    if ctx.binaries.real {
        start_pod_with_host_port(ctx, host)?;
        host.shell(RULES_OF_ENGINES)?;
    }

    uninstall(ctx, host, &OF_ENGINES)?;
    // The kernel removes a pod's devices shortly after its namespace.
    let waited = ctx.until("nothing of k3s is left", 10, || {
        Ok(host.shell(LIST_LEFTOVERS)?.trim().is_empty().then_some(()))
    });
    waited.with_context(|| host.shell(LIST_LEFTOVERS).unwrap_or_default())?;

    if ctx.binaries.real {
        let rules = host.shell("iptables-save")?;
        for rule in ["-j CNI-HOSTPORT-DNAT", "-j CNI-DN-podman", "of the office"] {
            ensure!(rules.contains(rule), "the rule with {rule} is gone: {rules}");
        }
        let is_of_k3s = |line: &str| ["KUBE-", "FLANNEL", "cbr0"].iter().any(|mark| line.contains(mark));
        ensure!(
            !rules.lines().any(|line| is_of_k3s(line) && !line.contains("office")),
            "rules are left: {rules}"
        );
    }
    Ok(())
}

fn start_pod_with_host_port(ctx: &Context, host: &Host) -> Result<()> {
    let mut web = pods::deployment("web", 1, "");
    web["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{ "containerPort": 80, "hostPort": 8081 }]);
    pods::apply(host, &[web])?;
    ctx.until("the pod runs", 60, || Ok(host.shell("k3s kubectl rollout status deployment/web").ok()))
        .map(drop)
}
