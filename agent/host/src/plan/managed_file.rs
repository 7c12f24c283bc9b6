//! Plans to write, replace or remove a small file on the host that belongs to Muster.

use muster_core::types::{Known, Unread};

use super::{HostAct, HostVerdict, RowResult};
use crate::{Content, FileState};

/// Plans to give the file this `text`, or to remove it if `text` is `None`. `unreadable_input` is a fact that the
/// text depends on, and that the caller could not read. It is reported, and does not stop the change.
pub(super) fn managed_file(
    path: &str,
    before: &Known<FileState>,
    text: Option<String>,
    owner: (u32, u32),
    unreadable_input: Option<&Unread>,
) -> RowResult {
    // `try_fact!` returns early if the file cannot be read. `None` means that the file does not exist.
    let before = try_fact!(*before);
    let result = match (before, &text) {
        (None, None) => RowResult::ok("nothing to keep"),
        (Some(FileState::File { content, .. }), Some(text)) if content.text() == Some(text.as_str()) => {
            RowResult::ok(format!("{path} is as wanted"))
        }
        (Some(FileState::Link { target }), _) => RowResult::missing(
            format!("{path} is a symbolic link to {target}"),
            "remove the link, or leave the row out: host.skip in /etc/muster/muster.toml",
        ),
        _ => plan_change(path, before, text.as_deref(), owner),
    };
    match unreadable_input {
        Some(unread) => result.add_finding(
            HostVerdict::Unknown,
            unread.to_string(),
            "fix the cause; until then the line stays as it is",
        ),
        None => result,
    }
}

/// Plans the step that writes or removes the file. A file that is replaced keeps its mode.
fn plan_change(
    path: &str,
    before: Option<&FileState>,
    text: Option<&str>,
    (uid, gid): (u32, u32),
) -> RowResult {
    let description = match (before, text) {
        (None, _) => format!("write {path}"),
        (Some(_), Some(_)) => format!("write {path} again"),
        (Some(_), None) => format!("remove {path}"),
    };
    let mode = match before {
        Some(FileState::File { mode, .. }) => *mode,
        _ => 0o644,
    };
    let old_text = before.and_then(FileState::text).unwrap_or_default();
    let step = HostAct::PutFile {
        path: path.into(),
        before: before.cloned(),
        after: text.map(|text| FileState::File { content: Content::new(text.as_bytes()), mode, uid, gid }),
        does: description.clone(),
        lines: diff_lines(old_text, text.unwrap_or_default()),
    };
    RowResult::with_steps(description, vec![step])
}

fn diff_lines(old: &str, new: &str) -> Vec<String> {
    let removed =
        old.lines().filter(|line| !new.lines().any(|other| other == *line)).map(|line| format!("-{line}"));
    let added =
        new.lines().filter(|line| !old.lines().any(|other| other == *line)).map(|line| format!("+{line}"));
    removed.chain(added).collect()
}
