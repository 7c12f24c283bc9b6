//! `muster user-data --kubeconfig`: previews a refresh, which replaces a running cluster's machines with ones that
//! boot with the new user-data. It reports which settings would change, and refuses changes that cannot work.

use anyhow::{Context, ensure};
use muster_config::Loaded;
use muster_config::compare::PublishedSettings;
use muster_core::config::compared::{Conflict, find_release_conflict, list_conflicts};
use muster_core::config::revisions::PRUNE;
use muster_core::gossip::WantedRole;
use muster_core::k3s::step::Release;
use muster_kube::reports::ReportKind;

use crate::cli::remote::Remote;

pub(super) struct RunningCluster {
    pub(super) name: String,
    pub(super) release: String,
    /// The settings that one server has published.
    pub(super) settings: PublishedSettings,
}

impl RunningCluster {
    pub(super) fn read(remote: &Remote) -> anyhow::Result<Self> {
        let status = remote.read_status_for_order()?;
        let report = remote
            .read_report(ReportKind::Settings)
            .context("cannot read the cluster's settings, because no server has published them")?;
        let settings =
            serde_json::from_slice(&report.content).context("cannot read the cluster's settings")?;

        Ok(Self { name: status.cluster, release: status.k3s.version, settings })
    }

    /// Notes for the operator on what would change. Fails if machines with these settings could not join.
    pub(super) fn preview(&self, loaded: &Loaded) -> anyhow::Result<Vec<String>> {
        let new = PublishedSettings::of(loaded);
        let is_for_workers = loaded.settings.role == WantedRole::Agent;

        let mut conflicts = Vec::from_iter(self.find_gossip_mismatch(loaded, &new));
        if !is_for_workers {
            for conflict in self.list_conflicts(loaded, &new) {
                conflicts.push(format!("{}; {}", conflict.detail, conflict.advice));
            }
        }
        ensure!(conflicts.is_empty(), "a refresh cannot make these changes:\n  {}", conflicts.join("\n  "));

        if is_for_workers {
            return Ok(vec![format!(
                "These workers can join {}, but not in the servers' group. Their settings were not compared.",
                self.name
            )]);
        }
        // `revised` lists the keys that the cluster's revision sets. `PRUNE` among them marks a cluster that takes
        // all its settings from a file (a description) applied with `muster config apply`.
        if self.settings.revised.contains(PRUNE) {
            return Ok(vec![format!(
                "{} takes its settings from a description. To preview this one: muster config diff FILE",
                self.name
            )]);
        }

        let mut notes = vec![self.describe_changes(loaded, &new)];
        notes.extend(self.list_ignored(loaded, &new));
        Ok(notes)
    }

    /// Why the new machines could not even gossip with the cluster: another cluster name, port or token.
    fn find_gossip_mismatch(&self, loaded: &Loaded, new: &PublishedSettings) -> Option<String> {
        let settings = &loaded.settings;
        if settings.cluster != self.name {
            let given = &settings.cluster;
            return Some(format!("cluster is {given}, and the cluster is {}. Put it back", self.name));
        }

        let port_of = |published: &PublishedSettings| published.read_value("gossip-port");
        if port_of(new) != port_of(&self.settings) {
            return Some("gossip-port is not that of the cluster. Put it back".to_owned());
        }

        // A worker token cannot be compared, because servers publish only the IDs of cluster tokens.
        let is_cluster_token = settings.token.cluster().is_some();
        let is_wrong_token = is_cluster_token && !self.settings.token_ids.contains(&settings.token_id());
        is_wrong_token.then(|| {
            "--token-file does not have the cluster's token. To change that: docs/secrets.md#change-the-token".to_owned()
        })
    }

    /// The changes that a refresh cannot make. Keys that a revision overrides are exempt.
    fn list_conflicts(&self, loaded: &Loaded, new: &PublishedSettings) -> Vec<Conflict> {
        let k3s = &loaded.settings.k3s;
        let mut conflicts =
            list_conflicts(new.for_comparison(), self.settings.for_comparison(), &k3s.allow_change);
        conflicts.retain(|conflict| !self.settings.revised.contains(&conflict.key));

        if k3s.is_version_explicit {
            conflicts.extend(find_release_conflict(&k3s.version, &self.release));
        }
        conflicts
    }

    fn describe_changes(&self, loaded: &Loaded, new: &PublishedSettings) -> String {
        let k3s = &loaded.settings.k3s;
        let mut lines = self.settings.describe_changes(new);
        if k3s.is_version_explicit && Release::parse(&k3s.version) > Release::parse(&self.release) {
            lines.push(format!("k3s: {} -> {}, once all servers are replaced", self.release, k3s.version));
        }

        if lines.is_empty() {
            return format!("A refresh would change no setting of {}. Files were not compared.", self.name);
        }
        format!(
            "A refresh would change these settings of {}. Files were not compared.\n  {}",
            self.name,
            lines.join("\n  ")
        )
    }

    /// Warnings about values that would have no effect: those that a revision overrides, and an older k3s version.
    fn list_ignored(&self, loaded: &Loaded, new: &PublishedSettings) -> Vec<String> {
        let mut warnings = Vec::new();
        for name in &self.settings.revised {
            let Some(value) = new.values.get(name) else { continue };
            match self.settings.values.get(name) {
                Some(in_force) if in_force == value => {}
                Some(_) => warnings.push(format!(
                    "Warning: a revision overrides {name}. To use the value in this file: muster config unset {name}"
                )),
                None => warnings.push(format!(
                    "Warning: a revision has pruned {name}. To use it again: muster config set {name} VALUE"
                )),
            }
        }

        let k3s = &loaded.settings.k3s;
        if k3s.is_version_explicit && Release::parse(&k3s.version) < Release::parse(&self.release) {
            let (wanted, release) = (&k3s.version, &self.release);
            warnings.push(format!("Warning: k3s.version is {wanted}, and the cluster keeps {release}."));
        }
        warnings
    }
}
