//! The table itself, and the pairs of procedures that would harm each other.

pub(super) mod cells;

use std::net::IpAddr;
use std::time::Duration;

use super::adoption::{OldFiles, TakeOverFacts, admit_undo};
use super::wipe::{Wipe, WipeFacts, admit_deletion};
use super::*;
use crate::decide::heal::tests::node;
use crate::decide::heal::{HeldDrain, LeaveRequest, NodeSeen, Remedy};
use crate::decide::testing::{leaving, one_of, stays};
use crate::decide::tests::{address, decide, heal_of, hears, server, settings, view};
use crate::decide::{Act, Observed, Report, issue_receipts};
use crate::founding::testing::{certificate, id};
use crate::gossip::{Claim, Role, Unhealthy};
use crate::ledger::{Data, RecoveryStep};
use crate::order::State;
use crate::types::{Adoption, AdoptionClaim, AdoptionStep, KeyState, Switch};

#[test]
fn an_unknown_hazard_stops_what_a_present_one_stops() {
    for (&operation, &hazard) in
        Operation::ALL.iter().flat_map(|one| Hazard::ALL.iter().map(move |other| (one, other)))
    {
        for fact in
            [Known::Yes(Why::new(Rule::Removing, "it is so", "wait")), Known::unknown("it", "no answer")]
        {
            let find = |asked| if asked == hazard { fact.clone() } else { Known::Absent };
            let stops = |moment| admit(operation, moment, find).err().map(|refusal| refusal.hazard);
            let verdict = operation.verdict_under(hazard);
            assert_eq!(stops(AdmissionPoint::Act), (verdict != Verdict::Allow).then_some(hazard));
            assert_eq!(stops(AdmissionPoint::Request), (verdict == Verdict::Refuse).then_some(hazard));
        }
    }
}

fn claim_of(seen: &mut Observed, number: u8) -> &mut Claim {
    view(seen).peers.get_mut(&id(number)).unwrap().claim_mut()
}

fn keys(text: &str) -> KeyState {
    KeyState(text.to_owned())
}

#[test]
fn a_server_does_not_leave_while_another_one_restarts() {
    let unhealthy = |is_persistent| Some(Unhealthy { cause: "no DNS".into(), is_persistent });
    let mut down = leaving(5);
    (claim_of(&mut down, 3).voter, claim_of(&mut down, 3).api) = (None, None);
    assert!(stays(&down).unwrap().contains("waits until node3 is a voting etcd member"));
    let mut checked = leaving(3);
    claim_of(&mut checked, 3).restart.unhealthy = unhealthy(false);
    assert!(stays(&checked).unwrap().contains("waits until node3 is healthy"));
    checked.restart.health.unhealthy = unhealthy(true);
    assert_eq!(stays(&checked), None, "two broken servers must not hold each other");
    heal_of(&mut down).requests.leave = Some(LeaveRequest::unattended("powered off"));
    assert_eq!(stays(&down), None, "it goes down anyway");
}

#[test]
fn a_disruption_budget_stops_a_leave_that_a_person_asked_for() {
    let mut seen = leaving(3);
    let held = HeldDrain { cause: "a budget holds db-0".into(), at: seen.now, earlier_attempts: 0 };
    heal_of(&mut seen).held_drains.insert("node1".into(), held);
    let refusal = stays(&seen).unwrap();
    assert!(
        refusal.starts_with("leave-refused")
            && refusal.contains("db-0")
            && refusal.contains("--ignore-budgets")
    );
    let stays_with = |request| {
        let mut seen = seen.clone();
        heal_of(&mut seen).requests.leave = Some(request);
        stays(&seen)
    };
    assert_eq!(stays_with(LeaveRequest::by_person("workshop", true, 0)), None);
    let wait = stays_with(LeaveRequest::unattended("spot")).unwrap();
    assert!(wait.starts_with("leaving-waits") && wait.contains("until its replacement"), "{wait}");
    seen.now += Duration::from_secs(300);
    assert_eq!(hazard(&seen, Hazard::Budget), Known::Absent, "the drain is tried again");
    seen.k3s.ready = Known::unknown("the Node", "no answer");
    assert!(hazard(&seen, Hazard::Budget).yes().is_some(), "an agent would leave without a drain");
}

fn answer_leave(seen: &Observed) -> State {
    let ours = settings(&[]);
    let report = Report { plan: decide(seen, &ours), outcomes: Vec::new() };
    issue_receipts(seen, &ours, &report, &[]).remove(0).state
}

#[test]
fn a_leave_that_the_table_holds_is_waiting_and_names_the_hazard() {
    let mut seen = leaving(3);
    assert_eq!(answer_leave(&seen), State::Running);

    let held = HeldDrain { cause: "db-0 stays".into(), at: seen.now, earlier_attempts: 0 };
    heal_of(&mut seen).held_drains.insert("node1".into(), held);
    let State::Waiting(blocker) = answer_leave(&seen) else { panic!("the order must stay in force") };
    assert_eq!((blocker.hazard, blocker.needs_person), (Some(Hazard::Budget), true));
}

#[test]
fn only_a_machine_that_ends_has_left_before_its_data_is_moved() {
    let mut seen = leaving(3);
    seen.k3s.server_data = Known::Yes(());
    crate::decide::tests::record(&mut seen).data = Data::Discarding { reason: String::new() };
    assert_eq!(answer_leave(&seen), State::Running);

    heal_of(&mut seen).requests.leave = Some(LeaveRequest::unattended("powered off"));
    assert_eq!(answer_leave(&seen), State::Done);
}

#[test]
fn a_server_announces_that_it_leaves_whatever_it_displays() {
    let ours = settings(&[]);
    let seen = leaving(3);
    let mut plan = decide(&seen, &ours);
    plan.why.clear();

    let claim = crate::control_loop::build_claim(&seen, &ours, &plan, &seen.record, Default::default());
    assert_eq!(claim.asks(), Some(crate::gossip::Ask::Leaving));
}

#[test]
fn a_watched_machine_refuses_the_requests_that_would_stall() {
    let refused = |seen: &Observed| refused_requests(seen).into_keys().collect::<Vec<_>>();
    let mut seen = one_of(4);
    assert_eq!(refused(&seen), [""; 0]);
    let claim = AdoptionClaim { order: 1, watched: true, switching: false, obstacle: None, failed: false };
    claim_of(&mut seen, 4).adoption = Some(Box::new(claim));
    assert_eq!(
        refused(&seen),
        ["ChangeSettings", "Recover", "RotateKey", "RotateToken", "UpgradeK3s", "UpgradeMuster"]
    );
    claim_of(&mut seen, 4).role = Role::Agent;
    assert_eq!(refused(&seen), ["RotateToken"]);
    claim_of(&mut seen, 4).token.worker = true;
    assert_eq!(refused(&seen), [""; 0]);
}

#[test]
fn a_take_over_needs_muster_on_every_server_and_no_rival() {
    let stops = |facts: TakeOverFacts<'_>| facts.admit().err().map(|refusal| refusal.hazard);
    let none = TakeOverFacts::default;
    assert_eq!(stops(none()), None);
    assert_eq!(stops(TakeOverFacts { obstacle: Some("a flag"), ..none() }), Some(Hazard::WouldNotStart));
    assert_eq!(stops(TakeOverFacts { without_muster: vec!["node2"], ..none() }), Some(Hazard::Unmanaged));
    assert_eq!(
        stops(TakeOverFacts { upgrade_plans: Some(crate::status::UpgradePlans::Other), ..none() }),
        Some(Hazard::Unmanaged)
    );
}

#[test]
fn an_undo_needs_old_files_that_still_fit() {
    let stops = |step: Option<AdoptionStep>, old| {
        let mut record = crate::ledger::Record::clone(&one_of(3).record);
        record.adoption = step.map(|step| Adoption { step, sqlite: false, order: 1, failed: None });
        admit_undo(&record, &old).err().map(|refusal| refusal.hazard)
    };
    let differ_in =
        |flags: &[&str]| Known::Yes(OldFiles::OfThisRole(flags.iter().map(ToString::to_string).collect()));
    assert_eq!(stops(Some(AdoptionStep::Watching), Known::default()), None);
    assert_eq!(stops(Some(AdoptionStep::Done), differ_in(&[])), None);
    assert_eq!(stops(Some(AdoptionStep::Trying(Switch::Service)), differ_in(&[])), Some(Hazard::K3sOnTrial));
    assert_eq!(stops(None, differ_in(&[])), Some(Hazard::WouldNotStart));
    for old in [differ_in(&["tls-san"]), Known::Yes(OldFiles::OfOtherRole), Known::Absent, Known::default()] {
        assert_eq!(stops(Some(AdoptionStep::Done), old), Some(Hazard::WouldNotStart));
    }
}

#[test]
fn a_reset_creates_no_second_cluster() {
    let facts = WipeFacts { join_flags_if_sole_founder: Some(String::new()), ..server_to_wipe() };
    assert!(refusal(&facts, Wipe::Reset).contains("muster up --founders 10."));
    assert!(facts.admit(Wipe::Reset, true).is_err());
}

fn addresses(count: u8) -> std::collections::BTreeSet<IpAddr> {
    (2..2 + count).map(address).collect()
}

/// A server of three whose two others answer.
fn server_to_wipe() -> WipeFacts {
    WipeFacts {
        is_watched: Known::Absent,
        knows_cluster: true,
        has_data: true,
        keys: Known::Absent,
        servers: addresses(2),
        voter_lists: [(1..=3).map(|number| format!("node{number}")).collect()].into(),
        voting_servers: addresses(2),
        ..WipeFacts::default()
    }
}

fn refusal(facts: &WipeFacts, wipe: Wipe) -> String {
    facts.admit(wipe, false).err().map(|refusal| refusal.to_string()).unwrap_or_default()
}

#[test]
fn a_machine_that_may_have_the_only_data_keeps_it() {
    let alone = || WipeFacts { servers: addresses(0), voting_servers: addresses(0), ..server_to_wipe() };
    let new = WipeFacts { knows_cluster: false, has_data: false, ..alone() };
    let agent = WipeFacts { has_data: false, voter_lists: Default::default(), ..server_to_wipe() };
    for facts in [server_to_wipe(), new, agent] {
        assert_eq!(facts.admit(Wipe::Reset, false), Ok(Admitted(to::WipeMachine)), "{facts:?}");
    }
    for (facts, cause) in [
        (alone(), "only copy"),
        (WipeFacts { has_data: false, ..alone() }, "second one"),
        (WipeFacts { voter_lists: Default::default(), ..server_to_wipe() }, "do not report"),
        (WipeFacts { voting_servers: addresses(1), ..server_to_wipe() }, "too few"),
        (WipeFacts { leaving_servers: addresses(1), ..server_to_wipe() }, "too few"),
        (
            WipeFacts {
                voting_servers: addresses(1),
                slow_addresses: [address(3)].into(),
                ..server_to_wipe()
            },
            "did not answer in time",
        ),
    ] {
        assert!(refusal(&facts, Wipe::Reset).contains(cause), "{cause}: {facts:?}");
        assert_eq!(
            facts.admit(Wipe::Reset, true),
            Ok(Admitted(to::WipeMachine)),
            "a person knows that nobody needs it"
        );
    }
}

#[test]
fn the_last_server_of_an_external_database_keeps_its_token() {
    let external =
        WipeFacts { is_external: true, has_data: false, voter_lists: Default::default(), ..server_to_wipe() };
    assert_eq!(refusal(&external, Wipe::Uninstall), "");
    let last = WipeFacts { servers: addresses(0), ..external };
    assert!(refusal(&last, Wipe::Uninstall).contains("only copy of the token"));
    assert!(refusal(&last, Wipe::LeaveAndUninstall).contains("only copy of the token"));
    assert_eq!(refusal(&last, Wipe::Reset), "");
}

#[test]
fn the_only_key_to_some_secrets_is_not_wiped() {
    let unread = || Known::unknown("it", "no answer");
    for (own, theirs, may) in [
        (Known::Yes(keys("start-a")), Some(["start-a", "start-b"]), true),
        (Known::Yes(keys("start-a")), Some(["start-b", "start-c"]), false),
        (Known::Yes(keys("start-a")), None, false),
        (Known::Yes(keys("start-a")), Some(["reencrypt_finished-b"; 2]), true),
        (Known::Yes(keys("reencrypt_finished-a")), None, true),
        (Known::Yes(keys("")), Some(["start-b"; 2]), false),
        (unread(), Some(["start-b"; 2]), false),
    ] {
        let their_keys = theirs.map_or_else(Known::default, |theirs| Known::Yes(theirs.map(keys).into()));
        let facts = WipeFacts { keys: own, other_servers_keys: their_keys, ..server_to_wipe() };
        for wipe in [Wipe::Reset, Wipe::LeaveAndUninstall, Wipe::Uninstall] {
            assert_eq!(
                facts.admit(wipe, false).err().map(|refusal| refusal.hazard),
                (!may).then_some(Hazard::KeysDiffer)
            );
        }
    }
}

#[test]
fn moved_data_is_not_deleted_while_it_may_be_the_last_copy() {
    let cluster = certificate(1).cluster_id.clone();
    let member = Data::Member { role: Role::Server, cluster: cluster.clone() };
    let recovering = Data::Recovering { cluster, number: 1, attempt: 1, step: RecoveryStep::Starting };
    let stops = |data, serves| admit_deletion(data, &serves).err().map(|refusal| refusal.hazard);
    assert_eq!(stops(&member, Known::Yes(true)), None);
    assert_eq!(stops(&recovering, Known::Yes(true)), Some(Hazard::Recovery));
    for (data, serves) in
        [(&Data::None, Known::Yes(true)), (&member, Known::Yes(false)), (&member, Known::default())]
    {
        assert_eq!(stops(data, serves), Some(Hazard::NotServing));
    }
}
