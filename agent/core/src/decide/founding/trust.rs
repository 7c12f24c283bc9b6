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
    let mut reports = reporters(seen);
    let reporter = reports.next()?;
    let certificate = reporter.certificate.as_ref()?;
    let reports_same_cluster = |claim: &Claim| {
        let reported = claim.certificate.as_ref();
        reported.is_some_and(|reported| database::is_same_cluster(seen, settings, reported, certificate))
    };
    if let Some(other) = reports.find(|other| !reports_same_cluster(other)) {
        return Some(waits(Phase::Parked, explain_dispute(reporter, other), STEADY_TICK));
    }

    // No peer relies on this machine if it has promised nothing. The same holds while it restores a backup alone,
    // because it does not publish its promises then.
    if record.register == Register::default() || record.restores_alone() {
        if seen.age(seen.watch.muster_started_at) < LISTEN_PERIOD {
            let cause = format!(
                "this machine listens for {} s, in case others know of another cluster",
                LISTEN_PERIOD.as_secs()
            );
            let why = explain_unproven(reporter, certificate, &cause, "then it joins");
            return Some(waits(Phase::Seeking, why, FAST_TICK));
        }
        return Some(store_certificate(seen, certificate.clone()));
    }

    // A machine that has promised needs proof: either a quorum of the vote (`settings.founders` machines) confirms
    // the certificate, or the founder that this machine voted for does.
    let confirmations = count_confirmations(seen, settings, certificate);
    let has_enough_confirmations =
        confirmations + usize::from(owes_last_vote(seen, certificate)) >= settings.founders;
    let is_confirmed = has_enough_confirmations && has_witness(seen, certificate);
    if is_confirmed || is_confirmed_by_own_candidate(seen, certificate) {
        return Some(store_certificate(seen, certificate.clone()));
    }
    // Voting on this certificate continues, which is safe even if a peer lies about the outcome.
    if is_vote_in_progress(seen, certificate) {
        return None;
    }
    explain_unconfirmed(seen, settings).map(|why| waits(Phase::Seeking, why, WAITING_TICK))
}

fn explain_dispute(one: &Claim, other: &Claim) -> Why {
    let describe = |claim: &Claim| {
        let cluster = claim.certificate.as_ref().map_or_else(String::new, |reported| {
            format!("{} of {}", reported.cluster_id.short(), reported.founder_name)
        });
        format!("{} reports the cluster {cluster}", claim.name)
    };
    let detail = format!("{}, and {}", describe(one), describe(other));
    let next = "this machine joins neither, and creates none. Decide which one stays (muster founding show), and \
                make the machines of the other one new nodes: muster reset";
    Why::new(Rule::CertificateDisputed, detail, next)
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
pub(super) fn explain_unconfirmed(seen: &Observed, settings: &Settings) -> Option<Why> {
    let reporter = reporters(seen).next()?;
    let certificate = reporter.certificate.as_ref()?;
    let cause = if has_witness(seen, certificate) {
        let confirmations = count_confirmations(seen, settings, certificate);
        format!("only {confirmations} of {} machines confirm it", settings.founders)
    } else {
        format!("no other machine confirms it, and {} is not known to have taken part", reporter.name)
    };
    let next = "continues when more machines of that cluster answer: start them. Only if they are gone and \
                the report is true, make this machine a new node: muster reset";
    Some(explain_unproven(reporter, certificate, &cause, next))
}

/// Whether the report comes from several machines, or from a machine that took part in the vote. Without this test, a
/// lone outsider could complete a quorum that is one vote short, while the voters can still choose another certificate.
fn has_witness(seen: &Observed, certificate: &Certificate) -> bool {
    let took_part = |id: &NodeId| seen.record.heard.contains(id) || certificate.first_servers.contains(id);
    reporters(seen).count() > 1 || reporters(seen).any(|claim| took_part(&claim.owner))
}

/// Counts the machines that report a certificate as chosen, or voted for it under one ballot.
///
/// An election has a limited number of voters. The voters in this machine's ledger (`record.heard`) take some of the
/// places. Strangers may fill only the rest, because a forger can invent any number of them.
fn count_confirmations(seen: &Observed, settings: &Settings, certificate: &Certificate) -> usize {
    let reporting = seen.heard().filter(|claim| reports_as_chosen(claim, certificate));
    let (known_voters, strangers): (Vec<_>, Vec<_>) = reporting
        .map(|claim| &claim.owner)
        .chain(list_voters_of_best_ballot(seen, certificate))
        .partition(|id| seen.record.heard.contains(*id));
    known_voters.len() + strangers.len().min(count_places_for_strangers(seen, settings, certificate))
}

fn reports_as_chosen(claim: &Claim, certificate: &Certificate) -> bool {
    claim.certificate.as_deref() == Some(certificate)
}

/// The largest set of machines that voted for the certificate under one ballot, and do not report it as chosen yet.
fn list_voters_of_best_ballot<'a>(seen: &'a Observed, certificate: &Certificate) -> Vec<&'a NodeId> {
    let voters =
        seen.heard().filter(|claim| !reports_as_chosen(claim, certificate) && claim.era == certificate.era);
    let registers = voters.filter_map(|claim| Some((&claim.owner, claim.register.as_ref()?)));
    let mut votes: BTreeMap<&Ballot, Vec<&NodeId>> = BTreeMap::new();
    for (owner, register) in registers.chain([(&seen.node.id, &seen.record.register)]) {
        if let Some(vote) = register.accepted.as_ref().filter(|vote| *vote.certificate == *certificate) {
            votes.entry(&vote.ballot).or_default().push(owner);
        }
    }
    votes.into_values().max_by_key(Vec::len).unwrap_or_default()
}

fn count_places_for_strangers(seen: &Observed, settings: &Settings, certificate: &Certificate) -> usize {
    // Any number of machines may vote in a restore from the store.
    if loss::store(seen).is_some_and(|store| store.vouches_for(certificate)) {
        return usize::MAX;
    }
    voter_limit_for(settings.founders).saturating_sub(seen.record.heard.len())
}

/// Whether this machine is the founder and has yet to cast the last vote, which then counts as a confirmation.
/// Otherwise it would wait forever, because machines stop publishing their votes once they know the result.
fn owes_last_vote(seen: &Observed, certificate: &Certificate) -> bool {
    let (record, id) = (&seen.record, &seen.node.id);
    let awaits_own_vote = |proposal: &Proposal| {
        proposal.certificate.as_deref() == Some(certificate)
            && record.register.promised.as_ref() == Some(&proposal.ballot)
    };
    let voted = record.register.voted_certificate() == Some(certificate);
    // Only the owner of a ballot proposes under it.
    let peer_proposals = seen
        .heard()
        .filter_map(|claim| claim.proposal.as_ref().filter(|proposal| proposal.ballot.node == claim.owner));
    certificate.founder == *id && !voted && peer_proposals.chain(&record.proposal).any(awaits_own_vote)
}

/// Whether this machine voted for the certificate, and its founder reports it as chosen. That report is enough,
/// because a founder that lies misleads only its own voters.
fn is_confirmed_by_own_candidate(seen: &Observed, certificate: &Certificate) -> bool {
    let voted = seen.record.register.voted_certificate() == Some(certificate);
    let founder = seen.peers.peers.get(&certificate.founder);
    voted && founder.is_some_and(|peer| reports_as_chosen(&peer.claim, certificate))
}

/// Whether a live machine that takes part in this founding proposes the certificate, or voted for it.
fn is_vote_in_progress(seen: &Observed, certificate: &Certificate) -> bool {
    let own = (&seen.record.register, seen.record.proposal.as_ref());
    let others = seen.live().filter(|claim| claim.era == certificate.era && claim.certificate.is_none());
    let others = others.filter_map(|claim| Some((claim.register.as_ref()?, claim.proposal.as_ref())));
    others.chain([own]).any(|(register, proposal)| {
        let proposed = proposal.and_then(|proposal| proposal.certificate.as_deref());
        register.voted_certificate() == Some(certificate) || proposed == Some(certificate)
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
    // A new machine knows no cluster and no other voter, so it has nothing to check the annulment against.
    let is_new = record.certificate.is_none() && record.heard.len() < 2;
    // An operator is restoring the cluster, and this machine has no data that contradicts it.
    let follows_restore = seen.has_no_cluster_data() && seen.is_being_restored(annulment.era);
    let peers_in_later_era = || seen.heard().filter(|claim| claim.era > annulment.era);
    is_new
        || follows_restore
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
