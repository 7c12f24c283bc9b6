//! The metrics: the status as gauges and counters in the text format of Prometheus. They have no secrets, and
//! no label with unlimited values from other machines.

use std::collections::BTreeSet;
use std::fmt::{Display, Write};

use muster_core::status::{Status, StatusVitals};
use muster_core::types::{Phase, Rule};

use super::decisions::Kind;

/// Rules under which this node changes nothing, because there may be two clusters.
pub const FREEZING_RULES: [Rule; 6] = [
    Rule::TwoClusters,
    Rule::CertificateDisputed,
    Rule::AnnulmentRefused,
    Rule::MembersSplit,
    Rule::MembersSplitTold,
    Rule::TwoRecoveries,
];

/// The phases, in the order in which they are shown.
const PHASES: [Phase; 8] = [
    Phase::Preparing,
    Phase::Seeking,
    Phase::Electing,
    Phase::Founding,
    Phase::Joining,
    Phase::Serving,
    Phase::Degraded,
    Phase::Parked,
];

pub fn text(status: &Status) -> String {
    let mut page = MetricsText(String::new());
    let (node, k3s) = (&status.node, &status.k3s);
    page.declare("muster_info", "gauge", "Muster and its version: always 1.");
    let labels =
        [("version", &*status.version), ("cluster", &status.cluster), ("node", &node.name), ("id", &node.id)];
    page.add_series("muster_info", &labels, 1);
    let phases = PHASES.map(|phase| (phase.word(), u8::from(phase == status.phase)));
    page.gauges("muster_phase", "1 for the phase of this node, 0 for the others.", "phase", phases);
    let help = "1 with the rule that muster why names first; absent when there is none.";
    page.gauges("muster_why", help, "rule", status.why.first().map(|why| (rule_label(&why.rule), 1)));
    let frozen = status.why.iter().any(|why| why.has_any_rule(&FREEZING_RULES));
    let help = "1 while nothing is done because there may be two clusters.";
    page.gauge("muster_frozen", help, u8::from(frozen));
    page.gauge("muster_era", "The era: the number of the attempt to create the cluster.", status.node.era);
    page.gauge("muster_generation", "Starts of gossip under this identity.", status.node.generation);
    let help = "1 when a birth certificate is known.";
    page.gauge("muster_certificate", help, u8::from(status.certificate.is_some()));
    let live = status.peers.iter().filter(|peer| peer.live).count();
    let peers = [("live", live), ("silent", status.peers.len() - live)];
    page.gauges("muster_peers", "Other nodes seen since Muster started.", "state", peers);
    let help = "Whether this node is a working voting member of etcd; absent if unknown or not a server.";
    page.gauge_if_known("muster_voter", help, k3s.voter.map(u8::from));
    let help = "Whether the own API is ready; absent when unknown or no server.";
    page.gauge_if_known("muster_api_ready", help, k3s.api.map(u8::from));
    let help = "Whether the own node is Ready; absent when unknown.";
    page.gauge_if_known("muster_node_ready", help, k3s.ready.map(u8::from));
    let help = "Wall clock of this status, seconds since 1970.";
    page.gauge("muster_status_written_seconds", help, status.written_unix);
    if let Some(backup) = &status.backup {
        let help =
            "When the newest backup that is known was made, seconds since 1970; absent while there is none.";
        page.gauge("muster_backup_timestamp_seconds", help, backup.taken_unix);
        page.gauge("muster_backup_copies", "Machines that have it.", backup.on.len());
        let help = "When a backup was last tested in a sandbox, seconds since 1970; absent if none was.";
        page.gauge_if_known("muster_restore_drill_success_timestamp_seconds", help, backup.drilled_unix);
        page.gauge("muster_backup_stored", "Whether it is in the bucket.", u8::from(backup.stored));
    }
    write_vitals(&mut page, &status.vitals);
    write_findings(&mut page, status);
    write_gossip(&mut page, status);
    write_decisions(&mut page, status);
    page.0
}

/// The health of k3s. Unknown values are left out.
fn write_vitals(page: &mut MetricsText, vitals: &StatusVitals) {
    if let Some(datastore) = &vitals.datastore {
        let help = "Whether the external database that keeps the cluster answers.";
        page.gauge_if_known("muster_datastore_answers", help, datastore.answers.map(u8::from));
        let help = "When a backup of the external database was last reported, seconds since 1970.";
        page.gauge_if_known("muster_datastore_backup_timestamp_seconds", help, datastore.backed_up_unix);
    }
    let help = "How often this machine was repaired in the last week.";
    page.gauge("muster_repairs", help, vitals.repairs.unwrap_or_default());
    if let Some(etcd) = &vitals.etcd {
        page.gauge_if_known("muster_etcd_size_bytes", "The database of etcd on the disk.", etcd.bytes);
        page.gauge_if_known("muster_etcd_in_use_bytes", "The part of it that holds data.", etcd.in_use_bytes);
        page.gauge_if_known("muster_etcd_quota_bytes", "What it may grow to.", etcd.quota_bytes);
        let help = "The 99th percentile of the time that etcd's disk writes took in the last minutes.";
        page.gauge_if_known("muster_etcd_write_p99_seconds", help, etcd.write_p99_seconds);
        if !etcd.alarms.is_empty() {
            let alarms = etcd.alarms.iter().map(|alarm| (alarm, 1));
            page.gauges("muster_etcd_alarm", "1 for each alarm that etcd has raised.", "alarm", alarms);
        }
    }
    if !vitals.certificates.is_empty() {
        let help = "When a certificate of k3s expires, seconds since 1970.";
        page.gauges("muster_certificate_expires_timestamp_seconds", help, "file", &vitals.certificates);
    }
}

/// The findings of `muster health --all`, without those that need a request to other machines.
fn write_findings(page: &mut MetricsText, status: &Status) {
    let found = status.findings();
    let series: BTreeSet<(String, &str)> =
        found.iter().map(|finding| (rule_label(&finding.why.rule), finding.fixed_by.word())).collect();
    let help = "1 for each thing that is wrong with the cluster, and who fixes it.";
    page.declare("muster_finding", "gauge", help);
    for (rule, fixed_by) in series {
        page.add_series("muster_finding", &[("rule", &rule), ("fixed_by", fixed_by)], 1);
    }
}

fn write_gossip(page: &mut MetricsText, status: &Status) {
    let counters = &status.gossip;
    for (name, help, value) in [
        ("sent_bytes", "UDP payload sent.", counters.sent_bytes),
        ("received_bytes", "UDP payload received.", counters.received_bytes),
        ("sent_datagrams", "Datagrams sent.", counters.sent_datagrams),
        ("received_datagrams", "Datagrams received.", counters.received_datagrams),
        ("dropped_unopened", "Datagrams that opened under no key.", counters.dropped_unopened),
        ("dropped_replayed", "Datagrams seen before, or of no session.", counters.dropped_replayed),
        ("dropped_undecoded", "Datagrams that are no message of this version.", counters.dropped_undecoded),
        (
            "dropped_crowded",
            "Messages that speak of more than 600 members: such a cluster does not gossip.",
            counters.dropped_crowded,
        ),
        ("challenged", "Challenges sent to unknown sessions.", counters.challenged),
        (
            "said_again",
            "Messages of which a peer had lost a part, and was sent it again.",
            counters.said_again,
        ),
        ("ignored_claims", "Values unsigned, foreign, malformed or old.", counters.ignored_claims),
        ("send_failed", "Datagrams or messages that could not be sent.", counters.send_failed),
        ("restarts", "Restarts of the gossip task.", counters.restarts),
    ] {
        page.counter(&format!("muster_gossip_{name}_total"), help, value);
    }
}

fn write_decisions(page: &mut MetricsText, status: &Status) {
    let log = &status.decisions;
    page.declare("muster_decisions_total", "counter", "Decisions since Muster started.");
    for kind in Kind::ALL {
        let count = log.by_kind.get(kind.word()).copied().unwrap_or(0);
        page.add_series("muster_decisions_total", &[("kind", kind.word())], count);
    }
    page.counter("muster_decisions_lost_total", "Decisions that could not be written to the log.", log.lost);
    page.gauge("muster_decision_log_last", "Number of the last line of the decision log.", log.last);
}

/// A rule's name as a label. An invalid name becomes `other`.
fn rule_label(name: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-._".contains(c);
    if name.len() <= 64 && name.chars().all(is_allowed) { name.to_owned() } else { "other".to_owned() }
}

struct MetricsText(String);

impl MetricsText {
    fn declare(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn add_series(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let labels: Vec<String> =
            labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
        let _ = writeln!(self.0, "{name}{{{}}} {value}", labels.join(","));
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.declare(name, "gauge", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    /// A gauge with one series for each value of a label.
    fn gauges<L: AsRef<str>, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        series: impl IntoIterator<Item = (L, V)>,
    ) {
        self.declare(name, "gauge", help);
        for (text, value) in series {
            self.add_series(name, &[(label, text.as_ref())], value);
        }
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.declare(name, "counter", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn gauge_if_known(&mut self, name: &str, help: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.gauge(name, help, value);
        }
    }
}

/// Escapes a value for the format, and shortens it.
fn escaped(value: &str) -> String {
    let short: String = value.chars().take(128).collect();
    short.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::certificate;
    use muster_core::status::parked_status;
    use muster_core::types::Why;

    use super::*;

    fn status() -> Status {
        parked_status("lab", "node1", vec![Why::new(Rule::TwoClusters, "secret-words-of-a-detail", "do")], 17)
    }

    #[test]
    fn each_state_has_its_values() {
        let mut seen = status();
        let shown = text(&seen);
        for line in [
            "muster_phase{phase=\"parked\"} 1",
            "muster_phase{phase=\"serving\"} 0",
            "muster_why{rule=\"two-clusters\"} 1",
            "muster_frozen 1",
            "muster_certificate 0",
            "muster_peers{state=\"live\"} 0",
            "muster_decisions_total{kind=\"remedy\"} 0",
            "muster_status_written_seconds 17",
        ] {
            assert!(shown.lines().any(|other| other == line), "{line} is not in\n{shown}");
        }
        for name in ["muster_voter", "muster_api_ready", "muster_node_ready", "muster_datastore_answers"] {
            assert!(!shown.contains(name), "{name} is not known");
        }
        seen.why = vec![Why::new(Rule::Serving, "", "")];
        (seen.phase, seen.k3s.voter, seen.k3s.api) = (Phase::Serving, Some(true), Some(false));
        seen.certificate = Some(certificate(1));
        seen.decisions.by_kind.insert("remedy".to_owned(), 3);
        seen.gossip.sent_bytes = 99;
        seen.vitals.datastore =
            Some(muster_core::status::StatusDatastore { answers: Some(false), ..Default::default() });
        let shown = text(&seen);
        for line in [
            "muster_phase{phase=\"parked\"} 0",
            "muster_phase{phase=\"serving\"} 1",
            "muster_frozen 0",
            "muster_certificate 1",
            "muster_voter 1",
            "muster_api_ready 0",
            "muster_datastore_answers 0",
            "muster_decisions_total{kind=\"remedy\"} 3",
            "muster_gossip_sent_bytes_total 99",
        ] {
            assert!(shown.lines().any(|other| other == line), "{line} is not in\n{shown}");
        }
    }

    #[test]
    fn every_line_is_of_the_format_and_every_series_stands_once() {
        let mut seen = status();
        seen.cluster = "a\"b\\c\nd".to_owned();
        let shown = text(&seen);
        assert!(shown.contains(r#"cluster="a\"b\\c\nd""#), "{shown}");
        let mut series = BTreeSet::new();
        for line in shown.lines() {
            if let Some(told) = line.strip_prefix("# ") {
                assert!(told.starts_with("HELP muster_") || told.starts_with("TYPE muster_"), "{line}");
                continue;
            }
            let (name, value) = line.rsplit_once(' ').expect("a name and a value");
            assert!(name.starts_with("muster_") && value.parse::<f64>().is_ok(), "{line}");
            assert!(series.insert(name.to_owned()), "{name} stands twice");
        }
        assert!(series.len() > 30);
    }

    #[test]
    fn words_of_others_are_not_shown() {
        let mut seen = status();
        let canary = "canary-0123456789abcdef";
        seen.why.insert(0, Why::with_rule_name("Rule of\nSomebody", canary, canary));
        seen.host.push(Why::with_rule_name("host.x", canary, canary));
        seen.notes.push(Why::with_rule_name("x", canary, canary));
        canary.clone_into(&mut seen.k3s.unit);
        let shown = text(&seen);
        assert!(shown.contains("muster_why{rule=\"other\"} 1") && !shown.contains(canary), "{shown}");
        assert!(!shown.contains("secret-words-of-a-detail"));
    }
}
