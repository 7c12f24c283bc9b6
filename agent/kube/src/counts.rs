//! Counts objects, to tell how much a cluster or a backup holds.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, PersistentVolume, Pod, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::ClusterRole;
use kube::Resource;
use muster_core::types::Known;
use muster_sys::edge::http::HttpError;
use serde::de::IgnoredAny;

use crate::prelude::*;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    ClusterRoles,
    ConfigMaps,
    Deployments,
    Namespaces,
    Nodes,
    Pods,
    Secrets,
    ServiceAccounts,
    Volumes,
}

fn collect<K: Resource<DynamicType = ()>>(namespace: Option<&str>) -> Collection<IgnoredAny> {
    namespace.map_or_else(Collection::<K>::all, Collection::<K>::within).read_as()
}

impl KubeReader<'_> {
    /// How many objects a namespace has, or the whole cluster; absent when nothing listens.
    pub async fn count(&self, kind: Kind, namespace: Option<&str>) -> Known<usize> {
        let objects = match kind {
            Kind::ClusterRoles => collect::<ClusterRole>(namespace),
            Kind::ConfigMaps => collect::<ConfigMap>(namespace),
            Kind::Deployments => collect::<Deployment>(namespace),
            Kind::Namespaces => collect::<Namespace>(namespace),
            Kind::Nodes => collect::<Node>(namespace),
            Kind::Pods => collect::<Pod>(namespace),
            Kind::Secrets => collect::<Secret>(namespace),
            Kind::ServiceAccounts => collect::<ServiceAccount>(namespace),
            Kind::Volumes => collect::<PersistentVolume>(namespace),
        };
        match self.count_objects(&objects).await {
            Err(KubeError::Http(HttpError::Refused { .. })) => Known::Absent,
            Err(KubeError::Http(error)) => Known::unknown(objects.describe_list(), error.to_string()),
            count => Known::of_result(objects.describe_list(), count),
        }
    }
}
