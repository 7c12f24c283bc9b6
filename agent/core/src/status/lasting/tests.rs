use super::*;
use crate::status::health::Health;
use crate::status::testing::cluster;
use crate::types::{PlannedOperation, QueueState, SECTIONS};

const STRANGER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

/// A healthy server whose checks all work.
fn checked() -> Status {
    let subjects = [Subject::Nodes, Subject::Manifests, Subject::Volumes, Subject::Disk];
    Status { checks: subjects.map(|subject| (subject, Ok(()))).into(), ..cluster() }
}

/// The status after it has been the same for so long.
fn after(seconds: u64, status: &Status, refused: &[IpAddr]) -> (Status, Lasting) {
    let mut lasting = Lasting::default();
    lasting.update(Instant::ZERO, &mut status.clone(), refused);
    let mut status = status.clone();
    lasting.update(Instant::from_secs(seconds), &mut status, refused);
    (status, lasting)
}

fn health_after(seconds: u64, status: &Status) -> Health {
    after(seconds, status, &[]).0.health()
}

#[test]
fn a_server_is_healthy_only_while_all_its_checks_work() {
    assert_eq!(health_after(86_400, &checked()), Health::Healthy);

    for subject in checked().checks.into_keys() {
        let mut unchecked = checked();
        unchecked.checks.remove(&subject);
        assert_eq!(health_after(119, &unchecked), Health::Healthy, "{subject:?}");
        assert_eq!(health_after(120, &unchecked), Health::NeedsOperator, "{subject:?}");

        unchecked.checks.insert(subject, Err("it is forbidden".to_owned()));
        assert!(after(120, &unchecked, &[]).0.notes[0].detail.ends_with("it is forbidden"));
    }
}

#[test]
fn a_check_that_works_once_starts_the_patience_again() {
    let mut lasting = Lasting::default();
    for (seconds, mut status) in [(0, cluster()), (100, checked()), (110, cluster()), (220, cluster())] {
        lasting.update(Instant::from_secs(seconds), &mut status, &[]);
        assert_eq!(status.health(), Health::Healthy, "{seconds} s");
    }
}

#[test]
fn a_refused_machine_is_named_until_it_has_the_token() {
    let mut status = checked();
    assert!(after(119, &status, &[STRANGER]).0.notes.is_empty());
    let (refusing, _) = after(120, &status, &[STRANGER]);
    assert!(refusing.notes[0].detail.contains("10.0.0.9") && refusing.health() == Health::NeedsOperator);

    status.peers[2].address = STRANGER;
    assert!(after(120, &status, &[STRANGER]).0.notes.is_empty());
}

#[test]
fn every_obstacle_of_a_serving_machine_ends_in_a_finding_unless_it_is_declared_harmless() {
    let rules = SECTIONS.iter().flat_map(|section| section.rules);
    let stays_hidden = |rule: &&Rule| {
        let mut status = checked();
        status.why.push(Why::new(**rule, "", ""));
        rule.resolved_by() == ResolvedBy::Either
            && rule.limit().is_none()
            && health_after(6 * 3_600, &status) == Health::Healthy
    };
    let mut hidden = Vec::from_iter(rules.filter(stays_hidden).map(|rule| rule.name()));
    hidden.sort_unstable();

    let harmless = "adoption-watching cluster-kept ingress-elsewhere k3s-config-ignored k3s-images-old \
                    k3s-variable-ignored muster-upgrade-skipped no-spare servers-missing taint-weakened";
    assert_eq!(hidden.join(" "), harmless);
}

#[test]
fn an_obstacle_gets_ten_minutes_and_a_wait_for_the_turn_gets_hours() {
    for (rule, limit) in [(Rule::TokenRetired, 600), (Rule::RebootDue, 6 * 3_600)] {
        let mut status = checked();
        status.why.push(Why::new(rule, "its cause", "its advice"));
        assert_eq!(health_after(limit - 1, &status), Health::Healthy, "{rule}");
        assert_eq!(after(limit, &status, &[]).0.findings()[0].why.next, "its advice", "{rule}");
    }
}

#[test]
fn an_operation_needs_an_operator_only_after_an_hour_without_progress() {
    let rebooting = |machines_left| {
        let entry =
            QueueEntry { state: QueueState::Running, operation: PlannedOperation::Reboot, machines_left };
        Status { queue: vec![entry], ..checked() }
    };
    let mut lasting = Lasting::default();
    for (minutes, left, expected) in [
        (0, 3, Health::InProgress),
        (59, 3, Health::InProgress),
        (70, 2, Health::InProgress),
        (130, 2, Health::NeedsOperator),
    ] {
        let mut status = rebooting(left);
        lasting.update(Instant::from_secs(minutes * 60), &mut status, &[]);
        assert_eq!(status.health(), expected, "{minutes} min");
    }
}

#[test]
fn a_finding_is_shared_once_it_has_lasted_and_no_longer_than_its_cause() {
    let mut status = checked();
    status.host.push(Why::new(Rule::DiskFailing, "", ""));
    assert_eq!(after(59, &status, &[]).1.shared(), None);

    let (_, mut lasting) = after(60, &status, &[]);
    assert_eq!(lasting.shared(), Some(SharedFinding { rule: "disk-failing".into(), needs_operator: true }));
    status.host[0] = Why::new(Rule::BackupFailed, "", "");
    lasting.update(Instant::from_secs(61), &mut status, &[]);
    assert_eq!(lasting.shared().unwrap().rule, "backup-failed");
    lasting.update(Instant::from_secs(62), &mut checked(), &[]);
    assert_eq!(lasting.shared(), None);
}

#[test]
fn a_server_passes_on_the_findings_of_workers_but_never_those_of_servers() {
    for (peer, is_passed_on) in [(0, false), (2, true)] {
        let mut status = checked();
        status.peers[peer].quiet = true;
        status.peers[peer].finding =
            Some(SharedFinding { rule: "disk-failing".into(), needs_operator: true });
        assert_eq!(after(60, &status, &[]).1.shared().is_some(), is_passed_on);

        status.node.role = Role::Agent;
        assert_eq!(after(60, &status, &[]).1.shared(), None);
    }
}
