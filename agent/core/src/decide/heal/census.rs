//! Warns when the pod network runs out of ranges, of which each Node needs one. A census is a list of all Nodes.

use crate::types::{Rule, Why};

pub use crate::decide::heal::seen::Census;

/// The share of the pod ranges in use from which Muster warns.
const WARNING_PERCENT: u64 = 80;

impl Census {
    /// Kubernetes reports a Node without a range as Ready, although no pod can start there.
    pub(in crate::decide) fn warn_of_few_ranges(&self) -> Option<Why> {
        let ranges = self.pod_ranges?;
        let nodes = self.names.len() as u64;
        if nodes * 100 < ranges.saturating_mul(WARNING_PERCENT) {
            return None;
        }

        let detail = format!(
            "the pod network has room for {ranges} Nodes, and the cluster has {nodes} ({} unreachable). No pod starts on \
             a Node beyond that limit",
            self.silent.len()
        );
        let next = "delete the Nodes of machines that are gone, or set healing.forget-agents-s";
        Some(Why::new(Rule::PodRangesLow, detail, next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_begins_at_four_fifths_of_the_ranges() {
        let warns = |nodes: u32, pod_ranges| {
            let names = (0..nodes).map(|n| n.to_string()).collect();
            Census { names, pod_ranges, ..Census::default() }.warn_of_few_ranges().is_some()
        };

        assert!(!warns(204, Some(256)));
        assert!(warns(205, Some(256)));
        assert!(!warns(300, None));
    }
}
