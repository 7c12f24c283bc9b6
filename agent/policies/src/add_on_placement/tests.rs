use muster_core::gossip::Claim;

use super::Confinement::{BeforePolicy, Confined, Missed};
use super::PlacementStep::{DeleteIdlePods, LabelNodes, RestartDeployment, StopJob};
use super::*;
use crate::testing::{healer, peer, settings, view_of};

fn traefik() -> Rollout {
    Rollout { deployment: "traefik", replica_set: "traefik-1".to_owned() }
}

/// A server, a spare, a worker, and a Node whose machine is unknown, with one pod.
fn cluster_with(node: Option<&str>, work: PodWork, confinement: Confinement) -> PlacementSeen {
    let trust = |name: &str| NodeTrust {
        uid: "u".to_owned(),
        is_server: name == "server",
        is_labelled: name == "spare",
        is_available: true,
    };
    let pod = PrivilegedPod {
        version: PodVersion::default(),
        node: node.map(str::to_owned),
        work,
        confinement,
        lacks_tolerations: false,
        is_stuck: false,
    };
    let nodes = ["server", "spare", "worker", "unknown"].map(|name| (name.to_owned(), trust(name)));
    PlacementSeen { policy: PolicyState::Current, nodes: nodes.into(), pods: vec![pod] }
}

fn placement_of(cluster: &PlacementSeen) -> Placement<'_> {
    let machines = Machines { spares: ["spare"].into(), workers: ["worker"].into() };
    Placement { cluster, machines, may_move_pods: true }
}

#[test]
fn only_a_pod_that_can_give_a_worker_its_token_is_replaced() {
    let replica = || PodWork::Replica(traefik());
    let deletion = || Some(DeleteIdlePods(vec![PodVersion::default()]));

    for (node, work, confinement, step) in [
        (Some("worker"), replica(), BeforePolicy, Some(RestartDeployment(traefik()))),
        (Some("worker"), replica(), Confined, Some(RestartDeployment(traefik()))),
        (Some("worker"), PodWork::OutgoingReplica, BeforePolicy, None),
        (Some("server"), replica(), BeforePolicy, None),
        (Some("spare"), replica(), BeforePolicy, None),
        (Some("unknown"), replica(), BeforePolicy, None),
        (Some("worker"), PodWork::Job, BeforePolicy, None),
        (Some("worker"), PodWork::OverdueJob, BeforePolicy, Some(StopJob(PodVersion::default()))),
        (Some("worker"), PodWork::Ended, Missed, deletion()),
        (Some("unknown"), PodWork::Ended, BeforePolicy, deletion()),
        (Some("server"), PodWork::Ended, BeforePolicy, None),
        (None, PodWork::Job, BeforePolicy, deletion()),
        (None, PodWork::Job, Confined, None),
        (None, PodWork::Job, Missed, None),
    ] {
        let cluster = cluster_with(node, work, confinement);
        let placement = placement_of(&cluster);
        assert_eq!(placement.list_steps(), Vec::from_iter(step), "{:?}", cluster.pods);
        assert_eq!(placement.report_exposed(), None);
    }
}

#[test]
fn a_pod_that_cannot_be_moved_stays_and_is_reported_with_the_cause() {
    type Change = fn(&mut PlacementSeen);
    let causes: [(Change, &str); 4] = [
        (|cluster| cluster.policy = PolicyState::Unsupported, "only with k3s v1.36"),
        (|cluster| cluster.pods[0].confinement = Missed, "kube-apiserver-arg"),
        (|cluster| cluster.nodes.values_mut().for_each(|node| node.is_available = false), "uncordoned"),
        (|_| {}, "pause"),
    ];
    for (change, cause) in causes {
        let mut cluster = cluster_with(Some("worker"), PodWork::Replica(traefik()), BeforePolicy);
        change(&mut cluster);
        let placement = Placement { may_move_pods: cause != "pause", ..placement_of(&cluster) };

        assert_eq!(placement.list_steps(), []);
        assert!(format!("{:?}", placement.report_exposed()).contains(cause), "{cause}");
    }
}

#[test]
fn a_waiting_pod_is_reported_only_if_a_worker_is_available() {
    let mut cluster = cluster_with(None, PodWork::Job, Confined);
    cluster.pods[0].is_stuck = true;
    assert!(placement_of(&cluster).report_stuck().is_some());

    cluster.nodes.retain(|_, node| node.is_trusted());
    assert_eq!(placement_of(&cluster).report_stuck(), None);
}

#[test]
fn the_label_follows_the_token_and_stays_while_the_machine_is_unreachable() {
    let mut cluster = cluster_with(None, PodWork::Job, Confined);
    cluster.nodes.values_mut().for_each(|node| node.is_labelled = !node.is_labelled);

    let only = |name: &str| vec![(name.to_owned(), "u".to_owned())];
    assert_eq!(
        placement_of(&cluster).list_steps(),
        [LabelNodes { add: only("spare"), remove: only("worker") }]
    );
}

#[test]
fn a_worker_neither_counts_as_a_spare_nor_makes_one_a_worker() {
    let (mut seen, _) = healer(&settings(&[]));
    let make_agent = |claim: &mut Claim| (claim.role, claim.ready) = (Role::Agent, Some(true));
    make_agent(peer(&mut seen, 2));
    make_agent(peer(&mut seen, 3));
    peer(&mut seen, 3).token.worker = true;
    let machines = Machines::of(view_of(&seen));
    assert_eq!((machines.spares, machines.workers), (["node2"].into(), ["node3"].into()));

    peer(&mut seen, 3).name = "node2".to_owned();
    assert!(Machines::of(view_of(&seen)).workers.is_empty());
}
