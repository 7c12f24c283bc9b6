//! The rules for a machine that has a role, and is joining its cluster. A server joins etcd as a learner, and is then
//! promoted to a voter. To `discard` is to abandon the join, and move k3s's data aside.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{discard, give_up, removed, roles, server};
use crate::decide::plan::{Act, FAST_TICK, Plan, WAITING_TICK, acts, ask_members, commits, configure, waits};
use crate::decide::ready::{explain_k3s_start, plan_wait_for_prerequisites};
use crate::decide::rules::{Case, MemberRule, RuleResult, run_until_plan};
use crate::decide::{by_hand, damage, database, heal, shared_settings};
use crate::gossip::{Ask, Claim, Role};
use crate::ledger::{Data, Record};
use crate::types::{Datastore, Known, Phase, Rule, Why};

/// The first matching rule decides. Safety depends on the order.
const JOINING: &[MemberRule] = &[
    by_hand::stays_stopped,
    damage::replaces_files,
    damage::reports_unreadable_file,
    waits_for_host_and_k3s,
    stops_its_old_role,
    records_membership_from_etcd_log,
    // A machine that should not join abandons what it has begun.
    was_asked_to_leave,
    removed::handle_removal,
    heal::give_up_if_servers_full,
    give_up::give_up_if_overdue,
    has_joined,
    records_membership_of_voter,
    // A running k3s keeps running, unless the server through which it joins is gone, or has a new password.
    lets_k3s_start,
    stops_if_join_server_is_gone,
    server::stop_agent_with_old_password,
    deletes_old_node_with_its_name,
    has_data_of_another_cluster,
    // Before any rule that asks other servers, because they may be unable to answer without this server's vote.
    starts_on_its_own_data,
    waits_for_the_settings,
    // Without data it needs a live server of this same cluster. Servers join one at a time, under a free
    // name, and only through a server that shows the certificate's CA.
    waits_for_its_turn,
    waits_for_its_name,
    joins_a_proven_server,
];

/// How long k3s must have made no progress before it is given the current settings.
const REWRITE_AFTER: Duration = Duration::from_secs(60);

pub(in crate::decide) fn decide(case: &Case<'_>) -> Plan {
    let (plan, notes) = run_until_plan(JOINING.iter().map(|rule| rule(case)));
    // The last rule matches whenever a server can admit this machine, so without a plan there is none.
    let mut plan = plan.unwrap_or_else(|| finds_no_server(case));
    plan.why.extend(notes);
    if let Some(ask) = give_up::ask_members_if_overdue(case.seen, case.settings, case.certificate)
        && plan.commit.is_none()
        && !plan.acts.contains(&ask)
    {
        plan.acts.push(ask);
    }
    if let Some(promotion) = promote_own_learner(case, &plan) {
        plan.acts.insert(0, promotion);
    }
    plan
}

/// Promotes this server's etcd learner as soon as k3s has started, unless the plan ends or stops the join. A
/// machine that must leave stays a learner, because it may be gone in seconds, and a dead learner costs no vote.
fn promote_own_learner(case: &Case<'_>, plan: &Plan) -> Option<Act> {
    let Case { seen, certificate, .. } = *case;
    let learner = seen.k3s.learner.filter(|learner| learner.has_started_cleanly())?;
    let stops = plan.acts.iter().any(|act| matches!(act, Act::Stop { .. } | Act::Retire { .. }));
    let must_leave = seen.heal.requests.leave.is_some();
    let continues = plan.phase == Phase::Joining && plan.commit.is_none() && !stops && !must_leave;
    let has_cluster_ca = seen.k3s.disk_ca.yes() == Some(&certificate.ca_hash);
    (case.is_server() && continues && has_cluster_ca)
        .then_some(Act::PromoteLearner { member: learner.member })
}

fn waits_for_host_and_k3s(case: &Case<'_>) -> Option<RuleResult> {
    plan_wait_for_prerequisites(case.seen).map(RuleResult::Plan)
}

/// The old role's pods keep running under containerd.
fn stops_its_old_role(case: &Case<'_>) -> Option<RuleResult> {
    let other = if case.is_server() { Role::Agent } else { Role::Server };
    if !case.seen.runs(other) {
        return None;
    }
    let detail = "k3s stops in its old role before it starts in the new one";
    let why = Why::new(Rule::ChangingRole, detail, "continues by itself");
    RuleResult::plan(acts(Phase::Joining, why, vec![Act::Retire { role: other }], FAST_TICK))
}

/// Records the membership if etcd's log shows this server as a voter, and no server answers. The cluster may have
/// been lost before Muster saw the promotion, so this disk has data that must be kept for `muster recover`.
fn records_membership_from_etcd_log(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, role, .. } = *case;
    let has_cluster_ca = seen.k3s.disk_ca.yes() == Some(&certificate.ca_hash);
    let is_voter_by_log = case.is_server() && seen.heal.own.votes_by_log && has_cluster_ca;
    if !is_voter_by_log || seen.find_join_server(certificate).is_some() {
        return None;
    }
    let voting_peers =
        seen.claims_in_cluster(certificate).map(|(claim, _)| claim).filter(|claim| claim.votes());
    let mut voters: BTreeMap<_, _> = voting_peers.map(|claim| (claim.name.clone(), claim.address)).collect();
    // The founder was the first voter.
    if voters.is_empty() {
        voters.insert(certificate.founder_name.clone(), certificate.founder_address);
    }
    voters.insert(seen.node.name.clone(), seen.node.address);
    RuleResult::plan(commits(
        Phase::Joining,
        explain_k3s_start(seen, role),
        Record { voters, ..as_member(case) },
    ))
}

/// Abandons the join, unless this server already votes. The quorum may need a voter, so it becomes a member first.
fn was_asked_to_leave(case: &Case<'_>) -> Option<RuleResult> {
    let request = case.seen.heal.requests.leave.as_ref()?;
    if case.seen.k3s.votes() {
        return None;
    }

    // A learner waits for its promotion or removal. Without a live server, neither can come.
    if give_up::may_become_voter(case) && case.seen.find_join_server(case.certificate).is_some() {
        let detail = format!(
            "this server leaves ({}), and etcd may promote it to a voting member at any moment",
            request.reason
        );
        let next = "continues when it is promoted, or the cluster has removed its member";
        return RuleResult::note(Why::new(Rule::LeavingWaits, detail, next));
    }
    // Stop k3s before discarding, because its etcd may have started since the disk was read.
    if case.is_server() && case.is_k3s_running() {
        let why = Why::new(Rule::Leaving, format!("this server leaves: {}", request.reason), "k3s stops");
        return RuleResult::plan(acts(Phase::Joining, why, vec![Act::Stop { role: case.role }], FAST_TICK));
    }
    RuleResult::plan(discard(case.seen, "asked to leave while it was joining".to_owned()))
}

fn has_joined(case: &Case<'_>) -> Option<RuleResult> {
    if !case.seen.is_ready(case.role) {
        return None;
    }
    let next = Record { served: true, ..as_member(case) };
    let why = Why::new(Rule::Joined, "this machine is in the cluster and Ready", "there is nothing to do");
    RuleResult::plan(commits(Phase::Joining, why, next))
}

/// Records the membership as soon as this server votes, because the others may be unable to continue without it
/// from then on, and may be lost before it serves.
fn records_membership_of_voter(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, role, .. } = *case;
    if !case.is_server() {
        return None;
    }
    let voters = heal::find_changed_voters(seen)?;
    RuleResult::plan(commits(
        Phase::Joining,
        explain_k3s_start(seen, role),
        Record { voters, ..as_member(case) },
    ))
}

/// The ledger of this machine once it is a member. An operator's order to join this cluster (`fold`) is then done.
fn as_member(case: &Case<'_>) -> Record {
    Record { fold: None, ..case.seen.record.with_data(Data::member(case.role, case.certificate)) }
}

fn runs_through_lost_server(case: &Case<'_>) -> bool {
    case.is_k3s_running() && server::joins_through_lost_server(case.seen, case.role, case.certificate)
}

fn lets_k3s_start(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    if !case.is_k3s_running() || !seen.k3s.faults.is_empty() || runs_through_lost_server(case) {
        return None;
    }
    // Rewrite the configuration of a stalled k3s, because a setting may cause a crash loop with an unknown
    // message.
    let is_stalled = seen.age(seen.watch.stalled_since) >= REWRITE_AFTER;
    let mut steps = Vec::new();
    if is_stalled && let Known::Yes(server) = &seen.k3s.configured_server {
        steps.push(configure(certificate, case.role, Some(*server)));
    }
    steps.extend(removed::ask_members_if_voteless(seen, certificate));

    let mut plan = plan_k3s_start(case, steps);
    if seen.find_join_server(certificate).is_none() {
        plan.why.insert(0, server::explain_no_server(seen, certificate));
    }
    RuleResult::plan(plan)
}

fn stops_if_join_server_is_gone(case: &Case<'_>) -> Option<RuleResult> {
    if !runs_through_lost_server(case) {
        return None;
    }
    let stop = Act::Stop { role: case.role };
    RuleResult::plan(acts(Phase::Joining, server::explain_lost_server(case.seen), [stop], FAST_TICK))
}

fn deletes_old_node_with_its_name(case: &Case<'_>) -> Option<RuleResult> {
    if !case.is_server() || !case.is_k3s_running() {
        return None;
    }
    let step = database::remove_old_own_node(case.seen)?;
    RuleResult::plan(put_faults_first(case, plan_k3s_start(case, [step])))
}

fn has_data_of_another_cluster(case: &Case<'_>) -> Option<RuleResult> {
    let ca = case.seen.k3s.disk_ca.yes().filter(|ca| **ca != case.certificate.ca_hash)?;
    let reason = format!("the disk holds CA {}, which is not the certificate's", ca.short());
    RuleResult::plan(discard(case.seen, reason))
}

/// A machine that lost power while joining may already be a voter that the others need. With data of this
/// cluster, it restarts without asking.
fn starts_on_its_own_data(case: &Case<'_>) -> Option<RuleResult> {
    let k3s = &case.seen.k3s;
    let has_begun_joining = k3s.server_data.yes().is_some()
        && k3s.configured_server.yes().is_some()
        && k3s.disk_ca.yes().is_some();
    if !case.is_server() || case.is_k3s_running() || !has_begun_joining {
        return None;
    }
    // If the cluster has removed this member, the start keeps failing, and the operator sees that fault first.
    RuleResult::plan(put_faults_first(case, plan_k3s_start(case, [Act::Start { role: case.role }])))
}

/// Waits for the cluster's shared settings. After a restore, machines take their roles before those are announced.
fn waits_for_the_settings(case: &Case<'_>) -> Option<RuleResult> {
    if case.is_k3s_running() {
        return None;
    }
    let why = shared_settings::explain_missing_settings(case.seen.view())?;
    RuleResult::plan(waits(Phase::Joining, why, WAITING_TICK))
}

fn waits_for_its_turn(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    let server = seen.find_join_server(certificate)?;
    if !case.is_server() || case.is_k3s_running() || seen.datastore() != Datastore::Etcd {
        return None;
    }
    let first = roles::find_server_ahead(seen, certificate)?;
    let detail = format!("{} joins first: etcd takes one new server at a time", first.name);
    let why = Why::new(Rule::JoinsSerialised, detail, "continues when that server has joined or is gone");
    let wake = if first.is_join_healthy() { FAST_TICK } else { WAITING_TICK };
    RuleResult::plan(acts(Phase::Joining, why, vec![ask_members(server, certificate)], wake))
}

/// Waits while etcd still has a member of this name from an earlier attempt, because k3s refuses a second one.
fn waits_for_its_name(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    let server = seen.find_join_server(certificate)?;
    if !case.is_server() || case.is_k3s_running() || seen.k3s.configuration.yes().is_none() {
        return None;
    }
    let steps = [ask_members(server, certificate)];
    let mut plan = if let Known::Yes(members) = &seen.members {
        // If the name is free, the next rule applies. Otherwise, ask the servers to remove the old member.
        let why = roles::explain_held_name(seen, members)?;
        Plan { asks: Some(Ask::Name), ..acts(Phase::Joining, why, steps, WAITING_TICK) }
    } else {
        let detail = format!("asking {} for the cluster's members", server.name);
        let why = Why::new(Rule::AskingMembers, detail, "joins when its name is free");
        Plan { asks: seen.k3s.ask_for_name(), ..acts(Phase::Joining, why, steps, FAST_TICK) }
    };
    plan.why.extend(seen.k3s.reasons());
    RuleResult::plan(plan)
}

fn joins_a_proven_server(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, role, .. } = *case;
    let server = seen.find_join_server(certificate)?;
    let check = Act::Check { address: server.address };
    let plan = match seen.ca_checks.get(&server.address) {
        Some(Known::Yes(ca)) if *ca == certificate.ca_hash => {
            // If a running agent's server is lost, its configuration keeps that address for now. Nothing else
            // would show later that k3s still uses the lost server, and needs a restart.
            let join_address = server::lost_server_of_running_agent(seen, role).unwrap_or(server.address);
            let mut steps = vec![configure(certificate, role, Some(join_address))];
            if !case.is_k3s_running() {
                steps.push(Act::Start { role });
            }
            plan_k3s_start(case, steps)
        }
        Some(Known::Yes(ca)) => {
            let detail = format!(
                "{} at {} shows CA {}, and the cluster's is {}",
                server.name,
                server.address,
                ca.short(),
                certificate.ca_hash.short()
            );
            let next = "this machine does not join there. Run muster why on that one";
            acts(Phase::Joining, Why::new(Rule::WrongCa, detail, next), vec![check], WAITING_TICK)
        }
        _ => {
            let detail = format!("asking {} at {} for its CA", server.name, server.address);
            let next = "joins when it shows the certificate's CA";
            acts(Phase::Joining, Why::new(Rule::ServerUnproven, detail, next), vec![check], FAST_TICK)
        }
    };
    RuleResult::plan(put_faults_first(case, plan))
}

fn finds_no_server(case: &Case<'_>) -> Plan {
    let Case { seen, certificate, .. } = *case;
    if case.is_server()
        && let Some(plan) = database::plan_start_from_database(seen, certificate, case.is_k3s_running())
    {
        return plan;
    }
    let why = database::explain_no_serving_server(seen)
        .unwrap_or_else(|| server::explain_no_server(seen, certificate));
    let mut plan = waits(Phase::Joining, why, WAITING_TICK);
    plan.why.extend(seen.k3s.reasons());
    plan.asks = seen.k3s.ask_for_name();
    plan
}

fn plan_k3s_start(case: &Case<'_>, steps: impl IntoIterator<Item = Act>) -> Plan {
    Plan {
        is_join_healthy: true,
        ..acts(Phase::Joining, explain_k3s_start(case.seen, case.role), steps, FAST_TICK)
    }
}

/// Puts the faults that k3s and the gate report first, because they are what blocks. The join still counts as
/// healthy if the first fault is only one of k3s's usual waits.
fn put_faults_first(case: &Case<'_>, mut plan: Plan) -> Plan {
    plan.why.splice(0..0, case.seen.k3s.reasons());
    plan.asks = case.seen.k3s.ask_for_name();
    if let Some(fault) = case.seen.k3s.faults.first() {
        plan.is_join_healthy = Claim::USUAL_WAITS.contains(&fault.rule());
    }
    plan
}
