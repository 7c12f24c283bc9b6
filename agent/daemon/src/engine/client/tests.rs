//! Requests to the Kubernetes API that no driver's story makes.

mod network;
mod node_watch;
mod protection;
mod rebind;
mod test_pod;

use muster_core::control_loop::{ClusterOps, NodeChange};
use muster_core::k3s::K3sRole;
use muster_core::status::UpgradePlans;
use muster_core::types::labels::{CORDONED, DESTROYED, ORDER, OUT_OF_SERVICE};
use muster_core::types::{Known, NodeReady};
use muster_kube::counts::Kind;
use muster_kube::reports::ReportKind;
use muster_kube::workloads;
use muster_policies::add_ons::AddOn;
use muster_requests::add_ons::read_add_ons;
use serde_json::{Value, json};

use crate::engine::testing::{Idle, Machine, reply};

const NODE: &str = "/api/v1/nodes/node2";

fn store(objects: impl IntoIterator<Item = (&'static str, Value)>) -> Machine<Idle> {
    let machine = Machine::new(Idle(|_, _| None));
    for (path, object) in objects {
        machine.with_story(|_, outside| outside.api.put(path, object));
    }
    machine
}

#[test]
fn an_api_that_refuses_the_certificate_is_neither_ready_nor_unready() {
    let machine = Machine::new(Idle(|outside, _| Some(reply(outside.read("status")?.parse().ok()?, "{}"))));
    for (status, is_ready) in [("200", Some(true)), ("500", Some(false)), ("401", None), ("403", None)] {
        machine.with_story(|_, outside| outside.write("status", status));
        let ready = machine.call_api(async |api| api.ready().await);
        assert_eq!((ready.yes().copied(), ready.is_absent()), (is_ready, false), "{status}");
    }
}

#[test]
fn an_object_is_absent_only_if_the_api_itself_says_so() {
    assert!(store([]).call_api(async |api| api.node("node9").await).is_absent());

    let machine = Machine::new(Idle(|_, _| Some(reply(404, "no such page"))));
    machine.call_api(async |api| {
        assert!(matches!(api.node("node9").await, Known::Unknown(_)));
        assert!(matches!(api.count(Kind::Pods, None).await, Known::Unknown(_)));
        assert!(api.read_report(ReportKind::Status).await.is_err());
    });
}

#[test]
fn a_list_includes_its_later_pages() {
    let machine = Machine::new(Idle(|_, request| {
        let is_last = request.uri().query()?.ends_with("continue=next");
        let (name, more) = if is_last {
            ("b", json!({}))
        } else {
            ("a", json!({ "continue": "next", "remainingItemCount": 4 }))
        };
        let node = json!({ "metadata": { "name": name, "uid": name, "resourceVersion": "1" } });
        Some(reply(200, json!({ "items": [node], "metadata": more })))
    }));

    machine.call_api(async |api| {
        let nodes = api.all_nodes().await.unwrap();
        assert_eq!(Vec::from_iter(nodes.iter().map(|node| node.name.as_str())), ["a", "b"]);
        assert_eq!(api.count(Kind::Nodes, None).await, Known::Yes(5));
    });
}

#[test]
fn a_node_is_read_with_the_cause_of_its_state_and_only_the_annotations_that_muster_needs() {
    let needed = [
        "cluster-autoscaler.kubernetes.io/scale-down-disabled",
        "etcd.k3s.cattle.io/node-name",
        "flannel.alpha.coreos.com/public-ip",
        "k3s.io/encryption-config-hash",
        "k3s.io/node-args",
        "muster.internal/identity",
    ];
    let annotations = Value::from_iter(needed.iter().chain(&["note"]).map(|key| (*key, "text")));
    let status = json!({
        "conditions": [{ "type": "Ready", "status": "False", "message": "no\u{7} network" }],
        "addresses": [{ "type": "InternalIP", "address": "10.0.0.2" }, { "type": "Hostname", "address": "node2" }],
    });
    let machine = store([(NODE, json!({ "metadata": { "annotations": annotations }, "status": status }))]);

    let node = machine.call_api(async |api| api.node("node2").await).yes().cloned().unwrap();
    assert_eq!(node.ready, Known::Yes(NodeReady::NotReady));
    assert_eq!(node.not_ready_message.as_deref(), Some("no network"));
    assert_eq!(node.addresses, ["10.0.0.2"]);
    assert_eq!(Vec::from_iter(node.annotations.keys()), needed);
}

#[test]
fn a_report_replaces_the_previous_one_of_its_kind() {
    store([]).call_api(async |api| {
        assert!(api.read_report(ReportKind::Log).await.unwrap().is_none());
        let long = vec![b'x'; 4 << 20];
        api.publish_report(ReportKind::Log, "node1", b"old").await.unwrap();
        api.publish_report(ReportKind::Log, "node2", &long).await.unwrap();
        api.publish_report(ReportKind::Status, "node3", b"status").await.unwrap();

        let report = api.read_report(ReportKind::Log).await.unwrap().unwrap();
        assert!(report.server == "node2" && report.content == long);
    });
}

#[test]
fn the_plans_of_rancher_are_told_from_other_plans_for_upgrades() {
    const PLAN: &str = "/apis/upgrade.cattle.io/v1/namespaces/system-upgrade/plans/servers";
    for (labels, found) in [
        (None, None),
        (Some(json!({})), Some(UpgradePlans::Other)),
        (Some(json!({ "rancher-managed": "true" })), Some(UpgradePlans::Rancher)),
    ] {
        let machine = store(labels.map(|labels| (PLAN, json!({ "metadata": { "labels": labels } }))));
        assert_eq!(machine.call_api(async |api| api.find_upgrade_plans().await).unwrap(), found);
    }
}

#[test]
fn the_check_of_a_server_covers_the_systems_workloads_and_finds_a_pod_that_is_stuck() {
    let waiting = |since: &str| {
        let container = json!({ "state": { "waiting": { "reason": "ContainerCreating" } } });
        let spec = json!({ "nodeName": "node1", "terminationGracePeriodSeconds": 45 });
        let status = json!({ "startTime": since, "containerStatuses": [container] });
        json!({ "metadata": { "uid": since }, "spec": spec, "status": status })
    };
    let job = |succeeded: u8| {
        let labels = json!({ "helmcharts.helm.cattle.io/chart": "any" });
        json!({ "metadata": { "labels": labels }, "status": { "succeeded": succeeded } })
    };
    let machine = store([
        (
            "/apis/apps/v1/namespaces/kube-system/deployments/coredns",
            json!({ "status": { "availableReplicas": 1 } }),
        ),
        ("/apis/batch/v1/namespaces/kube-system/jobs/helm-install-a", job(1)),
        ("/apis/batch/v1/namespaces/kube-system/jobs/helm-install-b", job(0)),
        ("/apis/batch/v1/namespaces/kube-system/jobs/helm-delete-c", job(0)),
        ("/api/v1/namespaces/shop/pods/stuck", waiting("2026-12-01T00:00:00Z")),
        ("/api/v1/namespaces/shop/pods/new", waiting("2027-12-01T00:00:00Z")),
    ]);

    machine.call_api(async |api| {
        let found = workloads::check(api, K3sRole::Server, "node1").await.unwrap();
        let runs =
            |end: &str| found.running.iter().find(|(name, _)| name.ends_with(end)).map(|(_, runs)| *runs);
        let states = ["coredns", "install-a", "install-b", "delete-c"].map(runs);
        assert_eq!(states, [Some(true), Some(true), Some(false), None]);
        assert_eq!(found.stuck_pod.as_deref(), Some("2026-12-01T00:00:00Z"));
        assert_eq!(Vec::from_iter(found.grace_seconds.into_values()), [45, 45]);

        assert!(workloads::check(api, K3sRole::Agent, "node1").await.unwrap().running.is_empty());
    });
}

fn change_node(machine: &Machine<Idle>, change: NodeChange<'_>) -> Value {
    machine.call_engine(async |real, _| {
        let node = ClusterOps::node(real, "node2").await.yes().cloned().unwrap();
        assert_eq!(real.change_node(&node, change).await.failure(), None);
    });
    machine.with_story(|_, outside| outside.api.get(NODE).clone())
}

#[test]
fn a_terminated_machine_is_marked_for_kubernetes_and_the_taint_goes_when_it_returns() {
    let machine = store([]);
    assert_eq!(
        change_node(&machine, NodeChange::MarkReadyUnknown)["status"]["conditions"][0]["status"],
        "Unknown"
    );

    let gone = change_node(&machine, NodeChange::SetOutOfService(true));
    assert!(
        gone["spec"]["taints"][0]["key"] == OUT_OF_SERVICE && gone["metadata"]["labels"][DESTROYED] == "true"
    );

    let back = change_node(&machine, NodeChange::SetOutOfService(false));
    assert!(back["spec"]["taints"][0].is_null() && back["metadata"]["labels"][DESTROYED].is_null());
}

#[test]
fn the_end_of_an_order_lifts_only_a_cordon_of_muster() {
    for (labels, stays_cordoned) in [(json!({ CORDONED: "muster" }), false), (json!({}), true)] {
        let machine =
            store([(NODE, json!({ "metadata": { "labels": labels }, "spec": { "unschedulable": true } }))]);
        assert_eq!(change_node(&machine, NodeChange::OrderReboot)["metadata"]["labels"][ORDER], "reboot");

        let node = change_node(&machine, NodeChange::ClearOrderAndCordon);
        assert_eq!(node["spec"]["unschedulable"] == true, stays_cordoned);
        assert_eq!(node["metadata"]["labels"], json!({}));
    }
}

#[test]
fn a_large_answer_is_read_and_a_refusal_is_no_absence() {
    let large = json!({ "metadata": { "annotations": { "note": "x".repeat(100_000) } } });
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/muster";
    let kubelets = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/node2";
    store([NODE, lease, kubelets].map(|path| (path, large.clone()))).call_api(async |api| {
        let node = api.node("node2").await.required("").unwrap();
        assert!(api.lease("muster").await.yes().is_some());
        assert_eq!(api.list_kubelet_leases().await.unwrap().len(), 1);
        assert_eq!(api.count(Kind::Nodes, None).await, Known::Yes(3));
        api.uncordon("node2", &node.uid).await.unwrap();
        assert!(api.delete_node("node2", &node.uid).await.unwrap());
    });

    let machine = Machine::new(Idle(|_, _| Some(reply(403, json!({ "items": [], "reason": "NotFound" })))));
    machine.call_api(async |api| {
        assert!(api.count(Kind::Nodes, None).await.is_unknown());
        let unread = api.lease("muster").await.into_result().unwrap_err();
        assert!(unread.cause.contains("403"), "{unread}");
    });
}

#[test]
fn only_a_gateway_crd_of_the_user_is_found() {
    const CRD: &str =
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/httproutes.gateway.networking.k8s.io";
    for (release, found) in [("traefik-crd", None), ("envoy", CRD.rsplit('/').next())] {
        let annotations =
            json!({ "meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": "kube-system" });
        let machine = store([(CRD, json!({ "metadata": { "annotations": annotations } }))]);
        assert_eq!(machine.call_api(async |api| api.find_users_gateway_crd().await).unwrap(), found);
    }
}

#[test]
fn an_add_on_is_read_with_its_own_pods_and_with_what_a_user_has_added() {
    let labels = json!({ "k8s-app": "kube-dns" });
    let deployment = json!({
        "metadata": { "annotations": { "objectset.rio.cattle.io/owner-name": "coredns" } },
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels } } },
    });
    let pod = |status: Value| json!({ "metadata": { "labels": labels }, "status": status });
    let unplaced =
        json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "reason": "Unschedulable" }] });
    for (budget, target, is_users) in [("muster-coredns", "shop", false), ("mine", "coredns", true)] {
        let machine = store([
            ("/api/v1/namespaces/kube-system", json!({})),
            ("/apis/apps/v1/namespaces/kube-system/deployments/coredns", deployment.clone()),
            (
                "/apis/autoscaling/v1/namespaces/kube-system/horizontalpodautoscalers/any",
                json!({ "spec": { "scaleTargetRef": { "name": target } } }),
            ),
            ("/api/v1/namespaces/kube-system/pods/waiting", pod(unplaced.clone())),
            ("/api/v1/namespaces/kube-system/pods/ended", pod(json!({ "phase": "Failed" }))),
            ("/api/v1/namespaces/kube-system/pods/other", json!({})),
        ]);
        let path = format!("/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets/{budget}");
        machine.with_story(|_, outside| outside.api.put(&path, json!({ "spec": { "selector": {} } })));

        let seen = machine.call_api(async |api| read_add_ons(api).await.unwrap()).seen.add_ons.remove(0);
        assert_eq!((seen.add_on, seen.is_rolling_out, seen.has_stop_delay), (AddOn::CoreDns, false, false));
        assert_eq!(
            (seen.is_autoscaled, seen.has_users_budget, seen.has_budget),
            (is_users, is_users, !is_users)
        );
        assert_eq!(
            Vec::from_iter(seen.pods.iter().map(|pod| (&*pod.name, pod.is_unschedulable))),
            [("waiting", true)]
        );
    }
}
