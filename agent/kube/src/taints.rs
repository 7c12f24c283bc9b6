//! The taints of a machine that changes its role. The kubelet applies `node-taint` only when it registers a Node,
//! and such a machine keeps its Node, with its pods.
//!
//! **A taint that Muster adds evicts no pod, and strands none.** Each gets the strongest effect that allows this.

use std::collections::BTreeMap;

use muster_config::items;
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use muster_core::k3s::K3sRole;
use serde_json::{Value, json};

use super::objects::List;
use super::objects::node::{Node, Taint};
use super::objects::pod::Pod;
use super::objects::scheduling::{PREFER_NO_SCHEDULE, Scheduling};
use super::{KubeReader, NodeInfo};

const NO_SCHEDULE: &str = "NoSchedule";
/// The weakest first.
const EFFECTS: [&str; 3] = [PREFER_NO_SCHEDULE, NO_SCHEDULE, "NoExecute"];
/// A pod that none of these Nodes would take counts as pinned.
const FIRST_NODES: &str = "/api/v1/nodes?limit=200";
const LIST_BYTES: usize = 16 * 1024 * 1024;

/// The exchange of one role's taints for those of the other.
pub struct TaintChange {
    old: Vec<Taint>,
    new: Vec<Taint>,
    tenants: Vec<Tenant>,
}

/// An application's pod on the Node, or the future pod of a local volume that is not in use.
struct Tenant {
    scheduling: Scheduling,
    /// Whether its successor could start on no other Node.
    is_pinned: bool,
}

impl KubeReader<'_> {
    /// Prepares the taints of a Node whose machine has taken this role.
    pub async fn plan_taints(
        &self,
        node: &NodeInfo,
        role: K3sRole,
        settings: &K3sSettings,
    ) -> anyhow::Result<TaintChange> {
        let mut change = TaintChange::new(role, settings);
        if change.new.iter().all(|taint| node.taints.contains(taint)) {
            return Ok(change);
        }

        let pods = self.list_pods_on(&node.name).await?;
        let claims = self.local_volumes(node).await.into_result()?.unwrap_or_default();
        let mut others: List<Node> = self.read(FIRST_NODES, LIST_BYTES, "the list of nodes").await?;
        others.items.retain(|other| other.metadata.name != node.name);
        change.tenants = list_tenants(pods, &claims, &others.items);
        Ok(change)
    }
}

fn list_tenants(pods: Vec<Pod>, local_claims: &[String], other_nodes: &[Node]) -> Vec<Tenant> {
    let mut tenants = Vec::new();
    let mut unused = local_claims.to_vec();
    for pod in pods.into_iter().filter(|pod| !pod.has_ended() && !pod.belongs_to_node()) {
        let namespace = &pod.metadata.namespace;
        let claims: Vec<String> = pod.list_claims().map(|name| format!("{namespace}/{name}")).collect();
        unused.retain(|claim| !claims.contains(claim));

        let has_local_volume = claims.iter().any(|claim| local_claims.contains(claim));
        let has_other_node = other_nodes.iter().any(|node| pod.spec.scheduling.allows(node));
        tenants
            .push(Tenant { scheduling: pod.spec.scheduling, is_pinned: has_local_volume || !has_other_node });
    }
    if !unused.is_empty() {
        tenants.push(Tenant { scheduling: Scheduling::default(), is_pinned: true });
    }
    tenants
}

impl TaintChange {
    fn new(role: K3sRole, settings: &K3sSettings) -> Self {
        let old_role = if role == K3sRole::Server { K3sRole::Agent } else { K3sRole::Server };
        Self {
            old: list_configured(old_role, settings),
            new: list_configured(role, settings),
            tenants: Vec::new(),
        }
    }

    /// Others write the list too, so the patch names the version that was read.
    pub fn build_patch(&self, node: &Node) -> Value {
        let is_configured =
            |taint: &Taint| self.new.iter().chain(&self.old).any(|one| is_form_of(taint, one));
        let mut taints: Vec<Taint> =
            node.spec.taints.iter().filter(|one| !is_configured(one)).cloned().collect();

        for wanted in &self.new {
            let taint = if node.spec.taints.contains(wanted) { wanted.clone() } else { self.weaken(wanted) };
            // The API refuses two taints with the same key and effect.
            if !taints.iter().any(|one| one.key == taint.key && one.effect == taint.effect) {
                taints.push(taint);
            }
        }
        json!({ "metadata": { "resourceVersion": node.metadata.resource_version }, "spec": { "taints": taints } })
    }

    fn weaken(&self, taint: &Taint) -> Taint {
        let with_effect = |effect| Taint::new(&taint.key, taint.value.as_deref(), effect);
        if self.tenants.iter().all(|tenant| tenant.scheduling.tolerates(taint)) {
            return taint.clone();
        }

        let no_schedule = with_effect(NO_SCHEDULE);
        let is_stranded = |tenant: &Tenant| tenant.is_pinned && !tenant.scheduling.tolerates(&no_schedule);
        if self.tenants.iter().any(is_stranded) { with_effect(PREFER_NO_SCHEDULE) } else { no_schedule }
    }
}

/// A configured taint that the Node has only with a weaker effect, and that weaker form.
pub fn find_weakened<'a>(
    node: &'a NodeInfo,
    role: K3sRole,
    settings: &K3sSettings,
) -> Option<(Taint, &'a Taint)> {
    let mut lacking =
        list_configured(role, settings).into_iter().filter(|wanted| !node.taints.contains(wanted));

    lacking.find_map(|wanted| {
        let present = node.taints.iter().find(|taint| is_weaker_form_of(taint, &wanted))?;
        Some((wanted, present))
    })
}

fn is_form_of(taint: &Taint, configured: &Taint) -> bool {
    (taint.key == configured.key && taint.effect == configured.effect) || is_weaker_form_of(taint, configured)
}

fn is_weaker_form_of(taint: &Taint, configured: &Taint) -> bool {
    let strength = |taint: &Taint| EFFECTS.iter().position(|effect| *effect == taint.effect);

    taint.key == configured.key && taint.value == configured.value && strength(taint) < strength(configured)
}

fn list_configured(role: K3sRole, settings: &K3sSettings) -> Vec<Taint> {
    let keys: &BTreeMap<String, Value> =
        if role == K3sRole::Server { &settings.server_config } else { &settings.agent_config };
    let lists = keys.iter().filter(|(key, _)| plain_key(key) == "node-taint").map(|(_, value)| value);
    lists
        .flat_map(items)
        .filter_map(Value::as_str)
        .flat_map(|text| text.split(','))
        .filter_map(parse)
        .collect()
}

/// `key=value:Effect` or `key:Effect`. The API omits an empty value.
fn parse(text: &str) -> Option<Taint> {
    let (name, effect) = text.trim().rsplit_once(':')?;
    let (key, value) = name.split_once('=').unwrap_or((name, ""));
    Some(Taint::new(key, Some(value).filter(|value| !value.is_empty()), effect))
}

#[cfg(test)]
mod tests;
