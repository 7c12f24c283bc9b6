//! Finds the addresses that a machine probes to test the pods' network. No list here grows with the cluster.

use std::net::SocketAddr;

use muster_core::types::labels::POD_TEST;
use muster_core::types::url_encoded;
use muster_features::pod_tests::network::{Policies, Target};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::objects::Object;
use super::objects::pod::Pod;
use super::{KubeError, KubeReader};

const PODS: &str = "/api/v1/namespaces/kube-system/pods?resourceVersion=0";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/kube-system/networkpolicies?resourceVersion=0";
const API_SERVICE: &str = "/api/v1/namespaces/default/services/kubernetes";
const DNS_SERVICE: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
const DNS_ENDPOINTS: &str = "/api/v1/namespaces/kube-system/endpoints/kube-dns";
/// The port of the old service "discard". A pod that refuses the connection has been reached.
const CLOSED_PORT: u16 = 9;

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
struct ServiceSpec {
    #[serde(rename = "clusterIP")]
    address: Option<String>,
}

#[derive(Deserialize)]
struct Endpoints {
    #[serde(default)]
    subsets: Vec<EndpointSubset>,
}

#[derive(Deserialize)]
struct EndpointSubset {
    /// Those of the ready pods.
    addresses: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PolicySpec {
    policy_types: Vec<String>,
}

/// The pods with an address of their own that are not about to end.
fn list_steady_pods(pods: &[Pod]) -> impl Iterator<Item = &Pod> {
    pods.iter().filter(|pod| {
        pod.status.conditions.is_ready()
            && !pod.spec.host_network
            && pod.spec.restart_policy.as_deref() == Some("Always")
            && !pod.metadata.is_deleted()
            && pod.metadata.label(POD_TEST).is_none()
    })
}

fn parse_address(ip: Option<&str>, port: u16) -> Option<SocketAddr> {
    Some(SocketAddr::new(ip?.parse().ok()?, port))
}

fn read_policies(policies: &[Object<PolicySpec>]) -> Policies {
    let restrict = |direction: &str| {
        let mut all = policies.iter().flat_map(|one| &one.spec.policy_types);
        all.any(|kind| kind == direction)
    };
    Policies { ingress: restrict("Ingress"), egress: restrict("Egress") }
}

impl KubeReader<'_> {
    async fn list_system_pods(&self, node: &str) -> Result<Vec<Pod>, KubeError> {
        let selector = url_encoded(&format!("spec.nodeName={node}"));
        self.read_items(&format!("{PODS}&fieldSelector={selector}")).await
    }

    /// DNS without a ready pod is no target: that is a workload that is down, or one that is still starting.
    async fn find_dns_address(&self, controller: &Self) -> Result<Option<SocketAddr>, KubeError> {
        let endpoints: Option<Endpoints> = controller.find_object(DNS_ENDPOINTS).await?;
        if endpoints.iter().flat_map(|one| &one.subsets).all(|subset| subset.addresses.is_none()) {
            return Ok(None);
        }

        self.find_service_address(DNS_SERVICE, 53).await
    }

    async fn find_service_address(&self, path: &str, port: u16) -> Result<Option<SocketAddr>, KubeError> {
        let service: Option<Object<ServiceSpec>> = self.find_object(path).await?;
        Ok(service.and_then(|service| parse_address(service.spec.address.as_deref(), port)))
    }

    pub async fn find_network_targets(
        &self,
        controller: &Self,
        node: &str,
        peers: &[String],
    ) -> Result<NetworkTargets, KubeError> {
        let mut addresses = Vec::new();
        addresses.extend(self.find_service_address(API_SERVICE, 443).await?.map(|at| (Target::Service, at)));
        addresses.extend(self.find_dns_address(controller).await?.map(|at| (Target::Dns, at)));

        for peer in peers {
            let pods = controller.list_system_pods(peer).await?;
            let address = list_steady_pods(&pods)
                .find_map(|pod| parse_address(pod.status.address.as_deref(), CLOSED_PORT));
            addresses.extend(address.map(|at| (Target::Machine(peer.clone()), at)));
        }

        let own_pods = controller.list_system_pods(node).await?;
        let sources = list_steady_pods(&own_pods)
            .map(|pod| SourcePod { name: pod.metadata.name.clone(), uid: pod.metadata.uid.clone() })
            .collect();

        let policies = read_policies(&controller.read_items(POLICIES).await?);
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
    fn policies_are_told_apart_by_their_direction() {
        let policies = [stored(json!({ "spec": { "policyTypes": ["Ingress"] } }))];

        assert_eq!(read_policies(&policies), Policies { ingress: true, egress: false });
        assert_eq!(read_policies(&[]), Policies::default());
    }
}
