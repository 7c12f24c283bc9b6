//! Fetches, saves and applies the cluster's settings, in the order of the core's `RevisionKeeper`. Only the agent
//! writes `revisions.json`.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_config::compare::{PublishedSettings, digests};
use muster_config::files::file_kinds::{FileKind, REGISTRIES};
use muster_config::sources::revision::FILE;
use muster_config::{Env, Flags, Loaded};
use muster_core::config::Settings;
use muster_core::config::compared::list_other_parts;
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::{Revision, RevisionClaim, Revisions, Stage};
use muster_core::decide::change::revision::{self, rollout};
use muster_core::decide::{Fault, Observed};
use muster_core::engine::{Applied, RevisionKeeper, RevisionStore};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Data;
use muster_core::order::revision::{Machine, Overview};
use muster_core::types::{Known, Why, brief};
use muster_k3s::Paths;
use muster_k3s::config::cluster_files;
use muster_k3s::source_check::find_image_release;
use muster_sys::edge::fs;
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};

use crate::engine::Real;
use crate::engine::tasks::Job;
use crate::revisions::check::Checker;
use crate::revisions::exchange::Exchange;
use crate::revisions::local_files::{self, LocalFile};
use crate::revisions::named_files::list_missing;
use crate::revisions::{OVERVIEW, REQUEST};

pub(crate) const APPLIED: StateFile<Applied> = StateFile::json("revision-applied.json", LEARNED_AGAIN);
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);
/// A claim is small.
const MOST_IGNORED_KEYS: usize = 4;

/// This machine's files.
struct Disk<'a> {
    paths: &'a Paths,
    flags: &'a Flags,
    seen: &'a Observed,
}

impl RevisionStore for Disk<'_> {
    type Error = anyhow::Error;

    fn save(&mut self, copy: Option<&Revisions>) -> anyhow::Result<()> {
        match copy {
            Some(copy) => FILE.replace(&self.paths.state_dir, copy)?,
            None => fs::remove_synced(&FILE.path(&self.paths.state_dir))?,
        }
        tracing::info!(stamp = ?copy.map(|copy| &copy.stamp), "the cluster's settings");
        Ok(())
    }

    fn is_saved(&self) -> bool {
        FILE.read(&self.paths.state_dir).yes().is_some()
    }

    fn save_applied(&mut self, applied: &Applied) -> anyhow::Result<()> {
        Ok(APPLIED.replace(&self.paths.state_dir, applied)?)
    }

    fn place_files(&mut self, revision: &Revision) -> anyhow::Result<()> {
        let record = &self.seen.record;
        let is_server = record.role() == Some(Role::Server) || matches!(record.data, Data::Recovering { .. });

        // A spare has the servers' other files already. Its kubelet would run their pods.
        let mut files = revision.files.clone();
        files.retain(|name, _| is_server || FileKind::of(name) != Some(FileKind::ServerPod));
        cluster_files::put(self.paths, &files)
    }

    fn objection(&self, revision: &Revision, is_proposal: bool) -> Option<String> {
        let address = Some(self.seen.node.address);
        let checker = Checker { paths: self.paths, env: Env::of_process(), flags: self.flags, address };

        let checked = if is_proposal {
            checker.check_proposal(revision, &self.seen.record)
        } else {
            checker.check_usable(revision)
        };
        checked.err().map(|cause| brief(&format!("{cause:#}")))
    }
}

pub(crate) struct ClusterSettings {
    exchange: Arc<Exchange>,
    pub(crate) keeper: RevisionKeeper,
    pub(crate) flags: Flags,
    /// The settings with which the agent has started, and the files of the revision in force.
    loaded: Option<Loaded>,
    local_files: Vec<LocalFile>,
    missing_file: Option<Fault>,
    compared_at: Option<Duration>,
    job: Job<anyhow::Result<Revisions>>,
    /// When a copy was last requested, and how many were.
    asked: (Duration, usize),
    /// Reads the release in this machine's image, once.
    image_job: Option<Job<Option<String>>>,
    overview: Option<Overview>,
    fault: Option<Fault>,
}

impl ClusterSettings {
    pub(super) fn new(settings: &Settings) -> Self {
        let (state, exchange) = (&settings.state_dir, Exchange::new(settings));
        let stored = FILE.read(state).assume_absent("the configuration does not load with a damaged file");
        let applied = APPLIED.read(state).assume_absent("the change is then tried again").unwrap_or_default();
        Self {
            exchange: Arc::new(exchange),
            keeper: RevisionKeeper::new(stored, applied, settings.cluster_keys().is_none()),
            flags: Flags::default(),
            loaded: None,
            local_files: Vec::new(),
            missing_file: None,
            compared_at: None,
            job: Job::default(),
            asked: Default::default(),
            image_job: None,
            overview: None,
            fault: None,
        }
    }

    pub(crate) fn why(&self, seen: &Observed) -> Option<Why> {
        let warning = self.fault.as_ref().map(Fault::why).or_else(|| self.keeper.find_warning(seen));
        warning.or_else(|| Some(self.missing_file.as_ref()?.why())).or_else(|| self.report_lacking(seen))
    }

    /// The settings with which this agent runs.
    pub(crate) fn publish(&self) -> Option<PublishedSettings> {
        self.loaded.as_ref().map(PublishedSettings::of)
    }

    fn report_lacking(&self, seen: &Observed) -> Option<Why> {
        if !seen.record.is_member_server() {
            return None;
        }

        let other = self.overview.as_ref()?.machines.iter().find(|machine| !machine.lacks.is_empty())?;
        Some(Fault::FilesDiffer { machine: other.name.clone(), paths: other.lacks.clone() }.why())
    }

    fn list_lacking(&self, other: &Claim) -> Vec<String> {
        // Another copy may carry other files.
        let theirs = other
            .restart
            .revision
            .as_ref()
            .filter(|its| its.stamp == self.keeper.claim.stamp)
            .and_then(|its| its.files.as_ref());
        let may_be_server = other.eligible || other.role == Role::Server;
        theirs
            .map(|theirs| local_files::list_lacking(&self.local_files, theirs, may_be_server))
            .unwrap_or_default()
    }

    /// Reads what the machines compare with each other.
    fn read_files(&mut self, paths: &Paths, is_server: bool) {
        let Some(loaded) = &mut self.loaded else { return };
        if let Some(in_force) =
            self.keeper.stored().map(Revisions::in_force).filter(|now| **now != loaded.revision)
        {
            loaded.revision = in_force.clone();
        }

        let registries = fs::known_text(&paths.config_dir().join(REGISTRIES));
        let registries = registries.assume_absent("that is reported, and differs").unwrap_or_default();
        self.keeper.claim.digests = digests(&loaded.shown, &registries);

        let stored = self.keeper.stored().filter(|_| is_server);
        self.keeper.claim.ignored_keys =
            stored.map(|stored| list_ignored_keys(paths, loaded, stored)).unwrap_or_default();

        self.local_files = local_files::list_local(paths, loaded);
        self.keeper.claim.files = Some(local_files::encode_names(&self.local_files));

        let missing = list_missing(paths, loaded).into_iter().next();
        self.missing_file = missing.map(|file| Fault::FileMissing { setting: file.setting, path: file.path });
    }

    fn show(&mut self, seen: &Observed, run_dir: &Path) {
        let (name, revision) = (seen.node.name.clone(), Some(self.keeper.claim.clone()));
        let others = revision::members(seen).map(|claim| Machine {
            name: claim.name.clone(),
            role: claim.role,
            // A command prints these texts of another machine.
            revision: claim.restart.revision.as_deref().map(|its| RevisionClaim {
                cause: brief(&its.cause),
                overrides: brief(&its.overrides),
                ..its.clone()
            }),
            differs: [
                revision::differences(seen, claim),
                list_other_parts(
                    &self.keeper.claim.digests,
                    claim.restart.revision.as_ref().map_or("", |its| &its.digests),
                    claim.token.worker,
                )
                .into_iter()
                .map(str::to_owned)
                .collect(),
            ]
            .concat(),
            lacks: self.list_lacking(claim),
        });
        let own = Machine { name, role: Role::Server, revision, differs: Vec::new(), lacks: Vec::new() };
        let awaited = self.keeper.stored().map(|copy| rollout::list_awaited(seen, copy)).unwrap_or_default();
        let overview = Overview {
            refused: self.keeper.refused.clone(),
            awaited: awaited.into_iter().map(brief).collect(),
            machines: [own].into_iter().chain(others).collect(),
        };
        let write = |bytes: Vec<u8>| fs::write_volatile(&OVERVIEW.path(run_dir), &bytes, 0o600).is_ok();
        if self.overview.as_ref() != Some(&overview) && serde_json::to_vec(&overview).is_ok_and(write) {
            self.overview = Some(overview);
        }
    }
}

/// The keys of the revision that override a file which was written after they were set.
fn list_ignored_keys(paths: &Paths, loaded: &Loaded, stored: &Revisions) -> Vec<String> {
    let is_ignored = |name: &&String| {
        let mut changes = stored.history.iter().rev().filter(|change| change.undone.is_none());
        let Some(change) = changes.find(|change| change.names.contains(name)).or(stored.history.first())
        else {
            return false;
        };

        let lines =
            loaded.overridden.iter().filter(|line| line.is_by_revision && line.key == plain_key(name));
        let mut files = lines.filter_map(|line| {
            fs::known_metadata(&paths.root.join(line.path.strip_prefix("/").ok()?))
                .assume_absent("it only gives a warning")
        });
        files.any(|file| file.mtime() > change.at_unix)
    };
    stored.in_force().values.keys().filter(is_ignored).take(MOST_IGNORED_KEYS).cloned().collect()
}

impl Real {
    /// Tells the agent with which revision it has started.
    pub(crate) fn started_with(&mut self, flags: &Flags, loaded: &Loaded) {
        let own = &mut self.k3s.revisions;
        own.flags = flags.clone();
        own.loaded = Some(loaded.clone());
        own.keeper.running = loaded.revision.values.clone();
        own.keeper.claim.overrides = brief(&loaded.overrides.join(", "));

        // New machines look in the store of their files, which may also be that of the revision before.
        let before =
            own.keeper.stored().map(|copy| (Env::of_process().with_revision(copy.before.clone()), false));
        for (env, is_in_files) in [(Env::of_process().without_cluster(), true)].into_iter().chain(before) {
            if let Ok(earlier) = muster_k3s::settings::load(&self.k3s.paths.root, &env, flags) {
                self.backups.add_former_store(&earlier.settings, is_in_files);
            }
        }
    }

    pub(crate) fn steer_revisions(&mut self, seen: &Observed) {
        // Another tool's k3s keeps its files.
        let failure = if seen.record.adopting().is_none() && seen.record.certificate.is_some() {
            self.follow_revisions(seen).err().map(|cause| format!("{cause:#}"))
        } else if seen.record.is_new() && self.k3s.revisions.keeper.claim.stamp.is_none() {
            // After `muster reset`, the files of the old cluster must not reach a new one.
            cluster_files::put(&self.k3s.paths, &Default::default()).err().map(|cause| format!("{cause:#}"))
        } else {
            None
        };
        self.k3s.revisions.fault = failure.map(Fault::RevisionNotApplied);
        self.reporter.reloads = self.k3s.revisions.keeper.is_outdated(seen.now);
        if seen.record.is_member_server() {
            self.read_image_release();
            self.k3s.revisions.show(seen, &self.settings.run_dir);
        }
        if seen.heal.restart.revision.claim.as_ref() != Some(&self.k3s.revisions.keeper.claim) {
            self.wake.notify_one();
        }
    }

    fn read_image_release(&mut self) {
        let own = &mut self.k3s.revisions;
        if self.settings.k3s.version_named {
            return;
        }

        let job = own.image_job.get_or_insert_with(|| {
            let settings = self.settings.k3s.clone();
            let mut job = Job::default();
            job.begin(&self.wake, async move { find_image_release(&settings).await });
            job
        });
        if let Some(release) = job.poll() {
            own.keeper.claim.image_release = release;
        }
    }

    fn follow_revisions(&mut self, seen: &Observed) -> anyhow::Result<()> {
        let own = &mut self.k3s.revisions;
        let state = &self.settings.state_dir;
        let disk = &mut Disk { paths: &self.k3s.paths, flags: &own.flags, seen };
        if let Known::Yes(copy) = REQUEST.read(state) {
            let stamp = copy.stamp.clone();
            own.keeper.take_request(seen, disk, copy)?;
            // After a restore this is the only copy. A command has ended with the refusal.
            if stamp.stage == Stage::Rolling || own.keeper.claim.refuses != Some(stamp) {
                fs::remove(&REQUEST.path(state))?;
            }
        }
        match own.job.poll() {
            Some(Ok(copy)) => own.keeper.take(seen, disk, copy)?,
            Some(Err(cause)) => tracing::debug!("the cluster's settings were not fetched: {cause:#}"),
            None => {}
        }
        let sources = own.keeper.sources(seen);
        if !sources.is_empty() && !own.job.runs() && seen.now >= own.asked.0 + FETCH_INTERVAL {
            own.asked = (seen.now, own.asked.1 + 1);
            let from = SocketAddr::new(sources[own.asked.1 % sources.len()], self.settings.gossip_port);
            let (exchange, http) = (Arc::clone(&own.exchange), Arc::clone(&self.http));
            own.job.begin(&self.wake, async move { exchange.fetch(&http, from).await });
        }
        own.keeper.advance(seen, disk)?;

        let read_for = own.loaded.as_ref().map(|loaded| loaded.revision.number);
        let has_changed = own.keeper.stored().is_some_and(|copy| Some(copy.in_force().number) != read_for);
        if has_changed || own.compared_at.is_none_or(|at| seen.now >= at + COMPARE_INTERVAL) {
            own.read_files(&self.k3s.paths, seen.record.is_member_server());
            own.compared_at = Some(seen.now);
        }
        Ok(())
    }
}
