//! This server needs a reboot, and gives itself the order as the healer.

use muster_core::decide::{Act, Observed, Readings};

use super::*;
use crate::testing::node;
use crate::tests::fake::Need::{Answers, Configuration, Lease, Members, Nodes, Own, Turn};
use crate::tests::fake::{Expected, Fake, OwnFact, nodes_of};

#[derive(Default)]
pub struct State {
    /// The machine is drained while its Node has one.
    order: Option<Order>,
    /// The order at each reboot.
    reboots: Vec<Option<Order>>,
}

impl Fake for State {
    type Feature = Reboots;
    const STEPS: &[Expected] = &[
        Expected::new(
            "remedy: Reboot",
            &[Own("history"), Own("order"), Members, Nodes, Lease, Answers, Configuration],
        ),
        Expected::new(
            "reboots: Reboot",
            &[Own("history"), Own("order"), Members, Turn, Answers, Configuration],
        ),
        Expected::new("remedy: Settle", &[Members, Nodes, Lease, Answers, Configuration]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[
        OwnFact {
            name: "history",
            make_unknown: |readings| {
                readings.features.get_mut::<Reboots>().past_reboots.as_mut().unwrap().times = Known::default()
            },
        },
        OwnFact { name: "order", make_unknown: |readings| readings.heal.node = Known::default() },
    ];

    fn list_stories() -> Vec<Self> {
        vec![Self::default()]
    }

    fn read(&mut self, readings: &mut Readings) -> Reboots {
        nodes_of(readings)[0] = NodeSeen { order: self.order, cordoned: self.order.is_some(), ..node(1) };
        if let Known::Yes(own) = &mut readings.heal.node {
            own.order = self.order;
        }
        let past = PastReboots { times: Known::Yes(vec![0; self.reboots.len()]), now_unix: 0 };
        Reboots { is_needed: self.reboots.is_empty(), past_reboots: Some(past), ..Reboots::default() }
    }

    fn perform(&mut self, _: Reboot, _: &Observed) {
        self.reboots.push(self.order);
    }

    fn follow_kernel(&mut self, act: &Act, _: &Observed) {
        match act {
            Act::Heal { remedy: Remedy::Reboot { .. }, .. } => self.order = Some(Order::Reboot),
            Act::Heal { remedy: Remedy::Settle { .. }, .. } => self.order = None,
            _ => {}
        }
    }

    fn is_at_goal(&self) -> bool {
        !self.reboots.is_empty() && self.order.is_none()
    }

    /// It reboots once, and only after its drain.
    fn is_safe(&self) -> bool {
        matches!(self.reboots[..], [] | [Some(Order::Reboot)])
    }
}
