//! Node 5 was just removed. A restore has rewound the ConfigMap to before node 4 was removed, and before node 6 was
//! let back.

use muster_core::founding::testing::id;
use muster_core::identity::removals::{Entry, Removals};
use muster_core::ledger::Record;
use muster_daemon::engine::testing::{BINDINGS, POLICIES};
use muster_kube::protection::policy::{NAME, Stage, build_binding, build_policy};
use muster_policies::removals::RemovedMachines;
use serde_json::json;

use super::{FILE, Saved};
use muster_daemon::engine::testing::Need::{Lease, Own};
use muster_daemon::engine::testing::{Expected, Machine, Outside, OwnFact, Story, survives_every_fault};

const CONFIG_MAP: &str = "/api/v1/namespaces/kube-system/configmaps/muster-removed";
const WANTED: [Option<bool>; 3] = [Some(true), Some(true), Some(false)];

struct World;

fn build_entry(removed: bool, unix: i64) -> Entry {
    Entry { unix, removed, name: "node".into() }
}

fn read_disk(outside: &Outside) -> [Option<bool>; 3] {
    let saved = FILE.read(&outside.paths.state_dir).required("the file is gone").unwrap();
    [4, 5, 6].map(|number| Some(saved.machines.0.get(&id(number))?.removed))
}

fn read_config_map(outside: &Outside) -> [Option<bool>; 3] {
    let data = &outside.api.get(CONFIG_MAP)["data"];
    [4, 5, 6]
        .map(|number| Some(serde_json::from_str::<Entry>(data[id(number).as_str()].as_str()?).ok()?.removed))
}

impl Story for World {
    type Driver = super::RemovalDriver;
    const STEPS: &[Expected] = &[
        Expected::new("Save", &[Own("listed")]).also_in_pause(),
        Expected::new("Publish", &[Own("listed"), Lease]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "listed",
        make_unknown: |readings| readings.features.get_mut::<RemovedMachines>().in_config_map = None,
    }];

    fn list() -> Vec<Self> {
        vec![Self]
    }

    fn prepare(&mut self, outside: &mut Outside, record: &mut Record) {
        let machines = Removals([(id(4), build_entry(true, 20)), (id(6), build_entry(false, 20))].into());
        let ca_hash = record.certificate.as_ref().unwrap().ca_hash.clone();
        FILE.write(&outside.paths.state_dir, &Saved { ca_hash, machines }).unwrap();

        let removed_at = |unix| json!(build_entry(true, unix)).to_string();
        let data =
            json!({ id(5).as_str(): removed_at(30), id(6).as_str(): removed_at(10), "note": "by hand" });
        outside.api.put(CONFIG_MAP, json!({ "data": data }));
        outside.api.put(&format!("{POLICIES}/{NAME}"), build_policy(Stage::InForce));
        outside.api.put(&format!("{BINDINGS}/{NAME}"), build_binding());
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        read_disk(outside) == WANTED && read_config_map(outside) == WANTED
    }

    /// No word of an administrator is lost.
    fn is_safe(&self, outside: &Outside) -> bool {
        let ([fourth, _, sixth], [_, fifth, _]) = (read_disk(outside), read_config_map(outside));
        [fourth, fifth, sixth] == WANTED && outside.api.get(CONFIG_MAP)["data"]["note"] == "by hand"
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn the_config_map_counts_only_while_the_policy_is_in_force() {
    let mut machine = Machine::new(World);
    let policy = format!("{POLICIES}/{NAME}");
    machine.with_story(|_, outside| outside.api.put(&policy, build_policy(Stage::Pending)));
    for _ in 0..20 {
        machine.tick();
    }
    assert!(!machine.has_tried("Save"));

    machine.with_story(|_, outside| outside.api.put(&policy, build_policy(Stage::InForce)));
    machine.run_until("the record is saved", Machine::is_at_goal);
}

#[test]
fn an_entry_that_cannot_be_parsed_is_reported() {
    let mut machine = Machine::new(World);
    let damage = json!({ "data": { id(7).as_str(): "removed" } });
    machine.with_story(|_, outside| outside.api.merge(CONFIG_MAP, &damage));
    machine.run_until("it is reported", |machine| machine.shows("access-not-updated"));
}
