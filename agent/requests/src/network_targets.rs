//! Finds the addresses that a machine probes to test the pod network. No API response here grows with the cluster.
//! `controller` is a client with the certificate of k3s's network policy controller, which may read more than a
//! kubelet. ServiceLB is k3s's load balancer: for each LoadBalancer Service, its pods forward host ports.

mod balancers;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use muster_core::types::labels::POD_TEST;
use muster_kube::objects::pod::{Pod, on_node};
use muster_kube::prelude::*;
use muster_policies::pod_tests::network::{Policies, Target};

pub use self::balancers::find_balancers;

const DNS_SERVICE: &str = "kube-dns";
/// The `resourceVersion` with which the API answers from its cache.
const ANY_VERSION: &str = "0";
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
    /// The namespace and the name of each Service for which ServiceLB has a pod on one of these machines.
    pub on_service_lb: BTreeSet<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourcePod {
    pub name: String,
    pub uid: String,
}

/// The ready, long-running pods with an address of their own. Muster's test pod is left out.
fn list_steady_pods(pods: &[Pod]) -> impl Iterator<Item = &Pod> {
    pods.iter().filter(|pod| {
        pod.is_ready()
            && !pod.uses_host_network()
            && pod.spec().restart_policy.as_deref() == Some("Always")
            && !pod.metadata.is_deleted()
            && pod.metadata.label(POD_TEST).is_none()
    })
}

fn is_restarted_dns(pod: &Pod) -> bool {
    pod.metadata.label("k8s-app") == Some("kube-dns")
        && pod.list_container_statuses().any(|container| container.restart_count > 0)
}

/// The namespace and the name of the Service for which ServiceLB runs this pod.
fn find_service_of(pod: &Pod) -> Option<(String, String)> {
    let label =
        |key: &str| pod.metadata.label(&format!("svccontroller.k3s.cattle.io/{key}")).map(str::to_owned);
    label("svcnamespace").zip(label("svcname"))
}

/// Whether a pod is unschedulable because its host port is taken. The scheduler says so only in its message.
fn lacks_free_port(pod: &Pod) -> bool {
    let message = pod.find_condition("PodScheduled").and_then(|condition| condition.message.as_ref());
    message.is_some_and(|message| message.contains("free ports"))
}

fn parse_address(ip: Option<&str>, port: u16) -> Option<SocketAddr> {
    Some(SocketAddr::new(ip?.parse().ok()?, port))
}

fn read_policies(policies: &[NetworkPolicy]) -> Policies {
    let restricts = |direction: &str| {
        policies
            .iter()
            .filter_map(|policy| policy.spec.as_ref()?.policy_types.as_ref())
            .flatten()
            .any(|kind| kind == direction)
    };
    Policies { ingress: restricts("Ingress"), egress: restricts("Egress") }
}

/// The addresses of the ready pods.
fn list_ready(endpoints: &Endpoints) -> impl Iterator<Item = &EndpointAddress> {
    endpoints.subsets.iter().flatten().flat_map(|subset| subset.addresses.iter().flatten())
}

fn parse_cluster_address(service: &Service, port: u16) -> Option<SocketAddr> {
    parse_address(service.spec.as_ref()?.cluster_ip.as_deref(), port)
}

fn has_source_ranges(service: &Service) -> bool {
    let ranges = service.spec.as_ref().and_then(|spec| spec.load_balancer_source_ranges.as_ref());
    ranges.is_some_and(|ranges| !ranges.is_empty()) || service.metadata.annotation(SOURCE_RANGES).is_some()
}

/// Where the node of this ServiceLB pod must answer HTTP. `None` if the node may rightly refuse a client.
fn find_http_address(pod: &Pod, service: &Service, endpoints: &Endpoints) -> Option<SocketAddr> {
    let spec = service.spec.as_ref()?;
    let has_ready_backend = match spec.external_traffic_policy.as_deref() {
        Some("Local") => list_ready(endpoints).any(|address| address.node_name.as_deref() == pod.node_name()),
        _ => endpoints.subsets.as_ref().is_some_and(|subsets| !subsets.is_empty()),
    };

    let address = parse_address(pod.status().host_ip.as_deref(), 80)?;
    let has_same_ip_family = parse_cluster_address(service, 80)?.is_ipv4() == address.is_ipv4();
    (has_ready_backend && has_same_ip_family && !has_source_ranges(service)).then_some(address)
}

async fn find_policies(api: &KubeReader<'_>, namespace: &str) -> Result<Policies, KubeError> {
    Ok(read_policies(
        &api.list(&Collection::within(namespace), &ListParams::default().at(ANY_VERSION)).await?,
    ))
}

/// The address at which the machine with these pods must answer HTTP, if ServiceLB forwards a web port there.
async fn find_ingress(
    api: &KubeReader<'_>,
    controller: &KubeReader<'_>,
    pods: &[Pod],
) -> Result<Option<SocketAddr>, KubeError> {
    let has_web_port = |pod: &&Pod| {
        pod.list_container_statuses().any(|container| WEB_CONTAINERS.contains(&&*container.name))
    };
    let Some(pod) = list_steady_pods(pods).find(has_web_port) else { return Ok(None) };
    let Some((namespace, name)) = find_service_of(pod) else { return Ok(None) };

    let service = api.get_opt(&Collection::within(&namespace), &name).await?;
    let endpoints = controller.get_opt(&Collection::within(&namespace), &name).await?;
    let (Some(service), Some(endpoints)) = (service, endpoints) else { return Ok(None) };
    let policy_may_block_probe = find_policies(controller, &namespace).await?.ingress;
    if policy_may_block_probe {
        return Ok(None);
    }
    Ok(find_http_address(pod, &service, &endpoints))
}

async fn list_system_pods(api: &KubeReader<'_>, node: &str) -> Result<Vec<Pod>, KubeError> {
    api.list(&Collection::in_system(), &on_node(node).at(ANY_VERSION)).await
}

/// The address of the cluster's DNS. `None` while DNS may still be starting: no DNS pod is ready, and none
/// on this machine has been restarted.
async fn find_dns_address(
    api: &KubeReader<'_>,
    controller: &KubeReader<'_>,
    own_pods: &[Pod],
) -> Result<Option<SocketAddr>, KubeError> {
    let endpoints: Option<Endpoints> = controller.get_opt(&Collection::in_system(), DNS_SERVICE).await?;
    let is_ready = endpoints.is_some_and(|dns| list_ready(&dns).next().is_some());
    if !is_ready && !own_pods.iter().any(is_restarted_dns) {
        return Ok(None);
    }

    find_service_address(api, SYSTEM_NAMESPACE, DNS_SERVICE, 53).await
}

async fn find_service_address(
    api: &KubeReader<'_>,
    namespace: &str,
    name: &str,
    port: u16,
) -> Result<Option<SocketAddr>, KubeError> {
    let service = api.get_opt(&Collection::within(namespace), name).await?;
    Ok(service.and_then(|service| parse_cluster_address(&service, port)))
}

/// Finds a LoadBalancer Service that has no external address because other pods use its host port. A Service
/// with an address is served by other nodes, or by another load balancer.
pub async fn find_portless_service(api: &KubeReader<'_>) -> Result<Option<(Target, SocketAddr)>, KubeError> {
    let first_unscheduled = on_node("").limit(50);
    let pods: Vec<Pod> = api.list_page(&Collection::in_system(), &first_unscheduled).await?.items;
    let services: BTreeSet<_> =
        pods.iter().filter(|pod| lacks_free_port(pod)).filter_map(find_service_of).collect();

    for (namespace, name) in services {
        let service = api.get_opt(&Collection::<Service>::within(&namespace), &name).await?;
        let Some(service) = service else { continue };
        let ingress =
            service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        if ingress.is_none_or(Vec::is_empty) {
            // This target counts as a failure without a probe, so its address needs no port.
            let no_port = 0;
            let address = parse_cluster_address(&service, no_port);
            return Ok(address.map(|at| (Target::PortlessService(format!("{namespace}/{name}")), at)));
        }
    }
    Ok(None)
}

/// The addresses that `node` probes: the API's Service, DNS, each peer's pod and ingress, and its own ingress.
pub async fn find_network_targets(
    api: &KubeReader<'_>,
    controller: &KubeReader<'_>,
    node: &str,
    peers: &[String],
) -> Result<NetworkTargets, KubeError> {
    let own_pods = list_system_pods(controller, node).await?;
    let mut on_service_lb = BTreeSet::from_iter(own_pods.iter().filter_map(find_service_of));
    let mut addresses = Vec::new();
    let mut add_if_found = |target: Target, address: Option<SocketAddr>| {
        if let Some(address) = address {
            addresses.push((target, address));
        }
    };

    add_if_found(Target::Service, find_service_address(api, "default", "kubernetes", 443).await?);
    add_if_found(Target::Dns, find_dns_address(api, controller, &own_pods).await?);
    for peer in peers {
        let pods = list_system_pods(controller, peer).await?;
        on_service_lb.extend(pods.iter().filter_map(find_service_of));
        let pod_address = list_steady_pods(&pods)
            .find_map(|pod| parse_address(pod.status().pod_ip.as_deref(), CLOSED_PORT));
        add_if_found(Target::Machine(peer.clone()), pod_address);
        add_if_found(Target::Ingress(peer.clone()), find_ingress(api, controller, &pods).await?);
    }
    add_if_found(Target::OwnIngress, find_ingress(api, controller, &own_pods).await?);

    let sources = list_steady_pods(&own_pods)
        .map(|pod| SourcePod { name: pod.metadata.name().to_owned(), uid: pod.metadata.uid().to_owned() })
        .collect();

    let policies = find_policies(controller, "kube-system").await?;
    Ok(NetworkTargets { sources, addresses, policies, on_service_lb })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use muster_kube::objects::testing::stored;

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
