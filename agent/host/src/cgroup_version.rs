//! Whether a host's version of cgroups rules out newer releases of k3s.

use std::path::Path;

use crate::{Cgroups, HostRequirements, Tree, plan, probe};

/// Whether the kubelet of this release refuses cgroup version 1, unless it has `failCgroupV1: false`.
pub fn refuses_cgroup_v1(release: &str) -> bool {
    plan::minor(release).is_some_and(|minor| minor >= 35)
}

/// Whether the host under this root has booted with cgroup version 1.
pub fn has_cgroup_v1(root: &Path) -> bool {
    matches!(probe::live::cgroups(&Tree::new(root)), muster_core::types::Known::Yes(Cgroups::V1(_)))
}

impl HostRequirements {
    /// Whether the operator has told the kubelet to run with cgroup version 1, or Muster not to check.
    pub fn tolerates_cgroup_v1(&self) -> bool {
        self.skip.contains("cgroup.version")
    }
}
