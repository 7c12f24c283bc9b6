//! Fetches the airgap archives, from which k3s imports its own images on a machine without a registry.
//!
//! Each release has its own archive. k3s imports the files in `agent/images` when it starts, and those that
//! appear there while it runs.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use muster_core::config::{BinarySource, K3sSettings};
use muster_core::decide::suppliers::Need;
use muster_core::types::{Known, Sha256};
use muster_sys::edge::fs;
use tokio::sync::watch;

use super::fetch::{checksum_file, sum_of_file, transfer_to_part_file};
use super::peers::{self, Peers};
use super::transfer::{AttemptError, Progress, unreadable, write_error};
use super::{Arch, Download, Location, Origin, find_listed_checksum, list_origins, plan_download, verified};
use crate::Paths;

const STEM: &str = "k3s-airgap-images";
/// The formats in which a release publishes its archive, the smallest first.
const EXTENSIONS: [&str; 3] = ["tar.zst", "tar.gz", "tar"];
/// The prefix of the archives that Muster has staged. It deletes no others.
const STAGED_PREFIX: &str = "muster-";

fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/images")
}

/// The archives of k3s's images on this machine.
pub fn names(data_dir: &Path) -> Known<Vec<String>> {
    let is_archive = |name: &String| name.contains(STEM) && name.contains(".tar");
    fs::known_names(&directory(data_dir)).map(|names| names.into_iter().filter(is_archive).collect())
}

/// Whether an archive's name contains this release, with or without its build suffix such as `+k3s1`.
pub fn is_of_release(name: &str, release: &str) -> bool {
    let without_suffix = release.split('+').next().unwrap_or(release);
    [release, without_suffix].iter().any(|wanted| {
        let Some((_, rest)) = name.split_once(wanted) else { return false };
        // `v1.37.1` must match neither `v1.37.10` nor another build, such as `v1.37.1+k3s2`.
        !rest.starts_with(|next: char| next.is_ascii_digit() || next == '+')
    })
}

pub(super) fn locate_staged(data_dir: &Path, release: &str, name: &str) -> PathBuf {
    directory(data_dir).join(format!("{STAGED_PREFIX}{release}-{name}"))
}

fn file_names(arch: Arch) -> [String; 3] {
    EXTENSIONS.map(|extension| format!("{STEM}-{arch}.{extension}"))
}

/// A verified archive. It was downloaded outside `agent/images`, so that k3s never sees a partial file.
struct Fetched {
    part: PathBuf,
    name: String,
    sha256: Sha256,
}

/// Fetches the archive of `settings.version` into `agent/images`. The source or server must also offer the k3s binary
/// with the checksum `binary_sum`, which shows that it has the right release. Then deletes Muster's other archives,
/// except that of `running_release`.
pub async fn stage(
    settings: &K3sSettings,
    peers: Option<&Peers>,
    arch: Arch,
    binary_sum: &str,
    paths: &Paths,
    running_release: &str,
) -> anyhow::Result<()> {
    let data_dir = &paths.data_dir;
    let release = &settings.version;
    let need = Need { release, names: &file_names(arch), binary: arch.asset(), binary_sum: Some(binary_sum) };

    let mut failures = Vec::new();
    for origin in list_origins(&settings.sources, peers) {
        let result = match origin {
            Origin::Source(source) => {
                take_from_source(source, settings, arch, binary_sum, data_dir).await.map(Some)
            }
            Origin::Servers(peers) => take_from_servers(peers, &need, data_dir).await,
        };
        match result {
            Ok(Some(fetched)) => {
                verified::remember_file(&paths.state_dir, release, &fetched.name, &fetched.sha256);
                fs::rename(&fetched.part, &locate_staged(data_dir, release, &fetched.name))?;
                remove_staged_except(data_dir, &[running_release, release.as_str()]);
                return Ok(());
            }
            // No server offers the archive.
            Ok(None) => {}
            Err(error) => failures.push(error.to_string()),
        }
    }
    anyhow::bail!(failures.join("; "))
}

/// Fails if this machine takes its images from an archive, and neither has that of `settings.version` nor finds it
/// in a source. It downloads only checksum files.
pub async fn check_available(
    settings: &K3sSettings,
    binary_sum: &str,
    data_dir: &Path,
) -> anyhow::Result<()> {
    let release = &settings.version;
    let here = names(data_dir).into_result()?.unwrap_or_default();
    if here.is_empty() || here.iter().any(|name| is_of_release(name, release)) {
        return Ok(());
    }

    let arch = Arch::here().context("k3s has no release for this machine's CPU architecture")?;
    for source in &settings.sources {
        let Ok(binary) = plan_download(source, super::is_directory(source), settings, arch) else { continue };
        let Ok(sums) = read_trusted_sums(&binary, settings, binary_sum).await else { continue };
        let is_offered = |name: &String| {
            let is_missing = matches!(binary.artefact.beside(name), Location::File(path) if fs::known_file(&path).is_absent());
            !is_missing && find_listed_checksum(&sums, &[name]).is_some_and(|sum| sum.as_str() != binary_sum)
        };
        if file_names(arch).iter().any(is_offered) {
            return Ok(());
        }
    }
    anyhow::bail!(
        "this server takes k3s's images from an archive, and no source has that of {release}. Put it next to the \
         release's binary, and list it in the checksum file there"
    )
}

fn remove_staged_except(data_dir: &Path, needed_releases: &[&str]) {
    for name in names(data_dir).assume_absent("old archives are then not deleted").unwrap_or_default() {
        let is_needed = needed_releases.iter().any(|release| is_of_release(&name, release));
        if name.starts_with(STAGED_PREFIX) && !is_needed {
            let _ = fs::remove(&directory(data_dir).join(name));
        }
    }
}

async fn take_from_servers(
    peers: &Peers,
    need: &Need<'_>,
    data_dir: &Path,
) -> Result<Option<Fetched>, AttemptError> {
    let part = data_dir.join("agent/.muster-images-shared.part");
    let offer = peers::fetch_file(peers, need, &part, &watch::Sender::new(Progress::default())).await?;
    Ok(offer.map(|offer| Fetched { part, name: offer.name, sha256: offer.sha256 }))
}

async fn take_from_source(
    source: &BinarySource,
    settings: &K3sSettings,
    arch: Arch,
    binary_sum: &str,
    data_dir: &Path,
) -> Result<Fetched, AttemptError> {
    let binary =
        plan_download(source, super::is_directory(source), settings, arch).map_err(AttemptError::Source)?;
    let sums = read_trusted_sums(&binary, settings, binary_sum).await?;

    let mut first_failure = None;
    for name in file_names(arch) {
        let Some(wanted) = find_listed_checksum(&sums, &[&name]) else { continue };
        // A checksum file with only a bare sum yields the binary's sum for any name.
        if wanted.as_str() == binary_sum {
            continue;
        }
        let from = binary.artefact.beside(&name);
        let part = data_dir.join(format!("agent/.muster-images-{}.part", &wanted.as_str()[..16]));
        if let Err(error) =
            transfer_to_part_file(&from, &part, &watch::Sender::new(Progress::default())).await
        {
            first_failure.get_or_insert(error);
            continue;
        }
        let found =
            sum_of_file(&part).await.map_err(|error| write_error(&part, error.io()))?.unwrap_or_default();
        if found != wanted.as_str() {
            let _ = fs::remove(&part);
            return Err(AttemptError::WrongChecksum { place: from.to_string(), wanted, found });
        }
        return Ok(Fetched { part, name, sha256: wanted });
    }
    let unlisted = || AttemptError::NotListed {
        place: binary.checksum_file.to_string(),
        name: format!("{STEM}-{arch}.tar.zst"),
    };
    Err(first_failure.unwrap_or_else(unlisted))
}

/// Reads the checksum file of the source of `binary`. Fails unless the file is trusted and lists `binary_sum`.
async fn read_trusted_sums(
    binary: &Download,
    settings: &K3sSettings,
    binary_sum: &str,
) -> Result<String, AttemptError> {
    let place = binary.checksum_file.to_string();
    // A checksum that is known in advance protects the binary from a malicious mirror. Images run as root too, so
    // the mirror's own checksum file must then not be trusted for the archive.
    let is_untrusted = matches!(&binary.checksum_file, Location::Url(url) if !is_trusted(url, settings));
    if binary.known_sum.is_some() && is_untrusted {
        let cause = "a mirror's checksum file does not verify an archive; set k3s.checksums";
        return Err(unreadable(&place, cause));
    }

    let sums = checksum_file(binary).await?;
    let binary_names: Vec<&str> = binary.names.iter().map(String::as_str).collect();
    if find_listed_checksum(&sums, &binary_names).is_none_or(|sum| sum.as_str() != binary_sum) {
        return Err(unreadable(&place, "it is that of another release"));
    }
    Ok(sums)
}

fn is_trusted(checksum_url: &str, settings: &K3sSettings) -> bool {
    let is_operators_choice = settings.checksums.is_some() && checksum_url.starts_with("https://");
    is_operators_choice || checksum_url.starts_with(super::RELEASE_SITE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    const OLD: &str = "v1.36.3+k3s1";
    const NEW: &str = "v1.37.1+k3s1";
    const ARCHIVE: &str = "k3s-airgap-images-amd64.tar.gz";

    fn sum(text: &str) -> String {
        hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
    }

    fn put(path: &Path, text: &str) {
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(path, text.as_bytes(), 0o644).unwrap();
    }

    async fn stage_new(settings: &K3sSettings, root: &Path) -> anyhow::Result<()> {
        let paths = Paths { data_dir: root.into(), state_dir: root.into(), ..Paths::under(root) };
        stage(settings, None, Arch::Amd64, &sum(NEW), &paths, OLD).await
    }

    /// A machine with the operator's archive, and a directory for each of two releases.
    fn machine() -> (tempfile::TempDir, K3sSettings) {
        let root = tempfile::tempdir().unwrap();
        put(&directory(root.path()).join(ARCHIVE), "the first images");
        let sources = [OLD, NEW].map(|release| {
            let (source, images) = (root.path().join(release), format!("images of {release}"));
            put(&source.join(ARCHIVE), &images);
            let zstd = format!("{}  k3s-airgap-images-amd64.tar.zst", sum("listed, and not copied here"));
            put(
                &source.join("sha256sum-amd64.txt"),
                &format!("{}  k3s\n{zstd}\n{}  {ARCHIVE}\n", sum(release), sum(&images)),
            );
            BinarySource::Path(source)
        });
        (root, K3sSettings { version: NEW.into(), sources: sources.into(), ..testing::settings() })
    }

    #[tokio::test]
    async fn the_archive_comes_from_the_source_of_the_release_and_only_musters_old_ones_go() {
        let (root, settings) = machine();
        let own = |release: &str| format!("muster-{release}-{ARCHIVE}");
        for release in ["v1.35.1+k3s1", OLD] {
            put(&directory(root.path()).join(own(release)), "");
        }
        stage_new(&settings, root.path()).await.unwrap();
        let mut names = names(root.path()).required("").unwrap();
        names.sort();
        assert_eq!(names, [ARCHIVE.to_owned(), own(OLD), own(NEW)]);
        assert_eq!(
            fs::read_text(&directory(root.path()).join(own(NEW))).unwrap().unwrap(),
            format!("images of {NEW}")
        );
    }

    #[tokio::test]
    async fn an_archive_with_another_sum_is_refused() {
        let (root, settings) = machine();
        put(&root.path().join(NEW).join(ARCHIVE), "changed");
        let error = stage_new(&settings, root.path()).await.unwrap_err().to_string();
        assert!(error.contains("has SHA-256"), "{error}");
        assert_eq!(names(root.path()).required("").unwrap(), [ARCHIVE]);
    }

    #[tokio::test]
    async fn a_mirror_that_is_not_trusted_for_the_binary_is_not_trusted_for_images() {
        let (root, mut settings) = machine();
        settings.sources = vec![BinarySource::Url(format!(
            "https://127.0.0.1:{}",
            muster_sys::edge::http::testing::closed_port()
        ))];
        settings.sha256 = Some(sum(NEW));
        let error = stage_new(&settings, root.path()).await.unwrap_err().to_string();
        assert!(error.contains("set k3s.checksums"), "{error}");
    }

    #[test]
    fn a_name_has_a_release_with_or_without_its_build() {
        for (release, has) in [("v1.37.1", true), (NEW, true), ("v1.37.10", false), ("v1.37.1+k3s2", false)] {
            assert_eq!(is_of_release(&format!("{STEM}-{release}.tar"), NEW), has, "{release}");
        }
    }
}
