//! Finds the error that k3s keeps logging, without a list of known errors.

use std::collections::BTreeMap;

use super::logtext::{GATE_OPENED, clean};

const MIN_REPEATS: usize = 3;

/// The most frequent error of k3s itself since its last start. The lines of the Kubernetes components are left
/// out: they repeat the Events, or follow from pods that do not run.
pub fn find_repeated_error(log: &str) -> Option<String> {
    let this_run = log.rsplit(GATE_OPENED).next()?;

    let mut lines_by_pattern: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for line in this_run.lines().filter(|line| is_own_error(line)) {
        // Drop the hex digits, because times, addresses and IDs differ between repeats.
        let pattern = line.chars().filter(|letter| !letter.is_ascii_hexdigit()).collect();
        lines_by_pattern.entry(pattern).or_default().push(line);
    }

    let repeats =
        lines_by_pattern.into_values().filter(|lines| lines.len() >= MIN_REPEATS).max_by_key(Vec::len)?;
    repeats.last().map(|line| clean(line))
}

fn is_own_error(line: &str) -> bool {
    // k3s logs many failures at level info, so match "Failed" and "Unable to", too, without their first letter.
    let is_error = ["level=error", "ailed", "nable to"].iter().any(|mark| line.contains(mark));
    let is_from_k3s_itself = line.contains(" msg=");
    let is_answer_to_peer = line.contains(" response to ");
    is_error && is_from_k3s_itself && !is_answer_to_peer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_that_repeats_in_this_run_counts() {
        let log = |times: usize| -> String {
            let round =
                |n| format!("time={n} level=info msg=\"Failed to label node{n}\"\nE1229 sync failed\n");
            (0..times).map(round).collect()
        };

        assert_eq!(find_repeated_error(&log(3)).as_deref(), Some("Failed to label node2"));
        assert_eq!(find_repeated_error(&format!("{}{GATE_OPENED}\n{}", log(9), log(2))), None);
    }
}
