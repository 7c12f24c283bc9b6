//! The hazards as a running agent observes them.

use super::{Hazard, found, recovery, watched};
use crate::decide::heal::quorum::{self, MemberChange};
use crate::decide::heal::secrets::has_own_key;
use crate::decide::observed::Observed;
use crate::gossip::{Ask, Claim};
use crate::types::{Known, Rule, Why, brief};

pub fn hazard(seen: &Observed, hazard: Hazard) -> Known<Why> {
    let is_server = seen.record.is_member_server();
    match hazard {
        Hazard::Watched => watched(seen.record.adopting().map_or(Known::Absent, |_| Known::Yes(()))),
        Hazard::Recovery => recovery(&seen.record.data),
        Hazard::ServerWatched => found(server_is_watched(seen)),
        Hazard::Budget => found(budget_holds(seen)),
        Hazard::KeysDiffer if is_server => has_own_key(seen),
        Hazard::ServerLeaving if is_server => found(server_leaves(seen)),
        Hazard::Needed if is_server => quorum_needs_it(seen),
        Hazard::Unwell if is_server => found(server_is_unwell(seen)),
        Hazard::KeysDiffer | Hazard::ServerLeaving | Hazard::Needed | Hazard::Unwell => Known::Absent,
        // Only commands ask for these.
        Hazard::MayRun | Hazard::NotServing => Known::default(),
    }
}

fn server_is_watched(seen: &Observed) -> Option<Why> {
    let is_watched = |claim: &&Claim| claim.adoption.as_ref().is_some_and(|theirs| theirs.watched);
    let name = &seen.other_servers().find(is_watched)?.name;
    let next = format!("let Muster take it over: muster adopt --take-over. Or switch {name} off");
    Some(Why::new(Rule::AdoptionWatching, format!("Muster only watches k3s on {name}"), next))
}

/// Of two servers that want to leave, one that is already being removed goes first, or else the lower identity.
fn server_leaves(seen: &Observed) -> Option<Why> {
    let deleting =
        seen.heal.listed_nodes().filter(|node| node.server && node.deleting).map(|node| &node.name);
    let is_ahead = |claim: &Claim| seen.heal.requests.leave.is_none() || claim.owner < seen.node.id;
    let asking = seen.other_servers().filter(|claim| claim.asks() == Some(Ask::Leaving) && is_ahead(claim));
    let is_other_member =
        |name: &&String| **name != seen.node.name && quorum::lists(seen.own_members(), name);
    let name = deleting.chain(asking.map(|claim| &claim.name)).find(is_other_member)?;
    Some(Why::new(
        Rule::Removing,
        format!("{name} leaves"),
        format!("waits for {name}, which leaves the cluster"),
    ))
}

fn quorum_needs_it(seen: &Observed) -> Known<Why> {
    let (Some(members), Some(certificate)) = (seen.k3s.members.yes(), &seen.record.certificate) else {
        return Known::unknown("the members of etcd", "no answer");
    };
    let change = MemberChange::RemoveLiving(&seen.node.name);
    let cause = match quorum::allows(members, &seen.alive(certificate), &change) {
        Err(refusal) => refusal.to_string(),
        Ok(()) if seen.target(certificate).is_none() => "no other running server answers".to_owned(),
        Ok(()) => return Known::Absent,
    };
    let detail = format!("that would break the quorum: {cause}");
    Known::Yes(Why::new(Rule::LeaveRefused, detail, "start another server first"))
}

/// A live member that is down for its restart, or has not passed the checks after it.
fn server_is_unwell(seen: &Observed) -> Option<Why> {
    let mut members = seen.other_servers().filter(|claim| quorum::lists(seen.own_members(), &claim.name));
    members.find_map(|claim| {
        let name = &claim.name;
        let next = match &claim.restart.unwell {
            _ if !claim.serves() || claim.ready != Some(true) => {
                format!("waits until {name} votes and is ready")
            }
            unwell => format!("waits until {name} is well: {}", brief(&unwell.as_ref()?.cause)),
        };
        Some(Why::new(Rule::MachineUnwell, format!("{name} is not well"), next))
    })
}

/// Every attempt evicts the other pods, so a held drain is repeated only after a while, and only while
/// Kubernetes answers.
fn budget_holds(seen: &Observed) -> Option<Why> {
    seen.heal.requests.leave.as_ref().filter(|leave| leave.stops_at_budgets())?;
    let held = seen.heal.held.get(&seen.node.name)?;
    let next = "Muster retries within an hour. To retry now, run the command again. To end the pod anyway, add --ignore-budgets";
    (held.wait(seen.now).is_some() || seen.k3s.ready.is_unknown())
        .then(|| Why::new(Rule::LeaveRefused, held.cause.clone(), next))
}
