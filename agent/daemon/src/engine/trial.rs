//! Gathers the facts for a trial: the check, after a change to k3s, that the workloads that ran before still run.
//! The checks run in the background, and the list of running workloads is saved across reboots.

use std::collections::BTreeSet;

use muster_core::config::Settings;
use muster_core::decide::change::Check;
use muster_core::decide::{Memory, Observed, TrialReading};
use muster_core::k3s::K3sRole;
use muster_core::types::{Unread, chain, lock};
use muster_k3s::service::end_pods::GracePeriods;
use muster_kube::workloads;
use muster_sys::edge::clock;
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};

use crate::engine::heal::survey::Surveyor;
use crate::engine::health::Health;
use crate::engine::k3s::K3s;

/// The file in the state directory with the workloads that ran at the last check outside a trial. It is read
/// at every check, because an operator may delete it.
pub const RUNNING_WORKLOADS: StateFile<BTreeSet<String>> = StateFile::json("k3s-working.json", LEARNED_AGAIN);

impl Health {
    /// Collects the facts for a trial. It takes the result of a finished check, so each result is returned only once.
    pub(super) fn read_trial(&mut self, k3s: &K3s, settings: &Settings) -> TrialReading {
        let node = k3s.facts().and_then(|facts| facts.endpoints.yes()?.node.yes());
        let read_saved_workloads = || RUNNING_WORKLOADS.read(&settings.state_dir);
        let check = self.workload_check.poll().map(|check| (check, read_saved_workloads()));
        TrialReading {
            kubelet_release: node.and_then(|node| node.kubelet_version.clone()),
            check,
            untested_settings: k3s.last_good.find_untested_settings(),
            settings_version: k3s.last_good.written.version(),
        }
    }

    /// Saves the list of running workloads if it has changed, and starts the next check if one is due.
    pub(super) fn update_trial(
        &mut self,
        seen: &Observed,
        memory: &mut Memory,
        settings: &Settings,
        surveyor: &Surveyor,
    ) {
        if let Some(running_workloads) = memory.unsaved_workloads.take()
            && let Err(error) = RUNNING_WORKLOADS.replace(&settings.state_dir, &running_workloads)
        {
            tracing::warn!(error = %chain(&error), "the list of running workloads could not be saved; tried again");
        }
        if self.workload_check.is_pending() || !memory.wants_check(seen.now) {
            return;
        }
        let role = if seen.record.is_member_server() { K3sRole::Server } else { K3sRole::Agent };
        let kube_client = Surveyor { role, ..surveyor.clone() };
        let node = seen.node.name.clone();
        let run_dir = settings.run_dir.clone();
        let stuck_pods = std::sync::Arc::clone(&self.stuck_pods);
        self.workload_check.begin(&surveyor.wake, async move {
            let began = clock::now();
            let found = match kube_client.reader().required("k3s has not written its certificates") {
                Ok(api) => workloads::check(&api, role, &node).await.map_err(|cause| format!("{cause:#}")),
                Err(missing) => Err(missing.to_string()),
            };
            // The same pod list also gives the pods' grace periods, and the pods that are stuck.
            if let Ok(workloads) = &found {
                GracePeriods::save(&run_dir, &workloads.grace_seconds);
                lock(&stuck_pods).record(began, workloads);
            }
            let unread = |cause: String| Unread { what: "the workloads".into(), cause: cause.into() };
            Check { began, workloads: found.map(|workloads| workloads.running).map_err(unread) }
        });
    }
}
