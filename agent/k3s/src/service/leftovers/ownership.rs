//! Decides which files, mounts and network devices outside k3s's own directories belong to this k3s.
//!
//! There are two proofs. A container, its pod and their network belong to k3s if the container's ID is in k3s's data
//! directory. The places that every Kubernetes uses belong to it if its kubelet has run here, and no other has.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use muster_core::types::Unread;
use muster_sys::edge::fs;

use crate::Paths;
use crate::config::kubelet::KubeletFlags;
use crate::service::other_kubernetes::{self, OtherKubernetes};
use crate::service::pod_network::{Attachment, CNI_RESULT_CACHE, RESERVATIONS, list_attachments};
use crate::service::pod_processes::Pods;

/// Files that k3s writes into its data directory before it starts its kubelet. The last two survive a reset.
const KUBELET_PROOFS: [&str; 3] = [
    "agent/client-kubelet.crt",
    "agent/containerd/containerd.log",
    "agent/etc/kubelet.conf.d/00-k3s-defaults.conf",
];
/// k3s's containerd has a directory here for each sandbox and container.
const CRI_DIR: &str = "agent/containerd/io.containerd.grpc.v1.cri";
/// What a kubelet creates in its directory, besides files that end in `_state`. Operators add others, such as
/// `config.json` and `seccomp`.
const KUBELET_ENTRIES: [&str; 8] = [
    "pods",
    "plugins",
    "plugins_registry",
    "pod-resources",
    "pods-api",
    "device-plugins",
    "checkpoints",
    "image_manager",
];
const POD_LOGS: &str = "var/log/pods";
const CONTAINER_LOGS: &str = "var/log/containers";
const CNI_NETWORKS: &str = "var/lib/cni/networks";
const FLANNEL_SANDBOXES: &str = "var/lib/cni/flannel";
const RUN_DIR: &str = "run/k3s";
/// The name of flannel's CNI network.
pub(super) const FLANNEL_NETWORK: &str = "cbr0";
/// The devices that kube-proxy, flannel, Cilium and Calico create. A pod's own devices vanish with its namespace.
const DEVICES: &str = "kube-ipvs0 flannel.1 flannel-v6.1 flannel-wg flannel-wg-v6 cilium_host cilium_net \
                       cilium_vxlan cilium_geneve cilium_wg0 vxlan.calico vxlan-v6.calico wireguard.cali wg-v6.cali";

/// What must be read before the machine leaves its cluster, because leaving moves k3s's files aside.
#[derive(Debug)]
pub struct Ownership {
    paths: Paths,
    kubelet_dir: PathBuf,
    has_kubelet_run: bool,
    pub other_kubernetes: Option<OtherKubernetes>,
}

/// What belongs to this k3s, once it has stopped.
#[derive(Debug, Default)]
pub struct Leftovers {
    /// Files and directories to delete. What is mounted inside them belongs to k3s, too.
    pub files: Vec<PathBuf>,
    /// Directories that others use, too, innermost first. They are deleted only if they are empty.
    pub shared_directories: Vec<PathBuf>,
    pub(super) devices: Vec<&'static str>,
    pub(super) container_ids: BTreeSet<String>,
    /// Whether k3s is the only Kubernetes that has run here.
    pub(super) is_only_kubernetes: bool,
    pub(super) shares_run_dir: bool,
}

impl Ownership {
    pub fn read(paths: &Paths) -> Self {
        let flags = KubeletFlags::read(paths).ok();
        let configured = flags.as_ref().and_then(|flags| flags.last_value("root-dir"));
        let kubelet_dir = paths.root.join(configured.unwrap_or("var/lib/kubelet").trim_start_matches('/'));
        let is_there = |proof: &&str| {
            let found = fs::known_there(&paths.data_dir.join(proof));
            found.assume_absent("without a proof, the kubelet's files stay").is_some()
        };
        Self {
            paths: paths.clone(),
            kubelet_dir: without_links(kubelet_dir),
            has_kubelet_run: KUBELET_PROOFS.iter().any(is_there),
            other_kubernetes: other_kubernetes::find(&paths.root),
        }
    }

    pub fn kubelet_dir(&self) -> &Path {
        &self.kubelet_dir
    }

    pub fn is_only_kubernetes(&self) -> bool {
        self.has_kubelet_run && self.other_kubernetes.is_none()
    }

    pub fn list_leftovers(&self) -> Result<Leftovers, Unread> {
        let root = &self.paths.root;
        let mut own = Leftovers {
            is_only_kubernetes: self.is_only_kubernetes(),
            shares_run_dir: other_kubernetes::has_rke2(root),
            ..Leftovers::default()
        };
        for kind in ["sandboxes", "containers"] {
            own.container_ids.extend(list_names(&self.paths.data_dir.join(CRI_DIR).join(kind))?);
        }

        let mut attachments = list_attachments(root);
        if own.is_only_kubernetes {
            // This includes the pods that containerd has forgotten in a repair.
            let of_pods = attachments.iter().filter(|attachment| attachment.is_of_pod());
            own.container_ids.extend(of_pods.map(|attachment| attachment.container_id.clone()));
        }
        attachments.retain(|attachment| own.container_ids.contains(&attachment.container_id));

        if own.is_only_kubernetes {
            self.add_places_of_kubernetes(&mut own, &attachments)?;
        } else {
            self.add_own_pods(&mut own, &attachments)?;
        }
        self.add_pod_networks(&mut own, &attachments)?;
        if own.shares_run_dir {
            own.add_container_state(&root.join(RUN_DIR))?;
        } else {
            own.files.extend([RUN_DIR, "etc/rancher/node"].map(|path| root.join(path)));
        }
        Ok(own)
    }

    fn add_places_of_kubernetes(
        &self,
        own: &mut Leftovers,
        attachments: &[Attachment],
    ) -> Result<(), Unread> {
        let root = &self.paths.root;
        let is_kubelets = |name: &str| KUBELET_ENTRIES.contains(&name) || name.ends_with("_state");
        own.files.extend(list_entries(&self.kubelet_dir, is_kubelets)?);
        own.files
            .extend([POD_LOGS, CONTAINER_LOGS, FLANNEL_SANDBOXES, "run/flannel"].map(|path| root.join(path)));

        let is_of_pods = |network: &str| {
            network == FLANNEL_NETWORK
                || attachments.iter().any(|attachment| attachment.network_name == network)
        };
        own.files.extend(list_entries(&root.join(CNI_NETWORKS), is_of_pods)?);
        let directories = [CNI_NETWORKS, CNI_RESULT_CACHE, "var/lib/cni"].map(|path| root.join(path));
        own.shared_directories.extend(directories);
        own.shared_directories.extend([self.kubelet_dir.join("pki"), self.kubelet_dir.clone()]);

        own.devices.extend(DEVICES.split_whitespace());
        // `cni0` is the default name of every CNI bridge, so it is k3s's only if flannel has given out addresses.
        if fs::known_there(&root.join(RESERVATIONS)).into_result()?.is_some() {
            own.devices.push("cni0");
        }
        Ok(())
    }

    /// The kubelet links `NAME-CONTAINER_ID.log` to a file in `/var/log/pods/NAMESPACE_POD_UID`.
    fn add_own_pods(&self, own: &mut Leftovers, attachments: &[Attachment]) -> Result<(), Unread> {
        let root = &self.paths.root;
        let links = list_entries(&root.join(CONTAINER_LOGS), |name| own.names_container(name))?;
        let mut uids: BTreeSet<String> = attachments
            .iter()
            .filter_map(|pod| pod.find_argument("K8S_POD_UID"))
            .map(str::to_owned)
            .collect();
        for link in &links {
            let target = fs::known_link(link).into_result()?.unwrap_or_default();
            let pod_logs = target.ancestors().nth(2).and_then(Path::to_str);
            uids.extend(pod_logs.and_then(|path| path.rsplit_once('_')).map(|(_, uid)| uid.to_owned()));
        }

        let ends_with_uid = |name: &str| name.rsplit('_').next().is_some_and(|uid| uids.contains(uid));
        for directory in [self.kubelet_dir.join("pods"), root.join(POD_LOGS)] {
            own.files.extend(list_entries(&directory, ends_with_uid)?);
        }
        own.files.extend(links);
        Ok(())
    }

    /// Other container engines keep their namespaces and CNI results in the same directories.
    fn add_pod_networks(&self, own: &mut Leftovers, attachments: &[Attachment]) -> Result<(), Unread> {
        let root = &self.paths.root;
        own.files.extend(attachments.iter().filter_map(|attachment| attachment.namespace_file(root)));
        // A power cut may have emptied a result, so go by its name, `NETWORK-CONTAINER_ID-INTERFACE`.
        let is_own = |name: &str| {
            own.names_container(name)
                || (own.is_only_kubernetes && name.split('-').next() == Some(FLANNEL_NETWORK))
        };
        let results = list_entries(&root.join(CNI_RESULT_CACHE), is_own)?;
        own.files.extend(results);
        Ok(())
    }
}

impl Leftovers {
    /// Whether one of the words of a file name or a comment is the ID of one of k3s's containers.
    pub(super) fn names_container(&self, text: &str) -> bool {
        let mut words = text.split(|c: char| !c.is_ascii_alphanumeric());
        words.any(|word| !word.is_empty() && self.container_ids.contains(word))
    }

    /// A directory to delete may be a disk of the operator's, which stays mounted.
    pub(super) fn owns_mount(&self, point: &Path) -> bool {
        let is_namespace = || point.parent().is_some_and(|parent| parent.ends_with("run/netns"));
        self.files.iter().any(|file| point.starts_with(file) && (point != file || is_namespace()))
    }

    pub(super) fn pods(&self) -> Pods {
        if self.shares_run_dir { Pods::WithIds(self.container_ids.clone()) } else { Pods::OfContainerd }
    }

    fn add_container_state(&mut self, run_dir: &Path) -> Result<(), Unread> {
        for directory in [
            "containerd/io.containerd.runtime.v2.task/k8s.io",
            "containerd/io.containerd.grpc.v1.cri/sandboxes",
            "containerd/io.containerd.grpc.v1.cri/containers",
        ] {
            let entries = list_entries(&run_dir.join(directory), |name| self.names_container(name))?;
            self.files.extend(entries);
        }
        Ok(())
    }
}

/// The path as the table of mounts has it.
fn without_links(path: PathBuf) -> PathBuf {
    std::fs::canonicalize(&path).unwrap_or(path)
}

fn list_names(directory: &Path) -> Result<Vec<String>, Unread> {
    Ok(fs::known_names(directory).into_result()?.unwrap_or_default())
}

fn list_entries(directory: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, Unread> {
    Ok(list_names(directory)?
        .iter()
        .filter(|name| is_wanted(name))
        .map(|name| directory.join(name))
        .collect())
}

#[cfg(test)]
mod tests;
