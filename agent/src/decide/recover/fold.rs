//! Repairs a split cluster: on an operator's request, a machine moves from the abandoned side to the other.

use std::sync::Arc;

use crate::core::recovery::number;
use crate::core::{Known, Phase, Rule, Why};
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, SOON, WAITING, acts, ask_members, commits};
use crate::founding::{Annulment, Certificate};
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, Fold, Record};

/// What `muster fold` asked for: a plan, or why it is not done.
pub(in crate::decide) fn decide(seen: &Observed, certificate: &Certificate) -> Result<Option<Plan>, Why> {
    let Some(request) = &seen.heal.requests.fold else { return Ok(None) };
    let refused = |cause: String| {
        Err(Why::new(Rule::FoldRefused, cause, "nothing was changed; the request expires after 5 minutes"))
    };
    let named = |claim: &&Claim| claim.name == request.into || claim.address.to_string() == request.into;
    let Some(server) = seen.live().filter(named).max_by_key(|claim| claim.voter == Some(true)) else {
        return refused(format!("{} does not answer", request.into));
    };
    if seen.record.fold.as_ref().is_some_and(|fold| fold.address == server.address) {
        return Ok(None);
    }
    match &server.certificate {
        Some(theirs) if theirs.cluster_id == certificate.cluster_id => {}
        Some(theirs) if theirs.era > certificate.era => return into_later(seen, server, theirs),
        Some(theirs) => {
            return refused(format!(
                "{} belongs to cluster {}, and this machine to {}. To change to that cluster, make this \
                 machine a new node: muster reset",
                server.name,
                theirs.cluster_id.short(),
                certificate.cluster_id.short()
            ));
        }
        None => return refused(format!("{} knows of no cluster", server.name)),
    }
    let theirs = number(server.recovery.as_ref());
    if let Some(own) = seen.record.recovery.as_ref().filter(|own| own.number > theirs) {
        return refused(format!(
            "{0} does not know of recovery {1} of {2}, which would follow this machine there. First run, on \
             {0}: muster recover --survivor {0} --yes",
            server.name, own.number, own.name
        ));
    }
    if !server.serves() {
        return refused(format!("{} is not a working server now", server.name));
    }
    let role = match &seen.record.data {
        Data::Member { role, .. } | Data::Joining { role, .. } => *role,
        Data::Recovering { .. } => Role::Server,
        Data::None | Data::Provisional { .. } | Data::Discarding { .. } => Role::Undecided,
    };
    let why = |detail: String| {
        let next = "it must show the certificate's CA and a list of its members";
        Why::new(Rule::FoldAsks, detail, next)
    };
    match seen.checks.get(&server.address) {
        Some(Known::Yes(ca)) if *ca == certificate.ca_hash => {}
        Some(Known::Yes(ca)) => {
            return refused(format!("{} serves CA {}, not the certificate's", server.name, ca.short()));
        }
        _ => {
            let ask = Act::Check { address: server.address };
            let why = why(format!("asking {} for its CA", server.name));
            return Ok(Some(acts(Phase::Degraded, why, vec![ask], SOON)));
        }
    }
    let Known::Yes(theirs) = &seen.members else {
        let ask = ask_members(server, certificate);
        let why = why(format!("asking {} for its members", server.name));
        return Ok(Some(acts(Phase::Degraded, why, vec![ask], WAITING)));
    };
    if role == Role::Server {
        // The two are separate clusters only if this server's own list lacks the other server.
        let lists_me = theirs.iter().any(|member| member.node == seen.node.name);
        let apart = seen
            .k3s
            .members
            .yes()
            .is_some_and(|mine| !mine.is_empty() && mine.iter().all(|member| member.node != server.name));
        if lists_me && !apart {
            return refused(format!(
                "{} lists this machine among its members, and no list of this machine's own shows another cluster: muster leave \
                 takes a member out",
                server.name
            ));
        }
    }
    let reason = format!("this machine moves to the cluster of {} at {}", server.name, server.address);
    let mut next = Record::clone(&seen.record);
    if next.data != Data::None {
        next.data = Data::Discarding { reason: reason.clone() };
    }
    next.fold = Some(Fold { name: server.name.clone(), address: server.address });
    next.recovery.clone_from(&server.recovery);
    next.voters.clear();
    let then = "k3s is stopped, its data moved aside, not deleted, and it joins through that server alone";
    Ok(Some(commits(Phase::Joining, Why::new(Rule::Folding, reason, then), next)))
}

/// Moves a machine of an earlier era to the cluster that replaced its own, such as a restored one.
fn into_later(seen: &Observed, server: &Claim, theirs: &Arc<Certificate>) -> Result<Option<Plan>, Why> {
    let refused = |cause: String| {
        Err(Why::new(Rule::FoldRefused, cause, "nothing was changed; the request expires after 5 minutes"))
    };
    if !server.serves() {
        return refused(format!("{} is not a working server now", server.name));
    }
    match seen.checks.get(&server.address) {
        Some(Known::Yes(ca)) if *ca == theirs.ca_hash => {}
        Some(Known::Yes(ca)) => {
            return refused(format!("{} serves CA {}, not its certificate's", server.name, ca.short()));
        }
        _ => {
            let next = "it must show the certificate's CA";
            let why = Why::new(Rule::FoldAsks, format!("asking {} for its CA", server.name), next);
            return Ok(Some(acts(Phase::Degraded, why, vec![Act::Check { address: server.address }], SOON)));
        }
    }
    let reason =
        format!("this machine moves to the cluster of era {}, which {} serves", theirs.era, server.name);
    let mut next = Record::clone(&seen.record);
    let annulment = server.annulment.clone().unwrap_or_else(|| Annulment {
        era: theirs.era - 1,
        cluster_id: None,
        by: server.owner.clone(),
        reason: reason.clone(),
    });
    next.open_next_era(annulment);
    next.era = theirs.era;
    next.certificate = Some(Arc::clone(theirs));
    if next.data != Data::None {
        next.data = Data::Discarding { reason: reason.clone() };
    }
    let then = "k3s is stopped, its data moved aside, not deleted, and it joins as a new node";
    Ok(Some(commits(Phase::Joining, Why::new(Rule::Folding, reason, then), next)))
}
