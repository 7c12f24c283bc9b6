use muster_core::types::{Hazard, Why};

use super::*;

#[test]
fn a_revision_waits_or_is_refused_as_the_table_says() {
    let ca = &muster_core::founding::testing::certificate(1).ca_hash;
    let proposal =
        muster_core::config::revisions::Revisions::propose(None, ca, "node1", Default::default(), 0);
    let submitted = &proposal.clone().unwrap().begin(Vec::new(), 0);
    let state_under = |hazard| {
        let blocker = Blocker::from_hazard(hazard, &Why::new(Rule::Removing, "", ""));
        let refused = Some(RefusedChange { stamp: submitted.stamp.clone(), blocker });
        let overview = Overview { refused, ..Overview::default() };
        Snapshot {
            submitted,
            saved: proposal.clone(),
            overview,
            status: &muster_core::status::testing::cluster(),
        }
        .derive_receipt(true)
        .state
    };

    for hazard in [Hazard::Paused, Hazard::ServerLeaving, Hazard::Busy] {
        assert!(matches!(state_under(hazard), State::Waiting(blocker) if blocker.hazard == Some(hazard)));
    }
    assert!(matches!(state_under(Hazard::Split), State::Refused(_)));
}
