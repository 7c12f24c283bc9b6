//! One pod has an address from an earlier range.

use muster_core::decide::{Observed, Readings};

use super::*;
use crate::tests::fake::Need::Own;
use crate::tests::fake::{Expected, Fake, OwnFact};

#[derive(Default)]
pub struct State {
    restarts: u32,
}

impl Fake for State {
    type Feature = StrandedPods;
    const STEPS: &[Expected] = &[Expected::new("RestartPods", &[Own("addresses")])];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "addresses",
        make_unknown: |readings| {
            let pods = readings.features.get_mut::<StrandedPods>();
            pods.addresses.clear();
            pods.unread = Some(Unread { what: "subnet.env".into(), cause: "no answer".into() });
        },
    }];

    fn list_stories() -> Vec<Self> {
        vec![Self::default()]
    }

    fn read(&mut self, _: &mut Readings) -> StrandedPods {
        let addresses = Vec::from_iter((self.restarts == 0).then(|| [10, 42, 3, 2].into()));
        StrandedPods { addresses, is_restart_due: true, ..StrandedPods::default() }
    }

    fn perform(&mut self, _: RestartPods, _: &Observed) {
        self.restarts += 1;
    }

    fn is_at_goal(&self) -> bool {
        self.restarts > 0
    }

    /// A pod that can be reached is not restarted.
    fn is_safe(&self) -> bool {
        self.restarts <= 1
    }
}
