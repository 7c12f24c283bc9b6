//! The rules for a cluster member: keep its configuration such that it can only ever join, keep its unit
//! enabled, and report whether it serves. A rule returns a plan, a note for the status, or `None` to pass.

use super::admission::admit_act;
use super::hand_over::pods::drain_while_waiting;
use super::heal::quorum::{self, MemberChange};
use super::heal::{self, NodeSeen};
use super::join::{give_up, removed, roles, server};
use super::plan::{
    Act, FAST_TICK, MOVED_ASIDE, Plan, STEADY_TICK, WAITING_TICK, acts, commits, configure,
    plan_discard_data, waits,
};
use super::ready::{explain_k3s_start, plan_wait_for_prerequisites};
use super::rules::{Case, MemberRule, RuleResult, run_until_plan};
use super::{by_hand, damage, database, drill, features, leaves};
use crate::config::Settings;
use crate::decide::change;
use crate::gossip::{Ask, Role, WantedRole};
use crate::ledger::{Data, Record};
use crate::types::{Datastore, Hazard, Instant, Phase, Rule, Why};

/// The rules that end or interrupt a membership. The first plan decides. Without one, the member serves or is
/// coming back.
const MEMBER: &[MemberRule] = &[
    leaves::confirms_removal_in_shutdown,
    by_hand::stays_stopped,
    // Damaged files are replaced before the wait for k3s, whose binary may be one of them.
    damage::replaces_files,
    damage::reports_unreadable_file,
    waits_for_host_and_k3s,
    // The later rules need a machine with data.
    handle_lost_server_data,
    handle_lost_agent_data,
    server::redirect_cut_off_agent,
    server::stop_agent_with_old_password,
    // An operator's request takes precedence over the cluster's actions on this machine.
    follow_order_to_leave,
    removed::handle_removal,
    database::demote_if_replaced,
    heal::obey_promotion,
    drill::is_off,
    change::judge_release_trial,
    change::report_settings_trial,
    // Repairs come after the trials, because a k3s that fails on a new release or setting is not damaged.
    damage::rejoins,
    damage::restarts_hung,
    damage::reports_failure_to_serve,
];

pub(super) fn decide(case: &Case<'_>) -> Plan {
    let (plan, notes) = run_until_plan(MEMBER.iter().map(|rule| rule(case)));
    let is_shutting_down = case.seen.serves() && case.seen.heal.since.departure.deadline.is_some();
    let mut plan = match plan {
        Some(plan) => plan,
        None if case.seen.is_ready(case.role) => plan_while_ready(case, notes),
        // That plan has no reason of its own to show, so it needs a note, such as what the departure waits for.
        None if is_shutting_down && !notes.is_empty() => plan_during_shutdown(case, notes),
        None => plan_while_not_ready(case, notes),
    };
    // Save the voters in any state, because a recovery needs that list if this server survives a lost quorum.
    if plan.commit.is_none() && case.is_server() {
        let with_voters = |voters| Box::new(Record { voters, ..Record::clone(&case.seen.record) });
        plan.commit = heal::find_changed_voters(case.seen).map(with_voters);
    }
    plan
}

/// Announces a leave to the others only once it proceeds, so that a waiting machine blocks no other server's
/// leave.
fn follow_order_to_leave(case: &Case<'_>) -> Option<RuleResult> {
    match leaves::decide(case)? {
        RuleResult::Plan(plan) => RuleResult::plan(Plan { asks: Some(Ask::Leaving), ..plan }),
        note => Some(note),
    }
}

/// A running k3s needs neither the binary's source nor a prepared host.
fn waits_for_host_and_k3s(case: &Case<'_>) -> Option<RuleResult> {
    if case.is_k3s_running() { None } else { plan_wait_for_prerequisites(case.seen).map(RuleResult::Plan) }
}

fn handle_lost_server_data(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    if !case.is_server() || !seen.lacks_server_data() || seen.k3s.votes() {
        return None;
    }
    // Rejoining needs a working server, or an external database that holds the cluster. Without either, wait,
    // because the data may be on a disk that mounts late.
    let is_in_database = seen.database.yes().is_some_and(database::is_saved);
    if !is_in_database && seen.find_join_server(certificate).is_none() {
        let detail = "this server's k3s data is not on its disk, and no other server is ready";
        let next = "waits for the data or for a server; if its disk is mounted by hand, mount it";
        let why = Why::new(Rule::DataMissing, detail, next);
        return RuleResult::plan(waits(Phase::Degraded, why, WAITING_TICK));
    }
    let reason = "its k3s data is gone from the disk".to_owned();
    RuleResult::plan(plan_discard_data(&seen.record, Rule::Discarding, reason, MOVED_ASIDE))
}

/// Without data, k3s knows only one server and waits for it forever. So the agent rejoins through a live one.
fn handle_lost_agent_data(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, role, .. } = *case;
    if role != Role::Agent || !seen.k3s.agent_data.is_absent() || seen.is_ready(role) {
        return None;
    }
    let why =
        Why::new(Rule::JoiningAgain, "its k3s data is gone from the disk", "it joins again as an agent");
    RuleResult::plan(commits(Phase::Joining, why, seen.record.with_data(Data::joining(role, certificate))))
}

fn plan_while_ready(case: &Case<'_>, notes: Vec<Why>) -> Plan {
    let Case { seen, settings, certificate, role } = *case;
    // When the machine is Ready for the first time, record that, with the release that it runs.
    if !seen.record.served {
        let ran = seen.restart.release.running.clone();
        let next = Record { served: true, ran, ..Record::clone(&seen.record) };
        let why =
            Why::new(Rule::Joined, "this machine is in the cluster and Ready", "there is nothing to do");
        return commits(Phase::Joining, why, next);
    }
    if let Some(why) = find_split(case).or_else(|| by_hand::data_replaced(seen)) {
        // Not `serving`, so that operators and other machines notice.
        let mut plan = waits(Phase::Degraded, why, STEADY_TICK);
        plan.asks = announce_split(case);
        plan.why.push(explain_serving(settings, role));
        plan.why.extend(notes);
        return plan;
    }
    let tick = if heal::is_spare_needed(case) { WAITING_TICK } else { STEADY_TICK };
    let mut plan = acts(Phase::Serving, explain_serving(settings, role), keep_k3s_running(case), tick);
    plan.commit = save_proven_release(case);
    if case.is_server() {
        plan.manages_cluster = true;
        plan.acts.extend(heal::mark_own_node(seen));
        heal::plan_healing(case, &mut plan);
    }
    drain_while_waiting(seen, &mut plan);
    change::plan_due_restart(seen, role, certificate, &mut plan);
    // These come last, because their guards may refuse for a long time and must not hold up other steps.
    if case.is_server()
        && let Some((why, act)) = heal::clean_up_gone_machines(seen, settings)
    {
        plan.why.push(why);
        plan.acts.push(act);
        plan.wake = plan.wake.min(WAITING_TICK);
    }
    // This follows the clean-up above, which frees a gone machine's volumes. Its Node cannot be deleted before that.
    plan.acts.extend(free_reimaged_name(case));
    features::plan_while_serving(seen, role, &mut plan);
    plan.acts.extend(heal::record_instance(seen));
    plan.why.extend(notes);
    plan.why.extend(database::find_warning(seen));
    explain_unexpected_role(case, &mut plan);
    plan
}

/// Adds the reasons why this machine does not have the role that the operator may expect.
fn explain_unexpected_role(case: &Case<'_>, plan: &mut Plan) {
    let Case { seen, settings, role, .. } = *case;
    if role == Role::Agent {
        plan.why.extend(give_up::explain_giving_up(seen));
    }
    if settings.is_balancer {
        let detail = "role = \"balancer\", and k3s runs on this machine";
        let next = "muster leave --yes, and when it has left: muster leave --cancel";
        plan.why.push(Why::new(Rule::BalancerRunsK3s, detail, next));
    }
    if settings.role == WantedRole::Server && role == Role::Agent {
        let detail =
            format!("role = \"server\", and the cluster has all of its {} servers", settings.servers);
        plan.why.push(Why::new(Rule::ServersFull, detail, "this node runs as an agent"));
    }
}

/// Plans for a departing server whose Node is not Ready, because its kubelet shuts down. It may hold the Lease
/// for healing, so it must still order spares to replace the departing servers. `notes` must not be empty.
fn plan_during_shutdown(case: &Case<'_>, mut notes: Vec<Why>) -> Plan {
    let mut plan = waits(Phase::Degraded, notes.remove(0), WAITING_TICK);
    plan.why.extend(notes);

    plan.manages_cluster = true;
    heal::plan_healing(case, &mut plan);
    drain_while_waiting(case.seen, &mut plan);
    plan
}

/// Saves the release that has passed its trial.
fn save_proven_release(case: &Case<'_>) -> Option<Box<Record>> {
    let seen = case.seen;
    let running = seen.restart.release.running.as_ref()?;
    let is_new_and_healthy =
        seen.record.ran.as_ref() != Some(running) && seen.restart.health.unhealthy.is_none();
    is_new_and_healthy.then(|| Box::new(Record { ran: Some(running.clone()), ..Record::clone(&seen.record) }))
}

/// The problems that k3s reports when too few voters are live.
const LOST_QUORUM_SYMPTOMS: [Rule; 3] = [Rule::K3sSlowDisk, Rule::K3sApiLate, Rule::K3sEtcdUnhealthy];

fn plan_while_not_ready(case: &Case<'_>, notes: Vec<Why>) -> Plan {
    let Case { seen, certificate, role, .. } = *case;
    let first_phase = if certificate.founder == seen.node.id { Phase::Founding } else { Phase::Joining };
    let phase = if seen.record.served { Phase::Degraded } else { first_phase };
    let mut steps = keep_k3s_running(case);
    steps.extend(free_reimaged_name(case));
    if case.is_server() {
        steps.extend(database::remove_old_own_node(seen));
    }
    steps.extend(removed::ask_members_if_voteless(seen, certificate));
    let mut plan = acts(phase, explain_k3s_start(seen, role), steps, FAST_TICK);
    plan.asks = announce_split(case).or(seen.k3s.ask_for_name());
    heal::restart_if_node_deleted(seen, role, certificate, &mut plan);
    change::plan_release_rollback(seen, role, &mut plan);
    plan.acts.extend(change::plan_settings_rollback(seen, role));
    put_causes_first(case, &mut plan);
    plan.why.extend(notes);
    change::expired::renew_certificates(case, &mut plan);
    drain_while_waiting(seen, &mut plan);
    plan
}

/// Puts the causes of not being ready before the plan's other reasons. A lost quorum comes first, because it explains
/// everything else, and makes the plan `Degraded`.
fn put_causes_first(case: &Case<'_>, plan: &mut Plan) {
    let Case { seen, settings, certificate, role } = *case;
    let quorum_loss = match role {
        Role::Server => database::find_blocker(seen).or_else(|| heal::quorum_lost(seen)),
        Role::Agent => heal::report_lost_servers(seen, certificate, settings.servers),
        Role::Undecided | Role::Unknown => None,
    };
    let mut faults: Vec<Why> = seen.k3s.reasons().collect();
    if quorum_loss.is_some() {
        plan.phase = Phase::Degraded;
        faults.retain(|fault| !fault.has_any_rule(&LOST_QUORUM_SYMPTOMS));
    }

    let causes = quorum_loss.into_iter().chain(find_split(case)).chain(faults);
    plan.why.splice(0..0, causes);
}

fn keep_k3s_running(case: &Case<'_>) -> Vec<Act> {
    let Case { seen, certificate, role, .. } = *case;
    let server = server::server_of_running_agent(seen, role)
        .or_else(|| server::choose_configured_server(seen, certificate));
    let mut steps = vec![configure(certificate, role, server), Act::Enable { role }];
    if seen.is_stopped(role) {
        steps.push(Act::Start { role });
    }
    steps
}

/// Gossips that there may be two clusters. Only a server that sees the split itself does so, because two servers
/// that repeated each other's report would never stop.
fn announce_split(case: &Case<'_>) -> Option<Ask> {
    let has_lasted = |since: &Instant| case.seen.age(*since) >= heal::SPLIT_DELAY;
    (case.is_server() && case.seen.heal.since.unlisted_voters.values().any(has_lasted)).then_some(Ask::Split)
}

/// Servers that disagree about the members, or about the keys for Secrets.
fn find_split(case: &Case<'_>) -> Option<Why> {
    if !case.is_server() {
        return None;
    }
    heal::split(case.seen, case.certificate)
        .or_else(|| features::find_hazard(case.seen, Hazard::KeysDiffer).yes().cloned())
}

/// Removes the Node of a machine that was reimaged and asks for its name.
fn free_reimaged_name(case: &Case<'_>) -> Option<Act> {
    let Case { seen, certificate, .. } = *case;
    if !case.is_server() {
        return None;
    }
    let members = seen.k3s.members.yes()?;
    let nodes = seen.heal.nodes.yes()?;
    let (newcomer, seen_dead) = roles::find_reimaged_machine(seen)?;
    let has_etcd = seen.datastore() == Datastore::Etcd;
    let is_agent = newcomer.role == Role::Agent && !quorum::has_member(members, &newcomer.name);
    // If the newcomer still uses the old Node, the Node stays, and healing removes only the old etcd member. An agent
    // needs this step even then: the step keeps that Node, but deletes its old node password.
    if has_etcd && !is_agent && nodes.iter().any(|node| node.is_kept_for(newcomer)) {
        return None;
    }
    // Wait while another etcd member is being removed, because the quorum check below would count it as live.
    let is_other_leaving = |node: &NodeSeen| node.deleting && node.name != newcomer.name;
    if nodes.iter().any(|node| is_other_leaving(node) && quorum::deletion_removes_member(members, &node.name))
    {
        return None;
    }
    let live_voters = seen.live_voter_names(certificate);
    if quorum::allows(members, &live_voters, &MemberChange::RemoveDead(&newcomer.name)).is_err() {
        return None;
    }
    let removal = Act::RemoveNode {
        name: newcomer.name.clone(),
        address: newcomer.address,
        by: newcomer.owner.clone(),
        seen_dead,
        is_agent,
    };
    admit_act(seen, &removal).is_ok().then_some(removal)
}

pub(super) fn explain_serving(settings: &Settings, role: Role) -> Why {
    let word = if role == Role::Server { "server" } else { "agent" };
    Why::new(Rule::Serving, format!("{word} of cluster {}", settings.cluster), "nothing to do")
}
