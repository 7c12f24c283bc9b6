//! Restarts Muster with `exec`, instead of exiting and letting systemd start it again.
//!
//! systemd starts no service during a shutdown. If Muster had exited just before one, it could not take this server
//! out of etcd, and the cluster would be left with a dead voter.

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

/// Restores the default action of SIGTERM, because a signal that is caught just before the `exec` would be lost.
/// Returns whether a SIGTERM was caught already.
pub(super) async fn stop_catching(mut terminate: Signal) -> nix::Result<bool> {
    #[expect(unsafe_code, reason = "no safe wrapper of this call exists")]
    // SAFETY: this installs no handler, and the previous handler, which the call returns, is not used.
    unsafe { signal::signal(signal::SIGTERM, SigHandler::SigDfl) }?;

    Ok(tokio::time::timeout(SIGNAL_DELAY, terminate.recv()).await.is_ok())
}

/// Runs this process's command line again, with the program that is installed now. It returns only on failure.
#[expect(clippy::disallowed_methods, reason = "Muster must inherit its own environment and log")]
pub(super) fn replace_program() -> std::io::Error {
    let mut arguments = std::env::args_os();

    Command::new(arguments.next().unwrap_or_default()).args(arguments).exec()
}

/// Reaps the child processes that Muster killed before the `exec`, which would otherwise stay zombies.
pub(super) fn reap_children() {
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status != WaitStatus::StillAlive) {}
}
