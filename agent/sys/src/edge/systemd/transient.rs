//! Runs a program outside Muster's sandbox, in a transient unit.
//!
//! `systemd-run --pipe` passes pipes through D-Bus, which SELinux forbids. So the child opens files for its output.

use std::path::Path;
use std::time::Duration;

use crate::edge::exec::{self, ExecError};
use crate::edge::fs;

/// Where the output files go. `/tmp` would not do, because the unit cannot see Muster's private `/tmp`.
const DIRECTORY: &str = "/run/muster";
/// A shell script that runs its arguments, with their output redirected into the directory `$0`.
const REDIRECT: &str = r#"exec "$@" >"$0/stdout" 2>"$0/stderr""#;

/// Requires exit code zero, and returns the standard output. Each property is a unit setting, `Name=value`.
pub async fn run(properties: &[&str], command_line: &[&str], timeout: Duration) -> Result<String, ExecError> {
    let cannot_start = |source| ExecError::Start { command: command_line.join(" "), source };
    fs::create_directory(Path::new(DIRECTORY), 0o755).map_err(std::io::Error::other).map_err(cannot_start)?;
    let scratch = tempfile::tempdir_in(DIRECTORY).map_err(cannot_start)?;
    fs::set_mode(scratch.path(), 0o700).map_err(std::io::Error::other).map_err(cannot_start)?;
    let directory = scratch.path().to_string_lossy();

    // With `Type=oneshot`, `systemd-run` waits for the program to end. `--wait` would need D-Bus for that.
    let mut arguments = vec!["--quiet", "--collect", "--property=Type=oneshot"];
    for property in properties {
        arguments.extend(["--property", property]);
    }
    arguments.extend(["--", "/bin/sh", "-c", REDIRECT, &directory]);
    arguments.extend(command_line);
    let output = exec::output("systemd-run", &arguments, timeout).await?;

    let read = |name: &str| {
        let bytes = fs::known_bytes(&scratch.path().join(name)).assume_absent("the exit code decides")?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    if output.code == Some(0) {
        return Ok(read("stdout").unwrap_or_default());
    }
    let stderr = exec::last_lines(&read("stderr").unwrap_or(output.stderr));
    Err(ExecError::Status { command: command_line.join(" "), status: "an error".to_owned(), stderr })
}
