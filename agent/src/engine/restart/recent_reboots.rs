//! The file with the times of Muster's own reboots. `decide/heal/reboot.rs` limits them.

use std::path::Path;

use crate::decide::heal::PastReboots;
use crate::edge::fs;
use crate::types::Known;

const FILE: &str = "reboots.json";

pub(super) fn read(state_dir: &Path, now_unix: i64) -> PastReboots {
    let path = state_dir.join(FILE);
    let file = path.display().to_string();
    let times =
        fs::known_text(&path).and_then(|text| Known::of_result(file.clone(), serde_json::from_str(&text)));
    PastReboots { file, times, now_unix }
}

pub(super) fn record(state_dir: &Path, now_unix: i64) -> anyhow::Result<()> {
    let mut times = read(state_dir, now_unix).within_a_day()?;
    times.push(now_unix);
    Ok(fs::write_json(&state_dir.join(FILE), &times)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_the_reboots_of_the_last_day() {
        let state = tempfile::tempdir().unwrap();
        assert_eq!(read(state.path(), 0).times, Known::Absent);
        for at in [0, 60, 86_400] {
            record(state.path(), at).unwrap();
        }
        assert_eq!(read(state.path(), 86_400).times, Known::Yes(vec![60, 86_400]));
    }

    #[test]
    fn a_damaged_file_is_unknown() {
        let state = tempfile::tempdir().unwrap();
        fs::write_atomic(&state.path().join(FILE), b"[1,", 0o600).unwrap();
        assert!(read(state.path(), 0).times.is_unknown());
    }
}
