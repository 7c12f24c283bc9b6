use muster_core::decide::Observed;
use muster_core::founding::testing::id;
use muster_core::ledger::Data;

use super::*;
use crate::testing::{
    address, facts_of, heal_of, healer, pause, peer, record, serving_situation, settings, view, view_of,
};

fn machine(n: u8) -> MachineSeen {
    MachineSeen { name: format!("node{n}"), address: address(n), lease_version: Some("1".into()) }
}

/// A Service with the pod `web-N` on each of these machines.
fn service(name: &str, machines: &[u8]) -> SliceSeen {
    let endpoint = |(index, n): (usize, &u8)| EndpointSeen {
        index,
        address: [10, 42, *n, 5].into(),
        node: Some(format!("node{n}")),
        pod_uid: Some(format!("uid-{n}")),
    };
    let endpoints = machines.iter().enumerate().map(endpoint).collect();
    SliceSeen { name: format!("{name}-x"), service: name.into(), kind: ServiceKind::Ordinary, endpoints }
}

fn backends() -> Backends {
    let pod = PodSeen { name: "web-3".into(), uid: "uid-3".into(), is_ready: true, has_volume_claim: false };
    Backends { machines: vec![machine(3)], pods: vec![pod], slices: vec![service("web", &[2, 3])] }
}

/// Servers 1 and 2 cannot reach server 3.
fn after_power_cut() -> Observed {
    let (mut seen, _) = healer(&settings(&[]));
    view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
    peer(&mut seen, 2).failover = Some(Box::new(FailoverClaim { unreachable: vec![address(3)] }));
    *facts(&mut seen) = Failover {
        origin: Some(Origin::Annotated),
        unreachable: [address(3)].into(),
        backends: Some(backends()),
        ..Failover::default()
    };
    seen
}

fn facts(seen: &mut Observed) -> &mut Failover {
    facts_of(seen)
}

fn steps(seen: &Observed) -> Vec<FailoverStep> {
    Failover::plan(view_of(seen), &settings(&[]), serving_situation()).steps
}

#[test]
fn a_server_without_any_lease_marks_the_pods_of_a_machine_that_two_cannot_reach() {
    let mut seen = after_power_cut();
    heal_of(&mut seen).lease = muster_core::types::Known::Absent;

    let marks = Marks { pods: ["web-3".into()].into(), endpoints: [("web-x".into(), 1)].into() };
    let cause = "neither node1 nor node2 can reach node3".into();
    assert_eq!(steps(&seen), [FailoverStep::Mark { machine: "node3".into(), cause, marks }]);
}

#[test]
fn each_doubt_leaves_the_machine_to_kubernetes() {
    type Change = fn(&mut Observed);
    let doubts: [(&str, Change); 8] = [
        ("it answers this server", |seen| facts(seen).unreachable.clear()),
        ("it answers the other one", |seen| peer(seen, 2).failover = Some(Box::default())),
        ("the witness is silent", |seen| view(seen).peers.get_mut(&id(2)).unwrap().live = false),
        ("half seem dead", |seen| facts(seen).unreachable.extend([address(8), address(9)])),
        ("a pause", |seen| seen.pause = pause()),
        ("an older cluster", |seen| facts(seen).origin = Some(Origin::Older)),
        ("an unknown origin", |seen| facts(seen).origin = None),
        ("switched off", |seen| facts(seen).setting = Some(false)),
    ];
    for (doubt, change) in doubts {
        let mut seen = after_power_cut();
        change(&mut seen);
        assert_eq!(steps(&seen), [], "{doubt}");
    }
}

#[test]
fn a_young_cluster_is_marked_and_the_setting_switches_an_older_one_on() {
    let mut seen = after_power_cut();
    facts(&mut seen).origin = Some(Origin::Young);
    record(&mut seen).served = true;
    facts(&mut seen).is_creator = Some(false);
    assert_eq!(steps(&seen), [], "an older Muster has created it");

    record(&mut seen).served = false;
    assert_eq!(steps(&seen), [FailoverStep::NoteCreation]);
    facts(&mut seen).is_creator = Some(true);
    assert!(matches!(steps(&seen)[..], [FailoverStep::Mark { .. }, FailoverStep::MarkAsNew]));

    facts(&mut seen).origin = Some(Origin::Older);
    facts(&mut seen).setting = Some(true);
    assert!(matches!(steps(&seen)[..], [FailoverStep::Mark { .. }]));
}

#[test]
fn a_kubelet_that_renews_its_lease_keeps_its_pods() {
    let mut seen = after_power_cut();
    for version in ["1", "2"] {
        let earlier = facts(&mut seen).clone();
        let mut now = earlier.clone();
        now.backends.as_mut().unwrap().machines[0].lease_version = Some(version.into());
        now.recall(&earlier, seen.view());
        *facts(&mut seen) = now;
    }
    assert_eq!(steps(&seen), []);

    seen.now += RENEWAL_TIMEOUT;
    assert_eq!(steps(&seen).len(), 1);
}

#[test]
fn a_pod_is_spared_if_a_false_alarm_could_do_harm() {
    type Change = fn(&mut Backends);
    let reasons: [(&str, Change); 6] = [
        ("it has a claim", |all| all.pods[0].has_volume_claim = true),
        ("it is the last", |all| all.slices = vec![service("web", &[3])]),
        ("it is the last of another Service", |all| all.slices.push(service("admin", &[3]))),
        ("the other one is unreachable, too", |all| all.machines.push(machine(2))),
        ("its traffic is local", |all| all.slices[0].kind = ServiceKind::Local),
        ("it was not read", |all| all.pods.clear()),
    ];
    for (reason, change) in reasons {
        let mut all = backends();
        change(&mut all);
        assert_eq!(all.choose_marks(&machine(3)), Marks::default(), "{reason}");
    }
}

#[test]
fn endpoints_follow_a_pod_that_is_marked_already_and_a_dead_api() {
    let mut all = backends();
    all.pods[0].is_ready = false;
    let server = |n: u8| EndpointSeen { index: n.into(), address: address(n), node: None, pod_uid: None };
    let endpoints = vec![server(1), server(3)];
    all.slices.push(SliceSeen { kind: ServiceKind::Api, endpoints, ..service("api", &[]) });

    let endpoints = [("web-x".into(), 1), ("api-x".into(), 3)].into();
    assert_eq!(all.choose_marks(&machine(3)), Marks { pods: BTreeSet::new(), endpoints });
}

#[test]
fn a_worker_is_probed_only_while_its_lease_is_overdue() {
    let (mut seen, _) = healer(&settings(&[]));
    view(&mut seen).peers.get_mut(&id(3)).unwrap().is_polling = true;
    let targets = list_targets(view_of(&seen));
    assert!(targets.has_polling_peers && targets.suspects.is_empty());

    facts(&mut seen).overdue_nodes = ["node3".into()].into();
    assert_eq!(list_targets(view_of(&seen)).suspects, [(address(3), "node3".into())].into());
}

#[test]
fn an_agent_leaves_an_unreachable_server_unless_it_reaches_none() {
    let mut seen = after_power_cut();
    let born = seen.record.certificate.clone().unwrap();
    record(&mut seen).data = Data::member(Role::Agent, &born);
    assert_eq!(steps(&seen), [], "no connection waits for it");

    facts(&mut seen).stalled_servers = [address(3)].into();
    assert_eq!(steps(&seen), [FailoverStep::Disconnect { server: address(3) }]);

    facts(&mut seen).unreachable.insert(address(2));
    assert_eq!(steps(&seen), []);
}
