use serde_json::json;

use super::*;
use crate::status::PhaseTime;
use crate::status::headline::headline;
use crate::status::{StatusBackup, StatusDatastore, StatusEtcd, StatusFloating, StatusPeer};

const NOW: i64 = 2_000_000_000;

fn peer(name: &str, role: &str) -> StatusPeer {
    let number = name.trim_start_matches("node");
    serde_json::from_value(json!({
        "id": number, "name": name, "address": format!("10.0.0.{number}"), "role": role, "phase": "serving",
        "voter": (role == "server").then_some(true), "ready": true, "live": true, "why": "", "zone": "a",
    }))
    .unwrap()
}

/// Three servers and a worker, as node1 reports them.
fn well() -> Status {
    let mut status = crate::status::parked_status("lab", "node1", Vec::new(), NOW);
    (status.phase, status.since_seconds) = (Phase::Serving, 86_400.0);
    (status.node.role, status.node.zone) = (Role::Server, "b".to_owned());
    (status.k3s.voter, status.k3s.ready, status.k3s.api) = (Some(true), Some(true), Some(true));
    for name in ["node1", "node2", "node3"] {
        status.k3s.voters.insert(name.to_owned(), "10.0.0.1".parse().unwrap());
    }
    status.peers = vec![peer("node2", "server"), peer("node3", "server"), peer("node4", "agent")];
    (status.wanted.servers, status.wanted.heals, status.wanted.grace_seconds) = (3, true, 300);
    (status.wanted.spares, status.wanted.backup_seconds) = (1, 3_600);
    let on = vec!["node1".to_owned(), "node2".to_owned()];
    status.backup = Some(StatusBackup {
        id: "one".to_owned(),
        taken_unix: NOW - 3_000,
        on,
        stored: false,
        drilled_unix: None,
        verified_unix: None,
        sequence: None,
    });
    status
}

#[test]
fn a_store_that_refuses_writes_is_in_the_headline_until_it_has_the_newest_backup() {
    let mut status = crate::status::testing::cluster();
    status.notes.push(Why::new(Rule::BackupNotStored, "denied", ""));
    assert!(crate::status::headline::headline(&status).ends_with("; backups do not reach the bucket"));

    let backup = StatusBackup {
        id: "one".to_owned(),
        taken_unix: NOW,
        on: Vec::new(),
        stored: true,
        drilled_unix: None,
        verified_unix: None,
        sequence: None,
    };
    status.backup = Some(backup);
    assert!(!crate::status::headline::headline(&status).contains("store"));
}

fn context() -> FindingContext {
    let takes_requests = [("node1".to_owned(), true), ("node2".to_owned(), true)].into();
    FindingContext { now_unix: NOW, takes_requests }
}

fn reported(status: &Status, context: &FindingContext) -> Vec<(String, FixedBy)> {
    findings(status, context).into_iter().map(|one| (one.why.rule.into_owned(), one.fixed_by)).collect()
}

/// A database that answers, and whose last backup is `hours` old.
fn database(hours: Option<i64>, within: u64) -> StatusDatastore {
    StatusDatastore {
        answers: Some(true),
        backed_up_unix: hours.map(|hours| NOW - 3_600 * hours),
        backup_within_seconds: 3_600 * within,
        ..Default::default()
    }
}

#[test]
fn a_reason_that_might_pass_by_itself_needs_a_person_when_it_stays() {
    let mut status = well();
    status.phase = Phase::Degraded;
    for (rule, seconds, is_needed) in [
        (Rule::K3sFilesNewer, 599.0, false),
        (Rule::K3sFilesNewer, 600.0, true),
        (Rule::Draining, 600.0, false),
        (Rule::K3sEtcdAlarm, 1.0, true),
    ] {
        (status.why, status.since_seconds) = (vec![Why::new(rule, "", "")], seconds);
        assert_eq!(find_operator_task(&status).is_some(), is_needed, "{rule:?} for {seconds} s");
    }
}

#[test]
fn each_fault_is_one_finding_and_says_who_fixes_it() {
    use FixedBy::{Muster, Nobody, You};
    type Breaks = fn(&mut Status, &mut FindingContext);
    let cases: [(Breaks, &[(&str, FixedBy)]); 43] = [
        (|_, _| {}, &[]),
        (|seen, _| seen.peers[0].live = false, &[("server-silent", Muster)]),
        (|seen, _| seen.notes.push(Why::new(Rule::BackupFailed, "", "")), &[("backup-failed", You)]),
        (|seen, _| seen.host.push(Why::with_rule_name("host.memory", "", "")), &[("host.memory", Nobody)]),
        (|seen, _| seen.host.push(Why::new(Rule::K3sTokenRotated, "", "")), &[("k3s-token-rotated", You)]),
        (|seen, _| (seen.peers[0].live, seen.wanted.spares) = (false, 0), &[("server-silent", You)]),
        (|seen, _| (seen.peers[0].live, seen.wanted.heals) = (false, false), &[("server-silent", You)]),
        (
            |seen, _| (seen.peers[2].live, seen.peers[2].silent_seconds) = (false, Some(60)),
            &[("agent-silent", You)],
        ),
        // This machine does not learn that the Node was deleted.
        (
            |seen, _| (seen.peers[2].live, seen.peers[2].silent_seconds) = (false, Some(90_000)),
            &[("agent-silent", Nobody)],
        ),
        // This machine itself, as it was before `muster reset`.
        (
            |seen, _| {
                let before = StatusPeer { live: false, silent_seconds: Some(60), ..peer("node1", "agent") };
                seen.peers.push(before);
            },
            &[],
        ),
        (|seen, _| (seen.peers[0].voter, seen.k3s.voter) = (None, None), &[]),
        // The servers have no zone, and the agent has one.
        (
            |seen, _| {
                seen.node.zone.clear();
                seen.peers[..2].iter_mut().for_each(|peer| peer.zone.clear());
                seen.peers.push(StatusPeer { zone: "c".to_owned(), ..peer("node5", "agent") });
            },
            &[],
        ),
        (|seen, _| seen.peers[2].ready = Some(false), &[("node-not-ready", You)]),
        // An unknown value is not a fault.
        (|seen, _| seen.peers[2].ready = None, &[]),
        (
            |_, context| _ = context.takes_requests.insert("node2".to_owned(), false),
            &[("api-not-ready", Muster)],
        ),
        (
            |seen, _| (seen.peers[2].phase, seen.peers[2].why) = (Phase::Parked, "k3s-foreign".into()),
            &[("machine-waits", You)],
        ),
        (
            |seen, _| (seen.peers[2].phase, seen.peers[2].why) = (Phase::Degraded, "k3s-disk-full".into()),
            &[("machine-waits", You)],
        ),
        (
            |seen, _| (seen.peers[2].phase, seen.peers[2].why) = (Phase::Degraded, "k3s-starting".into()),
            &[("machine-waits", Muster)],
        ),
        (
            |seen, _| {
                seen.phase = Phase::Degraded;
                seen.why = vec![Why::new(Rule::K3sDiskFull, "", "")];
            },
            &[("k3s-disk-full", You)],
        ),
        (|seen, _| seen.peers[0].role = Role::Agent, &[("servers-missing", Muster)]),
        (|seen, _| (seen.peers[0].role, seen.wanted.spares) = (Role::Agent, 0), &[("servers-missing", You)]),
        // A server that does not vote for a moment is not missing.
        (|seen, _| (seen.peers[0].voter, seen.wanted.spares) = (Some(false), 0), &[]),
        // The only server has a slow disk, so its etcd briefly fails to answer.
        (
            |seen, context| {
                seen.peers.clear();
                context.takes_requests.clear();
                (seen.wanted.servers, seen.wanted.spares) = (1, 0);
                (seen.phase, seen.k3s.voter) = (Phase::Degraded, Some(false));
                seen.why = vec![Why::new(Rule::K3sStarting, "", "")];
                seen.vitals.etcd = Some(StatusEtcd {
                    write_p99_seconds: Some(2.0),
                    write_limit_seconds: Some(0.1),
                    ..Default::default()
                });
            },
            &[("k3s-starting", Muster), ("etcd-disk-slow", Nobody), ("backup-on-one-machine", Nobody)],
        ),
        (
            |seen, _| {
                (seen.phase, seen.k3s.voter) = (Phase::Degraded, Some(false));
                seen.peers.clear();
                seen.why = vec![Why::new(Rule::QuorumLost, "", "")];
            },
            &[("quorum-lost", You)],
        ),
        (|seen, _| seen.wanted.servers = 2, &[("servers-even", You)]),
        (|seen, _| seen.node.zone = "a".to_owned(), &[]),
        (
            |seen, _| (seen.node.zone, seen.peers[2].zone) = ("a".to_owned(), "b".to_owned()),
            &[("servers-in-one-zone", You)],
        ),
        (|seen, _| seen.backup = None, &[("backup-missing", You)]),
        (|seen, _| (seen.backup, seen.wanted.backup_seconds) = (None, 0), &[]),
        // A cluster that was founded a moment ago has none yet.
        (|seen, _| (seen.backup, seen.since_seconds) = (None, 60.0), &[]),
        (|_, context| context.now_unix += 9_000, &[("backup-late", You)]),
        (|seen, _| seen.backup.as_mut().unwrap().on.truncate(1), &[("backup-on-one-machine", You)]),
        (|seen, _| seen.since_seconds = 16.0 * 86_400.0, &[("backup-untried", You)]),
        // The job that runs the database's own backup tools reports the backup. Muster's backup of the
        // files needs no drill.
        (
            |seen, _| {
                seen.since_seconds = 16.0 * 86_400.0;
                seen.vitals.datastore = Some(database(None, 48));
            },
            &[("datastore-backup-old", You)],
        ),
        (
            |seen, _| {
                seen.since_seconds = 60.0;
                seen.vitals.datastore = Some(database(None, 48));
            },
            &[],
        ),
        (|seen, _| seen.vitals.datastore = Some(database(Some(47), 48)), &[]),
        (|seen, _| seen.vitals.datastore = Some(database(Some(49), 48)), &[("datastore-backup-old", You)]),
        (|seen, _| seen.vitals.datastore = Some(database(None, 0)), &[]),
        // Everything else follows from it.
        (
            |seen, context| {
                (seen.phase, seen.k3s.voter) = (Phase::Degraded, Some(false));
                seen.why = vec![Why::new(Rule::DatastoreSilent, "", "")];
                for peer in &mut seen.peers {
                    (peer.phase, peer.why) = (Phase::Degraded, "datastore-silent".to_owned());
                }
                context.takes_requests.insert("node2".to_owned(), false);
            },
            &[("datastore-silent", You)],
        ),
        // An agent learns it from the servers.
        (
            |seen, _| {
                (seen.phase, seen.node.role) = (Phase::Degraded, Role::Agent);
                seen.why = vec![Why::new(Rule::K3sStarting, "", "")];
                seen.peers.truncate(1);
                let peer = &mut seen.peers[0];
                (peer.phase, peer.why, peer.voter) =
                    (Phase::Degraded, "datastore-silent".to_owned(), Some(false));
            },
            &[("machine-waits", You), ("k3s-starting", Muster)],
        ),
        // Only one server cannot reach it.
        (
            |seen, _| {
                (seen.phase, seen.k3s.voter) = (Phase::Degraded, Some(false));
                seen.why = vec![Why::new(Rule::DatastoreSilent, "", "")];
                seen.peers[0].live = false;
            },
            &[("datastore-silent", You), ("server-silent", Muster)],
        ),
        (
            |seen, _| {
                let address = "10.0.0.100".parse().unwrap();
                seen.floating_address = Some(StatusFloating { address, holder: None, since_seconds: None });
            },
            &[("floating-address-free", Muster)],
        ),
        // A machine that is in no cluster reports nothing about one.
        (
            |seen, _| {
                (seen.phase, seen.backup) = (Phase::Parked, None);
                seen.why = vec![Why::with_rule_name("token-differs", "", "")];
            },
            &[("token-differs", You)],
        ),
    ];
    for (number, (breaks, expected)) in cases.into_iter().enumerate() {
        let (mut status, mut context) = (well(), context());
        breaks(&mut status, &mut context);
        let expected: Vec<_> =
            expected.iter().map(|(rule, fixed_by)| ((*rule).to_owned(), *fixed_by)).collect();
        assert_eq!(reported(&status, &context), expected, "case {number}");
    }
}

#[test]
fn a_wait_that_ends_by_itself_asks_for_a_command_only_if_it_lasts() {
    let mut status = well();
    (status.peers[2].phase, status.peers[2].why) = (Phase::Degraded, "k3s-starting".into());
    assert_eq!(findings(&status, &context())[0].why.next, "if it lasts, run muster why on node4");
}

#[test]
fn a_server_that_only_lacks_muster_is_not_said_to_be_replaced() {
    let mut status = well();
    (status.peers[0].live, status.peers[0].silent_seconds) = (false, Some(400));
    status.k3s.without_muster = vec!["node2".to_owned()];
    assert!(findings(&status, &context())[0].why.next.ends_with("systemctl start muster"));
    assert!(!headline(&status).contains("replaced"));
}

#[test]
fn a_machine_that_has_left_is_no_problem_under_any_of_its_identities() {
    let mut status = well();
    let before_reset = StatusPeer {
        id: "old".to_owned(),
        live: false,
        silent_seconds: Some(1_400),
        ..peer("node4", "agent")
    };
    status.peers.push(before_reset);
    (status.peers[2].live, status.peers[2].silent_seconds) = (false, Some(200));
    assert_eq!(reported(&status, &context()), [("agent-silent".to_owned(), FixedBy::You)]);
    (status.peers[2].phase, status.peers[2].why) = (Phase::Parked, "left-cluster".to_owned());
    assert!(reported(&status, &context()).is_empty() && status.machines().len() == 3);
    (status.peers[2].live, status.peers[2].silent_seconds) = (true, None);
    assert_eq!(reported(&status, &context()), []);
}

#[test]
fn other_api_servers_answer_only_where_one_does() {
    let messages = |takes: &[(&str, bool)]| {
        let takes_requests = takes.iter().map(|(name, takes)| ((*name).to_owned(), *takes)).collect();
        findings(&well(), &FindingContext { now_unix: NOW, takes_requests })[0].why.next.clone()
    };
    assert!(messages(&[("node1", false), ("node2", true)]).starts_with("the others answer"));
    assert!(messages(&[("node1", false)]).starts_with("if it lasts"));
}

#[test]
fn what_a_person_must_do_comes_first() {
    let mut status = well();
    status.peers[0].live = false;
    status.peers[2].ready = Some(false);
    assert_eq!(
        reported(&status, &context()),
        [("node-not-ready".to_owned(), FixedBy::You), ("server-silent".to_owned(), FixedBy::Muster)]
    );
}

#[test]
fn a_machine_that_serves_is_not_well_while_it_waits_for_a_person() {
    for rule in [Rule::K3sUnavailable, Rule::MembersSplit, Rule::SettingsRefused] {
        let mut status = well();
        status.why = vec![Why::new(rule, "", "")];
        assert_eq!(reported(&status, &context()), [(rule.name().to_owned(), FixedBy::You)]);
    }
}

#[test]
fn the_node_of_a_server_that_was_just_replaced_is_neither_named_nor_called_ready() {
    let mut status = well();
    status.peers.push(StatusPeer { live: false, silent_seconds: Some(400), ..peer("node5", "server") });
    status.vitals.not_ready = ["node5".to_owned()].into();
    assert_eq!(headline(&status), "Control plane: 3 of 3 up; 1 agent");
    status.peers.pop();
    assert!(headline(&status).ends_with("node5 is not Ready"));
}

#[test]
fn an_agent_is_not_called_destroyed_before_it_can_have_been_heard() {
    let mut status = well();
    (status.peers[2].live, status.peers[2].silent_seconds) = (false, Some(0));
    for (seconds, fixed_by) in [(2.0, FixedBy::Muster), (60.0, FixedBy::You)] {
        status.timeline = vec![PhaseTime { phase: Phase::Serving, at_seconds: 0.5, seconds }];
        let [found] = &findings(&status, &context())[..] else { panic!("one finding") };
        assert_eq!(found.fixed_by, fixed_by);
        assert_eq!(found.why.next.contains("--destroyed"), fixed_by == FixedBy::You);
    }
}

/// Right after a restart of Muster, in the middle of an upgrade.
#[test]
fn nobody_is_told_to_start_a_machine_before_the_others_can_have_been_heard() {
    let mut status = well();
    status.peers.clear();
    for (seconds, reported) in [(2.0, false), (60.0, true)] {
        status.timeline = vec![PhaseTime { phase: Phase::Serving, at_seconds: 0.5, seconds }];
        let headline = headline(&status);
        assert_eq!(headline.ends_with("start another machine"), reported, "{headline}");
        let found = findings(&status, &FindingContext { now_unix: NOW, ..FindingContext::default() });
        assert_eq!(found.iter().any(|finding| finding.why.rule == Rule::ServersMissing), reported);
    }
}

#[test]
fn what_keeps_k3s_from_running_on_a_host_is_for_a_person_while_k3s_does_not_serve() {
    let mut status = well();
    status.host = vec![Why::with_rule_name("host.cgroup.controllers", "without memory", "switch it on")];
    for (phase, by) in [(Phase::Serving, FixedBy::Nobody), (Phase::Degraded, FixedBy::You)] {
        status.phase = phase;
        let found = findings(&status, &FindingContext { now_unix: NOW, ..FindingContext::default() });
        let one = found.iter().find(|finding| finding.why.rule == "host.cgroup.controllers");
        assert_eq!(one.map(|one| one.fixed_by), Some(by), "{phase}");
    }
}

#[test]
fn a_refused_leave_is_a_finding_on_every_machine() {
    let (mut here, mut elsewhere) = (well(), well());
    here.why.push(Why::new(Rule::LeaveRefused, "asked to leave", ""));
    let blocker = json!({ "cause": "hazard", "rule": "leave-refused", "detail": "asked to leave", "needs_person": true });
    let receipt = json!({ "id": { "kind": "leave", "key": "20" }, "state": "waiting", "blocker": blocker });
    elsewhere.peers[0].receipts = vec![serde_json::from_value(receipt).unwrap()];
    for status in [here, elsewhere] {
        assert_eq!(reported(&status, &context()), [("leave-refused".to_owned(), FixedBy::You)]);
    }
}

#[test]
fn a_restart_for_new_settings_needs_no_person_until_it_is_overdue() {
    let is_person_needed = |is_rolling: bool, change: &dyn Fn(&mut Status)| {
        let mut status = well();
        status.wanted.spares = 0;
        status.notes.extend(is_rolling.then(|| Why::new(Rule::SettingsChanging, "", "")));
        change(&mut status);
        findings(&status, &context()).iter().any(|finding| finding.fixed_by == FixedBy::You)
    };

    for (peer, k3s_answers) in [(0, true), (0, false), (2, false)] {
        for (is_rolling, seconds, expected) in [(true, 8, false), (true, 60, true), (false, 8, true)] {
            let silence = |status: &mut Status| {
                (status.peers[peer].live, status.peers[peer].silent_seconds) = (false, Some(seconds));
                status.k3s.without_muster.extend(k3s_answers.then(|| "node2".to_owned()));
            };
            assert_eq!(is_person_needed(is_rolling, &silence), expected, "peer {peer}, {seconds} s");
        }
    }

    for (is_rolling, why, expected) in
        [(true, "k3s-starting", false), (true, "", true), (false, "k3s-starting", true)]
    {
        let restart = |status: &mut Status| {
            let peer = &mut status.peers[2];
            (peer.phase, peer.ready, peer.why) = (Phase::Degraded, Some(false), why.to_owned());
        };
        assert_eq!(is_person_needed(is_rolling, &restart), expected, "{why}");
    }
}

#[test]
fn a_machine_whose_name_is_taken_is_named_by_its_address() {
    let mut status = well();
    let (name, why) = ("node1".to_owned(), "duplicate-name".to_owned());
    status.peers.push(StatusPeer { name, why, phase: Phase::Parked, ..peer("node5", "undecided") });

    assert_eq!(findings(&status, &context())[0].why.next, "run muster why on 10.0.0.5");
}

#[test]
fn a_rule_weighs_the_same_wherever_the_status_has_it() {
    for rule in crate::types::SECTIONS.iter().flat_map(|section| section.rules) {
        let mut statuses = [well(), well(), well()];
        let why = Why::new(*rule, "", "");
        statuses[0].host.push(why.clone());
        statuses[1].notes.push(why.clone());
        statuses[2].why.extend([Why::new(Rule::Serving, "", ""), why]);

        let alerts = statuses.map(|status| find_operator_task(&status).is_some());
        assert_eq!(alerts, [alerts[0]; 3], "{rule}");
        assert!(alerts[0] || rule.resolved_by() != ResolvedBy::Person, "{rule} lasts until a person acts");
    }
}

#[test]
fn a_network_plugin_gets_ten_minutes_to_install_before_an_operator_is_asked() {
    for phase in [Phase::Founding, Phase::Joining] {
        let fixed_by = |since_seconds| {
            let why = Why::new(Rule::NetworkPluginMissing, "", "");
            who_unblocks(&Status { phase, since_seconds, ..well() }, &why)
        };
        assert_eq!((fixed_by(599.0), fixed_by(600.0)), (FixedBy::Muster, FixedBy::You), "{phase}");
    }
}

#[test]
fn only_a_machine_that_knows_the_queue_asks_for_an_operator_while_k3s_starts() {
    let fixed_by = |role, phase| {
        let mut status = Status { phase, since_seconds: 30.0, ..well() };
        status.node.role = role;
        status.peers[0].ready = Some(false);
        status.peers[0].why = Rule::K3sStarting.to_string();
        let mut found = Vec::new();
        add_machine_findings(&status, &FindingContext::default(), &mut found);
        found.iter().find(|finding| finding.why.rule == Rule::NodeNotReady).unwrap().fixed_by
    };

    assert_eq!(fixed_by(Role::Server, Phase::Serving), FixedBy::You);
    assert_eq!(fixed_by(Role::Server, Phase::Degraded), FixedBy::Muster);
    assert_eq!(fixed_by(Role::Agent, Phase::Serving), FixedBy::Muster);
}
