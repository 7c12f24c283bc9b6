//! Gives a Node the labels and taints of its pools (groups of machines in Muster's settings), and of its k3s flags
//! `node-label` and `node-taint`. A kubelet applies taints only when it registers, and never removes a label. A
//! taint that would evict or strand the Node's pods (its "tenants") is "weakened": it gets a milder effect.
//!
//! **Muster removes only what it has set.** It records that in an annotation of the Node (the "record", which here is
//! not the ledger's), in the same write. A Kubernetes admission policy keeps workers from editing the record.

use muster_config::items;
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::pools::{POOL_LABEL, Pool, Pools, STARTUP_TAINT};
use muster_core::types::labels::{self, APPLIED};
use muster_core::types::zones;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::objects::taint::Taint;
use super::prelude::*;
use super::taints::{Destination, Surroundings, Tenants, parse};
use super::{NODE_ARGUMENTS, NodeInfo};

/// The most values that are read for a flag. A worker publishes its own flags, so their number needs a limit.
const MAX_FLAG_VALUES: usize = 100;

/// What Muster has set on a Node, as recorded in the annotation [`APPLIED`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Applied {
    labels: Labels,
    /// The taints as they are on the Node, so some may be weakened.
    taints: Vec<String>,
    /// The wanted form of each taint that is weakened.
    weakened: Vec<String>,
    /// The k3s flags that have been applied. `None` until k3s has published them.
    flags: Option<Flags>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Flags {
    is_server: bool,
    labels: Labels,
    taints: Vec<String>,
}

impl Applied {
    fn read(node: &NodeInfo) -> Option<Self> {
        serde_json::from_str(node.annotations.get(APPLIED)?).ok()
    }
}

/// The command line of a Node's k3s, including the flags from its configuration files.
fn read_arguments(node: &NodeInfo) -> Option<Vec<String>> {
    serde_json::from_str(node.annotations.get(NODE_ARGUMENTS)?).ok()
}

impl Flags {
    /// Parses a command line. A worker can forge its own, so reserved labels and system taints are skipped.
    fn of(arguments: &[String]) -> Self {
        let is_server = arguments.first().is_some_and(|command| command == "server");
        let mut flags = Self { is_server, ..Self::default() };
        for text in list_values(arguments, "--node-label") {
            let assignment = if text.contains('=') { text.to_owned() } else { format!("{text}=") };
            if let Ok((key, value)) = labels::parse(&assignment)
                && !labels::is_reserved(&key)
            {
                flags.labels.insert(key, value);
            }
        }
        for text in list_values(arguments, "--node-taint").filter(|text| !labels::is_system_taint(text)) {
            flags.taints.extend(parse(text).map(|taint| taint.text()));
        }
        flags
    }
}

fn list_values<'a>(arguments: &'a [String], flag: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = arguments.windows(2).filter(move |pair| pair[0] == flag);
    pairs.flat_map(|pair| pair[1].split(',')).take(MAX_FLAG_VALUES)
}

/// The pool that a machine has chosen in its settings, and has put in a label of its Node.
pub fn pool_of(node: &NodeInfo) -> Option<&str> {
    node.labels.get(POOL_LABEL).map(String::as_str)
}

/// Whether the Node has yet to get the labels and taints of its pools for the first time.
pub fn is_new(node: &NodeInfo) -> bool {
    Applied::read(node).is_none() || node.taints.iter().any(is_startup_taint)
}

/// The wanted taints that a Node has only with a weaker effect.
pub fn list_weakened(node: &NodeInfo) -> Vec<String> {
    Applied::read(node).unwrap_or_default().weakened
}

/// The labels and taints that a Node lacks, and the startup taint if it still has that, each as a phrase.
pub fn list_differences(node: &NodeInfo, pools: &Pools, pool: Option<&str>) -> Vec<String> {
    let mut wanted = pools.for_node(node.is_server(), pool);
    wanted.labels.extend(pool.map(|pool| (POOL_LABEL.to_owned(), pool.to_owned())));

    let mut differences = Vec::new();
    for (key, value) in &wanted.labels {
        if node.labels.get(key) != Some(value) {
            differences.push(format!("lacks the label {key}={value}"));
        }
    }
    let weakened = list_weakened(node);
    for taint in parse_all(&wanted.taints) {
        if !has_taint(&node.taints, &taint) && !weakened.contains(&taint.text()) {
            differences.push(format!("lacks the taint {}", taint.text()));
        }
    }
    if node.taints.iter().any(is_startup_taint) {
        differences.push(format!("still has the taint {STARTUP_TAINT}"));
    }
    differences
}

/// Whether it is the taint that keeps pods off a new Node until the Node has its pools' labels and taints.
fn is_startup_taint(taint: &Taint) -> bool {
    taint.text() == STARTUP_TAINT
}

/// Parses taints. The API allows only one for each key and effect, so later duplicates are dropped.
fn parse_all(texts: &[String]) -> Vec<Taint> {
    let mut taints: Vec<Taint> = Vec::new();
    for taint in texts.iter().filter_map(|text| parse(text)) {
        if !has_key_and_effect(&taints, &taint) {
            taints.push(taint);
        }
    }
    taints
}

fn has_key_and_effect(taints: &[Taint], taint: &Taint) -> bool {
    taints.iter().any(|other| other.key == taint.key && other.effect == taint.effect)
}

/// Computes the changes that give a Node what its pools and flags ask for.
pub struct NodeUpdate<'a> {
    node: &'a NodeInfo,
    record: Applied,
    /// The labels and taints from the pool of the Node's role and from its named pool.
    wanted: Pool,
    /// The flags that k3s has published, or else those in the record.
    flags: Option<Flags>,
    zone: Option<&'a str>,
    /// Whether the wanted state is not fully known: k3s's published flags do not match the Node's role yet, or the
    /// machine names a pool that does not exist.
    is_incomplete: bool,
}

impl<'a> NodeUpdate<'a> {
    pub fn new(node: &'a NodeInfo, pools: &Pools, zone: Option<&'a str>) -> Self {
        let mut wanted = pools.for_node(node.is_server(), pool_of(node));
        let stored_record = Applied::read(node);
        let lacks_record = stored_record.is_none();
        // Muster 0.7.0 set labels without a record, so without one the pool's labels count as Muster's.
        let mut record =
            stored_record.unwrap_or_else(|| Applied { labels: wanted.labels.clone(), ..Applied::default() });

        // A promoted server keeps the labels that it got as an agent, because the pods on its Node may select them.
        for (key, value) in pools.for_agent(pool_of(node)).labels {
            if record.labels.get(&key) == Some(&value) {
                wanted.labels.entry(key).or_insert(value);
            }
        }

        let published = read_arguments(node).as_deref().map(Flags::of);
        let flags_match_role = published.as_ref().is_some_and(|flags| flags.is_server == node.is_server());
        let flags = published.or_else(|| record.flags.clone());
        if record.flags.is_none()
            && let Some(flags) = &flags
        {
            // These are the first flags that Muster sees, and the kubelet applied them when it registered. Their
            // taints count as set by Muster only if the Node has no record yet. Otherwise a worker could add an
            // administrator's taint to its flags, and then drop it there, to make Muster remove it.
            if lacks_record {
                record.taints.extend(flags.taints.iter().cloned());
            }
            record.flags = Some(flags.clone());
        }

        let is_pool_unknown = pool_of(node).is_some_and(|name| pools.find_named(name).is_none());
        let is_incomplete = !flags_match_role || is_pool_unknown;
        Self { node, record, wanted, flags, zone, is_incomplete }
    }

    /// The update for a new server that may have been promoted before its Node got a record. The Node may then
    /// still have the taints of an agent. `None` if the Node has a record.
    pub fn for_promoted(node: &'a NodeInfo, pools: &Pools, k3s: &K3sSettings) -> Option<Self> {
        if Applied::read(node).is_some() {
            return None;
        }
        let mut update = Self::new(node, pools, None);
        update.record.flags = Some(Flags::default());
        for (_, list) in k3s.agent_config.iter().filter(|(key, _)| plain_key(key) == "node-taint") {
            let texts = items(list).filter_map(Value::as_str).flat_map(|text| text.split(','));
            update.record.taints.extend(texts.filter_map(parse).map(|taint| taint.text()));
        }
        Some(update)
    }

    /// The taints that the Node should have. One from `node-taint` is added only once, because a network or
    /// storage plugin removes its own taint when it is ready.
    fn list_wanted_taints(&self) -> Vec<Taint> {
        let mut texts = self.wanted.taints.clone();
        for text in self.flags.iter().flat_map(|flags| &flags.taints) {
            let is_new = self.record.flags.as_ref().is_none_or(|earlier| !earlier.taints.contains(text));
            let is_there = self.node.taints.iter().any(|taint| taint.text() == *text);
            if is_new || is_there || self.record.weakened.contains(text) {
                texts.push(text.clone());
            }
        }
        parse_all(&texts)
    }

    fn adds_taint(&self) -> bool {
        self.list_wanted_taints().iter().any(|wanted| !has_taint(&self.node.taints, wanted))
    }

    /// Whether the Node has all that it should, except for the full effect of a taint that its pods have prevented.
    pub fn only_awaits_pods(&self) -> bool {
        self.adds_taint() && self.build_patch(&Tenants::unread()).is_none()
    }

    /// The taint with the effect that it gets now. While the Node is cordoned or down, its pods may be away only
    /// for a while, so a weakened taint stays weakened.
    fn choose_effect(&self, wanted: &Taint, tenants: &Tenants) -> Taint {
        if tenants.may_have_absent_pods && self.record.weakened.contains(&wanted.text()) {
            let is_weakened_form =
                |taint: &&Taint| taint.key == wanted.key && self.record.taints.contains(&taint.text());
            if let Some(present) = self.node.taints.iter().find(is_weakened_form) {
                return present.clone();
            }
        }
        tenants.weaken(wanted)
    }

    /// Returns the Node's next taints, and notes Muster's own in `next_record`. Those that others have set stay, even
    /// if a wanted one has the same key and effect.
    fn plan_taints(&self, tenants: &Tenants, next_record: &mut Applied) -> Vec<Taint> {
        let mut taints = self.node.taints.clone();
        taints.retain(|taint| !self.record.taints.contains(&taint.text()) && !is_startup_taint(taint));

        for wanted in self.list_wanted_taints() {
            if has_key_and_effect(&taints, &wanted) {
                continue;
            }
            let is_there = has_taint(&self.node.taints, &wanted);
            let taint = if is_there { wanted.clone() } else { self.choose_effect(&wanted, tenants) };
            if taint != wanted {
                next_record.weakened.push(wanted.text());
            }
            if !has_key_and_effect(&taints, &taint) {
                next_record.taints.push(taint.text());
                taints.push(taint);
            }
        }
        taints
    }

    /// The changes for the labels that Muster has set and that no pool wants any more. Each gets its value from the
    /// flags, or `null`, which removes it. A label that somebody has changed is no longer Muster's.
    fn plan_obsolete_labels(&self) -> Map<String, Value> {
        let mut own_labels = Vec::from_iter(&self.record.labels);
        // After a change of role, the labels from the old role's flags stay, because pods may still select them.
        if let Some(earlier) = &self.record.flags
            && self.flags.as_ref().is_none_or(|flags| flags.is_server == earlier.is_server)
        {
            own_labels.extend(&earlier.labels);
        }

        let mut changes = Map::new();
        for (key, value) in own_labels {
            let flag_value = self.flags.as_ref().and_then(|flags| flags.labels.get(key));
            let is_wanted = self.wanted.labels.contains_key(key) || flag_value == Some(value);
            if self.node.labels.get(key) == Some(value) && !is_wanted {
                changes.insert(key.clone(), json!(flag_value));
            }
        }
        changes
    }

    /// Returns the changes of the Node's labels, and notes Muster's own labels in `next_record`.
    fn plan_labels(&self, next_record: &mut Applied) -> Map<String, Value> {
        let present = &self.node.labels;
        let mut changes = self.plan_obsolete_labels();
        for (key, value) in &self.wanted.labels {
            let is_there = present.get(key) == Some(value);
            if !is_there {
                changes.insert(key.clone(), json!(value));
            }
            // A label that somebody else had already set does not become Muster's.
            if !is_there || self.record.labels.get(key) == Some(value) {
                next_record.labels.insert(key.clone(), value.clone());
            }
        }

        // The zone label is not recorded, or it would be removed whenever the machine is off and its zone unknown.
        if let Some(zone) = self.zone
            && !self.wanted.labels.contains_key(zones::LABEL)
            && present.get(zones::LABEL).is_none_or(|label| label != zone)
        {
            changes.insert(zones::LABEL.to_owned(), json!(zone));
        }
        changes
    }

    /// `None` if the Node needs no change, or must keep its startup taint.
    fn build_patch(&self, tenants: &Tenants) -> Option<Value> {
        if self.is_incomplete && self.node.taints.iter().any(is_startup_taint) {
            return None;
        }
        let mut next_record = Applied { flags: self.flags.clone(), ..Applied::default() };
        let labels = self.plan_labels(&mut next_record);
        let taints = self.plan_taints(tenants, &mut next_record);

        let present = &self.node.taints;
        let has_same_taints =
            taints.len() == present.len() && taints.iter().all(|taint| has_taint(present, taint));
        let has_same_record = Applied::read(self.node).as_ref() == Some(&next_record);
        if labels.is_empty() && has_same_taints && has_same_record {
            return None;
        }

        // Others write the list of taints too, so the patch names the version that was read.
        let annotations = json!({ APPLIED: json!(next_record).to_string() });
        let mut patch = json!({ "metadata": { "resourceVersion": self.node.resource_version, "annotations": annotations } });
        if !labels.is_empty() {
            patch["metadata"]["labels"] = labels.into();
        }
        if !has_same_taints {
            patch["spec"] = json!({ "taints": taints });
        }
        Some(patch)
    }
}

/// Whether the list has the taint, ignoring the `timeAdded` that Kubernetes may have set.
fn has_taint(taints: &[Taint], taint: &Taint) -> bool {
    taints.iter().any(|other| other.text() == taint.text())
}

/// The labels and taints that a Node has after a patch.
fn predict(node: &NodeInfo, patch: &Value) -> Destination {
    let mut labels = node.labels.clone();
    for (key, value) in patch["metadata"]["labels"].as_object().into_iter().flatten() {
        match value.as_str() {
            Some(value) => labels.insert(key.clone(), value.to_owned()),
            None => labels.remove(key),
        };
    }
    let taints = Vec::deserialize(&patch["spec"]["taints"]).unwrap_or_else(|_| node.taints.clone());
    Destination { labels, taints }
}

impl KubeReader<'_> {
    pub async fn plan_update(
        &self,
        update: &NodeUpdate<'_>,
        surroundings: &mut Surroundings,
    ) -> anyhow::Result<Option<Value>> {
        let tenants = if update.adds_taint() {
            self.read_tenants(update.node, surroundings).await?
        } else {
            Tenants::default()
        };
        Ok(update.build_patch(&tenants))
    }
}

impl KubeApi<'_> {
    /// Updates a single Node. Fails with a conflict if it has changed since it was read.
    pub async fn update_node(&self, update: &NodeUpdate<'_>) -> anyhow::Result<()> {
        let mut surroundings = if update.adds_taint() {
            Surroundings::of(&self.all_nodes_as_written().await?)
        } else {
            Surroundings::default()
        };
        self.update_node_in_pass(update, &mut surroundings).await
    }

    /// As [`Self::update_node`], for one of many Nodes.
    pub async fn update_node_in_pass(
        &self,
        update: &NodeUpdate<'_>,
        surroundings: &mut Surroundings,
    ) -> anyhow::Result<()> {
        let Some(patch) = self.plan_update(update, surroundings).await? else { return Ok(()) };
        let node = update.node;
        let changed = predict(node, &patch);

        let result = self.merge_node(&node.name, patch, Some(&node.uid)).await;
        match result {
            Ok(()) => surroundings.destinations.replace(&node.name, changed),
            // Its state is unknown now, so no pod may count on it.
            Err(_) => surroundings.destinations.remove(&node.name),
        }
        Ok(result?)
    }
}

#[cfg(test)]
mod tests;
