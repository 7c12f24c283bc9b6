//! Rules that act on what is already settled: data that the ledger says to move aside, and a second cluster.

use super::database;
use super::observed::Observed;
use super::plan::{Act, FAST_TICK, MOVED_ASIDE, Plan, STEADY_TICK, acts, commits, waits};
use super::precedence::compare;
use super::rules::RuleResult;
use crate::config::Settings;
use crate::gossip::Ask;
use crate::ledger::Data;
use crate::types::{Phase, Rule, Why};

/// Parks this machine if peers know a second birth certificate of the same era, because an operator must choose.
pub(super) fn two_clusters(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let (record, known) = (&seen.record, seen.record.certificate.as_ref()?);
    // Ignore a rival restore whose machines are switched off, because it leaves nothing to decide.
    let claims = seen.claims().filter(|(claim, live)| *live || !compare(record, claim).is_rival());
    let heard = claims.filter_map(|(claim, _)| claim.certificate.as_ref());
    let mut certificates = heard.filter(|c| c.era == record.era);
    let other = certificates.find(|other| !database::is_same_cluster(seen, settings, other, known))?;
    let detail = format!(
        "cluster {} of {} and cluster {} of {} both claim era {}",
        known.cluster_id.short(),
        known.founder_name,
        other.cluster_id.short(),
        other.founder_name,
        record.era
    );
    let next = "Muster changes nothing; decide which cluster stays";
    RuleResult::plan(waits(Phase::Parked, Why::new(Rule::TwoClusters, detail, next), STEADY_TICK))
}

pub(super) fn moves_data_aside(seen: &Observed) -> Option<RuleResult> {
    let Data::Discarding { reason } = &seen.record.data else { return None };
    // The configuration must be gone, too, because a founder may have died after it wrote the configuration and
    // before k3s wrote any data.
    let is_moved_aside = seen.k3s.has_no_data() && seen.k3s.configuration.is_absent();
    let why = |rule: Rule| Why::new(rule, reason.to_owned(), MOVED_ASIDE);
    // A leaving server has no role by now, so it keeps announcing its leave, or peers would take it for a newcomer.
    let asks = seen.heal.requests.leave.as_ref().map(|_| Ask::Leaving);
    if is_moved_aside {
        let mut next = seen.record.with_data(Data::None);
        next.kept_against = None;
        // The list of voters belongs to the old cluster: this machine may vote again at another address.
        next.voters.clear();
        next.discarded = next.next_discard_number();
        return RuleResult::plan(Plan {
            asks,
            ..commits(Phase::Joining, why(Rule::ProvisionalDiscarded), next)
        });
    }
    let step = Act::Discard { number: seen.record.next_discard_number() };
    RuleResult::plan(Plan { asks, ..acts(Phase::Joining, why(Rule::Discarding), vec![step], FAST_TICK) })
}

#[cfg(test)]
mod tests;
