//! Decides when to believe a peer's claim that a cluster exists, or that it was annulled. The machines choose a
//! cluster's birth certificate in a Paxos-like vote, and each machine's register holds its promise and its vote.
//!
//! Anyone with the cluster token can claim either under a new identity. The invariant: a machine that has taken
//! part in the vote stores only a certificate that was really chosen, whatever one outsider reports. Any other
//! machine cannot check the vote, so it listens briefly and accepts an uncontradicted claim.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::Settings;
use crate::decide::observed::Observed;
use crate::decide::plan::{FAST_TICK, Plan, STEADY_TICK, WAITING_TICK, store_certificate, waits};
use crate::decide::{database, loss};
use crate::founding::quorum::voter_limit_for;
use crate::founding::{Annulment, Ballot, Certificate, Proposal, Register};
use crate::gossip::Claim;
use crate::ledger::Record;
use crate::types::{NodeId, Phase, Rule, Why};

/// How long a machine listens before it accepts the first certificate that it receives. Any conflicting
/// certificate arrives within this time.
const LISTEN_PERIOD: Duration = Duration::from_secs(3);

/// The plan of a machine without a certificate, when others claim to know one of this era.
pub(in crate::decide) fn judge_reported_certificate(seen: &Observed, settings: &Settings) -> Option<Plan> {
    if seen.record.certificate.is_some() {
        return None;
    }
    let record = &seen.record;
    let mut heard = reporters(seen);
    let reporter = heard.next()?;
    let certificate = reporter.certificate.as_ref()?;
    if let Some(other) = heard.find(|other| {
        !other
            .certificate
            .as_ref()
            .is_some_and(|reported| database::is_same_cluster(seen, settings, reported, certificate))
    }) {
        let describe = |claim: &Claim| {
            let cluster = claim.certificate.as_ref().map_or_else(String::new, |reported| {
                format!("{} of {}", reported.cluster_id.short(), reported.founder_name)
            });
            format!("{} reports the cluster {cluster}", claim.name)
        };
        let detail = format!("{}, and {}", describe(reporter), describe(other));
        let next = "this machine joins neither, and creates none. Decide which one stays (muster founding \
                    show), and make the machines of the other one new nodes: muster reset";
        return Some(waits(Phase::Parked, Why::new(Rule::CertificateDisputed, detail, next), STEADY_TICK));
    }
    // This machine has made no promise, or only unpublished ones while restoring alone, so nothing binds it.
    if record.register == Register::default() || record.restores_alone() {
        if seen.age(seen.watch.started) < LISTEN_PERIOD {
            let cause = format!(
                "this machine listens for {} s, in case others know of another cluster",
                LISTEN_PERIOD.as_secs()
            );
            let why = explain_unproven(reporter, certificate, &cause, "then it joins");
            return Some(waits(Phase::Seeking, why, FAST_TICK));
        }
        return Some(store_certificate(seen, certificate.clone()));
    }
    let confirmations = confirmations(seen, settings, certificate);
    let has_enough_confirmations =
        confirmations + usize::from(votes_last(seen, certificate)) >= settings.founders;
    let is_confirmed = has_enough_confirmations && has_witness(seen, certificate);
    if is_confirmed || voted_for_claimant(seen, certificate) {
        return Some(store_certificate(seen, certificate.clone()));
    }
    // Voting on this certificate continues, which is safe even if a peer lies about the outcome.
    if is_voted_on(seen, certificate) {
        return None;
    }
    Some(waits(Phase::Seeking, unconfirmed(seen, settings)?, WAITING_TICK))
}

/// The peers that report a chosen certificate of this era.
fn reporters(seen: &Observed) -> impl Iterator<Item = &Claim> {
    seen.heard()
        .filter(|claim| claim.certificate.as_ref().is_some_and(|reported| reported.era == seen.record.era))
}

fn explain_unproven(reporter: &Claim, certificate: &Certificate, cause: &str, next: &'static str) -> Why {
    let detail =
        format!("{} reports that {} created a cluster; {cause}", reporter.name, certificate.founder_name);
    Why::new(Rule::CertificateUnproven, detail, next)
}

/// Why a machine that has promised does not accept the reported certificate; `None` without a report.
pub(super) fn unconfirmed(seen: &Observed, settings: &Settings) -> Option<Why> {
    let reporter = reporters(seen).next()?;
    let certificate = reporter.certificate.as_ref()?;
    let cause = if has_witness(seen, certificate) {
        let confirmations = confirmations(seen, settings, certificate);
        format!("only {confirmations} of {} machines confirm it", settings.founders)
    } else {
        format!("no other machine confirms it, and {} is not known to have taken part", reporter.name)
    };
    let next = "continues when more machines of that cluster answer: start them. Only if they are gone and \
                the report is true, make this machine a new node: muster reset";
    Some(explain_unproven(reporter, certificate, &cause, next))
}

/// Whether several machines report a certificate, or one that took part in the vote. A lone outsider's report must
/// not replace the last missing vote: it binds no voter, so the others could still choose another certificate.
fn has_witness(seen: &Observed, certificate: &Certificate) -> bool {
    let took_part = |id: &NodeId| seen.record.heard.contains(id) || certificate.first_servers.contains(id);
    reporters(seen).count() > 1 || reporters(seen).any(|claim| took_part(&claim.owner))
}

/// Counts the machines that report a certificate as chosen, or voted for it under one ballot. A forger can
/// also invent machines, so unknown machines count only until they and the known voters together reach the
/// most voters that the election allows.
fn confirmations(seen: &Observed, settings: &Settings, certificate: &Certificate) -> usize {
    let reports_as_chosen = |claim: &Claim| claim.certificate.as_deref() == Some(certificate);
    let voters = seen.heard().filter(|claim| !reports_as_chosen(claim) && claim.era == certificate.era);
    let registers = voters.filter_map(|claim| Some((&claim.owner, claim.register.as_ref()?)));
    let mut votes: BTreeMap<&Ballot, Vec<&NodeId>> = BTreeMap::new();
    for (owner, register) in registers.chain([(&seen.node.id, &seen.record.register)]) {
        if let Some(vote) = register.accepted.as_ref().filter(|vote| *vote.certificate == *certificate) {
            votes.entry(&vote.ballot).or_default().push(owner);
        }
    }
    let voted = votes.into_values().max_by_key(Vec::len).unwrap_or_default();
    let known = seen.heard().filter(|claim| reports_as_chosen(claim)).map(|claim| &claim.owner);
    let heard = &seen.record.heard;
    let (known_voters, strangers): (Vec<_>, Vec<_>) = known.chain(voted).partition(|id| heard.contains(*id));
    // Any number of machines may vote in a restore.
    let is_restored = loss::store(seen).is_some_and(|store| store.vouches_for(certificate));
    let room =
        if is_restored { usize::MAX } else { voter_limit_for(settings.founders).saturating_sub(heard.len()) };
    known_voters.len() + strangers.len().min(room)
}

/// Whether this machine is the founder and has yet to cast the last vote, which then counts as a confirmation.
/// Otherwise it would wait forever, because machines stop publishing their votes once they know the result.
fn votes_last(seen: &Observed, certificate: &Certificate) -> bool {
    let (record, id) = (&seen.record, &seen.node.id);
    let awaits_own_vote = |proposal: &Proposal| {
        proposal.certificate.as_deref() == Some(certificate)
            && record.register.promised.as_ref() == Some(&proposal.ballot)
    };
    let voted = record.register.voted() == Some(certificate);
    // Only the owner of a ballot proposes under it.
    let peer_proposals = seen
        .heard()
        .filter_map(|claim| claim.proposal.as_ref().filter(|proposal| proposal.ballot.node == claim.owner));
    certificate.founder == *id && !voted && peer_proposals.chain(&record.proposal).any(awaits_own_vote)
}

/// Whether this machine voted for a founder that claims to be chosen. A founder that lies misleads only its
/// own voters.
fn voted_for_claimant(seen: &Observed, certificate: &Certificate) -> bool {
    let voted = seen.record.register.voted() == Some(certificate);
    let founder = seen.peers.peers.get(&certificate.founder);
    voted && founder.is_some_and(|peer| peer.claim.certificate.as_deref() == Some(certificate))
}

/// Whether a live machine that takes part in this founding proposes the certificate, or voted for it.
fn is_voted_on(seen: &Observed, certificate: &Certificate) -> bool {
    let own = (&seen.record.register, seen.record.proposal.as_ref());
    let others = seen.live().filter(|claim| claim.era == certificate.era && claim.certificate.is_none());
    let others = others.filter_map(|claim| Some((claim.register.as_ref()?, claim.proposal.as_ref())));
    others.chain([own]).any(|(register, proposal)| {
        let proposed = proposal.and_then(|proposal| proposal.certificate.as_deref());
        register.voted() == Some(certificate) || proposed == Some(certificate)
    })
}

/// Whether this machine accepts an annulment: a machine of the founding has moved to the next era, or
/// `founders` others have. The second rule is for a machine that returns to a group in which all others were
/// replaced: it knows none of them, and must not stay behind forever.
pub(in crate::decide) fn accepts_annulment(
    seen: &Observed,
    settings: &Settings,
    annulment: &Annulment,
) -> bool {
    let record = &seen.record;
    let is_new = record.certificate.is_none() && record.heard.len() < 2;
    // An operator is restoring the cluster, and this machine has no data that contradicts it.
    let takes_part = seen.has_no_cluster_data() && seen.is_restored(annulment.era);
    let peers_in_later_era = || seen.heard().filter(|claim| claim.era > annulment.era);
    is_new
        || takes_part
        || peers_in_later_era().any(|claim| took_part_in_founding(record, &claim.owner))
        || peers_in_later_era().count() >= settings.founders
}

/// Whether this machine's ledger lists a machine as part of the founding.
fn took_part_in_founding(record: &Record, id: &NodeId) -> bool {
    let listed =
        record.certificate.as_ref().is_some_and(|certificate| certificate.first_servers.contains(id));
    listed || record.heard.contains(id)
}

#[cfg(test)]
mod tests;
