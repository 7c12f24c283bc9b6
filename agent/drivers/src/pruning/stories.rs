//! The disk has old data of this cluster, and of another one.

use std::os::unix::fs::symlink;

use muster_core::founding::testing::certificate;
use muster_core::ledger::Branch;
use muster_core::ledger::Record;
use muster_policies::pruning::Pruning;
use muster_sys::edge::clock;
use nix::sys::stat::lutimes;
use nix::sys::time::TimeVal;
use serde_json::json;

use muster_daemon::engine::marker::{MARK, Mark};
use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{Expected, Machine, Outside, OwnFact, Story, survives_every_fault};

const OURS: &str = "var/lib/rancher/k3s-discarded-1";
const FOREIGN: &str = "var/lib/rancher/k3s-discarded-2";
const DATABASE: &str = "server/db/etcd/member/snap/db";

struct World;

impl Story for World {
    type Driver = super::PruningDriver;
    const STEPS: &[Expected] = &[Expected::new("DeleteData", &[Own("scan")])];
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
        let other = Branch { cluster: certificate(7).cluster_id.clone(), recovery: 0 };
        for (directory, branch) in [(OURS, record.branch().unwrap()), (FOREIGN, other)] {
            outside.write(format!("{directory}/{DATABASE}"), "data");
            outside.write(format!("{directory}/{MARK}"), json!(Mark { branch, moved_unix: 0 }).to_string());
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

/// k3s has unpacked three releases. It runs the last, and a pod still runs from the first.
struct Releases;

fn locate_release(number: u8) -> String {
    format!("var/lib/rancher/k3s/data/{}", number.to_string().repeat(64))
}

impl Story for Releases {
    type Driver = super::PruningDriver;
    const STEPS: &[Expected] = &[Expected::new("DeletePrograms", &[]).also_in_pause()];

    fn list() -> Vec<Self> {
        vec![Self]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let root = &outside.paths.root;
        for number in 1..=3 {
            outside.write(format!("{}/bin/k3s", locate_release(number)), "");
        }
        outside.write("proc/7/comm", "");
        symlink(root.join(locate_release(1)).join("bin/k3s"), root.join("proc/7/exe")).unwrap();

        let current = outside.paths.data_dir.join("data/current");
        symlink(root.join(locate_release(3)), &current).unwrap();
        lutimes(&current, &TimeVal::new(0, 0), &TimeVal::new(0, 0)).unwrap();
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        std::fs::read_dir(outside.paths.data_dir.join("data")).unwrap().count() == 3
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        [1, 3].iter().all(|number| outside.has(format!("{}/bin/k3s", locate_release(*number))))
    }
}

#[test]
fn only_an_unused_release_goes_after_every_fault() {
    survives_every_fault::<Releases>();
}

#[test]
fn old_releases_stay_after_a_recent_upgrade_because_a_rollback_may_need_them() {
    for (is_recent, is_deleted) in [(true, false), (false, true)] {
        let mut machine = Machine::new(Releases);
        let upgraded = TimeVal::new(clock::wall_seconds() - if is_recent { 10 } else { 2 * 86_400 }, 0);
        let current = machine.with_story(|_, outside| outside.paths.data_dir.join("data/current"));
        lutimes(&current, &upgraded, &upgraded).unwrap();

        for _ in 0..150 {
            machine.tick();
        }
        assert_eq!(machine.is_at_goal(), is_deleted);
    }
}
