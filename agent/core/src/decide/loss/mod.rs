//! Proves, without an operator, that a cluster's servers are lost. Servers write a heartbeat with a roster (their
//! cloud instance IDs) to the store.
//!
//! The invariant: in a cloud, Muster recovers or restores only when every server in the store's [`Roster`] either
//! answers, or has a [`GoneProof`]. A server that is only silent may serve behind a broken network. Without a cloud,
//! a long silence of the heartbeat must do. This file also lists the machines that may vote for the restored cluster.

mod advice;
mod newest;
mod restorer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) use advice::explain;
pub(super) use newest::{find_newer_backup, find_newest_backup, list_damaged};
pub(super) use restorer::{build_marker, find_lost_era, find_replaced_restorer};

use super::heal::GoneProof;
use super::observed::Observed;
use crate::backup::{Ambiguity, HEARTBEAT_SILENCE, Heartbeat, Roster, StoreContents};
use crate::config::Settings;
use crate::gossip::{Claim, NoVote, Role};
use crate::types::{Datastore, Instance};

/// How long the heartbeat must be silent where no cloud can prove a loss.
const UNPROVEN_SILENCE: Duration = Duration::from_secs(300);
/// How long the set of live machines must be unchanged, because a machine's first claim may not show its data.
const STABLE_VIEW_PERIOD: Duration = Duration::from_secs(15);

/// Why a loss is not proven.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Doubt {
    #[error("the bucket cannot be read, or no server has written a heartbeat there")]
    NoHeartbeat,
    #[error("a backup was stored long after the last heartbeat, so a cluster may still run")]
    OutdatedHeartbeat,
    #[error("backup {0} is of a restored copy of the cluster, which has not written the last heartbeat")]
    RestoredCopy(String),
    #[error(transparent)]
    Ambiguous(#[from] Ambiguity),
    #[error("the bucket has no instance IDs of this cluster's servers")]
    NoRoster,
    #[error("{0} does not answer, and the bucket does not have its instance ID")]
    Unidentified(String),
    #[error("{0} does not answer, and is in another region or account")]
    Elsewhere(String),
    #[error("{0} does not answer, and its cloud does not report it as terminated")]
    MayExist(String),
    #[error("a server has written to the bucket in the last {} s", .0.as_secs())]
    RecentHeartbeat(Duration),
    #[error("this machine has not yet watched its silence for {} s", .0.as_secs())]
    Unwatched(Duration),
    #[error("the cluster was paused, so it may only be powered off")]
    Paused,
    #[error("{0} may have the cluster's data")]
    Survivor(String),
}

pub(super) fn store(seen: &Observed) -> Option<&StoreContents> {
    seen.permission.store.yes().map(|contents| &**contents)
}

pub(super) fn heartbeat(seen: &Observed) -> Option<&Heartbeat> {
    store(seen)?.heartbeat.as_ref()
}

/// The store's roster, unless this machine knows an unrelated cluster.
pub(super) fn stored_roster(seen: &Observed) -> Option<&Roster> {
    let store = store(seen)?;
    let roster = store.roster().filter(|roster| !roster.servers.is_empty())?;
    let is_related = seen.record.certificate.as_ref().is_none_or(|certificate| {
        // A restored cluster has the CA of its original, and another era.
        let is_linked_by_restore =
            store.ca() == Some(&certificate.ca_hash) && certificate.era != store.last_era();
        certificate.cluster_id == roster.cluster || is_linked_by_restore
    });
    (is_related && seen.datastore() == Datastore::Etcd).then_some(roster)
}

pub(in crate::decide) fn has_cloud(seen: &Observed, settings: &Settings) -> bool {
    seen.view().has_cloud(settings)
}

/// Whether this machine or the cluster has a cloud. Silence is then never a reason to restore.
pub(super) fn needs_proof(seen: &Observed, settings: &Settings) -> bool {
    let roster = store(seen).and_then(StoreContents::roster);
    has_cloud(seen, settings) || roster.is_some_and(|roster| !roster.servers.is_empty())
}

fn is_instance_live(seen: &Observed, instance: &Instance) -> bool {
    seen.heal.instances.own.as_ref() == Some(instance)
        || seen.live().any(|claim| claim.instance.as_ref() == Some(instance))
}

/// Whether the roster may lack the server of `claim`. A server that was still heard around the time of the last
/// heartbeat, or later, may have joined after the roster was written, while the store was unreachable.
fn may_postdate_roster(seen: &Observed, roster: &Roster, claim: &Claim) -> bool {
    claim.role == Role::Server
        && claim.is_in_cluster(&roster.cluster)
        && seen.age(seen.silent_since(claim)) <= heartbeat_age(seen) + HEARTBEAT_SILENCE
}

/// A silent server that has no instance ID in its claim or in the roster, so that no cloud can be asked about it.
fn find_unidentified_server<'a>(seen: &'a Observed, roster: &Roster) -> Option<&'a Claim> {
    let mut silent = seen.claims().filter(|(_, live)| !live).map(|(claim, _)| claim);
    silent.find(|claim| {
        claim.instance.is_none()
            && may_postdate_roster(seen, roster, claim)
            && roster.servers.values().all(|name| *name != claim.name)
    })
}

/// The servers that may hold data and do not answer, with their names.
fn missing_servers(seen: &Observed) -> BTreeMap<&Instance, &str> {
    let Some(roster) = stored_roster(seen) else { return BTreeMap::new() };
    let in_roster = roster.servers.iter().map(|(instance, name)| (instance, name.as_str()));

    let newer_servers = seen.heard().filter(|claim| may_postdate_roster(seen, roster, claim));
    let from_gossip = newer_servers.filter_map(|claim| Some((claim.instance.as_ref()?, &*claim.name)));

    in_roster.chain(from_gossip).filter(|(instance, _)| !is_instance_live(seen, instance)).collect()
}

/// The instances whose fate decides whether the cluster, or a restore of it, is lost.
pub(super) fn list_missing_instances(seen: &Observed) -> impl Iterator<Item = &Instance> {
    missing_servers(seen).into_keys().chain(restorer::list_missing(seen))
}

fn heartbeat_age(seen: &Observed) -> Duration {
    heartbeat(seen).map_or(Duration::ZERO, |heartbeat| heartbeat.age)
}

fn prove_server_gone(seen: &Observed, instance: &Instance) -> Option<GoneProof> {
    let is_in_roster = stored_roster(seen).is_some_and(|roster| roster.servers.contains_key(instance));
    // A cloud may omit a new instance from its lists, but an old one that it omits is gone. An instance in the roster
    // is at least as old as the heartbeat. A surviving server must not use this faster proof, because its recovery
    // gives up servers with possibly newer data.
    let may_use_fast_proof = is_in_roster && !seen.record.is_member_server();
    let min_instance_age = if may_use_fast_proof { heartbeat_age(seen) } else { Duration::ZERO };
    GoneProof::of_old_instance(&seen.heal.instances, instance, min_instance_age)
}

pub(super) fn list_gone_servers(seen: &Observed) -> BTreeSet<String> {
    let missing = missing_servers(seen).into_iter();
    let gone = missing.filter(|(instance, _)| prove_server_gone(seen, instance).is_some());
    gone.map(|(_, name)| name.to_owned()).collect()
}

/// Checks that every server answers or is proven gone.
pub(super) fn account_for_servers(seen: &Observed) -> Result<(), Doubt> {
    heartbeat(seen).ok_or(Doubt::NoHeartbeat)?;
    let roster = stored_roster(seen).ok_or(Doubt::NoRoster)?;
    check_no_restored_copy(seen)?;
    if let Some(claim) = find_unidentified_server(seen, roster) {
        return Err(Doubt::Unidentified(claim.name.clone()));
    }

    let mut missing = missing_servers(seen).into_iter();
    if let Some((instance, name)) = missing.find(|(instance, _)| prove_server_gone(seen, instance).is_none())
    {
        let name = name.to_owned();
        return Err(match &seen.heal.instances.own {
            _ if instance.is_unidentified() => Doubt::Unidentified(name),
            Some(own) if own.scope() != instance.scope() => Doubt::Elsewhere(name),
            _ => Doubt::MayExist(name),
        });
    }
    check_silence(seen, HEARTBEAT_SILENCE)
}

/// Fails if the store also has backups of a restored copy, because only an operator knows which cluster to keep.
fn check_no_restored_copy(seen: &Observed) -> Result<(), Doubt> {
    let Some(store) = store(seen) else { return Ok(()) };
    // A restored copy has the CA of its original.
    match store.list_rivals().find(|rival| Some(&rival.ca) == store.ca()) {
        Some(copy) => Err(Doubt::RestoredCopy(copy.id.clone())),
        None => Ok(()),
    }
}

fn check_silence(seen: &Observed, needed: Duration) -> Result<(), Doubt> {
    if heartbeat_age(seen) < needed { Err(Doubt::RecentHeartbeat(needed)) } else { Ok(()) }
}

/// Checks that the cluster that wrote the heartbeat is lost, so that another one may take its place.
pub(super) fn check_loss(seen: &Observed, settings: &Settings) -> Result<(), Doubt> {
    let store = store(seen).ok_or(Doubt::NoHeartbeat)?;
    let heartbeat = store.heartbeat.as_ref().ok_or(Doubt::NoHeartbeat)?;
    // Fails if it is ambiguous which backup continues the cluster.
    store.find_latest()?;
    if store.list_all().any(|backup| heartbeat.is_long_before(backup)) {
        return Err(Doubt::OutdatedHeartbeat);
    }
    if store.roster().is_some_and(|roster| roster.is_paused) {
        return Err(Doubt::Paused);
    }
    if !needs_proof(seen, settings) {
        return check_loss_without_cloud(seen, heartbeat, settings.healing.grace);
    }

    account_for_servers(seen)?;
    let may_hold_data = |claim: &&Claim| match claim.role {
        Role::Server => claim.no_vote != Some(NoVote::Joining),
        Role::Undecided => claim.is_recovering(),
        Role::Agent => false,
        Role::Unknown => true,
    };
    match seen.live().find(may_hold_data) {
        Some(survivor) => Err(Doubt::Survivor(survivor.name.clone())),
        None => Ok(()),
    }
}

fn check_loss_without_cloud(seen: &Observed, heartbeat: &Heartbeat, grace: Duration) -> Result<(), Doubt> {
    check_no_restored_copy(seen)?;
    check_silence(seen, UNPROVEN_SILENCE)?;

    // Count only the silence that this machine has watched, because after a shared outage the servers may be booting.
    let watched_silence = seen.age(seen.watch.store_read_since).min(heartbeat.age);
    if watched_silence < grace { Err(Doubt::Unwatched(grace)) } else { Ok(()) }
}

/// How many machines would take part in a restore before this agent: all new ones, and agents with a lower identity.
pub(super) fn count_candidates_ahead(seen: &Observed, settings: &Settings) -> usize {
    list_candidates(seen, settings)
        .filter(|claim| claim.role != Role::Agent || claim.owner < seen.node.id)
        .count()
}

/// The other machines that may vote for a restored cluster.
pub(super) fn list_candidates<'a>(
    seen: &'a Observed,
    settings: &'a Settings,
) -> impl Iterator<Item = &'a Claim> {
    seen.live().filter(|claim| claim.eligible && settings.gives_vote(claim.address))
}

pub(super) fn is_view_stable(seen: &Observed) -> bool {
    seen.age(seen.watch.peers_stable_since) >= STABLE_VIEW_PERIOD
}

#[cfg(test)]
mod tests;
