//! Inspects the cluster's external database in the background.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::Real;
use super::tasks::Periodic;
use crate::config::DatastoreSettings;
use crate::database::{self, DatabaseAddress, DatabaseSeen, Founder};
use crate::decide::{Observed, cluster_of, complete_by_database, tasks};
use crate::edge::{clock, fs};
use crate::engine::Outcome;
use crate::report::StatusDatastore;
use crate::types::{ClusterId, Known, Secret, chain, lock};

/// The interval between inspections.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(3);
/// How often its revision is written to the disk.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// An older result is ignored.
const MAX_AGE: Duration = Duration::from_secs(15);

type Latest = Arc<Mutex<Option<(Duration, Known<DatabaseSeen>)>>>;

/// The highest revision that this machine has seen of its cluster's database: a lower one shows that it was restored.
#[derive(Default)]
struct Revision {
    /// Keeps the revision across reboots.
    file: PathBuf,
    cluster: Option<ClusterId>,
    known: i64,
    /// What the file has, and since when.
    kept: Option<(i64, Duration)>,
    /// Whether the last inspection found another database. A single one may have reached a lagging replica.
    doubted: bool,
}

impl Revision {
    fn of(file: PathBuf, cluster: Option<ClusterId>) -> Self {
        let read = fs::known_text(&file);
        let known = cluster.as_ref().zip(read.yes()).and_then(|(cluster, text)| {
            let (of, known) = text.trim().split_once(' ')?;
            known.parse().ok().filter(|_| of == cluster.as_str())
        });
        Self { file, cluster, known: known.unwrap_or_default(), kept: None, doubted: false }
    }

    /// Compares a result with the earlier ones.
    fn compare(&mut self, seen: &mut DatabaseSeen) {
        let now = std::mem::take(&mut seen.revision);
        let cluster = seen.cluster.as_deref().map(cluster_of);
        if cluster.is_none() || cluster != self.cluster {
            return;
        }
        let other = self.known > 0 && database::is_restored(self.known, now, seen.raised);
        seen.restored = other && self.doubted;
        self.doubted = other;
        if !other {
            self.keep(now);
        }
    }

    /// Records the highest revision, and saves it once a minute.
    fn keep(&mut self, now: i64) {
        self.known = now;
        let at = clock::since_boot();
        if self.kept.is_some_and(|(kept, since)| kept == now || at.saturating_sub(since) < SAVE_INTERVAL) {
            return;
        }
        let Some(cluster) = &self.cluster else { return };
        match fs::write_atomic(&self.file, format!("{} {now}\n", cluster.as_str()).as_bytes(), 0o600) {
            Ok(()) => self.kept = Some((now, at)),
            Err(error) => {
                tracing::warn!(error = %chain(&error), "the database's revision could not be saved")
            }
        }
    }
}

/// The database of this group; none where k3s's own etcd keeps the cluster.
pub(super) struct Database {
    settings: Option<DatastoreSettings>,
    token: Secret,
    latest: Latest,
    revision: Arc<Mutex<Revision>>,
    file: PathBuf,
    periodic: Periodic,
    /// The cluster that this machine knew on the last tick.
    known: Option<ClusterId>,
}

impl Database {
    pub(super) fn new(settings: Option<DatastoreSettings>, token: Secret, state_dir: &Path) -> Self {
        let file = state_dir.join("datastore-revision");
        let (latest, revision) = (Arc::default(), Arc::default());
        Self { settings, token, latest, revision, file, periodic: Periodic::default(), known: None }
    }

    pub(super) fn is_used(&self) -> bool {
        self.settings.is_some()
    }

    /// Inspects the database while this machine is a server or may become one.
    pub(super) fn keep(&mut self, wanted: bool, wake: &Arc<Notify>) {
        let Some(settings) = &self.settings else { return };
        let ended = self.periodic.keep(wanted, || {
            let (settings, token) = (settings.clone(), self.token.clone());
            let (latest, wake) = (Arc::clone(&self.latest), Arc::clone(wake));
            let revision = Arc::clone(&self.revision);
            async move {
                loop {
                    let mut seen = connect_and_inspect(&settings, &token).await;
                    if let Known::Yes(seen) = &mut seen {
                        lock(&revision).compare(seen);
                    }
                    let changed = {
                        let mut latest = lock(&latest);
                        let changed = latest.as_ref().is_none_or(|(_, last)| *last != seen);
                        *latest = Some((clock::since_boot(), seen));
                        changed
                    };
                    if changed {
                        wake.notify_one();
                    }
                    tokio::time::sleep(INSPECTION_INTERVAL).await;
                }
            }
        });
        if ended {
            *lock(&self.latest) = None;
        }
    }

    /// Drops results from before this machine knew the cluster, because they say nothing about it.
    fn note(&mut self, cluster: Option<&ClusterId>) {
        if self.known.as_ref() != cluster {
            self.known = cluster.cloned();
            *lock(&self.revision) = Revision::of(self.file.clone(), self.known.clone());
            self.stop();
            *lock(&self.latest) = None;
        }
    }

    pub(super) fn seen(&self, now: Duration) -> Known<DatabaseSeen> {
        if self.settings.is_none() {
            return Known::Absent;
        }
        match &*lock(&self.latest) {
            Some((at, seen)) if now.saturating_sub(*at) <= MAX_AGE => seen.clone(),
            _ => uninspected(),
        }
    }

    /// What the status says of it.
    pub(super) fn status(&self, now: Duration) -> Option<StatusDatastore> {
        let settings = self.settings.as_ref()?;
        let seen = self.seen(now);
        Some(StatusDatastore {
            address: settings.address(),
            answers: self.periodic.is_running().then(|| seen.yes().is_some()),
            release: seen.yes().map(|seen| seen.release.clone()).filter(|release| !release.is_empty()),
            backed_up_unix: seen.yes().and_then(|seen| seen.backed_up_unix),
            backup_within_seconds: settings.backup_within.as_secs(),
        })
    }

    /// Requests the right to create the cluster. `instead` names a founder that is permanently gone.
    pub(super) async fn hold(&self, me: &Founder, instead: Option<&Founder>) -> Known<Founder> {
        let place = match self.place() {
            Ok(place) => place,
            Err(cause) => return Known::unknown("the database", cause),
        };
        if let Some(gone) = instead
            && let Known::Unknown(unread) = database::free(&place, gone).await
        {
            return Known::Unknown(unread);
        }
        let held = database::hold(&place, me).await;
        *lock(&self.latest) =
            Some((clock::since_boot(), database::inspect(&place, self.token.expose()).await));
        held
    }

    /// Raises the revision of a restored database above every revision seen before.
    pub(super) async fn raise(&self) -> Outcome {
        let place = match self.place() {
            Ok(place) => place,
            Err(cause) => return Outcome::Failed(cause),
        };
        let known = lock(&self.revision).known;
        match database::raise(&place, known).await {
            Known::Yes(now) => {
                lock(&self.revision).keep(now);
                if let Some((_, Known::Yes(seen))) = &mut *lock(&self.latest) {
                    seen.restored = false;
                }
                Outcome::Done
            }
            Known::Absent => Outcome::Failed("the database did not report its revision".to_owned()),
            Known::Unknown(unread) => Outcome::Failed(unread.to_string()),
        }
    }

    /// Releases the right to create the cluster.
    pub(super) async fn free(&self, me: &Founder) -> Known<bool> {
        match self.place() {
            Ok(place) => {
                let freed = database::free(&place, me).await;
                *lock(&self.latest) =
                    Some((clock::since_boot(), database::inspect(&place, self.token.expose()).await));
                freed
            }
            Err(cause) => Known::unknown("the database", cause),
        }
    }

    /// The database's address, with the current password.
    pub(super) fn place(&self) -> Result<DatabaseAddress, String> {
        self.settings
            .as_ref()
            .map_or_else(|| Err("none is configured".to_owned()), crate::config::database_address)
    }

    pub(super) fn stop(&mut self) {
        self.periodic.stop();
    }
}

impl Real {
    /// Requests the right to create the cluster, taking it from the named silent machine, if any.
    pub(super) async fn hold_database(&mut self, instead: Option<&str>) -> Outcome {
        let me = self.node.founder();
        let now = self.database.seen(clock::since_boot());
        let founder = now.yes().and_then(|seen| seen.founder.clone());
        let gone = founder.filter(|founder| Some(&*founder.node) == instead);
        match self.database.hold(&me, gone.as_ref()).await {
            Known::Yes(founder) if founder == me => Outcome::Done,
            Known::Yes(founder) => {
                Outcome::Refused(format!("{} creates the cluster in the database", founder.name))
            }
            Known::Absent => {
                Outcome::Failed("the database did not report who creates the cluster in it".to_owned())
            }
            Known::Unknown(unread) => Outcome::Failed(unread.to_string()),
        }
    }

    /// Adds the database's state to the observation.
    pub(super) fn observe_database(&mut self, seen: &mut Observed) {
        if !self.database.is_used() {
            return;
        }

        self.database.note(seen.record.certificate.as_ref().map(|certificate| &certificate.cluster_id));
        let inspects = tasks::inspects_database(seen, &self.settings);
        seen.database = if inspects { self.database.seen(seen.now) } else { uninspected() };
        complete_by_database(seen);
    }
}

fn uninspected() -> Known<DatabaseSeen> {
    Known::unknown("the database", "not looked at yet")
}

async fn connect_and_inspect(settings: &DatastoreSettings, token: &Secret) -> Known<DatabaseSeen> {
    match crate::config::database_address(settings) {
        Ok(place) => database::inspect(&place, token.expose()).await,
        Err(cause) => Known::unknown("the database", cause),
    }
}
