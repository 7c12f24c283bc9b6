//! Runs commands of the host. Each has a deadline, its standard error is kept, and its arguments never
//! contain a secret. [`run_bounded`] runs an operator's own program instead, with tighter limits.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

/// A command that could not be run to its end, or ended badly.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// The command could not be started, or, rarely, it started and then waiting for it or reading its output
    /// failed. In the second case its effects are unknown.
    #[error("cannot start `{command}`")]
    Start { command: String, source: std::io::Error },
    /// The command ran too long and was killed. Its effects are unknown.
    #[error("`{command}` did not end within {seconds} s and was killed")]
    Timeout { command: String, seconds: u64 },
    #[error("`{command}` ended with {status}: {stderr}")]
    Status {
        command: String,
        /// `exit status: N`, or the signal.
        status: String,
        /// The last lines it wrote to standard error.
        stderr: String,
    },
}

#[derive(Debug, Clone)]
pub struct Output {
    /// Exit code; `None` when a signal ended it.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Where Linux has its programs.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const MAX_STDERR_BYTES: usize = 4_096;

/// Runs a program to its end and returns its output, whatever its exit code.
pub async fn output(program: &str, args: &[&str], timeout: Duration) -> Result<Output, ExecError> {
    output_with_path(program, args, timeout, &[]).await
}

#[expect(clippy::disallowed_methods, reason = "this is the edge that everybody else must use")]
async fn output_with_path(
    program: &str,
    args: &[&str],
    timeout: Duration,
    directories: &[PathBuf],
) -> Result<Output, ExecError> {
    let command = || [&[program], args].concat().join(" ");
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        let stdout =
            seam.run_command(&command()).map_err(|source| ExecError::Start { command: command(), source })?;
        return Ok(Output { code: Some(0), stdout, stderr: String::new() });
    }
    let mut child = Command::new(program);
    if !directories.is_empty() {
        let mut path = std::env::var_os("PATH").unwrap_or_else(|| SYSTEM_PATH.into());
        for directory in directories {
            path.push(":");
            path.push(directory);
        }
        child.env("PATH", path);
    }
    let child = child
        .args(args)
        // Programs of the host do not need the cluster token.
        .env_remove("MUSTER_TOKEN")
        // Otherwise `systemctl` would notify systemd of its own exit, which systemd logs as a fault of Muster.
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| ExecError::Start { command: command(), source })?;
    match tokio::time::timeout(timeout, child.wait_with_output()).await {
        Err(_) => Err(ExecError::Timeout { command: command(), seconds: timeout.as_secs() }),
        Ok(Err(source)) => Err(ExecError::Start { command: command(), source }),
        Ok(Ok(out)) => Ok(Output {
            code: out.status.code(),
            stdout: String::from_utf8_lossy(&out.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&out.stderr).into_owned(),
        }),
    }
}

/// Runs a program and requires exit code zero.
pub async fn run(program: &str, args: &[&str], timeout: Duration) -> Result<Output, ExecError> {
    run_with_path(program, args, timeout, &[]).await
}

/// Like [`run`], with these directories at the end of the path, for the program and for those that it starts.
pub async fn run_with_path(
    program: &str,
    args: &[&str],
    timeout: Duration,
    directories: &[PathBuf],
) -> Result<Output, ExecError> {
    let out = output_with_path(program, args, timeout, directories).await?;
    if out.code == Some(0) {
        return Ok(out);
    }
    Err(ExecError::Status {
        command: [&[program], args].concat().join(" "),
        status: out.code.map_or_else(|| "a signal".to_owned(), |code| format!("exit status {code}")),
        stderr: last_lines(&out.stderr),
    })
}

pub(super) fn last_lines(stderr: &str) -> String {
    let lines: Vec<&str> = stderr.lines().collect();
    lines[lines.len().saturating_sub(3)..].join(" / ")
}

/// Limits for a program that does not belong to Muster.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    pub timeout: Duration,
    /// Most bytes of standard output.
    pub most_bytes: usize,
}

/// Why a program that [`run_bounded`] ran gave no answer. Its arguments are left out, because they may contain a secret.
#[derive(Debug, thiserror::Error)]
pub enum BoundedError {
    /// It could not be started, or its output could not be read.
    #[error("cannot run it: {0}")]
    Run(#[from] std::io::Error),
    /// It was still running, and was killed with everything that it had started.
    #[error("it did not end within {} ms and was killed", .0.as_millis())]
    Timeout(Duration),
    #[error("it printed more than {0} bytes and was killed")]
    TooLong(usize),
    /// The program has failed, or a signal has ended it. `suffix` has the beginning of its standard error.
    #[error("it ended with {status}{suffix}")]
    Status { status: std::process::ExitStatus, suffix: String },
    #[error("it printed something that is no text")]
    NotText,
}

/// Kills a process group when it is dropped.
struct ProcessGroup(Option<nix::unistd::Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // It is fine if the group is already gone.
            let _ = nix::sys::signal::killpg(group, nix::sys::signal::Signal::SIGKILL);
        }
    }
}

/// Runs a program that does not belong to Muster in its own process group, with limits on time and output,
/// and requires exit code zero. It gets `PATH` and the given variables, and nothing else of the agent's
/// environment.
///
/// # Errors
/// When there is no complete answer within the limits. The program and its children are dead by then.
#[expect(clippy::disallowed_methods, reason = "this is the edge that everybody else must use")]
pub async fn run_bounded(
    program: &str,
    args: &[String],
    environment: &[(&str, String)],
    bounds: Bounds,
) -> Result<String, BoundedError> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return Ok(seam.run_command(&format!("{program} {}", args.join(" ")))?);
    }
    let mut child = Command::new(program)
        .args(args)
        .env_clear()
        .env("PATH", SYSTEM_PATH)
        .envs(environment.iter().map(|(name, value)| (*name, value.as_str())))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let id = child.id().and_then(|id| i32::try_from(id).ok()).map(nix::unistd::Pid::from_raw);
    let mut group = ProcessGroup(id);

    let read_out = read_limited(child.stdout.take(), bounds.most_bytes);
    let read_err = read_limited(child.stderr.take(), MAX_STDERR_BYTES);
    let run_to_end = async {
        let (out, err) = tokio::join!(read_out, read_err);
        let (out, err) = (out?, err?);
        if out.len() > bounds.most_bytes {
            return Err(BoundedError::TooLong(bounds.most_bytes));
        }
        Ok((child.wait().await?, out, err))
    };
    let ended = tokio::time::timeout(bounds.timeout, run_to_end).await;
    let (status, out, err) = ended.map_err(|_| BoundedError::Timeout(bounds.timeout))??;

    // Do not kill the group any more: the process is reaped, so another one may soon have its ID.
    group.0 = None;
    if !status.success() {
        let stderr = muster_core::types::brief(&String::from_utf8_lossy(&err));
        let suffix = if stderr.is_empty() { String::new() } else { format!(": {stderr}") };
        return Err(BoundedError::Status { status, suffix });
    }
    String::from_utf8(out).map_err(|_| BoundedError::NotText)
}

/// Reads up to one byte past the limit, and closes the pipe. A program that writes more gets SIGPIPE, or is killed.
async fn read_limited(pipe: Option<impl AsyncRead + Unpin>, limit: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(limit as u64 + 1).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn a_program_that_is_not_there_is_named() {
        let error = run("/muster-no-such-tool", &["--now", "x"], SOON).await.unwrap_err();
        assert_eq!(error.to_string(), "cannot start `/muster-no-such-tool --now x`");
        let source = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
        assert!(source.contains("No such file"), "{source}");
    }

    #[tokio::test]
    async fn a_bad_end_is_told_with_the_last_lines_of_what_was_said() {
        let error = run("sh", &["-c", "for n in 1 2 3 4; do echo line $n >&2; done; exit 7"], SOON)
            .await
            .unwrap_err();
        let text = error.to_string();
        assert!(text.ends_with("ended with exit status 7: line 2 / line 3 / line 4"), "{text}");
    }
}
