//! The worker node4 has joined. Another machine with the worker token claims to be the agent node5.

use std::sync::Arc;

use muster_core::decide::Readings;
use muster_core::founding::testing::id;
use muster_core::gossip::testing::peer;
use muster_core::gossip::{Peer, Role};
use muster_core::ledger::Record;
use muster_core::types::labels::WORKER;
use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{BINDINGS, POLICIES};
use muster_daemon::engine::testing::{Expected, Machine, Outside, OwnFact, Story, survives_every_fault};
use muster_kube::protection::policy::{NAME, Stage, build_binding, build_policy};
use muster_policies::token::Token;
use serde_json::json;

struct World;

fn register(outside: &mut Outside, number: u8) {
    let addresses = json!([{ "type": "InternalIP", "address": format!("10.0.0.{number}") }]);
    outside.api.put(&format!("/api/v1/nodes/node{number}"), json!({ "status": { "addresses": addresses } }));
}

fn read_mark(outside: &Outside, number: u8) -> Option<&str> {
    outside.api.get(&format!("/api/v1/nodes/node{number}"))["metadata"]["annotations"][WORKER].as_str()
}

impl Story for World {
    type Driver = crate::token::TokenDriver;
    const STEPS: &[Expected] = &[Expected::new("MarkNodes", &[Own("nodes")]).also_in_pause()];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "nodes",
        make_unknown: |readings| readings.features.get_mut::<Token>().nodes = None,
    }];

    fn list() -> Vec<Self> {
        vec![Self]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        register(outside, 4);
        register(outside, 5);
        outside.api.put(&format!("{POLICIES}/{NAME}"), build_policy(Stage::InForce));
        outside.api.put(&format!("{BINDINGS}/{NAME}"), build_binding());
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        for (number, name) in [(4, "node4"), (9, "node5")] {
            let mut worker = Peer { is_polling: true, ..peer(number, [10, 0, 0, number].into(), true) };
            let claim = worker.claim_mut();
            (claim.owner, claim.name, claim.role) = (id(number), name.to_owned(), Role::Agent);
            (claim.token.worker, claim.certificate) = (true, readings.record.certificate.clone());
            Arc::make_mut(&mut readings.peers).peers.insert(id(number), worker);
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        read_mark(outside, 4).is_some_and(|mark| mark.starts_with(id(4).as_str()))
    }

    /// No machine gets another one's Node.
    fn is_safe(&self, outside: &Outside) -> bool {
        read_mark(outside, 5).is_none()
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn a_node_that_registers_after_the_list_was_read_is_marked_before_the_next_list() {
    let mut machine = Machine::new(World);
    machine.with_story(|_, outside| {
        outside.api.remove("/api/v1/nodes/node4");
        outside.api.remove("/api/v1/nodes/node5");
    });
    machine.run_until("it looks for the Nodes", |machine| machine.has_tried("MarkNodes"));

    machine.with_story(|_, outside| [4, 5].map(|number| register(outside, number)));
    for _ in 0..3 {
        machine.tick();
    }
    assert!(machine.is_at_goal());
}

#[test]
fn marks_count_only_while_the_policy_is_in_force() {
    let mut machine = Machine::new(World);
    let policy = format!("{POLICIES}/{NAME}");
    machine.with_story(|_, outside| outside.api.put(&policy, build_policy(Stage::Pending)));
    for _ in 0..20 {
        machine.tick();
    }
    assert!(!machine.is_at_goal());

    machine.with_story(|_, outside| outside.api.put(&policy, build_policy(Stage::InForce)));
    machine.run_until("the Node is marked", Machine::is_at_goal);
}
