//! The disk has old data of this cluster, and of another one.

use muster_core::founding::testing::certificate;
use muster_core::ledger::Lineage;
use muster_core::ledger::Record;
use muster_features::pruning::Pruning;
use serde_json::json;

use crate::engine::marker::{MARK, Mark};
use crate::engine::testing::Need::Own;
use crate::engine::testing::{Expected, Outside, OwnFact, Story, survives_every_fault};

const OURS: &str = "var/lib/rancher/k3s-discarded-1";
const FOREIGN: &str = "var/lib/rancher/k3s-discarded-2";
const DATABASE: &str = "server/db/etcd/member/snap/db";

struct World;

impl Story for World {
    type Driver = super::PruningDriver;
    const STEPS: &[Expected] = &[Expected::new("Prune", &[Own("scan")])];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "scan",
        make_unknown: |readings| readings.features.get_mut::<Pruning>().due = None,
    }];
    /// The empty directory stays.
    const BEST_EFFORT: &[&str] = &["remove var/lib/rancher/k3s-discarded-1 #"];

    fn list() -> Vec<Self> {
        vec![Self]
    }

    fn prepare(&mut self, outside: &mut Outside, record: &mut Record) {
        let other = Lineage { cluster: certificate(7).cluster_id.clone(), recovery: 0 };
        for (directory, lineage) in [(OURS, record.lineage().unwrap()), (FOREIGN, other)] {
            outside.write(format!("{directory}/{DATABASE}"), "data");
            outside.write(format!("{directory}/{MARK}"), json!(Mark { lineage, moved_unix: 0 }).to_string());
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        !outside.has(format!("{OURS}/server")) && !outside.has(format!("{OURS}/{MARK}"))
    }

    /// Data that this cluster does not hold stays.
    fn is_safe(&self, outside: &Outside) -> bool {
        outside.has(format!("{FOREIGN}/{DATABASE}"))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
