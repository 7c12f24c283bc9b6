//! Gives CoreDNS and Traefik two pods each, on different machines. k3s runs one.
//!
//! The server with the healer's Lease takes one step at a time. Anything that a user has configured wins.
//! **Muster's disruption budget exists only while an evicted pod could start elsewhere**, so it never holds the
//! last machines.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Observed;
use super::admission::{Operation, admit_now};
use crate::config::{Settings, Spreading};

pub const REPLICAS: u64 = 2;
/// A cluster that Muster first sees at this age or younger counts as new, for all its life.
pub const NEW_CLUSTER_AGE: Duration = Duration::from_secs(1_800);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddOn {
    CoreDns,
    Traefik,
}

impl AddOn {
    /// The name of its manifest in k3s, and of its Deployment.
    pub fn name(self) -> &'static str {
        match self {
            Self::CoreDns => "coredns",
            Self::Traefik => "traefik",
        }
    }
}

/// The loop's input to the work on the add-ons. A change makes that work look at the cluster again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mandate {
    pub setting: Spreading,
    pub was_adopted: bool,
    /// Whether pods may be started and stopped. Budgets follow the cluster in a pause, too.
    pub may_change_pods: bool,
    pub is_draining: bool,
    pub ready_peers: usize,
}

/// `None` unless this server holds the healer's Lease.
pub fn find_mandate(seen: &Observed, settings: &Settings) -> Option<Mandate> {
    let is_in_charge = seen.serves() && seen.heal.is_mine(seen.now) && seen.record.adopting().is_none();

    is_in_charge.then(|| Mandate {
        setting: settings.healing.spreading,
        was_adopted: seen.record.adoption.is_some(),
        may_change_pods: admit_now(seen, Operation::Heal).is_ok(),
        is_draining: seen.heal.listed_nodes().any(|node| node.cordoned && node.is_ready()),
        ready_peers: seen.live_in_own().filter(|claim| claim.ready == Some(true)).count(),
    })
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterSeen {
    /// Whether it is younger than [`NEW_CLUSTER_AGE`].
    pub is_young: bool,
    pub is_marked_as_new: bool,
    /// Only those that k3s itself has deployed.
    pub add_ons: Vec<AddOnSeen>,
}

/// The author of an add-on's configuration: a mark on CoreDNS's Deployment, or Traefik's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    K3s,
    Muster,
    /// Muster 0.5.0, whose values take the place that k3s reserves for the user's.
    OlderMuster,
    /// A user's values have come on top of Muster's.
    Both,
    User,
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
    pub has_budget: bool,
    /// Kubernetes evicts no pod that has two budgets.
    pub has_users_budget: bool,
    /// The pods that have not ended, and are not stopping.
    pub pods: Vec<AddOnPod>,
    /// The Nodes that would take one of its pods.
    pub machines: Vec<String>,
    /// Whether the cluster has more Nodes than were read.
    pub has_more_machines: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddOnPod {
    pub name: String,
    pub node: String,
    pub is_ready: bool,
    pub is_unschedulable: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    MarkAsNew,
    Double(AddOn),
    /// Moves the values for Traefik out of the user's place. Its pods stay.
    MoveValues,
    /// It replaces the pods of CoreDNS, so it comes while there are still two.
    RemoveStopDelay,
    /// Removes Muster's configuration. `scales_down` is false if a user has chosen the number since.
    Release {
        add_on: AddOn,
        scales_down: bool,
    },
    AddBudget(AddOn),
    RemoveBudget(AddOn),
    /// Evicts one of two pods on the same machine. The scheduler puts its successor on another one.
    Move {
        add_on: AddOn,
        pod: String,
    },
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
        self.machines.len() >= pods || self.has_more_machines
    }

    fn needs_budget(&self) -> bool {
        let can_replace_pod = self.has_room_for(1) && !self.pods.iter().any(|pod| pod.is_unschedulable);
        self.is_doubled_by_muster() && can_replace_pod && !self.has_users_budget
    }

    fn choose_undoing_step(&self) -> Option<Step> {
        if !self.is_configured_by_muster() {
            None
        } else if self.has_stop_delay {
            Some(Step::RemoveStopDelay)
        } else if self.is_rolling_out && self.has_room_for(2) {
            None
        } else {
            Some(Step::Release { add_on: self.add_on, scales_down: self.is_doubled_by_muster() })
        }
    }

    fn find_ready_pair(&self) -> Option<[&AddOnPod; 2]> {
        let [first, second] = &self.pods[..] else { return None };
        (first.is_ready && second.is_ready).then_some([first, second])
    }
}

/// Remembers the evictions, so that a scheduler that decides otherwise does not cause an endless series.
#[derive(Debug, Default)]
pub struct Spreader {
    /// The machines that the add-on could use at its last eviction.
    moved_among: BTreeMap<AddOn, Vec<String>>,
}

impl Spreader {
    /// At most one step for each add-on, so that a step that fails does not hold up the other add-on.
    pub fn list_steps(&mut self, mandate: &Mandate, cluster: &ClusterSeen) -> Vec<Step> {
        let is_new = cluster.is_marked_as_new || cluster.is_young && !mandate.was_adopted;
        if is_new && !cluster.is_marked_as_new && !cluster.add_ons.is_empty() {
            return vec![Step::MarkAsNew];
        }

        let is_wanted = mandate.setting == Spreading::On || mandate.setting == Spreading::Auto && is_new;
        cluster.add_ons.iter().filter_map(|seen| self.choose_step(mandate, is_wanted, seen)).collect()
    }

    fn choose_step(&mut self, mandate: &Mandate, is_wanted: bool, seen: &AddOnSeen) -> Option<Step> {
        let add_on = seen.add_on;
        match (is_wanted && seen.needs_budget(), seen.has_budget) {
            (true, false) => return Some(Step::AddBudget(add_on)),
            (false, true) => return Some(Step::RemoveBudget(add_on)),
            // Also in a pause: a user's values may not work with two pods, as with ACME.
            _ if seen.author == Author::Both => return Some(Step::Release { add_on, scales_down: false }),
            _ if !mandate.may_change_pods => return None,
            _ => {}
        }

        if !is_wanted {
            return seen.choose_undoing_step();
        }
        if seen.author == Author::OlderMuster {
            return Some(Step::MoveValues);
        }
        if seen.has_k3s_defaults() {
            return seen.has_room_for(2).then_some(Step::Double(add_on));
        }
        if mandate.is_draining || !seen.is_doubled_by_muster() {
            return None;
        }
        self.separate_pods(seen)
    }

    fn separate_pods(&mut self, seen: &AddOnSeen) -> Option<Step> {
        let [first, second] = seen.find_ready_pair()?;
        if first.node != second.node {
            self.moved_among.remove(&seen.add_on);
            return None;
        }

        let has_other_machine =
            seen.has_more_machines || seen.machines.iter().any(|name| *name != first.node);
        let has_tried = self.moved_among.get(&seen.add_on) == Some(&seen.machines);
        (has_other_machine && !has_tried)
            .then(|| Step::Move { add_on: seen.add_on, pod: second.name.clone() })
    }

    pub fn record_success(&mut self, step: &Step, cluster: &ClusterSeen) {
        if let Step::Move { add_on, .. } = step
            && let Some(seen) = cluster.add_ons.iter().find(|seen| seen.add_on == *add_on)
        {
            self.moved_among.insert(*add_on, seen.machines.clone());
        }
    }
}

#[cfg(test)]
mod tests;
