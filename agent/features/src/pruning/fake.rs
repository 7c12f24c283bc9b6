//! Old data of this cluster, which a scan finds after data of another one.

use std::path::PathBuf;

use muster_core::decide::{Observed, Readings};
use muster_core::founding::testing::certificate;
use muster_core::ledger::Record;

use super::*;
use crate::tests::fake::Need::Own;
use crate::tests::fake::{Expected, Fake, OwnFact};

#[derive(Default)]
pub struct State {
    scans: u32,
    deleted: Vec<PathBuf>,
}

impl Fake for State {
    type Feature = Pruning;
    const STEPS: &[Expected] = &[Expected::new("Prune", &[Own("scan")])];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "scan",
        make_unknown: |readings| readings.features.get_mut::<Pruning>().due = None,
    }];

    fn list_stories() -> Vec<Self> {
        vec![Self::default()]
    }

    fn read(&mut self, readings: &mut Readings) -> Pruning {
        self.scans += 1;
        let mut record = Record::clone(&readings.record);
        let mut path = PathBuf::from("ours");
        if self.scans == 1 {
            record.certificate = Some(certificate(7));
            path = "foreign".into();
        }

        let is_there = !self.deleted.contains(&path);
        Pruning { due: is_there.then(|| Prune { lineage: record.lineage().unwrap(), paths: vec![path] }) }
    }

    fn perform(&mut self, step: Prune, _: &Observed) {
        self.deleted.extend(step.paths);
    }

    fn is_at_goal(&self) -> bool {
        self.deleted.contains(&"ours".into())
    }

    /// Data that this cluster does not hold stays.
    fn is_safe(&self) -> bool {
        !self.deleted.contains(&"foreign".into())
    }
}
