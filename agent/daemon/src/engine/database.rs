//! Inspects the cluster's external SQL database in the background, and takes the lock in it that lets one machine
//! create the cluster. Also detects that the database was restored from a backup, and then raises its revision.
//! "Revision" here is the database's counter of changes, not a version of the settings.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use muster_core::config::{DatastoreSettings, Settings};
use muster_core::control_loop::Outcome;
use muster_core::database::{DatabaseSeen, Founder};
use muster_core::decide::{cluster_of, tasks};
use muster_core::ledger::Record;
use muster_core::status::StatusDatastore;
use muster_core::types::{ClusterId, Instant, Known, Secret, lock};
use muster_database::DatabaseAddress;
use muster_sys::edge::clock;
use muster_sys::edge::fs::state::StateFile;
use tokio::sync::Notify;

use super::tasks::{Output, Probe, Sensor};

const INSPECTION_INTERVAL: Duration = Duration::from_secs(3);
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// One line: the cluster's id, and the revision.
pub(super) const REVISION_FILE: StateFile<(String, i64)> = StateFile {
    name: "datastore-revision",
    advice: "this machine cannot tell whether the database was restored meanwhile. If it was, restart k3s on every machine",
    parse: |bytes| {
        let (cluster, revision) = std::str::from_utf8(bytes).ok()?.trim().split_once(' ')?;
        Some((cluster.to_owned(), revision.parse().ok()?))
    },
    encode: |(cluster, revision)| Some(format!("{cluster} {revision}\n").into_bytes().into()),
};

/// Tracks the highest revision that this machine has seen in its cluster's database. A lower revision shows that
/// the database was restored from a backup.
#[derive(Default)]
struct RevisionTracker {
    state_dir: PathBuf,
    cluster: Option<ClusterId>,
    highest: i64,
    /// The revision that was last written to `REVISION_FILE`, and when.
    saved: Option<(i64, Instant)>,
    /// Whether the last inspection suggested a restore. Two inspections in a row must agree, because a single
    /// one may have reached a lagging replica.
    suspects_restore: bool,
}

impl RevisionTracker {
    fn of(state_dir: PathBuf, cluster: Option<ClusterId>) -> Self {
        let saved = REVISION_FILE.read(&state_dir).assume_absent("the status reports a damaged file");
        let saved = saved.filter(|(saved_id, _)| cluster.as_ref().is_some_and(|id| id.as_str() == saved_id));
        let highest = saved.map_or(0, |(_, highest)| highest);
        Self { state_dir, cluster, highest, saved: None, suspects_restore: false }
    }

    /// Sets `seen.was_restored` if the inspected revision has gone back. Otherwise records it as the highest.
    fn detect_restore(&mut self, seen: &mut DatabaseSeen) {
        // Take the revision out of `seen`: it changes all the time, and every change of a reading wakes the loop.
        let current = std::mem::take(&mut seen.revision);
        let cluster = seen.cluster.as_deref().map(cluster_of);
        if cluster.is_none() || cluster != self.cluster {
            return;
        }
        let looks_restored =
            self.highest > 0 && muster_database::is_restored(self.highest, current, seen.raised_revision);
        seen.was_restored = looks_restored && self.suspects_restore;
        self.suspects_restore = looks_restored;
        if !looks_restored {
            self.record(current);
        }
    }

    fn record(&mut self, revision: i64) {
        self.highest = revision;
        let now = clock::now();
        if self.saved.is_some_and(|(saved, saved_at)| saved == revision || now - saved_at < SAVE_INTERVAL) {
            return;
        }
        let Some(cluster) = &self.cluster else { return };
        if REVISION_FILE.try_write(&self.state_dir, &(cluster.as_str().to_owned(), revision)) {
            self.saved = Some((revision, now));
        }
    }
}

struct Inspector {
    settings: DatastoreSettings,
    token: Secret,
    revision: Arc<Mutex<RevisionTracker>>,
}

impl Sensor for Inspector {
    type Reading = Option<Known<DatabaseSeen>>;
    const MAX_AGE: Duration = Duration::from_secs(15);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let mut seen = inspect_with(&self.settings, self.token.expose()).await;
        if let Known::Yes(seen) = &mut seen {
            lock(&self.revision).detect_restore(seen);
        }
        output.publish(Some(seen));
        INSPECTION_INTERVAL
    }
}

/// The external database. `settings` is `None` if the cluster uses k3s's embedded etcd.
pub(super) struct Database {
    settings: Option<DatastoreSettings>,
    pub(super) token: Secret,
    revision: Arc<Mutex<RevisionTracker>>,
    state_dir: PathBuf,
    probe: Probe<Inspector>,
    /// The cluster that this machine knew on the last tick.
    cluster: Option<ClusterId>,
}

impl Database {
    pub(super) fn new(settings: &Settings, token: Secret, wake: &Arc<Notify>) -> Self {
        let (state_dir, settings) = (settings.state_dir.clone(), settings.k3s.datastore.clone());
        Self { settings, token, revision: Arc::default(), state_dir, probe: Probe::new(wake), cluster: None }
    }

    pub(super) fn is_used(&self) -> bool {
        self.settings.is_some()
    }

    pub(super) fn run_if(&mut self, wanted: bool) {
        let Some(settings) = &self.settings else { return };
        self.probe.run_if(wanted, || Inspector {
            settings: settings.clone(),
            token: self.token.clone(),
            revision: Arc::clone(&self.revision),
        });
    }

    /// The reading for a tick. If this machine's cluster has changed, it first resets the tracker and stops the
    /// inspector, so that results for the earlier cluster are dropped.
    pub(super) fn read(&mut self, now: Instant, record: &Record, settings: &Settings) -> Known<DatabaseSeen> {
        if !self.is_used() {
            return Known::Absent;
        }
        let cluster = record.certificate.as_ref().map(|certificate| &certificate.cluster_id);
        if self.cluster.as_ref() != cluster {
            self.cluster = cluster.cloned();
            *lock(&self.revision) = RevisionTracker::of(self.state_dir.clone(), self.cluster.clone());
            self.stop();
        }
        if tasks::inspects_database(record, settings) { self.seen(now) } else { uninspected() }
    }

    pub(super) fn seen(&self, now: Instant) -> Known<DatabaseSeen> {
        self.probe.get(now).unwrap_or_else(uninspected)
    }

    /// Inspects the database after a change, so that the next tick sees the change.
    async fn inspect(&self, address: &DatabaseAddress) {
        let seen = muster_database::inspect(address, self.token.expose()).await;
        self.probe.output.update(|last| {
            *last = Some(seen);
            false // The loop need not be woken.
        });
    }

    pub(super) fn status(&self, now: Instant) -> Option<StatusDatastore> {
        let settings = self.settings.as_ref()?;
        let seen = self.seen(now);
        Some(StatusDatastore {
            address: settings.address(),
            answers: self.probe.is_running().then(|| seen.yes().is_some()),
            release: seen.yes().map(|seen| seen.release.clone()).filter(|release| !release.is_empty()),
            backed_up_unix: seen.yes().and_then(|seen| seen.backed_up_unix),
            backup_within_seconds: settings.backup_within.as_secs(),
        })
    }

    /// Takes the lock for creating the cluster. The lock of a `dead_holder` is released first.
    pub(super) async fn take_founding_lock(
        &self,
        me: &Founder,
        dead_holder: Option<&str>,
    ) -> anyhow::Result<Outcome> {
        let founder = self.seen(clock::now()).yes().and_then(|seen| seen.founder.clone());
        let address = self.address().context("cannot read the database")?;
        if let Some(gone) = founder.filter(|founder| Some(&*founder.node) == dead_holder) {
            muster_database::release_founder_row(&address, &gone).await.into_result()?;
        }
        let holder = muster_database::claim_founder_row(&address, me).await;
        self.inspect(&address).await;
        Ok(match holder.required("the database did not report who creates the cluster in it")? {
            founder if founder == *me => Outcome::Done,
            founder => Outcome::Refused(format!("{} creates the cluster in the database", founder.name)),
        })
    }

    /// Raises the revision of a restored database above every revision seen before, because Kubernetes' clients
    /// expect it never to go back.
    pub(super) async fn raise_revision(&self) -> anyhow::Result<Outcome> {
        let address = self.address()?;
        let highest = lock(&self.revision).highest;
        let raised = muster_database::raise_revision(&address, highest)
            .await
            .required("the database did not report its counter of changes")?;
        lock(&self.revision).record(raised);
        self.probe.output.amend(|last| {
            if let Some(Known::Yes(seen)) = last {
                seen.was_restored = false;
            }
        });
        Ok(Outcome::Done)
    }

    pub(super) async fn release_founding_lock(&self, me: &Founder) -> anyhow::Result<Outcome> {
        let address = self.address().context("cannot read the database")?;
        let freed = muster_database::release_founder_row(&address, me).await;
        self.inspect(&address).await;
        Ok(freed.into_result().map(|_| Outcome::Done)?)
    }

    /// The database's address, with the current password.
    pub(super) fn address(&self) -> anyhow::Result<DatabaseAddress> {
        let settings = self.settings.as_ref().context("none is configured")?;
        muster_database::database_address(settings)
    }

    pub(super) fn stop(&mut self) {
        self.probe.stop();
    }
}

/// Inspects the database with the password that its file has now.
pub(super) async fn inspect_with(settings: &DatastoreSettings, token: &str) -> Known<DatabaseSeen> {
    match muster_database::database_address(settings) {
        Ok(address) => muster_database::inspect(&address, token).await,
        Err(cause) => Known::unknown("the database", cause.to_string()),
    }
}

fn uninspected() -> Known<DatabaseSeen> {
    Known::unknown("the database", "not looked at yet")
}

#[cfg(test)]
mod tests {
    use muster_core::database::Keys;
    use muster_core::gossip::Role;
    use muster_core::ledger::Data;
    use muster_sys::edge::fs;
    use tokio::time::sleep;

    use super::*;
    use crate::engine::testing::{build_database, with_engine};

    #[test]
    fn the_revision_outlasts_a_restart_and_a_damaged_one_is_not_overwritten() {
        let state = tempfile::tempdir().unwrap();
        let (path, cluster) = (REVISION_FILE.path(state.path()), cluster_of("uid"));
        let open = || RevisionTracker::of(state.path().to_owned(), Some(cluster.clone()));
        open().record(900);
        assert_eq!(fs::read_text(&path).unwrap(), Some(format!("{} 900\n", cluster.as_str())));
        assert_eq!(open().highest, 900);
        fs::write_atomic(&path, b"half", 0o600).unwrap();
        open().record(5);
        assert_eq!(fs::read_text(&path).unwrap().as_deref(), Some("half"));
    }

    fn build_seen(cluster: &str, revision: i64) -> DatabaseSeen {
        DatabaseSeen {
            keys: Keys::Saved,
            cluster: Some(cluster.into()),
            encrypts_secrets: None,
            founder: None,
            backed_up_unix: Some(7),
            faults: Vec::new(),
            release: "17.2".into(),
            revision,
            raised_revision: 0,
            was_restored: false,
        }
    }

    #[test]
    fn a_restore_is_reported_once_two_inspections_of_our_cluster_have_gone_back() {
        let state = tempfile::tempdir().unwrap();
        let mut tracker = RevisionTracker::of(state.path().to_owned(), Some(cluster_of("ours")));
        let mut inspect = |seen: &mut DatabaseSeen| {
            tracker.detect_restore(seen);
            (seen.was_restored, tracker.highest, seen.revision)
        };
        // An earlier restore is no news to a machine that has seen no revision yet.
        assert_eq!(
            inspect(&mut DatabaseSeen { raised_revision: 50, ..build_seen("ours", 100) }),
            (false, 100, 0)
        );
        for (cluster, revision, was_restored, highest) in [
            ("ours", 90, false, 100),
            ("ours", 110, false, 110),
            ("theirs", 500, false, 110),
            ("ours", 90, false, 110),
            ("ours", 91, true, 110),
        ] {
            assert_eq!(inspect(&mut build_seen(cluster, revision)), (was_restored, highest, 0), "{revision}");
        }
    }

    #[test]
    fn the_revision_is_saved_once_a_minute_and_only_for_its_own_cluster() {
        with_engine(async |real, _| {
            let open = |uid| RevisionTracker::of(real.settings.state_dir.clone(), Some(cluster_of(uid)));
            let mut tracker = open("ours");
            for (seconds, revision, saved) in [(0, 10, 10), (59, 11, 10), (1, 12, 12)] {
                sleep(Duration::from_secs(seconds)).await;
                tracker.record(revision);
                assert_eq!((open("ours").highest, open("theirs").highest), (saved, 0));
            }
        });
    }

    #[test]
    fn an_inspection_counts_only_on_a_server_and_only_for_the_cluster_that_it_knew() {
        with_engine(async |real, seen| {
            assert!(real.database.read(seen.now, &seen.record, &real.settings).is_absent());
            assert_eq!(real.database.status(seen.now), None);

            real.settings.k3s.datastore = Some(build_database());
            let mut database = Database::new(&real.settings, real.database.token.clone(), &real.wake);
            let agent = Data::member(Role::Agent, seen.record.certificate.as_ref().unwrap());
            let agent = Record { data: agent, ..Record::clone(&seen.record) };
            for (record, counts) in [(&*seen.record, false), (&*seen.record, true), (&agent, false)] {
                database.probe.output.publish(Some(Known::Yes(build_seen("ours", 0))));
                assert_eq!(database.read(seen.now, record, &real.settings).yes().is_some(), counts);
            }

            let expected = StatusDatastore {
                address: "postgres://database.invalid:5432/k3s".into(),
                answers: None,
                release: Some("17.2".into()),
                backed_up_unix: Some(7),
                backup_within_seconds: 3_600,
            };
            assert_eq!(database.status(seen.now), Some(expected));
        });
    }

    #[test]
    fn a_database_that_was_not_inspected_yet_is_unknown_and_not_absent() {
        with_engine(async |real, seen| {
            real.settings.k3s.datastore = Some(build_database());
            let database = Database::new(&real.settings, real.database.token.clone(), &real.wake);
            assert!(matches!(database.seen(seen.now), Known::Unknown(_)));
        });
    }

    #[test]
    fn a_missing_password_file_is_the_cause_of_every_failure() {
        with_engine(async |real, _| {
            real.settings.k3s.datastore = Some(build_database());
            let mut database = Database::new(&real.settings, real.database.token.clone(), &real.wake);
            database.run_if(true);
            sleep(Duration::from_secs(1)).await;
            assert_eq!(database.status(clock::now()).unwrap().answers, Some(false));

            let founder = real.node.founder();
            for error in [
                database.seen(clock::now()).into_result().unwrap_err().into(),
                database.take_founding_lock(&founder, None).await.unwrap_err(),
                database.release_founding_lock(&founder).await.unwrap_err(),
                database.raise_revision().await.unwrap_err(),
            ] {
                assert!(format!("{error:#}").contains("there is no password file"), "{error:#}");
            }
        });
    }

    impl Database {
        /// The last inspection has found this state of the keys for Secrets.
        pub(in crate::engine) fn assume_keys(&self, keys: Keys, encrypts_secrets: Option<bool>) {
            let seen = DatabaseSeen { keys, encrypts_secrets, ..build_seen("ours", 0) };
            self.probe.output.publish(Some(Known::Yes(seen)));
        }
    }
}
