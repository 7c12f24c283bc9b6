//! Healing from a member's own side: it obeys the orders that the healer (the server with the healing Lease) puts
//! on its Node, saves etcd's voters, and writes its identity on its Node. On the healer, this file also cleans up
//! after machines that are gone.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::healer::SETTLE_PERIOD;
use super::quorum::{has_member, voters};
use super::{NodeSeen, Order, gone, volumes};
use crate::config::{HealingMode, Settings};
use crate::decide::count_wanted_servers;
use crate::decide::join::give_up;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, STEADY_TICK, commits, plan_discard_data, waits};
use crate::decide::rules::{Case, RuleResult};
use crate::gossip::{Role, WantedRole};
use crate::ledger::Data;
use crate::types::{Datastore, Known, Phase, Rule, Why};

/// Handles an agent that was ordered to become a server.
pub(in crate::decide) fn obey_promotion(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, settings, certificate, role } = *case;
    let is_spare = role == Role::Agent && settings.role != WantedRole::Agent;
    if !is_spare || seen.heal.own.order != Some(Order::Server) {
        return None;
    }
    // If the cluster has enough servers by now, ignore the order. The healer will withdraw it.
    let staying_servers = seen.other_servers().filter(|claim| claim.votes() && !claim.is_departing()).count();
    if staying_servers >= count_wanted_servers(seen, settings) {
        return None;
    }
    if let Some(why) = give_up::find_server_obstacle(seen) {
        let detail = format!("this machine was told to become a server, and cannot be one: {}", why.detail);
        let why = Why::new(Rule::HostUnfitForServer, detail, "another machine is tried soon");
        return RuleResult::plan(waits(Phase::Serving, why, STEADY_TICK));
    }
    let server = seen.find_join_server(certificate)?;
    let next = seen.record.with_data(Data::joining(Role::Server, certificate));
    let detail = format!("this machine was told to become a server; it joins through {}", server.name);
    let why = Why::new(Rule::Promoted, detail, "k3s changes its role on this machine");
    RuleResult::plan(commits(Phase::Joining, why, next))
}

/// Makes a machine that is joining as a server join as an agent instead, if the cluster has enough servers before
/// the machine has any server data. The first servers, which the birth certificate names, are exempt.
pub(in crate::decide) fn give_up_if_servers_full(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, settings, certificate, .. } = *case;
    let is_becoming_server = case.is_server() && seen.k3s.server_data.is_absent();
    if !is_becoming_server || certificate.first_servers.contains(&seen.node.id) {
        return None;
    }
    let members = seen.members.yes()?;
    let voters = voters(members).filter(|member| !frees_its_place(case, &member.node)).count();
    let wanted = count_wanted_servers(seen, settings);
    if voters < wanted || has_member(members, &seen.node.name) {
        return None;
    }
    let reason = format!("there are {voters} of {wanted} servers without this one");
    RuleResult::plan(plan_discard_data(&seen.record, Rule::ServersFull, reason, "joins as an agent"))
}

/// Whether the server of this name is departing, or was departing when it became unreachable. The healer orders a
/// successor for both. If their place counted as taken, the successor would give up and be promoted again, forever.
fn frees_its_place(case: &Case<'_>, name: &str) -> bool {
    let namesakes = || case.seen.claims_in_cluster(case.certificate).filter(|(claim, _)| claim.name == name);

    // Names are reused, so the claims of silent machines count only if no live machine has the name.
    let has_live_namesake = namesakes().any(|(_, is_live)| is_live);
    namesakes().any(|(claim, is_live)| claim.departure.is_some() && (is_live || !has_live_namesake))
}

/// The voters to save in the ledger, if they changed. Without a quorum etcd cannot list them.
pub(in crate::decide) fn find_changed_voters(seen: &Observed) -> Option<BTreeMap<String, IpAddr>> {
    let members = seen.k3s.members.yes()?;
    if !seen.k3s.votes() || Datastore::of(members) == Datastore::Database {
        return None;
    }
    // Save them even while a learner joins: the power may fail then.
    let voters: BTreeMap<String, IpAddr> =
        voters(members).filter_map(|member| Some((member.node.clone(), member.address?))).collect();
    (!voters.is_empty() && voters != seen.record.voters).then_some(voters)
}

/// Reports a leftover Node whose machine is live under another name, as Muster 0.1.0 left after a host's rename.
pub(super) fn report_node_of_old_name(seen: &Observed, node: &NodeSeen) -> Option<Why> {
    if !node.is_kubelet_silent() {
        return None;
    }
    let identity = node.identity.as_deref()?;
    let name = if seen.node.id.as_str() == identity {
        &seen.node.name
    } else {
        &seen.live().find(|claim| claim.owner.as_str() == identity)?.name
    };
    let old = &node.name;
    if name == old {
        return None;
    }

    let detail = format!("{name} was called {old} before, and Kubernetes still has the Node {old}");
    let next = format!(
        "check whether a volume is bound to it: kubectl get pv -o yaml. If the name {old} is not there: kubectl delete node {old}"
    );
    Some(Why::new(Rule::NodeOfOldName, detail, next))
}

/// Frees the volumes of machines that are permanently gone, and deletes their Nodes. This changes no member, so
/// it neither waits for other remedies nor blocks them.
pub(in crate::decide) fn clean_up_gone_machines(seen: &Observed, settings: &Settings) -> Option<(Why, Act)> {
    // Live servers claim to vote, but the local etcd does not list them.
    let may_be_two_clusters = !seen.heal.since.unlisted_voters.is_empty();
    if !seen.heal.holds_healer_lease(seen.now) || may_be_two_clusters {
        return None;
    }
    let is_healing_on = settings.healing.mode != HealingMode::Off && !seen.is_paused();
    let release_volumes = || volumes::plan_volume_release(seen, is_healing_on);
    let clean_up = if is_healing_on {
        gone::delete_node(seen, settings.healing.forget_agents_after)
            .or_else(release_volumes)
            .or_else(|| gone::mark_silent(seen))
    } else {
        // Even with healing off, the volumes of a machine that an operator has declared destroyed are freed.
        release_volumes()
    };
    let (why, remedy) = clean_up?;
    Some((why.clone(), Act::Heal { remedy, why }))
}

/// Writes this server's identity on its Node, unless it is already there. With an external database, the same write
/// restores the server label, and so readmits a removed server whose place no other machine has taken.
pub(in crate::decide) fn mark_own_node(seen: &Observed) -> Option<Act> {
    // If the Node exists, the timer `nodeless` measures how long it has been without the server label.
    let has_lost_label = seen.age(seen.heal.since.nodeless) >= SETTLE_PERIOD;
    let due = match &seen.heal.own.node_identity {
        Known::Yes(id_on_node) => *id_on_node != seen.node.id || has_lost_label,
        Known::Absent => seen.k3s.serves(),
        Known::Unknown(_) => false,
    };
    due.then_some(Act::Mark)
}

#[cfg(test)]
pub(in crate::decide) mod tests;
