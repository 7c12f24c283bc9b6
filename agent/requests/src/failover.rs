//! Fast failover in the Kubernetes API: reads the pods and Services of unreachable machines, and "marks" their
//! pods and endpoints, which is to set them to not ready. It also reads and writes the annotation that says that a
//! cluster was created with fast failover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1;
use muster_core::types::labels::FAST_FAILOVER;
use muster_kube::NodeInfo;
use muster_kube::heal::kubelet_leases;
use muster_kube::objects::pod::Pod;
use muster_kube::prelude::*;
use muster_policies::failover::{
    Backends, EndpointSeen, MachineSeen, Marks, Origin, PodSeen, ServiceKind, SliceSeen,
};
use muster_sys::edge::clock;
use serde_json::{Value, json};

use crate::add_ons::{annotate_system_namespace, is_young, read_system_namespace};

/// The EndpointSlice of the API servers.
const API_SLICE: &str = "default/kubernetes";
/// A machine may have pods in a hundred namespaces, and each patch waits for etcd's disks.
const PARALLEL_REQUESTS: usize = 12;

struct EndpointSlice {
    metadata: ObjectMeta,
    /// Raw JSON, because a patch replaces the whole list, and so must write every field back.
    endpoints: Option<Vec<Value>>,
}

impl EndpointSlice {
    fn collection(namespace: &str) -> Collection<DynamicObject> {
        Collection::<v1::EndpointSlice>::within(namespace).read_as()
    }

    fn of(object: DynamicObject) -> Self {
        Self { endpoints: object.data["endpoints"].as_array().cloned(), metadata: object.metadata }
    }
}

/// One reading of the pods and EndpointSlices. A patch has no effect on an object that has changed since.
#[derive(Default)]
pub struct BackendObjects {
    pub seen: Backends,
    pods: Vec<Pod>,
    slices: Vec<EndpointSlice>,
}

/// Runs the requests concurrently, and returns their results in the same order.
async fn run_in_parallel<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    stream::iter(requests).buffered(PARALLEL_REQUESTS).collect().await
}

fn describe_pod(pod: &Pod) -> PodSeen {
    let has_ephemeral_claim = pod.list_volumes().any(|volume| volume.ephemeral.is_some());
    PodSeen {
        name: pod.metadata.full_name(),
        uid: pod.metadata.uid().to_owned(),
        is_ready: pod.is_ready(),
        has_volume_claim: has_ephemeral_claim || pod.list_claims().next().is_some(),
    }
}

/// Describes a ready endpoint; `None` for any other. A missing condition means ready.
fn describe_endpoint((index, endpoint): (usize, &Value)) -> Option<EndpointSeen> {
    if endpoint["conditions"]["ready"] == false {
        return None;
    }
    Some(EndpointSeen {
        index,
        address: endpoint["addresses"][0].as_str()?.parse().ok()?,
        node: endpoint["nodeName"].as_str().map(str::to_owned),
        pod_uid: endpoint["targetRef"]["uid"].as_str().map(str::to_owned),
    })
}

/// `None` for a slice that failover leaves alone: it has no Service, its Service also wants pods that are not ready,
/// or a controller other than Kubernetes's own manages it.
fn describe_slice(slice: &EndpointSlice, services: &BTreeMap<String, ServiceSpec>) -> Option<SliceSeen> {
    let metadata = &slice.metadata;
    let name = metadata.full_name();
    let service = metadata.label("kubernetes.io/service-name")?;
    let kind = if name == API_SLICE {
        ServiceKind::Api
    } else {
        let spec = services.get(service)?;
        let manager = metadata.label("endpointslice.kubernetes.io/managed-by");
        if spec.publish_not_ready_addresses == Some(true)
            || manager != Some("endpointslice-controller.k8s.io")
        {
            return None;
        }
        // Ignore `externalTrafficPolicy`, because kube-proxy still sends clients inside the cluster to all pods.
        let is_local = spec.internal_traffic_policy.as_deref() == Some("Local");
        if is_local { ServiceKind::Local } else { ServiceKind::Ordinary }
    };

    let endpoints = slice.endpoints.iter().flatten().enumerate().filter_map(describe_endpoint).collect();
    Some(SliceSeen { name, service: format!("{}/{service}", metadata.namespace()), kind, endpoints })
}

/// Sets the slice's endpoints in `marks` to not ready, except for those of pods that could not be marked themselves.
/// `None` if no endpoint changes.
fn build_slice_patch(slice: &EndpointSlice, marks: &Marks, unmarked_pod_uids: &[&str]) -> Option<Value> {
    let name = slice.metadata.full_name();
    let mut endpoints = slice.endpoints.clone()?;
    for (_, index) in marks.endpoints.iter().filter(|(slice, _)| *slice == name) {
        let endpoint = endpoints.get_mut(*index)?;
        let is_pod_unmarked = unmarked_pod_uids.iter().any(|uid| endpoint["targetRef"]["uid"] == *uid);
        if !is_pod_unmarked {
            endpoint["conditions"]["ready"] = json!(false);
            endpoint["conditions"]["serving"] = json!(false);
        }
    }
    if Some(&endpoints) == slice.endpoints.as_ref() {
        return None;
    }
    let version = slice.metadata.version();
    Some(json!({ "metadata": { "resourceVersion": version }, "endpoints": endpoints }))
}

/// Whether the cluster was created with fast failover. An annotation on the namespace `kube-system` records it.
pub async fn read_origin(api: &KubeReader<'_>) -> Result<Origin, KubeError> {
    let namespace = read_system_namespace(api).await?;
    Ok(match namespace.metadata.annotation(FAST_FAILOVER) {
        Some(_) => Origin::Annotated,
        None if is_young(&namespace) => Origin::Young,
        None => Origin::Older,
    })
}

/// Reads the pods of these unreachable machines, and the EndpointSlices in the pods' namespaces. Fails if any
/// object cannot be read.
pub async fn read_backends(
    api: &KubeReader<'_>,
    machines: &BTreeMap<IpAddr, String>,
) -> Result<BackendObjects, KubeError> {
    let mut found = BackendObjects::default();
    for (address, name) in machines {
        let node = api.get_opt(&NodeInfo::collection(), name).await?;
        let Some(node) = node else { continue };
        let has_kubernetes_noticed = !node.is_ready();
        let is_another_machine = !node.addresses.contains(&address.to_string());
        if has_kubernetes_noticed || is_another_machine {
            continue;
        }
        let lease = api.get_opt(&kubelet_leases(), &node.name).await?;
        let lease_version = lease.map(|lease| lease.metadata.version().to_owned());
        found.pods.extend(api.list_pods_on(&node.name).await?);
        found.seen.machines.push(MachineSeen { name: node.name, address: *address, lease_version });
    }
    if found.seen.machines.is_empty() {
        return Ok(found);
    }

    found.seen.pods = found.pods.iter().map(describe_pod).collect();
    // The API's own slice is in `default`.
    let mut namespaces = BTreeSet::from(["default"]);
    namespaces.extend(found.pods.iter().map(|pod| pod.metadata.namespace()));
    let reads =
        Vec::from_iter(namespaces.into_iter().map(|namespace| read_slices_and_services(api, namespace)));
    for read in run_in_parallel(reads).await {
        let (slices, services) = read?;
        found.seen.slices.extend(slices.iter().filter_map(|slice| describe_slice(slice, &services)));
        found.slices.extend(slices);
    }
    Ok(found)
}

async fn read_slices_and_services(
    api: &KubeReader<'_>,
    namespace: &str,
) -> Result<(Vec<EndpointSlice>, BTreeMap<String, ServiceSpec>), KubeError> {
    let all = ListParams::default();
    let to_slice = |object: DynamicObject| Some(EndpointSlice::of(object));
    let slices = api.list_reduced(&EndpointSlice::collection(namespace), &all, to_slice).await?;
    let to_spec = |service: Service| Some((service.metadata.name?, service.spec.unwrap_or_default()));
    let services = api.list_reduced(&Collection::within(namespace), &all, to_spec).await?;
    Ok((slices, services.into_iter().collect()))
}

/// Records that the cluster was created with fast failover.
pub async fn record_origin(api: &KubeApi<'_>) -> Result<(), KubeError> {
    annotate_system_namespace(api, FAST_FAILOVER).await
}

/// Sets the pods and endpoints in `marks` to not ready. The API's own endpoints come first, because a webhook
/// can delay every later patch. Pods precede their endpoints, because a running controller manager would
/// otherwise restore the endpoints from the pods.
///
/// # Errors
/// The first patch that has failed. It does not stop the others.
pub async fn mark_not_ready(
    api: &KubeApi<'_>,
    found: &BackendObjects,
    marks: &Marks,
    cause: &str,
) -> Result<(), KubeError> {
    let (api_slices, other_slices): (Vec<_>, Vec<_>) =
        found.slices.iter().partition(|slice| slice.metadata.full_name() == API_SLICE);
    let mut outcome = mark_slices(api, &api_slices, marks, /* unmarked_pod_uids: */ &[]).await;

    let pods = Vec::from_iter(found.pods.iter().filter(|pod| marks.pods.contains(&pod.metadata.full_name())));
    let mut unmarked_pod_uids = Vec::new();
    for (pod, patched) in pods.iter().zip(mark_pods(api, &pods, cause).await) {
        if patched.is_err() {
            unmarked_pod_uids.push(pod.metadata.uid());
        }
        outcome = outcome.and(patched);
    }

    outcome.and(mark_slices(api, &other_slices, marks, &unmarked_pod_uids).await)
}

/// Returns one result for each pod, in the same order.
async fn mark_pods(api: &KubeApi<'_>, pods: &[&Pod], cause: &str) -> Vec<Result<(), KubeError>> {
    let condition = json!({
        "type": "Ready", "status": "False", "reason": "MachineUnreachable",
        "message": format!("Muster: {cause}."), "lastTransitionTime": clock::wall_text(),
    });
    let mut patches = Vec::new();
    for Pod { metadata, .. } in pods {
        let patch = json!({
            "metadata": { "uid": metadata.uid(), "resourceVersion": metadata.version() },
            "status": { "conditions": [condition] },
        });
        patches.push(async move {
            let pods = Collection::<Pod>::within(metadata.namespace());
            unless_changed(api.patch_status(&pods, metadata.name(), Patch::Strategic(&patch)).await)
        });
    }
    run_in_parallel(patches).await
}

async fn mark_slices(
    api: &KubeApi<'_>,
    slices: &[&EndpointSlice],
    marks: &Marks,
    unmarked_pod_uids: &[&str],
) -> Result<(), KubeError> {
    let mut patches = Vec::new();
    for slice in slices {
        let Some(patch) = build_slice_patch(slice, marks, unmarked_pod_uids) else { continue };
        patches.push(async move {
            let slices = EndpointSlice::collection(slice.metadata.namespace());
            unless_changed(api.merge(&slices, slice.metadata.name(), &patch).await)
        });
    }
    run_in_parallel(patches).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_kube::objects::testing::stored;

    fn slice(manager: &str) -> EndpointSlice {
        let labels =
            json!({ "kubernetes.io/service-name": "web", "endpointslice.kubernetes.io/managed-by": manager });
        let endpoints = json!([
            { "addresses": ["10.42.0.5"], "conditions": { "ready": false } },
            { "addresses": ["10.42.1.5"], "conditions": { "terminating": false }, "zone": "a" },
        ]);
        EndpointSlice::of(stored(json!({ "metadata": { "labels": labels }, "endpoints": endpoints })))
    }

    #[test]
    fn only_slices_that_kubernetes_computes_from_readiness_count() {
        let kind = |manager, spec| {
            let services = [("web".to_owned(), serde_json::from_value(spec).unwrap())].into();
            describe_slice(&slice(manager), &services).map(|seen| seen.kind)
        };
        let own = "endpointslice-controller.k8s.io";

        assert_eq!(kind(own, json!({})), Some(ServiceKind::Ordinary));
        assert_eq!(kind(own, json!({ "externalTrafficPolicy": "Local" })), Some(ServiceKind::Ordinary));
        assert_eq!(kind(own, json!({ "internalTrafficPolicy": "Local" })), Some(ServiceKind::Local));
        assert_eq!(kind(own, json!({ "publishNotReadyAddresses": true })), None);
        assert_eq!(kind("a-service-mesh", json!({})), None);
    }

    #[test]
    fn a_patch_changes_two_conditions_and_names_the_version_that_was_read() {
        let marks = Marks { endpoints: [("n/test".into(), 1)].into(), ..Marks::default() };
        let patch = build_slice_patch(&slice(""), &marks, &[]).unwrap();

        let conditions = json!({ "ready": false, "serving": false, "terminating": false });
        let marked = json!({ "addresses": ["10.42.1.5"], "conditions": conditions, "zone": "a" });
        assert_eq!(patch["endpoints"], json!([slice("").endpoints.unwrap()[0], marked]));
        assert_eq!(patch["metadata"]["resourceVersion"], "1");
        assert_eq!(build_slice_patch(&slice(""), &Marks::default(), &[]), None);
    }
}
