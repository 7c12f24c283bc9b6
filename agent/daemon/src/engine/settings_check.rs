//! Tests an agent's settings before it may become a server: k3s's flags, password, database and release. Only
//! settings that no current server uses are tested. Flags are "rehearsed": k3s is started with them in a sandbox.
//! `decide/new_settings.rs` decides which checks are due.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use muster_backup::rehearsal::Rehearsal;
use muster_backup::rehearse;
use muster_config::sources::revision;
use muster_core::config::Settings;
use muster_core::config::revisions::Revisions;
use muster_core::database::DatabaseSeen;
use muster_core::decide::Observed;
use muster_core::decide::new_settings::{
    CheckResult, DueChecks, find_database_fault, gives_up_rehearsal, list_due_checks,
};
use muster_core::types::{CaHash, ClusterId, Instant, Known, Secret, server_url};
use muster_k3s::source_check::check_named_release;
use muster_k3s::supervisor::SupervisorApi;
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use muster_sys::edge::systemd::{Init, InitKind};
use tokio::sync::{Notify, watch};

use super::database::Database;
use super::k3s::K3s;
use super::tasks::{Output, Probe, Sensor};

/// The delay after a failure that a mirror or an operator may fix.
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// The interval after a final result, which cannot change because the settings are fixed while Muster runs.
const IDLE_INTERVAL: Duration = Duration::from_secs(86_400);

pub(super) struct SettingsCheck {
    /// The checks that are still to do. Each is removed once it has a final result.
    due_checks: DueChecks,
    flags_failure: Option<String>,
    rehearsal_attempts: u32,
    started_at: Instant,
    /// The server that is asked whether it accepts this machine's k3s password.
    password_server: watch::Receiver<Option<IpAddr>>,
    rehearsal: Rehearsal,
    settings: Settings,
    ca: CaHash,
    cluster: ClusterId,
    database_token: Secret,
    init: Arc<dyn Init>,
    http: Arc<Http>,
}

/// Runs the [`SettingsCheck`].
pub(super) struct SettingsChecker {
    pub(super) probe: Probe<SettingsCheck>,
    /// The server that the check asks about its password. An instance refresh may replace that server.
    password_server: watch::Sender<Option<IpAddr>>,
}

impl SettingsChecker {
    pub(super) fn new(wake: &Arc<Notify>) -> Self {
        Self { probe: Probe::new(wake), password_server: watch::Sender::new(None) }
    }

    /// Starts the check in the background when it is due. It is never cancelled here, because it would then leave
    /// its sandbox behind.
    pub(super) fn update(
        &mut self,
        seen: &Observed,
        settings: &Settings,
        k3s: &K3s,
        database: &Database,
        http: &Arc<Http>,
    ) {
        let Some(certificate) = &seen.record.certificate else { return };
        if !seen.record.is_member() || seen.k3s.ready != Known::Yes(true) {
            return;
        }
        let due = list_due_checks(seen, settings);
        self.password_server.send_replace(due.and_then(|due| due.password));
        let Some(due) = due else { return };

        self.probe.run(|| {
            let stored = revision::FILE.read(&settings.state_dir);
            let stored = stored.assume_absent("with a damaged file, the settings would not have loaded");
            let revision = stored.as_ref().map(Revisions::in_force);
            SettingsCheck {
                due_checks: due,
                flags_failure: None,
                rehearsal_attempts: 0,
                started_at: clock::now(),
                password_server: self.password_server.subscribe(),
                rehearsal: Rehearsal::of(settings, &revision.cloned().unwrap_or_default()),
                settings: settings.clone(),
                ca: k3s.token_ca(&certificate.ca_hash),
                cluster: certificate.cluster_id.clone(),
                database_token: database.token.clone(),
                init: Arc::clone(&k3s.init),
                http: Arc::clone(http),
            }
        });
    }
}

impl Sensor for SettingsCheck {
    type Reading = CheckResult;

    async fn read(&mut self, output: &Output<CheckResult>) -> Duration {
        let result = self.check().await;
        let is_final = matches!(result, CheckResult::Passed | CheckResult::FlagsFail(_));

        output.publish(result);
        if is_final { IDLE_INTERVAL } else { RETRY_DELAY }
    }
}

impl SettingsCheck {
    async fn check(&mut self) -> CheckResult {
        if self.due_checks.flags {
            if let Err(cause) = self.rehearse().await {
                return CheckResult::Unknown(format!("the rehearsal of its flags has no result: {cause:#}"));
            }
            self.due_checks.flags = false;
        }
        if let Some(cause) = &self.flags_failure {
            return CheckResult::FlagsFail(cause.clone());
        }

        if self.due_checks.password.is_some() {
            match self.is_password_accepted().await {
                Ok(true) => self.due_checks.password = None,
                Ok(false) => return CheckResult::PasswordRefused,
                Err(cause) => {
                    return CheckResult::Unknown(format!(
                        "no server has confirmed k3s.token-file: {cause:#}"
                    ));
                }
            }
        }

        if self.due_checks.database {
            if let Some(cause) = find_database_fault(&self.inspect_database().await, &self.cluster) {
                return CheckResult::DatabaseUnusable(cause);
            }
            self.due_checks.database = false;
        }

        if self.due_checks.release {
            if let Err(cause) = check_named_release(&self.settings.k3s).await {
                return CheckResult::ReleaseMissing(format!("{cause:#}"));
            }
            self.due_checks.release = false;
        }
        CheckResult::Passed
    }

    /// Records a rejection of the flags in `flags_failure`. An error means that the rehearsal must be repeated.
    async fn rehearse(&mut self) -> anyhow::Result<()> {
        if self.init.kind() != InitKind::Systemd {
            tracing::warn!("this machine's flags are not rehearsed, because the sandbox needs systemd");
            return Ok(());
        }

        self.rehearsal_attempts += 1;
        let result = rehearse::without_data(&self.settings, self.init.as_ref(), &self.rehearsal).await;
        match result {
            Ok(None) => tracing::info!("the rehearsal of this machine's flags has passed"),
            Ok(Some(rejection)) => {
                tracing::warn!("the rehearsal of this machine's flags has failed: {rejection}");
                self.flags_failure = Some(rejection);
            }
            Err(cause) => {
                tracing::warn!("the rehearsal of this machine's flags has no result: {cause:#}");
                if !gives_up_rehearsal(self.rehearsal_attempts, clock::now() - self.started_at) {
                    return Err(cause);
                }
                tracing::warn!(
                    "this machine continues without a rehearsal. Its promotion will try the flags"
                );
            }
        }
        Ok(())
    }

    async fn inspect_database(&self) -> Known<DatabaseSeen> {
        let Some(datastore) = &self.settings.k3s.datastore else { return Known::Absent };

        super::database::inspect_with(datastore, self.database_token.expose()).await
    }

    /// Asks a server whether it accepts `k3s.token-file`. Only a server with the cluster's CA gets the password.
    async fn is_password_accepted(&self) -> anyhow::Result<bool> {
        let Some(password) = &self.settings.k3s.token else { return Ok(true) };
        let server = (*self.password_server.borrow()).context("none is ready")?;
        let base = server_url(server);
        let api = SupervisorApi::new(&self.http);

        let bundle = api.cacerts(&base).await.into_result()?;
        let bundle = bundle.with_context(|| format!("nothing listens at {base}"))?;
        ensure!(*bundle.hash() == self.ca, "{base} has another CA");
        Ok(api.accepts_password(&base, &bundle, password).await.into_result()? == Some(true))
    }
}

#[cfg(test)]
mod tests;
