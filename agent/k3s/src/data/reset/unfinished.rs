//! Completes a `k3s server --cluster-reset` that failed after it had already reset etcd.
//!
//! With gigabytes of data, every attempt can fail late: k3s runs two defragmentations at once until a request
//! times out, or crashes on its copy of the live database. The only step left then is to write the bootstrap
//! files (CAs and credentials) from etcd to disk. An ordinary start of k3s does that, too, if the files on disk are
//! older than those in etcd (`pkg/cluster/bootstrap.go`), so this module backdates the files.

use std::path::{Path, PathBuf};

use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::task::blocking;

use super::SUCCESS_MESSAGE;
use crate::secrets::key_file::backdate;

/// The log line that shows that etcd has committed an entry as its only member.
const SOLE_MEMBER_LINE: &str = "published local member to cluster";
/// Log lines that each show that the etcd member has the machine's current address.
const ADDRESS_LINES: [&str; 3] = [
    "updated member",
    "Connection to etcd is ready",
    "Reconciling bootstrap data between datastore and disk",
];
const BOOTSTRAP_DIRECTORIES: [&str; 3] = ["server/tls", "server/tls/etcd", "server/cred"];

/// Completes the reset if its log shows that it got far enough, and returns whether it did. The reset's service
/// must have exited.
///
/// # Errors
/// A file cannot be read or changed. The call can be repeated.
pub async fn finish_reset(data_dir: PathBuf, log_file: PathBuf) -> Result<bool, FsError> {
    blocking(move || finish_files(&data_dir, &log_file)).await
}

fn finish_files(data_dir: &Path, log_file: &Path) -> Result<bool, FsError> {
    let Some(bytes) = fs::read(log_file)? else { return Ok(false) };
    let log = String::from_utf8_lossy(&bytes);
    if !is_only_bootstrap_left(&log) {
        return Ok(false);
    }

    for directory in BOOTSTRAP_DIRECTORIES.map(|name| data_dir.join(name)) {
        for name in fs::known_names(&directory).into_result()?.unwrap_or_default() {
            backdate(&directory.join(name))?;
        }
    }

    // Append k3s's own success message, because the reset is judged by its log.
    fs::write_atomic(log_file, format!("{log}\nmuster: {SUCCESS_MESSAGE}\n").as_bytes(), 0o600)?;
    tracing::warn!("k3s failed after it had reset etcd; its next start does the rest");
    Ok(true)
}

/// Whether etcd was reset and then got the machine's address, but k3s did not report success.
fn is_only_bootstrap_left(log: &str) -> bool {
    let Some((_, rest)) = log.rsplit_once(SOLE_MEMBER_LINE) else { return false };

    !log.contains(SUCCESS_MESSAGE) && ADDRESS_LINES.iter().any(|line| rest.contains(line))
}

#[cfg(test)]
mod tests {
    use muster_core::types::Known;

    use super::super::{ResetOutcome, judge};
    use super::*;

    const PUBLISHED: &str = r#"{"msg":"published local member to cluster through raft"}"#;
    const READY: &str = r#"level=info msg="Connection to etcd is ready""#;
    const RECONCILING: &str = r#"level=info msg="Reconciling bootstrap data between datastore and disk""#;

    #[test]
    fn only_a_reset_whose_etcd_serves_alone_at_its_address_is_finished() {
        let cases: [(&[&str], bool); 6] = [
            (&[PUBLISHED, READY, "failed to save bootstrap data: context deadline exceeded"], true),
            (&[PUBLISHED, RECONCILING, "panic: freepages: failed to get all reachable pages"], true),
            (&[PUBLISHED, "this server is not a member of the etcd cluster"], false),
            (&[RECONCILING, PUBLISHED], false),
            (&["no space left on device"], false),
            (&[], false),
        ];

        for (lines, is_finished) in cases {
            let data = tempfile::tempdir().unwrap();
            let log = data.path().join("reset.log");
            let ca = data.path().join("server/tls/etcd/peer-ca.crt");
            fs::create_directory(fs::directory_of(&ca), 0o700).unwrap();
            fs::write_atomic(&ca, b"made by the reset", 0o600).unwrap();
            fs::write_atomic(&log, lines.join("\n").as_bytes(), 0o600).unwrap();

            assert_eq!(finish_files(data.path(), &log).unwrap(), is_finished, "{lines:?}");

            let modified = fs::known_metadata(&ca).yes().unwrap().modified().unwrap();
            let outcome = judge(fs::read_text(&log).unwrap().as_deref(), &Known::Yes(()));
            assert_eq!(modified == std::time::UNIX_EPOCH, is_finished);
            assert_eq!(outcome == ResetOutcome::Succeeded, is_finished);
            assert!(!finish_files(data.path(), &log).unwrap(), "a further attempt starts again");
        }
    }
}
