//! Finds a pod's network namespace, and detects that the host's network manager has taken over a pod's veth. Frees
//! the addresses, packet rules and namespaces of pods that have ended and that containerd has forgotten.
//!
//! The CNI library keeps each pod's network configuration in a file. With it, Muster gives the network plug-ins
//! the same `DEL` command that containerd would have given.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_sys::edge::exec::{self, BoundedError, Bounds};
use muster_sys::edge::fs;
use serde::Deserialize;
use serde_json::{Map, Value, json};

pub(super) const CNI_RESULT_CACHE: &str = "var/lib/cni/results";
/// The addresses that k3s's own network has given out, one file for each.
pub(super) const RESERVATIONS: &str = "var/lib/cni/networks/cbr0";
const HOST_PROGRAMS: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const PLUGIN_BOUNDS: Bounds = Bounds { timeout: Duration::from_secs(20), most_bytes: 64 << 10 };

/// One interface of one container.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Attachment {
    pub(super) container_id: String,
    /// A [`Network`], in Base64.
    config: String,
    if_name: String,
    pub(super) network_name: String,
    netns: String,
    cni_args: Vec<[String; 2]>,
    capability_args: BTreeMap<String, Value>,
    result: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Network {
    name: String,
    cni_version: String,
    plugins: Vec<Map<String, Value>>,
}

impl Attachment {
    pub(super) fn find_argument(&self, name: &str) -> Option<&str> {
        self.cni_args.iter().find(|[key, _]| key == name).map(|[_, value]| value.as_str())
    }

    /// Whether the interface belongs to a pod. Other container engines keep their files in the same directory.
    pub(super) fn is_of_pod(&self) -> bool {
        self.find_argument("K8S_POD_NAME").is_some()
    }

    /// The file on which containerd has mounted the network namespace.
    pub(super) fn namespace_file(&self, root: &Path) -> Option<PathBuf> {
        // The path may begin with `/var/run`, which is a link to `/run`.
        let (_, name) = self.netns.split_once("/run/netns/cni-")?;
        Some(root.join(format!("run/netns/cni-{name}")))
    }

    /// The input of each plug-in, in the order of a deletion.
    pub(super) fn build_requests(&self) -> anyhow::Result<Vec<Value>> {
        let network: Network = serde_json::from_slice(&STANDARD.decode(&self.config)?)?;

        let mut requests = Vec::new();
        for plugin in network.plugins.into_iter().rev() {
            let mut request = Value::Object(plugin);
            // A plug-in gets only the arguments of the capabilities that it declares.
            let mut arguments = self.capability_args.clone();
            arguments.retain(|capability, _| request["capabilities"][capability] == true);

            request["name"] = json!(network.name);
            request["cniVersion"] = json!(network.cni_version);
            request["prevResult"] = self.result.clone();
            request["runtimeConfig"] = json!(arguments);
            requests.push(request);
        }
        Ok(requests)
    }
}

pub(super) struct Plugins {
    directories: [PathBuf; 4],
    /// Where the plug-ins look for programs such as iptables.
    pub(super) search_path: String,
    /// Plug-ins that have timed out are not called again: they may depend on their own pod, which has ended.
    timed_out: BTreeSet<String>,
}

impl Plugins {
    pub(super) fn new(root: &Path, data_dir: &Path) -> Self {
        let bundled = data_dir.join("data/current/bin");
        let directories = [data_dir.join("data/cni"), root.join("opt/cni/bin"), bundled.join("aux"), bundled];
        Self { directories, search_path: HOST_PROGRAMS.to_owned(), timed_out: BTreeSet::new() }
    }

    /// Calls every plug-in, even after one has failed, and returns the first error.
    async fn delete_attachment(&mut self, attachment: &Attachment) -> anyhow::Result<()> {
        let mut outcome = Ok(());
        for request in attachment.build_requests()? {
            outcome = outcome.and(self.call("DEL", attachment, &request).await);
        }
        outcome
    }

    pub(super) async fn call(
        &mut self,
        command: &str,
        attachment: &Attachment,
        request: &Value,
    ) -> anyhow::Result<()> {
        let name = request["type"].as_str().context("a network plug-in has no name")?;
        ensure!(!self.timed_out.contains(name), "the network plug-in {name} does not answer");
        let mut candidates = self.directories.iter().map(|directory| directory.join(name));
        let program = candidates.find(|candidate| !fs::known_file(candidate).is_absent());
        let program = program.with_context(|| format!("the network plug-in {name} is missing"))?;

        let mut input = tempfile::NamedTempFile::new()?;
        std::io::Write::write_all(&mut input, request.to_string().as_bytes())?;

        let path = self.directories.each_ref().map(|directory| directory.display().to_string()).join(":");
        let pairs: Vec<String> = attachment.cni_args.iter().map(|pair| pair.join("=")).collect();
        let environment = [
            ("CNI_COMMAND", command.to_owned()),
            ("CNI_CONTAINERID", attachment.container_id.clone()),
            ("CNI_IFNAME", attachment.if_name.clone()),
            ("CNI_NETNS", attachment.netns.clone()),
            ("CNI_ARGS", pairs.join(";")),
            ("PATH", format!("{}:{path}", self.search_path)),
            ("CNI_PATH", path),
        ];
        // A plug-in prints its error on standard output, so the shell redirects that to standard error.
        let arguments = [
            "-c".to_owned(),
            r#"exec "$0" < "$1" >&2"#.to_owned(),
            program.display().to_string(),
            input.path().display().to_string(),
        ];

        let answer = exec::run_bounded("sh", &arguments, &environment, PLUGIN_BOUNDS).await;
        if matches!(answer, Err(BoundedError::Timeout(_))) {
            self.timed_out.insert(name.to_owned());
        }
        answer.map(drop).with_context(|| format!("the network plug-in {name} has failed"))
    }
}

/// The readable attachments in CNI's result cache. They may include those of a pod's earlier sandboxes.
pub(super) fn list_attachments(root: &Path) -> Vec<Attachment> {
    const REASON: &str = "that pod is then neither probed nor repaired";
    let results = root.join(CNI_RESULT_CACHE);
    let names = fs::known_names(&results).assume_absent(REASON).unwrap_or_default();

    names.iter().filter_map(|name| fs::known_json(&results.join(name)).assume_absent(REASON)).collect()
}

/// The path of a running pod's network namespace.
pub fn find_namespace(root: &Path, pod_uid: &str) -> Option<String> {
    const REASON: &str = "the caller then sends its network probes from the host's namespace";
    let is_wanted = |attachment: &Attachment| {
        attachment.find_argument("K8S_POD_UID") == Some(pod_uid)
            && fs::known_there(Path::new(&attachment.netns)).assume_absent(REASON).is_some()
    };

    list_attachments(root).into_iter().find(is_wanted).map(|attachment| attachment.netns)
}

/// Whether the host's end of a pod's interface has left its bridge, or has got the host's default route. A pod
/// that is still starting does not count, because CNI caches its result only after attaching the interface.
pub fn is_pod_interface_taken(root: &Path, default_interface: Option<&str>) -> bool {
    for attachment in list_attachments(root).iter().filter(|attachment| attachment.is_of_pod()) {
        // The plug-in lists the bridge, then the host's end. A pod's further networks may have no bridge.
        let interfaces = &attachment.result["interfaces"];
        let (Some("cni0"), Some(name)) = (interfaces[0]["name"].as_str(), interfaces[1]["name"].as_str())
        else {
            continue;
        };

        // Check `master` first and the link second, so that a pod that exits in between does not count.
        let link = root.join("sys/class/net").join(name);
        let is_detached = fs::known_there(&link.join("master")).is_absent()
            && fs::known_there(&link).assume_absent("a link that cannot be read proves no fault").is_some();
        if is_detached || default_interface == Some(name) {
            return true;
        }
    }
    false
}

/// Frees the network resources of all pods; none may be running. After a plug-in fails it continues, and returns
/// the first error.
pub async fn release_all(root: &Path, data_dir: &Path) -> anyhow::Result<()> {
    let mut plugins = Plugins::new(root, data_dir);
    let mut outcome = Ok(());
    let mut namespaces = Vec::new();

    let results = root.join(CNI_RESULT_CACHE);
    for name in fs::known_names(&results).into_result()?.unwrap_or_default() {
        let file = results.join(name);
        let attachment = fs::known_json(&file).assume_absent("its address is freed below");
        let Some(attachment) = attachment.filter(Attachment::is_of_pod) else { continue };

        outcome = outcome.and(plugins.delete_attachment(&attachment).await);
        namespaces.extend(attachment.namespace_file(root));
        fs::remove(&file)?;
    }
    super::pod_mounts::unmount(|point| namespaces.iter().any(|namespace| namespace == point))?;

    // A power cut may have emptied the files from which the plug-ins know these addresses.
    let reservations = root.join(RESERVATIONS);
    for name in fs::known_names(&reservations).into_result()?.unwrap_or_default() {
        if name.parse::<std::net::IpAddr>().is_ok() {
            fs::remove(&reservations.join(name))?;
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_plugin_keeps_no_address_and_another_engine_keeps_its_network() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let put = |directory: &str, name: &str, content: Value| {
            fs::create_directory(&root.join(directory), 0o700).unwrap();
            fs::write_json(&root.join(directory).join(name), &content).unwrap();
        };
        let network = json!({ "name": "cbr0", "cniVersion": "1.0.0", "plugins": [{ "type": "flannel" }] });
        let config = STANDARD.encode(network.to_string());
        put(CNI_RESULT_CACHE, "pod", json!({ "config": config, "cniArgs": [["K8S_POD_NAME", "db-0"]] }));
        put(CNI_RESULT_CACHE, "other", json!({ "config": config }));
        put(RESERVATIONS, "10.42.0.7", json!(""));
        put(RESERVATIONS, "lock", json!(""));

        let error = release_all(root, root).await.unwrap_err();

        assert_eq!(error.to_string(), "the network plug-in flannel is missing");
        assert_eq!(fs::known_names(&root.join(CNI_RESULT_CACHE)).required("").unwrap(), ["other"]);
        assert_eq!(fs::known_names(&root.join(RESERVATIONS)).required("").unwrap(), ["lock"]);
    }
}
