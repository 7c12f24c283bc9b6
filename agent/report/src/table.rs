//! Renders the long form of `muster status`, and the text of `muster why`: the reasons for this machine's state.

use std::collections::BTreeMap;
use std::fmt::Write;

use muster_core::gossip::Role;
use muster_core::status::findings::{self, FindingContext};
use muster_core::status::headline::live_names;
use muster_core::status::health::Health;
use muster_core::status::{Status, StatusFloating, StatusPeer};
use muster_core::types::{Phase, Rule, Why, brief, columns, format_duration, listed, yes_or_no};

use super::discarded::describe_totals;
use super::survival::survival_lines;

/// With more machines than this, healthy agents are only counted.
pub(super) const MAX_LISTED_MACHINES: usize = 24;

/// The long status without its first line: this node, its reasons, the table of all nodes, the certificate.
/// Scripts read it, so its columns stay.
pub fn status_table(status: &Status) -> String {
    let since = format_duration(status.since_seconds.max(0.0) as u64);
    let mut text =
        format!("{} in cluster {}: {} for {since}\n", status.node.name, status.cluster, status.phase);
    text.push_str(&merged_reasons(status));
    text.push('\n');
    text.push_str(&node_table(status));
    let machines = status.machines();
    text.push_str(&version_line("k3s", &machines, |peer| {
        if peer.runs_k3s() { peer.k3s_version.as_deref() } else { None }
    }));
    text.push_str(&version_line("Muster", &machines, |peer| peer.version.as_deref()));
    if let Some(commit) = &status.commit {
        let _ = writeln!(text, "commit of Muster on this machine: {}", brief(commit));
    }
    if let Some(certificate) = &status.certificate {
        let cluster = format!("cluster {} of era {}", certificate.cluster_id.short(), certificate.era);
        let founder = format!("{} at {}", certificate.founder_name, certificate.founder_address);
        let _ = writeln!(text, "\n{cluster}, created by {founder}, CA {}", certificate.ca_hash);
    }
    if !status.k3s.voters.is_empty() {
        let voters: Vec<&str> = status.k3s.voters.keys().map(String::as_str).collect();
        let _ = writeln!(text, "voters, as last listed here: {}", voters.join(", "));
    }
    if let Some(floating) = &status.floating_address {
        let _ = writeln!(text, "address of the API: {}, {}", floating.address, describe_holder(floating));
    }
    let lines = datastore_line(status).into_iter().chain(backup_line(status));
    for line in lines.chain(survival_lines(status)).chain(queue_line(status)) {
        let _ = writeln!(text, "{line}");
    }
    if !status.discarded.is_empty() {
        let aside = describe_totals(status.discarded.count, status.discarded.bytes);
        let _ = writeln!(text, "data that was moved aside here: {aside}; muster discarded lists it");
    }
    text
}

fn node_table(status: &Status) -> String {
    // A silent peer is left out if a live machine has its name, because it was replaced.
    let live = live_names(status);
    let peers = status.peers.iter().filter(|peer| peer.live || !live.contains(&*peer.name));
    let is_large_cluster = status.peers.len() > MAX_LISTED_MACHINES;
    let (only_counted, mut shown): (Vec<&StatusPeer>, Vec<&StatusPeer>) =
        peers.partition(|peer| is_large_cluster && is_healthy_agent(peer));
    shown.sort_by_cached_key(|peer| peer.sort_key());

    let own = status.own_as_peer();
    let head = ["NODE", "ADDRESS", "ROLE", "PHASE", "VOTER", "READY", "POOL", "WHY"].map(str::to_owned);
    let mut rows = vec![head, node_row(format!("{} (this)", own.name), &own)];
    rows.extend(shown.into_iter().map(|peer| node_row(peer.name.clone(), peer)));

    let mut text = if status.machines().iter().any(|machine| !machine.pool.is_empty()) {
        columns(&rows)
    } else {
        let without_pool = |[name, address, role, phase, voter, ready, _, why]: [String; 8]| {
            [name, address, role, phase, voter, ready, why]
        };
        columns(&Vec::from_iter(rows.into_iter().map(without_pool)))
    };
    if !only_counted.is_empty() {
        let _ = writeln!(text, "and {} healthy agents: --output json lists them", only_counted.len());
    }
    text
}

fn node_row(name: String, peer: &StatusPeer) -> [String; 8] {
    let phase = match (peer.live, peer.in_other_cluster) {
        (false, _) => describe_silence(peer.silent_seconds),
        (true, true) => peer.state().to_owned(),
        (true, false) => peer.phase.word().to_owned(),
    };
    // Show no flags for a silent node, because its last report may be outdated.
    let flag = |fact| if peer.live { yes_or_no(fact, "-") } else { "-" };
    [
        name,
        if peer.address.is_unspecified() { "-".to_owned() } else { peer.address.to_string() },
        peer.role_word().to_owned(),
        phase,
        flag(peer.voter).to_owned(),
        flag(peer.ready).to_owned(),
        if peer.pool.is_empty() { "-".to_owned() } else { brief(&peer.pool) },
        if peer.live { peer.why.clone() } else { String::new() },
    ]
}

/// One line with the versions of a program. It names the machines if they differ.
fn version_line(
    program: &str,
    machines: &[StatusPeer],
    version_of: fn(&StatusPeer) -> Option<&str>,
) -> String {
    let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for machine in machines {
        if let Some(version) = version_of(machine) {
            names.entry(version).or_default().push(&machine.name);
        }
    }
    let describe = |(version, on): (&&str, &Vec<&str>)| match names.len() {
        1 => brief(version),
        _ => format!("{} on {}", brief(version), listed(on)),
    };
    let all: Vec<String> = names.iter().map(describe).collect();
    if all.is_empty() { String::new() } else { format!("version of {program}: {}\n", all.join("; ")) }
}

pub(super) fn describe_holder(floating: &StatusFloating) -> String {
    match (&floating.holder, floating.since_seconds) {
        (Some(holder), Some(seconds)) => format!("held by {holder} for {}", format_duration(seconds)),
        _ => "nobody holds it".to_owned(),
    }
}

pub(super) fn queue_line(status: &Status) -> Option<String> {
    let entries = Vec::from_iter(status.queue.iter().map(ToString::to_string));
    (!entries.is_empty()).then(|| format!("queue: {}", entries.join("; ")))
}

pub(super) fn datastore_line(status: &Status) -> Option<String> {
    let datastore = status.vitals.datastore.as_ref()?;
    let state = match (datastore.answers, &datastore.release) {
        (Some(false), _) => ", which does not answer".to_owned(),
        (_, Some(release)) => format!(", {release}"),
        _ => String::new(),
    };
    let backup = match datastore.backed_up_unix {
        Some(at) => format!("backed up {} ago", ago(status, at)),
        None => "back it up with its own tools".to_owned(),
    };
    Some(format!("datastore: {}{state}; {backup}", datastore.address))
}

pub(super) fn backup_line(status: &Status) -> Option<String> {
    let backup = status.backup.as_ref()?;
    let store = if backup.stored { ", and in the bucket" } else { "" };
    let (what, drill) = match backup.drilled_unix {
        // With an external database, Muster backs up only files.
        _ if status.vitals.datastore.is_some() => ("last backup of the configuration", String::new()),
        Some(at) => ("last backup", format!("; tested {} ago", ago(status, at))),
        None => ("last backup", "; not tested yet".to_owned()),
    };
    Some(format!("{what}: {} ago, on {}{store}{drill}", ago(status, backup.taken_unix), backup.on.join(", ")))
}

/// The reasons, one paragraph each, then the problems that block nothing.
pub fn why_text(status: &Status) -> String {
    format_reasons(status, &status.why.iter().collect::<Vec<_>>(), &findings::list_silence_problems(status))
}

/// The reasons, with only one entry for each silent server. Both a finding (a problem that `muster health` derives
/// from the status) and a reason from this machine's healing may report that server, with different durations.
fn merged_reasons(status: &Status) -> String {
    let mut silences = findings::list_silence_problems(status);
    let found = findings::findings(status, &FindingContext::default());
    let mut own_reasons = Vec::new();
    for why in &status.why {
        let Some(finding) = found.iter().find(|finding| is_about_same_server(why, &finding.why)) else {
            own_reasons.push(why);
            continue;
        };
        if silences.contains(&finding.why) {
            continue;
        }
        // Once the server is due for replacement, show the reason, which says why it has not been replaced.
        if finding.since_seconds > Some(status.wanted.grace_seconds) {
            own_reasons.push(why);
        } else {
            silences.push(finding.why.clone());
        }
    }
    format_reasons(status, &own_reasons, &silences)
}

/// Whether a reason from this machine's healing is about the server that a finding reports as silent. A reason
/// that names no machine fits any.
pub(super) fn is_about_same_server(reason: &Why, finding: &Why) -> bool {
    reason.has_any_rule(&[Rule::ServerSilent, Rule::NoSpare])
        && finding.has_any_rule(&[Rule::ServerSilent, Rule::Rebooting])
        && (reason.machine.is_none() || reason.machine == finding.machine)
}

fn format_reasons(status: &Status, own: &[&Why], silences: &[Why]) -> String {
    let mut text = String::new();
    let others: Vec<&Why> = silences.iter().chain(&status.host).chain(&status.notes).collect();
    for why in own {
        let _ = writeln!(text, "  {}: {}", why.rule, why.detail);
        // The advice of `Serving` is "nothing to do", which would mislead next to a problem.
        let is_serving = why.rule == Rule::Serving;
        let is_alone = own.len() + others.len() == 1;
        if is_serving && is_alone && status.health() != Health::Healthy {
            let _ = writeln!(text, "      next: the cluster is not healthy. See: muster health --all");
        } else if !why.next.is_empty() && (!is_serving || is_alone) {
            let _ = writeln!(text, "      next: {}", why.next);
        }
    }
    if status.phase == Phase::Seeking {
        for source in &status.discovery {
            let _ = writeln!(text, "  source {}", source.state_with_age());
        }
    }
    for why in others {
        let _ = writeln!(text, "  {}: {}; {}", why.rule, why.detail, why.next);
    }
    text
}

pub(super) fn is_healthy_agent(peer: &StatusPeer) -> bool {
    peer.serves() && peer.role == Role::Agent && peer.why.is_empty()
}

fn describe_silence(seconds: Option<u64>) -> String {
    seconds.map_or("not heard yet".to_owned(), |seconds| format!("silent for {}", format_duration(seconds)))
}

/// How long ago that was when the status was written.
fn ago(status: &Status, unix: i64) -> String {
    format_duration(status.written_unix.saturating_sub(unix).max(0).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use muster_core::decide::SourceSeen;
    use muster_core::status::StatusBackup;

    use super::*;

    #[test]
    fn why_shows_each_source_with_its_answer_age_and_error_while_the_node_seeks() {
        let source = |source: &str, found, age_ms, error: Option<&str>| SourceSeen {
            source: source.to_owned(),
            found,
            age_ms,
            error: error.map(str::to_owned),
        };
        let mut status = muster_core::status::parked_status("lab", "n1", Vec::new(), 0);
        status.phase = Phase::Seeking;
        status.discovery = vec![
            source("static", Some(2), Some(4_900), None),
            source("dns", Some(1), Some(61_000), Some("a.example: no answer")),
            source("aws", None, None, Some("DescribeInstances: not permitted")),
        ];
        assert_eq!(
            why_text(&status),
            "  source static: 2 addresses, 4 s ago\n  source dns: 1 address (a.example: no answer), 61 s ago\n  source aws: unknown \
             (DescribeInstances: not permitted)\n"
        );
        assert!(status_table(&status).contains("  source dns: 1 address"));
        status.phase = Phase::Serving;
        assert_eq!(why_text(&status), "");
        assert!(!status_table(&status).contains("moved aside"));
        (status.discarded.count, status.discarded.bytes) = (3, 200 << 20);
        assert!(status_table(&status).ends_with("here: 3 directories, 200 MiB; muster discarded lists it\n"));
    }

    #[test]
    fn a_database_outside_is_named_with_its_state() {
        let mut status = muster_core::status::parked_status("lab", "n1", Vec::new(), 0);
        assert!(!status_table(&status).contains("datastore"));
        let mut datastore = muster_core::status::StatusDatastore {
            address: "postgres://db.example.org:5432/k3s".to_owned(),
            answers: Some(true),
            release: Some("PostgreSQL 15.8".to_owned()),
            ..Default::default()
        };
        status.vitals.datastore = Some(datastore.clone());
        let line =
            "datastore: postgres://db.example.org:5432/k3s, PostgreSQL 15.8; back it up with its own tools\n";
        assert!(status_table(&status).ends_with(line));
        (status.written_unix, datastore.backed_up_unix) = (10_000, Some(2_800));
        status.vitals.datastore = Some(datastore.clone());
        status.backup = Some(StatusBackup {
            id: "one".to_owned(),
            taken_unix: 9_400,
            on: vec!["n1".to_owned()],
            stored: false,
            drilled_unix: None,
            verified_unix: None,
            sequence: None,
        });
        let lines = "; backed up 2 h ago\nlast backup of the configuration: 10 min ago, on n1\n";
        assert!(status_table(&status).ends_with(lines), "{}", status_table(&status));
        (datastore.answers, datastore.release) = (Some(false), None);
        status.vitals.datastore = Some(datastore);
        assert!(status_table(&status).contains("/k3s, which does not answer;"));
    }
}
