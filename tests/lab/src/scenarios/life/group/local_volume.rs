//! The step in which the group terminates a machine whose pod has a local volume and a disruption budget.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use muster_core::types::lock;
use serde_json::{Value, json};

use super::Group;
use super::fleet::{Image, Machine};
use crate::cloud::Lifecycle;
use crate::pods;

const NAME: &str = "cache";
/// Longer than any wait of a drain that has no hook.
const BUDGET_TIME: Duration = Duration::from_secs(100);

impl Group<'_> {
    pub(super) fn has_local_path(&self) -> bool {
        self.ctx.binaries.can_serve_site() && self.ctx.binaries.add_ons.contains(&"local-storage")
    }

    /// First the claim holds the machine, then the budget. Without both, the pod starts on another machine.
    pub(super) fn terminate_owner_of_volume(&mut self) -> Result<()> {
        self.fleet.cloud.account().has_hooks = true;
        self.apply_objects(&[build_claim(false), build_budget(1), build_stateful_set()])?;
        self.until("the pod answers", |group| Ok(group.find_owner().is_some()))?;
        let owner = self.find_owner().context("the pod has stopped")?;
        self.until("a server warns of the volume", |group| {
            Ok(group.fleet.machines.iter().any(|machine| names_claim(machine, "volume-local")))
        })?;

        self.add_machines(1, Image::Usual)?;
        self.begin_termination(&owner);
        let notice = Instant::now();
        self.until("the machine calls for a person", |group| {
            group.check_hold(&owner)?;
            Ok(names_claim(&owner, "leave-refused"))
        })?;

        self.say("  the claim is marked as expendable");
        self.apply_objects(&[build_claim(true)])?;
        self.until("only the budget holds the machine", |group| {
            group.check_hold(&owner)?;
            Ok(notice.elapsed() > BUDGET_TIME && !names_claim(&owner, "leave-refused"))
        })?;
        ensure!(self.find_owner().is_some(), "the pod has stopped against its budget");

        self.say("  the budget lets the pod go");
        self.apply_objects(&[build_budget(0)])?;
        self.await_termination(&[owner])?;
        self.until("the pod answers on another machine", |group| Ok(group.find_owner().is_some()))
    }

    /// The machine on which the pod answers.
    fn find_owner(&self) -> Option<Machine> {
        let servers = lock(&self.shared.servers).clone();
        let pod = self.client.pods(&servers, NAME)?.pop()?;
        self.client.page(&self.fleet.hosts(), &pod, "/")?;

        self.fleet.machines.iter().find(|machine| machine.host.name == pod.node).cloned()
    }

    fn check_hold(&self, owner: &Machine) -> Result<()> {
        ensure!(self.fleet.is_in(owner, Lifecycle::Held), "{} has completed its hook", owner.host.name);
        Ok(())
    }
}

fn names_claim(machine: &Machine, rule: &str) -> bool {
    let status = machine.host.status().unwrap_or_default();
    let mut reasons = status.why.iter().chain(&status.host);

    reasons.any(|why| why.rule == rule && why.detail.contains(&format!("default/{NAME}")))
}

fn build_claim(is_expendable: bool) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": { "name": NAME, "annotations": { "muster.internal/expendable": is_expendable.to_string() } },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } },
    })
}

fn build_budget(min_available: usize) -> Value {
    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": NAME },
        "spec": { "minAvailable": min_available, "selector": { "matchLabels": { "app": NAME } } },
    })
}

fn build_stateful_set() -> Value {
    let mut pod = pods::web_pod(NAME, "date >> /data/starts");
    pod["spec"]["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": NAME } }]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);

    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": NAME },
        "spec": { "selector": { "matchLabels": { "app": NAME } }, "template": pod },
    })
}
