//! The proof that a machine is gone for good. Only an operator's declaration or a cloud's report is proof.
//!
//! Silence is no proof. Neither is a failed request, or not finding an instance that is in another region.

use std::fmt;
use std::time::Duration;

use super::{HealSeen, NodeSeen};
use crate::types::{Instance, InstancesSeen, brief};

/// A cloud's API is eventually consistent, so it may omit an instance that is younger than this.
const SETTLED_AGE: Duration = Duration::from_secs(15 * 60);
/// An instance of `SETTLED_AGE` counts as gone once the cloud's answers have omitted it for this long.
const SETTLED_UNLISTED_PERIOD: Duration = Duration::from_secs(15);

/// The proof, as a description of its source, which `Display` prints.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct GoneProof(String);

impl GoneProof {
    pub fn of_instance(instances: &InstancesSeen, instance: &Instance) -> Option<Self> {
        instances.is_terminated(instance).then(|| Self::reported_terminated(instance))
    }

    /// The proof for an instance that already existed `age` ago. A cloud may omit a new instance from its lists,
    /// but if it omits an old one, that is proof, too.
    pub(in crate::decide) fn of_old_instance(
        instances: &InstancesSeen,
        instance: &Instance,
        age: Duration,
    ) -> Option<Self> {
        let has_vanished = age >= SETTLED_AGE && instances.unlisted_for(instance) >= SETTLED_UNLISTED_PERIOD;
        (has_vanished || instances.is_terminated(instance)).then(|| Self::reported_terminated(instance))
    }

    fn reported_terminated(instance: &Instance) -> Self {
        Self(format!("its cloud reports {} as terminated", brief(instance.id())))
    }

    /// The cloud's report on a Node's machine. It is looked up by instance ID, because addresses are reused. The
    /// address is the fallback if the Node has no instance ID, or if this machine has none and so looks up no IDs.
    pub(super) fn from_cloud(seen: &HealSeen, node: &NodeSeen) -> Option<Self> {
        match &node.instance {
            Some(instance) if seen.instances.own.is_some() => Self::of_instance(&seen.instances, instance),
            _ => node.addresses.iter().find_map(|address| seen.terminated.get(address).cloned()).map(Self),
        }
    }

    /// The label with which an operator has declared the Node's machine destroyed, or the cloud's report.
    pub(super) fn of_node(seen: &HealSeen, node: &NodeSeen) -> Option<Self> {
        if node.volume_state.is_declared_destroyed {
            return Some(Self("its Node says that it is destroyed".to_owned()));
        }
        Self::from_cloud(seen, node)
    }

    /// The proof for a machine that holds a local volume, and whose Node was deleted. Muster never deletes such a Node
    /// just because it is silent, so the deletion counts as an operator's declaration.
    pub fn of_deleted_node() -> Self {
        Self("its Node was deleted".to_owned())
    }

    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        Self("aws".to_owned())
    }
}

impl fmt::Display for GoneProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
