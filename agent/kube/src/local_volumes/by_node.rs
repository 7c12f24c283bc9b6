//! Finds the local claims of many Nodes in one list of the volumes.

use std::collections::{BTreeMap, BTreeSet};

use super::{full_claim_name, list_pins};
use crate::objects::volume::Volume;
use crate::{KubeError, KubeReader, NodeInfo};

#[derive(Default)]
pub(crate) struct VolumesByNode {
    volumes: Vec<Volume>,
    /// Positions in `volumes` by the value of a pin, which is the name or a label of the Node.
    by_pin: BTreeMap<String, Vec<usize>>,
}

impl KubeReader<'_> {
    pub(crate) async fn read_volumes_by_node(&self) -> Result<VolumesByNode, KubeError> {
        self.list_pinned_volumes().await.map(VolumesByNode::new)
    }
}

impl VolumesByNode {
    fn new(volumes: Vec<Volume>) -> Self {
        let mut by_pin = BTreeMap::<String, Vec<usize>>::new();
        for (position, volume) in volumes.iter().enumerate() {
            for pin in list_pins(volume) {
                by_pin.entry(pin.value.to_owned()).or_default().push(position);
            }
        }
        Self { volumes, by_pin }
    }

    /// The claims, as `namespace/name`, whose volumes only this machine can use.
    pub(crate) fn list_claims(&self, node: &NodeInfo) -> Vec<String> {
        let values = node.labels.values().chain([&node.name]);
        let positions: BTreeSet<usize> =
            values.filter_map(|value| self.by_pin.get(value)).flatten().copied().collect();

        let volumes = positions.into_iter().map(|position| &self.volumes[position]);
        volumes
            .filter(|volume| list_pins(volume).any(|pin| pin.selects(node)))
            .filter_map(full_claim_name)
            .collect()
    }
}
