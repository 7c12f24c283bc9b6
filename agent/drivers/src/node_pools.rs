//! Keeps the labels and taints of Nodes in line with their pools (groups of machines in Muster's settings). One
//! server searches all Nodes in the background, and patches the outdated ones. Every machine checks its own Node.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::config::pools::Pools;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_kube::pools::{NodeUpdate, list_differences, list_weakened};
use muster_kube::{KubeError, NodeInfo};
use muster_policies::node_pools::{NodePools, UpdateNodes, may_remove};
use tokio::sync::watch;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

/// The list of Nodes is long in a large cluster, so each Node adds to the interval.
const INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(250);
const LONGEST_INTERVAL: Duration = Duration::from_secs(60);
const NO_ADMIN_CERTIFICATE: &str = "there is no admin certificate";

#[derive(Clone, Default)]
struct Wanted {
    pools: Pools,
    /// The zones of the live machines, by their names.
    zones: BTreeMap<String, String>,
    /// Whether labels and taints may be removed, which requires that the live servers agree on the pools.
    may_remove: bool,
}

impl Wanted {
    fn for_node<'a>(&'a self, node: &'a NodeInfo) -> NodeUpdate<'a> {
        let update = NodeUpdate::new(node, &self.pools, self.zones.get(&node.name).map(String::as_str));
        if self.may_remove { update } else { update.without_removals() }
    }
}

struct Search {
    reader: Reader,
    wanted: watch::Receiver<Wanted>,
}

impl Search {
    /// Publishes the names of the outdated Nodes, and returns the interval until the next search.
    async fn publish_outdated(&self, output: &Output<Vec<String>>) -> anyhow::Result<Duration> {
        let api = self.reader.kube().required(NO_ADMIN_CERTIFICATE)?;
        let no_selector = "";
        let nodes = api.nodes_as_written(no_selector).await?;
        let wanted = self.wanted.borrow().clone();

        let mut outdated = Vec::new();
        for node in nodes.iter().filter(|node| !node.is_being_deleted) {
            // A Node that cannot be checked counts as outdated, so that `perform` retries and reports the error.
            if !matches!(api.plan_update(&wanted.for_node(node)).await, Ok(None)) {
                outdated.push(node.name.clone());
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
}

impl Driver for PoolDriver {
    type Feature = NodePools;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { search: Probe::new(context.wake), wanted: watch::Sender::default() }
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
            let previous = self.wanted.send_replace(Wanted {
                pools: context.settings.pools.clone(),
                zones,
                may_remove: may_remove(seen),
            });
            if previous.pools != context.settings.pools || previous.may_remove != may_remove(seen) {
                // Discard the search's result. `run_if` below restarts it with the new settings.
                self.search.stop();
            }
        }
        self.search.run_if(seen.manages_objects(), || Search {
            reader: context.reader(),
            wanted: self.wanted.subscribe(),
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<UpdateNodes>,
        _: View<'_, NodePools>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let writer = controls.reader().into_writer(&step)?;
        let UpdateNodes(names) = step.into_inner();
        let wanted = self.wanted.borrow().clone();
        let work = async move {
            let api = writer.kube().required(NO_ADMIN_CERTIFICATE)?;
            // One Node that refuses must not hold up the others.
            let mut outcome = Ok(());
            for name in names {
                let Some(node) = api.node(&name).await.into_result()? else { continue };
                if let Err(error) = api.update_node(&wanted.for_node(&node)).await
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
