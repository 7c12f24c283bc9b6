//! An add-on gets its second pod, has the values of an older Muster, or is given back.

use muster_core::decide::{Observed, Readings};

use super::tests::{as_deployed, doubled};
use super::*;
use crate::tests::fake::Need::{Answers, Lease, Nodes, Own};
use crate::tests::fake::{Expected, Fake, OwnFact};

pub struct State {
    is_wanted: bool,
    is_marked_as_new: bool,
    add_on: AddOnSeen,
}

impl Fake for State {
    type Feature = AddOns;
    const STEPS: &[Expected] = &[
        Expected::new("MarkAsNew", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("Double", &[Own("cluster"), Lease, Answers]),
        Expected::new("MoveValues", &[Own("cluster"), Lease, Answers]),
        Expected::new("Move {", &[Own("cluster"), Nodes, Lease, Answers]),
        Expected::new("AddBudget", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("RemoveBudget", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("RemoveStopDelay", &[Own("cluster"), Lease, Answers]),
        Expected::new("Release", &[Own("cluster"), Lease, Answers]),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "cluster",
        make_unknown: |readings| readings.features.get_mut::<AddOns>().cluster = None,
    }];

    fn list_stories() -> Vec<Self> {
        let story = |is_wanted, add_on| Self { is_wanted, is_marked_as_new: false, add_on };
        vec![
            story(true, as_deployed("a b")),
            story(
                true,
                AddOnSeen { add_on: AddOn::Traefik, author: Author::OlderMuster, ..doubled("a b", "a b") },
            ),
            story(false, AddOnSeen { has_stop_delay: true, ..doubled("a b", "a b") }),
        ]
    }

    fn read(&mut self, _: &mut Readings) -> AddOns {
        let cluster = ClusterSeen {
            is_young: self.is_wanted,
            is_marked_as_new: self.is_marked_as_new,
            add_ons: vec![self.add_on.clone()],
        };
        AddOns { cluster: Some(cluster), ..AddOns::default() }
    }

    fn perform(&mut self, step: AddOnStep, _: &Observed) {
        let add_on = &mut self.add_on;
        match step {
            AddOnStep::MarkAsNew => self.is_marked_as_new = true,
            AddOnStep::Double(_) => {
                *add_on = AddOnSeen { has_budget: add_on.has_budget, ..doubled("a a", "a b") }
            }
            AddOnStep::MoveValues => add_on.author = Author::Muster,
            AddOnStep::Move { .. } => add_on.pods[1].node = Some("b".into()),
            AddOnStep::AddBudget(_) => add_on.has_budget = true,
            AddOnStep::RemoveBudget(_) => add_on.has_budget = false,
            AddOnStep::RemoveStopDelay => add_on.has_stop_delay = false,
            AddOnStep::Release { scales_down, .. } => {
                add_on.author = Author::K3s;
                add_on.replicas -= u64::from(scales_down);
            }
        }
    }

    fn is_at_goal(&self) -> bool {
        if self.is_wanted {
            self.add_on == AddOnSeen { add_on: self.add_on.add_on, ..doubled("a b", "a b") }
        } else {
            self.add_on.has_k3s_defaults() && !self.add_on.has_stop_delay
        }
    }

    /// A budget on a single pod would hold every drain.
    fn is_safe(&self) -> bool {
        !self.add_on.has_budget || self.add_on.replicas == 2
    }
}
