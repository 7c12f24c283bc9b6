//! Recovers a lost etcd quorum without an operator, once the cloud confirms that the missing servers are
//! terminated. It relies on the roster: the list of servers that the cluster writes to the backup bucket.
//! One live server, the survivor, resets etcd to itself. The other live servers move their data aside and rejoin.
//! A "witness" is what one machine reports about its etcd member and its data.

use std::collections::BTreeSet;

use super::lost::{check_quorum_lost, find_newest_voter};
use super::{begin_recovery, heard, is_server_of_cluster, new_decision, own_witness, peer_witnesses};
use crate::config::{HealingMode, Settings};
use crate::decide::admission::{Operation, admit_now};
use crate::decide::loss;
use crate::decide::observed::Observed;
use crate::decide::rules::RuleResult;
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::ledger::GivenUpServers;
use crate::types::recovery::recovery_number;
use crate::types::{Instance, Rule, Why};

/// Begins a recovery with this server as the survivor, if it has the newest data of all live voters.
pub(super) fn recover_on_proof(
    seen: &Observed,
    settings: &Settings,
    certificate: &Certificate,
) -> Option<RuleResult> {
    let is_enabled = settings.backups.restores_automatically() && settings.healing.mode == HealingMode::Auto;
    let is_held_by_operator = seen.is_paused() || seen.k3s.stopped_by_hand;
    let may_begin = is_enabled && !is_held_by_operator;
    if !may_begin || !has_current_data(seen, certificate) || !loss::is_view_stable(seen) {
        return None;
    }

    loss::account_for_servers(seen).ok()?;
    let terminated = loss::list_gone_servers(seen);
    let own = own_witness(seen);
    let voters = seen.voters();
    let other_witnesses = peer_witnesses(seen, certificate);
    // `lost` refuses while a silent voter might return, so pass it those that cannot. That includes the voters that
    // the ledger does not list yet: `account_for_servers` has shown that each is terminated, or is no server.
    let unrecorded_voters = voters.keys().filter(|name| !seen.record.voters.contains_key(*name));
    let gone_voters = terminated.iter().chain(unrecorded_voters).cloned().collect();
    let accepts_return = false;
    let mut given_up_voters =
        check_quorum_lost(&own, &voters, &other_witnesses, &gone_voters, accepts_return).ok()?.silent;
    given_up_voters.retain(|name| terminated.contains(name));

    let has_newest_data = find_newest_voter(&own, &voters, &other_witnesses)?.name == own.name;
    if given_up_voters.is_empty() || !has_newest_data || admit_now(seen, Operation::Recover).is_err() {
        return None;
    }

    let reason = format!("the cloud reports {} as terminated", given_up_voters.join(", "));
    let recovery = new_decision(seen, certificate, &reason);
    let servers = seen.live_in(certificate).filter(|claim| claim.role == Role::Server);
    let given_up = GivenUpServers {
        cluster: recovery.cluster.clone(),
        recovery: recovery.number,
        destroyed: BTreeSet::new(),
        awaited: servers
            .map(|claim| Some((claim.instance.clone()?, claim.name.clone())))
            .collect::<Option<_>>()?,
    };

    let detail = format!("recovery {}: this server survives, and {reason}", recovery.number);
    let mut plan = begin_recovery(seen, certificate, recovery, detail);
    plan.commit.as_mut()?.given_up = Some(given_up);
    RuleResult::plan(plan)
}

/// Whether the roster lists this server, no backup is newer than its data, and nobody has
/// recovered or restored the cluster since.
fn has_current_data(seen: &Observed, certificate: &Certificate) -> bool {
    let Some(roster) = loss::stored_roster(seen) else { return false };
    let is_listed =
        seen.heal.instances.own.as_ref().is_some_and(|instance| roster.servers.contains_key(instance));
    let recovery = recovery_number(seen.record.recovery.as_ref());

    is_server_of_cluster(seen, certificate)
        && seen.k3s.server_data.yes().is_some()
        && is_listed
        && loss::find_newer_backup(seen).is_none()
        && roster.cluster == certificate.cluster_id
        && roster.recovery == recovery
        && heard::highest_recovery_number(seen, certificate) == recovery
        && seen.heard().all(|claim| claim.era <= certificate.era)
}

/// Why the survivor must not reset etcd yet, or at all. Before the other servers moved their data aside, they may
/// have written a roster without the survivor. Machines that cannot reach the survivor would then consider every
/// server lost, and restore a backup as a second cluster.
pub(super) fn find_roster_obstacle(seen: &Observed) -> Option<Why> {
    if seen.record.last_given_up()?.awaited.is_empty() {
        return None;
    }

    let Some((roster, own_instance)) = loss::stored_roster(seen).zip(seen.heal.instances.own.as_ref()) else {
        let detail = "Muster cannot tell whether the bucket still lists this server";
        let next = "continues when the bucket and the cloud answer";
        return Some(Why::new(Rule::RecoveryWaitsForFence, detail, next));
    };
    if roster.servers.contains_key(own_instance) {
        return None;
    }

    let detail = "the bucket shows that this server was removed from the cluster, so its data is out of date";
    let next = "terminate this machine; the others then restore the newest backup";
    Some(Why::new(Rule::RecoveryRefused, detail, next))
}

/// A server that was live when the recovery began, and could still continue the old cluster. The survivor waits until
/// it is terminated, or reports that its old etcd member cannot start (`fenced`). Being unreachable is not enough.
pub(super) fn awaited_server(seen: &Observed) -> Option<&str> {
    let recovery = seen.record.recovery.as_ref()?;
    let is_fenced_for_recovery = |claim: &Claim| {
        claim.fenced && claim.recovery.as_ref().is_some_and(|theirs| theirs.is_same_decision(recovery))
    };
    let cannot_return = |instance: &Instance| {
        seen.heal.instances.is_terminated(instance)
            || seen
                .heard()
                .any(|claim| claim.instance.as_ref() == Some(instance) && is_fenced_for_recovery(claim))
    };

    let mut awaited = seen.record.last_given_up()?.awaited.iter();
    awaited.find(|(instance, _)| !cannot_return(instance)).map(|(_, name)| name.as_str())
}
