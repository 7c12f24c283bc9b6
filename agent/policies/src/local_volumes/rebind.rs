//! Decides whether `muster rebind` may move a PersistentVolumeClaim with a local volume away from its node.
//!
//! **A claim moves only if nothing can write to its old directory any more.** Such writes would be acknowledged, and
//! then be missing from the copy.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// Its kubelet reports, so the API knows its pods.
    Reporting,
    /// Its kubelet does not report. Its containers may still run, even if their pods were deleted by force.
    Silent,
    /// An operator or its cloud has declared it destroyed.
    Destroyed,
    Deleted,
}

/// The node to which the claim is bound now.
#[derive(Debug, Clone)]
pub struct OldNode<'a> {
    pub name: &'a str,
    pub state: NodeState,
    /// Whether Muster on the node is reachable, which shows that the machine runs.
    pub muster_answers: bool,
    /// The pods that have the volume, or can still mount it.
    pub pods: Vec<String>,
}

impl OldNode<'_> {
    /// Why the old directory may still change, and what to do about it.
    pub fn find_writer(&self) -> Option<String> {
        let name = self.name;
        match self.state {
            NodeState::Reporting => self.pods.first().map(|pod| {
                format!(
                    "the pod {pod} may still write to the volume on {name}. Stop it, for example with kubectl scale \
                     --replicas 0, and then copy the directory again"
                )
            }),
            _ if self.muster_answers => Some(format!(
                "{name} runs, but its kubelet does not report, so a pod there may still write. See muster why on {name}"
            )),
            NodeState::Silent => Some(format!(
                "{name} does not answer, so a pod there may still write. If it is destroyed or powered off, first run \
                 on a server: muster recover --destroyed {name}"
            )),
            NodeState::Destroyed | NodeState::Deleted => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::NodeState::*;
    use super::*;

    #[test]
    fn a_claim_moves_only_if_its_old_node_cannot_write() {
        for (state, muster_answers, has_pod, may_move) in [
            (Reporting, true, false, true),
            (Reporting, true, true, false),
            (Reporting, false, true, false),
            (Silent, false, false, false),
            (Destroyed, false, true, true),
            (Destroyed, true, false, false),
            (Deleted, false, true, true),
            (Deleted, true, false, false),
        ] {
            let pods = Vec::from_iter(has_pod.then(|| "shop/db-0".to_owned()));
            let old = OldNode { name: "node2", state, muster_answers, pods };
            assert_eq!(old.find_writer().is_none(), may_move, "{old:?}");
        }
    }
}
