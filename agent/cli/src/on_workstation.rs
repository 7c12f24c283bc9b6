//! A workstation has no state of a cluster, and its commands must not report that emptiness as the cluster's.

use anyhow::ensure;
use muster_client::cli::advice::ON_WORKSTATION;
use muster_client::cli::context::Invocation;

use super::args::{Command, ConfigCommand};
use super::drill::DrillCommand;
use super::revisions::RevisionCommand;

/// Refuses the questions to which a missing file means "nothing has happened".
pub(super) fn refuse_history(ctx: &Invocation, command: &Command) -> anyhow::Result<()> {
    let reads_history = matches!(
        command,
        Command::Config(ConfigCommand::Cluster(RevisionCommand::History | RevisionCommand::Diff { .. }))
            | Command::Drill(DrillCommand::Last)
    );
    ensure!(!reads_history || !ctx.is_on_workstation(), ON_WORKSTATION);
    Ok(())
}
