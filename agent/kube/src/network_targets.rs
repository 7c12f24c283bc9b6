//! Finds the addresses that a machine probes to test the pods' network. No list here grows with the cluster.

use std::net::SocketAddr;

use muster_core::decide::pod_test::network::{Policies, Target};
use muster_core::types::url_encoded;
use serde_json::Value;

use super::add_ons::{is_ready, list_items, text};
use super::{KubeError, KubeReader, test_pod};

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

/// The pods with an address of their own that are not about to end.
fn list_steady_pods(pods: &Value) -> impl Iterator<Item = &Value> {
    list_items(&pods["items"]).filter(|pod| {
        is_ready(pod)
            && pod["spec"]["hostNetwork"] != true
            && pod["spec"]["restartPolicy"] == "Always"
            && pod["metadata"]["deletionTimestamp"].is_null()
            && pod["metadata"]["labels"][test_pod::MARK].is_null()
    })
}

fn parse_address(ip: &Value, port: u16) -> Option<SocketAddr> {
    Some(SocketAddr::new(text(ip).parse().ok()?, port))
}

fn read_policies(policies: &Value) -> Policies {
    let restrict = |direction: &str| {
        let mut all = list_items(&policies["items"]).flat_map(|one| list_items(&one["spec"]["policyTypes"]));
        all.any(|kind| kind == direction)
    };
    Policies { ingress: restrict("Ingress"), egress: restrict("Egress") }
}

impl KubeReader<'_> {
    async fn list_system_pods(&self, node: &str) -> Result<Value, KubeError> {
        let selector = url_encoded(&format!("spec.nodeName={node}"));
        self.read_json(&format!("{PODS}&fieldSelector={selector}")).await
    }

    /// DNS without a ready pod is no target: that is a workload that is down, or one that is still starting.
    async fn find_dns_address(&self, controller: &Self) -> Result<Option<SocketAddr>, KubeError> {
        let endpoints = controller.find_json(DNS_ENDPOINTS).await?;
        if list_items(&endpoints["subsets"]).all(|subset| subset["addresses"].is_null()) {
            return Ok(None);
        }

        let service = self.find_json(DNS_SERVICE).await?;
        Ok(parse_address(&service["spec"]["clusterIP"], 53))
    }

    pub async fn find_network_targets(
        &self,
        controller: &Self,
        node: &str,
        peers: &[String],
    ) -> Result<NetworkTargets, KubeError> {
        let mut addresses = Vec::new();
        let api_service = self.find_json(API_SERVICE).await?;
        addresses
            .extend(parse_address(&api_service["spec"]["clusterIP"], 443).map(|at| (Target::Service, at)));
        addresses.extend(self.find_dns_address(controller).await?.map(|at| (Target::Dns, at)));

        for peer in peers {
            let pods = controller.list_system_pods(peer).await?;
            let address =
                list_steady_pods(&pods).find_map(|pod| parse_address(&pod["status"]["podIP"], CLOSED_PORT));
            addresses.extend(address.map(|at| (Target::Machine(peer.clone()), at)));
        }

        let own_pods = controller.list_system_pods(node).await?;
        let sources = list_steady_pods(&own_pods)
            .map(|pod| SourcePod {
                name: text(&pod["metadata"]["name"]).to_owned(),
                uid: text(&pod["metadata"]["uid"]).to_owned(),
            })
            .collect();

        let policies = read_policies(&controller.read_json(POLICIES).await?);
        Ok(NetworkTargets { sources, addresses, policies })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_that_may_vanish_or_has_the_hosts_address_is_not_used() {
        let count = |change: fn(&mut Value)| {
            let mut pod = json!({
                "spec": { "restartPolicy": "Always" },
                "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
            });
            change(&mut pod);
            list_steady_pods(&json!({ "items": [pod] })).count()
        };

        assert_eq!(count(|_| {}), 1);
        assert_eq!(count(|pod| pod["spec"]["hostNetwork"] = json!(true)), 0);
        assert_eq!(count(|pod| pod["spec"]["restartPolicy"] = json!("OnFailure")), 0);
        assert_eq!(count(|pod| pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z")), 0);
        assert_eq!(count(|pod| pod["status"]["conditions"][0]["status"] = json!("False")), 0);
    }

    #[test]
    fn policies_are_told_apart_by_their_direction() {
        let policies = json!({ "items": [{ "spec": { "policyTypes": ["Ingress"] } }] });

        assert_eq!(read_policies(&policies), Policies { ingress: true, egress: false });
        assert_eq!(read_policies(&json!({ "items": [] })), Policies::default());
    }
}
