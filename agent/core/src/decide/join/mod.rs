//! Plans for a machine that has its cluster's birth certificate: take a role, join, and serve as a member.

pub(super) mod give_up;
mod joining;
pub(super) mod old_image;
pub(super) mod removed;
pub(super) mod roles;
pub(super) mod server;

use super::heal::quorum::has_member;
use super::observed::Observed;
use super::plan::{
    FAST_TICK, MOVED_ASIDE, Plan, STEADY_TICK, WAITING_TICK, acts, ask_members, commits, configure,
    explain_not_chosen, plan_discard_data, waits,
};
use super::ready::plan_wait_for_prerequisites;
use super::rules::Case;
use super::{database, features, late_disk, member, progress, shared_settings};
use crate::config::Settings;
use crate::decide::take_over;
use crate::feature::Checkpoint;
use crate::founding::Certificate;
use crate::gossip::{Ask, Claim, Role};
use crate::ledger::Data;
use crate::types::{Datastore, Known, Phase, Rule, Unread, Why};
use roles::Choice;

pub(super) fn decide(seen: &Observed, settings: &Settings, certificate: &Certificate) -> Plan {
    if let Some(plan) = database::plan_blocked_server(seen) {
        return plan;
    }
    match &seen.record.data {
        Data::Provisional { .. } => plan_provisional(seen, certificate),
        Data::None => late_disk::moves_returned_data_aside(seen, certificate)
            .unwrap_or_else(|| plan_newcomer(seen, settings, certificate)),
        Data::Joining { cluster, .. } | Data::Member { cluster, .. }
            if *cluster != certificate.cluster_id =>
        {
            let id = cluster.short();
            discard(seen, format!("its data is of cluster {id}, which is not the one that was chosen"))
        }
        Data::Joining { role, .. } => joining::decide(&Case { seen, settings, certificate, role: *role }),
        Data::Member { role, .. } => member::decide(&Case { seen, settings, certificate, role: *role }),
        // `recover::decide` normally plans for this state before this function is called.
        Data::Recovering { number, .. } => {
            let detail = format!("recovery {number} waits");
            waits(Phase::Degraded, Why::new(Rule::Recovering, detail, "continues by itself"), WAITING_TICK)
        }
        // `settled::moves_data_aside` plans for this state. There is no `_` arm, so that no new state is forgotten.
        Data::Discarding { reason } => {
            waits(Phase::Joining, Why::new(Rule::Discarding, reason.clone(), ""), FAST_TICK)
        }
    }
}

/// Plans for a machine that started a provisional cluster as a candidate in the founding vote. If its certificate
/// was chosen, it is the founder. Otherwise it discards that cluster, or stays a server of an external database.
fn plan_provisional(seen: &Observed, certificate: &Certificate) -> Plan {
    if certificate.founder != seen.node.id {
        if seen.datastore() == Datastore::Etcd {
            return discard(seen, explain_not_chosen(certificate));
        }
        let next = seen.record.with_data(Data::joining(Role::Server, certificate));
        let detail = "the cluster in the database was chosen, and this machine is a server of it";
        return commits(Phase::Joining, Why::new(Rule::CertificateStored, detail, "it joins"), next);
    }
    // This machine is the founder. No machine can have joined it, because its cluster is still provisional. If
    // another server's etcd has run nevertheless (its claim has `voter`), that server has joined a clone of this
    // machine, and the clone has the cluster's current data.
    let has_joined =
        |claim: &&Claim| certificate.first_servers.contains(&claim.owner) && claim.voter.is_some();
    if seen.datastore() == Datastore::Etcd
        && let Some(other) = seen.claims_in_cluster(certificate).map(|(claim, _)| claim).find(has_joined)
    {
        let reason = format!("{} has joined a copy of this machine, which created the cluster", other.name);
        return discard(seen, reason);
    }
    match &seen.k3s.disk_ca {
        Known::Yes(ca) if *ca == certificate.ca_hash => {
            let detail = "this machine has created the cluster";
            let why = Why::new(Rule::Founded, detail, "the other machines join now");
            let next = seen.record.with_data(Data::member(Role::Server, certificate));

            // Rewrite k3s's configuration without `cluster-init` in this very tick. If the cluster was restored from a
            // backup with other settings, Muster restarts before the next tick.
            let remove_cluster_init =
                configure(certificate, Role::Server, server::choose_configured_server(seen, certificate));
            Plan { acts: vec![remove_cluster_init], ..commits(Phase::Founding, why, next) }
        }
        Known::Yes(_) | Known::Absent => {
            discard(seen, "the CA on this disk is not the one on the certificate".to_owned())
        }
        Known::Unknown(unread) => wait_for_readable_disk(Phase::Founding, unread),
    }
}

fn wait_for_readable_disk(phase: Phase, unread: &Unread) -> Plan {
    waits(phase, Why::new(Rule::DataUnknown, unread.to_string(), "checked again"), WAITING_TICK)
}

fn discard(seen: &Observed, reason: String) -> Plan {
    plan_discard_data(&seen.record, Rule::Discarding, reason, MOVED_ASIDE)
}

/// Plans for a node that has a certificate but no data of its own yet.
fn plan_newcomer(seen: &Observed, settings: &Settings, certificate: &Certificate) -> Plan {
    for (data, what) in [(&seen.k3s.server_data, "server"), (&seen.k3s.agent_data, "agent")] {
        match data {
            Known::Absent => {}
            Known::Yes(()) => {
                let detail =
                    format!("this machine has data of a k3s {what}, and Muster has no record of its cluster");
                let next = "a cluster may depend on it, so nothing is changed here. Only if nobody needs the \
                            data any more, make this machine a new node: muster reset";
                return waits(Phase::Parked, Why::new(Rule::ForeignData, detail, next), STEADY_TICK);
            }
            Known::Unknown(unread) => return wait_for_readable_disk(Phase::Joining, unread),
        }
    }
    if settings.is_balancer {
        let detail = format!("balancer of cluster {}", settings.cluster);
        return waits(Phase::Serving, Why::new(Rule::Serving, detail, "nothing to do"), STEADY_TICK);
    }
    if let Some(plan) = features::find_wait_at_checkpoint(seen, Checkpoint::TakeRole) {
        return plan;
    }
    if let Some(why) = take_over::explain_membership_freeze(seen)
        .or_else(|| shared_settings::explain_missing_settings(seen.view()))
        .or_else(|| super::open_vxlan::find_join_blocker(seen, settings))
    {
        return waits(Phase::Joining, why, WAITING_TICK);
    }
    if let Some(plan) = plan_wait_for_prerequisites(seen).or_else(|| progress::plan_join_backoff(seen)) {
        return plan;
    }
    if let Some(plan) = features::find_wait_at_checkpoint(seen, Checkpoint::StartK3s) {
        return plan;
    }
    plan_role(seen, settings, certificate)
}

fn plan_role(seen: &Observed, settings: &Settings, certificate: &Certificate) -> Plan {
    match roles::choose(seen, settings, certificate) {
        Choice::Take(role, why) => {
            commits(Phase::Joining, why, seen.record.with_data(Data::joining(role, certificate)))
        }
        Choice::FetchMembers => match seen.find_join_server(certificate) {
            Some(server) => {
                let detail = format!("asking {} for the cluster's members", server.name);
                let step = ask_members(server, certificate);
                let why = Why::new(Rule::AskingMembers, detail, "the role follows from the answer");
                acts(Phase::Joining, why, vec![step], WAITING_TICK)
            }
            None => waits(Phase::Joining, server::explain_no_server(seen, certificate), WAITING_TICK),
        },
        Choice::Wait(why) => {
            let step = seen.find_join_server(certificate).map(|server| ask_members(server, certificate));
            // If an old etcd member still has this machine's name, ask the servers to remove that member.
            let is_name_held = seen.members.yes().is_some_and(|members| has_member(members, &seen.node.name));
            Plan { asks: is_name_held.then_some(Ask::Name), ..acts(Phase::Joining, why, step, WAITING_TICK) }
        }
    }
}

#[cfg(test)]
mod tests;
