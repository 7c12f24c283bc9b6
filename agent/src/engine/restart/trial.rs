//! Runs the checks of the local k3s in the background, and remembers across reboots which workloads ran.

use std::collections::BTreeSet;

use crate::decide::Observed;
use crate::decide::heal::{Check, HealSeen, Trial};
use crate::edge::{clock, fs};
use crate::engine::Real;
use crate::engine::heal::survey::Surveyor;
use crate::engine::tasks::Job;
use crate::k3s::K3sRole;
use crate::k3s::kube::workloads;
use crate::types::{Known, chain};

/// The file in the state directory with the workloads that ran at the last check outside a trial. It is read at
/// every check, because an operator may delete it.
const WORKING_FILE: &str = "k3s-working.json";

#[derive(Default)]
pub(crate) struct Checks {
    trial: Trial,
    job: Job<Check>,
    /// The workloads that run, while that differs from the file.
    unsaved: Option<BTreeSet<String>>,
}

impl Real {
    pub(crate) fn observe_trial(&mut self, seen: &Observed, heal: &mut HealSeen) {
        let node = self.k3s.facts().and_then(|facts| facts.live.yes()?.node.yes());
        let checks = &mut self.checks;
        checks.trial.observe(seen, heal, node.map(|node| &*node.version));
        if let Some(check) = checks.job.poll() {
            let text = fs::known_text(&self.settings.state_dir.join(WORKING_FILE));
            let saved: BTreeSet<String> =
                text.yes().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
            let mut working = saved.clone();
            checks.trial.record(check, &mut working);
            checks.unsaved = (working != saved).then_some(working);
        }
        heal.restart.wellness = checks.trial.wellness(seen.now);
        heal.restart.settings = self.k3s.last_good.observe(seen, &heal.restart);
    }

    pub(crate) fn steer_trial(&mut self, seen: &Observed) {
        if let Some(working) = self.checks.unsaved.take() {
            let text = serde_json::to_vec(&working).unwrap_or_default();
            if let Err(error) = fs::write_atomic(&self.settings.state_dir.join(WORKING_FILE), &text, 0o600) {
                tracing::warn!(error = %chain(&error), "the list of running workloads could not be saved; tried again");
            }
        }
        if self.checks.job.runs() || !self.checks.trial.wants_check(seen.now) {
            return;
        }
        let role = if seen.record.is_member_server() { K3sRole::Server } else { K3sRole::Agent };
        let (surveyor, node) = (Surveyor { role, ..self.surveyor() }, self.node.name.clone());
        self.checks.job.begin(&self.wake, async move {
            let began = clock::since_boot();
            let found = match surveyor.kube() {
                Known::Yes(api) => workloads::check(&api, role, &node).await,
                Known::Absent => Err("k3s has not written its certificates".to_owned()),
                Known::Unknown(unread) => Err(unread.to_string()),
            };
            Check { began, found }
        });
    }
}
