//! Stages the archive with the images of the next k3s release in the background.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use muster_core::config::K3sSettings;
use muster_core::decide::Fault;
use muster_core::types::Why;
use muster_k3s::Paths;
use muster_k3s::release::fetch::{self, Progress, RunBinary, WantedBinary};
use muster_k3s::release::peers::Peers;
use muster_k3s::release::{Arch, archive};
use tokio::sync::{Notify, watch};

use crate::engine::k3s::fetch::INSTALL_LOCK;
use crate::engine::tasks::Job;

/// The time between two attempts.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// The same for the cluster's present release. The operator's own archive may well be the right one.
const CATCH_UP_RETRY_AFTER: Duration = Duration::from_secs(600);

pub(super) struct Images {
    job: Job<anyhow::Result<()>>,
    wake: Arc<Notify>,
    peers: Peers,
    /// The release whose archive this machine needs and lacks.
    lacks: Option<String>,
    /// Whether the cluster runs that release already.
    pub(super) catches_up: bool,
    /// When the last attempt failed, and why.
    failed: Option<(Duration, anyhow::Error)>,
}

impl Images {
    pub(super) fn new(wake: Arc<Notify>, peers: Peers) -> Self {
        Self { job: Job::default(), wake, peers, lacks: None, catches_up: false, failed: None }
    }

    /// The newest release whose images are here; `None` on a machine without an archive. `upgraded_to` is
    /// the cluster's release, if this machine's image may have the archive of an older one.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        paths: &Paths,
        runs: Option<&str>,
        next: Option<&str>,
        upgraded_to: Option<&str>,
    ) -> Option<String> {
        if let Some(result) = self.job.poll() {
            self.failed = result.err().map(|cause| (now, cause));
        }
        let names = archive::names(&paths.data_dir);
        // A machine that may depend on an archive must not upgrade without one.
        let needs = !names.is_absent() && names.yes().is_none_or(|names| !names.is_empty());
        let has =
            |release| names.yes().is_some_and(|names| names.iter().any(|name| archive::is_of(name, release)));
        let lacks = next.or(upgraded_to).filter(|release| needs && !has(release));
        self.catches_up = next.is_none();
        if lacks != self.lacks.as_deref() {
            (self.lacks, self.failed) = (lacks.map(str::to_owned), None);
        }
        next.filter(|_| lacks.is_none()).or(runs).filter(|_| needs).map(str::to_owned)
    }

    pub(super) fn lacks(&self) -> Option<&str> {
        self.lacks.as_deref()
    }

    /// Forgets the last failure if the condition holds for the release that is missing.
    pub(super) fn retry_if(&mut self, condition: impl Fn(&str) -> bool) {
        if self.lacks().is_some_and(condition) && self.failed.take().is_some() {
            self.wake.notify_one();
        }
    }

    pub(super) fn is_in_first_attempt(&self) -> bool {
        self.lacks.is_some() && self.failed.is_none()
    }

    /// Whether no attempt runs or has just failed.
    pub(super) fn may_begin(&self, now: Duration) -> bool {
        let delay = if self.catches_up { CATCH_UP_RETRY_AFTER } else { RETRY_AFTER };
        !self.job.runs() && self.failed.as_ref().is_none_or(|(at, _)| now.saturating_sub(*at) >= delay)
    }

    /// Starts an attempt. The release's binary is staged at `binary`
    /// first: its checksum shows which source has that release.
    pub(super) fn begin(&mut self, settings: K3sSettings, paths: &Paths, binary: PathBuf, runs: &str) {
        let lock = paths.state_dir.join(INSTALL_LOCK);
        let paths = paths.clone();
        let runs = runs.to_owned();
        let peers = self.peers.clone();
        self.job.begin(&self.wake, async move {
            let arch = Arch::here().context("k3s is not released for this machine's processor")?;
            if muster_sys::edge::fs::known_metadata(&binary).into_result()?.is_none() {
                let wanted =
                    WantedBinary { settings: &settings, any_here: false, target: &binary, lock: &lock, arch };
                let progress = watch::Sender::new(Progress::default());
                fetch::install_with_peers(&wanted, Some(&peers), &RunBinary, &progress).await?;
            }
            let sum = fetch::sum_of_file(&binary).await?.unwrap_or_default();
            archive::stage(&settings, Some(&peers), arch, &sum, &paths, &runs).await
        });
    }

    pub(super) fn why(&self) -> Option<Why> {
        let (release, (_, cause)) = self.lacks.as_ref().zip(self.failed.as_ref())?;
        let release = release.clone();
        let cause = format!("{cause:#}");
        let fault = match self.catches_up {
            true => Fault::ImagesMayBeOld { release, cause },
            false => Fault::ImagesMissing { release, cause },
        };
        Some(fault.why())
    }
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs;

    use super::*;

    #[test]
    fn an_upgrade_waits_while_the_archives_cannot_be_listed() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let here = || {
            Images::new(Arc::default(), watch::Sender::default().subscribe()).observe(
                Duration::ZERO,
                &paths,
                Some("old"),
                Some("new"),
                None,
            )
        };
        assert_eq!(here(), None);
        fs::create_directory(&paths.data_dir.join("agent"), 0o700).unwrap();
        fs::write_atomic(&paths.data_dir.join("agent/images"), b"", 0o600).unwrap();
        assert_eq!(here().as_deref(), Some("old"));
    }
}
