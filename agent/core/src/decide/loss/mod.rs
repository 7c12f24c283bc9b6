//! Proves, without a person, that a cluster's servers are lost.
//!
//! The invariant: Muster recovers or restores only when every server in the store's [`Roster`] either answers,
//! or is reported as terminated under the instance ID that it had recorded. A server that is only silent may
//! serve behind a broken network.

mod advice;
mod roster;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) use advice::explain;
pub use roster::build_roster;

use super::observed::Observed;
use crate::backup::Roster;
use crate::config::Settings;
use crate::config::discovery::CloudSettings;
use crate::gossip::{Claim, NoVote, Role};
use crate::types::{Datastore, Fate, Instance};

/// Servers write a heartbeat every minute, so a server that the roster lacks would have replaced it by then.
const HEARTBEAT_SILENCE: Duration = Duration::from_secs(90);
/// AWS lists a terminated instance for about an hour. A group may return from zero much later, so after this
/// silence an empty answer is enough for a restore. It is never enough for a recovery.
const UNLISTED_SILENCE: Duration = Duration::from_secs(15 * 60);
/// How long the same machines must have answered. The first claim of a machine may not show its data.
const STABLE_VIEW_PERIOD: Duration = Duration::from_secs(15);

/// Why a loss is not proven.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Doubt {
    #[error("the store has no instance IDs of this cluster's servers")]
    NoRoster,
    #[error("{0} does not answer, and its cloud does not report it as terminated")]
    MayExist(String),
    #[error("a server has written to the store in the last {} s", HEARTBEAT_SILENCE.as_secs())]
    RecentHeartbeat,
}

/// The store's roster, unless it is of another cluster than this machine's.
pub(super) fn stored_roster(seen: &Observed) -> Option<&Roster> {
    let roster = seen.permission.heartbeat.as_ref()?.roster.as_ref()?;
    let is_ours = seen.record.certificate.as_ref().is_none_or(|own| own.cluster_id == roster.cluster);
    (is_ours && seen.datastore() == Datastore::Etcd).then_some(roster)
}

/// Whether this machine's cloud is responsible for the servers. Their silence is then no reason to restore: one
/// of them may recover the cluster.
pub(super) fn needs_proof(seen: &Observed, settings: &Settings) -> bool {
    let Some(roster) = stored_roster(seen) else { return false };
    match &seen.heal.instances.own {
        Some(own) => roster.servers.keys().any(|server| server.scope() == own.scope()),
        None => settings.discovery.clouds.iter().any(CloudSettings::looks_up_instances),
    }
}

/// The servers that may hold data and do not answer, with their names.
pub(super) fn missing_servers(seen: &Observed) -> BTreeMap<&Instance, &str> {
    let Some(roster) = stored_roster(seen) else { return BTreeMap::new() };
    let listed = roster.servers.iter().map(|(instance, name)| (instance, name.as_str()));

    // A server may have joined while the store was unreachable.
    let may_be_newer = |claim: &&Claim| {
        claim.role == Role::Server
            && claim.is_of(&roster.cluster)
            && seen.age(seen.silent_since(claim)) <= heartbeat_age(seen) + HEARTBEAT_SILENCE
    };
    let heard =
        seen.heard().filter(may_be_newer).filter_map(|claim| Some((claim.instance.as_ref()?, &*claim.name)));

    let answers = |instance: &Instance| {
        seen.heal.instances.own.as_ref() == Some(instance)
            || seen.live().any(|claim| claim.instance.as_ref() == Some(instance))
    };
    listed.chain(heard).filter(|(instance, _)| !answers(instance)).collect()
}

fn heartbeat_age(seen: &Observed) -> Duration {
    seen.permission.heartbeat.as_ref().map_or(Duration::ZERO, |heartbeat| heartbeat.age)
}

/// Checks that every server answers or is terminated. Returns the names of the terminated ones.
pub(super) fn account_for_servers(seen: &Observed) -> Result<BTreeSet<String>, Doubt> {
    let roster = stored_roster(seen).ok_or(Doubt::NoRoster)?;
    let silence = heartbeat_age(seen);
    let accepts_unlisted = silence >= UNLISTED_SILENCE && !seen.record.is_member_server();

    let mut terminated = BTreeSet::new();
    for (instance, name) in missing_servers(seen) {
        let fate = seen.heal.instances.fates.get(instance);
        let has_ended = match fate {
            Some(Fate::Terminated) => true,
            Some(Fate::Unlisted) => accepts_unlisted || !roster.servers.contains_key(instance),
            Some(Fate::Exists) | None => false,
        };
        if !has_ended {
            return Err(Doubt::MayExist(name.to_owned()));
        }
        if fate == Some(&Fate::Terminated) {
            terminated.insert(name.to_owned());
        }
    }

    if silence < HEARTBEAT_SILENCE {
        return Err(Doubt::RecentHeartbeat);
    }
    Ok(terminated)
}

/// Whether no other machine can have the cluster's data any more.
pub(super) fn is_cluster_lost(seen: &Observed) -> bool {
    let may_hold_data = |claim: &Claim| match claim.role {
        Role::Server => claim.no_vote != Some(NoVote::Joining),
        Role::Undecided => claim.is_recovering(),
        Role::Agent => false,
        Role::Unknown => true,
    };
    account_for_servers(seen).is_ok() && !seen.live().any(may_hold_data)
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
    seen.age(seen.watch.settled_since) >= STABLE_VIEW_PERIOD
}

#[cfg(test)]
mod tests;
