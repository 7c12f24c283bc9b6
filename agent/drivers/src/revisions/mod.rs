//! Fetches, saves and applies revisions (versions of the cluster's settings and files). Every machine has a "copy"
//! of the revisions in `revisions.json`, which only this service writes. `RevisionKeeper` decides what to do, and this
//! file does its I/O. It also compares this machine's settings and files with its peers', in an overview for commands.
//! An "import" takes the settings that an operator has written into the servers' files into the revisions.

mod import;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use muster_config::compare::digests;
use muster_config::files::file_kinds::{FileKind, REGISTRIES};
use muster_config::sources::revision::FILE;
use muster_config::{Env, Flags, Loaded};
use muster_core::config::K3sSettings;
use muster_core::config::compared::list_differing_parts;
use muster_core::config::revisions::{Imported, Revision, RevisionClaim, Revisions, Stage, Stamp};
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::decide::shared_settings;
use muster_core::feature::View;
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Data;
use muster_core::status::Status;
use muster_core::types::{Instant, Known, Rule, Why, brief};
use muster_k3s::Paths;
use muster_k3s::config::{cluster_files, own};
use muster_k3s::settings::load;
use muster_k3s::source_check::find_image_release;
use muster_policies::revisions::receipt::{Machine, Overview};
use muster_policies::revisions::{
    Applied, ClusterSettings, RevisionKeeper, RevisionStep, RevisionStore, progress, rollout,
};
use muster_sys::edge::fs::state::{AnyStateFile, LEARNED_AGAIN, StateFile};
use muster_sys::edge::{clock, fs};

use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::listen::{Route, route};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};
use muster_daemon::revisions::REQUEST;
use muster_daemon::revisions::check::Checker;
use muster_daemon::revisions::exchange::Exchange;
use muster_daemon::revisions::local_files::{self, LocalFile};
use muster_daemon::revisions::named_files::list_missing_files;

use crate::occupant::check_address_is_free;

/// In the run directory of a server.
pub const OVERVIEW: StateFile<Overview> = StateFile::json("revisions.json", LEARNED_AGAIN);

const APPLIED: StateFile<Applied> = StateFile::json("revision-applied.json", LEARNED_AGAIN);
const READ_FILES_INTERVAL: Duration = Duration::from_secs(10);

/// Gives the keeper access to this machine's files.
struct Disk<'a> {
    paths: &'a Paths,
    env: &'a Env,
    flags: &'a Flags,
    loaded: &'a mut Arc<Loaded>,
    seen: View<'a>,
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

        // Only servers get the servers' static pods, because the kubelet of a spare would run them.
        let mut local_part = revision.clone();
        local_part.files.retain(|name, _| is_server || FileKind::of(name) != Some(FileKind::ServerPod));
        cluster_files::put(self.paths, &local_part)
    }

    fn objection(&self, revision: &Revision, is_proposal: bool) -> Option<String> {
        let address = Some(self.seen.node.address);
        let checker = Checker { paths: self.paths, env: self.env.clone(), flags: self.flags, address };

        let checked = if is_proposal {
            let peers = self.seen.live().map(|claim| claim.address);
            checker
                .check_proposal(revision, self.seen.record)
                .and_then(|after| check_address_is_free(&checker, &after.settings, self.seen.record, peers))
        } else {
            checker.check_usable(revision).map(drop)
        };
        checked.err().map(|cause| brief(&format!("{cause:#}")))
    }

    fn object_to_import(&self, revision: &Revision, imported: &Imported) -> Option<String> {
        let env = self.env.clone().with_import(imported.clone());
        let checker =
            Checker { paths: self.paths, env, flags: self.flags, address: Some(self.seen.node.address) };
        checker.check_usable(revision).err().map(|cause| brief(&format!("{cause:#}")))
    }

    fn switch_to(&mut self, revision: &Revision) -> bool {
        let next = load(&self.paths.root, &self.env.clone().with_revision(revision.clone()), self.flags);
        let Ok(next) = next else { return false };
        if !self.loaded.can_switch_to(&next) {
            return false;
        }

        tracing::info!(revision = revision.number, "the new settings need no restart");
        *self.loaded = Arc::new(next);
        true
    }
}

/// Reads the release of k3s in this machine's image, once.
struct ImageRelease(K3sSettings);

impl Sensor for ImageRelease {
    type Reading = Option<String>;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(find_image_release(&self.0).await);
        std::future::pending().await
    }
}

pub(super) struct RevisionDriver {
    exchange: Arc<Exchange>,
    keeper: RevisionKeeper,
    env: Env,
    flags: Flags,
    /// The settings with which the agent runs, and the files of the revision in force.
    loaded: Arc<Loaded>,
    local_files: Vec<LocalFile>,
    missing_file: Option<Why>,
    import_warning: Option<Why>,
    files_read_at: Option<Instant>,
    /// The machines that have a newer copy. They are asked round-robin.
    sources: Vec<(IpAddr, Stamp)>,
    fetch_count: usize,
    /// The copy fetched from one of `sources`, until the keeper has taken it.
    fetched_copy: Option<Revisions>,
    /// The stamp of a copy that a command or a restore has left in `REQUEST`, until the keeper has taken it.
    requested_stamp: Option<Stamp>,
    image: Probe<ImageRelease>,
    overview: Option<Overview>,
    step_failure: Option<Why>,
    /// Whether a step has run since the last observation.
    has_stepped: bool,
}

impl Driver for RevisionDriver {
    type Feature = ClusterSettings;
    const STATE_FILES: &[&dyn AnyStateFile] =
        &[&APPLIED, &REQUEST, &cluster_files::ORIGINALS, &cluster_files::PLACED_DIGESTS];

    async fn start(context: &Context<'_>, launch: &Launch<'_>) -> Self {
        let settings = context.settings;
        let state_dir = &settings.state_dir;
        let exchange = Exchange::new(settings);
        let stored = FILE
            .read(state_dir)
            .assume_absent("with a damaged file, loading the settings has already failed");
        let applied =
            APPLIED.read(state_dir).assume_absent("the change is then tried again").unwrap_or_default();
        let is_worker = settings.cluster_keys().is_none();
        let mut keeper = RevisionKeeper::new(stored, applied, is_worker);
        keeper.running_values = launch.loaded.revision.values.clone();
        keeper.running_import.clone_from(&launch.loaded.sources.imported);
        keeper.claim.overrides = brief(&launch.loaded.sources.list_overrides().join(", "));
        Self {
            exchange: Arc::new(exchange),
            keeper,
            env: launch.env.clone(),
            flags: launch.flags.clone(),
            loaded: Arc::new(launch.loaded.clone()),
            local_files: Vec::new(),
            missing_file: None,
            import_warning: None,
            files_read_at: None,
            sources: Vec::new(),
            fetch_count: 0,
            fetched_copy: None,
            requested_stamp: None,
            image: Probe::new(context.wake),
            overview: None,
            step_failure: None,
            has_stepped: false,
        }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> ClusterSettings {
        self.requested_stamp = None;
        // The keeper takes no copy before this machine has the cluster's birth certificate.
        if tick.record.certificate.is_some() {
            let request = REQUEST.read(&context.settings.state_dir);
            self.requested_stamp =
                request.assume_absent("an unreadable request cannot be carried out").map(|copy| copy.stamp);
        }

        self.build_facts()
    }

    async fn perform(
        &mut self,
        step: Admitted<RevisionStep>,
        seen: View<'_, ClusterSettings>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let result = match step.get() {
            RevisionStep::Follow => self.follow_revisions(controls, seen.shared()),
            RevisionStep::Fetch(_) => return Ok(self.fetch_copy(controls)),
            RevisionStep::RemoveFiles => cluster_files::put(&controls.k3s().paths, &Default::default()),
        };
        // A failure must block nothing, so the step still succeeds, and the status gets a note.
        self.step_failure = result.err().map(|cause| {
            Why::new(
                Rule::SettingsRefused,
                format!("the cluster's settings cannot be applied here: {cause:#}"),
                "correct that. Muster tries again by itself",
            )
        });
        self.has_stepped = true;
        self.update_overview_and_wake(seen, controls);
        Ok(Outcome::AlreadySo)
    }

    fn supply(&self, _: View<'_, ClusterSettings>, supplies: &mut Supplies) {
        supplies.settings = Some(Arc::clone(&self.loaded));
    }

    fn show(&mut self, seen: View<'_, ClusterSettings>, context: &Context<'_>, status: &mut Status) {
        // No step runs while another tool manages k3s. Commands still read the overview, so update it here.
        if !self.has_stepped {
            self.step_failure = None;
            self.update_overview_and_wake(seen, context);
        }
        self.has_stepped = false;
        status.revision = self.keeper.last_change();
        status.notes.extend(self.find_first_warning(seen.shared()));
    }

    fn route(&self, _: &Context<'_>) -> Option<Route> {
        let exchange = Arc::clone(&self.exchange);
        Some(route(move |request| exchange.answer(request)))
    }

    fn is_outdated(&self) -> bool {
        self.keeper.must_reload(clock::now())
    }
}

impl RevisionDriver {
    fn build_facts(&self) -> ClusterSettings {
        let newest = self.sources.iter().map(|(_, stamp)| stamp).max();
        ClusterSettings {
            revision: self.keeper.seen(self.requested_stamp.as_ref()),
            missing_copy: if self.fetched_copy.is_none() { newest.cloned() } else { None },
        }
    }

    fn fetch_copy(&mut self, controls: &mut Controls<'_>) -> Outcome {
        // An earlier step of this tick may have taken a copy, and left nothing to fetch.
        if self.sources.is_empty() {
            return Outcome::AlreadySo;
        }
        self.fetch_count += 1;
        let (address, _) = self.sources[self.fetch_count % self.sources.len()];
        let from = SocketAddr::new(address, controls.settings.gossip_port);
        let exchange = Arc::clone(&self.exchange);
        let http = Arc::clone(controls.http);

        let request = async move {
            exchange.fetch(&http, from).await.context("the cluster's settings were not fetched")
        };
        controls.start_job(request, |driver: &mut Self, copy| driver.fetched_copy = Some(copy))
    }

    fn follow_revisions(&mut self, context: &Context<'_>, seen: View<'_>) -> anyhow::Result<()> {
        let state_dir = &context.settings.state_dir;
        let loaded_number = self.loaded.revision.number;
        let paths = &context.k3s().paths;
        let disk = &mut Disk { paths, env: &self.env, flags: &self.flags, loaded: &mut self.loaded, seen };
        if let Known::Yes(copy) = REQUEST.read(state_dir) {
            let stamp = copy.stamp.clone();
            self.keeper.take_request(seen, disk, copy)?;
            // Keep a refused request from a restore, because it is the only copy. A refused request from a command
            // (which has the stage `Rolling`) can go, because the command has already reported the refusal.
            let is_from_restore = stamp.stage != Stage::Rolling;
            let must_keep = is_from_restore && self.keeper.claim.refuses == Some(stamp);
            if !must_keep {
                fs::remove(&REQUEST.path(state_dir))?;
            }
        }
        if let Some(copy) = self.fetched_copy.clone() {
            self.keeper.save_if_newer(seen, disk, copy)?;
            self.fetched_copy = None;
        }
        if let Some(copy) = import::build_import_if_due(seen, &self.keeper, disk.loaded) {
            self.keeper.save_if_newer(seen, disk, copy)?;
        }
        self.sources = self.keeper.sources(seen);
        self.keeper.advance(seen, disk)?;

        let has_new_revision =
            self.keeper.stored().is_some_and(|copy| copy.in_force().number != loaded_number);
        if has_new_revision || self.files_read_at.is_none_or(|at| seen.now >= at + READ_FILES_INTERVAL) {
            self.refresh_from_files(paths, seen);
            self.files_read_at = Some(seen.now);
        }
        Ok(())
    }

    fn update_image_release(&mut self, context: &Context<'_>) {
        if context.settings.k3s.is_version_explicit {
            return;
        }

        self.image.run(|| ImageRelease(context.settings.k3s.clone()));
        self.keeper.claim.image_release = self.image.output.peek(Clone::clone);
    }

    /// Updates the overview (a file that commands read), and wakes the loop if there is something new to gossip.
    fn update_overview_and_wake(&mut self, seen: View<'_, ClusterSettings>, context: &Context<'_>) {
        if seen.record.is_member_server() {
            self.update_image_release(context);
            self.write_overview(seen.shared(), &context.settings.run_dir);
        }
        if *seen.own != self.build_facts() {
            context.wake.notify_one();
        }
    }

    fn find_first_warning(&self, seen: View<'_>) -> Option<Why> {
        self.step_failure
            .clone()
            .or_else(|| self.keeper.find_warning(seen))
            .or_else(|| self.missing_file.clone())
            .or_else(|| self.import_warning.clone())
            .or_else(|| self.report_peer_lacking_files(seen))
    }

    fn report_peer_lacking_files(&self, seen: View<'_>) -> Option<Why> {
        if !seen.record.is_member_server() {
            return None;
        }

        let other = self.overview.as_ref()?.machines.iter().find(|machine| !machine.lacks.is_empty())?;
        Some(Why::new(
            Rule::FilesDiffer,
            format!("{} lacks files that this server uses: {}", other.name, other.lacks.join(", ")),
            "to give a file to all machines, new ones included: muster config put FILE",
        ))
    }

    fn list_files_lacking_on(&self, other: &Claim) -> Vec<String> {
        let Some(theirs) = &other.restart.revision else { return Vec::new() };
        let Some(their_files) = &theirs.files else { return Vec::new() };
        // Compare only if both have the same copy, because another copy may carry other files.
        if theirs.stamp != self.keeper.claim.stamp {
            return Vec::new();
        }
        let may_be_server = other.eligible || other.role == Role::Server;
        local_files::list_missing_on_peer(&self.local_files, their_files, may_be_server)
    }

    /// Reads this machine's settings and files, and updates the digests and names that it gossips for comparison.
    fn refresh_from_files(&mut self, paths: &Paths, seen: View<'_>) {
        let is_server = seen.record.is_member_server();
        let loaded = &mut self.loaded;
        if let Some(in_force) = self.keeper.stored().map(Revisions::in_force)
            && *in_force != loaded.revision
        {
            Arc::make_mut(loaded).revision = in_force.clone();
        }

        Arc::make_mut(loaded).set_k3s_file(own::read_operators_file(paths));

        let registries = fs::known_text(&paths.config_dir().join(REGISTRIES));
        let registries = registries.assume_absent("that is reported elsewhere").unwrap_or_default();
        self.keeper.claim.digests = digests(&loaded.shown, &registries);

        let stored = if is_server { self.keeper.stored() } else { None };
        self.keeper.claim.ignored_keys =
            stored.map(|stored| import::list_ignored_keys(paths, loaded, stored)).unwrap_or_default();

        self.keeper.claim.new_files =
            if is_server { loaded.sources.find_change_to_import(&loaded.revision) } else { None };
        self.import_warning = import::report_ignored_line(paths, loaded)
            .or_else(|| import::report_differing_key(loaded, seen.core.running_for()));

        self.local_files = local_files::list_undistributed_files(paths, loaded);
        self.keeper.claim.files = Some(local_files::encode_names(&self.local_files));

        let missing = list_missing_files(paths, loaded).into_iter().next();
        self.missing_file = missing.map(|file| {
            Why::new(
                Rule::FileMissing,
                format!("{} names {}, which this machine does not have", file.setting, file.path.display()),
                format!(
                    "copy it here, or run on a server that has it: muster config put {}",
                    file.path.display()
                ),
            )
        });
    }

    /// Another machine's entry in the overview.
    fn describe_peer(&self, seen: View<'_>, claim: &Claim) -> Machine {
        let theirs = claim.restart.revision.as_deref();
        let their_digests = theirs.map_or("", |theirs| &theirs.digests);
        let parts = list_differing_parts(&self.keeper.claim.digests, their_digests, claim.token.worker);
        let mut differs = progress::list_differing_parameters(seen, claim);
        differs.extend(parts.into_iter().map(str::to_owned));

        Machine {
            name: claim.name.clone(),
            role: claim.role,
            // Sanitise the texts of another machine, because a command prints them.
            revision: theirs.map(|theirs| RevisionClaim {
                cause: brief(&theirs.cause),
                overrides: brief(&theirs.overrides),
                ..theirs.clone()
            }),
            differs,
            lacks: self.list_files_lacking_on(claim),
        }
    }

    fn write_overview(&mut self, seen: View<'_>, run_dir: &Path) {
        let others = shared_settings::members(seen).map(|claim| self.describe_peer(seen, claim));
        let name = seen.node.name.clone();
        let revision = Some(self.keeper.claim.clone());
        let this_server =
            Machine { name, role: Role::Server, revision, differs: Vec::new(), lacks: Vec::new() };
        let awaited = self.keeper.stored().map(|copy| rollout::list_awaited(seen, copy)).unwrap_or_default();
        let overview = Overview {
            refused: self.keeper.refused.clone(),
            awaited: awaited.into_iter().map(brief).collect(),
            machines: [this_server].into_iter().chain(others).collect(),
        };
        if self.overview.as_ref() != Some(&overview)
            && let Ok(bytes) = serde_json::to_vec(&overview)
            && fs::write_volatile(&OVERVIEW.path(run_dir), &bytes, 0o600).is_ok()
        {
            self.overview = Some(overview);
        }
    }
}

#[cfg(test)]
mod stories;

#[cfg(test)]
mod tests;
