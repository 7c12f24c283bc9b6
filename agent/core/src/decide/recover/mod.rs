//! Recovers from a lost etcd quorum. A recovery is a numbered decision that one server, the survivor, continues
//! the cluster alone. The survivor carries it out in steps that resume after a crash. Other machines learn of it
//! from claims. If two clusters result, the operator keeps one, and `muster fold` moves the other's machines into it.
//!
//! ```text
//!  request --> ledger: decision, Recovering(Fencing) --> every live server gave up its data
//!          --> Resetting --> Starting --> Member
//!  claims with a higher number --> ledger: decision; servers from before it: Discarding
//!          --> join as new nodes
//! ```

mod automatic;
mod fold;
mod heard;
pub mod lost;
mod survivor;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::heal::quorum::majority;
use super::observed::Observed;
use super::parked;
use super::plan::{Act, FAST_TICK, Plan, WAITING_TICK, acts, commits, waits};
use super::rules::RuleResult;
use super::view::{has_begun_joining, has_data_in_use};
pub use lost::{FoldRequest, RecoverRequest, RecoveryPreview, ResetSeen, RestoreSeen};
use lost::{Lost, NotLost, Witness, check_quorum_lost, find_newest_voter, find_readdressed_voters};

use crate::config::Settings;
use crate::decide::admission::{Operation, admit_now};
use crate::founding::Certificate;
use crate::gossip::{Claim, NoVote, Role};
use crate::ledger::{Data, GivenUpServers, Record, RecoveryStep};
use crate::types::recovery::{MAX_REASON_CHARS, recovery_number};
use crate::types::{Known, Phase, Recovery, Rule, Why};

/// How long Muster must listen to gossip before it considers a machine silent.
const LISTEN_PERIOD: Duration = Duration::from_secs(15);

const REFUSAL_ADVICE: &str = "nothing was changed; the request expires after 5 minutes";

/// A rule returns a plan that acts, a note that is only displayed, or `None` if it does not apply.
type RecoveryRule = fn(&Observed, &Certificate) -> Option<RuleResult>;

/// These rules also apply on a parked machine, which must not keep serving an abandoned cluster. The first wins.
const URGENT: &[RecoveryRule] = &[
    // An operator's choice between two clusters takes precedence over other machines' announcements.
    |seen, certificate| fold::decide(seen, certificate).filter(RuleResult::is_plan),
    keep_cluster_on_request,
    // Follow a recovery that another machine announces.
    |seen, certificate| heard::judge_announced_recoveries(seen, certificate).filter(RuleResult::is_plan),
    // A plan for `muster fold` was taken above, so this can only return a refusal.
    fold::decide,
];

/// The rest, unless the machine is parked. A recovery that has begun is finished before another one begins.
const RECOVERING: &[RecoveryRule] = &[
    survivor::survives,
    recover_on_request,
    recover_readdressed_only_voter,
    // `URGENT` has already taken any plan of the next rule, so the remaining rules only return notes.
    heard::judge_announced_recoveries,
    heard::report_dispute,
    |seen, _| seen.heal.requests.unreadable_request.clone().map(RuleResult::Note),
];

pub(super) fn decide(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let certificate = seen.record.certificate.as_ref()?;
    if seen.record.cluster != settings.cluster || matches!(seen.record.data, Data::Discarding { .. }) {
        return None;
    }
    let apply_first = |rules: &[RecoveryRule]| rules.iter().find_map(|rule| rule(seen, certificate));
    if let Some(urgent) = apply_first(URGENT) {
        return Some(urgent);
    }

    let recovering =
        apply_first(RECOVERING).or_else(|| automatic::recover_on_proof(seen, settings, certificate))?;
    let is_parked = parked::decide(seen, settings).is_some();
    if is_parked { None } else { Some(recovering) }
}

/// The operator's `muster recover` request, unless another decision was made since.
fn request(seen: &Observed) -> Option<&RecoverRequest> {
    let known = recovery_number(seen.record.recovery.as_ref());
    seen.heal.requests.recover.as_ref().filter(|request| request.after == known)
}

/// The outlook for a recovery by this server now; `None` if this machine is not a server of the cluster.
pub fn preview_recovery(seen: &Observed) -> Option<RecoveryPreview> {
    let certificate =
        seen.record.certificate.as_ref().filter(|certificate| is_server_of_cluster(seen, certificate))?;
    if seen.k3s.votes() {
        return Some(RecoveryPreview { against: Some(NotLost::OwnVotes), ..RecoveryPreview::default() });
    }
    Some(RecoveryPreview::of(&own_witness(seen), &seen.voters(), &peer_witnesses(seen, certificate)))
}

fn is_server_of_cluster(seen: &Observed, certificate: &Certificate) -> bool {
    matches!(&seen.record.data, Data::Member { role: Role::Server, cluster } if *cluster == certificate.cluster_id)
}

fn refused(cause: String) -> Option<RuleResult> {
    RuleResult::note(Why::new(Rule::RecoveryRefused, cause, REFUSAL_ADVICE))
}

fn refuse_other_survivor(seen: &Observed, request: &RecoverRequest) -> Option<RuleResult> {
    let named = &request.survivor;
    if *named == seen.node.name {
        return None;
    }
    refused(format!("--survivor names {named}, and this machine is {}", seen.node.name))
}

/// A new recovery decision, with this server as the survivor.
fn new_decision(seen: &Observed, certificate: &Certificate, reason: &str) -> Recovery {
    Recovery {
        number: heard::highest_recovery_number(seen, certificate).saturating_add(1),
        cluster: certificate.cluster_id.clone(),
        survivor: seen.node.id.clone(),
        name: seen.node.name.clone(),
        reason: reason.chars().take(MAX_REASON_CHARS).collect(),
        keeps: false,
        restores: None,
        // The ledger signs it as it is written.
        signature: String::new(),
    }
}

/// Handles `muster recover` on a server that still has a quorum, after another server has announced a recovery. It
/// keeps the cluster that serves here, and voids that recovery, so that no machine gives up data for it.
fn keep_cluster_on_request(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let request = request(seen)?;
    if !is_server_of_cluster(seen, certificate) || !seen.k3s.votes() {
        return None;
    }
    // An order to go back to a backup overrules the other decision by itself.
    if request.restores.is_some() {
        return None;
    }
    let conflicting = heard::find_conflicting_recovery(seen, certificate)?;
    if let Some(refusal) = refuse_other_survivor(seen, request) {
        return Some(refusal);
    }
    let recovery = Recovery { keeps: true, ..new_decision(seen, certificate, &request.reason) };
    let detail = format!(
        "recovery {} of {} is void: the cluster that runs here stays",
        conflicting.number, conflicting.name
    );
    let next = format!("on every machine of the other cluster: muster fold --into {} --yes", seen.node.name);
    let record = Record { recovery: Some(recovery), ..Record::clone(&seen.record) };
    RuleResult::plan(commits(Phase::Serving, Why::new(Rule::ClusterKept, detail, next), record))
}

/// Whether another server holds data of this cluster, or has begun to join it. The local list of voters is not
/// enough, because a disk that was copied before that join lists only its own member.
fn has_other_server(seen: &Observed, certificate: &Certificate) -> bool {
    let shares =
        |claim: &Claim| claim.role == Role::Server && (has_data_in_use(claim) || has_begun_joining(claim));
    seen.claims_in_cluster(certificate).any(|(claim, _)| shares(claim))
}

/// Probes this machine's old address, `old_address`, and parks if the cluster still serves there: this machine may be a
/// copy of the original. No probe is needed if a live peer has that address now.
pub(super) fn check_for_copy(
    seen: &Observed,
    certificate: &Certificate,
    old_address: IpAddr,
    rule: Rule,
    detail: &str,
) -> Option<Plan> {
    if seen.live().any(|claim| claim.address == old_address) {
        return None;
    }
    match seen.ca_checks.get(&old_address) {
        None => {
            let why =
                Why::new(rule, detail.to_owned(), "asks the old address first: this disk may be a copy");
            Some(acts(Phase::Degraded, why, vec![Act::Check { address: old_address }], FAST_TICK))
        }
        Some(Known::Yes(ca)) if *ca == certificate.ca_hash => {
            let new_address = seen.node.address;
            let detail = format!(
                "this cluster runs at {old_address}, and this machine, at {new_address}, has its data, too: one of them is a copy"
            );
            let next = "if this machine is the copy, make it a new node: muster reset. If the other one is, \
                        power it off, and this one continues by itself";
            Some(waits(Phase::Parked, Why::new(Rule::IdentityCloned, detail, next), WAITING_TICK))
        }
        Some(_) => None,
    }
}

/// Begins a recovery when the cluster's only voter has a new address. Its etcd must be updated, and no operator is
/// needed because no other machine's data can be lost.
fn recover_readdressed_only_voter(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let voters = &*seen.voters();
    let is_only_voter =
        voters.len() == 1 && is_server_of_cluster(seen, certificate) && seen.k3s.server_data.yes().is_some();
    let has_listened = seen.age(seen.watch.muster_started_at) >= LISTEN_PERIOD;
    let is_only_server = is_only_voter && has_listened && !has_other_server(seen, certificate);
    // An etcd at a new address cannot take part in its cluster, just as a removed member cannot.
    if !is_only_server || !seen.seems_removed() {
        return None;
    }
    let own = own_witness(seen);
    let others = peer_witnesses(seen, certificate);
    let (old_address, new_address) =
        *find_readdressed_voters(&own, voters, &others).get(own.name.as_str())?;
    // The check that the quorum is lost must pass without any declaration by an operator.
    let destroyed = Default::default();
    let may_return = false;
    if check_quorum_lost(&own, voters, &others, &destroyed, may_return).is_err() {
        return None;
    }
    if let Err(refusal) = admit_now(seen, Operation::Recover) {
        return refused(refusal.to_string());
    }

    let reason = format!("its address was {old_address} and is {new_address}");
    let detail = format!("the address of the only server was {old_address} and is {new_address}");
    if let Some(plan) = check_for_copy(seen, certificate, old_address, Rule::RecoveryWaitsForGossip, &detail)
    {
        return RuleResult::plan(plan);
    }
    let recovery = new_decision(seen, certificate, &reason);
    RuleResult::plan(begin_recovery(Record::clone(&seen.record), recovery, detail))
}

fn recover_on_request(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let request = request(seen)?;
    if let Some(refusal) = refuse_other_survivor(seen, request) {
        return Some(refusal);
    }
    if let Known::Unknown(unread) = &seen.k3s.server_data {
        return refused(format!("{} cannot be read: {}", unread.what, unread.cause));
    }
    if !is_server_of_cluster(seen, certificate) || seen.k3s.server_data.is_absent() {
        return refused("this machine holds no data of a server that was a member".to_owned());
    }
    if let Err(refusal) = admit_now(seen, Operation::Recover) {
        return refused(refusal.to_string());
    }
    match &request.restores {
        Some(backup) => recover_from_backup(seen, certificate, request, backup),
        None => recover_from_own_data(seen, certificate, request),
    }
}

/// Begins the requested restore, unless the cluster has removed this server. k3s does not start next to etcd's
/// tombstone, so the other servers would give up their data for a server that never serves.
fn recover_from_backup(
    seen: &Observed,
    certificate: &Certificate,
    request: &RecoverRequest,
    backup: &str,
) -> Option<RuleResult> {
    match &seen.heal.own.tombstone {
        Known::Absent => {}
        Known::Yes(()) => {
            return refused("the cluster has removed this server: restore on another one".to_owned());
        }
        Known::Unknown(unread) => return refused(format!("this server may have been removed: {unread}")),
    }

    let recovery =
        Recovery { restores: Some(backup.to_owned()), ..new_decision(seen, certificate, &request.reason) };
    let detail =
        format!("recovery {}: the cluster goes back to backup {backup}, on this server", recovery.number);
    RuleResult::plan(begin_recovery(Record::clone(&seen.record), recovery, detail))
}

/// Begins the requested recovery if the quorum is lost, and gives up the other voters.
fn recover_from_own_data(
    seen: &Observed,
    certificate: &Certificate,
    request: &RecoverRequest,
) -> Option<RuleResult> {
    let own = own_witness(seen);
    let others = peer_witnesses(seen, certificate);
    let Lost { silent, living } =
        match check_quorum_lost(&own, &seen.voters(), &others, &request.destroyed, request.may_return) {
            Ok(lost) => lost,
            Err(reason) => return refused(reason.to_string()),
        };
    if seen.age(seen.watch.muster_started_at) < LISTEN_PERIOD {
        let next = format!("continues when Muster has listened for {} s", LISTEN_PERIOD.as_secs());
        let detail = "it is not known yet which servers are unreachable";
        return RuleResult::note(Why::new(Rule::RecoveryWaitsForGossip, detail, next));
    }
    let recovery = new_decision(seen, certificate, &request.reason);
    let given_up_names: Vec<String> = silent.into_iter().chain(living).collect();
    let detail = format!(
        "recovery {}: this server survives, {} given up",
        recovery.number,
        if given_up_names.is_empty() { "the others are".to_owned() } else { given_up_names.join(", ") }
    );
    let destroyed = seen.record.peers.iter().filter(|(_, peer)| request.destroyed.contains(&peer.name));
    let given_up = GivenUpServers {
        cluster: recovery.cluster.clone(),
        recovery: recovery.number,
        destroyed: destroyed.map(|(id, _)| id.clone()).collect(),
        awaited: Default::default(),
    };
    let record = Record { given_up: Some(given_up), ..Record::clone(&seen.record) };
    RuleResult::plan(begin_recovery(record, recovery, detail))
}

/// The plan that adds the decision and its first step to the ledger `next`, and writes that.
fn begin_recovery(mut next: Record, recovery: Recovery, detail: String) -> Plan {
    next.data = Data::Recovering {
        cluster: recovery.cluster.clone(),
        number: recovery.number,
        attempt: 1,
        step: RecoveryStep::Fencing,
    };
    next.recovery = Some(recovery);
    let then = "k3s stops here. Every other live server first moves its data aside";
    commits(Phase::Degraded, Why::new(Rule::Recovering, detail, then), next)
}

/// A `Witness` has the facts about one machine that show whether the quorum is lost.
fn own_witness(seen: &Observed) -> Witness {
    Witness {
        name: seen.node.name.clone(),
        address: seen.node.address,
        live: true,
        could_vote: !seen.is_removed(),
        never_votes_again: seen.is_removed() || super::damage::describe_etcd_damage(seen).is_some(),
        is_damaged: false,
        votes: seen.k3s.votes(),
        log_end: seen.heal.own.log,
    }
}

fn peer_witnesses(seen: &Observed, certificate: &Certificate) -> Vec<Witness> {
    seen.claims_in_cluster(certificate)
        .map(|(claim, live)| Witness {
            name: claim.name.clone(),
            address: claim.address,
            live,
            could_vote: claim.could_vote(),
            never_votes_again: claim.role == Role::Agent
                || matches!(claim.no_vote, Some(NoVote::Removed | NoVote::Damaged)),
            is_damaged: claim.no_vote == Some(NoVote::Damaged),
            votes: claim.voter == Some(true),
            log_end: claim.log,
        })
        .collect()
}

/// Reports that too many servers changed their address for etcd to find a majority, and what to do.
pub(super) fn report_changed_addresses(seen: &Observed, certificate: &Certificate) -> Option<Why> {
    let own = own_witness(seen);
    let voters = &*seen.voters();
    let others = peer_witnesses(seen, certificate);
    let moved = find_readdressed_voters(&own, voters, &others);
    // A voting server may still reach the others over its outgoing connections.
    let serves = others.iter().any(|other| other.live && other.votes) || own.votes;
    let unmoved_count = voters.len() - moved.len();
    if voters.len() < 2 || serves || unmoved_count >= majority(voters.len()) {
        return None;
    }
    let list =
        Vec::from_iter(moved.iter().map(|(name, (old, new))| format!("{name} was {old} and is {new}")));
    let who = if moved.len() == voters.len() {
        "All servers have new addresses".to_owned()
    } else {
        format!("{} of {} servers have new addresses", moved.len(), voters.len())
    };
    let detail = format!("{who}, and etcd looks for them at the old ones: {}", list.join(", "));
    let next = format!(
        "give them their old addresses back, or keep the new ones: {}",
        advise_on_keeping_addresses(&own, voters, &others)
    );
    Some(Why::new(Rule::ServersRenumbered, detail, next))
}

/// How the operator can keep the new addresses: by a recovery on the server with the newest data.
fn advise_on_keeping_addresses(
    own: &Witness,
    voters: &BTreeMap<String, IpAddr>,
    others: &[Witness],
) -> String {
    let is_live_server =
        |name: &str| others.iter().any(|peer| peer.live && peer.could_vote && peer.name == name);
    let is_silent = |name: &&str| *name != own.name && !is_live_server(name);
    let silent: Vec<&str> = voters.keys().map(String::as_str).filter(is_silent).collect();
    if !silent.is_empty() {
        let names = silent.join(", ");
        return format!(
            "start {names} first; if that is impossible, muster recover shows what is lost without them"
        );
    }

    let Some(newest) = find_newest_voter(own, voters, others) else {
        return "muster recover shows on each server how new its data is; then run it on the newest"
            .to_owned();
    };
    let place = if newest.name == own.name { "here".to_owned() } else { format!("on {}", newest.name) };
    format!("{place}, where the newest data is, muster recover --survivor {} --yes", newest.name)
}
