//! Drains one machine at a time in the background, and remembers what has blocked a drain.

use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::DrainFor;
use muster_core::decide::hand_over::pods;
use muster_core::decide::heal::{HeldDrain, LeaveRequest, NodeSeen};
use muster_core::decide::{Drains, Observed};
use muster_core::k3s::K3sRole;
use muster_core::types::{Instant, brief};
use muster_kube::drain::{Drain, Pod, find_reboot_blocker, refused_evictions, stopping_pods};
use muster_sys::edge::clock;

use super::Surveyor;
use crate::engine::tasks::Job;

const DRAIN_RETRY_DELAY: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Drainer {
    drain: Job<DrainEnd>,
    drains: Drains,
    /// This machine's request to leave.
    leave: Option<LeaveRequest>,
    /// Whether this machine is about to be terminated, and still has time to wait for its pods.
    pub(super) can_wait: bool,
    /// The PersistentVolumeClaims whose pods are not evicted during that wait, because they could start nowhere
    /// else.
    unmovable_claims: Vec<String>,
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

impl Drainer {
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
}

impl Surveyor {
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
