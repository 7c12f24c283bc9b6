//! Tries the settings of a new machine that no server has, as `decide/new_settings.rs` asks.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Real;
use super::tasks::{Output, Sensor};
use crate::backup::drill;
use crate::backup::rehearsal::Rehearsal;
use crate::config::Settings;
use crate::config::revisions::Revisions;
use crate::decide::Observed;
use crate::decide::new_settings::{CheckResult, DueChecks, list_due_checks};
use crate::edge::http::Http;
use crate::edge::systemd::Init;
use crate::k3s::source_check::check_named_release;
use crate::k3s::supervisor::SupervisorApi;
use crate::types::{CaHash, Known, server_url};

/// The pause after a failure that a mirror or a person may end.
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// The settings do not change while Muster runs, so the rehearsal is not repeated.
const IDLE_INTERVAL: Duration = Duration::from_secs(86_400);

pub(super) struct SettingsCheck {
    /// Each is struck off once it has a lasting result.
    due: DueChecks,
    flags_failure: Option<String>,
    rehearsal: Rehearsal,
    settings: Settings,
    ca: CaHash,
    init: Arc<dyn Init>,
    http: Arc<Http>,
}

impl Real {
    /// A check that has begun keeps running, so that it removes its sandbox.
    pub(super) fn steer_settings_check(&mut self, seen: &Observed) {
        let Some(certificate) = &seen.record.certificate else { return };
        if !seen.record.is_member() || seen.k3s.ready != Known::Yes(true) {
            return;
        }
        let Some(due) = list_due_checks(seen, &self.settings) else { return };

        self.group.settings_check.run_if(true, || {
            let revision = self.k3s.revisions.keeper.stored().map(Revisions::in_force);
            SettingsCheck {
                due,
                flags_failure: None,
                rehearsal: Rehearsal::of(&self.settings, &revision.cloned().unwrap_or_default()),
                settings: self.settings.clone(),
                ca: self.k3s.token_ca(&certificate.ca_hash),
                init: Arc::clone(&self.k3s.init),
                http: Arc::clone(&self.http),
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
        if std::mem::take(&mut self.due.flags) {
            self.flags_failure = self.rehearse().await;
        }
        if let Some(cause) = &self.flags_failure {
            return CheckResult::FlagsFail(cause.clone());
        }

        if let Some(server) = self.due.password {
            if self.is_password_refused(server).await {
                return CheckResult::PasswordRefused;
            }
            self.due.password = None;
        }

        if self.due.release {
            if let Err(cause) = check_named_release(&self.settings.k3s).await {
                return CheckResult::ReleaseMissing(format!("{cause:#}"));
            }
            self.due.release = false;
        }
        CheckResult::Passed
    }

    /// The cause, if the flags make k3s fail.
    async fn rehearse(&self) -> Option<String> {
        let result = drill::rehearse_flags(&self.settings, self.init.as_ref(), &self.rehearsal).await;
        match &result {
            Ok(None) => tracing::info!("the rehearsal of this machine's flags has passed"),
            Ok(Some(cause)) => tracing::warn!("the rehearsal of this machine's flags has failed: {cause}"),
            Err(cause) => tracing::warn!("the rehearsal of this machine's flags has no result: {cause:#}"),
        }
        result.ok().flatten()
    }

    /// Only a clear refusal counts. The password goes to no server with another CA.
    async fn is_password_refused(&self, server: IpAddr) -> bool {
        let Some(password) = &self.settings.k3s.token else { return false };
        let api = SupervisorApi::new(&self.http);
        let base = server_url(server);

        let Known::Yes(bundle) = api.cacerts(&base).await else { return false };
        *bundle.hash() == self.ca && api.refuses_password(&base, &bundle, password).await.unwrap_or(false)
    }
}
