//! Fetches, saves and applies the cluster's settings, in the order of the core's `RevisionKeeper`. Only the agent
//! writes `revisions.json`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::config::revisions::{Revision, RevisionClaim, Revisions, Stage};
use crate::config::sources::revision::FILE;
use crate::config::{Env, Flags, Loaded, Settings, ShownSetting};
use crate::decide::change::revision;
use crate::decide::{Fault, Observed};
use crate::edge::fs;
use crate::edge::fs::state::{LEARNED_AGAIN, StateFile};
use crate::engine::tasks::Job;
use crate::engine::{Applied, Real, RevisionKeeper, RevisionStore};
use crate::gossip::Role;
use crate::k3s::Paths;
use crate::k3s::config::cluster_files::{self, REGISTRIES};
use crate::ledger::Record;
use crate::revisions::exchange::Exchange;
use crate::revisions::{Machine, OVERVIEW, Overview, REQUEST, check, digests, other_parts};
use crate::types::{Known, Why, brief};

pub(crate) const APPLIED: StateFile<Applied> = StateFile::json("revision-applied.json", LEARNED_AGAIN);
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// This machine's files.
struct Disk<'a> {
    paths: &'a Paths,
    flags: &'a Flags,
    record: &'a Record,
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
        cluster_files::put(self.paths, &revision.files)
    }

    fn objection(&self, revision: &Revision, is_proposal: bool) -> Option<String> {
        let checked = check(&Env::of_process(), self.flags, is_proposal.then_some(self.record), revision);
        checked.err().map(|cause| brief(&format!("{cause:#}")))
    }
}

pub(crate) struct ClusterSettings {
    exchange: Arc<Exchange>,
    pub(crate) keeper: RevisionKeeper,
    flags: Flags,
    shown: Vec<ShownSetting>,
    compared_at: Option<Duration>,
    job: Job<anyhow::Result<Revisions>>,
    /// When a copy was last requested, and how many were.
    asked: (Duration, usize),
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
            shown: Vec::new(),
            compared_at: None,
            job: Job::default(),
            asked: Default::default(),
            overview: None,
            fault: None,
        }
    }

    pub(crate) fn why(&self, seen: &Observed) -> Option<Why> {
        self.fault.as_ref().map(Fault::why).or_else(|| revision::warning(seen))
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
                other_parts(
                    &self.keeper.claim.digests,
                    claim.restart.revision.as_ref().map_or("", |its| &its.digests),
                    claim.token.worker,
                ),
            ]
            .concat(),
        });
        let own = Machine { name, role: Role::Server, revision, differs: Vec::new() };
        let overview = Overview {
            refusal: revision::refusal(seen),
            machines: [own].into_iter().chain(others).collect(),
        };
        let write = |bytes: Vec<u8>| fs::write_volatile(&OVERVIEW.path(run_dir), &bytes, 0o600).is_ok();
        if self.overview.as_ref() != Some(&overview) && serde_json::to_vec(&overview).is_ok_and(write) {
            self.overview = Some(overview);
        }
    }
}

impl Real {
    /// Tells the agent with which revision it has started.
    pub(crate) fn started_with(&mut self, flags: &Flags, loaded: &Loaded) {
        let own = &mut self.k3s.revisions;
        (own.flags, own.shown) = (flags.clone(), loaded.shown.clone());
        own.keeper.running = loaded.revision.values.clone();
        own.keeper.claim.overrides = brief(&loaded.overrides.join(", "));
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
            self.k3s.revisions.show(seen, &self.settings.run_dir);
        }
        if seen.heal.restart.revision.claim.as_ref() != Some(&self.k3s.revisions.keeper.claim) {
            self.wake.notify_one();
        }
    }

    fn follow_revisions(&mut self, seen: &Observed) -> anyhow::Result<()> {
        let (own, state) = (&mut self.k3s.revisions, &self.settings.state_dir);
        let disk = &mut Disk { paths: &self.k3s.paths, flags: &own.flags, record: &seen.record };
        if let Known::Yes(copy) = REQUEST.read(state) {
            let stamp = copy.stamp.clone();
            own.keeper.take(seen, disk, copy)?;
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
        if own.compared_at.is_none_or(|at| seen.now >= at + COMPARE_INTERVAL) {
            let registries = fs::known_text(&self.k3s.paths.config_dir().join(REGISTRIES));
            let registries = registries.assume_absent("that is reported, and differs").unwrap_or_default();
            (own.keeper.claim.digests, own.compared_at) = (digests(&own.shown, &registries), Some(seen.now));
        }
        Ok(())
    }
}
