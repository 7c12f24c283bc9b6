//! `muster founding open`: allows these machines to create a cluster although a safeguard forbids it, such as an
//! expired token, or signs of an earlier cluster in the backup store or the external database.

use std::sync::Arc;

use anyhow::bail;
use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Wait, reserve_stdout};
use muster_client::cli::{DONE, FAILED, runtime};
use muster_core::config::Settings;
use muster_core::database::Keys;
use muster_core::founding::Permission;
use muster_core::order::OrderKind;
use muster_core::order::check::own;
use muster_core::types::{Known, Rule, Why};
use muster_k3s::config::spec::Passwords;
use muster_sys::edge::date::today;

use crate::backup::{open_store, read_contents};
use crate::up::arrival::follow_founding;
use muster_daemon::engine::permission::{REQUEST_LIFETIME, request_founding};
use muster_daemon::engine::start::node_name;

/// Why the token's date or the backup store forbids creating a cluster without an operator's permission.
fn find_obstacle(settings: &Settings) -> anyhow::Result<Option<Why>> {
    let contents = match open_store(settings)? {
        Some(store) => Known::of_result("the bucket", read_contents(&store, None).map(Arc::new)),
        None => Known::Absent,
    };
    let has_operator_request = false;
    let permission = match Permission::of(settings.founding_days, &today(), has_operator_request, &contents) {
        // A heartbeat in the store shows an earlier cluster. Only Muster's service can judge whether that cluster is
        // lost, so here even an old heartbeat needs an operator's decision.
        Permission::Open if contents.yes().is_some_and(|contents| contents.heartbeat.is_some()) => {
            Permission::ClusterInStore { cause: "that cluster may still run".to_owned() }
        }
        permission => permission,
    };
    Ok(permission.why())
}

/// Finds, among the reasons in the status, the one that says that this group of machines may have a cluster
/// already. Only Muster's running service knows that.
fn find_other_cluster(reasons: Vec<Why>) -> Option<Why> {
    reasons.into_iter().find(|why| why.rule == Rule::GroupHasCluster)
}

/// Another machine that began to create the cluster in the external database, and has not saved its keys there.
fn find_founder_in_database(settings: &Settings) -> anyhow::Result<Option<String>> {
    let Some(datastore) = &settings.k3s.datastore else { return Ok(None) };
    let database = muster_database::database_address(datastore)?;
    let token = Passwords::of(settings).server;
    let own_name = node_name(settings).ok();
    let contents = runtime()?.block_on(muster_database::inspect(&database, token.expose())).into_result()?;
    let Some(contents) = contents else { return Ok(None) };
    if contents.keys == Keys::Saved {
        return Ok(None);
    }
    Ok(contents.founder.map(|founder| founder.name).filter(|name| Some(name) != own_name.as_ref()))
}

pub(crate) fn open(ctx: &Invocation, reason: &str, yes: bool, wait: Wait) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let record = ctx.read_ledger()?;
    if reason.trim().is_empty() {
        bail!("--reason is empty. Say why, such as --reason \"all old servers were deleted\"");
    }
    let settings = ctx.settings()?;
    own::check_founding_open(&record, &settings).map_err(anyhow::Error::msg)?;
    let minutes = REQUEST_LIFETIME.as_secs() / 60;
    let obstacle = find_obstacle(&settings)?.or_else(|| find_other_cluster(ctx.status().ok()?.why));
    let founder = find_founder_in_database(&settings)?;
    if obstacle.is_none() && founder.is_none() {
        println!("This machine can already create a cluster. Nothing was changed; see muster why.");
        return Ok(DONE);
    }
    if let Some(name) = &founder {
        println!("{name} began to create a cluster in the database.");
    }
    if let Some(obstacle) = &obstacle {
        println!("{}", obstacle.detail);
    }
    if !yes {
        print_preview(founder.as_deref(), minutes);
        return Ok(FAILED);
    }
    request_founding(&settings.run_dir, record.era, reason.trim(), /* restore */ None)?;
    println!(
        "These machines can create one cluster in the next {minutes} minutes. Run this command on one machine only."
    );
    println!("To follow it: muster why");
    follow_founding(ctx, OrderKind::Open, record.era, wait)
}

/// Says what `--yes` would allow, and what to try first. `founder` began to create a cluster in the database.
fn print_preview(founder: Option<&str>, minutes: u64) {
    if let Some(name) = founder {
        println!(
            "This would allow another machine to take its place, for the next {minutes} minutes, while {name} is unreachable."
        );
        println!(
            "First try to start {name}: it then continues. Allow another cluster only if that machine is destroyed."
        );
    } else {
        println!(
            "This would allow these machines to create a new, empty cluster in the next {minutes} minutes."
        );
        println!(
            "First try to power on a server of the old cluster: this machine then joins it, and nothing is \
             lost. Continue only if all of them are destroyed. If one returns later, there are two clusters."
        );
    }
    println!("Nothing was changed. To allow it, add --yes.");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_may_have_a_cluster_can_be_opened() {
        let reasons = |rule: &str| {
            let reasons = serde_json::json!([{ "rule": rule, "detail": "", "next": "" }]);
            serde_json::from_value(reasons).unwrap()
        };

        assert!(find_other_cluster(reasons("group-has-cluster")).is_some());
        assert!(find_other_cluster(reasons("no-peer-answers")).is_none());
    }
}
