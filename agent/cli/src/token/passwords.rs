//! The part of `muster token rotate` that concerns k3s's server and agent passwords, which are derived from the
//! token: checks whether they can change, waits for the change, and explains the result.

use std::time::Duration;

use muster_client::cli::runtime;
use muster_core::config::Settings;
use muster_core::decide::admission::requirements::PasswordChange;
use muster_core::order::rollout::Rotation;
use muster_k3s::Paths;
use muster_k3s::etcd::EtcdReader;
use muster_k3s::passwords::PasswordHistory;
use muster_sys::edge::http::Http;

use crate::rollout::ServingServer;

/// How long the command waits for the new passwords. It is enough for the restarts of seven slow servers.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(1_200);

pub(crate) fn find_obstacle(settings: &Settings) -> Option<String> {
    let k3s = &settings.k3s;
    let change = PasswordChange {
        has_external_database: k3s.datastore.is_some(),
        are_configured: k3s.token.is_some() || k3s.agent_token.is_some(),
    };
    change.check().err()
}

/// Reports the change, and follows it if `waits`. Returns whether it is over.
pub(crate) fn follow(server: &ServingServer<'_>, settings: &Settings, waits: bool) -> anyhow::Result<bool> {
    eprintln!("\nThe servers now restart k3s with new passwords, one at a time. Pods keep running.");
    if server.restart_stops_api() {
        eprintln!("With fewer than three running servers, the API is down for some seconds meanwhile.");
    }
    if waits && await_change(server, settings)? {
        return Ok(true);
    }
    eprintln!("This takes some minutes. Until it is over, muster why reports k3s-passwords-changing.");
    Ok(false)
}

/// Waits until every server runs with the new passwords. Returns false if that has not happened in time.
fn await_change(server: &ServingServer<'_>, settings: &Settings) -> anyhow::Result<bool> {
    let (runtime, http) = (runtime()?, Http::new());
    let paths = Paths::of(settings);
    let new_password_id = PasswordHistory::of(settings).newest().id();
    // etcd has one entry of k3s's bootstrap data per password. The old entry is deleted once every server runs with
    // the new password, so the change is over when only the new entry is left.
    let read_entries = || {
        let etcd = EtcdReader::local(&http, &paths).assume_absent("the command keeps waiting")?;
        runtime.block_on(etcd.bootstrap_entries()).ok()
    };
    let is_over = || read_entries().is_some_and(|all| all.keys().eq([&new_password_id]));
    server.follow_rotation(Rotation::Passwords, CHANGE_TIMEOUT, is_over)
}

/// What has become of k3s's passwords when the command ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PasswordOutcome {
    Changed,
    Changing,
    Kept,
}

/// Lists the access that the old token has lost and the access that it keeps, with the next step for each.
pub(crate) fn describe_old_token(passwords: PasswordOutcome) -> String {
    let k3s = match passwords {
        PasswordOutcome::Changed => {
            "The old token and the old worker token no longer give access to Muster or k3s.\n\nThe old token still gives access to:"
        }
        PasswordOutcome::Changing => {
            "The old token still gives access to:
  k3s, until every server has restarted with the new passwords. Give a server
  that is off the new token, or let it be replaced: the restarts wait for it."
        }
        PasswordOutcome::Kept => {
            "The old token still gives access to:
  k3s itself, because its passwords and the worker token have not changed.
  Whoever has them can add an agent, and with etcd become an administrator.
  Let only your machines reach TCP port 6443 of the servers."
        }
    };
    format!(
        "
{k3s}
  Every backup from before now. Change the credentials of your bucket.

Somebody who has used it may have copied:
  The keys of k3s's CAs and of service accounts, which give administrator access.
  Replace them: docs/security.md#new-cas
  Every Secret. Change the passwords in them, and run: muster secrets rotate"
    )
}
