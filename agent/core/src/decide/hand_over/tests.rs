//! Node 1 is a server that holds the Lease, next to the servers 2 and 3.

use super::*;
use crate::decide::Act;
use crate::decide::heal::tests::node;
use crate::decide::heal::{LeaveRequest, NodeSeen, Remedy};
use crate::decide::testing::Cluster;
use crate::decide::tests::{decide, heal_of, pause, server, view};
use crate::founding::testing::id;
use crate::types::Known;

#[test]
fn a_server_that_a_person_removes_first_promotes_a_spare() {
    let remedies = Cluster::leaving(LeaveRequest::new("workshop")).with_spare().plan_after(100);

    assert_eq!(remedies, [Remedy::Promote { name: "node4".into(), machine: id(4) }]);
}

#[test]
fn a_server_whose_kubelet_shuts_down_still_orders_its_successor() {
    let mut cluster = Cluster::powering_off().with_spare();
    cluster.seen.k3s.ready = Known::Yes(false);

    let remedies = cluster.plan_after(30);

    assert_eq!(
        remedies,
        [
            Remedy::Promote { name: "node4".into(), machine: id(4) },
            Remedy::DrainSelf { name: "node1".into() }
        ]
    );
}

#[test]
fn a_server_leaves_when_its_successor_serves() {
    let mut cluster = Cluster::powering_off().with_spare();
    let born = cluster.seen.record.certificate.clone().unwrap();
    *cluster.peer(4) = server(4, &born, &cluster.settings);

    assert!(matches!(cluster.plan_after(1)[..], [Remedy::Leave { .. }]));
}

#[test]
fn a_server_does_not_wait_for_a_successor_that_cannot_come() {
    let obstacles: [fn(&mut Cluster); 2] = [
        |cluster| cluster.peer(4).departure = Some(Departure::Ending),
        |cluster| cluster.settings.healing.mode = HealingMode::Off,
    ];

    for (number, obstacle) in obstacles.iter().enumerate() {
        let mut cluster = Cluster::leaving(LeaveRequest::new("workshop")).with_spare();
        obstacle(&mut cluster);

        assert!(matches!(cluster.plan_after(0)[..], [Remedy::Leave { .. }]), "obstacle {number}");
    }
}

#[test]
fn neither_a_late_drain_nor_a_late_successor_keeps_a_vote_past_the_deadline() {
    let mut cluster = Cluster::powering_off().with_spare();
    heal_of(&mut cluster.seen).draining = Some("node1".into());

    assert_eq!(cluster.plan_after(180), [Remedy::Resign { name: "node1".into() }]);
}

#[test]
fn a_whole_cluster_without_a_store_powers_off_with_all_of_its_members() {
    for seconds in [0, 30, 210] {
        let mut cluster = Cluster::powering_off();
        cluster.peer(2).departure = Some(Departure::Ending);
        cluster.peer(3).departure = Some(Departure::Ending);

        assert_eq!(cluster.plan_after(seconds), [], "after {seconds} s");
    }
}

#[test]
fn a_removed_server_keeps_no_place_from_a_spare() {
    let mut cluster = Cluster::powering_off().with_spare();
    heal_of(&mut cluster.seen).requests.leave = None;
    view(&mut cluster.seen).peers.get_mut(&id(3)).unwrap().live = false;
    cluster.seen.k3s.members = Known::Yes(cluster.seen.own_members()[..2].to_vec());

    assert_eq!(cluster.plan_after(5), [Remedy::Promote { name: "node4".into(), machine: id(4) }]);
}

#[test]
fn a_server_whose_k3s_has_ended_in_the_shutdown_learns_that_it_has_left() {
    let Cluster { mut seen, settings } = Cluster::powering_off();
    seen.k3s.stopped_by_hand = true;
    assert!(matches!(decide(&seen, &settings).acts[..], [Act::AskMembers { .. }]));

    seen.members = Known::Yes(seen.own_members()[1..].to_vec());
    seen.members_are_fresh = true;

    let record = decide(&seen, &settings).commit.unwrap();
    assert!(matches!(record.data, crate::ledger::Data::Discarding { .. }));
}

#[test]
fn of_two_servers_that_have_deleted_their_nodes_only_the_later_name_waits() {
    let plan_next_to = |other: &str, has_deleted_itself: bool| {
        let mut cluster = Cluster::powering_off();
        cluster.settings.servers = 1;
        cluster.peer(2).name = other.into();

        let mut members = cluster.seen.own_members().to_vec();
        members[1].node = other.into();
        cluster.seen.k3s.members = Known::Yes(members);

        let own = NodeSeen { deleting: has_deleted_itself, ..node(1) };
        let theirs = NodeSeen { name: other.into(), deleting: true, ..node(2) };
        heal_of(&mut cluster.seen).nodes = Known::Yes(vec![own, theirs, node(3)]);
        heal_of(&mut cluster.seen).drained = Some("node1".into());
        cluster.plan_after(1)
    };

    assert_eq!(plan_next_to("node2", true), [Remedy::Resign { name: "node1".into() }]);
    assert_eq!(plan_next_to("node0", true), []);
    assert_eq!(plan_next_to("node2", false), []);
}

fn drain() -> Remedy {
    Remedy::DrainSelf { name: "node1".into() }
}

fn resign() -> Remedy {
    Remedy::Resign { name: "node1".into() }
}

#[test]
fn a_pause_holds_no_successor_of_a_server_that_ends() {
    let plan_in_pause = |mut cluster: Cluster| {
        cluster.seen.pause = pause();
        cluster.plan_after(20)
    };
    let promote = Remedy::Promote { name: "node4".into(), machine: id(4) };

    assert_eq!(plan_in_pause(Cluster::powering_off().with_spare()), [promote.clone(), drain()]);

    let mut healer = Cluster::powering_off().with_spare();
    heal_of(&mut healer.seen).requests.leave = None;
    healer.peer(2).departure = Some(Departure::Ending);
    assert_eq!(plan_in_pause(healer), [promote]);

    let by_person = plan_in_pause(Cluster::leaving(LeaveRequest::new("workshop")).with_spare());
    assert!(matches!(by_person[..], [Remedy::Leave { .. }]), "{by_person:?}");
}

#[test]
fn a_budget_holds_a_server_for_as_long_as_its_hook_does() {
    let mut cluster = Cluster::under_hook().with_successor().with_protected_pod();

    assert_eq!(cluster.plan_after(100), [drain()]);
    assert!(cluster.find_reason(Rule::LeavingWaits).unwrap().contains("db-0"));

    assert_eq!(cluster.plan_after(3_000), [drain()]);
    assert!(cluster.find_reason(Rule::LeaveRefused).unwrap().contains("--ignore-budgets"));

    assert_eq!(cluster.plan_after(450), [resign()]);
}

#[test]
fn a_budget_holds_a_server_until_its_notice_runs_out() {
    let mut cluster = Cluster::under_hook().with_successor().with_protected_pod();
    cluster.seen.discovery.group.is_held_by_termination_hook = false;
    cluster.seen.discovery.group.notice_period = Some(Duration::from_secs(120));

    assert_eq!(cluster.plan_after(60), [drain()]);
    assert_eq!(cluster.plan_after(10), [resign()]);
}

#[test]
fn a_budget_holds_an_agent_unless_the_cluster_ends_or_a_person_overrides_it() {
    let is_held = |change: fn(&mut Cluster)| {
        let mut cluster = Cluster::under_hook().with_protected_pod();
        let born = cluster.seen.record.certificate.clone().unwrap();
        crate::decide::tests::record(&mut cluster.seen).data =
            crate::ledger::Data::member(Role::Agent, &born);
        cluster.seen.k3s.agent_data = Known::Yes(());
        change(&mut cluster);

        assert!(cluster.plan_after(100).contains(&drain()), "its other pods move in any case");
        cluster.find_reason(Rule::LeavingWaits).is_some() && pods::can_wait(&cluster.seen)
    };

    assert!(is_held(|_| ()));
    assert!(!is_held(|cluster| (2..=3).for_each(|n| cluster.peer(n).departure = Some(Departure::Ending))));
    assert!(!is_held(|cluster| {
        heal_of(&mut cluster.seen).requests.leave = Some(LeaveRequest::by_person("now", true, 0));
    }));
}

#[test]
fn a_hook_keeps_a_server_whose_successor_has_failed() {
    let mut cluster = Cluster::under_hook().with_spare();
    cluster.peer(4).eligible = false;

    assert_eq!(cluster.plan_after(1_000), []);
    assert!(cluster.find_reason(Rule::LeaveRefused).unwrap().contains("muster why on node4"));
    assert_eq!(cluster.plan_after(2_100), [drain()]);
    assert_eq!(cluster.plan_after(450), [resign()]);

    let mut with_worker = Cluster::under_hook().with_spare();
    with_worker.peer(4).wants = WantedRole::Agent;
    assert!(matches!(with_worker.plan_after(240)[..], [Remedy::Leave { .. }]));
}

#[test]
fn a_hook_keeps_a_server_while_the_group_replaces_its_failed_successor() {
    let mut cluster = Cluster::under_hook().with_spare();
    cluster.peer(4).eligible = false;
    assert_eq!(cluster.plan_after(600), []);

    view(&mut cluster.seen).peers.remove(&id(4));
    assert_eq!(cluster.plan_after(600), []);
    assert!(matches!(cluster.plan_after(400)[..], [Remedy::Leave { .. }]));
}

#[test]
fn a_server_that_is_switched_off_keeps_its_node_if_a_cloud_can_confirm_its_end() {
    let plan_after_drain = |mut cluster: Cluster, has_cloud: bool| {
        let heal = heal_of(&mut cluster.seen);
        heal.instances.own = has_cloud.then(|| "aws i-1".into());
        heal.drained = Some("node1".into());
        cluster.with_successor().plan_after(1)
    };

    assert_eq!(plan_after_drain(Cluster::powering_off(), true), [resign()]);
    assert!(matches!(plan_after_drain(Cluster::powering_off(), false)[..], [Remedy::Leave { .. }]));
    assert!(matches!(plan_after_drain(Cluster::under_hook(), true)[..], [Remedy::Leave { .. }]));
}

#[test]
fn after_all_servers_were_switched_off_the_wait_names_the_last_one() {
    let mut cluster = Cluster::powering_off();
    let voters = (1..=3).map(|n| (format!("node{n}"), crate::decide::tests::address(n)));
    crate::decide::tests::record(&mut cluster.seen).voters = voters.collect();
    cluster.seen.k3s.voter = Known::Yes(false);
    let heal = heal_of(&mut cluster.seen);
    heal.requests.leave = None;
    heal.own.tombstone = Known::Yes(());

    view(&mut cluster.seen).peers.remove(&id(3));
    cluster.peer(2).voter = None;
    cluster.peer(2).no_vote = Some(crate::gossip::NoVote::Removed);
    assert!(cluster.find_reason(Rule::RemovalUnverified).unwrap().contains("start node3:"));

    view(&mut cluster.seen).peers.remove(&id(2));
    assert!(cluster.find_reason(Rule::RemovalUnverified).unwrap().contains("start node2 and node3:"));
}

#[test]
fn a_moment_without_gossip_does_not_end_the_wait_for_pods() {
    let mut cluster = Cluster::under_hook();
    view(&mut cluster.seen).peers.values_mut().for_each(|peer| peer.live = false);

    cluster.plan_after(60);
    assert!(pods::can_wait(&cluster.seen));

    cluster.plan_after(60);
    assert!(!pods::can_wait(&cluster.seen));
}

#[test]
fn an_agent_under_a_hook_waits_for_an_api_that_does_not_answer() {
    let mut cluster = Cluster::under_hook();
    let born = cluster.seen.record.certificate.clone().unwrap();
    crate::decide::tests::record(&mut cluster.seen).data = crate::ledger::Data::member(Role::Agent, &born);
    cluster.seen.k3s.ready = Known::unknown("the Node", "no answer");

    cluster.plan_after(300);
    assert!(pods::find_reason_to_wait(&cluster.seen).is_some());

    cluster.plan_after(300);
    assert!(pods::find_reason_to_wait(&cluster.seen).is_none());
}
