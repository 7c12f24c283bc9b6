use muster_core::backup::{Ability, DataVersion, Outcome, StoreCheck};
use muster_core::config::StoreSettings;
use muster_core::config::testing::restoring_store;
use muster_core::decide::Observed;
use muster_core::founding::testing::{certificate, id};
use muster_core::gossip::{BackupData, Claim};
use muster_core::ledger::Data;
use muster_core::types::{Instant, Known, Recovery};

use super::*;
use crate::backups::BackupStep;
use crate::testing::{
    act_of, address, alone, derive_condition, facts_of, hears, record, server, serving_situation, settings,
    view_of,
};

const NOW: i64 = 1_797_714_000;

fn named(ago: i64) -> String {
    let at = time::OffsetDateTime::from_unix_timestamp(NOW - ago).unwrap();
    let (hour, minute, second) = at.to_hms();
    format!("{}{:02}{:02}T{hour:02}{minute:02}{second:02}Z-010203", at.year(), u8::from(at.month()), at.day())
}

struct Machine {
    id: NodeId,
    zone: &'static str,
    server: bool,
    has: BackupClaim,
}

fn machine(n: u8, zone: &'static str, server: bool, newest: Option<i64>) -> Machine {
    let has = BackupClaim { newest: newest.map(named).unwrap_or_default(), ..BackupClaim::default() };
    Machine { id: id(n), zone, server, has }
}

fn holders(all: &[Machine]) -> Vec<Holder<'_>> {
    all.iter()
        .map(|Machine { id, zone, server, has }| Holder {
            id,
            address: address(0),
            zone,
            is_server: *server,
            can_make_backup: *server,
            backups: has,
        })
        .collect()
}

#[test]
fn one_server_makes_it_and_the_next_one_steps_in() {
    let due = |overdue: u64| -> Vec<u8> {
        let mut all: Vec<Machine> = (1..=3).map(|n| machine(n, "", true, None)).collect();
        all.push(machine(4, "", false, None));
        let overdue = Duration::from_secs(overdue);
        let mut due: Vec<u8> =
            (1..=4).filter(|n| has_turn_to_make(&id(*n), &holders(&all), overdue)).collect();
        due.sort_by_key(|n| id(*n));
        due
    };
    let mut servers = [1, 2, 3];
    servers.sort_by_key(|n| id(*n));
    for (overdue, count) in [(0, 1), (179, 1), (180, 2), (360, 3)] {
        assert_eq!(due(overdue), servers[..count], "{overdue}");
    }
}

#[test]
fn a_backup_is_due_when_the_newest_is_an_hour_old() {
    // A clock that is a month ahead must not stop all backups.
    for (age, is_due) in [(0, false), (3_599, false), (3_600, true), (-30 * DAY, true)] {
        assert_eq!(step(&serving(Some(age))) == Some(RoutineStep::Make), is_due, "{age}");
    }
}

#[test]
fn a_backup_is_due_at_once_after_the_cluster_has_gone_back() {
    let mut seen = serving(Some(10));
    let cluster = certificate(1).cluster_id.clone();
    record(&mut seen).recovery = Some(Recovery {
        number: 1,
        cluster: cluster.clone(),
        survivor: id(1),
        name: "node1".into(),
        reason: String::new(),
        keeps: false,
        restores: Some(named(HOUR)),
        signature: String::new(),
    });

    for (recovery, wanted) in [(0, Some(RoutineStep::Make)), (1, None)] {
        let version = DataVersion { era: 1, recovery, revision: 9 };
        here(&mut seen).local_backups.data =
            Some(BackupData { cluster: cluster.clone(), version, sequence: None }.into());
        assert_eq!(step(&seen), wanted);
    }
}

#[test]
fn two_others_fetch_it_first_those_of_other_zones_without_a_servers_work() {
    let all = [
        machine(1, "a", true, Some(10)),
        machine(2, "b", true, Some(4_000)),
        machine(3, "a", false, None),
        machine(4, "b", false, None),
        machine(5, "c", true, None),
    ];
    let all = holders(&all);
    let fetching = |copies: usize| -> Vec<u8> {
        (1..=5).filter(|n| find_backup_to_copy(&id(*n), &all, copies, NOW).is_some()).collect()
    };
    assert_eq!(fetching(0), [0_u8; 0]);
    assert_eq!(fetching(1), [4]);
    assert_eq!(fetching(2).len(), 2);
    assert_eq!(fetching(9), [2, 3, 4, 5]);
    assert_eq!(find_backup_to_copy(&id(4), &all, 2, NOW), Some(named(10).as_str()));
}

#[test]
fn one_machine_tries_a_backup_every_week_and_the_next_one_steps_in() {
    let drilling = |drilled: Option<i64>, since: i64| -> Vec<u8> {
        let mut all =
            [machine(1, "", true, Some(10)), machine(2, "", false, None), machine(3, "", true, None)];
        all[0].has.drilled = drilled.map(|ago| NOW - ago);
        (1..=3).filter(|n| has_turn_to_test(&id(*n), &holders(&all), NOW - since, NOW)).collect()
    };
    assert_eq!(drilling(None, 60), [0_u8; 0], "a machine that has just begun");
    assert_eq!(drilling(None, HOUR), [2]);
    assert_eq!(drilling(None, 20 * HOUR), [1, 2, 3]);
    assert_eq!(drilling(Some(6 * DAY), 30 * DAY), [0_u8; 0]);
    assert_eq!(drilling(Some(7 * DAY), 30 * DAY), [2]);
    assert!(
        !has_turn_to_test(&id(2), &holders(&[machine(2, "", false, None)]), 0, NOW),
        "there is no backup"
    );
}

/// The only server of its cluster. It has served for long, and has a backup of this age.
fn serving(newest: Option<i64>) -> Observed {
    let mut seen = alone(&settings(&[]));
    seen.now = Instant::from_secs(10_000);
    facts_of::<Backups>(&mut seen).serving_since = Some(Instant::ZERO);
    (seen.k3s.voter, seen.k3s.api) = (Known::Yes(true), Known::Yes(true));
    record(&mut seen).certificate = Some(certificate(1));
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: certificate(1).cluster_id.clone() };
    let own = machine(1, "", true, newest).has;
    facts_of::<Backups>(&mut seen).local = Some(BackupsSeen {
        now_unix: NOW,
        muster_started_unix: NOW,
        local_backups: own,
        ..BackupsSeen::default()
    });
    derive_condition(&mut seen);
    seen
}

fn here(seen: &mut Observed) -> &mut BackupsSeen {
    facts_of::<Backups>(seen).local.as_mut().unwrap()
}

fn add_peer(seen: &mut Observed, has: BackupClaim) {
    let ours = settings(&[]);
    hears(seen, Claim { backup: Some(has), ..server(2, &certificate(1), &ours) }, &ours);
}

fn step(seen: &Observed) -> Option<RoutineStep> {
    step_with(seen, &settings(&[]))
}

fn step_with(seen: &Observed, settings: &Settings) -> Option<RoutineStep> {
    next_step(view_of(seen), settings, serving_situation())
}

#[test]
fn without_a_store_the_first_backup_waits_until_the_server_has_served_for_ten_minutes() {
    let mut seen = serving(None);
    facts_of::<Backups>(&mut seen).serving_since = Some(seen.now - FIRST_BACKUP_DELAY);
    assert_eq!(step(&seen), Some(RoutineStep::Make));
    seen.now -= Duration::from_secs(1);
    assert_eq!(step(&seen), None);
}

#[test]
fn with_a_store_the_first_backup_is_made_at_once() {
    let mut ours = settings(&[]);
    ours.backups.store = Some(StoreSettings { restores_automatically: false, ..restoring_store() });
    let mut seen = serving(None);
    facts_of::<Backups>(&mut seen).serving_since = Some(seen.now);
    assert_eq!(step_with(&seen, &ours), Some(RoutineStep::Make));
}

#[test]
fn a_change_of_settings_is_followed_by_one_backup() {
    let mut seen = serving(Some(10));
    here(&mut seen).local_backups.settings = Some(1);
    here(&mut seen).last_change = Some((2, seen.now));
    assert_eq!(step(&seen), None, "the command makes it");

    seen.now += CHANGE_BACKUP_DELAY;
    assert_eq!(step(&seen), Some(RoutineStep::Make));
    here(&mut seen).local_backups.settings = Some(2);
    assert_eq!(step(&seen), None);
}

#[test]
fn an_upload_is_repeated_as_soon_as_the_store_works_again() {
    let mut check = StoreCheck::default();
    check.record(Ability::Write, Outcome::Works);
    let mut seen = serving(Some(10));
    let second = Duration::from_secs(1);
    here(&mut seen).pending_upload = Some(named(10));
    here(&mut seen).last_failed_upload = Some((seen.now - second, named(10)));

    here(&mut seen).store_check = Some((seen.now - 2 * second, check.clone()));
    assert_eq!(step(&seen), None);
    here(&mut seen).store_check = Some((seen.now, check));
    assert_eq!(step(&seen), Some(RoutineStep::Upload { id: named(10), keep: None }));
}

#[test]
fn no_step_begins_while_another_one_runs() {
    let mut seen = serving(None);
    here(&mut seen).is_busy = true;
    assert_eq!(step(&seen), None);
}

#[test]
fn the_pause_after_a_failure_is_longer_than_after_a_success() {
    for (failures, pause) in [(2, RETRY_DELAY), (1, FIRST_RETRY_DELAY), (0, MIN_INTERVAL)] {
        let mut seen = serving(None);
        here(&mut seen).last_attempt = Some((seen.now - pause, failures));
        assert_eq!(step(&seen), Some(RoutineStep::Make));
        seen.now -= Duration::from_secs(1);
        assert_eq!(step(&seen), None);
    }
}

#[test]
fn a_newer_backup_is_copied_from_the_machine_that_has_it() {
    let mut seen = serving(Some(20));
    add_peer(&mut seen, machine(2, "", true, Some(10)).has);
    assert_eq!(step(&seen), Some(RoutineStep::Copy { id: named(10), from: vec![address(2)] }));
}

#[test]
fn pruning_keeps_the_backup_that_another_machine_has_tested() {
    let mut seen = serving(Some(10));
    add_peer(&mut seen, BackupClaim { drilled: Some(NOW), proven: Some(named(DAY)), ..Default::default() });
    assert_eq!(step(&seen), None);
    here(&mut seen).needs_pruning = true;
    assert_eq!(step(&seen), Some(RoutineStep::Prune { keep: Some(named(DAY)) }));
    seen.watch.muster_started_at = seen.now;
    assert_eq!(step(&seen), None, "an agent that has just started has not heard of every test");
}

#[test]
fn a_failed_upload_delays_only_its_own_backup() {
    let mut seen = serving(Some(10));
    here(&mut seen).pending_upload = Some(named(10));
    here(&mut seen).last_failed_upload = Some((seen.now, named(10)));
    assert_eq!(step(&seen), None);
    here(&mut seen).last_failed_upload = Some((seen.now, named(20)));
    assert_eq!(step(&seen), Some(RoutineStep::Upload { id: named(10), keep: None }));
}

fn due_for_a_test() -> Observed {
    let mut seen = serving(Some(10));
    here(&mut seen).muster_started_unix = NOW - HOUR;
    assert_eq!(step(&seen), Some(RoutineStep::Test { id: named(10), from: Vec::new() }));
    seen
}

#[test]
fn a_machine_tries_one_test_a_day_at_most() {
    let mut seen = due_for_a_test();
    here(&mut seen).tested_unix = Some(NOW - DAY + 1);
    assert_eq!(step(&seen), None);
}

#[test]
fn a_backup_of_files_alone_is_not_tested() {
    let seen = Observed { database: Known::unknown("the database", "no answer"), ..due_for_a_test() };
    assert_eq!(step(&seen), None);
}

#[test]
fn a_backup_step_comes_first_and_leaves_the_other_steps_as_they_are() {
    let (mut seen, ours) = (serving(Some(10)), settings(&[]));
    let mut expected = muster_core::decide::decide(&seen, &ours);
    expected.acts.insert(0, act_of::<Backups>(BackupStep::Routine(RoutineStep::Prune { keep: None })));
    here(&mut seen).needs_pruning = true;
    assert_eq!(muster_core::decide::decide(&seen, &ours), expected);
}
