//! A person's files, objects and marks. Every machine of a cluster gets them, and they must survive whatever Muster
//! does. Only the machine's end takes them, or a restore from before them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use muster_core::types::Secret;
use muster_sys::edge::http::{ClientCertificate, Credentials, HttpRequest, WriteMode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::host::Host;
use crate::lab::Lab;
use crate::status::Status;
use crate::{audit, wire};

/// The lab's note on a host of what it got. It goes with the disk.
const RECEIPT: &str = "/root/.belongings.json";
const DATA_DIR: &str = "/var/lib/rancher/k3s";
/// Each is placed if its directory exists.
const FILES: [&str; 3] = [
    "/etc/rancher/k3s/persons-notes.txt",
    "/var/lib/rancher/k3s/server/persons-policy.yaml",
    "/var/lib/rancher/k3s/server/manifests/persons.yaml.skip",
];
const MARK: &str = "example.com/persons";
const OBJECTS: &str = "/api/v1/namespaces/kube-public/configmaps";
/// More would slow the largest scenarios down, and show nothing new.
const MOST_HOSTS: usize = 10;

#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct Receipt {
    /// A hash of the machine's identity and name, because a sealed image must not hold the identity.
    machine: String,
    /// When k3s's data directory was made. Only a scenario removes or moves it as a whole.
    data_dir: String,
    files: Vec<String>,
    /// The cluster and era that got its object and marks.
    cluster: Option<(String, u64)>,
    /// How often the machine's end had been declared by then.
    ends: usize,
}

/// Checks that these hosts still have their belongings, and gives them those that they may lack. Returns how many
/// it has found. Objects and marks count only if a server of their cluster answers.
///
/// # Errors
/// Something is lost.
pub fn verify_and_renew(lab: &Lab, hosts: &[Host]) -> Result<usize> {
    let mut found = 0;
    for host in hosts.iter().take(MOST_HOSTS) {
        let Some(status) = host.status().filter(|status| status.phase == "serving") else { continue };

        let machine = format!("{:x}", md5::compute(format!("{} {}", status.node.id, status.node.name)));
        let last = host.read(RECEIPT).and_then(|text| serde_json::from_slice::<Receipt>(&text).ok());
        let last = last.filter(|last| last.machine == machine).unwrap_or_default();
        let mut next = Receipt { machine, ..last.clone() };

        found += keep_files(host, &mut next)?;
        found += keep_marks(lab, hosts, host, &status, &mut next)?;
        if next != last {
            host.write(RECEIPT, serde_json::to_vec(&next)?)?;
        }
    }
    Ok(found)
}

fn keep_files(host: &Host, receipt: &mut Receipt) -> Result<usize> {
    let script = format!(
        "stat -Lc %w {DATA_DIR} 2>/dev/null || echo none; for file in {}; do \
         if [ -e $file ]; then echo found $file; elif touch $file 2>/dev/null && sync $file ${{file%/*}}; then echo made $file; fi; done",
        FILES.join(" ")
    );
    // The host may be shutting down.
    let Ok(output) = host.shell(&script) else { return Ok(0) };
    let data_dir = output.lines().next().unwrap_or_default();
    let is_found = |file: &String| output.lines().any(|line| line == format!("found {file}"));

    if data_dir != receipt.data_dir {
        receipt.files.retain(|file| !file.starts_with(DATA_DIR));
    }
    let lost: Vec<&String> = receipt.files.iter().filter(|file| !is_found(file)).collect();
    ensure!(lost.is_empty(), "{} has lost a person's files: {lost:?}", host.name);

    let found = receipt.files.len();
    data_dir.clone_into(&mut receipt.data_dir);
    receipt.files =
        output.lines().skip(1).filter_map(|line| Some(line.split_once(' ')?.1.to_owned())).collect();
    Ok(found)
}

fn find_cluster(status: &Status) -> Option<(String, u64)> {
    status.certificate.as_ref().map(|certificate| (certificate.cluster_id.clone(), certificate.era))
}

fn keep_marks(
    lab: &Lab,
    hosts: &[Host],
    host: &Host,
    status: &Status,
    receipt: &mut Receipt,
) -> Result<usize> {
    let (name, cluster) = (&status.node.name, find_cluster(status));
    let serves_it = |server: &&Host| {
        server.status().is_some_and(|its| its.k3s.api == Some(true) && find_cluster(&its) == cluster)
    };
    let Some(api) =
        std::iter::once(host).chain(hosts).find(serves_it).and_then(|server| Api::of(lab, server))
    else {
        return Ok(0);
    };
    let object = format!("persons-{}", status.node.id.to_lowercase());
    let node_path = format!("/api/v1/nodes/{name}");
    let (Ok(has_object), Ok(Some(node))) =
        (api.find(&format!("{OBJECTS}/{object}")).map(|found| found.is_some()), api.find(&node_path))
    else {
        return Ok(0);
    };

    // The object is written after the marks, so a backup that has it has them, too.
    let has_marks = has_marks(&node, lab.real);
    if receipt.cluster.is_some() && has_object && has_marks {
        receipt.cluster = cluster;
        return Ok(2);
    }
    let ends = count_ends(lab, host, name);
    if receipt.cluster.is_some() {
        ensure!(has_object || receipt.cluster != cluster, "a person's ConfigMap {object} is lost");
        ensure!(!has_object || ends != receipt.ends, "the Node {name} has lost a person's marks");
    }

    let is_given = api.write(WriteMode::Merge, &node_path, &build_marks(&node, lab.real))
        && (has_object || api.write(WriteMode::Create, OBJECTS, &json!({ "metadata": { "name": object } })));
    (receipt.cluster, receipt.ends) = (cluster.filter(|_| is_given), ends);
    Ok(0)
}

fn list_taints(node: &Value) -> impl Iterator<Item = &Value> {
    node["spec"]["taints"].as_array().into_iter().flatten()
}

fn has_marks(node: &Value, runs_pods: bool) -> bool {
    node["metadata"]["labels"][MARK] == "label"
        && node["metadata"]["annotations"][MARK] == "annotation"
        && (runs_pods || list_taints(node).any(|taint| taint["key"] == MARK))
}

/// Where pods run there is no taint, because it would send them all to the newest machine.
fn build_marks(node: &Value, runs_pods: bool) -> Value {
    let mut patch =
        json!({ "metadata": { "labels": { MARK: "label" }, "annotations": { MARK: "annotation" } } });
    if !runs_pods {
        let own = json!({ "key": MARK, "effect": "PreferNoSchedule" });
        let others = list_taints(node).filter(|taint| taint["key"] != MARK);
        patch["spec"] = json!({ "taints": Vec::from_iter(others.chain([&own])) });
        patch["metadata"]["resourceVersion"] = node["metadata"]["resourceVersion"].clone();
    }
    patch
}

/// How often this machine was told to leave, was declared gone, or lost its marks to a person.
fn count_ends(lab: &Lab, host: &Host, name: &str) -> usize {
    let count = |host: &Host, words: &str| {
        let log = host.read("/var/lib/muster/decisions.jsonl").unwrap_or_default();
        String::from_utf8_lossy(&log).matches(words).count()
    };
    let left = count(host, "this server leaves") + count(host, "this agent leaves");
    // A restore has counted this server as destroyed, and a person has then told it to join.
    let given_up = count(host, "to be moved aside: this machine moves to the cluster of era");
    let gone: usize = lab.hosts.iter().map(|server| count(server, &format!("{name} is gone: "))).sum();

    left + given_up
        + gone
        + audit::read(lab).iter().filter(|event| event.is_persons_removal_of(name, MARK)).count()
}

/// One server's API, as its administrator reaches it from that host.
struct Api<'a> {
    lab: &'a Lab,
    server: &'a Host,
    admin: ClientCertificate,
}

impl<'a> Api<'a> {
    fn of(lab: &'a Lab, server: &'a Host) -> Option<Self> {
        let kubeconfig = String::from_utf8(server.read("/etc/rancher/k3s/k3s.yaml")?).ok()?;
        let read = |key: &str| {
            let encoded = kubeconfig.split_once(key)?.1.split_whitespace().next()?;
            String::from_utf8(STANDARD.decode(encoded).ok()?).ok()
        };

        let key = Secret::new(read("client-key-data:")?);
        Some(Self { lab, server, admin: ClientCertificate::new(&read("client-certificate-data:")?, &key) })
    }

    fn send(&self, path: &str, write: Option<(WriteMode, &Value)>) -> Result<(u16, Vec<u8>)> {
        let url = format!("https://127.0.0.1:6443{path}");
        wire::in_namespace(&self.lab.net().host_path(self.server.index), || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let (http, credentials) = (wire::client(), Credentials::Certificate(&self.admin));
            let request =
                HttpRequest { credentials, ..HttpRequest::anonymous(&url, Duration::from_secs(4), 1 << 20) };

            let answer = match write {
                Some((mode, body)) => {
                    runtime.block_on(http.write(mode, &request, body.to_string().into_bytes()))?
                }
                None => runtime.block_on(http.get(&request))?,
            };
            Ok((answer.status, answer.body))
        })
    }

    fn find(&self, path: &str) -> Result<Option<Value>> {
        let (status, body) = self.send(path, None)?;
        ensure!(matches!(status, 200 | 404), "{path} answers {status}");

        (status == 200).then(|| serde_json::from_slice(&body).context("the answer is no JSON")).transpose()
    }

    /// Whether the write was acknowledged. The next call of [`verify_and_renew`] repeats one that was not.
    fn write(&self, mode: WriteMode, path: &str, body: &Value) -> bool {
        self.send(path, Some((mode, body))).is_ok_and(|(status, _)| matches!(status, 200 | 201))
    }
}
