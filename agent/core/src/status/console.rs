//! Decides what Muster writes to the machine's console: one line when the machine starts serving, and each lasting
//! problem once. A problem is a "reason" (`Why`): a rule's name, a detail that gives the cause, and advice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Status;
use super::findings::list_operator_tasks;
use crate::types::{Instant, Phase, Why, brief};

/// How long a reason must last before it is shown. Shorter waits are part of normal operation.
const MIN_REASON_AGE: Duration = Duration::from_secs(10);
/// A reason is forgotten after it has been absent for this long, and can then be shown again.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// How long a new cause of an already shown reason must last before it is shown, too.
const MIN_NEW_CAUSE_AGE: Duration = Duration::from_secs(60);
/// The most causes to show for one reason, because a detail may quote a log whose lines keep changing.
const MAX_CAUSES: usize = 5;

/// What the console has shown in this boot. Times count from the boot.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ConsoleHistory {
    /// The recent reasons, keyed by rule and machine.
    reasons: BTreeMap<String, Reason>,
    /// Whether the line "... serves as ..." was shown, and no problem has since been shown while not serving.
    shows_serving: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Reason {
    since: Instant,
    /// The detail without its digits, which are mostly counters.
    cause: String,
    cause_since: Instant,
    shown_causes: BTreeSet<String>,
    #[serde(skip)]
    last_seen: Option<Instant>,
}

impl Reason {
    /// Notes that the reason still holds. Returns whether to show it now, and if so, counts its cause as shown.
    fn observe(&mut self, now: Instant, detail: &str) -> bool {
        self.last_seen = Some(now);
        let cause = brief(detail).replace(|letter: char| letter.is_ascii_digit(), "");
        if cause != self.cause {
            self.cause = cause;
            self.cause_since = now;
        }

        let has_lasted = if self.shown_causes.is_empty() {
            now - self.since >= MIN_REASON_AGE
        } else {
            now - self.cause_since >= MIN_NEW_CAUSE_AGE
        };
        let may_show = has_lasted && self.shown_causes.len() < MAX_CAUSES;
        // `insert` is false for a cause that was already shown.
        may_show && self.shown_causes.insert(self.cause.clone())
    }
}

fn key_of(why: &Why) -> String {
    format!("{} {}", why.rule, why.machine.as_deref().unwrap_or(""))
}

impl ConsoleHistory {
    /// Notes the status of a tick, and returns the new lines for the console.
    pub fn update(&mut self, now: Instant, status: &Status) -> Vec<String> {
        let current = open_reasons(status);
        let is_serving = status.phase == Phase::Serving;
        let mut lines = Vec::new();

        // `last_seen` is not stored, so a reason that was loaded after a restart counts as seen now.
        self.reasons.retain(|_, reason| now - *reason.last_seen.get_or_insert(now) < FORGET_AFTER);
        if is_serving && !self.shows_serving {
            let role = status.own_as_peer().role_word();
            lines.push(format!("{} serves as {role} of cluster {}", name_machine(status), status.cluster));
            self.shows_serving = true;
            // Forget the resolved reasons, so that they are shown again if they return.
            self.reasons.retain(|key, _| current.iter().any(|why| key_of(why) == *key));
        }

        for why in &current {
            let new = Reason { since: now, ..Reason::default() };
            let reason = self.reasons.entry(key_of(why)).or_insert(new);
            if reason.observe(now, &why.detail) {
                if !is_serving {
                    self.shows_serving = false;
                }
                lines.extend(describe_reason(status, why));
            }
        }
        lines
    }
}

/// What this machine waits for, and what an operator must fix on it.
pub fn open_reasons(status: &Status) -> Vec<Why> {
    let mut reasons = if status.phase == Phase::Serving { Vec::new() } else { status.why.clone() };
    for why in list_operator_tasks(status) {
        if !reasons.contains(&why) {
            reasons.push(why);
        }
    }
    reasons
}

/// Formats a reason and its advice as lines without control characters.
pub fn describe_reason(status: &Status, why: &Why) -> Vec<String> {
    let mut lines = vec![format!("{}: {}: {}", name_machine(status), brief(&why.rule), brief(&why.detail))];
    if !why.next.is_empty() {
        lines.push(format!("  next: {}", brief(&why.next)));
    }
    lines
}

/// The machine's name and address, because names may be duplicated and `muster why --server` needs the address.
fn name_machine(status: &Status) -> String {
    let name = brief(&status.node.name);
    match status.node.address {
        Some(address) => format!("{name} at {address}"),
        None => name,
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::status::testing::cluster;
    use crate::types::Rule;

    const SERVES: &str = "node1 at 10.0.0.1 serves as server of cluster muster";

    fn waiting(rule: Rule, detail: &str) -> Status {
        Status {
            phase: Phase::Seeking,
            why: vec![Why::new(rule, detail.to_owned(), "start them")],
            ..cluster()
        }
    }

    fn lines_during(history: &mut ConsoleHistory, seconds: Range<u64>, status: &Status) -> Vec<String> {
        seconds.flat_map(|second| history.update(Instant::from_secs(second), status)).collect()
    }

    #[test]
    fn a_lasting_reason_is_shown_once_and_a_passing_one_never() {
        let history = &mut ConsoleHistory::default();
        assert!(lines_during(history, 0..5, &waiting(Rule::PreparingHost, "swap")).is_empty());

        let lines = lines_during(history, 5..20, &waiting(Rule::WaitingForFounders, "1 of 3"));
        assert_eq!(lines, ["node1 at 10.0.0.1: waiting-for-founders: 1 of 3", "  next: start them"]);
        assert!(lines_during(history, 20..2_000, &waiting(Rule::WaitingForFounders, "2 of 3")).is_empty());

        assert_eq!(lines_during(history, 2_000..3_000, &cluster()), [SERVES]);
    }

    #[test]
    fn another_lasting_cause_under_the_same_rule_is_shown() {
        let history = &mut ConsoleHistory::default();
        let failing = |cause| waiting(Rule::K3sUnavailable, cause);

        assert_eq!(lines_during(history, 0..20, &failing("no answer")).len(), 2);
        assert!(lines_during(history, 20..50, &failing("a passing cause")).is_empty());

        let lines = lines_during(history, 50..500, &failing("wrong checksum"));
        assert_eq!(lines, ["node1 at 10.0.0.1: k3s-unavailable: wrong checksum", "  next: start them"]);
    }

    #[test]
    fn reasons_that_take_turns_are_shown() {
        let mut history = ConsoleHistory::default();
        let turns = [waiting(Rule::Nominating, ""), waiting(Rule::WaitingForVotes, "")];

        let update = |second: usize| history.update(Instant::from_secs(second as u64), &turns[second % 2]);
        assert_eq!((0..60).flat_map(update).count(), 4);
    }

    #[test]
    fn each_outage_is_shown_with_its_end() {
        let history = &mut ConsoleHistory::default();
        let outage = waiting(Rule::QuorumLost, "");

        for begin in [0, 30] {
            assert_eq!(lines_during(history, begin..begin + 15, &outage).len(), 2);
            assert_eq!(lines_during(history, begin + 15..begin + 30, &cluster()), [SERVES]);
        }
        assert!(lines_during(history, 60..63, &outage).is_empty());
        assert!(lines_during(history, 63..90, &cluster()).is_empty());
    }

    #[test]
    fn a_machine_that_serves_shows_what_needs_a_person() {
        let mut status = cluster();
        status.notes.push(Why::new(Rule::FloatingAddressTaken, "by\n\x1b[2Janother", ""));
        status.host.push(Why::with_rule_name("host.fsync", "a slow disk", ""));

        let lines = lines_during(&mut ConsoleHistory::default(), 0..60, &status);
        assert_eq!(lines, [SERVES, "node1 at 10.0.0.1: floating-address-taken: by  [2Janother"]);
    }

    #[test]
    fn a_service_that_keeps_restarting_shows_its_reason_once() {
        let status = waiting(Rule::LedgerUnwritable, "");
        let mut saved = serde_json::to_string(&ConsoleHistory::default()).unwrap();
        let mut lines = Vec::new();

        for start in 0..100 {
            let mut history: ConsoleHistory = serde_json::from_str(&saved).unwrap();
            lines.extend(history.update(Instant::from_secs(7 * start), &status));
            saved = serde_json::to_string(&history).unwrap();
        }
        assert_eq!(lines.len(), 2);
    }
}
