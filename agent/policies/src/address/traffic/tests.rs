//! Node 1 is a server that serves, next to the server 2.

use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::decide::heal::LeaveRequest;
use muster_core::gossip::Departure;
use muster_core::ledger::Data;

use super::*;
use crate::testing::{certified, facts_of, heal_of, hears, record, server, settings, view_of};

const WITH_SITE: TrafficClaim = TrafficClaim { is_web_open: true, mac: None };
const WITHOUT_SITE: TrafficClaim = TrafficClaim { is_web_open: false, mac: None };

fn next_to(traffic: TrafficClaim, change: fn(&mut Claim)) -> Observed {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (Known::Yes(true), Known::Yes(true), Known::Yes(true));
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);

    let mut other = Claim { traffic, ..server(2, &born, &ours) };
    change(&mut other);
    hears(&mut seen, other, &ours);
    seen
}

fn runs_on(_: &mut Observed) {}

fn leaves(seen: &mut Observed) {
    heal_of(seen).requests.leave = Some(LeaveRequest::unattended("it ends"));
}

fn stops(seen: &mut Observed) {
    facts_of::<Address>(seen).traffic.is_stopping = true;
}

fn shuts_down(seen: &mut Observed) {
    seen.k3s.ready = Known::Yes(false);
}

fn restarts_k3s(seen: &mut Observed) {
    seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
}

#[test]
fn web_traffic_leaves_only_while_another_server_can_take_it() {
    let judge = |state: fn(&mut Observed), other: TrafficClaim, change: fn(&mut Claim)| {
        let mut seen = next_to(other, change);
        facts_of::<Address>(&mut seen).traffic.is_balanced = true;
        state(&mut seen);
        judge_web_traffic(view_of(&seen))
    };

    assert_eq!(judge(runs_on, WITH_SITE, |_| {}), WebTraffic::Accepted);
    let is_restored: fn(&mut Observed) = |seen| record(seen).data = Data::None;
    let has_left = |seen: &mut Observed| {
        record(seen).data = Data::None;
        leaves(seen);
    };
    assert_eq!(judge(has_left, WITHOUT_SITE, |_| {}), WebTraffic::Refused);

    for state in [is_restored, leaves, stops, shuts_down, restarts_k3s] {
        assert_eq!(judge(state, WITH_SITE, |_| {}), WebTraffic::Refused);
        assert_eq!(judge(state, WITHOUT_SITE, |_| {}), WebTraffic::Needed);
        assert_eq!(judge(state, WITH_SITE, |other| other.api = Some(false)), WebTraffic::Needed);
        assert_eq!(
            judge(state, WITH_SITE, |other| other.departure = Some(Departure::Ending)),
            WebTraffic::Needed
        );
    }
}

#[test]
fn a_leaving_agent_waits_for_a_balancer_that_checks_it_and_no_longer() {
    let waits = |is_balanced: bool, seconds: u64| {
        let ours = settings(&[]);
        let mut seen = next_to(WITH_SITE, |_| {});
        let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
        record(&mut seen).data = Data::Member { role: Role::Agent, cluster };
        (seen.k3s.agent_unit, seen.k3s.agent_data) = (Known::Yes(UnitSeen::Active), Known::Yes(()));
        facts_of::<Address>(&mut seen).traffic.is_balanced = is_balanced;

        let began = seen.now - Duration::from_secs(seconds);
        let heal = heal_of(&mut seen);
        heal.requests.leave = Some(LeaveRequest::new("workshop"));
        heal.since.departure.began_at = Some(began);
        heal.drained = Some("node1".into());
        muster_core::decide::decide(&seen, &ours).discarded_by.is_none()
    };

    assert!(waits(true, 11));
    assert!(!waits(true, 12));
    assert!(!waits(false, 0));
}
