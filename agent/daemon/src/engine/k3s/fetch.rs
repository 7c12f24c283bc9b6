//! Fetches the k3s binary in the background. The binary either replaces the installed one, or is "staged": stored
//! next to it until this machine may restart k3s for an upgrade.
//!
//! The `BinaryGoal` is to install a release (`Install`), to stage one (`Prepare`), to leave the binary alone (`Keep`),
//! or to install a first binary, for which a local file of any release will do (`First`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use muster_core::config::{BinarySource, K3sSettings};
use muster_core::decide::Binary;
use muster_core::decide::release::BinaryGoal;
use muster_core::types::{Instant, Upgrade, Why};
use muster_k3s::Paths;
use muster_k3s::release::fetch::{self, BinaryRunner, Installed, Progress, RunBinary, WantedBinary};
use muster_k3s::release::peers::Peers;
use muster_k3s::release::{Arch, list_self_verified_mirrors};
use muster_k3s::upgrade::{kept, unpacked};
use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::{clock, task};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;

use crate::engine::tasks::Job;

/// The backoff after a failed fetch starts short, for local sources, and doubles to spare the mirrors.
const MIN_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The file in the state directory that is locked during an installation.
pub const INSTALL_LOCK: &str = "k3s-install.lock";
const MIRROR_SKIPPED: &str = "no mirror is used, because k3s.sha256 is the checksum of another release. Set \
                              k3s.version and k3s.sha256 to this one";

pub struct Fetch {
    /// The result is the release that is in place, or `None` if the attempt was cancelled for another release.
    job: Job<anyhow::Result<Option<String>>>,
    progress: watch::Sender<Progress>,
    peers: Peers,
    /// Tells the running attempt that another release is wanted.
    cancel_signal: Arc<Notify>,
    wake: Arc<Notify>,
    binary: Binary,
    /// The release of the last attempt, whether or not it succeeded.
    version: String,
    /// The release that this machine should have; `None` before the first observation.
    goal: Option<BinaryGoal>,
    /// The operator's latest request, which may have the release's checksum.
    requested: Option<Upgrade>,
    failures: u32,
    failure_cause: String,
    retry_at: Instant,
    /// Whether a k3s that could not run has been replaced, until that is recorded as a repair.
    pub(crate) has_replaced_broken: Arc<AtomicBool>,
}

impl Fetch {
    pub(crate) fn new(wake: Arc<Notify>, peers: Peers) -> Self {
        Self {
            job: Job::default(),
            progress: watch::Sender::new(Progress::default()),
            peers,
            cancel_signal: Arc::default(),
            wake,
            binary: Binary::Wanted,
            version: String::new(),
            goal: None,
            requested: None,
            failures: 0,
            failure_cause: String::new(),
            retry_at: Instant::ZERO,
            has_replaced_broken: Arc::default(),
        }
    }

    /// Sets the wanted release. A change takes effect without a back-off.
    pub(crate) fn set_goal(&mut self, goal: BinaryGoal) {
        self.collect_result();
        if self.goal.as_ref() == Some(&goal) {
            return;
        }
        if let BinaryGoal::Keep(Some(why)) = &goal {
            tracing::warn!(rule = %why.rule, "{}: {}", why.detail, why.next);
        }
        let needs_other_release = match &goal {
            BinaryGoal::Install(version) | BinaryGoal::Prepare(version) => *version != self.version,
            BinaryGoal::First(_) => self.binary != Binary::Ready,
            BinaryGoal::Keep(_) => false,
        };
        if needs_other_release && !matches!(self.binary, Binary::Fetching { .. }) {
            (self.binary, self.failures) = (Binary::Wanted, 0);
        }
        // Cancel the running attempt, unless the goal is `First`, for which its release will do.
        if needs_other_release && !matches!(goal, BinaryGoal::First(_)) {
            self.cancel_signal.notify_one();
        }
        self.goal = Some(goal);
    }

    /// Ends the backoff if `condition` is true for the release that was last tried.
    pub(crate) fn retry_if(&mut self, condition: impl Fn(&str) -> bool) {
        if condition(&self.version) {
            self.retry_at = Instant::ZERO;
        }
    }

    /// The release that this server stages, until the first attempt ends.
    pub(crate) fn release_being_staged(&self) -> Option<&str> {
        let Some(BinaryGoal::Prepare(release)) = &self.goal else { return None };
        (self.failures == 0 && self.staged_release().is_none()).then_some(release)
    }

    pub(crate) fn note_request(&mut self, requested: Option<&Upgrade>) {
        self.requested = requested.cloned();
    }

    /// The settings for fetching a release. `k3s.sha256` applies only to `k3s.version`. For another release, the
    /// checksum comes from the operator's request to upgrade.
    pub fn settings_for(&self, settings: &K3sSettings, release: &str) -> K3sSettings {
        let requested = self.requested.as_ref().filter(|requested| requested.release == release);
        let sum =
            requested.zip(Arch::here()).and_then(|(requested, arch)| requested.sums.get(&arch.to_string()));
        let configured_sum = if settings.version == release { settings.sha256.as_ref() } else { None };
        let sha256 = configured_sum.or(sum).cloned();
        let mut k3s = K3sSettings { version: release.to_owned(), sha256, ..settings.clone() };

        // An operator who sets `k3s.sha256` does not trust mirrors, so drop those that would supply their own checksum.
        if settings.sha256.is_some() {
            let mirrors = list_self_verified_mirrors(&k3s);
            k3s.sources.retain(|source| !matches!(source, BinarySource::Url(url) if mirrors.contains(url)));
        }
        k3s
    }

    /// The release that k3s starts with next, given the installed one. `None` while it is unknown: a local
    /// file may hold any release.
    pub(crate) fn next_start_release<'a>(
        &'a self,
        installed: Option<&'a str>,
        sources: &[BinarySource],
    ) -> Option<&'a str> {
        let is_local_file = |source: &BinarySource| match source {
            BinarySource::Path(path) => !fs::known_there(path).is_absent(),
            BinarySource::Url(_) => false,
        };
        match &self.goal {
            Some(BinaryGoal::Install(version) | BinaryGoal::Prepare(version)) => Some(version),
            // `installed` is not used here, because it may have been read before the file was in place.
            Some(BinaryGoal::First(_)) if self.binary == Binary::Ready => Some(&self.version),
            Some(BinaryGoal::First(_)) if sources.iter().any(is_local_file) => None,
            Some(BinaryGoal::First(version)) => Some(version),
            Some(BinaryGoal::Keep(_)) | None => installed,
        }
    }

    /// Why k3s stays at the release it has although the configuration names another one.
    pub(crate) fn why_release_is_kept(&self) -> Option<Why> {
        let Some(BinaryGoal::Keep(why)) = &self.goal else { return None };
        why.clone()
    }

    /// Collects a finished attempt, and returns the state of the binary. A failed fetch is retried after its back-off.
    pub(crate) fn binary(&mut self, now: Instant) -> Binary {
        self.collect_result();
        match &self.goal {
            Some(BinaryGoal::Keep(_)) => return Binary::Ready,
            Some(BinaryGoal::Install(version) | BinaryGoal::Prepare(version))
                if self.binary == Binary::Ready && *version != self.version =>
            {
                self.binary = Binary::Wanted;
            }
            _ => {}
        }
        let progress = self.progress.borrow();
        let failed =
            |is_retry_due| Binary::Failed { cause: self.failure_cause.clone(), is_due: is_retry_due };
        match self.binary {
            Binary::Wanted if self.failures > 0 => failed(now >= self.retry_at),
            // A retry mostly waits for a dead source, so keep reporting the last failure until bytes arrive.
            Binary::Fetching { .. } if self.failures > 0 && progress.done == 0 => failed(false),
            Binary::Fetching { .. } => Binary::Fetching { progress: describe_progress(&progress) },
            _ => self.binary.clone(),
        }
    }

    fn collect_result(&mut self) {
        let is_fetching = matches!(self.binary, Binary::Fetching { .. });
        let result = match self.job.poll() {
            Some(result) => result,
            None if !is_fetching || self.job.is_pending() => return,
            // The job has panicked.
            None => Err(anyhow!("the attempt ended without a result")),
        };
        match result {
            Ok(None) => (self.binary, self.failures) = (Binary::Wanted, 0),
            Ok(Some(version)) => (self.binary, self.version, self.failures) = (Binary::Ready, version, 0),
            Err(cause) => {
                let pause = MIN_BACKOFF.saturating_mul(1 << self.failures.min(8)).min(MAX_BACKOFF);
                self.failures += 1;
                self.retry_at = clock::now() + pause;
                (self.binary, self.failure_cause) = (Binary::Wanted, format!("{cause:#}"));
            }
        }
    }

    pub fn is_busy(&self) -> bool {
        self.job.is_pending()
    }

    /// The release that is staged, and waits for this server's restart.
    pub(crate) fn staged_release(&self) -> Option<&str> {
        let Some(BinaryGoal::Prepare(version)) = &self.goal else { return None };
        (self.binary == Binary::Ready && *version == self.version).then_some(version)
    }

    /// Starts an attempt, unless one is running. The binary of `running_release` is kept, for a rollback.
    pub(crate) fn begin(&mut self, settings: &K3sSettings, paths: &Paths, running_release: Option<String>) {
        if matches!(self.binary, Binary::Fetching { .. } | Binary::Ready) {
            return;
        }
        let k3s = match &self.goal {
            Some(
                BinaryGoal::Install(version) | BinaryGoal::Prepare(version) | BinaryGoal::First(version),
            ) => self.settings_for(settings, version),
            Some(BinaryGoal::Keep(_)) => return,
            None => settings.clone(),
        };
        self.version.clone_from(&k3s.version);
        self.binary = Binary::Fetching { progress: "looking at the sources".to_owned() };
        self.progress.send_replace(Progress::default());
        self.cancel_signal = Arc::default();

        let is_staging = matches!(self.goal, Some(BinaryGoal::Prepare(_)));
        let attempt = Attempt {
            is_staging,
            target: if is_staging { kept::path(&paths.binary, &k3s.version) } else { paths.binary.clone() },
            accepts_any_local_release: matches!(self.goal, Some(BinaryGoal::First(_))),
            skips_mirror: k3s.sources != settings.sources,
            release_to_keep: running_release.filter(|release| *release != k3s.version),
            k3s,
            paths: paths.clone(),
            peers: self.peers.clone(),
            progress: self.progress.clone(),
            has_replaced_broken: Arc::clone(&self.has_replaced_broken),
        };
        let cancellation = await_cancellation(Arc::clone(&self.cancel_signal), self.progress.subscribe());
        self.job.begin(&self.wake, attempt.run(cancellation));
    }

    pub(crate) fn note_binary_missing(&mut self) {
        if self.binary == Binary::Ready {
            self.binary = Binary::Wanted;
        }
    }
}

/// One attempt to put the binary of `k3s.version` at `target`.
#[derive(Clone)]
struct Attempt {
    k3s: K3sSettings,
    target: PathBuf,
    is_staging: bool,
    accepts_any_local_release: bool,
    skips_mirror: bool,
    release_to_keep: Option<String>,
    paths: Paths,
    peers: Peers,
    progress: watch::Sender<Progress>,
    has_replaced_broken: Arc<AtomicBool>,
}

impl Attempt {
    async fn run(self, cancellation: impl Future<Output = ()>) -> anyhow::Result<Option<String>> {
        let attempt = self.clone();
        if spawn_blocking(move || attempt.reuse_local_binary()).await?? {
            RunBinary.relabel(&self.target).await;
            let version = self.k3s.version;
            tracing::info!(%version, beside = self.is_staging, "this k3s was here already");
            return Ok(Some(version));
        }

        let wanted = WantedBinary {
            settings: &self.k3s,
            accepts_any_local_release: self.accepts_any_local_release,
            target: &self.target,
            lock: &self.paths.state_dir.join(INSTALL_LOCK),
            arch: Arch::here().context("k3s has no release for this machine's CPU architecture")?,
        };
        let was_broken = !self.is_staging && is_broken(&self.target).await;
        let installed = tokio::select! {
            biased;
            () = cancellation => return Ok(None),
            end = fetch::install_with_peers(&wanted, Some(&self.peers), &RunBinary, &self.progress) => end,
        };
        let installed = if self.skips_mirror { installed.context(MIRROR_SKIPPED)? } else { installed? };

        if was_broken && matches!(installed, Installed::Done { .. }) {
            self.has_replaced_broken.store(true, Ordering::Relaxed);
        }
        tracing::info!(?installed, "k3s binary in place");
        if !self.is_staging {
            task::spawn(unpacked::unpack_first(self.paths));
        }
        Ok(Some(installed.version().to_owned()))
    }

    /// Puts a copy from the local disk in place, and returns whether there was one. If not, it saves the running
    /// release's binary, which the download will replace.
    fn reuse_local_binary(&self) -> Result<bool, FsError> {
        // A staged binary needs no check, because it was verified before it got its final name.
        if self.is_staging {
            return Ok(fs::known_there(&self.target).into_result()?.is_some());
        }
        let data_dir = &self.paths.data_dir;
        if kept::swap_in_staged(&self.target, data_dir, self.release_to_keep.as_deref(), &self.k3s.version)? {
            return Ok(true);
        }
        if let Some(release) = &self.release_to_keep {
            kept::keep(&self.target, data_dir, release)?;
        }
        Ok(false)
    }
}

/// Whether the binary exists, but cannot run.
async fn is_broken(binary: &Path) -> bool {
    let found = fs::known_there(binary).assume_absent("at worst, the replacement is not counted as a repair");
    found.is_some() && RunBinary.version_line(binary).await.is_err()
}

/// Stages a binary that has passed its rehearsal (a test run in a sandbox), so that no machine downloads it again.
pub async fn stage_rehearsed(
    settings: &K3sSettings,
    paths: &Paths,
    binary: &Path,
    verified: &Installed,
) -> anyhow::Result<()> {
    let sha256 = Some(verified.sha256().to_string());
    let sources = vec![BinarySource::Path(binary.into())];
    let wanted = WantedBinary {
        settings: &K3sSettings { sources, sha256, ..settings.clone() },
        accepts_any_local_release: false,
        target: &kept::path(&paths.binary, &settings.version),
        lock: &paths.state_dir.join(INSTALL_LOCK),
        arch: Arch::here().context("k3s has no release for this machine's CPU architecture")?,
    };

    fetch::install(&wanted, &RunBinary, &watch::Sender::default()).await?;
    Ok(())
}

/// Completes when the fetch should be cancelled. A copy from the local disk is never interrupted, because its
/// thread would keep writing.
async fn await_cancellation(cancel_signal: Arc<Notify>, mut progress: watch::Receiver<Progress>) {
    cancel_signal.notified().await;
    let _ = progress.wait_for(Progress::is_remote).await;
}

fn describe_progress(progress: &Progress) -> String {
    const MIB: u64 = 1 << 20;
    if let Some(reason) = &progress.wait_reason {
        return reason.clone();
    }

    match progress.total {
        Some(total) if total > 0 => {
            let percent = progress.done.saturating_mul(100) / total;
            format!("{} of {} MiB ({percent} %) from {}", progress.done / MIB, total / MIB, progress.source)
        }
        _ if progress.source.is_empty() => "looking for k3s".to_owned(),
        _ => format!("{} MiB from {}", progress.done / MIB, progress.source),
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::Rule;
    use ring::digest::{SHA256, digest};
    use tokio::time::sleep;

    use super::*;
    use crate::engine::k3s::testing::{RELEASE, build_program};
    use crate::engine::testing::{is_woken, put_file, with_engine};

    fn no_peers() -> Peers {
        watch::Sender::default().subscribe()
    }

    /// The host is judged by it, before anything is downloaded.
    #[test]
    fn a_new_clusters_release_is_known_unless_a_file_brings_another_one() {
        let mut fetch = Fetch::new(Arc::default(), no_peers());
        fetch.set_goal(BinaryGoal::First("v1.36.3+k3s1".into()));
        let here = tempfile::tempdir().unwrap();
        let file = here.path().join("k3s");
        let sources = [BinarySource::Path(file.clone()), BinarySource::Url("https://example.org".into())];
        assert_eq!(fetch.next_start_release(None, &sources), Some("v1.36.3+k3s1"));
        fs::write_atomic(&file, b"k3s", 0o755).unwrap();
        assert_eq!(fetch.next_start_release(None, &sources), None);
        (fetch.binary, fetch.version) = (Binary::Ready, "v1.33.1+k3s1".into());
        assert_eq!(fetch.next_start_release(None, &sources), Some("v1.33.1+k3s1"));
    }

    #[tokio::test]
    async fn the_cause_of_a_failure_stays_until_a_later_attempt_receives_something() {
        let wake = Arc::new(Notify::new());
        let mut fetch = Fetch::new(Arc::clone(&wake), no_peers());
        let fetching = || Binary::Fetching { progress: String::new() };
        let failed = |is_due| Binary::Failed { cause: "no source".into(), is_due };
        fetch.binary = fetching();
        fetch.job.begin(&wake, async { Err(anyhow!("no source")) });
        wake.notified().await;
        assert_eq!(fetch.binary(Instant::ZERO), failed(false));
        assert_eq!(fetch.binary(Instant::MAX), failed(true));
        fetch.binary = fetching();
        fetch.job.begin(&wake, std::future::pending());
        assert_eq!(fetch.binary(Instant::MAX), failed(false));
        fetch.progress.send_modify(|progress| progress.done = 1);
        assert!(matches!(fetch.binary(Instant::MAX), Binary::Fetching { .. }));
    }

    #[test]
    fn another_release_is_wanted_at_once_and_what_is_kept_is_ready() {
        let mut fetch = Fetch::new(Arc::default(), no_peers());
        let have = |version: &str| BinaryGoal::Install(version.to_owned());
        fetch.set_goal(have("v1.36.3+k3s1"));
        assert_eq!(fetch.binary(Instant::ZERO), Binary::Wanted);
        (fetch.binary, fetch.version) = (Binary::Ready, "v1.36.3+k3s1".into());
        fetch.set_goal(have("v1.36.3+k3s1"));
        assert_eq!(fetch.binary(Instant::ZERO), Binary::Ready);
        // Before there is a cluster, whatever this machine brings is good.
        fetch.set_goal(BinaryGoal::First("v1.37.0+k3s1".into()));
        assert_eq!(fetch.binary(Instant::ZERO), Binary::Ready);
        assert_eq!(fetch.next_start_release(Some("v1.36.3+k3s1"), &[]), Some("v1.36.3+k3s1"));
        // The machine finds a cluster whose servers have another release.
        fetch.set_goal(have("v1.35.6+k3s1"));
        assert_eq!(fetch.binary(Instant::ZERO), Binary::Wanted);
        let why = || Why::new(Rule::K3sUpgradeRefused, "it skips a minor release", "");
        fetch.set_goal(BinaryGoal::Keep(Some(why())));
        assert_eq!((fetch.binary(Instant::ZERO), fetch.why_release_is_kept()), (Binary::Ready, Some(why())));
    }

    #[test]
    fn another_release_is_verified_by_the_sum_of_its_request() {
        let ours = K3sSettings { sha256: Some("configured".into()), ..muster_k3s::testing::settings() };
        let mut fetch = Fetch::new(Arc::default(), no_peers());
        let mut request =
            Upgrade::new(1, "v1.34.1+k3s1", muster_core::types::ClusterId::from_digest(&[1; 32]));
        request.sums.insert(Arch::here().unwrap().to_string(), "requested".into());
        fetch.note_request(Some(&request));
        let sum = |release: &str| fetch.settings_for(&ours, release).sha256;
        assert_eq!(sum(&ours.version).as_deref(), Some("configured"));
        assert_eq!(sum(&request.release).as_deref(), Some("requested"));
        assert_eq!(sum("v1.34.2+k3s1"), None);
    }

    #[test]
    fn a_pinned_checksum_keeps_a_mirror_from_verifying_another_release() {
        let sources = vec![BinarySource::Path("/opt/k3s".into()), BinarySource::Url("https://mirror".into())];
        let trusting = K3sSettings { sources: sources.clone(), ..muster_k3s::testing::settings() };
        let pinned = K3sSettings { sha256: Some("ab".repeat(32)), ..trusting.clone() };
        let fetch = Fetch::new(Arc::default(), no_peers());

        assert_eq!(fetch.settings_for(&trusting, "v1.34.2+k3s1").sources, sources);
        assert_eq!(fetch.settings_for(&pinned, &pinned.version).sources, sources);
        assert_eq!(fetch.settings_for(&pinned, "v1.34.2+k3s1").sources, sources[..1]);
    }

    const NEWER: &str = "v1.37.1+k3s1";
    const SECOND: Duration = Duration::from_secs(1);

    /// Settings whose only source is a file with this release.
    fn offer(paths: &Paths, release: &str) -> K3sSettings {
        let (file, program) = (paths.root.join("opt/k3s"), build_program(release));
        put_file(&file, &program);
        K3sSettings {
            version: release.into(),
            sources: vec![BinarySource::Path(file)],
            sha256: Some(hex::encode(digest(&SHA256, &program))),
            ..muster_k3s::testing::settings()
        }
    }

    async fn finish(fetch: &mut Fetch) -> Binary {
        assert!(fetch.is_busy());
        fetch.wake.notified().await;
        let binary = fetch.binary(clock::now());
        assert!(!fetch.is_busy());
        binary
    }

    #[test]
    fn an_installation_keeps_the_running_binary_and_a_preparation_leaves_it_in_place() {
        for (goal, in_place, beside) in [
            (BinaryGoal::Install(NEWER.into()), NEWER, RELEASE),
            (BinaryGoal::Prepare(NEWER.into()), RELEASE, NEWER),
        ] {
            with_engine(async |real, _| {
                let paths = &real.k3s.paths;
                put_file(&paths.binary, build_program(RELEASE));
                let mut fetch = Fetch::new(Arc::default(), no_peers());
                fetch.set_goal(goal);
                fetch.begin(&offer(paths, NEWER), paths, Some(RELEASE.into()));
                assert_eq!(fetch.staged_release(), None);
                assert_eq!(finish(&mut fetch).await, Binary::Ready);

                let read = |path: &Path| fs::read(path).unwrap().unwrap();
                assert_eq!(read(&paths.binary), build_program(in_place));
                assert_eq!(read(&kept::path(&paths.binary, beside)), build_program(beside));
                assert_eq!(fetch.staged_release(), (beside == NEWER).then_some(NEWER));
                assert!(!fetch.has_replaced_broken.load(Ordering::Relaxed));
            });
        }
    }

    #[test]
    fn only_the_replacement_of_a_binary_that_cannot_run_counts_as_a_repair() {
        for (installed, is_repair) in [(None, false), (Some("half a binary"), true)] {
            with_engine(async |real, _| {
                let paths = &real.k3s.paths;
                put_file(&paths.muster, "");
                if let Some(content) = installed {
                    put_file(&paths.binary, content);
                }
                let mut fetch = Fetch::new(Arc::default(), no_peers());
                fetch.begin(&offer(paths, RELEASE), paths, None);
                assert_eq!(finish(&mut fetch).await, Binary::Ready);
                assert_eq!(fetch.has_replaced_broken.load(Ordering::Relaxed), is_repair);
            });
        }
    }

    #[test]
    fn the_backoff_doubles_up_to_a_minute_and_a_new_offer_ends_it() {
        with_engine(async |real, _| {
            let (settings, paths) = (muster_k3s::testing::settings(), &real.k3s.paths);
            let is_due_in = |fetch: &mut Fetch, delay| {
                matches!(fetch.binary(clock::now() + delay), Binary::Failed { is_due: true, .. })
            };
            let mut fetch = Fetch::new(Arc::default(), no_peers());
            fetch.set_goal(BinaryGoal::Prepare(NEWER.into()));
            for seconds in [2, 4, 8, 16, 32, 60] {
                fetch.begin(&settings, paths, None);
                finish(&mut fetch).await;
                assert!(
                    !is_due_in(&mut fetch, (seconds - 1) * SECOND) && is_due_in(&mut fetch, seconds * SECOND)
                );
            }
            assert_eq!(fetch.release_being_staged(), None);

            for (offered, is_due) in [(RELEASE, false), (NEWER, true)] {
                fetch.retry_if(|release| release == offered);
                assert_eq!(is_due_in(&mut fetch, Duration::ZERO), is_due);
            }
        });
    }

    #[tokio::test(start_paused = true)]
    async fn only_another_release_cancels_a_running_attempt() {
        for (goal, is_cancelled) in [
            (BinaryGoal::Install(NEWER.into()), true),
            (BinaryGoal::Prepare(RELEASE.into()), false),
            (BinaryGoal::First(NEWER.into()), false),
            (BinaryGoal::Keep(None), false),
        ] {
            let mut fetch = Fetch::new(Arc::default(), no_peers());
            (fetch.binary, fetch.version) = (Binary::Fetching { progress: String::new() }, RELEASE.into());
            fetch.job.begin(&Arc::default(), std::future::pending());
            fetch.set_goal(goal);
            fetch.note_binary_missing();
            assert_eq!(is_woken(&fetch.cancel_signal).await, is_cancelled, "{:?}", fetch.goal);
            assert!(matches!(fetch.binary, Binary::Fetching { .. }));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_ends_with_another_release_or_without_a_result_is_repeated() {
        let finish_with = async |release: Option<&'static str>| {
            let mut fetch = Fetch::new(Arc::default(), no_peers());
            fetch.set_goal(BinaryGoal::Install(NEWER.into()));
            fetch.binary = Binary::Fetching { progress: String::new() };
            fetch.job.begin(&Arc::default(), async move { Ok(Some(release.expect("a bug").to_owned())) });
            sleep(SECOND).await;
            fetch.binary(Instant::ZERO)
        };
        assert_eq!(finish_with(Some(NEWER)).await, Binary::Ready);
        assert_eq!(finish_with(Some(RELEASE)).await, Binary::Wanted);
        assert!(matches!(finish_with(None).await, Binary::Failed { .. }));
    }

    #[test]
    fn the_progress_has_a_share_only_if_the_size_is_known() {
        let download =
            |total| Progress { source: "a mirror".into(), done: 20 << 20, total, wait_reason: None };
        for (progress, text) in [
            (download(Some(80 << 20)), "20 of 80 MiB (25 %) from a mirror"),
            (download(Some(0)), "20 MiB from a mirror"),
            (download(None), "20 MiB from a mirror"),
            (Progress { wait_reason: Some("waits for node2".into()), ..download(None) }, "waits for node2"),
            (Progress::default(), "looking for k3s"),
        ] {
            assert_eq!(describe_progress(&progress), text);
        }
    }
}
