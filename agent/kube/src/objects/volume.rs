//! Persistent volumes and their claims.

use serde::Deserialize;

use super::Object;
use super::selector::Requirement;

pub type Volume = Object<VolumeSpec>;
pub type VolumeClaim = Object<ClaimSpec>;

impl Volume {
    /// The namespace and the name of its claim.
    pub fn claim(&self) -> Option<(&str, &str)> {
        let claim = self.spec.claim_ref.as_ref()?;
        claim.namespace.as_deref().zip(claim.name.as_deref())
    }

    pub fn is_bound_to(&self, claim: &VolumeClaim) -> bool {
        self.spec.claim_ref.as_ref().is_some_and(|bound| bound.uid.as_ref() == Some(&claim.metadata.uid))
    }

    /// A Node must meet one of these to use the volume. Without any, every Node can.
    pub fn node_terms(&self) -> &[NodeTerm] {
        let required = self.spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
        required.map_or(&[], |selector| &selector.node_selector_terms)
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSpec {
    claim_ref: Option<ClaimReference>,
    node_affinity: Option<NodeAffinity>,
}

#[derive(Deserialize)]
struct ClaimReference {
    namespace: Option<String>,
    name: Option<String>,
    /// Missing while the volume is only reserved for the claim.
    uid: Option<String>,
}

#[derive(Deserialize)]
struct NodeAffinity {
    required: Option<NodeSelector>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeSelector {
    node_selector_terms: Vec<NodeTerm>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeTerm {
    pub match_expressions: Vec<Requirement>,
    pub match_fields: Vec<Requirement>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimSpec {
    pub storage_class_name: Option<String>,
}
