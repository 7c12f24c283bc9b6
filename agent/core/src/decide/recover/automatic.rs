//! Recovers a lost etcd quorum without an operator, once the cloud confirms that the missing servers are
//! terminated. It relies on the roster: the list of servers that the cluster writes to the backup bucket.
//! One live server, the survivor, resets etcd to itself. The other live servers move their data aside and rejoin.
//! A "witness" is what one machine reports about its etcd member and its data.

use std::collections::{BTreeMap, BTreeSet};

use super::lost::{check_quorum_lost, find_newest_voter};
use super::{begin_recovery, heard, is_server_of_cluster, new_decision, own_witness, peer_witnesses};
use crate::config::{HealingMode, Settings};
use crate::decide::admission::{Operation, admit_now};
use crate::decide::loss;
use crate::decide::observed::Observed;
use crate::decide::rules::RuleResult;
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::ledger::{GivenUpServers, Record};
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

    let terminated_voters = list_voters_to_give_up(seen, certificate)?;
    if terminated_voters.is_empty() || admit_now(seen, Operation::Recover).is_err() {
        return None;
    }

    // The survivor will wait for each live server by its instance, so all of them must have one.
    let mut awaited = BTreeMap::new();
    for server in seen.live_in(certificate).filter(|claim| claim.role == Role::Server) {
        let instance = server.instance.clone()?;
        awaited.insert(instance, server.name.clone());
    }

    let reason = format!("the cloud reports {} as terminated", terminated_voters.join(", "));
    let recovery = new_decision(seen, certificate, &reason);
    let given_up = GivenUpServers {
        cluster: recovery.cluster.clone(),
        recovery: recovery.number,
        destroyed: BTreeSet::new(),
        awaited,
    };
    let record = Record { given_up: Some(given_up), ..Record::clone(&seen.record) };
    let detail = format!("recovery {}: this server survives, and {reason}", recovery.number);
    RuleResult::plan(begin_recovery(record, recovery, detail))
}

/// The terminated voters. `None` unless the quorum is proven lost, and this server has the newest data.
fn list_voters_to_give_up(seen: &Observed, certificate: &Certificate) -> Option<Vec<String>> {
    if loss::account_for_servers(seen).is_err() {
        return None;
    }
    let own = own_witness(seen);
    let others = peer_witnesses(seen, certificate);
    let voters = seen.voters();
    if find_newest_voter(&own, &voters, &others).is_none_or(|newest| newest.name != own.name) {
        return None;
    }

    // `check_quorum_lost` refuses while a silent voter might return, so it is told which cannot. They include the
    // voters that the ledger does not list yet: `account_for_servers` has shown that each is terminated, or no server.
    let terminated = loss::list_gone_servers(seen);
    let unrecorded_voters = voters.keys().filter(|name| !seen.record.voters.contains_key(*name));
    let gone_voters = terminated.iter().chain(unrecorded_voters).cloned().collect();
    let may_return = false;
    let lost = check_quorum_lost(&own, &voters, &others, &gone_voters, may_return).ok()?;
    Some(lost.silent.into_iter().filter(|name| terminated.contains(name)).collect())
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
    // Only an automatic recovery with other live servers awaits any.
    let given_up = seen.record.last_given_up()?;
    if given_up.awaited.is_empty() {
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
