//! The background work for backups: creates one in this server's turn, uploads it, and exchanges copies with
//! other servers. A machine without a cluster asks the store whether a cluster existed.

pub(super) mod restore;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::SharedLedger;
use super::tasks::{Output, Probe, Sensor};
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
    worker: Option<Arc<BackupWorker>>,
    schedule: Probe<Schedule>,
    heartbeat: Probe<Heartbeat>,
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
    own: watch::Sender<OwnState>,
}

/// The loop's input to the worker.
#[derive(Clone, Default)]
struct OwnState {
    claim: Option<Claim>,
    serves_since: Option<Duration>,
}

#[derive(Clone, Default, PartialEq)]
struct BackupState {
    /// The newest local backup, and the directory's file names when it was found.
    newest: Option<String>,
    names: Vec<String>,
    /// The newest backup that was made here and is not uploaded yet.
    upload: Option<String>,
    failed: Option<(Duration, Why)>,
    /// When the last upload failed, and why.
    unstored: Option<(Duration, Why)>,
    /// The store's last answer.
    asked: Option<(Duration, Known<NewestBackup>)>,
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
        let worker = key.zip(BackupMaker::new(settings, name)).map(|(key, maker)| BackupWorker {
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
            own: watch::Sender::new(OwnState::default()),
        });
        let (schedule, heartbeat) = (Probe::new(wake), Probe::new(wake));
        let mut backups = Self { worker: worker.map(Arc::new), schedule, heartbeat, served: Some(served) };
        backups.schedule.output.amend(|state| state.drilled = last_good(&settings.state_dir));
        backups.run_probes();
        backups
    }

    pub(super) fn run_probes(&mut self) {
        let Some(worker) = &self.worker else { return };
        self.schedule.run_if(true, || Schedule(Arc::clone(worker)));
        if let Some(store) = &worker.finder.store {
            let (store, own) = (Arc::clone(store), worker.own.subscribe());
            self.heartbeat.run_if(worker.restores(), || Heartbeat { store, own, written: None });
        }
    }

    /// The part of the claim about backups; `None` when they are off.
    pub(super) fn claim(&self) -> Option<BackupClaim> {
        let worker = self.worker.as_ref().filter(|worker| worker.wanted.on)?;
        Some(self.schedule.output.peek(|state| worker.claim(state)))
    }

    /// Finds backups of this cluster.
    pub(super) fn finder(&self) -> Option<Finder> {
        Some(self.worker.as_ref()?.finder.clone())
    }

    /// Whether the store has backups of a cluster that this machine does not know.
    pub(super) fn found(&self) -> Known<NewestBackup> {
        let Some(worker) = &self.worker else { return Known::Absent };
        if worker.settings.k3s.datastore.is_some() {
            // The database itself tells whether there was a cluster.
            return Known::Absent;
        }
        if let Some(cause) = &worker.unfit {
            return Known::unknown("the store", cause.clone());
        }
        if worker.finder.store.is_none() {
            return Known::Absent;
        }
        let answer = self.schedule.output.peek(|state| state.asked.clone());
        answer.map_or_else(|| Known::unknown("the store", "it is being asked"), |(_, found)| found)
    }

    pub(super) fn set_claim(&self, claim: &Claim) {
        let Some(worker) = &self.worker else { return };
        worker.own.send_modify(|own| {
            own.serves_since = claim.serves().then(|| own.serves_since.unwrap_or_else(clock::since_boot));
            own.claim = Some(claim.clone());
        });
    }

    /// The newest backup of the cluster that is known, and who has it.
    pub(super) fn status(&self) -> Option<StatusBackup> {
        let worker = self.worker.as_ref()?;
        let cluster = lock(&worker.ledger).record().certificate.as_ref()?.cluster_id.clone();
        let view = worker.view.borrow().clone();
        let own = worker.own.borrow().claim.clone();
        let claims = view.live().chain(own.as_ref());
        let held = claims.filter(|claim| claim.is_of(&cluster));
        let held: Vec<(i64, &BackupClaim, &str)> = held
            .filter_map(|claim| {
                let backup = claim.backup.as_ref()?;
                Some((rule::made_at(&backup.newest)?, backup, claim.name.as_str()))
            })
            .collect();
        let (taken_unix, id) = held.iter().map(|(at, backup, _)| (*at, backup.newest.as_str())).max()?;
        let of_it = || held.iter().filter(|(_, backup, _)| backup.newest == id);
        let mut on: Vec<String> = of_it().map(|(_, _, name)| (*name).to_owned()).collect();
        on.sort();
        let stored = of_it().any(|(_, backup, _)| backup.stored);
        let drilled_unix = held.iter().filter_map(|(_, backup, _)| backup.drilled).max();
        Some(StatusBackup { id: id.to_owned(), taken_unix, on, stored, drilled_unix })
    }

    /// Why backups fail, if they do.
    pub(super) fn why(&self) -> Option<Why> {
        let worker = self.worker.as_ref()?;
        let failed = self.heartbeat.output.peek(Clone::clone).or_else(|| {
            self.schedule.output.peek(|state| {
                let first = state.failed.as_ref().or(state.unstored.as_ref()).map(|(_, why)| why.clone());
                first.or_else(|| state.undrilled.as_ref()?.1.clone())
            })
        });
        let unfit = || worker.unfit.as_ref().map(|cause| unstored(cause));
        failed.or_else(unfit).or_else(|| {
            let detail =
                format!("other machines cannot fetch backups here: {}", self.served.as_ref()?.failure()?);
            // Nobody may stop k3s for this.
            let next = if HELD_BY_K3S.contains(&worker.port) {
                "everything else works. To copy backups, set another gossip-port on all machines within a few minutes"
            } else {
                "free the port, or set another gossip-port on all machines within a few minutes; tried again by itself"
            };
            Some(Why::new(Rule::BackupNotShared, detail, next))
        })
    }

    pub(super) fn stop(&mut self) {
        self.schedule.stop();
        self.heartbeat.stop();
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

/// Makes, copies, tests and uploads backups when they are due.
struct Schedule(Arc<BackupWorker>);

impl Sensor for Schedule {
    type Reading = BackupState;

    async fn read(&mut self, output: &Output<BackupState>) -> Duration {
        let (worker, mut state) = (&*self.0, output.peek(Clone::clone));
        let certificate = lock(&worker.ledger).record().certificate.clone();
        // Each step may take minutes, so its result is published before the next one begins.
        if let Some(certificate) = certificate.as_ref().filter(|_| worker.wanted.on) {
            worker.refresh(&mut state, &certificate.cluster_id);
            output.publish(state.clone());
            worker.make_or_fetch(&mut state, certificate).await;
            output.publish(state.clone());
            worker.drill(&mut state, &certificate.cluster_id).await;
        }
        match (&certificate, &worker.finder.store) {
            (Some(certificate), Some(store)) => {
                state.asked = None;
                output.publish(state.clone());
                worker.store(&mut state, store, &certificate.cluster_id).await;
            }
            (None, Some(store)) => worker.ask(&mut state, store).await,
            (_, None) => {}
        }
        output.publish(state);
        CHECK_INTERVAL
    }

    /// The backups on the disk outlast the task.
    fn clear(_: &mut BackupState) {}
}

/// Records in the store that the cluster serves. It has its own task, because an upload or a drill can
/// outlast the silence that triggers an automatic restore.
struct Heartbeat {
    store: Arc<Store>,
    own: watch::Receiver<OwnState>,
    written: Option<Duration>,
}

impl Sensor for Heartbeat {
    /// Why the last write failed.
    type Reading = Option<Why>;

    async fn read(&mut self, output: &Output<Option<Why>>) -> Duration {
        let now = clock::since_boot();
        let serves = self.own.borrow().serves_since.is_some();
        if serves && self.written.is_none_or(|at| now.saturating_sub(at) >= HEARTBEAT_INTERVAL) {
            let failed =
                self.store.write_heartbeat().await.err().map(|error| heartbeat_error(&error.to_string()));
            match &failed {
                None => self.written = Some(now),
                Some(why) if output.peek(|last| *last != failed) => {
                    tracing::warn!(rule = %why.rule, "{}", why.detail)
                }
                Some(_) => {}
            }
            output.publish(failed);
        }
        CHECK_INTERVAL
    }
}

impl BackupWorker {
    /// Tests the newest backup, when it is this machine's turn.
    async fn drill(&self, state: &mut BackupState, cluster: &ClusterId) {
        if self.settings.k3s.datastore.is_some() {
            // The backup holds only files.
            return;
        }
        let unix = clock::wall_seconds();
        // A person may have tried one, too.
        state.drilled = last_good(&self.settings.state_dir);
        let all = self.holders(state, cluster);
        let own = self.own.borrow().claim.as_ref().map(|own| own.owner.clone());
        let paused =
            state.undrilled.as_ref().is_some_and(|(at, _)| unix.saturating_sub(*at) < DRILL_RETRY_SECONDS);
        if paused || !own.is_some_and(|me| drills(&me, &all, self.began_unix, unix)) {
            return;
        }
        let Some((id, places)) = self.newest_of(state, cluster) else { return };
        let done = drill::run(&self.settings, &self.finder, &id, &places, self.init.as_ref()).await;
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
    }

    /// The last backup that passed a drill on any machine. It is kept until another one passes.
    fn proven(&self, state: &BackupState, cluster: &ClusterId) -> Option<String> {
        let view = self.view.borrow().clone();
        let backup = view.live_in(cluster).filter_map(|claim| {
            let backup = claim.backup.as_ref()?;
            Some((backup.drilled?, backup.proven.clone()?))
        });
        backup.chain(state.drilled.clone()).max().map(|(_, id)| id)
    }

    /// The newest backup, and the other machines that have it.
    fn newest_of(&self, state: &BackupState, cluster: &ClusterId) -> Option<(String, Vec<SocketAddr>)> {
        let view = self.view.borrow().clone();
        let held = view.live_in(cluster);
        let held: Vec<(&str, IpAddr)> =
            held.filter_map(|claim| Some((claim.backup.as_ref()?.newest.as_str(), claim.address))).collect();
        let own = state.newest.clone();
        let ids = held.iter().map(|(id, _)| *id).chain(own.as_deref());
        let id = ids.filter(|id| rule::made_at(id).is_some()).max()?.to_owned();
        let places = held.iter().filter(|(one, _)| *one == id).map(|(_, at)| SocketAddr::new(*at, self.port));
        Some((id.clone(), places.collect()))
    }

    fn claim(&self, state: &BackupState) -> BackupClaim {
        let newest = state.newest.clone().unwrap_or_default();
        let stored = !newest.is_empty() && self.finder.backup_dir.is_stored(&newest);
        let (drilled, proven) = state.drilled.clone().unzip();
        BackupClaim { newest, stored, drilled, proven }
    }

    /// Asks the store whether a cluster with this name and token existed.
    async fn ask(&self, state: &mut BackupState, store: &Store) {
        let now = clock::since_boot();
        let fresh = |(at, _): &(Duration, Known<NewestBackup>)| now.saturating_sub(*at) < STORE_INTERVAL;
        if state.asked.as_ref().is_some_and(fresh) {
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
        state.asked = Some((clock::since_boot(), found));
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

    /// Uploads the backup that was made here.
    async fn store(&self, state: &mut BackupState, store: &Store, cluster: &ClusterId) {
        let now = clock::since_boot();
        let paused = state.unstored.as_ref().is_some_and(|(at, _)| now.saturating_sub(*at) < RETRY_DELAY);
        let Some(id) = state.upload.clone().filter(|_| !paused) else { return };
        let done = self.upload(state, store, cluster, &id).await;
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
    }

    async fn upload(
        &self,
        state: &BackupState,
        store: &Store,
        cluster: &ClusterId,
        id: &str,
    ) -> Result<(), String> {
        let backup_dir = &self.finder.backup_dir;
        let path = backup_dir.path(id).ok_or("it has no name")?;
        let about = crate::backup::pack::about(&path).map_err(|error| error.to_string())?;
        store.keep(&about, &path).await.map_err(|error| error.to_string())?;
        backup_dir.note_stored(id).map_err(|error| error.to_string())?;
        let proven = self.proven(state, cluster);
        let pruned = store.prune(cluster, clock::wall_seconds(), proven.as_deref()).await;
        pruned.map_err(|error| error.to_string())
    }

    async fn make_or_fetch(&self, state: &mut BackupState, certificate: &Certificate) {
        let (now, unix) = (clock::since_boot(), clock::wall_seconds());
        if state.failed.as_ref().is_some_and(|(at, _)| now.saturating_sub(*at) < RETRY_DELAY) {
            return;
        }
        let OwnState { claim: Some(own), serves_since } = self.own.borrow().clone() else { return };
        let settled = serves_since.is_some_and(|since| now.saturating_sub(since) >= FIRST_BACKUP_DELAY);
        let (me, k3s) = (own.owner, own.k3s_version.unwrap_or_default());
        let all = self.holders(state, &certificate.cluster_id);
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
        state.failed = done.err().map(|detail| {
            let why = Why::new(Rule::BackupFailed, detail, "tried again in 5 minutes");
            tracing::warn!(rule = %why.rule, "{}", why.detail);
            (clock::since_boot(), why)
        });
        self.refresh(state, &certificate.cluster_id);
    }

    /// Finds the newest local backup when the directory has changed. `muster backup now` writes there, too.
    fn refresh(&self, state: &mut BackupState, cluster: &ClusterId) {
        let backup_dir = &self.finder.backup_dir;
        let names = backup_dir.names();
        if state.names == names {
            return;
        }
        backup_dir.prune(cluster, clock::wall_seconds(), self.proven(state, cluster).as_deref());
        let names = backup_dir.names();
        let found = backup_dir.list().yes().cloned().unwrap_or_default();
        let of_it =
            || found.iter().rev().map(|(about, _)| about).filter(|about| about.cluster_id == *cluster);
        let newest = of_it().next().map(|about| about.id.clone());
        let mine = of_it().find(|about| about.by == self.name).map(|about| about.id.clone());
        (state.names, state.newest) = (names, newest);
        let upload = mine.filter(|id| self.finder.store.is_some() && !backup_dir.is_stored(id));
        if upload != state.upload {
            // The pause belongs to an earlier backup.
            if let Some((at, _)) = &mut state.unstored {
                *at = Duration::ZERO;
            }
            state.upload = upload;
        }
    }

    /// All live machines of the cluster that keep backups, and this one.
    fn holders(&self, state: &BackupState, cluster: &ClusterId) -> Vec<BackupHolder> {
        let view = self.view.borrow().clone();
        let backup = self.claim(state);
        let own = self.own.borrow().claim.clone().map(|own| Claim { backup: Some(backup), ..own });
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
