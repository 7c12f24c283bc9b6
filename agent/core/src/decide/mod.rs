//! The decision of one tick: [`Observed`] and settings in, [`Plan`] out. Pure.
//!
//! [`decide`] is the entry point. The later stages are also lists of short rules: `founding/fenced.rs` before
//! there is a cluster, `join/joining.rs` on the way into one, `member.rs` and `leaves.rs` in it. Every rule
//! reads the world through `view.rs`, and no rule calls another one.

pub mod admission;
pub mod adoption;
mod answers;
mod by_hand;
pub mod change;
pub(crate) mod damage;
mod database;
mod drill;
pub(crate) mod facts;
mod features;
mod firewall;
pub mod founding;
pub mod gate;
mod gossip_mode;
pub mod group;
pub mod guard;
pub mod hand_over;
pub mod heal;
mod join;
mod late_disk;
mod leaves;
pub mod loss;
mod member;
pub mod new_settings;
mod observed;
pub(crate) mod open_vxlan;
mod parked;
pub mod pause;
pub(crate) mod plan;
pub mod precedence;
mod progress;
mod readings;
mod ready;
mod receipts;
pub mod recover;
pub mod redundant;
pub mod release;
mod report;
pub mod requests;
mod retired;
mod retries;
mod rules;
mod server_count;
mod settled;
pub mod shared_settings;
pub mod shortcoming;
mod since;
pub mod standstill;
pub mod suppliers;
mod take_over;
pub mod tasks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
pub(crate) mod tests;
mod view;
mod voters;
pub mod warnings;

use std::collections::BTreeMap;

pub use database::{cluster_of, complete_observation as complete_by_database, find_start_blocker};
pub use facts::{
    AnnulRequest, Binary, ClosedPort, DiscoverySeen, HostSeen, K3sSeen, Learner, NodeFacts, SourceSeen,
    UnitSeen, Watch,
};
pub(crate) use founding::{permission_claim, requested_backup};
pub use gossip_mode::{gossips_at_start, should_gossip};
pub(crate) use join::old_image::warn_of_dead_seeds;
pub use observed::Observed;
pub use plan::{Act, K3sWanted, Plan, RepairCause};
pub use progress::Waits;
pub use readings::{Drains, HealReadings, Memory, OwnNode, Readings, SurveyReading, TrialReading};
pub use receipts::UPGRADE_FAILURES;
pub use receipts::issue_receipts;
pub use report::{Outcome, Report};
pub(crate) use retired::is_token_retired;
pub use retired::is_token_used_by_most_servers;
pub use retries::{Attempt, Retries};
pub(crate) use server_count::count_wanted_servers;
pub use since::vanished::ReadyPoller;
pub use since::{Since, track_since};
pub use view::is_server;

use founding::{annul, trust};
use plan::{WAITING_TICK, waits};
use rules::{RuleResult, run_until_plan};

use crate::config::Settings;
use crate::founding::Annulment;
use crate::gossip::{Peer, Role, WantedRole};
use crate::ledger::{Data, Record, RememberedPeer};
use crate::types::{NodeId, Phase};

/// A rule for every machine. Its last argument is the annulment (the order to abandon a cluster) to obey, if any.
type FirstRule = fn(&Observed, &Settings, Option<&Annulment>) -> Option<RuleResult>;

/// The rules that run before all others. The first plan counts.
const FIRST: &[FirstRule] = &[
    // Every later rule would treat the data as lost.
    |seen, _, _| late_disk::waits_for_mount(seen),
    // Before parking, because a parked machine must not keep serving an abandoned cluster.
    |seen, settings, _| recover::decide(seen, settings),
    |seen, settings, _| parked::decide(seen, settings),
    // Data of an abandoned cluster is moved aside before any other cluster is considered.
    |seen, _, _| settled::moves_data_aside(seen),
    |seen, _, _| annul::move_orphaned_agent(seen).map(RuleResult::Plan),
    |seen, settings, annulment| {
        let annulment = annulment?;
        RuleResult::plan(annul::follow(seen, settings, annulment))
    },
    |seen, settings, _| annul::plan_for_live_annulled_cluster(seen, settings).map(RuleResult::Plan),
    // Others have created the cluster.
    |seen, settings, _| trust::judge_reported_certificate(seen, settings).map(RuleResult::Plan),
    |seen, settings, _| settled::two_clusters(seen, settings),
    // This machine knows its cluster.
    |seen, settings, _| {
        let certificate = seen.record.certificate.as_ref()?;
        RuleResult::plan(join::decide(seen, settings, certificate))
    },
];

pub fn decide(seen: &Observed, settings: &Settings) -> Plan {
    let mut plan = match adoption::decide(seen, settings) {
        Some(plan) => plan_for_other_tools_k3s(seen, settings, plan),
        None => plan_for_own_k3s(seen, settings),
    };
    remember_peers(seen, &mut plan);
    pause::save(seen, &mut plan);
    precedence::save(seen, settings, &mut plan);
    plan
}

/// Completes the plan while another installer's k3s runs here, which Muster has not adopted yet.
fn plan_for_other_tools_k3s(seen: &Observed, settings: &Settings, mut plan: Plan) -> Plan {
    plan.role = role_of(&seen.record);
    let steps = features::plan_unmanaged(seen, settings, &plan);
    plan.acts.splice(0..0, steps.into_iter().map(Act::Feature));
    plan
}

fn plan_for_own_k3s(seen: &Observed, settings: &Settings) -> Plan {
    let mut plan = run_rules(seen, settings);
    add_warnings(seen, settings, &mut plan);
    redundant::record_redundancy(seen, &mut plan);
    plan.role = role_of(&seen.record);

    let feature_steps = features::plan(seen, settings, &mut plan);
    keep_node_name(seen, &mut plan);
    plan.eligible = plan.phase != Phase::Parked
        && may_vote(seen, settings)
        && join::give_up::find_server_obstacle(seen).is_none();
    add_preparation_steps(seen, settings, &mut plan);
    plan.acts.splice(0..0, feature_steps.into_iter().map(Act::Feature));
    plan
}

/// The plan of the first rule that applies, with the reasons for any refused request.
fn run_rules(seen: &Observed, settings: &Settings) -> Plan {
    let annulment = annul::judge(seen, settings);
    let accepted_annulment = annulment.as_ref().and_then(|checked| checked.as_ref().ok());
    let (plan, refused_requests) =
        run_until_plan(FIRST.iter().map(|rule| rule(seen, settings, accepted_annulment)));
    // No rule matched, so no cluster is known: find peers, vote, and create one.
    let mut plan = plan.unwrap_or_else(|| founding::decide(seen, settings));
    // A refused request is reported first. Everything else continues.
    plan.why.splice(0..0, refused_requests);
    annul::drop_unsafe_annul_advice(seen, &mut plan);
    if let Some(Err(refused)) = annulment {
        // The refusal comes first only if an operator asked on this machine, and last if peers announce it.
        let at = if refused.is_requested_here { 0 } else { plan.why.len() };
        plan.why.insert(at, refused.why);
    }
    // Whichever rule made the plan, refuse to discard a server's data if that could lose the cluster.
    if let Some(next) = &plan.commit
        && let Err(why) = annul::check_discard(seen, settings, next)
    {
        return waits(Phase::Degraded, why, WAITING_TICK);
    }
    plan
}

/// Adds the warnings and advice that any plan may need.
fn add_warnings(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    loss::explain(seen, settings, plan);
    plan.why.extend(precedence::warn(seen, settings));
    firewall::explain(seen, plan);
    if let Some(stall) = progress::report_stall(seen, plan) {
        plan.why.insert(0, stall);
    }
    plan.why.extend(by_hand::stopped_elsewhere(seen));
    plan.why.extend(retired::warn_of_retired_token(seen));
    let group_wait = group::explain_wait(seen, settings, plan);
    plan.why.extend(group_wait);
    plan.why.extend(new_settings::report(seen, settings));
}

/// Prepares the host and the k3s binary early, even while peer discovery is still running.
fn add_preparation_steps(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    let may_prepare = plan.commit.is_none() && plan.phase != Phase::Parked;
    if seen.host.is_check_due || (may_prepare && !seen.host.prepared) {
        plan.acts.insert(0, Act::PrepareHost);
    }
    let needs_no_k3s = settings.is_balancer && seen.record.data == Data::None;
    let lacks_k3s = matches!(seen.k3s.binary, Binary::Wanted | Binary::Failed { is_due: true, .. });
    if may_prepare && lacks_k3s && !needs_no_k3s {
        plan.acts.push(Act::FetchK3s);
    }
}

/// Saves the node name in the write that ends a membership. Until then k3s's configuration holds it.
fn keep_node_name(seen: &Observed, plan: &mut Plan) {
    let Some(next) = &mut plan.commit else { return };
    if seen.record.is_member() && !next.is_member() {
        next.node_name = Some(seen.node.name.clone());
    }
}

const MAX_REMEMBERED_PEERS: usize = 64;

/// Saves live peers and voters in the ledger, if this node serves or the plan writes the ledger anyway. A cold start
/// then works without seeds, and a recovery can be checked against the voters.
fn remember_peers(seen: &Observed, plan: &mut Plan) {
    if plan.commit.is_none() && plan.phase != Phase::Serving {
        return;
    }
    let saved_peers = &seen.record.peers;
    let is_voter = |id: &NodeId| {
        seen.is_voter(id).unwrap_or_else(|| saved_peers.get(id).is_some_and(|saved| saved.voter))
    };
    let is_gossiping = |peer: &&Peer| peer.live && !peer.is_polling;
    let live_peers = || seen.peers.peers.values().filter(is_gossiping).take(MAX_REMEMBERED_PEERS);

    // A shortcut for the usual case, in which nothing has changed.
    let is_saved = |peer: &Peer| {
        let saved = saved_peers.get(&peer.claim.owner);
        saved.is_some_and(|saved| saved.name == peer.claim.name && saved.address == peer.gossip_address)
    };
    if live_peers().all(is_saved) && saved_peers.iter().all(|(id, saved)| saved.voter == is_voter(id)) {
        return;
    }

    let mut peers: BTreeMap<NodeId, RememberedPeer> = BTreeMap::new();
    for peer in live_peers() {
        let id = &peer.claim.owner;
        let name = peer.claim.name.clone();
        peers.insert(id.clone(), RememberedPeer { name, address: peer.gossip_address, voter: is_voter(id) });
    }
    for (id, peer) in saved_peers {
        // Always keep a saved voter. Keep another saved peer if there is room, and no newer identity has its address.
        let superseded = peers.values().any(|newer| newer.address == peer.address);
        let voter = is_voter(id);
        if voter || (!superseded && peers.len() < MAX_REMEMBERED_PEERS) {
            peers.entry(id.clone()).or_insert_with(|| RememberedPeer { voter, ..peer.clone() });
        }
    }
    if peers == *saved_peers {
        return;
    }
    plan.commit.get_or_insert_with(|| Box::new(Record::clone(&seen.record))).peers = peers;
}

/// Whether configuration and host allow this node to vote and to create the cluster.
///
/// Once a cluster exists, this is whether the node may become a server, and it need not be a listed founder.
fn may_vote(seen: &Observed, settings: &Settings) -> bool {
    settings.role != WantedRole::Agent
        && (seen.record.certificate.is_some() || settings.gives_vote(seen.node.address))
        && seen.host.prepared
        && seen.host.blocks_all.is_empty()
        && seen.host.blocks_server.is_empty()
        && !group::waits_in_warm_pool(seen)
}

fn role_of(record: &Record) -> Role {
    match &record.data {
        Data::Provisional { .. } | Data::Recovering { .. } => Role::Server,
        Data::Joining { role, .. } | Data::Member { role, .. } => *role,
        Data::None | Data::Discarding { .. } => Role::Undecided,
    }
}
