//! Whether a host's version of cgroups rules out newer releases of k3s.

use std::path::Path;

use muster_core::types::Known;

use crate::{Cgroups, HostRequirements, Tree, probe};

/// Whether the host under this root has booted with cgroup version 1.
pub fn has_cgroup_v1(root: &Path) -> bool {
    matches!(probe::live::cgroups(&Tree::new(root)), Known::Yes(Cgroups::V1(_)))
}

impl HostRequirements {
    /// Whether the operator has told the kubelet to run with cgroup version 1, or Muster not to check.
    pub fn tolerates_cgroup_v1(&self) -> bool {
        self.skip.contains("cgroup.version")
    }
}
