//! Finds the k3s release that a new machine will install, without installing it.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use muster_core::config::{BinarySource, K3sSettings};
use muster_k3s::facts::parse_version;
use muster_k3s::release::fetch::{BinaryRunner, RunBinary, sum_of_file, wanted_sum};
use muster_k3s::release::{Arch, Location, plan_download};
use muster_sys::edge::fs;
use nix::sys::memfd::{MFdFlags, memfd_create};

/// The configured release. If none is configured, the first usable source decides, as it does in the agent: a local
/// binary is asked for its release, and a download has Muster's default release, which `settings.version` then holds.
pub async fn release_to_install(settings: &K3sSettings) -> String {
    if !settings.is_version_explicit {
        for source in &settings.sources {
            let BinarySource::Path(path) = source else { break };
            if let Some(release) = local_release(source, path, settings).await {
                return release;
            }
        }
    }
    settings.version.clone()
}

/// The release of a local binary. It is run only if its checksum is right.
async fn local_release(source: &BinarySource, path: &Path, settings: &K3sSettings) -> Option<String> {
    let is_directory = fs::known_directory(path).into_result().ok()?.is_some();
    let download = plan_download(source, is_directory, settings, Arch::here()?).ok()?;
    let Location::File(binary) = &download.artefact else { return None };
    fs::known_file(binary).assume_absent("an unreadable binary is skipped like a missing one")?;
    let expected_checksum = wanted_sum(&download).await.ok()?;
    // A copy in memory runs even if the file is not executable, and nobody can replace it after the check.
    let mut copy = File::from(memfd_create("k3s", MFdFlags::MFD_CLOEXEC).ok()?);
    std::io::copy(&mut File::open(binary).ok()?, &mut copy).ok()?;
    let program = PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), copy.as_raw_fd()));
    if sum_of_file(&program).await.ok()?? != expected_checksum.as_str() {
        return None;
    }
    parse_version(&RunBinary.version_line(&program).await.ok()?).map(ToOwned::to_owned)
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs;

    use super::*;

    const LOCAL: &str = "v1.33.1+k3s1";
    const DEFAULT: &str = "v1.36.3+k3s1";

    /// Settings whose source is a directory with a k3s that is not executable, as a download leaves it.
    async fn with_local_k3s(directory: &Path) -> K3sSettings {
        let arch = Arch::here().unwrap();
        let binary = directory.join(arch.asset());
        let script = format!("#!/bin/sh\ntouch {}/ran\necho k3s version {LOCAL}\n", directory.display());
        fs::write_volatile(&binary, script.as_bytes(), 0o644).unwrap();
        let sum = sum_of_file(&binary).await.unwrap().unwrap();
        fs::write_volatile(&directory.join(arch.checksum_file_name()), sum.as_bytes(), 0o644).unwrap();
        let sources =
            vec![BinarySource::Path(directory.join("absent")), BinarySource::Path(directory.into())];
        let defaults = muster_core::config::testing::settings(&[]).k3s;
        K3sSettings { sources, version: DEFAULT.into(), is_version_explicit: false, ..defaults }
    }

    #[tokio::test]
    async fn a_local_file_decides_when_no_release_is_configured() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(release_to_install(&with_local_k3s(directory.path()).await).await, LOCAL);
    }

    #[tokio::test]
    async fn a_configured_release_wins_over_a_local_file() {
        let directory = tempfile::tempdir().unwrap();
        let settings = K3sSettings { is_version_explicit: true, ..with_local_k3s(directory.path()).await };
        assert_eq!(release_to_install(&settings).await, DEFAULT);
    }

    #[tokio::test]
    async fn a_file_with_the_wrong_checksum_is_not_run() {
        let directory = tempfile::tempdir().unwrap();
        let settings = K3sSettings { sha256: Some("0".repeat(64)), ..with_local_k3s(directory.path()).await };
        assert_eq!(release_to_install(&settings).await, DEFAULT);
        assert!(!directory.path().join("ran").exists());
    }
}
