use serde_json::json;

use super::*;

const OF_OWN_POD: [&str; 6] = [
    "var/lib/kubelet/pods/own-uid/volumes/data",
    "var/log/pods/default_web_own-uid/main/0.log",
    "var/log/containers/web_default_main-c1.log",
    "var/lib/cni/results/cbr0-s1-eth0",
    "run/netns/cni-s1",
    "run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io/c1/rootfs",
];
/// They are k3s's only if there is no other Kubernetes.
const OF_ANY_KUBERNETES: [&str; 6] = [
    "var/lib/kubelet/pods/other-uid/volumes/data",
    "var/lib/kubelet/cpu_manager_state",
    "var/log/pods/default_db_other-uid/main/0.log",
    "var/lib/cni/networks/cbr0/10.42.0.2",
    "run/netns/cni-s2",
    "run/flannel/subnet.env",
];
const SHARED_WITH_RKE2: [&str; 2] = ["etc/rancher/node/password", "run/k3s/containerd/containerd.sock"];
const OF_OTHERS: [&str; 4] = [
    "var/lib/kubelet/config.json",
    "var/lib/cni/networks/podman/10.88.0.2",
    "var/lib/cni/results/podman-s3-eth0",
    "run/netns/cni-s3",
];

struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        for file in [&OF_OWN_POD[..], &OF_ANY_KUBERNETES, &SHARED_WITH_RKE2, &OF_OTHERS].concat() {
            machine.put(file, "");
        }
        fs::link_atomic(&machine.path(OF_OWN_POD[1]), &machine.path(OF_OWN_POD[2])).unwrap();
        let pod = json!([["K8S_POD_NAME", "name"]]);
        for (network, id, arguments) in
            [("cbr0", "s1", &pod), ("cbr0", "s2", &pod), ("podman", "s3", &json!([]))]
        {
            let netns = format!("/var/run/netns/cni-{id}");
            let result =
                json!({ "containerId": id, "networkName": network, "netns": netns, "cniArgs": arguments });
            machine.put(&format!("{CNI_RESULT_CACHE}/{network}-{id}-eth0"), &result.to_string());
        }
        machine
    }

    fn where_k3s_has_run() -> Self {
        let machine = Self::new();
        for file in
            [KUBELET_PROOFS[1], &format!("{CRI_DIR}/sandboxes/s1"), &format!("{CRI_DIR}/containers/c1")]
        {
            machine.put(&format!("var/lib/rancher/k3s/{file}"), "");
        }
        machine
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(file)
    }

    fn put(&self, file: &str, text: &str) {
        fs::create_directory(fs::directory_of(&self.path(file)), 0o700).unwrap();
        fs::write_volatile(&self.path(file), text.as_bytes(), 0o600).unwrap();
    }

    fn list_leftovers(&self) -> Leftovers {
        Ownership::read(&Paths::under(&self.path(""))).list_leftovers().unwrap()
    }

    fn assert_owns(&self, own: &[&[&str]], foreign: &[&[&str]]) {
        let files = self.list_leftovers().files;
        let is_listed = |file: &str| files.iter().any(|listed| self.path(file).starts_with(listed));
        own.concat().iter().for_each(|file| assert!(is_listed(file), "{file} stays"));
        foreign.concat().iter().for_each(|file| assert!(!is_listed(file), "{file} is deleted"));
    }
}

#[test]
fn the_only_kubernetes_owns_all_pods_but_nothing_of_another_engine_or_the_operator() {
    let machine = Machine::where_k3s_has_run();
    machine.assert_owns(&[&OF_OWN_POD, &OF_ANY_KUBERNETES, &SHARED_WITH_RKE2], &[&OF_OTHERS]);
    assert!(machine.list_leftovers().devices.contains(&"cni0"));

    fs::remove_tree(&machine.path(RESERVATIONS)).unwrap();
    assert!(!machine.list_leftovers().devices.contains(&"cni0"), "flannel has not used this bridge");
}

#[test]
fn a_k3s_whose_kubelet_never_ran_owns_no_pod() {
    let machine = Machine::new();
    machine.assert_owns(&[], &[&OF_OWN_POD[..5], &OF_ANY_KUBERNETES, &OF_OTHERS]);
    assert!(machine.list_leftovers().devices.is_empty());
}

#[test]
fn next_to_another_kubernetes_k3s_owns_only_its_pods() {
    let machine = Machine::where_k3s_has_run();
    machine.put("var/lib/kubelet/kubeadm-flags.env", "");
    machine.assert_owns(&[&OF_OWN_POD, &SHARED_WITH_RKE2], &[&OF_ANY_KUBERNETES, &OF_OTHERS]);
    assert!(machine.list_leftovers().devices.is_empty());

    machine.put("var/lib/rancher/rke2/agent/kubelet.kubeconfig", "");
    machine.assert_owns(&[&OF_OWN_POD], &[&OF_ANY_KUBERNETES, &SHARED_WITH_RKE2, &OF_OTHERS]);
    assert_eq!(machine.list_leftovers().pods(), Pods::WithIds(["c1", "s1"].map(str::to_owned).into()));
}

#[test]
fn a_kubelet_with_another_directory_leaves_the_usual_one_alone() {
    let machine = Machine::where_k3s_has_run();
    machine.put("etc/rancher/k3s/config.yaml", "kubelet-arg: [root-dir=/srv/kubelet]\n");
    machine.put("srv/kubelet/pods/uid/data", "");
    machine.assert_owns(&[&["srv/kubelet/pods/uid/data"]], &[&OF_ANY_KUBERNETES[..2]]);
}

#[test]
fn k3s_owns_the_mounts_of_its_pods_but_not_the_disks_that_hold_them() {
    let machine = Machine::where_k3s_has_run();
    let leftovers = machine.list_leftovers();
    for (point, is_own) in [
        (OF_OWN_POD[0], true),
        ("run/netns/cni-s1", true),
        ("run/netns/cni-s3", false),
        ("var/lib/kubelet", false),
        ("var/lib/kubelet/pods", false),
        (POD_LOGS, false),
    ] {
        assert_eq!(leftovers.owns_mount(&machine.path(point)), is_own, "{point}");
    }
}
