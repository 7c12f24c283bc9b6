//! Node 1 is a server that serves and competes for the floating address, next to the server 2.

use super::*;
use crate::decide::heal::LeaveRequest;
use crate::decide::tests::{certified, heal_of, hears, record, server, settings};
use crate::decide::{Act, AddressSeen, address};
use crate::gossip::Departure;
use crate::ledger::Data;

const WITH_SITE: TrafficClaim = TrafficClaim { is_web_open: true, takes_address: true };
const WITHOUT_SITE: TrafficClaim = TrafficClaim { is_web_open: false, takes_address: true };

fn next_to(traffic: TrafficClaim, change: fn(&mut Claim)) -> Observed {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (Known::Yes(true), Known::Yes(true), Known::Yes(true));
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    seen.address = Some(AddressSeen { works: true, balancers: false });

    let mut other = Claim { traffic, ..server(2, &born, &ours) };
    change(&mut other);
    hears(&mut seen, other, &ours);
    seen
}

fn stays(_: &mut Observed) {}

fn leaves(seen: &mut Observed) {
    heal_of(seen).requests.leave = Some(LeaveRequest::unattended("it ends"));
}

fn stops(seen: &mut Observed) {
    seen.traffic.is_stopping = true;
}

fn shuts_down(seen: &mut Observed) {
    seen.k3s.ready = Known::Yes(false);
}

fn restarts_k3s(seen: &mut Observed) {
    seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
}

#[test]
fn the_address_goes_only_to_a_better_server_that_competes_for_it() {
    let releases = |is_web_open: Option<bool>, state: fn(&mut Observed), other: TrafficClaim| {
        let mut seen = next_to(other, |_| {});
        seen.traffic.is_web_open = is_web_open;
        state(&mut seen);
        address::hold(&seen, &settings(&[])) == Some(Act::HoldAddress { may: false })
    };

    for state in [leaves, stops, shuts_down] {
        assert!(releases(Some(true), state, WITH_SITE));
        assert!(releases(Some(false), state, WITHOUT_SITE), "there is no ingress");
        assert!(!releases(Some(false), state, TrafficClaim::default()), "the other one does not compete");
    }

    assert!(!releases(Some(true), leaves, WITHOUT_SITE), "it keeps the site up while it can");
    assert!(releases(Some(true), stops, WITHOUT_SITE));

    assert!(releases(Some(false), stays, WITH_SITE));
    assert!(!releases(Some(false), stays, WITHOUT_SITE), "a broken ingress does not move the address");
    assert!(!releases(None, stays, WITH_SITE));
    assert!(!releases(Some(true), stays, WITH_SITE));
}

#[test]
fn two_servers_never_leave_the_address_to_each_other() {
    let states = [stays, leaves, stops, shuts_down];
    let cases = states.into_iter().flat_map(|state| [None, Some(false), Some(true)].map(|web| (state, web)));
    let observe = |(state, is_web_open): (fn(&mut Observed), Option<bool>), other: TrafficClaim| {
        let mut seen = next_to(other, |_| {});
        seen.traffic.is_web_open = is_web_open;
        state(&mut seen);
        seen
    };
    let yields = |one, other| gives_way(&observe(one, claim_traffic(&observe(other, WITH_SITE))));

    for first in cases.clone() {
        for second in cases.clone() {
            assert!(!(yields(first, second) && yields(second, first)));
        }
    }
}

#[test]
fn web_traffic_leaves_only_while_another_server_can_take_it() {
    let judge = |state: fn(&mut Observed), other: TrafficClaim, change: fn(&mut Claim)| {
        let mut seen = next_to(other, change);
        seen.traffic.is_balanced = true;
        state(&mut seen);
        judge_web_traffic(&seen)
    };

    assert_eq!(judge(stays, WITH_SITE, |_| {}), WebTraffic::Accepted);
    assert_eq!(judge(|seen| record(seen).data = Data::None, WITHOUT_SITE, |_| {}), WebTraffic::Refused);

    for state in [leaves, stops, shuts_down, restarts_k3s] {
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
        seen.traffic.is_balanced = is_balanced;

        let began = seen.now - Duration::from_secs(seconds);
        let heal = heal_of(&mut seen);
        heal.requests.leave = Some(LeaveRequest::new("workshop"));
        heal.since.departure.began = Some(began);
        heal.drained = Some("node1".into());
        crate::decide::decide(&seen, &ours).discarded_by.is_none()
    };

    assert!(waits(true, 11));
    assert!(!waits(true, 12));
    assert!(!waits(false, 0));
}
