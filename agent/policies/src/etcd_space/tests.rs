use muster_core::decide::{Act, Observed};
use muster_core::founding::testing::id;
use muster_core::types::Known;

use super::*;
use crate::testing::{
    NO_TURN, PAUSED, SILENT, act_of, acts, etcd_voter, facts_of, happens_unless, heal_of, in_its_turn, peer,
    step_of, view, view_of,
};

fn defragments(act: &Act) -> bool {
    step_of(act) == Some(SpaceStep::Defragment)
}

fn usage(file: u64, in_use: u64) -> Usage {
    Usage { file, in_use, quota: 100, revision: 1 }
}

fn space(seen: &mut Observed) -> &mut EtcdSpace {
    facts_of(seen)
}

/// `alarms` has the numbers of the servers that have raised one.
fn read(seen: &mut Observed, usage: Usage, alarms: &[u64]) {
    let alarm = |&member: &u64| Alarm { member, node: Some(format!("node{member}")) };
    let earlier = seen.now - ANNOUNCE_TIME;
    space(seen).record_reading(earlier, Some(usage), alarms.iter().map(alarm).collect());
}

#[track_caller]
fn expect_step(seen: &mut Observed, step: SpaceStep, leaves: Usage) {
    assert!(acts(seen).contains(&act_of::<EtcdSpace>(step)), "{:?}", acts(seen));
    space(seen).running = Some(step);
    assert_eq!(next_step(view_of(seen)), None);

    let now = seen.now;
    space(seen).record_success(now, leaves);
    let alarms = space(seen).alarms.clone();
    space(seen).record_reading(now, Some(leaves), alarms);
}

#[test]
fn history_is_compacted_before_the_quota_and_again_only_after_growth() {
    let mut seen = in_its_turn();
    read(&mut seen, usage(80, 80), &[]);
    assert_eq!(next_step(view_of(&seen)), None);

    read(&mut seen, usage(85, 85), &[]);
    expect_step(&mut seen, SpaceStep::Compact, usage(85, 84));
    expect_step(&mut seen, SpaceStep::Measure, usage(85, 84));
    assert_eq!(next_step(view_of(&seen)), None);

    read(&mut seen, usage(85, 20), &[]);
    read(&mut seen, usage(85, 82), &[]);
    assert_eq!(next_step(view_of(&seen)), Some(SpaceStep::Compact));
}

#[test]
fn a_fragmented_file_waits_for_the_usual_turn() {
    let mut seen = in_its_turn();
    read(&mut seen, usage(85, 20), &[]);
    happens_unless(
        &seen,
        |act| matches!(act, Act::Restart { .. }),
        &[
            SILENT,
            NO_TURN,
            PAUSED,
            ("little is free", |seen| read(seen, usage(85, 78), &[])),
            ("it has just restarted", |seen| seen.restart.restarted_at = Some(seen.now)),
        ],
    );

    seen.k3s.members = Known::Yes(vec![etcd_voter(1)]);
    view(&mut seen).peers.clear();
    happens_unless(&seen, defragments, &[NO_TURN, PAUSED]);
}

#[test]
fn under_the_alarm_the_claims_give_the_order_and_k3s_need_not_serve() {
    let mut seen = in_its_turn();
    heal_of(&mut seen).turn = Known::Absent;
    seen.k3s.api = Known::Yes(false);
    read(&mut seen, usage(100, 100), &[1]);
    peer(&mut seen, 2).restart.defragmentation = Some(Defragmentation::Waits);
    assert_eq!(claim_defragmentation(view_of(&seen)), Some(Defragmentation::Waits));
    happens_unless(
        &seen,
        defragments,
        &[
            ("another one has begun", |seen| {
                peer(seen, 3).restart.defragmentation = Some(Defragmentation::Runs)
            }),
            ("a lower identity waits", |seen| seen.node.id = id(9)),
            ("the others may not know its claim", |seen| space(seen).waiting_since = Some(seen.now)),
            ("healing is off", |seen| seen.k3s.damage.is_healing_off = true),
            ("it has just failed", |seen| space(seen).is_backing_off = true),
        ],
    );

    expect_step(&mut seen, SpaceStep::Defragment, usage(20, 20));
    assert_eq!(next_step(view_of(&seen)), None, "node2 is still full");
    peer(&mut seen, 2).restart.defragmentation = None;
    assert_eq!(next_step(view_of(&seen)), Some(SpaceStep::Disarm { member: 1 }));
}

#[test]
fn the_alarm_of_a_server_that_is_gone_is_cleared_by_the_others() {
    let mut seen = in_its_turn();
    read(&mut seen, usage(20, 20), &[3]);
    assert_eq!(next_step(view_of(&seen)), None);

    SILENT.1(&mut seen);
    assert_eq!(next_step(view_of(&seen)), Some(SpaceStep::Disarm { member: 3 }));
}

#[test]
fn too_much_data_keeps_the_alarm_until_objects_are_deleted_or_the_quota_grows() {
    let mut seen = in_its_turn();
    let full = usage(99, 99);
    read(&mut seen, full, &[1]);
    expect_step(&mut seen, SpaceStep::Defragment, full);
    expect_step(&mut seen, SpaceStep::Measure, full);
    seen.now += 2 * ALARM_INTERVAL;
    read(&mut seen, full, &[1]);
    assert_eq!(next_step(view_of(&seen)), None);

    read(&mut seen, Usage { revision: 2, ..full }, &[1]);
    assert_eq!(next_step(view_of(&seen)), Some(SpaceStep::Defragment));
    read(&mut seen, Usage { quota: 200, ..full }, &[1]);
    assert_eq!(next_step(view_of(&seen)), Some(SpaceStep::Disarm { member: 1 }));
}
