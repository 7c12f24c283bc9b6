use super::*;
use crate::config::Settings;
use crate::database::Founder;
use crate::decide::K3sWanted;
use crate::decide::facts::UnitSeen;
use crate::decide::guard::{GuardFacts, Quorum, confirm_step};
use crate::decide::heal::NodeSeen;
use crate::decide::tests::{
    address, alone, certified, claim, decide, heal_of, hears, record, server, settings, view,
};
use crate::founding::testing::{ballot, id};
use crate::founding::{OpenRequest, Proposal};
use crate::gossip::Claim;
use crate::types::{CaHash, Datastore, MemberSeen, NodeReady, Rule};

fn database(keys: Keys, founder: Option<u8>) -> Known<DatabaseSeen> {
    Known::Yes(DatabaseSeen {
        keys,
        cluster: (keys == Keys::Saved).then(|| "uid-1".to_owned()),
        founder: founder.map(|n| Founder { node: id(n).as_str().to_owned(), name: format!("node{n}") }),
        backed_up_unix: None,
        faults: Vec::new(),
        release: "PostgreSQL 15.8".to_owned(),
        revision: 0,
        raised_revision: 0,
        encrypts_secrets: None,
        was_restored: false,
    })
}

fn lone() -> Settings {
    settings(&[("MUSTER_SERVERS", "1"), ("MUSTER_ROLE", "server")])
}

fn rule(plan: &Plan) -> &str {
    &plan.why[0].rule
}

/// Runs the votes of a single machine until it must start k3s or waits for the database.
fn nominated(seen: &mut Observed, ours: &Settings) -> Plan {
    record(seen).heard.insert(id(1));
    for _ in 0..10 {
        let plan = decide(seen, ours);
        let Some(next) = plan.commit.clone() else { return plan };
        seen.record = std::sync::Arc::new(*next);
    }
    panic!("{:?}", decide(seen, ours).why);
}

#[test]
fn one_machine_alone_starts_k3s_before_the_keys_are_saved() {
    let ours = lone();
    let starts = |database: Known<DatabaseSeen>| {
        let mut seen = alone(&ours);
        seen.database = self::database(Keys::None, None);
        let _ = nominated(&mut seen, &ours);
        seen.database = database;
        let plan = nominated(&mut seen, &ours);
        let starts = plan.acts.iter().any(|act| matches!(act, Act::Start { .. }));
        (starts, rule(&plan).to_owned(), plan.acts.contains(&Act::HoldDatabase { instead: None }))
    };
    let waits = |rule: &str| (false, rule.to_owned(), false);
    assert_eq!(
        starts(database(Keys::None, None)),
        (false, "datastore-founder".into(), true),
        "it asks first"
    );
    assert_eq!(starts(database(Keys::Begun, None)), (false, "datastore-founder".into(), true));
    assert!(starts(database(Keys::None, Some(1))).0, "the place is its own");
    assert!(starts(database(Keys::Begun, Some(1))).0, "and it goes on after a power cut");
    assert!(starts(database(Keys::Saved, Some(2))).0, "whoever has the token continues a saved cluster");
    assert_eq!(starts(database(Keys::None, Some(2))), waits("datastore-founder"));
    assert_eq!(starts(database(Keys::Begun, Some(2))), waits("datastore-founder"));
    assert_eq!(starts(database(Keys::Foreign, None)), waits("datastore-other-token"));
    assert_eq!(starts(Known::unknown("the database", "no route to host")), waits("datastore-silent"));
    assert!(starts(Known::Absent).0, "k3s's own etcd asks nobody");
    for fault in [
        Fault::Pooled,
        Fault::Collation("en_US".into()),
        Fault::Rights("no".into()),
        Fault::NameDiffersInCase("K3s".into()),
    ] {
        let mut seen = database(Keys::None, Some(1)).yes().cloned().unwrap();
        seen.faults = vec![fault];
        assert_eq!(starts(Known::Yes(seen)), waits("datastore-unfit"));
    }
}

#[test]
fn a_silent_founder_is_replaced_only_by_an_operators_word() {
    let ours = lone();
    let mut seen = alone(&ours);
    seen.database = database(Keys::Begun, Some(2));
    let plan = nominated(&mut seen, &ours);
    assert!(plan.why[0].next.contains("muster founding open --yes"), "{:?}", plan.why);
    seen.permission.open_request = Some(OpenRequest {
        era: 1,
        until_ms: u64::MAX,
        reason: "node2 was deleted".into(),
        restores: None,
        replaces: None,
        is_copy: false,
        is_alone: false,
    });
    let takes = Act::HoldDatabase { instead: Some(id(2).as_str().to_owned()) };
    assert!(decide(&seen, &ours).acts.contains(&takes));
    // A live machine is never replaced: its k3s may save its keys at any moment.
    hears(&mut seen, claim(2, &ours), &ours);
    assert!(!decide(&seen, &ours).acts.contains(&takes));
}

#[test]
fn who_was_overtaken_leaves_the_database_to_the_next_with_its_k3s_stopped_first() {
    let ours = lone();
    let mut seen = alone(&ours);
    seen.database = database(Keys::Begun, Some(1));
    record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: None };
    let next = decide(&seen, &ours).commit.unwrap();
    assert!(matches!(next.data, Data::Discarding { .. }));
    seen.record = std::sync::Arc::new(*next);
    assert!(!decide(&seen, &ours).acts.contains(&Act::FreeDatabase), "k3s may still run");
    record(&mut seen).data = Data::None;
    assert_eq!(decide(&seen, &ours).acts, [Act::FreeDatabase]);
    // A machine keeps its right while it is nominated, or once its cluster is saved.
    record(&mut seen).proposal = Some(Proposal { ballot: ballot(1, 1), certificate: None });
    assert!(release_founding_right(&seen).is_none());
    record(&mut seen).proposal = None;
    seen.database = database(Keys::Saved, Some(1));
    assert!(release_founding_right(&seen).is_none());
}

#[test]
fn a_cluster_is_proposed_only_when_the_database_keeps_it() {
    let ours = lone();
    let mut seen = alone(&ours);
    record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: None };
    record(&mut seen).proposal = Some(Proposal { ballot: ballot(1, 1), certificate: None });
    record(&mut seen).heard.insert(id(1));
    record(&mut seen).register.promised = Some(ballot(1, 1));
    let ca = CaHash::from_digest(&[7; 32]);
    (seen.k3s.disk_ca, seen.k3s.served_ca) = (Known::Yes(ca.clone()), Known::Yes(ca));
    (seen.k3s.voter, seen.k3s.api) = (Known::Yes(true), Known::Yes(true));
    for (now, proposes) in [
        (database(Keys::Begun, Some(1)), false),
        (Known::unknown("the database", "silent"), false),
        (database(Keys::Saved, Some(1)), true),
    ] {
        seen.database = now;
        let plan = decide(&seen, &ours);
        if seen.database.is_unknown() {
            seen.k3s.api = Known::Yes(false);
            assert_eq!(rule(&decide(&seen, &ours)), "datastore-silent");
            seen.k3s.api = Known::Yes(true);
        }
        let next = plan.commit;
        let proposed = next.and_then(|next| next.proposal.and_then(|proposal| proposal.certificate));
        assert_eq!(proposed.is_some(), proposes, "{:?}", seen.database);
    }
}

/// Node 1, a server of the cluster with `uid-1`.
fn member(ours: &Settings, running: bool) -> Observed {
    let (mut seen, born) = certified(ours);
    let born = std::sync::Arc::new(crate::founding::Certificate {
        cluster_id: cluster_of("uid-1"),
        ..(*born).clone()
    });
    record(&mut seen).certificate = Some(born.clone());
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    seen.k3s.disk_ca = Known::Yes(born.ca_hash.clone());
    (seen.k3s.server_data, heal_of(&mut seen).own.wal) = (Known::Yes(()), Known::Yes(()));
    if running {
        seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
        (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) =
            (Known::Yes(true), Known::Yes(true), Known::Yes(true));
    }
    let peer = Claim { certificate: Some(born), address: address(2), ..claim(2, ours) };
    hears(&mut seen, peer, ours);
    seen
}

#[test]
fn k3s_is_stopped_where_the_database_is_known_to_hold_another_cluster_and_never_because_it_is_silent() {
    let ours = settings(&[]);
    let other = |uid: Option<&str>, keys| {
        let mut seen = database(keys, None).yes().cloned().unwrap();
        seen.cluster = uid.map(str::to_owned);
        Known::Yes(seen)
    };
    let unseen = || {
        let mut seen = database(Keys::None, None).yes().cloned().unwrap();
        seen.faults = vec![Fault::Rights("no".to_owned())];
        Known::Yes(seen)
    };
    for (what, now, rule_there, halts) in [
        ("its own", other(Some("uid-1"), Keys::Saved), "serving", false),
        ("emptied", other(None, Keys::None), "datastore-replaced", true),
        (
            "emptied and begun anew under the same CA",
            other(Some("uid-2"), Keys::Saved),
            "datastore-replaced",
            true,
        ),
        ("the namespace alone is gone", other(None, Keys::Saved), "datastore-replaced", true),
        ("its token was changed", other(Some("uid-1"), Keys::Foreign), "serving", false),
        ("silent", Known::unknown("the database", "silent"), "serving", false),
        ("its user may not look", unseen(), "serving", false),
    ] {
        let mut seen = member(&ours, true);
        seen.database = now.clone();
        let plan = decide(&seen, &ours);
        assert_eq!((rule(&plan), plan.acts.contains(&Act::Halt)), (rule_there, halts), "{what}");
        let allowed = confirm_step(&Act::Halt, &seen.record, &GuardFacts::new(&seen)).is_ok();
        assert_eq!(allowed, halts, "{what}");

        let mut down = member(&ours, false);
        down.database = now.clone();
        let plan = decide(&down, &ours);
        let starts = plan.acts.contains(&Act::Start { role: Role::Server });
        let right = now.yes().is_some_and(|now| now.cluster.as_deref() == Some("uid-1"));
        assert_eq!(starts, right, "{what}: {:?}", plan.why);
    }
}

#[test]
fn a_nominee_whose_cluster_another_one_founded_is_a_server_of_it() {
    let ours = settings(&[]);
    let mut seen = member(&ours, true);
    seen.database = database(Keys::Saved, Some(2));
    record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: None };
    let next = decide(&seen, &ours).commit.unwrap();
    assert!(matches!(next.data, Data::Joining { role: Role::Server, .. }), "{:?}", next.data);
    assert!(matches!(K3sWanted::Provisional.role(), Role::Server));
}

#[test]
fn a_new_server_takes_its_name_from_a_silent_kubelet_where_nobody_votes() {
    let ours = settings(&[]);
    let mut seen = member(&ours, true);
    seen.database = database(Keys::Saved, None);
    seen.k3s.ready = Known::Absent;
    seen.k3s.faults = vec![crate::k3s::K3sFault::Logged(Rule::NameHeld, "Node password rejected".into())];
    let takes = |plan: &Plan| plan.acts.iter().find(|act| matches!(act, Act::RemoveNode { .. })).cloned();
    let step = takes(&decide(&seen, &ours)).unwrap();
    let server_on = |datastore| Quorum {
        members: vec![MemberSeen {
            node: "node1".into(),
            learner: false,
            address: Some(address(1)),
            datastore,
        }],
        alive: ["node1".to_owned()].into(),
    };
    let node = |ready| NodeSeen { ready: Known::Yes(ready), ..crate::decide::heal::tests::node(1) };
    let silent = || node(NodeReady::Unheard("Unknown".into()));
    for (what, quorum, node, allowed) in [
        ("silent", server_on(Datastore::Database), Known::Yes(silent()), true),
        ("gone, and its password stays", server_on(Datastore::Database), Known::Absent, true),
        ("it speaks", server_on(Datastore::Database), Known::Yes(node(NodeReady::Ready)), false),
        ("not asked", server_on(Datastore::Database), Known::unknown("the Node", "no answer"), false),
        ("an etcd member goes with it", server_on(Datastore::Etcd), Known::Yes(silent()), false),
    ] {
        let facts = GuardFacts { quorum: Known::Yes(quorum), node, ..GuardFacts::new(&seen) };
        assert_eq!(confirm_step(&step, &seen.record, &facts).is_ok(), allowed, "{what}");
    }
    seen.database = Known::Absent;
    assert!(takes(&decide(&seen, &ours)).is_none());
}

/// Node 1 without a role, in a cluster of node 2 that has these other live and silent servers.
fn newcomer(ours: &Settings, live: &[u8], silent: &[u8]) -> Observed {
    let (mut seen, born) = certified(ours);
    let first_servers = vec![id(2), id(3), id(4)];
    let born = std::sync::Arc::new(crate::founding::Certificate {
        cluster_id: cluster_of("uid-1"),
        first_servers,
        ..(*born).clone()
    });
    record(&mut seen).certificate = Some(born.clone());
    view(&mut seen).peers.clear();
    for n in live.iter().chain(silent) {
        hears(&mut seen, server(*n, &born, ours), ours);
        view(&mut seen).peers.get_mut(&id(*n)).unwrap().live = live.contains(n);
    }
    seen.database = database(Keys::Saved, Some(2));
    complete_observation(&mut seen);
    seen
}

#[test]
fn a_server_that_may_only_be_rebooting_keeps_its_place() {
    let ours = settings(&[]);
    for (what, live, silent, expected) in [
        ("one reboots", &[2, 3][..], &[4][..], (Role::Agent, "place-kept")),
        ("two reboot", &[2], &[3, 4], (Role::Agent, "place-kept")),
        ("one was never there", &[2, 3], &[], (Role::Server, "server-vacancy")),
        ("one reboots, and one was never there", &[2], &[4], (Role::Server, "server-vacancy")),
        // No server could promote it later.
        ("none is ready", &[], &[2, 3, 4], (Role::Server, "server-vacancy")),
    ] {
        let plan = decide(&newcomer(&ours, live, silent), &ours);
        let Some(Data::Joining { role, .. }) = plan.commit.as_ref().map(|next| &next.data) else {
            panic!("{what}: {:?}", plan.why)
        };
        assert_eq!((*role, rule(&plan)), expected, "{what}");
    }
    let next = |ours: &Settings| decide(&newcomer(ours, &[2, 3], &[4]), ours).why[0].next.clone();
    assert!(next(&ours).contains("becomes a server when"));
    assert!(next(&settings(&[("MUSTER_HEALING_MODE", "off")])).contains("stays one"), "nobody promotes it");
    let mut seen = newcomer(&ours, &[2, 3], &[4]);
    seen.node.name = "node4".to_owned();
    assert_eq!(rule(&decide(&seen, &ours)), "server-vacancy", "it is that very machine, imaged anew");
}

#[test]
fn a_server_starts_from_the_database_where_no_other_one_serves() {
    let ours = settings(&[]);
    let mut seen = newcomer(&ours, &[], &[2, 3, 4]);
    let born = seen.record.certificate.clone().unwrap();
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
    let starts = |seen: &Observed| {
        let plan = decide(seen, &ours);
        plan.acts.contains(&Act::Start { role: Role::Server })
    };
    assert!(starts(&seen));
    seen.database = Known::unknown("the database", "silent");
    assert!(!starts(&seen));
    seen.database = Known::Absent;
    assert!(!starts(&seen), "etcd is on the others' disks");
}

#[test]
fn a_server_whose_place_was_filled_becomes_an_agent() {
    let ours = settings(&[]);
    let with = |others: &[u8], nodeless: u64| {
        let mut seen = member(&ours, true);
        let born = seen.record.certificate.clone().unwrap();
        for n in others {
            hears(&mut seen, server(*n, &born, &ours), &ours);
        }
        (seen.k3s.voter, seen.k3s.ready) = (Known::Absent, Known::Absent);
        heal_of(&mut seen).since.nodeless = Some(seen.now - std::time::Duration::from_secs(nodeless));
        let with_node = |n: &u8| MemberSeen {
            node: format!("node{n}"),
            learner: false,
            address: Some(address(*n)),
            datastore: Datastore::Database,
        };
        seen.k3s.members = Known::Yes(others.iter().map(with_node).collect());
        seen.database = database(Keys::Saved, None);
        seen
    };
    let gives_up = |seen: &Observed| {
        let next = decide(seen, &ours).commit;
        next.is_some_and(|next| matches!(next.data, Data::Discarding { .. }))
    };
    assert!(gives_up(&with(&[2, 3, 4], 5)));
    assert!(!gives_up(&with(&[2, 3, 4], 0)), "its Node may be on its way");
    assert!(!gives_up(&with(&[2, 3], 5)), "it is needed: its k3s registers it again");
    let mut unread = with(&[2, 3, 4], 5);
    unread.k3s.members = Known::unknown("the Nodes", "refused");
    assert!(!gives_up(&unread), "k3s is only starting, perhaps");
    let mut replaced = with(&[2, 3, 4], 5);
    replaced.k3s.members = Known::Yes(replaced.k3s.members.yes().unwrap()[..2].to_vec());
    assert!(!gives_up(&replaced), "node4 has no Node either: one of the two is needed");
    let mut etcd = with(&[2, 3, 4], 5);
    etcd.database = Known::Absent;
    assert!(!gives_up(&etcd));
}

#[test]
fn a_server_that_leaves_moves_its_pods_first() {
    let ours = settings(&[]);
    let mut seen = member(&ours, true);
    let born = seen.record.certificate.clone().unwrap();
    hears(&mut seen, server(2, &born, &ours), &ours);
    seen.database = database(Keys::Saved, None);
    complete_observation(&mut seen);
    let node = |n: u8| MemberSeen {
        node: format!("node{n}"),
        learner: false,
        address: Some(address(n)),
        datastore: Datastore::Database,
    };
    seen.k3s.members = Known::Yes(vec![node(1), node(2)]);
    heal_of(&mut seen).requests.leave = Some(crate::decide::heal::LeaveRequest::new("told"));
    let plan = decide(&seen, &ours);
    assert!(plan.commit.is_none() && plan.acts.iter().any(|act| matches!(act, Act::Heal { .. })), "{plan:?}");
    seen.k3s.members = Known::Yes(vec![node(2)]);
    let next = decide(&seen, &ours).commit.unwrap();
    assert!(matches!(next.data, Data::Discarding { .. }));
}

#[test]
fn a_server_without_a_node_is_no_second_cluster_where_all_read_the_same_nodes() {
    let ours = settings(&[]);
    let mut seen = member(&ours, true);
    let born = seen.record.certificate.clone().unwrap();
    hears(&mut seen, server(2, &born, &ours), &ours);
    for (datastore, strange) in [(Datastore::Database, false), (Datastore::Etcd, true)] {
        let node1 = MemberSeen { node: "node1".into(), learner: false, address: Some(address(1)), datastore };
        let members = [node1];
        let own = crate::decide::heal::OwnServer { id: &seen.node.id, name: &seen.node.name };
        let judged = crate::decide::heal::judge(own, &members, &seen.peers.peers, &seen.heal);
        let found = judged.iter().any(|one| one.verdict == crate::decide::heal::Verdict::Stranger);
        assert_eq!(found, strange, "{judged:?}");
        let strangers =
            crate::decide::heal::list_unlisted_voters(&members, &seen.peers.peers, &born.cluster_id, 0)
                .count();
        assert_eq!(strangers > 0, strange);
    }
}

#[test]
fn an_old_server_that_returns_is_no_second_cluster() {
    let ours = settings(&[]);
    let mut seen = member(&ours, true);
    seen.database = database(Keys::Saved, Some(1));
    let born = seen.record.certificate.clone().unwrap();
    let anew =
        crate::founding::Certificate { founder: id(3), founder_name: "node3".into(), ..(*born).clone() };
    hears(&mut seen, server(3, &std::sync::Arc::new(anew.clone()), &ours), &ours);
    assert_ne!(rule(&decide(&seen, &ours)), "two-clusters");
    let other = crate::founding::Certificate { cluster_id: cluster_of("uid-2"), ..anew };
    hears(&mut seen, server(3, &std::sync::Arc::new(other), &ours), &ours);
    assert_eq!(rule(&decide(&seen, &ours)), "two-clusters");
    let (mut etcd, born) = certified(&ours);
    let anew = crate::founding::Certificate { founder: id(3), ..(*born).clone() };
    hears(&mut etcd, server(3, &std::sync::Arc::new(anew), &ours), &ours);
    assert_eq!(rule(&decide(&etcd, &ours)), "two-clusters");
    // An agent's configuration need not mention the database.
    let works = settings(&[("MUSTER_ROLE", "agent")]);
    assert_ne!(rule(&decide(&etcd, &works)), "two-clusters");
}

#[test]
fn k3s_begins_anew_with_a_database_that_was_put_back() {
    let ours = settings(&[]);
    let restored = |restored| {
        let mut seen = database(Keys::Saved, None).yes().cloned().unwrap();
        seen.was_restored = restored;
        Known::Yes(seen)
    };
    let mut seen = member(&ours, true);
    seen.database = restored(true);
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), &*plan.acts), ("datastore-restored", &[Act::Halt][..]));
    assert!(confirm_step(&Act::Halt, &seen.record, &GuardFacts::new(&seen)).is_ok());
    // The revision is raised only while k3s is down.
    let mut down = member(&ours, false);
    down.database = restored(true);
    assert_eq!(decide(&down, &ours).acts, [Act::RaiseDatabase]);
    for is_down in [true, false] {
        let facts = GuardFacts { server_down: Known::Yes(is_down), ..GuardFacts::new(&down) };
        assert_eq!(confirm_step(&Act::RaiseDatabase, &down.record, &facts).is_ok(), is_down);
    }
    down.database = restored(false);
    assert!(decide(&down, &ours).acts.contains(&Act::Start { role: Role::Server }));
}

#[test]
fn what_a_database_server_does_to_k3s_is_said() {
    let ours = settings(&[]);
    for (fault, founds) in [
        (Fault::AutoIncrementStep(3), false),
        (Fault::Isolation, true),
        (Fault::Connections { takes: 30 }, true),
    ] {
        let with = |keys| {
            let mut seen = database(keys, None).yes().cloned().unwrap();
            seen.faults = vec![fault.clone()];
            Known::Yes(seen)
        };
        let mut seen = alone(&ours);
        seen.database = with(Keys::None);
        assert_eq!(find_start_blocker(&seen) == Some(Blocker::NoFounder), founds, "{fault:?}");
        // An existing cluster keeps running.
        let mut seen = member(&ours, true);
        seen.database = with(Keys::Saved);
        assert_eq!(find_start_blocker(&seen), None, "{fault:?}");
        assert_eq!(find_warning(&seen).unwrap().rule, "datastore-unfit", "{fault:?}");
    }
}

#[test]
fn a_database_that_is_gone_is_no_matter_of_rights_for_its_cluster() {
    let ours = settings(&[]);
    let mut seen = member(&ours, true);
    let gone = |fault: Fault| {
        let Known::Yes(found) = database(Keys::None, None) else { unreachable!() };
        Known::Yes(DatabaseSeen { faults: vec![fault], ..found })
    };
    for (fault, wanted) in [
        (Fault::Missing("create the database k3s".to_owned()), "datastore-replaced"),
        // A user without read permission finds nothing.
        (Fault::Rights("write to the table kine".to_owned()), "datastore-unfit"),
    ] {
        seen.database = gone(fault);
        seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
        assert_eq!(rule(&decide(&seen, &ours)), wanted);
    }
}
