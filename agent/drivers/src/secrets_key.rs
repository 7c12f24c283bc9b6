//! Rotates the key that encrypts Kubernetes Secrets: reads the state of the keys, and calls k3s's API for each
//! step.

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::types::{Instant, KeyStep};
use muster_k3s::config::started::Started;
use muster_k3s::loopback;
use muster_k3s::secrets::encryption::{self, EncryptionApi};
use muster_k3s::secrets::key_file;
use muster_policies::secrets_key::{KeysRequest, KeysSeen, KeysStep, SecretsKey};

use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::requests::{self, RequestFile};

#[derive(Default)]
pub(super) struct KeysDriver {
    keys: KeysSeen,
    /// The time of k3s's health probe when the keys were read. They are read again after each new probe.
    probed_at: Option<Instant>,
}

impl Driver for KeysDriver {
    type Feature = SecretsKey;
    const REQUESTS: &[RequestFile] = &[RequestFile::of::<KeysRequest>()];

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self::default()
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> SecretsKey {
        let probed_at = context.k3s().probed_at();
        if probed_at.is_none() || probed_at != self.probed_at {
            self.keys = read_keys(context);
            self.probed_at = probed_at;
        }
        let request = requests::read_unexpired(&context.settings.state_dir, tick.record).ok().flatten();
        SecretsKey { keys: self.keys.clone(), request, ..SecretsKey::default() }
    }

    async fn perform(
        &mut self,
        step: Admitted<KeysStep>,
        _: View<'_, SecretsKey>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let state_dir = &controls.settings.state_dir;
        match step.into_inner() {
            KeysStep::Change(step) => return Ok(change_keys(controls, step).await),
            KeysStep::Drive(request) => requests::save(state_dir, &request)?,
            KeysStep::Finish => _ = requests::withdraw::<KeysRequest>(state_dir)?,
        }
        Ok(Outcome::Done)
    }
}

/// Asks k3s to take one step of the rotation, unless its passwords (the server and agent tokens) may be changing.
async fn change_keys(controls: &mut Controls<'_>, step: KeyStep) -> Outcome {
    match is_changing_passwords(controls).await {
        Ok(false) => {}
        Ok(true) => return Outcome::Refused("k3s's passwords are being changed first".to_owned()),
        Err(cause) => {
            return Outcome::Refused(format!(
                "it is unknown whether k3s's passwords are being changed: {cause:#}"
            ));
        }
    }
    let loopback = loopback(&controls.settings.k3s.service_cidr);
    let api = EncryptionApi {
        http: controls.http,
        paths: &controls.k3s().paths,
        loopback,
        password: &controls.k3s().password_history.in_use(&controls.k3s().paths).server,
    };
    let outcome = api.run_step(step).await.map_or_else(Outcome::failed, |()| Outcome::Done);
    // The step may have changed k3s, so drop the cached facts about it.
    controls.forget_k3s_facts();
    outcome
}

fn read_keys(context: &Context<'_>) -> KeysSeen {
    let k3s = context.k3s();
    // `Started` is a fingerprint of k3s's files: as they are now, or as they were when k3s started.
    let (current_files, _changed_at) = &k3s.on_disk;
    let settings = &context.settings.k3s;
    KeysSeen {
        count: key_file::count_keys(&k3s.paths),
        is_encryption_wanted: encryption::is_wanted(settings, &k3s.paths),
        obstacle: encryption::find_rotation_obstacle(settings, &k3s.paths, &k3s.version()),
        on_disk: current_files.as_ref().and_then(Started::key_state),
        at_start: Started::read(&k3s.paths).as_ref().and_then(Started::key_state),
    }
}

/// Whether k3s's passwords are being rotated, which shows as several bootstrap entries in etcd. This asks etcd,
/// because this server may not have the new token yet.
async fn is_changing_passwords(context: &Context<'_>) -> anyhow::Result<bool> {
    // The passwords of a cluster in an external database never change.
    if context.settings.k3s.datastore.is_some() {
        return Ok(false);
    }
    Ok(context.reader().etcd()?.bootstrap_entries().await?.len() > 1)
}

#[cfg(test)]
mod stories;
