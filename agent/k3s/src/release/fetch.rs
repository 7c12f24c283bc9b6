//! Installs the k3s binary. It reads the expected checksum, downloads into a part file in the target
//! directory, verifies checksum, architecture and version, and only then renames the file.
//!
//! A part file is named after the expected checksum, so a download resumes even after a restart, and never
//! mixes two releases. Sources are tried in order. If all fail, the error lists each reason.

use std::fs::{File, OpenOptions, Permissions};
use std::io::Read;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use backon::{ExponentialBuilder, Retryable};
use muster_core::config::{BinarySource, K3sSettings};
use muster_core::decide::suppliers::{Need, Offer};
use muster_core::types::{Sha256, chain};
use muster_sys::edge::exec::{self, ExecError};
use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::task::blocking;
use ring::digest::{Context, SHA256};
use tokio::sync::watch;

use super::peers::{self, Peers};
pub use super::transfer::{AttemptError, Progress};
use super::transfer::{copy, download, get, read_error, unreadable, write_error};
use super::{
    Arch, Download, Location, Origin, check_elf, find_listed_checksum, list_origins, plan_download, verified,
};
use crate::facts::parse_version;
use crate::upgrade::kept;

/// The timeout of `k3s --version` and `restorecon`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a source's checksum file when a verified binary is already in place.
const CHECKSUM_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CHECKSUM_FILE_BYTES: usize = 1024 * 1024;
const ELF_HEADER_BYTES: u64 = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Installed {
    /// The binary with the wanted sum was there; nothing was written.
    AlreadyInstalled {
        sha256: Sha256,
        version: String,
    },
    Done {
        sha256: Sha256,
        version: String,
        source: String,
    },
}

impl Installed {
    pub fn sha256(&self) -> &Sha256 {
        let (Self::AlreadyInstalled { sha256, .. } | Self::Done { sha256, .. }) = self;
        sha256
    }

    /// The release that is in place now.
    pub fn version(&self) -> &str {
        let (Self::AlreadyInstalled { version, .. } | Self::Done { version, .. }) = self;
        version
    }
}

/// The installation failed. The previous binary is untouched.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("another process is installing k3s: it holds {}", lock.display())]
    Busy { lock: PathBuf },
    /// A directory that is needed cannot be made, or the lock in it cannot be taken.
    #[error("cannot use {}: {cause}", directory.display())]
    Directory { directory: PathBuf, cause: String },
    #[error("k3s {version} could not be installed: {}", describe_attempts(attempts))]
    Sources {
        version: String,
        /// Each source as it was written, and its failure.
        attempts: Vec<(String, AttemptError)>,
    },
}

fn describe_attempts(attempts: &[(String, AttemptError)]) -> String {
    attempts.iter().map(|(source, error)| format!("[{source}] {error}")).collect::<Vec<_>>().join("; ")
}

/// Runs commands on a k3s binary: reads its version, and sets its SELinux label.
#[async_trait]
pub trait BinaryRunner: Send + Sync {
    /// The first line of `<path> --version`.
    async fn version_line(&self, path: &Path) -> Result<String, ExecError>;

    /// Gives an installed binary the SELinux label that the policy has for its path. With its directory's
    /// label, k3s would run its containers with the wrong rights.
    async fn relabel(&self, path: &Path);
}

#[derive(Debug, Clone, Copy, Default)]
pub struct RunBinary;

#[async_trait]
impl BinaryRunner for RunBinary {
    async fn version_line(&self, path: &Path) -> Result<String, ExecError> {
        let program = path.display().to_string();
        let run = || async { exec::run(&program, &["--version"], COMMAND_TIMEOUT).await };
        // A child that this process is starting may still hold the file open for writing, between fork and
        // exec. The kernel then refuses to run it.
        let busy = |error: &ExecError| matches!(error, ExecError::Start { source, .. } if source.kind() == std::io::ErrorKind::ExecutableFileBusy);
        let pauses = ExponentialBuilder::default().with_min_delay(Duration::from_millis(2)).with_max_times(8);
        let out = run.retry(pauses).when(busy).await?;
        Ok(out.stdout.lines().next().unwrap_or_default().to_owned())
    }

    async fn relabel(&self, path: &Path) {
        if fs::known_there(Path::new("/sys/fs/selinux/enforce")).is_absent() {
            return;
        }
        if let Err(error) = exec::run("restorecon", &[&path.display().to_string()], COMMAND_TIMEOUT).await {
            tracing::warn!(error = %chain(&error), "SELinux's label could not be set: run restorecon {}", path.display());
        }
    }
}

pub struct WantedBinary<'a> {
    /// Version, sources and checksums.
    pub settings: &'a K3sSettings,
    /// Whether a local source may supply any release, because none is configured and no cluster has one yet.
    pub accepts_any_local_release: bool,
    pub target: &'a Path,
    /// The lock file, in the state directory. Only root may open it, because anyone who can read a file can lock it.
    pub lock: &'a Path,
    pub arch: Arch,
}

/// Installs the binary, and the links `kubectl`, `crictl` and `ctr` next to it if these names are free.
pub async fn install(
    wanted: &WantedBinary<'_>,
    runner: &dyn BinaryRunner,
    progress: &watch::Sender<Progress>,
) -> Result<Installed, InstallError> {
    install_with_peers(wanted, None, runner, progress).await
}

/// Like [`install`], with the cluster's servers as a further source.
pub async fn install_with_peers(
    wanted: &WantedBinary<'_>,
    peers: Option<&Peers>,
    runner: &dyn BinaryRunner,
    progress: &watch::Sender<Progress>,
) -> Result<Installed, InstallError> {
    let directory = fs::directory_of(wanted.target);
    // Hold the lock until the rename, so that no other process writes to a verified file.
    let _lock = lock(wanted.lock)?;
    fs::create_directory(directory, 0o755).map_err(|error| directory_error(directory, error.io()))?;
    let verified_binary = find_verified(wanted, runner).await;

    let origins = order_origins(wanted, verified_binary.as_ref(), peers, runner).await;

    let mut attempts = Vec::new();
    for origin in origins {
        let name = describe_origin(&origin);
        progress.send_replace(Progress { source: name.clone(), ..Progress::default() });

        let result = match origin {
            Origin::Source(source) => {
                take_from_source(source, wanted, verified_binary.as_ref(), runner, progress).await.map(Some)
            }
            Origin::Servers(peers) => take_from_servers(peers, wanted, runner, progress).await,
        };
        match result {
            // No server offers the binary.
            Ok(None) => {}
            Ok(Some(installed)) => {
                let state_dir = fs::directory_of(wanted.lock);
                let asset = wanted.arch.asset();
                verified::remember_file(state_dir, installed.version(), asset, installed.sha256());
                link_tools(wanted.target);
                return Ok(installed);
            }
            Err(error) => {
                tracing::warn!(source = %name, %error, "a source of k3s failed");
                attempts.push((name, error));
            }
        }
    }
    // If every source fails, a binary that was verified earlier is good enough.
    verified_binary
        .ok_or_else(|| InstallError::Sources { version: wanted.settings.version.clone(), attempts })
}

/// The places to ask for the binary, in order. The servers' position depends on what is installed already.
async fn order_origins<'a>(
    wanted: &'a WantedBinary<'_>,
    verified_binary: Option<&Installed>,
    peers: Option<&'a Peers>,
    runner: &dyn BinaryRunner,
) -> Vec<Origin<'a>> {
    let sources = &wanted.settings.sources;
    let without_servers = list_origins(sources, /* peers: */ None);
    let Some(peers) = peers else { return without_servers };
    // With a verified binary in place, the servers are not needed. The sources are still asked for their
    // checksum, in case they have another build.
    if verified_binary.is_some() {
        return without_servers;
    }
    // If the installed binary has the wanted release, but is unverified, the servers come last: a source may
    // confirm that binary, whereas the servers may run another build.
    if installed_version(wanted, runner).await.is_some() {
        return without_servers.into_iter().chain([Origin::Servers(peers)]).collect();
    }
    list_origins(sources, Some(peers))
}

fn describe_origin(origin: &Origin<'_>) -> String {
    match origin {
        Origin::Source(BinarySource::Path(path)) => path.display().to_string(),
        Origin::Source(BinarySource::Url(url)) => url.clone(),
        Origin::Servers(_) => peers::NAME.to_owned(),
    }
}

/// The binary at the target, if it is the wanted release and was verified earlier.
async fn find_verified(wanted: &WantedBinary<'_>, runner: &dyn BinaryRunner) -> Option<Installed> {
    // With `k3s.sha256` set, only that checksum counts, and not the ones verified earlier.
    if wanted.settings.sha256.is_some() {
        return None;
    }

    let sha256 = Sha256::parse(&sum_of_file(wanted.target).await.ok()??)?;
    let state_dir = fs::directory_of(wanted.lock);
    if !verified::read_files(state_dir).iter().any(|file| file.sha256 == sha256.as_str()) {
        return None;
    }

    let version = installed_version(wanted, runner).await?;
    Some(Installed::AlreadyInstalled { sha256, version })
}

/// The release of the binary at the target, if it is the wanted one.
async fn installed_version(wanted: &WantedBinary<'_>, runner: &dyn BinaryRunner) -> Option<String> {
    let line = runner.version_line(wanted.target).await.ok()?;
    parse_version(&line).filter(|found| *found == wanted.settings.version.as_str()).map(str::to_owned)
}

fn directory_error(path: &Path, error: &std::io::Error) -> InstallError {
    InstallError::Directory { directory: path.to_owned(), cause: error.to_string() }
}

fn lock(path: &Path) -> Result<fs::FileLock, InstallError> {
    let directory = fs::directory_of(path);
    fs::create_directory(directory, 0o700).map_err(|error| directory_error(directory, error.io()))?;
    let lock = fs::try_lock_file(path).map_err(|error| directory_error(path, error.io()))?;
    lock.ok_or_else(|| InstallError::Busy { lock: path.to_owned() })
}

async fn take_from_source(
    source: &BinarySource,
    wanted: &WantedBinary<'_>,
    verified_binary: Option<&Installed>,
    runner: &dyn BinaryRunner,
    progress: &watch::Sender<Progress>,
) -> Result<Installed, AttemptError> {
    let candidate = plan_download(source, super::is_directory(source), wanted.settings, wanted.arch)
        .map_err(AttemptError::Source)?;
    let checksum_timeout = if verified_binary.is_some() { CHECKSUM_TIMEOUT } else { Duration::MAX };
    let Ok(answer) = tokio::time::timeout(checksum_timeout, wanted_sum(&candidate)).await else {
        return Err(unreadable(&candidate.checksum_file.to_string(), "it does not answer"));
    };
    let sha256 = answer?;
    if let Some(installed) = verified_binary.filter(|installed| *installed.sha256() == sha256) {
        return Ok(installed.clone());
    }
    let place = candidate.artefact.to_string();
    let accepts_any_release =
        wanted.accepts_any_local_release && matches!(candidate.artefact, Location::File(_));
    if sum_of_file(wanted.target).await.is_ok_and(|found| found.as_deref() == Some(sha256.as_str())) {
        // The version check rejects a source that still holds an older release.
        let version = check_version(wanted.target, &place, wanted, accepts_any_release, runner).await?;
        return Ok(Installed::AlreadyInstalled { sha256, version });
    }
    let path = part_path(wanted.target, &sha256);
    transfer_to_part_file(&candidate.artefact, &path, progress).await?;
    put_in_place(&path, place, sha256, wanted, accepts_any_release, runner).await
}

async fn take_from_servers(
    peers: &Peers,
    wanted: &WantedBinary<'_>,
    runner: &dyn BinaryRunner,
    progress: &watch::Sender<Progress>,
) -> Result<Option<Installed>, AttemptError> {
    let pinned = read_pinned_sum(wanted).await?;
    let binary = wanted.arch.asset();
    let binary_sum = pinned.as_ref().map(Sha256::as_str);
    let need = Need { release: &wanted.settings.version, names: &[binary.to_owned()], binary, binary_sum };

    let path = wanted.target.with_file_name(".muster-k3s-shared.part");
    let Some(Offer { sha256, .. }) = peers::fetch_file(peers, &need, &path, progress).await? else {
        return Ok(None);
    };

    let accepts_any_release = false;
    // Keep an identical binary, because a new file would cause a restart of k3s even with the same content.
    if sum_of_file(wanted.target).await.is_ok_and(|found| found.as_deref() == Some(sha256.as_str())) {
        remove_part_files(wanted.target);
        let version = check_version(wanted.target, peers::NAME, wanted, accepts_any_release, runner).await?;
        return Ok(Some(Installed::AlreadyInstalled { sha256, version }));
    }
    let place = progress.borrow().source.clone();
    put_in_place(&path, place, sha256, wanted, accepts_any_release, runner).await.map(Some)
}

/// The checksum from `k3s.sha256` or `k3s.checksums`. The servers cannot overrule it.
async fn read_pinned_sum(wanted: &WantedBinary<'_>) -> Result<Option<Sha256>, AttemptError> {
    let settings = wanted.settings;
    if settings.sha256.is_none() && settings.checksums.is_none() {
        return Ok(None);
    }
    let Some(source) = settings.sources.first() else { return Ok(None) };

    let download = plan_download(source, super::is_directory(source), settings, wanted.arch);
    wanted_sum(&download.map_err(AttemptError::Source)?).await.map(Some)
}

/// Verifies the part file at `path`, and renames it to the target.
async fn put_in_place(
    path: &Path,
    place: String,
    sha256: Sha256,
    wanted: &WantedBinary<'_>,
    accepts_any_release: bool,
    runner: &dyn BinaryRunner,
) -> Result<Installed, AttemptError> {
    let verified = verify(path, &place, &sha256, wanted, accepts_any_release, runner).await;
    if verified.is_err() {
        // Do not resume from bytes that failed verification.
        let _ = fs::remove(path);
    }
    let version = verified?;
    let placed = fs::sync_file(path).and_then(|()| fs::rename(path, wanted.target));
    placed.map_err(|error| write_error(wanted.target, error.io()))?;
    runner.relabel(wanted.target).await;
    remove_part_files(wanted.target);
    Ok(Installed::Done { sha256, version, source: place })
}

/// Copies or downloads a file into the part file at `path`.
pub async fn transfer_to_part_file(
    from: &Location,
    path: &Path,
    progress: &watch::Sender<Progress>,
) -> Result<(), AttemptError> {
    let part = OpenOptions::new().create(true).truncate(false).read(true).write(true).mode(0o600).open(path);
    let part = part.map_err(|error| write_error(path, error))?;
    let transferred = match from {
        Location::File(from) => copy(from, &part, path, progress).await,
        Location::Url(url) => download(url, &part, path, progress).await,
    };
    if let Err(error) = transferred {
        // Only a download that received data can resume. A copy always starts again.
        let is_empty = part.metadata().is_ok_and(|metadata| metadata.len() == 0);
        if is_empty || matches!(from, Location::File(_)) {
            let _ = fs::remove(path);
        }
        return Err(error);
    }
    part.sync_all().map_err(|error| write_error(path, error))
}

/// The sum that the checksum file lists for the binary.
pub async fn wanted_sum(candidate: &Download) -> Result<Sha256, AttemptError> {
    if let Some(known_sum) = &candidate.known_sum {
        return Ok(known_sum.clone());
    }
    let place = candidate.checksum_file.to_string();
    let text = checksum_file(candidate).await?;
    let names: Vec<&str> = candidate.names.iter().map(String::as_str).collect();
    find_listed_checksum(&text, &names)
        .ok_or_else(|| AttemptError::NotListed { place, name: names[0].to_owned() })
}

pub async fn checksum_file(candidate: &Download) -> Result<String, AttemptError> {
    let place = candidate.checksum_file.to_string();
    Ok(match &candidate.checksum_file {
        Location::File(path) => match fs::read_text(path) {
            Ok(Some(text)) => text,
            Ok(None) => return Err(missing_checksum_error(path, candidate)),
            Err(error) => return Err(unreadable(&place, error.io())),
        },
        Location::Url(url) => {
            let mut response = get(url, /* from: */ 0).await?;
            let mut bytes = Vec::new();
            while let Some(chunk) = response.chunk().await.map_err(|error| read_error(url, &error))? {
                bytes.extend_from_slice(&chunk);
                if bytes.len() > MAX_CHECKSUM_FILE_BYTES {
                    return Err(unreadable(&place, "it is too long for a checksum file"));
                }
            }
            String::from_utf8_lossy(&bytes).into_owned()
        }
    })
}

/// The error for a missing checksum file: `NoChecksumFile` if the binary lies next to it, else `Missing`.
fn missing_checksum_error(path: &Path, candidate: &Download) -> AttemptError {
    let place = path.display().to_string();
    let name =
        |path: &Path| path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    match &candidate.artefact {
        Location::File(binary) if binary.parent() == path.parent() && !fs::known_file(binary).is_absent() => {
            AttemptError::NoChecksumFile {
                place,
                directory: fs::directory_of(path).display().to_string(),
                file: name(path),
                name: name(binary),
            }
        }
        _ => AttemptError::Missing { place },
    }
}

fn part_path(target: &Path, sha256: &Sha256) -> PathBuf {
    target.with_file_name(format!(".muster-k3s-{}.part", &sha256.as_str()[..16]))
}

/// Checks the part file's checksum, architecture and release. Makes it executable, and returns the release.
async fn verify(
    path: &Path,
    place: &str,
    sha256: &Sha256,
    wanted: &WantedBinary<'_>,
    accepts_any_release: bool,
    runner: &dyn BinaryRunner,
) -> Result<String, AttemptError> {
    let found = sum_of_file(path).await.map_err(|error| write_error(path, error.io()))?.unwrap_or_default();
    let place = place.to_owned();
    if found != sha256.as_str() {
        return Err(AttemptError::WrongChecksum { place, wanted: sha256.clone(), found });
    }
    let mut head = Vec::new();
    let file = File::open(path).map_err(|error| write_error(path, error))?;
    file.take(ELF_HEADER_BYTES).read_to_end(&mut head).map_err(|error| write_error(path, error))?;
    check_elf(&head, wanted.arch).map_err(|cause| AttemptError::Machine { place: place.clone(), cause })?;
    std::fs::set_permissions(path, Permissions::from_mode(0o755))
        .map_err(|error| write_error(path, error))?;
    check_version(path, &place, wanted, accepts_any_release, runner).await
}

/// The release of a binary, if it is the wanted one or any is accepted. `place` is where the binary came from.
async fn check_version(
    path: &Path,
    place: &str,
    wanted: &WantedBinary<'_>,
    accepts_any_release: bool,
    runner: &dyn BinaryRunner,
) -> Result<String, AttemptError> {
    let version = &wanted.settings.version;
    let found = match runner.version_line(path).await {
        Ok(line) => match parse_version(&line) {
            Some(found) if accepts_any_release || found == version => return Ok(found.to_owned()),
            // Report only the version, because the line begins with the name of the temporary file.
            Some(found) => found.to_owned(),
            None => line,
        },
        Err(error) => error.to_string(),
    };
    Err(AttemptError::Version { place: place.to_owned(), wanted: version.clone(), found })
}

/// The SHA-256 of a file in hexadecimal; none when it is not there.
pub async fn sum_of_file(path: &Path) -> Result<Option<String>, FsError> {
    let path = path.to_owned();
    blocking(move || {
        let fail = FsError::reading(&path);
        let Some(mut file) = fs::if_found(File::open(&path)).map_err(fail)? else { return Ok(None) };
        let mut context = Context::new(&SHA256);
        let mut buffer = vec![0_u8; 256 * 1024];
        loop {
            let count = file.read(&mut buffer).map_err(fail)?;
            if count == 0 {
                return Ok(Some(hex::encode(context.finish())));
            }
            context.update(&buffer[..count]);
        }
    })
    .await
}

/// Links the other names of the k3s binary, without replacing existing files. A binary that is only staged for an
/// upgrade gets no links.
fn link_tools(target: &Path) {
    if kept::is_kept_release(target) {
        return;
    }
    for name in ["kubectl", "crictl", "ctr"] {
        if let Err(error) = fs::link_if_free(target, &target.with_file_name(name)) {
            tracing::warn!(error = %chain(&error), "a link to k3s could not be made; k3s itself works without it");
        }
    }
}

/// Removes the part files of other releases after an installation.
fn remove_part_files(target: &Path) {
    let Some(directory) = target.parent() else { return };
    for name in fs::known_names(directory).assume_absent("part files are then not deleted").iter().flatten() {
        if name.starts_with(".muster-k3s-") && name.ends_with(".part") {
            let _ = fs::remove(&directory.join(name));
        }
    }
}

#[cfg(test)]
mod tests;
