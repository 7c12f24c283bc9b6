//! The stored record of the last drill, a deliberate outage that tests the cluster. `muster drill last` prints it.

use std::fmt::Write;
use std::path::Path;

use muster_core::types::{Unread, format_duration};
use muster_sys::edge::fs::FsError;
use muster_sys::edge::fs::state::StateFile;
use serde::{Deserialize, Serialize};

use super::ClientReport;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrillOutcome {
    /// The drill was not started.
    Refused,
    /// The drill is running, or its command was interrupted.
    Running,
    /// The cluster came through the drill.
    Passed,
    /// The cluster did not come through the drill.
    Failed,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrillRecord {
    /// The kind of drill: server, balancer, quorum or restore.
    pub drill: String,
    /// The machine on which it ran.
    pub node: String,
    /// When it began, seconds since 1970.
    pub began_unix: i64,
    pub outcome: DrillOutcome,
    /// The events of the drill, one sentence each.
    #[serde(default, rename = "said")]
    pub events: Vec<String>,
    /// The measurements of the test client that sends requests during the outage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<ClientReport>,
    /// How long after the end of the outage the cluster was healthy again, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub well_after_seconds: Option<u64>,
}

pub const LAST_DRILL_FILE: StateFile<DrillRecord> =
    StateFile::json("last-drill.json", "only the report of the last drill is lost");

impl DrillRecord {
    pub fn save(&self, state_dir: &Path) -> Result<(), FsError> {
        LAST_DRILL_FILE.replace(state_dir, self)
    }

    /// The last drill on this machine. `None` if there was none.
    pub fn last(state_dir: &Path) -> Result<Option<Self>, Unread> {
        LAST_DRILL_FILE.read(state_dir).into_result()
    }

    pub fn text(&self, now_unix: i64) -> String {
        let events: String = self.events.iter().map(|line| format!("  {line}\n")).collect();
        let result = self.render_result(now_unix);
        let (first, rest) = result.split_once('\n').unwrap_or((&result, ""));
        format!("{first}\n{events}{rest}")
    }

    /// The outcome as text, without the events.
    pub fn render_result(&self, now_unix: i64) -> String {
        let ago = format_duration(now_unix.saturating_sub(self.began_unix).max(0).unsigned_abs());
        let outcome = match self.outcome {
            DrillOutcome::Refused => "refused",
            DrillOutcome::Running => "not finished",
            DrillOutcome::Passed => "passed",
            DrillOutcome::Failed => "failed",
        };
        let mut text = format!("Drill {} on {}, {ago} ago: {outcome}\n", self.drill, self.node);
        if let Some(report) = &self.client {
            text.push_str(&report.text());
        }
        if let Some(seconds) = self.well_after_seconds {
            let _ =
                writeln!(text, "  The cluster was healthy again {seconds} s after the end of the outage.");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_drill_can_be_read_again() {
        let room = tempfile::tempdir().unwrap();
        assert_eq!(DrillRecord::last(room.path()).unwrap(), None);
        let record = DrillRecord {
            drill: "server".to_owned(),
            node: "node1".to_owned(),
            began_unix: 1_000,
            outcome: DrillOutcome::Running,
            events: vec!["k3s stops.".to_owned()],
            client: None,
            well_after_seconds: Some(7),
        };
        record.save(room.path()).unwrap();
        let last = DrillRecord::last(room.path()).unwrap().unwrap();
        assert_eq!(last, record);
        assert_eq!(
            last.text(1_060),
            "Drill server on node1, 60 s ago: not finished\n  k3s stops.\n  \
             The cluster was healthy again 7 s after the end of the outage.\n"
        );
    }
}
