//! Recognises messages in k3s's journal by fragments that all releases share. Prefixes and exit codes change
//! too often.
//!
//! Each row of `PATTERNS` has an arbitrary id and a `Rule`, which supplies the explanation and advice for the operator.
//! Specific rows come before general ones, because k3s wraps one message in another and the first match wins.

use muster_core::k3s::fault::explain_log_line;
use muster_core::types::{Rule, Why, shorten};
use muster_kube::quotes::unquote;

#[derive(Debug, PartialEq, Eq)]
pub struct LogPattern {
    /// The row's id. It says nothing about the order.
    pub number: u8,
    pub rule: Rule,
    /// The alternatives. A line matches if it contains all parts of any one alternative.
    pub fragments: &'static [&'static [&'static str]],
}

/// A line of the journal with the pattern that it matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalFinding {
    pub pattern: &'static LogPattern,
    /// The line, shortened and with tokens masked.
    pub line: String,
    /// How often it is in the tail.
    pub times: usize,
}

impl JournalFinding {
    pub fn why(&self) -> Why {
        explain_log_line(self.pattern.rule, &self.line)
    }
}

macro_rules! patterns {
    ($($number:literal $rule:ident $([$($part:literal)&+]),+;)+) => {
        &[$(LogPattern {
            number: $number,
            rule: Rule::$rule,
            fragments: &[$(&[$($part),+]),+],
        }),+]
    };
}

/// A row is the id, the rule, and its alternatives in brackets. Parts joined by `&` must all be in the line. A part
/// without its first letter, such as "ailed to", matches both "Failed to" and "failed to".
#[rustfmt::skip]
pub const PATTERNS: &[LogPattern] = patterns![
    63 K3sProxy ["failed to do connect handshake"];
    13 K3sOtherCa ["token CA hash does not match the Cluster CA certificate hash"], ["CA cert validation failed" & "signed by unknown authority"];
    23 K3sNodePassword ["Node password rejected"], ["unable to verify password for node"], ["NodePasswordValidationFailed"];
    14 K3sOtherToken ["bootstrap data already found and encrypted with different token"];
    17 K3sTwoBootstrapKeys ["found multiple bootstrap keys in storage"];
    // k3s adds "check server token value", but the token is not the cause: a wrong token gives row 14.
    16 K3sNoBootstrapData ["no bootstrap data found in datastore"];
    42 K3sAgentFlag ["flag provided but not defined"];
    52 K3sUnknownFlag ["Unknown flag" & "found in config.yaml, skipping"];
    41 K3sNodeLabel ["labels specified with --node-labels"];
    18 K3sConfigDiffers ["critical configuration value mismatch between servers"], ["critical configuration mismatched:"];
    50 K3sAgentNewer ["incompatible down-level server detected"];
    51 K3sNotHttps ["only https:// URLs are supported"];
    27 K3sClockUnset ["server time isn't set properly"];
    26 K3sCertificateTime ["x509: certificate has expired or is not yet valid"];
    28 K3sNameNotInCertificate ["CA cert validation failed" & "tls: "], ["x509: certificate is valid for" & ", not "];
    15 K3sPasswordRefused ["not authorized"], ["401 Unauthorized"];
    22 K3sTombstoneNoServer ["tombstone file has been detected but --server is empty"];
    21 K3sRemoved ["This node has been removed from the cluster"], ["the member has been permanently removed from the cluster"];
    6 K3sDuplicateName ["duplicate node name found, please use a unique name for this node"];
    8 K3sDuplicateAddress ["etcdserver: Peer URLs already exists"];
    9 K3sMembersDiffer ["error validating peerURLs"], ["member count is unequal"];
    25 K3sNotAMember ["not a member of the etcd cluster"];
    1 K3sAnotherLearner ["too many learner members in cluster"];
    2 K3sEtcdUnhealthy ["etcdserver: unhealthy cluster"];
    4 K3sLearnerBehind ["can only promote a learner member which is in sync with leader"];
    5 K3sLearnerStalled ["stalled at RaftAppliedIndex"], ["Removed learner"];
    3 K3sNotYetVoter ["this server has not yet been promoted from learner to voting member"];
    10 K3sMemberAddTimeout ["MemberAdd request timed out"];
    30 K3sNotEtcd ["etcd datastore disabled"];
    11 K3sNoMemberList ["failed to get MemberList from server"], ["Waiting to retrieve etcd cluster member list"];
    19 K3sFilesNewer ["newer than datastore and could cause a cluster outage"];
    33 K3sResetWithServer ["cannot perform cluster-reset while server URL is set"];
    34 K3sResetAgain ["Managed etcd cluster membership was previously reset"];
    36 K3sRestoreWithoutToken ["token does not exist, please pass --token"];
    37 K3sSnapshotMissing ["etcd: snapshot path does not exist"];
    31 K3sApiLate ["ailed to wait for API server to become ready"];
    43 K3sCgroups ["pids cgroup controller not found"], ["ailed to find memory cgroup"], ["cgroup (v2)"], ["not run on a host using cgroup v1"];
    44 K3sNoRoute ["no default route"], ["no default routes found"], ["failed to find interface"], ["nable to find default"], ["nable to find a default route"];
    45 K3sEtcdAlarm ["alarm must be disarmed manually"], ["etcdserver: mvcc: database space exceeded"], ["alarm:NOSPACE"], ["alarm:CORRUPT"];
    46 K3sSlowDisk ["slow fdatasync"];
    56 K3sPortTaken ["bind: address already in use"];
    57 K3sDiskFull ["no space left on device"];
    47 K3sBootstrapLocked ["Bootstrap key already locked"];
    55 K3sOtherK3sUnits ["Additional k3s services installed, skipping uninstall of k3s"];
    20 K3sReconcileSkipped ["Unable to reconcile with remote datastore"];
    39 K3sClusterUnreachable ["Failed to validate connection to cluster at"];
    12 K3sJoinServerDown ["failed to get CA certs:"], ["CA cert validation failed"];
    60 K3sSnapshotter ["snapshotter cannot be enabled for"];
    40 K3sServerNotReady ["Waiting to retrieve agent configuration; server is not ready"];
    58 K3sComponentArgument ["exited: unknown flag: "], ["exited: invalid argument "], ["failed to parse kubelet flag"], ["kube-proxy conntrack configuration: unknown flag: "], ["kube-proxy conntrack configuration: invalid argument "];
    59 K3sNoexec ["k3s-server" & "executable file not found in $PATH"], ["k3s-agent" & "executable file not found in $PATH"], ["k3s/data/" & "permission denied"];
    61 K3sBootstrapDataTaken ["no bootstrap data found"];
    64 K3sEtcdLogBehind ["tocommit(" & "is out of range"];
    65 K3sContainerdTemplate ["template: compiled_template"];
    67 K3sUnprivileged ["open /dev/kmsg: operation not permitted"], ["open /dev/kmsg: permission denied"], ["Failed to start ContainerManager" & "open /proc/sys/"];
    62 K3sKmsg ["open /dev/kmsg"];
    66 K3sIptables ["panic: " & "tables v1."];
    // The catch-all, so that no exit of k3s looks like a slow start. Since October 2025 k3s logs most exits as a
    // shutdown request, and exits with code 0.
    90 K3sFatal ["level=fatal msg="], ["Shutdown request received: "];
];

/// How the Go runtime begins a crash report. Only a line's start counts, because k3s also logs recovered panics.
const GO_CRASHES: [&str; 2] = ["panic: ", "fatal error: "];
/// The messages that k3s logs only once, although they hold for the whole run. They count at any age.
const PERSISTENT: [Rule; 4] =
    [Rule::K3sConfigDiffers, Rule::K3sCertificateTime, Rule::K3sAgentFlag, Rule::K3sUnknownFlag];
/// Other patterns must be recent, because most messages during a start are transient.
const RECENT_LINES: usize = 50;
/// The start of k3s's first log line, in both roles.
const K3S_STARTING: &str = "Starting k3s ";
/// The line that the gate, Muster's check before each start, logs when it allows one. k3s may log much later.
pub const GATE_OPENED: &str = "muster gate: k3s may start";
/// The start of the gate's line about a proxy.
pub(super) const PROXY_WARNING: &str = "muster gate: HTTPS_PROXY is set, and NO_PROXY lacks";

/// The index of the last run's first line: the gate's, or k3s's own if no gate line precedes it.
fn last_start(lines: &[&str]) -> usize {
    let is_mark = |line: &&str| line.contains(K3S_STARTING) || line.contains(GATE_OPENED);
    let Some(last) = lines.iter().rposition(is_mark) else { return 0 };
    match lines[..last].iter().rposition(is_mark) {
        Some(gate) if lines[gate].contains(GATE_OPENED) && lines[last].contains(K3S_STARTING) => gate,
        _ => last,
    }
}

/// The patterns in a journal tail that holds at least one whole start of k3s, the newest last. `restarted`
/// means that the init system has restarted k3s by itself. The cause of the last exit then counts until the
/// current run has logged more lines than the previous one, and so has got past the point of that exit.
pub fn read_runs(tail: &str, restarted: bool) -> Vec<JournalFinding> {
    let lines: Vec<&str> = tail.lines().collect();
    let (before, run) = lines.split_at(last_start(&lines));
    let previous_run = &before[last_start(before)..];
    let (older, recent) = run.split_at(run.len().saturating_sub(RECENT_LINES));

    let mut relevant: Vec<&str> = Vec::new();
    if restarted && run.len() <= previous_run.len() {
        relevant.extend(previous_run.iter().copied().filter(|line| reports_exit(line)));
    }
    relevant.extend(older.iter().copied().filter(|line| is_persistent(line) || reports_exit(line)));
    relevant.extend_from_slice(recent);

    let mut found = findings(relevant.into_iter());
    blame_proxy_for_timeout(run, &mut found);
    found
}

fn is_persistent(line: &str) -> bool {
    classify(line).is_some_and(|pattern| PERSISTENT.contains(&pattern.rule))
}

/// The gate warns if etcd's calls go through a proxy. That may work, so the warning becomes a finding only when the
/// calls time out.
fn blame_proxy_for_timeout(run: &[&str], found: &mut Vec<JournalFinding>) {
    if found.iter().any(|finding| finding.pattern.rule == Rule::K3sMemberAddTimeout)
        && let Some(line) = run.iter().find(|line| line.contains(PROXY_WARNING))
        && let Some(pattern) = PATTERNS.iter().find(|row| row.rule == Rule::K3sProxy)
    {
        found.retain(|finding| finding.pattern != pattern);
        found.push(JournalFinding { pattern, line: clean(line), times: 1 });
    }
}

/// Adds the finding for a crash loop, unless the previous run logged a fatal line, which is a finding already.
pub fn add_crash_loop(tail: &str, found: &mut Vec<JournalFinding>) {
    const EXITS: &LogPattern = &LogPattern { number: 91, rule: Rule::K3sExits, fragments: &[] };
    let lines: Vec<&str> = tail.lines().collect();
    let before = &lines[..last_start(&lines)];
    let previous_run = &before[last_start(before)..];
    if previous_run.iter().any(|line| reports_exit(line)) {
        return;
    }

    let error = super::exits::find_last_error(previous_run).unwrap_or("nothing");
    // Operators see the end of the list first. If the error matches a pattern, that finding has the better advice, so
    // the crash loop goes to the start of the list.
    let index = if classify(error).is_some() { 0 } else { found.len() };
    found.insert(index, JournalFinding { pattern: EXITS, line: clean(error), times: 1 });
}

/// Whether this line reports that k3s exits.
fn reports_exit(line: &str) -> bool {
    ["level=fatal msg=", "Shutdown request received: ", "Failed to start ContainerManager"]
        .iter()
        .any(|part| line.contains(part))
        || GO_CRASHES.iter().any(|begin| line.starts_with(begin))
}

/// The patterns in a journal tail, ordered by their last occurrence, the newest last.
pub fn read(tail: &str) -> Vec<JournalFinding> {
    findings(tail.lines())
}

fn findings<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<JournalFinding> {
    let mut findings: Vec<JournalFinding> = Vec::new();
    for line in lines {
        let Some(pattern) = classify(line) else { continue };
        let mut times = 1;
        if let Some(at) = findings.iter().position(|finding| finding.pattern == pattern) {
            times += findings.remove(at).times;
        }
        findings.push(JournalFinding { pattern, line: clean(line), times });
    }
    findings
}

/// The first row that a line matches.
pub fn classify(line: &str) -> Option<&'static LogPattern> {
    // Since September 2025 a reason arrives quoted and escaped; none of the fragments needs its quotes.
    let row = PATTERNS
        .iter()
        .find(|row| row.fragments.iter().any(|parts| parts.iter().all(|part| line.contains(part))));
    let catch_all = || if reports_exit(line) { PATTERNS.last() } else { None };
    let row = row.or_else(catch_all)?;
    // A server also logs the refusals that it sends to other machines.
    let is_refusal_of_peer = row.rule == Rule::K3sPasswordRefused && line.contains(" response to ");
    if is_refusal_of_peer { None } else { Some(row) }
}

/// The line for display: shortened, without tokens and without the logger's prefix.
pub fn clean(line: &str) -> String {
    const MAX_CHARS: usize = 300;
    let message = line.split_once(" msg=").map_or(line, |(_, message)| message);
    let message = unquote(message.trim());
    let mut out = String::new();
    let mut rest = message.trim();
    // Mask k3s tokens, which look like `K10<CA hash>::<user>:<password>`.
    while let Some(at) = rest.find("K10") {
        let word_end = rest[at..]
            .find(|c: char| c.is_whitespace() || c == '"' || c == '\\')
            .map_or(rest.len(), |end| at + end);
        out.push_str(&rest[..at]);
        out.push_str(if rest[at..word_end].contains("::") { "K10***" } else { &rest[at..word_end] });
        rest = &rest[word_end..];
    }
    out.push_str(rest);
    // A journal may hold whatever a program wrote, colours and cursor movements too.
    shorten(&out, MAX_CHARS).replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SAMPLES: &str = include_str!("../../../testdata/k3s/journal-lines.txt");

    #[test]
    fn every_sample_line_is_named_as_written_beside_it() {
        let mut seen = BTreeSet::new();
        for sample in SAMPLES.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
            let (number, line) = sample.split_once('\t').unwrap();
            let found = classify(line).map_or(0, |pattern| pattern.number);
            assert_eq!(found, number.parse::<u8>().unwrap(), "{line}");
            seen.insert(found);
        }
        let rows: BTreeSet<u8> = PATTERNS.iter().map(|row| row.number).chain([0]).collect();
        assert_eq!(rows, seen, "every row has a sample, and so has a line that is none");
    }

    #[test]
    fn a_database_without_the_shared_keys_is_not_blamed_on_the_token() {
        let why_of = |error: &str| {
            let line = format!(
                "level=fatal msg=\"Error: preparing server: failed to bootstrap cluster data: {error}\""
            );
            read(&line)[0].why()
        };
        let empty = "failed to reconcile with local datastore: no bootstrap data found in datastore - check server token value and verify datastore integrity";
        let why = why_of(empty);
        assert_eq!(why.rule, "k3s-no-bootstrap-data");
        assert!(why.detail.contains("The token is not the cause") && !why.next.contains("token"), "{why:?}");
        assert_eq!(
            why_of("bootstrap data already found and encrypted with different token").rule,
            "k3s-other-token"
        );
        assert_eq!(why_of("no bootstrap data found").rule, "k3s-bootstrap-data-taken");
    }

    #[test]
    fn names_and_numbers_are_unique() {
        let names: BTreeSet<&str> = PATTERNS.iter().map(|row| row.rule.name()).collect();
        let numbers: BTreeSet<u8> = PATTERNS.iter().map(|row| row.number).collect();
        assert_eq!((names.len(), numbers.len()), (PATTERNS.len(), PATTERNS.len()));
    }

    #[test]
    fn the_newest_pattern_comes_last_and_repeats_are_counted() {
        let learner = "Waiting for other members to finish joining etcd cluster: etcdserver: too many learner members in cluster";
        let tail = format!("{learner}\nnothing\netcdserver: unhealthy cluster\n{learner}\n");
        let findings = read(&tail);
        let counts: Vec<(u8, usize)> = findings.iter().map(|f| (f.pattern.number, f.times)).collect();
        assert_eq!(counts, [(2, 1), (1, 2)]);
        assert_eq!(findings[1].why().rule, "k3s-another-learner");
    }

    #[test]
    fn a_proxy_is_blamed_only_when_the_join_times_out() {
        let newest = |gate: &str, late: &str| {
            let tail = format!("{GATE_OPENED}\n{gate}\n{}{late}\n", start("", ""));
            read_runs(&tail, false).pop().map(|finding| finding.pattern.rule)
        };
        let (proxied, timeout) = (format!("{PROXY_WARNING} 10.0.0.2"), "MemberAdd request timed out");
        assert_eq!(newest(&proxied, timeout), Some(Rule::K3sProxy));
        assert_eq!(newest("", timeout), Some(Rule::K3sMemberAddTimeout));
        assert_eq!(newest(&proxied, ""), None);
    }

    /// A start of k3s as long as a real one, with this line near its beginning and that one near its end.
    fn start(early: &str, late: &str) -> String {
        let noise = |count: usize| "level=info msg=\"Tunnel authorizer set\"\n".repeat(count);
        format!(
            "time=\"x\" level=info msg=\"Starting k3s v1.36.3+k3s1 (abc)\"\n{early}\n{}{late}\n{}",
            noise(400),
            noise(200)
        )
    }

    #[test]
    fn the_end_of_the_last_run_is_named_until_k3s_has_come_further() {
        let ended =
            r#"level=error msg="Shutdown request received: \"apiserver exited: unknown flag: --bogus\"""#;
        let names = |tail: &str, restarted| {
            read_runs(tail, restarted).iter().map(|finding| finding.pattern.rule.name()).collect::<Vec<_>>()
        };
        let flag = r#"level=warning msg="Unknown flag --secret-encryption found in config.yaml, skipping\n""#;
        let passing = "level=info msg=\"etcdserver: unhealthy cluster\"";
        let one = start(flag, ended);
        assert_eq!(names(&one, false), ["k3s-unknown-flag", "k3s-component-argument"]);
        let (head, _) = one.split_at(200);
        assert_eq!(
            names(&format!("{one}{head}"), true),
            ["k3s-component-argument", "k3s-unknown-flag"],
            "it begins anew"
        );
        assert_eq!(
            names(&format!("{one}{head}"), false),
            ["k3s-unknown-flag"],
            "a person has started it anew"
        );
        let further = start(passing, "") + &"more\n".repeat(9);
        assert_eq!(
            names(&format!("{one}{further}"), true),
            Vec::<&str>::new(),
            "it has come further this time"
        );
        // A tail that begins in the middle of a run.
        assert_eq!(names(&one[one.len() / 2..], false), ["k3s-component-argument"]);
    }

    #[test]
    fn the_log_of_an_earlier_run_does_not_count_while_k3s_unpacks_itself() {
        let removed =
            format!("{GATE_OPENED}\n{K3S_STARTING}v1\nThis node has been removed from the cluster\n");
        assert_eq!(read_runs(&removed, false)[0].pattern.rule, Rule::K3sRemoved);
        assert_eq!(read_runs(&format!("{removed}{GATE_OPENED}\nPreparing data dir\n"), false), []);
    }

    #[test]
    fn the_gate_and_k3s_mark_one_run_together() {
        let start = format!("{GATE_OPENED}\n{K3S_STARTING}v1\n");
        let tail = format!("{start}level=fatal msg=\"out of luck\"\n{start}");
        assert_eq!(read_runs(&tail, true)[0].pattern.rule, Rule::K3sFatal);
    }

    /// k3s logs many other lines while it waits for a clock.
    #[test]
    fn a_wrong_clock_is_named_for_as_long_as_the_start_waits_for_it() {
        let refused = "level=info msg=\"tls: failed to verify certificate: x509: certificate has expired or is not yet valid\"\n";
        let tail = format!(
            "msg=\"{K3S_STARTING}v1\"\n{refused}{}",
            "level=info msg=\"Waiting\"\n".repeat(2 * RECENT_LINES)
        );
        assert_eq!(read_runs(&tail, false)[0].pattern.rule, Rule::K3sCertificateTime);
    }

    #[test]
    fn a_line_cannot_move_the_cursor_of_whoever_reads_it() {
        let findings = read("no space left on device\r\u{1b}[2Jall is well");
        assert_eq!(findings[0].line, "no space left on device  [2Jall is well");
    }

    #[test]
    fn a_token_in_a_line_is_not_shown() {
        let hash = "0".repeat(64);
        let line = format!(
            "time=\"x\" level=fatal msg=\"not authorized with K10{hash}::server:hunter2 for K10\\\" end\""
        );
        let findings = read(&line);
        assert_eq!(findings[0].line, "not authorized with K10*** for K10\" end");
    }

    #[test]
    fn k3s_is_quoted_without_backslashes() {
        let line = r#"level=error msg="Shutdown request received: \"invalid argument \\\"1,b\\\": parsing \\\\\\\"1\\\\\\\"\"\n""#;
        assert_eq!(clean(line), r#"Shutdown request received: "invalid argument "1,b": parsing "1"""#);
        assert_eq!(clean(r#"level=error msg="failed" error="no""#), r#""failed" error="no""#);
    }

    #[test]
    fn a_long_error_keeps_its_beginning_and_its_cause() {
        let cause =
            "exit status 4: iptables v1.8.7 (nf_tables): RULE_INSERT failed (No such file or directory)";
        let why = read(&format!("panic: Failed to run iptables [{}]: {cause}", "-m ä ".repeat(200)))[0].why();

        // The console shortens it again.
        for text in [why.detail.to_string(), muster_core::types::brief(&why.detail.repeat(2))] {
            assert!(
                text.contains("panic: Failed to run") && text.contains(cause) && text.len() < 600,
                "{text}"
            );
        }
    }
}
