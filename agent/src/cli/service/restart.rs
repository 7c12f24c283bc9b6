//! Restarts the agent within its process.
//!
//! systemd starts no service during a shutdown. A member that had exited just before would go down with its vote.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{self, SigHandler};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use tokio::signal::unix::Signal;

/// The shortest time from one start to the next, like the unit's `RestartSec`.
pub(super) const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// How long the runtime gets to pass on a signal that it has caught.
const SIGNAL_DELAY: Duration = Duration::from_millis(100);

/// Lets SIGTERM end the process from now on, because the next program would not learn of a caught one. Returns
/// whether one was caught before.
pub(super) async fn stop_catching(mut terminate: Signal) -> nix::Result<bool> {
    #[expect(unsafe_code, reason = "no safe wrapper of this call exists")]
    // SAFETY: this installs no handler, and the earlier one is not used.
    unsafe { signal::signal(signal::SIGTERM, SigHandler::SigDfl) }?;

    Ok(tokio::time::timeout(SIGNAL_DELAY, terminate.recv()).await.is_ok())
}

/// Runs this process's command line again, with the program that is installed now. It returns only on failure.
#[expect(clippy::disallowed_methods, reason = "it is the agent: it needs this environment and this log")]
pub(super) fn replace_program() -> std::io::Error {
    let mut words = std::env::args_os();

    Command::new(words.next().unwrap_or_default()).args(words).exec()
}

/// Reaps the children that the previous program killed when it ended.
pub(super) fn reap_children() {
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status != WaitStatus::StillAlive) {}
}
