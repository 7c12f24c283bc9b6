use muster_core::config::Stage;
use muster_core::decide::Observed;
use muster_core::founding::testing::id;
use muster_core::gossip::TokenClaim;
use muster_core::types::{Known, Secret};

use super::*;
use crate::testing::{decide, facts_of, find_step, heal_of, healer, hears, server, settings, view, view_of};
use crate::token::tests::{NEW, change_to};
use crate::token::{TokenSeen, TokenStep};

const OLD: &str = "old";
const ADDRESS: [u8; 4] = [10, 0, 0, 4];

fn mark(number: u8, token_id: &str) -> Option<WorkerMark> {
    Some(WorkerMark { identity: id(number), token_id: token_id.to_owned() })
}

/// A server that runs with the old token, and has read the Node node4. It has heard no worker.
fn with_node(mark: Option<WorkerMark>) -> Observed {
    let (mut seen, _) = healer(&settings(&[]));
    let node = AgentNode { addresses: vec![ADDRESS.into()], mark };
    let facts = facts_of::<Token>(&mut seen);
    facts.nodes = Some(AgentNodes::from([("node4".to_owned(), node)]).into());
    facts.tokens = Some(TokenSeen { id_at_start: OLD.into(), ..TokenSeen::default() });
    seen
}

/// The worker `number` claims to be node4, and polls from this address.
fn hear_worker(mut seen: Observed, number: u8, from: [u8; 4]) -> Observed {
    let ours = settings(&[]);
    let token = TokenClaim { worker: true, ..TokenClaim::default() };
    let claim =
        Claim { name: "node4".into(), role: Role::Agent, token, ..server(number, &healer(&ours).1, &ours) };
    hears(&mut seen, claim, &ours);
    view(&mut seen).peers.get_mut(&id(number)).unwrap().gossip_address = (from, 7846).into();
    seen
}

fn rotate(mut seen: Observed, stage: Stage) -> Observed {
    let next = TokenChange { trusted_ids: vec![NEW.into(), OLD.into()], ..change_to(NEW, stage) };
    facts_of::<Token>(&mut seen).tokens.as_mut().unwrap().next = Some(next);
    seen
}

fn find_planned_mark(seen: &Observed) -> Option<WorkerMark> {
    let Some(TokenStep::MarkNodes(mut markings)) = find_step(&decide(seen, &settings(&[]))) else {
        return None;
    };
    Some(markings.remove(0).mark)
}

#[test]
fn a_worker_that_was_never_heard_gets_the_token_by_its_node_unless_it_is_removed_or_from_before_a_leak() {
    let recipients = |seen: Observed| list_recipients(view_of(&rotate(seen, Stage::Done)));
    assert_eq!(recipients(with_node(mark(4, OLD))), [id(4)].into());
    assert!(recipients(with_node(None)).is_empty());
    assert!(recipients(with_node(mark(4, "leaked"))).is_empty());

    let mut removed = with_node(mark(4, OLD));
    view(&mut removed).removed.insert(id(4));
    assert!(recipients(removed).is_empty());
}

#[test]
fn a_rotation_lists_only_the_workers_that_no_node_shows() {
    let is_listed = |mark| {
        let seen = rotate(hear_worker(with_node(mark), 4, ADDRESS), Stage::Known);
        find_step(&decide(&seen, &settings(&[]))) == Some(TokenStep::ListWorkers([id(4)].into()))
    };
    assert!(is_listed(None) && is_listed(mark(5, OLD)));
    assert!(!is_listed(mark(4, OLD)));
}

#[test]
fn a_node_is_marked_only_for_the_machine_at_its_address() {
    assert_eq!(find_planned_mark(&hear_worker(with_node(None), 4, ADDRESS)), mark(4, OLD));
    assert_eq!(find_planned_mark(&hear_worker(with_node(mark(4, OLD)), 4, ADDRESS)), None);
    assert_eq!(find_planned_mark(&hear_worker(with_node(None), 5, [10, 0, 0, 5])), None);

    let mut removed = hear_worker(with_node(None), 4, ADDRESS);
    view(&mut removed).removed.insert(id(4));
    assert_eq!(find_planned_mark(&removed), None);
}

#[test]
fn a_node_that_was_not_listed_yet_is_checked_before_it_is_marked() {
    let mut seen = hear_worker(with_node(None), 4, ADDRESS);
    facts_of::<Token>(&mut seen).nodes = Some(AgentNodes::new().into());
    let markings = plan_marks(view_of(&seen), &settings(&[])).unwrap();
    let applies =
        |address: [u8; 4], mark| markings[0].applies_to(&AgentNode { addresses: vec![address.into()], mark });

    assert!(applies(ADDRESS, None));
    assert!(!applies([10, 0, 0, 5], None));
    assert!(!applies(ADDRESS, mark(5, OLD)));
}

#[test]
fn a_reset_machine_takes_the_mark_over_once_its_earlier_identity_is_silent() {
    let mut seen = hear_worker(hear_worker(with_node(mark(4, OLD)), 4, ADDRESS), 5, ADDRESS);
    assert_eq!(find_planned_mark(&seen), None);

    view(&mut seen).peers.get_mut(&id(4)).unwrap().live = false;
    assert_eq!(find_planned_mark(&seen), mark(5, OLD));
}

#[test]
fn only_a_healer_that_accepts_one_token_renews_a_mark() {
    let mut seen = hear_worker(with_node(mark(4, "leaked")), 4, ADDRESS);
    assert_eq!(find_planned_mark(&seen), mark(4, OLD));

    let previous_token = Some(Secret::new("correct-horse-battery-staple".to_owned()));
    assert_eq!(plan_marks(view_of(&seen), &Settings { previous_token, ..settings(&[]) }), None);
    heal_of(&mut seen).lease = Known::Absent;
    assert_eq!(find_planned_mark(&seen), None);
}
