use muster_core::decide::heal::{HeldDrain, LeaseHolder};
use muster_core::decide::{Act, Observed};
use muster_core::founding::testing::id;

use super::*;
use crate::testing::{
    NO_TURN, Obstacle, PAUSED, SILENT, acts, alone, decide, facts_of, find_step, happens_unless, heal_of,
    in_its_turn, node3, pause, peer, settings, step_of, view,
};

#[test]
fn the_healer_orders_one_reboot_at_a_time() {
    let mut seen = in_its_turn();
    peer(&mut seen, 2).restart.reboot = true;
    let orders =
        |act: &Act| matches!(act, Act::Heal { remedy: Remedy::Reboot { name, .. }, .. } if name == "node2");
    let taken: Obstacle = ("another machine has the turn", |seen| {
        node3(seen).order = Some(Order::Reboot);
        peer(seen, 3).restart.reboot = true;
    });
    let unseen: Obstacle =
        ("its list may lack its own last order", |seen| heal_of(seen).predates_remedy = true);
    let resumed: Obstacle = ("it was just suspended", |seen| heal_of(seen).since.resumed = Some(seen.now));
    happens_unless(&seen, orders, &[SILENT, PAUSED, taken, unseen, resumed]);

    node3(&mut seen).order = Some(Order::Reboot);
    let lifts = |act: &Act| matches!(act, Act::Heal { remedy: Remedy::Settle { .. }, .. });
    happens_unless(
        &seen,
        lifts,
        &[SILENT, taken, ("it does not serve", |seen| peer(seen, 3).phase = Phase::Degraded)],
    );
}

#[test]
fn a_server_reboots_only_if_it_asked_and_the_others_are_healthy() {
    let mut seen = in_its_turn();
    facts_of::<Reboots>(&mut seen).is_needed = true;
    facts_of::<Reboots>(&mut seen).order = RebootOrder::Since(seen.now);
    happens_unless(
        &seen,
        |act| step_of::<Reboot>(act).is_some(),
        &[
            SILENT,
            NO_TURN,
            PAUSED,
            ("it has no order", |seen| facts_of::<Reboots>(seen).order = RebootOrder::Absent),
            ("it did not ask", |seen| facts_of::<Reboots>(seen).is_needed = false),
            ("a package manager runs", |seen| facts_of::<Reboots>(seen).inhibitor = Some("dpkg runs".into())),
            ("another k3s would start", |seen| seen.restart.release.is_binary_replaced = true),
        ],
    );
}

#[test]
fn a_machine_that_was_drained_for_a_reboot_gets_its_pods_back_in_a_pause() {
    let mut seen = in_its_turn();
    let Known::Yes(nodes) = &mut heal_of(&mut seen).nodes else { panic!("the Nodes are listed") };
    nodes[0].order = Some(Order::Reboot);
    facts_of::<Reboots>(&mut seen).is_needed = true;
    facts_of::<Reboots>(&mut seen).order = RebootOrder::Since(seen.now);
    seen.pause = pause();
    assert!(acts(&seen).iter().any(|act| matches!(act, Act::Heal { remedy: Remedy::Settle { .. }, .. })));
}

/// The advice for a reboot that is ordered at this wall time; `None` if it begins.
fn reboot_waits(times: Known<Vec<i64>>, now_unix: i64) -> Option<String> {
    let mut seen = in_its_turn();
    facts_of::<Reboots>(&mut seen).is_needed = true;
    facts_of::<Reboots>(&mut seen).order = RebootOrder::Since(seen.now);
    let past = PastReboots { times, now_unix };
    facts_of::<Reboots>(&mut seen).past_reboots = Some(past);
    let plan = decide(&seen, &settings(&[]));
    let next = plan.why.iter().find(|why| why.rule == Rule::RebootDue).unwrap().next.to_string();
    (find_step(&plan) != Some(Reboot { role: Role::Server })).then_some(next)
}

#[test]
fn the_sixth_reboot_of_a_day_waits_for_the_next_day() {
    let times = |count: i64| Known::Yes((0..count).map(|minute| minute * 60).collect());
    assert_eq!(reboot_waits(Known::Absent, 600), None);
    assert_eq!(reboot_waits(times(4), 600), None);
    assert!(reboot_waits(times(5), 600).unwrap().contains("5 reboots"));
    assert_eq!(reboot_waits(times(5), 86_400), None);
}

#[test]
fn an_unreadable_list_of_reboots_holds_the_reboot_and_is_named() {
    let next = reboot_waits(Known::unknown("reboots.json", "it is damaged"), 600).unwrap();
    assert!(next.contains("it is damaged") && next.ends_with("muster retry"), "{next}");
}

fn next_to_reboot(seen: &Observed) -> Option<(String, bool)> {
    acts(seen).into_iter().find_map(|act| match act {
        Act::Heal { remedy: Remedy::Reboot { name, forced }, .. } => Some((name, forced)),
        _ => None,
    })
}

/// Node 2 asks for a reboot, and its pods have just blocked it.
fn held(earlier: u32) -> Observed {
    let mut seen = in_its_turn();
    peer(&mut seen, 2).restart.reboot = true;
    let held = HeldDrain { cause: "a budget holds db-0".into(), at: seen.now, earlier_attempts: earlier };
    heal_of(&mut seen).held_drains.insert("node2".into(), held);
    seen
}

#[test]
fn a_held_reboot_is_reported_and_the_next_machine_goes() {
    let mut seen = held(0);
    assert_eq!(next_to_reboot(&seen), None);
    peer(&mut seen, 3).restart.reboot = true;
    assert_eq!(next_to_reboot(&seen), Some(("node3".into(), false)));
    let why = decide(&seen, &settings(&[])).why;
    assert!(why.iter().any(|why| why.rule == Rule::RebootHeld && why.detail.contains("db-0")), "{why:?}");
}

#[test]
fn a_held_reboot_is_published_for_the_command_that_waits() {
    let report = muster_core::decide::Report { plan: decide(&held(0), &settings(&[])), outcomes: Vec::new() };
    let receipts = muster_core::decide::issue_receipts(&held(0), &settings(&[]), &report, &[]);
    let receipt = receipts.iter().find(|receipt| receipt.id.key == "node2").unwrap();
    let blocker = receipt.state.blocker().unwrap();
    assert!(blocker.needs_person && blocker.rule == "reboot-held", "{blocker:?}");
    assert!(blocker.detail.contains("db-0"), "{blocker:?}");
}

#[test]
fn a_held_reboot_is_retried_less_and_less_often() {
    for (earlier, seconds) in [(0, 300), (1, 600), (40, 3_600)] {
        let mut seen = held(earlier);
        seen.now += Duration::from_secs(seconds - 1);
        let until = Some(seen.now + Duration::from_secs(5));
        heal_of(&mut seen).lease = Known::Yes(LeaseHolder { id: id(1).as_str().into(), until });
        assert_eq!(next_to_reboot(&seen), None);
        seen.now += Duration::from_secs(1);
        assert_eq!(next_to_reboot(&seen), Some(("node2".into(), false)));
    }
}

#[test]
fn a_machine_that_forces_its_reboot_is_not_held() {
    let mut seen = held(0);
    peer(&mut seen, 2).restart.forced = true;
    assert_eq!(next_to_reboot(&seen), Some(("node2".into(), true)));
}

#[test]
fn nobody_is_told_to_restart_a_server_while_another_one_is_missing() {
    let by_hand = |seen: &Observed| {
        let why = decide(seen, &settings(&[])).why;
        why.iter().filter(|why| why.next.contains("yourself") || why.next.contains("restart k3s")).count()
    };
    let mut seen = in_its_turn();
    seen.k3s.members = seen.k3s.members.clone().map(|members| members[..2].to_vec());
    view(&mut seen).peers.remove(&id(3));
    let restart = &mut seen.restart;
    (restart.changed_settings, restart.wanted_servers) = (vec!["tls-san".into()], 3);
    facts_of::<Reboots>(&mut seen).is_needed = true;
    assert_eq!(by_hand(&seen), 0, "the third server is being replaced");
    seen.restart.wanted_servers = 2;
    assert_eq!(by_hand(&seen), 2, "the cluster is meant to have two");
    view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
    assert_eq!(by_hand(&seen), 0, "the other one of two is silent");
}

#[test]
fn an_order_from_before_the_boot_is_not_obeyed_and_a_new_one_expires() {
    let at = Instant::from_secs;
    let mut seen = alone(&settings(&[]));
    let mut state = RebootOrder::default().next(&seen.view().core.order(), at(0));
    for (second, ordered, expected) in [
        (1, true, RebootOrder::MayBeOld),
        (2, false, RebootOrder::Absent),
        (3, true, RebootOrder::Since(at(3))),
        (603, true, RebootOrder::Expired(at(603))),
        (604, false, RebootOrder::Expired(at(603))),
        (4_203, false, RebootOrder::Absent),
    ] {
        let heal = heal_of(&mut seen);
        (heal.own.node, heal.own.order) = (Known::Yes(()), ordered.then_some(Order::Reboot));
        state = state.next(&seen.view().core.order(), at(second));
        assert_eq!(state, expected, "at {second} s");
    }
}
