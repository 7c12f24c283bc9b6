//! The driver for backups: reads this machine's backups, performs the steps that the feature plans, and runs the
//! checks of the store and the heartbeat, an object in the store that tells new machines that the cluster is alive.
//! A drill is a test restore in a sandbox. The final backup is made when a server is about to be terminated.

mod final_backup;
mod heartbeat;
mod sources;
mod store_check;
mod worker;

use std::path::Path;
use std::sync::Arc;

use muster_backup::store::Store;
use muster_backup::{BackupDir, BackupHeader, BackupMaker, drill, exchange};
use muster_config::K3S_TCP_PORTS;
use muster_config::sources::revision;
use muster_core::config::Settings;
use muster_core::config::revisions::Stage;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::decide::precedence::find_rivalry;
use muster_core::feature::View;
use muster_core::gossip::{BackupClaim, BackupData, Claim, WantedRole};
use muster_core::ledger::Record;
use muster_core::status::{Status, StatusBackup};
use muster_core::types::{ClusterId, Known, Rule, Why, recovery};
use muster_policies::backups::{
    BackupStep, Backups, BackupsSeen, RoutineStep, build_roster, warn_not_stored, writes_heartbeat,
};
use muster_sys::edge::clock;
use muster_sys::edge::fs::state::AnyStateFile;
use muster_sys::edge::systemd::Init;
use tokio::sync::{Notify, watch};

use self::heartbeat::{FormerStore, HeartbeatInput, HeartbeatWriter};
use self::store_check::StoreChecker;
use self::worker::{Finished, Worker};
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::listen::Route;
use muster_daemon::engine::store_search::BackupStore;
use muster_daemon::engine::tasks::Probe;

pub(super) struct BackupDriver {
    /// None on a machine with a worker token, which cannot decrypt backups.
    worker: Option<Arc<Worker>>,
    /// Why there is no store although one is configured.
    store_setup_error: Option<String>,
    final_backup: final_backup::FinalBackup,
    /// Checks that k3s's release could be downloaded for an automatic restore.
    sources: Probe<sources::SourceCheck>,
    heartbeat: Probe<HeartbeatWriter>,
    heartbeat_input: watch::Sender<Option<HeartbeatInput>>,
    former_stores: Vec<FormerStore>,
    store_check: Probe<StoreChecker>,
    seen: BackupsSeen,
    /// The cluster and the file names for which the backup directory was last read.
    last_listing: Option<(ClusterId, Vec<String>)>,
    /// The file names in the backup directory after it was last pruned.
    names_after_pruning: Vec<String>,
}

impl Driver for BackupDriver {
    type Feature = Backups;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&drill::LAST_DRILL, &drill::LAST_VERIFIED_AT];

    async fn start(context: &Context<'_>, launch: &Launch<'_>) -> Self {
        let (settings, k3s) = (context.settings, context.k3s());
        let mut driver = Self::new(settings, &context.node.name, context.store, &k3s.init, context.wake);

        // A revision can move the backups to another store. New machines may still look in a former store: the one
        // in the configuration files, or the one in the previous revision. The heartbeat records the move in both.
        let stored = revision::FILE.read(&settings.state_dir);
        let stored = stored.assume_absent("the configuration does not load with a damaged file");
        let load = |env| muster_k3s::settings::load(&k3s.paths.root, &env, launch.flags);
        if let Ok(from_files) = load(launch.env.clone().without_cluster()) {
            driver.add_former_store(&from_files.settings, /* is_in_files */ true);
        }
        if let Some(revisions) = stored
            && let Ok(previous) = load(launch.env.clone().with_revision(revisions.before))
        {
            driver.add_former_store(&previous.settings, /* is_in_files */ false);
        }
        driver
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> Backups {
        let running = || context.attempts::<BackupStep>().filter(|(_, attempt)| attempt.is_running());
        self.seen.is_busy = running().any(|(step, _)| matches!(step, BackupStep::Routine(_)));
        self.final_backup.seen.is_busy = running().any(|(step, _)| matches!(step, BackupStep::Final(_)));
        Backups { local: self.read_directory(tick.record), ..Backups::default() }
    }

    fn update_sensors(&mut self, seen: View<'_, Backups>, _: &Context<'_>) {
        self.final_backup.discard_outdated_work(seen);
        self.note_last_settings_change(seen);
        self.run_heartbeat(seen);
        let Some(worker) = &self.worker else { return };
        let Some(store) = &worker.finder.store else { return };
        let restores_automatically = worker.settings.backups.restores_automatically();

        if let Some(wanted) = &worker.settings.backups.store {
            let may_become_server = worker.settings.backups.on && worker.settings.role != WantedRole::Agent;
            // A cluster that was restored as a copy of another must not write to the original's store.
            let may_write = !self.heartbeat.output.peek(|seen| seen.is_copy);
            self.store_check.run_if(may_become_server && may_write, || StoreChecker::new(store, wanted));
        }

        let release = &seen.restart.release;
        // A change of the release stops the check, so that it begins again with the new one.
        let is_release_steady = release.running.is_some() && release.staged.is_none();
        self.sources.run_if(restores_automatically && seen.core.serves() && is_release_steady, || {
            sources::SourceCheck {
                worker: Arc::clone(worker),
                release: release.running.clone().unwrap_or_default(),
                has_failed: false,
            }
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<BackupStep>,
        _: View<'_, Backups>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        match step.into_inner() {
            BackupStep::Routine(step) => Ok(self.begin(step, controls)),
            BackupStep::Final(step) => self.final_backup.perform(step, self.worker.clone(), controls).await,
        }
    }

    fn is_obsolete(&self, step: &BackupStep, seen: View<'_, Backups>, _: &Context<'_>) -> bool {
        matches!(step, BackupStep::Final(_)) && self.final_backup.is_outdated(seen)
    }

    fn show(&mut self, seen: View<'_, Backups>, context: &Context<'_>, status: &mut Status) {
        status.backup = self.status(seen, context.claim());
        if let Some(worker) = &self.worker {
            worker.maker.note_reported_sequence(status);
        }
        status.notes.extend(self.warnings(context));
    }

    fn route(&self, context: &Context<'_>) -> Option<Route> {
        let settings = context.settings;
        let answer = exchange::request_handler(BackupDir::new(&settings.state_dir), settings.backup_key());
        Some(Box::new(move |request| {
            request.uri().path().starts_with(exchange::PATH).then(|| answer(request))
        }))
    }
}

impl BackupDriver {
    fn new(
        settings: &Settings,
        name: &str,
        store: &BackupStore,
        init: &Arc<dyn Init>,
        wake: &Arc<Notify>,
    ) -> Self {
        let worker = store.finder.clone().zip(BackupMaker::new(settings, name)).map(|(finder, maker)| {
            let maker = maker.with_store(finder.store.clone());
            Worker { settings: settings.clone(), maker, finder, init: Arc::clone(init) }
        });
        Self {
            worker: worker.map(Arc::new),
            store_setup_error: store.setup_error.clone(),
            final_backup: Default::default(),
            sources: Probe::new(wake),
            heartbeat: Probe::new(wake),
            heartbeat_input: watch::Sender::default(),
            former_stores: Vec::new(),
            store_check: Probe::new(wake),
            seen: BackupsSeen { muster_started_unix: clock::wall_seconds(), ..BackupsSeen::default() },
            last_listing: None,
            names_after_pruning: Vec::new(),
        }
    }

    fn run_heartbeat(&mut self, seen: View<'_, Backups>) {
        let Some(worker) = &self.worker else { return };
        let has_store = worker.finder.store.is_some() || !self.former_stores.is_empty();

        let writes = has_store && self.store_setup_error.is_none() && writes_heartbeat(seen);
        if writes {
            let rivalry = find_rivalry(seen.record, seen.peers);
            let input = build_roster(seen.shared(), &worker.settings)
                .zip(seen.record.certificate.clone())
                .map(|(roster, certificate)| HeartbeatInput { roster, certificate, rivalry });
            if *self.heartbeat_input.borrow() != input {
                self.heartbeat_input.send_replace(input);
            }
        }
        self.heartbeat.run_if(writes, || HeartbeatWriter {
            store: worker.finder.store.clone(),
            former_stores: self.former_stores.clone(),
            restores_automatically: worker.settings.backups.restores_automatically(),
            input: self.heartbeat_input.subscribe(),
            started_at: clock::now(),
            cache: Default::default(),
            copied_by: None,
        });
    }

    /// Remembers the store of settings that are no longer in force, unless it is already known.
    fn add_former_store(&mut self, settings: &Settings, is_in_files: bool) {
        let Some(worker) = &self.worker else { return };
        let Ok(Some(store)) = Store::new(settings) else { return };

        let mut known =
            worker.finder.store.iter().chain(self.former_stores.iter().map(|former| &former.store));
        if known.all(|other| other.name() != store.name()) {
            self.former_stores.push(FormerStore { store: Arc::new(store), is_in_config_files: is_in_files });
        }
    }

    /// Records when this machine learned of the last completed change of the cluster's settings.
    fn note_last_settings_change(&mut self, seen: View<'_, Backups>) {
        let stamp = seen.condition.revision.claim.as_ref().and_then(|claim| claim.stamp.as_ref());
        let done = stamp.filter(|stamp| stamp.stage == Stage::Done).map(|stamp| stamp.number);
        if done != self.seen.last_change.map(|(number, _)| number) {
            self.seen.last_change = done.map(|number| (number, seen.now));
        }
    }

    /// Starts a step in the background.
    fn begin(&mut self, step: RoutineStep, controls: &mut Controls<'_>) -> Outcome {
        // This tick's write of the ledger may have removed the birth certificate.
        let Some(certificate) = controls.record().certificate else { return Outcome::AlreadySo };
        let Some(worker) = self.worker.clone() else { return Outcome::AlreadySo };
        let recovery = recovery::recovery_number(controls.record().recovery.as_ref());
        let k3s_release = controls.k3s().version();
        self.seen.step_began_at = clock::now();
        controls.start_job(
            async move { Ok(worker.run(step, &certificate, recovery, &k3s_release).await) },
            Self::record_result,
        )
    }

    fn record_result(&mut self, result: Finished) {
        let (seen, now) = (&mut self.seen, clock::now());
        match result {
            Finished::Pruned(names) => self.names_after_pruning = names,
            Finished::MadeOrCopied(failure) => {
                let earlier_failures = seen.last_attempt.map_or(0, |(_, failures)| failures);
                let failures = if failure.is_some() { earlier_failures.saturating_add(1) } else { 0 };
                seen.last_attempt = Some((now, failures));
                seen.causes.not_made = failure;
            }
            Finished::Tested { failure, was_starved } => {
                seen.record_test(clock::wall_seconds(), failure, was_starved);
            }
            Finished::Uploaded { id, failure } => {
                if failure.is_none() && seen.pending_upload.as_ref() == Some(&id) {
                    seen.pending_upload = None;
                }
                seen.last_failed_upload = failure.is_some().then_some((now, id));
                seen.causes.not_uploaded = failure;
            }
        }
    }

    /// Updates `self.seen` from the disk, and returns a copy of it. `None` when backups are off.
    fn read_directory(&mut self, record: &Record) -> Option<BackupsSeen> {
        let worker = self.worker.as_ref().filter(|worker| worker.settings.backups.on)?;
        let (seen, backup_dir) = (&mut self.seen, &worker.finder.backup_dir);
        // List the directory on every tick, because `muster backup now` writes there, too.
        let names = backup_dir.names();
        seen.needs_pruning = names != self.names_after_pruning;
        let listing = record.certificate.as_ref().map(|certificate| (certificate.cluster_id.clone(), names));
        // Read the backups' headers only after a change. The last reading stands while that fails, and also while this
        // machine has no cluster, so that its last backup stays in gossip and others can restore it.
        if let Some(certificate) = &record.certificate
            && listing != self.last_listing
            && let Known::Yes(found) = backup_dir.list()
        {
            note_local_backups(seen, worker, &certificate.cluster_id, &found);
            self.last_listing = listing;
        }
        seen.local_backups.stored =
            !seen.local_backups.newest.is_empty() && backup_dir.is_stored(&seen.local_backups.newest);

        read_drill_results(seen, &worker.settings.state_dir);

        seen.now_unix = clock::wall_seconds();
        seen.store_check = self.store_check.output.peek(Clone::clone);
        seen.final_backup = worker.finder.store.is_some().then(|| self.final_backup.seen.clone());
        Some(seen.clone())
    }

    /// The cluster's newest known backup, and who has it.
    fn status(&self, seen: View<'_, Backups>, own_claim: Option<&Claim>) -> Option<StatusBackup> {
        self.worker.as_ref()?;
        let cluster = &seen.record.certificate.as_ref()?.cluster_id;
        let claims = seen.peers.live().chain(own_claim).filter(|claim| claim.is_in_cluster(cluster));
        // Each machine's newest backup, with the time when it was made and the machine's name.
        let backups: Vec<(i64, &BackupClaim, &str)> = claims
            .filter_map(|claim| {
                let backup = claim.backup.as_ref()?;
                Some((muster_core::backup::made_at(&backup.newest)?, backup, claim.name.as_str()))
            })
            .collect();
        let &(taken_unix, latest, _) =
            backups.iter().max_by_key(|(_, backup, _)| backup.rank(seen.record.era))?;
        let id = latest.newest.clone();
        let copies = || backups.iter().filter(|(_, backup, _)| backup.newest == id);
        let mut on: Vec<String> = copies().map(|(_, _, name)| (*name).to_owned()).collect();
        on.sort();
        let stored = copies().any(|(_, backup, _)| backup.stored);
        let drilled_unix = backups.iter().filter_map(|(_, backup, _)| backup.drilled).max();
        let verified_unix = backups.iter().filter_map(|(_, backup, _)| backup.verified).max();
        let sequence = latest.sequence();
        Some(StatusBackup { id, taken_unix, on, stored, drilled_unix, verified_unix, sequence })
    }

    fn warnings(&self, context: &Context<'_>) -> Vec<Why> {
        let Some(worker) = &self.worker else { return Vec::new() };
        let mut warnings = Vec::new();
        if let Some((_, check)) = &self.seen.store_check
            && let Some(store) = &worker.settings.backups.store
        {
            warnings.extend(check.warning(store).or_else(|| check.find_write_only_note(store)));
        }
        warnings.extend(self.heartbeat.output.peek(|seen| seen.warnings.clone()));
        warnings.extend(self.sources.output.peek(Clone::clone));
        if let Some(cause) = &self.store_setup_error {
            warnings.push(warn_not_stored(cause, "correct that, then: systemctl restart muster"));
        }
        if let Some(cause) = context.listener().failure() {
            // If k3s has the port, do not advise freeing it, because that would mean stopping k3s.
            let next = if K3S_TCP_PORTS.contains(&worker.settings.gossip_port) {
                "everything else works. To copy backups, set another gossip-port on all machines \
                 within a few minutes"
            } else {
                "free the port, or set another gossip-port on all machines within a few minutes; \
                 tried again by itself"
            };
            let detail = format!("other machines cannot fetch backups here: {cause}");
            warnings.push(Why::new(Rule::BackupNotShared, detail, next));
        }
        warnings
    }
}

/// Notes this cluster's newest backup, and the one that awaits its upload. `found` lists the oldest backup first.
fn note_local_backups(
    seen: &mut BackupsSeen,
    worker: &Worker,
    cluster_id: &ClusterId,
    found: &[(BackupHeader, u64)],
) {
    let of_cluster = || {
        let newest_first = found.iter().rev().map(|(header, _)| header);
        newest_first.filter(|header| header.cluster_id == *cluster_id)
    };
    let newest = of_cluster().next();
    seen.local_backups.newest = newest.map(|header| header.id.clone()).unwrap_or_default();
    seen.local_backups.data = newest.map(|header| {
        let cluster = header.cluster_id.clone();
        Box::new(BackupData { cluster, version: header.version(), sequence: header.sequence })
    });
    seen.local_backups.settings = of_cluster().filter_map(|header| header.settings).max();
    let made_here =
        of_cluster().find(|header| header.by == worker.maker.name).map(|header| header.id.clone());
    seen.pending_upload =
        made_here.filter(|id| worker.finder.store.is_some() && !worker.finder.backup_dir.is_stored(id));
}

/// Reads the results of the drills from disk into `seen`, because an operator may have tested a backup, too.
fn read_drill_results(seen: &mut BackupsSeen, state_dir: &Path) {
    let last_drill = drill::LAST_DRILL.read(state_dir).assume_absent("a backup is then tested again");
    let passed_drill = last_drill.filter(|drill| drill.failed.is_none());
    seen.local_backups.drilled = passed_drill.as_ref().map(|drill| drill.at_unix);
    seen.local_backups.proven = passed_drill.map(|drill| drill.id);
    seen.local_backups.verified =
        drill::LAST_VERIFIED_AT.read(state_dir).assume_absent("it is verified again");
}

#[cfg(test)]
mod stories;

#[cfg(test)]
mod tests {
    use muster_backup::pack::testing::{about, backup};
    use muster_backup::rule;
    use muster_core::backup::made_at;
    use muster_core::config::StoreSettings;
    use muster_core::config::testing::{restoring_store, settings};
    use muster_core::decide::testing::{peer, server};
    use muster_core::feature::Features;
    use muster_core::founding::testing::certificate;
    use muster_sys::edge::fs;
    use muster_sys::edge::systemd::Systemd;

    use super::*;
    use muster_daemon::engine::tasks::Sensor;
    use muster_daemon::engine::testing::{put_file, with_engine};

    #[tokio::test]
    async fn a_directory_that_cannot_be_listed_is_not_empty() {
        let state = tempfile::tempdir().unwrap();
        let settings = Settings { state_dir: state.path().to_owned(), ..settings(&[]) };
        let init: Arc<dyn Init> = Arc::new(Systemd);
        let store = BackupStore::new(&settings, &Arc::default(), &Arc::default());
        let mut backups = BackupDriver::new(&settings, "node1", &store, &init, &Arc::default());
        let mut record = Record::new("lab");
        record.certificate = Some(certificate(1));
        let (id, directory) = (rule::name(1_797_714_000, [0; 3]), state.path().join("backups"));
        fs::create_directory(&directory, 0o700).unwrap();
        backup(&BackupDir::new(state.path()).path(&id).unwrap(), &about(&id, 1_797_714_000), "a-token", 8);
        let mut newest = || backups.read_directory(&record).unwrap().local_backups.newest;
        assert_eq!(newest(), id);
        fs::remove_tree(&directory).unwrap();
        fs::write_atomic(&directory, b"", 0o600).unwrap();
        assert_eq!(newest(), id);
        fs::remove(&directory).unwrap();
        assert_eq!(newest(), "");
    }

    const IDS: [&str; 3] = ["20261217T210000Z-1a2b3c", "20261218T210000Z-1a2b3c", "20261219T210000Z-1a2b3c"];

    fn use_bucket(settings: &Settings, bucket: &str) -> Settings {
        let (mut settings, credentials) = (settings.clone(), settings.state_dir.join("key"));
        put_file(&credentials, "aws_access_key_id = AKID\naws_secret_access_key = secret\n");
        settings.backups.store = Some(StoreSettings {
            bucket: bucket.into(),
            endpoint: Some("https://store.invalid".into()),
            credentials: Some(credentials),
            ..restoring_store()
        });
        settings
    }

    fn build_driver(context: &Context<'_>) -> BackupDriver {
        let settings = use_bucket(context.settings, "current");
        let store = BackupStore::new(&settings, context.http, context.wake);
        BackupDriver::new(&settings, "node1", &store, &context.k3s().init, context.wake)
    }

    #[test]
    fn the_status_has_the_newest_backup_and_the_machines_that_have_it() {
        with_engine(async |real, seen| {
            let mut seen = seen.clone();
            seen.features = Features::default().with::<Backups>().into();
            let claim = |id: &str, stored, drilled| {
                Some(BackupClaim { newest: id.into(), stored, drilled, ..BackupClaim::default() })
            };
            peer(&mut seen, 2).backup = claim(IDS[2], false, None);
            peer(&mut seen, 3).backup = claim(IDS[1], true, Some(7));
            let context = real.context();
            let own = Claim {
                backup: claim(IDS[2], false, Some(5)),
                ..server(1, &certificate(2), context.settings)
            };

            let status = build_driver(&context).status(seen.view_of().unwrap(), Some(&own)).unwrap();
            assert_eq!((&*status.id, status.on.join(" ")), (IDS[2], "node1 node2".to_owned()));
            assert_eq!((status.stored, status.drilled_unix), (false, Some(7)));
        });
    }

    #[test]
    fn only_the_newest_own_backup_of_this_cluster_awaits_its_upload() {
        with_engine(async |real, seen| {
            let context = real.context();
            let (mut driver, directory) =
                (build_driver(&context), BackupDir::new(&context.settings.state_dir));
            for (id, by, cluster) in [(IDS[0], "node1", 2), (IDS[1], "node2", 2), (IDS[2], "node1", 9)] {
                let cluster_id = certificate(cluster).cluster_id.clone();
                let header = BackupHeader { by: by.into(), cluster_id, ..about(id, made_at(id).unwrap()) };
                put_file(directory.path(id).unwrap(), "");
                backup(&directory.path(id).unwrap(), &header, "a-token", 8);
            }
            let found = driver.read_directory(&seen.record).unwrap();
            assert_eq!((&*found.local_backups.newest, found.local_backups.stored), (IDS[1], false));
            assert_eq!((found.pending_upload.as_deref(), found.needs_pruning), (Some(IDS[0]), true));

            for (id, failure, is_pending) in
                [(IDS[0], Some("denied"), true), (IDS[1], None, true), (IDS[0], None, false)]
            {
                driver
                    .record_result(Finished::Uploaded { id: id.into(), failure: failure.map(str::to_owned) });
                assert_eq!(driver.seen.pending_upload.is_some(), is_pending);
            }
            directory.note_stored(IDS[1]).unwrap();
            assert!(driver.read_directory(&seen.record).unwrap().local_backups.stored);
        });
    }

    #[test]
    fn a_former_store_is_remembered_once_and_the_current_one_never() {
        with_engine(async |real, _| {
            let context = real.context();
            let mut driver = build_driver(&context);
            for (bucket, count) in [("current", 0), ("former", 1), ("former", 1)] {
                driver.add_former_store(&use_bucket(context.settings, bucket), true);
                assert_eq!(driver.former_stores.len(), count);
            }

            assert!(driver.warnings(&context).is_empty());
            driver.store_setup_error = Some("the key is missing".into());
            assert!(driver.warnings(&context)[0].detail.contains("the key is missing"));
        });
    }

    #[test]
    fn a_store_and_sources_that_fail_are_checked_less_and_less_often() {
        with_engine(async |real, _| {
            let driver = build_driver(&real.context());
            let worker = driver.worker.as_ref().unwrap();
            let wanted = worker.settings.backups.store.as_ref().unwrap();
            let mut checker = StoreChecker::new(worker.finder.store.as_ref().unwrap(), wanted);
            for seconds in [5, 10, 20] {
                assert_eq!(checker.read(&driver.store_check.output).await.as_secs(), seconds);
            }

            let mut check = sources::SourceCheck {
                worker: Arc::clone(worker),
                release: "v1.36.3+k3s1".into(),
                has_failed: false,
            };
            for (seconds, warns) in [(30, false), (600, true)] {
                assert_eq!(check.read(&driver.sources.output).await.as_secs(), seconds);
                assert_eq!(driver.sources.output.peek(Option::is_some), warns);
            }
        });
    }
}
