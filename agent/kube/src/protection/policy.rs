//! The ValidatingAdmissionPolicy that keeps a k3s agent from changing the labels and annotations that Muster and
//! k3s obey on a Node (orders), or the list of removed machines. `docs/development/threats.md` explains each rule.

use serde_json::{Value, json};

pub const NAME: &str = "muster-node-protection";
/// The annotation that a dry run sets, to make the policy answer with its stage.
pub const PROBE: &str = "muster.internal/probe";

/// How far the policy is installed. An agent may not read the policy, so it learns the stage from the message with
/// which the policy refuses a dry run that sets `PROBE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Nodes may still have orders from the time without the policy.
    Pending,
    InForce,
}

impl Stage {
    pub const ALL: [Self; 2] = [Self::Pending, Self::InForce];

    /// The text of the refusal. It must not change, because other versions of Muster compare it.
    pub fn message(self) -> &'static str {
        match self {
            Self::Pending => "Muster's probe: earlier orders on Nodes are being removed",
            Self::InForce => "Muster's probe: orders on Nodes are protected",
        }
    }
}

/// The requests that the policy checks. An administrator's requests for Nodes are exempt unless they are dry runs,
/// so that a bug in the policy cannot lock the administrator out.
const SUBJECTS: &str = "request.dryRun
  || request.resource.resource == 'configmaps'
  || request.userInfo.username == 'system:k3s-controller'
  || request.userInfo.username.startsWith('system:node:')
  || request.userInfo.username.startsWith('system:serviceaccount:')";

const PROBE_RULE: &str = "!request.dryRun || !('muster.internal/probe' in variables.newAnnotations)";

/// k3s's controller may change only flannel's fields. At most 32 annotations keep the rules within CEL's cost
/// budget.
const CONTROLLER_RULE: &str = "request.userInfo.username != 'system:k3s-controller' || (
  variables.changedMetadata.all(k, k in ['annotations', 'managedFields', 'resourceVersion'])
  && variables.changedAnnotations.all(k, k.startsWith('flannel.alpha.coreos.com/'))
  && variables.newAnnotations.filter(k, k.startsWith('flannel.alpha.coreos.com/')).size() <= 32
  && variables.changedSpec.size() == 0
  && variables.changedStatus.all(k, k == 'conditions')
  && variables.newConditions.filter(c, c.type != 'NetworkUnavailable')
    == variables.oldConditions.filter(c, c.type != 'NetworkUnavailable')
  && variables.newConditions.all(c,
    c.type != 'NetworkUnavailable' || c.status == 'False' || c in variables.oldConditions))";

/// A kubelet may change only its own Node. NodeRestriction checks that too, but that plugin may be turned off.
const KUBELET_RULE: &str = "!request.userInfo.username.startsWith('system:node:') || (
  request.userInfo.username == 'system:node:' + object.metadata.name
  && variables.reservedLabels.all(k, k == 'muster.internal/cordoned')
  && variables.reservedAnnotations.all(k, k in ['muster.internal/instance', 'muster.internal/pod-test'])
  && !variables.changedMetadata.exists(k, k in ['finalizers', 'ownerReferences']))";

/// A service account may give orders only if it may delete Nodes, which is the greater right. Other service accounts
/// are not trusted, because a worker has the token of every DaemonSet.
const SERVICE_ACCOUNT_RULE: &str = "!request.userInfo.username.startsWith('system:serviceaccount:') || (
  variables.reservedLabels.size() == 0
  && variables.reservedAnnotations.size() == 0
  && !('ownerReferences' in variables.changedMetadata))
  || authorizer.group('').resource('nodes').check('delete').allowed()";

/// Protects the list of removed machines from add-ons, which often may write any ConfigMap in `kube-system`, and
/// whose tokens are on the workers.
const REMOVALS_RULE: &str = "request.resource.resource != 'configmaps' || request.namespace != 'kube-system'
  || authorizer.group('').resource('nodes').check('delete').allowed()";

const RESERVED_LABELS: &str = "variables.changedLabels.filter(k, k.startsWith('muster.internal/')
  || k in ['node-role.kubernetes.io/etcd', 'node-role.kubernetes.io/control-plane'])";

const RESERVED_ANNOTATIONS: &str = "variables.changedAnnotations.filter(k, k.startsWith('muster.internal/')
  || k.startsWith('etcd.k3s.cattle.io/') || k == 'k3s.io/encryption-config-hash')";

/// The maps of a Node that the rules compare: a name, the name of the parent, and the field in it.
const MAPS: [(&str, &str, &str); 5] = [
    ("Metadata", "Node", "metadata"),
    ("Spec", "Node", "spec"),
    ("Status", "Node", "status"),
    ("Labels", "Metadata", "labels"),
    ("Annotations", "Metadata", "annotations"),
];

/// The policy's CEL variables. Each of `MAPS` gets `newNAME`, `oldNAME`, and `changedNAME` with the keys that
/// differ.
fn list_variables() -> Vec<Value> {
    let mut variables = Vec::new();
    let mut define = |name: &str, expression: &str| {
        variables.push(json!({ "name": name, "expression": expression }));
    };

    for (version, object) in [("new", "object"), ("old", "oldObject")] {
        define(&format!("{version}Node"), &format!("{object} == null ? dyn({{}}) : dyn({object})"));
        for (name, parent, field) in MAPS {
            let path = format!("variables.{version}{parent}.{field}");
            define(&format!("{version}{name}"), &format!("has({path}) ? {path} : dyn({{}})"));
        }
        let path = format!("variables.{version}Status.conditions");
        define(&format!("{version}Conditions"), &format!("has({path}) ? {path} : dyn([])"));
    }
    for (name, ..) in MAPS {
        let (new, old) = (format!("variables.new{name}"), format!("variables.old{name}"));
        let changed = format!(
            "{new}.filter(k, !(k in {old}) || {old}[k] != {new}[k]) + {old}.filter(k, !(k in {new}))"
        );
        define(&format!("changed{name}"), &changed);
    }
    define("reservedLabels", RESERVED_LABELS);
    define("reservedAnnotations", RESERVED_ANNOTATIONS);
    variables
}

pub fn build_policy(stage: Stage) -> Value {
    // A refusal has only the message of the first rule that fails.
    let rules = [
        (PROBE_RULE, stage.message()),
        (CONTROLLER_RULE, "k3s's controller may change only flannel's annotations and condition"),
        (KUBELET_RULE, "a kubelet may change only its own Node, and nothing there that Muster or k3s obeys"),
        (
            SERVICE_ACCOUNT_RULE,
            "only a service account that may delete Nodes may change what Muster or k3s obeys",
        ),
        (REMOVALS_RULE, "only a user who may delete Nodes may change the record of removed machines"),
    ];
    let validations =
        rules.map(|(rule, message)| json!({ "expression": rule, "message": message, "reason": "Forbidden" }));
    let nodes = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE", "UPDATE"],
        "resources": ["nodes", "nodes/status"],
    });
    let removals = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE", "UPDATE"],
        "resources": ["configmaps"],
        "resourceNames": [crate::removals::NAME],
    });

    let spec = json!({
        "failurePolicy": "Fail",
        "matchConstraints": { "resourceRules": [nodes, removals] },
        "matchConditions": [{ "name": "subjects", "expression": SUBJECTS }],
        "variables": list_variables(),
        "validations": validations,
    });
    build_object("ValidatingAdmissionPolicy", spec)
}

pub fn build_binding() -> Value {
    let spec = json!({ "policyName": NAME, "validationActions": ["Deny"] });
    build_object("ValidatingAdmissionPolicyBinding", spec)
}

fn build_object(kind: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": kind,
        "metadata": { "name": NAME },
        "spec": spec,
    })
}

/// Whether a stored value has every field of the wanted one. It may have more, because the API adds defaults.
pub fn contains(stored: &Value, wanted: &Value) -> bool {
    match (stored, wanted) {
        (_, Value::Object(fields)) => fields.iter().all(|(key, field)| contains(&stored[key], field)),
        (Value::Array(stored), Value::Array(wanted)) => {
            stored.len() == wanted.len()
                && stored.iter().zip(wanted).all(|(stored, wanted)| contains(stored, wanted))
        }
        _ => stored == wanted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_of_the_api_is_no_change_but_an_edited_rule_is() {
        let wanted = build_policy(Stage::InForce);
        let mut stored = wanted.clone();
        stored["spec"]["matchConstraints"]["resourceRules"][0]["scope"] = json!("*");
        assert!(contains(&stored, &wanted));
        assert!(!contains(&stored, &build_policy(Stage::Pending)));

        let mut edited = stored.clone();
        edited["spec"]["validations"][1]["expression"] = json!("true");
        assert!(!contains(&edited, &wanted));

        stored["spec"]["validations"].as_array_mut().unwrap().pop();
        assert!(!contains(&stored, &wanted));
    }
}
