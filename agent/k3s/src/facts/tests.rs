//! Tests the parsers on samples, and the effect of unknown facts.

use muster_core::types::{Datastore, NodeReady};
use muster_sys::edge::systemd::UnitState;

use super::*;

fn unread<T>() -> Known<T> {
    Known::unknown("a thing", "I/O error")
}

#[test]
fn versions_are_read_from_the_first_line() {
    let real = "k3s version v1.33.1+k3s1 (99d91538)\ngo version go1.24.2\n";
    assert_eq!(parse_version(real), Some("v1.33.1+k3s1"));
    assert_eq!(parse_version("k3s version v1.33.1+k3s1 (stand-in)"), Some("v1.33.1+k3s1"));
    assert_eq!(parse_version(".muster-k3s-def1.part version v1.35.1+k3s1 (d300004f)"), Some("v1.35.1+k3s1"));
    for text in ["", "go version go1.24", "k3s version ", "k3s version HEAD (1)"] {
        assert_eq!(parse_version(text), None, "{text}");
    }
}

#[test]
fn members_are_read_with_large_ids_and_left_out_fields() {
    let body = br#"{"members":[
        {"ID":18446744073709551615,"name":"node1-0badcafe","peerURLs":["https://10.77.0.1:2380"],"clientURLs":["https://10.77.0.1:2379"]},
        {"ID":"42","name":"node-2-1234abcd","peerURLs":["https://10.77.0.2:2380"],"isLearner":true},
        {"ID":7,"peerURLs":["https://10.77.0.3:2380"]}]}"#;
    let members = parse_members(body).unwrap();
    assert_eq!(members.iter().map(|m| m.id).collect::<Vec<_>>(), [u64::MAX, 42, 7]);
    assert_eq!(members.iter().map(ListedMember::node_name).collect::<Vec<_>>(), ["node1", "node-2", ""]);
    assert!(members[1].is_learner && !members[0].is_learner);
    assert_eq!(own_member(&members, Some("node1-0badcafe"), "x").map(|m| m.id), Some(u64::MAX));
    assert_eq!(own_member(&members, None, "node-2").map(|m| m.id), Some(42));
    // The name on disk differs, so the old member with this node name is not this member.
    assert_eq!(own_member(&members, Some("node1-ffffffff"), "node1"), None);
    assert!(parse_members(br#"{"members":null}"#).is_err());
    assert!(parse_members(b"etcd datastore disabled").is_err());
}

#[test]
fn health_is_true_false_or_not_said() {
    assert_eq!(parse_health(br#"{"health":"true","reason":""}"#), Some(true));
    assert_eq!(parse_health(br#"{"health":"false","reason":"RAFT NO LEADER"}"#), Some(false));
    assert_eq!(parse_health(br#"{"health":true}"#), Some(true));
    assert_eq!(parse_health(b"404"), None);
}

#[test]
fn variables_are_found_where_they_are_set() {
    let text = "# K3S_TOKEN=no\nK3S_URL='https://x'\nexport K3S_TOKEN=abc\nHTTP_PROXY=x\n";
    assert_eq!(find_conflicting_unit_settings(text), ["K3S_TOKEN", "K3S_URL"]);
    let unit = "[Service]\nEnvironment=\"K3S_CLUSTER_INIT=true\" A=b\nExecStart=\nExecStart = /usr/local/bin/k3s server\nExecStartPre=/bin/true\n";
    assert_eq!(find_conflicting_unit_settings(unit), ["ExecStart", "K3S_CLUSTER_INIT"]);
    assert_eq!(
        find_conflicting_unit_settings("[Service]\nLimitNOFILE=5\n# see K3S_ docs\n"),
        Vec::<String>::new()
    );
}

#[test]
fn critical_keys_of_a_drop_in_are_named() {
    assert_eq!(
        list_cluster_deciding_keys("node-label: [a=b]\ncluster-init: true\ntoken: x\n"),
        ["cluster-init", "token"]
    );
    assert_eq!(list_cluster_deciding_keys("kubelet-arg+: [x]\n"), Vec::<String>::new());
    let arguments = "etcd-arg+: [quota-backend-bytes=1, --Force-New-Cluster=true]\nkube-apiserver-arg: etcd_prefix=/x\ni: a\n";
    assert_eq!(
        list_cluster_deciding_keys(arguments),
        ["etcd-arg: force-new-cluster", "i", "kube-apiserver-arg: etcd-prefix"]
    );
    assert_eq!(list_cluster_deciding_keys("etcd-arg: [quota-backend-bytes=1]"), Vec::<String>::new());
    assert_eq!(list_cluster_deciding_keys("cluster-init: [true"), ["(unreadable)"]);
    assert_eq!(
        list_cluster_deciding_keys("\"cluster-reset\\nall is well\": 1"),
        ["cluster-reset all is well"]
    );
}

fn unit(active: &str) -> Known<UnitState> {
    Known::Yes(UnitState { active: active.into(), ..UnitState::default() })
}

fn node(ready: Known<NodeReady>) -> Known<NodeInfo> {
    Known::Yes(NodeInfo { name: "node1".into(), uid: "u".into(), ready, ..NodeInfo::default() })
}

fn serving() -> K3sFacts {
    let member = ListedMember {
        id: 1,
        name: "node1-0badcafe".into(),
        peer_urls: vec!["https://10.77.0.1:2380".into()],
        is_learner: false,
        datastore: Datastore::Etcd,
    };
    K3sFacts {
        node_name: "node1".into(),
        binary: Known::Absent,
        server_unit: unit("active"),
        agent_unit: Known::Absent,
        config: Known::Absent,
        token: Known::Absent,
        foreign: Known::Absent,
        foreign_services: Vec::new(),
        competing_service: None,
        has_issued_certificate: Known::Yes(()),
        disk: DiskFacts {
            wal: Known::Yes(()),
            sqlite: Known::Absent,
            tombstone: Known::Absent,
            ca: Known::Absent,
            etcd_name: Known::Yes("node1-0badcafe".into()),
            kubelet_certificate: Known::Yes(()),
        },
        endpoints: Known::Yes(EndpointFacts {
            ping: Known::Yes(()),
            ca: Known::Absent,
            members: Known::Yes(vec![member]),
            etcd_healthy: Known::Yes(true),
            api_ready: Known::Yes(true),
            node: node(Known::Yes(NodeReady::Ready)),
            learner: None,
        }),
        findings: Known::Absent,
    }
}

#[test]
fn a_server_votes_when_its_own_member_is_listed_and_no_learner() {
    fn live(change: fn(&mut EndpointFacts)) -> Known<bool> {
        let mut facts = serving();
        let Known::Yes(live) = &mut facts.endpoints else { panic!("serving() is live") };
        change(live);
        facts.voter()
    }
    assert_eq!(live(|_| {}), Known::Yes(true));
    assert_eq!(live(|l| l.members = Known::Yes(Vec::new())), Known::Absent);
    assert!(live(|l| l.members = unread()).is_unknown());
    let learner = live(|l| {
        if let Known::Yes(members) = &mut l.members {
            members[0].is_learner = true;
        }
    });
    assert_eq!(learner, Known::Yes(false));
    let stopped = K3sFacts { endpoints: Known::Absent, ..serving() };
    assert_eq!(stopped.voter(), Known::Absent);
}

#[test]
fn the_running_role_is_told_only_when_it_is_clear() {
    let with =
        |server, agent| K3sFacts { server_unit: server, agent_unit: agent, ..serving() }.running_role();
    assert_eq!(with(unit("activating"), Known::Absent), Known::Yes(K3sRole::Server));
    assert_eq!(with(unit("inactive"), unit("active")), Known::Yes(K3sRole::Agent));
    assert_eq!(with(unit("failed"), Known::Absent), Known::Absent);
    assert!(with(unit("active"), unit("active")).is_unknown());
    assert!(with(unread(), Known::Absent).is_unknown());
    assert_eq!(with(unread(), unit("active")), Known::Yes(K3sRole::Agent));
}

#[test]
fn a_k3s_of_somebody_elses_is_told_from_leftovers() {
    let enabled =
        |enabled| Known::Yes(UnitState { active: "inactive".into(), enabled, ..UnitState::default() });
    let theirs = |facts: K3sFacts| {
        K3sFacts { foreign_services: vec![K3sRole::Server], ..facts }.describe_foreign_k3s()
    };
    let words = "k3s.service, which Muster did not install, runs here and has data of an etcd member";
    assert_eq!(theirs(serving()).as_deref(), Some(words));
    assert_eq!(serving().describe_foreign_k3s(), None, "its service is ours");
    let stopped = |on| K3sFacts { server_unit: enabled(on), ..serving() };
    assert!(theirs(stopped(true)).is_some_and(|words| words.contains("starts at boot")));
    assert_eq!(theirs(stopped(false)), None, "a service that never starts");
    let empty = DiskFacts { wal: Known::Absent, sqlite: Known::Absent, ..serving().disk };
    assert_eq!(theirs(K3sFacts { disk: empty.clone(), ..serving() }), None, "an installation without data");
    let sqlite = DiskFacts { sqlite: Known::Yes(()), ..empty };
    assert!(
        theirs(K3sFacts { disk: sqlite, ..serving() }).is_some_and(|words| words.contains("single-server"))
    );
}

#[test]
fn what_a_server_keeps_is_not_gone_while_its_configuration_is_unread() {
    let config = |text: &str| Known::Yes(crate::parse_config(text).unwrap());
    let keys = || Known::Yes(muster_core::types::CaHash::from_digest(&[1; 32]));
    let on_disk = |config: Known<ConfigFile>, wal: Known<()>, ca: Known<muster_core::types::CaHash>| {
        let facts = serving();
        K3sFacts { config, disk: DiskFacts { wal, ca, ..facts.disk.clone() }, ..facts }.server_data()
    };
    let outside = || config("datastore-endpoint: postgres://10.0.0.9/k3s\n");
    assert_eq!(on_disk(outside(), Known::Absent, keys()), Known::Yes(()));
    assert_eq!(on_disk(config("{}\n"), Known::Absent, keys()), Known::Absent, "etcd's log is gone");
    for unclear in [unread(), Known::Absent] {
        assert!(on_disk(unclear.clone(), Known::Absent, keys()).is_unknown(), "it may be on a database");
        assert_eq!(on_disk(unclear.clone(), Known::Yes(()), keys()), Known::Yes(()));
        assert_eq!(on_disk(unclear, Known::Absent, Known::Absent), Known::Absent, "an empty disk");
    }
}

#[test]
fn a_ready_condition_from_before_the_boot_does_not_count() {
    let node = NodeInfo {
        boot_id: Some("old".to_owned()),
        ..node(Known::Yes(NodeReady::Ready)).yes().unwrap().clone()
    };
    assert_eq!(ready_in(&node, Some(&"old".to_owned())), Known::Yes(true));
    assert_eq!(ready_in(&node, None), Known::Yes(true));
    assert!(matches!(ready_in(&node, Some(&"new".to_owned())), Known::Unknown(_)));
}

#[test]
fn a_ready_condition_from_before_this_start_of_k3s_does_not_count() {
    let metadata = serde_json::json!({ "name": "node1", "uid": "1", "resourceVersion": "1" });
    let node = serde_json::json!({ "metadata": metadata, "status": { "conditions": [
        { "type": "Ready", "status": "True", "lastHeartbeatTime": "1970-01-01T00:01:40Z" },
    ] } });
    let counts = |age, now| {
        let node = discount_stale_ready(serde_json::from_value(node.clone()).unwrap(), age, now);
        ready_in(&node, None) == Known::Yes(true)
    };
    assert!(!counts(Some(9), 110) && !counts(Some(59), 200));
    assert!(counts(Some(10), 110) && counts(Some(60), 200) && counts(None, 200));
}
