//! Checks what each machine says about the cluster's health against the true state.
//!
//! Nobody may say "Nothing is wrong" next to a Node that has been down for longer than Muster's patience, or in the
//! middle of a reboot. And nobody may keep calling for an operator while only planned steps happen.

use std::time::Duration;

use muster_core::decide::heal::Order;
use muster_core::decide::{Observed, Report};
use muster_core::status::health::{Health, PATIENCE, SHARING_DELAY, Subject};
use muster_core::status::{Lasting, Status};
use muster_core::types::{Instant, Phase};

use crate::control::Control;
use crate::kube::Node;
use crate::machine::Data;
use crate::world::World;

/// How often a machine's status is built. That costs more than a turn.
const INTERVAL: Duration = Duration::from_secs(20);
/// How much later than the servers a worker may notice a fault: they sample twice and share it, and it polls.
const WORKER_DELAY: Duration = SHARING_DELAY.saturating_add(Duration::from_secs(150));
/// After this time the monitor alerts.
const ALERT_DELAY: Duration = Duration::from_secs(180);

/// What one run of Muster remembers for its status, and what the check remembers about that run.
#[derive(Debug, Default)]
pub struct HealthWatch {
    pub lasting: Lasting,
    next: Instant,
    serves_since: Option<Instant>,
    alarmed_since: Option<Instant>,
    /// The Node that had the order to reboot at the previous sample.
    rebooting: Option<u64>,
}

impl World {
    pub fn check_health(&mut self, number: u8, seen: &Observed, report: &Report) {
        let now = self.now;
        let serves = report.plan.phase == Phase::Serving;
        let watch = &mut self.machine(number).maintenance.health;
        watch.serves_since = watch.serves_since.or(Some(now)).filter(|_| serves);
        if now < watch.next {
            return;
        }
        watch.next = now + INTERVAL;

        let fault = if serves { self.find_known_fault(number, seen) } else { None };
        // Other histories publish no findings, so they need a status only to judge a server next to a fault.
        if !self.has_workers && fault.is_none() {
            return;
        }
        let status = self.complete_status(number, seen, report);
        let health = status.health();
        if let Some(fault) = fault.filter(|_| health == Health::Healthy) {
            self.broken(|| format!("node{number} says that nothing is wrong, while {fault}"));
        }

        let is_false_alarm = self.is_undisturbed && health == Health::NeedsOperator;
        let since = &mut self.machine(number).maintenance.health.alarmed_since;
        *since = since.or(Some(now)).filter(|_| is_false_alarm);
        if since.is_some_and(|since| now - since >= ALERT_DELAY) {
            self.broken(|| format!("node{number} raises a false alarm: {:?}", status.findings()[0].why));
        }
    }

    /// The status with what the engine adds to it. Every check works in the simulator, as long as the API does.
    fn complete_status(&mut self, number: u8, seen: &Observed, report: &Report) -> Status {
        let mut status = self.build_status(number, seen, report);
        status.checks.insert(Subject::Disk, Ok(()));
        if let Some(cluster) = self.api(number) {
            status
                .checks
                .extend([Subject::Nodes, Subject::Manifests, Subject::Volumes].map(|one| (one, Ok(()))));
            if self.control != Control::NodesOverlooked {
                let nodes = self.etcds[cluster].kube.nodes.iter();
                let down =
                    nodes.filter_map(|(name, node)| Some((name.clone(), measure_outage(node)?.as_secs())));
                status.vitals.down_seconds = down.collect();
            }
        }
        if self.has_workers {
            self.machine(number).maintenance.health.lasting.update(seen.now, &mut status, &[]);
        }
        status
    }

    /// A fault of the cluster that this machine has had the time to notice.
    fn find_known_fault(&mut self, number: u8, seen: &Observed) -> Option<String> {
        let (cluster, patience) = match self.machines[usize::from(number) - 1].disk.data {
            Data::Server { .. } => (self.api(number)?, PATIENCE),
            Data::Agent { cluster } if self.has_workers && self.could_have_been_told(number) => {
                (cluster, PATIENCE + WORKER_DELAY)
            }
            _ => return None,
        };
        let nodes = &self.etcds[cluster].kube.nodes;
        if let Some((name, _)) = nodes.iter().find(|(_, node)| measure_outage(node) >= Some(patience)) {
            return Some(format!("{name} is down"));
        }

        let has_turn = |node: &&Node| node.order == Some(Order::Reboot) && is_expected_back(node);
        let rebooting = nodes.values().find(has_turn).map(|node| node.uid);
        let earlier = std::mem::replace(&mut self.machine(number).maintenance.health.rebooting, rebooting);
        let is_known = rebooting.is_some() && rebooting == earlier && seen.heal.nodes.yes().is_some();
        (self.has_workers && is_known).then(|| "a machine reboots".to_owned())
    }

    /// Whether this worker and all servers have served long enough. A restart begins the delay before sharing again.
    fn could_have_been_told(&self, worker: u8) -> bool {
        let mut involved =
            self.machines.iter().filter(|one| one.number == worker || !one.maintenance.is_worker);
        involved.all(|one| {
            one.agent
                && one.maintenance.health.serves_since.is_some_and(|since| self.now - since >= WORKER_DELAY)
        })
    }
}

fn is_expected_back(node: &Node) -> bool {
    !node.freed && node.deleting.is_none()
}

/// How long Kubernetes has listed a Node as not Ready.
fn measure_outage(node: &Node) -> Option<Duration> {
    node.silent.checked_sub(crate::kube::KUBELET_TIMEOUT).filter(|_| is_expected_back(node))
}
