use muster_core::types::Known;

use super::AddOn::{CoreDns, Traefik};
use super::*;
use crate::testing::{heal_of, healer, settings, view_of};

fn mandate(setting: Spreading) -> Preconditions {
    Preconditions { spreading: setting, may_change_pods: true, ..Preconditions::default() }
}

fn names(machines: &str) -> Vec<String> {
    machines.split_whitespace().map(str::to_owned).collect()
}

pub(super) fn as_deployed(machines: &str) -> AddOnSeen {
    AddOnSeen {
        add_on: CoreDns,
        author: Author::K3s,
        replicas: 1,
        is_autoscaled: false,
        has_stop_delay: false,
        is_rolling_out: false,
        pings: Pings::Default,
        has_budget: false,
        has_users_budget: false,
        pods: Vec::new(),
        eligible_nodes: names(machines),
        has_unread_nodes: false,
    }
}

pub(super) fn doubled(pods_on: &str, machines: &str) -> AddOnSeen {
    let pod =
        |node| AddOnPod { name: "dns".into(), node: Some(node), is_ready: true, is_unschedulable: false };
    let pods = names(pods_on).into_iter().map(pod).collect();
    AddOnSeen { author: Author::Muster, replicas: 2, has_budget: true, pods, ..as_deployed(machines) }
}

fn new_cluster(seen: AddOnSeen) -> ClusterSeen {
    ClusterSeen { is_marked_as_new: true, add_ons: vec![seen], ..ClusterSeen::default() }
}

fn steps_for(seen: AddOnSeen) -> Vec<AddOnStep> {
    Spreader::default().list_steps(&mandate(Spreading::Auto), &new_cluster(seen))
}

#[test]
fn only_the_healer_works_on_the_add_ons() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    assert!(find_preconditions(view_of(&seen), &ours).is_some_and(|mandate| mandate.may_change_pods));

    heal_of(&mut seen).lease = Known::Absent;
    assert_eq!(find_preconditions(view_of(&seen), &ours), None);
}

#[test]
fn pings_follow_fast_failover_unless_a_user_has_set_them() {
    let steps = |fast_failover, is_marked_for_failover, pings| {
        let seen = AddOnSeen { pings, ..doubled("a b", "a b") };
        let cluster = ClusterSeen { is_marked_for_failover, ..new_cluster(seen) };
        Spreader::default().list_steps(&Preconditions { fast_failover, ..mandate(Spreading::Auto) }, &cluster)
    };
    let set = |are_short| [AddOnStep::SetPings { add_on: CoreDns, are_short }];

    assert_eq!(steps(None, true, Pings::Default), set(true));
    assert_eq!(steps(None, false, Pings::Default), []);
    assert_eq!(steps(Some(true), false, Pings::Default), set(true));
    assert_eq!(steps(Some(false), true, Pings::Short), set(false));
    assert_eq!(steps(Some(true), true, Pings::SetByUser), []);
    assert_eq!(steps(Some(false), true, Pings::SetByUser), []);
}

#[test]
fn a_new_cluster_gets_the_pings_after_the_second_pod() {
    let waiting = AddOnSeen { author: Author::Muster, pings: Pings::Default, ..as_deployed("a b") };
    let mut cluster = ClusterSeen { is_young: true, is_marked_for_failover: true, ..new_cluster(waiting) };
    let steps = |cluster: &ClusterSeen| Spreader::default().list_steps(&mandate(Spreading::Auto), cluster);
    assert_eq!(steps(&cluster), []);

    cluster.add_ons = vec![AddOnSeen { pings: Pings::Default, ..doubled("a b", "a b") }];
    assert_eq!(steps(&cluster), [AddOnStep::SetPings { add_on: CoreDns, are_short: true }]);
}

#[test]
fn a_new_cluster_gets_a_second_pod_with_its_second_machine() {
    assert_eq!(steps_for(as_deployed("a")), []);
    assert_eq!(steps_for(as_deployed("a b")), [AddOnStep::AddSecondPod(CoreDns)]);
    assert_eq!(
        steps_for(AddOnSeen { has_budget: false, ..doubled("a b", "a b") }),
        [AddOnStep::AddBudget(CoreDns)]
    );
    assert_eq!(steps_for(doubled("a b", "a b")), []);
}

#[test]
fn an_existing_or_adopted_cluster_needs_the_setting() {
    let old = ClusterSeen { add_ons: vec![as_deployed("a b")], ..ClusterSeen::default() };
    let young = ClusterSeen { is_young: true, ..old.clone() };
    let adopted = Preconditions { was_adopted: true, ..mandate(Spreading::Auto) };
    let spreader = Spreader::default();

    assert_eq!(spreader.list_steps(&mandate(Spreading::Auto), &young), [AddOnStep::MarkAsNew]);
    assert_eq!(spreader.list_steps(&adopted, &young), []);
    assert_eq!(spreader.list_steps(&mandate(Spreading::Auto), &old), []);
    assert_eq!(spreader.list_steps(&mandate(Spreading::On), &old), [AddOnStep::AddSecondPod(CoreDns)]);
}

#[test]
fn a_users_choice_wins() {
    let choices: [fn(&mut AddOnSeen); 4] = [
        |seen| seen.replicas = 0,
        |seen| seen.replicas = 3,
        |seen| seen.is_autoscaled = true,
        |seen| seen.author = Author::User,
    ];
    for choose in choices {
        let mut before = as_deployed("a b");
        choose(&mut before);
        assert_eq!(steps_for(before), []);

        let mut after = doubled("a a", "a b");
        choose(&mut after);
        assert_eq!(steps_for(after.clone()), [AddOnStep::RemoveBudget(CoreDns)]);
        assert_eq!(steps_for(AddOnSeen { has_budget: false, ..after }), []);
    }

    let scaled_back = AddOnSeen { replicas: 1, has_budget: false, ..doubled("a", "a b") };
    assert_eq!(steps_for(scaled_back), []);
    let with_two_budgets = AddOnSeen { has_users_budget: true, ..doubled("a b", "a b") };
    assert_eq!(steps_for(with_two_budgets), [AddOnStep::RemoveBudget(CoreDns)]);
}

#[test]
fn musters_values_make_way_for_a_users() {
    let traefik =
        |author, has_budget| AddOnSeen { add_on: Traefik, author, has_budget, ..doubled("a b", "a b") };
    assert_eq!(steps_for(traefik(Author::OlderMuster, true)), [AddOnStep::MoveValues]);

    let paused = Preconditions { may_change_pods: false, ..mandate(Spreading::Auto) };
    let steps = Spreader::default().list_steps(&paused, &new_cluster(traefik(Author::Both, false)));
    assert_eq!(steps, [AddOnStep::RemoveConfiguration { add_on: Traefik, scales_down: false }]);
}

#[test]
fn the_budget_never_holds_the_last_machines_even_in_a_pause() {
    let paused = Preconditions { may_change_pods: false, ..mandate(Spreading::Auto) };
    let steps_in_pause = |seen| Spreader::default().list_steps(&paused, &new_cluster(seen));
    assert_eq!(steps_in_pause(as_deployed("a b")), []);
    assert_eq!(steps_in_pause(doubled("a b", "c")), [], "c takes the pods, one after the other");
    assert_eq!(steps_in_pause(doubled("a b", "")), [AddOnStep::RemoveBudget(CoreDns)]);

    let mut without_place = doubled("a", "c");
    without_place.pods.push(AddOnPod { is_unschedulable: true, ..AddOnPod::default() });
    assert_eq!(steps_in_pause(without_place), [AddOnStep::RemoveBudget(CoreDns)]);
}

#[test]
fn pods_on_one_machine_are_separated_once_for_each_set_of_machines() {
    let auto = mandate(Spreading::Auto);
    let moved = [AddOnStep::Move { add_on: CoreDns, pod: "dns".into() }];
    let together = new_cluster(doubled("a a", "a b"));
    let mut spreader = Spreader::default();
    assert_eq!(steps_for(doubled("a a", "a")), []);
    assert_eq!(spreader.list_steps(&Preconditions { is_draining: true, ..auto.clone() }, &together), []);
    assert_eq!(spreader.list_steps(&auto, &together), moved);

    spreader.record_success(&moved[0], &together);
    assert_eq!(spreader.list_steps(&auto, &together), []);
    assert_eq!(spreader.list_steps(&auto, &new_cluster(doubled("a a", "a c"))), moved);

    spreader.record_reading(&new_cluster(doubled("a b", "a b")));
    assert_eq!(spreader.list_steps(&auto, &together), moved);

    let mut starting = doubled("a a", "a b");
    starting.pods[0].is_ready = false;
    assert_eq!(steps_for(starting), [], "the only pod that serves must stay");
}

#[test]
fn switching_it_off_takes_back_only_musters_own_changes() {
    let steps_when_off = |seen| Spreader::default().list_steps(&mandate(Spreading::Off), &new_cluster(seen));
    let released = |scales_down| [AddOnStep::RemoveConfiguration { add_on: CoreDns, scales_down }];
    let ours = AddOnSeen { has_budget: false, ..doubled("a b", "a b") };

    assert_eq!(steps_when_off(doubled("a b", "a b")), [AddOnStep::RemoveBudget(CoreDns)]);
    assert_eq!(steps_when_off(ours.clone()), released(true));
    assert_eq!(
        steps_when_off(AddOnSeen { has_stop_delay: true, ..ours.clone() }),
        [AddOnStep::RemoveStopDelay]
    );
    assert_eq!(steps_when_off(AddOnSeen { is_rolling_out: true, ..ours.clone() }), []);
    assert_eq!(steps_when_off(AddOnSeen { replicas: 3, ..ours.clone() }), released(false));
    assert_eq!(steps_when_off(AddOnSeen { author: Author::User, ..ours }), []);
    assert_eq!(steps_when_off(as_deployed("a b")), []);
}

#[test]
fn musters_objects_go_when_their_add_on_is_no_longer_k3ss() {
    let left = ClusterSeen { stray_budgets: vec![CoreDns], has_stray_values: true, ..ClusterSeen::default() };
    let removal = [
        AddOnStep::RemoveBudget(CoreDns),
        AddOnStep::RemoveConfiguration { add_on: Traefik, scales_down: false },
    ];

    for setting in [Spreading::Auto, Spreading::On, Spreading::Off] {
        assert_eq!(Spreader::default().list_steps(&mandate(setting), &left), removal);
    }
}

#[test]
fn the_values_of_an_interrupted_step_stay_only_while_it_is_wanted() {
    let traefik = AddOnSeen { add_on: Traefik, ..as_deployed("a b") };
    let cluster = ClusterSeen { has_stray_values: true, ..new_cluster(traefik) };
    let steps = |setting| Spreader::default().list_steps(&mandate(setting), &cluster);

    assert_eq!(steps(Spreading::On), [AddOnStep::AddSecondPod(Traefik)]);
    assert_eq!(
        steps(Spreading::Off),
        [AddOnStep::RemoveConfiguration { add_on: Traefik, scales_down: false }]
    );
}
