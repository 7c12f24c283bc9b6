//! The reasons for which a machine parks and does nothing.

use super::observed::Observed;
use super::plan::{Plan, STEADY, WAITING, waits};
use crate::config::Settings;
use crate::core::{Phase, Rule, Why};
use crate::ledger::Data;

/// The plan of a parked machine, if this one must park.
pub(super) fn decide(seen: &Observed, settings: &Settings) -> Option<Plan> {
    let record = &seen.record;
    if record.cluster != settings.cluster {
        let detail = format!(
            "this machine belongs to cluster {:?}, and the configuration says {:?}",
            record.cluster, settings.cluster
        );
        let next = "put the old name back, and restart muster: a cluster keeps its name for life. Only to move this one machine to another \
                    cluster: muster reset";
        return Some(waits(Phase::Parked, Why::new(Rule::ClusterRenamed, detail, next), STEADY));
    }
    if let Some(echo) = seen.peers.echo
        && (echo.generation, echo.counter) > (seen.node.generation, seen.node.counter)
    {
        let detail = format!(
            "other machines know a later state of this machine (generation {}, counter {}) than its disk has ({}, {})",
            echo.generation, echo.counter, seen.node.generation, seen.node.counter
        );
        let next = "another machine runs with a copy of this disk, or this disk was rolled back; make the copy a new node: run \
                    muster reset there";
        return Some(waits(Phase::Parked, Why::new(Rule::IdentityCloned, detail, next), STEADY));
    }
    if seen.peers.twin {
        let detail = "another machine uses this machine's identity";
        let next = "a copy of this disk runs elsewhere; make the copy a new node: run muster reset there";
        return Some(waits(Phase::Parked, Why::new(Rule::IdentityCloned, detail, next), STEADY));
    }
    if let Some(plan) = super::retired::parks(seen, settings) {
        return Some(plan);
    }
    let newcomer = matches!(record.data, Data::None);
    if let (true, Some(leave)) = (newcomer, &seen.heal.requests.leave) {
        let next = "it stays out, also after a reboot. To join again: muster leave --cancel";
        return Some(waits(Phase::Parked, Why::new(Rule::LeftCluster, leave.reason.clone(), next), STEADY));
    }
    let namesake = seen.live().find(|c| c.name == seen.node.name && c.address != seen.node.address);
    // A machine that is joining and has nothing on its disk counts as new: k3s would refuse it forever.
    let bare = seen.k3s.server_data.is_absent() && seen.k3s.agent_data.is_absent();
    let as_new = newcomer || matches!(record.data, Data::Joining { .. }) && bare;
    if let (true, Some(other)) = (as_new, namesake) {
        let detail = format!("{} at {} has the same name as this node", other.name, other.address);
        let next = "give every machine a host name of its own, or set node-name; continues by itself";
        return Some(waits(Phase::Parked, Why::new(Rule::DuplicateName, detail, next), WAITING));
    }
    // If two machines have one address, nobody can prove which of them serves a founder's CA.
    let shared = seen.host.short.iter().find(|why| why.rule == Rule::AddressShared);
    if let (true, Some(why)) = (newcomer, shared) {
        return Some(waits(Phase::Parked, why.clone(), WAITING));
    }
    if let Some(why) = seen.host.blocks_all.first() {
        let mut plan = waits(Phase::Parked, why.clone(), WAITING);
        plan.why = seen.host.blocks_all.clone();
        return Some(plan);
    }
    let other_role = seen.host.prepared && record.is_new();
    if other_role && seen.k3s.server_data.yes().is_some() {
        let detail = "this machine has data of a k3s server, and Muster has no record of its cluster";
        let next = "a cluster may depend on it, so nothing is changed here. If Muster ran here before, put \
                    its state directory back as it was last. Only if nobody needs the data any more, make \
                    this machine a new node: muster reset";
        return Some(waits(Phase::Parked, Why::new(Rule::UnclaimedData, detail, next), STEADY));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::decide;
    use super::super::tests::{alone, certified, record, rule, settings};
    use super::*;
    use crate::gossip::Role;

    /// Behind a NAT every virtual machine may have the same address.
    #[test]
    fn a_newcomer_whose_address_another_machine_claims_waits_and_a_member_goes_on() {
        let ours = settings(&[]);
        let (seen, born) = certified(&ours);
        for (mut seen, newcomer) in [(alone(&ours), true), (seen.clone(), true), (seen, false)] {
            if !newcomer {
                record(&mut seen).data =
                    Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
            }
            seen.host.short.push(Why::new(Rule::AddressShared, "node2 and node1 both claim 10.0.2.15", ""));
            let plan = decide(&seen, &ours);
            assert_eq!(rule(&plan) == "address-shared", newcomer, "{plan:?}");
            assert!(
                !newcomer || plan.phase == Phase::Parked && plan.acts.is_empty() && plan.commit.is_none()
            );
        }
    }
}
