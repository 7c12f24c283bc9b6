//! Reads the Nodes on which healing decides. Those of the servers come from the API, and the census from the cache.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::heal::{LeaseHolder, NodeSeen};
use muster_core::types::labels::{CORDONED, DESTROYED};
use muster_core::types::{Known, chain, try_known};
use muster_sys::edge::clock;

use super::leases::is_held_here;
use super::{Findings, SurveyInput, Surveyor};
use crate::engine::heal::census::{SilentServers, take_census};
use crate::engine::tasks::Output;

/// How often a census is taken while decisions about unreachable machines depend on it.
const CENSUS_INTERVAL: Duration = Duration::from_secs(60);
/// How often a census is taken only to count the Nodes.
const IDLE_CENSUS_INTERVAL: Duration = Duration::from_secs(600);
pub(super) const MAX_TERMINATED_PER_ROUND: usize = 16;

/// The Nodes of etcd's members and of terminated machines.
pub(super) fn list_nodes_to_read(input: &SurveyInput, output: &Output<Findings>) -> BTreeSet<String> {
    let mut names = input.member_names.clone();
    // Fetch only terminated machines that still have a Node, because the others stay in `terminated` for a day.
    if let Some(census) = output.peek(|last| last.found.census.clone()) {
        names.extend(input.terminated.intersection(&census.names).take(MAX_TERMINATED_PER_ROUND).cloned());
    }
    names
}

/// Only the healer has a census: it takes one when due, and drops it once another server holds the healer's Lease.
pub(super) async fn update_census(
    surveyor: &Surveyor,
    healer_lease: &Known<LeaseHolder>,
    input: &SurveyInput,
    output: &Output<Findings>,
) {
    if is_held_here(healer_lease) {
        surveyor.take_census_if_due(output, input).await;
    } else if healer_lease.yes().is_some_and(|holder| holder.id != surveyor.id) {
        output.amend(|last| last.found.census = None);
    }
}

impl Surveyor {
    /// The servers' Nodes, and Nodes that Muster has cordoned or whose machine is gone. That covers every Node that
    /// is ordered to reboot or to become a server, because a cordon precedes the order. `names` are fetched singly,
    /// as an etcd member's Node may lack k3s's label.
    pub(super) async fn nodes(
        &self,
        names: &BTreeSet<String>,
        silent: &mut SilentServers,
    ) -> Known<Vec<NodeSeen>> {
        let what = "the servers' Nodes";
        let Some(api) = try_known!(self.reader()) else {
            return Known::unknown(what, "there is no admin certificate");
        };
        let mut found = BTreeMap::new();
        for selector in ["node-role.kubernetes.io/etcd=true", CORDONED, DESTROYED] {
            match api.nodes(selector).await {
                Ok(nodes) => found.extend(nodes.into_iter().map(|node| (node.name.clone(), node))),
                Err(error) => return Known::unknown(what, chain(&error)),
            }
        }
        for name in names.iter().filter(|name| !name.is_empty()) {
            if !found.contains_key(name)
                && let Some(node) = try_known!(api.node(name).await)
            {
                found.insert(name.clone(), node);
            }
        }

        let mut nodes = Vec::new();
        for node in found.values() {
            nodes.push(silent.inspect(&api, node).await);
        }
        Known::Yes(nodes)
    }

    /// The census is rare, because it may read the pods of every silent Node.
    async fn take_census_if_due(&self, output: &Output<Findings>, input: &SurveyInput) {
        let now = clock::now();
        let is_needed = input.may_have_machine_without_node || input.deletes_dead_agents;
        let interval = if is_needed { CENSUS_INTERVAL } else { IDLE_CENSUS_INTERVAL };
        let is_due =
            |last: &Findings| last.found.census.as_ref().is_none_or(|census| now >= census.taken + interval);
        if !output.peek(is_due) {
            return;
        }

        let Known::Yes(api) = self.reader() else { return };
        let nodes = match api.watched_nodes().await {
            Ok(nodes) => nodes,
            Err(error) => {
                tracing::debug!(error = %chain(&error), "the Nodes were not listed");
                return;
            }
        };

        let census = take_census(&api, &nodes, input.deletes_dead_agents, &input.pod_networks, now).await;
        output.amend(|last| last.found.census = Some(Arc::new(census)));
        self.wake.notify_one();
    }
}
