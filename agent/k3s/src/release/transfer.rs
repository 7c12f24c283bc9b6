//! Copies or downloads a file of a k3s release into a temporary *part file*, reports progress, and resumes after an
//! interruption. Functions take that file both open, as `part`, and by its `path`, for error messages.

use std::fmt::Display;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::types::Sha256;
use muster_sys::edge::http::{classify_error, web};
use muster_sys::edge::task::blocking;
use reqwest::{StatusCode, header};
use tokio::sync::watch;

use super::{ElfError, SourceError};

/// A transfer is aborted after stalling this long. Its total time is unlimited.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of a download: several times the largest release.
pub(super) const MAX_DOWNLOAD_BYTES: u64 = 1024 * 1024 * 1024;
/// How often one attempt resumes a transfer that makes progress.
const MAX_RESUMES: usize = 5;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    /// The source in use; empty before the first.
    pub source: String,
    /// Bytes received so far.
    pub done: u64,
    /// The total bytes, once known.
    pub total: Option<u64>,
    /// Why nothing is being transferred.
    pub wait_reason: Option<String>,
}

impl Progress {
    /// Whether the source in use is another machine.
    pub fn is_remote(&self) -> bool {
        !self.source.is_empty() && !self.source.starts_with('/')
    }
}

/// Why one source failed. The target is untouched.
#[derive(Debug, thiserror::Error)]
pub enum AttemptError {
    /// The source cannot be used as it is written in the settings.
    #[error("{0}")]
    Source(SourceError),
    /// The checksum file or the binary is not there.
    #[error("{place} is not there")]
    Missing { place: String },
    /// A directory of the machine has the binary and no checksum file.
    #[error(
        "{place} is not there: {name} needs its checksum next to it. Run: cd {directory} && sha256sum {name} > {file}"
    )]
    NoChecksumFile { place: String, directory: String, file: String, name: String },
    /// The source could not be read or fetched completely. The received part is kept for the next attempt.
    #[error("cannot read {place}: {cause}")]
    Read { place: String, cause: String },
    #[error("{place} lists no SHA-256 for {name}")]
    NotListed { place: String, name: String },
    /// The bytes do not match the checksum file. They are removed.
    #[error("{place} has SHA-256 {found}, wanted {wanted}")]
    WrongChecksum { place: String, wanted: Sha256, found: String },
    /// The binary is for another machine, or is not an executable. It is removed.
    #[error("{place} cannot run here: {cause}")]
    Machine { place: String, cause: ElfError },
    /// The binary is of another release. It is removed.
    #[error("{place} says it is {found}, wanted {wanted}")]
    Version { place: String, wanted: String, found: String },
    /// The part file or the target could not be written.
    #[error("cannot write {}: {cause}", path.display())]
    Write { path: PathBuf, cause: String },
}

pub fn write_error(path: &Path, cause: impl Display) -> AttemptError {
    AttemptError::Write { path: path.to_owned(), cause: cause.to_string() }
}

pub fn unreadable(place: &str, cause: impl Display) -> AttemptError {
    AttemptError::Read { place: place.to_owned(), cause: cause.to_string() }
}

pub fn read_error(url: &str, error: &reqwest::Error) -> AttemptError {
    unreadable(url, classify_error(url, STALL_TIMEOUT, error))
}

/// Copies a file whole, from its beginning.
pub async fn copy(
    from: &Path,
    part: &File,
    path: &Path,
    progress: &watch::Sender<Progress>,
) -> Result<(), AttemptError> {
    let (from, path, progress) = (from.to_owned(), path.to_owned(), progress.clone());
    let mut part = part.try_clone().map_err(|error| write_error(&path, error))?;
    blocking(move || {
        let place = from.display().to_string();
        let read_failed = |error: std::io::Error| match error.kind() {
            std::io::ErrorKind::NotFound => AttemptError::Missing { place: place.clone() },
            _ => unreadable(&place, error),
        };
        let write_failed = |error: std::io::Error| write_error(&path, error);
        let mut source = File::open(&from).map_err(read_failed)?;
        let total = source.metadata().map_err(read_failed)?.len();
        part.set_len(0).and_then(|()| part.rewind()).map_err(write_failed)?;
        let mut buffer = vec![0_u8; 256 * 1024];
        let mut done = 0;
        while let count @ 1.. = source.read(&mut buffer).map_err(read_failed)? {
            part.write_all(&buffer[..count]).map_err(write_failed)?;
            done += count as u64;
            progress.send_modify(|progress| (progress.done, progress.total) = (done, Some(total)));
        }
        Ok(())
    })
    .await
}

/// Appends to the part file until the download is complete. It resumes as long as it makes progress, and
/// keeps the partial file for the next attempt.
pub async fn download(
    url: &str,
    part: &File,
    path: &Path,
    progress: &watch::Sender<Progress>,
) -> Result<(), AttemptError> {
    let mut resumes = 0;
    loop {
        let size_before = part.metadata().map_err(|error| write_error(path, error))?.len();
        match download_from_offset(url, part, path, size_before, progress).await {
            Ok(()) => return Ok(()),
            Err(error @ AttemptError::Read { .. }) => {
                let size_after = part.metadata().map_err(|error| write_error(path, error))?.len();
                resumes += 1;
                if size_after <= size_before || resumes > MAX_RESUMES {
                    return Err(error);
                }
                tracing::info!(url, bytes = size_after, "download interrupted; resuming");
            }
            Err(error) => return Err(error),
        }
    }
}

async fn download_from_offset(
    url: &str,
    mut part: &File,
    path: &Path,
    offset: u64,
    progress: &watch::Sender<Progress>,
) -> Result<(), AttemptError> {
    let mut response = get(url, offset).await?;
    let mut done = match response.status() {
        // The file was already complete. The checksum verifies that.
        StatusCode::RANGE_NOT_SATISFIABLE => return Ok(()),
        StatusCode::PARTIAL_CONTENT if begins_at(&response, offset) => offset,
        StatusCode::PARTIAL_CONTENT => {
            return Err(unreadable(url, format!("it sent another range than the one from byte {offset} on")));
        }
        // The server sends the whole file.
        _ => 0,
    };
    let total = response.content_length().map(|left| done + left);
    part.set_len(done).map_err(|error| write_error(path, error))?;
    part.seek(SeekFrom::Start(done)).map_err(|error| write_error(path, error))?;
    progress.send_modify(|progress| (progress.done, progress.total) = (done, total));
    while let Some(chunk) = response.chunk().await.map_err(|error| read_error(url, &error))? {
        done += chunk.len() as u64;
        if done > MAX_DOWNLOAD_BYTES {
            return Err(write_error(path, "the download is too large"));
        }
        part.write_all(&chunk).map_err(|error| write_error(path, error))?;
        progress.send_modify(|progress| progress.done = done);
    }
    match total {
        Some(total) if done < total => {
            Err(unreadable(url, format!("it ended after {done} of {total} bytes")))
        }
        _ => Ok(()),
    }
}

fn begins_at(response: &reqwest::Response, offset: u64) -> bool {
    let range = response.headers().get(header::CONTENT_RANGE).and_then(|value| value.to_str().ok());
    range.and_then(|range| range.strip_prefix("bytes ")?.split('-').next()?.parse().ok()) == Some(offset)
}

/// Requests a URL, starting at the byte offset `from`.
pub async fn get(url: &str, from: u64) -> Result<reqwest::Response, AttemptError> {
    let response = web::download(url, from, STALL_TIMEOUT).await.map_err(|error| read_error(url, &error))?;
    match response.status() {
        status if status.is_success() => Ok(response),
        StatusCode::RANGE_NOT_SATISFIABLE if from > 0 => Ok(response),
        StatusCode::NOT_FOUND | StatusCode::GONE => Err(AttemptError::Missing { place: url.to_owned() }),
        status => Err(unreadable(url, format!("the server answered {status}"))),
    }
}
