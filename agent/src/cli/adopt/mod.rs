//! `muster adopt`: checks a k3s cluster that another tool has installed, joins it, takes it over, and leaves it.

mod begin;
mod report;
mod take_over;
mod undo;

use std::time::Duration;

use anyhow::anyhow;

use super::terminal::follow::{Ending, Progress, Step, follow};
use super::{DONE, Invocation, require_root};
use crate::adopt::{service, sqlite};
use crate::decide::admission;
use crate::decide::adoption::AdoptRequest;
use crate::edge::fs;
use crate::engine::requests;
use crate::k3s::{K3sRole, Paths};
use crate::ledger;
use crate::types::{CaHash, Known, Phase};

/// The Lease that names the one server on which an adoption may begin. It is never renewed.
const FIRST_SERVER_LEASE: &str = "muster-adoption";
/// A k3s that has just moved to etcd may be ready for a moment before it stays so.
const SETTLING: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, clap::Args)]
pub(super) struct AdoptArgs {
    /// Start Muster here, as a member of the running cluster: backups, health and status. k3s is not restarted.
    #[arg(long)]
    yes: bool,
    /// Replace k3s's unit and settings with Muster's on every machine. k3s restarts once on each, in turns.
    #[arg(long)]
    take_over: bool,
    /// Allow a restart that stops the API for some seconds: on sqlite, or with fewer than three servers.
    #[arg(long)]
    accept_outage: bool,
    /// Remove Muster from this machine, and put k3s's files back as they were. k3s keeps running.
    #[arg(long, conflicts_with_all = ["take_over", "accept_outage"])]
    undo: bool,
    /// For an invitation: prepare to follow the cluster with this CA, if another tool runs k3s here.
    #[arg(long, hide = true, value_name = "CA")]
    invited: Option<CaHash>,
    /// That invitation has only the worker token.
    #[arg(long, hide = true, requires = "invited")]
    worker: bool,
}

impl AdoptArgs {
    pub(super) fn only_looks(&self) -> bool {
        !self.yes && !self.take_over && !self.undo && self.invited.is_none()
    }
}

pub(super) fn adopt(ctx: &Invocation, args: &AdoptArgs) -> anyhow::Result<u8> {
    require_root("this command reads k3s's certificates")?;
    match &args.invited {
        Some(ca) => begin::invited(ctx, ca, args.worker),
        None if args.undo => undo::undo(ctx),
        None if args.take_over => take_over::take_over(ctx, args),
        None if args.yes => begin::first(ctx, args.accept_outage),
        None => report::report(ctx),
    }
}

/// Whether this machine has a k3s that Muster watches, or is about to. The gate's drop-in shows it even if the
/// ledger is damaged.
pub(super) fn watched(paths: &Paths) -> Known<()> {
    let is_asked = matches!(requests::read(&paths.state_dir), Known::Yes(AdoptRequest::Watch { .. }));
    let in_ledger = matches!(ledger::peek(&paths.state_dir), Ok(Some(record)) if record.adopting().is_some());
    let has_gate = |role| fs::known_there(&service::gate_drop_in(paths, role, false).path);
    if is_asked || in_ledger {
        Known::Yes(())
    } else {
        fs::any_there([K3sRole::Server, K3sRole::Agent].map(has_gate))
    }
}

pub(super) fn is_watched(ctx: &Invocation) -> bool {
    watched(&ctx.local_k3s().0).assume_absent("it only chooses a screen").is_some()
}

/// For the commands that need a k3s that Muster runs.
pub(super) fn refuse_if_watched(ctx: &Invocation) -> anyhow::Result<()> {
    let admitted = admission::admit_command(&watched(&ctx.local_k3s().0));
    admitted.map_err(|refusal| anyhow!("nothing was changed: {refusal}"))
}

/// Follows this machine until Muster watches a k3s that serves.
pub(super) fn follow_until_watched(ctx: &Invocation) -> anyhow::Result<u8> {
    let paths = ctx.local_k3s().0;
    follow(ctx, |status| {
        let serves = status.phase == Phase::Serving;
        let copied =
            sqlite::percent_copied(&paths).map(|percent| format!(": {percent} %")).unwrap_or_default();
        let note = status.why.first().filter(|_| !serves).map(|why| format!("{}{copied}", why.detail));
        let text = format!(
            "Muster watches k3s on {}, and backs the cluster up. Next, on a server:\n  \
             muster invite | ssh root@ADDRESS sh    for each other machine\n  \
             muster adopt --take-over               for healing and upgrades",
            status.node.name
        );
        let copy = fs::known_there(&sqlite::directory(&paths).join(sqlite::COPY));
        let has_moved = copy.assume_absent("it only delays the end").is_some();
        let done = Ending::new(DONE, text).after(if has_moved { SETTLING } else { Duration::ZERO });
        Progress {
            steps: vec![Step::new(serves, "Join the running cluster", note.unwrap_or_default())],
            notes: Vec::new(),
            ending: serves.then_some(done).or_else(|| Ending::if_parked(status)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_ledger_does_not_hide_that_k3s_is_watched() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let put = |path: &std::path::Path| {
            fs::create_directory(fs::directory_of(path), 0o755).unwrap();
            fs::write_atomic(path, b"{", 0o600).unwrap();
        };
        put(&paths.state_dir.join("ledger.json"));
        assert!(watched(&paths).is_absent(), "a reset must repair any other machine");
        put(&service::gate_drop_in(&paths, K3sRole::Agent, false).path);
        assert_eq!(watched(&paths), Known::Yes(()));
    }
}
