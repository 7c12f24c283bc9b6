//! A volume has moved away from this machine, whose other volume stays.

use muster_core::ledger::Record;
use muster_daemon::engine::testing::{Expected, Outside, Story, survives_every_fault};
use muster_policies::stale_copies::MOVED_VOLUMES;
use serde_json::json;

const OLD_ROWS: &str = "storage/pvc-1/rows";
const RENAMED_ROWS: &str = "storage/pvc-1.moved-7/rows";
const OTHER_ROWS: &str = "storage/pvc-2/rows";

struct World {
    file_system: &'static str,
}

impl Story for World {
    type Driver = super::StaleCopyDriver;
    const STEPS: &[Expected] = &[Expected::new("StaleCopy", &[]).also_in_pause()];

    fn list() -> Vec<Self> {
        ["ext4", "nfs4"].map(|file_system| Self { file_system }).into()
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write(OLD_ROWS, "old");
        outside.write(OTHER_ROWS, "current");
        outside.write("proc/self/mountinfo", format!("1 1 8:1 / / rw - {} source rw\n", self.file_system));
        let annotations = json!({ MOVED_VOLUMES: r#"{"/storage/pvc-1":7}"# });
        outside.api.merge("/api/v1/nodes/node1", &json!({ "metadata": { "annotations": annotations } }));
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        outside.has("var/lib/muster/moved-volumes.json")
            && outside.has(OLD_ROWS) == (self.file_system == "nfs4")
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        let may_be_renamed = self.file_system == "ext4";
        outside.has(OTHER_ROWS) && (outside.has(OLD_ROWS) || (may_be_renamed && outside.has(RENAMED_ROWS)))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
