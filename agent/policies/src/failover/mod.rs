//! Fast failover: takes traffic away from a dead machine within seconds, where Kubernetes needs about a minute.
//! Servers probe suspects (machines that seem down), and mark their pods as not ready once two servers agree
//! through their claims. Agents close their connections to a dead API server.
//!
//! It is on by default only in clusters that were created with it. The creator notes that on its disk, and
//! annotates `kube-system` once the API is up.
//!
//! **Nothing here needs Muster to undo it.** A kubelet that lives sets its pods Ready again, Kubernetes computes
//! the endpoints from the pods, and k3s reconnects. So any server acts, without a Lease.

mod backends;
mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::feature::{Feature, Situation, View, Work};
use muster_core::footprint::Write;
use muster_core::gossip::{Claim, FailoverClaim, Peer, Role};
use muster_core::status::Status;
use muster_core::types::Instant;

pub use backends::{Backends, EndpointSeen, MachineSeen, Marks, PodSeen, ServiceKind, SliceSeen};
pub use step::FailoverStep;

/// How long a silent machine is watched. After that, Kubernetes has noticed the silence itself.
const SUSPICION_PERIOD: Duration = Duration::from_secs(180);
/// With more suspects than this, the outage is left to Kubernetes, which has a rate limit of its own.
const MAX_SUSPECTS: usize = 16;
/// How long a renewal of its Lease shows that a kubelet is alive. It renews every 10 s.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether the cluster was created with fast failover, which the annotation on `kube-system` records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// It has just been created, so its creator may still add the annotation.
    Young,
    Annotated,
    /// It has no annotation, and is too old to get one.
    Older,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Failover {
    /// `healing.fast-failover`.
    pub setting: Option<bool>,
    /// `None` until this server has read `kube-system`.
    pub origin: Option<Origin>,
    /// Whether this machine has noted that it created a cluster. An older Muster notes nothing. `None` if unknown.
    pub is_creator: Option<bool>,
    /// On a server: the Nodes whose kubelet has missed a renewal of its Lease.
    pub overdue_nodes: BTreeSet<String>,
    /// On an agent: the API servers that have stopped acknowledging its packets.
    pub stalled_servers: BTreeSet<IpAddr>,
    /// The suspects that have answered this machine earlier, and now do not even refuse a connection.
    pub unreachable: BTreeSet<IpAddr>,
    /// `None` until the unreachable machines' pods have been read, and again after a step.
    pub backends: Option<Backends>,
    /// The Leases of the unreachable machines' kubelets.
    pub renewals: BTreeMap<IpAddr, Renewal>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// The Lease's `resourceVersion`, which changes with every renewal.
    version: Option<String>,
    /// When this machine last saw `version` change.
    changed_at: Option<Instant>,
}

impl Feature for Failover {
    const NAME: &str = "failover";
    const WRITES: &[Write] = step::WRITES;
    type Step = FailoverStep;
    type Claim = FailoverClaim;

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        self.renewals.clone_from(&earlier.renewals);
        for machine in self.backends.iter().flat_map(|backends| &backends.machines) {
            let version = machine.lease_version.clone();
            let changed_at = match self.renewals.get(&machine.address) {
                // A first reading does not show when the Lease was renewed.
                None => None,
                Some(last) if last.version == version => last.changed_at,
                Some(_) => Some(seen.now),
            };
            self.renewals.insert(machine.address, Renewal { version, changed_at });
        }
        self.renewals.retain(|address, _| self.unreachable.contains(address));
    }

    /// Plans in every phase, because no machine is Ready while etcd elects a leader.
    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<FailoverStep> {
        let lacks_creation_note = seen.own.is_creator == Some(false);
        if lacks_creation_note && is_creating_cluster(seen) {
            return Work::of([FailoverStep::NoteCreation]);
        }
        if seen.core.is_paused() || !seen.record.is_member() {
            return Work::default();
        }
        let mut work = match is_on(seen) {
            Some(true) if seen.record.is_member_server() => Work::of(plan_marks(seen)),
            Some(true) => Work::of(plan_disconnect(seen)),
            Some(false) | None => Work::default(),
        };
        let must_annotate = seen.own.origin == Some(Origin::Young) && seen.own.is_creator == Some(true);
        if must_annotate && seen.core.serves() {
            work.steps.push(FailoverStep::MarkAsNew);
        }
        work
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<FailoverClaim> {
        if !seen.record.is_member_server() || is_on(seen) != Some(true) {
            return None;
        }
        let unreachable = seen.own.unreachable.iter().copied().collect();
        Some(FailoverClaim { unreachable })
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        status.fast_failover = is_on(seen);
    }
}

fn is_creating_cluster(seen: View<'_, Failover>) -> bool {
    let Some(certificate) = &seen.record.certificate else { return false };
    certificate.first_servers.contains(&seen.node.id) && !seen.record.served && seen.record.adoption.is_none()
}

/// Whether fast failover is on: by the setting, or else by the cluster's origin. `None` while that is unknown.
pub fn is_on(seen: View<'_, Failover>) -> Option<bool> {
    if !seen.record.is_member() || seen.record.pending_adoption_step().is_some() {
        return None;
    }
    if seen.own.setting.is_some() {
        return seen.own.setting;
    }
    if !seen.record.is_member_server() {
        // An agent follows its servers, whose claims have `failover` while it is on. It never concludes "off", because
        // the claim of a server that has just started lacks that field, too.
        let is_on_for_a_server = seen.other_servers().any(|server| server.failover.is_some());
        return if is_on_for_a_server { Some(true) } else { None };
    }
    match seen.own.origin? {
        Origin::Annotated => Some(true),
        // The creator knows that it will add the annotation. The other servers wait for it.
        Origin::Young => seen.own.is_creator,
        Origin::Older => Some(false),
    }
}

/// The machines that this machine probes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Targets {
    /// Each is probed once while it is alive. If a firewall drops that probe, later silence proves nothing.
    pub all: BTreeSet<IpAddr>,
    /// The addresses that a server probes continuously, each with the name of its Node.
    pub suspects: BTreeMap<IpAddr, String>,
    /// Whether some targets do not gossip, so that only their kubelets' Leases can raise a suspicion.
    pub has_polling_peers: bool,
    /// Whether this machine is an agent. Its targets are its servers, and a stalled connection raises a suspicion.
    pub are_servers_of_this_agent: bool,
}

pub fn list_targets(seen: View<'_, Failover>) -> Targets {
    let is_server = seen.record.is_member_server();
    let mut targets = Targets { are_servers_of_this_agent: !is_server, ..Targets::default() };
    for peer in seen.peers.peers.values() {
        let claim = &peer.claim;
        let is_target = claim.role == Role::Server || (is_server && claim.role == Role::Agent);
        if !is_target || seen.core.silent_for(claim) >= SUSPICION_PERIOD {
            continue;
        }
        targets.all.insert(claim.address);
        if peer.is_polling {
            targets.has_polling_peers = true;
        }
        if is_server && is_suspect(seen, peer) {
            targets.suspects.insert(claim.address, claim.name.clone());
        }
    }
    if targets.suspects.len() > MAX_SUSPECTS {
        targets.suspects.clear();
    }
    targets
}

fn is_suspect(seen: View<'_, Failover>, peer: &Peer) -> bool {
    !peer.live || (peer.is_polling && seen.own.overdue_nodes.contains(&peer.claim.name))
}

/// Marks the pods of one unreachable machine as not ready, if a second server cannot reach it either.
fn plan_marks(seen: View<'_, Failover>) -> Option<FailoverStep> {
    let backends = seen.own.backends.as_ref()?;
    let unreachable = &seen.own.unreachable;
    // With half of the machines unreachable, the network is the likelier fault, and the rest could not carry the load.
    let machine_count = list_targets(seen).all.len() + 1;
    if 2 * unreachable.len() >= machine_count {
        return None;
    }

    for machine in backends.machines.iter().filter(|machine| unreachable.contains(&machine.address)) {
        let renewed_at = seen.own.renewals.get(&machine.address).and_then(|renewal| renewal.changed_at);
        // Skip a machine whose kubelet still reaches some server, because it would keep setting its pods Ready.
        if renewed_at.is_some_and(|at| seen.age(at) < RENEWAL_TIMEOUT) {
            continue;
        }
        let Some(witness) = find_witness(seen, machine.address) else { continue };
        let marks = backends.choose_marks(machine);
        if !marks.endpoints.is_empty() {
            let cause = format!("neither {} nor {} can reach {}", seen.node.name, witness.name, machine.name);
            return Some(FailoverStep::Mark { machine: machine.name.clone(), cause, marks });
        }
    }
    None
}

/// Another server that cannot reach `address` either.
fn find_witness(seen: View<'_, Failover>, address: IpAddr) -> Option<&Claim> {
    seen.other_servers()
        .find(|server| server.failover.as_ref().is_some_and(|report| report.unreachable.contains(&address)))
}

/// Disconnects this agent from an unreachable server, if another is left. That needs no second opinion, because a
/// server that the agent cannot reach is of no use to it.
fn plan_disconnect(seen: View<'_, Failover>) -> Option<FailoverStep> {
    let unreachable = &seen.own.unreachable;
    let server = *seen.own.stalled_servers.intersection(unreachable).next()?;
    let has_another_server = seen.other_servers().any(|other| !unreachable.contains(&other.address));
    has_another_server.then_some(FailoverStep::Disconnect { server })
}

#[cfg(test)]
mod tests;
