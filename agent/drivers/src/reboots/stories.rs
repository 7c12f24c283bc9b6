//! This server needs a reboot, and gives itself the order as the healer.

use muster_core::config;
use muster_core::config::Settings;
use muster_core::decide::heal::{NodeSeen, Order, Remedy};
use muster_core::decide::testing::node;
use muster_core::decide::{Act, Observed, Readings};
use muster_core::ledger::Record;
use muster_core::types::Known;
use muster_policies::reboots::Reboots;

use muster_daemon::engine::testing::Need::{Answers, Configuration, Lease, Members, Nodes, Own, Turn};
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Story, nodes_of, survives_every_fault,
};

const FLAG: &str = "run/reboot-required";
const INHIBITOR: &str = "run/systemd/inhibit/7";

#[derive(Default)]
struct World {
    /// The machine is drained while its Node has one.
    order: Option<Order>,
    /// The order at each reboot.
    reboots: Vec<Option<Order>>,
    /// Whether a program blocks the shutdown just after Muster has decided to reboot.
    is_inhibited_late: bool,
}

impl Story for World {
    type Driver = super::RebootDriver;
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
                if let Some(past) = &mut readings.features.get_mut::<Reboots>().past_reboots {
                    past.times = Known::default();
                }
            },
        },
        OwnFact { name: "order", make_unknown: |readings| readings.heal.node = Known::default() },
    ];

    fn list() -> Vec<Self> {
        vec![Self::default()]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write(FLAG, "");
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        settings.healing.reboots = config::Reboots::InTurn;
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        nodes_of(readings)[0] = NodeSeen { order: self.order, cordoned: self.order.is_some(), ..node(1) };
        if let Known::Yes(own) = &mut readings.heal.node {
            own.order = self.order;
        }
    }

    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String> {
        if line != "systemctl reboot" {
            return None;
        }
        self.reboots.push(self.order);
        outside.remove(FLAG);
        Some(String::new())
    }

    fn precede_step(&mut self, outside: &mut Outside, step: &Act) {
        if self.is_inhibited_late && format!("{step:?}").contains("reboots: Reboot") {
            outside.write(INHIBITOR, "WHAT=shutdown\nMODE=block\nWHO=pg_dump\n");
        }
    }

    fn follow_core(&mut self, _: &mut Outside, act: &Act, _: &Observed) {
        match act {
            Act::Heal { remedy: Remedy::Reboot { .. }, .. } => self.order = Some(Order::Reboot),
            Act::Heal { remedy: Remedy::Settle { .. }, .. } => self.order = None,
            _ => {}
        }
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        !self.reboots.is_empty() && self.order.is_none()
    }

    /// It reboots once, only after its drain, and never without a record.
    fn is_safe(&self, outside: &Outside) -> bool {
        self.reboots.is_empty()
            || self.reboots == [Some(Order::Reboot)] && outside.has("var/lib/muster/reboots.json")
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn an_inhibitor_that_comes_after_the_decision_still_prevents_the_reboot() {
    let mut machine = Machine::new(World { is_inhibited_late: true, ..World::default() });
    machine.run_until("it decides to reboot", |machine| machine.has_tried("reboots: Reboot"));
    machine.run_until("the status shows the process", |machine| machine.shows("pg_dump"));
    machine.with_story(|world, outside| {
        assert_eq!(world.reboots, []);
        world.is_inhibited_late = false;
        outside.remove(INHIBITOR);
    });

    machine.run_until("it reboots", Machine::is_at_goal);
}
