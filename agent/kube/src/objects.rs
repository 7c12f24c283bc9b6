//! Parses the API's objects into the types of `k8s-openapi`. Nearly all of their fields are optional, so the
//! submodules add accessors.

pub mod pod;
pub mod scheduling;
pub mod taint;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "it is for tests")]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod volume;

use std::any::TypeId;
use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::autoscaling::v1::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use kube::core::{
    DynamicObject, NamespaceResourceScope, ObjectList, ObjectMeta, PartialObjectMeta, Selector,
    SelectorExt as _,
};
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

pub type Labels = BTreeMap<String, String>;

/// A type as which the API's objects can be read. Its functions are not generic, so the large deserialisers are
/// compiled once, in this crate.
pub trait Object: Sized {
    /// Objects per request, to keep memory small.
    const PAGE_SIZE: u32 = 250;

    fn parse(json: &[u8]) -> serde_json::Result<Self>;
    fn parse_page(json: &[u8]) -> serde_json::Result<Page<Self>>;
}

pub struct Page<K> {
    pub items: Vec<K>,
    /// The token for the next page.
    pub next: Option<String>,
    /// How many objects the later pages have. The API counts them only for a list without a selector.
    pub(crate) remaining: Option<usize>,
    pub(crate) version: Option<String>,
}

impl<K> Page<K> {
    fn parse(json: &[u8]) -> serde_json::Result<Self>
    where
        K: DeserializeOwned + Clone,
    {
        let ObjectList { items, metadata, .. } = parse_json(json)?;
        Ok(Self {
            items,
            // A complete list of custom resources has an empty token.
            next: metadata.continue_.filter(|token| !token.is_empty()),
            remaining: metadata.remaining_item_count.and_then(|count| count.try_into().ok()),
            version: metadata.resource_version,
        })
    }

    pub(crate) fn map<T>(self, convert: impl FnMut(K) -> T) -> Page<T> {
        let Self { items, next, remaining, version } = self;
        Page { items: items.into_iter().map(convert).collect(), next, remaining, version }
    }
}

/// An object with the identity that the API gives to everything it stores. The libraries alone would read `{}` as a
/// Node. Its `managedFields` take most of its memory, so they are dropped unless `WITH_MANAGERS`.
#[derive(Clone)]
struct Stored<K, const WITH_MANAGERS: bool>(K);

impl<'de, K, const WITH_MANAGERS: bool> Deserialize<'de> for Stored<K, WITH_MANAGERS>
where
    K: Deserialize<'de> + Resource<Scope: 'static>,
{
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut object = K::deserialize(from)?;
        let metadata = object.meta_mut();
        let is_namespaced = TypeId::of::<K::Scope>() == TypeId::of::<NamespaceResourceScope>();
        let identity = [&metadata.name, &metadata.uid, &metadata.resource_version];
        if identity.contains(&&None) || (is_namespaced && metadata.namespace.is_none()) {
            return Err(D::Error::custom("an object lacks its name, namespace, uid or resourceVersion"));
        }
        if !WITH_MANAGERS {
            metadata.managed_fields = None;
        }
        Ok(Self(object))
    }
}

type Lean<K> = Stored<K, false>;
type WithManagers<K> = Stored<K, true>;

macro_rules! objects {
    ($form:ident, pages of $size:literal: $($kind:ty),+) => {$(
        impl Object for $kind {
            const PAGE_SIZE: u32 = $size;

            fn parse(json: &[u8]) -> serde_json::Result<Self> {
                parse_json(json).map(|stored: $form<Self>| stored.0)
            }

            fn parse_page(json: &[u8]) -> serde_json::Result<Page<Self>> {
                Ok(Page::<$form<Self>>::parse(json)?.map(|stored| stored.0))
            }
        }
    )+};
}

objects!(Lean, pages of 50: Node, Pod, DaemonSet, Job);
objects!(Lean, pages of 250: ConfigMap, Endpoints, Event, PersistentVolume, PersistentVolumeClaim, Service);
objects!(Lean, pages of 250: ClusterRole, ClusterRoleBinding, Role, RoleBinding);
objects!(Lean, pages of 250: HorizontalPodAutoscaler, NetworkPolicy, PodDisruptionBudget);
objects!(Lean, pages of 500: Lease, PartialObjectMeta);
objects!(WithManagers, pages of 50: Deployment, DynamicObject);

impl Object for Value {
    fn parse(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    fn parse_page(json: &[u8]) -> serde_json::Result<Page<Self>> {
        Page::parse(json)
    }
}

/// For objects that are only counted.
impl Object for IgnoredAny {
    fn parse(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    fn parse_page(json: &[u8]) -> serde_json::Result<Page<Self>> {
        Page::parse(json)
    }
}

/// The API stores later times than `k8s-openapi` can hold. One such time, which any kubelet can write into its status,
/// must not make a whole list unreadable.
fn parse_json<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(json).or_else(|_| {
        let mut raw = serde_json::from_slice(json)?;
        cap_times(&mut raw);
        serde_json::from_slice(&serde_json::to_vec(&raw)?)
    })
}

fn cap_times(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(cap_times),
        Value::Object(fields) => {
            for (key, field) in fields {
                let is_time = ["Time", "Timestamp", "At", "timeAdded"].iter().any(|end| key.ends_with(end));
                match field {
                    Value::String(text)
                        if is_time && text.ends_with('Z') && text.parse::<Timestamp>().is_err() =>
                    {
                        *text = "9999-01-01T00:00:00Z".to_owned();
                    }
                    _ => cap_times(field),
                }
            }
        }
        _ => {}
    }
}

/// In seconds since 1970.
pub fn to_unix(time: &Option<Time>) -> Option<i64> {
    time.as_ref().map(|time| time.0.as_second())
}

/// A selector that cannot be evaluated selects nothing.
pub fn selects(selector: &LabelSelector, labels: &Labels) -> bool {
    Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(labels))
}

pub trait MetaExt {
    fn name(&self) -> &str;
    /// Empty for an object without one.
    fn namespace(&self) -> &str;
    fn uid(&self) -> &str;
    /// Its `resourceVersion`.
    fn version(&self) -> &str;
    fn label(&self, key: &str) -> Option<&str>;
    fn annotation(&self, key: &str) -> Option<&str>;
    fn owners(&self) -> &[OwnerReference];
    fn is_deleted(&self) -> bool;
    /// False if it is unknown when the object was created.
    fn was_created_before(&self, unix: i64) -> bool;

    /// `NAMESPACE/NAME`.
    fn full_name(&self) -> String {
        format!("{}/{}", self.namespace(), self.name())
    }

    fn has_controller(&self) -> bool {
        self.owners().iter().any(|owner| owner.controller == Some(true))
    }

    fn find_owner(&self, kind: &str) -> Option<&OwnerReference> {
        self.owners().iter().find(|owner| owner.kind == kind)
    }
}

impl MetaExt for ObjectMeta {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or_default()
    }

    fn uid(&self) -> &str {
        self.uid.as_deref().unwrap_or_default()
    }

    fn version(&self) -> &str {
        self.resource_version.as_deref().unwrap_or_default()
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(key).map(String::as_str)
    }

    fn owners(&self) -> &[OwnerReference] {
        self.owner_references.as_deref().unwrap_or_default()
    }

    fn is_deleted(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    fn was_created_before(&self, unix: i64) -> bool {
        to_unix(&self.creation_timestamp).is_some_and(|created| created < unix)
    }
}
