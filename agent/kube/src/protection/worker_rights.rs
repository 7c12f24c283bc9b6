//! Finds the workloads that give a worker an administrator's rights. A kubelet can get the token of every pod on its
//! Node, so a worker has the rights of every pod that can be scheduled there.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::add_ons::confinement::{self, Subjects};
use crate::objects::Metadata;
use crate::objects::node::Node;
use crate::objects::pod::Pod;
use crate::{KubeError, KubeReader};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
const SYSTEM_NAMESPACE: &str = "kube-system";

/// A right that leads to an administrator's: what it allows, and its API groups, resources and verbs.
type Right = (&'static str, &'static [&'static str], &'static [&'static str], &'static [&'static str]);

/// Any one of a right's resources and verbs is enough. Those on objects with a namespace also count in `kube-system`
/// alone, where k3s keeps its secrets and its privileged accounts.
const NAMESPACED_RIGHTS: [Right; 5] = [
    ("do everything", &["*"], &["*"], &["*"]),
    ("read Secrets", &[""], &["secrets"], &["get", "list", "watch"]),
    ("get tokens", &[""], &["serviceaccounts/token"], &["create"]),
    ("run commands in pods", &[""], &["pods/exec"], &["create"]),
    (
        "start pods",
        &["", "apps", "batch", "helm.cattle.io"],
        &[
            "pods",
            "deployments",
            "daemonsets",
            "statefulsets",
            "replicasets",
            "jobs",
            "cronjobs",
            "helmcharts",
        ],
        &["create", "update", "patch"],
    ),
];
const CLUSTER_RIGHTS: [Right; 5] = [
    ("grant any role", &[RBAC_GROUP], &["clusterroles"], &["bind", "escalate"]),
    ("impersonate users", &[""], &["users", "groups", "serviceaccounts"], &["impersonate"]),
    ("use every kubelet", &[""], &["nodes/proxy"], &["get", "create"]),
    ("change admission", &["admissionregistration.k8s.io"], &["mutatingwebhookconfigurations"], &["create"]),
    // `muster-node-protection` takes orders from such an account.
    ("delete Nodes", &[""], &["nodes"], &["delete"]),
];

#[derive(Deserialize)]
struct Role {
    metadata: Metadata,
    rules: Option<Vec<PolicyRule>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PolicyRule {
    api_groups: Vec<String>,
    resources: Vec<String>,
    resource_names: Vec<String>,
    verbs: Vec<String>,
}

impl PolicyRule {
    /// A rule for objects of certain names does not count.
    fn grants(&self, (_, groups, resources, verbs): &Right) -> bool {
        let covers = |granted: &[String], wanted: &[&str]| {
            granted.iter().any(|word| word == "*" || wanted.contains(&word.as_str()))
        };
        self.resource_names.is_empty()
            && covers(&self.api_groups, groups)
            && covers(&self.resources, resources)
            && covers(&self.verbs, verbs)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Binding {
    metadata: Metadata,
    role_ref: Reference,
    subjects: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    kind: String,
    name: String,
    namespace: Option<String>,
}

impl Binding {
    fn binds(&self, namespace: &str, account: &str) -> bool {
        self.subjects.iter().flatten().any(|subject| match subject.kind.as_str() {
            "ServiceAccount" => {
                let home = subject.namespace.as_ref().or(self.metadata.namespace.as_ref());
                subject.name == account && home.is_some_and(|home| home == namespace)
            }
            "User" => subject.name == format!("system:serviceaccount:{namespace}:{account}"),
            _ => {
                matches!(subject.name.as_str(), "system:authenticated" | "system:serviceaccounts")
                    || subject.name == format!("system:serviceaccounts:{namespace}")
            }
        })
    }

    fn refers_to(&self, role: &Role) -> bool {
        let is_cluster_role = role.metadata.namespace.is_none();
        role.metadata.name == self.role_ref.name && is_cluster_role == (self.role_ref.kind == "ClusterRole")
    }
}

/// The roles and bindings of the whole cluster, and those of `kube-system`.
#[derive(Default)]
struct Permissions {
    roles: Vec<Role>,
    bindings: Vec<Binding>,
}

impl Permissions {
    /// The first of the dangerous rights that a service account has.
    fn find_right(&self, namespace: &str, account: &str) -> Option<&'static str> {
        let mut rules = Vec::new();
        for binding in self.bindings.iter().filter(|binding| binding.binds(namespace, account)) {
            let roles = self.roles.iter().filter(|role| binding.refers_to(role));
            let is_cluster_wide = binding.metadata.namespace.is_none();
            rules.extend(
                roles.flat_map(|role| role.rules.iter().flatten()).map(|rule| (rule, is_cluster_wide)),
            );
        }

        let anywhere = |right: &Right| rules.iter().any(|(rule, _)| rule.grants(right));
        let cluster_wide = |right: &Right| rules.iter().any(|(rule, is_wide)| *is_wide && rule.grants(right));
        let right =
            NAMESPACED_RIGHTS.into_iter().find(anywhere).or(CLUSTER_RIGHTS.into_iter().find(cluster_wide));
        right.map(|(description, ..)| description)
    }
}

/// Whether a worker has this pod, or could get its successor. `confined` are the pods whose successors the admission
/// policy confines.
fn can_reach_worker(pod: &Pod, workers: &[Node], confined: Option<&Subjects>) -> bool {
    if workers.iter().any(|worker| pod.spec.node_name.as_ref() == Some(&worker.metadata.name)) {
        return true;
    }
    let is_confined = confined.is_some_and(|subjects| subjects.include(pod)) && !confinement::is_exempt(pod);
    // Taints do not count, because a worker can register a Node without them.
    !is_confined
        && !pod.belongs_to_node()
        && workers.iter().any(|node| pod.spec.scheduling.could_select(node))
}

/// The name of a pod's Deployment, DaemonSet or other owner, with its namespace.
fn name_workload(pod: &Pod) -> String {
    let name = match pod.metadata.owner_references.first() {
        // A Deployment names a ReplicaSet `NAME-HASH`.
        Some(owner) if owner.kind == "ReplicaSet" => {
            owner.name.rsplit_once('-').map_or(&*owner.name, |(name, _)| name)
        }
        Some(owner) => owner.name.as_str(),
        None => pod.metadata.name.as_str(),
    };
    format!("{}/{name}", pod.metadata.namespace)
}

impl KubeReader<'_> {
    /// The Nodes that are not known to have the cluster token.
    pub async fn list_workers(&self) -> Result<Vec<Node>, KubeError> {
        let mut nodes: Vec<Node> = self.read_all("/api/v1/nodes").await?;
        nodes.retain(|node| !confinement::is_trusted(node));
        Ok(nodes)
    }

    /// Each workload that gives one of these workers an administrator's rights, with what its account may do.
    pub async fn find_privileged_workloads(
        &self,
        workers: &[Node],
        add_ons: &Subjects,
    ) -> Result<BTreeMap<String, &'static str>, KubeError> {
        let binding: Option<serde::de::IgnoredAny> =
            self.find_object(&format!("{}/{}", confinement::BINDINGS, confinement::NAME)).await?;
        let confined = binding.map(|_| add_ons);
        let mut pods: Vec<Pod> = self.read_all("/api/v1/pods").await?;
        pods.retain(|pod| {
            pod.spec.service_account_name.is_some() && can_reach_worker(pod, workers, confined)
        });

        let mut found = BTreeMap::new();
        if pods.is_empty() {
            return Ok(found);
        }
        let mut permissions = Permissions::default();
        for prefix in [format!("{RBAC}/cluster"), format!("{RBAC}/namespaces/{SYSTEM_NAMESPACE}/")] {
            permissions.roles.extend(self.read_all::<Role>(&format!("{prefix}roles")).await?);
            permissions.bindings.extend(self.read_all::<Binding>(&format!("{prefix}rolebindings")).await?);
        }
        for pod in &pods {
            let account = pod.spec.service_account_name.as_deref().unwrap_or_default();
            if let Some(right) = permissions.find_right(&pod.metadata.namespace, account) {
                found.insert(name_workload(pod), right);
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::CONTROL_PLANE;
    use crate::objects::testing::stored;

    /// The right that a ClusterRole with one rule gives, through a binding in `namespace` or in the whole cluster.
    fn find_right(rule: Value, namespace: Option<&str>) -> Option<&'static str> {
        let mut role: Role = stored(json!({ "rules": [rule] }));
        role.metadata.namespace = None;
        let mut binding: Binding = stored(json!({
            "roleRef": { "kind": "ClusterRole", "name": "test" },
            "subjects": [{ "kind": "ServiceAccount", "namespace": "shop", "name": "app" }],
        }));
        binding.metadata.namespace = namespace.map(str::to_owned);

        let permissions = Permissions { roles: vec![role], bindings: vec![binding] };
        assert_eq!(permissions.find_right("other", "app"), None);
        permissions.find_right("shop", "app")
    }

    #[test]
    fn only_a_right_that_leads_to_an_administrators_counts() {
        let rule = |group: &str, resource: &str, verb: &str| json!({ "apiGroups": [group], "resources": [resource], "verbs": [verb] });
        let mut one_secret = rule("", "secrets", "get");
        one_secret["resourceNames"] = json!(["own"]);

        for (rule, namespace, right) in [
            (rule("*", "*", "*"), None, Some("do everything")),
            (rule("*", "*", "list"), None, Some("read Secrets")),
            (rule("", "pods", "*"), Some(SYSTEM_NAMESPACE), Some("start pods")),
            (rule("", "nodes", "delete"), None, Some("delete Nodes")),
            (rule("", "nodes", "delete"), Some(SYSTEM_NAMESPACE), None),
            (rule("", "pods", "list"), None, None),
            (rule("example.com", "*", "*"), None, None),
            (one_secret, None, None),
        ] {
            assert_eq!(find_right(rule.clone(), namespace), right, "{rule}");
        }
    }

    #[test]
    fn only_a_label_that_a_worker_cannot_set_keeps_a_pod_from_it() {
        let workers = [stored(json!({ "metadata": { "name": "worker" } }))];
        let add_ons = Subjects::without(&[]);
        let can_reach = |spec: Value, confined| {
            let pod = stored(json!({ "metadata": { "namespace": SYSTEM_NAMESPACE }, "spec": spec }));
            can_reach_worker(&pod, &workers, confined)
        };

        assert!(can_reach(json!({ "nodeName": "server" }), None));
        assert!(can_reach(json!({ "nodeSelector": { "example.com/trusted": "true" } }), None));
        assert!(!can_reach(json!({ "nodeSelector": { CONTROL_PLANE: "true" } }), None));

        let traefik_on = |node: &str| json!({ "serviceAccountName": "traefik", "nodeName": node });
        assert!(can_reach(traefik_on("server"), None));
        assert!(!can_reach(traefik_on("server"), Some(&add_ons)));
        assert!(can_reach(traefik_on("worker"), Some(&add_ons)));
    }
}
