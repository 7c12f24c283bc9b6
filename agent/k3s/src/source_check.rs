//! Checks which releases of k3s the configured download sources (local paths and URLs) have. It downloads no binary.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use muster_core::config::{BinarySource, K3sSettings};
use muster_sys::edge::fs;

use super::facts::parse_version;
use super::release::fetch::{BinaryRunner, RunBinary, sum_of_file, wanted_sum};
use super::release::{Arch, Download, Location, plan_download, transfer};

/// Succeeds if a source offers `release` with the same checksum as the binary at `installed`.
pub async fn check_sources(configured: &K3sSettings, release: &str, installed: &Path) -> Result<()> {
    // A configured checksum is valid only for the configured release.
    let sha256 = if configured.version == release { configured.sha256.clone() } else { None };
    let settings = K3sSettings { version: release.to_owned(), sha256, ..configured.clone() };
    let sum = sum_of_file(installed).await?.context("k3s is not installed")?;

    let mut failures = Vec::new();
    for source in &settings.sources {
        match check_source(source, &settings, &sum).await {
            Ok(()) => return Ok(()),
            Err(error) => failures.push(error.to_string()),
        }
    }
    failures.dedup();
    bail!(failures.join("; "))
}

/// Succeeds if one source has `k3s.version`.
pub async fn check_named_release(settings: &K3sSettings) -> Result<()> {
    let mut failures = Vec::new();
    for source in &settings.sources {
        match read_release(source, settings).await {
            Ok(release) if release == settings.version => return Ok(()),
            Ok(release) => failures.push(format!("a local file has {release}")),
            Err(error) => failures.push(error.to_string()),
        }
    }
    failures.dedup();
    bail!(failures.join("; "))
}

/// The release that the machine's image ships: that of the first local source that has one.
pub async fn find_image_release(settings: &K3sSettings) -> Option<String> {
    for source in settings.sources.iter().filter(|source| matches!(source, BinarySource::Path(_))) {
        if let Ok(release) = read_release(source, settings).await {
            return Some(release);
        }
    }
    None
}

/// The release that a source would supply. A local file is run for its version only if its checksum is right.
async fn read_release(source: &BinarySource, settings: &K3sSettings) -> Result<String> {
    let download = locate(source, settings)?;
    let sum = wanted_sum(&download).await?;

    match &download.artefact {
        // The URL contains the release's name.
        Location::Url(url) => {
            check_url_exists(url).await?;
            Ok(settings.version.clone())
        }
        Location::File(path) => {
            let is_right = sum_of_file(path).await?.as_deref() == Some(sum.as_str());
            ensure!(is_right, "{} is missing, or has another checksum", path.display());

            let line = RunBinary.version_line(path).await?;
            Ok(parse_version(&line).context("it reports no version")?.to_owned())
        }
    }
}

fn locate(source: &BinarySource, settings: &K3sSettings) -> Result<Download> {
    let arch = Arch::here().context("k3s has no release for this machine's CPU architecture")?;
    let is_directory = match source {
        BinarySource::Path(path) => fs::known_directory(path).into_result()?.is_some(),
        BinarySource::Url(_) => false,
    };
    Ok(plan_download(source, is_directory, settings, arch)?)
}

async fn check_source(source: &BinarySource, settings: &K3sSettings, sum: &str) -> Result<()> {
    let download = locate(source, settings)?;
    let place = &download.artefact;

    ensure!(wanted_sum(&download).await?.as_str() == sum, "the checksum for {place} is that of another k3s");
    match place {
        Location::File(path) => {
            let is_same = sum_of_file(path).await?.as_deref() == Some(sum);
            ensure!(is_same, "{place} is missing, or is another k3s");
        }
        Location::Url(url) => check_url_exists(url).await?,
    }
    Ok(())
}

async fn check_url_exists(url: &str) -> Result<()> {
    transfer::get(url, /* from: */ 0).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_source_needs_the_running_binary_and_its_checksum() {
        let root = tempfile::tempdir().unwrap();
        let arch = Arch::here().unwrap();
        let write = |name: &str, text: &str| {
            fs::write_atomic(&root.path().join(name), text.as_bytes(), 0o600).unwrap()
        };
        let first_sum = "a".repeat(64);
        let settings = K3sSettings {
            sources: vec![
                BinarySource::Path(root.path().join("gone/k3s")),
                BinarySource::Path(root.path().into()),
            ],
            sha256: Some(first_sum.clone()),
            ..crate::testing::settings()
        };

        write("installed", "new");
        let installed = root.path().join("installed");
        let sum = sum_of_file(&installed).await.unwrap().unwrap();

        for (binary, listed, works) in [("new", &first_sum, false), ("old", &sum, false), ("new", &sum, true)]
        {
            write(arch.asset(), binary);
            write(arch.checksum_file_name(), listed);
            let result = check_sources(&settings, "v1.37.1+k3s1", &installed).await;
            assert_eq!(result.is_ok(), works, "{binary} {listed}: {result:?}");
        }
    }
}
