//! Repairs a split cluster with `muster fold --into SERVER`: this machine moves its data aside, and joins the
//! cluster of that server. That is either the other half of its own cluster, or a cluster of a later era.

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

const PROBE_ADVICE: &str = "it must show the certificate's CA and a list of its members";

/// Handles a `muster fold` request: returns a plan, or the reason for a refusal.
pub(in crate::decide) fn decide(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let request = seen.heal.requests.fold.as_ref()?;
    let is_named = |claim: &&Claim| claim.name == request.into || claim.address.to_string() == request.into;
    // If several machines match, prefer a voter.
    let Some(server) = seen.live().filter(is_named).max_by_key(|claim| claim.voter == Some(true)) else {
        return refused(format!("{} does not answer", request.into));
    };
    let is_already_folding = seen.record.fold.as_ref().is_some_and(|fold| fold.address == server.address);
    if is_already_folding {
        return None;
    }
    match &server.certificate {
        Some(their_cert) if their_cert.cluster_id == certificate.cluster_id => {}
        Some(their_cert) if their_cert.era > certificate.era => {
            return join_later_era(seen, server, their_cert);
        }
        Some(their_cert) => {
            return refused(format!(
                "{} belongs to cluster {}, and this machine to {}. To change to that cluster, make this \
                 machine a new node: muster reset",
                server.name,
                their_cert.cluster_id.short(),
                certificate.cluster_id.short()
            ));
        }
        None => return refused(format!("{} knows of no cluster", server.name)),
    }
    // Each `muster recover` has a number. This machine must not carry a newer recovery into the server's cluster.
    let their_recovery_number = recovery_number(server.recovery.as_ref());
    if let Some(own_recovery) = &seen.record.recovery
        && own_recovery.number > their_recovery_number
    {
        return refused(format!(
            "{0} does not know of recovery {1} of {2}, which would follow this machine there. First run, on \
             {0}: muster recover --survivor {0} --yes",
            server.name, own_recovery.number, own_recovery.name
        ));
    }
    refuse_or_probe_server(seen, server, certificate, "the certificate's", PROBE_ADVICE)
        .or_else(|| join_other_half(seen, server, certificate))
}

fn refused(cause: String) -> Option<RuleResult> {
    RuleResult::note(Why::new(Rule::FoldRefused, cause, REFUSAL_ADVICE))
}

/// `None` once the server is serving, and a probe has shown that it has the CA of the birth certificate. A refusal
/// calls that CA `expected_ca`, and `advice` is shown during the probe.
fn refuse_or_probe_server(
    seen: &Observed,
    server: &Claim,
    certificate: &Certificate,
    expected_ca: &str,
    advice: &'static str,
) -> Option<RuleResult> {
    if !server.serves() {
        return refused(format!("{} is not a working server now", server.name));
    }
    match seen.ca_checks.get(&server.address) {
        Some(Known::Yes(ca)) if *ca == certificate.ca_hash => None,
        Some(Known::Yes(ca)) => {
            refused(format!("{} serves CA {}, not {expected_ca}", server.name, ca.short()))
        }
        _ => {
            let why = Why::new(Rule::FoldAsks, format!("asking {} for its CA", server.name), advice);
            RuleResult::plan(acts(Phase::Degraded, why, [Act::Check { address: server.address }], FAST_TICK))
        }
    }
}

/// Moves this machine to the other half of its own cluster.
fn join_other_half(seen: &Observed, server: &Claim, certificate: &Certificate) -> Option<RuleResult> {
    let Known::Yes(their_members) = &seen.members else {
        let ask = ask_members(server, certificate);
        let why = Why::new(Rule::FoldAsks, format!("asking {} for its members", server.name), PROBE_ADVICE);
        return RuleResult::plan(acts(Phase::Degraded, why, vec![ask], WAITING_TICK));
    };
    if is_server(&seen.record) && !matches!(seen.record.data, Data::Provisional { .. }) {
        // If the server lists this machine as an etcd member, the two may be in one etcd cluster, which would lose a
        // member. They are known to be separate only if this machine's own member list lacks the server.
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
    let mut next_record = Record::clone(&seen.record);
    if next_record.data != Data::None {
        next_record.data = Data::Discarding { reason: reason.clone() };
    }
    next_record.fold = Some(Fold { name: server.name.clone(), address: server.address });
    next_record.recovery.clone_from(&server.recovery);
    next_record.voters.clear();
    let what_follows =
        "k3s is stopped, its data moved aside, not deleted, and it joins through that server alone";
    RuleResult::plan(commits(Phase::Joining, Why::new(Rule::Folding, reason, what_follows), next_record))
}

/// Moves this machine to a cluster of a later era that replaced its own, such as a restored one.
fn join_later_era(seen: &Observed, server: &Claim, their_cert: &Arc<Certificate>) -> Option<RuleResult> {
    let advice = "it must show the certificate's CA";
    if let Some(result) = refuse_or_probe_server(seen, server, their_cert, "its certificate's", advice) {
        return Some(result);
    }
    let reason =
        format!("this machine moves to the cluster of era {}, which runs on {}", their_cert.era, server.name);
    let mut next_record = Record::clone(&seen.record);
    // An annulment records why an era ended. Make one up if the server gossips none.
    let annulment = server.annulment.clone().unwrap_or_else(|| Annulment {
        era: their_cert.era - 1,
        cluster_id: None,
        by: server.owner.clone(),
        reason: reason.clone(),
        restore: None,
    });
    next_record.open_next_era(annulment);
    next_record.era = their_cert.era;
    next_record.certificate = Some(Arc::clone(their_cert));
    if next_record.data != Data::None {
        next_record.data = Data::Discarding { reason: reason.clone() };
    }
    let what_follows = "k3s is stopped, its data moved aside, not deleted, and it joins as a new node";
    RuleResult::plan(commits(Phase::Joining, Why::new(Rule::Folding, reason, what_follows), next_record))
}
