//! The fields of a pod's spec that restrict it to some Nodes.

use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Toleration,
};
use muster_core::types::labels::is_reserved;

use super::Labels;
use super::taint::{PREFER_NO_SCHEDULE, Taint};
use crate::NodeInfo;

#[derive(Clone, Default, PartialEq)]
pub struct Scheduling {
    node_selector: Labels,
    /// Its required node affinity.
    required: Option<NodeSelector>,
    tolerations: Vec<Toleration>,
}

fn matches(toleration: &Toleration, taint: &Taint) -> bool {
    toleration.key.as_ref().is_none_or(|key| *key == taint.key)
        && toleration.effect.as_ref().is_none_or(|effect| *effect == taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || toleration.value == taint.value)
}

/// The operators `Gt` and `Lt` are not supported, and never match.
pub(super) fn is_met_by(requirement: &NodeSelectorRequirement, labels: &Labels) -> bool {
    let label = labels.get(&requirement.key);
    let is_listed = requirement.values.iter().flatten().any(|value| Some(value) == label);
    match requirement.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => label.is_some(),
        "DoesNotExist" => label.is_none(),
        _ => false,
    }
}

fn list_requirements(term: &NodeSelectorTerm) -> impl Iterator<Item = &NodeSelectorRequirement> {
    term.match_expressions.iter().flatten()
}

impl Scheduling {
    pub fn of(spec: &PodSpec) -> Self {
        let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        Self {
            node_selector: spec.node_selector.clone().unwrap_or_default(),
            required: affinity
                .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.clone()),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
        }
    }

    /// Whether the pod may stay on a Node with this taint. A time-limited toleration only delays the eviction.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        let is_permanent_match =
            |toleration: &Toleration| matches(toleration, taint) && toleration.toleration_seconds.is_none();
        taint.effect == PREFER_NO_SCHEDULE || self.tolerations.iter().any(is_permanent_match)
    }

    /// Whether the scheduler may use this Node. Resources and the affinity to other pods are not checked.
    pub fn allows(&self, node: &NodeInfo) -> bool {
        node.is_available() && self.fits(&node.labels, &node.taints)
    }

    /// Whether it selects a Node with these labels, and tolerates these taints.
    pub fn fits<'a>(&self, labels: &Labels, taints: impl IntoIterator<Item = &'a Taint>) -> bool {
        self.selects(labels) && taints.into_iter().all(|taint| self.tolerates(taint))
    }

    /// Whether its selector and affinity match the labels of a Node.
    fn selects(&self, labels: &Labels) -> bool {
        // A term with `matchFields` pins the pod to one Node by name, and counts as not met.
        let is_met = |term: &NodeSelectorTerm| {
            term.match_fields.as_ref().is_none_or(Vec::is_empty)
                && list_requirements(term).all(|requirement| is_met_by(requirement, labels))
        };

        self.node_selector.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.required.as_ref().is_none_or(|selector| selector.node_selector_terms.iter().any(is_met))
    }

    /// As `selects`, if the Node's kubelet gave it whichever labels it may set itself.
    pub fn could_select(&self, node: &NodeInfo) -> bool {
        let labels = &node.labels;
        let is_kubelets = |key: &str| !is_reserved(key) && !key.starts_with("muster.internal/");
        let could_meet = |term: &NodeSelectorTerm| {
            list_requirements(term).all(|rule| is_kubelets(&rule.key) || is_met_by(rule, labels))
        };

        self.node_selector.iter().all(|(key, value)| is_kubelets(key) || labels.get(key) == Some(value))
            && self
                .required
                .as_ref()
                .is_none_or(|selector| selector.node_selector_terms.iter().any(could_meet))
    }

    /// Whether it requires more of a Node than its operating system.
    pub fn chooses_nodes(&self) -> bool {
        self.required.is_some() || self.node_selector.keys().any(|key| key != "kubernetes.io/os")
    }

    /// Whether a term of its required node affinity refers to this label.
    pub fn requires_label(&self, key: &str) -> bool {
        let terms = self.required.iter().flat_map(|selector| &selector.node_selector_terms);
        terms.flat_map(list_requirements).any(|requirement| requirement.key == key)
    }
}
