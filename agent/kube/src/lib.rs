//! A small client for the Kubernetes API: readiness, and reading and deleting Nodes. The submodules add the
//! calls for drains, healing, snapshots, taints and workloads.
//!
//! Credentials are k3s's own on this host: the admin certificate on a server, the kubelet's certificate on an
//! agent, each with the cluster's CA as the only authority.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod add_ons;
pub mod admin_binding;
mod client;
pub mod drain;
pub mod failover;
pub mod former_server;
pub mod gateway_api;
pub mod heal;
mod kubeconfigs;
pub mod leftovers;
pub mod local_volumes;
pub mod manifests;
pub mod network_targets;
pub mod objects;
pub mod orders;
pub mod pools;
pub mod protection;
pub mod quotes;
pub mod removals;
pub mod reports;
pub mod snapshots;
pub mod taints;
pub mod test_pod;
pub mod workloads;

use std::collections::BTreeMap;

use muster_core::status::UpgradePlans;
use muster_core::types::{Known, NodeReady, brief, url_encoded};
use muster_sys::edge::clock;
use muster_sys::edge::http::{HttpError, HttpResponse};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

pub use self::client::{DataDirectory, KubeApi, KubeReader};
use self::objects::node::{Node, Taint};
use self::objects::{List, Object, Refusal};

/// The annotation in which a k3s server publishes the hash of its encryption keys for Secrets.
pub const ENCRYPTION_HASH: &str = "k3s.io/encryption-config-hash";
/// The size limit for a page of 50 Nodes, of some ten kilobytes each. Other small reads use it, too.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// Nodes per request, to keep memory small.
const PAGE_SIZE: usize = 50;
/// Most pages that are read: 150,000 pods, the size Kubernetes itself is tested to.
const MAX_PAGES: usize = 3_000;
const MAX_MESSAGE_CHARS: usize = 300;

/// Annotation with the etcd member name of a server.
pub const ETCD_NAME: &str = "etcd.k3s.cattle.io/node-name";
pub const ETCD_ADDRESS: &str = "etcd.k3s.cattle.io/node-address";
/// The annotation that makes k3s remove a Node's etcd member.
pub const ETCD_REMOVAL: &str = "etcd.k3s.cattle.io/remove";
/// Annotations with the flags and the variables of a node's k3s, as JSON.
pub const NODE_ARGUMENTS: &str = "k3s.io/node-args";
pub const NODE_ENVIRONMENT: &str = "k3s.io/node-env";
/// Annotations with the addresses between which flannel carries pods' packets.
pub const FLANNEL_ADDRESSES: [&str; 2] =
    ["flannel.alpha.coreos.com/public-ip", "flannel.alpha.coreos.com/public-ipv6"];
/// k3s gives this label to a server's Node, once after each start.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";

#[derive(Debug, thiserror::Error)]
pub enum KubeError {
    /// No complete response. A write or a deletion may or may not have been accepted.
    #[error("the API did not answer")]
    Http(#[from] HttpError),
    /// An answer with a status that is not success; nothing changed.
    #[error("the API answered {status} to {what}: {message}")]
    Status { what: String, status: u16, message: String },
    /// A response that does not have the API's format.
    #[error("the API's answer to {what} cannot be read")]
    Body { what: String, source: serde_json::Error },
}

/// The fields of a Node that Muster uses. Its labels and annotations may carry *orders*: instructions
/// to the machine, such as to reboot or to become a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Node")]
pub struct NodeInfo {
    pub name: String,
    /// The uid, which distinguishes a node from another one that later took its name.
    pub uid: String,
    pub resource_version: String,
    /// When it registered, in UTC.
    pub created_at: Option<String>,
    /// The Ready condition; absent when no kubelet has written one.
    pub ready: Known<NodeReady>,
    /// Roles from its labels, sorted: `control-plane`, `etcd`, ...
    pub roles: Vec<String>,
    /// The addresses of type `InternalIP`.
    pub addresses: Vec<String>,
    pub etcd_member_name: Option<String>,
    pub is_being_deleted: bool,
    pub kubelet_version: Option<String>,
    /// The boot of its machine in which its kubelet last reported.
    pub boot_id: Option<String>,
    /// When its kubelet last wrote the Ready condition, in UTC by that machine's clock.
    pub reported_at: Option<String>,
    /// When the Ready condition last changed its value, in seconds since 1970.
    pub ready_changed_unix: Option<i64>,
    /// The kubelet's own reason, if it reports that the Node is not Ready.
    pub not_ready_message: Option<String>,
    pub pod_cidrs: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Muster's own annotations, k3s's about its etcd member, keys and flags, and flannel's addresses.
    pub annotations: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    pub has_attached_volumes: bool,
    /// Whether orders were left out of its labels and annotations, because an agent could have written them.
    pub has_ignored_orders: bool,
    /// Whether one of the ignored orders is the order to become a server.
    pub has_ignored_promotion: bool,
}

impl NodeInfo {
    /// Whether a k3s server runs there. A server without its own etcd has only the role `control-plane`.
    pub fn is_server(&self) -> bool {
        self.roles.iter().any(|role| role == "etcd" || role == "control-plane")
    }

    /// Whether Kubernetes was told to free its pods and volumes.
    pub fn is_out_of_service(&self) -> bool {
        self.taints.iter().any(|taint| taint.key == muster_core::types::labels::OUT_OF_SERVICE)
    }
}

impl From<Node> for NodeInfo {
    fn from(node: Node) -> Self {
        let condition = node.status.conditions.find("Ready");
        let reported_at = condition.and_then(|condition| condition.reported.clone());
        let ready_changed_unix =
            condition.and_then(|condition| clock::parse_utc(condition.changed.as_ref()?));
        let ready = match condition {
            None => Known::Absent,
            Some(condition) => Known::Yes(match condition.status.as_str() {
                "True" => NodeReady::Ready,
                "False" => NodeReady::NotReady,
                _ => NodeReady::Unheard(condition.reason.as_deref().map(brief).unwrap_or_default().into()),
            }),
        };
        let not_ready_message = condition.filter(|condition| condition.status == "False").map(|condition| {
            let message = condition.message.as_deref().unwrap_or_default();
            message.chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect()
        });

        let annotations = node.metadata.annotations;
        let labels = node.metadata.labels;
        let internal = node.status.addresses.into_iter().filter(|address| address.kind == "InternalIP");
        let is_used_annotation = |key: &str| {
            key.starts_with("muster.internal/")
                || key.starts_with("etcd.k3s.cattle.io/")
                || key == ENCRYPTION_HASH
                || key == muster_core::types::labels::SCALE_DOWN_DISABLED
                || FLANNEL_ADDRESSES.contains(&key)
                || [NODE_ARGUMENTS, NODE_ENVIRONMENT].contains(&key)
        };
        Self {
            name: node.metadata.name,
            uid: node.metadata.uid,
            resource_version: node.metadata.resource_version,
            created_at: node.metadata.creation_timestamp,
            ready,
            roles: labels.keys().filter_map(|key| key.strip_prefix(ROLE_PREFIX).map(str::to_owned)).collect(),
            addresses: internal.map(|address| address.address).collect(),
            etcd_member_name: annotations.get(ETCD_NAME).cloned(),
            is_being_deleted: node.metadata.deletion_timestamp.is_some(),
            kubelet_version: node.status.node_info.kubelet_version,
            boot_id: node.status.node_info.boot_id,
            reported_at,
            ready_changed_unix,
            not_ready_message,
            pod_cidrs: node.spec.pod_networks,
            taints: node.spec.taints,
            has_attached_volumes: !node.status.volumes_attached.is_empty(),
            annotations: annotations.into_iter().filter(|(key, _)| is_used_annotation(key)).collect(),
            labels,
            has_ignored_orders: false,
            has_ignored_promotion: false,
        }
    }
}

impl KubeReader<'_> {
    /// Reads an object or a list that must exist.
    pub async fn read<T: DeserializeOwned>(
        &self,
        path: &str,
        max_bytes: usize,
        what: &str,
    ) -> Result<T, KubeError> {
        self.read_with(path, max_bytes, what, |body| serde_json::from_slice(body)).await
    }

    async fn read_with<T>(
        &self,
        path: &str,
        max_bytes: usize,
        what: &str,
        parse: fn(&[u8]) -> serde_json::Result<T>,
    ) -> Result<T, KubeError> {
        let answer = self.get(path, max_bytes).await?;
        if answer.status != 200 {
            return Err(refused(what, &answer));
        }
        parse(&answer.body).map_err(|source| KubeError::Body { what: what.to_owned(), source })
    }

    /// Reads an object; absent only when the API says that there is none.
    async fn find<T: DeserializeOwned>(&self, path: &str, max_bytes: usize, what: String) -> Known<T> {
        match self.get(path, max_bytes).await {
            Ok(answer) if answer.status == 200 => {
                Known::of_result(what, serde_json::from_slice(&answer.body))
            }
            Ok(answer) if answer.status == 404 && says_not_found(&answer.body) => Known::Absent,
            Ok(answer) => {
                Known::unknown(what, format!("the API answered {}: {}", answer.status, message(&answer)))
            }
            Err(error) => Known::unknown(what, error.to_string()),
        }
    }

    async fn read_object<T: DeserializeOwned>(&self, path: &str) -> Result<T, KubeError> {
        self.read(path, PAGE_BYTES, path).await
    }

    async fn read_items<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, KubeError> {
        self.read_object(path).await.map(|list: List<T>| list.items)
    }

    /// `None` if the API knows no such object, or no such kind.
    async fn find_object<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, KubeError> {
        match self.read_object(path).await {
            Err(KubeError::Status { status: 404, .. }) => Ok(None),
            object => object.map(Some),
        }
    }

    /// `/readyz`: false if the API answered with a status other than 200, absent if nothing listens.
    pub async fn ready(&self) -> Known<bool> {
        match self.get("/readyz", 64 * 1024).await {
            Ok(answer) if answer.status == 401 || answer.status == 403 => {
                Known::unknown("/readyz", format!("{} to this node's certificate", answer.status))
            }
            Ok(answer) => Known::Yes(answer.status == 200),
            Err(HttpError::Refused { .. }) => Known::Absent,
            Err(error) => Known::unknown("/readyz", error.to_string()),
        }
    }

    /// How many objects a list holds; absent when nothing listens.
    pub async fn count(&self, path: &str) -> Known<usize> {
        match self.get(path, 8 * PAGE_BYTES).await {
            Ok(answer) if answer.status == 200 => {
                let list = serde_json::from_slice::<List<IgnoredAny>>(&answer.body);
                let list = Known::of_result(path.to_owned(), list);
                list.map(|list| list.items.len() + list.metadata.remaining_item_count)
            }
            Ok(answer) => Known::unknown(path.to_owned(), format!("the API answered {}", answer.status)),
            Err(HttpError::Refused { .. }) => Known::Absent,
            Err(error) => Known::unknown(path.to_owned(), error.to_string()),
        }
    }

    /// Who manages system-upgrade-controller's Plans. `None` without Plans, or without that controller.
    pub async fn find_upgrade_plans(&self) -> Result<Option<UpgradePlans>, KubeError> {
        let list: Option<List<Object>> =
            self.find_object("/apis/upgrade.cattle.io/v1/plans?limit=50").await?;
        let plans = list.map(|list| list.items).unwrap_or_default();

        if plans.iter().any(|plan| plan.metadata.label("rancher-managed").is_some()) {
            return Ok(Some(UpgradePlans::Rancher));
        }
        Ok((!plans.is_empty()).then_some(UpgradePlans::Other))
    }

    /// A Node as the API stores it. Its orders are not verified, and may be forged.
    async fn node_as_written(&self, name: &str) -> Known<NodeInfo> {
        self.find(&format!("/api/v1/nodes/{name}"), 1024 * 1024, format!("node {name}")).await
    }

    /// All Nodes, or those that match a label selector. Needs the admin certificate, because not every release
    /// lets a kubelet list Nodes. Their orders may be forged, so code that obeys orders uses [`Self::nodes`].
    ///
    /// # Errors
    /// When a page is missing. No partial list is returned.
    pub async fn nodes_as_written(&self, selector: &str) -> Result<Vec<NodeInfo>, KubeError> {
        let mut first_page_path = format!("/api/v1/nodes?limit={PAGE_SIZE}");
        if !selector.is_empty() {
            first_page_path = format!("{first_page_path}&labelSelector={}", url_encoded(selector));
        }
        self.read_pages(&first_page_path, "the list of nodes").await
    }

    /// All objects of a collection that may be large.
    async fn read_all<T: DeserializeOwned>(&self, collection: &str) -> Result<Vec<T>, KubeError> {
        self.read_pages(&format!("{collection}?limit={PAGE_SIZE}"), collection).await
    }

    async fn read_pages<T: DeserializeOwned>(
        &self,
        first_page_path: &str,
        what: &str,
    ) -> Result<Vec<T>, KubeError> {
        let mut items = Vec::new();
        let mut path = first_page_path.to_owned();
        for _ in 0..MAX_PAGES {
            let (page, continue_token) = self.read_with(&path, PAGE_BYTES, what, read_page::<T>).await?;
            items.extend(page);
            let Some(continue_token) = continue_token else { return Ok(items) };
            path = format!("{first_page_path}&continue={continue_token}");
        }
        let message = format!("more than {MAX_PAGES} pages");
        Err(KubeError::Status { what: what.to_owned(), status: 200, message })
    }
}

impl KubeApi<'_> {
    /// Deletes a Node if it still has this uid, and returns whether it existed. For a server, k3s then removes the
    /// etcd member and the node password. First, the Node's local volumes are changed so that pods do not start on
    /// empty directories if another machine takes the name.
    ///
    /// # Errors
    /// When the API refused (409: another node has the name now), or when the outcome is unknown.
    pub async fn delete_node(&self, name: &str, uid: &str) -> Result<bool, KubeError> {
        self.require_directories(name).await;
        self.delete(&format!("/api/v1/nodes/{name}"), uid, &format!("the deletion of node {name}")).await
    }

    /// Deletes the object at a path if it has this uid. Returns whether it existed.
    pub async fn delete(&self, path: &str, uid: &str, what: &str) -> Result<bool, KubeError> {
        let body = serde_json::json!({
            "kind": "DeleteOptions", "apiVersion": "v1", "preconditions": { "uid": uid }
        });
        let answer = self.send_delete(path, &body, 1024 * 1024).await?;
        match answer.status {
            200 | 202 => Ok(true),
            404 if says_not_found(&answer.body) => Ok(false),
            _ => Err(refused(what, &answer)),
        }
    }
}

/// Parses a page of nodes and the query token for the next page, if any.
pub fn read_page<T: DeserializeOwned>(body: &[u8]) -> serde_json::Result<(Vec<T>, Option<String>)> {
    let List { items, metadata } = serde_json::from_slice(body)?;
    Ok((items, metadata.next_page().map(url_encoded)))
}

pub fn refused(what: &str, answer: &HttpResponse) -> KubeError {
    KubeError::Status { what: what.to_owned(), status: answer.status, message: message(answer) }
}

/// Whether the body of a 404 comes from the API itself, and not from a stub listener or a proxy in front of it.
pub fn says_not_found(body: &[u8]) -> bool {
    Refusal::parse(body).reason.as_deref() == Some("NotFound")
}

fn message(answer: &HttpResponse) -> String {
    Refusal::parse(&answer.body).message.as_deref().map_or_else(|| answer.excerpt(), brief)
}
