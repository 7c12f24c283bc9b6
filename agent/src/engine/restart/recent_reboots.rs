//! Limits Muster's own reboots, in case something asks for a reboot again after every boot.

use std::path::Path;

use crate::edge::fs::{self, FsError};

const FILE: &str = "reboots.json";
const MOST_IN_A_DAY: usize = 5;
const DAY_SECONDS: u64 = 24 * 60 * 60;

/// The wall times of the reboots within a day of `now`. A clock that was set back must not hold reboots for
/// longer.
fn recent(state_dir: &Path, now: i64) -> Vec<i64> {
    let text = fs::known_text(&state_dir.join(FILE));
    let all: Vec<i64> = text.yes().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    all.into_iter().filter(|at| now.abs_diff(*at) < DAY_SECONDS).collect()
}

pub(super) fn record(state_dir: &Path, now: i64) -> Result<(), FsError> {
    let times = [recent(state_dir, now), vec![now]].concat();
    fs::write_atomic(&state_dir.join(FILE), &serde_json::to_vec(&times).unwrap_or_default(), 0o600)
}

/// The obstacle to another reboot, as a clause.
pub(super) fn obstacle(state_dir: &Path, now: i64) -> Option<String> {
    (recent(state_dir, now).len() >= MOST_IN_A_DAY).then(|| {
        format!(
            "this machine has had {MOST_IN_A_DAY} reboots within a day. Find the program that keeps asking for one, then run: rm {}",
            state_dir.join(FILE).display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sixth_reboot_of_a_day_waits_for_the_next_day() {
        let state = tempfile::tempdir().unwrap();
        for minute in 0..5 {
            assert_eq!(obstacle(state.path(), minute * 60), None);
            record(state.path(), minute * 60).unwrap();
        }
        assert!(obstacle(state.path(), 600).unwrap().contains("5 reboots"));
        assert_eq!(obstacle(state.path(), 86_400), None);
    }
}
