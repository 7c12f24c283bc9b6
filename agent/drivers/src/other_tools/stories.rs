//! Another tool works on node3, while node2 asks for a reboot.

use muster_core::decide::{Observed, Readings};
use muster_core::feature::OutsideRestarts;
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use serde_json::{Value, json};

use muster_daemon::engine::testing::{
    Expected, Machine, Outside, Story, TICK, claims_of, survives_every_fault,
};

struct World {
    path: &'static str,
    object: Value,
    seen: OutsideRestarts,
    is_idle: bool,
}

fn kured(lock: Value) -> World {
    let object = json!({
        "metadata": { "annotations": { "weave.works/kured-node-lock": lock.to_string() } },
        "spec": { "template": { "spec": { "hostPID": true } } },
        "status": { "updatedNumberScheduled": 3 },
    });
    World {
        path: "/apis/apps/v1/namespaces/reboots/daemonsets/my-kured",
        object,
        seen: OutsideRestarts::Unwatched,
        is_idle: false,
    }
}

fn lock(node: &str, nanoseconds: u64) -> Value {
    json!({ "nodeID": node, "metadata": { "unschedulable": false }, "created": "1970-01-01T00:00:00.5Z", "TTL": nanoseconds })
}

fn plan(status: Value) -> World {
    let path = "/apis/upgrade.cattle.io/v1/namespaces/system-upgrade/plans/servers";
    World { path, object: json!({ "status": status }), seen: OutsideRestarts::Unwatched, is_idle: false }
}

impl Story for World {
    type Driver = super::ToolDriver;
    const STEPS: &[Expected] = &[];
    const BEST_EFFORT: &[&str] = &["GET"];

    fn list() -> Vec<Self> {
        vec![
            kured(lock("node3", 0)),
            kured(json!({ "maxOwners": 2, "locks": [lock("node3", 0)] })),
            plan(json!({ "applying": ["node3"] })),
        ]
    }

    fn is_effect(call: &str) -> bool {
        call.contains("/apis/apps/v1/daemonsets")
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.api.put("/api/v1/nodes/node3", json!({}));
        outside.api.put(self.path, self.object.clone());
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        for claim in claims_of(readings).filter(|claim| claim.name == "node2") {
            claim.restart.reboot = true;
        }
    }

    fn pass_time(&mut self, _: &mut Outside, _: &Claim, seen: &Observed) {
        self.seen = seen.condition.outside_restarts.clone();
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        self.seen.explain_wait().is_some_and(|wait| wait.ends_with("has finished with node3"))
    }

    fn is_safe(&self, _: &Outside) -> bool {
        self.is_idle || self.seen.explain_wait().is_some()
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn an_expired_lock_a_manual_one_and_an_idle_plan_hold_nothing_back() {
    for world in [kured(lock("node3", 1)), kured(json!({ "nodeID": "manual" })), plan(json!({}))] {
        let mut machine = Machine::new(World { is_idle: true, ..world });
        machine.run_until("nothing waits", |machine| {
            machine.with_story(|world, _| world.seen.explain_wait().is_none())
        });
    }
}

#[test]
fn the_lock_of_a_daemon_set_that_cannot_reboot_a_node_holds_nothing_back() {
    for part in ["spec", "status"] {
        let mut world = World { is_idle: true, ..kured(lock("node3", 0)) };
        world.object[part] = json!({});
        Machine::new(world).run_until("the lock has been read", |machine| {
            machine.with_story(|world, outside| {
                outside.requests.iter().any(|call| World::is_effect(call))
                    && world.seen.explain_wait().is_none()
            })
        });
    }
}

#[test]
fn the_name_in_a_lock_is_in_no_request() {
    let mut machine = Machine::new(World { is_idle: true, ..kured(lock("node3/proxy/forged", 0)) });
    machine.run_until("the lock has been read", |machine| {
        machine.with_story(|world, outside| {
            outside.requests.iter().any(|call| World::is_effect(call)) && world.seen.explain_wait().is_none()
        })
    });
    assert!(!machine.with_story(|_, outside| outside.requests.iter().any(|call| call.contains("forged"))));
}

#[test]
fn a_lock_that_stays_is_an_alarm_with_the_command_that_releases_it() {
    let mut machine = Machine::new(kured(lock("node3", 0)));
    let mut seconds = 0;
    while !machine.shows("kubectl -n reboots annotate daemonset my-kured weave.works/kured-node-lock-") {
        machine.tick();
        seconds += TICK.as_secs();
        assert!(seconds < 1_860);
    }
    assert!(seconds >= 1_800);
}
