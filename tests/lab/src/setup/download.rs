//! Gets Muster's default release of k3s with Muster's own download code, and keeps it for the next lab.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use muster_config::{Env, Flags};
use muster_core::config::{BinarySource, K3sSettings};
use muster_k3s::release::fetch::{self, AttemptError, InstallError, Progress, RunBinary, WantedBinary};
use muster_k3s::release::{Arch, archive, plan_download};
use muster_k3s::settings::load_without_token;

use super::images;
use super::layer::sha256;

/// The result of a download that did not fail on this machine or on its content.
#[derive(Debug, PartialEq, Eq)]
pub enum Downloaded {
    /// The verified program.
    Program(PathBuf),
    /// No source delivered it, for this reason.
    Unavailable(String),
}

/// Muster's default settings, with a mirror in place of k3s's release site and a checksum in place of the
/// built-in one.
///
/// # Errors
/// Muster refuses its own defaults.
pub fn settings(mirror: Option<&str>, sha256: Option<&str>) -> Result<K3sSettings> {
    let empty = tempfile::tempdir().context("make an empty directory")?;
    let defaults = load_without_token(empty.path(), &Env::of(&[]), &Flags::default());
    let mut k3s = defaults.map_err(|errors| anyhow!("read Muster's defaults: {errors}"))?.k3s;
    match mirror {
        Some(url) => k3s.sources = vec![BinarySource::Url(url.to_owned())],
        None => k3s.sources.retain(|source| matches!(source, BinarySource::Url(_))),
    }
    k3s.sha256 = sha256.map(str::to_owned);
    Ok(k3s)
}

/// Downloads the archive with the release's images into the directory of its `program`, unless one is there.
/// The checksum comes from the same place as the archive: the lab trusts a mirror for its images.
///
/// # Errors
/// The source has no archive, or it differs from its checksum.
pub fn fetch_images(settings: &K3sSettings, program: &Path) -> Result<()> {
    if !images::next_to(program)?.is_empty() {
        return Ok(());
    }
    let arch = Arch::here().context("k3s has no release for this CPU architecture")?;
    let directory = program.parent().context("the program's directory")?;
    // Muster stages an archive in a data directory of k3s.
    let (staged, sums) = (directory.join("agent/images"), directory.join("checksums.txt"));
    let source = plan_download(settings.sources.first().context("no source")?, false, settings, arch)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    fs::create_dir_all(&staged)?;
    fs::write(&sums, runtime.block_on(fetch::checksum_file(&source))?)?;
    let settings = K3sSettings { checksums: Some(BinarySource::Path(sums)), ..settings.clone() };
    let paths = muster_k3s::Paths::new(directory, directory);
    runtime.block_on(archive::stage(&settings, None, arch, &sha256(program)?, &paths, &settings.version))?;
    archive::names(directory)
        .assume_absent("the archive is then downloaded again")
        .unwrap_or_default()
        .iter()
        .try_for_each(|name| Ok(fs::rename(staged.join(name), directory.join(name))?))
}

/// The program from `cache`. It is downloaded if it is missing there or has another checksum.
///
/// # Errors
/// A source delivered something other than the release, or the cache cannot be written.
pub fn fetch(settings: &K3sSettings, cache: &Path) -> Result<Downloaded> {
    let Some(arch) = Arch::here() else {
        return Ok(Downloaded::Unavailable("k3s has no release for this CPU architecture".to_owned()));
    };
    let directory = cache.join(format!("k3s-{}", settings.version));
    let (target, lock) = (directory.join("k3s"), directory.join("lock"));
    let wanted =
        WantedBinary { settings, accepts_any_local_release: false, target: &target, lock: &lock, arch };
    let (progress, _receiver) = tokio::sync::watch::channel(Progress::default());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match runtime.block_on(fetch::install(&wanted, &RunBinary, &progress)) {
        Ok(_) => Ok(Downloaded::Program(target)),
        Err(InstallError::Sources { attempts, .. }) if attempts.iter().all(|(_, error)| is_outage(error)) => {
            let reasons: Vec<String> = attempts.iter().map(|(_, error)| error.to_string()).collect();
            Ok(Downloaded::Unavailable(reasons.join("; ")))
        }
        Err(error) => Err(error.into()),
    }
}

fn is_outage(error: &AttemptError) -> bool {
    matches!(error, AttemptError::Missing { .. } | AttemptError::Read { .. })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use tempfile::TempDir;

    use super::*;
    use crate::run::Run;
    use crate::setup::layer::k3s_names;
    use crate::shelf::{Files, Shelf};

    fn mirror(files: Files) -> Shelf {
        Shelf::serve(TcpListener::bind("127.0.0.1:0").unwrap(), files).unwrap()
    }

    /// A mirror with a program that has the default release's version line, and that program's checksum.
    fn mirror_with_release(directory: &TempDir) -> (Shelf, String) {
        let version = settings(None, None).unwrap().version;
        let program = directory.path().join("program");
        let source = format!("#include <stdio.h>\nint main() {{ puts(\"k3s version {version} (0)\"); }}\n");
        Run::new("cc").args(["-x", "c", "-", "-o"]).arg(&program).input(source).ok().unwrap();
        let sum = sha256(&program).unwrap();
        let (archive, sums) = (directory.path().join("archive"), directory.path().join("sums"));
        let archive_name = format!("k3s-airgap-images-{}.tar.zst", Arch::here().unwrap());
        fs::write(&archive, "images").unwrap();
        let (name, sums_name) = k3s_names();
        fs::write(&sums, format!("{sum}  {name}\n{}  {archive_name}\n", sha256(&archive).unwrap())).unwrap();
        let files = [(name, program), (sums_name, sums), (&archive_name, archive)];
        (mirror(files.into_iter().map(|(name, file)| (format!("/{version}/{name}"), file)).collect()), sum)
    }

    #[test]
    fn a_release_is_downloaded_once() {
        let directory = tempfile::tempdir().unwrap();
        let (mirror, sum) = mirror_with_release(&directory);
        let settings = settings(Some(&mirror.url), Some(&sum)).unwrap();
        for _ in 0..2 {
            let Downloaded::Program(program) = fetch(&settings, directory.path()).unwrap() else {
                panic!("the mirror has the release")
            };
            assert_eq!(sha256(&program).unwrap(), sum);
        }
        assert_eq!(mirror.asked().len(), 1);
    }

    #[test]
    fn the_images_of_a_release_are_checked_and_downloaded_once() {
        let directory = tempfile::tempdir().unwrap();
        let (mirror, sum) = mirror_with_release(&directory);
        let settings = settings(Some(&mirror.url), Some(&sum)).unwrap();
        let Downloaded::Program(program) = fetch(&settings, directory.path()).unwrap() else {
            panic!("the mirror has the release")
        };
        fs::write(directory.path().join("archive"), "others").unwrap();
        assert!(fetch_images(&settings, &program).unwrap_err().to_string().contains("SHA-256"));
        assert_eq!(images::next_to(&program).unwrap(), Vec::<PathBuf>::new());

        fs::write(directory.path().join("archive"), "images").unwrap();
        fetch_images(&settings, &program).unwrap();
        let asked = mirror.asked().len();
        fetch_images(&settings, &program).unwrap();
        assert_eq!(mirror.asked().len(), asked);
        let archives = images::next_to(&program).unwrap();
        assert_eq!(Vec::from_iter(archives.iter().map(|file| fs::read(file).unwrap())), [b"images"]);
    }

    #[test]
    fn a_program_without_the_built_in_checksum_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let (mirror, sum) = mirror_with_release(&directory);
        let error = fetch(&settings(Some(&mirror.url), None).unwrap(), directory.path()).unwrap_err();
        assert!(error.to_string().contains(&format!("has SHA-256 {sum}")), "{error}");
    }

    #[test]
    fn a_mirror_without_the_release_makes_it_unavailable() {
        let (directory, mirror) = (tempfile::tempdir().unwrap(), mirror(Files::new()));
        let found = fetch(&settings(Some(&mirror.url), None).unwrap(), directory.path()).unwrap();
        assert!(matches!(&found, Downloaded::Unavailable(why) if why.contains(&mirror.url)), "{found:?}");
    }

    #[test]
    fn a_mirror_that_closes_connections_makes_it_unavailable() {
        let (directory, listener) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || listener.incoming().for_each(drop));
        let found = fetch(&settings(Some(&url), None).unwrap(), directory.path()).unwrap();
        assert!(matches!(found, Downloaded::Unavailable(_)), "{found:?}");
    }

    #[test]
    fn the_default_source_is_the_release_site() {
        let sources = settings(None, None).unwrap().sources;
        assert!(matches!(sources.as_slice(), [BinarySource::Url(url)] if url.starts_with("https://")));
    }
}
