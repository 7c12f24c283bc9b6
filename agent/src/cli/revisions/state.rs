//! What the commands read from this machine's agent.

use anyhow::{bail, ensure};
use muster_client::cli::context::{Invocation, require_root, required};
use muster_config::sources::revision::FILE;
use muster_core::config::revisions::{Revisions, Stage};
use muster_core::gossip::Role;
use muster_features::revisions::receipt::Overview;

use crate::revisions::OVERVIEW;

pub(super) fn read_stored(ctx: &Invocation) -> anyhow::Result<Option<Revisions>> {
    require_root("the cluster's settings may hold secrets")?;
    Ok(FILE.read(&ctx.state_dir()).into_result()?)
}

pub(super) fn read_overview(ctx: &Invocation) -> anyhow::Result<Overview> {
    required(OVERVIEW.read(&ctx.run_dir()), "this machine is not a server, or Muster has just started here")
}

/// The highest number that any machine has begun. It fails if a change from here would drop another server's.
pub(super) fn find_highest_number(known: Option<&Revisions>, overview: &Overview) -> anyhow::Result<u64> {
    let own = overview.machines.first().and_then(|own| own.revision.as_ref()?.stamp.as_ref());
    ensure!(known.is_some() || own.is_none(), "{} is missing. Muster writes it again within 30 s", FILE.name);

    let mut highest = 0;
    for machine in &overview.machines {
        let Some(stamp) = machine.revision.as_ref().and_then(|claim| claim.stamp.as_ref()) else { continue };
        // The success of a change that this server has alters no setting.
        let begun = if stamp.stage == Stage::Done { &stamp.at(Stage::Rolling) } else { stamp };
        if machine.role == Role::Server && Some(begun) > known.map(|known| &known.stamp) {
            bail!("{} has newer settings than this server. Run the command there", machine.name);
        }
        if stamp.stage != Stage::Proposed {
            highest = highest.max(stamp.number);
        }
    }
    Ok(highest)
}
