//! Chooses which pods and endpoints of an unreachable machine to mark as not ready, so that their Services stop
//! sending traffic there. A pod is marked only if all its Services have a ready endpoint elsewhere.

use std::collections::BTreeSet;
use std::net::IpAddr;

/// The unreachable machines that Kubernetes still shows as Ready, their pods, and the related EndpointSlices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Backends {
    pub machines: Vec<MachineSeen>,
    pub pods: Vec<PodSeen>,
    pub slices: Vec<SliceSeen>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineSeen {
    pub name: String,
    pub address: IpAddr,
    /// The version of its kubelet's Lease.
    pub lease_version: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodSeen {
    /// `namespace/name`, like every name of an object here.
    pub name: String,
    pub uid: String,
    pub is_ready: bool,
    /// Whether the pod has a PersistentVolumeClaim.
    pub has_volume_claim: bool,
}

/// An EndpointSlice that Kubernetes computes from pod readiness. Others are left out: nothing would undo a mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SliceSeen {
    pub name: String,
    pub service: String,
    pub kind: ServiceKind,
    /// The endpoints that are ready.
    pub endpoints: Vec<EndpointSeen>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceKind {
    Ordinary,
    /// `internalTrafficPolicy: Local`. Each machine uses only its own pods, so no other pod can take their requests.
    Local,
    /// The Service `kubernetes`, whose endpoints are the servers.
    Api,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointSeen {
    /// Its place in the slice's list.
    pub index: usize,
    pub address: IpAddr,
    pub node: Option<String>,
    pub pod_uid: Option<String>,
}

impl EndpointSeen {
    fn is_on(&self, machine: &MachineSeen) -> bool {
        self.node.as_ref() == Some(&machine.name) || self.address == machine.address
    }
}

/// The objects that become not ready.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Marks {
    pub pods: BTreeSet<String>,
    /// Each as the name of its slice, and its index there.
    pub endpoints: BTreeSet<(String, usize)>,
}

impl Backends {
    pub fn choose_marks(&self, machine: &MachineSeen) -> Marks {
        let covered_services = self.list_covered_services();
        let spared_pod_uids = self.list_spared_pod_uids(machine, &covered_services);

        let mut marks = Marks::default();
        for slice in self.slices.iter().filter(|slice| covered_services.contains(slice.service.as_str())) {
            for endpoint in slice.endpoints.iter().filter(|endpoint| endpoint.is_on(machine)) {
                // An endpoint of the API is a server, and has no pod.
                if slice.kind == ServiceKind::Api {
                    marks.endpoints.insert((slice.name.clone(), endpoint.index));
                    continue;
                }
                let pod = self.pods.iter().find(|pod| Some(&pod.uid) == endpoint.pod_uid.as_ref());
                let Some(pod) = pod else { continue };
                // Skip pods with a PVC: a database operator may react with a failover that cannot be undone.
                if pod.has_volume_claim || spared_pod_uids.contains(&pod.uid) {
                    continue;
                }
                marks.endpoints.insert((slice.name.clone(), endpoint.index));
                if pod.is_ready {
                    marks.pods.insert(pod.name.clone());
                }
            }
        }
        marks
    }

    /// The machine's pods that back a Service which cannot do without them. They must stay ready, because a pod's
    /// readiness applies to all its Services.
    fn list_spared_pod_uids(&self, machine: &MachineSeen, covered: &BTreeSet<&str>) -> BTreeSet<String> {
        let uncovered = self.slices.iter().filter(|slice| !covered.contains(slice.service.as_str()));
        let endpoints =
            uncovered.flat_map(|slice| &slice.endpoints).filter(|endpoint| endpoint.is_on(machine));
        endpoints.filter_map(|endpoint| endpoint.pod_uid.clone()).collect()
    }

    /// The "covered" Services: those that could answer every request without the unreachable machines.
    fn list_covered_services(&self) -> BTreeSet<&str> {
        let is_elsewhere =
            |endpoint: &EndpointSeen| !self.machines.iter().any(|machine| endpoint.is_on(machine));
        let is_covered =
            |slice: &&SliceSeen| slice.kind != ServiceKind::Local && slice.endpoints.iter().any(is_elsewhere);
        self.slices.iter().filter(is_covered).map(|slice| slice.service.as_str()).collect()
    }
}
