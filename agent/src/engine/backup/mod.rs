//! The background work for backups: creates one in this server's turn, uploads it, and exchanges copies with
//! other servers. A machine without a cluster asks the store whether a cluster existed.

pub(super) mod restore;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::SharedLedger;
use super::tasks::Periodic;
use crate::backup::dir::proven;
use crate::backup::exchange;
use crate::backup::rule;
use crate::backup::store::{Store, StoreError};
use crate::backup::{BackupDir, BackupMaker, Finder, Reason, drill};
use crate::config::{BackupSettings as Wanted, Settings};
use crate::decide::backups::{BackupHolder, drills, fetches, is_due};
use crate::edge::http::Http;
use crate::edge::http::serve::HttpServer;
use crate::edge::systemd::Init;
use crate::edge::{clock, fs};
use crate::founding::{Certificate, NewestBackup};
use crate::gossip::{BackupClaim, Claim, PeerView};
use crate::host::HELD_BY_K3S;
use crate::report::StatusBackup;
use crate::types::{ClusterId, Known, NodeId, Rule, Why, lock};

/// How often the worker checks whether something is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long this server must have served before its first backup. A new cluster has nothing to lose.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(600);
/// The pause after a failure. Another server steps in sooner.
const RETRY_DELAY: Duration = Duration::from_secs(300);
/// How often a machine without a cluster asks the store.
const STORE_INTERVAL: Duration = Duration::from_secs(20);
/// The pause after an unsuccessful drill, in seconds.
const DRILL_RETRY_SECONDS: i64 = 86_400;
/// How often a server writes its heartbeat to the store. New machines may act when the heartbeat stops.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

/// This machine's backups and their worker. A worker token cannot decrypt backups, so nothing runs with one.
pub(super) struct Backups {
    keeper: Option<Arc<BackupWorker>>,
    periodic: Periodic,
    served: Option<HttpServer>,
}

struct BackupWorker {
    wanted: Wanted,
    maker: BackupMaker,
    name: String,
    port: u16,
    finder: Finder,
    /// Why there is no store although one is configured.
    unfit: Option<String>,
    settings: Settings,
    init: Arc<dyn Init>,
    began_unix: i64,
    ledger: SharedLedger,
    view: watch::Receiver<Arc<PeerView>>,
    wake: Arc<Notify>,
    state: Mutex<BackupState>,
}

#[derive(Default)]
struct BackupState {
    /// This machine's latest claim.
    own: Option<Claim>,
    serves_since: Option<Duration>,
    /// The newest local backup, and the directory's file names when it was found.
    newest: Option<String>,
    names: Vec<String>,
    /// The newest backup that was made here and is not uploaded yet.
    upload: Option<String>,
    failed: Option<(Duration, Why)>,
    /// The same for the store.
    unstored: Option<(Duration, Why)>,
    /// The store's last answer.
    asked: Option<(Duration, Known<NewestBackup>)>,
    /// Why the heartbeat could not be written.
    heartbeat_error: Option<Why>,
    /// When this machine last restored a backup in its sandbox, and why the last drill failed.
    drilled: Option<(i64, String)>,
    undrilled: Option<(i64, Option<Why>)>,
}

impl Backups {
    /// Starts the worker unless backups are off. Must be called within a runtime.
    pub(super) fn begin(
        settings: &Settings,
        name: &str,
        (http, init): (&Arc<Http>, &Arc<dyn Init>),
        ledger: &SharedLedger,
        view: watch::Receiver<Arc<PeerView>>,
        wake: &Arc<Notify>,
        served: HttpServer,
    ) -> Self {
        let (store, unfit) = match Store::new(settings) {
            Ok(store) => (store.map(Arc::new), None),
            Err(cause) => (None, Some(cause)),
        };
        let backup_dir = BackupDir::new(&settings.state_dir);
        let key = settings.backup_key();
        let (Some(key), Some(maker)) = (key, BackupMaker::new(settings, name)) else {
            return Self { keeper: None, periodic: Periodic::default(), served: Some(served) };
        };
        let keeper = Arc::new(BackupWorker {
            wanted: settings.backups.clone(),
            maker,
            name: name.to_owned(),
            port: settings.gossip_port,
            finder: Finder { backup_dir, key, store, http: Arc::clone(http) },
            unfit,
            settings: settings.clone(),
            init: Arc::clone(init),
            began_unix: clock::wall_seconds(),
            ledger: Arc::clone(ledger),
            view,
            wake: Arc::clone(wake),
            state: Mutex::new(BackupState {
                drilled: last_good(&settings.state_dir),
                ..BackupState::default()
            }),
        });
        let mut periodic = Periodic::default();
        periodic.keep(true, || Arc::clone(&keeper).run());
        Self { keeper: Some(keeper), periodic, served: Some(served) }
    }

    /// The part of the claim about backups; `None` when they are off.
    pub(super) fn said(&self) -> Option<BackupClaim> {
        self.keeper.as_ref().filter(|keeper| keeper.wanted.on).map(|keeper| keeper.said())
    }

    /// Finds backups of this cluster.
    pub(super) fn finder(&self) -> Option<Finder> {
        Some(self.keeper.as_ref()?.finder.clone())
    }

    /// Whether the store has backups of a cluster that this machine does not know.
    pub(super) fn found(&self) -> Known<NewestBackup> {
        let Some(keeper) = &self.keeper else { return Known::Absent };
        if keeper.settings.k3s.datastore.is_some() {
            // The database itself tells whether there was a cluster.
            return Known::Absent;
        }
        if let Some(cause) = &keeper.unfit {
            return Known::unknown("the store", cause.clone());
        }
        if keeper.finder.store.is_none() {
            return Known::Absent;
        }
        match &lock(&keeper.state).asked {
            Some((_, found)) => found.clone(),
            None => Known::unknown("the store", "it is being asked"),
        }
    }

    /// Records this machine's current claim.
    pub(super) fn note(&self, claim: &Claim) {
        let Some(keeper) = &self.keeper else { return };
        let mut state = lock(&keeper.state);
        let since = state.serves_since.unwrap_or_else(clock::since_boot);
        state.serves_since = claim.serves().then_some(since);
        state.own = Some(claim.clone());
    }

    /// The newest backup of the cluster that is known, and who has it.
    pub(super) fn status(&self) -> Option<StatusBackup> {
        let keeper = self.keeper.as_ref()?;
        let cluster = lock(&keeper.ledger).record().certificate.as_ref()?.cluster_id.clone();
        let view = keeper.view.borrow().clone();
        let own = lock(&keeper.state).own.clone();
        let claims = view.live().chain(own.as_ref());
        let held = claims.filter(|claim| claim.is_of(&cluster));
        let held: Vec<(i64, &BackupClaim, &str)> = held
            .filter_map(|claim| {
                let said = claim.backup.as_ref()?;
                Some((rule::made_at(&said.newest)?, said, claim.name.as_str()))
            })
            .collect();
        let (taken_unix, id) = held.iter().map(|(at, said, _)| (*at, said.newest.as_str())).max()?;
        let of_it = || held.iter().filter(|(_, said, _)| said.newest == id);
        let mut on: Vec<String> = of_it().map(|(_, _, name)| (*name).to_owned()).collect();
        on.sort();
        let stored = of_it().any(|(_, said, _)| said.stored);
        let drilled_unix = held.iter().filter_map(|(_, said, _)| said.drilled).max();
        Some(StatusBackup { id: id.to_owned(), taken_unix, on, stored, drilled_unix })
    }

    /// Why backups fail, if they do.
    pub(super) fn why(&self) -> Option<Why> {
        let keeper = self.keeper.as_ref()?;
        let failed = {
            let state = lock(&keeper.state);
            let first = state.failed.as_ref().or(state.unstored.as_ref()).map(|(_, why)| why.clone());
            state.heartbeat_error.clone().or(first).or_else(|| state.undrilled.as_ref()?.1.clone())
        };
        let unfit = || keeper.unfit.as_ref().map(|cause| unstored(cause));
        failed.or_else(unfit).or_else(|| {
            let detail =
                format!("other machines cannot fetch backups here: {}", self.served.as_ref()?.failure()?);
            // Nobody may stop k3s for this.
            let next = if HELD_BY_K3S.contains(&keeper.port) {
                "everything else works. To copy backups, set another gossip-port on all machines within a few minutes"
            } else {
                "free the port, or set another gossip-port on all machines within a few minutes; tried again by itself"
            };
            Some(Why::new(Rule::BackupNotShared, detail, next))
        })
    }

    pub(super) fn stop(&mut self) {
        self.periodic.stop();
        self.served = None;
    }
}

/// When a restore drill last succeeded on this machine.
fn last_good(state_dir: &std::path::Path) -> Option<(i64, String)> {
    let good = drill::last(state_dir).filter(|drilled| drilled.failed.is_none());
    good.map(|drilled| (drilled.at_unix, drilled.id))
}

fn unstored(cause: &str) -> Why {
    let detail = format!("the store does not have the newest backup: {cause}");
    Why::new(Rule::BackupNotStored, detail, "tried again every 5 minutes; see docs/backups.md")
}

fn heartbeat_error(cause: &str) -> Why {
    let detail = format!("this server could not write to the store that the cluster runs: {cause}");
    let next = "fix the cause soon: new machines that reach no server restore the cluster next to this one \
                after 5 minutes without such a mark; tried again every 5 seconds";
    Why::new(Rule::BackupNotStored, detail, next)
}

impl BackupWorker {
    async fn run(self: Arc<Self>) {
        tokio::join!(self.work(), self.write_heartbeat());
    }

    async fn work(&self) {
        loop {
            let certificate = lock(&self.ledger).record().certificate.clone();
            match (certificate, self.finder.store.clone()) {
                (Some(certificate), store) => {
                    if self.wanted.on {
                        self.turn(&certificate).await;
                        self.drill(&certificate.cluster_id).await;
                    }
                    if let Some(store) = store {
                        self.store(&store, &certificate.cluster_id).await;
                    }
                }
                (None, Some(store)) => self.ask(&store).await,
                (None, None) => {}
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Tries the newest backup, when it is this machine's turn.
    async fn drill(&self, cluster: &ClusterId) {
        if self.settings.k3s.datastore.is_some() {
            // The backup holds only files.
            return;
        }
        let unix = clock::wall_seconds();
        // A person may have tried one, too.
        lock(&self.state).drilled = last_good(&self.settings.state_dir);
        let all = self.holders(cluster);
        let own = lock(&self.state).own.as_ref().map(|own| own.owner.clone());
        let paused = lock(&self.state)
            .undrilled
            .as_ref()
            .is_some_and(|(at, _)| unix.saturating_sub(*at) < DRILL_RETRY_SECONDS);
        if paused || !own.is_some_and(|me| drills(&me, &all, self.began_unix, unix)) {
            return;
        }
        let Some(status) = self.newest_of(cluster) else { return };
        let (id, places) = status;
        let done = drill::run(&self.settings, &self.finder, &id, &places, self.init.as_ref()).await;
        let mut state = lock(&self.state);
        match done {
            Ok(drilled) => {
                let why = drilled.failed.map(|cause| {
                    let detail = format!("backup {id} could not be restored in a test: {cause}");
                    let next =
                        "make another one and test it: muster backup now, then muster backup drill latest";
                    Why::new(Rule::DrillFailed, detail, next)
                });
                if let Some(why) = &why {
                    tracing::warn!(rule = %why.rule, "{}", why.detail);
                } else {
                    tracing::info!(
                        id,
                        objects = drilled.objects,
                        seconds = drilled.seconds,
                        "a backup was tested"
                    );
                    state.drilled = Some((drilled.at_unix, drilled.id));
                }
                state.undrilled = Some((unix, why));
            }
            // Another machine may have the room for it.
            Err(cause) => {
                tracing::info!(cause, "this machine cannot test a backup now");
                state.undrilled = Some((unix, None));
            }
        }
        drop(state);
        self.wake.notify_one();
    }

    /// The last backup that passed a drill on any machine. It is kept until another one passes.
    fn proven(&self, cluster: &ClusterId) -> Option<String> {
        let view = self.view.borrow().clone();
        let said = view.live_in(cluster).filter_map(|claim| {
            let said = claim.backup.as_ref()?;
            Some((said.drilled?, said.proven.clone()?))
        });
        said.chain(lock(&self.state).drilled.clone()).max().map(|(_, id)| id)
    }

    /// The newest backup, and the other machines that have it.
    fn newest_of(&self, cluster: &ClusterId) -> Option<(String, Vec<SocketAddr>)> {
        let view = self.view.borrow().clone();
        let held = view.live_in(cluster);
        let held: Vec<(&str, IpAddr)> =
            held.filter_map(|claim| Some((claim.backup.as_ref()?.newest.as_str(), claim.address))).collect();
        let own = lock(&self.state).newest.clone();
        let ids = held.iter().map(|(id, _)| *id).chain(own.as_deref());
        let id = ids.filter(|id| rule::made_at(id).is_some()).max()?.to_owned();
        let places = held.iter().filter(|(one, _)| *one == id).map(|(_, at)| SocketAddr::new(*at, self.port));
        Some((id.clone(), places.collect()))
    }

    fn said(&self) -> BackupClaim {
        let newest = lock(&self.state).newest.clone().unwrap_or_default();
        let stored = !newest.is_empty() && self.finder.backup_dir.is_stored(&newest);
        let (drilled, proven) = lock(&self.state).drilled.clone().unzip();
        BackupClaim { newest, stored, drilled, proven }
    }

    /// Asks the store whether a cluster with this name and token existed.
    async fn ask(&self, store: &Store) {
        let now = clock::since_boot();
        let fresh = |(at, _): &(Duration, Known<NewestBackup>)| now.saturating_sub(*at) < STORE_INTERVAL;
        if lock(&self.state).asked.as_ref().is_some_and(fresh) {
            return;
        }
        let found = match self.newest(store).await {
            Ok(found) => found.map_or(Known::Absent, Known::Yes),
            // With write-only credentials, only the token's expiry prevents a new, empty cluster.
            Err(StoreError::Denied(cause)) => {
                tracing::info!(cause, "this machine may not look for backups in the store");
                Known::Absent
            }
            Err(error) => Known::unknown("the store", error.to_string()),
        };
        lock(&self.state).asked = Some((clock::since_boot(), found));
        self.wake.notify_one();
    }

    async fn newest(&self, store: &Store) -> Result<Option<NewestBackup>, StoreError> {
        let Some(newest) = store.list().await?.pop() else { return Ok(None) };
        let about = store.about(&newest).await?;
        // Only an automatic restore needs the heartbeat.
        let silent_for =
            if self.restores() { store.heartbeat_age(about.taken_unix).await? } else { Known::Absent };
        Ok(Some(NewestBackup { id: newest.id, era: about.era, silent_for }))
    }

    /// Whether new machines restore a silent cluster automatically.
    fn restores(&self) -> bool {
        self.wanted.store.as_ref().is_some_and(|store| store.restores)
    }

    /// Records in the store that the cluster serves. It has its own loop, because an upload or a drill can
    /// outlast the silence that triggers an automatic restore.
    async fn write_heartbeat(&self) {
        let Some(store) = self.finder.store.clone().filter(|_| self.restores()) else { return };
        let mut said: Option<Duration> = None;
        loop {
            let now = clock::since_boot();
            let serves = lock(&self.state).serves_since.is_some();
            if serves && said.is_none_or(|at| now.saturating_sub(at) >= HEARTBEAT_INTERVAL) {
                let failed =
                    store.write_heartbeat().await.err().map(|error| heartbeat_error(&error.to_string()));
                said = failed.is_none().then_some(now).or(said);
                let changed = lock(&self.state).heartbeat_error != failed;
                if let Some(why) = failed.as_ref().filter(|_| changed) {
                    tracing::warn!(rule = %why.rule, "{}", why.detail);
                }
                lock(&self.state).heartbeat_error = failed;
                if changed {
                    self.wake.notify_one();
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Uploads the backup that was made here.
    async fn store(&self, store: &Store, cluster: &ClusterId) {
        let now = clock::since_boot();
        let upload = {
            let mut state = lock(&self.state);
            state.asked = None;
            let paused = state.unstored.as_ref().is_some_and(|(at, _)| now.saturating_sub(*at) < RETRY_DELAY);
            state.upload.clone().filter(|_| !paused)
        };
        let Some(id) = upload else { return };
        let done = self.upload(store, cluster, &id).await;
        let mut state = lock(&self.state);
        match done {
            Ok(()) => {
                tracing::info!(id, "backup put into the store");
                (state.upload, state.unstored) = (None, None);
            }
            Err(cause) => {
                let why = unstored(&cause);
                tracing::warn!(rule = %why.rule, "{}", why.detail);
                state.unstored = Some((clock::since_boot(), why));
            }
        }
        drop(state);
        self.wake.notify_one();
    }

    async fn upload(&self, store: &Store, cluster: &ClusterId, id: &str) -> Result<(), String> {
        let backup_dir = &self.finder.backup_dir;
        let path = backup_dir.path(id).ok_or("it has no name")?;
        let about = crate::backup::pack::about(&path).map_err(|error| error.to_string())?;
        store.keep(&about, &path).await.map_err(|error| error.to_string())?;
        backup_dir.note_stored(id).map_err(|error| error.to_string())?;
        let proven = self.proven(cluster);
        let pruned = store.prune(cluster, clock::wall_seconds(), proven.as_deref()).await;
        pruned.map_err(|error| error.to_string())
    }

    async fn turn(&self, certificate: &Certificate) {
        self.refresh(&certificate.cluster_id);
        let (now, unix) = (clock::since_boot(), clock::wall_seconds());
        let (me, settled, k3s) = {
            let state = lock(&self.state);
            if state.failed.as_ref().is_some_and(|(at, _)| now.saturating_sub(*at) < RETRY_DELAY) {
                return;
            }
            let Some(own) = &state.own else { return };
            let settled =
                state.serves_since.is_some_and(|since| now.saturating_sub(since) >= FIRST_BACKUP_DELAY);
            (own.owner.clone(), settled, own.k3s_version.clone().unwrap_or_default())
        };
        let all = self.holders(&certificate.cluster_id);
        let done = if settled && is_due(&me, &all, self.wanted.every, unix) {
            let made = self.maker.make(&self.finder.http, certificate, &k3s, Reason::Schedule).await;
            made.map(|about| tracing::info!(id = about.id, revision = about.revision, "backup made"))
                .map_err(|cause| format!("no backup could be made: {cause}"))
        } else if let Some((id, from)) = fetches(&me, &all, self.wanted.copies, unix) {
            let fetched = self.fetch(id, &from, &certificate.cluster_id).await;
            fetched
                .map(|()| tracing::info!(id, "backup copied from another machine"))
                .map_err(|cause| format!("backup {id} could not be copied here: {cause}"))
        } else {
            return;
        };
        lock(&self.state).failed = done.err().map(|detail| {
            let why = Why::new(Rule::BackupFailed, detail, "tried again in 5 minutes");
            tracing::warn!(rule = %why.rule, "{}", why.detail);
            (clock::since_boot(), why)
        });
        self.refresh(&certificate.cluster_id);
    }

    /// Finds the newest local backup when the directory has changed. `muster backup now` writes there, too.
    fn refresh(&self, cluster: &ClusterId) {
        let backup_dir = &self.finder.backup_dir;
        let names = backup_dir.names();
        if lock(&self.state).names == names {
            return;
        }
        backup_dir.prune(cluster, clock::wall_seconds(), self.proven(cluster).as_deref());
        let names = backup_dir.names();
        let found = backup_dir.list().yes().cloned().unwrap_or_default();
        let of_it =
            || found.iter().rev().map(|(about, _)| about).filter(|about| about.cluster_id == *cluster);
        let newest = of_it().next().map(|about| about.id.clone());
        let mine = of_it().find(|about| about.by == self.name).map(|about| about.id.clone());
        let mut state = lock(&self.state);
        (state.names, state.newest) = (names, newest);
        let upload = mine.filter(|id| self.finder.store.is_some() && !backup_dir.is_stored(id));
        if upload != state.upload {
            // The pause belongs to an earlier backup.
            if let Some((at, _)) = &mut state.unstored {
                *at = Duration::ZERO;
            }
            state.upload = upload;
        }
        drop(state);
        self.wake.notify_one();
    }

    /// All live machines of the cluster that keep backups, and this one.
    fn holders(&self, cluster: &ClusterId) -> Vec<BackupHolder> {
        let view = self.view.borrow().clone();
        let said = self.said();
        let own = lock(&self.state).own.clone().map(|own| Claim { backup: Some(said), ..own });
        view.live().chain(own.as_ref()).filter_map(|claim| BackupHolder::of(claim, cluster)).collect()
    }

    async fn fetch(&self, id: &str, from: &[&NodeId], cluster: &ClusterId) -> Result<(), String> {
        let view = self.view.borrow().clone();
        let places = from.iter().filter_map(|one| view.peers.get(*one)).map(|peer| peer.claim.address);
        let mut failed = "no machine that answers has it".to_owned();
        let backup_dir = &self.finder.backup_dir;
        for address in places {
            let scratch = backup_dir.scratch_dir().map_err(|error| error.to_string())?;
            let file = scratch.path().join("backup");
            let to = fs::create_new(&file).map_err(|error| error.to_string())?;
            let at = SocketAddr::new(address, self.port);
            match exchange::fetch(&self.finder.http, at, id, &self.finder.key, backup_dir, to).await {
                Ok(()) => {}
                Err(cause) => {
                    failed = cause;
                    continue;
                }
            }
            let (id, cluster, key) = (id.to_owned(), cluster.clone(), self.finder.key.clone());
            let backup_dir = backup_dir.clone();
            let kept = tokio::task::spawn_blocking(move || {
                proven(&file, &id, &cluster, &key).map_err(|error| error.to_string())?;
                backup_dir.put(&id, &file).map_err(|error| error.to_string())?;
                drop(scratch);
                Ok(())
            });
            match kept.await.map_err(|error| error.to_string())? {
                Ok(()) => return Ok(()),
                Err(cause) => failed = cause,
            }
        }
        Err(failed)
    }
}
