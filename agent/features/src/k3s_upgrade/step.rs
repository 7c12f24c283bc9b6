//! The step that prepares a release. The restart is the kernel's.

use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

/// Stage the archive with the images of this release, in the background.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchImages {
    pub release: String,
}

impl Step for FetchImages {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: None,
            guard: Guard::Managed,
            log: None,
            failure: Rule::K3sImagesMissing,
            retry: Retry::NextTick,
            writes: &[],
        }
    }
}
