//! The step that prepares an upgrade of k3s. `muster_core` then restarts k3s.

use std::time::Duration;

use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

/// Download the archive with the container images of this release, in the background.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchImages {
    pub release: String,
    /// Whether the cluster runs that release already.
    pub is_current_release: bool,
}

impl Step for FetchImages {
    fn declare(&self) -> Declaration {
        // Retry rarely if the cluster runs the release already: the operator's own archive may then have its images.
        let pause = Duration::from_secs(if self.is_current_release { 600 } else { 30 });
        Declaration {
            admission: None,
            guard: Guard::Managed,
            log: None,
            failure: if self.is_current_release { Rule::K3sImagesOld } else { Rule::K3sImagesMissing },
            retry: Retry::After(pause),
            writes: &[],
        }
    }

    fn is_same_work(&self, _: &Self) -> bool {
        true
    }
}
