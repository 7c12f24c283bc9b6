//! Requests from operators' commands to the local agent: one file per kind, writable only by root. The agent
//! reads them on its next tick. Those that must survive a reboot are in the state directory, the others in
//! the run directory.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::core::{Known, MusterProgress, Rule, Upgrade, Why, chain};
use crate::decide::AnnulRequest;
use crate::decide::heal::{Hold, KeysRequest, LeaveRequest};
use crate::decide::recover::{FoldRequest, RecoverRequest};
use crate::edge::fs::{self, FsError};
use crate::founding::OpenRequest;

pub(crate) trait Request: Serialize + DeserializeOwned {
    const FILE: &'static str;
    /// The advice for an unreadable request. Empty for a drill, which then simply ends.
    const AGAIN: &'static str;
}

macro_rules! requests {
    ($($of:ty: $file:literal, $again:literal;)*) => {
        $(impl Request for $of {
            const FILE: &'static str = $file;
            const AGAIN: &'static str = $again;
        })*

        pub(crate) const FILES: &[&str] = &[$($file),*];
    };
}

requests! {
    AnnulRequest: "annul.json", "nothing is annulled; run the command again: muster founding annul";
    OpenRequest: "open-founding.json", "no cluster is created; run the command again: muster founding open";
    LeaveRequest: "leave.json", "run the command again: muster leave --yes, or muster leave --cancel";
    RecoverRequest: "recover.json", "nothing is done for it, and the file is kept; run the command again, or delete the file";
    FoldRequest: "fold.json", "nothing is done for it, and the file is kept; run the command again, or delete the file";
    Upgrade: "upgrade.json", "nothing is upgraded for it; run the command again: muster upgrade k3s";
    MusterProgress: "muster-upgrade.json", "delete the file: this machine asks the servers again";
    KeysRequest: "secrets.json", "run the command again: muster secrets rotate";
    Hold: "drill.json", "";
}

pub(crate) fn path<R: Request>(directory: &Path) -> PathBuf {
    directory.join(R::FILE)
}

/// Leaves one in the state directory: it outlasts a reboot.
///
/// # Errors
/// When it cannot be written; nothing is asked for then.
pub(crate) fn leave<R: Request>(state_dir: &Path, request: &R) -> anyhow::Result<()> {
    Ok(fs::write_atomic(&path::<R>(state_dir), &serde_json::to_vec(request)?, 0o600)?)
}

/// Leaves one in the run directory: it ends with this boot.
///
/// # Errors
/// As [`leave`].
pub(crate) fn leave_for_this_boot<R: Request>(run_dir: &Path, request: &R) -> anyhow::Result<()> {
    Ok(fs::write_volatile(&path::<R>(run_dir), &serde_json::to_vec(request)?, 0o600)?)
}

/// Returns false if there was no request.
///
/// # Errors
/// When it cannot be deleted.
pub(crate) fn withdraw<R: Request>(directory: &Path) -> Result<bool, FsError> {
    let path = path::<R>(directory);
    if fs::known_there(&path).is_absent() {
        return Ok(false);
    }
    fs::remove(&path).map(|()| true)
}

/// Reads a valid request. An expired or completed one is deleted, so that it cannot take effect later. An
/// unreadable one is kept and reported.
pub(crate) fn read<R: Request>(directory: &Path, counts: impl Fn(&R) -> bool) -> Result<Option<R>, Why> {
    let path = path::<R>(directory);
    let unread = |cause: String| {
        let detail = format!("the request in {} cannot be read: {cause}", path.display());
        Why::new(Rule::RequestUnreadable, detail, R::AGAIN)
    };
    let text = match fs::known_text(&path) {
        Known::Yes(text) => text,
        Known::Absent => return Ok(None),
        Known::Unknown(cause) => return Err(unread(cause.cause.into_owned())),
    };
    let request: R = serde_json::from_str(&text).map_err(|error| unread(error.to_string()))?;
    if counts(&request) {
        return Ok(Some(request));
    }
    if let Err(error) = fs::remove(&path) {
        tracing::warn!(error = %chain(&error), "a finished request could not be deleted");
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_of_another_version_counts_and_an_unreadable_one_is_kept_and_named() {
        let state = tempfile::tempdir().unwrap();
        let path = path::<RecoverRequest>(state.path());
        let ask = |counts: bool| read(state.path(), |request: &RecoverRequest| request.after == 0 && counts);
        let put = |text: &str| fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
        assert_eq!(ask(true), Ok(None));
        put(
            r#"{"after":0,"survivor":"node1","reason":"x","destroyed":[],"may_return":true,"asked_unix":1,"later":{"a":1}}"#,
        );
        assert_eq!(ask(true).unwrap().map(|request| request.survivor).as_deref(), Some("node1"));
        assert_eq!(ask(false), Ok(None));
        assert!(!path.exists(), "one that lapsed is cleared");
        put("{\"after\":0,");
        let why = ask(true).unwrap_err();
        assert_eq!(why.rule, "request-unreadable");
        assert!(why.detail.contains("recover.json"), "{why:?}");
        assert!(path.exists(), "one that cannot be read is kept");
        assert_eq!(withdraw::<RecoverRequest>(state.path()).ok(), Some(true));
        assert_eq!(withdraw::<RecoverRequest>(state.path()).ok(), Some(false));
    }
}
