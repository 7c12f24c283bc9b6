//! The file with the times of Muster's own reboots.

use std::path::Path;

use muster_policies::reboots::PastReboots;
use muster_sys::edge::fs::state::StateFile;

pub const FILE: StateFile<Vec<i64>> =
    StateFile::json("reboots.json", "the reboots of the last day then count as none");

pub fn read(state_dir: &Path, now_unix: i64) -> PastReboots {
    PastReboots { times: FILE.read(state_dir), now_unix }
}

pub(super) fn record(state_dir: &Path, now_unix: i64) -> anyhow::Result<()> {
    let mut times = read(state_dir, now_unix).within_a_day()?;
    times.push(now_unix);
    Ok(FILE.write(state_dir, &times)?)
}

#[cfg(test)]
mod tests {
    use muster_core::types::Known;
    use muster_sys::edge::fs;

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
        fs::write_atomic(&FILE.path(state.path()), b"[1,", 0o600).unwrap();
        assert!(read(state.path(), 0).times.is_unknown());
    }
}
