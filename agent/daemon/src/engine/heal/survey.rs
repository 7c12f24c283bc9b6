//! A working server's survey of the cluster: it reads the servers' Nodes, probes every etcd member, and competes
//! for the healer's Lease, whose holder repairs the cluster. The survey runs in the background, because probing a
//! dead machine takes seconds. The healer also takes the census, a summary of all Nodes. The survey also renews a
//! second Lease, which grants the turn to restart. Drains run here, too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::DrainFor;
use muster_core::decide::hand_over::pods;
use muster_core::decide::heal::{HeldDrain, LeaseHolder, LeaveRequest, NodeSeen, Reach};
use muster_core::decide::{Drains, Observed, SurveyReading};
use muster_core::k3s::K3sRole;
use muster_core::k3s::lease::{self, LeaseAction, LeaseTracker};
use muster_core::types::labels::{CORDONED, DESTROYED};
use muster_core::types::{Instant, Known, brief, chain, server_url, try_known, try_yes};
use muster_k3s::Paths;
use muster_kube::drain::{Drain, Pod, find_reboot_blocker, refused_evictions, stopping_pods};
use muster_kube::{KubeApi, KubeReader};
use muster_sys::edge::clock;
use muster_sys::edge::http::{Credentials, Http, HttpError, HttpRequest, MutualTls, Trust};
use tokio::sync::{Notify, watch};

use super::census::{SilentServers, take_census};
use crate::engine::client::{Reader, locate_api};
use crate::engine::kubelets::KubeletLeases;
use crate::engine::tasks::{Job, Output, Probe, Sensor};

/// The interval while the cluster is healthy.
const STEADY_INTERVAL: Duration = Duration::from_secs(3);
/// The interval while something is wrong.
const ALERT_INTERVAL: Duration = Duration::from_secs(1);
/// How often a census is taken while decisions about unreachable machines depend on it.
const CENSUS_INTERVAL: Duration = Duration::from_secs(60);
/// How often a census is taken only to count the Nodes.
const IDLE_CENSUS_INTERVAL: Duration = Duration::from_secs(600);
const MAX_TERMINATED_PER_ROUND: usize = 16;
const DRAIN_RETRY_DELAY: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_millis(2_500);

pub(crate) struct Survey {
    probe: Probe<SurveyTask>,
    input: watch::Sender<SurveyInput>,
    drain: Job<DrainEnd>,
    drains: Drains,
    /// This machine's request to leave.
    leave: Option<LeaveRequest>,
    /// Whether this machine is about to be terminated, and still has time to wait for its pods.
    can_wait: bool,
    /// The PersistentVolumeClaims whose pods are not evicted during that wait, because they could start nowhere
    /// else.
    unmovable_claims: Vec<String>,
    /// When this server last changed a Node or a member.
    last_remedy_at: Option<Instant>,
}

enum DrainEnd {
    /// The machine may leave or reboot.
    Done,
    /// The API did not answer.
    Failed,
    /// Pods block the machine's reboot, for this reason.
    Held(String),
    /// This machine leaves, and Kubernetes has refused to evict these pods.
    Refused(String),
    /// This machine leaves, and pods may still run. That delays the leave only while `can_wait` is true.
    Unfinished(String),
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
            drain: Job::default(),
            drains: Drains::default(),
            leave: None,
            can_wait: false,
            unmovable_claims: Vec::new(),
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

    /// Collects the result of a drain that has ended, and returns the state of all drains.
    pub(crate) fn read_drains(&mut self, now: Instant) -> Drains {
        if let Some(end) = self.drain.poll()
            && let Some(name) = self.drains.draining.clone()
        {
            self.record_drain_end(name, end, now);
        }
        if !self.drain.is_pending() {
            self.drains.draining = None;
        }
        self.drains.clone()
    }

    fn record_drain_end(&mut self, name: String, end: DrainEnd, now: Instant) {
        let respects_budgets =
            self.can_wait || self.leave.as_ref().is_some_and(LeaveRequest::stops_at_budgets);
        let cause = match end {
            DrainEnd::Failed => return,
            DrainEnd::Held(cause) => cause,
            DrainEnd::Refused(cause) if respects_budgets => cause,
            DrainEnd::Unfinished(cause) if self.can_wait => cause,
            // Remaining pods do not delay a leave that overrides disruption budgets, or that cannot wait.
            DrainEnd::Done | DrainEnd::Refused(_) | DrainEnd::Unfinished(_) => {
                self.drains.blocked.remove(&name);
                self.drains.drained = Some(name);
                return;
            }
        };
        let earlier_attempts =
            self.drains.blocked.get(&name).map_or(0, |held| held.earlier_attempts.saturating_add(1));
        self.drains.blocked.insert(name, HeldDrain { cause, at: now, earlier_attempts });
    }

    /// Tracks this machine's request to leave. A new request is not delayed by the blocked drain of an earlier
    /// one.
    pub(crate) fn follow_leave(&mut self, seen: &Observed, local_claims: &[String]) {
        self.can_wait = pods::can_wait(seen);
        self.unmovable_claims = if self.can_wait { local_claims.to_vec() } else { Vec::new() };

        let leave = seen.heal.requests.leave.as_ref();
        if self.leave.as_ref() != leave {
            self.leave = leave.cloned();
            self.drains.blocked.remove(&seen.node.name);
        }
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

    /// Drains a machine in the background. Its name is in `draining`, and afterwards in `drained`. Returns
    /// false while another machine is being drained.
    pub(crate) fn drain(
        &mut self,
        surveyor: Surveyor,
        node: &NodeSeen,
        purpose: DrainFor,
        timeout: Duration,
    ) -> bool {
        let (wake, target) = (Arc::clone(&surveyor.wake), node.clone());
        let kind = match purpose {
            DrainFor::Reboot { forced: false } => Drain::Reboot,
            DrainFor::Reboot { forced: true } => Drain::ForcedReboot,
            DrainFor::Leave if self.leave.as_ref().is_some_and(LeaveRequest::stops_at_budgets) => {
                Drain::Leave
            }
            DrainFor::Leave => Drain::ForcedLeave { protected_claims: self.unmovable_claims.clone() },
        };
        let begun = self.drain.begin(&wake, async move { surveyor.drain(&target, &kind, timeout).await });
        if begun {
            (self.drains.draining, self.drains.drained) = (Some(node.name.clone()), None);
        }
        begun
    }

    /// Whether this Muster has drained the machine, and no other machine since.
    pub(crate) fn is_drained(&self, name: &str) -> bool {
        self.drains.drained.as_deref() == Some(name)
    }

    /// Forgets that a machine was drained. It is schedulable again, so the next change must drain it again.
    pub(crate) fn forget_drain(&mut self, name: &str) {
        self.drains.drained.take_if(|drained| drained == name);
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

/// The Nodes of etcd's members and of terminated machines.
fn list_nodes_to_read(input: &SurveyInput, output: &Output<Findings>) -> BTreeSet<String> {
    let mut names = input.member_names.clone();
    // Fetch only terminated machines that still have a Node, because the others stay in `terminated` for a day.
    if let Some(census) = output.peek(|last| last.found.census.clone()) {
        names.extend(input.terminated.intersection(&census.names).take(MAX_TERMINATED_PER_ROUND).cloned());
    }
    names
}

/// Only the healer has a census: it takes one when due, and drops it once another server holds the healer's Lease.
async fn update_census(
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

/// Ignores the time of the Lease's deadline, because it moves with every renewal, which must not wake the loop.
fn has_holder_changed(before: &Known<LeaseHolder>, after: &Known<LeaseHolder>) -> bool {
    let summarize =
        |lease: &Known<LeaseHolder>| lease.yes().map(|holder| (holder.id.clone(), holder.until.is_some()));
    summarize(before) != summarize(after)
}

/// Whether this server holds the Lease. `until` is set only for this server's own Lease.
fn is_held_here(lease: &Known<LeaseHolder>) -> bool {
    lease.yes().is_some_and(|holder| holder.until.is_some())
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

    async fn drain(&self, node: &NodeSeen, kind: &Drain, timeout: Duration) -> DrainEnd {
        let drained = async {
            let api = self.kube().required("there is no admin certificate")?;
            anyhow::Ok(api.drain(&node.name, &node.uid, kind, timeout).await?)
        };
        let error = match drained.await {
            Ok(remaining) => return conclude_drain(&node.name, kind, &remaining),
            Err(error) => format!("{error:#}"),
        };

        // Back off here, because a machine that waits for its pods begins the next drain at once.
        tokio::time::sleep(DRAIN_RETRY_DELAY).await;
        if self.role == K3sRole::Agent {
            tracing::warn!(node = %node.name, %error, "the pods of this agent were not moved");
            return DrainEnd::Unfinished(format!("its pods could not be moved: {}", brief(&error)));
        }
        tracing::warn!(node = %node.name, %error, "the machine was not drained; tried again");
        DrainEnd::Failed
    }

    /// Renews or takes the healer's Lease. A renewal is published at once, because the round may wait seconds for
    /// an unreachable server. A newly won Lease is published only with the round's other findings.
    async fn renew_lease(&self, output: &Output<Findings>, tracker: &mut LeaseTracker) -> Known<LeaseHolder> {
        let lease = self.lease(lease::HEALER_LEASE, tracker).await;
        output.amend(|last| {
            if is_held_here(&last.found.lease) {
                last.found.lease.clone_from(&lease);
            }
        });
        lease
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

    /// Reads a Lease. Renews it if this server holds it, or takes it if it is free.
    pub(crate) async fn lease(&self, name: &str, tracker: &mut LeaseTracker) -> Known<LeaseHolder> {
        let api = try_yes!(self.kube());
        let seen = match api.lease(name).await {
            Known::Yes(seen) => Some(seen),
            Known::Absent => None,
            Known::Unknown(unread) => {
                tracker.record_failed_write();
                return Known::Unknown(unread);
            }
        };
        let action = tracker.next_action(clock::now(), &self.id, seen);
        if !matches!(action, LeaseAction::Wait) {
            let previous = match action {
                LeaseAction::Renew(seen) | LeaseAction::Take(seen) => Some(seen),
                LeaseAction::Create | LeaseAction::Wait => None,
            };
            // Count from before the write, so that this machine never overestimates its Lease.
            let sent = clock::now();
            let renewed_at = clock::wall_text();
            match api.write_lease(name, previous.as_ref(), &self.id, &renewed_at, lease::DURATION).await {
                Ok(()) => {
                    if previous.as_ref().is_none_or(|seen| !seen.is_held_by(&self.id)) {
                        tracing::info!(lease = name, "this server holds the Lease now");
                    }
                    tracker.record_write(sent);
                    return Known::Yes(LeaseHolder { id: self.id.clone(), until: tracker.authority_until() });
                }
                Err(error) => {
                    tracker.record_failed_write();
                    tracing::debug!(error = %chain(&error), "the Lease was not written");
                }
            }
        }
        let Some(holder) = tracker.holder() else { return Known::Absent };
        Known::Yes(LeaseHolder { id: holder.to_owned(), until: tracker.authority_until() })
    }

    /// The servers' Nodes, and Nodes that Muster has cordoned or whose machine is gone. That covers every Node that
    /// is ordered to reboot or to become a server, because a cordon precedes the order. `names` are fetched singly,
    /// as an etcd member's Node may lack k3s's label.
    async fn nodes(&self, names: &BTreeSet<String>, silent: &mut SilentServers) -> Known<Vec<NodeSeen>> {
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

    pub(crate) async fn reach_all(&self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, Reach> {
        let mut probes = tokio::task::JoinSet::new();
        for address in addresses.iter().copied().filter(|address| *address != self.own_address) {
            let surveyor = self.clone();
            probes.spawn(async move { (address, surveyor.reach(address).await) });
        }
        probes.join_all().await.into_iter().collect()
    }

    /// Probes a server's supervisor, then its API or its etcd. etcd speaks only gRPC on that port, so any reply to
    /// HTTP is a sign of life. The cluster's CA is verified, so that no other program passes for etcd.
    pub(crate) async fn reach(&self, address: IpAddr) -> Reach {
        let supervisor = format!("{}/ping", server_url(address));
        let supervisor_reach = self.probe(&supervisor, &Trust::Anyone, Credentials::Nothing).await;
        if supervisor_reach == Reach::Answers {
            return if self.is_api_ready(address).await { Reach::Serves } else { supervisor_reach };
        }
        let etcd = self.paths.data_dir.join("server/tls/etcd");
        let files = ["server-ca.crt", "client.crt", "client.key"].map(|name| etcd.join(name));
        let Known::Yes(tls) = MutualTls::read(files) else { return supervisor_reach };
        let url = format!("https://{}/health", SocketAddr::new(address, 2379));
        match self.probe(&url, &tls.trust, Credentials::Certificate(&tls.certificate)).await {
            Reach::Answers => Reach::Answers,
            _ => supervisor_reach,
        }
    }

    async fn is_api_ready(&self, address: IpAddr) -> bool {
        let at = locate_api(address, K3sRole::Server);
        let Known::Yes(api) = KubeReader::local(&self.http, self.role, &self.paths, at) else { return false };
        api.ready().await == Known::Yes(true)
    }

    async fn probe(&self, url: &str, trust: &Trust, credentials: Credentials<'_>) -> Reach {
        let request =
            HttpRequest { url, trust, credentials, timeout: PROBE_TIMEOUT, max_body_bytes: 64 * 1024 };
        match self.http.get(&request).await {
            Ok(_) => Reach::Answers,
            Err(error) if error.shows_life() && !matches!(trust, Trust::Anyone) => Reach::Answers,
            Err(HttpError::Refused { .. }) => Reach::Refuses,
            Err(_) => Reach::Silent,
        }
    }
}

/// Logs the pods that remain on `node` after a drain, and decides whether they hold up its reboot or its leave.
fn conclude_drain(node: &str, kind: &Drain, remaining: &[Pod]) -> DrainEnd {
    if *kind == Drain::Reboot
        && let Some(cause) = find_reboot_blocker(remaining)
    {
        tracing::warn!(%node, "the reboot is put off: {cause}");
        return DrainEnd::Held(cause);
    }

    let full_name = |pod: &Pod| format!("{}/{}", pod.namespace, pod.name);
    let controlled_pods: Vec<String> = remaining.iter().filter(|pod| pod.controlled).map(full_name).collect();
    let bare_pods: Vec<String> = remaining.iter().filter(|pod| !pod.controlled).map(full_name).collect();
    if !controlled_pods.is_empty() {
        tracing::warn!(%node, pods = ?controlled_pods, "pods were not moved in time");
    }
    if !bare_pods.is_empty() {
        tracing::warn!(%node, pods = ?bare_pods, "no controller starts these pods again");
    }

    if matches!(kind, Drain::Reboot | Drain::ForcedReboot) {
        return DrainEnd::Done;
    }
    if let Some(cause) = refused_evictions(remaining) {
        return DrainEnd::Refused(cause);
    }
    stopping_pods(remaining, clock::wall_seconds()).map_or(DrainEnd::Done, DrainEnd::Unfinished)
}

#[cfg(test)]
mod tests;
