//! Reads what Muster's service has saved for `muster config`: the revisions, and an overview of the machines' settings.

use anyhow::{bail, ensure};
use muster_client::cli::context::{Invocation, require_root, required};
use muster_config::sources::revision::FILE;
use muster_core::config::revisions::{Revisions, Stage};
use muster_core::gossip::Role;
use muster_policies::revisions::receipt::Overview;

use muster_drivers::revisions::OVERVIEW;

pub(super) fn read_stored(ctx: &Invocation) -> anyhow::Result<Option<Revisions>> {
    require_root("the cluster's settings may hold secrets")?;
    Ok(FILE.read(&ctx.state_dir()).into_result()?)
}

pub(super) fn read_overview(ctx: &Invocation) -> anyhow::Result<Overview> {
    required(OVERVIEW.read(&ctx.run_dir()), "this machine is not a server, or Muster has just started here")
}

/// The highest revision number whose rollout any machine has begun. Fails if this server's revisions are missing or
/// out of date, because a change from here would then discard the newer settings.
pub(super) fn find_highest_number(stored: Option<&Revisions>, overview: &Overview) -> anyhow::Result<u64> {
    // This server is the first machine in the overview.
    let own_stamp = overview.machines.first().and_then(|server| server.revision.as_ref()?.stamp.as_ref());
    ensure!(
        stored.is_some() || own_stamp.is_none(),
        "{} is missing. Muster writes it again within 30 s",
        FILE.name
    );

    let mut highest = 0;
    for machine in &overview.machines {
        let Some(stamp) = machine.revision.as_ref().and_then(|claim| claim.stamp.as_ref()) else { continue };
        // `Done` has the same settings as `Rolling`, so a server that is ahead only by that stage is not newer.
        let comparable_stamp = if stamp.stage == Stage::Done { &stamp.at(Stage::Rolling) } else { stamp };
        if machine.role == Role::Server && Some(comparable_stamp) > stored.map(|stored| &stored.stamp) {
            bail!("{} has newer settings than this server. Run the command there", machine.name);
        }
        if stamp.stage != Stage::Proposed {
            highest = highest.max(stamp.number);
        }
    }
    Ok(highest)
}
