//! The objects of one kind, to which a request refers.

use std::marker::PhantomData;

use kube::Resource;
use kube::core::{ApiResource, DynamicObject, GroupVersionKind, Request};
use muster_core::types::url_encoded;

pub const SYSTEM_NAMESPACE: &str = "kube-system";

/// A kind of object, in one namespace or in the whole cluster. Its objects are read as `K`. Unlike `kube::Api`, it has
/// no client, so only a [`KubeApi`](crate::KubeApi) can write to it.
pub struct Collection<K> {
    pub(crate) requests: Request,
    kind: String,
    plural: String,
    namespace: Option<String>,
    object: PhantomData<fn() -> K>,
}

impl<K: Resource<DynamicType = ()>> Collection<K> {
    pub fn all() -> Self {
        Self::of(&ApiResource::erase::<K>(&()), None)
    }

    pub fn within(namespace: &str) -> Self {
        Self::of(&ApiResource::erase::<K>(&()), Some(namespace))
    }

    pub fn in_system() -> Self {
        Self::within(SYSTEM_NAMESPACE)
    }
}

impl Collection<DynamicObject> {
    /// A custom resource whose plural follows from its kind. `api_version` is `GROUP/VERSION`.
    pub fn custom(api_version: &str, kind: &str, namespace: Option<&str>) -> Self {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        Self::of(&ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind)), namespace)
    }
}

impl Collection<serde_json::Value> {
    /// A resource of which only the plural is known. `group` is empty for the core group.
    pub fn named(group: &str, version: &str, plural: &str, namespace: Option<&str>) -> Self {
        let kind = GroupVersionKind::gvk(group, version, plural);
        Self::of(&ApiResource::from_gvk_with_plural(&kind, plural), namespace)
    }
}

impl<K> Collection<K> {
    fn of(resource: &ApiResource, namespace: Option<&str>) -> Self {
        let path = DynamicObject::url_path(resource, namespace.map(url_encoded).as_deref());
        Self {
            requests: Request::new(path),
            kind: resource.kind.to_lowercase(),
            plural: resource.plural.clone(),
            namespace: namespace.map(str::to_owned),
            object: PhantomData,
        }
    }

    /// The same objects as another type: only their metadata, or raw JSON that keeps the fields of newer releases.
    pub fn read_as<T>(self) -> Collection<T> {
        let Self { requests, kind, plural, namespace, .. } = self;
        Collection { requests, kind, plural, namespace, object: PhantomData }
    }

    /// An object's name in messages, such as `lease kube-system/muster`.
    pub(crate) fn describe(&self, name: &str) -> String {
        match &self.namespace {
            Some(namespace) => format!("{} {namespace}/{name}", self.kind),
            None => format!("{} {name}", self.kind),
        }
    }

    pub(crate) fn describe_list(&self) -> String {
        format!("the list of {}", self.plural)
    }
}
