//! Decides which of the k3s data that Muster has moved aside may be deleted without an operator.
//!
//! **Only data that other servers held when it was moved, and only while the same cluster serves without a
//! recovery in between.** Everything else may be the only copy.

use super::observed::Observed;
use super::plan::{Act, Plan, RepairCause};
use crate::ledger::{Branch, Data, Record, RedundantData};
use crate::types::Rule;

/// These rules discard data only if the other servers keep their quorum, or if this server never served.
const OTHERS_HOLD_IT: [Rule; 4] =
    [Rule::DataDamaged, Rule::ServerStartFailed, Rule::ServersFull, Rule::Leaving];

/// If the plan's ledger write begins to discard data that other servers hold, marks that data as redundant.
pub(super) fn record_redundancy(seen: &Observed, plan: &mut Plan) {
    let is_discarding = |record: &Record| matches!(record.data, Data::Discarding { .. });
    let Some(next) = plan.commit.as_mut().filter(|next| is_discarding(next)) else { return };
    if is_discarding(&seen.record) {
        return;
    }

    // Absence from a member list does not prove a removal, because the other side of a split does not list this
    // server either. etcd's own files do, because only this server's own cluster can write it there.
    let was_removed = seen.is_removed() && plan.discarded_by == Some(Rule::Rejoining);
    let others_hold_it = was_removed || plan.discarded_by.is_some_and(|rule| OTHERS_HOLD_IT.contains(&rule));
    // There may be two clusters: a recovery conflicted with this server's quorum, or unlisted servers claim to vote.
    let is_disputed = seen.record.kept_against.is_some() || !seen.heal.since.unlisted_voters.is_empty();
    let another_serves = seen.other_servers().any(|other| other.serves());

    if others_hold_it && another_serves && !is_disputed {
        let number = seen.record.next_discard_number();
        next.redundant = seen.record.branch().map(|branch| RedundantData { number, branch });
    }
}

/// The branch (a cluster between two recoveries) that also holds the data which this step moves aside.
pub fn find_holder(act: &Act, record: &Record) -> Option<Branch> {
    match act {
        Act::Discard { number } => {
            record.redundant.as_ref().filter(|data| data.number == *number).map(|data| data.branch.clone())
        }
        // This repair moves only files that can be recreated.
        Act::Repair { cause: RepairCause::DamagedFiles, .. } => record.branch(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::tests::healer;
    use crate::decide::plan::plan_discard_data;
    use crate::decide::tests::{heal_of, hears, record, server, settings, view};
    use crate::types::Known;

    fn serving() -> Observed {
        let ours = settings(&[]);
        let (mut seen, born) = healer(&ours);
        hears(&mut seen, server(2, &born, &ours), &ours);
        seen
    }

    fn is_redundant(rule: Rule, change: fn(&mut Observed)) -> bool {
        let mut seen = serving();
        change(&mut seen);
        let mut plan = plan_discard_data(&seen.record, rule, String::new(), "");
        record_redundancy(&seen, &mut plan);

        let next = plan.commit.unwrap();
        assert_eq!(find_holder(&Act::Discard { number: 2 }, &next), None, "later data is judged again");
        find_holder(&Act::Discard { number: 1 }, &next).is_some()
    }

    #[test]
    fn data_that_may_be_the_only_copy_is_not_redundant() {
        assert!(is_redundant(Rule::DataDamaged, |_| ()));
        assert!(is_redundant(Rule::Rejoining, |seen| heal_of(seen).own.tombstone = Known::Yes(())));

        for rule in [Rule::Rejoining, Rule::Folding, Rule::RecoveryHeard, Rule::Discarding] {
            assert!(!is_redundant(rule, |_| ()), "{rule:?}");
        }
        assert!(!is_redundant(Rule::Leaving, |seen| view(seen).peers.clear()));
        assert!(!is_redundant(Rule::Leaving, |seen| record(seen).kept_against = Some(1)));
    }
}
