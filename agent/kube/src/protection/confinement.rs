//! The MutatingAdmissionPolicy that confines the pods of k3s's privileged add-ons to machines with the cluster token.
//! It changes pods, and not their owners, because a `HelmChart` has no field for its job's node selector, and because
//! the owners belong to k3s, Helm and the user.
//!
//! The API server evaluates the CEL for new pods. The function next to each expression answers the same question for
//! a stored pod.

use k8s_openapi::api::admissionregistration::v1::{MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding};
use muster_core::types::labels::CLUSTER_TOKEN;
use serde_json::{Value, json};

use crate::objects::pod::Pod;
use crate::objects::taint::Taint;
use crate::prelude::*;
use crate::{CONTROL_PLANE, NodeInfo};

pub const NAME: &str = "muster-add-on-placement";
/// The label with which k3s names the `HelmChart` of a job's pod.
pub const CHART_LABEL: &str = "helmcharts.helm.cattle.io/chart";
pub const LOCAL_PATH_ACCOUNT: &str = "local-path-provisioner-service-account";
pub const TRAEFIK_ACCOUNT: &str = "traefik";
/// A kubelet can set neither of these labels, and `muster-node-protection` keeps an agent's other credentials from it.
const TRUSTED_LABELS: [&str; 2] = [CONTROL_PLANE, CLUSTER_TOKEN];

pub fn policies() -> Collection<Value> {
    Collection::<MutatingAdmissionPolicy>::all().read_as()
}

pub fn bindings() -> Collection<Value> {
    Collection::<MutatingAdmissionPolicyBinding>::all().read_as()
}

/// Whether the Node's machine has the cluster token.
pub(super) fn is_trusted(node: &NodeInfo) -> bool {
    TRUSTED_LABELS.iter().any(|key| node.labels.contains_key(*key))
}

/// Whether the policy has given this pod its node affinity.
pub fn is_confined(pod: &Pod) -> bool {
    pod.scheduling().requires_label(CLUSTER_TOKEN)
}

/// The pods that the policy is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subjects {
    /// Their service accounts in `kube-system`. Helm jobs count in addition, in every namespace.
    pub accounts: Vec<&'static str>,
}

impl Subjects {
    /// `disabled` is `k3s.disable`. A disabled add-on's account can only be that of the user's own installation.
    pub fn without(disabled: &[String]) -> Self {
        let all = [("local-storage", LOCAL_PATH_ACCOUNT), ("traefik", TRAEFIK_ACCOUNT)];
        let enabled = all.into_iter().filter(|(add_on, _)| !disabled.iter().any(|name| name == add_on));
        Self { accounts: enabled.map(|(_, account)| account).collect() }
    }

    fn to_cel(&self) -> String {
        let account = "object.spec.?serviceAccountName.orValue('')";
        format!(
            "request.namespace == 'kube-system' && {account} in {}
  || {account}.startsWith('helm-') && '{CHART_LABEL}' in object.metadata.?labels.orValue({{}})",
            json!(self.accounts)
        )
    }

    pub fn include(&self, pod: &Pod) -> bool {
        let account = pod.service_account();
        (pod.metadata.namespace() == "kube-system" && self.accounts.contains(&account))
            || (account.starts_with("helm-") && pod.metadata.label(CHART_LABEL).is_some())
    }
}

/// Whether a pod says itself where it runs, as the pods of a DaemonSet and of a bootstrap chart do, too. A second
/// requirement could leave it without a Node.
const IS_PLACED: &str = "has(object.spec.nodeName)
  || object.spec.?nodeSelector.orValue({}).exists(key, key != 'kubernetes.io/os')
  || object.spec.?affinity.?nodeAffinity.?requiredDuringSchedulingIgnoredDuringExecution.hasValue()";

/// Whether a pod's data or clients may be bound to the machine on which it ran before. It then only prefers the
/// trusted machines.
const IS_TIED: &str = "object.spec.?hostNetwork.orValue(false)
  || object.spec.?volumes.orValue([]).exists(volume, has(volume.persistentVolumeClaim) || has(volume.hostPath))
  || object.spec.containers.exists(container, container.?ports.orValue([]).exists(port, has(port.hostPort)))";

/// Whether a user's choice keeps the policy from confining this pod, as `IS_PLACED` and `IS_TIED` say. A stored pod
/// does not show who has set its `nodeName`.
pub fn is_exempt(pod: &Pod) -> bool {
    let mut ports = pod.spec().containers.iter().flat_map(|container| container.ports.iter().flatten());
    let is_tied = pod.uses_host_network()
        || pod.list_claims().next().is_some()
        || pod.list_volumes().any(|volume| volume.host_path.is_some())
        || ports.any(|port| port.host_port.is_some());
    !is_confined(pod) && (is_tied || pod.scheduling().chooses_nodes())
}

/// A toleration for every effect of a taint, because Muster may strengthen the effect later.
pub fn build_toleration(taint: &Taint) -> Value {
    match &taint.value {
        Some(value) => json!({ "key": taint.key, "operator": "Equal", "value": value }),
        None => json!({ "key": taint.key, "operator": "Exists" }),
    }
}

/// JSON as a CEL literal. The values of a CEL map or list must have one type, so each becomes a `dyn`.
fn to_cel(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().map(|(key, field)| format!("{}: dyn({})", json!(key), to_cel(field)));
            format!("{{{}}}", Vec::from_iter(fields).join(", "))
        }
        Value::Array(items) => {
            format!(
                "[{}]",
                Vec::from_iter(items.iter().map(|item| format!("dyn({})", to_cel(item)))).join(", ")
            )
        }
        scalar => scalar.to_string(),
    }
}

/// CEL for a list with one patch that sets the field at `path` below the pod's spec.
fn set(path: &str, value: &Value) -> String {
    format!("[JSONPatch{{op: 'add', path: '/spec/{path}', value: {}}}]", to_cel(value))
}

/// As `set`, unless the pod has that field.
fn set_if_missing(path: &str, value: &Value) -> String {
    format!("(object.spec.?{}.hasValue() ? [] : {})", path.replace('/', ".?"), set(path, value))
}

fn build_placement(server_taints: &[Taint]) -> String {
    let terms =
        TRUSTED_LABELS.map(|key| json!({ "matchExpressions": [{ "key": key, "operator": "Exists" }] }));
    let required = "affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution";
    let preferred = "affinity/nodeAffinity/preferredDuringSchedulingIgnoredDuringExecution";
    let preferences = terms.clone().map(|term| json!({ "weight": 100, "preference": term }));

    // The first two are those of k3s's other add-ons.
    let mut tolerations = vec![
        json!({ "key": "CriticalAddonsOnly", "operator": "Exists" }),
        json!({ "key": CONTROL_PLANE, "operator": "Exists", "effect": "NoSchedule" }),
    ];
    tolerations.extend(server_taints.iter().map(build_toleration));

    let patches = [
        set_if_missing("affinity", &json!({})),
        set_if_missing("affinity/nodeAffinity", &json!({})),
        format!(
            "(variables.isTied ? {} : {})",
            set_if_missing(preferred, &json!(preferences)),
            set(required, &json!({ "nodeSelectorTerms": terms }))
        ),
        set_if_missing("tolerations", &json!([])),
        format!(
            "{}.filter(wanted, !(wanted in object.spec.?tolerations.orValue([])))
    .map(wanted, JSONPatch{{op: 'add', path: '/spec/tolerations/-', value: wanted}})",
            to_cel(&json!(tolerations))
        ),
    ];
    format!("variables.isPlaced ? [] : {}", patches.join("\n  + "))
}

/// local-path-provisioner makes and deletes each volume with a helper pod on the volume's Node. It gives that pod its
/// own service account, although the pod never calls the API.
fn build_helper_account() -> String {
    let account = json!("default");
    format!(
        "request.userInfo.username != 'system:serviceaccount:kube-system:{LOCAL_PATH_ACCOUNT}' ? [] : {} + {}",
        set("serviceAccountName", &account),
        set("serviceAccount", &account)
    )
}

pub fn build_policy(subjects: &Subjects, server_taints: &[Taint]) -> Value {
    let mutations = [build_placement(server_taints), build_helper_account()]
        .map(|expression| json!({ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } }));
    let pods =
        json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"] });

    let spec = json!({
        "failurePolicy": "Fail",
        "reinvocationPolicy": "Never",
        "matchConstraints": { "resourceRules": [pods] },
        "matchConditions": [{ "name": "subjects", "expression": subjects.to_cel() }],
        "variables": [{ "name": "isPlaced", "expression": IS_PLACED }, { "name": "isTied", "expression": IS_TIED }],
        "mutations": mutations,
    });
    build_object("MutatingAdmissionPolicy", spec)
}

pub fn build_binding() -> Value {
    build_object("MutatingAdmissionPolicyBinding", json!({ "policyName": NAME }))
}

fn build_object(kind: &str, spec: Value) -> Value {
    json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": { "name": NAME }, "spec": spec })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::testing::stored;

    #[test]
    fn a_pod_is_exempt_if_its_user_has_tied_it_to_machines() {
        let requiring = |key: &str| {
            let terms = json!([{ "matchExpressions": [{ "key": key, "operator": "Exists" }] }]);
            let required =
                json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } });
            json!({ "affinity": { "nodeAffinity": required } })
        };
        for (spec, expected) in [
            (json!({ "nodeSelector": { "kubernetes.io/os": "linux" }, "nodeName": "a" }), false),
            (json!({ "containers": [{ "ports": [{ "containerPort": 80 }] }] }), false),
            (requiring(CLUSTER_TOKEN), false),
            (requiring("ingress"), true),
            (json!({ "nodeSelector": { "ingress": "true" } }), true),
            (json!({ "containers": [{ "ports": [{ "hostPort": 80 }] }] }), true),
            (json!({ "volumes": [{ "persistentVolumeClaim": { "claimName": "acme" } }] }), true),
            (json!({ "volumes": [{ "hostPath": { "path": "/acme" } }] }), true),
        ] {
            assert_eq!(is_exempt(&stored(json!({ "spec": spec }))), expected, "{spec}");
        }
    }

    #[test]
    fn a_users_own_traefik_is_no_subject() {
        let traefik = |namespace: &str| {
            stored(
                json!({ "metadata": { "namespace": namespace }, "spec": { "serviceAccountName": "traefik" } }),
            )
        };
        assert!(Subjects::without(&[]).include(&traefik("kube-system")));
        assert!(!Subjects::without(&[]).include(&traefik("ingress")));
        assert!(!Subjects::without(&["traefik".to_owned()]).include(&traefik("kube-system")));
    }
}
