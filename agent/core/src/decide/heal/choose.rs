//! The rules of the healer (the server that holds the healing Lease). They turn the verdicts on the servers into
//! one remedy at a time, or into the reason why nothing is done. Here, an order is a label on a Node, by which the
//! healer instructs a machine. A machine "asks for its name" (`Ask::Name`) when an old etcd member or Node of the
//! same name keeps it from joining.

use std::time::Duration;

use super::healer::{Healer, SETTLE_PERIOD, is_deletion_stuck};
use super::own::report_node_of_old_name;
use super::quorum::{self, MemberChange};
use super::remedy::{Advice, Loss, Remedy};
use super::shape::{fill_vacancy, handle_surplus};
use super::succession::order_successor;
use super::verdict::{JudgedServer, SPLIT_DELAY, Verdict};
use super::{NodeSeen, Order, volumes};
use crate::config::HealingMode;
use crate::decide::admission::{find_admission_hold, operation_of_remedy};
use crate::decide::hand_over::is_unattended;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, WAITING_TICK};
use crate::decide::rules::Case;
use crate::decide::{damage, features, pause, take_over};
use crate::feature::HealerPhase;
use crate::gossip::{Ask, Claim, Departure, Role};
use crate::types::{Known, Phase, Rule, Why};

/// Longer than an ordinary start of k3s. Until it has passed, a server that does not serve blocks no remedy.
const START_TIME: Duration = Duration::from_secs(120);
/// How much longer a server may be down while another tool restarts it. That tool would wait for it for ever.
const OUTSIDE_RESTART_GRACE: Duration = Duration::from_secs(15 * 60);

/// The healer's rules. The first match decides; if none matches, a vacancy is filled.
const HEALING_RULES: [fn(&Healer<'_>) -> Option<Advice>; 11] = [
    // Promote a spare to succeed a departing server. This precedes the waits below, because a departing healer is
    // draining itself, and would wait for that drain. The rule makes its own safety checks instead.
    order_successor,
    // Wait for a drain, unless the healer is being terminated. Its own drain may take an hour, and must not keep a
    // dead server in the cluster.
    |healer| if is_unattended(healer.seen) { None } else { wait_for_drain(healer) },
    // Nothing may change while there may be two clusters.
    wait_for_members_to_agree,
    // One change at a time: these four finish a change in progress.
    |healer| features::advise_healer(healer.seen, HealerPhase::Finish),
    follow_up_orders,
    wait_for_removal,
    wait_for_learner,
    // A dead server is removed before a live one.
    remove_lost_server,
    // A healer that is being terminated skipped this wait above.
    wait_for_drain,
    report_stuck_removal,
    demote_surplus_server,
];

/// Adds the cluster's faults and one remedy to the plan of the server that holds the Lease.
pub(in crate::decide) fn plan_healing(case: &Case<'_>, plan: &mut Plan) {
    let Case { seen, settings, certificate, .. } = *case;
    let is_idle = settings.healing.mode == HealingMode::Off
        && !seen.heal.listed_nodes().any(|node| node.cordoned || is_rejoining(seen, node));
    if is_idle || !seen.heal.holds_healer_lease(seen.now) {
        return;
    }
    if let Some(why) = take_over::explain_membership_freeze(seen) {
        plan.why.push(why);
        return;
    }
    let (Known::Yes(members), Known::Yes(nodes)) = (&seen.k3s.members, &seen.heal.nodes) else { return };
    plan.why.extend(nodes.iter().filter_map(|node| report_node_of_old_name(seen, node)));
    let Some(judged) = &seen.heal.server_verdicts else { return };
    let advice = choose(&Healer { seen, settings, certificate, members, judged });
    // Append the cluster's faults, because the plan's first reason must be about this node.
    plan.why.extend(advice.why);
    if let Some((why, remedy)) = advice.remedy {
        plan.why.push(why.clone());
        // After a suspension, gossip still shows machines as live that have died meanwhile.
        let has_just_resumed = seen.heal.since.resumed.is_some_and(|at| seen.age(at) < SETTLE_PERIOD);
        // One change at a time: a list of Nodes from before the last remedy may not show that change yet.
        if !seen.heal.predates_remedy && !has_just_resumed {
            plan.acts.push(Act::Heal { remedy, why });
        }
        plan.wake = plan.wake.min(WAITING_TICK);
    }
}

/// Whether the Node's own machine no longer uses its etcd member, and waits for that member's removal to rejoin.
fn is_rejoining(seen: &Observed, node: &NodeSeen) -> bool {
    seen.live().any(|claim| claim.asks() == Some(Ask::Name) && node.is_kept_for(claim))
}

/// With healing off, a member is removed only at the request of its own machine.
fn let_rejoin(healer: &Healer<'_>) -> Option<Advice> {
    let is_asking = |server: &&JudgedServer| {
        healer.node(&server.name).is_some_and(|node| is_rejoining(healer.seen, node))
    };
    let asking: Vec<JudgedServer> = healer.judged.iter().filter(is_asking).cloned().collect();

    wait_for_members_to_agree(healer)
        .or_else(|| wait_for_removal(healer))
        .or_else(|| wait_for_learner(healer))
        .or_else(|| remove_lost_server(&Healer { judged: &asking, ..*healer }))
}

fn choose(healer: &Healer<'_>) -> Advice {
    if healer.settings.healing.mode == HealingMode::Off {
        // A machine still drains itself to leave, and that drain may give up.
        let advice = let_rejoin(healer).or_else(|| lift_leftover_cordon(healer));
        return apply_admission(healer, advice.unwrap_or_default());
    }

    let advice = HEALING_RULES.iter().find_map(|rule| rule(healer)).unwrap_or_else(|| fill_vacancy(healer));
    let mut advice = apply_admission(healer, advice);
    if let Some(node) = find_needlessly_drained_node(healer, &advice) {
        advice.remedy = Some(lift_cordon(&node.name));
    }
    advice
}

/// The Node that this process drained last, if it is still cordoned although the reason for the drain is gone.
fn find_needlessly_drained_node<'a>(healer: &'a Healer<'_>, advice: &Advice) -> Option<&'a NodeSeen> {
    let name = healer.seen.heal.drained.as_deref()?;
    let node = healer.node(name)?;
    if !node.cordoned || node.order.is_some() || node.deleting || must_stay_empty(healer, node) {
        return None;
    }
    let is_change_over = match &advice.remedy {
        None => healer.seen.heal.draining.is_none(),
        Some((_, remedy)) => {
            let (affected_machine, _) = remedy.subject();
            affected_machine != node.name
        }
    };
    is_change_over.then_some(node)
}

/// Drops a remedy that begins a change, if the admission table forbids it now, and reports the wait. A remedy that
/// finishes a change is always kept.
fn apply_admission(healer: &Healer<'_>, mut advice: Advice) -> Advice {
    let Some((why, remedy)) = &advice.remedy else { return advice };
    let rule = match remedy {
        Remedy::Remove { .. } | Remedy::RemoveMember { .. } | Remedy::Free { .. } => Rule::ServerSilent,
        Remedy::Demote { .. } => Rule::ServersSurplus,
        Remedy::Promote { .. } => Rule::ServersMissing,
        Remedy::Reboot { .. } => Rule::RebootDue,
        Remedy::DrainSelf { .. }
        | Remedy::Leave { .. }
        | Remedy::Resign { .. }
        | Remedy::Withdraw { .. }
        | Remedy::Settle { .. }
        | Remedy::Forget { .. }
        | Remedy::MarkSilent { .. }
        | Remedy::Readmit { .. } => return advice,
    };
    let Some(next) = find_admission_hold(healer.seen, operation_of_remedy(healer.seen, remedy)) else {
        return advice;
    };
    let (affected_machine, _) = remedy.subject();
    advice.why.push(Why::new(rule, why.detail.clone(), next).about(affected_machine));
    Advice { remedy: None, ..advice }
}

fn must_stay_empty(healer: &Healer<'_>, node: &NodeSeen) -> bool {
    is_being_terminated(healer, node) || has_just_left(healer, node)
}

/// Whether the machine has left while its Node is still Ready. That lasts for most of a minute, and the scheduler
/// prefers empty Nodes, so the Node must stay cordoned.
fn has_just_left(healer: &Healer<'_>, node: &NodeSeen) -> bool {
    let has_left = healer.seen.heard().any(|claim| claim.name == node.name && claim.role == Role::Undecided);
    let is_back = node.name == healer.seen.node.name
        || healer.live().any(|claim| claim.name == node.name && claim.role != Role::Undecided);

    node.is_ready() && has_left && !is_back
}

/// Such a machine has drained itself, and must get no new pods.
fn is_being_terminated(healer: &Healer<'_>, node: &NodeSeen) -> bool {
    healer.find_departure(&node.name).is_some_and(|departure| departure != Departure::Requested)
}

fn lift_cordon(name: &str) -> (Why, Remedy) {
    let detail = format!("{name} was cordoned for a change that is over");
    let why = Why::new(Rule::CordonLeft, detail, "pods may run there again");
    (why, Remedy::Settle { name: name.to_owned() })
}

fn wait_for_drain(healer: &Healer<'_>) -> Option<Advice> {
    let name = healer.seen.heal.draining.as_ref()?;
    let detail = format!("{name} is being drained");
    Some(Advice::wait(Why::new(Rule::Draining, detail, "its pods get a limited time to move away")))
}

fn wait_for_members_to_agree(healer: &Healer<'_>) -> Option<Advice> {
    let unlisted_voter = healer.judged.iter().find(|server| server.verdict == Verdict::Stranger)?;
    let detail = format!(
        "{} reports that it is a voting member, and this server's etcd does not list it",
        unlisted_voter.name
    );
    if healer.verdict_age(unlisted_voter) >= SPLIT_DELAY {
        let next =
            "there may be two clusters: nothing is changed until an operator has compared their members";
        return Some(Advice::wait(Why::new(Rule::MembersSplit, detail, next)));
    }
    Some(Advice::wait(Why::new(Rule::MembersDiffer, detail, "normal for some seconds after a join")))
}

/// The Nodes in deletion whose members k3s has yet to remove.
fn list_removals<'a>(healer: &Healer<'a>) -> impl Iterator<Item = &'a NodeSeen> {
    let Healer { seen, members, .. } = *healer;

    seen.heal
        .listed_nodes()
        .filter(move |node| node.deleting && quorum::deletion_removes_member(members, &node.name))
}

/// A working server whose Node is being deleted, so that k3s may remove its member at any moment. Removing
/// `lost_server` as well could leave a single copy of the data. So `lost_server` stays, unless it can never return.
fn find_blocking_removal<'a>(healer: &Healer<'a>, lost_server: &JudgedServer) -> Option<&'a str> {
    if lost_server.evidence.termination_source.is_some() {
        return None;
    }
    let counts_as_copy =
        |name: &&str| !healer.judged.iter().any(|server| server.name == *name && is_lost(healer, server));

    list_removals(healer).map(|node| node.name.as_str()).find(counts_as_copy)
}

fn wait_for_removal(healer: &Healer<'_>) -> Option<Advice> {
    let node = list_removals(healer).find(|node| !is_deletion_stuck(healer, node))?;
    let detail = format!("{} is being removed", node.name);
    Some(Advice::wait(Why::new(Rule::Removing, detail, "k3s removes its member, then its Node")))
}

/// Reports a Node whose deletion hangs. k3s may still remove its live member at any moment, so a vacancy is
/// filled, but no server is demoted or rebooted.
fn report_stuck_removal(healer: &Healer<'_>) -> Option<Advice> {
    let name = &list_removals(healer).next()?.name;
    let detail = format!("the Node {name} is being deleted, and k3s has not removed its member");
    let next = format!("look for the finalizer that blocks it: kubectl get node {name} -o yaml");

    let is_vacant = healer.voter_count() < healer.wanted_servers();
    let mut advice = if is_vacant { fill_vacancy(healer) } else { Advice::default() };
    advice.why.push(Why::new(Rule::Removing, detail, next));
    Some(advice)
}

fn wait_for_learner(healer: &Healer<'_>) -> Option<Advice> {
    let learner = healer.members.iter().find(|member| member.learner)?;
    let judged = healer.judged.iter().find(|server| server.name == learner.node);
    // Do not wait for a lost learner, so that a later rule removes it. A learner that never started has no name and
    // no Node, and is left for etcd's leader to remove.
    if judged.is_some_and(|server| !server.name.is_empty() && is_lost(healer, server)) {
        return None;
    }
    let detail = match &learner.address {
        Some(address) if learner.node.is_empty() => {
            format!("a learner at {address} has been added and has not started")
        }
        _ => format!("{} is still a learner", learner.node),
    };
    let next =
        "one change at a time; etcd promotes it when it has caught up, or removes it after five minutes";
    Some(Advice::wait(Why::new(Rule::HealWaitsForLearner, detail, next)))
}

fn demote_surplus_server(healer: &Healer<'_>) -> Option<Advice> {
    let staying =
        quorum::voters(healer.members).filter(|member| healer.find_departure(&member.node).is_none());

    (staying.count() > healer.wanted_servers()).then(|| handle_surplus(healer))
}

/// Whether this verdict leads to a removal.
fn is_lost(healer: &Healer<'_>, server: &JudgedServer) -> bool {
    match server.verdict {
        Verdict::Dead => healer.verdict_age(server) >= healer.settings.healing.grace.max(SETTLE_PERIOD),
        Verdict::Failing => healer.verdict_age(server) >= damage::time_to_serve(healer.seen, healer.settings),
        Verdict::Gone => healer.verdict_age(server) >= SETTLE_PERIOD,
        _ => false,
    }
}

/// Follows up an order to become a server. Without one, lifts a leftover cordon.
fn follow_up_orders(healer: &Healer<'_>) -> Option<Advice> {
    let mut nodes = healer.seen.heal.listed_nodes().filter(|node| !node.deleting);
    match nodes.find(|node| node.order == Some(Order::Server)) {
        Some(node) => follow_up_promotion(healer, node),
        None => lift_leftover_cordon(healer),
    }
}

/// Lifts the cordon of a drain that was given up or interrupted.
fn lift_leftover_cordon(healer: &Healer<'_>) -> Option<Advice> {
    let mut nodes = healer.seen.heal.listed_nodes().filter(|node| !node.deleting);
    // `choose` decides when to uncordon the Node that this process drained last.
    let was_drained_last = |node: &&NodeSeen| healer.seen.heal.drained.as_ref() == Some(&node.name);
    let is_leaving = |node: &&NodeSeen| {
        healer.live().any(|claim| claim.name == node.name && claim.asks() == Some(Ask::Leaving))
    };
    let needs_cordon =
        |node: &&NodeSeen| node.order.is_some() || is_leaving(node) || must_stay_empty(healer, node);
    let cordoned = nodes.find(|node| node.cordoned && !needs_cordon(node) && !was_drained_last(node))?;
    Some(Advice { why: Vec::new(), remedy: Some(lift_cordon(&cordoned.name)) })
}

/// Completes, withdraws or waits for the order that tells this Node's machine to become a server.
fn follow_up_promotion(healer: &Healer<'_>, node: &NodeSeen) -> Option<Advice> {
    let name = &node.name;
    let has_vote = quorum::has_vote(healer.members, name);
    if has_vote && node.is_ready() {
        let why = Why::new(Rule::OrderDone, format!("{name} is a server now"), "its order is removed");
        return Some(Advice::act(why, Remedy::Settle { name: name.clone() }));
    }

    // Withdraw the order of a machine that leaves, has died or takes too long, because no other machine is promoted
    // meanwhile.
    let withdraw = |detail: String| {
        let why = Why::new(Rule::SpareFailed, detail, "another machine is tried");
        Some(Advice::act(why, Remedy::Withdraw { name: name.clone() }))
    };
    if healer.find_departure(name).is_some() {
        return withdraw(format!("{name} was told to become a server, and is leaving"));
    }
    let waited = healer.joining_for(name);
    let seconds = waited.as_secs();
    if healer.judged.iter().any(|server| server.name == *name && is_lost(healer, server)) {
        return withdraw(format!("{name} was told to become a server {seconds} s ago, and is dead"));
    }
    let is_member = quorum::has_member(healer.members, name);
    // A learner is never overdue, because etcd removes a slow learner itself.
    let is_learner = is_member && !has_vote;
    if waited >= healer.settings.healing.promotion_timeout && !is_learner {
        let outcome = if is_member { "it has joined etcd but is not Ready" } else { "has not" };
        return withdraw(format!("{name} was told to become a server {seconds} s ago, and {outcome}"));
    }

    // etcd admits nobody while it lists a dead member, so that removal must not wait for this join.
    if !is_member && healer.judged.iter().any(|server| is_lost(healer, server)) {
        return None;
    }
    let detail = format!("{name} has been joining as a server for {seconds} s");
    Some(Advice::wait(Why::new(Rule::Promoting, detail, "one change at a time")))
}

/// Finds a lost server and decides whether to remove it now.
fn remove_lost_server(healer: &Healer<'_>) -> Option<Advice> {
    // Report the wait of every server, and not just the first, because any of them may need an operator.
    let mut waiting = Vec::new();
    for server in healer.judged {
        let Some(diagnosis) = diagnose(healer, server) else { continue };
        if let Some(why) = find_reason_to_keep(healer, server, &diagnosis) {
            waiting.push(why.about(&server.name));
            continue;
        }
        if let Err(refusal) = healer.allows(&MemberChange::RemoveDead(&server.name)) {
            let detail = format!("{diagnosis}; {refusal}");
            return Some(Advice::wait(Why::new(
                Rule::RemovalRefused,
                detail,
                "nothing is removed meanwhile",
            )));
        }
        match plan_removal(healer, server, diagnosis) {
            Ok(advice) => return Some(advice),
            Err(why) => waiting.push(why),
        }
    }
    // Change nothing else while a member is silent.
    (!waiting.is_empty()).then_some(Advice { why: waiting, remedy: None })
}

/// Describes a server that is gone, dead or failing, with the evidence. `None` for any other server.
fn diagnose(healer: &Healer<'_>, server: &JudgedServer) -> Option<String> {
    let age = healer.verdict_age(server);
    let state = match server.verdict {
        Verdict::Gone => "has been gone",
        Verdict::Dead => "has been unreachable and not Ready",
        Verdict::Failing if age >= START_TIME => "has not served",
        _ => return None,
    };
    Some(format!("{} {state} for {} s ({})", server.name, age.as_secs(), server.evidence.lines().join("; ")))
}

/// Why a diagnosed server remains a member: it is not lost yet, nothing can replace it, or another removal hangs.
fn find_reason_to_keep(healer: &Healer<'_>, server: &JudgedServer, diagnosis: &str) -> Option<Why> {
    let name = &server.name;
    let wants_to_rejoin = healer.live().any(|claim| claim.name == *name && waits_to_rejoin(claim));
    let has_spare = !healer.spares().is_empty();
    // Removing a dead member gains nothing by itself, and its machine may return. So it needs a surplus or a
    // replacement. Any joining server counts, because etcd admits it only once all dead members are removed.
    let replaceable = healer.voter_count() > healer.wanted_servers()
        || wants_to_rejoin
        || (has_spare && !healer.seen.condition.are_orders_ignored)
        || !healer.joining_servers(|peer| peer.live).is_empty();

    if !is_lost(healer, server) {
        let next = if !has_spare && !replaceable {
            "it remains a member, because no machine can take its place. For the cause, run there: muster why"
                .to_owned()
        } else if server.verdict == Verdict::Failing {
            let limit = damage::time_to_serve(healer.seen, healer.settings).as_secs();
            format!("replaced after {limit} s. For the cause, run there: muster why")
        } else {
            format!("replaced after {} s without a sign of life", healer.settings.healing.grace.as_secs())
        };
        let next = pause::advise_if_paused(healer.seen).unwrap_or(next.into());
        return Some(Why::new(Rule::ServerSilent, diagnosis.to_owned(), next));
    }
    let limit = healer.settings.healing.grace + OUTSIDE_RESTART_GRACE;
    let may_return =
        server.verdict != Verdict::Gone && !wants_to_rejoin && healer.verdict_age(server) < limit;
    if may_return && let Some(excuse) = healer.seen.condition.outside_restarts.find_excuse(name) {
        let next = format!("{excuse}, so it is replaced only after {} s", limit.as_secs());
        return Some(Why::new(Rule::ServerSilent, diagnosis.to_owned(), next));
    }
    if !replaceable {
        let next = if has_spare {
            "it remains a member, because no spare can be promoted until the admission policy is in force: \
             docs/security.md#orders-on-nodes"
        } else {
            "it remains a member until a machine can take its place. To add one: muster invite | ssh root@ADDRESS sh"
        };
        return Some(Why::new(Rule::NoSpare, diagnosis.to_owned(), next));
    }
    if let Some(other) = find_blocking_removal(healer, server) {
        let next = format!(
            "it stays while the deletion of the Node {other} hangs: kubectl get node {other} -o yaml. \
             Only if {name} is destroyed: muster recover --destroyed {name}"
        );
        return Some(Why::new(Rule::Removing, diagnosis.to_owned(), next));
    }
    None
}

/// Whether a machine without data waits for its old member to be removed. A member whose node password is refused
/// also asks for its name, but does not count, because it still has its data.
fn waits_to_rejoin(claim: &Claim) -> bool {
    let has_data = claim.role == Role::Server && claim.phase == Phase::Degraded;
    claim.asks() == Some(Ask::Name) && !has_data
}

/// The remedy that removes a lost server, or why it stays for now. Normally only its etcd member is removed. Its
/// Node is kept, because it has the pods, and the labels and taints that operators have set.
fn plan_removal(healer: &Healer<'_>, server: &JudgedServer, diagnosis: String) -> Result<Advice, Why> {
    let node = healer.node(&server.name);
    let intact_node = node.filter(|node| !node.deleting);
    if let Some(node) = intact_node.filter(|node| is_node_in_the_way(healer, server, node)) {
        return plan_removal_with_node(healer, server, node, diagnosis);
    }

    let Some(address) = server.address else {
        let next = "etcd has no address for it. Remove it by hand: \
                    docs/recovery.md#a-dead-member-that-etcd-cannot-name";
        return Err(Why::new(Rule::MemberWithoutNode, diagnosis, next));
    };
    let (rule, next) = match node {
        None => (Rule::MemberWithoutNode, "it has no Node: etcd is told to remove it"),
        Some(node) if node.deleting => {
            (Rule::MemberWithoutNode, "the deletion of its Node is stuck: etcd is told to remove the member")
        }
        Some(_) => (Rule::ServerRemoved, "it is no longer a server; its Node stays"),
    };
    let has_given_up = |node: &NodeSeen| {
        healer.live().any(|claim| node.is_kept_for(claim) && node.addresses.contains(&claim.address))
    };
    let loss = if server.verdict == Verdict::Failing {
        Loss::Failing
    } else if intact_node.is_some_and(has_given_up) {
        Loss::GivenUp
    } else {
        Loss::Silent
    };
    let remedy = Remedy::RemoveMember {
        name: server.name.clone(),
        address,
        uid: intact_node.map(|node| node.uid.clone()),
        loss,
        evidence: server.evidence.lines(),
    };
    Ok(Advice::act(Why::new(rule, diagnosis, next), remedy))
}

/// Whether the Node must be deleted with the member: either etcd has no address for the member, or another machine
/// waits for the name, and would take over the Node and start its pods.
fn is_node_in_the_way(healer: &Healer<'_>, server: &JudgedServer, node: &NodeSeen) -> bool {
    let wants_its_name = |claim: &Claim| {
        let is_its_own = node.belongs_to(&claim.owner) || node.is_kept_for(claim);
        claim.name == node.name && claim.asks() == Some(Ask::Name) && !is_its_own
    };

    server.address.is_none() || healer.live().any(wants_its_name)
}

fn plan_removal_with_node(
    healer: &Healer<'_>,
    server: &JudgedServer,
    node: &NodeSeen,
    diagnosis: String,
) -> Result<Advice, Why> {
    let name = &server.name;
    if volumes::awaits_volume_release(&healer.seen.heal, node, healer.verdict_age(server)) {
        let next = "its volumes are freed first; then it is replaced";
        return Err(Why::new(Rule::VolumesFreed, diagnosis, next));
    }
    if !node.is_kubelet_silent() {
        let next = "it is replaced once Kubernetes has noticed that its kubelet does not respond";
        return Err(Why::new(Rule::ServerSilent, diagnosis, next).about(name));
    }
    if !node.is_safe_to_delete() {
        // `muster recover --destroyed` refuses the name of a live machine, so advise kubectl in that case.
        let command = match healer.live().any(|claim| claim.name == *name) {
            true => format!("kubectl delete node {name}"),
            false => format!("muster recover --destroyed {name}"),
        };
        let next =
            format!("it has volumes, so it is not replaced. Start it. Only if it is destroyed: {command}");
        return Err(Why::new(Rule::ServerSilent, diagnosis, next).about(name));
    }

    let evidence = server.evidence.lines();
    let remedy =
        Remedy::Remove { name: name.clone(), uid: node.uid.clone(), address: server.address, evidence };
    Ok(Advice::act(Why::new(Rule::ServerRemoved, diagnosis, "its Node is deleted"), remedy))
}

#[cfg(test)]
mod tests;
