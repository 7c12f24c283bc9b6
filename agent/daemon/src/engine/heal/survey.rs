//! A working server's survey of the cluster: it reads the servers' Nodes, probes every etcd member, and competes
//! for the healer's Lease, whose holder repairs the cluster. The survey runs in the background, because probing a
//! dead machine takes seconds. The healer also takes the census, a summary of all Nodes. The survey also renews a
//! second Lease, which grants the turn to restart.

mod drains;
mod leases;
mod nodes;
mod reach;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::SurveyReading;
use muster_core::decide::heal::{LeaseHolder, NodeSeen, Reach};
use muster_core::k3s::K3sRole;
use muster_core::k3s::lease::{self, LeaseTracker};
use muster_core::types::{Instant, Known};
use muster_k3s::Paths;
use muster_kube::{KubeApi, KubeReader};
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use tokio::sync::{Notify, watch};

use self::drains::Drainer;
use self::leases::{has_holder_changed, is_held_here};
use self::nodes::{MAX_TERMINATED_PER_ROUND, list_nodes_to_read, update_census};
use super::census::SilentServers;
use crate::engine::client::{Reader, locate_api};
use crate::engine::kubelets::KubeletLeases;
use crate::engine::tasks::{Output, Probe, Sensor};

/// The interval while the cluster is healthy.
const STEADY_INTERVAL: Duration = Duration::from_secs(3);
/// The interval while something is wrong.
const ALERT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Survey {
    probe: Probe<SurveyTask>,
    input: watch::Sender<SurveyInput>,
    pub(crate) drainer: Drainer,
    /// When this server last changed a Node or a member.
    last_remedy_at: Option<Instant>,
}

#[derive(Clone, Default)]
struct Findings {
    /// When the last round began.
    began: Instant,
    found: SurveyReading,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SurveyInput {
    pub(crate) member_addresses: BTreeSet<IpAddr>,
    pub(crate) member_names: BTreeSet<String>,
    /// Names of machines that their cloud has terminated.
    pub(crate) terminated: BTreeSet<String>,
    /// Whether a silent machine may have lost its Node.
    pub(crate) may_have_machine_without_node: bool,
    pub(crate) deletes_dead_agents: bool,
    /// Whether a cloud can confirm that a machine is terminated.
    pub(crate) has_cloud: bool,
    pub(crate) pod_networks: String,
    pub(crate) turn_wanted: bool,
}

impl Survey {
    pub(crate) fn new(wake: &Arc<Notify>) -> Self {
        Self {
            probe: Probe::new(wake),
            input: watch::Sender::new(SurveyInput::default()),
            drainer: Drainer::default(),
            last_remedy_at: None,
        }
    }

    pub(crate) fn run_if(&mut self, wanted: bool, surveyor: Surveyor, input: SurveyInput) {
        self.input.send_replace(input);
        self.probe.run_if(wanted, || SurveyTask {
            surveyor,
            input: self.input.subscribe(),
            healer_lease: LeaseTracker::default(),
            turn_lease: LeaseTracker::default(),
            kubelets: KubeletLeases::default(),
            silent_servers: SilentServers::default(),
        });
    }

    pub(crate) fn read(&self, now: Instant) -> SurveyReading {
        let Findings { began, found, .. } = self.probe.get(now);
        let has_result = began != Instant::ZERO;
        let predates_remedy = has_result && self.last_remedy_at.is_some_and(|at| began <= at);
        SurveyReading { predates_remedy, ..found }
    }

    pub(crate) fn lease(&self) -> Known<LeaseHolder> {
        self.probe.output.peek(|last| last.found.lease.clone())
    }

    pub(crate) fn record_remedy(&mut self) {
        self.last_remedy_at = Some(clock::now());
    }

    /// Updates the last findings after a repair of this Node, so that stale findings do not repeat the repair.
    pub(crate) fn amend_census(&self, name: &str, is_deleted: bool) {
        self.probe.output.amend(|last| {
            last.found.overdue.remove(name);
            if is_deleted && let Known::Yes(nodes) = &mut last.found.nodes {
                nodes.retain(|node| node.name != name);
            }
            let Some(census) = last.found.census.as_mut().map(Arc::make_mut) else { return };
            census.silent.retain(|node| node.name != name);
            if is_deleted {
                census.names.remove(name);
            }
        });
    }

    /// Stops the survey and lets the Lease expire. The next holder makes its own survey first.
    pub(crate) fn stop(&mut self) {
        self.probe.stop();
    }
}

struct SurveyTask {
    surveyor: Surveyor,
    input: watch::Receiver<SurveyInput>,
    healer_lease: LeaseTracker,
    turn_lease: LeaseTracker,
    kubelets: KubeletLeases,
    silent_servers: SilentServers,
}

impl Sensor for SurveyTask {
    type Reading = Findings;
    const MAX_AGE: Duration = Duration::from_secs(12);

    async fn read(&mut self, output: &Output<Findings>) -> Duration {
        let (surveyor, began) = (&self.surveyor, clock::now());
        let input = self.input.borrow().clone();
        let mut names = list_nodes_to_read(&input, output);

        // In a cloud, the healer also reads the Nodes whose kubelet is overdue with the renewal of its Lease.
        let watches_kubelets = input.has_cloud && output.peek(|last| is_held_here(&last.found.lease));
        let mut overdue = BTreeSet::new();
        let read_nodes = async {
            if watches_kubelets && let Known::Yes(api) = surveyor.reader() {
                self.kubelets.refresh(&api).await;
                overdue = self.kubelets.list_overdue(MAX_TERMINATED_PER_ROUND);
            } else {
                self.kubelets = KubeletLeases::default();
            }
            names.extend(overdue.iter().cloned());
            surveyor.nodes(&names, &mut self.silent_servers).await
        };
        let (lease, nodes, reach) = tokio::join!(
            surveyor.renew_lease(output, &mut self.healer_lease),
            read_nodes,
            surveyor.reach_all(&input.member_addresses)
        );
        let turn = if input.turn_wanted {
            surveyor.lease(lease::TURN_LEASE, &mut self.turn_lease).await
        } else {
            self.turn_lease = LeaseTracker::default();
            Known::default()
        };

        let steady = surveyor.is_steady(&lease, &nodes, &reach);
        update_census(surveyor, &lease, &input, output).await;

        output.update(|last| {
            let found = &mut last.found;
            let changed = has_holder_changed(&found.lease, &lease)
                || has_holder_changed(&found.turn, &turn)
                || found.nodes != nodes
                || found.reach != reach;
            (found.lease, found.turn, found.nodes, found.reach) = (lease, turn, nodes, reach);
            found.overdue = overdue;
            last.began = began;
            changed
        });
        if steady && !input.turn_wanted { STEADY_INTERVAL } else { ALERT_INTERVAL }
    }

    /// Clears the findings, except for the turn's Lease, which stays until it is too old.
    fn clear(last: &mut Findings) {
        (last.found.lease, last.found.nodes, last.found.reach) = Default::default();
        last.found.census = None;
    }
}

/// Sends the survey's requests. It owns its inputs, so that it can move into a background task.
#[derive(Clone)]
pub(crate) struct Surveyor {
    pub(crate) http: Arc<Http>,
    pub(crate) paths: Paths,
    pub(crate) id: String,
    pub(crate) own_address: IpAddr,
    /// Where k3s's ports on this machine answer.
    pub(crate) loopback: IpAddr,
    /// Selects the certificate for Kubernetes. Only a leaving agent uses its kubelet's.
    pub(crate) role: K3sRole,
    pub(crate) wanted_servers: usize,
    pub(crate) wake: Arc<Notify>,
}

impl From<Surveyor> for Reader {
    fn from(Surveyor { http, paths, own_address, loopback, role, wake, .. }: Surveyor) -> Self {
        Self { http, paths, own_address, loopback, role, wake }
    }
}

impl Surveyor {
    pub(crate) fn reader(&self) -> Known<KubeReader<'_>> {
        self.kube().map(KubeApi::into_reader)
    }

    pub(crate) fn kube(&self) -> Known<KubeApi<'_>> {
        let at = locate_api(self.loopback, self.role);
        KubeApi::local(&self.http, self.role, &self.paths, at)
    }

    fn is_steady(
        &self,
        lease: &Known<LeaseHolder>,
        nodes: &Known<Vec<NodeSeen>>,
        reach: &BTreeMap<IpAddr, Reach>,
    ) -> bool {
        let Known::Yes(nodes) = nodes else { return false };
        // A replaced server keeps its Node, but is no etcd member any more, so it is not in `reach`. Ignore it.
        let is_replaced = |node: &NodeSeen| {
            node.server && node.is_kubelet_silent() && !node.addresses.iter().any(|at| reach.contains_key(at))
        };
        let nodes = || nodes.iter().filter(|node| !is_replaced(node));
        let is_settled = |node: &NodeSeen| {
            let is_freed_agent = !node.server && node.volume_state.is_freed;
            let is_changing = node.order.is_some() || node.cordoned || node.deleting;
            is_freed_agent || (node.is_ready() && !is_changing)
        };
        lease.yes().is_some()
            && nodes().filter(|node| node.server).count() == self.wanted_servers
            && nodes().all(is_settled)
            && reach.values().all(|reach| *reach == Reach::Serves)
    }
}

#[cfg(test)]
mod tests;
