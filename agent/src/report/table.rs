//! The status for people.

use std::fmt::Write;

use super::discarded::words;
use super::headline::live_names;
use super::{Status, StatusPeer, findings, span};
use crate::core::{Phase, columns};
use crate::gossip::Role;

/// With more machines than this, healthy agents are counted and not listed.
const LISTED: usize = 24;

/// One row of the table of nodes.
struct NodeRow {
    cells: [String; 7],
}

/// The status without its first line: this node, its reasons, the table of all nodes, the certificate.
#[must_use]
pub fn status_table(status: &Status) -> String {
    let mut text = String::new();
    let node = &status.node;
    let _ = writeln!(
        text,
        "{} in cluster {}: {} for {}",
        node.name,
        status.cluster,
        status.phase,
        span(status.since_seconds.max(0.0) as u64)
    );
    text.push_str(&why_text(status));
    let head = ["NODE", "ADDRESS", "ROLE", "PHASE", "VOTER", "READY", "WHY"].map(str::to_owned);
    let own = NodeRow {
        cells: [
            format!("{} (this)", node.name),
            node.address.map_or_else(|| "-".to_owned(), |address| address.to_string()),
            role(node.role, node.balances).to_owned(),
            status.phase.word().to_owned(),
            fact(status.k3s.voter).to_owned(),
            fact(status.k3s.ready).to_owned(),
            status
                .why
                .first()
                .filter(|_| status.phase != Phase::Serving)
                .map_or("", |why| &*why.rule)
                .to_owned(),
        ],
    };
    let many = status.peers.len() > LISTED;
    let live = live_names(status);
    let (counted, listed): (Vec<&StatusPeer>, Vec<&StatusPeer>) = status
        .peers
        .iter()
        .filter(|peer| peer.live || !live.contains(&*peer.name))
        .partition(|peer| many && is_well(peer));
    let peers = listed.into_iter().map(|peer| NodeRow {
        cells: [
            peer.name.clone(),
            peer.address.to_string(),
            role(peer.role, peer.balances).to_owned(),
            if peer.live { peer.phase.word().to_owned() } else { silence(peer.silent_seconds) },
            // The last report of a silent node may be outdated.
            fact(peer.voter.filter(|_| peer.live)).to_owned(),
            fact(peer.ready.filter(|_| peer.live)).to_owned(),
            if peer.live { peer.why.clone() } else { String::new() },
        ],
    });
    let rows: Vec<[String; 7]> =
        std::iter::once(head).chain(std::iter::once(own).chain(peers).map(|row| row.cells)).collect();
    text.push('\n');
    text.push_str(&columns(&rows));
    if !counted.is_empty() {
        let _ = writeln!(text, "and {} agents that serve: --output json lists them", counted.len());
    }
    if let Some(certificate) = &status.certificate {
        let _ = writeln!(
            text,
            "\ncluster {} of era {}, created by {} at {}, CA {}",
            certificate.cluster_id.short(),
            certificate.era,
            certificate.founder_name,
            certificate.founder_address,
            certificate.ca_hash
        );
    }
    if !status.k3s.voters.is_empty() {
        let voters: Vec<&str> = status.k3s.voters.keys().map(String::as_str).collect();
        let _ = writeln!(text, "voters, as last listed here: {}", voters.join(", "));
    }
    if let Some(floating) = &status.floating_address {
        let holder = match (&floating.holder, floating.since_seconds) {
            (Some(holder), Some(seconds)) => format!("held by {holder} for {}", span(seconds)),
            _ => "nobody holds it".to_owned(),
        };
        let _ = writeln!(text, "address of the API: {}, {holder}", floating.address);
    }
    if let Some(datastore) = &status.vitals.datastore {
        let state = match (datastore.answers, &datastore.release) {
            (Some(false), _) => ", which does not answer".to_owned(),
            (_, Some(release)) => format!(", {release}"),
            _ => String::new(),
        };
        let backup = match datastore.backed_up_unix {
            Some(at) => format!("backed up {} ago", ago(status, at)),
            None => "back it up with its own tools".to_owned(),
        };
        let _ = writeln!(text, "datastore: {}{state}; {backup}", datastore.address);
    }
    if let Some(backup) = &status.backup {
        let store = if backup.stored { ", and in the store" } else { "" };
        let (what, drill) = match backup.drilled_unix {
            // Only files, because the database has the cluster.
            _ if status.vitals.datastore.is_some() => ("last backup of the configuration", String::new()),
            Some(at) => ("last backup", format!("; tested {} ago", ago(status, at))),
            None => ("last backup", "; not tested yet".to_owned()),
        };
        let age = ago(status, backup.taken_unix);
        let _ = writeln!(text, "{what}: {age} ago, on {}{store}{drill}", backup.on.join(", "));
    }
    if !status.discarded.is_empty() {
        let aside = words(status.discarded.count, status.discarded.bytes);
        let _ = writeln!(text, "data that was moved aside here: {aside}; muster discarded lists it");
    }
    text
}

/// The reasons, one paragraph each, then the problems that block nothing.
#[must_use]
pub fn why_text(status: &Status) -> String {
    let mut text = String::new();
    for why in &status.why {
        let _ = writeln!(text, "  {}: {}", why.rule, why.detail);
        if !why.next.is_empty() {
            let _ = writeln!(text, "      next: {}", why.next);
        }
    }
    if status.phase == Phase::Seeking {
        for source in &status.discovery {
            let _ = writeln!(text, "  source {}", source.words());
        }
    }
    let silent = findings::silent(status);
    for why in silent.iter().chain(&status.host).chain(&status.notes) {
        let _ = writeln!(text, "  {}: {}; {}", why.rule, why.detail, why.next);
    }
    text
}

/// Whether an agent is healthy.
fn is_well(peer: &StatusPeer) -> bool {
    let ready = peer.ready != Some(false);
    peer.live && peer.role == Role::Agent && peer.phase == Phase::Serving && ready && peer.why.is_empty()
}

fn role(role: Role, balances: bool) -> &'static str {
    match role {
        _ if balances => "balancer",
        Role::Undecided | Role::Unknown => "-",
        Role::Server => "server",
        Role::Agent => "agent",
    }
}

fn fact(fact: Option<bool>) -> &'static str {
    match fact {
        Some(true) => "yes",
        Some(false) => "no",
        None => "-",
    }
}

fn silence(seconds: Option<u64>) -> String {
    seconds.map_or_else(|| "not heard yet".to_owned(), |seconds| format!("silent for {}", span(seconds)))
}

/// How long ago that was when the status was written.
fn ago(status: &Status, unix: i64) -> String {
    span(status.written_unix.saturating_sub(unix).max(0).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::SourceSeen;
    use crate::report::StatusBackup;

    #[test]
    fn why_shows_each_source_with_its_answer_age_and_error_while_the_node_seeks() {
        let source = |source: &str, found, age_ms, error: Option<&str>| SourceSeen {
            source: source.to_owned(),
            found,
            age_ms,
            error: error.map(str::to_owned),
        };
        let mut status = crate::report::status::stuck("lab", "n1", Vec::new(), 0);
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
        let mut status = crate::report::status::stuck("lab", "n1", Vec::new(), 0);
        assert!(!status_table(&status).contains("datastore"));
        let mut datastore = crate::report::StatusDatastore {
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
        });
        let lines = "; backed up 2 h ago\nlast backup of the configuration: 10 min ago, on n1\n";
        assert!(status_table(&status).ends_with(lines), "{}", status_table(&status));
        (datastore.answers, datastore.release) = (Some(false), None);
        status.vitals.datastore = Some(datastore);
        assert!(status_table(&status).contains("/k3s, which does not answer;"));
    }
}
