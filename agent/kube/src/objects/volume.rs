//! Persistent volumes and their claims.

use serde::Deserialize;

use super::Object;
use super::selector::Requirement;

pub type Volume = Object<VolumeSpec, BindingStatus>;
pub type VolumeClaim = Object<ClaimSpec, BindingStatus>;

impl Volume {
    /// The namespace and the name of its claim.
    pub fn claim(&self) -> Option<(&str, &str)> {
        let claim = self.spec.claim_ref.as_ref()?;
        claim.namespace.as_deref().zip(claim.name.as_deref())
    }

    pub fn is_bound_to(&self, claim: &VolumeClaim) -> bool {
        self.spec.claim_ref.as_ref().is_some_and(|bound| bound.uid.as_ref() == Some(&claim.metadata.uid))
    }

    /// The directory on its node, unless a storage driver provides the volume.
    pub fn directory(&self) -> Option<&str> {
        self.spec.local.as_ref().or(self.spec.host_path.as_ref()).map(|source| source.path.as_str())
    }

    /// Whether the kubelet creates the directory if it is missing. It does not for a `local` volume, or for a
    /// `hostPath` of the type `Directory`: the pod then waits.
    pub fn creates_directory(&self) -> bool {
        let source = self.spec.host_path.as_ref();
        source.is_some_and(|source| source.kind.as_deref() != Some("Directory"))
    }

    /// The terms of its node affinity, of which a Node must meet one. Without any, every Node can use the volume.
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
    local: Option<DirectorySource>,
    host_path: Option<DirectorySource>,
}

#[derive(Deserialize)]
struct DirectorySource {
    path: String,
    #[serde(rename = "type")]
    kind: Option<String>,
}

#[derive(Default, Deserialize)]
pub struct BindingStatus {
    phase: Option<String>,
}

impl BindingStatus {
    pub fn is_bound(&self) -> bool {
        self.phase.as_deref() == Some("Bound")
    }

    /// Whether the volume's claim was deleted.
    pub fn is_released(&self) -> bool {
        self.phase.as_deref() == Some("Released")
    }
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

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeTerm {
    pub match_expressions: Vec<Requirement>,
    pub match_fields: Vec<Requirement>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimSpec {
    pub storage_class_name: Option<String>,
    pub volume_name: Option<String>,
}
