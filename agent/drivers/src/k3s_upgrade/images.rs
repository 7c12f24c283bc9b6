//! Downloads the airgap archive (the container images) of the next k3s release, on machines that use one.

use std::path::PathBuf;

use anyhow::Context as _;
use muster_core::config::K3sSettings;
use muster_core::types::{Rule, Why};
use muster_k3s::Paths;
use muster_k3s::release::fetch::{self, Progress, RunBinary, WantedBinary};
use muster_k3s::release::peers::Peers;
use muster_k3s::release::{Arch, archive};
use tokio::sync::watch;

use muster_daemon::engine::k3s::fetch::INSTALL_LOCK;

#[derive(Default)]
pub(super) struct Images {
    /// The release whose archive this machine needs and lacks.
    missing_release: Option<String>,
    /// Whether the missing archive is for the release that the cluster already runs, and not for an upgrade.
    pub(super) is_for_current_release: bool,
    /// Why the last download of the archive failed.
    pub(super) failure: Option<String>,
}

impl Images {
    /// Notes which archive is missing: that of a pending upgrade (`upgrade_target`), or else that of a completed one
    /// (`upgraded_to`). Returns the newest release whose images are here, or `None` on a machine that uses no archive.
    pub(super) fn update_from_disk(
        &mut self,
        paths: &Paths,
        running_release: Option<&str>,
        upgrade_target: Option<&str>,
        upgraded_to: Option<&str>,
    ) -> Option<String> {
        self.is_for_current_release = upgrade_target.is_none();
        self.missing_release = None;
        let names = archive::names(&paths.data_dir);
        // If the directory is unreadable, assume that the machine uses an archive, so that its upgrade waits.
        let uses_no_archive = names.is_absent() || names.yes().is_some_and(|names| names.is_empty());
        if uses_no_archive {
            return None;
        }

        let has_archive_of = |release| {
            names.yes().is_some_and(|names| names.iter().any(|name| archive::is_of_release(name, release)))
        };
        if let Some(needed) = upgrade_target.or(upgraded_to)
            && !has_archive_of(needed)
        {
            self.missing_release = Some(needed.to_owned());
            return running_release.map(str::to_owned);
        }
        upgrade_target.or(running_release).map(str::to_owned)
    }

    pub(super) fn missing_release(&self) -> Option<&str> {
        self.missing_release.as_deref()
    }

    pub(super) fn is_in_first_attempt(&self) -> bool {
        self.missing_release.is_some() && self.failure.is_none()
    }

    pub(super) fn find_fault(&self) -> Option<Why> {
        let release = self.missing_release.as_ref()?;
        let cause = self.failure.as_ref()?;
        if self.is_for_current_release {
            return Some(Why::new(
                Rule::K3sImagesOld,
                format!(
                    "this machine's archive of images may be older than {release}, and no source has \
                     that one: {cause}"
                ),
                "put the release's archive next to its binary. If the one in agent/images is right, \
                 add the release to its name",
            ));
        }
        let detail = format!("this machine has k3s's images in an archive, and none for {release}: {cause}");
        let next = format!(
            "put the release's archive next to its binary, and list it in the checksum file \
             there. Or put it into agent/images in k3s's data directory, with {release} in its \
             name. If this machine can pull images, delete the old archive there"
        );
        Some(Why::new(Rule::K3sImagesMissing, detail, next))
    }
}

/// Downloads a release's archive. It first downloads the binary to `binary` if that is missing, because the
/// binary's checksum shows which source has the release.
pub(super) async fn stage_archive(
    settings: K3sSettings,
    paths: Paths,
    peers: Peers,
    binary: PathBuf,
    running_release: String,
) -> anyhow::Result<()> {
    let arch = Arch::here().context("k3s has no release for this machine's CPU architecture")?;
    if muster_sys::edge::fs::known_metadata(&binary).into_result()?.is_none() {
        let lock = paths.state_dir.join(INSTALL_LOCK);
        let wanted = WantedBinary {
            settings: &settings,
            accepts_any_local_release: false,
            target: &binary,
            lock: &lock,
            arch,
        };
        let progress = watch::Sender::new(Progress::default());
        fetch::install_with_peers(&wanted, Some(&peers), &RunBinary, &progress).await?;
    }
    let binary_checksum = fetch::sum_of_file(&binary).await?.unwrap_or_default();
    archive::stage(&settings, Some(&peers), arch, &binary_checksum, &paths, &running_release).await
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs;

    use super::*;

    #[test]
    fn an_upgrade_waits_while_the_archives_cannot_be_listed() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let here = || Images::default().update_from_disk(&paths, Some("old"), Some("new"), None);
        assert_eq!(here(), None);
        fs::create_directory(&paths.data_dir.join("agent"), 0o700).unwrap();
        fs::write_atomic(&paths.data_dir.join("agent/images"), b"", 0o600).unwrap();
        assert_eq!(here().as_deref(), Some("old"));
    }

    #[test]
    fn a_missing_archive_is_a_fault_only_after_a_failed_download() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        muster_daemon::engine::testing::put_file(
            paths.data_dir.join("agent/images/k3s-airgap-images-amd64.tar"),
            "",
        );
        for (target, rule) in [(Some("new"), Rule::K3sImagesMissing), (None, Rule::K3sImagesOld)] {
            let mut images = Images::default();
            assert!(!images.is_in_first_attempt());
            images.update_from_disk(&paths, Some("old"), target, Some("new"));
            assert_eq!((images.is_in_first_attempt(), images.find_fault()), (true, None));

            images.failure = Some("no source".into());
            assert!(!images.is_in_first_attempt() && images.find_fault().unwrap().rule == rule);
        }
    }
}
