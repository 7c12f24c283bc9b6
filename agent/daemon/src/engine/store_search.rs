//! Searches the store (the backup bucket) for the backups of a lost cluster.

use std::sync::Arc;
use std::time::Duration;

use muster_backup::store::{HeaderCache, Store};
use muster_backup::{BackupDir, Finder};
use muster_core::backup::StoreContents;
use muster_core::config::Settings;
use muster_core::decide::{Observed, tasks};
use muster_core::types::Known;
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use muster_sys::edge::store::StoreError;
use tokio::sync::Notify;

use crate::engine::tasks::{Output, Probe, Sensor};

/// How often a machine without a cluster asks the store.
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);

pub struct BackupStore {
    /// None on a machine with a worker token, which cannot decrypt backups.
    pub finder: Option<Finder>,
    /// Why there is no store although one is configured.
    pub setup_error: Option<String>,
    search: Probe<Search>,
}

impl BackupStore {
    pub fn new(settings: &Settings, http: &Arc<Http>, wake: &Arc<Notify>) -> Self {
        let (store, setup_error) = match Store::new(settings) {
            Ok(store) => (store.map(Arc::new), None),
            Err(cause) => (None, Some(format!("{cause:#}"))),
        };
        let backup_dir = BackupDir::new(&settings.state_dir);
        let finder =
            settings.backup_key().map(|key| Finder { backup_dir, key, store, http: Arc::clone(http) });
        Self { finder, setup_error, search: Probe::new(wake) }
    }

    pub(super) fn update_search(&mut self, seen: &Observed, settings: &Settings) {
        let Some(store) = self.finder.as_ref().and_then(|finder| finder.store.as_ref()) else { return };
        self.search.run_if(tasks::searches_store(seen, settings), || Search {
            store: Arc::clone(store),
            restores_automatically: settings.backups.restores_automatically(),
            cache: Default::default(),
        });
    }

    /// The store's contents. They are searched only while this machine knows no cluster, or may have lost it.
    pub(super) fn read(&self, settings: &Settings) -> Known<Arc<StoreContents>> {
        let Some(finder) = &self.finder else { return Known::Absent };
        if settings.k3s.datastore.is_some() {
            // An external database itself tells whether there was a cluster.
            return Known::Absent;
        }
        if let Some(cause) = &self.setup_error {
            return Known::unknown("the bucket", cause.clone());
        }
        if finder.store.is_none() {
            return Known::Absent;
        }
        self.search.get(clock::now()).unwrap_or_else(|| Known::unknown("the bucket", "it is being asked"))
    }
}

/// Asks the store whether a cluster with this name and token existed.
struct Search {
    store: Arc<Store>,
    /// Whether new machines automatically restore a cluster whose heartbeat in the store has stopped.
    restores_automatically: bool,
    cache: HeaderCache,
}

impl Sensor for Search {
    type Reading = Option<Known<Arc<StoreContents>>>;
    const MAX_AGE: Duration = Duration::from_secs(60);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let contents = match self.store.read_contents(/* chosen backup */ None, &mut self.cache).await {
            Ok(contents) => Known::Yes(contents.into()),
            Err(StoreError::Denied(cause)) => {
                tracing::info!(cause, "this machine may not look for backups in the bucket");
                StoreContents::when_access_denied(self.restores_automatically, cause)
            }
            Err(error) => Known::unknown("the bucket", error.to_string()),
        };
        output.publish(Some(contents));
        SEARCH_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::StoreSettings;
    use muster_core::config::testing::restoring_store;
    use muster_core::decide::testing::alone;

    use super::*;
    use crate::engine::testing::{Idle, Machine, build_database, put_file, reply};

    #[test]
    fn the_bucket_is_unknown_until_it_answers_and_a_denial_matters_only_for_automatic_restores() {
        for restores_automatically in [true, false] {
            let machine =
                Machine::new(Idle(|_, _| Some(reply(403, "<Error><Code>AccessDenied</Code></Error>"))));
            machine.call_engine(async |real, member| {
                assert!(real.backups.read(&real.settings).is_absent(), "there is no bucket");
                let credentials = real.k3s.paths.root.join("key");
                put_file(&credentials, "aws_access_key_id = AKID\naws_secret_access_key = secret\n");
                let settings = &mut real.settings;
                settings.backups.store = Some(StoreSettings {
                    endpoint: Some("https://store.invalid".into()),
                    credentials: Some(credentials),
                    restores_automatically,
                    ..restoring_store()
                });
                let mut store = BackupStore::new(settings, &real.http, &real.wake);
                store.update_search(member, settings);
                assert!(!store.search.is_running() && store.read(settings).is_unknown());

                store.update_search(&alone(settings), settings);
                tokio::time::sleep(Duration::from_secs(1)).await;
                assert_eq!(store.read(settings).is_unknown(), restores_automatically);
                settings.k3s.datastore = Some(build_database());
                assert!(store.read(settings).is_absent());
            });
        }
    }
}
