//! What other nodes have settled already: an annulment, a certificate, and data that must be discarded.

use super::database;
use super::founding::{annul, trust};
use super::observed::Observed;
use super::plan::{Act, Plan, SOON, STEADY, acts, commits, waits};
use crate::config::Settings;
use crate::core::{Phase, Rule, Why};
use crate::founding::Annulment;
use crate::ledger::{Data, Record};

/// The plan that follows from what others have settled. `annulment` is the one that this machine follows.
pub(super) fn decide(seen: &Observed, settings: &Settings, annulment: Option<&Annulment>) -> Option<Plan> {
    let record = &seen.record;

    if let Data::Discarding { reason } = &record.data {
        return Some(discarding(seen, reason));
    }

    if let Some(plan) = annul::goes_on(seen) {
        return Some(plan);
    }
    if let Some(annulment) = annulment {
        return Some(annul::follow(seen, settings, annulment));
    }
    if let Some(plan) = annul::annulled_but_live(seen) {
        return Some(plan);
    }
    let Some(known) = &record.certificate else { return trust::certificate(seen, settings) };
    let heard = seen.heard().filter_map(|claim| claim.certificate.as_ref());
    let mut certificates = heard.filter(|c| c.era == record.era);
    if let Some(other) = certificates.find(|other| !database::is_same(seen, settings, other, known)) {
        let detail = format!(
            "cluster {} of {} and cluster {} of {} both claim era {}",
            known.cluster_id.short(),
            known.founder_name,
            other.cluster_id.short(),
            other.founder_name,
            record.era
        );
        let next = "Muster changes nothing; decide which cluster stays";
        return Some(waits(Phase::Parked, Why::new(Rule::TwoClusters, detail, next), STEADY));
    }
    None
}

fn discarding(seen: &Observed, reason: &str) -> Plan {
    // The configuration must be gone, too: a nominee may have died after it wrote that and before k3s wrote any data.
    let gone = seen.k3s.server_data.is_absent()
        && seen.k3s.agent_data.is_absent()
        && seen.k3s.configuration.is_absent();
    let why = |rule: Rule| {
        Why::new(rule, reason.to_owned(), "k3s is stopped and its data moved aside, not deleted")
    };
    if gone {
        let mut next = Record::clone(&seen.record);
        next.data = Data::None;
        next.kept_against = None;
        // The list of voters belongs to the old cluster: this machine may vote again at another address.
        next.voters.clear();
        next.discarded = next.next_discarded();
        return commits(Phase::Joining, why(Rule::ProvisionalDiscarded), next);
    }
    let step = Act::Discard { number: seen.record.next_discarded() };
    acts(Phase::Joining, why(Rule::Discarding), vec![step], SOON)
}

#[cfg(test)]
#[path = "settled_tests.rs"]
mod tests;
