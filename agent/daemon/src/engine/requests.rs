//! Requests from operators' commands to the local service: one file per kind, writable only by root. The service
//! reads them in every tick, and a new one wakes it. Those that must survive a reboot are in the state
//! directory, the others in the run directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::AnnulRequest;
use muster_core::decide::adoption::AdoptRequest;
use muster_core::decide::heal::{DrillRequest, LeaveRequest};
use muster_core::decide::recover::{FoldRequest, RecoverRequest};
use muster_core::decide::requests::{Expires, ReadAt, Request};
use muster_core::founding::OpenRequest;
use muster_core::ledger::Record;
use muster_core::types::{Known, Pause, Rule, Why, chain};
use muster_sys::edge::clock;
use muster_sys::edge::fs::state::StateFile;
use muster_sys::edge::fs::watch::FileWatch;
use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::task::{Task, spawn};
use tokio::sync::Notify;

/// The files of the engine's own requests. Each driver lists its own in `REQUESTS`.
pub const FILES: &[&str] = &[
    AnnulRequest::FILE_NAME,
    OpenRequest::FILE_NAME,
    LeaveRequest::FILE_NAME,
    RecoverRequest::FILE_NAME,
    FoldRequest::FILE_NAME,
    Pause::FILE_NAME,
    AdoptRequest::FILE_NAME,
    DrillRequest::FILE_NAME,
];

fn file_of<R: Request>() -> StateFile<R> {
    StateFile::json(R::FILE_NAME, R::ADVICE)
}

/// Wakes the loop whenever a request is written. `names` are the files to watch besides those in [`FILES`].
pub(super) fn watch(
    settings: &Settings,
    mut names: Vec<&'static str>,
    wake: &Arc<Notify>,
) -> std::io::Result<Task> {
    let files = FileWatch::new(&[&settings.state_dir, &settings.run_dir])?;
    let wake = Arc::clone(wake);
    names.extend(FILES);

    Ok(Task(spawn(async move {
        while files.wait_for(&names).await.is_ok() {
            wake.notify_one();
        }
    })))
}

pub fn path<R: Request>(directory: &Path) -> PathBuf {
    file_of::<R>().path(directory)
}

/// Saves an operator's request in the state directory, where it outlasts a reboot. A damaged one is moved aside.
pub fn submit<R: Request>(state_dir: &Path, request: &R) -> anyhow::Result<()> {
    Ok(file_of::<R>().replace(state_dir, request)?)
}

/// Like [`submit`], but for the service itself, so it fails on a damaged file instead of moving it aside.
pub fn save<R: Request>(state_dir: &Path, request: &R) -> anyhow::Result<()> {
    Ok(file_of::<R>().write(state_dir, request)?)
}

/// Saves a request in the run directory, where it ends with this boot.
pub fn submit_for_this_boot<R: Request>(run_dir: &Path, request: &R) -> anyhow::Result<()> {
    Ok(fs::write_volatile(&path::<R>(run_dir), &serde_json::to_vec(request)?, 0o600)?)
}

/// Deletes a request. Returns false if there was none.
pub fn withdraw<R: Request>(directory: &Path) -> Result<bool, FsError> {
    let path = path::<R>(directory);
    if fs::known_there(&path).is_absent() {
        return Ok(false);
    }
    fs::remove(&path).map(|()| true)
}

pub fn read<R: Request>(directory: &Path) -> Known<R> {
    file_of::<R>().read(directory)
}

/// Reads a request. An unreadable one gives a warning for the operator.
pub(crate) fn read_or_warn<R: Request>(directory: &Path) -> Result<Option<R>, Why> {
    read(directory).into_result().map_err(|unread| {
        Why::new(
            Rule::RequestUnreadable,
            format!("the request in {} cannot be read: {}", unread.what, unread.cause),
            R::ADVICE,
        )
    })
}

pub fn read_unexpired<R: Request + Expires>(directory: &Path, record: &Record) -> Result<Option<R>, Why> {
    Ok(read_or_warn(directory)?.filter(|request| is_current(request, directory, record)))
}

fn is_current<R: Request + Expires>(request: &R, directory: &Path, record: &Record) -> bool {
    let file = fs::known_metadata(&path::<R>(directory))
        .assume_absent("a failure is unlikely, because the file has just been read");
    let written_unix = file.map(|file| file.mtime());
    request
        .is_still_valid(record, ReadAt { monotonic: clock::now(), unix: clock::wall_seconds(), written_unix })
}

/// Deletes the expired requests. An unreadable one is kept.
pub(crate) fn delete_expired(state_dir: &Path, run_dir: &Path, record: &Record) {
    delete_if_expired::<OpenRequest>(run_dir, record);
    delete_if_expired::<AnnulRequest>(state_dir, record);
    delete_if_expired::<RecoverRequest>(state_dir, record);
    delete_if_expired::<FoldRequest>(state_dir, record);
    delete_if_expired::<Pause>(state_dir, record);
    delete_if_expired::<AdoptRequest>(state_dir, record);
}

/// Deletes a finished or expired request. A failure is only logged.
pub(crate) fn delete_finished<R: Request>(directory: &Path) {
    if let Err(error) = withdraw::<R>(directory) {
        tracing::warn!(error = %chain(&error), "a finished request could not be deleted");
    }
}

fn delete_if_expired<R: Request + Expires>(directory: &Path, record: &Record) {
    if matches!(read::<R>(directory), Known::Yes(request) if !is_current(&request, directory, record)) {
        delete_finished::<R>(directory);
    }
}

/// A feature's request in the state directory. Its type is erased, so that the engine can keep a list of them.
pub struct RequestFile {
    pub name: &'static str,
    pub find_fault: fn(&Path) -> Option<Why>,
    pub delete_expired: fn(&Path, &Record),
}

impl RequestFile {
    pub const fn of<R: Request + Expires>() -> Self {
        Self {
            name: R::FILE_NAME,
            find_fault: |directory| read_or_warn::<R>(directory).err(),
            delete_expired: delete_if_expired::<R>,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_damaged_request_is_reported_and_its_content_is_kept() {
        survives_damage::<AnnulRequest>();
        survives_damage::<OpenRequest>();
        survives_damage::<LeaveRequest>();
        survives_damage::<RecoverRequest>();
        survives_damage::<FoldRequest>();
        survives_damage::<Pause>();
        survives_damage::<AdoptRequest>();
        survives_damage::<DrillRequest>();
    }

    fn survives_damage<R: Request>() {
        let state = tempfile::tempdir().unwrap();
        let (state, path) = (state.path(), path::<R>(state.path()));
        fs::write_atomic(&path, b"{\"half", 0o600).unwrap();
        assert!(read_or_warn::<R>(state).is_err_and(|fault| fault.detail.contains(R::FILE_NAME)));
        delete_expired(state, state, &Record::new("lab"));
        assert_eq!(fs::read(&path).unwrap().unwrap(), b"{\"half");
    }

    #[test]
    fn only_an_operator_replaces_a_damaged_request() {
        let (state, request) = (tempfile::tempdir().unwrap(), LeaveRequest::new("old"));
        fs::write_atomic(&path::<LeaveRequest>(state.path()), b"{", 0o600).unwrap();
        assert!(save(state.path(), &request).is_err());
        submit(state.path(), &request).unwrap();
        assert_eq!(read(state.path()), Known::Yes(request));
        assert_eq!(fs::read(&state.path().join("leave.json.damaged")).unwrap().unwrap(), b"{");
    }

    #[test]
    fn reading_deletes_nothing_and_an_unreadable_request_is_kept_and_named() {
        let (state, record) = (tempfile::tempdir().unwrap(), Record::new("lab"));
        let path = path::<RecoverRequest>(state.path());
        let ask = || read_unexpired::<RecoverRequest>(state.path(), &record);
        let stays = || {
            delete_expired(state.path(), state.path(), &record);
            path.exists()
        };
        let put = |text: &str| fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
        let of_a_later_version = |unix: i64| {
            format!(
                r#"{{"after":0,"survivor":"node1","reason":"x","destroyed":[],"may_return":true,"asked_unix":{unix},"later":{{"a":1}}}}"#
            )
        };
        assert_eq!(ask(), Ok(None));
        put(&of_a_later_version(clock::wall_seconds()));
        assert_eq!(ask().unwrap().map(|request| request.survivor).as_deref(), Some("node1"));
        assert!(stays());
        put(&of_a_later_version(1));
        assert_eq!(ask(), Ok(None));
        assert!(path.exists() && !stays());
        put("{\"after\":0,");
        let why = ask().unwrap_err();
        assert_eq!(why.rule, "request-unreadable");
        assert!(why.detail.contains("recover.json"), "{why:?}");
        assert!(stays());
        assert_eq!(withdraw::<RecoverRequest>(state.path()).ok(), Some(true));
        assert_eq!(withdraw::<RecoverRequest>(state.path()).ok(), Some(false));
    }
}
