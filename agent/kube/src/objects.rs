//! The objects of the Kubernetes API, with the fields that Muster reads.
//!
//! A field that the API always writes is required, so an object without it cannot be read. A text that the API
//! may omit is an `Option`. It omits empty lists, `false` and most zeros, so those have defaults.

pub mod deployment;
pub mod node;
pub mod pod;
pub mod scheduling;
pub mod selector;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub mod volume;

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

pub type Labels = BTreeMap<String, String>;

#[derive(Deserialize)]
pub struct List<T> {
    pub items: Vec<T>,
    #[serde(default)]
    pub metadata: ListMetadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListMetadata {
    #[serde(rename = "continue")]
    continue_token: Option<String>,
    pub remaining_item_count: usize,
}

impl ListMetadata {
    /// The token for the next page. A complete list of custom resources has an empty one.
    pub fn next_page(&self) -> Option<&str> {
        self.continue_token.as_deref().filter(|token| !token.is_empty())
    }
}

/// Any object of the API. A part whose type is `IgnoredAny` is skipped.
#[derive(Deserialize)]
pub struct Object<Spec = IgnoredAny, Status = IgnoredAny, Meta = Metadata> {
    pub metadata: Meta,
    #[serde(default)]
    pub spec: Spec,
    #[serde(default)]
    pub status: Status,
}

/// The metadata of an object that must have a namespace.
pub type Namespaced = Metadata<String>;
/// As `Namespaced`, with `managedFields`. Those are large, so other objects skip them.
pub type Managed = Metadata<String, Vec<FieldManager>>;

/// An object's metadata. The type parameters make the namespace required, and choose whether to read `managedFields`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Metadata<Namespace = Option<String>, Managers = IgnoredAny> {
    pub name: String,
    pub namespace: Namespace,
    pub uid: String,
    pub resource_version: String,
    pub generation: Option<i64>,
    #[serde(default, deserialize_with = "empty_if_null")]
    pub labels: Labels,
    #[serde(default, deserialize_with = "empty_if_null")]
    pub annotations: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "empty_if_null")]
    pub owner_references: Vec<Owner>,
    pub creation_timestamp: Option<String>,
    pub deletion_timestamp: Option<String>,
    pub deletion_grace_period_seconds: Option<i64>,
    #[serde(default)]
    pub managed_fields: Managers,
}

impl<Namespace, Managers> Metadata<Namespace, Managers> {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(String::as_str)
    }

    pub fn is_deleted(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    pub fn has_controller(&self) -> bool {
        self.owner_references.iter().any(|owner| owner.controller)
    }

    pub fn find_owner(&self, kind: &str) -> Option<&Owner> {
        self.owner_references.iter().find(|owner| owner.kind == kind)
    }
}

#[derive(Deserialize)]
pub struct Owner {
    pub kind: String,
    pub name: String,
    #[serde(default)]
    pub controller: bool,
}

#[derive(Deserialize)]
pub struct FieldManager {
    pub manager: Option<String>,
    #[serde(default, rename = "fieldsV1")]
    pub fields: Value,
}

#[derive(Deserialize)]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: Option<String>,
    pub message: Option<String>,
    #[serde(rename = "lastHeartbeatTime")]
    pub reported: Option<String>,
    #[serde(rename = "lastTransitionTime")]
    pub changed: Option<String>,
}

#[derive(Default, Deserialize)]
pub struct Conditions(pub Vec<Condition>);

impl Conditions {
    pub fn find(&self, kind: &str) -> Option<&Condition> {
        self.0.iter().find(|condition| condition.kind == kind)
    }

    pub fn is_ready(&self) -> bool {
        self.find("Ready").is_some_and(|condition| condition.status == "True")
    }
}

/// A ConfigMap or a Secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DataObject {
    pub data: BTreeMap<String, String>,
    pub binary_data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    pub reason: Option<String>,
    pub message: Option<String>,
    pub last_timestamp: Option<String>,
}

/// The object of the kind `Status` with which the API refuses a request.
#[derive(Default, Deserialize)]
pub(crate) struct Refusal {
    pub reason: Option<String>,
    pub message: Option<String>,
    details: Option<RefusalDetails>,
}

#[derive(Deserialize)]
struct RefusalDetails {
    #[serde(default)]
    causes: Vec<Refusal>,
}

impl Refusal {
    /// Parses an error response. A body in another format, such as a proxy's, yields no reason and no message.
    pub fn parse(body: &[u8]) -> Self {
        serde_json::from_slice(body).unwrap_or_default()
    }

    pub fn first_cause(&self) -> Option<&str> {
        self.details.as_ref()?.causes.first()?.message.as_deref()
    }
}

fn empty_if_null<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// Reads an empty string as `None`, for the fields that the API leaves empty instead of omitting them.
pub(crate) fn none_if_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.filter(|text| !text.is_empty()))
}
