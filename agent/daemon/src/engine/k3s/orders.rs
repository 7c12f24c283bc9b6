//! Configures, starts, stops and upgrades k3s's services, and moves the data of an abandoned cluster aside.

use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::k3s::K3sRole;
use muster_core::types::{Known, chain};
use muster_k3s::config::spec::K3sSpec;
use muster_k3s::config::{own, place, render, shutdown};
use muster_k3s::data::damage;
use muster_k3s::release::fetch::{BinaryRunner, RunBinary};
use muster_k3s::service::foreign_service;
use muster_k3s::upgrade::kept;
use muster_sys::edge::clock;
use muster_sys::edge::net::netif;
use muster_sys::edge::systemd::InitError;

use super::K3s;

/// How long k3s may take to stop; its own unit allows 90 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(95);

/// How soon a start is ordered again when the unit still does not run.
const START_RETRY_DELAY: Duration = Duration::from_secs(2);

impl K3s {
    pub(crate) async fn configure(&mut self, spec: &K3sSpec) -> anyhow::Result<Outcome> {
        let is_running = self.facts().is_some_and(|facts| facts.running_role() == Known::Yes(spec.role));
        let spec = &match self.last_good.choose(spec) {
            Ok(spec) => spec,
            // The operator's `config.yaml` is unreadable. That is reported elsewhere, and must not hold up the other
            // steps while k3s runs.
            Err(_) if is_running => return Ok(Outcome::AlreadySo),
            Err(fault) => return Err(fault.into()),
        };
        if !is_running {
            damage::restore_password(&self.paths, spec.role)?;
        }
        let mut files = render::files(spec, &self.paths);
        // An error is ignored, because k3s must start even if the addresses cannot be read.
        let addresses = netif::addresses().unwrap_or_default();
        let unit = render::service_file(self.init.kind(), spec, &self.paths, &addresses);
        let unit_path = unit.path.clone();
        foreign_service::keep_copy(&self.paths, &unit)?;
        // The unit comes last: while it is missing nothing can start on a half-written configuration.
        files.push(unit);
        let written = place::put(&files)?;
        self.last_good.note_written(spec);
        if written.is_empty() {
            return Ok(Outcome::AlreadySo);
        }
        self.forget_facts();
        if written.contains(&unit_path) {
            self.init.reload().await?;
        }
        Ok(Outcome::Done)
    }

    /// Makes the kubelet stop pods gracefully at shutdown. Returns how long that may take.
    pub(in crate::engine) fn configure_graceful_shutdown(&self) -> anyhow::Result<Duration> {
        shutdown::put(&self.paths, self.shutdown_grace)
    }

    pub async fn enable(&mut self, role: K3sRole) -> Outcome {
        if self.facts().is_some_and(|facts| facts.unit(role).yes().is_some_and(|unit| unit.enabled)) {
            return Outcome::AlreadySo;
        }
        self.forget_facts();
        to_outcome([self.init.enable(role.service()).await])
    }

    pub async fn start(&mut self, role: K3sRole) -> Outcome {
        if self.runtime_repair.is_running() {
            return Outcome::Refused("a repair is still ending this machine's pods".to_owned());
        }
        // Do not repeat a recent start, because its effect shows only after a moment.
        let now = clock::now();
        if self.start_ordered_at.is_some_and(|at| now - at < START_RETRY_DELAY) {
            return Outcome::AlreadySo;
        }
        self.start_ordered_at = Some(now);
        self.forget_facts();
        self.last_run.forget();
        to_outcome([self.init.start(role.service()).await])
    }

    pub async fn stop(&mut self, role: K3sRole) -> Outcome {
        self.forget_current_run();
        to_outcome([self.init.stop(role.service(), STOP_TIMEOUT).await])
    }

    /// Stops the server without regard to the order of units. An ordinary stop would deadlock: systemd first waits
    /// for `muster-leave.service`, which waits for this stop.
    pub(crate) async fn stop_ignoring_unit_order(&mut self) -> Outcome {
        self.forget_current_run();
        to_outcome([self.init.stop_ignoring_dependencies(K3sRole::Server.service(), STOP_TIMEOUT).await])
    }

    /// Aborts a k3s whose data is being abandoned, because a clean stop takes 10 s without a quorum.
    pub(crate) async fn abort(&mut self, role: K3sRole) -> Outcome {
        self.forget_current_run();
        to_outcome([self.init.abort(role.service(), STOP_TIMEOUT).await])
    }

    fn forget_current_run(&mut self) {
        self.start_ordered_at = None;
        self.forget_facts();
        self.last_run.forget();
    }

    /// Stops and disables the service of a former role. The data stays for the new role.
    pub(crate) async fn retire(&mut self, role: K3sRole) -> Outcome {
        self.forget_current_run();
        let service = role.service();
        to_outcome([self.init.disable(service).await, self.init.stop(service, STOP_TIMEOUT).await])
    }

    /// Restarts k3s, with the staged release if `upgrades`. The gate checks this start like any other.
    pub async fn restart(&mut self, role: K3sRole, upgrades: bool) -> anyhow::Result<Outcome> {
        self.restarted_at = Some(clock::now());
        self.certificates = None;
        // Always reload, because Muster may have crashed between writing the unit and reloading it.
        self.init.reload().await?;
        if upgrades && self.fetch.staged_release().is_some() && self.etcd_data_minor.is_some() {
            // The failed release may convert the data until it has stopped.
            self.forget_current_run();
            self.init.stop(role.service(), STOP_TIMEOUT).await?;
            if self.etcd_data_minor != Some(self.read_etcd_data_minor()) {
                self.init.start(role.service()).await?;
                return Ok(Outcome::Refused("the version of etcd's data has changed meanwhile".to_owned()));
            }
        }
        if upgrades && let Some(staged) = self.fetch.staged_release() {
            // The running release is saved for a rollback, unless an earlier replacement has already saved it.
            let to_save =
                if self.running.is_binary_replaced { None } else { self.running.running.as_deref() };
            if !kept::swap_in_staged(&self.paths.binary, &self.paths.data_dir, to_save, staged)? {
                let cause = format!("k3s {staged} is gone from the disk, and is fetched again");
                self.fetch.note_binary_missing();
                anyhow::bail!(cause);
            }
            // Relabel, because SELinux labels k3s by its file name, and a staged binary has another name.
            RunBinary.relabel(&self.paths.binary).await;
        }
        self.forget_facts();
        self.last_run.forget();
        let service = role.service();
        Ok(to_outcome([self.init.stop(service, STOP_TIMEOUT).await, self.init.start(service).await]))
    }

    /// Removes k3s's configuration before `discard` moves its data, so that an accidental start creates no cluster.
    /// During the backoff after a failed discard, it repeats that error instead.
    pub(in crate::engine) fn remove_configuration(&self) -> anyhow::Result<()> {
        match self.discarder.backoff_cause(clock::now()) {
            Some(cause) => anyhow::bail!(cause),
            None => Ok(own::remove_config(&self.paths)?),
        }
    }

    /// Stops and disables k3s, and moves its cluster data aside. The loop repeats this until nothing is left to move.
    /// `number` identifies this discard in the log.
    pub async fn discard(&mut self, number: u64) -> Outcome {
        for role in [K3sRole::Server, K3sRole::Agent] {
            let service = role.service();
            if self.init.state(service).await.is_absent() {
                continue;
            }
            let stopped =
                to_outcome([self.init.abort(service, STOP_TIMEOUT).await, self.init.disable(service).await]);
            if stopped != Outcome::Done {
                return stopped;
            }
        }
        self.forget_facts();
        match self.discarder.run(&self.paths, clock::now()) {
            Ok(moved) => {
                tracing::info!(number, moved, "data and settings of the old cluster were moved aside");
                Outcome::Done
            }
            Err(error) => Outcome::failed(error),
        }
    }

    /// A service that is not installed counts as down.
    pub(crate) async fn server_is_down(&self) -> Known<bool> {
        let state = self.init.state(K3sRole::Server.service()).await;
        state.map(|state| state.is_down()).or_else(|| Known::Yes(true))
    }
}

/// Combines the results of several commands to the init system: the first error, or `Done`.
fn to_outcome<const N: usize>(results: [Result<(), InitError>; N]) -> Outcome {
    let failed = results.into_iter().find_map(Result::err);
    failed.map_or(Outcome::Done, |error| Outcome::Failed(chain(&error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::{Idle, Machine};

    fn count(machine: &Machine<Idle>, verb: &str) -> usize {
        machine.effects().iter().filter(|call| call.starts_with(&format!("run systemctl {verb} "))).count()
    }

    #[test]
    fn a_start_is_repeated_only_after_a_pause_or_a_stop() {
        let machine = Machine::new(Idle(|_, _| None));
        machine.call_engine(async |real, _| {
            for (seconds, stops, starts) in [(0, false, 1), (1, false, 1), (1, false, 2), (0, true, 3)] {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                if stops {
                    real.k3s.stop(K3sRole::Server).await;
                }
                real.k3s.start(K3sRole::Server).await;
                assert_eq!(count(&machine, "start"), starts);
            }
        });
    }

    #[test]
    fn a_k3s_that_cannot_be_disabled_is_still_stopped_and_the_failure_is_reported() {
        let machine = Machine::new(Idle(|_, _| None));
        let outcome = machine.call_engine(async |real, _| real.k3s.retire(K3sRole::Agent).await);
        assert!(outcome.failure().is_some());
        assert_eq!([count(&machine, "disable"), count(&machine, "stop")], [1, 1]);
    }

    #[test]
    fn a_discard_moves_the_data_only_after_k3s_has_stopped() {
        for can_stop in [false, true] {
            crate::engine::testing::with_engine(async |real, _| {
                if can_stop {
                    real.set_unit("inactive");
                }
                let (config, log) = (
                    real.k3s.paths.config(),
                    real.k3s.paths.data_dir.join("server/db/etcd/member/wal/0.wal"),
                );
                crate::engine::testing::put_file(&log, "an order");
                crate::engine::testing::put_file(&config, muster_k3s::config::config_file::MARK);
                real.k3s.remove_configuration().unwrap();
                assert!(!config.exists());

                assert_eq!(real.k3s.discard(1).await == Outcome::Done, can_stop);
                assert_eq!(log.exists(), !can_stop);
            });
        }
    }
}
