//! Tests of a machine's repairs to itself, and that only the Lease holder acts on other machines.

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::decide::Plan;
use crate::decide::UnitSeen;
use crate::decide::change;
use crate::decide::heal::{self, HealSeen, LeaseHolder, LeaveRequest, NodeSeen, Reach, Remedy};
use crate::decide::testing::stopped_server;
pub(in crate::decide) use crate::decide::testing::{healer, node};
use crate::decide::tests::{
    address, certified, claim, decide, heal_of, hears, record, rule, server, settings, view,
};
use crate::founding::testing::id;
use crate::gossip::{Ask, Claim};
use crate::types::{Datastore, Instant, MemberSeen, NodeReady};

fn listed(n: u8, at: u8) -> MemberSeen {
    MemberSeen {
        node: format!("node{n}"),
        learner: false,
        address: Some(address(at)),
        datastore: Datastore::Etcd,
    }
}

#[test]
fn certificates_are_renewed_one_server_at_a_time() {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    let restarts = |seen: &Observed| {
        decide(seen, &ours).acts.contains(&Act::Restart { role: Role::Server, next: false })
    };
    let day = 86_400;
    let mine = |seen: &Observed| {
        Known::Yes(LeaseHolder {
            id: id(1).as_str().into(),
            until: Some(seen.now + std::time::Duration::from_secs(5)),
        })
    };
    seen.restart.certificate_secs_left = Known::Yes(20 * day);
    assert!(!restarts(&seen), "it is not its turn");
    // A server whose restart did not help reports that, and does not keep the turn from the others.
    let mut vain = seen.clone();
    vain.restart.restarted_at = Some(vain.now - std::time::Duration::from_secs(1));
    let reason = decide(&vain, &ours).why.into_iter().find(|why| why.rule == "certificate-renewal").unwrap();
    assert!(reason.next.contains("less than a day ago"), "{reason:?}");
    assert!(!change::wants_turn(&vain) && change::wants_turn(&seen));
    assert!(decide(&seen, &ours).why.iter().any(|why| why.rule == "certificate-renewal"));
    heal_of(&mut seen).turn = mine(&seen);
    assert!(restarts(&seen));
    for (what, change) in [
        (
            "time enough",
            (|seen| seen.restart.certificate_secs_left = Known::Yes(40 * 86_400)) as fn(&mut Observed),
        ),
        ("not known", |seen| seen.restart.certificate_secs_left = Known::unknown("certificates", "unread")),
        ("another server does not vote", |seen| {
            view(seen).peers.get_mut(&id(3)).unwrap().claim_mut().voter = Some(false);
        }),
        ("another server is dead", |seen| view(seen).peers.get_mut(&id(3)).unwrap().live = false),
        ("it was just restarted", |seen| seen.restart.restarted_at = Some(seen.now)),
    ] {
        let mut other = seen.clone();
        change(&mut other);
        assert!(!restarts(&other), "{what}");
    }
    // Close to expiry, a majority without this server is enough. At the very end only the restart Lease is
    // required.
    let mut late = seen.clone();
    late.k3s.members = Known::Yes((1..=4).map(|n| listed(n, n)).collect());
    let fourth = server(4, &born, &ours);
    hears(&mut late, fourth, &ours);
    view(&mut late).peers.get_mut(&id(4)).unwrap().live = false;
    late.restart.certificate_secs_left = Known::Yes(7 * day);
    assert!(!restarts(&late), "two of four are no majority");
    late.k3s.members = Known::Yes((1..=3).map(|n| listed(n, n)).collect());
    let mut dead = late.clone();
    view(&mut dead).peers.get_mut(&id(3)).unwrap().live = false;
    assert!(!restarts(&dead), "one of three is no majority");
    dead.restart.certificate_secs_left = Known::Yes(2 * day);
    assert!(restarts(&dead));
    heal_of(&mut dead).turn = Known::Absent;
    assert!(!restarts(&dead), "it is not its turn");
    // A single server has no other server to wait for.
    Arc::make_mut(record(&mut seen).certificate.as_mut().unwrap()).first_servers = vec![id(1)];
    seen.k3s.members = Known::Yes(vec![listed(1, 1)]);
    view(&mut seen).peers.clear();
    assert!(restarts(&seen));
}

fn discards(plan: &Plan) -> bool {
    plan.commit.as_ref().is_some_and(|next| matches!(next.data, Data::Discarding { .. }))
}

/// A warning about a harmless drop-in of k3s's unit must not hide that this machine waits for its name. Only
/// the other machines can free the name.
#[test]
fn who_waits_for_its_name_asks_for_it_whatever_else_there_is_to_say() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Joining { role: Role::Agent, cluster: born.cluster_id.clone() };
    seen.ca_checks.insert(address(2), Known::Yes(born.ca_hash.clone()));
    let reason = |seen: &Observed| {
        let plan = decide(seen, &ours);
        let claim = crate::control_loop::build_claim(seen, &ours, &plan, &seen.record, Default::default());
        (claim.asks(), claim.why.to_string(), plan.why[0].rule.to_string())
    };
    assert_eq!(reason(&seen).0, None);
    let harmless = crate::k3s::K3sFault::Logged(Rule::K3sSlowDisk, String::new());
    let held = crate::k3s::K3sFault::Logged(Rule::K3sNodePassword, "node password rejected".into());
    for faults in [vec![held.clone()], vec![harmless.clone(), held.clone()], vec![held, harmless]] {
        seen.k3s.faults = faults;
        let (asks, old, shown) = reason(&seen);
        assert_eq!((asks, old.as_str()), (Some(Ask::Name), "name-held"));
        assert_eq!(shown, seen.k3s.faults[0].rule(), "people see the same as before");
    }
}

/// Otherwise the healer takes it for a new server, and calls off the promotion of a spare that it has drained.
#[test]
fn a_server_that_has_left_says_so_while_it_moves_its_data_aside() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    record(&mut seen).data = Data::Discarding { reason: "this server has left".into() };
    let asks = |seen: &Observed| {
        crate::control_loop::build_claim(seen, &ours, &decide(seen, &ours), &seen.record, Default::default())
            .asks()
    };
    assert_eq!(asks(&seen), None);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    assert_eq!(asks(&seen), Some(Ask::Leaving));
}

#[test]
fn a_server_that_sees_two_clusters_says_so_beside_a_lost_quorum() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    let since = seen.now - heal::SPLIT_DELAY;
    heal_of(&mut seen).since.unlisted_voters = [("node9".to_owned(), since)].into();
    for peer in view(&mut seen).peers.values_mut() {
        peer.live = false;
    }
    let plan = decide(&seen, &ours);
    let claim = crate::control_loop::build_claim(&seen, &ours, &plan, &seen.record, Default::default());
    assert_eq!((rule(&plan), claim.asks()), ("quorum-lost", Some(Ask::Split)));
}

#[test]
fn an_agent_names_the_lost_quorum_that_the_servers_tell_it_of() {
    let ours = settings(&[]);
    let (mut seen, born) = stopped_server(&ours);
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster: born.cluster_id.clone() };
    record(&mut seen).voters.clear();
    seen.k3s.agent_data = Known::Yes(());
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    seen.k3s.ready = Known::unknown("this node's Node", "no answer");
    assert_eq!(rule(&decide(&seen, &ours)), "k3s-starting", "the servers serve");
    let peer_claim = view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut();
    (peer_claim.voter, peer_claim.api, peer_claim.why) = (Some(false), Some(false), "quorum-lost".into());
    view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
    heal_of(&mut seen).since.silent = [(id(3), seen.now - Duration::from_secs(7))].into();
    let why = decide(&seen, &ours).why.swap_remove(0);
    assert_eq!(why.rule, "quorum-lost");
    for part in ["node2 reports", "node3 at 10.0.0.3, unreachable for 7 s"] {
        assert!(why.detail.contains(part), "{part}: {why:?}");
    }
    for peer in view(&mut seen).peers.values_mut() {
        peer.live = false;
    }
    let why = decide(&seen, &ours).why.swap_remove(0);
    assert_eq!(why.rule, "no-server-live", "nobody is left to tell it");
    for part in ["node2 at 10.0.0.2", "node3 at 10.0.0.3, unreachable for 7 s"] {
        assert!(why.detail.contains(part), "{part}: {why:?}");
    }
}

#[test]
fn the_node_that_a_renamed_machine_left_is_named() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    record(&mut seen).served = true;
    let named = |seen: &Observed| {
        decide(seen, &ours).why.iter().filter(|why| why.rule == Rule::NodeOfOldName).count()
    };
    assert_eq!(named(&seen), 0);
    let Known::Yes(nodes) = &mut heal_of(&mut seen).nodes else { panic!("the healer knows the Nodes") };
    let old = |identity: u8, ready| NodeSeen {
        name: format!("old{identity}"),
        identity: Some(id(identity).as_str().to_owned()),
        ready: Known::Yes(ready),
        ..nodes[0].clone()
    };
    // Identities on the Nodes: its own, another machine's, one that no peer has, and one whose kubelet is
    // live.
    let unheard = || NodeReady::Unheard("NodeStatusUnknown".into());
    let more = [old(1, unheard()), old(2, unheard()), old(9, unheard()), old(3, NodeReady::NotReady)];
    nodes.extend(more);
    assert_eq!(named(&seen), 2);
}

#[test]
fn a_machine_whose_node_was_deleted_restarts_k3s_which_registers_it_again() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    record(&mut seen).served = true;
    seen.k3s.ready = Known::Absent;
    let restarts = |seen: &Observed| {
        decide(seen, &ours).acts.contains(&Act::Restart { role: Role::Server, next: false })
    };
    assert!(!restarts(&seen), "unknown is not gone");
    let ago = |seen: &Observed, seconds| Some(seen.now - Duration::from_secs(seconds));
    seen.now += Duration::from_secs(1_000);
    heal_of(&mut seen).since.nodeless = ago(&seen, 59);
    assert!(!restarts(&seen));
    assert_eq!(rule(&decide(&seen, &ours)), "node-deleted");
    let mut first = seen.clone();
    record(&mut first).served = false;
    heal_of(&mut first).since.nodeless = ago(&first, 599);
    assert_ne!(rule(&decide(&first, &ours)), "node-deleted", "its first start is slow");
    heal_of(&mut first).since.nodeless = ago(&first, 600);
    assert!(restarts(&first));
    heal_of(&mut seen).since.nodeless = ago(&seen, 60);
    assert!(restarts(&seen));
    let mut alone = seen.clone();
    view(&mut alone).peers.get_mut(&id(3)).unwrap().live = false;
    assert!(!restarts(&alone), "the others have no quorum without it");
    heal_of(&mut alone).since.nodeless = ago(&alone, 300);
    assert!(restarts(&alone), "an outage of seconds is less than a server without a Node");
    let mut vain = seen.clone();
    vain.restart.restarted_at = ago(&vain, 500);
    assert!(!restarts(&vain));
    seen.k3s.voter = Known::Yes(false);
    assert!(!restarts(&seen), "it may have been removed");
}

#[test]
fn a_server_that_leaves_and_whose_node_does_not_go_has_its_member_removed_by_etcd() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("told to"));
    let Known::Yes(nodes) = &mut heal_of(&mut seen).nodes else { panic!("no nodes") };
    nodes[0].deleting = true;
    let stuck = |seen: &Observed| {
        decide(seen, &ours)
            .acts
            .iter()
            .any(|act| matches!(act, Act::Heal { remedy: Remedy::Leave { stuck: true, .. }, .. }))
    };
    seen.now += heal::REMOVAL_TIMEOUT;
    heal_of(&mut seen).since.deleting = [("u".to_owned(), seen.now)].into();
    assert!(!stuck(&seen));
    heal_of(&mut seen).since.deleting = [("u".to_owned(), seen.now - heal::REMOVAL_TIMEOUT)].into();
    assert!(stuck(&seen));
}

#[test]
fn a_member_that_was_just_added_keeps_its_data_whatever_k3s_says_meanwhile() {
    let ours = settings(&[]);
    let (mut seen, certificate) = stopped_server(&ours);
    std::sync::Arc::make_mut(&mut seen.record).data =
        Data::Joining { role: Role::Server, cluster: certificate.cluster_id.clone() };
    seen.k3s.faults = vec![crate::k3s::K3sFault::Logged(Rule::K3sNotAMember, "not a member".into())];
    // The list was fetched just before the member was added.
    seen.members = Known::Yes(vec![listed(2, 2), listed(3, 3)]);
    let second = Duration::from_secs(1);
    for (age, gives_up) in [(None, false), (Some(0), false), (Some(9), false), (Some(10), true)] {
        seen.watch.removal_reported_since = age.map(|age| seen.now - age * second);
        let plan = decide(&seen, &ours);
        assert_eq!(discards(&plan), gives_up, "{age:?}: {:?}", plan.why);
        assert!(gives_up || rule(&plan) == "removal-unverified", "{age:?}: {:?}", plan.why);
    }
    // A member that was added but has no name yet is recognised by its address.
    let nameless = |place| MemberSeen { node: String::new(), ..listed(1, place) };
    for (place, gives_up) in [(1, false), (9, true)] {
        seen.members = Known::Yes(vec![listed(2, 2), listed(3, 3), nameless(place)]);
        assert_eq!(discards(&decide(&seen, &ours)), gives_up, "{place}");
    }
}

#[test]
fn a_removed_member_joins_anew_only_on_the_word_of_a_server_that_serves() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    heal_of(&mut seen).own.tombstone = Known::Yes(());
    // No server was asked yet.
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "removal-unverified");
    assert!(matches!(plan.acts[..], [Act::AskMembers { .. }]), "{:?}", plan.acts);
    // A list proves nothing if it has no voters, or lists this member at its current address.
    for members in [vec![], vec![listed(1, 1), listed(2, 2)]] {
        seen.members = Known::Yes(members);
        assert!(!discards(&decide(&seen, &ours)));
    }
    seen.members = Known::Absent;
    assert!(!discards(&decide(&seen, &ours)));
    seen.members = Known::Yes(vec![listed(2, 2), listed(3, 3)]);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "rejoining");
    assert!(discards(&plan));
    // No server serves, so there is no report.
    for peer in view(&mut seen).peers.values_mut() {
        peer.claim_mut().api = Some(false);
    }
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), discards(&plan)), ("removal-unverified", false));
    // A voting member is not removed, regardless of any file.
    for peer in view(&mut seen).peers.values_mut() {
        peer.claim_mut().api = Some(true);
    }
    assert!(discards(&decide(&seen, &ours)));
    seen.k3s.voter = Known::Yes(true);
    assert!(!discards(&decide(&seen, &ours)));
}

#[test]
fn a_member_that_does_not_vote_asks_whether_it_is_one() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    (seen.k3s.server_unit, seen.k3s.voter) = (Known::Yes(UnitSeen::Starting), Known::Yes(false));
    let asks =
        |seen: &Observed| decide(seen, &ours).acts.iter().any(|act| matches!(act, Act::AskMembers { .. }));
    let ago = |seen: &Observed, seconds| Some(seen.now - Duration::from_secs(seconds));
    // A start is given time, regardless of a list that is older than the start.
    let without = Known::Yes(vec![listed(2, 2), listed(3, 3)]);
    seen.watch.voteless_since = ago(&seen, 29);
    seen.members = without.clone();
    assert!(!discards(&decide(&seen, &ours)) && !asks(&seen));
    seen.watch.voteless_since = ago(&seen, 30);
    seen.members = Known::unknown("members", "not asked");
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "k3s-starting", "it goes on as a member");
    assert!(asks(&seen));
    seen.members = Known::Yes(vec![listed(1, 1), listed(2, 2), listed(3, 3)]);
    assert!(!discards(&decide(&seen, &ours)), "it is listed: it catches up");
    seen.members = without;
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), discards(&plan)), ("rejoining", true));
    // A joining machine may have been removed before it ever served. While no server serves, there is none to
    // ask.
    let mut joins = seen.clone();
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    record(&mut joins).data = Data::Joining { role: Role::Server, cluster };
    assert!(discards(&decide(&joins, &ours)));
    joins.watch.voteless_since = None;
    assert!(!discards(&decide(&joins, &ours)), "its etcd has not run");
    for peer in view(&mut seen).peers.values_mut() {
        peer.claim_mut().api = Some(false);
    }
    assert!(!discards(&decide(&seen, &ours)) && !asks(&seen));
}

#[test]
fn a_machine_whose_address_changed_joins_anew() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    seen.k3s.faults = vec![crate::k3s::K3sFault::Logged(Rule::K3sNotAMember, "not a member".into())];
    seen.members = Known::Yes(vec![listed(1, 99), listed(2, 2), listed(3, 3)]);
    // A copied disk looks the same, so the old address is probed first.
    let plan = decide(&seen, &ours);
    assert!(!discards(&plan) && plan.acts.contains(&Act::Check { address: address(99) }), "{plan:?}");
    let ca = seen.record.certificate.as_ref().unwrap().ca_hash.clone();
    seen.ca_checks.insert(address(99), Known::Yes(ca));
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), discards(&plan)), ("identity-cloned", false));
    seen.ca_checks.insert(address(99), Known::unknown("node1", "timed out"));
    let plan = decide(&seen, &ours);
    assert!(discards(&plan), "{plan:?}");
    assert!(plan.why[0].detail.contains("10.0.0.99"), "{:?}", plan.why);
    // The server that listed the members may have stopped since.
    let plan = decide(&Observed { members_are_fresh: false, ..seen.clone() }, &ours);
    assert!(!discards(&plan) && matches!(plan.acts[..], [Act::AskMembers { .. }]), "{plan:?}");
    // Another server of the cluster has the address now.
    seen.members = Known::Yes(vec![listed(1, 2), listed(2, 2), listed(3, 3)]);
    assert!(discards(&decide(&seen, &ours)));
}

#[test]
fn a_server_without_its_log_or_its_address_needs_no_word_of_k3s() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    assert!(!discards(&decide(&seen, &ours)));
    // k3s has created new certificates on an empty disk, so some data exists.
    heal_of(&mut seen).own.wal = Known::Absent;
    assert!(discards(&decide(&seen, &ours)));
    // While no server serves, none can admit it, and the disk may be mounted late.
    let mut alone = seen.clone();
    for n in [2, 3] {
        view(&mut alone).peers.get_mut(&id(n)).unwrap().claim_mut().voter = Some(false);
    }
    assert_eq!(rule(&decide(&alone, &ours)), "data-missing");
    heal_of(&mut seen).own.wal = Known::unknown("etcd's log", "unread");
    assert!(!discards(&decide(&seen, &ours)));
    heal_of(&mut seen).own.wal = Known::Yes(());
    record(&mut seen).voters.insert("node1".into(), address(99));
    assert_eq!(rule(&decide(&seen, &ours)), "removal-unverified");
    seen.members = Known::Yes(vec![listed(1, 99), listed(2, 2), listed(3, 3)]);
    seen.ca_checks.insert(address(99), Known::Absent);
    assert!(discards(&decide(&seen, &ours)));
    // It votes over its outgoing connections, and another server is dead, so it is needed.
    (seen.k3s.voter, seen.k3s.api) = (Known::Yes(true), Known::Yes(false));
    assert!(discards(&decide(&seen, &ours)));
    view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
    assert!(!discards(&decide(&seen, &ours)));
}

#[test]
fn a_spare_looks_for_its_order_every_second_while_a_server_is_missing() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    seen.k3s.ready = Known::Yes(true);
    for n in 2..=4 {
        hears(&mut seen, server(n, &born, &ours), &ours);
    }
    assert_eq!(decide(&seen, &ours).wake.as_secs(), 5);
    hears(&mut seen, Claim { asks: Some(Ask::Leaving), ..server(4, &born, &ours) }, &ours);
    assert_eq!(decide(&seen, &ours).wake.as_secs(), 1);
    assert_eq!(decide(&seen, &settings(&[("MUSTER_ROLE", "agent")])).wake.as_secs(), 5, "it is no spare");
}

#[test]
fn an_ordered_agent_changes_its_role_and_stops_the_old_one_first() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    seen.k3s.ready = Known::Yes(true);
    assert_eq!(decide(&seen, &ours).phase, Phase::Serving);
    heal_of(&mut seen).own.order = Some(Order::Server);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "promoted");
    let next = *plan.commit.unwrap();
    assert!(matches!(next.data, Data::Joining { role: Role::Server, .. }));
    seen.record = next.into();
    let plan = decide(&seen, &ours);
    assert_eq!(plan.acts, [Act::Retire { role: Role::Agent }]);
    // A machine that must be an agent, or is unfit, stays one.
    let (mut stays, _) = (seen.clone(), ());
    record(&mut stays).data = Data::Member { role: Role::Agent, cluster: born.cluster_id.clone() };
    assert!(decide(&stays, &settings(&[("MUSTER_ROLE", "agent")])).commit.is_none());
    stays.host.blocks_server = vec![crate::decide::tests::unmet("memory")];
    assert_eq!(rule(&decide(&stays, &ours)), "host-unfit-for-server");
}

#[test]
fn who_finds_the_servers_complete_goes_back() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
    seen.members = Known::Yes((2..=4).map(|n| listed(n, n)).collect());
    assert!(!discards(&decide(&seen, &ours)), "a first server has its place");
    Arc::make_mut(record(&mut seen).certificate.as_mut().unwrap()).first_servers = vec![id(2)];
    view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().certificate =
        record(&mut seen).certificate.clone();
    assert!(discards(&decide(&seen, &ours)));

    let mut successor = seen.clone();
    let born = seen.record.certificate.clone().unwrap();
    let departure = Some(crate::gossip::Departure::Overdue);
    hears(&mut successor, Claim { departure, ..server(4, &born, &ours) }, &ours);
    assert!(!discards(&decide(&successor, &ours)), "a server departs");
    view(&mut successor).peers.get_mut(&id(4)).unwrap().live = false;
    assert!(!discards(&decide(&successor, &ours)), "the departing server has fallen silent");
    hears(&mut successor, Claim { name: "node4".into(), ..server(5, &born, &ours) }, &ours);
    assert!(discards(&decide(&successor, &ours)), "another server has taken its name");

    seen.k3s.server_data = Known::Yes(());
    assert!(!discards(&decide(&seen, &ours)), "with data it may be a member by now");
}

#[test]
fn leaving_needs_a_quorum_without_this_machine() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "leaving");
    assert!(matches!(&plan.acts[0], Act::Heal { remedy: Remedy::Leave { name, .. }, .. } if name == "node1"));
    let mut draining = seen.clone();
    heal_of(&mut draining).draining = Some("node1".into());
    let plan = decide(&draining, &ours);
    assert_eq!(rule(&plan), "leaving");
    assert!(!plan.acts.iter().any(|act| matches!(act, Act::Heal { .. })), "one drain is enough");
    // Another server leaves first.
    let mut beside = seen.clone();
    if let Known::Yes(nodes) = &mut heal_of(&mut beside).nodes {
        nodes[1].deleting = true;
    }
    let plan = decide(&beside, &ours);
    assert!(plan.why.iter().any(|why| why.rule == "leaving-waits"), "{:?}", plan.why);
    assert!(!plan.acts.iter().any(|act| matches!(act, Act::Heal { .. })));
    // Its own list does not prove that it is out; another server's list does.
    seen.k3s.members = Known::Yes(vec![listed(2, 2), listed(3, 3)]);
    assert!(!discards(&decide(&seen, &ours)));
    seen.members = Known::Yes(vec![listed(2, 2), listed(3, 3)]);
    assert!(discards(&decide(&seen, &ours)));
    seen.members_are_fresh = false;
    assert!(!discards(&decide(&seen, &ours)), "the list may be from before it joined");
    // Its ledger does not show yet that it votes.
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster };
    assert!(!discards(&decide(&seen, &ours)));
    // Another server is dead: two of three are live, and only one of two would be.
    let (mut seen, _) = healer(&ours);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
    let plan = decide(&seen, &ours);
    assert_eq!(plan.phase, Phase::Serving);
    assert!(plan.why.iter().any(|why| why.rule == "leave-refused"), "{:?}", plan.why);
    assert!(!plan.acts.iter().any(|act| matches!(act, Act::Heal { .. })));
    // No server serves any more. That is reported first, and k3s is started here.
    view(&mut seen).peers.values_mut().for_each(|peer| peer.live = false);
    seen.k3s.members = Known::unknown("members", "no answer");
    seen.members = Known::unknown("members", "not asked lately");
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) =
        (Known::Yes(false), Known::Yes(false), Known::Yes(false));
    seen.k3s.server_unit = Known::Yes(UnitSeen::Failed);
    record(&mut seen).voters = (1..=3).map(|n| (format!("node{n}"), address(n))).collect();
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "quorum-lost", "{:?}", plan.why);
    assert!(plan.why.iter().any(|why| why.rule == "leaving-waits"), "{:?}", plan.why);
    assert!(plan.acts.contains(&Act::Start { role: Role::Server }), "{:?}", plan.acts);
}

#[test]
fn an_agent_that_leaves_moves_its_pods_away_first() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    (seen.k3s.agent_unit, seen.k3s.agent_data) = (Known::Yes(UnitSeen::Active), Known::Yes(()));
    seen.k3s.ready = Known::Yes(true);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), plan.phase), ("leaving", Phase::Degraded));
    assert!(
        matches!(&plan.acts[..], [Act::Heal { remedy: Remedy::DrainSelf { name }, .. }] if name == "node1")
    );
    heal_of(&mut seen).draining = Some("node1".into());
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), plan.acts.len()), ("leaving", 0), "one drain is enough");
    let mut drained = seen.clone();
    let heal = heal_of(&mut drained);
    (heal.draining, heal.drained) = (None, Some("node1".into()));
    assert!(discards(&decide(&drained, &ours)));
    // The Kubernetes API does not answer: the agent retries for a while and then leaves.
    heal_of(&mut seen).draining = None;
    for (ready, asked, goes) in [
        (Known::unknown("this node's Node", "no answer"), None, false),
        (Known::unknown("this node's Node", "no answer"), Some(29), false),
        (Known::unknown("this node's Node", "no answer"), Some(30), true),
        // There is no Node, so there are no pods.
        (Known::Absent, None, true),
    ] {
        seen.k3s.ready = ready;
        seen.now = Instant::from_secs(500);
        heal_of(&mut seen).since.own_node_unreadable =
            asked.map(|asked| seen.now - Duration::from_secs(asked));
        let plan = decide(&seen, &ours);
        assert_eq!(discards(&plan), goes, "{asked:?}");
        if !goes {
            assert_eq!((rule(&plan), plan.acts.len()), ("leaving", 0), "{asked:?}");
        }
    }
}

#[test]
fn ages_begin_with_what_is_seen_and_an_unread_list_keeps_them() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    seen.k3s.members = Known::Yes(vec![listed(1, 1), listed(2, 2)]);
    let at = Instant::from_secs;
    let no_answer = || Known::unknown("this node's Node", "no answer");
    let nodes = seen.heal.nodes.clone();
    let unread = Known::unknown("the Nodes", "no answer");
    let mut watch = crate::decide::Since::default();
    // Inputs: seconds, Nodes, Ready. Expected: whether there are verdicts, since when there are too few
    // voters, and since when the own Node is unreadable.
    for (now, nodes, ready, judged, wrong_count, unheard) in [
        (1, &nodes, Known::Yes(true), true, Some(at(1)), None),
        (2, &unread, no_answer(), false, Some(at(1)), Some(at(2))),
        (3, &nodes, no_answer(), true, Some(at(1)), Some(at(2))),
        (4, &nodes, Known::Absent, true, Some(at(1)), None),
        (5, &nodes, no_answer(), true, Some(at(1)), Some(at(5))),
    ] {
        (seen.now, seen.k3s.ready) = (at(now), ready);
        let mut heal =
            HealSeen { nodes: nodes.clone(), requests: seen.heal.requests.clone(), ..HealSeen::default() };
        watch.update(&seen, &mut heal, 3, Duration::from_secs(60));
        assert_eq!(heal.server_verdicts.is_some(), judged, "{now}");
        assert_eq!(
            (heal.since.wrong_server_count, heal.since.own_node_unreadable),
            (wrong_count, unheard),
            "{now}"
        );
        assert_eq!(heal.since.verdicts["node2"].1, at(1), "{now}");
    }
    // No leave was requested.
    let mut heal = HealSeen::default();
    seen.now = at(6);
    watch.update(&seen, &mut heal, 3, Duration::from_secs(60));
    assert_eq!(heal.since.own_node_unreadable, None);
}

#[test]
fn a_machine_that_left_stays_out_until_that_is_taken_back() {
    let ours = settings(&[]);
    let (mut seen, _) = certified(&ours);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), plan.phase), ("left-cluster", Phase::Parked));
    heal_of(&mut seen).requests.leave = None;
    assert_ne!(rule(&decide(&seen, &ours)), "left-cluster");
}

#[test]
fn a_lost_quorum_names_who_is_missing() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
    seen.k3s.voter = Known::Yes(false);
    assert_ne!(rule(&decide(&seen, &ours)), "quorum-lost", "the others live");
    view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
    assert_ne!(rule(&decide(&seen, &ours)), "quorum-lost", "two of three are enough");
    view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
    let at = seen.now - std::time::Duration::from_secs(7);
    heal_of(&mut seen).since.silent.insert(id(2), at);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "quorum-lost");
    let detail = &plan.why[0].detail;
    for words in
        ["1 of 3", "2 needed", "node2 at 10.0.0.2, unreachable for 7 s", "node3 at 10.0.0.3, not seen"]
    {
        assert!(detail.contains(words), "{detail}");
    }
    assert!(
        plan.commit.is_none()
            && !plan.acts.iter().any(|act| matches!(act, Act::Heal { .. } | Act::Discard { .. }))
    );
    let mut starting = seen.clone();
    starting.watch.muster_started_at = starting.now - std::time::Duration::from_secs(2);
    assert_ne!(rule(&decide(&starting, &ours)), "quorum-lost", "it has had no time to hear them");
    // A machine that was reimaged under a voter's name does not count as that voter.
    let anew = Claim { name: "node3".into(), address: address(3), ..claim(7, &ours) };
    hears(&mut seen, anew, &ours);
    assert_eq!(rule(&decide(&seen, &ours)), "quorum-lost");
}

#[test]
fn a_voter_that_failed_before_it_was_listed_is_missed_too() {
    let ours = settings(&[]);
    let (mut seen, _) = stopped_server(&ours);
    record(&mut seen).voters.retain(|name, _| name == "node1");
    seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
    seen.k3s.voter = Known::Yes(false);
    view(&mut seen).peers.remove(&id(3));
    view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
    let mut outcome = |silent, stalled, now| {
        let at = Instant::from_secs;
        heal_of(&mut seen).since.silent.insert(id(2), at(silent));
        (seen.watch.stalled_since, seen.now) = (Some(at(stalled)), at(now));
        rule(&decide(&seen, &ours)) == "quorum-lost"
    };
    assert!(outcome(1_005, 1_000, 1_060));
    assert!(!outcome(1_005, 1_000, 1_030), "it may only be starting");
    assert!(!outcome(500, 1_000, 1_060), "it has voted without that server");
}

#[test]
fn a_recovery_counts_the_same_voters_as_the_report_of_a_lost_quorum() {
    use crate::decide::recover::{lost::NotLost, preview_recovery};
    let at = Instant::from_secs;
    let ours = settings(&[]);
    let (mut seen, born) = stopped_server(&ours);
    seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
    seen.k3s.voter = Known::Yes(false);
    (seen.watch.stalled_since, seen.now) = (Some(at(1_000)), at(1_060));

    // Server 4 got its vote, and failed together with server 3.
    hears(&mut seen, Claim { voter: Some(false), api: Some(false), ..server(2, &born, &ours) }, &ours);
    hears(&mut seen, server(4, &born, &ours), &ours);
    for n in [3, 4] {
        view(&mut seen).peers.get_mut(&id(n)).unwrap().live = false;
        heal_of(&mut seen).since.silent.insert(id(n), at(1_005));
    }

    assert!(heal::quorum_lost(&seen).unwrap().detail.starts_with("2 of 4 servers alive"));
    let outlook = preview_recovery(&seen).unwrap();
    assert_eq!(outlook.against, Some(NotLost::Unconfirmed(vec!["node3".into(), "node4".into()])));
    assert_eq!(outlook.against(&["node3".into(), "node4".into()].into(), false), None);
}

#[test]
fn two_clusters_under_one_certificate_freeze_both_sides() {
    let ours = settings(&[]);
    let (seen, born) = healer(&ours);
    let freezes = |plan: &Plan| plan.phase == Phase::Degraded && plan.acts.is_empty();
    let mut one = seen.clone();
    one.restart.certificate_secs_left = Known::Yes(86_400);
    let at = one.now - std::time::Duration::from_secs(29);
    heal_of(&mut one).since.unlisted_voters.insert("node3".into(), at);
    let plan = decide(&one, &ours);
    assert_eq!((plan.phase, rule(&plan)), (Phase::Serving, "serving"), "a moment may be a list that is late");
    let at = one.now - std::time::Duration::from_secs(30);
    heal_of(&mut one).since.unlisted_voters.insert("node3".into(), at);
    let plan = decide(&one, &ours);
    assert_eq!(rule(&plan), "members-split");
    assert!(freezes(&plan), "{plan:?}");
    // The other side may still list this server, so it learns of the split from this server's claim.
    let mut other = seen.clone();
    let peer_claim = Claim { why: "members-split".into(), ..server(3, &born, &ours) };
    hears(&mut other, peer_claim.clone(), &ours);
    let plan = decide(&other, &ours);
    assert_eq!(rule(&plan), "members-split-told");
    assert!(freezes(&plan), "{plan:?}");
    // A second-hand report is not passed on, and ends when its source does.
    hears(&mut other, Claim { why: "members-split-told".into(), counter: 9, ..peer_claim }, &ours);
    assert_eq!(rule(&decide(&other, &ours)), "serving");
}

#[test]
fn only_the_holder_of_the_lease_heals_and_only_while_it_holds_it() {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    // One of three servers is lost, and agent 4 could take its place.
    let agent = crate::gossip::Claim {
        role: Role::Agent,
        phase: Phase::Serving,
        ready: Some(true),
        certificate: Some(born.clone()),
        ..claim(4, &ours)
    };
    hears(&mut seen, agent, &ours);
    view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
    heal_of(&mut seen).reach.insert(address(3), Reach::Silent);
    if let Known::Yes(nodes) = &mut heal_of(&mut seen).nodes {
        nodes[2].ready = Known::Yes(NodeReady::NotReady);
    }
    heal_of(&mut seen).since.verdicts.insert("node3".into(), (heal::Verdict::Dead, Instant::ZERO));
    seen.now = Instant::from_secs(1_000);
    let heals = |seen: &Observed| {
        decide(seen, &ours)
            .acts
            .iter()
            .any(|act| matches!(act, Act::Heal { remedy: Remedy::RemoveMember { .. }, .. }))
    };
    let hold = |seen: &mut Observed, until: Option<u64>| {
        heal_of(seen).lease =
            Known::Yes(LeaseHolder { id: "x".into(), until: until.map(Instant::from_secs) });
    };
    hold(&mut seen, Some(1_001));
    assert!(heals(&seen));
    hold(&mut seen, Some(1_000));
    assert!(!heals(&seen), "its time is over");
    hold(&mut seen, None);
    assert!(!heals(&seen), "another one's");
    heal_of(&mut seen).lease = Known::unknown("the Lease", "no answer");
    assert!(!heals(&seen));
    hold(&mut seen, Some(1_001));
    let off = settings(&[("MUSTER_HEALING_MODE", "off")]);
    assert!(!decide(&seen, &off).acts.iter().any(|act| matches!(act, Act::Heal { .. })));
    // An unknown fact adds no step.
    seen.k3s.members = Known::unknown("the members", "no answer");
    assert!(!heals(&seen));
}

#[test]
fn the_voters_are_kept_for_the_day_without_a_quorum() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    assert!(decide(&seen, &ours).commit.is_none_or(|next| next.voters == seen.record.voters));
    seen.k3s.members = Known::Yes(vec![listed(1, 1), listed(2, 2), listed(5, 5)]);
    let next = decide(&seen, &ours).commit.unwrap();
    assert_eq!(next.voters.keys().collect::<Vec<_>>(), ["node1", "node2", "node5"]);
    seen.k3s.members =
        Known::Yes(vec![listed(1, 1), listed(3, 3), MemberSeen { learner: true, ..listed(4, 4) }]);
    let next = decide(&seen, &ours).commit.unwrap();
    assert_eq!(next.voters.keys().collect::<Vec<_>>(), ["node1", "node3"], "a learner is no voter");
    seen.k3s.members = Known::Yes(vec![listed(1, 1), listed(2, 2), listed(3, 3), listed(5, 5)]);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), plan.commit.as_ref().map(|next| next.voters.len())), ("leaving", Some(4)));
}
