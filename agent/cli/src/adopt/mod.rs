//! `muster adopt`: reports on a k3s cluster that another tool has installed, starts Muster next to that k3s, takes
//! the cluster over, or undoes the adoption.

mod begin;
mod report;
mod take_over;
mod undo;

use muster_client::cli::context::{Invocation, require_root};
use muster_core::types::CaHash;

pub(super) use self::take_over::follow_take_over;

/// The Lease that names the one server on which an adoption may begin. It is never renewed.
const FIRST_SERVER_LEASE: &str = "muster-adoption";

#[derive(Debug, Clone, clap::Args)]
pub(super) struct AdoptArgs {
    /// Start Muster on this node, to back up and monitor the running cluster. k3s is not restarted.
    #[arg(long)]
    yes: bool,
    /// Replace k3s's unit and settings with Muster's on every machine. k3s restarts once on each, one at a
    /// time.
    #[arg(long)]
    take_over: bool,
    /// Allow a restart that takes the API down for a few seconds, as with SQLite or fewer than three servers.
    #[arg(long)]
    accept_outage: bool,
    /// Remove Muster from this machine, and restore k3s's original files. k3s keeps running.
    #[arg(long, conflicts_with_all = ["take_over", "accept_outage"])]
    undo: bool,
    /// With --undo: also delete this machine's backups, and its copy of the token that decrypts them.
    #[arg(long, requires = "undo")]
    purge: bool,
    /// For an invitation: prepare to follow the cluster with this CA, if another tool runs k3s here.
    #[arg(long, hide = true, value_name = "CA")]
    invited: Option<CaHash>,
    /// That invitation has only the worker token.
    #[arg(long, hide = true, requires = "invited")]
    worker: bool,
}

impl AdoptArgs {
    /// Whether the flags ask only for the report, which changes nothing.
    pub(super) fn is_read_only(&self) -> bool {
        !self.yes && !self.take_over && !self.undo && self.invited.is_none()
    }
}

pub(super) fn adopt(ctx: &Invocation, args: &AdoptArgs) -> anyhow::Result<u8> {
    require_root("this command reads k3s's certificates")?;
    match &args.invited {
        Some(ca) => begin::prepare_invited(ctx, ca, args.worker),
        None if args.undo => undo::undo(ctx, args.purge),
        None if args.take_over => take_over::take_over(ctx, args),
        None if args.yes => begin::begin_on_first_server(ctx, args.accept_outage),
        None => report::report(ctx),
    }
}
