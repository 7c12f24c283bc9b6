//! Repairs a split cluster with `muster fold --into SERVER`: this machine moves its data aside, and joins the
//! cluster of that server.

use std::sync::Arc;

use super::REFUSAL_ADVICE;
use crate::decide::heal::quorum::has_member;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, FAST_TICK, WAITING_TICK, acts, ask_members, commits};
use crate::decide::rules::RuleResult;
use crate::decide::view::is_server;
use crate::founding::{Annulment, Certificate};
use crate::gossip::Claim;
use crate::ledger::{Data, Fold, Record};
use crate::types::recovery::recovery_number;
use crate::types::{Known, Phase, Rule, Why};

/// Handles a `muster fold` request: returns a plan, or the reason for a refusal.
pub(in crate::decide) fn decide(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let request = seen.heal.requests.fold.as_ref()?;
    let is_named = |claim: &&Claim| claim.name == request.into || claim.address.to_string() == request.into;
    let Some(server) = seen.live().filter(is_named).max_by_key(|claim| claim.voter == Some(true)) else {
        return refused(format!("{} does not answer", request.into));
    };
    if seen.record.fold.as_ref().is_some_and(|fold| fold.address == server.address) {
        return None;
    }
    match &server.certificate {
        Some(theirs) if theirs.cluster_id == certificate.cluster_id => {}
        Some(theirs) if theirs.era > certificate.era => return join_later_era(seen, server, theirs),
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
    let their_recovery = recovery_number(server.recovery.as_ref());
    if let Some(own) = seen.record.recovery.as_ref().filter(|own| own.number > their_recovery) {
        return refused(format!(
            "{0} does not know of recovery {1} of {2}, which would follow this machine there. First run, on \
             {0}: muster recover --survivor {0} --yes",
            server.name, own.number, own.name
        ));
    }
    let next = "it must show the certificate's CA and a list of its members";
    verify_server(seen, server, certificate, "the", next)
        .or_else(|| join_other_half(seen, server, certificate, next))
}

fn refused(cause: String) -> Option<RuleResult> {
    RuleResult::note(Why::new(Rule::FoldRefused, cause, REFUSAL_ADVICE))
}

/// Returns a refusal or a probe until the server works and shows the certificate's CA. For the messages,
/// `article` precedes the word "certificate", and `next` is the advice during the probe.
fn verify_server(
    seen: &Observed,
    server: &Claim,
    certificate: &Certificate,
    article: &str,
    next: &'static str,
) -> Option<RuleResult> {
    if !server.serves() {
        return refused(format!("{} is not a working server now", server.name));
    }
    match seen.ca_checks.get(&server.address) {
        Some(Known::Yes(ca)) if *ca == certificate.ca_hash => None,
        Some(Known::Yes(ca)) => {
            refused(format!("{} serves CA {}, not {article} certificate's", server.name, ca.short()))
        }
        _ => {
            let why = Why::new(Rule::FoldAsks, format!("asking {} for its CA", server.name), next);
            RuleResult::plan(acts(Phase::Degraded, why, [Act::Check { address: server.address }], FAST_TICK))
        }
    }
}

/// Moves this machine to the other half of its own cluster.
fn join_other_half(
    seen: &Observed,
    server: &Claim,
    certificate: &Certificate,
    next: &'static str,
) -> Option<RuleResult> {
    let Known::Yes(their_members) = &seen.members else {
        let ask = ask_members(server, certificate);
        let why = Why::new(Rule::FoldAsks, format!("asking {} for its members", server.name), next);
        return RuleResult::plan(acts(Phase::Degraded, why, vec![ask], WAITING_TICK));
    };
    if is_server(&seen.record) && !matches!(seen.record.data, Data::Provisional { .. }) {
        // The two are separate clusters only if this server's own list lacks the other server.
        let lists_me = has_member(their_members, &seen.node.name);
        let own_members = seen.own_members();
        let are_separate = !own_members.is_empty() && !has_member(own_members, &server.name);
        if lists_me && !are_separate {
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
    RuleResult::plan(commits(Phase::Joining, Why::new(Rule::Folding, reason, then), next))
}

/// Moves this machine to a cluster of a later era that replaced its own, such as a restored one.
fn join_later_era(seen: &Observed, server: &Claim, theirs: &Arc<Certificate>) -> Option<RuleResult> {
    if let Some(refusal) = verify_server(seen, server, theirs, "its", "it must show the certificate's CA") {
        return Some(refusal);
    }
    let reason =
        format!("this machine moves to the cluster of era {}, which {} serves", theirs.era, server.name);
    let mut next = Record::clone(&seen.record);
    let annulment = server.annulment.clone().unwrap_or_else(|| Annulment {
        era: theirs.era - 1,
        cluster_id: None,
        by: server.owner.clone(),
        reason: reason.clone(),
        restore: None,
    });
    next.open_next_era(annulment);
    next.era = theirs.era;
    next.certificate = Some(Arc::clone(theirs));
    if next.data != Data::None {
        next.data = Data::Discarding { reason: reason.clone() };
    }
    let then = "k3s is stopped, its data moved aside, not deleted, and it joins as a new node";
    RuleResult::plan(commits(Phase::Joining, Why::new(Rule::Folding, reason, then), next))
}
