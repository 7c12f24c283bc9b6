//! `muster retry`: makes this machine forget a failure after which it would not try again by itself. Muster's
//! service then decides as before the failure. A restart still waits its turn, as machines restart one at a time.

use std::path::Path;

use muster_client::cli::DONE;
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::reserve_stdout;
use muster_client::cli::terminal::screen;
use muster_core::order::{OrderId, OrderKind, Receipt, Step};
use muster_k3s::config::last_good;
use muster_policies::reboots::explain_daily_limit;
use muster_sys::edge::{clock, fs};

use muster_daemon::engine::state_files::REPAIRS;
use muster_daemon::engine::trial;
use muster_drivers::reboots::recent_reboots;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct RetryArgs {
    /// Stop waiting for the workloads that have not run since k3s restarted here. Other machines may then restart.
    #[arg(long)]
    skip_workloads: bool,
    /// Reset this machine's count of repairs, for example after you have replaced its disk. It can then
    /// become a server again.
    #[arg(long)]
    forget_repairs: bool,
}

pub(super) fn retry(ctx: &Invocation, args: RetryArgs) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    require_root("muster retry changes this machine")?;
    let now_unix = clock::wall_seconds();
    let effects = forget(&ctx.state_dir(), args, now_unix)?;
    if effects.is_empty() {
        paragraph!(
            "This machine has nothing to retry. To see what it waits for: muster why. To repeat an upgrade, give its command again."
        );
    }
    effects.iter().copied().for_each(screen::paragraph);

    let steps =
        effects.iter().map(|effect| Step::new(/* done */ true, "Forget a failure", *effect)).collect();
    ctx.print(&Receipt::from_steps(OrderId::new(OrderKind::Retry, now_unix), steps, None), String::new)?;
    Ok(DONE)
}

/// Deletes the records of failures that block an action, and returns a message for each on what happens next.
fn forget(state_dir: &Path, args: RetryArgs, now_unix: i64) -> anyhow::Result<Vec<&'static str>> {
    let mut records = vec![(
        last_good::FAILED_FLAGS_FILE.path(state_dir),
        "k3s restarts with the settings that failed, in this machine's turn.",
    )];
    let is_at_daily_limit = explain_daily_limit(&recent_reboots::read(state_dir, now_unix)).is_some();
    if is_at_daily_limit {
        let effect = "This machine's earlier reboots no longer count against the daily limit.";
        records.push((recent_reboots::FILE.path(state_dir), effect));
    }
    if args.skip_workloads {
        let effect = "This machine no longer waits for the workloads that ran before.";
        records.push((trial::RUNNING_WORKLOADS.path(state_dir), effect));
    }
    if args.forget_repairs {
        records.push((REPAIRS.path(state_dir), "This machine's earlier repairs no longer count."));
    }

    let mut effects = Vec::new();
    for (path, effect) in records {
        if !fs::known_there(&path).is_absent() {
            fs::remove(&path)?;
            effects.push(effect);
        }
    }
    Ok(effects)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_records_that_hold_something_back_are_forgotten() {
        let state = tempfile::tempdir().unwrap();
        let state = state.path();
        let forgotten =
            |all| forget(state, RetryArgs { skip_workloads: all, forget_repairs: all }, 600).unwrap().len();
        assert_eq!(forgotten(true), 0);
        trial::RUNNING_WORKLOADS.write(state, &["coredns".to_owned()].into()).unwrap();
        REPAIRS.write(state, &Vec::new()).unwrap();
        recent_reboots::FILE.write(state, &vec![0; 4]).unwrap();
        assert_eq!(forgotten(false), 0);

        recent_reboots::FILE.write(state, &vec![0; 5]).unwrap();
        fs::write_atomic(&last_good::FAILED_FLAGS_FILE.path(state), b"{", 0o600).unwrap();
        assert_eq!(forgotten(false), 2);
        assert!(
            last_good::FAILED_FLAGS_FILE.read(state).is_absent()
                && recent_reboots::FILE.read(state).is_absent()
        );
        assert!(trial::RUNNING_WORKLOADS.read(state).yes().is_some());
        assert_eq!((forgotten(true), forgotten(true)), (2, 0));
    }
}
