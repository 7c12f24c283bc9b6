use serde_json::json;

use super::leave::LeaveOrder;
use super::reboot::{Presence, RebootNode};
use super::*;
use crate::decide::heal::LeaveRequest;
use crate::gossip::testing::{claim, signer};
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, Record, RecoveryStep};
use crate::status::pause::StatusPause;
use crate::status::{PhaseTime, Status, testing};
use crate::types::{ClusterId, Hazard, MusterRelease, MusterStage, Pause, Phase, Rule, Upgrade, Why};

/// The place of node4 among the peers.
const AGENT: usize = 2;
const NEW_K3S: &str = "v1.37.3+k3s1";

fn cluster_id() -> ClusterId {
    ClusterId::from_digest(&[1; 32])
}

fn request_at(unix: i64) -> LeaveRequest {
    LeaveRequest::by_person("workshop", false, unix)
}

fn held_by_budget(id: OrderId, rule: Rule) -> Receipt {
    let blocker = Blocker::from_hazard(Hazard::Budget, &Why::new(rule, "db-0 stays", "wait"));
    Receipt::new(id, State::Waiting(blocker.needing_person()))
}

fn cause(receipt: &Receipt) -> Option<Cause> {
    receipt.state.blocker().map(|blocker| blocker.cause)
}

fn read_removal(order: &mut LeaveOrder, status: &Status) -> Receipt {
    order.read_remotely(status, &status.peers[AGENT])
}

#[test]
fn the_answer_to_an_earlier_order_does_not_count() {
    let mut status = testing::cluster();
    let mut order = LeaveOrder::new(&request_at(20));
    status.peers[AGENT].receipts = vec![held_by_budget(request_at(10).id(), Rule::LeaveRefused)];
    assert_eq!(cause(&read_removal(&mut order, &status)), Some(Cause::Undelivered));

    status.peers[AGENT].receipts[0].id = request_at(20).id();
    let text = read_removal(&mut order, &status).state.blocker().unwrap().to_string();
    assert!(text.starts_with("node4 reports leave-refused: db-0 stays"), "{text}");
    assert!(text.ends_with("muster remove node4 --ignore-budgets"), "{text}");
}

#[test]
fn an_order_to_leave_follows_its_replacement_and_notices_its_withdrawal() {
    let mut status = testing::cluster();
    let mut order = LeaveOrder::new(&request_at(20));
    for unix in [20, 30] {
        status.receipts = vec![Receipt::new(request_at(unix).id(), State::Running)];
        assert_eq!(order.read_here(&status).state, State::Running);
    }

    status.receipts.clear();
    assert_eq!(cause(&order.read_here(&status)), Some(Cause::Cancelled));
}

#[test]
fn a_silent_machine_is_removed_only_if_it_had_left() {
    let mut status = testing::cluster();
    let mut order = LeaveOrder::new(&request_at(20));
    status.peers[AGENT].live = false;
    status.peers[AGENT].receipts = vec![Receipt::new(request_at(20).id(), State::Running)];
    assert_eq!(cause(&read_removal(&mut order, &status)), Some(Cause::Silent));

    status.peers[AGENT].receipts[0].state = State::Done;
    assert_eq!(read_removal(&mut order, &status).state, State::Done);
}

fn ordered_to_reboot() -> RebootNode {
    RebootNode { name: "node4".to_owned(), is_ordered: true, ..RebootNode::default() }
}

#[test]
fn a_reboot_is_done_when_the_machine_has_booted_and_takes_pods_again() {
    let read = |node| reboot::read_receipt(&testing::cluster(), &[node]);
    let booted = RebootNode { has_booted: true, is_ordered: false, ..ordered_to_reboot() };

    assert_eq!(cause(&read(ordered_to_reboot())), Some(Cause::Turn));
    assert_eq!(read(RebootNode { has_turn: true, ..booted.clone() }).state, State::Running);
    assert_eq!(read(booted).state, State::Done);
    assert!(matches!(read(RebootNode { is_ordered: false, ..ordered_to_reboot() }).state, State::Refused(_)));
}

#[test]
fn a_rolling_reboot_leaves_out_a_deleted_node() {
    let gone = RebootNode { name: "spot".to_owned(), presence: Presence::Gone, ..RebootNode::default() };
    let booted = RebootNode { has_booted: true, is_ordered: false, ..ordered_to_reboot() };
    assert_eq!(reboot::read_receipt(&testing::cluster(), &[gone, booted]).state, State::Done);
}

#[test]
fn a_reboot_fails_if_none_of_its_nodes_is_left() {
    let gone = RebootNode { presence: Presence::Gone, ..ordered_to_reboot() };
    assert!(matches!(reboot::read_receipt(&testing::cluster(), &[gone]).state, State::Refused(_)));
}

#[test]
fn an_agent_that_died_before_its_turn_ends_the_wait_after_all_other_reboots() {
    let mut status = testing::cluster();
    status.peers[AGENT].live = false;
    let needs_person = |nodes: &[RebootNode]| {
        reboot::read_receipt(&status, nodes).state.blocker().is_some_and(|blocker| blocker.needs_person)
    };
    let dead = || RebootNode { presence: Presence::NotReady, ..ordered_to_reboot() };

    assert!(needs_person(&[dead()]));
    assert!(needs_person(&[RebootNode { name: "forgotten".to_owned(), ..dead() }]));
    assert!(!needs_person(&[ordered_to_reboot()]), "its Node is still Ready");
    assert!(!needs_person(&[RebootNode { has_turn: true, ..dead() }]), "it reboots");
    assert!(!needs_person(&[dead(), RebootNode { name: "node2".to_owned(), ..ordered_to_reboot() }]));
}

#[test]
fn a_reboot_that_waits_for_an_overdue_machine_needs_a_person() {
    let mut status = testing::cluster();
    status.why.push(crate::types::Why::new(Rule::RebootOverdue, "node3 has not come back", "start it"));
    let receipt = reboot::read_receipt(&status, &[ordered_to_reboot()]);
    let blocker = receipt.state.blocker().unwrap();
    assert!(blocker.needs_person && blocker.detail.contains("node3"), "{blocker:?}");
}

#[test]
fn a_held_reboot_counts_only_for_its_machine_and_while_the_healer_answers() {
    let hazard = |held: &str, is_live| {
        let mut status = testing::cluster();
        status.peers[0].receipts =
            vec![held_by_budget(OrderId::new(OrderKind::Reboot, held), Rule::RebootHeld)];
        status.peers[0].live = is_live;
        reboot::read_receipt(&status, &[ordered_to_reboot()]).state.blocker().unwrap().hazard
    };
    assert_eq!(hazard("node4", true), Some(Hazard::Budget));
    assert_eq!([hazard("node3", true), hazard("node4", false)], [None, None]);
}

#[test]
fn an_upgrade_names_the_pause_and_ends_with_a_later_order() {
    let order = Upgrade::new(1, NEW_K3S, cluster_id());
    let mut status = testing::cluster();
    status.k3s.next = Some(NEW_K3S.to_owned());
    status.peers.iter_mut().for_each(|peer| peer.k3s_next = Some(NEW_K3S.to_owned()));
    status.pause = Some(StatusPause { in_force: true, left_seconds: 60, ..StatusPause::default() });
    assert_eq!(
        rollout::read_k3s_upgrade(&status, &order).state.blocker().unwrap().hazard,
        Some(Hazard::Paused)
    );

    status.wanted.k3s = Some(Upgrade::new(2, testing::K3S, cluster_id()));
    assert!(matches!(rollout::read_k3s_upgrade(&status, &order).state, State::Refused(_)));
}

#[test]
fn a_server_that_has_just_started_and_heard_nobody_reports_no_order_as_done() {
    let upgrade = Upgrade::new(1, testing::K3S, cluster_id());
    let pause = Pause::after(0, 100, cluster_id(), "node1", "", 60);
    let are_done = |seconds| {
        let status = Status {
            peers: Vec::new(),
            timeline: vec![PhaseTime { phase: Phase::Serving, at_seconds: 0.0, seconds }],
            pause: Some(StatusPause { number: pause.number, by: pause.by.clone(), ..StatusPause::default() }),
            ..testing::cluster()
        };
        let receipts = [
            rollout::read_k3s_upgrade(&status, &upgrade),
            rollout::read_take_over(&status, 1),
            rollout::read_pause(&status, &pause),
        ];
        receipts.map(|receipt| receipt.state == State::Done)
    };

    assert_eq!(are_done(1.0), [false; 3]);
    assert_eq!(are_done(30.0), [true; 3]);
}

/// The state when node1 to node4 are at these stages of order 2. `None` is a machine that has finished order 1.
fn muster_upgrade_at(stages: [Option<MusterStage>; 4]) -> State {
    let order =
        MusterRelease { number: 2, version: "9.0.0".into(), cluster: cluster_id(), sums: Default::default() };
    let progress = |stage: Option<MusterStage>| match stage {
        Some(stage) => order.clone().into_progress(stage, ""),
        None => MusterRelease { number: 1, ..order.clone() }.into_progress(MusterStage::Done, ""),
    };

    let mut status = testing::cluster();
    status.wanted.muster = Some(progress(stages[0]));
    for (peer, stage) in status.peers.iter_mut().zip(&stages[1..]) {
        peer.muster = Some(Box::new(progress(*stage)));
    }
    rollout::read_muster_upgrade(&status, &order).state
}

#[test]
fn an_upgrade_of_muster_ends_when_every_machine_has_finished_this_order_or_one_has_failed() {
    let done = Some(MusterStage::Done);
    assert!(!muster_upgrade_at([done, done, done, None]).is_final());
    assert_eq!(muster_upgrade_at([done, done, done, Some(MusterStage::Skipped)]), State::Done);
    assert!(matches!(muster_upgrade_at([done, Some(MusterStage::Failed), None, None]), State::Refused(_)));
}

#[test]
fn an_upgrade_of_muster_ends_with_a_later_order_for_another_version() {
    let order =
        MusterRelease { number: 1, version: "9.0.0".into(), cluster: cluster_id(), sums: Default::default() };
    for (version, is_ended) in [("9.0.0", false), ("9.0.1", true)] {
        let mut status = testing::cluster();
        let later = MusterRelease { number: 2, version: version.into(), ..order.clone() };
        status.wanted.muster = Some(later.into_progress(MusterStage::Trial, ""));
        assert_eq!(cause(&rollout::read_muster_upgrade(&status, &order)) == Some(Cause::Cancelled), is_ended);
    }
}

#[test]
fn a_pause_is_done_when_the_servers_have_this_order() {
    let order = Pause::after(0, 100, cluster_id(), "node1", "", 60);
    let read = |by: &str, unaware| {
        let pause =
            StatusPause { number: order.number, by: by.to_owned(), unaware, ..StatusPause::default() };
        rollout::read_pause(&Status { pause: Some(pause), ..testing::cluster() }, &order)
    };
    assert_eq!(read("node1", Vec::new()).state, State::Done);
    assert_eq!(cause(&read("node1", vec!["node2".to_owned()])), Some(Cause::Undelivered));
    assert_eq!(cause(&read("node2", Vec::new())), Some(Cause::Cancelled));
}

#[test]
fn a_recovery_is_done_only_when_it_has_begun_and_the_others_are_back() {
    let before =
        Record { data: Data::Member { role: Role::Server, cluster: cluster_id() }, ..Record::new("lab") };
    let recovery = json!({ "number": 1, "cluster": cluster_id(), "survivor": signer(1).node_id(), "name": "node1", "reason": "", "signature": "" });
    let after = Record { recovery: serde_json::from_value(recovery).unwrap(), ..before.clone() };
    let mut status = testing::cluster();

    assert_eq!(cause(&recover::read_recovery(&status, Some(&before), 0, true)), Some(Cause::Undelivered));
    assert_eq!(cause(&recover::read_recovery(&status, Some(&before), 0, false)), Some(Cause::Cancelled));
    assert_eq!(recover::read_recovery(&status, Some(&after), 0, false).state, State::Done);
    let leaving = before.with_data(Data::Discarding { reason: "told to leave".into() });
    assert_eq!(cause(&recover::read_recovery(&status, Some(&leaving), 0, true)), Some(Cause::Machine));

    let read = |data| recover::read_recovery(&status, Some(&after.with_data(data)), 0, false);
    let resetting =
        Data::Recovering { cluster: cluster_id(), number: 1, attempt: 1, step: RecoveryStep::Resetting };
    assert!(!read(resetting).state.is_final());
    assert_eq!(
        cause(&read(Data::Member { role: Role::Agent, cluster: cluster_id() })),
        Some(Cause::Cancelled)
    );

    status.peers[0].phase = Phase::Joining;
    assert!(!recover::read_recovery(&status, Some(&after), 0, false).state.is_final());
}

#[test]
fn a_countdown_does_not_change_a_claim() {
    let published = |text: &'static str| {
        let blocker = Blocker::from_reason(Cause::Machine, &Why::new(Rule::LeavingWaits, text, text));
        Receipt::new(request_at(20).id(), State::Waiting(blocker)).for_claim()
    };
    assert_eq!(published("9 s more"), published("8 s more"));
}

#[test]
fn the_receipt_of_a_newer_version_does_not_hide_its_claim() {
    let read = |receipt| {
        let mut fields = json!(claim(signer(1).node_id(), 1, 1));
        fields["receipts"] = json!([receipt]);
        serde_json::from_value::<Claim>(fields).unwrap().receipts
    };
    let id = json!({ "kind": "leave", "key": "20" });
    let known = |state| [Receipt::new(request_at(20).id(), state)];

    assert_eq!(read(json!({ "id": id, "state": "done" })), known(State::Done));
    assert_eq!(read(json!({ "id": id, "state": "asleep" })), []);
    assert_eq!(
        read(json!({ "id": id, "state": "waiting", "blocker": { "cause": "weather", "hazard": "storm" } })),
        known(State::Waiting(Blocker::new(Cause::Unknown, "")))
    );
}

#[test]
fn a_fold_and_an_annulment_name_their_blocker_until_they_are_done() {
    let mut status = testing::cluster();
    let era = status.node.era;
    assert_eq!(cause(&recover::read_fold(&status, "node2", false)), Some(Cause::Undelivered));
    assert_eq!(recover::read_fold(&status, "node2", true).state, State::Done);
    assert_eq!(cause(&recover::read_annulment(&status, era)), Some(Cause::Undelivered));

    status.phase = Phase::Joining;
    status.why = vec![Why::new(Rule::NoServerLive, "", "")];
    assert_eq!(recover::read_fold(&status, "node2", true).state.blocker().unwrap().rule, Rule::NoServerLive);

    status.why = vec![Why::new(Rule::AnnulmentRefused, "", "")];
    assert!(recover::read_annulment(&status, era).state.blocker().unwrap().needs_person);
    status.node.era += 1;
    assert_eq!(recover::read_annulment(&status, era).state, State::Done);
}

#[test]
fn a_drill_that_stops_nothing_ends_with_the_reason_of_the_guard() {
    let status = Status { why: vec![Why::new(Rule::DrillRefused, "", "")], ..testing::cluster() };
    let State::Waiting(blocker) = drill::read_stop(&status, false, true) else { panic!("the agent retries") };

    assert_eq!(blocker.rule, Rule::DrillRefused);
    assert_eq!(drill::read_stop(&status, false, false), State::Refused(blocker));
    assert_eq!(drill::read_stop(&status, true, true), State::Done);
}

#[test]
fn an_upgrade_of_k3s_waits_for_a_silent_agent_only_briefly_and_only_if_it_has_not_finished() {
    let is_done = |release: &str, silent_seconds| {
        let timeline = vec![PhaseTime { phase: Phase::Serving, at_seconds: 0.0, seconds: 600.0 }];
        let mut status = Status { timeline, ..testing::cluster() };
        let agent = status.peers.iter_mut().find(|peer| peer.name == "node4").unwrap();
        (agent.live, agent.silent_seconds) = (false, Some(silent_seconds));
        agent.k3s_version = Some(release.to_owned());
        rollout::read_k3s_upgrade(&status, &Upgrade::new(1, testing::K3S, cluster_id())).state == State::Done
    };

    assert!(is_done(testing::K3S, 1));
    assert!(!is_done("v1.30.1+k3s1", 119));
    assert!(is_done("v1.30.1+k3s1", 120));
}
