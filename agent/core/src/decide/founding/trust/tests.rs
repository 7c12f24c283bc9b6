//! Tests that one machine's report counts as one vote, both for a certificate and for the end of an era.

use std::sync::Arc;

use super::*;
use crate::decide::decide;
use crate::decide::tests::{alone, certified, claim, hears, record, rule, server, settings, view};
use crate::founding::testing::{ballot, certificate, id};
use crate::founding::{Accepted, Proposal};

/// Adds a peer that appeared after the ledger recorded the participants.
fn comes_later(seen: &mut Observed, claim: Claim, ours: &Settings) {
    let owner = claim.owner.clone();
    hears(seen, claim, ours);
    record(seen).heard.remove(&owner);
}

/// Nodes 1, 2 and 3 take part in a founding, in which node 2 has promised and node 3 is nominated.
fn founding(ours: &Settings) -> Observed {
    let mut seen = alone(ours);
    let promised = Register { promised: Some(ballot(1, 3)), accepted: None };
    record(&mut seen).register = promised.clone();
    let proposal = Some(Proposal { ballot: ballot(1, 3), certificate: None });
    hears(&mut seen, Claim { register: Some(promised.clone()), ..claim(2, ours) }, ours);
    hears(&mut seen, Claim { register: Some(promised), proposal, ..claim(3, ours) }, ours);
    seen
}

fn votes(born: &Arc<Certificate>) -> Register {
    let accepted = Accepted { ballot: ballot(1, 3), certificate: born.clone() };
    Register { promised: Some(ballot(1, 3)), accepted: Some(accepted) }
}

fn stored(plan: &Plan) -> Option<&Arc<Certificate>> {
    plan.commit.as_ref()?.certificate.as_ref()
}

#[test]
fn who_takes_part_in_the_founding_takes_no_certificate_on_one_machines_word() {
    let ours = settings(&[]);
    let (invented, real) = (certificate(9), certificate(3));
    let mut seen = founding(&ours);
    comes_later(&mut seen, server(9, &invented, &ours), &ours);
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), stored(&plan)), ("certificate-unproven", None), "{:?}", plan.why);
    assert!(plan.commit.is_none() && plan.acts.is_empty(), "nothing else is founded meanwhile: {plan:?}");

    // This founding's own certificate is reported as chosen: voting continues.
    let mut early = founding(&ours);
    let proposal = Some(Proposal { ballot: ballot(1, 3), certificate: Some(real.clone()) });
    view(&mut early).peers.get_mut(&id(3)).unwrap().claim_mut().proposal = proposal;
    hears(&mut early, server(9, &real, &ours), &ours);
    let plan = decide(&early, &ours);
    assert_eq!(
        (rule(&plan), stored(&plan)),
        ("certificate-refused", None),
        "it looks at the proposal: {:?}",
        plan.why
    );

    // One vote and two reports; two votes and one report; and reports only.
    for (own, second) in [(true, false), (true, true), (false, false)] {
        let mut seen = founding(&ours);
        if own {
            record(&mut seen).register = votes(&real);
        } else {
            hears(&mut seen, server(4, &real, &ours), &ours);
        }
        let two = Claim { register: Some(votes(&real)), ..claim(2, &ours) };
        hears(&mut seen, if second { two } else { server(2, &real, &ours) }, &ours);
        assert_eq!(stored(&decide(&seen, &ours)), None, "two of three: {own} {second}");
        hears(&mut seen, server(5, &real, &ours), &ours);
        assert_eq!(stored(&decide(&seen, &ours)), Some(&real), "{own} {second}");
    }
}

#[test]
fn votes_count_together_under_one_ballot_alone() {
    let ours = settings(&[]);
    let real = certificate(3);
    let mut seen = founding(&ours);
    let mut older = votes(&real);
    older.accepted.as_mut().unwrap().ballot = ballot(0, 2);
    record(&mut seen).register = older;
    hears(&mut seen, Claim { register: Some(votes(&real)), ..claim(2, &ours) }, &ours);
    comes_later(&mut seen, server(9, &real, &ours), &ours);
    assert_eq!(count_confirmations(&seen, &ours, &real), 2);
    assert_eq!(stored(&decide(&seen, &ours)), None);
}

/// Machines that know the certificate is chosen stop publishing their votes.
#[test]
fn a_founder_adds_its_own_vote_to_those_who_know_that_it_was_chosen() {
    let ours = settings(&[]);
    let own = certificate(1);
    let mut seen = founding(&ours);
    record(&mut seen).register.promised = Some(ballot(2, 1));
    record(&mut seen).proposal = Some(Proposal { ballot: ballot(2, 1), certificate: Some(own.clone()) });
    hears(&mut seen, server(2, &own, &ours), &ours);
    assert_eq!(stored(&decide(&seen, &ours)), None, "two of three");
    hears(&mut seen, server(3, &own, &ours), &ours);
    assert_eq!(stored(&decide(&seen, &ours)), Some(&own));
    record(&mut seen).register.promised = Some(ballot(3, 3));
    assert_eq!(stored(&decide(&seen, &ours)), None, "it has promised not to vote for it");
}

#[test]
fn who_voted_for_a_founder_believes_it() {
    let ours = settings(&[]);
    let (real, other) = (certificate(3), certificate(2));
    for (vote, takes) in [(&real, true), (&other, false)] {
        let mut seen = founding(&ours);
        record(&mut seen).register = votes(vote);
        hears(&mut seen, server(3, &real, &ours), &ours);
        assert_eq!(stored(&decide(&seen, &ours)).is_some(), takes);
    }
}

#[test]
fn a_new_machine_listens_first_and_joins_neither_of_two() {
    let ours = settings(&[]);
    let mut seen = alone(&ours);
    hears(&mut seen, server(2, &certificate(2), &ours), &ours);
    let mut early = seen.clone();
    early.watch.muster_started_at = early.now;
    let plan = decide(&early, &ours);
    assert_eq!((rule(&plan), stored(&plan)), ("certificate-unproven", None));
    assert!(plan.wake <= LISTEN_PERIOD, "it looks again by itself");
    assert!(stored(&decide(&seen, &ours)).is_some());
    comes_later(&mut seen, server(9, &certificate(9), &ours), &ours);
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), plan.phase, stored(&plan)), ("certificate-disputed", Phase::Parked, None));
}

#[test]
fn an_era_ends_by_the_word_of_a_machine_that_was_there() {
    let ours = settings(&[]);
    let said = |by: u8| {
        Some(Annulment { era: 1, cluster_id: None, by: id(by), reason: "a whim".into(), restore: None })
    };
    let says = |n: u8, by: u8| Claim { annulment: said(by), era: 2, ..claim(n, &ours) };
    let follows = |seen: &Observed| decide(seen, &ours).commit.is_some_and(|next| next.era == 2);
    let unproven =
        |seen: &Observed| decide(seen, &ours).why.iter().any(|why| why.rule == "annulment-unproven");

    let mut seen = founding(&ours);
    for by in [9, 2, 1] {
        // The stranger uses its own name, a participant's name, and this machine's name.
        comes_later(&mut seen, says(9, by), &ours);
        assert!(!follows(&seen) && unproven(&seen), "by {by}: {:?}", decide(&seen, &ours).why);
    }
    // A forged annulment does not hide the real one.
    let far = Annulment { era: 7, ..said(9).unwrap() };
    comes_later(&mut seen, Claim { annulment: Some(far), era: 8, ..claim(9, &ours) }, &ours);
    assert!(!follows(&seen));
    hears(&mut seen, says(2, 4), &ours);
    assert!(follows(&seen), "{:?}", decide(&seen, &ours).why);

    // All participants have been replaced in the meantime.
    let mut late = founding(&ours);
    for n in [5, 6, 7] {
        assert!(!follows(&late), "before node {n}");
        comes_later(&mut late, says(n, 4), &ours);
    }
    assert!(follows(&late));

    // A machine that has met no peer yet has nothing to compare with, and nothing to lose.
    let mut newcomer = alone(&ours);
    comes_later(&mut newcomer, says(9, 9), &ours);
    assert!(follows(&newcomer));

    // A machine that waits for a founder knows the first servers, at least.
    let (mut waits, _) = certified(&ours);
    view(&mut waits).peers.get_mut(&id(2)).unwrap().live = false;
    record(&mut waits).heard.clear();
    comes_later(&mut waits, says(9, 9), &ours);
    assert!(!follows(&waits) && unproven(&waits));
    comes_later(&mut waits, says(3, 9), &ours);
    assert!(follows(&waits), "one of the first servers");
}

/// A token holder can create any number of identities.
#[test]
fn machines_that_are_made_up_do_not_make_a_quorum() {
    let ours = settings(&[]);
    let invented = certificate(9);
    let mut seen = founding(&ours);
    for n in 9..99 {
        comes_later(&mut seen, server(n, &invented, &ours), &ours);
    }
    assert_eq!(count_confirmations(&seen, &ours, &invented), 2, "three were heard, and five may ever vote");
    assert_eq!(stored(&decide(&seen, &ours)), None);
    record(&mut seen).heard.remove(&id(2));
    assert!(stored(&decide(&seen, &ours)).is_some(), "beside two, three strangers can be the founders");
}

/// Node 1 proposes a certificate, and node 2 has voted for it. Node 1 votes last, so one more vote is
/// missing.
fn one_vote_short(own: &Arc<Certificate>, ours: &Settings) -> Observed {
    let mut seen = alone(ours);
    let promised = Register { promised: Some(ballot(1, 1)), accepted: None };
    record(&mut seen).register = promised.clone();
    record(&mut seen).proposal = Some(Proposal { ballot: ballot(1, 1), certificate: Some(own.clone()) });
    let accepted = Some(Accepted { ballot: ballot(1, 1), certificate: own.clone() });
    hears(&mut seen, Claim { register: Some(Register { accepted, ..promised }), ..claim(2, ours) }, ours);
    seen
}

#[test]
fn a_strangers_report_does_not_replace_the_last_vote() {
    let ours = settings(&[]);
    let parameters_hash = ours.parameters().hash();
    let own = Arc::new(Certificate { parameters_hash, ..Certificate::clone(&certificate(1)) });
    let mut seen = one_vote_short(&own, &ours);
    comes_later(&mut seen, server(9, &own, &ours), &ours);
    let plan = decide(&seen, &ours);
    assert_eq!(plan.commit, None, "neither the certificate nor the stranger enters the ledger");
    assert_eq!([&*plan.why[0].rule, &*plan.why[1].rule], ["certificate-unproven", "waiting-for-votes"]);
}

#[test]
fn a_second_report_confirms_a_strangers() {
    let (ours, own) = (settings(&[]), certificate(1));
    let mut seen = one_vote_short(&own, &ours);
    comes_later(&mut seen, server(8, &own, &ours), &ours);
    comes_later(&mut seen, server(9, &own, &ours), &ours);
    assert_eq!(stored(&decide(&seen, &ours)), Some(&own));
}

#[test]
fn a_participants_report_replaces_the_vote_that_it_no_longer_publishes() {
    let (ours, own) = (settings(&[]), certificate(1));
    let mut met = one_vote_short(&own, &ours);
    hears(&mut met, server(3, &own, &ours), &ours);
    assert_eq!(stored(&decide(&met, &ours)), Some(&own));

    let own = Arc::new(Certificate { first_servers: vec![id(1), id(3)], ..Certificate::clone(&own) });
    let mut listed = one_vote_short(&own, &ours);
    comes_later(&mut listed, server(3, &own, &ours), &ours);
    assert_eq!(stored(&decide(&listed, &ours)), Some(&own));
}

#[test]
fn a_stranger_cannot_propose_under_the_ballot_of_another_machine() {
    let ours = settings(&[("MUSTER_FOUNDERS", "2")]);
    let forged = Arc::new(Certificate { first_servers: vec![id(9)], ..Certificate::clone(&certificate(1)) });
    let proposal = Some(Proposal { ballot: ballot(1, 3), certificate: Some(forged.clone()) });
    let mut seen = founding(&ours);
    record(&mut seen).heard.remove(&id(2));
    comes_later(&mut seen, Claim { proposal, ..server(9, &forged, &ours) }, &ours);
    assert_eq!(stored(&decide(&seen, &ours)), None);
}

#[test]
fn a_dead_voter_does_not_hide_a_cluster_that_too_few_machines_confirm() {
    let (ours, real) = (settings(&[]), certificate(4));
    let mut seen = founding(&ours);
    hears(&mut seen, Claim { register: Some(votes(&real)), ..claim(5, &ours) }, &ours);
    view(&mut seen).peers.get_mut(&id(5)).unwrap().live = false;
    hears(&mut seen, server(4, &real, &ours), &ours);
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), &plan.commit), ("certificate-unproven", &None));
    assert!(plan.why[0].next.contains("muster reset"), "{:?}", plan.why);
}
