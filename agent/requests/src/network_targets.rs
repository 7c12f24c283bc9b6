//! Finds the addresses that a machine probes to test the pod network. No API response here grows with the cluster.
//! `controller` is a client with the certificate of k3s's network policy controller, which may read more than a
//! kubelet. ServiceLB is k3s's load balancer: for each LoadBalancer Service, its pods forward host ports.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use muster_core::types::labels::POD_TEST;
use muster_core::types::url_encoded;
use muster_policies::pod_tests::network::{Policies, Target};
use serde::Deserialize;
use serde_json::Value;

use super::objects::Object;
use super::objects::pod::Pod;
use super::{KubeError, KubeReader};

const PODS: &str = "/api/v1/namespaces/kube-system/pods?resourceVersion=0";
const UNSCHEDULED_PODS: &str = "/api/v1/namespaces/kube-system/pods?fieldSelector=spec.nodeName%3D&limit=50";
const API_SERVICE: &str = "/api/v1/namespaces/default/services/kubernetes";
const DNS_SERVICE: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
const DNS_ENDPOINTS: &str = "/api/v1/namespaces/kube-system/endpoints/kube-dns";
/// A port on which no pod should listen ("discard"). A refused connection proves that the pod was reached.
const CLOSED_PORT: u16 = 9;
/// ServiceLB names a container after the host port that it forwards.
const WEB_CONTAINERS: [&str; 2] = ["lb-tcp-80", "lb-tcp-443"];
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkTargets {
    /// The pods on this machine that can send the probes.
    pub sources: Vec<SourcePod>,
    pub addresses: Vec<(Target, SocketAddr)>,
    pub policies: Policies,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourcePod {
    pub name: String,
    pub uid: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceSpec {
    #[serde(rename = "clusterIP")]
    address: Option<String>,
    external_traffic_policy: Option<String>,
    load_balancer_source_ranges: Vec<String>,
}

#[derive(Deserialize)]
struct Endpoints {
    #[serde(default)]
    subsets: Vec<EndpointSubset>,
}

#[derive(Deserialize)]
struct EndpointSubset {
    /// The addresses of the ready pods.
    #[serde(default)]
    addresses: Vec<EndpointAddress>,
}

#[derive(Deserialize)]
struct EndpointAddress {
    #[serde(rename = "nodeName")]
    node: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PolicySpec {
    policy_types: Vec<String>,
}

/// The ready, long-running pods with an address of their own. Muster's test pod is left out.
fn list_steady_pods(pods: &[Pod]) -> impl Iterator<Item = &Pod> {
    pods.iter().filter(|pod| {
        pod.status.conditions.is_ready()
            && !pod.spec.host_network
            && pod.spec.restart_policy.as_deref() == Some("Always")
            && !pod.metadata.is_deleted()
            && pod.metadata.label(POD_TEST).is_none()
    })
}

fn is_restarted_dns(pod: &Pod) -> bool {
    pod.metadata.label("k8s-app") == Some("kube-dns")
        && pod.status.container_statuses.iter().any(|container| container.restarts > 0)
}

/// The namespace and the name of the Service for which ServiceLB runs this pod.
fn find_service_of(pod: &Pod) -> Option<(String, String)> {
    let label =
        |key: &str| pod.metadata.label(&format!("svccontroller.k3s.cattle.io/{key}")).map(url_encoded);
    label("svcnamespace").zip(label("svcname"))
}

/// Whether a pod is unschedulable because its host port is taken. The scheduler says so only in its message.
fn lacks_free_port(pod: &Pod) -> bool {
    let message = pod.status.conditions.find("PodScheduled").and_then(|condition| condition.message.as_ref());
    message.is_some_and(|message| message.contains("free ports"))
}

fn parse_address(ip: Option<&str>, port: u16) -> Option<SocketAddr> {
    Some(SocketAddr::new(ip?.parse().ok()?, port))
}

fn read_policies(policies: &[Object<PolicySpec>]) -> Policies {
    let restricts = |direction: &str| {
        policies.iter().flat_map(|policy| &policy.spec.policy_types).any(|kind| kind == direction)
    };
    Policies { ingress: restricts("Ingress"), egress: restricts("Egress") }
}

/// Where the node of this ServiceLB pod must answer HTTP. `None` if the node may rightly refuse a client.
fn find_http_address(pod: &Pod, service: &Object<ServiceSpec>, endpoints: &Endpoints) -> Option<SocketAddr> {
    let spec = &service.spec;
    let is_restricted =
        !spec.load_balancer_source_ranges.is_empty() || service.metadata.annotation(SOURCE_RANGES).is_some();
    let mut ready = endpoints.subsets.iter().flat_map(|subset| &subset.addresses);
    let has_ready_backend = match spec.external_traffic_policy.as_deref() {
        Some("Local") => ready.any(|address| address.node == pod.spec.node_name),
        _ => !endpoints.subsets.is_empty(),
    };

    let address = parse_address(pod.status.node_address.as_deref(), 80)?;
    let has_same_ip_family = parse_address(spec.address.as_deref(), 80)?.is_ipv4() == address.is_ipv4();
    (has_ready_backend && has_same_ip_family && !is_restricted).then_some(address)
}

impl KubeReader<'_> {
    async fn find_policies(&self, namespace: &str) -> Result<Policies, KubeError> {
        let path =
            format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies?resourceVersion=0");
        Ok(read_policies(&self.read_items(&path).await?))
    }

    /// The address at which the machine with these pods must answer HTTP, if ServiceLB forwards a web port there.
    async fn find_ingress(&self, controller: &Self, pods: &[Pod]) -> Result<Option<SocketAddr>, KubeError> {
        let has_web_port = |pod: &&Pod| {
            pod.status.container_statuses.iter().any(|container| WEB_CONTAINERS.contains(&&*container.name))
        };
        let Some(pod) = list_steady_pods(pods).find(has_web_port) else { return Ok(None) };
        let Some((namespace, name)) = find_service_of(pod) else { return Ok(None) };

        let service = self.find_object(&format!("/api/v1/namespaces/{namespace}/services/{name}")).await?;
        let endpoints =
            controller.find_object(&format!("/api/v1/namespaces/{namespace}/endpoints/{name}")).await?;
        let (Some(service), Some(endpoints)) = (service, endpoints) else { return Ok(None) };
        let policy_may_block_probe = controller.find_policies(&namespace).await?.ingress;
        if policy_may_block_probe {
            return Ok(None);
        }
        Ok(find_http_address(pod, &service, &endpoints))
    }

    async fn list_system_pods(&self, node: &str) -> Result<Vec<Pod>, KubeError> {
        let selector = url_encoded(&format!("spec.nodeName={node}"));
        self.read_items(&format!("{PODS}&fieldSelector={selector}")).await
    }

    /// The address of the cluster's DNS. `None` while DNS may still be starting: no DNS pod is ready, and none
    /// on this machine has been restarted.
    async fn find_dns_address(
        &self,
        controller: &Self,
        own_pods: &[Pod],
    ) -> Result<Option<SocketAddr>, KubeError> {
        let endpoints: Option<Endpoints> = controller.find_object(DNS_ENDPOINTS).await?;
        let is_ready =
            endpoints.iter().flat_map(|dns| &dns.subsets).any(|subset| !subset.addresses.is_empty());
        if !is_ready && !own_pods.iter().any(is_restarted_dns) {
            return Ok(None);
        }

        self.find_service_address(DNS_SERVICE, 53).await
    }

    async fn find_service_address(&self, path: &str, port: u16) -> Result<Option<SocketAddr>, KubeError> {
        let service: Option<Object<ServiceSpec>> = self.find_object(path).await?;
        Ok(service.and_then(|service| parse_address(service.spec.address.as_deref(), port)))
    }

    /// Finds a LoadBalancer Service that has no external address because other pods use its host port. A Service
    /// with an address is served by other nodes, or by another load balancer.
    pub async fn find_portless_service(&self) -> Result<Option<(Target, SocketAddr)>, KubeError> {
        let pods: Vec<Pod> = self.read_items(UNSCHEDULED_PODS).await?;
        let services: BTreeSet<_> =
            pods.iter().filter(|pod| lacks_free_port(pod)).filter_map(find_service_of).collect();

        for (namespace, name) in services {
            let path = format!("/api/v1/namespaces/{namespace}/services/{name}");
            let Some(service) = self.find_object::<Value>(&path).await? else { continue };
            if service["status"]["loadBalancer"]["ingress"][0].is_null() {
                // This target counts as a failure without a probe, so its address needs no port.
                let no_port = 0;
                let address = parse_address(service["spec"]["clusterIP"].as_str(), no_port);
                return Ok(address.map(|at| (Target::PortlessService(format!("{namespace}/{name}")), at)));
            }
        }
        Ok(None)
    }

    /// The addresses that `node` probes: the API's Service, DNS, each peer's pod and ingress, and its own ingress.
    pub async fn find_network_targets(
        &self,
        controller: &Self,
        node: &str,
        peers: &[String],
    ) -> Result<NetworkTargets, KubeError> {
        let own_pods = controller.list_system_pods(node).await?;
        let mut addresses = Vec::new();
        let mut add_if_found = |target: Target, address: Option<SocketAddr>| {
            if let Some(address) = address {
                addresses.push((target, address));
            }
        };

        add_if_found(Target::Service, self.find_service_address(API_SERVICE, 443).await?);
        add_if_found(Target::Dns, self.find_dns_address(controller, &own_pods).await?);
        for peer in peers {
            let pods = controller.list_system_pods(peer).await?;
            let pod_address = list_steady_pods(&pods)
                .find_map(|pod| parse_address(pod.status.address.as_deref(), CLOSED_PORT));
            add_if_found(Target::Machine(peer.clone()), pod_address);
            add_if_found(Target::Ingress(peer.clone()), self.find_ingress(controller, &pods).await?);
        }
        add_if_found(Target::OwnIngress, self.find_ingress(controller, &own_pods).await?);

        let sources = list_steady_pods(&own_pods)
            .map(|pod| SourcePod { name: pod.metadata.name.clone(), uid: pod.metadata.uid.clone() })
            .collect();

        let policies = controller.find_policies("kube-system").await?;
        Ok(NetworkTargets { sources, addresses, policies })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::testing::stored;

    #[test]
    fn a_pod_that_may_vanish_or_has_the_hosts_address_is_not_used() {
        let count = |change: fn(&mut Value)| {
            let mut pod = json!({
                "spec": { "restartPolicy": "Always" },
                "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
            });
            change(&mut pod);
            list_steady_pods(&[stored(pod)]).count()
        };

        assert_eq!(count(|_| {}), 1);
        assert_eq!(count(|pod| pod["spec"]["hostNetwork"] = json!(true)), 0);
        assert_eq!(count(|pod| pod["spec"]["restartPolicy"] = json!("OnFailure")), 0);
        assert_eq!(count(|pod| pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z")), 0);
        assert_eq!(count(|pod| pod["status"]["conditions"][0]["status"] = json!("False")), 0);
    }

    #[test]
    fn an_ingress_is_visited_only_where_it_must_answer_everybody() {
        let pod = stored(json!({ "spec": { "nodeName": "node1" }, "status": { "hostIP": "10.0.0.1" } }));
        let ready_on = |node: &str| json!([{ "addresses": [{ "nodeName": node }] }]);
        let local = json!({ "clusterIP": "10.43.0.9", "externalTrafficPolicy": "Local" });

        for (spec, subsets, is_visited) in [
            (json!({ "clusterIP": "10.43.0.9" }), ready_on("node2"), true),
            (json!({ "clusterIP": "10.43.0.9" }), json!([{ "notReadyAddresses": [{}] }]), true),
            (json!({ "clusterIP": "10.43.0.9" }), json!([]), false),
            (local.clone(), ready_on("node1"), true),
            (local, ready_on("node2"), false),
            (json!({ "clusterIP": "fd00::9" }), ready_on("node1"), false),
            (
                json!({ "clusterIP": "10.43.0.9", "loadBalancerSourceRanges": ["192.0.2.0/24"] }),
                ready_on("node1"),
                false,
            ),
        ] {
            let endpoints = serde_json::from_value(json!({ "subsets": subsets })).unwrap();
            let address = find_http_address(&pod, &stored(json!({ "spec": spec })), &endpoints);
            assert_eq!(address.is_some(), is_visited, "{spec} {subsets}");
        }
    }

    #[test]
    fn dns_that_has_crashed_is_told_from_dns_that_is_still_starting() {
        for (app, restarts, is_target) in [("kube-dns", 3, true), ("kube-dns", 0, false), ("other", 3, false)]
        {
            let status = json!({ "containerStatuses": [{ "restartCount": restarts }] });
            let pod = stored(json!({ "metadata": { "labels": { "k8s-app": app } }, "status": status }));
            assert_eq!(is_restarted_dns(&pod), is_target);
        }
    }

    #[test]
    fn a_taken_port_is_told_from_other_reasons_not_to_schedule() {
        for (reason, is_taken) in
            [("didn't have free ports for the requested pod ports", true), ("Too many pods", false)]
        {
            let scheduled = json!({ "type": "PodScheduled", "status": "False", "message": format!("1 node(s) {reason}") });
            assert_eq!(
                lacks_free_port(&stored(json!({ "status": { "conditions": [scheduled] } }))),
                is_taken
            );
        }
    }

    #[test]
    fn policies_are_told_apart_by_their_direction() {
        let policies = [stored(json!({ "spec": { "policyTypes": ["Ingress"] } }))];

        assert_eq!(read_policies(&policies), Policies { ingress: true, egress: false });
        assert_eq!(read_policies(&[]), Policies::default());
    }
}
