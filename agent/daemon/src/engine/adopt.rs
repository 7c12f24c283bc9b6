//! Adoption takes over a k3s that another installer has set up, and may migrate it from sqlite to etcd. This file
//! reads the facts and changes k3s's files for each step. `decide/adoption.rs` decides the steps: after
//! `Watching`, each `Switch` (k3s's service, or its datastore) goes through `Switching`, `Trying` and, if that
//! fails, `Reverting`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use muster_config::OperatorsFile;
use muster_core::config::K3sSettings;
use muster_core::control_loop::{Outcome, World, tick};
use muster_core::decide::K3sWanted;
use muster_core::decide::adoption::{AdoptRequest, AdoptionSeen, Readiness};
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_core::types::AdoptionStep::{self, Reverting, Switching, Trying, Watching};
use muster_core::types::{Known, Switch, Unread, lock};
use muster_k3s::config::{own, place};
use muster_k3s::service::foreign_service;
use muster_sys::edge::fs;

use super::RealWorld;
use super::tasks::Job;
use crate::adopt::flags::K3sFlags;
use crate::adopt::originals::Originals;
use crate::adopt::{service, settings, sqlite};

/// This process's work on the pending step of an adoption.
#[derive(Default)]
pub(super) struct AdoptionWork {
    last: Attempt,
    /// Copies sqlite's file, or makes etcd write its first snapshot.
    sqlite_job: Job<anyhow::Result<()>>,
}

/// The last attempt to change k3s's files.
#[derive(Debug, Default, PartialEq, Eq)]
enum Attempt {
    /// Muster has just started, or is stopping, so whatever it was doing is lost.
    #[default]
    Interrupted,
    None,
    Done(AdoptionStep),
    Failed(AdoptionStep, String),
}

impl AdoptionWork {
    /// The result for the `pending` step. That of another step is forgotten.
    fn read_result(&mut self, pending: Option<AdoptionStep>) -> Option<Result<(), String>> {
        match &self.last {
            Attempt::Done(step) if pending == Some(*step) => Some(Ok(())),
            Attempt::Failed(step, cause) if pending == Some(*step) => Some(Err(cause.clone())),
            // The migration to etcd begins with a copy of sqlite's file, while k3s is stopped. A second copy would
            // prolong the outage, and might be interrupted too, so k3s goes back to sqlite.
            Attempt::Interrupted if pending == Some(Switching(Switch::Datastore)) => {
                Some(Err("Muster was stopped while it copied sqlite's file".to_owned()))
            }
            _ => {
                self.last = Attempt::None;
                None
            }
        }
    }
}

/// How long a stopping Muster keeps working to start k3s. systemd allows it 15 s in all.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

impl RealWorld {
    /// Before Muster exits, starts a k3s that is stopped for its migration to etcd. Without a running Muster, the
    /// gate would keep k3s stopped.
    pub(super) async fn finish_migration_before_exit(&mut self) {
        let migration_step = |world: &Self| {
            let ledger = lock(&world.ledger);
            let migration = ledger.record().adoption.as_ref().filter(|adoption| adoption.sqlite);
            migration.map(|adoption| adoption.step).filter(|step| *step != Watching)
        };
        self.adoption = AdoptionWork::default();
        let settings = self.settings.clone();
        let resume = async {
            while let Some(step) = migration_step(self) {
                let report = Box::pin(tick(self, &settings)).await;
                let was_idle = report.plan.commit.is_none() && report.outcomes.is_empty();
                // k3s has been started, and finishes the migration without Muster.
                if step == Trying(Switch::Datastore) && was_idle {
                    break;
                }
                self.wait(report.plan.wake).await;
            }
        };
        if tokio::time::timeout(RESUME_TIMEOUT, resume).await.is_err() {
            tracing::warn!("k3s may stay stopped until Muster runs again: systemctl start muster");
        }
    }

    /// Reads the facts for a tick, and forgets a result that belongs to another step than the pending one.
    pub(super) fn read_adoption(&mut self, record: &Record, request: Option<AdoptRequest>) -> AdoptionSeen {
        let step = record.pending_adoption_step();
        let readiness = self.check_readiness(record);
        let (wal, sqlite) = match self.k3s.facts() {
            Some(facts) if step.is_some() => (facts.disk.wal.clone(), facts.disk.sqlite.clone()),
            _ => (Known::default(), Known::default()),
        };
        let last_result = self.adoption.read_result(step);
        let is_migrating = step == Some(Trying(Switch::Datastore));
        let sqlite_mib = if is_migrating { sqlite::size_in_mib(&self.k3s.paths).unwrap_or(0) } else { 0 };
        AdoptionSeen { request, readiness, wal, sqlite, sqlite_mib, last_result, ..AdoptionSeen::default() }
    }

    /// Whether anything blocks the pending step. It is unknown at the steps that do not check for obstacles.
    fn check_readiness(&self, record: &Record) -> Readiness {
        let step = record.pending_adoption_step();
        let found = match (step, record.role().and_then(K3sRole::of)) {
            (Some(Watching), Some(role)) => self.find_obstacle_to_switch(record, role),
            (Some(Trying(Switch::Service)), Some(role)) => self.difference_after_start(role),
            _ => return Readiness::default(),
        };
        match found {
            Ok(Some(obstacle)) => Readiness::Blocked(obstacle),
            Ok(None) if step == Some(Watching) && sqlite::lacks_snapshot(&self.k3s.paths) => {
                Readiness::Unknown(Unread::new("etcd's first snapshot", "Muster is making etcd write it"))
            }
            Ok(None) => Readiness::Ready,
            Err(cause) => Readiness::Unknown(Unread::new("k3s's flags", format!("{cause:#}"))),
        }
    }

    fn running_flags(&self) -> Option<K3sFlags> {
        K3sFlags::of(self.k3s.facts()?.endpoints.yes()?.node.yes()?)
    }

    /// The settings that k3s would have if `file` were the operator's `config.yaml`.
    fn resolve_with(&self, file: Option<OperatorsFile>) -> K3sSettings {
        let mut loaded = self.loaded.clone();
        loaded.set_k3s_file(file);
        loaded.settings.k3s
    }

    /// The flags that only the installer's files have. Those files are about to be replaced.
    fn list_installer_flags(&self, flags: &K3sFlags, role: K3sRole) -> BTreeMap<String, serde_json::Value> {
        settings::find_machine_only_keys(flags, &self.resolve_with(None), role)
    }

    /// Why the adoption cannot go on, if anything prevents it: a refused flag or service, or a difference between
    /// the flags that k3s runs with and those that Muster would write.
    fn find_obstacle_to_switch(&self, record: &Record, role: K3sRole) -> anyhow::Result<Option<String>> {
        let flags = self.running_flags().context("its Node does not have them")?;
        let mut refusals = flags.refusals().into_iter().chain(service::refusals(&self.k3s.paths, role)?);
        if let Some(refusal) = refusals.next() {
            return Ok(Some(format!("{} {refusal}", self.node.name)));
        }

        let (ledger_role, certificate) =
            record.role().zip(record.certificate.as_ref()).context("there is no cluster")?;
        let ca = certificate.ca_hash.clone();
        let wanted = K3sWanted::InCluster { role: ledger_role, server: Some(self.node.address), ca };
        // Compute Muster's flags as if the installer's were already saved in the operator's file.
        let path = own::user_file_path(&self.k3s.paths);
        let keys = self.list_installer_flags(&flags, role);
        let operators_file = OperatorsFile { path, keys, is_drop_in: false, text: String::new() };
        let spec = match self.spec_with(&wanted, &self.resolve_with(Some(operators_file))) {
            Ok(spec) => spec.context("it has no role")?,
            Err(error) => return Ok(Some(error.to_string())),
        };

        let differences = flags.differences(&K3sFlags::of_keys(&spec.keys)).join(", ");
        let text =
            format!("Muster's settings would change these flags of k3s on {}: {differences}", self.node.name);
        Ok((!differences.is_empty()).then_some(text))
    }

    /// Compares k3s's original flags with those that it reports once it has started from Muster's files.
    fn difference_after_start(&self, role: K3sRole) -> anyhow::Result<Option<String>> {
        let paths = &self.k3s.paths;
        let uses_musters_token_file =
            |flags: &K3sFlags| flags.values("token-file") == [paths.token_file(role).display().to_string()];
        let flags = self
            .running_flags()
            .filter(uses_musters_token_file)
            .context("its Node does not show the new ones yet")?;
        let differences =
            Originals::read(paths).required("the old ones are gone")?.flags.differences(&flags).join(", ");
        let text =
            format!("k3s started with other values of these flags on {}: {differences}", self.node.name);
        Ok((!differences.is_empty()).then_some(text))
    }

    pub(super) async fn adopt(&mut self, wanted: &K3sWanted) -> anyhow::Result<Outcome> {
        let step = lock(&self.ledger).record().pending_adoption_step().context("no adoption is under way")?;
        // Until a migrated etcd has a snapshot, a new member would replay an incomplete log, and get other data.
        if step == Watching && sqlite::lacks_snapshot(&self.k3s.paths) {
            if let Some(Err(cause)) = self.adoption.sqlite_job.poll() {
                tracing::warn!("etcd has not written its first snapshot yet: {cause:#}");
            }
            let work = sqlite::force_snapshot(Arc::clone(&self.http), self.k3s.paths.clone());
            self.adoption.sqlite_job.begin(&self.wake, work);
        }
        // sqlite's file is copied in the background, because gigabytes take longer than the watchdog allows a tick.
        let copied =
            if step == Switching(Switch::Datastore) { self.adoption.sqlite_job.poll() } else { Some(Ok(())) };
        let done = match copied {
            Some(Ok(())) => self.change_files(step, wanted).await,
            Some(Err(cause)) => Err(cause),
            None => {
                let paths = self.k3s.paths.clone();
                self.adoption.sqlite_job.begin(&self.wake, async move { sqlite::prepare(&paths).await });
                return Ok(Outcome::Begun);
            }
        };
        self.adoption.last = match &done {
            Ok(_) => Attempt::Done(step),
            Err(cause) => Attempt::Failed(step, format!("{cause:#}")),
        };
        done
    }

    async fn change_files(&mut self, step: AdoptionStep, wanted: &K3sWanted) -> anyhow::Result<Outcome> {
        let paths = &self.k3s.paths.clone();
        let role = K3sRole::of(wanted.role()).context("it has no role")?;
        match step {
            Switching(Switch::Service) => self.replace_service(role, wanted).await?,
            Reverting(Switch::Service) => {
                if let Some(saved) = Originals::read(paths).into_result()? {
                    saved.restore_all(paths)?;
                }
            }
            Reverting(Switch::Datastore) => sqlite::roll_back(paths)?,
            _ => {}
        }
        // `replace_service` has removed the gate's drop-in. Every other step puts it in place.
        if step != Switching(Switch::Service) {
            let migrates_to_etcd = step == Switching(Switch::Datastore);
            let is_unchanged =
                place::put(&[service::gate_drop_in(paths, role, migrates_to_etcd)])?.is_empty();
            // An unchanged file is not enough: an earlier process may have died between the write and the reload.
            let has_reloaded = self.adoption.last == Attempt::Done(Watching);
            if is_unchanged && has_reloaded {
                return Ok(Outcome::AlreadySo);
            }
        }
        self.k3s.forget_facts();
        self.k3s.init.reload().await?;
        Ok(Outcome::Done)
    }

    async fn replace_service(&mut self, role: K3sRole, wanted: &K3sWanted) -> anyhow::Result<()> {
        if matches!(wanted, K3sWanted::InCluster { server: None, .. }) && role == K3sRole::Agent {
            bail!("no server was live");
        }
        let paths = &self.k3s.paths.clone();
        let saved = Originals::save(paths, role, self.running_flags())?;
        saved.remove_replaced_config(paths)?;
        own::write_user_file(paths, &self.list_installer_flags(&saved.flags, role))?;
        self.configure(wanted).await?;
        fs::remove(&foreign_service::copy_path(paths))?;
        service::remove_gate(paths, role)
    }

    /// Stops a serving k3s, once no load balancer sends clients here. Until then every tick checks again that the
    /// stop is safe.
    pub(super) async fn stop_in_turn(&mut self, role: K3sRole) -> Outcome {
        if !self.peers.listener.has_traffic_moved_away() {
            return Outcome::Begun;
        }
        self.peers.listener.ready.record_k3s_stop();
        self.k3s.stop(role).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::with_engine;

    #[test]
    fn k3s_is_stopped_only_after_its_clients_have_moved() {
        with_engine(async |real, _| {
            real.set_unit("inactive");
            real.attract_clients();
            assert_eq!(real.stop_in_turn(K3sRole::Server).await, Outcome::Begun);
            tokio::time::sleep(Duration::from_secs(60)).await;
            assert_eq!(real.stop_in_turn(K3sRole::Server).await, Outcome::Done);
        });
    }

    #[test]
    fn a_new_process_takes_only_a_copy_of_sqlite_for_interrupted() {
        for (step, has_failed) in [(Switching(Switch::Datastore), true), (Switching(Switch::Service), false)]
        {
            with_engine(async |real, seen| {
                let adoption =
                    Some(muster_core::types::Adoption { step, sqlite: true, order: 1, failed: None });
                let record = Record { adoption, ..Record::clone(&seen.record) };
                real.k3s.assume_probe(|_| {});
                let found = real.read_adoption(&record, None);
                assert_eq!(found.last_result.map(|result| result.is_err()), has_failed.then_some(true));
                assert_eq!((found.wal, found.sqlite), (Known::Yes(()), Known::Absent));
                assert!(real.read_adoption(&seen.record, None).wal.is_unknown());
            });
        }
    }
}
