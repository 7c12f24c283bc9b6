//! The fields of a pod's spec that restrict it to some Nodes.

use muster_core::types::labels::is_reserved;
use serde::Deserialize;

use super::Labels;
use super::node::{Node, Taint};
use super::selector::has_labels;
use super::volume::NodeTerm;

pub const PREFER_NO_SCHEDULE: &str = "PreferNoSchedule";

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Scheduling {
    node_selector: Labels,
    affinity: Affinity,
    tolerations: Vec<Toleration>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Affinity {
    node_affinity: NodeAffinity,
}

#[derive(Clone, Default, Deserialize)]
struct NodeAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    required: Option<NodeSelector>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeSelector {
    node_selector_terms: Vec<NodeTerm>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Toleration {
    key: Option<String>,
    operator: Option<String>,
    value: Option<String>,
    effect: Option<String>,
    toleration_seconds: Option<i64>,
}

impl Toleration {
    fn matches(&self, taint: &Taint) -> bool {
        self.key.as_ref().is_none_or(|key| *key == taint.key)
            && self.effect.as_ref().is_none_or(|effect| *effect == taint.effect)
            && (self.operator.as_deref() == Some("Exists") || self.value == taint.value)
    }
}

impl Scheduling {
    /// Whether the pod may stay on a Node with this taint. A time-limited toleration only delays the eviction.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        let is_permanent_match =
            |toleration: &Toleration| toleration.matches(taint) && toleration.toleration_seconds.is_none();
        taint.effect == PREFER_NO_SCHEDULE || self.tolerations.iter().any(is_permanent_match)
    }

    /// Whether the scheduler may use this Node. Resources and the affinity to other pods are not checked.
    pub fn allows(&self, node: &Node) -> bool {
        node.is_available() && self.fits(&node.metadata.labels, &node.spec.taints)
    }

    /// Whether it selects a Node with these labels, and tolerates these taints.
    pub fn fits<'a>(&self, labels: &Labels, taints: impl IntoIterator<Item = &'a Taint>) -> bool {
        self.selects(labels) && taints.into_iter().all(|taint| self.tolerates(taint))
    }

    /// Whether its selector and affinity match the labels of a Node.
    fn selects(&self, labels: &Labels) -> bool {
        // A term with `matchFields` pins the pod to one Node by name, and counts as not met.
        let is_met = |term: &NodeTerm| {
            term.match_fields.is_empty()
                && term.match_expressions.iter().all(|requirement| requirement.is_met_by(labels))
        };
        let required = self.affinity.node_affinity.required.as_ref();

        has_labels(labels, &self.node_selector)
            && required.is_none_or(|selector| selector.node_selector_terms.iter().any(is_met))
    }

    /// As `selects`, if the Node's kubelet gave it whichever labels it may set itself.
    pub fn could_select(&self, node: &Node) -> bool {
        let labels = &node.metadata.labels;
        let is_kubelets = |key: &str| !is_reserved(key) && !key.starts_with("muster.internal/");
        let could_meet = |term: &NodeTerm| {
            term.match_expressions.iter().all(|rule| is_kubelets(&rule.key) || rule.is_met_by(labels))
        };
        let required = self.affinity.node_affinity.required.as_ref();

        self.node_selector.iter().all(|(key, value)| is_kubelets(key) || labels.get(key) == Some(value))
            && required.is_none_or(|selector| selector.node_selector_terms.iter().any(could_meet))
    }

    /// Whether it requires more of a Node than its operating system.
    pub fn chooses_nodes(&self) -> bool {
        self.affinity.node_affinity.required.is_some()
            || self.node_selector.keys().any(|key| key != "kubernetes.io/os")
    }

    /// Whether a term of its required node affinity refers to this label.
    pub fn requires_label(&self, key: &str) -> bool {
        let terms =
            self.affinity.node_affinity.required.iter().flat_map(|selector| &selector.node_selector_terms);
        terms.flat_map(|term| &term.match_expressions).any(|requirement| requirement.key == key)
    }
}

impl Node {
    /// Whether it is Ready, and not cordoned.
    pub fn is_available(&self) -> bool {
        self.status.conditions.is_ready() && !self.spec.unschedulable
    }
}
