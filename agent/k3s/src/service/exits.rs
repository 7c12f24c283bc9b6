//! Detects a crash loop of k3s from the init system's restart count, whatever k3s logs.

use std::time::Duration;

use muster_core::types::Instant;

/// A run that lasts this long ends the crash loop.
const STEADY_AFTER: Duration = Duration::from_secs(90);
const MIN_EXITS: u32 = 2;
/// How many lines before an exit are searched for its cause.
const LAST_LINES: usize = 20;
/// systemd's first line after the process has ended.
const EXIT_MARKS: [&str; 4] =
    [" process exited, code=", ": Deactivated successfully", ": Succeeded.", ": Failed with result"];

#[derive(Debug, Default)]
pub struct CrashLoopDetector {
    restarts: Option<u32>,
    exits_in_a_row: u32,
    last_exit_at: Instant,
}

impl CrashLoopDetector {
    /// Takes the unit's count of automatic restarts, and returns whether k3s keeps exiting.
    pub fn observe(&mut self, now: Instant, restarts: u32) -> bool {
        let before = self.restarts.replace(restarts).unwrap_or(restarts);
        // A start by hand resets the count.
        if restarts < before || now - self.last_exit_at >= STEADY_AFTER {
            self.exits_in_a_row = 0;
        }
        if restarts > before {
            self.exits_in_a_row = self.exits_in_a_row.saturating_add(1);
            self.last_exit_at = now;
        }
        self.exits_in_a_row >= MIN_EXITS
    }
}

/// The log line that best explains why this run exited.
pub(super) fn find_last_error<'a>(run: &[&'a str]) -> Option<&'a str> {
    let end = run.iter().position(|line| EXIT_MARKS.iter().any(|mark| line.contains(mark)));
    let (k3s_lines, systemd_lines) = run.split_at(end.unwrap_or(run.len()));

    // If k3s was killed, or a helper command of its unit failed, only systemd knows the cause.
    let external_cause =
        systemd_lines.first().filter(|line| line.contains("code=killed") || line.contains("Control process"));
    let error = k3s_lines.iter().rev().take(LAST_LINES).find(|line| is_error(line));
    external_cause.or(error).or(k3s_lines.last()).copied()
}

/// Whether a line reports an error. Kubernetes begins such a line with its level and the date, such as `E0131`.
fn is_error(line: &str) -> bool {
    matches!(line.as_bytes(), [b'E' | b'F', b'0' | b'1', ..])
        || line.contains("level=error")
        || line.starts_with("Error: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exits_that_follow_each_other_closely_count() {
        let mut exits = CrashLoopDetector::default();
        for (second, restarts, keeps_exiting) in [
            (0, 40, false),
            (10, 41, false),
            (500, 42, false),
            (520, 43, true),
            (560, 43, true),
            (610, 43, false),
            (620, 44, false),
            (630, 45, true),
            (631, 0, false),
        ] {
            assert_eq!(exits.observe(Instant::from_secs(second), restarts), keeps_exiting, "{second}");
        }
    }

    #[test]
    fn the_last_error_counts_unless_k3s_was_killed() {
        let exited = "k3s.service: Main process exited, code=exited, status=1/FAILURE";
        let killed = "k3s.service: Main process exited, code=killed, status=9/KILL";

        assert_eq!(find_last_error(&["E0101 one", "E0101 two", "I0101 noise", exited]), Some("E0101 two"));
        assert_eq!(find_last_error(&["odd words", exited, "Stopped k3s"]), Some("odd words"));
        assert_eq!(find_last_error(&["E0101 one", killed]), Some(killed));
    }
}
