//! What Muster reads of persistent volumes and their claims.

use k8s_openapi::api::core::v1::NodeSelectorTerm;
pub use k8s_openapi::api::core::v1::{PersistentVolume as Volume, PersistentVolumeClaim as VolumeClaim};

pub trait VolumeExt {
    /// The namespace and the name of its claim.
    fn claim(&self) -> Option<(&str, &str)>;
    /// `None` also while the volume is only reserved for a claim.
    fn claim_uid(&self) -> Option<&str>;
    /// The directory on its node, unless a storage driver provides the volume.
    fn directory(&self) -> Option<&str>;
    /// Whether the kubelet creates the directory if it is missing. It does not for a `local` volume, or for a
    /// `hostPath` of the type `Directory`: the pod then waits.
    fn creates_directory(&self) -> bool;
    /// The terms of its node affinity, of which a Node must meet one. Without any, every Node can use the volume.
    fn node_terms(&self) -> &[NodeSelectorTerm];
    fn phase(&self) -> Option<&str>;

    fn is_bound_to(&self, claim: &VolumeClaim) -> bool {
        self.claim_uid().is_some_and(|uid| claim.metadata.uid.as_deref() == Some(uid))
    }

    fn is_bound(&self) -> bool {
        self.phase() == Some("Bound")
    }

    /// Whether its claim was deleted.
    fn is_released(&self) -> bool {
        self.phase() == Some("Released")
    }
}

impl VolumeExt for Volume {
    fn claim(&self) -> Option<(&str, &str)> {
        let claim = self.spec.as_ref()?.claim_ref.as_ref()?;
        claim.namespace.as_deref().zip(claim.name.as_deref())
    }

    fn claim_uid(&self) -> Option<&str> {
        self.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref()
    }

    fn directory(&self) -> Option<&str> {
        let spec = self.spec.as_ref()?;
        let local = spec.local.as_ref().map(|source| source.path.as_str());
        local.or(spec.host_path.as_ref().map(|source| source.path.as_str()))
    }

    fn creates_directory(&self) -> bool {
        let source = self.spec.as_ref().and_then(|spec| spec.host_path.as_ref());
        source.is_some_and(|source| source.type_.as_deref() != Some("Directory"))
    }

    fn node_terms(&self) -> &[NodeSelectorTerm] {
        let required = self.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
        required.map_or(&[], |selector| &selector.node_selector_terms)
    }

    fn phase(&self) -> Option<&str> {
        self.status.as_ref()?.phase.as_deref()
    }
}

pub trait ClaimExt {
    fn storage_class(&self) -> Option<&str>;
    fn volume_name(&self) -> Option<&str>;
    fn is_bound(&self) -> bool;
}

impl ClaimExt for VolumeClaim {
    fn storage_class(&self) -> Option<&str> {
        self.spec.as_ref()?.storage_class_name.as_deref()
    }

    fn volume_name(&self) -> Option<&str> {
        self.spec.as_ref()?.volume_name.as_deref()
    }

    fn is_bound(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
    }
}
