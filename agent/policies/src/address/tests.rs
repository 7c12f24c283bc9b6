use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::decide::heal::{DrillRequest, LeaveRequest};

use super::*;
use crate::testing::{certified, facts_of, heal_of, hears, record, server, settings, view_of};

type Change = fn(&mut Observed);

fn serving(ours: &Settings) -> Observed {
    let (mut seen, born) = certified(ours);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    (seen.k3s.voter, seen.k3s.api) = (Known::Yes(true), Known::Yes(true));
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    facts_of::<Address>(&mut seen).traffic.is_web_open = Some(true);
    facts_of::<Address>(&mut seen).floating = Some(AddressSeen::default());
    seen
}

fn leaves(seen: &mut Observed) {
    heal_of(seen).requests.leave = Some(LeaveRequest::new("told to"));
}

fn has_no_cluster(seen: &mut Observed) {
    record(seen).data = Data::None;
}

#[test]
fn a_server_takes_part_while_it_is_a_member_or_its_site_answers() {
    let ours = settings(&[]);
    let becomes_agent: Change = |seen| {
        let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
        record(seen).data = Data::Member { role: Role::Agent, cluster };
    };
    // Whether it begins to take part, and whether it continues to.
    let rows: &[(&str, &[Change], [bool; 2])] = &[
        ("it serves", &[], [true, true]),
        ("its API is away", &[|seen| seen.k3s.api = Known::Yes(false)], [true, true]),
        ("a restore", &[has_no_cluster], [false, true]),
        (
            "no site",
            &[has_no_cluster, |seen| facts_of::<Address>(seen).traffic.is_web_open = Some(false)],
            [false, false],
        ),
        ("it has left", &[has_no_cluster, leaves], [false, false]),
        ("an agent", &[becomes_agent], [false, false]),
    ];

    for (what, changes, expected) in rows {
        let mut seen = serving(&ours);
        changes.iter().for_each(|change| change(&mut seen));
        for (works, may) in [false, true].into_iter().zip(*expected) {
            facts_of::<Address>(&mut seen).floating =
                Some(AddressSeen { takes_part: works, ..AddressSeen::default() });
            let act = (may != works).then_some(AddressStep::Hold { may });
            assert_eq!(choose_election_step(view_of(&seen), &ours), act, "{what}, works: {works}");
        }
        facts_of::<Address>(&mut seen).floating = None;
        assert_eq!(choose_election_step(view_of(&seen), &ours), None, "{what}, and no address floats");
    }
}

#[test]
fn a_server_that_is_about_to_go_offers_less() {
    let ours = settings(&[]);
    let drills: Change = |seen| {
        let hold = DrillRequest::begin(DrillTarget::Address, seen.now, Duration::from_secs(9));
        heal_of(seen).requests.drill = Some(hold);
    };
    let stops: Change = |seen| facts_of::<Address>(seen).traffic.is_stopping = true;
    let shuts_down: Change = |seen| seen.k3s.ready = Known::Yes(false);

    assert!(judge_fitness(view_of(&serving(&ours)), &ours).is_staying);
    for change in [leaves, stops, shuts_down, drills] {
        let mut seen = serving(&ours);
        change(&mut seen);
        assert!(!judge_fitness(view_of(&seen), &ours).is_staying);
    }
}

#[test]
fn a_balancer_may_hold_it_while_it_knows_a_cluster_and_stays() {
    let ours = Settings { is_balancer: true, ..settings(&[]) };
    let mut seen = serving(&ours);
    has_no_cluster(&mut seen);
    assert_eq!(choose_election_step(view_of(&seen), &ours), Some(AddressStep::Hold { may: true }));
    leaves(&mut seen);
    assert_eq!(choose_election_step(view_of(&seen), &ours), None);
    heal_of(&mut seen).requests.leave = None;
    record(&mut seen).certificate = None;
    assert_eq!(choose_election_step(view_of(&seen), &ours), None);
}

#[test]
fn the_answers_for_a_balancer_go_after_an_hour_without_a_check() {
    let ours = settings(&[]);
    let mut seen = serving(&ours);
    facts_of::<Address>(&mut seen).installed_duties = [Duty::AnswerChecks].into();

    for (minutes, step) in [(59, None), (60, Some(AddressStep::RemoveFallback(Duty::AnswerChecks)))] {
        facts_of::<Address>(&mut seen).unchecked_for = Duration::from_secs(minutes * 60);
        assert_eq!(choose_fallback_step(view_of(&seen), &ours, Duty::AnswerChecks), step);
    }
}

#[test]
fn a_card_is_a_strangers_only_if_no_server_may_have_it() {
    let ours = settings(&[]);
    let mut other = server(3, &certified(&ours).1, &ours);
    other.traffic.mac = Some([2; 6]);
    let mut seen = serving(&ours);
    record(&mut seen).voters.insert(other.name.clone(), other.address);
    assert!(may_be_member(view_of(&seen), [9; 6]), "the silent server's card is unknown");

    hears(&mut seen, server(3, &certified(&ours).1, &ours), &ours);
    assert!(may_be_member(view_of(&seen), [9; 6]), "a server outside the election names no card");

    hears(&mut seen, other, &ours);
    assert!(may_be_member(view_of(&seen), [2; 6]));
    assert!(!may_be_member(view_of(&seen), [9; 6]));
}
