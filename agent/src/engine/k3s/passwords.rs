//! Reads and changes k3s's passwords. `decide/change/passwords.rs` decides each step.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::decide::TokenStep;
use muster_core::decide::change::passwords::PasswordsSeen;
use muster_core::engine::Outcome;
use muster_core::types::Known;
use muster_k3s::config::spec::Passwords;
use muster_k3s::etcd::{EtcdApi, bootstrap};
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;

use super::K3s;

/// The pause between two readings during a change. etcd writes its database file every 100 ms, and k3s reads
/// that file at its start. So an entry that two readings have shown outlasts a power cut.
const CHANGE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The ids of the bootstrap entries in the local etcd.
#[derive(Default)]
pub(super) struct StoredPasswords {
    read_at: Option<Duration>,
    last: Option<BTreeSet<String>>,
    /// The ids that both of the last two readings had.
    lasting: Option<BTreeSet<String>>,
}

impl K3s {
    pub(crate) async fn observe_passwords(
        &mut self,
        now: Duration,
        http: &Http,
        votes: bool,
    ) -> Option<PasswordsSeen> {
        if !self.history.has_changed() {
            return None;
        }
        let stored = &mut self.stored_passwords;
        let settled =
            stored.lasting == stored.last && stored.last == Some([self.history.newest().id()].into());
        let interval = if settled { IDLE_INTERVAL } else { CHANGE_INTERVAL };
        if !votes {
            *stored = StoredPasswords::default();
        } else if stored.read_at.is_none_or(|at| now.saturating_sub(at) >= interval) {
            let etcd = EtcdApi::local(http, &self.paths);
            let entries = async { etcd.yes()?.bootstrap_entries().await.ok() }.await;
            let ids: Option<BTreeSet<String>> = entries.map(|entries| entries.into_keys().collect());
            let lasting = ids.as_ref().zip(stored.last.as_ref()).map(|(ids, before)| ids & before);
            *stored = StoredPasswords { read_at: Some(clock::since_boot()), last: ids, lasting };
        }
        Some(PasswordsSeen {
            known: self.history.all().map(Passwords::id).collect(),
            configured: self.history.configured(&self.paths).map(Passwords::id),
            running: self.history.running(&self.paths).map(Passwords::id),
            stored: self.stored_passwords.lasting.clone(),
        })
    }

    /// Chooses the passwords for the next configuration.
    pub(crate) fn use_passwords(&mut self, id: Option<&str>) {
        if let Some(passwords) = id.and_then(|id| self.history.by_id(id)) {
            self.passwords = passwords.clone();
        }
    }

    /// Whether etcd has more than one bootstrap entry now. This server may not have the new token yet.
    pub(super) async fn is_changing_passwords(&self, http: &Http) -> anyhow::Result<bool> {
        // The passwords of a cluster in an external database never change.
        if self.settings.datastore.is_some() {
            return Ok(false);
        }
        let etcd = EtcdApi::local(http, &self.paths).required("this server has no certificates for etcd")?;
        Ok(etcd.bootstrap_entries().await?.len() > 1)
    }

    pub(crate) async fn change_passwords(&self, http: &Http, step: &TokenStep) -> anyhow::Result<Outcome> {
        let Known::Yes(etcd) = EtcdApi::local(http, &self.paths) else {
            anyhow::bail!("this server's certificates for etcd cannot be read");
        };
        let wanted = self.history.newest();
        let entries = etcd.bootstrap_entries().await?;
        let old = self.history.all().skip(1).map(Passwords::id).filter(|id| entries.contains_key(id));
        let old: Vec<String> = old.collect();
        match step {
            TokenStep::AddPassword if !entries.contains_key(&wanted.id()) => {
                let value = bootstrap::entry_for(wanted, &entries, &self.history)?;
                etcd.add_bootstrap_entry(&wanted.id(), &value).await.map(|()| Outcome::Done)
            }
            TokenStep::RemoveOldPasswords if !old.is_empty() => {
                etcd.remove_bootstrap_entries(&old, &wanted.id()).await.map(|()| Outcome::Done)
            }
            _ => Ok(Outcome::AlreadySo),
        }
    }
}
