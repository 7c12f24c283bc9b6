//! Makes k3s's add-ons CoreDNS and Traefik highly available: k3s runs one pod of each, and Muster makes that two,
//! on different machines. It scales CoreDNS's Deployment, and gives Traefik Helm values. With fast failover, it also
//! shortens the interval at which both ping the API server, so that they notice a dead server sooner.
//!
//! Only the healer (the server that holds the Lease for repairs) acts, one step at a time. Anything that a user
//! has configured wins. Each add-on also gets a PodDisruptionBudget ("budget"), but **only while an evicted pod
//! could start elsewhere**, so that the budget never blocks the drain of the last machines.

mod step;

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::config::{Settings, Spreading};
use muster_core::decide::admission::Operation;
use muster_core::feature::{Feature, Situation, View, Work};
use muster_core::footprint::Write;

pub use step::{AddOn, AddOnStep, MARK};

pub const REPLICAS: u64 = 2;
/// A cluster that Muster first sees at this age or younger is marked as new, and gets two pods by default.
pub const NEW_CLUSTER_AGE: Duration = Duration::from_secs(1_800);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddOns {
    /// `None` until the cluster has been read again after a step.
    pub cluster: Option<ClusterSeen>,
    pub spreader: Spreader,
}

impl Feature for AddOns {
    const NAME: &str = "add_ons";
    const WRITES: &[Write] = step::WRITES;
    type Step = AddOnStep;
    type Claim = ();

    /// Ignores the `Situation`, because a budget that could block a drain must be removed whatever else is going on.
    fn plan(seen: View<'_, Self>, settings: &Settings, _: Situation<'_>) -> Work<AddOnStep> {
        let Some(cluster) = &seen.own.cluster else { return Work::default() };
        let Some(preconditions) = find_preconditions(seen, settings) else { return Work::default() };
        Work::of(seen.own.spreader.list_steps(&preconditions, cluster))
    }
}

/// The circumstances that the steps depend on. When they change, the cluster is read again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Preconditions {
    pub spreading: Spreading,
    /// `healing.fast-failover`.
    pub fast_failover: Option<bool>,
    /// Whether the cluster existed before Muster managed it.
    pub was_adopted: bool,
    /// Whether pods may be started and stopped, which a pause forbids. Budgets are kept up to date regardless.
    pub may_change_pods: bool,
    /// Whether a Ready Node is cordoned. Also true while the Nodes cannot be read.
    pub is_draining: bool,
    pub ready_peers: usize,
}

/// `None` unless this server holds the healer's Lease.
pub fn find_preconditions(seen: View<'_, AddOns>, settings: &Settings) -> Option<Preconditions> {
    seen.manages_objects().then(|| Preconditions {
        spreading: settings.healing.spreading,
        fast_failover: settings.healing.fast_failover,
        was_adopted: seen.record.adoption.is_some(),
        may_change_pods: seen.core.waits(Operation::Heal).is_none(),
        is_draining: seen.nodes.is_unknown()
            || seen.listed_nodes().any(|node| node.cordoned && node.is_ready()),
        ready_peers: seen.live_members().filter(|claim| claim.ready == Some(true)).count(),
    })
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterSeen {
    /// Whether it is younger than [`NEW_CLUSTER_AGE`].
    pub is_young: bool,
    pub is_marked_as_new: bool,
    /// Whether the cluster uses fast failover if the setting is not given.
    pub is_marked_for_failover: bool,
    /// The add-ons that k3s itself has deployed.
    pub add_ons: Vec<AddOnSeen>,
    /// The add-ons that are not in `add_ons`, but still have a budget of Muster's.
    pub stray_budgets: Vec<AddOn>,
    /// Whether Muster's Helm values for Traefik exist although no entry of `add_ons` accounts for them.
    pub has_stray_values: bool,
}

/// Who has configured an add-on, judged by an annotation on CoreDNS's Deployment, or by Traefik's Helm values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    K3s,
    Muster,
    /// Muster 0.5.0, which put its values in the HelmChartConfig that k3s reserves for the user's values.
    OlderMuster,
    /// A user's values have come on top of Muster's.
    Both,
    User,
}

/// How often an add-on checks its connection to the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pings {
    Default,
    /// Muster has set them.
    Short,
    /// A user has set them, so Muster leaves them alone.
    SetByUser,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddOnSeen {
    pub add_on: AddOn,
    pub author: Author,
    pub replicas: u64,
    pub is_autoscaled: bool,
    /// Whether its pods have the delay before their stop that Muster gives to CoreDNS.
    pub has_stop_delay: bool,
    /// Whether Kubernetes is replacing its pods.
    pub is_rolling_out: bool,
    pub pings: Pings,
    pub has_budget: bool,
    /// Whether a user's budget covers the pods. Muster then adds none, as a pod with two cannot be evicted.
    pub has_users_budget: bool,
    /// The pods that have not ended, and are not stopping.
    pub pods: Vec<AddOnPod>,
    /// The Nodes that would take one of its pods.
    pub eligible_nodes: Vec<String>,
    /// Whether the cluster has more Nodes than were read.
    pub has_unread_nodes: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddOnPod {
    pub name: String,
    /// `None` until it is scheduled.
    pub node: Option<String>,
    pub is_ready: bool,
    pub is_unschedulable: bool,
}

impl AddOnSeen {
    fn is_configured_by_muster(&self) -> bool {
        matches!(self.author, Author::Muster | Author::OlderMuster)
    }

    fn is_doubled_by_muster(&self) -> bool {
        self.is_configured_by_muster() && self.replicas == REPLICAS && !self.is_autoscaled
    }

    fn has_k3s_defaults(&self) -> bool {
        self.author == Author::K3s && self.replicas == 1 && !self.is_autoscaled
    }

    fn has_room_for(&self, pods: usize) -> bool {
        self.eligible_nodes.len() >= pods || self.has_unread_nodes
    }

    fn needs_budget(&self) -> bool {
        let can_replace_pod = self.has_room_for(1) && !self.pods.iter().any(|pod| pod.is_unschedulable);
        self.is_doubled_by_muster() && can_replace_pod && !self.has_users_budget
    }

    /// The next step towards k3s's defaults, when two pods are no longer wanted.
    fn choose_undoing_step(&self) -> Option<AddOnStep> {
        if !self.is_configured_by_muster() {
            return None;
        }
        if self.has_stop_delay {
            return Some(AddOnStep::RemoveStopDelay);
        }
        // Removing the stop delay has started a rollout, and the second pod stays until that has ended. With only one
        // Node the rollout may never end, so it is not awaited there.
        if self.is_rolling_out && self.has_room_for(2) {
            return None;
        }
        Some(AddOnStep::RemoveConfiguration { add_on: self.add_on, scales_down: self.is_doubled_by_muster() })
    }

    /// The step that shortens or restores the pings, if one is due. It replaces the pods, so shortening needs two
    /// machines: on a single one, the new pod might not start next to the old one.
    fn choose_ping_step(&self, wants_short_pings: bool) -> Option<AddOnStep> {
        let is_due = match self.pings {
            Pings::Default => wants_short_pings && self.has_room_for(2),
            Pings::Short => !wants_short_pings,
            Pings::SetByUser => false,
        };
        is_due.then_some(AddOnStep::SetPings { add_on: self.add_on, are_short: wants_short_pings })
    }

    fn find_ready_pair(&self) -> Option<[&AddOnPod; 2]> {
        let [first, second] = &self.pods[..] else { return None };
        (first.is_ready && second.is_ready).then_some([first, second])
    }
}

/// Chooses the steps. It remembers its evictions, so that it does not evict forever if the scheduler keeps putting
/// both pods on one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Spreader {
    machines_at_last_eviction: BTreeMap<AddOn, Vec<String>>,
}

impl Spreader {
    /// Lists the removals of stray objects, and at most one step for each add-on, so that no add-on delays another.
    pub fn list_steps(&self, preconditions: &Preconditions, cluster: &ClusterSeen) -> Vec<AddOnStep> {
        let is_new = cluster.is_marked_as_new || (cluster.is_young && !preconditions.was_adopted);
        if is_new && !cluster.is_marked_as_new && !cluster.add_ons.is_empty() {
            return vec![AddOnStep::MarkAsNew];
        }

        let wants_two_pods = preconditions.spreading == Spreading::On
            || (preconditions.spreading == Spreading::Auto && is_new);
        let wants_short_pings = preconditions.fast_failover.unwrap_or(cluster.is_marked_for_failover);

        let mut steps = Vec::from_iter(cluster.stray_budgets.iter().copied().map(AddOnStep::RemoveBudget));
        for seen in &cluster.add_ons {
            if let Some(step) = self.choose_spreading_step(preconditions, wants_two_pods, seen) {
                steps.push(step);
                continue;
            }
            // Changing the pings replaces the pods. So wait until Helm has applied Muster's values, without which a
            // pod drops requests when it is replaced.
            let awaits_helm = cluster.is_young && seen.is_configured_by_muster() && seen.replicas < REPLICAS;
            if preconditions.may_change_pods && !awaits_helm {
                steps.extend(seen.choose_ping_step(wants_short_pings));
            }
        }

        let will_use_helm_values = steps.contains(&AddOnStep::AddSecondPod(AddOn::Traefik))
            || steps.contains(&AddOnStep::MoveValues);
        if cluster.has_stray_values && !will_use_helm_values {
            steps.push(AddOnStep::RemoveConfiguration { add_on: AddOn::Traefik, scales_down: false });
        }
        steps
    }

    /// The next step towards two pods on different machines with a budget, or back to k3s's single pod.
    fn choose_spreading_step(
        &self,
        preconditions: &Preconditions,
        wants_two_pods: bool,
        seen: &AddOnSeen,
    ) -> Option<AddOnStep> {
        let add_on = seen.add_on;
        let wants_budget = wants_two_pods && seen.needs_budget();
        if wants_budget && !seen.has_budget {
            return Some(AddOnStep::AddBudget(add_on));
        }
        if !wants_budget && seen.has_budget {
            return Some(AddOnStep::RemoveBudget(add_on));
        }
        // Remove Muster's values even during a pause, because a user's values (ACME, say) may not work with two pods.
        if seen.author == Author::Both {
            return Some(AddOnStep::RemoveConfiguration { add_on, scales_down: false });
        }
        if !preconditions.may_change_pods {
            return None;
        }

        if !wants_two_pods {
            return seen.choose_undoing_step();
        }
        if seen.author == Author::OlderMuster {
            return Some(AddOnStep::MoveValues);
        }
        if seen.has_k3s_defaults() {
            return seen.has_room_for(2).then_some(AddOnStep::AddSecondPod(add_on));
        }
        if preconditions.is_draining || !seen.is_doubled_by_muster() {
            return None;
        }
        self.choose_eviction(seen)
    }

    /// The eviction of one pod if both run on one machine, unless that was already tried with the same machines.
    fn choose_eviction(&self, seen: &AddOnSeen) -> Option<AddOnStep> {
        let [first, second] = seen.find_ready_pair()?;
        if first.node != second.node {
            return None;
        }

        let has_other_machine =
            seen.has_unread_nodes || seen.eligible_nodes.iter().any(|name| Some(name) != first.node.as_ref());
        let was_already_tried =
            self.machines_at_last_eviction.get(&seen.add_on) == Some(&seen.eligible_nodes);
        (has_other_machine && !was_already_tried)
            .then(|| AddOnStep::Move { add_on: seen.add_on, pod: second.name.clone() })
    }

    /// Forgets the evictions that have worked.
    pub fn record_reading(&mut self, cluster: &ClusterSeen) {
        for seen in &cluster.add_ons {
            if seen.find_ready_pair().is_some_and(|[first, second]| first.node != second.node) {
                self.machines_at_last_eviction.remove(&seen.add_on);
            }
        }
    }

    pub fn record_success(&mut self, step: &AddOnStep, cluster: &ClusterSeen) {
        if let AddOnStep::Move { add_on, .. } = step
            && let Some(seen) = cluster.add_ons.iter().find(|seen| seen.add_on == *add_on)
        {
            self.machines_at_last_eviction.insert(*add_on, seen.eligible_nodes.clone());
        }
    }
}

#[cfg(test)]
mod tests;
