//! Admission of a write to a Node: Kubernetes's NodeRestriction, and the rules of Muster's policy.
//!
//! The stand-in evaluates no CEL. While that policy is bound, these functions stand in for its rules, and the
//! scenario `forged-orders` holds them and a real k3s to the same cases.

use std::collections::BTreeSet;

use serde_json::Value;

use super::resources::{POLICIES, POLICY_BINDINGS};
use super::{Failure, objects};
use crate::store::Store;

const POLICY: &str = "muster-node-protection";
const CONTROLLER: &str = "system:k3s-controller";
/// The labels of Kubernetes's own that a kubelet may set.
const KUBELET_LABELS: [&str; 11] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "node.kubernetes.io/instance-type",
];

pub struct NodeAdmission<'a> {
    user: &'a str,
    is_dry_run: bool,
    /// The rules of Muster's policy, if it is bound and concerns this request.
    rules: Option<Value>,
}

impl<'a> NodeAdmission<'a> {
    /// # Errors
    /// A failure of the store.
    pub async fn load(store: &Store, user: &'a str, is_dry_run: bool) -> Result<Self, Failure> {
        let mut admission = Self { user, is_dry_run, rules: None };
        if !is_dry_run && user != CONTROLLER && !user.starts_with("system:node:") {
            return Ok(admission);
        }

        let binding = objects::get(store, &POLICY_BINDINGS, "", POLICY).await;
        match binding.and(objects::get(store, &POLICIES, "", POLICY).await) {
            Ok(policy) => admission.rules = Some(policy["spec"]["validations"].clone()),
            Err(failure) if failure.code == 404 => {}
            Err(failure) => return Err(failure),
        }
        Ok(admission)
    }

    /// `old` is null for a new Node.
    ///
    /// # Errors
    /// 403.
    pub fn admit(&self, old: &Value, new: &Value) -> Result<(), Failure> {
        let name = new["metadata"]["name"].as_str().unwrap_or_default();
        let refuse =
            |cause: String| Err(Failure::new(403, format!("nodes \"{name}\" is forbidden: {cause}")));

        let is_kubelet = self.user.starts_with("system:node:");
        if is_kubelet && let Some(part) = find_restricted_part(old, new) {
            return refuse(format!("node \"{name}\" is not allowed to modify {part}"));
        }

        let Some(rules) = &self.rules else { return Ok(()) };
        let is_broken = [
            self.is_dry_run && !new["metadata"]["annotations"]["muster.internal/probe"].is_null(),
            self.user == CONTROLLER && !is_flannels_change(old, new),
            is_kubelet && !is_kubelets_change(old, new),
        ];
        let Some(rule) = is_broken.iter().position(|is_broken| *is_broken) else { return Ok(()) };
        let message = rules[rule]["message"].as_str().unwrap_or_default();
        refuse(format!(
            "ValidatingAdmissionPolicy '{POLICY}' with binding '{POLICY}' denied request: {message}"
        ))
    }
}

/// The keys that differ between the maps at this JSON pointer.
fn list_changed<'a>(old: &'a Value, new: &'a Value, pointer: &str) -> BTreeSet<&'a str> {
    let [old, new] = [old, new].map(|node| node.pointer(pointer).unwrap_or(&Value::Null));
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
    keys.filter(|key| old[*key] != new[*key]).map(String::as_str).collect()
}

fn find_restricted_part(old: &Value, new: &Value) -> Option<String> {
    if !old.is_null() && old["spec"]["taints"] != new["spec"]["taints"] {
        return Some("taints".to_owned());
    }
    if !old.is_null() && old["metadata"]["ownerReferences"] != new["metadata"]["ownerReferences"] {
        return Some("ownerReferences".to_owned());
    }
    let label =
        list_changed(old, new, "/metadata/labels").into_iter().find(|key| is_restricted_label(key))?;
    Some(format!("labels: {label}"))
}

fn is_restricted_label(key: &str) -> bool {
    let Some((prefix, _)) = key.split_once('/') else { return false };
    let is_in = |domain: &str| prefix == domain || prefix.ends_with(&format!(".{domain}"));
    let is_kubelets =
        KUBELET_LABELS.contains(&key) || is_in("node.kubernetes.io") || is_in("kubelet.kubernetes.io");
    (is_in("kubernetes.io") || is_in("k8s.io")) && !is_kubelets
}

fn is_flannels_change(old: &Value, new: &Value) -> bool {
    let list_other_conditions = |node: &Value| {
        let mut conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.retain(|one| one["type"] != "NetworkUnavailable" || one["status"] != "False");
        conditions
    };
    let changed = |pointer| list_changed(old, new, pointer);

    changed("/metadata").iter().all(|key| *key == "annotations")
        && changed("/metadata/annotations").iter().all(|key| key.starts_with("flannel.alpha.coreos.com/"))
        && changed("/status").iter().all(|key| *key == "conditions")
        && list_other_conditions(old) == list_other_conditions(new)
}

fn is_kubelets_change(old: &Value, new: &Value) -> bool {
    let is_reserved_label =
        |key: &&str| key.starts_with("muster.internal/") && *key != "muster.internal/cordoned";
    let is_reserved_annotation = |key: &&str| match key.strip_prefix("muster.internal/") {
        Some(name) => !matches!(name, "instance" | "pod-test"),
        None => key.starts_with("etcd.k3s.cattle.io/") || *key == "k3s.io/encryption-config-hash",
    };
    let changed = |pointer| list_changed(old, new, pointer);

    !changed("/metadata/labels").iter().any(is_reserved_label)
        && !changed("/metadata/annotations").iter().any(is_reserved_annotation)
        && !changed("/metadata").iter().any(|key| matches!(*key, "finalizers" | "ownerReferences"))
}
