//! How a server finds out that etcd has removed its member, and when it then discards its data and rejoins.
//! The local signs of a removal are a message in k3s's log, etcd's tombstone file, and a long time without a vote.

use std::time::Duration;

use crate::decide::heal::quorum::{majority, voters};
use crate::decide::heal::quorum_lost;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, RepairCause, WAITING_TICK, acts, ask_members, plan_discard_data, waits};
use crate::decide::rules::{Case, RuleResult};
use crate::decide::{damage, recover};
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::ledger::Record;
use crate::types::{Datastore, Known, Phase, Rule, Why};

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
    let notice = seen.k3s.removal_notice();
    let has_tombstone = seen.has_tombstone();
    let has_new_address =
        seen.record.voters.get(&seen.node.name).is_some_and(|address| *address != seen.node.address);
    // A member whose address changed may vote over its outgoing connections, but its API never serves.
    let is_healthy = seen.k3s.votes() && (!has_new_address || seen.k3s.api == Known::Yes(true));
    let is_voteless = seen.is_voteless();
    let has_strong_sign = notice.is_some() || has_tombstone || has_new_address;
    let has_any_sign = has_strong_sign || is_voteless;
    if is_healthy || !has_any_sign {
        return None;
    }
    let local_sign = match (has_new_address, has_tombstone) {
        (true, _) => "its address is not the one under which it voted",
        (false, true) => "its etcd left a tombstone",
        (false, false) => "its etcd runs and does not vote",
    };
    let symptom = notice.as_ref().map_or(local_sign, |why| &*why.detail);
    // The missing vote alone is too weak a sign. Stay a member until `ask_members_if_voteless` has got a list.
    let has_member_list = seen.members.yes().is_some() && seen.find_join_server(certificate).is_some();
    if !has_strong_sign && !has_member_list {
        return None;
    }
    let Some(server) = seen.find_join_server(certificate) else {
        let detail = format!("{symptom}; no working server can be asked");
        let next =
            advise_on_servers(seen).unwrap_or("continues when one answers: its member list decides".into());
        let mut plan = waits(Phase::Degraded, Why::new(Rule::RemovalUnverified, detail, next), WAITING_TICK);
        // A lost quorum would explain why no server works, so report it first. But a server with a tombstone was
        // removed, and cannot judge the quorum, because its list of voters is old.
        if !has_tombstone {
            plan.why.splice(0..0, quorum_lost(seen));
        }
        return RuleResult::plan(plan);
    };
    let has_other_sign = has_tombstone || has_new_address || is_voteless;
    judge_by_list(case, server, symptom, has_other_sign)
}

/// Advises which server to start. Servers that power off together shrink etcd to one member, and only that one can
/// bring the cluster back.
fn advise_on_servers(seen: &Observed) -> Option<String> {
    let is_off = |name: &&str| *name != seen.node.name && seen.live().all(|claim| claim.name != *name);
    let off: Vec<&str> = seen.record.voters.keys().map(String::as_str).filter(is_off).collect();
    if !seen.has_tombstone() || seen.other_servers().any(Claim::could_vote) {
        return None;
    }

    match off[..] {
        [] => None,
        [last] => Some(format!("start {last}: it was the last server, and has the cluster's data")),
        _ => Some(format!("start {}: the cluster's data is on the server that left last", off.join(" and "))),
    }
}

/// Decides by the members that `server` lists. If k3s's log is the only local sign, it must report the removal for
/// `REMOVAL_NOTICE_PERIOD`.
fn judge_by_list(case: &Case<'_>, server: &Claim, symptom: &str, has_other_sign: bool) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    let ask = ask_members(server, certificate);
    let ask_again_after = |wake: Duration, detail: String| {
        let next = "its member list decides whether this machine joins as a new node";
        let why = Why::new(Rule::RemovalUnverified, detail, next);
        RuleResult::plan(acts(Phase::Degraded, why, vec![ask.clone()], wake))
    };
    let ask_again = |detail: String| ask_again_after(WAITING_TICK, detail);
    let Known::Yes(members) = &seen.members else {
        return ask_again(format!("{symptom}; asking {} for the cluster's members", server.name));
    };
    if voters(members).next().is_none() {
        return ask_again(format!("{symptom}; {} lists no voters", server.name));
    }
    let has_notice_lasted =
        seen.watch.removal_reported_since.is_some_and(|since| seen.age(since) >= REMOVAL_NOTICE_PERIOD);
    let reason = match members.iter().find(|member| seen.is_own_member(member)) {
        None if !has_other_sign && !has_notice_lasted => {
            return ask_again(format!("{symptom}; {} lists {}", server.name, list_names(members)));
        }
        None => {
            format!("the cluster has removed this member, and {} lists {}", server.name, list_names(members))
        }
        Some(member) if member.address.is_some_and(|address| address != seen.node.address) => {
            // Listed at an old address. This server may still vote, so it gives up its data only if the other
            // voters are a majority without it.
            let mut others = seen.live_voter_names(certificate);
            others.remove(&seen.node.name);
            let voters = voters(members).count();
            if others.len() < majority(voters) {
                return ask_again(format!("{symptom}; {} of {voters} voters live without it", others.len()));
            }
            let old_address = member.address?;
            let detail = format!(
                "the cluster knows this member at {old_address}, and its address is {} now",
                seen.node.address
            );
            // If the cluster still serves at the old address, this machine may be a clone of that server, and parks.
            let copy_check =
                recover::check_for_copy(seen, certificate, old_address, Rule::RemovalUnverified, &detail);
            if let Some(plan) = copy_check {
                return RuleResult::plan(plan);
            }
            // Gossip may count a voter that has just stopped as live. So require a list that has come since the
            // last tick, which proves that the other voters have a quorum now.
            if !seen.members_are_fresh {
                let detail = format!("{detail}; asking {} once more", server.name);
                return ask_again_after(Duration::ZERO, detail);
            }
            detail
        }
        // It is listed at its address, so k3s keeps trying and the plan shows k3s's messages.
        Some(_) => return None,
    };
    // A machine that has long failed to serve would fail again as a server, and block a spare's promotion. So it
    // rejoins as an agent. `gave_up` records that, as the number of the directory to which its data is moved.
    let has_spare = seen.live_in(certificate).any(Claim::is_spare);
    if has_spare && damage::fails_to_serve(seen, case.settings) {
        let record =
            Record { gave_up: Some(seen.record.next_discard_number()), ..Record::clone(&seen.record) };
        let then = "its data is moved aside, not deleted. It joins as an agent, and a spare takes its place";
        let plan = plan_discard_data(&record, Rule::Rejoining, reason, then);
        return RuleResult::plan(damage::add_repair_step(case, RepairCause::NotWorking, plan));
    }
    let then = "its data is moved aside, not deleted, and it joins as a new node";
    RuleResult::plan(plan_discard_data(&seen.record, Rule::Rejoining, reason, then))
}

fn list_names(members: &[crate::types::MemberSeen]) -> String {
    members.iter().map(|member| member.node.as_str()).collect::<Vec<_>>().join(", ")
}
