//! Somebody has switched forwarding off under a running k3s.

use muster_core::ledger::Record;

use muster_daemon::engine::testing::{Expected, Outside, Story, survives_every_fault};

const FORWARDING: &str = "proc/sys/net/ipv4/ip_forward";
const WATCHES: &str = "proc/sys/fs/inotify/max_user_watches";

pub(crate) struct World;

impl Story for World {
    type Driver = super::UpkeepDriver;

    const STEPS: &[Expected] = &[Expected::new("Settings", &[]).also_in_pause()];
    /// The entry before the change is enough to revert it, and nothing is left to correct.
    const BEST_EFFORT: &[&str] = &["open var/lib/muster/host-journal.jsonl #2"];

    fn list() -> Vec<Self> {
        vec![Self]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write(FORWARDING, "0");
        outside.write(WATCHES, "100");
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        outside.read(FORWARDING).unwrap().trim() == "1"
    }

    /// A person's value stays if k3s can run with it.
    fn is_safe(&self, outside: &Outside) -> bool {
        outside.read(WATCHES).unwrap() == "100"
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
