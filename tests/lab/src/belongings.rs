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
use crate::{audit, ends, wait, wire};

/// The lab's note on a host of what it got. It goes with the disk.
const RECEIPT: &str = "/root/.belongings.json";
const DATA_DIR: &str = "/var/lib/rancher/k3s";
/// Each is placed if its directory exists.
const FILES: [&str; 3] = [
    "/etc/rancher/k3s/persons-notes.txt",
    "/var/lib/rancher/k3s/server/persons-policy.yaml",
    "/var/lib/rancher/k3s/server/manifests/persons-notes.txt",
];
pub(crate) const MARK: &str = "example.com/persons";
const OBJECTS: &str = "/api/v1/namespaces/kube-public/configmaps";
/// More would slow the largest scenarios down, and show nothing new.
const MOST_HOSTS: usize = 10;
const LEDGER: &str = "/var/lib/muster/ledger.json";
/// How long a cluster that is whole may take to answer.
const API_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct Receipt {
    /// A hash of the machine's identity and name, because a sealed image must not hold the identity.
    machine: String,
    files: Vec<String>,
    /// Those of the files that are behind the host's own mounts or links, and so are hidden while it is off.
    mounted: Vec<String>,
    /// The name of its Node.
    node: String,
    /// The cluster and era that got its object and marks.
    cluster: Option<Cluster>,
    /// What had happened to Nodes of that name by then.
    history: History,
}

type Cluster = (String, u64);

#[derive(Debug, Default, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct History {
    /// How often the lab has ended the machine, or has taken its marks.
    ends: usize,
    /// How often Muster has deleted the Node.
    deletions: usize,
}

/// What an API has of one machine.
struct Stored {
    has_object: bool,
    node: Option<Value>,
}

impl Receipt {
    /// `None` if the host has got nothing, or has become another machine since.
    fn read(host: &Host) -> Option<Self> {
        let receipt: Self = serde_json::from_slice(&host.read(RECEIPT)?).ok()?;
        let status = host.status().filter(|status| !status.node.id.is_empty());

        let is_same = match status {
            Some(status) => identify(&status) == receipt.machine,
            None => host.path(LEDGER).exists(),
        };
        is_same.then_some(receipt)
    }

    fn object(&self) -> String {
        format!("persons-{}", self.machine)
    }

    fn node_path(&self) -> String {
        format!("/api/v1/nodes/{}", self.node)
    }
}

impl History {
    fn read(lab: &Lab, host: &Host, node: &str) -> Self {
        let events = audit::read(lab);
        let by_api = events.iter().filter(|event| event.is_persons_removal_of(node, MARK)).count();
        let deletions = events.iter().filter(|event| event.is_musters_deletion_of(node)).count();

        Self { ends: ends::count(host, node) + by_api, deletions }
    }
}

fn identify(status: &Status) -> String {
    format!("{:x}", md5::compute(format!("{} {}", status.node.id, status.node.name)))
}

/// Checks that the hosts of a cluster that is whole still have their belongings, and gives them those that they lack.
///
/// # Errors
/// Something is lost, or no API answers.
pub fn verify_and_renew(lab: &Lab, hosts: &[Host]) -> Result<()> {
    for host in hosts.iter().take(MOST_HOSTS) {
        let what = format!("the belongings of {} are checked", host.name);
        wait::until(&what, API_TIMEOUT, Duration::from_millis(500), || renew(lab, hosts, host))?;
    }
    Ok(())
}

/// `None` if it must be tried again.
fn renew(lab: &Lab, hosts: &[Host], host: &Host) -> Result<Option<()>> {
    let Some(status) = host.status() else { return Ok(None) };
    let Some(cluster) = find_cluster(&status) else { return Ok(None) };
    let last = Receipt::read(host).unwrap_or_default();
    let mut next = Receipt { machine: identify(&status), node: status.node.name, ..last.clone() };

    let Some((api, stored)) = ask_any(lab, std::iter::once(host).chain(hosts), &cluster, &next) else {
        return Ok(None);
    };
    verify_files(host, &last)?;
    if !verify_stored(lab, host, &next, &cluster, &stored)? {
        // The object is written after the marks, so a backup that has it has them, too.
        let Some(node) = &stored.node else { return Ok(None) };
        let object = json!({ "metadata": { "name": next.object() } });
        let is_given = api.write(WriteMode::Merge, &next.node_path(), &build_marks(node, lab.real))
            && (stored.has_object || api.write(WriteMode::Create, OBJECTS, &object));
        if !is_given {
            return Ok(None);
        }
        next.history = History::read(lab, host, &next.node);
    }

    let Ok(files) = give_files(host) else { return Ok(None) };
    next.mounted = files.iter().filter(|file| !host.path(file).exists()).cloned().collect();
    next.files = files;
    next.cluster = Some(cluster);
    if next != last {
        host.write(RECEIPT, serde_json::to_vec(&next)?)?;
    }
    Ok(Some(()))
}

/// Checks every host that has got belongings, also one that is off or does not serve. If no API of its cluster
/// answers, the audit log must show that its Node has stayed. Returns how many belongings it has seen.
///
/// # Errors
/// Something is lost, or nothing was seen although a host must have belongings.
pub fn verify_at_end(lab: &Lab) -> Result<usize> {
    let clusters: Vec<Cluster> = lab.hosts.iter().filter_map(|host| find_cluster(&host.status()?)).collect();
    let mut found = 0;

    for host in &lab.hosts {
        let Some(receipt) = Receipt::read(host) else { continue };
        match verify_files(host, &receipt) {
            Ok(files) => found += files,
            // `muster uninstall` removes k3s's folders.
            Err(_) if ends::count(host, &receipt.node) > 0 && !host.path(LEDGER).exists() => {}
            Err(error) => return Err(error),
        }

        let cluster = host.status().as_ref().and_then(find_cluster).or_else(|| receipt.cluster.clone());
        let cluster = cluster.context("a receipt names no cluster")?;
        if clusters.iter().any(|(_, era)| *era > cluster.1) {
            // A restore or a recovery has gone on without this machine.
            continue;
        }
        if let Some((_, stored)) = ask_any(lab, &lab.hosts, &cluster, &receipt) {
            found += 2 * usize::from(verify_stored(lab, host, &receipt, &cluster, &stored)?);
        } else {
            let (now, then) = (History::read(lab, host, &receipt.node), receipt.history);
            ensure!(
                now.deletions <= then.deletions || now.ends > then.ends,
                "Muster has deleted the Node {}",
                receipt.node
            );
        }
    }
    ensure!(
        found > 0 || !lab.hosts.iter().any(must_have_belongings),
        "the check of belongings has looked at nothing"
    );
    Ok(found)
}

/// Checks the files of a host that Muster has given back to its earlier tool. Later checks leave that host out.
///
/// # Errors
/// A file is lost.
pub fn verify_and_release(host: &Host) -> Result<()> {
    let Some(text) = host.read(RECEIPT) else { return Ok(()) };
    verify_files(host, &serde_json::from_slice(&text)?)?;
    host.shell(&format!("rm {RECEIPT}")).map(drop)
}

/// Deletes k3s's data directory on a host that is off. The belongings in it are no longer expected.
///
/// # Errors
/// The host's disk cannot be changed.
pub fn delete_data_dir(host: &Host) -> Result<()> {
    std::fs::remove_dir_all(host.path(DATA_DIR)).context("remove k3s's data")?;
    let Some(mut receipt) = Receipt::read(host) else { return Ok(()) };

    receipt.files.retain(|file| !file.starts_with(DATA_DIR));
    host.write(RECEIPT, serde_json::to_vec(&receipt)?)
}

/// The cluster has gone back to a backup from before this host existed, so its object and marks are no longer expected.
///
/// # Errors
/// The host has got no belongings, or its disk cannot be changed.
pub fn forget_stored(host: &Host) -> Result<()> {
    let receipt = Receipt::read(host).context("the host has got no belongings")?;
    host.write(RECEIPT, serde_json::to_vec(&Receipt { cluster: None, ..receipt })?)
}

/// Whether the host has got belongings, and the lab has neither ended it nor replaced its disk.
fn must_have_belongings(host: &Host) -> bool {
    let Some(text) = host.read(RECEIPT) else { return false };
    let receipt: Receipt = serde_json::from_slice(&text).unwrap_or_default();
    ends::count(host, &receipt.node) == 0
}

fn verify_files(host: &Host, receipt: &Receipt) -> Result<usize> {
    let is_there =
        |file: &&String| host.path(file).exists() || host.shell(&format!("test -e {file}")).is_ok();
    let (found, mut lost): (Vec<&String>, Vec<&String>) = receipt.files.iter().partition(is_there);

    if host.running().is_none() {
        lost.retain(|file| !receipt.mounted.contains(file));
    }
    ensure!(lost.is_empty(), "{} has lost a person's files: {lost:?}", host.name);
    Ok(found.len())
}

fn give_files(host: &Host) -> Result<Vec<String>> {
    let script = format!(
        "for file in {}; do if [ -e $file ] || (touch $file && sync $file ${{file%/*}}); then echo $file; fi; done",
        FILES.join(" ")
    );
    Ok(host.shell(&script)?.lines().map(str::to_owned).collect())
}

fn find_cluster(status: &Status) -> Option<Cluster> {
    status.certificate.as_ref().map(|certificate| (certificate.cluster_id.clone(), certificate.era))
}

/// Asks the first of these hosts whose API answers for this cluster.
fn ask_any<'a>(
    lab: &'a Lab,
    hosts: impl IntoIterator<Item = &'a Host>,
    cluster: &Cluster,
    receipt: &Receipt,
) -> Option<(Api<'a>, Stored)> {
    let serves_it = |its: Status| its.k3s.api == Some(true) && find_cluster(&its).as_ref() == Some(cluster);

    hosts.into_iter().filter(|host| host.status().is_some_and(serves_it)).find_map(|server| {
        let api = Api::of(lab, server)?;
        let has_object = api.find(&format!("{OBJECTS}/{}", receipt.object())).ok()?.is_some();
        let node = api.find(&receipt.node_path()).ok()?;
        Some((api, Stored { has_object, node }))
    })
}

/// Whether the object and the marks were given, and are there. Fails if nothing excuses their loss.
fn verify_stored(
    lab: &Lab,
    host: &Host,
    receipt: &Receipt,
    cluster: &Cluster,
    stored: &Stored,
) -> Result<bool> {
    let Some(given_to) = &receipt.cluster else { return Ok(false) };
    if !stored.has_object {
        ensure!(given_to != cluster, "a person's ConfigMap {} is lost", receipt.object());
        return Ok(false);
    }
    if stored.node.as_ref().is_some_and(|node| has_marks(node, lab.real)) {
        return Ok(true);
    }

    let has_ended = History::read(lab, host, &receipt.node).ends > receipt.history.ends;
    ensure!(has_ended, "the Node {} has lost a person's marks", receipt.node);
    Ok(false)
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

    /// Whether the write was acknowledged.
    fn write(&self, mode: WriteMode, path: &str, body: &Value) -> bool {
        self.send(path, Some((mode, body))).is_ok_and(|(status, _)| matches!(status, 200 | 201))
    }
}
