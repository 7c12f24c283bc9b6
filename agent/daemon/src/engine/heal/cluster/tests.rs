//! The real engine of node 1 asks its guards' questions, and removes members and Nodes.

use std::time::Duration;

use muster_core::decide::heal::Reach;
use muster_core::decide::testing::{address, etcd_voter, peer};
use muster_core::founding::testing::{certificate, id};
use muster_core::ledger::Record;
use muster_core::types::labels::OUT_OF_SERVICE;
use muster_kube::drain::Drain;
use muster_sys::edge::http::HttpResponse;

use super::*;
use crate::engine::testing::{
    Bystander, Expected, Fault, Idle, Machine, Outside, Request, Story, Target, reply,
};

const NODES: &str = "/api/v1/nodes";
const PING: &str = "GET /ping";

/// Three servers, of which node 1 leads etcd.
struct Cluster {
    /// The `ActiveState` of this server's unit, or none if systemd does not answer.
    unit: Option<&'static str>,
    has_quorum: bool,
    learner: Option<u8>,
    /// The servers whose API is not ready.
    unready: Vec<u8>,
    members: Vec<u8>,
    leader: u8,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            unit: Some("active"),
            has_quorum: true,
            learner: None,
            unready: Vec::new(),
            members: vec![1, 2, 3],
            leader: 1,
        }
    }
}

impl Cluster {
    fn list_members(&self) -> Value {
        let describe = |number: &u8| {
            json!({
                "ID": number, "name": format!("node{number}-0123abcd"), "isLearner": self.learner == Some(*number),
                "peerURLs": [format!("https://{}:2380", address(*number))],
            })
        };
        json!({ "members": Vec::from_iter(self.members.iter().map(describe)) })
    }
}

impl Story for Cluster {
    type Driver = Bystander;
    const STEPS: &[Expected] = &[];

    fn list() -> Vec<Self> {
        Vec::new()
    }

    fn is_effect(call: &str) -> bool {
        call == PING
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        outside.write(outside.paths.data_dir.join("server/tls/server-ca.crt"), ca);
    }

    fn run_command(&mut self, _: &mut Outside, line: &str) -> Option<String> {
        let unit = self.unit.filter(|_| line.starts_with("systemctl show"))?;
        Some(format!("LoadState=loaded\nActiveState={unit}\n\nLoadState=not-found\n"))
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        // The last part of 127.0.0.1 is this server's number, too.
        let server: u8 = request.uri().host()?.rsplit('.').next()?.parse().ok()?;
        let body: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let read_id = |field: &str| body[field].as_str().unwrap().parse::<u8>().unwrap();

        Some(match request.uri().path() {
            "/ping" => reply(200, "pong"),
            "/readyz" => reply(if self.unready.contains(&server) { 500 } else { 200 }, ""),
            "/health" => reply(200, json!({ "health": self.has_quorum.to_string() })),
            "/db/info" | "/v3/cluster/member/list" => reply(200, self.list_members()),
            "/v3/maintenance/status" => {
                reply(200, json!({ "header": {}, "leader": self.leader.to_string() }))
            }
            "/v3/maintenance/transfer-leadership" => {
                self.leader = read_id("targetID");
                reply(200, "{}")
            }
            "/v3/cluster/member/remove" => {
                self.members.retain(|member| *member != read_id("ID"));
                reply(200, "{}")
            }
            _ => return None,
        })
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        true
    }

    fn is_safe(&self, _: &Outside) -> bool {
        true
    }
}

fn ask(machine: &Machine<Cluster>, question: Question) -> GuardFacts {
    machine.call_engine(async |real, seen| real.answers(&[question], seen).await)
}

/// The servers whose votes count, or `None` if that is unknown.
fn list_proven(machine: Machine<Cluster>) -> Option<String> {
    let quorum = ask(&machine, Question::Quorum).quorum;
    assert!(!quorum.is_absent() && quorum.yes().is_none_or(|quorum| quorum.members.len() == 3));
    quorum.yes().map(|quorum| Vec::from_iter(quorum.alive.iter().cloned()).join(" "))
}

#[test]
fn a_vote_counts_only_with_a_fresh_proof() {
    let usual = Cluster::default;
    for (cluster, proven) in [
        (usual(), Some("node1 node2 node3")),
        (Cluster { unready: vec![3], ..usual() }, Some("node1 node2")),
        (Cluster { learner: Some(1), ..usual() }, Some("node2 node3")),
        // A cause that all servers share must not stop the restart that cures it.
        (Cluster { unready: vec![1, 2, 3], ..usual() }, Some("node1 node2 node3")),
        (Cluster { has_quorum: false, ..usual() }, None),
        (Cluster { unit: None, ..usual() }, None),
    ] {
        assert_eq!(list_proven(Machine::new(cluster)).as_deref(), proven);
    }
}

#[test]
fn a_server_that_reports_no_vote_does_not_count_even_if_its_api_is_ready() {
    let mut machine = Machine::new(Cluster::default());
    peer(machine.scene(), 3).voter = Some(false);
    assert_eq!(list_proven(machine).as_deref(), Some("node1 node2"));
}

#[test]
fn the_lease_of_the_decision_is_not_enough_for_the_act() {
    let facts = ask(&Machine::new(Cluster::default()), Question::Reach(address(2)));
    assert_eq!((facts.is_healer, facts.reach), (false, Known::Yes(Reach::Serves)));
}

#[test]
fn a_server_whose_etcd_answers_is_not_silent() {
    let mut machine = Machine::new(Cluster::default());
    machine.set_fault(Some(Fault::Fail(Target::Effect { call: PING.into(), earlier: 0 })));
    assert_eq!(ask(&machine, Question::Reach(address(2))).reach, Known::Yes(Reach::Answers));
}

#[test]
fn a_server_is_down_only_if_the_init_system_says_so() {
    for (unit, is_down) in [(Some("active"), Some(false)), (Some("inactive"), Some(true)), (None, None)] {
        let machine = Machine::new(Cluster { unit, ..Cluster::default() });
        assert_eq!(ask(&machine, Question::ServerDown).server_down.yes().copied(), is_down);
    }
}

/// Node 2, as the guard and the remedy read it after this change.
fn read_node(change: Value, volume: Option<Value>) -> NodeSeen {
    let machine = Machine::new(Cluster::default());
    machine.with_story(|_, outside| {
        outside.api.merge(&format!("{NODES}/node2"), &change);
        let spec = json!({ "nodeName": "node2", "volumes": Vec::from_iter(volume) });
        outside.api.put("/api/v1/namespaces/shop/pods/db", json!({ "spec": spec }));
    });

    let of_guard = ask(&machine, Question::Node("node2".into())).node.yes().cloned().unwrap();
    let of_remedy = machine.call_engine(async |real, _| ClusterOps::node(real, "node2").await);
    assert_eq!(of_remedy.yes().unwrap().is_safe_to_delete(), of_guard.is_safe_to_delete());
    of_guard
}

#[test]
fn a_node_may_go_only_if_it_is_silent_and_no_volume_could_get_a_second_writer() {
    let conditions = json!([{ "type": "Ready", "status": "Unknown" }]);
    let silent = json!({ "status": { "conditions": conditions } });
    let attached = json!({ "status": { "conditions": conditions, "volumesAttached": [{ "name": "disk" }] } });
    let freed = json!({ "status": silent["status"], "spec": { "taints": [{ "key": OUT_OF_SERVICE, "effect": "NoExecute" }] } });
    let nfs = json!({ "name": "data", "nfs": {} });

    for (node, volume, may_go) in [
        (json!({}), None, false),
        (silent.clone(), None, true),
        (silent.clone(), Some(json!({ "name": "cache", "emptyDir": {} })), true),
        // A machine's pods may take megabytes.
        (silent.clone(), Some(json!({ "name": "x".repeat(2 << 20), "emptyDir": {} })), true),
        (silent, Some(nfs.clone()), false),
        (attached, None, false),
        (freed, Some(nfs), true),
    ] {
        assert_eq!(read_node(node.clone(), volume).is_safe_to_delete(), may_go, "{node}");
    }
}

#[test]
fn a_label_or_a_member_of_etcd_makes_a_node_a_server() {
    for (metadata, is_server) in [
        (json!({}), false),
        (json!({ "labels": { CONTROL_PLANE: "true" } }), true),
        (json!({ "annotations": { "etcd.k3s.cattle.io/node-name": "node2-0123abcd" } }), true),
    ] {
        assert_eq!(read_node(json!({ "metadata": metadata }), None).server, is_server, "{metadata}");
    }
}

#[derive(Debug, Clone, Copy)]
enum Removal {
    Member,
    Node,
}

/// Tries to remove a server. Returns the outcome, whether the server has gone, and etcd's leader.
fn remove(removal: Removal, number: u8, has_clients: bool, is_drained: bool) -> (Outcome, bool, u8) {
    let machine = Machine::new(Cluster::default());
    let name = format!("node{number}");
    let outcome = machine.call_engine(async |real, _| {
        let own = ClusterOps::node(real, "node1").await.yes().cloned().unwrap();
        if is_drained {
            assert_eq!(real.drain(&own, DrainFor::Leave).await, Outcome::Begun);
            tokio::time::sleep(Duration::from_secs(5)).await;
            real.healing.survey.drainer.read_drains(clock::now());
        }
        assert_eq!((real.is_drained("node1"), real.is_drained("node2")), (is_drained, false));
        if has_clients {
            real.peers.listener.ready.set(true, false);
            real.peers.listener.ready.answer(&hyper::Request::get("/ready").body(()).unwrap());
        }

        let node = ClusterOps::node(real, &name).await.yes().cloned().unwrap();
        let members = real.members().await.yes().cloned().unwrap();
        let member = members.iter().find(|member| member.seen == etcd_voter(number)).unwrap();
        match removal {
            Removal::Member => real.remove(member, Some(&node)).await,
            Removal::Node => real.delete_node(&node).await,
        }
    });

    machine.with_story(|cluster, outside| {
        let has_gone = match removal {
            Removal::Member => !cluster.members.contains(&number),
            Removal::Node => !outside.api.has(&format!("{NODES}/{name}")),
        };
        (outcome, has_gone, cluster.leader)
    })
}

#[test]
fn a_server_removes_itself_only_after_its_clients_and_the_leadership_have_moved() {
    for removal in [Removal::Member, Removal::Node] {
        assert_eq!(remove(removal, 1, true, true), (Outcome::Begun, false, 1), "{removal:?}");

        let (outcome, has_gone, leader) = remove(removal, 1, false, true);
        assert!(outcome == Outcome::Done && has_gone && leader != 1, "{removal:?}");
    }
}

#[test]
fn a_server_without_the_time_for_a_drain_does_not_wait_for_its_clients() {
    let (outcome, has_gone, _) = remove(Removal::Member, 1, true, false);
    assert_eq!((outcome, has_gone), (Outcome::Done, true));
}

#[test]
fn the_removal_of_another_server_moves_nothing_here() {
    for removal in [Removal::Member, Removal::Node] {
        assert_eq!(remove(removal, 2, true, true), (Outcome::Done, true, 1), "{removal:?}");
    }
}

#[test]
fn a_node_that_has_taken_the_name_meanwhile_stays() {
    let machine = Machine::new(Cluster::default());
    let path = format!("{NODES}/node2");
    let read = machine.call_engine(async |real, _| ClusterOps::node(real, "node2").await);
    let delete = || machine.call_engine(async |real, _| real.delete_node(read.yes().unwrap()).await);

    machine.with_story(|_, outside| outside.api.put(&path, json!({})));
    assert!(delete().failure().is_some() && machine.with_story(|_, outside| outside.api.has(&path)));

    machine.with_story(|_, outside| outside.api.remove(&path));
    assert_eq!(delete(), Outcome::AlreadySo);
}

#[test]
fn a_spare_whose_promotion_fails_keeps_its_node_and_no_other_machine_inherits_it() {
    let path = format!("{NODES}/node2");
    let silent = json!({ "status": { "conditions": [{ "type": "Ready", "status": "Unknown" }] } });

    for (asker, stays) in [(id(2), true), (id(9), false)] {
        let machine = Machine::new(Cluster::default());
        machine.with_story(|_, outside| outside.api.put(&path, silent.clone()));

        machine.call_engine(async |real, _| {
            let promote = Remedy::Promote { name: "node2".into(), machine: id(2) };
            assert_eq!(carry_out(real, &promote).await, Outcome::Done);
            real.remove_node("node2", &asker, false, true).await.unwrap();
        });

        assert_eq!(machine.with_story(|_, outside| outside.api.has(&path)), stays);
    }
}

#[test]
fn a_server_on_a_database_loses_only_its_label() {
    let machine = Machine::new(Cluster::default());
    let path = format!("{NODES}/node2");
    let labelled = json!({ "metadata": { "labels": { CONTROL_PLANE: "true" } } });
    machine.with_story(|_, outside| outside.api.merge(&path, &labelled));

    machine.call_engine(async |real, _| {
        let member =
            EtcdMember { id: 2, seen: MemberSeen { datastore: Datastore::Database, ..etcd_voter(2) } };
        assert!(matches!(real.remove(&member, None).await, Outcome::Refused(_)));

        let node = ClusterOps::node(real, "node2").await;
        assert_eq!(real.remove(&member, node.yes()).await, Outcome::Done);
    });
    machine.with_story(|cluster, outside| {
        assert!(outside.api.get(&path)["metadata"]["labels"][CONTROL_PLANE].is_null());
        assert_eq!(cluster.members, [1, 2, 3]);
    });
}

#[test]
fn a_proxys_not_found_is_no_deletion() {
    let machine = Machine::new(Idle(|_, _| Some(reply(404, "no such page"))));
    assert!(machine.call_api(async |api| api.delete_node("node2", "uid").await).is_err());
}

#[test]
fn a_password_with_large_annotations_is_read_and_deleted() {
    const PASSWORD: &str = "/api/v1/namespaces/kube-system/secrets/node2.node-password.k3s";
    let machine = Machine::new(Idle(|_, _| None));
    let large = json!({ "metadata": { "annotations": { "note": "x".repeat(100_000) } } });
    machine.with_story(|_, outside| outside.api.put(PASSWORD, large));

    machine.call_api(async |api| {
        let uid = api.node_password("node2").await;
        assert!(api.delete_node_password("node2", uid.yes().unwrap()).await.unwrap());
    });
}

#[test]
fn longhorn_holds_a_reboot_early_only_for_a_last_replica_that_its_policy_protects() {
    const LONGHORN: &str = "/apis/longhorn.io/v1beta2/namespaces/storage";
    const WEB: &str = "/api/v1/namespaces/shop/pods/web";
    let default_policy = Some("block-if-contains-last-replica");

    // The last three describe a replica on another machine.
    for (is_held, policy, volume, healthy_at, failed_at) in [
        (false, default_policy, "pvc-1", "earlier", ""),
        (true, default_policy, "pvc-2", "earlier", ""),
        (true, default_policy, "pvc-1", "", ""),
        (true, default_policy, "pvc-1", "earlier", "later"),
        (false, Some("always-allow"), "pvc-2", "earlier", ""),
        (false, None, "pvc-2", "earlier", ""),
    ] {
        let elsewhere = json!({ "volumeName": volume, "nodeID": "node3", "healthyAt": healthy_at, "failedAt": failed_at });
        let machine = Machine::new(Idle(|outside, request| {
            if request.uri().path().strip_suffix("/eviction")? != WEB {
                return Some(reply(429, json!({ "message": "The disruption budget needs it" })));
            }
            if request.uri().query().is_none() {
                outside.api.remove(WEB);
            }
            Some(reply(201, "{}"))
        }));
        let uid = machine.with_story(|_, outside| {
            let owners = json!([{ "kind": "Any", "name": "any", "controller": true }]);
            let manager = "/api/v1/namespaces/storage/pods/manager";
            for (path, component) in [(WEB, ""), (manager, "instance-manager")] {
                let metadata =
                    json!({ "ownerReferences": owners, "labels": { "longhorn.io/component": component } });
                outside.api.put(path, json!({ "metadata": metadata, "spec": { "nodeName": "node2" } }));
            }
            if let Some(policy) = policy {
                outside
                    .api
                    .put(&format!("{LONGHORN}/settings/node-drain-policy"), json!({ "value": policy }));
            }
            let here = json!({ "volumeName": "pvc-1", "nodeID": "node2", "healthyAt": "earlier" });
            outside.api.put(&format!("{LONGHORN}/replicas/a"), json!({ "spec": here }));
            outside.api.put(&format!("{LONGHORN}/replicas/b"), json!({ "spec": elsewhere }));
            outside.api.get(&format!("{NODES}/node2"))["metadata"]["uid"].as_str().unwrap().to_owned()
        });

        machine.call_api(async |api| api.drain("node2", &uid, &Drain::Reboot, Duration::ZERO).await).unwrap();
        let has_stayed = machine.with_story(|_, outside| outside.api.has(WEB));
        assert_eq!(has_stayed, is_held, "{policy:?}, {elsewhere}");
    }
}

#[test]
fn a_machine_is_not_cordoned_for_a_reboot_that_would_lose_a_pod() {
    let owner = json!({ "ownerReferences": [{ "kind": "ReplicaSet", "name": "web", "controller": true }] });
    let deleted = json!({ "deletionTimestamp": "2026-12-19T21:00:00Z" });

    for (metadata, is_lost) in [(json!({}), true), (owner, false), (deleted, false)] {
        let machine = Machine::new(Idle(|_, _| None));
        let path = format!("{NODES}/node2");
        let uid = machine.with_story(|_, outside| {
            let pod = json!({ "metadata": metadata, "spec": { "nodeName": "node2" } });
            outside.api.put("/api/v1/namespaces/shop/pods/web", pod);
            outside.api.get(&path)["metadata"]["uid"].as_str().unwrap().to_owned()
        });

        let left =
            machine.call_api(async |api| api.drain("node2", &uid, &Drain::Reboot, Duration::ZERO).await);
        let is_cordoned =
            machine.with_story(|_, outside| outside.api.get(&path)["spec"]["unschedulable"] == true);
        assert_eq!((left.unwrap().len(), is_cordoned), (1, !is_lost), "{metadata}");
    }
}

fn become_member(real: &RealWorld, role: Role) {
    real.edit_record(|record| {
        record.certificate = Some(certificate(2));
        record.data = Data::member(role, &certificate(2));
    });
}

#[test]
fn only_a_server_marks_its_node_and_it_keeps_an_operators_answer_to_the_autoscaler() {
    let path = format!("{NODES}/node1");
    for (before, after) in [(None, "true"), (Some("false"), "false")] {
        let machine = Machine::new(Idle(|_, _| None));
        let annotated = json!({ "metadata": { "annotations": { SCALE_DOWN_DISABLED: before } } });
        machine.with_story(|_, outside| outside.api.merge(&path, &annotated));
        let identity = machine.call_engine(async |real, _| {
            assert!(matches!(real.mark_own_node().await.unwrap(), Outcome::Refused(_)));
            become_member(real, Role::Server);
            assert_eq!(real.mark_own_node().await.unwrap(), Outcome::Done);
            assert_eq!(real.record_instance(&"aws:///a/i-1".into()).await.unwrap(), Outcome::Done);
            real.node.id.clone()
        });

        let metadata = machine.with_story(|_, outside| outside.api.get(&path)["metadata"].clone());
        let annotations = [IDENTITY, INSTANCE, SCALE_DOWN_DISABLED].map(|key| &metadata["annotations"][key]);
        assert_eq!(annotations, [identity.as_str(), "aws:///a/i-1", after]);
        assert!(metadata["labels"][CONTROL_PLANE].is_null());
    }
}

#[test]
fn an_agent_uses_its_kubelets_certificate() {
    Machine::new(Idle(|_, _| None)).call_engine(async |real, _| {
        assert_eq!(real.kube_client().role, K3sRole::Server);
        become_member(real, Role::Agent);
        assert_eq!(real.kube_client().role, K3sRole::Agent);
    });
}
