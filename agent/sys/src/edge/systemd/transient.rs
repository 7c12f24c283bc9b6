//! Runs a program outside the agent's sandbox, in a transient unit.
//!
//! `systemd-run --pipe` passes pipes through D-Bus, which SELinux forbids. So the child opens files for its output.

use std::path::Path;
use std::time::Duration;

use crate::edge::exec::{self, ExecError};
use crate::edge::fs;

/// The agent's `/tmp` is private.
const DIRECTORY: &str = "/run/muster";
const REDIRECT: &str = r#"exec "$@" >"$0/stdout" 2>"$0/stderr""#;

/// Requires exit code zero, and returns the standard output. A property is a line of a unit.
pub async fn run(properties: &[&str], line: &[&str], timeout: Duration) -> Result<String, ExecError> {
    let unstarted = |source| ExecError::Start { command: line.join(" "), source };
    fs::create_directory(Path::new(DIRECTORY), 0o755).map_err(std::io::Error::other).map_err(unstarted)?;
    let scratch = tempfile::tempdir_in(DIRECTORY).map_err(unstarted)?;
    fs::set_mode(scratch.path(), 0o700).map_err(std::io::Error::other).map_err(unstarted)?;
    let directory = scratch.path().to_string_lossy();

    // Unlike `--wait`, this type waits without D-Bus.
    let mut arguments = vec!["--quiet", "--collect", "--property=Type=oneshot"];
    for property in properties {
        arguments.extend(["--property", property]);
    }
    arguments.extend(["--", "/bin/sh", "-c", REDIRECT, &directory]);
    arguments.extend(line);
    let ended = exec::output("systemd-run", &arguments, timeout).await?;

    let read = |name: &str| {
        let bytes = fs::known_bytes(&scratch.path().join(name)).assume_absent("the exit code decides")?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    if ended.code == Some(0) {
        return Ok(read("stdout").unwrap_or_default());
    }
    let stderr = exec::last_lines(&read("stderr").unwrap_or(ended.stderr));
    Err(ExecError::Status { command: line.join(" "), status: "an error".to_owned(), stderr })
}
