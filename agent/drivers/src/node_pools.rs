//! Keeps the labels and taints of Nodes in line with their pools (groups of machines in Muster's settings). One
//! server searches all Nodes in the background, and patches the outdated ones. Every machine checks its own Node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use muster_core::config::pools::Pools;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_kube::pools::{NodeUpdate, is_new, list_differences, list_weakened};
use muster_kube::taints::Surroundings;
use muster_kube::{KubeError, NodeInfo};
use muster_policies::node_pools::{NodePools, UpdateNodes, has_cluster_pools};
use tokio::sync::watch;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

/// Each search goes through all Nodes, so each Node adds to the interval.
const INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(250);
const LONGEST_INTERVAL: Duration = Duration::from_secs(60);
/// Of so many Nodes with weakened taints, one search reads the pods. The next search continues with the others.
const MAX_RECHECKS: usize = 50;
const NO_ADMIN_CERTIFICATE: &str = "there is no admin certificate";

#[derive(Clone, Default)]
struct Wanted {
    pools: Pools,
    /// The zones of the live machines, by their names.
    zones: BTreeMap<String, String>,
    /// Whether this server's pools may not be the cluster's.
    is_for_new_nodes_only: bool,
}

impl Wanted {
    /// `None` for a Node that must be left alone.
    fn for_node<'a>(&'a self, node: &'a NodeInfo) -> Option<NodeUpdate<'a>> {
        if node.is_being_deleted || (self.is_for_new_nodes_only && !is_new(node)) {
            return None;
        }
        Some(NodeUpdate::new(node, &self.pools, self.zones.get(&node.name).map(String::as_str)))
    }
}

struct Search {
    reader: Reader,
    wanted: watch::Receiver<Wanted>,
    /// How many Nodes with weakened taints have been checked again. The driver keeps it, because a search restarts
    /// after each change.
    recheck_count: Arc<AtomicUsize>,
}

impl Search {
    /// Publishes the names of the outdated Nodes, and returns the interval until the next search.
    async fn publish_outdated(&self, output: &Output<Vec<String>>) -> anyhow::Result<Duration> {
        let api = self.reader.kube().required(NO_ADMIN_CERTIFICATE)?;
        let nodes = api.watched_nodes_as_written().await?;
        let mut surroundings = Surroundings::of(&nodes);
        let wanted = self.wanted.borrow().clone();

        let updates = nodes.iter().filter_map(|node| Some((&node.name, wanted.for_node(node)?)));
        let (mut weakened, mut to_check): (Vec<_>, Vec<_>) =
            updates.partition(|(_, update)| update.only_awaits_pods());
        let first = self.recheck_count.fetch_add(MAX_RECHECKS, Ordering::Relaxed) % weakened.len().max(1);
        weakened.rotate_left(first);
        to_check.extend(weakened.into_iter().take(MAX_RECHECKS));

        let mut outdated = Vec::new();
        for (name, update) in to_check {
            // A Node that cannot be checked counts as outdated, so that `perform` retries and reports the error.
            if !matches!(api.plan_update(&update, &mut surroundings).await, Ok(None)) {
                outdated.push(name.clone());
            }
        }
        output.publish(outdated);
        Ok(LONGEST_INTERVAL.min(INTERVAL + INTERVAL_PER_NODE * u32::try_from(nodes.len())?))
    }
}

impl Sensor for Search {
    type Reading = Vec<String>;

    async fn read(&mut self, output: &Output<Vec<String>>) -> Duration {
        // The error may be dropped, because each machine warns if its own Node stays outdated.
        self.publish_outdated(output).await.unwrap_or(INTERVAL)
    }
}

/// Whether somebody else has just changed the Node. That is no failure, because the next search finds it again.
fn is_conflict(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<KubeError>(), Some(KubeError::Status { status: 409, .. }))
}

pub(super) struct PoolDriver {
    search: Probe<Search>,
    wanted: watch::Sender<Wanted>,
    recheck_count: Arc<AtomicUsize>,
}

impl Driver for PoolDriver {
    type Feature = NodePools;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            search: Probe::new(context.wake),
            wanted: watch::Sender::default(),
            recheck_count: Arc::default(),
        }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> NodePools {
        let mut facts = NodePools { outdated_nodes: self.search.get(tick.now), ..NodePools::default() };
        if let Some(node) = context.k3s().node().yes() {
            facts.differences =
                list_differences(node, &context.settings.pools, context.settings.pool.as_deref());
            // The taints that have a weaker effect than wanted, because pods on the Node do not tolerate them.
            facts.weakened_taints = list_weakened(node);
        }
        facts
    }

    fn update_sensors(&mut self, seen: View<'_, NodePools>, context: &Context<'_>) {
        // Only the one server that manages Muster's objects in the API searches.
        if seen.manages_objects() {
            let mut zones: BTreeMap<String, String> =
                seen.live_members().map(|member| (member.name.clone(), member.zone.clone())).collect();
            zones.insert(seen.node.name.to_string(), seen.core.zone(context.settings).to_owned());
            zones.retain(|_, zone| !zone.is_empty());
            let pools = &context.settings.pools;
            let is_for_new_nodes_only = !has_cluster_pools(seen, context.settings);
            let previous =
                self.wanted.send_replace(Wanted { pools: pools.clone(), zones, is_for_new_nodes_only });
            if previous.pools != *pools || previous.is_for_new_nodes_only != is_for_new_nodes_only {
                // Discard the search's result. `run_if` below restarts it with the new settings.
                self.search.stop();
            }
        }
        self.search.run_if(seen.manages_objects(), || Search {
            reader: context.reader(),
            wanted: self.wanted.subscribe(),
            recheck_count: Arc::clone(&self.recheck_count),
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<UpdateNodes>,
        _: View<'_, NodePools>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let writer = controls.reader().into_writer(&step)?;
        let names = BTreeSet::from_iter(step.into_inner().0);
        let wanted = self.wanted.borrow().clone();
        let work = async move {
            let api = writer.kube().required(NO_ADMIN_CERTIFICATE)?;
            let nodes = api.all_nodes_as_written().await?;
            let mut surroundings = Surroundings::of(&nodes);
            // One Node that refuses must not hold up the others.
            let mut outcome = Ok(());
            for node in &nodes {
                if names.contains(&node.name)
                    && let Some(update) = wanted.for_node(node)
                    && let Err(error) = api.update_node_in_pass(&update, &mut surroundings).await
                    && !is_conflict(&error)
                {
                    outcome = Err(error);
                }
            }
            outcome
        };

        // Stopping the search discards its stale result, and the next tick restarts it.
        Ok(controls.start_job(work, |driver: &mut Self, ()| driver.search.stop()))
    }
}

#[cfg(test)]
mod stories;

#[cfg(test)]
mod tests;
