//! How a server finds out that etcd has removed its member, and when it then discards its data and rejoins.
//! The local signs of a removal are a message in k3s's log, etcd's tombstone or log, and a long time without a vote.

use std::net::IpAddr;
use std::time::Duration;

use crate::decide::heal::quorum::{majority, voters};
use crate::decide::heal::quorum_lost;
use crate::decide::observed::Observed;
use crate::decide::plan::{
    Act, Plan, RepairCause, WAITING_TICK, acts, ask_members, plan_discard_data, waits,
};
use crate::decide::rules::{Case, RuleResult};
use crate::decide::{damage, recover};
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::ledger::Record;
use crate::types::{Datastore, Known, MemberSeen, Phase, Rule, Why};

/// How long k3s must report the removal without a break. A fetched member list can be seconds old, and a
/// member that was just added also reports a removal until etcd has written its name into the list.
const REMOVAL_NOTICE_PERIOD: Duration = Duration::from_secs(10);

/// Asks a working server for etcd's members, if this server has long run without a vote. `seen.members` holds the
/// answer only while it is recent.
pub(in crate::decide) fn ask_members_if_voteless(seen: &Observed, certificate: &Certificate) -> Option<Act> {
    let needs_list = seen.is_voteless() && seen.members.yes().is_none();
    if seen.datastore() == Datastore::Database || !needs_list {
        return None;
    }
    Some(ask_members(seen.find_join_server(certificate)?, certificate))
}

/// Plans for a server, or a machine that joins as one, whose member may have been removed. `None` if it was not.
///
/// A removed member resets itself to a new node once a working server with the certificate's CA has returned
/// a member list without it. A machine whose address changed does the same: the cluster still lists its
/// member at the old address.
pub(in crate::decide) fn handle_removal(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    if !case.is_server() || seen.datastore() == Datastore::Database {
        // An agent has no etcd member, and neither has a server on an external database.
        return None;
    }
    if let Some(why) = recover::report_changed_addresses(seen, certificate) {
        // Most voters have new addresses. Keep k3s running, because this server may be one that etcd still reaches.
        let start = seen.is_stopped(Role::Server).then_some(Act::Start { role: Role::Server });
        return RuleResult::plan(acts(Phase::Degraded, why, start, WAITING_TICK));
    }

    let has_new_address =
        seen.record.voters.get(&seen.node.name).is_some_and(|address| *address != seen.node.address);
    // A member whose address changed may vote over its outgoing connections, but its API never serves.
    let is_healthy = seen.k3s.votes() && (!has_new_address || seen.k3s.api == Known::Yes(true));
    if is_healthy {
        return None;
    }

    let working_server = seen.find_join_server(certificate);
    let has_member_list = working_server.is_some() && seen.members.yes().is_some();
    let notice = seen.k3s.removal_notice();
    let symptom: &str = if let Some(notice) = &notice {
        &notice.detail
    } else if has_new_address {
        "its address has changed since it joined etcd"
    } else if seen.is_removed() {
        "its etcd has recorded its removal"
    } else if seen.is_voteless() && has_member_list {
        // The missing vote alone is a weak sign, so it counts only once `ask_members_if_voteless` has got a list.
        "its etcd runs, but is not a voting member"
    } else {
        return None;
    };

    let Some(server) = working_server else { return RuleResult::plan(wait_for_server(seen, symptom)) };
    let has_other_sign = has_new_address || seen.is_removed() || seen.is_voteless();
    judge_by_list(case, server, symptom, has_other_sign).map(RuleResult::Plan)
}

fn wait_for_server(seen: &Observed, symptom: &str) -> Plan {
    let detail = format!("{symptom}; no working server can be asked");
    let next =
        advise_on_servers(seen).unwrap_or("continues when one answers: its member list decides".into());
    let mut plan = waits(Phase::Degraded, Why::new(Rule::RemovalUnverified, detail, next), WAITING_TICK);

    // A lost quorum would explain why no server works, so report it first. But a removed server
    // cannot judge the quorum, because its list of voters is old.
    if !seen.is_removed()
        && let Some(why) = quorum_lost(seen)
    {
        plan.why.insert(0, why);
    }
    plan
}

/// Advises which server to start. Servers that power off together shrink etcd to one member, and only that one can
/// bring the cluster back.
fn advise_on_servers(seen: &Observed) -> Option<String> {
    if !seen.is_removed() || seen.other_servers().any(Claim::could_vote) {
        return None;
    }

    let is_off = |name: &&str| *name != seen.node.name && seen.live().all(|claim| claim.name != *name);
    let off: Vec<&str> = seen.record.voters.keys().map(String::as_str).filter(is_off).collect();
    match off[..] {
        [] => None,
        [last] => Some(format!("start {last}: it was the last server, and has the cluster's data")),
        _ => Some(format!("start {}: the cluster's data is on the server that left last", off.join(" and "))),
    }
}

/// Decides by the members that `server` lists. If k3s's log is the only local sign, it must report the removal for
/// `REMOVAL_NOTICE_PERIOD`.
fn judge_by_list(case: &Case<'_>, server: &Claim, symptom: &str, has_other_sign: bool) -> Option<Plan> {
    let seen = case.seen;
    let ask_again = |detail: String| Some(ask_for_list(case, server, detail));
    let Known::Yes(members) = &seen.members else {
        return ask_again(format!("{symptom}; asking {} for the cluster's members", server.name));
    };
    let voter_count = voters(members).count();
    if voter_count == 0 {
        return ask_again(format!("{symptom}; {} lists no voters", server.name));
    }

    let has_notice_lasted =
        seen.watch.removal_reported_since.is_some_and(|since| seen.age(since) >= REMOVAL_NOTICE_PERIOD);
    match members.iter().find(|member| seen.is_own_member(member)) {
        None if !has_other_sign && !has_notice_lasted => {
            ask_again(format!("{symptom}; {} lists {}", server.name, list_names(members)))
        }
        None => {
            let names = list_names(members);
            let reason = format!("the cluster has removed this member, and {} lists {names}", server.name);
            Some(plan_rejoin(case, reason))
        }
        Some(&MemberSeen { address: Some(old_address), .. }) if old_address != seen.node.address => {
            Some(handle_changed_address(case, server, symptom, old_address, voter_count))
        }
        // It is listed at its address, so k3s keeps trying and the plan shows k3s's messages.
        Some(_) => None,
    }
}

/// Plans for a server that is listed at an old address. It may still vote, so it gives up its data only if the
/// other voters are a majority without it.
fn handle_changed_address(
    case: &Case<'_>,
    server: &Claim,
    symptom: &str,
    old_address: IpAddr,
    voter_count: usize,
) -> Plan {
    let Case { seen, certificate, .. } = *case;
    let mut others = seen.live_voter_names(certificate);
    others.remove(&seen.node.name);
    if others.len() < majority(voter_count) {
        let detail = format!("{symptom}; {} of {voter_count} voters live without it", others.len());
        return ask_for_list(case, server, detail);
    }

    let detail = format!(
        "the cluster knows this member at {old_address}, and its address is {} now",
        seen.node.address
    );
    // If the cluster still serves at the old address, this machine may be a clone of that server, and parks.
    if let Some(plan) =
        recover::check_for_copy(seen, certificate, old_address, Rule::RemovalUnverified, &detail)
    {
        return plan;
    }
    // Gossip may count a voter that has just stopped as live. So require a list that has come since the last tick,
    // which proves that the other voters have a quorum now.
    if !seen.members_are_fresh {
        let detail = format!("{detail}; asking {} once more", server.name);
        return Plan { wake: Duration::ZERO, ..ask_for_list(case, server, detail) };
    }
    plan_rejoin(case, detail)
}

fn ask_for_list(case: &Case<'_>, server: &Claim, detail: String) -> Plan {
    let next = "its member list decides whether this machine joins as a new node";
    let why = Why::new(Rule::RemovalUnverified, detail, next);
    acts(Phase::Degraded, why, [ask_members(server, case.certificate)], WAITING_TICK)
}

/// Moves this server's data aside, so that it joins as a new node.
fn plan_rejoin(case: &Case<'_>, reason: String) -> Plan {
    let Case { seen, settings, certificate, .. } = *case;
    // A machine that has long failed to serve would fail again as a server, and block a spare's promotion. So it
    // rejoins as an agent. `gave_up` records that, as the number of the directory to which its data is moved.
    let has_spare = seen.live_in(certificate).any(Claim::is_spare);
    if has_spare && damage::fails_to_serve(seen, settings) {
        let record =
            Record { gave_up: Some(seen.record.next_discard_number()), ..Record::clone(&seen.record) };
        let then = "its data is moved aside, not deleted. It joins as an agent, and a spare takes its place";
        let plan = plan_discard_data(&record, Rule::Rejoining, reason, then);
        return damage::add_repair_step(case, RepairCause::NotWorking, plan);
    }
    let then = "its data is moved aside, not deleted, and it joins as a new node";
    plan_discard_data(&seen.record, Rule::Rejoining, reason, then)
}

fn list_names(members: &[MemberSeen]) -> String {
    members.iter().map(|member| member.node.as_str()).collect::<Vec<_>>().join(", ")
}
