//! A drill on this server: k3s stays off until the drill's end, and then starts as usual.

use super::heal::DrillTarget;
use super::plan::{Act, FAST_TICK, acts};
use super::rules::{Case, RuleResult};
use crate::types::{Phase, Rule, Why};

/// The plan of a member during a drill that stops k3s.
pub(super) fn is_off(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    let hold = seen.heal.requests.drill.filter(|_| case.is_server())?;
    let costs_quorum = match hold.off {
        DrillTarget::K3s => false,
        DrillTarget::Quorum => true,
        DrillTarget::Address => return None,
    };
    let detail =
        format!("k3s is stopped here for a drill, for {} s more", hold.time_left(seen.now).as_secs() + 1);
    let why = Why::new(Rule::Drilling, detail, "it then starts by itself");
    let steps = case.is_k3s_running().then_some(Act::StopForDrill { costs_quorum });
    RuleResult::plan(acts(Phase::Degraded, why, steps, FAST_TICK))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::decide::heal::DrillRequest;
    use crate::decide::tests::{certified, heal_of, record, settings};
    use crate::decide::{Observed, UnitSeen, decide};
    use crate::gossip::Role;
    use crate::ledger::Data;
    use crate::types::Known;

    #[test]
    fn a_server_in_a_drill_starts_nothing_before_its_end() {
        let ours = settings(&[]);
        let (mut seen, born) = certified(&ours);
        record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
        record(&mut seen).served = true;
        (seen.k3s.server_data, heal_of(&mut seen).own.wal) = (Known::Yes(()), Known::Yes(()));
        let starts = |seen: &Observed| decide(seen, &ours).acts.contains(&Act::Start { role: Role::Server });
        seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
        assert!(starts(&seen), "{:?}", decide(&seen, &ours));
        let minute = Duration::from_secs(60);
        for (off, costs_quorum) in
            [(DrillTarget::K3s, Some(false)), (DrillTarget::Quorum, Some(true)), (DrillTarget::Address, None)]
        {
            seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
            heal_of(&mut seen).requests.drill = Some(DrillRequest::begin(off, seen.now, minute));
            assert_eq!(starts(&seen), costs_quorum.is_none(), "{off:?}");
            seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
            let plan = decide(&seen, &ours);
            let stops = plan.acts.iter().find_map(|act| match act {
                Act::StopForDrill { costs_quorum } => Some(*costs_quorum),
                _ => None,
            });
            assert_eq!(stops, costs_quorum, "{off:?}");
            assert_eq!(plan.why[0].rule == "drilling", costs_quorum.is_some(), "{off:?}");
            // Its data, its role and its place in the cluster stay.
            assert_eq!(plan.role, Role::Server);
            assert!(plan.commit.is_none_or(|next| next.data == seen.record.data));
        }
    }
}
