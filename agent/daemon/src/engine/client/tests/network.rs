//! The addresses that the probes of the pods' network use.

use muster_policies::pod_tests::network::Target;
use muster_requests::network_targets::{find_network_targets, find_portless_service};
use serde_json::{Value, json};

use super::store;

const DNS_ENDPOINTS: &str = "/api/v1/namespaces/kube-system/endpoints/kube-dns";
const POLICY: &str = "/apis/networking.k8s.io/v1/namespaces/kube-system/networkpolicies/closed";

/// A pod of ServiceLB.
fn build_pod(number: u8) -> Value {
    let labels = json!({
        "svccontroller.k3s.cattle.io/svcnamespace": "kube-system",
        "svccontroller.k3s.cattle.io/svcname": "traefik",
    });
    json!({
        "metadata": { "labels": labels },
        "spec": { "nodeName": format!("node{number}"), "restartPolicy": "Always" },
        "status": {
            "podIP": format!("10.42.{number}.5"),
            "hostIP": format!("10.0.0.{number}"),
            "conditions": [{ "type": "Ready", "status": "True" }],
            "containerStatuses": [{ "name": "lb-tcp-80" }],
        },
    })
}

/// The addresses that node 1 probes, after a change of one object.
fn list_addresses(change: Option<(&'static str, Value)>) -> String {
    let service = |address: &str| json!({ "spec": { "clusterIP": address } });
    let endpoints = json!({ "subsets": [{ "addresses": [{ "nodeName": "node2" }] }] });
    let objects = [
        ("/api/v1/namespaces/default/services/kubernetes", service("10.43.0.1")),
        ("/api/v1/namespaces/kube-system/services/kube-dns", service("10.43.0.10")),
        ("/api/v1/namespaces/kube-system/services/traefik", service("10.43.0.80")),
        ("/api/v1/namespaces/kube-system/endpoints/traefik", endpoints.clone()),
        (DNS_ENDPOINTS, endpoints),
        ("/api/v1/namespaces/kube-system/pods/lb-1", build_pod(1)),
        ("/api/v1/namespaces/kube-system/pods/lb-2", build_pod(2)),
    ];

    let peers = ["node2".to_owned(), "node3".to_owned()];
    let machine = store(objects.into_iter().chain(change));
    let targets =
        machine.call_api(async |api| find_network_targets(api, api, "node1", &peers).await).unwrap();
    assert_eq!(Vec::from_iter(targets.sources.iter().map(|pod| pod.name.as_str())), ["lb-1"]);
    Vec::from_iter(targets.addresses.iter().map(|(_, address)| address.to_string())).join(" ")
}

#[test]
fn only_what_must_answer_is_probed() {
    let policy = json!({ "spec": { "policyTypes": ["Ingress"] } });
    for (change, addresses) in [
        (None, "10.43.0.1:443 10.43.0.10:53 10.42.2.5:9 10.0.0.2:80 10.0.0.1:80"),
        (Some((DNS_ENDPOINTS, json!({}))), "10.43.0.1:443 10.42.2.5:9 10.0.0.2:80 10.0.0.1:80"),
        (Some((POLICY, policy)), "10.43.0.1:443 10.43.0.10:53 10.42.2.5:9"),
    ] {
        assert_eq!(list_addresses(change), addresses);
    }
}

#[test]
fn a_service_lacks_its_port_only_if_no_other_node_serves_it() {
    let mut pod = build_pod(1);
    pod["spec"]["nodeName"] = json!("");
    pod["status"] =
        json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "message": "no free ports" }] });
    for (ingress, is_portless) in [(json!([]), true), (json!([{ "ip": "10.0.0.2" }]), false)] {
        let service = json!({ "spec": { "clusterIP": "10.43.0.80" }, "status": { "loadBalancer": { "ingress": ingress } } });
        let machine = store([
            ("/api/v1/namespaces/kube-system/pods/lb-1", pod.clone()),
            ("/api/v1/namespaces/kube-system/services/traefik", service),
        ]);
        let found = machine.call_api(async |api| find_portless_service(api).await).unwrap();
        let expected = is_portless.then(|| Target::PortlessService("kube-system/traefik".into()));
        assert_eq!(found.map(|(target, _)| target), expected);
    }
}
