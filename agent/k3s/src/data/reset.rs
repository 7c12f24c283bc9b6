//! Supports `k3s server --cluster-reset`, which makes this server etcd's only member. This module renders the
//! files for that run, preserves etcd's snapshots, and judges the result.

pub mod unfinished;
pub mod wal;

use std::path::{Path, PathBuf};

use muster_core::types::{Known, Secret};
use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::systemd::InitKind;

use super::discard;
use crate::Paths;
use crate::config::render::{
    UNSET_VARIABLES, WantedFile, config_text, openrc_path, openrc_shell_arguments, shell_word, unit_path,
    unit_whole_value, with_secrets,
};
use crate::config::spec::K3sSpec;

/// Name of the service that runs the reset. It must not begin with `k3s`, or k3s's own scripts would treat it
/// as theirs.
pub const SERVICE: &str = "muster-reset";
/// k3s's message when the reset is done.
pub const SUCCESS_MESSAGE: &str = "Managed etcd cluster membership has been reset";
/// How long the reset may run before it is killed.
const TIMEOUT_SECONDS: u32 = 900;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResetFiles {
    /// k3s's configuration for the reset. It has its own name, so that no drop-in of the usual one is read.
    pub config: PathBuf,
    /// k3s's output.
    pub log: PathBuf,
}

impl ResetFiles {
    /// The paths, in the state directory, for one attempt of the recovery with this `number`.
    pub fn new(paths: &Paths, number: u64, attempt: u32) -> Self {
        let name = |end: &str| paths.state_dir.join(format!("recovery-{number}-{attempt}.{end}"));
        Self { config: name("yaml"), log: name("log") }
    }
}

/// The files for the reset, in the order of writing: token files, configuration, service. `spec` must have no
/// `server` key. `snapshot` is the snapshot to restore, if any.
pub fn files(
    spec: &K3sSpec,
    paths: &Paths,
    files: &ResetFiles,
    snapshot: Option<&Path>,
    kind: InitKind,
) -> Vec<WantedFile> {
    let mut wanted = with_secrets(spec, paths, files.config.clone(), config_text(spec));
    let (path, text, mode) = match kind {
        // The unit disappears at the next boot, so a reset never runs there by accident.
        InitKind::Systemd => (
            paths.root.join("run/systemd/system").join(format!("{SERVICE}.service")),
            systemd_unit(paths, files, snapshot),
            0o644,
        ),
        InitKind::OpenRc => {
            (paths.root.join("etc/init.d").join(SERVICE), openrc_script(paths, files, snapshot), 0o755)
        }
    };
    wanted.push(WantedFile { path, content: Secret::new(text), mode });
    wanted
}

/// The path of a backup's snapshot until it is restored.
pub fn snapshot_path(paths: &Paths, backup: &str) -> PathBuf {
    paths.state_dir.join("restore").join(format!("{backup}.db"))
}

/// The flags that restore the snapshot at `path`. S3 is turned off, because k3s would look for the file there if
/// it is configured to store its own snapshots in S3.
fn restore_option(path: Option<String>) -> String {
    path.map(|path| format!(" --etcd-s3=false --cluster-reset-restore-path {path}")).unwrap_or_default()
}

fn systemd_unit(paths: &Paths, files: &ResetFiles, snapshot: Option<&Path>) -> String {
    let restore_flags = restore_option(snapshot.map(unit_path));
    let (k3s, config) = (unit_path(&paths.binary), unit_path(&files.config));
    let log = unit_whole_value(&files.log);
    format!(
        "# Written by muster for one recovery.
[Unit]
Description=k3s resets the members of etcd to this server

[Service]
Type=simple
UnsetEnvironment={UNSET_VARIABLES}
UMask=0077
ExecStart={k3s} server --cluster-reset --config {config}{restore_flags}
StandardOutput=append:{log}
StandardError=append:{log}
Restart=no
RuntimeMaxSec={TIMEOUT_SECONDS}
TimeoutStopSec=20
"
    )
}

fn openrc_script(paths: &Paths, files: &ResetFiles, snapshot: Option<&Path>) -> String {
    let restore_flags = restore_option(snapshot.map(shell_word));
    let (k3s, config, log) = (shell_word(&paths.binary), shell_word(&files.config), openrc_path(&files.log));
    let arguments = openrc_shell_arguments(&format!(
        "umask 077; unset {UNSET_VARIABLES}; \
         exec timeout {TIMEOUT_SECONDS} {k3s} server --cluster-reset --config {config}{restore_flags}"
    ));
    format!(
        r#"#!/sbin/openrc-run
# Written by muster for one recovery.

description="k3s resets the members of etcd to this server"
command=/bin/sh
command_args={arguments}
command_background=yes
output_log={log}
error_log={log}
pidfile=/run/{SERVICE}.pid
"#
    )
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResetOutcome {
    /// There is no log.
    NotRun,
    /// k3s reported success, and etcd's log exists.
    Succeeded,
    /// Any other outcome, with k3s's last message.
    Failed(String),
}

/// Judges a finished reset by k3s's output, `log`, and by whether etcd's write-ahead log exists. The exit code
/// proves nothing, and neither does the flag file that k3s writes before it begins.
pub fn judge(log: Option<&str>, wal: &Known<()>) -> ResetOutcome {
    let Some(log) = log else { return ResetOutcome::NotRun };
    if !log.contains(SUCCESS_MESSAGE) {
        let is_error = |line: &&str| line.contains("level=fatal") || line.contains("level=error");
        let last = log.lines().rfind(is_error).or_else(|| log.lines().rfind(|line| !line.trim().is_empty()));
        return ResetOutcome::Failed(match last {
            Some(line) => format!("the reset ended without success: {}", line.trim()),
            None => "the reset ended without any output".to_owned(),
        });
    }
    match wal {
        Known::Yes(()) => ResetOutcome::Succeeded,
        Known::Absent => {
            ResetOutcome::Failed("the reset says it is done, and there is no data of etcd".to_owned())
        }
        Known::Unknown(unread) => ResetOutcome::Failed(format!("the reset says it is done; {unread}")),
    }
}

/// The directory that the snapshots of a recovery are copied to: next to the data directory, or in it if it
/// is a file system of its own.
pub fn kept_snapshots_directory(data: &Path, number: u64, data_is_mount: bool) -> PathBuf {
    if data_is_mount {
        return data.join(format!("recovery-{number}/snapshots"));
    }
    let name = data.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    fs::directory_of(data).join(format!("{name}-recovery-{number}")).join("snapshots")
}

/// Preserves k3s's etcd snapshots on the same disk, each atomically, and returns how many are new. Snapshots never
/// change, so a hard link is enough; if that fails, they are copied.
///
/// # Errors
/// At the first that cannot be copied; nothing of k3s's was changed.
pub fn keep_snapshots(paths: &Paths, number: u64) -> Result<usize, FsError> {
    let from = paths.data_dir.join("server/db/snapshots");
    let Some(names) = fs::known_names(&from).into_result()? else { return Ok(0) };
    // If the data directory is a link to another disk, keep the copies on that disk, which has the room.
    let data = std::fs::canonicalize(&paths.data_dir).unwrap_or_else(|_| paths.data_dir.clone());
    let to = kept_snapshots_directory(&data, number, discard::is_mount(&data));
    let mut copied = 0;
    for name in names {
        let target = to.join(&name);
        if fs::known_there(&target).into_result()?.is_some() {
            continue;
        }
        fs::create_directory(&to, 0o700)?;
        let linked = std::fs::hard_link(from.join(&name), &target)
            .and_then(|()| std::fs::File::open(&to)?.sync_all())
            .is_ok();
        if linked || fs::copy_atomic(&from.join(&name), &target, 0o600)? {
            copied += 1;
        }
    }
    Ok(copied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_is_judged_by_its_words_and_its_files() {
        let wal = Known::Yes(());
        let done =
            format!("level=error msg=\"Shutdown request received: {SUCCESS_MESSAGE}, restart without\"\n");
        assert_eq!(judge(None, &wal), ResetOutcome::NotRun);
        assert_eq!(judge(Some(&done), &wal), ResetOutcome::Succeeded);
        // Hazard 34: the flag was left by an attempt that may not have finished.
        let again =
            "level=fatal msg=\"Managed etcd cluster membership was previously reset, please remove\"\n";
        for (log, wal) in [
            (again, &wal),
            ("", &wal),
            ("level=info msg=\"Starting etcd for new cluster, cluster-reset=true\"\n", &wal),
            (done.as_str(), &Known::Absent),
            (done.as_str(), &Known::unknown("etcd", "I/O error")),
        ] {
            assert!(matches!(judge(Some(log), wal), ResetOutcome::Failed(_)), "{log}");
        }
        let ResetOutcome::Failed(cause) =
            judge(Some("level=fatal msg=\"no token\"\nlevel=info msg=end\n"), &wal)
        else {
            panic!("a failure is none");
        };
        assert!(cause.contains("no token"), "{cause}");
    }

    #[test]
    fn snapshots_are_copied_once_and_never_lost() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(&root.path().canonicalize().unwrap());
        assert_eq!(keep_snapshots(&paths, 1).unwrap(), 0);
        let from = paths.data_dir.join("server/db/snapshots");
        for name in ["one", "two"] {
            fs::create_directory(&from, 0o700).unwrap();
            fs::write_atomic(&from.join(name), name.as_bytes(), 0o600).unwrap();
        }
        assert_eq!(keep_snapshots(&paths, 1).unwrap(), 2);
        assert_eq!(keep_snapshots(&paths, 1).unwrap(), 0);
        let kept = kept_snapshots_directory(&paths.data_dir, 1, false);
        assert_eq!(kept, paths.root.join("var/lib/rancher/k3s-recovery-1/snapshots"));
        assert_eq!(fs::read_text(&kept.join("two")).unwrap().as_deref(), Some("two"));
        assert_eq!(fs::read_text(&from.join("two")).unwrap().as_deref(), Some("two"));
        // k3s prunes its own snapshots, but the kept copies stay.
        fs::remove(&from.join("two")).unwrap();
        assert_eq!(fs::read_text(&kept.join("two")).unwrap().as_deref(), Some("two"));
    }

    #[test]
    fn the_service_names_no_secret_and_no_server_and_is_bounded() {
        let paths = Paths::new(Path::new("/var/lib/rancher/k3s"), Path::new("/var/lib/muster"));
        let files = ResetFiles::new(&paths, 2, 1);
        let backup = snapshot_path(&paths, "20261219T210000Z-1a2b3c");
        for text in
            [systemd_unit(&paths, &files, Some(&backup)), openrc_script(&paths, &files, Some(&backup))]
        {
            let from = " --etcd-s3=false --cluster-reset-restore-path /var/lib/muster/restore/20261219T210000Z-1a2b3c.db";
            assert!(text.contains(from), "{text}");
        }
        for text in [systemd_unit(&paths, &files, None), openrc_script(&paths, &files, None)] {
            assert!(!text.contains("restore"), "{text}");
            assert!(text.contains(
                "/usr/local/bin/k3s server --cluster-reset --config /var/lib/muster/recovery-2-1.yaml"
            ));
            assert!(text.contains("900") && text.contains("K3S_URL"), "{text}");
            assert!(!text.contains("--token") && !text.contains("--server"), "{text}");
        }
    }
}
