//! Decides what is reported to the external monitor (such as Uptime Kuma) at `monitor-url-file`, and which server
//! sends the report. A finding (a problem in the status) raises an alert if it needs an operator and lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Status;
use super::findings::{Finding, FixedBy};
use super::headline::headline;
use crate::gossip::Role;
use crate::types::{Instant, Rule, Why, brief};

/// How long a finding must last to raise an alert. A restart of k3s or of a machine takes less time.
const ALERT_DELAY: Duration = Duration::from_secs(180);
/// A finding that returns within this time has not ended.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The most findings in one message. It must be short, because Uptime Kuma receives it in a URL.
const MAX_FINDINGS: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MonitorReport {
    pub needs_person: bool,
    pub message: String,
}

type RuleAndMachine = (String, Option<Box<str>>);

#[derive(Debug)]
struct Sighting {
    why: Why,
    first_seen_at: Instant,
    last_seen_at: Instant,
}

/// Tracks how long each finding that needs an operator has lasted. Every server does so, because any of them may
/// become the sender.
#[derive(Debug, Default)]
pub struct FindingAges {
    tracking_since: Option<Instant>,
    sightings: BTreeMap<RuleAndMachine, Sighting>,
}

impl FindingAges {
    /// Records the findings of a status, and returns what to report. A restart of Muster resets the ages, and a
    /// report of "healthy" would then clear an alert. So this returns `None` while a finding may predate the restart.
    pub fn update(&mut self, now: Instant, status: &Status) -> Option<MonitorReport> {
        let tracking_since = *self.tracking_since.get_or_insert(now);
        self.note_findings(now, status);

        let has_lasted = |sighting: &&Sighting| sighting.last_seen_at - sighting.first_seen_at >= ALERT_DELAY;
        let lasting =
            Vec::from_iter(self.sightings.values().filter(has_lasted).map(|sighting| &sighting.why));
        if !lasting.is_empty() {
            return Some(MonitorReport { needs_person: true, message: describe(status, &lasting) });
        }

        // `ALL_HEARD` is the time that a Muster needs after its start to hear from all peers.
        let may_predate_start = |sighting: &Sighting| {
            sighting.last_seen_at == now && sighting.first_seen_at < tracking_since + Status::ALL_HEARD
        };
        if status.has_just_started() || self.sightings.values().any(may_predate_start) {
            return None;
        }
        Some(MonitorReport { needs_person: false, message: brief(&headline(status)) })
    }

    fn note_findings(&mut self, now: Instant, status: &Status) {
        for Finding { why, fixed_by, .. } in status.findings() {
            // An unreachable monitor is not worth reporting: if the report arrives, the problem is over.
            if fixed_by == FixedBy::You && why.rule != Rule::MonitorNotReached {
                let subject = (why.rule.to_string(), why.machine.clone());
                let first_seen_at =
                    self.sightings.get(&subject).map_or(now, |sighting| sighting.first_seen_at);
                self.sightings.insert(subject, Sighting { why, first_seen_at, last_seen_at: now });
            }
        }
        self.sightings.retain(|_, sighting| now - sighting.last_seen_at < FORGET_AFTER);
    }
}

fn describe(status: &Status, reasons: &[&Why]) -> String {
    let mut message =
        format!("Cluster {} needs an operator, as seen by {}.", status.cluster, status.node.name);
    for why in reasons.iter().take(MAX_FINDINGS) {
        message += &format!("\n{}: {}. Next: {}", why.rule, brief(&why.detail), brief(&why.next));
    }

    if reasons.len() > MAX_FINDINGS {
        message += &format!("\nAnd {} more: muster health --all", reasons.len() - MAX_FINDINGS);
    }
    message
}

/// Whether this machine sends the reports. The sender is the live server with the lowest ID, preferring servers
/// that are serving.
pub fn is_sender(status: &Status) -> bool {
    let own = status.own_as_peer();
    if own.role != Role::Server {
        return false;
    }
    let mut other_servers = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
    other_servers.all(|peer| if own.serves() == peer.serves() { own.id < peer.id } else { own.serves() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::testing::{cluster, peer};
    use crate::types::Phase;

    fn needs_person(ages: &mut FindingAges, second: u64, status: &Status) -> Option<bool> {
        ages.update(Instant::from_secs(second), status).map(|report| report.needs_person)
    }

    fn with_not_ready(peer: usize) -> Status {
        let mut status = cluster();
        status.peers[peer].ready = Some(false);
        status
    }

    #[test]
    fn a_lasting_finding_is_reported_with_its_advice_until_it_ends() {
        let ages = &mut FindingAges::default();
        assert_eq!(needs_person(ages, 0, &cluster()), Some(false));
        assert_eq!(needs_person(ages, 100, &with_not_ready(2)), Some(false));

        let report = ages.update(Instant::from_secs(280), &with_not_ready(2)).unwrap();
        assert!(report.needs_person);
        assert!(report.message.contains("node4 is not Ready. Next: run muster why on node4"), "{report:?}");

        assert_eq!(needs_person(ages, 340, &cluster()), Some(false));
    }

    #[test]
    fn a_fault_that_comes_and_goes_is_one_alert() {
        let ages = &mut FindingAges::default();
        needs_person(ages, 0, &cluster());

        for second in 60..600 {
            let status = if second % 60 < 30 { with_not_ready(2) } else { cluster() };
            assert_eq!(needs_person(ages, second, &status), Some(second >= 240), "{second} s");
        }
    }

    #[test]
    fn machines_that_restart_one_after_the_other_wake_nobody() {
        let ages = &mut FindingAges::default();
        needs_person(ages, 0, &cluster());

        for second in 120..1_200 {
            assert_eq!(needs_person(ages, second, &with_not_ready(second as usize / 120 % 3)), Some(false));
        }
    }

    #[test]
    fn a_restart_of_muster_does_not_end_an_alert() {
        let ages = &mut FindingAges::default();

        let reports = [500, 560, 680].map(|second| needs_person(ages, second, &with_not_ready(0)));
        assert_eq!(reports, [None, None, Some(true)]);
    }

    #[test]
    fn what_muster_fixes_and_a_monitor_that_was_down_wake_nobody() {
        let mut status = cluster();
        (status.peers[0].live, status.peers[0].silent_seconds) = (false, Some(200));
        status.notes.push(Why::new(Rule::MonitorNotReached, "", ""));

        let ages = &mut FindingAges::default();
        assert_eq!([0, 600].map(|second| needs_person(ages, second, &status)), [Some(false); 2]);
    }

    #[test]
    fn one_server_reports_even_without_a_quorum() {
        let mut status = cluster();
        status.node.id = "node5".to_owned();
        status.peers = vec![peer("node2", "server"), peer("node1", "agent")];
        assert!(!is_sender(&status));

        status.peers[0].phase = Phase::Degraded;
        assert!(is_sender(&status));

        (status.phase, status.peers[0].live) = (Phase::Degraded, false);
        assert!(is_sender(&status));

        status.node.role = Role::Agent;
        assert!(!is_sender(&status));
    }
}
