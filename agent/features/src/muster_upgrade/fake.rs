//! The other servers have a new Muster, or still try it.

use std::collections::BTreeMap;

use muster_core::decide::{Observed, Readings};
use muster_core::founding::testing::certificate;

use super::*;
use crate::tests::fake::Need::{Configuration, Members, Nodes, Turn};
use crate::tests::fake::{Expected, Fake, OwnFact, claims_of, peers_act};

pub struct State {
    own: Option<MusterStage>,
    others: MusterStage,
    trials: u32,
}

impl Fake for State {
    type Feature = MusterUpgrade;
    const STEPS: &[Expected] = &[
        Expected::new("Fetch", &[Members, Nodes]).also_in_pause(),
        Expected::new("Try", &[Members, Turn, Configuration]),
    ];
    const FACTS: &[OwnFact] = &[];

    fn list_stories() -> Vec<Self> {
        [MusterStage::Done, MusterStage::Trial].map(|others| Self { own: None, others, trials: 0 }).into()
    }

    fn read(&mut self, readings: &mut Readings) -> MusterUpgrade {
        let cluster = certificate(2).cluster_id.clone();
        let release = MusterRelease { number: 1, version: "9.0.0".into(), cluster, sums: BTreeMap::new() };
        for other in claims_of(readings) {
            other.restart.muster = Some(Box::new(release.clone().at(self.others, "")));
        }
        MusterUpgrade { progress: self.own.map(|stage| release.at(stage, "")) }
    }

    fn perform(&mut self, step: MusterStep, _: &Observed) {
        match step {
            MusterStep::Fetch { .. } => self.own = Some(MusterStage::Ready),
            MusterStep::Try => {
                self.own = Some(MusterStage::Trial);
                self.trials += 1;
            }
        }
    }

    fn pass_time(&mut self, _: &Claim, seen: &Observed) {
        for stage in self.own.iter_mut().chain([&mut self.others]) {
            if *stage == MusterStage::Trial && peers_act(seen) {
                *stage = MusterStage::Done;
            }
        }
    }

    fn is_at_goal(&self) -> bool {
        self.own == Some(MusterStage::Done)
    }

    /// It is tried once, and not during the trial of another server.
    fn is_safe(&self) -> bool {
        self.trials <= u32::from(self.others == MusterStage::Done)
    }
}
