//! Rotates k3s's passwords. k3s keeps its CAs in a "bootstrap entry" in etcd, encrypted with the server password.
//! A rotation adds an entry for the new password, and deletes the old entries at the end.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::types::Instant;
use muster_k3s::config::spec;
use muster_k3s::etcd::bootstrap;
use muster_policies::passwords::{PasswordStep, Passwords, PasswordsSeen, choose_password_for_files};
use muster_sys::edge::clock;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};

/// The pause between two readings during a rotation. k3s starts from etcd's database file, which etcd writes every
/// 100 ms. An entry that two readings this far apart have shown is therefore in that file, even after a power cut.
const CHANGE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Tracks the IDs of the bootstrap entries in the local etcd.
#[derive(Default)]
pub(super) struct PasswordDriver {
    read_at: Option<Instant>,
    last_ids: Option<BTreeSet<String>>,
    /// The IDs that both of the last two readings had, and that are therefore on disk.
    durable_ids: Option<BTreeSet<String>>,
}

async fn read_entry_ids(reader: &Reader) -> Option<BTreeSet<String>> {
    let entries = reader.etcd().ok()?.bootstrap_entries().await.ok()?;
    Some(entries.into_keys().collect())
}

impl Driver for PasswordDriver {
    type Feature = Passwords;

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self::default()
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> Passwords {
        let k3s = context.k3s();
        if !k3s.password_history.was_rotated() {
            return Passwords::default();
        }
        let only_newest = Some(BTreeSet::from([k3s.password_history.newest().id()]));
        let is_rotation_done = self.last_ids == only_newest && self.durable_ids == only_newest;
        let interval = if is_rotation_done { IDLE_INTERVAL } else { CHANGE_INTERVAL };
        // Only a voter reads the entries from its local etcd.
        if !tick.k3s.votes() {
            *self = Self::default();
        } else if self.read_at.is_none_or(|at| tick.now - at >= interval) {
            let ids = read_entry_ids(&context.reader()).await;
            let both_readings = ids.as_ref().zip(self.last_ids.as_ref());
            let durable_ids = both_readings.map(|(new, old)| new.intersection(old).cloned().collect());
            *self = Self { read_at: Some(clock::now()), last_ids: ids, durable_ids };
        }
        let ids = Some(PasswordsSeen {
            in_token: k3s.password_history.all().map(spec::Passwords::id).collect(),
            configured: k3s.password_history.configured(&k3s.paths).map(spec::Passwords::id),
            running: k3s.password_history.running(&k3s.paths).map(spec::Passwords::id),
            in_etcd: self.durable_ids.clone(),
        });
        Passwords { ids }
    }

    async fn perform(
        &mut self,
        step: Admitted<PasswordStep>,
        _: View<'_, Passwords>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let k3s = controls.k3s();
        let reader = controls.reader();
        let etcd = reader.etcd_for(&step)?;
        let wanted = k3s.password_history.newest();
        let entries = etcd.bootstrap_entries().await?;
        let all_but_newest = k3s.password_history.all().skip(1).map(spec::Passwords::id);
        let old_ids: Vec<String> = all_but_newest.filter(|id| entries.contains_key(id)).collect();
        match step.get() {
            PasswordStep::AddPassword if !entries.contains_key(&wanted.id()) => {
                let value = bootstrap::build_entry_for(wanted, &entries, &k3s.password_history)?;
                etcd.add_bootstrap_entry(&wanted.id(), &value).await.map(|()| Outcome::Done)
            }
            PasswordStep::RemoveOldPasswords if !old_ids.is_empty() => {
                etcd.remove_bootstrap_entries(&old_ids, &wanted.id()).await.map(|()| Outcome::Done)
            }
            _ => Ok(Outcome::AlreadySo),
        }
    }

    fn supply(&self, seen: View<'_, Passwords>, supplies: &mut Supplies) {
        supplies.password_id = choose_password_for_files(seen).map(str::to_owned);
    }
}

#[cfg(test)]
mod stories;
