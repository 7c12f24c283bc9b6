//! Finds the addresses that a load balancer other than ServiceLB has given to Services with a web port.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use muster_kube::prelude::*;
use muster_policies::pod_tests::network::Target;

use super::{ANY_VERSION, find_policies, has_source_ranges, parse_address, parse_cluster_address};

const MAX_SERVICES: usize = 4;
const WEB_PORTS: [u16; 2] = [80, 443];

/// `on_service_lb` has the Services that are probed at the nodes' own addresses instead.
pub async fn find_balancers(
    api: &KubeReader<'_>,
    controller: &KubeReader<'_>,
    on_service_lb: &BTreeSet<(String, String)>,
) -> Result<Vec<(Target, SocketAddr)>, KubeError> {
    let mut services = list_balanced_services(api).await?;
    services.retain(|service| {
        let key = (service.metadata.namespace().to_owned(), service.metadata.name().to_owned());
        find_web_port(service).is_some() && !on_service_lb.contains(&key)
    });
    // All machines must choose the same ones, because they compare their results.
    services.sort_by_key(|service| service.metadata.full_name());

    let mut targets = Vec::new();
    for service in services.iter().take(MAX_SERVICES) {
        let namespace = service.metadata.namespace();
        let endpoints: Option<Endpoints> =
            controller.get_opt(&Collection::within(namespace), service.metadata.name()).await?;
        let has_pods = endpoints.and_then(|found| found.subsets).is_some_and(|subsets| !subsets.is_empty());
        if !has_pods {
            continue;
        }

        let mut found = list_targets(service);
        if has_source_ranges(service) || find_policies(controller, namespace).await?.ingress {
            found.retain(|(target, _)| matches!(target, Target::Unassigned(_) | Target::Announcement(_)));
        }
        targets.extend(found);
    }
    Ok(targets)
}

async fn list_balanced_services(api: &KubeReader<'_>) -> Result<Vec<Service>, KubeError> {
    let services = Collection::<Service>::all();
    let by_type = ListParams::default().fields("spec.type=LoadBalancer").at(ANY_VERSION);
    match api.list(&services, &by_type).await {
        // Kubernetes has this selector only since 1.31.
        Err(KubeError::Status { status: 400, .. }) => {
            api.list_reduced(&services, &ListParams::default(), keep_if_balanced).await
        }
        listed => listed,
    }
}

fn keep_if_balanced(service: Service) -> Option<Service> {
    let is_balanced = service.spec.as_ref()?.type_.as_deref() == Some("LoadBalancer");
    is_balanced.then_some(service)
}

fn find_web_port(service: &Service) -> Option<u16> {
    let ports = service.spec.as_ref()?.ports.as_ref()?;
    WEB_PORTS.into_iter().find(|web_port| {
        ports.iter().any(|port| port.port == i32::from(*web_port) && port.protocol.as_deref() == Some("TCP"))
    })
}

/// The probes of the Service's first address in each family. A load balancer that has only a name gets none.
fn list_targets(service: &Service) -> Vec<(Target, SocketAddr)> {
    let name = service.metadata.full_name();
    let port = find_web_port(service).unwrap_or_default();
    let points = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let Some(points) = points.filter(|points| !points.is_empty()) else {
        return Vec::from_iter(parse_cluster_address(service, port).map(|at| (Target::Unassigned(name), at)));
    };

    let mut targets: Vec<(Target, SocketAddr)> = Vec::new();
    for point in points {
        let Some(address) = parse_address(point.ip.as_deref(), port) else { continue };
        if targets.iter().any(|(_, earlier)| earlier.is_ipv4() == address.is_ipv4()) {
            continue;
        }
        if point.ip_mode.as_deref() == Some("Proxy") {
            targets.push((Target::OutsideBalancer(name.clone()), address));
        } else {
            targets.push((Target::Balancer(name.clone()), address));
            targets.push((Target::Announcement(name.clone()), address));
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use muster_kube::objects::testing::stored;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_service_of_the_type_load_balancer_is_kept() {
        let is_kept = |kind: &str| keep_if_balanced(stored(json!({ "spec": { "type": kind } }))).is_some();
        assert_eq!(["LoadBalancer", "NodePort", "ClusterIP"].map(is_kept), [true, false, false]);
    }

    #[test]
    fn the_probes_follow_what_the_load_balancer_has_published() {
        let ports = json!([{ "port": 80, "protocol": "UDP" }, { "port": 443, "protocol": "TCP" }]);
        for (points, expected) in [
            (
                json!([{ "ip": "10.0.0.200" }, { "ip": "10.0.0.201" }]),
                "Balancer 10.0.0.200:443 Announcement 10.0.0.200:443",
            ),
            (json!([{ "ip": "192.0.2.1", "ipMode": "Proxy" }]), "OutsideBalancer 192.0.2.1:443"),
            (json!([{ "hostname": "lb.example.com" }]), ""),
            (json!([]), "Unassigned 10.43.0.9:443"),
        ] {
            let spec = json!({ "clusterIP": "10.43.0.9", "ports": ports });
            let service =
                stored(json!({ "spec": spec, "status": { "loadBalancer": { "ingress": points } } }));
            let describe = |(target, address): (Target, SocketAddr)| {
                format!("{} {address}", format!("{target:?}").split('(').next().unwrap())
            };
            assert_eq!(Vec::from_iter(list_targets(&service).into_iter().map(describe)).join(" "), expected);
        }
    }
}
