use muster_core::status::findings::{FindingContext, findings};
use muster_core::status::{StatusBackup, StatusEtcd, StatusFloating, StatusPeer, parked_status};
use muster_core::types::{Rule, Why};
use serde_json::json;

use super::*;
use crate::decisions::{Decision, Kind};

const NOW: i64 = 2_000_000_000;

fn peer(number: usize, role: &str) -> StatusPeer {
    serde_json::from_value(json!({
        "id": number.to_string(), "name": format!("node{number}"), "address": "10.0.0.9", "role": role, "phase": "serving",
        "voter": (role == "server").then_some(true), "ready": true, "live": true, "why": "",
        "zone": (["a", "b", "c"][number % 3]),
    }))
    .unwrap()
}

/// Three servers and some agents, as node1 reports them.
fn well(machines: usize) -> Status {
    let mut status =
        parked_status("lab", "node1", vec![Why::new(Rule::Serving, "server of cluster lab", "")], NOW);
    (status.phase, status.since_seconds) = (Phase::Serving, 7_200.0);
    (status.node.role, status.node.zone) = (Role::Server, "b".to_owned());
    (status.k3s.voter, status.k3s.ready, status.k3s.api) = (Some(true), Some(true), Some(true));
    for number in 1..=3 {
        status.k3s.voters.insert(format!("node{number}"), "10.0.0.9".parse().unwrap());
    }
    status.peers = (2..=machines).map(|n| peer(n, if n <= 3 { "server" } else { "agent" })).collect();
    (status.wanted.servers, status.wanted.heals, status.wanted.grace_seconds) = (3, true, 300);
    (status.wanted.spares, status.wanted.backup_seconds) = (1, 3_600);
    status.decisions.head = "ab".to_owned();
    status.vitals.etcd = Some(StatusEtcd { leader: Some("node3".to_owned()), ..StatusEtcd::default() });
    let (holder, on) = (Some("node2".to_owned()), vec!["node1".to_owned(), "node3".to_owned()]);
    status.floating_address =
        Some(StatusFloating { address: "10.0.0.100".parse().unwrap(), holder, since_seconds: Some(60) });
    status.backup = Some(StatusBackup {
        id: "one".to_owned(),
        taken_unix: NOW - 600,
        on,
        stored: false,
        drilled_unix: None,
        verified_unix: None,
        sequence: None,
    });
    status
}

fn decision(ago: i64, subject: &str, detail: &str) -> Entry {
    let decision = Decision::new(Kind::Verdict, subject, "a-rule", detail);
    Entry { previous: String::new(), n: 1, unix_ms: (NOW - ago) * 1_000, boot_seconds: 0.0, decision }
}

fn shown(status: &Status, decisions: &[Entry]) -> String {
    page(
        status,
        &findings(status, &FindingContext { now_unix: NOW, ..FindingContext::default() }),
        decisions,
        NOW,
    )
}

/// The text of a page, without its markup and its style sheet.
fn words(html: &str) -> String {
    let body = html.split_once("<body").unwrap().1;
    let parts = body.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text));
    let text: String = parts.flat_map(|part| [part, " "]).collect();
    text.replace('\u{a0}', " ").split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Asserts that the text has all of these parts, in this order.
fn assert_contains(text: &str, wanted: &[&str]) {
    let mut rest = text;
    for one in wanted {
        rest = rest.split_once(one).unwrap_or_else(|| panic!("{one:?} is not, or not there, in {text}")).1;
    }
}

#[test]
fn it_answers_what_an_operator_asks_in_that_order() {
    let decisions = [decision(3_700, "old", "too long ago"), decision(90, "node3", "votes again")];
    let text = words(&shown(&well(4), &decisions));
    assert_contains(
        &text,
        &[
            "Healthy",
            "Control plane: 3 of 3 up; 1 agent; all nodes Ready",
            "Machines 3 servers, 1 agent",
            "Zone a",
            "node3 server, etcd member serving",
            "Control plane 3 of 3",
            "etcd leader node3 leads etcd",
            "API address node2 holds 10.0.0.100, for 60 s",
            "This machine Serving for 2 h",
            "Changed in the last hour 03:31:50 node3 votes again",
            "Newest backup 10 min ago On node1, node3",
        ],
    );
    assert!(!text.contains("too long ago") && !text.contains("What is wrong"), "{text}");
}

#[test]
fn what_is_wrong_comes_with_what_to_do() {
    let mut status = well(4);
    status.peers[0].live = false;
    status.peers[0].silent_seconds = Some(75);
    assert_contains(
        &words(&shown(&status, &[])),
        &[
            "Muster is working on it",
            "node2 has not answered for 75 s; it will be replaced in 3 min 45 s at the earliest",
            "What is wrong, and what to do",
            "Muster is fixing it node2 does not answer for 75 s it will be replaced in",
            "node2 server unreachable for 75 s",
            "Control plane 2 of 3",
            "node2 unreachable",
        ],
    );
    // The loop of an agent may hang, and its page is still served.
    status.written_unix = NOW - 100;
    assert_contains(
        &words(&shown(&status, &[])),
        &["Needs you", "Muster on node1 is hung. This is its last status, from 100 s ago"],
    );
}

#[test]
fn a_database_outside_has_its_own_words_and_no_etcd() {
    let mut status = well(4);
    status.vitals.etcd = None;
    (status.wanted.servers, status.peers[1].role) = (2, Role::Agent);
    (status.peers[1].voter, status.k3s.voters) = (None, std::collections::BTreeMap::new());
    let mut datastore = muster_core::status::StatusDatastore {
        address: "postgres://db.example.org:5432/k3s".to_owned(),
        answers: Some(true),
        release: Some("PostgreSQL 15.8".to_owned()),
        backed_up_unix: Some(NOW - 7_200),
        backup_within_seconds: 172_800,
    };
    status.vitals.datastore = Some(datastore.clone());
    let text = words(&shown(&status, &[]));
    assert_contains(
        &text,
        &[
            "Healthy Control plane: 2 of 2 up; 2 agents; all nodes Ready",
            "node1 server serving",
            "Control plane 2 of 2",
            "The database Answers Kind PostgreSQL 15.8 Host db.example.org:5432 Name k3s Backed up 2 h ago",
            "Newest backup of the configuration 10 min ago On node1, node3 In a bucket no",
        ],
    );
    assert!(!text.contains("etcd") && !text.contains("vote"), "{text}");

    (datastore.answers, datastore.release) = (Some(false), None);
    status.vitals.datastore = Some(datastore.clone());
    assert_contains(&words(&shown(&status, &[])), &["The database Does not answer", "Kind PostgreSQL Host"]);
    (datastore.answers, datastore.backed_up_unix) = (Some(true), None);
    status.vitals.datastore = Some(datastore.clone());
    assert_contains(&words(&shown(&status, &[])), &["Name k3s Backed up nobody noted it"]);
    (datastore.answers, datastore.address) = (None, "mysql://10.0.0.9:3306/k3s".to_owned());
    status.vitals.datastore = Some(datastore);
    assert_contains(
        &words(&shown(&status, &[])),
        &["The database Not known here", "Kind MySQL or MariaDB Host 10.0.0.9:3306"],
    );

    // There is no list of members here, but a silent server is still reported as missing.
    (status.peers[0].live, status.peers[0].silent_seconds) = (false, Some(75));
    assert_contains(
        &words(&shown(&status, &[])),
        &["node2 has not answered for 75 s", "Control plane 1 of 2"],
    );
}

#[test]
fn what_is_not_known_is_shown_as_not_known() {
    let status =
        parked_status("lab", "node1", vec![Why::with_rule_name("a-rule", "a cause", "do this")], NOW);
    assert_contains(
        &words(&shown(&status, &[])),
        &[
            "Needs you node1 is waiting for you: a cause",
            "For you a cause",
            "do this",
            "1 machine without a role",
            "Control plane Not known",
            "etcd leader Not known",
            "API address Not known",
            "address not known",
            "Node is Ready not known",
            "Changed in the last hour Not known",
            "Newest backup Not known",
        ],
    );
    let mut status = well(4);
    (status.k3s.voter, status.peers[2].ready, status.peers[0].voter) = (None, None, None);
    assert_contains(
        &words(&shown(&status, &[])),
        &[
            "node4 agent serving; whether it is Ready is not known",
            "Control plane 1 of 3, 2 not known",
            "node1 not known",
            "node2 not known",
        ],
    );
}

#[test]
fn nothing_that_others_write_is_markup_and_nothing_is_long() {
    let evil = format!("<img src=x onerror='a'>\"&{}", "y".repeat(100_000));
    let mut status = well(4);
    status.vitals.etcd.as_mut().unwrap().leader = Some(evil.clone());
    let holder = status.floating_address.as_mut().unwrap();
    holder.holder = Some(evil.clone());
    status.backup.as_mut().unwrap().on = vec![evil.clone(); 500];
    (status.cluster, status.version, status.node.name) = (evil.clone(), evil.clone(), evil.clone());
    (status.node.zone, status.k3s.unit, status.k3s.version) = (evil.clone(), evil.clone(), evil.clone());
    status.k3s.voters.insert(evil.clone(), "10.0.0.9".parse().unwrap());
    status.why.push(Why::with_rule_name(evil.clone(), evil.clone(), evil.clone()));
    status.notes = vec![Why::with_rule_name(evil.clone(), evil.clone(), evil.clone()); 500];
    for peer in &mut status.peers {
        (peer.name, peer.zone, peer.why, peer.phase) =
            (evil.clone(), evil.clone(), evil.clone(), Phase::Parked);
    }
    let decisions: Vec<_> = (0..500).map(|_| decision(1, &evil, &evil)).collect();
    for phase in [Phase::Serving, Phase::Parked, Phase::Joining] {
        status.phase = phase;
        let html = shown(&status, &decisions);
        assert!(html.contains("&lt;img src=x onerror=&#39;a&#39;&gt;&quot;&amp;yyy"));
        assert!(!html.contains("<img") && !html.contains("<script") && !html.contains(&"y".repeat(401)));
        assert!(html.len() < 100_000, "{} bytes", html.len());
    }
}

#[test]
fn many_machines_are_squares_and_the_exceptions_have_names() {
    let mut status = well(300);
    (status.peers[250].live, status.peers[250].silent_seconds) = (false, Some(500));
    let html = shown(&status, &[]);
    assert!(html.len() < 1 << 20, "{} bytes", html.len());
    let text = words(&html);
    assert_contains(
        &text,
        &[
            "3 servers, 297 agents",
            "299 healthy",
            "1 unreachable",
            "Zone a",
            "Exceptions node252 agent in zone",
        ],
    );
    assert!(html.contains("aria-label=\"99 healthy, 1 unreachable\""));
    // A whole zone is away: a few names, and how many there are.
    for peer in status.peers.iter_mut().skip(2).filter(|peer| peer.zone == "c") {
        (peer.live, peer.silent_seconds) = (false, Some(400));
    }
    assert_contains(
        &words(&shown(&status, &[])),
        &[
            "100 machines have not answered, node252 for 8 min 20 s",
            "agent-silent",
            "97 more like this",
            "70 more: muster status",
        ],
    );
}

#[test]
fn who_was_replaced_or_left_is_not_in_the_picture() {
    let mut status = well(5);
    let gone = |number, why: &str| StatusPeer { live: false, why: why.to_owned(), ..peer(number, "server") };
    // One of this name is back, one was replaced, one left.
    status.peers.extend([gone(4, ""), gone(7, ""), gone(8, "leaving")]);
    let text = words(&shown(&status, &[]));
    assert_contains(&text, &["Healthy", "Machines 3 servers, 2 agents"]);
    assert!(!text.contains("node7") && !text.contains("node8"), "{text}");
}

#[test]
fn the_page_needs_nothing_but_itself() {
    let html = shown(&well(4), &[]);
    assert!(html.contains("<meta http-equiv=\"refresh\" content=\"10\">"));
    for from_elsewhere in ["<script", "src=", "url(", "@import", "https:", " style=", " onload"] {
        assert!(!html.contains(from_elsewhere), "{from_elsewhere}");
    }
    assert_eq!(html.matches("http:").count(), 1, "the name of SVG alone");
}
