//! Keeps k3s's privileged add-ons off workers: Helm jobs, local-path-provisioner and Traefik. A kubelet can get the
//! token of every pod on its Node, and the tokens of these pods lead to an administrator's rights.
//!
//! An admission policy confines each new pod to the machines that have the cluster token: servers, and the agents
//! that this feature labels. The API server applies that policy, so it holds without Muster, and whatever k3s or Helm
//! write into their own objects. The other steps deal with the pods that are older than the policy.

mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::feature::{Feature, Situation, View, Work};
use muster_core::footprint::Write;
use muster_core::gossip::Role;
use muster_core::types::{Rule, Why};

pub use step::{MOVED_FROM, PlacementStep};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddOnPlacement {
    /// `None` until the cluster has been read again after a step.
    pub cluster: Option<Arc<PlacementSeen>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementSeen {
    pub policy: PolicyState,
    pub nodes: BTreeMap<String, NodeTrust>,
    /// The add-ons' pods, except those that are stopping, and those that a user has tied to certain machines.
    pub pods: Vec<PrivilegedPod>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyState {
    /// This Kubernetes has no MutatingAdmissionPolicy.
    Unsupported,
    /// It is missing, or differs from the one that the cluster needs now.
    Outdated,
    Current,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeTrust {
    pub uid: String,
    pub is_server: bool,
    /// Whether it has the label of an agent with the cluster token.
    pub is_labelled: bool,
    /// Whether it is Ready, and not cordoned.
    pub is_available: bool,
}

impl NodeTrust {
    fn is_trusted(&self) -> bool {
        self.is_server || self.is_labelled
    }
}

/// One version of a pod. A step leaves the pod alone if it has changed since.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodVersion {
    pub namespace: String,
    pub name: String,
    pub resource_version: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrivilegedPod {
    pub version: PodVersion,
    /// `None` until it is scheduled.
    pub node: Option<String>,
    pub work: PodWork,
    pub confinement: Confinement,
    /// Whether it lacks a toleration for a taint that all servers have.
    pub lacks_tolerations: bool,
    /// Whether the scheduler has found no Node for it for minutes.
    pub is_stuck: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodWork {
    /// It has ended. Its kubelet can still get its token for as long as the pod exists.
    Ended,
    /// A job that is left to finish, because Helm may uninstall a release whose upgrade was interrupted.
    Job,
    /// A job that has had several times Helm's time limit.
    OverdueJob,
    Replica(Rollout),
    /// A pod of a Deployment that Muster has already restarted.
    OutgoingReplica,
}

/// The pods of one version of a Deployment in `kube-system`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollout {
    pub deployment: &'static str,
    pub replica_set: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confinement {
    Confined,
    /// It was created before the policy took effect.
    BeforePolicy,
    /// No policy was applied to it, although it is not older than one. So its successor might not be confined either.
    Missed,
}

impl Feature for AddOnPlacement {
    const NAME: &str = "add_on_placement";
    const WRITES: &[Write] = step::WRITES;
    type Step = PlacementStep;
    type Claim = ();

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<PlacementStep> {
        let Some(cluster) = seen.own.cluster.as_deref().filter(|_| seen.manages_objects()) else {
            return Work::default();
        };
        let placement = Placement {
            cluster,
            machines: Machines::of(seen),
            may_move_pods: seen.core.waits(Operation::Heal).is_none(),
        };
        Work::of(placement.list_steps())
            .with_reasons(placement.report_exposed().or_else(|| placement.report_stuck()))
    }
}

/// The names of the live agents, by their token. Only a holder of the cluster token can publish a claim that does not
/// count as a worker's.
#[derive(Debug, Default)]
struct Machines<'a> {
    /// The agents with the cluster token that k3s has admitted under their name.
    spares: BTreeSet<&'a str>,
    workers: BTreeSet<&'a str>,
}

impl<'a> Machines<'a> {
    fn of(seen: View<'a, AddOnPlacement>) -> Self {
        let mut machines = Self::default();
        let workers = seen.live_members().filter(|claim| claim.token.worker);
        machines.workers.extend(workers.map(|claim| claim.name.as_str()));

        for claim in seen.trusted_members() {
            // Any worker can claim the name of another machine.
            machines.workers.remove(claim.name.as_str());
            if claim.role == Role::Agent && claim.ready == Some(true) {
                machines.spares.insert(&claim.name);
            }
        }
        machines
    }
}

struct Placement<'a> {
    cluster: &'a PlacementSeen,
    machines: Machines<'a>,
    may_move_pods: bool,
}

impl Placement<'_> {
    fn list_steps(&self) -> Vec<PlacementStep> {
        let mut steps = Vec::new();
        if self.cluster.policy == PolicyState::Outdated {
            steps.push(PlacementStep::WritePolicy);
        }
        steps.extend(self.choose_labels());

        let idle = self.select(|pod| self.is_idle_risk(pod));
        steps.extend(idle.map(PlacementStep::DeleteIdlePods));
        let intolerant = self.select(|pod| {
            pod.confinement == Confinement::Confined && pod.lacks_tolerations && pod.work != PodWork::Ended
        });
        steps.extend(intolerant.map(PlacementStep::AddTolerations));

        steps.extend(self.cluster.pods.iter().find_map(|pod| self.choose_move(pod)));
        steps
    }

    /// `None` if no pod meets the condition.
    fn select(&self, condition: impl Fn(&PrivilegedPod) -> bool) -> Option<Vec<PodVersion>> {
        let selected = self.cluster.pods.iter().filter(|pod| condition(pod));
        Some(Vec::from_iter(selected.map(|pod| pod.version.clone()))).filter(|pods| !pods.is_empty())
    }

    /// The Node of a machine that is unreachable keeps its label, or its lack of one.
    fn choose_labels(&self) -> Option<PlacementStep> {
        let (mut add, mut remove) = (Vec::new(), Vec::new());
        for (name, node) in self.cluster.nodes.iter().filter(|(_, node)| !node.is_server) {
            if !node.is_labelled && self.machines.spares.contains(name.as_str()) {
                add.push((name.clone(), node.uid.clone()));
            } else if node.is_labelled && self.machines.workers.contains(name.as_str()) {
                remove.push((name.clone(), node.uid.clone()));
            }
        }
        (!add.is_empty() || !remove.is_empty()).then_some(PlacementStep::LabelNodes { add, remove })
    }

    /// Whether a pod that does no work gives a worker its token, or might be scheduled to one.
    fn is_idle_risk(&self, pod: &PrivilegedPod) -> bool {
        match &pod.node {
            Some(node) => pod.work == PodWork::Ended && self.is_untrusted(node),
            None => {
                self.cluster.policy == PolicyState::Current && pod.confinement == Confinement::BeforePolicy
            }
        }
    }

    fn is_untrusted(&self, node: &str) -> bool {
        self.cluster.nodes.get(node).is_some_and(|node| !node.is_trusted())
    }

    /// A Node that only lacks the label is not enough, because it may be a spare that is being adopted or upgraded.
    fn find_worker<'p>(&self, pod: &'p PrivilegedPod) -> Option<&'p str> {
        pod.node.as_deref().filter(|node| self.is_untrusted(node) && self.machines.workers.contains(node))
    }

    fn has_trusted_node(&self) -> bool {
        self.cluster.nodes.values().any(|node| node.is_trusted() && node.is_available)
    }

    fn choose_move(&self, pod: &PrivilegedPod) -> Option<PlacementStep> {
        self.find_worker(pod)?;
        let is_successor_confined =
            self.cluster.policy == PolicyState::Current && pod.confinement != Confinement::Missed;
        if !self.may_move_pods || !is_successor_confined || !self.has_trusted_node() {
            return None;
        }
        match &pod.work {
            PodWork::Replica(rollout) => Some(PlacementStep::RestartDeployment(rollout.clone())),
            PodWork::OverdueJob => Some(PlacementStep::StopJob(pod.version.clone())),
            PodWork::Ended | PodWork::Job | PodWork::OutgoingReplica => None,
        }
    }

    /// Reports a lasting pod on a worker that Muster cannot move.
    fn report_exposed(&self) -> Option<Why> {
        let is_lasting = |pod: &&PrivilegedPod| matches!(pod.work, PodWork::Replica(_) | PodWork::OverdueJob);
        let mut lasting = self.cluster.pods.iter().filter(is_lasting);
        let (pod, worker) = lasting.find_map(|pod| Some((pod, self.find_worker(pod)?)))?;
        let PodVersion { namespace, name, .. } = &pod.version;

        let next = match self.cluster.policy {
            PolicyState::Unsupported => {
                "Muster can keep it off workers only with k3s v1.36 or later. See: muster upgrade --help"
                    .to_owned()
            }
            PolicyState::Outdated => return None,
            PolicyState::Current if pod.confinement == Confinement::Missed => format!(
                "check that all servers run k3s v1.36 or later, and that kube-apiserver-arg does not disable the \
                 plugin MutatingAdmissionPolicy. Then run: kubectl -n {namespace} delete pod {name}"
            ),
            PolicyState::Current if !self.has_trusted_node() => {
                "Muster moves it once a server or a spare is Ready and uncordoned".to_owned()
            }
            PolicyState::Current if !self.may_move_pods => {
                "Muster moves it once repairs may run, which a pause or healing.mode can prevent".to_owned()
            }
            PolicyState::Current => return None,
        };
        let detail =
            format!("the worker {worker} has the rights of the pod {namespace}/{name}, which runs there");
        Some(Why::new(Rule::AddOnMisplaced, detail, next))
    }

    /// Reports a pod that waits although a worker is available.
    fn report_stuck(&self) -> Option<Why> {
        self.cluster.nodes.values().find(|node| !node.is_trusted() && node.is_available)?;
        let is_waiting = |pod: &&PrivilegedPod| pod.is_stuck && pod.confinement == Confinement::Confined;
        let PodVersion { namespace, name, .. } = &self.cluster.pods.iter().find(is_waiting)?.version;

        let detail =
            format!("the pod {namespace}/{name} may not run on a worker, and no server or spare takes it");
        let next = format!(
            "uncordon a server, or make room on one. For the cause: kubectl -n {namespace} describe pod {name}"
        );
        Some(Why::new(Rule::AddOnMisplaced, detail, next))
    }
}

#[cfg(test)]
mod tests;
