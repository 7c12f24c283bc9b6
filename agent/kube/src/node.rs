//! What Muster keeps of a Node, and the requests for Nodes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use muster_core::types::{Known, NodeReady, brief};

use crate::objects::taint::Taint;
use crate::objects::{Object, Page, to_unix};
use crate::prelude::*;

/// The annotation in which a k3s server publishes the hash of its encryption keys for Secrets.
pub const ENCRYPTION_HASH: &str = "k3s.io/encryption-config-hash";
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
pub(crate) const ROLE_PREFIX: &str = "node-role.kubernetes.io/";
const MAX_MESSAGE_CHARS: usize = 300;

/// The fields of a Node that Muster uses. Its labels and annotations may carry *orders*: instructions
/// to the machine, such as to reboot or to become a server.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeInfo {
    pub name: String,
    /// The uid, which distinguishes a node from another one that later took its name.
    pub uid: String,
    pub resource_version: String,
    /// When it registered, in seconds since 1970.
    pub created_unix: Option<i64>,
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
    /// Whether anybody has cordoned it.
    pub is_unschedulable: bool,
    pub has_attached_volumes: bool,
    /// Whether orders were left out of its labels and annotations, because an agent could have written them.
    pub has_ignored_orders: bool,
}

/// `Taint` does not derive it, although it has only texts and a time.
impl Eq for NodeInfo {}

impl NodeInfo {
    pub fn collection() -> Collection<Self> {
        Collection::<Node>::all().read_as()
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    pub fn is_ready(&self) -> bool {
        self.ready == Known::Yes(NodeReady::Ready)
    }

    /// Whether it is Ready, and not cordoned.
    pub fn is_available(&self) -> bool {
        self.is_ready() && !self.is_unschedulable
    }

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
        let Node { metadata, spec, status } = node;
        let spec = spec.unwrap_or_default();
        let status = status.unwrap_or_default();
        let condition = status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready");
        let reported_at =
            condition.and_then(|condition| Some(condition.last_heartbeat_time.as_ref()?.0.to_string()));
        let ready_changed_unix = condition.and_then(|condition| to_unix(&condition.last_transition_time));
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

        // The API fills `nodeInfo` with empty strings until the kubelet has reported.
        let system = status.node_info.unwrap_or_default();
        let mut taints = spec.taints.unwrap_or_default();
        for taint in &mut taints {
            taint.value.take_if(|value| value.is_empty());
        }
        let annotations = metadata.annotations.unwrap_or_default();
        let labels = metadata.labels.unwrap_or_default();
        let internal = status.addresses.into_iter().flatten().filter(|address| address.type_ == "InternalIP");
        let is_used_annotation = |key: &str| {
            key.starts_with("muster.internal/")
                || key.starts_with("etcd.k3s.cattle.io/")
                || key == ENCRYPTION_HASH
                || key == muster_core::types::labels::SCALE_DOWN_DISABLED
                || FLANNEL_ADDRESSES.contains(&key)
                || [NODE_ARGUMENTS, NODE_ENVIRONMENT].contains(&key)
        };
        Self {
            name: metadata.name.unwrap_or_default(),
            uid: metadata.uid.unwrap_or_default(),
            resource_version: metadata.resource_version.unwrap_or_default(),
            created_unix: to_unix(&metadata.creation_timestamp),
            ready,
            roles: labels.keys().filter_map(|key| key.strip_prefix(ROLE_PREFIX).map(str::to_owned)).collect(),
            addresses: internal.map(|address| address.address).collect(),
            etcd_member_name: annotations.get(ETCD_NAME).cloned(),
            is_being_deleted: metadata.deletion_timestamp.is_some(),
            kubelet_version: Some(system.kubelet_version).filter(|version| !version.is_empty()),
            boot_id: Some(system.boot_id).filter(|id| !id.is_empty()),
            reported_at,
            ready_changed_unix,
            not_ready_message,
            pod_cidrs: spec.pod_cidrs.unwrap_or_default(),
            taints,
            is_unschedulable: spec.unschedulable == Some(true),
            has_attached_volumes: status.volumes_attached.is_some_and(|volumes| !volumes.is_empty()),
            annotations: annotations.into_iter().filter(|(key, _)| is_used_annotation(key)).collect(),
            labels,
            has_ignored_orders: false,
        }
    }
}

impl Object for NodeInfo {
    const PAGE_SIZE: u32 = Node::PAGE_SIZE;

    fn parse(json: &[u8]) -> serde_json::Result<Self> {
        Node::parse(json).map(Self::from)
    }

    fn parse_page(json: &[u8]) -> serde_json::Result<Page<Self>> {
        Ok(Node::parse_page(json)?.map(Self::from))
    }
}

impl KubeReader<'_> {
    /// A Node as the API stores it. Its orders are not verified, and may be forged.
    pub(crate) async fn node_as_written(&self, name: &str) -> Known<NodeInfo> {
        self.find(&NodeInfo::collection(), name).await
    }

    /// All Nodes as they are now. Needs the admin certificate, because not every release lets a kubelet list Nodes.
    /// Their orders may be forged, so code that obeys orders uses [`Self::all_nodes`].
    pub async fn all_nodes_as_written(&self) -> Result<Vec<NodeInfo>, KubeError> {
        self.list(&NodeInfo::collection(), &ListParams::default()).await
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
        self.delete(&NodeInfo::collection(), name, DeleteIf::HasUid(uid)).await
    }
}
