use muster_core::gossip::Role;
use muster_core::gossip::testing::{claim, parameters, signer};
use proptest::prelude::*;

use super::*;

fn knowledge() -> Knowledge {
    Knowledge::new("lab", signer(1).node_id().clone())
}

fn signed_claim(seed: u8, claim: &Claim) -> String {
    signer(seed).sign("lab", CLAIM, &serde_json::to_string(claim).unwrap())
}

fn place(knowledge: &mut Knowledge, seed: u8, live: bool) {
    let id = signer(seed).node_id().clone();
    let live = if live { HashSet::from([id.clone()]) } else { HashSet::new() };
    knowledge.set_live(&live, &BTreeMap::from([(id, SocketAddr::from(([10, 0, 0, seed], 7846)))]));
}

#[test]
fn the_latest_claim_of_each_owner_counts() {
    let mut knowledge = knowledge();
    let id = signer(2).node_id().clone();
    let mut offer = |generation, counter| {
        knowledge.offer(id.as_str(), CLAIM, &signed_claim(2, &claim(&id, generation, counter)))
    };
    assert_eq!(offer(3, 5), OfferResult::New);
    assert_eq!(offer(3, 5), OfferResult::Known);
    assert_eq!(offer(3, 4), OfferResult::Ignored, "an older counter");
    assert_eq!(offer(2, 9), OfferResult::Ignored, "an older generation");
    assert_eq!(offer(4, 1), OfferResult::New, "a newer generation starts over");
    place(&mut knowledge, 2, true);
    let view = knowledge.view();
    assert_eq!((view.peers[&id].claim.generation, view.peers[&id].claim.counter), (4, 1));
    assert!(view.peers[&id].live);
}

#[test]
fn two_different_claims_under_one_number_do_not_replace_each_other() {
    let mut knowledge = knowledge();
    let id = signer(2).node_id().clone();
    let first = claim(&id, 3, 5);
    let second = Claim { name: "other".into(), ..first.clone() };
    assert_eq!(knowledge.offer(id.as_str(), CLAIM, &signed_claim(2, &first)), OfferResult::New);
    assert_eq!(knowledge.offer(id.as_str(), CLAIM, &signed_claim(2, &second)), OfferResult::Ignored);
}

#[test]
fn a_member_cannot_speak_for_another() {
    let mut knowledge = knowledge();
    let (victim, liar) = (signer(2).node_id().clone(), signer(3).node_id().clone());
    let about_victim = claim(&victim, 9, 9);
    let as_json = serde_json::to_string(&about_victim).unwrap();
    let mut ignored = |node: &NodeId, value: &str| {
        assert_eq!(knowledge.offer(node.as_str(), CLAIM, value), OfferResult::Ignored, "{value}");
    };
    ignored(&victim, &signed_claim(3, &about_victim));
    ignored(&liar, &signed_claim(3, &about_victim));
    ignored(&liar, &signed_claim(2, &about_victim));
    ignored(&victim, &as_json);
    ignored(&victim, &signer(2).sign("prod", CLAIM, &as_json));
    ignored(&victim, &signer(2).sign("lab", PARAMETERS, &as_json));
    ignored(&victim, &signer(2).sign("lab", CLAIM, "{}"));
    ignored(&victim, &signed_claim(2, &Claim { v: 2, ..about_victim.clone() }));
    ignored(&victim, &signed_claim(2, &Claim { name: "x".repeat(MAX_VALUE), ..about_victim }));
    place(&mut knowledge, 2, true);
    assert!(knowledge.view().peers.is_empty());
}

#[test]
fn parameters_are_shown_once_they_match_the_claim_in_either_order() {
    for parameters_first in [true, false] {
        let mut knowledge = knowledge();
        let id = signer(2).node_id().clone();
        let json = |p: &Parameters| serde_json::to_string(p).unwrap();
        let good = signer(2).sign("lab", PARAMETERS, &json(&parameters()));
        let old = signer(2).sign("lab", PARAMETERS, &json(&Parameters::default()));
        let claim = signed_claim(2, &claim(&id, 1, 1));
        let mut steps = vec![(CLAIM, &claim), (PARAMETERS, &old), (PARAMETERS, &good)];
        if parameters_first {
            steps.reverse();
        }
        for (key, value) in steps {
            assert_eq!(knowledge.offer(id.as_str(), key, value), OfferResult::New);
        }
        place(&mut knowledge, 2, true);
        assert_eq!(knowledge.view().peers[&id].parameters, Some(parameters()));
    }
}

#[test]
fn the_own_echo_is_the_highest_and_a_twin_is_noticed() {
    let mut knowledge = knowledge();
    let id = signer(1).node_id().clone();
    let mine = claim(&id, 4, 7);
    knowledge.record_own_claim(&mine, &serde_json::to_string(&mine).unwrap());
    let mut hear = |claim: &Claim| {
        knowledge.offer(id.as_str(), CLAIM, &signed_claim(1, claim));
        (knowledge.echo.map(|echo| (echo.generation, echo.counter)), knowledge.has_twin)
    };
    assert_eq!(hear(&claim(&id, 3, 90)), (Some((3, 90)), false), "the run before");
    assert_eq!(hear(&mine), (Some((3, 90)), false), "what this process has said is no echo");
    assert_eq!(hear(&claim(&id, 4, 6)), (Some((4, 6)), false), "older than what is remembered");
    let other = Claim { name: "twin".into(), ..mine.clone() };
    assert_eq!(hear(&other), (Some((4, 7)), true), "the same number with another text");
    assert_eq!(hear(&claim(&id, 5, 1)), (Some((5, 1)), true), "a later run than this one");
    assert!(knowledge.view().peers.is_empty(), "never a peer of itself");
}

#[test]
fn a_node_that_gossip_forgets_stays_known_and_not_live() {
    let mut knowledge = knowledge();
    let id = signer(2).node_id().clone();
    knowledge.offer(id.as_str(), CLAIM, &signed_claim(2, &claim(&id, 1, 1)));
    place(&mut knowledge, 2, true);
    assert!(knowledge.set_live(&HashSet::new(), &BTreeMap::new()));
    let view = knowledge.view();
    assert!(!view.peers[&id].live);
    assert_eq!(view.peers[&id].gossip_address, "10.0.0.2:7846".parse().unwrap());
}

#[test]
fn nodes_are_bounded_and_dead_ones_make_room() {
    let mut knowledge = knowledge();
    for n in 0..MAX_PEERS as u64 {
        let id = NodeId::from_digest(&[&n.to_be_bytes()[..], &[0; 24]].concat());
        knowledge.entries.insert(id, KnownPeer { live: n != 0, ..KnownPeer::default() });
    }
    let id = signer(2).node_id().clone();
    assert_eq!(knowledge.offer(id.as_str(), CLAIM, &signed_claim(2, &claim(&id, 1, 1))), OfferResult::New);
    assert_eq!(knowledge.entries.len(), MAX_PEERS);
    knowledge.entries.get_mut(&id).unwrap().live = true;
    let late = signer(3).node_id().clone();
    let verdict = knowledge.offer(late.as_str(), CLAIM, &signed_claim(3, &claim(&late, 1, 1)));
    assert_eq!(verdict, OfferResult::Ignored, "everybody else is live");
}

#[test]
fn of_too_many_silent_nodes_the_first_are_forgotten_but_no_server_that_voted() {
    let mut knowledge = knowledge();
    let id = |n: usize| NodeId::from_digest(&[&n.to_be_bytes()[..], &[0; 24]].concat());
    for n in 0..=MAX_SILENT + 1 {
        let mut claim = claim(&id(n), 1, 1);
        if n == 0 {
            (claim.role, claim.voter) = (Role::Server, Some(true));
        }
        let claim = Some(Arc::new(claim));
        knowledge.entries.insert(id(n), KnownPeer { claim, live: true, ..KnownPeer::default() });
    }
    let all: HashSet<NodeId> = (0..=MAX_SILENT + 1).map(id).collect();
    let without = |gone: usize| all.iter().filter(|one| (0..gone).all(|n| **one != id(n))).cloned().collect();
    for gone in [1, 2, 3] {
        knowledge.set_live(&without(gone), &BTreeMap::new());
    }
    assert_eq!(knowledge.entries.len(), MAX_SILENT + 2, "there is room for them");
    knowledge.set_live(&HashSet::new(), &BTreeMap::new());
    assert_eq!(knowledge.entries.len(), MAX_SILENT);
    let kept = [0, 1, 2, 3].map(|n| knowledge.entries.contains_key(&id(n)));
    assert_eq!(kept, [true, false, false, true]);
}

#[test]
fn the_voters_of_past_years_are_forgotten_too() {
    let mut knowledge = knowledge();
    let id = |n: usize| NodeId::from_digest(&[&n.to_be_bytes()[..], &[0; 24]].concat());
    for n in 0..MAX_SILENT + 10 {
        let voter = Claim { role: Role::Server, voter: Some(true), ..claim(&id(n), 1, 1) };
        let peer = KnownPeer { claim: Some(Arc::new(voter)), live: true, ..KnownPeer::default() };
        knowledge.entries.insert(id(n), peer);
        knowledge.set_live(&HashSet::new(), &BTreeMap::new());
    }

    assert_eq!(knowledge.entries.len(), MAX_SILENT);
    assert!(!knowledge.entries.contains_key(&id(9)) && knowledge.entries.contains_key(&id(10)));
}

#[test]
fn a_newcomer_is_kept_although_the_list_of_silent_nodes_is_full() {
    let mut knowledge = knowledge();
    for n in 0..MAX_SILENT {
        let id = NodeId::from_digest(&[&n.to_be_bytes()[..], &[0; 24]].concat());
        knowledge.entries.insert(id, KnownPeer { live: true, ..KnownPeer::default() });
    }
    knowledge.set_live(&HashSet::new(), &BTreeMap::new());

    let id = signer(2).node_id().clone();
    knowledge.offer(id.as_str(), CLAIM, &signed_claim(2, &claim(&id, 1, 1)));
    place(&mut knowledge, 2, false);
    place(&mut knowledge, 2, true);

    assert!(knowledge.view().peers[&id].live);
}

proptest! {
    #[test]
    fn signed_nonsense_does_not_panic(key in "[cpx]", text in ".{0,200}") {
        let mut knowledge = knowledge();
        let id = signer(2).node_id().clone();
        let value = signer(2).sign("lab", &key, &text);
        prop_assert_eq!(knowledge.offer(id.as_str(), &key, &value), OfferResult::Ignored);
    }
}
