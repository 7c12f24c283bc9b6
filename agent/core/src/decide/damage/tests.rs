use std::sync::Arc;

use super::*;
use crate::config::Settings;
use crate::decide::UnitSeen;
use crate::decide::tests::{
    address, certified, decide, etcd_voter, heal_of, hears, pause, record, rule, server, settings, view,
};
use crate::founding::Certificate;
use crate::founding::testing::id;
use crate::gossip::BackupClaim;
use crate::ledger::Data;
use crate::types::{Instant, Unread};

/// Node 1 of this many servers. The others serve, and its own k3s does not come up.
fn unhealthy(servers: u8, ours: &Settings) -> (Observed, Arc<Certificate>) {
    let (mut seen, born) = certified(ours);
    view(&mut seen).peers.clear();
    (2..=servers).for_each(|n| hears(&mut seen, server(n, &born, ours), ours));
    let own = record(&mut seen);
    (own.data, own.served) = (Data::member(Role::Server, &born), true);
    own.voters = (1..=servers).map(|n| (format!("node{n}"), address(n))).collect();
    (seen.k3s.server_unit, seen.k3s.server_data) = (Known::Yes(UnitSeen::Starting), Known::Yes(()));
    seen.members = Known::Yes((1..=servers).map(etcd_voter).collect());
    seen.now = Instant::from_secs(10_000);
    (seen, born)
}

fn with_damage(mut seen: Observed, is_etcd: bool) -> Observed {
    seen.k3s.damage.files.push(DamagedFile { path: "/file".into(), fault: "is empty", is_etcd });
    seen
}

fn without_healing(seen: &Observed) -> Observed {
    let mut seen = seen.clone();
    seen.k3s.damage.is_healing_off = true;
    seen
}

fn repairs(plan: &Plan) -> bool {
    plan.acts.iter().any(|act| matches!(act, Act::Repair { .. }))
}

fn moves_data(plan: &Plan) -> bool {
    plan.commit.as_ref().is_some_and(|next| matches!(next.data, Data::Discarding { .. }))
}

#[test]
fn files_are_replaced_unless_a_person_or_the_limit_forbids_it() {
    let ours = settings(&[]);
    let seen = with_damage(unhealthy(3, &ours).0, false);
    let plan = decide(&seen, &ours);
    assert!(rule(&plan) == "files-damaged" && repairs(&plan) && !moves_data(&plan), "{plan:?}");
    let (mut paused, mut spent, mut stopped) = (seen.clone(), seen.clone(), seen.clone());
    paused.pause = pause();
    spent.k3s.damage.recent_repairs = MAX_REPAIRS_PER_HOUR;
    for plan in [decide(&without_healing(&seen), &ours), decide(&paused, &ours), decide(&spent, &ours)] {
        assert!(!repairs(&plan) && plan.why.iter().any(|why| why.rule == Rule::FilesDamaged), "{plan:?}");
    }
    stopped.k3s.stopped_by_hand = true;
    assert!(!repairs(&decide(&stopped, &ours)));
}

#[test]
fn an_unreadable_etcd_is_reported_keeps_the_other_files_and_vouches_for_no_log() {
    let ours = settings(&[]);
    let mut seen = with_damage(unhealthy(3, &ours).0, false);
    heal_of(&mut seen).own.log = Some(LogEnd { term: 2, index: 9 });
    seen.k3s.damage.unread = Some(Unread::new("db", "I/O error"));
    assert!(repairs(&decide(&seen, &ours)) && intact_log_end(&seen).is_some());
    seen.k3s.damage.is_log_unverified = true;
    let plan = decide(&seen, &ours);
    assert!(!repairs(&plan) && !moves_data(&plan) && intact_log_end(&seen).is_none());
    assert!(plan.why.iter().any(|why| why.detail == "cannot read db: I/O error"), "{plan:?}");
}

#[test]
fn a_server_that_is_ready_repairs_a_program_only_in_its_turn() {
    let ours = settings(&[]);
    let mut seen = with_damage(unhealthy(3, &ours).0, false);
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (Known::Yes(true), Known::Yes(true), Known::Yes(true));
    (seen.k3s.server_unit, seen.k3s.members) = (Known::Yes(UnitSeen::Active), seen.members.clone());
    let plan = decide(&seen, &ours);
    assert!(!repairs(&plan) && plan.why.iter().any(|why| why.rule == Rule::FilesDamaged), "{plan:?}");
    assert!(crate::decide::change::is_due(&seen) && !crate::decide::change::is_due(&without_healing(&seen)));
}

#[test]
fn etcds_data_moves_only_while_a_majority_serves_and_no_other_server_is_in_trouble() {
    let ours = settings(&[]);
    // Each other server serves, is silent, is damaged too, or is degraded.
    for servers in 1..=5_u8 {
        for states in 0..4_u32.pow(u32::from(servers) - 1) {
            let (mut seen, born) = unhealthy(servers, &ours);
            let state = |n: u8| states / 4_u32.pow(u32::from(n) - 2) % 4;
            for n in 2..=servers {
                let degraded = Claim { phase: Phase::Degraded, ..server(n, &born, &ours) };
                match state(n) {
                    1 => view(&mut seen).peers.get_mut(&id(n)).unwrap().live = false,
                    2 => hears(
                        &mut seen,
                        Claim { voter: None, no_vote: Some(NoVote::Damaged), ..degraded },
                        &ours,
                    ),
                    3 => hears(&mut seen, degraded, &ours),
                    _ => {}
                }
            }
            let serving = (2..=servers).filter(|n| state(*n) == 0).count();
            let is_safe = serving > usize::from(servers) / 2 && (2..=servers).all(|n| state(n) < 2);
            let plan = decide(&with_damage(seen, true), &ours);
            assert_eq!(
                (moves_data(&plan), repairs(&plan)),
                (is_safe, is_safe),
                "{servers} {states} {plan:?}"
            );
            assert_eq!(rule(&plan), "data-damaged");
            let whole = (2..=servers).filter(|n| state(*n) != 2).count();
            let advises_start = plan.why.iter().any(|why| why.next.starts_with("start "));
            assert!(!advises_start || whole > usize::from(servers) / 2, "{plan:?}");
        }
    }
}

#[test]
fn etcds_data_stays_in_a_pause_in_a_trial_without_healing_and_without_a_list_of_members() {
    let ours = settings(&[]);
    let seen = with_damage(unhealthy(3, &ours).0, true);
    assert!(moves_data(&decide(&seen, &ours)) && !moves_data(&decide(&without_healing(&seen), &ours)));
    let changes: [fn(&mut Observed); 5] = [
        |seen| seen.pause = pause(),
        |seen| seen.restart.settings.trial_started_at = Some(seen.now),
        |seen| heal_of(seen).since.release_on_trial = Some(seen.now),
        |seen| seen.members = Known::default(),
        |seen| seen.k3s.voter = Known::Yes(true),
    ];
    for (nth, change) in changes.iter().enumerate() {
        let mut seen = seen.clone();
        change(&mut seen);
        assert!(!moves_data(&decide(&seen, &ours)), "change {nth}");
    }
}

#[test]
fn a_log_that_is_behind_counts_as_damage() {
    let ours = settings(&[]);
    let (mut seen, _) = unhealthy(3, &ours);
    assert!(!moves_data(&decide(&seen, &ours)));
    seen.k3s.faults.push(crate::k3s::K3sFault::Logged(Rule::K3sEtcdLogBehind, String::new()));
    assert!(moves_data(&decide(&seen, &ours)));
}

#[test]
fn the_only_server_names_its_newest_backup_and_keeps_its_other_files() {
    let ours = settings(&[]);
    let mut seen = with_damage(with_damage(unhealthy(1, &ours).0, false), true);
    let newest = "20261219T210000Z-1a2b3c";
    let own = BackupClaim { newest: newest.to_owned(), ..BackupClaim::default() };
    seen.condition.backups = Some(own);
    seen.now_unix = made_at(newest).unwrap() + 600;
    let plan = decide(&seen, &ours);
    let advice = &plan.why[0].next;
    assert!([newest, "10 min", "recover --from latest"].iter().all(|part| advice.contains(part)), "{advice}");
    assert!(!repairs(&plan) && !moves_data(&plan));
}

#[test]
fn a_hung_k3s_is_restarted_later_each_time_and_not_while_it_waits_for_a_quorum() {
    let ours = settings(&[]);
    let (mut seen, _) = unhealthy(3, &ours);
    seen.watch.hung_since = Some(seen.now - HANG_TIMEOUT);
    let plan = decide(&seen, &ours);
    assert!(rule(&plan) == "k3s-hangs" && repairs(&plan), "{plan:?}");
    let mut again = seen.clone();
    again.k3s.damage.recent_repairs = 1;
    view(&mut seen).peers.clear();
    assert!(!repairs(&decide(&again, &ours)) && !repairs(&decide(&seen, &ours)));
}

#[test]
fn a_useless_server_keeps_its_data_until_it_is_removed_and_then_leaves_its_place_to_a_spare() {
    let ours = settings(&[]);
    let (mut seen, born) = unhealthy(3, &ours);
    seen.watch.not_serving_since = Some(seen.now - time_to_serve(&seen, &ours));
    seen.watch.voteless_since = seen.watch.not_serving_since;
    hears(&mut seen, Claim { role: Role::Agent, eligible: true, ..server(4, &born, &ours) }, &ours);
    assert!(!moves_data(&decide(&seen, &ours)));

    let Known::Yes(members) = &mut seen.members else { panic!("the members are known") };
    members.retain(|member| member.node != "node1");
    let plan = decide(&seen, &ours);
    assert!(repairs(&plan), "its replacement counts as a repair");
    assert!(moves_data(&plan) && plan.commit.unwrap().gave_up.is_some());

    seen.watch.not_serving_since = Some(seen.now);
    let plan = decide(&seen, &ours);
    assert!(!repairs(&plan));
    assert!(moves_data(&plan) && plan.commit.unwrap().gave_up.is_none(), "it was only away");
}

#[test]
fn a_stop_by_hand_and_a_loading_etcd_excuse_a_server() {
    let (mut seen, _) = unhealthy(3, &settings(&[]));
    seen.watch.etcd_load_progressed_at = Some(seen.now);
    assert!(is_downtime_excused(&seen));

    seen.now += HANG_TIMEOUT;
    assert!(!is_downtime_excused(&seen));

    seen.k3s.stopped_by_hand = true;
    assert!(is_downtime_excused(&seen));
}

#[test]
fn a_server_whose_etcd_runs_without_a_vote_keeps_its_data_and_says_what_to_check() {
    let ours = settings(&[]);
    let (mut seen, _) = unhealthy(3, &ours);
    seen.k3s.voter = Known::Yes(false);
    seen.watch.not_serving_since = Some(seen.now);

    for minutes in [6, 24 * 60] {
        seen.now += Duration::from_secs(minutes * 60);
        let plan = decide(&seen, &ours);
        assert!(!moves_data(&plan) && !repairs(&plan), "{plan:?}");
        let report = plan.why.iter().find(|why| why.rule == Rule::ServerUseless).unwrap();
        assert!(report.next.contains("2380"), "{report:?}");
    }
}

#[test]
fn a_machine_that_is_damaged_again_or_read_only_is_no_candidate() {
    let ours = settings(&[]);
    for (times, is_read_only, is_fit) in [(1, false, true), (2, false, false), (0, true, false)] {
        let (mut seen, _) = unhealthy(3, &ours);
        (seen.k3s.damage.times_damaged, seen.k3s.damage.is_read_only) = (times, is_read_only);
        let warns = crate::decide::warnings::of_machine(&seen).any(|why| why.rule == Rule::DiskFailing);
        assert_eq!((decide(&seen, &ours).eligible, !warns), (is_fit, is_fit));
    }
}

#[test]
fn a_founder_without_votes_whose_cluster_cannot_start_begins_again() {
    use crate::founding::Proposal;
    use crate::founding::testing::{ballot, certificate};
    let ours = settings(&[]);
    let mut seen = crate::decide::tests::alone(&ours);
    hears(&mut seen, crate::decide::tests::claim(2, &ours), &ours);
    hears(&mut seen, crate::decide::tests::claim(3, &ours), &ours);
    record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: None };
    heal_of(&mut seen).own.wal = Known::Yes(());
    let unread = "failed to reconcile with local datastore: failed to read consistent index";
    let causes = [
        (Rule::K3sNoBootstrapData, "", true),
        (Rule::K3sFatal, unread, true),
        (Rule::K3sFatal, "bad flag", false),
    ];
    for (rule, line, is_of_data) in causes {
        seen.k3s.faults = vec![crate::k3s::K3sFault::Logged(rule, line.to_owned())];
        for certificate in [None, Some(certificate(1))] {
            let is_unproposed = certificate.is_none();
            record(&mut seen).proposal = Some(Proposal { ballot: ballot(1, 1), certificate });
            assert_eq!(moves_data(&decide(&seen, &ours)), is_unproposed && is_of_data);
        }
    }
}

#[test]
fn k3s_stays_stopped_while_pods_end_and_a_survivor_is_named() {
    let ours = settings(&[]);
    let mut seen = unhealthy(3, &ours).0;
    seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
    let starts =
        |seen: &Observed| decide(seen, &ours).acts.iter().any(|act| matches!(act, Act::Start { .. }));
    assert!(starts(&seen));

    seen.k3s.damage.is_stopping_pods = true;
    assert!(!starts(&seen));

    seen.k3s.damage.is_stopping_pods = false;
    seen.k3s.damage.recent_repairs = MAX_REPAIRS_PER_HOUR;
    seen.k3s.damage.repair_failure = Some("process 7".into());
    let plan = decide(&with_damage(seen, false), &ours);
    assert!(plan.why.iter().any(|why| why.detail.contains("process 7")), "{plan:?}");
}

#[test]
fn a_large_etcd_gets_time_to_load_before_it_is_restarted_or_given_up() {
    let ours = settings(&[]);
    let (mut seen, born) = unhealthy(3, &ours);
    hears(&mut seen, Claim { role: Role::Agent, eligible: true, ..server(4, &born, &ours) }, &ours);
    seen.k3s.damage.etcd_bytes = 8 << 30;

    for (minutes, is_repaired) in [(30, false), (45, true)] {
        let since = Some(seen.now - Duration::from_secs(minutes * 60));
        seen.watch.not_serving_since = since;
        seen.watch.hung_since = since;
        assert_eq!(repairs(&decide(&seen, &ours)), is_repaired, "after {minutes} min");
    }
}
