//! Finds the workloads that give a worker an administrator's rights. A kubelet can get the token of every pod on its
//! Node, so a worker has the rights of every pod that can be scheduled there.

use std::collections::BTreeMap;

use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role as NamespacedRole, RoleBinding, RoleRef, Subject,
};

use super::confinement::{self, Subjects};
use crate::NodeInfo;
use crate::objects::pod::Pod;
use crate::prelude::*;

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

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

/// A Role or a ClusterRole.
struct Role {
    metadata: ObjectMeta,
    rules: Option<Vec<PolicyRule>>,
}

/// A rule for objects of certain names does not count.
fn grants(rule: &PolicyRule, (_, groups, resources, verbs): &Right) -> bool {
    let covers = |granted: &[String], wanted: &[&str]| {
        granted.iter().any(|word| word == "*" || wanted.contains(&word.as_str()))
    };
    rule.resource_names.as_ref().is_none_or(Vec::is_empty)
        && covers(rule.api_groups.as_deref().unwrap_or_default(), groups)
        && covers(rule.resources.as_deref().unwrap_or_default(), resources)
        && covers(&rule.verbs, verbs)
}

/// A RoleBinding or a ClusterRoleBinding.
struct Binding {
    metadata: ObjectMeta,
    role_ref: RoleRef,
    subjects: Option<Vec<Subject>>,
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
        role.metadata.name() == self.role_ref.name && is_cluster_role == (self.role_ref.kind == "ClusterRole")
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

        let anywhere = |right: &Right| rules.iter().any(|(rule, _)| grants(rule, right));
        let cluster_wide =
            |right: &Right| rules.iter().any(|(rule, is_wide)| *is_wide && grants(rule, right));
        let right =
            NAMESPACED_RIGHTS.into_iter().find(anywhere).or(CLUSTER_RIGHTS.into_iter().find(cluster_wide));
        right.map(|(description, ..)| description)
    }
}

/// Whether a worker has this pod, or could get its successor. `confined` are the pods whose successors the admission
/// policy confines.
fn can_reach_worker(pod: &Pod, workers: &[NodeInfo], confined: Option<&Subjects>) -> bool {
    if workers.iter().any(|worker| pod.node_name() == Some(worker.name.as_str())) {
        return true;
    }
    let is_confined = confined.is_some_and(|subjects| subjects.include(pod)) && !confinement::is_exempt(pod);
    let scheduling = pod.scheduling();
    // Taints do not count, because a worker can register a Node without them.
    !is_confined && !pod.belongs_to_node() && workers.iter().any(|node| scheduling.could_select(node))
}

/// The name of a pod's Deployment, DaemonSet or other owner, with its namespace.
fn name_workload(pod: &Pod) -> String {
    let name = match pod.metadata.owners().first() {
        // A Deployment names a ReplicaSet `NAME-HASH`.
        Some(owner) if owner.kind == "ReplicaSet" => {
            owner.name.rsplit_once('-').map_or(&*owner.name, |(name, _)| name)
        }
        Some(owner) => owner.name.as_str(),
        None => pod.metadata.name(),
    };
    format!("{}/{name}", pod.metadata.namespace())
}

impl KubeReader<'_> {
    /// The Nodes that are not known to have the cluster token.
    pub async fn list_workers(&self) -> Result<Vec<NodeInfo>, KubeError> {
        let mut nodes = self.all_nodes_as_written().await?;
        nodes.retain(|node| !confinement::is_trusted(node));
        Ok(nodes)
    }

    /// Each workload that gives one of these workers an administrator's rights, with what its account may do.
    pub async fn find_privileged_workloads(
        &self,
        workers: &[NodeInfo],
        add_ons: &Subjects,
    ) -> Result<BTreeMap<String, &'static str>, KubeError> {
        let binding = self.get_opt(&confinement::bindings(), confinement::NAME).await?;
        let confined = binding.map(|_| add_ons);
        let to_exposed = |pod: Pod| {
            let account = pod.spec().service_account_name.clone()?;
            let namespace = pod.metadata.namespace().to_owned();
            can_reach_worker(&pod, workers, confined).then(|| (name_workload(&pod), namespace, account))
        };
        let mut exposed = self.list_reduced(&Collection::all(), &ListParams::default(), to_exposed).await?;
        exposed.dedup();

        let mut found = BTreeMap::new();
        if exposed.is_empty() {
            return Ok(found);
        }
        let permissions = self.read_permissions().await?;
        for (workload, namespace, account) in exposed {
            if let Some(right) = permissions.find_right(&namespace, &account) {
                found.insert(workload, right);
            }
        }
        Ok(found)
    }

    async fn read_permissions(&self) -> Result<Permissions, KubeError> {
        let all = ListParams::default();
        let mut permissions = Permissions::default();
        for ClusterRole { metadata, rules, .. } in self.list(&Collection::all(), &all).await? {
            permissions.roles.push(Role { metadata, rules });
        }
        for NamespacedRole { metadata, rules } in self.list(&Collection::in_system(), &all).await? {
            permissions.roles.push(Role { metadata, rules });
        }
        for ClusterRoleBinding { metadata, role_ref, subjects } in self.list(&Collection::all(), &all).await?
        {
            permissions.bindings.push(Binding { metadata, role_ref, subjects });
        }
        for RoleBinding { metadata, role_ref, subjects } in self.list(&Collection::in_system(), &all).await? {
            permissions.bindings.push(Binding { metadata, role_ref, subjects });
        }
        Ok(permissions)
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
        let ClusterRole { metadata, rules, .. } = stored(json!({ "rules": [rule] }));
        let role = Role { metadata: ObjectMeta { namespace: None, ..metadata }, rules };
        let RoleBinding { mut metadata, role_ref, subjects } = stored(json!({
            "roleRef": { "kind": "ClusterRole", "name": "test" },
            "subjects": [{ "kind": "ServiceAccount", "namespace": "shop", "name": "app" }],
        }));
        metadata.namespace = namespace.map(str::to_owned);
        let binding = Binding { metadata, role_ref, subjects };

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
